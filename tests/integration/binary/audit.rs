//! Triggers every kind of audit event on the real binary over HTTPS. The log must match the
//! handwritten `tests/integration/binary/audit.tsv` exactly, and must not contain any secret.
#![allow(clippy::unwrap_used)]

use super::webhook_endpoint::WebhookEndpoint;
use common::eventually::eventually;
use common::server::{Auth, TestResponse, TestServer};
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

const ROOT_PASSWORD: &str = "root's own password";
const BOB_PASSWORD: &str = "bob's first password";
const BOB_NEW_PASSWORD: &str = "bob's second password";
const WRONG_PASSWORD: &str = "an incorrect password";
const WEBHOOK_PATH: &str = "/path-with-a-token";
const WEBHOOK_SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
/// The fields of an audit line, in the order of the columns in `audit.tsv`.
const FIELDS: [&str; 9] = [
    "request_id",
    "address",
    "operation",
    "object",
    "outcome",
    "reason",
    "user",
    "credential",
    "detail",
];

/// A running node and an HTTP client for it.
struct Scenario {
    server: TestServer,
    client: reqwest::Client,
    endpoint: WebhookEndpoint,
}

impl Scenario {
    async fn send(
        &self,
        id: &str,
        method: &str,
        path: &str,
        auth: &Auth,
        body: Value,
    ) -> TestResponse {
        let body = (!body.is_null()).then_some(&body);
        self.server.call_with(&self.client, id, method, path, auth, body).await
    }

    /// Makes a call, asserts its status and returns the response body.
    async fn expect_status(
        &self,
        id: &str,
        method: &str,
        path: &str,
        auth: &Auth,
        body: Value,
        status: u16,
    ) -> Value {
        let response = self.send(id, method, path, auth, body).await;
        assert_eq!(response.status, status, "{id}: {response:?}");
        response.body
    }
}

fn credentials(name: &str, password: &str) -> Value {
    json!({ "username": name, "password": password })
}

fn bearer(response: &Value, field: &str) -> Auth {
    Auth::Bearer(response[field].as_str().unwrap().to_owned())
}

/// Returns a second loopback address. By default, macOS has none.
fn other_address() -> Option<IpAddr> {
    cfg!(target_os = "linux").then_some(Ipv4Addr::new(127, 0, 0, 2).into())
}

/// Runs Bob's requests. Returns all secrets that were issued to him.
async fn run_bob_requests(scenario: &Scenario) -> Vec<String> {
    let login = "/v1/sessions";
    let anonymous = Auth::Anonymous;
    scenario
        .expect_status(
            "login-wrong",
            "POST",
            login,
            &anonymous,
            credentials("bob", WRONG_PASSWORD),
            401,
        )
        .await;
    scenario
        .expect_status(
            "login-no-name",
            "POST",
            login,
            &anonymous,
            credentials(WRONG_PASSWORD, WRONG_PASSWORD),
            401,
        )
        .await;
    let session = scenario
        .expect_status("login", "POST", login, &anonymous, credentials("bob", BOB_PASSWORD), 201)
        .await;
    let bob = bearer(&session, "token");
    let bound = json!({ "username": "bob", "password": BOB_PASSWORD, "bind_ip": true });
    let bound = scenario.expect_status("login-bound", "POST", login, &anonymous, bound, 201).await;
    let auth = bearer(&bound, "token");
    scenario.expect_status("same-address", "GET", "/v1/queues", &auth, Value::Null, 200).await;
    if let Some(address) = other_address() {
        let other_client = scenario.server.client_from(Some(address));
        let response = scenario
            .server
            .call_with(&other_client, "other-address", "GET", "/v1/queues", &auth, None)
            .await;
        assert_eq!(
            (response.status, response.body["code"].as_str()),
            (401, Some("unauthenticated"))
        );
    }
    let key = json!({ "name": "till", "scopes": ["send", "browse"] });
    let key = scenario.expect_status("key", "POST", "/v1/api-keys", &bob, key, 201).await;
    let queue = "/v1/queues/orders";
    scenario.expect_status("queue", "PUT", queue, &bob, json!({}), 201).await;
    scenario.expect_status("queue-again", "PUT", queue, &bob, json!({}), 200).await;
    scenario
        .expect_status("change", "PATCH", queue, &bob, json!({ "lease_seconds": 60 }), 200)
        .await;
    scenario
        .expect_status("no-change", "PATCH", queue, &bob, json!({ "lease_seconds": 60 }), 200)
        .await;
    let body = json!({ "set": { "team": "billing" }, "remove": ["draft"] });
    scenario.expect_status("tags", "PATCH", &format!("{queue}/tags"), &bob, body, 200).await;
    let grants = format!("{queue}/grants/root");
    let body = json!({ "permissions": ["receive", "send"] });
    scenario.expect_status("grant", "PUT", &grants, &bob, body, 200).await;
    scenario.expect_status("revoke", "DELETE", &grants, &bob, Value::Null, 204).await;
    scenario.expect_status("revoke-again", "DELETE", &grants, &bob, Value::Null, 204).await;
    run_topic_requests(scenario, &bob).await;
    run_manual_operations(scenario, &bob, queue).await;
    run_webhook_requests(scenario, &bob, &bearer(&key, "secret")).await;
    let id = key["api_key_id"].as_str().unwrap();
    let path = format!("/v1/api-keys/{id}");
    scenario.expect_status("key-delete", "DELETE", &path, &bob, Value::Null, 204).await;
    let me = "/v1/users/bob";
    let patch = |current| json!({ "password": BOB_NEW_PASSWORD, "current_password": current });
    scenario.expect_status("password-wrong", "PATCH", me, &bob, patch(WRONG_PASSWORD), 422).await;
    scenario.expect_status("password", "PATCH", me, &bob, patch(BOB_PASSWORD), 200).await;
    scenario
        .expect_status("logout", "DELETE", "/v1/sessions/current", &bob, Value::Null, 204)
        .await;
    let secrets = [&session["token"], &bound["token"], &key["secret"]];
    secrets.iter().map(|secret| secret.as_str().unwrap().to_owned()).collect()
}

