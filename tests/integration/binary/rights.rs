//! Which caller may do what: every operation of the document, called by every kind of caller, over HTTPS on
//! the real binary. The expected answers are in `tests/integration/binary/rights.tsv`. A new operation needs a row there, and,
//! where its path has a new parameter, a line in [`World::prepared`].
#![allow(clippy::unwrap_used)]

use super::common::eventually::eventually;
use super::common::served::{Answer, As, Served};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

const PASSWORD: &str = "correct horse battery";
/// Users without any right, or with exactly one right on the owner's queues and topics.
const OTHERS: [&str; 7] =
    ["stranger", "send", "receive", "browse", "publish", "subscribe", "manage"];
const ON_QUEUES: [&str; 4] = ["send", "receive", "browse", "manage"];
const ON_TOPICS: [&str; 3] = ["publish", "subscribe", "manage"];
const ALL_SCOPES: [&str; 6] = ["send", "receive", "browse", "publish", "subscribe", "manage"];

/// An operation of the document.
struct Operation {
    id: String,
    method: String,
    path: String,
    example: Option<Value>,
}

fn operations() -> Vec<Operation> {
    let document: Value = serde_json::from_str(&tertulia_api::spec::json()).unwrap();
    let mut found = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, row) in methods.as_object().unwrap() {
            let Some(id) = row["operationId"].as_str() else { continue };
            let content = &row["requestBody"]["content"]["application/json"];
            let named = content["examples"].as_object().and_then(|named| named.iter().next());
            found.push(Operation {
                id: id.to_owned(),
                method: method.to_uppercase(),
                path: path.clone(),
                example: content.get("example").or(named.map(|(_, it)| &it["value"])).cloned(),
            });
        }
    }
    found
}

/// The table: the kinds of callers, and for each operation the answer that each kind gets.
fn table() -> (Vec<String>, BTreeMap<String, Vec<String>>) {
    let text = include_str!("rights.tsv");
    let mut lines = text.lines().filter(|line| !line.starts_with('#'));
    let words = |line: &str| line.split('\t').map(str::to_owned).collect::<Vec<_>>();
    let callers = words(lines.next().unwrap()).split_off(1);
    let mut rows = BTreeMap::new();
    for line in lines {
        let mut row = words(line);
        let expected = row.split_off(1);
        assert_eq!(expected.len(), callers.len(), "{line}");
        assert!(rows.insert(row.remove(0), expected).is_none(), "twice: {line}");
    }
    (callers, rows)
}

struct World {
    served: Served,
    callers: BTreeMap<String, As>,
    made: u32,
}

impl World {
    async fn new() -> Self {
        let served = Served::start("warn").await;
        let mut world = Self { served, callers: BTreeMap::new(), made: 0 };
        world.callers.insert("anonymous".into(), As::Nobody);
        for name in ["admin", "owner"].into_iter().chain(OTHERS) {
            world.register(name).await;
            let (token, _) = world.log_in(name).await;
            world.callers.insert(name.to_owned(), As::Bearer(token));
        }
        for (column, name, scopes) in
            [("owner_key", "owner", &["receive"][..]), ("admin_key", "admin", &ALL_SCOPES)]
        {
            let (secret, _) = world.key(name, json!({ "name": "k", "scopes": scopes })).await;
            world.callers.insert(column.to_owned(), As::Bearer(secret));
        }
        world
    }

