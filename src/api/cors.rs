//! CORS: scripts of other web pages may call only from origins that the settings list.

use super::context::Here;
use super::problem::Problem;
use super::spec::routes::{self, MatchedPath};
use super::{CONNECT, codes, site};
use poem::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_METHOD,
    HeaderMap, HeaderValue, ORIGIN, VARY,
};
use poem::http::{Method, StatusCode};
use poem::{Request, Response};

/// What a script may send.
const REQUEST_HEADERS: &str = "authorization, baggage, content-encoding, content-type, idempotency-key, \
     if-match, last-event-id, traceparent, tracestate, x-request-id";
/// What a script may read.
const ANSWER_HEADERS: &str = "etag, retry-after, x-request-id";
/// Seconds for which a browser remembers the permission.
const MAX_AGE: &str = "600";

/// The request's origin, if it is listed.
#[must_use]
pub fn origin(listed: &[String], request: &Request) -> Option<HeaderValue> {
    if listed.is_empty() {
        return None;
    }
    let origin = request.headers().get(ORIGIN)?;
    listed.iter().any(|one| origin == one.as_str()).then(|| origin.clone())
}

/// Refuses the request of a page whose origin is not listed, unless it only reads what is public. A browser
/// hides the answer from such a page, but sends its forms and images with whatever credentials it has.
#[must_use]
pub fn refusal(request: &Request, here: &Here) -> Option<Problem> {
    let is_harmless =
        !here.is_private() && !here.changes_something() && request.uri().path() != CONNECT;
    if is_harmless
        || !site::is_cross_origin(request)
        || origin(&here.app.cors_origins, request).is_some()
    {
        return None;
    }
    let detail = "web pages of this origin may not call this node; see http.cors_origins";
    Some(Problem::new(codes::FORBIDDEN, detail))
}

/// The answer to the preflight request of a browser.
#[must_use]
pub fn preflight(
    origin: Option<&HeaderValue>,
    request: &Request,
    route: Option<MatchedPath>,
) -> Option<Response> {
    origin?;
    let asks = request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    if request.method() != Method::OPTIONS || !asks {
        return None;
    }
    let response = Response::builder()
        .status(StatusCode::NO_CONTENT)
        .header(ACCESS_CONTROL_ALLOW_METHODS, routes::allowed(route?.template))
        .header(ACCESS_CONTROL_ALLOW_HEADERS, REQUEST_HEADERS)
        .header(ACCESS_CONTROL_MAX_AGE, MAX_AGE);
    Some(response.finish())
}

/// Lets the origin's scripts read the answer.
pub fn allow(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(ANSWER_HEADERS));
    headers.append(VARY, HeaderValue::from_static("Origin"));
}
