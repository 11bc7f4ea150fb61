//! The middleware that every request and response passes through. It creates the request context,
//! reads the body, acquires a slot, sets the deadline, catches panics, converts errors to problems,
//! adds the common headers, and records metrics and logs.
//!
//! The steps are function calls instead of endpoint layers, because each layer would move the
//! request into another future.

use super::admission;
use super::cors;
use super::pacing::{self, Pacer};
use super::remedies;
use super::request_metrics::RequestMetrics;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::FutureExt;
use poem::http::header::{
    ALLOW, AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HeaderName,
    HeaderValue, REFERRER_POLICY, STRICT_TRANSPORT_SECURITY, TRANSFER_ENCODING, WWW_AUTHENTICATE,
    X_CONTENT_TYPE_OPTIONS,
};
use poem::http::uri::Scheme;
use poem::http::{Method, StatusCode, Version};
use poem::{Addr, Endpoint, Request, Response};
use std::net::{IpAddr, Ipv4Addr};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use tertulia_api_common::audit::{self, RequestAudit};
use tertulia_api_common::aws::AwsRequest;
use tertulia_api_common::client_address::client_address;
use tertulia_api_common::connection_cache::ConnectionCache;
use tertulia_api_common::context::{RequestContext, RequestInfo, ResponseDeadline};
use tertulia_api_common::dto::problem::{self, Problem};
use tertulia_api_common::legacy::MomCall;
use tertulia_api_common::memory::memory_full_problem;
use tertulia_api_common::operations::Operation;
use tertulia_api_common::readiness::Readiness;
use tertulia_api_common::routes::{self, MatchedPath};
use tertulia_api_common::running_handler::HandlerFuture;
use tertulia_api_common::running_handler::RunningHandler;
use tertulia_api_common::site;
use tertulia_api_common::state::ApiState;
use tertulia_api_httpd::body::discard;
use tertulia_api_httpd::head_error::HeadError;
use tertulia_api_httpd::upgrade::ConnectionTasks;
use tertulia_api_httpd::uri::percent_decode;
use tertulia_api_rest::legacy::{self};
use tertulia_api_rest::spec;
use tertulia_api_types::codes;
use tertulia_api_types::routing::STOPPING_HEADER;
use tertulia_base::env::Rng;
use tertulia_base::ids::RequesterId;
use tertulia_base::limits::{OPERATION_TIMEOUT, PARAMETERS_MAX};
use tertulia_base::memory::{Account, Reservation};
use tertulia_base::tasks::is_interruption;
use tertulia_broker::error::Outcome;
use tokio::time::Instant;

pub const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The maximum length of a client-supplied request id.
const REQUEST_ID_CHARS_MAX: usize = 64;
/// The route label used in logs and metrics for paths that match no route.
const UNMATCHED_ROUTE: &str = "unmatched";

/// Dispatches a request to the handler of its route.
pub(super) type Dispatch = Box<dyn Fn(Request, Option<MatchedPath>) -> HandlerFuture + Send + Sync>;

/// The endpoint that serves the whole API.
pub(super) struct ApiEndpoint {
    pub(super) app: Arc<ApiState>,
    pub(super) handlers: Dispatch,
    pub(super) pacer: Pacer,
    pub(super) metrics: RequestMetrics,
}

impl Endpoint for ApiEndpoint {
    type Output = Response;