    /// Makes credentials of the administrator that are no longer valid.
    async fn let_end(&mut self) {
        let (token, _) = self.log_in("admin").await;
        let logged_out = As::Bearer(token);
        self.must("DELETE", "/v1/sessions/current", &logged_out, Value::Null).await;
        let (secret, id) = self.key("admin", json!({ "name": "k" })).await;
        let revoked = As::Bearer(secret);
        self.must("GET", "/v1/queues", &revoked, Value::Null).await;
        let admin = &self.callers["admin"];
        self.must("DELETE", &format!("/v1/api-keys/{id}"), admin, Value::Null).await;
        let soon = OffsetDateTime::now_utc() + Duration::from_secs(5);
        let soon = soon.format(&Rfc3339).unwrap();
        let (secret, _) = self.key("admin", json!({ "name": "k", "expires_at": soon })).await;
        let expired = As::Bearer(secret);
        eventually("the key expires", Duration::from_secs(30), async || {
            self.served.call("GET", "/v1/queues", &expired, None).await.status == 401
        })
        .await;
        for (column, by) in [("logged_out", logged_out), ("revoked", revoked), ("expired", expired)]
        {
            self.callers.insert(column.to_owned(), by);
        }
    }

    /// A call that prepares the test: it has to succeed.
    async fn must(&self, method: &str, path: &str, by: &As, body: Value) -> Value {
        let body = (!body.is_null()).then_some(&body);
        let answer = self.served.call(method, path, by, body).await;
        assert!((200..300).contains(&answer.status), "{method} {path}: {answer:?}");
        answer.body
    }

    fn fresh(&mut self, kind: &str) -> String {
        self.made += 1;
        format!("{kind}{}", self.made)
    }

    async fn register(&self, name: &str) {
        // Registrations by an administrator are not rate-limited.
        let by = self.callers.get("admin").cloned().unwrap_or(As::Nobody);
        let body = json!({ "username": name, "password": PASSWORD });
        self.must("POST", "/v1/users", &by, body).await;
    }

    /// A new session's token and id.
    async fn log_in(&self, name: &str) -> (String, String) {
        let body = json!({ "username": name, "password": PASSWORD });
        let made = self.must("POST", "/v1/sessions", &As::Nobody, body).await;
        let text = |field: &str| made[field].as_str().unwrap().to_owned();
        (text("token"), text("session_id"))
    }

    /// A new API key's secret and id.
    async fn key(&self, owner: &str, body: Value) -> (String, String) {
        let made = self.must("POST", "/v1/api-keys", &self.callers[owner], body).await;
        let text = |field: &str| made[field].as_str().unwrap().to_owned();
        (text("secret"), text("api_key_id"))
    }

    /// Makes a queue of the owner's, with a message. Each of the other users has the right on it that the
    /// user is named after.
    async fn queue(&mut self) -> String {
        let (queue, owner) = (self.fresh("queue"), self.callers["owner"].clone());
        let path = format!("/v1/queues/{queue}");
        self.must("PUT", &path, &owner, json!({})).await;
        for right in ON_QUEUES {
            let path = format!("{path}/grants/{right}");
            self.must("PUT", &path, &owner, json!({ "rights": [right] })).await;
        }
        let body = json!({ "messages": [{ "body": "hello" }] });
        self.must("POST", &format!("{path}/messages"), &owner, body).await;
        queue
    }

    /// Makes a topic of the owner's with the owner's subscription `there`. Each of the other users has the
    /// right on it that the user is named after.
    async fn topic(&mut self) -> String {
        let (topic, owner) = (self.fresh("topic"), self.callers["owner"].clone());
        let path = format!("/v1/topics/{topic}");
        self.must("PUT", &path, &owner, json!({})).await;
        for right in ON_TOPICS {
            let path = format!("{path}/grants/{right}");
            self.must("PUT", &path, &owner, json!({ "rights": [right] })).await;
        }
        self.must("PUT", &format!("{path}/subscriptions/there"), &owner, json!({})).await;
        topic
    }

    /// Publishes a message, and returns its id.
    async fn published_id(&self, topic: &str) -> String {
        let path = format!("/v1/topics/{topic}/messages");
        let body = json!({ "messages": [{ "body": "hello" }] });
        let sent = self.must("POST", &path, &self.callers["owner"], body).await;
        sent["results"][0]["id"].as_str().unwrap().to_owned()
    }