async fn run_topic_requests(scenario: &Scenario, bob: &Auth) {
    let topic = "/v1/topics/news";
    let sub = "/v1/topics/news/subscriptions/sports";
    scenario.expect_status("topic", "PUT", topic, bob, json!({}), 201).await;
    scenario.expect_status("topic-again", "PUT", topic, bob, json!({}), 200).await;
    scenario
        .expect_status("topic-change", "PATCH", topic, bob, json!({ "max_bytes": 1 }), 200)
        .await;
    let body = json!({ "permissions": ["publish", "subscribe"] });
    scenario.expect_status("topic-grant", "PUT", "/v1/topics/news/grants/*", bob, body, 200).await;
    scenario.expect_status("sub", "PUT", sub, bob, json!({}), 201).await;
    scenario.expect_status("sub-again", "PUT", sub, bob, json!({}), 200).await;
    scenario.expect_status("sub-change", "PATCH", sub, bob, json!({ "paused": true }), 200).await;
    scenario
        .expect_status("sub-no-change", "PATCH", sub, bob, json!({ "paused": true }), 200)
        .await;
    scenario.expect_status("sub-delete", "DELETE", sub, bob, Value::Null, 204).await;
    let path = "/v1/topics/news?messages=if_empty";
    scenario.expect_status("topic-delete", "DELETE", path, bob, Value::Null, 204).await;
}

/// Runs the manual operations on individual messages and queues.
async fn run_manual_operations(scenario: &Scenario, bob: &Auth, queue: &str) {
    let messages = format!("{queue}/messages");
    let body = json!({ "messages": [{ "body": "a" }, { "body": "b", "delay_seconds": 600 }] });
    let sent = scenario.expect_status("send", "POST", &messages, bob, body, 201).await;
    let first = format!("{messages}/{}", sent["results"][0]["id"].as_str().unwrap());
    scenario.expect_status("get-message", "GET", &first, bob, Value::Null, 200).await;
    scenario.expect_status("lease", "POST", &format!("{queue}/leases"), bob, json!({}), 200).await;
    scenario
        .expect_status(
            "force-release",
            "POST",
            &format!("{first}/releases"),
            bob,
            json!({ "outcome": "failed" }),
            204,
        )
        .await;
    scenario.expect_status("delete", "DELETE", &first, bob, Value::Null, 204).await;
    let second = format!("{messages}/{}", sent["results"][1]["id"].as_str().unwrap());
    scenario
        .expect_status("reschedule", "PATCH", &second, bob, json!({ "delay_seconds": 60 }), 200)
        .await;
    scenario.expect_status("purge", "DELETE", &messages, bob, Value::Null, 200).await;
    let redrives = format!("{queue}/redrives");
    scenario.expect_status("redrive", "POST", &redrives, bob, json!({}), 200).await;
    let retries = format!("{queue}/retries");
    scenario.expect_status("retry", "POST", &retries, bob, json!({}), 200).await;
    scenario.expect_status("parked", "PUT", "/v1/queues/parked", bob, json!({}), 201).await;
    scenario
        .expect_status(
            "move",
            "POST",
            &format!("{queue}/moves"),
            bob,
            json!({ "to": "parked" }),
            200,
        )
        .await;
    scenario
        .expect_status("parked-delete", "DELETE", "/v1/queues/parked", bob, Value::Null, 204)
        .await;
}

async fn run_webhook_requests(scenario: &Scenario, bob: &Auth, send_key: &Auth) {
    let path = "/v1/queues/orders/push";
    let host = &scenario.endpoint.host;
    let body = |url: String| json!({ "url": url, "secret": WEBHOOK_SECRET });
    let valid = body(format!("https://{host}{WEBHOOK_PATH}"));
    let with_password = body(format!("https://bob:{BOB_PASSWORD}@{host}{WEBHOOK_PATH}"));
    for (id, method, auth, body, status) in [
        ("webhook-denied", "PUT", send_key, valid.clone(), 403),
        ("webhook-invalid", "PUT", bob, with_password, 422),
        ("webhook", "PUT", bob, valid, 201),
        ("webhook-get", "GET", bob, Value::Null, 200),
        ("webhook-delete", "DELETE", bob, Value::Null, 204),
    ] {
        scenario.expect_status(id, method, path, auth, body, status).await;
    }
}

