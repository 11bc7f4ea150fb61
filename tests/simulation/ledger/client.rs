//! Sends calls over HTTP, as signed AWS requests, or as WebSocket frames.

use super::query;
use super::step::{ADMIN, Call, Protocol, text};
use crate::clock::wall_ms;
use crate::connection::{Connection, EventStream, HTTP_PORT, Reply};
use crate::raw_messages::{Encoded, encode};
use crate::workload::{PASSWORD, Shared};
use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use http_body_util::Full;
use hyper::Request;
use hyper::http::request::Builder;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::{WebSocketStream, client_async};
use turmoil::net::TcpStream;

pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a new push consumer waits for another message.
const PUSH_WAIT: Duration = Duration::from_millis(400);

pub struct Client {
    shared: Rc<Shared>,
    seed: u64,
    nodes: usize,
    /// 0 for the client that runs the sequential steps.
    number: u64,
    /// The number of clients that were forked from this one.
    forks: u64,
    /// Counts the starts and ends of the requests of all clients.
    events: Rc<Cell<u64>>,
    connection: Connection,
    /// The API key of each user other than the administrator.
    keys: BTreeMap<&'static str, Value>,
    streams: Vec<EventStream>,
    socket: Option<WebSocketStream<TcpStream>>,
}

impl Client {
    pub fn new(shared: &Rc<Shared>, seed: u64, nodes: usize) -> Self {
        Self {
            shared: shared.clone(),
            seed,
            nodes,
            number: 0,
            forks: 0,
            events: Rc::default(),
            connection: Connection::new(shared, seed, 0, nodes),
            keys: BTreeMap::new(),
            streams: Vec::new(),
            socket: None,
        }
    }

    /// Returns a client with the same credentials and connections of its own.
    pub fn fork(&mut self) -> Self {
        self.forks += 1;
        let number = self.forks;
        let mut connection = Connection::new(&self.shared, self.seed, number, self.nodes);
        // A WebSocket goes to the node of the last request, so this spreads those that come first.
        connection.node = number % self.nodes as u64;

        Self {
            number,
            events: self.events.clone(),
            connection,
            keys: self.keys.clone(),
            ..Self::new(&self.shared, self.seed, self.nodes)
        }
    }

    /// Returns a number that is higher than any that a client got before.
    pub fn next_event(&self) -> u64 {
        self.events.set(self.events.get() + 1);
        self.events.get()
    }

    pub fn switch_node(&mut self) {
        self.connection.disconnect();
    }

    pub fn close_streams(&mut self) {
        self.streams.clear();
        self.socket = None;
    }

    /// Creates a user, unless it exists, and an API key for it.
    pub async fn register(&mut self, user: &'static str) {
        let credentials = json!({ "username": user, "password": PASSWORD });
        self.http(&Call::v1("POST", "users", "", credentials.clone()), "").await;
        let login = Call::v1("POST", "sessions", "", credentials);
        let Reply::Response(201, session) = self.http(&login, "").await else { return };
        let create = Call::v1("POST", "api-keys", "", json!({ "name": "ledger" }));
        if let Reply::Response(201, key) = self.http(&create, text(&session["token"])).await {
            self.keys.insert(user, key);
        }
    }

    /// Sends a call. The reply to one that starts a push consumer has the `consumer` and its first
    /// `messages`.
    pub async fn call(&mut self, call: &Call) -> Reply {
        let token = match self.keys.get(call.user) {
            Some(key) => text(&key["secret"]).to_owned(),
            None if call.user == ADMIN => self.shared.token.borrow().clone(),
            None => return Reply::NotSent,
        };
        if call.protocol == Protocol::WebSocket {
            let reply = timeout(RESPONSE_TIMEOUT, self.frame(call, &token)).await;
            return reply.ok().flatten().unwrap_or(Reply::Lost);
        }
        if call.target.contains("/stream?") {
            return self.open_stream(call, &token).await;
        }
        self.http(call, &token).await
    }

    /// Sends a request, and waits for a node to accept the connection if necessary.
    async fn http(&mut self, call: &Call, token: &str) -> Reply {
        let encoded = encode(&call.target, &call.body);
        let is_sns = call.protocol == Protocol::Sns;
        let body =
            if is_sns { query::form(&call.target, &call.body) } else { encoded.body.clone() };
        for _ in 0..30 {
            let head = match call.protocol {
                Protocol::Http(method) => http_head(method, call, &encoded, token),
                _ => aws_head(call, &body, &self.keys[call.user]),
            };
            let request = head.header("host", "node").body(Full::new(Bytes::from(body.clone())));
            match self.connection.send(request.unwrap(), RESPONSE_TIMEOUT).await {
                Reply::NotSent => sleep(Duration::from_secs(1)).await,
                Reply::Response(status, Value::String(xml)) if is_sns => {
                    return Reply::Response(status, query::parse_response(&xml));
                }
                reply => return reply,
            }
        }
        Reply::NotSent
    }

