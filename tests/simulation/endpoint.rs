//! A webhook endpoint on the clients' machine. It echoes challenges and verifies signatures.

use crate::cluster::CLIENTS;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use tertulia_node::config::WebhookSettings;
use tertulia_security::WebhookSecret;
use tokio::task::spawn_local;
use turmoil::net::TcpListener;

const PORT: u16 = 443;
const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
/// With this query string, the endpoint responds with 202 where it records a 200.
pub const ACK_ON_202: &str = "ack-on-202";

/// Allows the simulated network.
pub fn webhook_settings() -> WebhookSettings {
    WebhookSettings { enabled: true, allow: vec!["192.168.0.0/16".parse().unwrap()], ca_file: None }
}

/// Returns the settings of a webhook that calls the endpoint at `path`.
pub fn config(path: &str) -> Value {
    let url = format!("https://{}{path}", turmoil::lookup(CLIENTS));
    json!({ "url": url, "secret": SECRET, "max_in_flight": 2, "timeout_seconds": 2 })
}

/// A message that reached the endpoint.
#[derive(Clone, Debug)]
pub struct Push {
    pub path: String,
    pub webhook_id: String,
    pub message: Value,
    /// The status of the response, or `None` if the endpoint did not respond.
    pub status: Option<u16>,
}

impl Push {
    pub fn body(&self) -> &str {
        self.message["body"].as_str().unwrap()
    }
}

pub type Pushes = Rc<RefCell<Vec<Push>>>;

/// Starts the endpoint. `choose` picks the status for each message, and 429 has a `Retry-After`.
pub async fn start(choose: impl FnMut() -> Option<u16> + 'static) -> Pushes {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await.unwrap();
    let pushes = Pushes::default();
    let choose = Rc::new(RefCell::new(choose));
    let log = pushes.clone();
    let service = service_fn(move |request| respond(request, log.clone(), choose.clone()));
    spawn_local(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut builder = http1::Builder::new();
            spawn_local(
                builder
                    .auto_date_header(false)
                    .serve_connection(TokioIo::new(stream), service.clone()),
            );
        }
    });
    pushes
}

async fn respond(
    request: Request<Incoming>,
    pushes: Pushes,
    choose: Rc<RefCell<impl FnMut() -> Option<u16>>>,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let [id, timestamp, signature] = ["webhook-id", "webhook-timestamp", "webhook-signature"]
        .map(|name| head.headers[name].to_str().unwrap().to_owned());
    let secret = WebhookSecret::parse(SECRET).unwrap();
    assert_eq!(signature, secret.sign(&id, timestamp.parse().unwrap(), &body));
    let message: Value = serde_json::from_slice(&body).unwrap();
    if let Some(challenge) = message["challenge"].as_str() {
        return Ok(Response::new(Full::from(challenge.to_owned())));
    }
    let path = head.uri.path().to_owned();
    let authorization = head.headers.get("authorization").map(|it| it.to_str().unwrap());
    assert!(
        authorization.is_none_or(|it| it == format!("Bearer {path}")),
        "{authorization:?} reached {path}"
    );
    let status = choose.borrow_mut()();
    pushes.borrow_mut().push(Push { path, webhook_id: id, message, status });
    let Some(status) = status else { return std::future::pending().await };
    let status = if status == 200 && head.uri.query() == Some(ACK_ON_202) { 202 } else { status };
    let headers = if status == 429 { ("retry-after", "1") } else { ("server", "endpoint") };
    Ok(Response::builder()
        .status(status)
        .header(headers.0, headers.1)
        .body(Full::default())
        .unwrap())
}
