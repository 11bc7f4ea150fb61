//! How a client reaches the nodes: one request at a time, over HTTP, through the node that it is connected
//! to. Each request and its answer go into the trace.

use crate::clock::sim_now;
use crate::common::fault_disk::Xorshift;
pub use crate::common::reply::Reply;
use crate::workload::Shared;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::rc::Rc;
use std::time::Duration;
use tertulia_api::spec::routes::route;
use turmoil::net::TcpStream;

pub const HTTP_PORT: u16 = 7420;
/// How long a client waits for an answer, beside the `wait_s` of the request.
const PATIENCE: Duration = Duration::from_secs(3);

pub fn now_ns() -> u64 {
    sim_now().as_nanos() as u64
}

/// A request.
pub struct Ask<'a> {
    pub method: Method,
    /// Below `/v1`.
    pub path: &'a str,
    /// A session token; empty: none.
    pub token: &'a str,
    pub key: Option<&'a str>,
    pub body: Option<Value>,
    /// For how many seconds longer than usual the client waits for an answer.
    pub wait_s: u64,
}

fn request(Ask { method, path, token, key, body, .. }: Ask<'_>) -> Request<Full<Bytes>> {
    let mut request = Request::builder().method(method).uri(format!("/v1{path}"));
    request = request.header("host", "node");
    if !token.is_empty() {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    if let Some(key) = key {
        request = request.header("idempotency-key", key);
    }
    if body.is_some() {
        request = request.header("content-type", "application/json");
    }
    let bytes = body.map_or_else(Bytes::new, |body| Bytes::from(body.to_string()));
    request.body(Full::new(bytes)).unwrap()
}

/// Server-sent events. Dropping the stream closes its connection.
pub struct EventStream {
    body: Incoming,
    buffer: Vec<u8>,
    _connection: SendRequest<Full<Bytes>>,
}

impl EventStream {
    /// The data of the next `message` event; `None` when the stream has ended.
    pub async fn next_message(&mut self) -> Option<Value> {
        loop {
            let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") else {
                self.buffer.extend(self.body.frame().await?.ok()?.into_data().ok()?);
                continue;
            };
            let event = String::from_utf8(self.buffer.drain(..end + 2).collect()).unwrap();
            if event.starts_with("event: message\n") {
                return Some(
                    serde_json::from_str(event.split_once("\ndata: ").unwrap().1).unwrap(),
                );
            }
        }
    }
}

/// A client's connection to the nodes.
pub struct Link {
    shared: Rc<Shared>,
    process: u64,
    nodes: usize,
    /// The node that it is connected to.
    pub at: u64,
    stays_at_first: bool,
    dice: Xorshift,
    connection: Option<SendRequest<Full<Bytes>>>,
}

impl Link {
    pub fn new(shared: &Rc<Shared>, seed: u64, process: u64, nodes: usize) -> Self {
        let dice = Xorshift::new(seed.wrapping_mul(2_003).wrapping_add(process));
        let (shared, connection) = (shared.clone(), None);
        Self { shared, process, nodes, at: 0, stays_at_first: false, dice, connection }
    }

    /// Drops the connection: the next request goes to any node.
    pub fn leave(&mut self) {
        self.connection = None;
    }

    pub fn stays_at_first(&self) -> bool {
        self.stays_at_first
    }

    /// From now on all requests go to the first node, or to any.
    pub fn stay_at_first(&mut self, stays: bool) {
        (self.stays_at_first, self.connection) = (stays, None);
    }

    async fn connect(&mut self) -> Option<SendRequest<Full<Bytes>>> {
        if let Some(open) = self.connection.take().filter(|open| !open.is_closed()) {
            return Some(open);
        }
        let at = if self.stays_at_first { 0 } else { self.dice.below(self.nodes as u64) };
        self.at = at;
        let node = format!("n{at}");
        let tcp = TcpStream::connect((node.as_str(), HTTP_PORT));
        let tcp = tokio::time::timeout(Duration::from_secs(1), tcp).await.ok()?.ok()?;
        let (sender, driver) = handshake(TokioIo::new(tcp)).await.ok()?;
        tokio::spawn(driver);
        Some(sender)
    }

    pub async fn call(&mut self, ask: Ask<'_>) -> Reply {
        self.shared.operations.set(self.shared.operations.get() + 1);
        let asked = format!("c{} {} {}", self.process, ask.method, ask.path);
        let body = ask.body.as_ref().map_or_else(String::new, Value::to_string);
        self.shared.note(sim_now(), &format!("{asked} {body}"));
        let (method, path) = (ask.method.clone(), ask.path);
        let reply = self.try_call(ask).await;
        if let Reply::Answer(200..300, _) = reply {
            self.record_success(&method, path);
        }
        let said = match &reply {
            Reply::Answer(status, body) => format!("{status} {body}"),
            Reply::NotSent => "not sent".to_owned(),
            Reply::Lost => "lost".to_owned(),
        };
        self.shared.note(sim_now(), &format!("{asked} -> n{} {said}", self.at));
        reply
    }

    /// Records the operation that the API's own router finds for a request, for `coverage`.
    fn record_success(&self, method: &Method, path: &str) {
        let path = format!("/v1{}", path.split_once('?').map_or(path, |(path, _)| path));
        let operation = route(method.as_str(), &path).and_then(|matched| matched.operation);
        self.shared.succeeded.borrow_mut().extend(operation.map(|operation| operation.id));
    }

    /// Opens a stream of server-sent events. It takes over the connection, so the next request opens a new one.
    pub async fn open_stream(&mut self, path: &str, token: &str) -> Option<EventStream> {
        self.shared.operations.set(self.shared.operations.get() + 1);
        let mut connection = self.connect().await?;
        let ask = Ask { method: Method::GET, path, token, key: None, body: None, wait_s: 0 };
        let response = tokio::time::timeout(PATIENCE, connection.send_request(request(ask))).await;
        let response = response.ok().and_then(Result::ok);
        let (process, status) = (self.process, response.as_ref().map(Response::status));
        self.shared.note(sim_now(), &format!("c{process} GET {path} -> n{} {status:?}", self.at));
        let body = response.filter(|response| response.status() == 200)?.into_body();
        self.record_success(&Method::GET, path);
        Some(EventStream { body, buffer: Vec::new(), _connection: connection })
    }

    async fn try_call(&mut self, ask: Ask<'_>) -> Reply {
        let Some(mut connection) = self.connect().await else { return Reply::NotSent };
        let patience = PATIENCE + Duration::from_secs(ask.wait_s);
        let request = request(ask);
        let exchange = async {
            let answer = connection.send_request(request).await.ok()?;
            let status = answer.status().as_u16();
            let body = answer.into_body().collect().await.ok()?.to_bytes();
            Some(Reply::Answer(status, serde_json::from_slice(&body).unwrap_or(Value::Null)))
        };
        match tokio::time::timeout(patience, exchange).await {
            Ok(Some(reply)) => {
                self.connection = Some(connection);
                reply
            }
            Ok(None) | Err(_) => Reply::Lost,
        }
    }
}
