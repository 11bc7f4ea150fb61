//! From a request's row in the table of operations to its handler. The path was matched for that row, and is not
//! matched again. poem-openapi defines the handlers; only its router is left out.

use super::spec::operations::{OPERATIONS, Operation};
use super::spec::routes::MatchedPath;
use super::{WEBSOCKET_PATH, console, docs, legacy, push, resources};
use futures_util::future::{BoxFuture, FutureExt as _};
use poem::endpoint::{BoxEndpoint, DynEndpoint, make};
use poem::error::MethodNotAllowedError;
use poem::http::Method;
use poem::{EndpointExt as _, Request, Response, Route, get};
use poem_openapi::OpenApi as _;
use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

/// A handler at work. It borrows nothing, so it can go on when its client has left.
pub(super) type HandlerFuture = BoxFuture<'static, poem::Result<Response>>;

/// All handlers. They have no state: each request brings its node along.
pub(super) struct HandlerTable {
    by_operation: BTreeMap<&'static str, BoxEndpoint<'static>>,
    /// The pages, the documents, the MOM routes and the WebSocket.
    fallback: BoxEndpoint<'static>,
}

impl HandlerTable {
    /// # Panics
    /// When an operation has no handler, which any test would show.
    pub(super) fn shared() -> &'static Self {
        static TABLE: LazyLock<HandlerTable> = LazyLock::new(|| {
            let mut routes = HashMap::new();
            resources::RESOURCES.add_routes(&mut routes);
            let handler = |op: &'static Operation| {
                let method = Method::from_bytes(op.method.as_bytes()).ok();
                let path_handlers = routes.get_mut(&number_params(op.path)).zip(method);
                let handler = path_handlers.and_then(|(handlers, method)| handlers.remove(&method));
                (op.id, handler.unwrap_or_else(|| panic!("operation `{}` has no handler", op.id)))
            };
            let fallback = legacy::routes(docs::routes(console::routes(Route::new())))
                .at(WEBSOCKET_PATH, get(make(push::websocket::connect)));
            HandlerTable {
                by_operation: OPERATIONS.iter().map(handler).collect(),
                fallback: fallback.boxed(),
            }
        });
        &TABLE
    }

    /// Hands a request to its handler.
    pub(super) fn call(
        &'static self,
        request: Request,
        route: Option<MatchedPath>,
    ) -> HandlerFuture {
        let Some(handler) = route.and_then(|it| self.by_operation.get(it.operation?.id)) else {
            if route.is_some_and(|it| OPERATIONS.iter().any(|op| op.path == it.template)) {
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

/// A template as poem-openapi writes it: its parameters are `:param0`, `:param1`, and so on.
fn number_params(template: &str) -> String {
    let mut numbers = 0..;
    let segment = |segment: &str| match segment.starts_with('{') {
        true => format!(":param{}", numbers.next().unwrap_or(0)),
        false => segment.to_owned(),
    };
    template.split('/').map(segment).collect::<Vec<_>>().join("/")
}