    async fn call(&self, mut request: Request) -> poem::Result<Response> {
        let started = Instant::now();
        let method = request.method().clone();
        let aws = tertulia_api_aws::recognize(&request);
        let route = match aws {
            Some(_) => None,
            None => routes::route(method.as_str(), request.uri().path()),
        };
        let origin = cors::allowed_origin(&self.app.cors_origins, &request);

        let connection = ConnectionCache::take_from(&mut request);
        let ctx = RequestContext(Arc::new(self.request_info(&request, connection, route, aws)));
        request.set_data(ctx.clone());

        // The handler consumes the request, but errors and the audit record need its path.
        let uri = request.uri().clone();
        let _audit = RequestAudit::start(&ctx, route, uri.path());

        // HSTS on localhost would make browsers require HTTPS on all of its ports, so it is left
        // out there.
        let use_hsts =
            *request.scheme() == Scheme::HTTPS && !ctx.connection.has_loopback_host(&request);
        let is_browser = is_from_browser(&request);
        let is_http_1 = request.version() == Version::HTTP_11;

        let mut reserved = None;
        let mut response = match cors::preflight(origin.as_ref(), &request, route) {
            Some(response) => response,
            None => self.handle(&mut request, &ctx, route, uri.path(), &mut reserved).await,
        };
        if let Err(error) = admission::charge_response(&mut response, reserved, &ctx).await {
            response = respond_checked(memory_full_problem(error), &ctx, route);
            // Without a reservation, this cannot fail: a body that does not fit is dropped.
            let _ = admission::charge_response(&mut response, None, &ctx).await;
        }

        // Some clients send their password only after a Basic challenge. Browsers are not
        // challenged, because that would open their login dialog.
        if response.status() == StatusCode::UNAUTHORIZED && !is_browser {
            let basic = HeaderValue::from_static("Basic realm=\"tertulia\", charset=\"UTF-8\"");
            response.headers_mut().append(WWW_AUTHENTICATE, basic);
        }

        let is_stopping = *self.app.ready.borrow() == Readiness::Stopping;
        if is_stopping {
            response.headers_mut().insert(STOPPING_HEADER, HeaderValue::from_static("true"));
        }

        // During shutdown, close the connection with this response. Closing it later could race
        // with the client's next request.
        if is_stopping && is_http_1 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }

        add_common_headers(&mut response, &ctx, origin, use_hsts);
        audit::set_status(&ctx.audit, response.status());

        record_request(&self.metrics, &method, route, &ctx, response.status(), started);
        Ok(response)
    }
}

impl ApiEndpoint {
    fn request_info(
        &self,
        request: &Request,
        connection: ConnectionCache,
        route: Option<MatchedPath>,
        aws: Option<AwsRequest>,
    ) -> RequestInfo {
        let should_parse =
            aws.is_none() && request.uri().query().is_some() && !has_too_many_parameters(request);
        let query = should_parse.then(|| request.params().unwrap_or_default());

        let peer = match request.remote_addr().0 {
            Addr::SocketAddr(address) => address.ip(),
            _ => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        };
        let address = client_address(peer, &self.app.trusted_proxies, request.headers());

        let request_id = request_id(self.app.rng.as_ref(), request);
        // Legacy MOM routes have a path template but no entry in the operations table.
        let mom = route
            .filter(|route| route.operation.is_none())
            .and_then(|_| MomCall::from_request(request));

        // Only a registration depends on this, so spare the other operations the check.
        let operation = route.and_then(|route| route.operation);
        let is_local = !operation.is_some_and(Operation::requires_auth)
            && self.app.broker.users.trusts_local_clients()
            && site::is_local_only(request, &self.app.trusted_proxies);

        RequestInfo {
            app: self.app.clone(),
            connection,
            audit: audit::new_trail(route, mom, address, &request_id),
            request_id,
            operation,
            mom,
            aws,
            query: query.unwrap_or_default(),
            traceparent: tertulia_api_common::trace::parse_traceparent(request),
            worker: tertulia_api_common::worker::parse_worker(request),
            address,
            is_local,
            is_plain_http: site::is_plain_http(request, &self.app.trusted_proxies),
            admitted: OnceLock::new(),
            user: OnceLock::new(),
            deadline: ResponseDeadline::default(),
        }
    }

