#![allow(clippy::unwrap_used)]

mod legacy;

use super::*;
use poem::http::{Method, StatusCode};
use poem::{Request, Response};
use serde_json::Value;
use tertulia_api_common::dto::problem;
use tertulia_api_common::legacy::MOM_OPERATIONS;
use tertulia_api_common::routes::WEBSOCKET_PATH;
use tertulia_api_common::{context, operations};
use tertulia_api_httpd::connection_data::ConnectionData;
use tertulia_api_httpd::head_error::HeadError;
use tertulia_base::clock::SystemClock;
use tertulia_base::limits;
use tertulia_base::rng::SystemRng;
use tokio::sync::oneshot;

/// Creates a broker for tests that do not exercise it.
fn broker() -> Arc<Broker> {
    tertulia_broker::testing::broker()
}

fn api_deps(ready: Readiness) -> ApiDeps {
    ApiDeps {
        broker: broker(),
        node: NodeId(7),
        ready: watch::channel(ready).1,
        metrics: Arc::new(|| "x 1\n".to_owned()),
        metrics_access: MetricsAccess::All,
        rng: Arc::new(SystemRng),
        clock: Arc::new(SystemClock),
        max_body_bytes: limits::BODY_BYTES_MAX,
        cors_origins: vec!["https://friend.example".to_owned()],
        trusted_proxies: Vec::new(),
        sign_on: None,
        spawn: Arc::new(tertulia_base::env::SystemSpawn),
    }
}

/// A response whose body has been read.
struct TestResponse {
    status: u16,
    response: Response,
    body: String,
}

impl TestResponse {
    fn header(&self, name: &str) -> &str {
        self.response.header(name).unwrap_or_default()
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }

    /// Asserts that the response is a well-formed problem, and returns its code and first invalid
    /// field.
    fn problem(&self) -> (String, String) {
        let problem = self.json();
        assert_eq!(self.header("content-type"), problem::CONTENT_TYPE);
        assert_eq!(problem["status"], self.status);
        assert_eq!(problem["request_id"], self.header("x-request-id"));
        assert_eq!(problem["node"], "0000000000000007");
        let code = problem["code"].as_str().unwrap().to_owned();
        assert_eq!(problem["type"], format!("https://tertulia.dev/problems/{code}"));
        (code, problem["errors"][0]["field"].as_str().unwrap_or_default().to_owned())
    }
}

async fn call(endpoint: &BoxEndpoint<'static>, request: Request) -> TestResponse {
    let mut response = endpoint.call(request).await.unwrap();
    let body = response.take_body().into_string().await.unwrap();
    assert!(response.header("x-request-id").is_some());
    assert!(response.header("cache-control").is_some());
    TestResponse { status: response.status().as_u16(), response, body }
}

fn get_request(path: &str) -> Request {
    Request::builder().uri(path.parse().unwrap()).finish()
}

fn build_request(method: Method, path: &str, content_type: &str, body: &str) -> Request {
    let request = Request::builder().method(method).uri(path.parse().unwrap());
    let request = request.header("content-length", body.len());
    request.content_type(content_type).body(body.to_owned())
}

fn login_request(body: &str) -> Request {
    build_request(Method::POST, "/v1/sessions", "application/json", body)
}

#[tokio::test]
async fn unknown_routes_and_methods_are_problems() {
    let endpoint = endpoint(api_deps(Readiness::Ready));
    for path in ["/v2", "/v1/nothing", "/v1/queues/", "/v1/queues/a/b", "/docs/x"] {
        let reply = call(&endpoint, get_request(path)).await;
        assert_eq!((reply.status, reply.problem().0.as_str()), (404, "not-found"), "{path}");
        assert_eq!(reply.header("cache-control"), "no-store");
    }
    let cases = [
        ("/v1/queues/orders", "DELETE, GET, HEAD, PATCH, PUT"),
        ("/v1/users/me", "GET, HEAD"),
        ("/v1/sessions/current", "DELETE"),
        ("/v1/queues/a/leases/r", "DELETE, PATCH"),
        ("/livez", "GET, HEAD"),
        ("/docs/", "GET, HEAD"),
    ];
    for (path, allow) in cases {
        let reply =
            call(&endpoint, build_request(Method::TRACE, path, "application/json", "")).await;
        assert_eq!((reply.status, reply.header("allow")), (405, allow), "{path}");
        assert_eq!(reply.problem().0, "method-not-allowed");
    }
}

