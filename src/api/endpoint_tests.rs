#![allow(clippy::unwrap_used)]
use super::*;
use crate::httpd::refusal::HeadRefused;
use poem::http::{Method, StatusCode};
use poem::{Endpoint as _, Request, Response};
use serde_json::Value;
use tertulia_base::clock::SystemClock;
use tertulia_base::limits;
use tertulia_base::rng::SystemRng;
use tokio::sync::oneshot;

/// A broker for tests that send it no requests.
fn broker() -> Arc<Broker> {
    tertulia_broker::testing::broker()
}

fn api(ready: Readiness) -> Api {
    Api {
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
        spawn: Arc::new(tertulia_base::seams::SystemSpawn),
    }
}

/// An answer, read whole.
struct Seen {
    status: u16,
    response: Response,
    body: String,
}

impl Seen {
    fn header(&self, name: &str) -> &str {
        self.response.header(name).unwrap_or_default()
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }

    /// The code of a problem, which is whole, and its first field.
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

async fn ask(endpoint: &BoxEndpoint<'static>, request: Request) -> Seen {
    let mut response = endpoint.call(request).await.unwrap();
    let body = response.take_body().into_string().await.unwrap();
    assert!(response.header("x-request-id").is_some());
    assert!(response.header("cache-control").is_some());
    Seen { status: response.status().as_u16(), response, body }
}

fn get(path: &str) -> Request {
    Request::builder().uri(path.parse().unwrap()).finish()
}

fn send(method: Method, path: &str, content_type: &str, body: &str) -> Request {
    let request = Request::builder().method(method).uri(path.parse().unwrap());
    let request = request.header("content-length", body.len());
    request.content_type(content_type).body(body.to_owned())
}

fn login(body: &str) -> Request {
    send(Method::POST, "/v1/sessions", "application/json", body)
}

#[tokio::test]
async fn unknown_routes_and_methods_are_problems() {
    let endpoint = endpoint(api(Readiness::Ready));
    for path in ["/v1", "/v1/nothing", "/v1/queues/", "/v1/queues/a/b", "/docs/x"] {
        let seen = ask(&endpoint, get(path)).await;
        assert_eq!((seen.status, seen.problem().0.as_str()), (404, "not-found"), "{path}");
        assert_eq!(seen.header("cache-control"), "no-store");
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
        let seen = ask(&endpoint, send(Method::TRACE, path, "application/json", "")).await;
        assert_eq!((seen.status, seen.header("allow")), (405, allow), "{path}");
        assert_eq!(seen.problem().0, "method-not-allowed");
    }
}

#[tokio::test]
async fn request_ids_are_kept_or_made() {
    let endpoint = endpoint(api(Readiness::Ready));
    let ask_as = async |id: &str| {
        let request = Request::builder().uri("/livez".parse().unwrap()).header("x-request-id", id);
        ask(&endpoint, request.finish()).await.header("x-request-id").to_owned()
    };
    let longest = "x".repeat(64);
    assert_eq!(ask_as("abc-1").await, "abc-1");
    assert_eq!(ask_as(&longest).await, longest);
    for odd in ["", "a b", &"x".repeat(65)] {
        let made = ask_as(odd).await;
        assert!(made != odd && made.len() == 22, "{odd}");
    }
}

#[tokio::test]
async fn strangers_are_refused_before_their_body_is_read() {
    let endpoint = endpoint(api(Readiness::Ready));
    for row in spec::operations::OPERATIONS.iter().filter(|row| !row.needs.is_public()) {
        let path = row.path.replace(['{', '}'], "");
        let method = Method::from_bytes(row.method.as_bytes()).unwrap();
        let seen = ask(&endpoint, send(method, &path, "text/plain", "{")).await;
        assert_eq!(
            (seen.status, seen.problem().0.as_str()),
            (401, "unauthenticated"),
            "{}",
            row.id
        );
        assert_eq!(seen.header("www-authenticate"), "Bearer");
    }
    let odd = Request::builder().uri("/v1/users/me".parse().unwrap());
    let seen = ask(&endpoint, odd.header("authorization", "Digest x").finish()).await;
    assert_eq!(seen.problem().0, "unauthenticated");
    let public = send(Method::POST, "/v1/users", "application/json", "{}");
    assert_eq!(ask(&endpoint, public).await.problem(), ("validation".into(), "username".into()));
}

#[tokio::test]
async fn bodies_are_checked() {
    let endpoint = endpoint(Api { max_body_bytes: 100, ..api(Readiness::Ready) });
    let cases = [
        (login("{"), 400, "malformed", ""),
        (login(""), 400, "malformed", ""),
        (login("{}"), 422, "validation", "username"),
        (
            login(r#"{"username": "a", "password": "b", "bind_ip": 1}"#),
            422,
            "validation",
            "bind_ip",
        ),
        (login(r#"{"username": null, "password": "b"}"#), 422, "validation", "username"),
        (
            login(r#"{"username": "a", "password": "b", "ttl_seconds": 60.5}"#),
            422,
            "validation",
            "ttl_seconds",
        ),
        (
            login(r#"{"username": "a", "password": "b", "ttl_seconds": 59}"#),
            422,
            "validation",
            "ttl_seconds",
        ),
        (login(&" ".repeat(101)), 413, "too-large", ""),
        (send(Method::POST, "/v1/sessions", "text/plain", "{}"), 415, "unsupported-media-type", ""),
    ];
    for (request, status, code, field) in cases {
        let seen = ask(&endpoint, request).await;
        assert_eq!(seen.status, status, "{}", seen.body);
        assert_eq!(seen.problem(), (code.to_owned(), field.to_owned()));
    }
    let bare = Request::builder().method(Method::POST).uri("/v1/sessions".parse().unwrap());
    assert_eq!(ask(&endpoint, bare.body("{}")).await.status, 415);
}

#[tokio::test]
async fn unknown_query_parameters_are_refused() {
    let endpoint = endpoint(api(Readiness::Ready));
    let seen = ask(&endpoint, get("/v1/queues?limit=5&limmit=6")).await;
    assert_eq!(seen.problem(), ("validation".into(), "query.limmit".into()));
    // Probes may add any parameters.
    assert_eq!(ask(&endpoint, get("/livez?x=1")).await.status, 200);
}

#[tokio::test]
async fn the_node_tells_its_state() {
    let seen = ask(&endpoint(api(Readiness::Ready)), get("/readyz")).await;
    assert_eq!((seen.status, seen.json()["ready"].as_bool()), (200, Some(true)));
    let starting = endpoint(api(Readiness::Starting("recovering".into())));
    let seen = ask(&starting, get("/readyz")).await;
    assert_eq!((seen.status, seen.problem().0.as_str()), (503, "starting"));
    assert_eq!((seen.header("retry-after"), &seen.json()["detail"]), ("1", &"recovering".into()));
    assert_eq!(ask(&starting, get("/livez")).await.json()["status"], "live");
    let seen = ask(&starting, get("/metrics")).await;
    assert_eq!((seen.body.as_str(), &seen.header("content-type")[..10]), ("x 1\n", "text/plain"));
}

#[tokio::test]
async fn the_document_and_its_page_are_served() {
    let endpoint = endpoint(api(Readiness::Ready));
    let seen = ask(&endpoint, get("/openapi.json")).await;
    assert_eq!(seen.body, spec::json());
    let etag = seen.header("etag").to_owned();
    let again = Request::builder().uri("/openapi.json".parse().unwrap());
    let seen = ask(&endpoint, again.header("if-none-match", &etag).finish()).await;
    assert_eq!((seen.status, seen.body.as_str(), seen.header("etag")), (304, "", etag.as_str()));
    assert_eq!(ask(&endpoint, get("/openapi.yaml")).await.body, spec::yaml());
    let seen = ask(&endpoint, get("/docs/")).await;
    assert!(seen.header("content-security-policy").contains("connect-src 'self'"));
    assert!(seen.body.contains("put_queue") && !seen.header("etag").is_empty());
    assert_eq!(ask(&endpoint, get("/docs")).await.header("location"), "/docs/");
}

#[tokio::test]
async fn other_pages_may_call_only_when_listed() {
    let endpoint = endpoint(api(Readiness::Ready));
    let from = |method: Method, origin: &str| {
        let request = Request::builder().method(method).uri("/v1/queues/a".parse().unwrap());
        let request = request.header("origin", origin);
        request.header("access-control-request-method", "PUT").finish()
    };
    let seen = ask(&endpoint, from(Method::OPTIONS, "https://friend.example")).await;
    assert_eq!(seen.status, 204);
    assert_eq!(seen.header("access-control-allow-origin"), "https://friend.example");
    assert!(seen.header("access-control-allow-methods").contains("PUT"));
    assert!(seen.header("access-control-allow-headers").contains("idempotency-key"));
    let seen = ask(&endpoint, from(Method::GET, "https://friend.example")).await;
    assert_eq!((seen.status, seen.header("vary")), (401, "Origin"));
    assert!(seen.header("access-control-expose-headers").contains("x-request-id"));
    let seen = ask(&endpoint, from(Method::OPTIONS, "https://other.example")).await;
    assert_eq!((seen.status, seen.header("access-control-allow-origin")), (405, ""));
}

// The credentials of the user of the endpoint that `behind` has made last in this test.
thread_local!(static TOKEN: std::cell::RefCell<String> = const { std::cell::RefCell::new(String::new()) });

/// An endpoint that runs `work` instead of the routes, behind the outermost middleware. From now on [`known`]
/// gives the credentials of its user.
async fn behind<F, Fut>(work: F) -> BoxEndpoint<'static>
where
    F: Fn(Request) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = poem::Result<Response>> + Send + 'static,
{
    let api = api(Readiness::Ready);
    TOKEN.set(session_at(&api.broker, "ana").await);
    endpoint_with(api, Box::new(move |request, _| Box::pin(work(request))))
}

/// Registers a user, and returns the value of an `Authorization` header with a session of it.
async fn session_at(broker: &Broker, name: &str) -> String {
    use tertulia_broker::testing::{HERE, PASSWORD, user};
    user(broker, name).await;
    let session = broker.access.log_in(name, PASSWORD, 60, HERE).await.unwrap();
    format!("Bearer {}", session.token.as_str())
}

#[tokio::test]
async fn panics_and_bare_statuses_become_problems() {
    let panics = behind(|_| async { panic!("secret") }).await;
    let seen = ask(&panics, known(get("/v1/queues"))).await;
    assert_eq!((seen.status, seen.problem().0.as_str()), (500, "internal"));
    assert!(!seen.body.contains("secret"));
    let cases =
        [(413, "too-large"), (408, "body-timeout"), (503, "overloaded"), (400, "malformed")];
    for (status, code) in cases {
        let status = StatusCode::from_u16(status).unwrap();
        let fails =
            behind(move |_| async move { Err(poem::Error::from_string("why", status)) }).await;
        let seen = ask(&fails, known(get("/v1/queues"))).await;
        assert_eq!((seen.status, seen.problem().0.as_str()), (status.as_u16(), code));
        assert_eq!(seen.json()["detail"], "why");
        let bare =
            behind(move |_| async move { Ok(Response::builder().status(status).finish()) }).await;
        assert_eq!(ask(&bare, known(get("/v1/queues"))).await.problem().0, code);
    }
}

#[tokio::test]
async fn refused_heads_are_problems_and_go_no_further() {
    let inside = behind(|_| async { panic!("a refused head came in") }).await;
    for (refused, status, code) in
        [(HeadRefused::TooLarge, 431, "too-large"), (HeadRefused::Malformed, 400, "malformed")]
    {
        for mut request in [Request::default(), known(get("/v1/queues")), get("/livez")] {
            request.set_data(refused);
            let seen = ask(&inside, request).await;
            assert_eq!((seen.status, seen.problem().0.as_str()), (status, code));
            assert_eq!(seen.header("cache-control"), "no-store");
        }
    }
}

#[tokio::test]
async fn a_write_whose_time_is_over_is_unknown() {
    let slow = async |method| {
        let endpoint = behind(|request: Request| async move {
            context::Here::of(&request).deadline.set(std::time::Duration::from_millis(5));
            std::future::pending().await
        })
        .await;
        ask(&endpoint, known(send(method, "/v1/queues/a", "application/json", ""))).await
    };
    let seen = slow(Method::PUT).await;
    assert_eq!((seen.status, seen.problem().0.as_str()), (503, "not-enough-replicas"));
    assert_eq!((&seen.json()["outcome"], seen.header("retry-after")), (&"unknown".into(), "1"));
    let seen = slow(Method::GET).await;
    assert_eq!((seen.status, &seen.json()["outcome"]), (503, &Value::Null));
}

#[tokio::test]
async fn a_write_goes_on_when_its_client_leaves_and_a_receive_does_not() {
    for (path, goes_on) in [("/v1/queues/a/messages", true), ("/v1/queues/a/leases", false)] {
        let (begun, mut has_begun) = tokio::sync::mpsc::unbounded_channel();
        let endpoint = behind(move |_| {
            let ((resume, resumed), (ended, has_ended)) =
                (oneshot::channel::<()>(), oneshot::channel());
            begun.send((resume, has_ended)).unwrap();
            async move {
                let _ = ended.send(resumed.await);
                Ok(Response::default())
            }
        })
        .await;
        let (resume, has_ended) = tokio::select! {
            _ = endpoint.call(known(send(Method::POST, path, "application/json", "{}"))) => unreachable!(),
            begun = has_begun.recv() => begun.unwrap(),
        };
        let _ = resume.send(());
        assert_eq!(has_ended.await.is_ok(), goes_on, "{path}");
    }
}

#[tokio::test]
#[should_panic(expected = "`get_queue` answers `draining`")]
async fn a_problem_outside_its_row_is_a_mistake_of_ours() {
    let odd = behind(|_| async {
        Err(problem::Problem::from(tertulia_broker::refusal::Refusal::Draining).into())
    })
    .await;
    ask(&odd, known(get("/v1/queues/a"))).await;
}

/// Adds credentials to a request.
fn known(mut request: Request) -> Request {
    request.headers_mut().insert("authorization", TOKEN.with_borrow(|it| it.parse().unwrap()));
    request
}

#[tokio::test]
async fn an_unauthenticated_request_does_not_reach_the_handler() {
    let inside = behind(|_| async { panic!("a stranger came in") }).await;
    let seen = ask(&inside, send(Method::PUT, "/v1/queues/a", "application/json", "{}")).await;
    assert_eq!((seen.status, seen.problem().0.as_str()), (401, "unauthenticated"));
    assert_eq!(seen.header("www-authenticate"), "Bearer");
}

#[tokio::test]
async fn only_authenticated_callers_may_send_large_bodies() {
    let taken = behind(|_| async { Ok(Response::default()) }).await;
    for (more, status) in [(0, 200), (1, 413)] {
        let request = Request::builder().method(Method::POST).uri_str("/x");
        let request = request.body(vec![0; limits::PUBLIC_BODY_BYTES_MAX + more]);
        assert_eq!(ask(&taken, request).await.status, status);
    }
    let inside = behind(|_| async { panic!("a stranger came in") }).await;
    for (path, status) in [("/v1/queues/a/messages", 401), ("/sendMessage", 401)] {
        let mut request = send(Method::POST, path, "application/json", "{}");
        request.headers_mut().insert("authorization", "Bearer of_something".parse().unwrap());
        request.headers_mut().insert("content-length", "100000".parse().unwrap());
        assert_eq!(ask(&inside, request).await.status, status, "{path}");
    }
}

#[tokio::test]
async fn a_query_of_too_many_parameters_is_refused_unread() {
    let inside = behind(|_| async { Ok(Response::default()) }).await;
    let query = |count| get(&format!("/livez?{}", vec!["a"; count].join("&")));
    assert_eq!(ask(&inside, query(limits::PARAMETERS_MAX)).await.status, 200);
    let seen = ask(&inside, query(limits::PARAMETERS_MAX + 1)).await;
    assert_eq!(seen.problem(), ("validation".into(), "query".into()));
}

#[tokio::test]
async fn a_page_of_another_origin_changes_nothing_on_any_route() {
    let inside = behind(|_| async { panic!("a foreign page came in") }).await;
    let of_api = spec::operations::OPERATIONS.iter().filter(|row| row.is_versioned());
    let of_api = of_api.map(|row| (row.method, row.path.replace(['{', '}'], "")));
    let of_mom = legacy::ROWS.iter().map(|row| (row.method, row.path.to_owned()));
    let foreign = [
        ("sec-fetch-site", "cross-site"),
        ("sec-fetch-site", "same-site"),
        ("origin", "https://localhost:7421"),
        ("origin", "null"),
    ];
    for (method, path) in of_api.chain(of_mom).chain([("GET", CONNECT.to_owned())]) {
        for (name, value) in foreign {
            let mut request = known(send(method.parse().unwrap(), &path, "text/plain", ""));
            request.headers_mut().insert("host", "localhost:7420".parse().unwrap());
            request.headers_mut().insert(name, value.parse().unwrap());
            assert_eq!(ask(&inside, request).await.status, 403, "{method} {path} {value}");
        }
    }
}

#[tokio::test]
async fn unread_answers_count_against_their_user_and_probes_are_always_answered() {
    let api = api(Readiness::Ready);
    let (memory, token) = (api.broker.memory.clone(), session_at(&api.broker, "ana").await);
    let large = bytes::Bytes::from(vec![0; limits::USERS_BYTES_MAX / 5]);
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
        unread.push(endpoint.call(known(get("/v1/queues"))).await.unwrap());
        assert_eq!(unread[unread.len() - 1].status(), status);
    }
    let stranger = memory.of_stranger(std::net::Ipv4Addr::UNSPECIFIED.into());
    let _all = stranger.reserve(limits::STRANGERS_BYTES_MAX / 2).unwrap();
    assert_eq!(ask(&endpoint, login("{}")).await.problem().0, "overloaded");
    assert_eq!(ask(&endpoint, get("/livez")).await.body, "live");
    drop(unread);
    assert_eq!(endpoint.call(known(get("/v1/queues"))).await.unwrap().status(), 200);
}
