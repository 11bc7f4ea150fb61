//! Cross-origin resource sharing (CORS). Scripts on other web pages may call the API only from the
//! origins listed in `http.cors_origins`.

use poem::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_METHOD,
    HeaderMap, HeaderValue, ORIGIN, VARY,
};
use poem::http::{Method, StatusCode};
use poem::{Request, Response};
use tertulia_api_common::context::RequestContext;
use tertulia_api_common::dto::problem::Problem;
use tertulia_api_common::routes::WEBSOCKET_PATH;
use tertulia_api_common::routes::{self, MatchedPath};
use tertulia_api_common::site;
use tertulia_api_types::codes;

/// The request headers that a script may send.
const ALLOWED_HEADERS: &str = "authorization, baggage, content-type, idempotency-key, \
     if-match, last-event-id, traceparent, tracestate, x-request-id, x-worker-id, x-worker-name";
/// The response headers that a script may read.
const EXPOSED_HEADERS: &str = "etag, retry-after, x-background-work, x-consumer-id, \
     x-dispatcher, x-node-id, x-node-stopping, x-request-id";
/// How long a browser may cache a preflight response, in seconds.
const MAX_AGE_SECONDS: &str = "600";

/// Returns the request's `Origin` header if that origin is allowed.
pub fn allowed_origin(allowed: &[String], request: &Request) -> Option<HeaderValue> {
    if allowed.is_empty() {
        return None;
    }
    let origin = request.headers().get(ORIGIN)?;
    allowed.iter().any(|entry| origin == entry.as_str()).then(|| origin.clone())
}

/// Returns an error if the request comes from an origin that is not allowed, unless it only reads
/// public data. Relying on the browser is not enough: it hides the response from such a page, but
/// still attaches credentials to the page's form submissions and image requests.
pub fn check_origin(request: &Request, ctx: &RequestContext) -> Option<Problem> {
    let is_harmless =
        !ctx.requires_auth() && !ctx.has_side_effects() && request.uri().path() != WEBSOCKET_PATH;
    if is_harmless
        || !site::is_cross_origin(request)
        || allowed_origin(&ctx.app.cors_origins, request).is_some()
    {
        return None;
    }
    let detail =
        "cross-origin requests from this origin are not allowed; add it to `http.cors_origins`";
    Some(Problem::new(codes::FORBIDDEN, detail))
}

/// Returns the response to a preflight request, or `None` if this is not a preflight request for a
/// known route from an allowed origin.
pub fn preflight(
    origin: Option<&HeaderValue>,
    request: &Request,
    route: Option<MatchedPath>,
) -> Option<Response> {
    origin?;
    let is_preflight = request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    if request.method() != Method::OPTIONS || !is_preflight {
        return None;
    }
    let response = Response::builder()
        .status(StatusCode::NO_CONTENT)
        .header(ACCESS_CONTROL_ALLOW_METHODS, routes::allowed_methods(route?.template))
        .header(ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS)
        .header(ACCESS_CONTROL_MAX_AGE, MAX_AGE_SECONDS);
    Some(response.finish())
}

/// Adds the headers that let scripts from `origin` read the response.
pub fn add_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED_HEADERS));
    headers.append(VARY, HeaderValue::from_static("Origin"));
}