    /// Handles a request and always produces a response, even if the handler fails or panics.
    /// Stores the request's memory reservation in `reserved` once it is admitted.
    async fn handle(
        &self,
        request: &mut Request,
        ctx: &RequestContext,
        route: Option<MatchedPath>,
        path: &str,
        reserved: &mut Option<Reservation>,
    ) -> Response {
        if let Some(problem) = check_request(request, ctx, route) {
            return close_if_body_unread(respond(problem, ctx, None), request);
        }
        if let Some(problem) = ctx.operation.and_then(|op| check_query(op, ctx)) {
            return close_if_body_unread(respond_checked(problem, ctx, route), request);
        }

        // A probe without a body skips admission, so that it is served even under overload.
        let mut account = None;
        let mut claim = None;
        if ctx.aws.is_some() {
            match tertulia_api_aws::admit(request, ctx).await {
                Ok((admitted_claim, reservation)) => {
                    claim = Some(admitted_claim);
                    *reserved = Some(reservation);
                }
                Err(error) => return discard_body(tertulia_api_aws::reject(&error, ctx), request),
            }
        } else if !ctx.is_probe() || has_body(request) {
            // Boxed so that a long poll does not hold this future's memory while it waits.
            match Box::pin(admission::admit(request, ctx)).await {
                Ok((admitted_account, reservation)) => {
                    account = Some(admitted_account);
                    *reserved = Some(reservation);
                }
                Err(problem) => return discard_body(respond_checked(problem, ctx, route), request),
            }
        }

        let work = async {
            let running = match claim {
                Some(claim) => {
                    match tertulia_api_aws::start_handler(request, ctx, claim, reserved).await {
                        Ok(running) => running,
                        Err(error) => return Ok(tertulia_api_aws::reject(&error, ctx)),
                    }
                }
                None => self.start_handler(request, ctx, route, account).await?,
            };
            tokio::select! {
                biased;
                result = running => result,
                () = ctx.deadline.expired() => Err(timeout_problem(ctx).into()),
            }
        };

        let result = AssertUnwindSafe(work).catch_unwind().await;
        match result {
            Ok(Ok(response)) => check_response_status(response, ctx, route),
            Ok(Err(error)) => respond_to_error(&error, ctx, route, path),
            Err(panic) if is_interruption(&*panic) => respond(timeout_problem(ctx), ctx, route),
            Err(panic) => {
                ctx.app.broker.cluster.tasks().report_panic(&*panic);
                tracing::error!(request_id = ctx.request_id, "request handler panicked");
                respond_checked(Problem::new(codes::INTERNAL, "internal error"), ctx, route)
            }
        }
    }

    /// Reads the body, acquires a slot and starts the handler. The body is read first so that a
    /// slow client does not occupy a slot. Probes have no account and need no slot.
    async fn start_handler<'a>(
        &self,
        request: &mut Request,
        ctx: &'a RequestContext,
        route: Option<MatchedPath>,
        account: Option<Account>,
    ) -> poem::Result<RunningHandler<'a>> {
        let bodies = &self.app.bodies;
        let body = match account.as_ref() {
            Some(account) if ctx.is_admin_import() => {
                Some(bodies.buffer_import(request, account).await?)
            }
            account => bodies.buffer_body(request, account, ctx.body_bytes_max()).await?,
        };
        pacing::wait(&self.pacer, ctx, route).await?;
        let slot = self.app.slots.acquire(request, account.as_ref())?;
        ctx.deadline.set(OPERATION_TIMEOUT);
        let future = (self.handlers)(std::mem::take(request), route);
        Ok(RunningHandler::new(future, slot, body, ctx))
    }
}

/// Returns whether the request has one of the headers that browsers add to every request.
fn is_from_browser(request: &Request) -> bool {
    request.headers().keys().any(|name| name.as_str().starts_with("sec-fetch-"))
}

/// Converts a handler's error to the response for a request to `path`, and logs an internal error.
fn respond_to_error(
    error: &poem::Error,
    ctx: &RequestContext,
    route: Option<MatchedPath>,
    path: &str,
) -> Response {
    let template = route.map_or("", |route| route.template);
    let problem = problem::from_error(error).with_path_names(template, path);
    let problem = remedies::improve(problem, route, path);

    if problem.body.status >= 500 && problem.body.code == codes::INTERNAL.id {
        tracing::error!(request_id = ctx.request_id, %error, "request failed with an internal error");
    }
    respond_checked(problem, ctx, route)
}

/// Runs the checks that apply to every request, and returns the first problem found.
fn check_request(
    request: &Request,
    ctx: &RequestContext,
    route: Option<MatchedPath>,
) -> Option<Problem> {
    if let Some(error) = request.data::<HeadError>() {
        return Some(problem::from_head_error(*error));
    }

    // AWS has its own limits. Browsers do not sign requests by themselves, so the origin is moot.
    if ctx.aws.is_some() {
        return None;
    }

    if has_too_many_parameters(request) {
        let message = format!("too many query parameters; the limit is {PARAMETERS_MAX}");
        return Some(Problem::invalid("query", message, "length"));
    }
    if let Err(header) = &ctx.worker {
        return Some(header.to_problem());
    }
    check_path(request.uri().path(), route).or_else(|| cors::check_origin(request, ctx))
}

