//! The legacy MOM routes: the client API of the original middleware, implemented as a thin layer
//! over the same broker. The routes are served at the root, take their parameters in the query
//! string and have their own OpenAPI document.
//!
//! `table` has one entry per route and drives routing, responses and the document. Every response
//! carries a message in Spanish. Errors use that format too, instead of problem details, because
//! old clients display the message.

mod bindings;
mod document;
mod handlers;
mod parameters;
mod responses;
mod schemas;
mod session;
mod table;

pub use document::{json, yaml};
pub use parameters::{read_form, read_json};
pub use table::{MOM_OPERATIONS, MomOperation, find_operation};

pub(super) use responses::problem_response;
pub(super) use session::authenticate_cookie;

use super::context::RequestContext;
use poem::endpoint::make;
use poem::error::MethodNotAllowedError;
use poem::http::header::ACCEPT;
use poem::{Endpoint, Request, Response, Route, delete, get, post};

/// Describes a request to a legacy route.
#[derive(Clone, Copy, Debug)]
pub struct MomCall {
    /// The matching entry of the route table, or `None` if the route does not support the method.
    pub op: Option<&'static MomOperation>,
    /// Whether the client requested plain text instead of JSON.
    pub is_plain_text: bool,
}

impl MomCall {
    /// Matches a request against the legacy routes. Returns `None` if its path is not one of them.
    #[must_use]
    pub fn from_request(request: &Request) -> Option<Self> {
        let path = request.uri().path();
        if !MOM_OPERATIONS.iter().any(|op| op.path == path) {
            return None;
        }
        let accept = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
        let is_plain_text = accept.is_some_and(|types| {
            let first = types.split(',').next().unwrap_or_default();
            first.split(';').next().is_some_and(|t| t.trim().eq_ignore_ascii_case("text/plain"))
        });
        Some(Self { op: find_operation(request.method().as_str(), path), is_plain_text })
    }

    /// Returns whether the route uses a method other than GET.
    #[must_use]
    pub fn is_write(self) -> bool {
        self.op.is_some_and(|op| op.method != "GET")
    }
}

/// Adds the legacy routes to a router.
pub(super) fn routes(route: Route) -> Route {
    MOM_OPERATIONS.iter().fold(route, |route, op| match op.method {
        "GET" if op.is_safe() => route.at(op.path, get(MomEndpoint(op))),
        // Reject HEAD, which would consume a message without returning it to the client.
        "GET" => route.at(op.path, get(MomEndpoint(op)).head(make(reject_head))),
        "DELETE" => route.at(op.path, delete(MomEndpoint(op))),
        _ => route.at(op.path, post(MomEndpoint(op))),
    })
}

async fn reject_head(_: Request) -> poem::Result<Response> {
    Err(MethodNotAllowedError.into())
}

/// The endpoint for one entry of the route table.
struct MomEndpoint(&'static MomOperation);

impl Endpoint for MomEndpoint {
    type Output = Response;

    async fn call(&self, request: Request) -> poem::Result<Response> {
        let (request, mut body) = request.split();
        let context = RequestContext::from_extensions(&request);
        let is_plain_text = context.mom.is_some_and(|call| call.is_plain_text);
        Ok(match Box::pin(handlers::handle(self.0, &request, &mut body, &context)).await {
            Ok(response) => response.into_http(is_plain_text),
            Err(error) => error.into_http(is_plain_text),
        })
    }
}

#[cfg(test)]
mod tests;