    /// Publishes a message and leases it through the owner's subscription. Returns the receipt.
    async fn published(&self, topic: &str) -> String {
        let path = format!("/v1/topics/{topic}");
        let body = json!({ "messages": [{ "body": "hello" }] });
        let owner = &self.callers["owner"];
        self.must("POST", &format!("{path}/messages"), owner, body).await;
        let leases = format!("{path}/subscriptions/there/leases");
        let leased = self.must("POST", &leases, owner, json!({})).await;
        leased["messages"][0]["receipt"].as_str().unwrap().to_owned()
    }

    async fn receipt(&self, queue: &str) -> String {
        let (path, body) = (format!("/v1/queues/{queue}/leases"), json!({ "lease_seconds": 600 }));
        let leased = self.must("POST", &path, &self.callers["owner"], body).await;
        leased["messages"][0]["receipt"].as_str().unwrap().to_owned()
    }

    /// The id of a message that the owner holds, of a queue or of a reader of a topic.
    async fn leased_id(&self, stream: &str, reader: &str) -> String {
        let (owner, one) = (&self.callers["owner"], json!({ "messages": [{ "body": "a" }] }));
        self.must("POST", &format!("{stream}/messages"), owner, one).await;
        let leased = self.must("POST", &format!("{stream}{reader}/leases"), owner, json!({})).await;
        leased["messages"][0]["id"].as_str().unwrap().to_owned()
    }

    /// Makes anew what one call of the operation needs to succeed for a caller with the right: its path, its
    /// body and its credentials.
    async fn prepared(&mut self, operation: &Operation, caller: &str) -> (String, Value, As) {
        let (mut path, mut body) = (operation.path.clone(), json!(operation.example));
        let mut by = self.callers[caller].clone();
        if path.contains("{queue}") {
            let queue = self.queue().await;
            path = path.replace("{queue}", &queue).replace("{username}", "*");
            if path.contains("{receipt}") {
                path = path.replace("{receipt}", &self.receipt(&queue).await);
            }
            if operation.id == "end_lease" {
                path = path.replace(
                    "{message_id}",
                    &self.leased_id(&format!("/v1/queues/{queue}"), "").await,
                );
            }
            if path.contains("{message_id}") {
                let later = json!({ "messages": [{ "body": "a", "delay_seconds": 600 }] });
                let messages = format!("/v1/queues/{queue}/messages");
                let sent = self.must("POST", &messages, &self.callers["owner"], later).await;
                path = path.replace("{message_id}", sent["results"][0]["id"].as_str().unwrap());
            }
            if operation.id == "move_messages" {
                body = json!({ "to": self.queue().await });
            }
            if operation.id == "settle_messages" {
                body = json!({ "ack": [self.receipt(&queue).await] });
            }
        }
        if path.contains("{topic}") {
            let subscription = if operation.id == "put_subscription" { "new" } else { "there" };
            let topic = self.topic().await;
            path = path.replace("{topic}", &topic).replace("{username}", "*");
            path = path.replace("{subscription}", subscription);
            if path.contains("{receipt}") {
                path = path.replace("{receipt}", &self.published(&topic).await);
            }
            if operation.id == "end_subscription_lease" {
                let id =
                    self.leased_id(&format!("/v1/topics/{topic}"), "/subscriptions/there").await;
                path = path.replace("{message_id}", &id);
            }
            if path.contains("{message_id}") {
                path = path.replace("{message_id}", &self.published_id(&topic).await);
            }
            if operation.id == "settle_subscription_messages" {
                body = json!({ "ack": [self.published(&topic).await] });
            }
        }
        match operation.id.as_str() {
            "register_user" => {
                body = json!({ "username": self.fresh("user"), "password": PASSWORD });
            }
            "update_user" => body = json!({}),
            "delete_user" => {
                let name = self.fresh("user");
                self.register(&name).await;
                path = path.replace("{username}", &name);
                if caller == "owner" {
                    by = As::Basic(name, PASSWORD.to_owned());
                }
            }
            "create_session" => body = json!({ "username": "owner", "password": PASSWORD }),
            "delete_current_session" if self.is_user(caller) => {
                by = As::Bearer(self.log_in(caller).await.0);
            }
            "delete_session" => {
                path = path.replace("{session_id}", &self.log_in("owner").await.1);
            }
            "delete_api_key" => {
                let (_, id) = self.key("owner", json!({ "name": "k" })).await;
                path = path.replace("{api_key_id}", &id);
            }
            _ => {}
        }
        (path.replace("{username}", "owner"), body, by)
    }

