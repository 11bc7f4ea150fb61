//! Dispatches a request to the handler of its entry in the operations table. The path has already
//! been matched, so poem-openapi only defines the handlers and its router is bypassed.

use super::{console, docs, index};
use futures_util::future::FutureExt as _;
use poem::endpoint::{BoxEndpoint, DynEndpoint, make};
use poem::error::MethodNotAllowedError;
use poem::http::Method;
use poem::{EndpointExt as _, Request, Response, Route, get};
use poem_openapi::OpenApi as _;
use std::collections::HashMap;
use std::sync::LazyLock;
use tertulia_api_common::operations::{OPERATIONS, Operation};
use tertulia_api_common::routes::MatchedPath;
use tertulia_api_common::routes::WEBSOCKET_PATH;
use tertulia_api_common::running_handler::HandlerFuture;
use tertulia_api_messages::push;
use tertulia_api_rest::{legacy, resources};

/// The table of all handlers. Handlers are stateless: each request carries a reference to its
/// node's state.
pub(super) struct HandlerTable {
    /// The handlers in the order of the operations table.
    by_operation: Vec<BoxEndpoint<'static>>,
    /// Serves the console's files, the documentation, the legacy MOM routes and the WebSocket.
    fallback: BoxEndpoint<'static>,
}

impl HandlerTable {
    /// Returns the process-wide table, building it on first use.
    ///
    /// # Panics
    /// Panics if an operation has no handler. Any API test would catch this.
    pub(super) fn shared() -> &'static Self {
        static TABLE: LazyLock<HandlerTable> = LazyLock::new(|| {
            let mut routes = HashMap::new();
            resources::RESOURCES.add_routes(&mut routes);
            let handler = |op: &'static Operation| {
                let method = Method::from_bytes(op.method.as_bytes()).ok();
                let path_handlers = routes.get_mut(&to_indexed_template(op.path)).zip(method);
                let handler = path_handlers.and_then(|(handlers, method)| handlers.remove(&method));
                handler.unwrap_or_else(|| panic!("operation `{}` has no handler", op.id))
            };

            let pages = index::routes(docs::routes(console::routes(Route::new())));
            let fallback =
                legacy::routes(pages).at(WEBSOCKET_PATH, get(make(push::websocket::connect)));

            HandlerTable {
                by_operation: OPERATIONS.iter().map(handler).collect(),
                fallback: fallback.boxed(),
            }
        });
        &TABLE
    }

    /// Dispatches a request to its handler.
    pub(super) fn call(
        &'static self,
        request: Request,
        route: Option<MatchedPath>,
    ) -> HandlerFuture {
        let index = route.and_then(|route| OPERATIONS.element_offset(route.operation?));
        let Some(handler) = index.and_then(|index| self.by_operation.get(index)) else {
            if route.is_some_and(|route| OPERATIONS.iter().any(|op| op.path == route.template)) {
                return std::future::ready(Err(MethodNotAllowedError.into())).boxed();
            }
            return DynEndpoint::call(&*self.fallback, request);
        };

        if request.method() != Method::HEAD {
            return DynEndpoint::call(&**handler, request);
        }

        let without_body = |mut response: Response| {
            response.set_body(());
            response
        };
        DynEndpoint::call(&**handler, request).map(move |result| result.map(without_body)).boxed()
    }
}

/// Converts a path template to poem-openapi's form, in which the parameters are named `:param0`,
/// `:param1` and so on.
fn to_indexed_template(template: &str) -> String {
    let mut numbers = 0..;
    let segment = |segment: &str| {
        if segment.starts_with('{') {
            format!(":param{}", numbers.next().unwrap_or(0))
        } else {
            segment.to_owned()
        }
    };
    template.split('/').map(segment).collect::<Vec<_>>().join("/")
}