async fn run_root_requests(scenario: &Scenario) {
    let root = Auth::Basic("root".to_owned(), ROOT_PASSWORD.to_owned());
    let bob_path = "/v1/users/bob";
    scenario
        .expect_status("disable", "PATCH", bob_path, &root, json!({ "disabled": true }), 200)
        .await;
    scenario
        .expect_status(
            "enable",
            "PATCH",
            bob_path,
            &root,
            json!({ "disabled": false, "roles": ["admin"] }),
            200,
        )
        .await;
    let login = credentials("bob", BOB_NEW_PASSWORD);
    let session = scenario
        .expect_status("login-new", "POST", "/v1/sessions", &Auth::Anonymous, login, 201)
        .await;
    let session = format!("/v1/users/bob/sessions/{}", session["session_id"].as_str().unwrap());
    scenario.expect_status("revoke-session", "DELETE", &session, &root, Value::Null, 204).await;
    scenario
        .expect_status("queue-delete", "DELETE", "/v1/queues/orders", &root, Value::Null, 204)
        .await;
    scenario.expect_status("user-delete", "DELETE", "/v1/users/bob", &root, Value::Null, 204).await;
}

/// Sends requests until they are rate-limited.
async fn hit_rate_limits(scenario: &Scenario) {
    let auth = Auth::Basic("unknown".to_owned(), WRONG_PASSWORD.to_owned());
    let mut status = 401;
    while status == 401 {
        let response = scenario.send("guess", "GET", "/v1/queues", &auth, Value::Null).await;
        status = response.status;
    }
    assert_eq!(status, 429);
    let mut status = 409;
    while status == 409 {
        let body = credentials("root", "long enough");
        status = scenario.send("taken", "POST", "/v1/users", &Auth::Anonymous, body).await.status;
    }
    assert_eq!(status, 429);
}

/// Replaces the id in a word such as `session/ID` or `message=ID;` with `*`.
fn hide_id(word: &str) -> String {
    let prefixes = ["session/", "session=", "api_key/", "message=", "host=127.0.0.1:"];
    match prefixes.iter().find(|prefix| word.starts_with(**prefix)) {
        Some(prefix) => format!("{prefix}*{}", if word.ends_with(';') { ";" } else { "" }),
        None => word.to_owned(),
    }
}

/// Converts the audit log to the format of `audit.tsv`. Ids become `*`, and consecutive duplicate
/// lines are collapsed.
fn audit_lines(log: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for line in log.lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        assert_eq!(
            (line["target"].as_str(), line["level"].as_str()),
            (Some("audit"), Some("INFO"))
        );
        let field = |name: &&str| {
            let text = line[*name].as_str().unwrap_or_else(|| panic!("no {name} in {line}"));
            text.split(' ').map(hide_id).collect::<Vec<_>>().join(" ")
        };
        lines.push(FIELDS.iter().map(field).collect::<Vec<_>>().join("\t"));
    }
    lines.dedup();
    lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_matches_expected_lines() {
    let endpoint = WebhookEndpoint::start().await;
    let server = TestServer::start_with("off", &endpoint.settings()).await;
    let client = server.client_from(None);
    let scenario = Scenario { server, client, endpoint };
    for (name, password) in [("root", ROOT_PASSWORD), ("bob", BOB_PASSWORD)] {
        let id = format!("register-{name}");
        scenario
            .expect_status(
                &id,
                "POST",
                "/v1/users",
                &Auth::Anonymous,
                credentials(name, password),
                201,
            )
            .await;
    }
    let secrets = run_bob_requests(&scenario).await;
    run_root_requests(&scenario).await;
    hit_rate_limits(&scenario).await;
    let expected = include_str!("audit.tsv").lines().filter(|line| !line.starts_with('#'));
    let is_sent = |line: &&str| other_address().is_some() || !line.starts_with("other-address");
    let expected: Vec<_> = expected.filter(is_sent).collect();
    // The log is written by a separate thread, so the last line may appear after the last response.
    let is_written = async || {
        let log = scenario.server.log();
        log.ends_with('\n')
            && audit_lines(&log).last().map(String::as_str) == expected.last().copied()
    };
    eventually("the last line is written", Duration::from_secs(30), is_written).await;
    let log = scenario.server.log();
    for secret in secrets.iter().map(String::as_str).chain([
        ROOT_PASSWORD,
        BOB_PASSWORD,
        BOB_NEW_PASSWORD,
        WRONG_PASSWORD,
        WEBHOOK_PATH,
        WEBHOOK_SECRET,
    ]) {
        assert!(!log.contains(secret), "{secret}");
    }
    assert_eq!(expected[0], FIELDS.join("\t"));
    assert_eq!(audit_lines(&log).join("\n"), expected[1..].join("\n"));
}
