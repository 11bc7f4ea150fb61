//! The MOM routes: the interface of the original middleware for its clients, at the root and with
//! parameters in the query string, thin over the same broker. A second document describes them.
//!
//! Knows: `table` (a row per route, from which routing, answers and document are made). Answers
//! carry a sentence in Spanish, errors too: they are no problems, because old clients show them.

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
pub use table::{MomOperation, ROWS, find_row};

pub(super) use responses::problem_response;
pub(super) use session::authenticate_cookie;

use super::context::RequestContext;
use poem::endpoint::make;
use poem::error::MethodNotAllowedError;
use poem::http::header::ACCEPT;
use poem::{Endpoint, Request, Response, Route, delete, get, post};

/// What is known of a request to these routes.
#[derive(Clone, Copy, Debug)]
pub struct MomCall {
    /// Its row; absent where the route does not take the method.
    pub row: Option<&'static MomOperation>,
    /// Whether it wants the bare text.
    pub is_plain: bool,
}

impl MomCall {
    /// The call that a request makes, if it is for one of these routes.
    #[must_use]
    pub fn from_request(request: &Request) -> Option<Self> {
        let path = request.uri().path();
        if !ROWS.iter().any(|row| row.path == path) {
            return None;
        }
        let accept = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
        let is_plain = accept.is_some_and(|types| {
            let first = types.split(',').next().unwrap_or_default();
            first.split(';').next().is_some_and(|t| t.trim().eq_ignore_ascii_case("text/plain"))
        });
        Some(Self { row: find_row(request.method().as_str(), path), is_plain })
    }

    /// Whether it changes something.
    #[must_use]
    pub fn is_write(self) -> bool {
        self.row.is_some_and(|row| row.method != "GET")
    }
}

/// Adds the routes.
pub(super) fn routes(route: Route) -> Route {
    ROWS.iter().fold(route, |route, row| match row.method {
        "GET" if row.is_safe() => route.at(row.path, get(MomEndpoint(row))),
        // Else `HEAD` would take a message too, and no client would see it.
        "GET" => route.at(row.path, get(MomEndpoint(row)).head(make(reject_head))),
        "DELETE" => route.at(row.path, delete(MomEndpoint(row))),
        _ => route.at(row.path, post(MomEndpoint(row))),
    })
}

async fn reject_head(_: Request) -> poem::Result<Response> {
    Err(MethodNotAllowedError.into())
}

/// The endpoint of a row.
struct MomEndpoint(&'static MomOperation);

impl Endpoint for MomEndpoint {
    type Output = Response;

    async fn call(&self, request: Request) -> poem::Result<Response> {
        let (request, mut body) = request.split();
        let context = RequestContext::from_extensions(&request);
        let is_plain = context.mom.is_some_and(|call| call.is_plain);
        Ok(match Box::pin(handlers::handle(self.0, &request, &mut body, &context)).await {
            Ok(response) => response.into_http(is_plain),
            Err(error) => error.into_http(is_plain),
        })
    }
}

#[cfg(test)]
mod tests;