    async fn open_stream(&mut self, call: &Call, token: &str) -> Reply {
        let path = call.target.strip_prefix("/v1").unwrap();
        let Some(mut stream) = self.connection.open_stream(path, token).await else {
            return Reply::NotSent;
        };
        let mut messages = Vec::new();
        while let Ok(Some(message)) = timeout(PUSH_WAIT, stream.next_message()).await {
            messages.push(message);
        }
        let body = json!({ "consumer": stream.consumer_id, "messages": messages });
        self.streams.push(stream);
        Reply::Response(200, body)
    }

    async fn open_socket(&self, token: &str) -> Option<WebSocketStream<TcpStream>> {
        let host = format!("n{}", self.connection.node);
        let tcp = TcpStream::connect((host.as_str(), HTTP_PORT)).await.ok()?;
        let mut request = "ws://node/v1/connect".into_client_request().unwrap();
        let headers = request.headers_mut();
        headers.insert("authorization", format!("Bearer {token}").parse().unwrap());
        headers.insert("sec-websocket-protocol", "tertulia.v1".parse().unwrap());
        Some(client_async(request, tcp).await.ok()?.0)
    }

    async fn frame(&mut self, call: &Call, token: &str) -> Option<Reply> {
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => self.open_socket(token).await?,
        };
        let mut frame = call.body.clone();
        frame["op"] = json!(call.target);
        frame["ref"] = json!(1);
        socket.send(Message::text(frame.to_string())).await.ok()?;
        let mut response = Value::Null;
        while response["ref"] != 1 {
            response = next_frame(&mut socket).await?;
        }
        let mut body = response["body"].take();
        if call.target == "subscribe" {
            let mut messages = Vec::new();
            while let Ok(Some(event)) = timeout(PUSH_WAIT, next_frame(&mut socket)).await {
                if event["event"] == "message" && event["consumer"] == body["consumer"] {
                    messages.push(event["message"].clone());
                }
            }
            body["messages"] = json!(messages);
        }
        self.socket = Some(socket);
        Some(Reply::Response(response["status"].as_u64()? as u16, body))
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{} on n{}", self.number, self.connection.node)
    }
}

async fn next_frame(socket: &mut WebSocketStream<TcpStream>) -> Option<Value> {
    let frame = socket.next().await?.ok()?;
    Some(serde_json::from_slice(&frame.into_data()).unwrap_or_default())
}

/// Formats a time in RFC 3339, rounded down to a second.
pub fn timestamp(ms: u64) -> String {
    OffsetDateTime::from_unix_timestamp(ms as i64 / 1_000).unwrap().format(&Rfc3339).unwrap()
}

fn http_head(method: &str, call: &Call, encoded: &Encoded, token: &str) -> Builder {
    let headers = [
        ("accept", Some("application/json".to_owned())),
        ("content-type", encoded.content_type.map(str::to_owned)),
        ("authorization", (!token.is_empty()).then(|| format!("Bearer {token}"))),
        ("idempotency-key", call.idempotency_key.clone()),
        ("x-worker-name", call.idempotency_key.is_none().then(|| "ledger".to_owned())),
    ];
    let present = headers.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let head = Request::builder().method(method).uri(&encoded.target);
    present.fold(head, |head, (name, value)| head.header(name, value))
}

/// Signs a request with AWS Signature Version 4.
fn aws_head(call: &Call, body: &str, key: &Value) -> Builder {
    let hex = |bytes: &[u8]| bytes.iter().map(|it| format!("{it:02x}")).collect::<String>();
    let hash = |text: &str| hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    let date = timestamp(wall_ms()).replace(['-', ':'], "");
    let mut head = Request::post("/");
    let mut names = "host;x-amz-date";
    let mut headers = format!("host:node\nx-amz-date:{date}\n");
    let (service, content_type) = if call.protocol == Protocol::Sqs {
        let target = format!("AmazonSQS.{}", call.target);
        names = "host;x-amz-date;x-amz-target";
        headers += &format!("x-amz-target:{target}\n");
        head = head.header("x-amz-target", target);
        ("sqs", "application/x-amz-json-1.0")
    } else {
        ("sns", "application/x-www-form-urlencoded")
    };
    let scope = format!("{}/us-east-1/{service}/aws4_request", &date[..8]);
    let canonical = format!("POST\n/\n\n{headers}\n{names}\n{}", hash(body));
    let string_to_sign = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", hash(&canonical));
    let secret = format!("AWS4{}", text(&key["secret_access_key"])).into_bytes();
    let signature = hex(&sign(scope.split('/').fold(secret, sign), &string_to_sign));
    let id = text(&key["access_key_id"]);
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}"
    );
    head.header("content-type", content_type)
        .header("x-amz-date", date)
        .header("authorization", authorization)
}