/// Returns whether the query has more than [`PARAMETERS_MAX`] parameters. They are counted before
/// decoding, because a parameter of two bytes takes far more memory once it is decoded.
fn has_too_many_parameters(request: &Request) -> bool {
    request.uri().query().is_some_and(|query| query.split('&').nth(PARAMETERS_MAX).is_some())
}

/// Returns the client's request id if it is short, visible ASCII and contains no token, because
/// it is logged. Otherwise generates a new one.
pub(super) fn request_id(rng: &dyn Rng, request: &Request) -> String {
    let provided = request.headers().get(X_REQUEST_ID).and_then(|value| value.to_str().ok());
    let is_valid = |text: &&str| {
        (1..=REQUEST_ID_CHARS_MAX).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic())
            && tertulia_broker::redact_tokens(text) == *text
    };
    let generate = || URL_SAFE_NO_PAD.encode(RequesterId::random(rng).0);
    provided.filter(is_valid).map_or_else(generate, str::to_owned)
}

/// Returns a problem if the path has an empty segment or one that does not decode to UTF-8.
fn check_path(path: &str, route: Option<MatchedPath>) -> Option<Problem> {
    // No escape or character can span a slash, so the path decodes if all its segments do.
    if percent_decode(path).is_some() && !path.contains("//") {
        return None;
    }

    let invalid_index = path.split('/').position(|segment| percent_decode(segment).is_none());
    let parameter =
        invalid_index.zip(route).and_then(|(index, route)| route.template.split('/').nth(index));
    let name = parameter.and_then(|name| name.strip_prefix('{')?.strip_suffix('}'));
    Some(match name {
        Some("receipt") => Problem::new(
            codes::INVALID_RECEIPT,
            "the receipt is malformed; use the receipt returned with the message",
        ),
        Some("message_id") => {
            Problem::new(codes::MESSAGE_NOT_FOUND, "message not found: the message id is malformed")
        }
        Some(name) => {
            Problem::invalid(format!("path.{name}"), "must be percent-encoded UTF-8", "name")
        }
        None => Problem::new(
            codes::NOT_FOUND,
            "no route matches the request path; see /docs/ for the available routes",
        ),
    })
}

fn has_body(request: &Request) -> bool {
    [CONTENT_LENGTH, TRANSFER_ENCODING].iter().any(|name| request.headers().contains_key(name))
}

/// Adds `Connection: close` to an HTTP/1.1 response if the request has a body, because the
/// connection cannot be reused while that body is unread.
fn close_if_body_unread(mut response: Response, request: &Request) -> Response {
    if request.version() == Version::HTTP_11 && has_body(request) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Drains the unread request body in the background while the response is sent. The connection is
/// closed instead in two cases: the client has no credentials, or it sent `Expect` and therefore
/// has not sent the body yet.
fn discard_body(response: Response, request: &mut Request) -> Response {
    let headers = request.headers();
    let has_credentials = [AUTHORIZATION, COOKIE].iter().any(|name| headers.contains_key(name));
    let should_drain = has_credentials && has_body(request) && !headers.contains_key(EXPECT);
    match request.data::<ConnectionTasks>().cloned().filter(|_| should_drain) {
        Some(connection_tasks) => {
            connection_tasks.serve(discard(request.take_body()));
            response
        }
        None => close_if_body_unread(response, request),
    }
}

/// Returns a problem for a query parameter that the operation does not define, so that typos are
/// not silently ignored.
fn check_query(op: &Operation, ctx: &RequestContext) -> Option<Problem> {
    // Event stream clients add their own parameters when they reconnect, and give up after an
    // error.
    if !op.is_versioned() || ctx.query.is_empty() || op.is_event_stream {
        return None;
    }
    let known = spec::query_parameters(op.id);
    let (name, _) = ctx.query.iter().find(|(name, _)| !known.contains(name))?;
    Some(remedies::unknown_parameter(op, name))
}

/// Returns the problem for an operation that timed out (OperationsHaveDeadlines). A write may still
/// have taken effect.
fn timeout_problem(ctx: &RequestContext) -> Problem {
    Problem::not_enough_replicas(ctx.has_side_effects().then_some(Outcome::Unknown))
}

/// Converts a problem to a response. With the `checks` feature, asserts that the operations table
/// lists the problem's code for this operation.
fn respond_checked(problem: Problem, ctx: &RequestContext, route: Option<MatchedPath>) -> Response {
    if let Some(op) = ctx.operation.filter(|_| cfg!(feature = "checks")) {
        assert!(
            op.declares_code(&problem.body.code),
            "`{}` returned `{}`, which is not listed in the operations table",
            op.id,
            problem.body.code
        );
    }
    respond(problem, ctx, route)
}

/// Converts a problem to the response for this request.
fn respond(mut problem: Problem, ctx: &RequestContext, route: Option<MatchedPath>) -> Response {
    if ctx.aws.is_some() {
        return tertulia_api_aws::reject(&problem.into(), ctx);
    }

    audit::set_problem(&ctx.audit, &problem);
    problem.body.request_id.clone_from(&ctx.request_id);
    problem.body.node.clone_from(&ctx.app.node);

    let mut response = problem.to_response();
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        let allow = routes::allowed_methods(route.map_or("", |route| route.template));
        if let Ok(allow) = HeaderValue::try_from(allow) {
            response.headers_mut().insert(ALLOW, allow);
        }
    }

    match ctx.mom {
        Some(call) => legacy::problem_response(problem, call, response),
        None => response,
    }
}