#[tokio::test]
async fn request_id_is_echoed_or_generated() {
    let endpoint = endpoint(api_deps(Readiness::Ready));
    let echoed_id = async |id: &str| {
        let request = Request::builder().uri("/livez".parse().unwrap()).header("x-request-id", id);
        call(&endpoint, request.finish()).await.header("x-request-id").to_owned()
    };
    let longest = "x".repeat(64);
    assert_eq!(echoed_id("abc-1").await, "abc-1");
    assert_eq!(echoed_id(&longest).await, longest);
    for invalid in ["", "a b", &"x".repeat(65)] {
        let generated = echoed_id(invalid).await;
        assert!(generated != invalid && generated.len() == 22, "{invalid}");
    }
}

#[tokio::test]
async fn node_gives_its_id_only_while_ready_and_says_when_it_is_stopping() {
    let ready = endpoint(api_deps(Readiness::Ready));
    let reply = call(&ready, get_request("/readyz")).await;
    assert_eq!(reply.header("x-node-id"), "0000000000000007");
    assert_eq!(reply.header("x-node-stopping"), "");

    let stopping = endpoint(api_deps(Readiness::Stopping));
    for path in ["/readyz", "/livez"] {
        let reply = call(&stopping, get_request(path)).await;
        assert_eq!(reply.header("x-node-id"), "", "{path}");
        assert_eq!(reply.header("x-node-stopping"), "true", "{path}");
    }
}

#[tokio::test]
async fn anonymous_requests_are_rejected_before_the_body_is_read() {
    let endpoint = endpoint(api_deps(Readiness::Ready));
    for op in operations::OPERATIONS.iter().filter(|op| !op.access.is_public()) {
        let path = op.path.replace(['{', '}'], "");
        let method = Method::from_bytes(op.method.as_bytes()).unwrap();
        let reply = call(&endpoint, build_request(method, &path, "text/plain", "{")).await;
        assert_eq!(
            (reply.status, reply.problem().0.as_str()),
            (401, "unauthenticated"),
            "{}",
            op.id
        );
        assert_eq!(reply.header("www-authenticate"), "Bearer");
    }
    let builder = Request::builder().uri("/v1/users/me".parse().unwrap());
    let reply = call(&endpoint, builder.header("authorization", "Digest x").finish()).await;
    assert_eq!(reply.problem().0, "unauthenticated");
    let public = build_request(Method::POST, "/v1/users", "application/json", "{}");
    assert_eq!(
        call(&endpoint, public).await.problem(),
        ("validation-failed".into(), "username".into())
    );
}