    /// Whether a caller authenticates by a session of its own.
    fn is_user(&self, caller: &str) -> bool {
        ["admin", "owner"].contains(&caller) || OTHERS.contains(&caller)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_caller_of_every_operation_is_answered_as_the_table_says() {
    let (callers, mut rows) = table();
    let mut world = World::new().await;
    world.let_end().await;
    let known: Vec<_> = world.callers.keys().cloned().collect();
    let mut columns = callers.clone();
    columns.sort();
    assert_eq!(columns, known, "the columns of the table are the callers that there are");
    let mut wrong = Vec::new();
    for operation in operations() {
        let id = &operation.id;
        let Some(expected) = rows.remove(id) else {
            wrong.push(format!("{id} has no row"));
            continue;
        };
        for (caller, expected) in callers.iter().zip(expected) {
            let (path, body, by) = world.prepared(&operation, caller).await;
            assert!(!path.contains('{'), "nothing stands for a part of {path}");
            let body = operation.example.is_some().then_some(&body);
            let answer = world.served.call(&operation.method, &path, &by, body).await;
            let is =
                if answer.status / 100 == 2 { "2xx".into() } else { answer.status.to_string() };
            if is != expected {
                wrong.push(format!("{id} by {caller}: {is}, not {expected}: {}", answer.body));
            }
        }
    }
    wrong.extend(rows.keys().map(|id| format!("{id} has a row, but there is no such operation")));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// All texts that differ from a genuine one by one bit of the data behind its prefix, or by one character of
/// the prefix; each of its beginnings; and the text with more behind it.
fn forgeries(genuine: &str, prefix: usize) -> Vec<String> {
    let (mark, text) = genuine.split_at(prefix);
    let bytes = URL_SAFE_NO_PAD.decode(text).unwrap();
    let bits = (0..bytes.len() * 8).map(|bit| {
        let mut bent = bytes.clone();
        bent[bit / 8] ^= 1 << (bit % 8);
        format!("{mark}{}", URL_SAFE_NO_PAD.encode(bent))
    });
    let marks = (0..prefix).flat_map(|at| {
        [1, 2, 4].map(|bit| {
            let mut bent = genuine.as_bytes().to_vec();
            bent[at] ^= bit;
            String::from_utf8(bent).unwrap()
        })
    });
    let cut = (1..genuine.len()).map(|len| genuine[..len].to_owned());
    bits.chain(marks).chain(cut).chain([format!("{genuine}A")]).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_forged_credential_is_taken() {
    let (world, elsewhere) = tokio::join!(World::new(), World::new());
    let (token, _) = world.log_in("owner").await;
    let (secret, _) = world.key("owner", json!({ "name": "k" })).await;
    let mut forged = forgeries(&token, "tts_".len());
    forged.extend(forgeries(&secret, "ttk_".len()));
    // A token with the prefix of an API key, and the other way round.
    forged.push(token.replacen("tts_", "ttk_", 1));
    forged.push(secret.replacen("ttk_", "tts_", 1));
    // Credentials of the same user in another cluster.
    forged.push(elsewhere.log_in("owner").await.0);
    forged.push(elsewhere.key("owner", json!({ "name": "k" })).await.0);
    // A session of a deleted user whose name was registered again.
    world.register("again").await;
    forged.push(world.log_in("again").await.0);
    world.must("DELETE", "/v1/users/again", &world.callers["admin"], Value::Null).await;
    world.register("again").await;
    for text in &forged {
        let answer = world.served.call("GET", "/v1/queues", &As::Bearer(text.clone()), None).await;
        let is = (answer.status, answer.body["code"].as_str());
        assert_eq!(is, (401, Some("unauthenticated")), "{text}");
    }
    for genuine in [token, secret] {
        world.must("GET", "/v1/queues", &As::Bearer(genuine), Value::Null).await;
    }
    println!("forged: {} credentials, all refused", forged.len());
}

impl World {
    /// Settles by a receipt, in one of four ways.
    async fn settle(&self, way: usize, source: &str, receipt: &str) -> Answer {
        let (lease, body) = (format!("{source}/leases/{receipt}"), json!({ "lease_seconds": 60 }));
        let (method, path, body) = match way % 4 {
            0 => ("DELETE", lease, None),
            1 => ("PATCH", lease, Some(body)),
            2 => ("POST", format!("{lease}/releases"), Some(json!({}))),
            _ => ("POST", format!("{source}/settlements"), Some(json!({ "ack": [receipt] }))),
        };
        self.served.call(method, &path, &self.callers["owner"], body.as_ref()).await
    }

    /// Checks that a receipt is refused in every way.
    async fn refuses(&self, source: &str, receipt: &str, expected: (u16, &str)) {
        for way in 0..4 {
            self.refuses_by(way, source, receipt, expected).await;
        }
    }

    async fn refuses_by(&self, way: usize, source: &str, receipt: &str, expected: (u16, &str)) {
        let answer = self.settle(way, source, receipt).await;
        // A request with several receipts has a result for each.
        let (status, verdict) = match answer.body["results"].get(0) {
            Some(verdict) => (expected.0, verdict),
            None => (answer.status, &answer.body),
        };
        let is = (status, verdict["code"].as_str().unwrap_or_default());
        assert_eq!(is, expected, "way {way} at {source}: {receipt}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_forged_receipt_is_taken() {
    const INVALID: (u16, &str) = (422, "receipt-invalid");
    let (mut world, mut elsewhere) = tokio::join!(World::new(), World::new());
    let queue = world.queue().await;
    let source = format!("/v1/queues/{queue}");
    let genuine = world.receipt(&queue).await;
    let forged = forgeries(&genuine, 0);
    for (way, text) in forged.iter().enumerate() {
        world.refuses_by(way, &source, text, INVALID).await;
    }
    // Receipts of the queue of that name in another cluster, of another queue, and of a subscription.
    let theirs = elsewhere.queue().await;
    assert_eq!(theirs, queue);
    let another = world.queue().await;
    let topic = world.topic().await;
    let there = format!("/v1/topics/{topic}/subscriptions/there");
    let here = format!("/v1/topics/{topic}/subscriptions/here");
    world.must("PUT", &here, &world.callers["owner"], json!({})).await;
    let published = world.published(&topic).await;
    let strange = [
        (&source, elsewhere.receipt(&theirs).await),
        (&source, world.receipt(&another).await),
        (&source, published.clone()),
        (&here, published.clone()),
        (&there, genuine.clone()),
    ];
    for (source, receipt) in &strange {
        world.refuses(source, receipt, INVALID).await;
    }
    // The forged receipts have not changed the genuine leases.
    for (source, receipt) in [(&source, &genuine), (&there, &published)] {
        assert_eq!(world.settle(1, source, receipt).await.status, 200);
    }
    // A receipt of an earlier creation of the same name.
    let owner = &world.callers["owner"];
    world.must("DELETE", &source, owner, Value::Null).await;
    world.must("PUT", &source, owner, json!({})).await;
    world.refuses(&source, &genuine, (409, "lease-lost")).await;
    println!("forged: {} receipts, all refused", forged.len() + strange.len() + 1);
}