/// Passes a successful response through, and converts a bare error status from the framework to a
/// problem.
fn check_response_status(
    response: Response,
    ctx: &RequestContext,
    route: Option<MatchedPath>,
) -> Response {
    let status = response.status();
    if ctx.mom.is_some() || ctx.aws.is_some() {
        return response;
    }
    if status.is_client_error() || status.is_server_error() {
        return respond_checked(problem::from_status(status, ""), ctx, route);
    }

    if let Some(op) = ctx.operation.filter(|_| cfg!(feature = "checks")) {
        assert!(
            op.success.iter().any(|(listed, _)| *listed == status.as_u16()),
            "`{}` returned {status}, which is not listed in the operations table",
            op.id
        );
    }
    response
}

/// Adds the headers that every response has. If `use_hsts` is set, also instructs browsers never to
/// use plain HTTP for this host.
fn add_common_headers(
    response: &mut Response,
    ctx: &RequestContext,
    origin: Option<HeaderValue>,
    use_hsts: bool,
) {
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    if use_hsts {
        headers.insert(STRICT_TRANSPORT_SECURITY, HeaderValue::from_static("max-age=31536000"));
    }

    if let Ok(id) = HeaderValue::try_from(&ctx.request_id) {
        headers.insert(X_REQUEST_ID, id);
    }
    if !headers.contains_key(CACHE_CONTROL) {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    if let Some(origin) = origin {
        cors::add_headers(headers, origin);
    }
}

/// Records metrics and logs the request. Uses the route template instead of the path, which may
/// contain a receipt.
fn record_request(
    metrics: &RequestMetrics,
    method: &Method,
    route: Option<MatchedPath>,
    ctx: &RequestContext,
    status: StatusCode,
    started: Instant,
) {
    let route = route.map_or(UNMATCHED_ROUTE, |route| route.template);
    let route = ctx.aws.as_ref().map_or(route, AwsRequest::label);
    let elapsed = started.elapsed();
    let method = method_label(method);
    let status = status.as_u16();
    metrics.record(method, route, status, elapsed);

    let user = ctx.user.get().map_or("-", |name| name.as_str());
    let duration_us = elapsed.as_micros();
    let request_id = ctx.request_id.as_str();

    // Probes, scrapes and successful message operations are logged only at debug level. Metrics
    // already count them, and logging each one would cost more than serving it.
    let is_routine = ctx.is_routine() || route == "/metrics";
    if ctx.is_probe() || (status < 400 && is_routine) {
        tracing::debug!(method, route, status, user, address = %ctx.address, duration_us, request_id, "request");
    } else {
        tracing::info!(method, route, status, user, address = %ctx.address, duration_us, request_id, "request");
    }
}

/// Returns the method's name, or `other` for an uncommon method, to keep label cardinality bounded.
fn method_label(method: &Method) -> &'static str {
    match method.as_str() {
        "GET" => "GET",
        "HEAD" => "HEAD",
        "POST" => "POST",
        "PUT" => "PUT",
        "PATCH" => "PATCH",
        "DELETE" => "DELETE",
        "OPTIONS" => "OPTIONS",
        _ => "other",
    }
}