#[tokio::test]
async fn bodies_are_validated() {
    let endpoint = endpoint(ApiDeps { max_body_bytes: 100, ..api_deps(Readiness::Ready) });
    let cases = [
        (login_request("{"), 400, "malformed-request", ""),
        (login_request(""), 400, "malformed-request", ""),
        (login_request("{}"), 422, "validation-failed", "username"),
        (
            login_request(r#"{"username": "a", "password": "b", "bind_ip": 1}"#),
            422,
            "validation-failed",
            "bind_ip",
        ),
        (
            login_request(r#"{"username": null, "password": "b"}"#),
            422,
            "validation-failed",
            "username",
        ),
        (
            login_request(r#"{"username": "a", "password": "b", "ttl_seconds": 60.5}"#),
            422,
            "validation-failed",
            "ttl_seconds",
        ),
        (
            login_request(r#"{"username": "a", "password": "b", "ttl_seconds": 59}"#),
            422,
            "validation-failed",
            "ttl_seconds",
        ),
        (login_request(&" ".repeat(101)), 413, "too-large", ""),
        (
            build_request(Method::POST, "/v1/sessions", "text/plain", "{}"),
            415,
            "unsupported-media-type",
            "",
        ),
    ];
    for (request, status, code, field) in cases {
        let reply = call(&endpoint, request).await;
        assert_eq!(reply.status, status, "{}", reply.body);
        assert_eq!(reply.problem(), (code.to_owned(), field.to_owned()));
    }
    let without_content_type =
        Request::builder().method(Method::POST).uri("/v1/sessions".parse().unwrap());
    assert_eq!(call(&endpoint, without_content_type.body("{}")).await.status, 415);
}

#[tokio::test]
async fn unknown_query_parameters_are_rejected() {
    let endpoint = endpoint(api_deps(Readiness::Ready));
    let reply = call(&endpoint, get_request("/v1/queues?limit=5&limmit=6")).await;
    assert_eq!(reply.problem(), ("validation-failed".into(), "query.limmit".into()));
    // Probes may add any parameters.
    assert_eq!(call(&endpoint, get_request("/livez?x=1")).await.status, 200);
}

#[tokio::test]
async fn probes_report_the_node_state() {
    let reply = call(&endpoint(api_deps(Readiness::Ready)), get_request("/readyz")).await;
    assert_eq!((reply.status, reply.json()["ready"].as_bool()), (200, Some(true)));
    let starting = endpoint(api_deps(Readiness::Starting("recovering".into())));
    let reply = call(&starting, get_request("/readyz")).await;
    assert_eq!((reply.status, reply.problem().0.as_str()), (503, "starting"));
    assert_eq!((reply.header("retry-after"), &reply.json()["detail"]), ("1", &"recovering".into()));
    assert_eq!(call(&starting, get_request("/livez")).await.json()["status"], "live");
    let reply = call(&starting, get_request("/metrics")).await;
    assert_eq!((reply.body.as_str(), &reply.header("content-type")[..10]), ("x 1\n", "text/plain"));
}

#[tokio::test]
async fn openapi_document_and_ui_are_served() {
    let endpoint = endpoint(api_deps(Readiness::Ready));
    let reply = call(&endpoint, get_request("/openapi.json")).await;
    assert_eq!(reply.body, spec::json());
    let etag = reply.header("etag").to_owned();
    let builder = Request::builder().uri("/openapi.json".parse().unwrap());
    let reply = call(&endpoint, builder.header("if-none-match", &etag).finish()).await;
    assert_eq!((reply.status, reply.body.as_str(), reply.header("etag")), (304, "", etag.as_str()));
    assert_eq!(call(&endpoint, get_request("/openapi.yaml")).await.body, spec::yaml());
    let reply = call(&endpoint, get_request("/docs/")).await;
    assert!(reply.header("content-security-policy").contains("connect-src 'self'"));
    assert!(reply.body.contains("put_queue") && !reply.header("etag").is_empty());
    assert_eq!(call(&endpoint, get_request("/docs")).await.header("location"), "/docs/");
}

#[tokio::test]
async fn cors_allows_only_listed_origins() {
    let endpoint = endpoint(api_deps(Readiness::Ready));
    let request_from = |method: Method, origin: &str| {
        let request = Request::builder().method(method).uri("/v1/queues/a".parse().unwrap());
        let request = request.header("origin", origin);
        request.header("access-control-request-method", "PUT").finish()
    };
    let reply = call(&endpoint, request_from(Method::OPTIONS, "https://friend.example")).await;
    assert_eq!(reply.status, 204);
    assert_eq!(reply.header("access-control-allow-origin"), "https://friend.example");
    assert!(reply.header("access-control-allow-methods").contains("PUT"));
    assert!(reply.header("access-control-allow-headers").contains("idempotency-key"));
    let reply = call(&endpoint, request_from(Method::GET, "https://friend.example")).await;
    assert_eq!((reply.status, reply.header("vary")), (401, "Origin"));
    assert!(reply.header("access-control-expose-headers").contains("x-request-id"));
    let reply = call(&endpoint, request_from(Method::OPTIONS, "https://other.example")).await;
    assert_eq!((reply.status, reply.header("access-control-allow-origin")), (405, ""));
}

// The credentials for the endpoint that `with_handler` most recently created on this thread.
thread_local!(static TOKEN: std::cell::RefCell<String> = const { std::cell::RefCell::new(String::new()) });

/// Creates an endpoint that runs `handler` behind the middleware instead of the real handlers. Also
/// registers a user, whose credentials [`authenticated`] adds to requests.
async fn with_handler<F, Fut>(handler: F) -> BoxEndpoint<'static>
where
    F: Fn(Request) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = poem::Result<Response>> + Send + 'static,
{
    let api = api_deps(Readiness::Ready);
    TOKEN.set(create_session(&api.broker, "ana").await);
    endpoint_with(api, Box::new(move |request, _| Box::pin(handler(request))))
}

/// Registers a user and returns an `Authorization` header value for a new session.
async fn create_session(broker: &Broker, name: &str) -> String {
    use tertulia_broker::testing::{CLIENT_IP, PASSWORD, user};
    user(broker, name).await;
    let session = broker.credentials.log_in(name, PASSWORD, 60, CLIENT_IP).await.unwrap();
    format!("Bearer {}", session.token.as_str())
}

#[tokio::test]
async fn every_request_of_a_connection_is_authenticated_by_its_own_token() {
    let (broker, clock) = tertulia_broker::testing::broker_and_clock();
    let ana = create_session(&broker, "ana").await;
    let eva = create_session(&broker, "eva").await;
    let unknown = format!("Bearer tts_{}", "A".repeat(43));

    let endpoint = endpoint(ApiDeps { broker, ..api_deps(Readiness::Ready) });
    let connection = ConnectionData::default();
    let request = |method: Method, path: &str, token: &str| {
        let builder = Request::builder().method(method).uri_str(path);
        builder.header("authorization", token).extension(connection.handle()).finish()
    };
    let current_user = |token: &str| request(Method::GET, "/v1/users/me", token);

    for (token, name) in [(&ana, "ana"), (&ana, "ana"), (&eva, "eva"), (&ana, "ana")] {
        assert_eq!(call(&endpoint, current_user(token)).await.json()["username"], name);
    }
    assert_eq!(call(&endpoint, current_user(&unknown)).await.status, 401);

    // The token is cached when it is revoked.
    let log_out = request(Method::DELETE, "/v1/sessions/current", &ana);
    assert_eq!(call(&endpoint, log_out).await.status, 204);
    assert_eq!(call(&endpoint, current_user(&ana)).await.status, 401);

    // The other one is cached when it expires.
    assert_eq!(call(&endpoint, current_user(&eva)).await.status, 200);
    clock.advance_ms(61_000);
    assert_eq!(call(&endpoint, current_user(&eva)).await.status, 401);
}

#[tokio::test]
async fn panics_and_bare_statuses_become_problems() {
    let panicking = with_handler(|_| async { panic!("secret") }).await;
    let reply = call(&panicking, authenticated(get_request("/v1/queues"))).await;
    assert_eq!((reply.status, reply.problem().0.as_str()), (500, "internal"));
    assert!(!reply.body.contains("secret"));
    let cases = [
        (413, "too-large"),
        (408, "body-timeout"),
        (503, "overloaded"),
        (400, "malformed-request"),
    ];
    for (status, code) in cases {
        let status = StatusCode::from_u16(status).unwrap();
        let failing =
            with_handler(move |_| async move { Err(poem::Error::from_string("reason", status)) })
                .await;
        let reply = call(&failing, authenticated(get_request("/v1/queues"))).await;
        assert_eq!((reply.status, reply.problem().0.as_str()), (status.as_u16(), code));
        assert_eq!(reply.json()["detail"], "reason");
        let bare =
            with_handler(move |_| async move { Ok(Response::builder().status(status).finish()) })
                .await;
        assert_eq!(call(&bare, authenticated(get_request("/v1/queues"))).await.problem().0, code);
    }
}

#[tokio::test]
async fn invalid_request_head_does_not_reach_the_handler() {
    let endpoint =
        with_handler(|_| async { panic!("a request with an invalid head reached the handler") })
            .await;
    for (error, status, code) in
        [(HeadError::TooLarge, 431, "too-large"), (HeadError::Malformed, 400, "malformed-request")]
    {
        for mut request in
            [Request::default(), authenticated(get_request("/v1/queues")), get_request("/livez")]
        {
            request.set_data(error);
            let reply = call(&endpoint, request).await;
            assert_eq!((reply.status, reply.problem().0.as_str()), (status, code));
            assert_eq!(reply.header("cache-control"), "no-store");
        }
    }
}

#[tokio::test]
async fn timed_out_write_has_unknown_outcome() {
    let call_slow = async |method| {
        let endpoint = with_handler(|request: Request| async move {
            context::RequestContext::from_extensions(&request)
                .deadline
                .set(std::time::Duration::from_millis(5));
            std::future::pending().await
        })
        .await;
        call(
            &endpoint,
            authenticated(build_request(method, "/v1/queues/a", "application/json", "")),
        )
        .await
    };
    let reply = call_slow(Method::PUT).await;
    assert_eq!((reply.status, reply.problem().0.as_str()), (503, "not-enough-replicas"));
    assert_eq!((&reply.json()["outcome"], reply.header("retry-after")), (&"unknown".into(), "1"));
    let reply = call_slow(Method::GET).await;
    assert_eq!((reply.status, &reply.json()["outcome"]), (503, &Value::Null));
}

#[tokio::test]
async fn disconnect_cancels_a_receive_but_not_a_write() {
    for (path, continues) in [("/v1/queues/a/messages", true), ("/v1/queues/a/leases", false)] {
        let (started, mut started_rx) = tokio::sync::mpsc::unbounded_channel();
        let endpoint = with_handler(move |_| {
            let (resume_tx, resume_rx) = oneshot::channel::<()>();
            let (done_tx, done_rx) = oneshot::channel();
            started.send((resume_tx, done_rx)).unwrap();
            async move {
                let _ = done_tx.send(resume_rx.await);
                Ok(Response::default())
            }
        })
        .await;
        let (resume_tx, done_rx) = tokio::select! {
            _ = endpoint.call(authenticated(build_request(Method::POST, path, "application/json", "{}"))) => unreachable!(),
            started = started_rx.recv() => started.unwrap(),
        };
        let _ = resume_tx.send(());
        assert_eq!(done_rx.await.is_ok(), continues, "{path}");
    }
}

#[cfg(feature = "checks")]
#[tokio::test]
#[should_panic(expected = "`get_queue` returned `draining`")]
async fn undocumented_error_code_panics() {
    let endpoint = with_handler(|_| async {
        Err(problem::Problem::from(tertulia_broker::error::BrokerError::Draining).into())
    })
    .await;
    call(&endpoint, authenticated(get_request("/v1/queues/a"))).await;
}

/// Adds credentials to a request.
fn authenticated(mut request: Request) -> Request {
    request.headers_mut().insert("authorization", TOKEN.with_borrow(|it| it.parse().unwrap()));
    request
}

#[tokio::test]
async fn an_unauthenticated_request_does_not_reach_the_handler() {
    let endpoint =
        with_handler(|_| async { panic!("an unauthenticated request reached the handler") }).await;
    let reply =
        call(&endpoint, build_request(Method::PUT, "/v1/queues/a", "application/json", "{}")).await;
    assert_eq!((reply.status, reply.problem().0.as_str()), (401, "unauthenticated"));
    assert_eq!(reply.header("www-authenticate"), "Bearer");
}

#[tokio::test]
async fn only_authenticated_callers_may_send_large_bodies() {
    let endpoint = with_handler(|_| async { Ok(Response::default()) }).await;
    for (extra_bytes, status) in [(0, 200), (1, 413)] {
        let request = Request::builder().method(Method::POST).uri_str("/x");
        let request = request.body(vec![0; limits::PUBLIC_BODY_BYTES_MAX + extra_bytes]);
        assert_eq!(call(&endpoint, request).await.status, status);
    }
    let endpoint =
        with_handler(|_| async { panic!("an unauthenticated request reached the handler") }).await;
    for (path, status) in [("/v1/queues/a/messages", 401), ("/sendMessage", 401)] {
        let mut request = build_request(Method::POST, path, "application/json", "{}");
        request.headers_mut().insert("authorization", "Bearer of_something".parse().unwrap());
        request.headers_mut().insert("content-length", "100000".parse().unwrap());
        assert_eq!(call(&endpoint, request).await.status, status, "{path}");
    }
}

#[tokio::test]
async fn too_many_query_parameters_are_rejected() {
    let endpoint = with_handler(|_| async { Ok(Response::default()) }).await;
    let query = |count| get_request(&format!("/livez?{}", vec!["a"; count].join("&")));
    assert_eq!(call(&endpoint, query(limits::PARAMETERS_MAX)).await.status, 200);
    let reply = call(&endpoint, query(limits::PARAMETERS_MAX + 1)).await;
    assert_eq!(reply.problem(), ("validation-failed".into(), "query".into()));
}

#[tokio::test]
async fn cross_origin_requests_are_rejected_on_every_route() {
    let endpoint =
        with_handler(|_| async { panic!("a cross-origin request reached the handler") }).await;
    let api_routes = operations::OPERATIONS.iter().filter(|op| op.is_versioned());
    let api_routes = api_routes.map(|op| (op.method, op.path.replace(['{', '}'], "")));
    let mom_routes = MOM_OPERATIONS.iter().map(|op| (op.method, op.path.to_owned()));
    let cross_origin_headers = [
        ("sec-fetch-site", "cross-site"),
        ("sec-fetch-site", "same-site"),
        ("origin", "https://localhost:7421"),
        ("origin", "null"),
    ];
    for (method, path) in api_routes.chain(mom_routes).chain([("GET", WEBSOCKET_PATH.to_owned())]) {
        for (name, value) in cross_origin_headers {
            let mut request =
                authenticated(build_request(method.parse().unwrap(), &path, "text/plain", ""));
            request.headers_mut().insert("host", "localhost:7420".parse().unwrap());
            request.headers_mut().insert(name, value.parse().unwrap());
            assert_eq!(call(&endpoint, request).await.status, 403, "{method} {path} {value}");
        }
    }
}

#[tokio::test]
async fn unread_responses_count_against_the_user_but_probes_succeed() {
    let api = api_deps(Readiness::Ready);
    let memory = api.broker.memory.clone();
    let token = create_session(&api.broker, "ana").await;
    let large = bytes::Bytes::from(vec![0; limits::USER_POOL_BYTES_MAX / 5]);
    let endpoint = endpoint_with(
        api,
        Box::new(move |request, _| {
            let is_probe = request.uri().path() == "/livez";
            let body = if is_probe { "live".into() } else { large.clone() };
            Box::pin(async { Ok(Response::builder().body(body)) })
        }),
    );
    TOKEN.set(token);
    let mut unread = Vec::new();
    for status in [200, 200, 503] {
        unread.push(endpoint.call(authenticated(get_request("/v1/queues"))).await.unwrap());
        assert_eq!(unread[unread.len() - 1].status(), status);
    }
    let anonymous = memory.anonymous_account(std::net::Ipv4Addr::UNSPECIFIED.into());
    let _reservation = anonymous.reserve(limits::ANONYMOUS_POOL_BYTES_MAX / 2).unwrap();
    assert_eq!(call(&endpoint, login_request("{}")).await.problem().0, "overloaded");
    assert_eq!(call(&endpoint, get_request("/livez")).await.body, "live");
    drop(unread);
    assert_eq!(
        endpoint.call(authenticated(get_request("/v1/queues"))).await.unwrap().status(),
        200
    );
}
