//! Tests event streams and WebSockets on the real binary over TLS.
#![allow(clippy::unwrap_used)]

use common::process::Process;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tertulia_base::limits::DEFERRED_ACK_DELAY;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::{Error, Message};

const PASSWORD: &str = "correct horse battery";

/// A node for one test, on which Alice is registered, is logged in and owns the queue `q`.
struct Node {
    process: Process,
    dir: tempfile::TempDir,
    port: u16,
    client: reqwest::Client,
    token: String,
}

impl Node {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let settings = [("TERTULIA_HTTP__MAX_BODY_BYTES", "1048576")];
        let process = Process::start(dir.path(), &settings).await;
        let client = process.client(None);
        let port = process.port();
        let mut node = Self { process, dir, port, client, token: String::new() };
        let user = json!({ "username": "alice", "password": PASSWORD });
        assert_eq!(node.post("users", &user).await.0, 201);
        node.token = node.log_in().await;
        let put = node.client.put(node.url("queues/q")).bearer_auth(&node.token);
        assert_eq!(put.json(&json!({})).send().await.unwrap().status(), 201);
        node
    }

    async fn log_in(&self) -> String {
        let user = json!({ "username": "alice", "password": PASSWORD });
        let (_, session) = self.post("sessions", &user).await;
        session["token"].as_str().unwrap().to_owned()
    }

    fn url(&self, path: &str) -> String {
        format!("https://localhost:{}/v1/{path}", self.port)
    }

    async fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        let mut request = self.client.post(self.url(path)).json(body);
        if !self.token.is_empty() {
            request = request.bearer_auth(&self.token);
        }
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.json().await.unwrap_or_default())
    }

    async fn send(&self, count: usize) {
        let messages: Vec<Value> = (0..count).map(|i| json!({ "body": i.to_string() })).collect();
        assert_eq!(self.post("queues/q/messages", &json!({ "messages": messages })).await.0, 201);
    }

    /// Receives the next message over HTTP.
    async fn receive(&self) -> Value {
        let (status, response) = self.post("queues/q/leases", &json!({ "wait_seconds": 10 })).await;
        assert_eq!(
            (status, response["messages"].as_array().unwrap().len()),
            (200, 1),
            "{response}"
        );
        response["messages"][0].clone()
    }

    async fn ack(&self, message: &Value) {
        let path = format!("queues/q/leases/{}", message["receipt"].as_str().unwrap());
        let response = self.client.delete(self.url(&path)).bearer_auth(&self.token).send().await;
        assert_eq!(response.unwrap().status(), 204);
    }

    async fn open_stream(&self, query: &str) -> Events {
        let url = self.url(&format!("queues/q/stream?lease_seconds=60&{query}"));
        let response = self.client.get(url).bearer_auth(&self.token).send().await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Events { response, text: String::new() }
    }

    async fn connect_tls(&self) -> TlsStream<TcpStream> {
        use rustls::pki_types::pem::PemObject as _;
        let pem = self.dir.path().join("data/ca.pem");
        let mut roots = rustls::RootCertStore::empty();
        roots.add(rustls::pki_types::CertificateDer::from_pem_file(pem).unwrap()).unwrap();
        let config = rustls::ClientConfig::builder().with_root_certificates(roots);
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config.with_no_client_auth()));
        let tcp = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        connector.connect("localhost".try_into().unwrap(), tcp).await.unwrap()
    }

    /// Opens a WebSocket with these headers.
    async fn open(&self, headers: &[(&'static str, String)]) -> Result<Socket, Error> {
        let mut request =
            format!("wss://localhost:{}/v1/connect", self.port).into_client_request().unwrap();
        request.headers_mut().insert("sec-websocket-protocol", "tertulia.v1".parse().unwrap());
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let (socket, response) =
            tokio_tungstenite::client_async(request, self.connect_tls().await).await?;
        assert_eq!(response.headers()["sec-websocket-protocol"], "tertulia.v1");
        Ok(Socket { socket, last_ref: 0, pushed: Vec::new() })
    }

    async fn connect(&self) -> Socket {
        self.open(&[("authorization", format!("Bearer {}", self.token))]).await.unwrap()
    }
}

/// An open event stream.
struct Events {
    response: reqwest::Response,
    text: String,
}

impl Events {
    /// Returns the next event's name and data, or `None` at the end of the stream. Comments are
    /// skipped.
    async fn next(&mut self) -> Option<(String, Value)> {
        loop {
            while let Some((block, rest)) = self.text.split_once("\n\n") {
                let block = block.to_owned();
                let rest = rest.to_owned();
                self.text = rest;
                let field = |name: &str| block.lines().find_map(|l| l.strip_prefix(name));
                if let Some(event) = field("event: ") {
                    let data: Value = serde_json::from_str(field("data: ").unwrap()).unwrap();
                    assert_eq!(data["id"].as_str(), field("id: "));
                    return Some((event.to_owned(), data));
                }
                assert!(block.starts_with(':'), "{block}");
            }
            let chunk = tokio::time::timeout(Duration::from_secs(20), self.response.chunk()).await;
            let chunk = chunk.expect("timed out waiting for an event or comment").ok()??;
            self.text.push_str(std::str::from_utf8(&chunk).unwrap());
        }
    }

    async fn next_message(&mut self) -> Value {
        let (event, data) = self.next().await.unwrap();
        assert_eq!(event, "message", "{data}");
        data
    }

    async fn is_silent(&mut self) -> bool {
        tokio::time::timeout(Duration::from_millis(300), self.next()).await.is_err()
    }
}

/// An open WebSocket.
struct Socket {
    socket: WebSocketStream<TlsStream<TcpStream>>,
    last_ref: i64,
    /// Messages that were pushed while waiting for a response.
    pushed: Vec<Value>,
}

impl Socket {
    async fn next_frame(&mut self) -> Result<Value, Option<CloseFrame>> {
        loop {
            let next = tokio::time::timeout(Duration::from_secs(20), self.socket.next()).await;
            match next.expect("timed out waiting for a frame") {
                Some(Ok(Message::Text(text))) => return Ok(serde_json::from_str(&text).unwrap()),
                Some(Ok(Message::Close(frame))) => return Err(frame),
                Some(Ok(_)) => {}
                Some(Err(error)) => panic!("{error}"),
                None => return Err(None),
            }
        }
    }

    async fn wait_for_close(&mut self) -> u16 {
        loop {
            if let Err(frame) = self.next_frame().await {
                return frame.expect("expected a close frame").code.into();
            }
        }
    }

    async fn send_frame(&mut self, frame: &Value) {
        self.socket.send(Message::text(frame.to_string())).await.unwrap();
    }

    /// Sends a request frame and returns the response's status and body.
    async fn request(&mut self, mut frame: Value) -> (u64, Value) {
        self.last_ref += 1;
        frame["ref"] = self.last_ref.into();
        self.send_frame(&frame).await;
        loop {
            let response = self.next_frame().await.unwrap();
            if response["event"] == "message" {
                self.pushed.push(response);
                continue;
            }
            assert_eq!(response["ref"], self.last_ref, "{response}");
            return (response["status"].as_u64().unwrap(), response["body"].clone());
        }
    }

    async fn next_message(&mut self) -> Value {
        if !self.pushed.is_empty() {
            return self.pushed.remove(0)["message"].clone();
        }
        let frame = self.next_frame().await.unwrap();
        assert_eq!(frame["event"], "message", "{frame}");
        frame["message"].clone()
    }

    async fn subscribe(&mut self, credit: i32) -> String {
        let frame =
            json!({ "op": "subscribe", "queue": "q", "credit": credit, "lease_seconds": 60 });
        let (status, body) = self.request(frame).await;
        assert_eq!(status, 200, "{body}");
        body["consumer"].as_str().unwrap().to_owned()
    }
}

#[tokio::test]
async fn event_stream_respects_max_in_flight() {
    let node = Node::start().await;
    let mut events = node.open_stream("max_in_flight=2").await;
    node.send(3).await;
    let first = events.next_message().await;
    assert_eq!(events.next_message().await["body"], "1");
    assert!(events.is_silent().await, "two messages are unsettled");
    node.ack(&first).await;
    assert_eq!(events.next_message().await["body"], "2");
    // An open stream does not count as an in-flight request.
    let metrics = node.client.get(format!("https://localhost:{}/metrics", node.port));
    let metrics = metrics.send().await.unwrap().text().await.unwrap();
    assert!(metrics.contains("tertulia_push_connections{kind=\"event_stream\"} 1"), "{metrics}");
    assert!(metrics.contains("tertulia_http_requests_in_flight 1\n"));
    drop(events);
    let redelivered = [node.receive().await, node.receive().await];
    for message in redelivered {
        let counts = (&message["receive_count"], &message["failure_count"]);
        assert_eq!(counts, (&json!(2), &json!(0)), "neither is known to be at fault: {message}");
    }
    for query in ["max_in_flight=0", "max_in_flight=101", "lease_seconds=x"] {
        let url = node.url(&format!("queues/q/stream?{query}"));
        let response = node.client.get(url).bearer_auth(&node.token).send().await.unwrap();
        assert_eq!(response.status(), 422, "{query}");
    }
}

#[tokio::test]
async fn event_stream_closes_on_logout_and_shutdown() {
    let mut node = Node::start().await;
    let old_token = node.token.clone();
    let new_token = node.log_in().await;
    let mut events = node.open_stream("").await;
    node.token = new_token;
    let logout =
        node.client.delete(node.url("sessions/current")).bearer_auth(old_token).send().await;
    assert_eq!(logout.unwrap().status(), 204);
    let (event, data) = events.next().await.unwrap();
    assert_eq!((event.as_str(), &data["reason"]), ("closing", &json!("unauthenticated")));
    assert_eq!(events.next().await, None);
    let mut events = node.open_stream("").await;
    node.process.terminate();
    let (event, data) = events.next().await.unwrap();
    assert_eq!((event.as_str(), &data["reason"]), ("closing", &json!("stopping")));
    assert_eq!(events.next().await, None);
    assert!(node.process.wait_for_exit());
}

/// Checks only a lower bound, which a slow machine cannot break.
#[tokio::test]
async fn deferred_ack_waits_for_a_round_on_an_idle_node() {
    let node = Node::start().await;
    let mut socket = node.connect().await;
    node.send(1).await;
    let message = node.receive().await;

    let started_at = Instant::now();
    let ack = json!({ "op": "ack", "receipt": message["receipt"], "defer": true });
    assert_eq!(socket.request(ack).await.0, 204);
    assert!(started_at.elapsed() >= DEFERRED_ACK_DELAY);
}

#[tokio::test]
async fn websocket_operations_match_http_routes() {
    let node = Node::start().await;
    let mut socket = node.connect().await;
    let messages = json!([{ "body": "a" }, { "body": "b" }, { "body": "c" }]);
    let (status, sent) =
        socket.request(json!({ "op": "send", "queue": "q", "messages": messages })).await;
    assert_eq!((status, &sent["results"][2]["status"]), (201, &json!("stored")));
    let consumer = socket.subscribe(2).await;
    let a = socket.next_message().await;
    let b = socket.next_message().await;
    assert_eq!((&a["id"], &b["body"]), (&sent["results"][0]["id"], &json!("b")));
    let extend = json!({ "op": "extend", "receipt": a["receipt"], "lease_seconds": 600 });
    let (status, lease) = socket.request(extend).await;
    assert_eq!((status, &lease["receipt"]), (200, &a["receipt"]));
    let deferred = json!({ "op": "ack", "receipt": a["receipt"], "defer": true });
    assert_eq!(socket.request(deferred).await.0, 204);
    let ack = json!({ "op": "ack", "receipt": a["receipt"] });
    assert_eq!(socket.request(ack).await.0, 204, "a repeated ack should succeed");
    let release = json!({ "op": "release", "receipt": b["receipt"], "outcome": "failed" });
    assert_eq!(socket.request(release.clone()).await.0, 204);
    assert!(socket.pushed.is_empty(), "the credit is used up");
    assert_eq!(
        socket.request(json!({ "op": "credit", "consumer": consumer, "credit": 2 })).await.0,
        204
    );
    let messages = [socket.next_message().await, socket.next_message().await];
    let b = messages.iter().find(|m| m["body"] == "b").unwrap();
    assert_eq!(b["failure_count"], 1);
    let (status, problem) = socket.request(release).await;
    assert_eq!((status, &problem["code"]), (409, &json!("lease-lost")));
    assert!(!problem["request_id"].as_str().unwrap().is_empty());
    assert_eq!(socket.request(json!({ "op": "unsubscribe", "consumer": consumer })).await.0, 204);
    let mut poison = json!({ "op": "release", "receipt": b["receipt"], "outcome": "poison" });
    poison["reason"] = "ñ".repeat(5_000).into();
    poison["delay_seconds"] = 1e30.into();
    assert_eq!(socket.request(poison).await.0, 204);
    let (_, dead) = node.post("queues/q/leases", &json!({ "from": "dead" })).await;
    let dead_letter = &dead["messages"][0]["dead_letter"];
    assert_eq!(
        (&dead_letter["reason"], &dead_letter["detail"]),
        (&json!("poison"), &json!("ñ".repeat(1_024)))
    );
    let credit = json!({ "op": "credit", "consumer": consumer, "credit": 1 });
    assert_eq!(socket.request(credit).await.1["errors"][0]["field"], "consumer");
}

#[tokio::test]
async fn websocket_send_stores_traceparent_of_each_message() {
    let node = Node::start().await;
    let mut socket = node.connect().await;
    let trace = |digit: &str| format!("00-{}-b7ad6b7169203331-01", digit.repeat(32));
    for (digit, status) in [("1", "stored"), ("2", "duplicate")] {
        let mut send = keyed_send("traced");
        send["messages"][0]["traceparent"] = trace(digit).into();
        assert_eq!(socket.request(send).await.1["results"][0]["status"], status);
    }
    let (_, received) = node.post("queues/q/leases", &json!({})).await;
    assert_eq!(received["messages"][0]["traceparent"], trace("1"));
}

fn keyed_send(key: &str) -> Value {
    let messages = json!([{ "body": "a" }]);
    json!({ "op": "send", "queue": "q", "messages": messages, "idempotency_key": key })
}

#[tokio::test]
async fn websocket_supports_publish_and_idempotency_keys() {
    let node = Node::start().await;
    for path in ["topics/t", "topics/t/subscriptions/s"] {
        let put = node.client.put(node.url(path)).bearer_auth(&node.token).json(&json!({}));
        assert_eq!(put.send().await.unwrap().status(), 201, "{path}");
    }
    let mut socket = node.connect().await;
    let publish = |key: &str, body: &str| {
        let messages = json!([{ "body": body }, { "body": "second" }]);
        json!({ "op": "publish", "topic": "t", "messages": messages, "idempotency_key": key })
    };
    let (status, first) = socket.request(publish("k", "a")).await;
    assert_eq!((status, &first["failed_count"]), (201, &json!(0)), "{first}");
    assert_eq!(first["results"][1]["matched_subscriptions"], 1);
    let (status, repeated) = socket.request(publish("k", "a")).await;
    assert_eq!(
        (status, &repeated["results"][0]["status"]),
        (201, &json!("duplicate")),
        "{repeated}"
    );
    assert_eq!(repeated["results"][0]["id"], first["results"][0]["id"]);
    // The HTTP route and the WebSocket share idempotency keys, so this is the same request.
    let via_http = node.client.post(node.url("topics/t/messages")).bearer_auth(&node.token);
    let messages = json!({ "messages": [{ "body": "a" }, { "body": "second" }] });
    let via_http = via_http.header("Idempotency-Key", "k").json(&messages).send().await.unwrap();
    let via_http: Value = via_http.json().await.unwrap();
    assert_eq!(via_http["results"][1]["id"], first["results"][1]["id"], "{via_http}");
    let (status, mixed) = socket.request(publish("k", "another")).await;
    assert_eq!((status, &mixed["failed_count"]), (201, &json!(1)), "{mixed}");
    assert_eq!(mixed["results"][0]["code"], "idempotency-mismatch");
    let subscribe = json!({ "op": "subscribe", "topic": "t", "subscription": "s", "credit": 9 });
    assert_eq!(socket.request(subscribe).await.0, 200);
    assert_eq!(socket.next_message().await["body"], "a");
    assert_eq!(socket.next_message().await["body"], "second");

    let (_, sent) = socket.request(keyed_send("k")).await;
    let (status, repeated) = socket.request(keyed_send("k")).await;
    assert_eq!(
        (status, &repeated["results"][0]["status"]),
        (201, &json!("duplicate")),
        "{repeated}"
    );
    assert_eq!(repeated["results"][0]["id"], sent["results"][0]["id"]);
    assert!(socket.pushed.is_empty(), "each message should be stored once");
    // The error names the frame's field, whereas the HTTP route would name the header.
    let patch = node.client.patch(node.url("queues/q")).bearer_auth(&node.token);
    let patch = patch.json(&json!({ "dedup_window_seconds": 0 })).send().await.unwrap();
    assert_eq!(patch.status(), 200);
    let (status, problem) = socket.request(keyed_send("k")).await;
    assert_eq!((status, &problem["errors"][0]["field"]), (422, &json!("idempotency_key")));
    let missing = json!({ "op": "publish", "topic": "no", "messages": [{ "body": "a" }] });
    let (status, problem) = socket.request(missing).await;
    assert_eq!((status, &problem["code"]), (404, &json!("topic-not-found")));
    assert!(!problem["request_id"].as_str().unwrap().is_empty());
}

#[tokio::test]
async fn invalid_frames_are_rejected_and_oversized_ones_close_connection() {
    let node = Node::start().await;
    let mut socket = node.connect().await;
    for (frame, field) in [
        (json!({ "op": "shout", "topic": "t" }), "op"),
        (json!({ "op": "publish", "topic": "t", "messages": [] }), "messages"),
        (json!({ "op": "publish", "topic": "-", "messages": [{ "body": "a" }] }), "topic"),
        (json!({ "op": "publish", "topic": "t", "messages": [{}] }), "messages[0].body"),
        (keyed_send(" "), "idempotency_key"),
        (keyed_send(&"k".repeat(129)), "idempotency_key"),
        (json!({ "op": "subscribe", "topic": "t", "credit": 1 }), "subscription"),
        (json!({ "op": "subscribe", "queue": "q", "credit": 0 }), "credit"),
        (json!({ "op": "send", "queue": "q", "messages": [{}] }), "messages[0].body"),
        (json!({ "op": "ack", "receipt": "x", "typo": 1 }), "typo"),
        (json!({}), "op"),
    ] {
        let (status, problem) = socket.request(frame.clone()).await;
        assert_eq!((status, &problem["errors"][0]["field"]), (422, &json!(field)), "{frame}");
    }
    assert_eq!(
        socket.request(json!({ "op": "ack", "receipt": "x" })).await.1["code"],
        "invalid-receipt"
    );
    socket.send_frame(&json!({ "op": "ack", "receipt": "x" })).await;
    let response = socket.next_frame().await.unwrap();
    assert_eq!((&response["status"], &response["ref"]), (&json!(422), &Value::Null));
    let missing = json!({ "op": "subscribe", "queue": "missing", "credit": 1 });
    assert_eq!(socket.request(missing).await.1["code"], "queue-not-found");
    socket.socket.send(Message::text("{")).await.unwrap();
    assert_eq!(socket.next_frame().await.unwrap()["body"]["code"], "malformed-request");
    let _ = socket.socket.send(Message::text("x".repeat(1_048_577))).await;
    assert_eq!(socket.wait_for_close().await, 1009);
}

#[tokio::test]
async fn websocket_enforces_api_key_scopes() {
    let mut node = Node::start().await;
    node.send(1).await;
    let key = json!({ "name": "k", "scopes": ["receive"] });
    let (status, key) = node.post("api-keys", &key).await;
    assert_eq!(status, 201, "{key}");
    let owner = std::mem::replace(&mut node.token, key["secret"].as_str().unwrap().to_owned());
    let mut authenticated = node.open(&[]).await.unwrap();
    assert_eq!(authenticated.request(json!({ "op": "hello", "token": node.token })).await.0, 204);
    let put = node.client.put(node.url("topics/news")).bearer_auth(&owner).json(&json!({}));
    assert_eq!(put.send().await.unwrap().status(), 201);
    let publish = json!({ "op": "publish", "topic": "news", "messages": [{ "body": "a" }] });
    assert_eq!(authenticated.request(publish).await.1["code"], "forbidden");
    for mut socket in [node.connect().await, authenticated] {
        let send = json!({ "op": "send", "queue": "q", "messages": [{ "body": "x" }] });
        let (status, problem) = socket.request(send).await;
        assert_eq!((status, &problem["code"]), (403, &json!("forbidden")));
        let read = json!({ "op": "subscribe", "topic": "t", "subscription": "s", "credit": 1 });
        let (status, problem) = socket.request(read).await;
        assert_eq!((status, &problem["code"]), (404, &json!("topic-not-found")));
        socket.subscribe(1).await;
        let message = socket.next_message().await;
        let release = json!({ "op": "release", "receipt": message["receipt"] });
        assert_eq!(socket.request(release).await.0, 204);
    }
}

#[tokio::test]
async fn only_abnormal_websocket_close_counts_as_failure() {
    let node = Node::start().await;
    node.send(1).await;
    let mut socket = node.connect().await;
    socket.subscribe(1).await;
    socket.next_message().await;
    let normal_close = CloseFrame { code: 1000.into(), reason: "".into() };
    socket.socket.close(Some(normal_close)).await.unwrap();
    socket.wait_for_close().await;
    let message = node.receive().await;
    assert_eq!((&message["failure_count"], &message["receive_count"]), (&json!(0), &json!(2)));
    let receipt = message["receipt"].as_str().unwrap();
    let release = format!("queues/q/leases/{receipt}/releases");
    assert_eq!(node.post(&release, &json!({})).await.0, 204);
    let mut socket = node.connect().await;
    socket.subscribe(1).await;
    socket.next_message().await;
    // Drop the connection without a close frame.
    drop(socket);
    assert_eq!(node.receive().await["failure_count"], 1);
}

#[tokio::test]
async fn websocket_requires_credentials_and_allowed_origin() {
    let mut node = Node::start().await;
    let mut socket = node.open(&[]).await.unwrap();
    assert_eq!(socket.request(json!({ "op": "hello", "token": node.token })).await.0, 204);
    let repeated = socket.request(json!({ "op": "hello", "token": node.token })).await;
    assert_eq!(repeated.1["errors"][0]["field"], "op");
    let mut anonymous = node.open(&[]).await.unwrap();
    assert_eq!(anonymous.request(json!({ "op": "hello", "token": "tts_wrong" })).await.0, 401);
    assert_eq!(anonymous.wait_for_close().await, 4401);
    let mut silent = node.open(&[]).await.unwrap();
    assert_eq!(silent.wait_for_close().await, 4401);
    let status = |result: Result<Socket, Error>| match result {
        Err(Error::Http(response)) => response.status().as_u16(),
        Err(error) => panic!("{error}"),
        Ok(_) => 101,
    };
    let bad_token = ("authorization", "Bearer tts_wrong".to_owned());
    assert_eq!(status(node.open(&[bad_token]).await), 401);
    let foreign = ("origin", "https://elsewhere.example".to_owned());
    assert_eq!(status(node.open(&[foreign]).await), 403);
    let own = ("origin", format!("https://localhost:{}", node.port));
    assert_eq!(status(node.open(&[own]).await), 101);
    assert_eq!(status(node.open(&[("sec-websocket-protocol", "other".into())]).await), 422);
    // Logging out closes the connections that the session opened.
    let logout = node.client.delete(node.url("sessions/current")).bearer_auth(&node.token);
    assert_eq!(logout.send().await.unwrap().status(), 204);
    assert_eq!(socket.wait_for_close().await, 4401);
    node.token = node.log_in().await;
    let mut socket = node.connect().await;
    socket.subscribe(1).await;
    node.process.terminate();
    assert_eq!(socket.next_frame().await.unwrap(), json!({ "event": "closing" }));
    assert_eq!(socket.wait_for_close().await, 1001);
    drop((socket, anonymous, silent));
    assert!(node.process.wait_for_exit());
}

/// The first long poll's client has disconnected, so that long poll must not consume the message.
#[tokio::test]
async fn subscription_long_poll_is_canceled_on_disconnect() {
    let node = Node::start().await;
    for path in ["topics/news", "topics/news/subscriptions/s"] {
        let put = node.client.put(node.url(path)).bearer_auth(&node.token);
        assert_eq!(put.json(&json!({})).send().await.unwrap().status(), 201);
    }
    let path = "topics/news/subscriptions/s/leases";
    let long_poll = node.client.post(node.url(path)).bearer_auth(&node.token);
    let long_poll = long_poll.json(&json!({ "wait_seconds": 30, "auto_ack": true })).send();
    assert!(
        tokio::time::timeout(Duration::from_secs(1), long_poll).await.is_err(),
        "the receive should still be waiting"
    );
    let message = json!({ "messages": [{ "body": "x" }] });
    assert_eq!(node.post("topics/news/messages", &message).await.0, 201);
    let (_, body) = node.post(path, &json!({ "wait_seconds": 10 })).await;
    assert_eq!(body["messages"][0]["receive_count"], 1, "{body}");
}

#[tokio::test]
async fn ack_sent_just_before_close_is_applied() {
    let node = Node::start().await;
    node.send(20).await;
    for _ in 0..20 {
        let mut socket = node.connect().await;
        socket.subscribe(1).await;
        let message = socket.next_message().await;
        let ack = json!({ "op": "ack", "ref": 99, "receipt": message["receipt"] });
        socket.socket.feed(Message::text(ack.to_string())).await.unwrap();
        let normal_close = CloseFrame { code: 1000.into(), reason: "".into() };
        socket.socket.close(Some(normal_close)).await.unwrap();
        socket.wait_for_close().await;
    }
    let (_, body) = node.post("queues/q/leases", &json!({ "max_messages": 100 })).await;
    assert_eq!(body["messages"], json!([]));
}

/// The server must read the request body before it responds. Otherwise the client would see a
/// broken connection instead of the 401 response.
#[tokio::test]
async fn unauthenticated_client_gets_401_despite_large_body() {
    let node = Node::start().await;
    let body = json!({ "messages": [{ "body": "x".repeat(1_000_000) }] }).to_string();
    for _ in 0..20 {
        let request = node.client.post(node.url("queues/q/messages")).bearer_auth("tts_expired");
        let request = request.header("content-type", "application/json").body(body.clone());
        assert_eq!(request.send().await.unwrap().status(), 401);
    }
}
