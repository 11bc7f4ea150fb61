//! The real binary serving HTTPS from a temporary directory, together with a client.

use super::process::Process;
use serde_json::Value;
use std::net::IpAddr;

/// A running node with its own temporary directory.
pub struct TestServer {
    process: Process,
    client: reqwest::Client,
    _dir: tempfile::TempDir,
}

/// The credentials of a request.
#[derive(Clone, Debug)]
pub enum Auth {
    Anonymous,
    Bearer(String),
    Basic(String, String),
}

/// An HTTP status and its JSON body.
#[derive(Debug)]
pub struct TestResponse {
    pub status: u16,
    pub body: Value,
}

impl TestServer {
    /// Starts a node that logs in JSON.
    pub async fn start(log_level: &str) -> Self {
        Self::start_with(log_level, &[]).await
    }

    /// Starts a node that logs in JSON, with additional environment variables.
    pub async fn start_with(log_level: &str, settings: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log = [("TERTULIA_LOG__LEVEL", log_level), ("TERTULIA_LOG__FORMAT", "json")];
        let process = Process::start(dir.path(), &[&log[..], settings].concat()).await;
        Self { client: process.client(None), process, _dir: dir }
    }

    /// Returns everything that the node has logged.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Returns a client that trusts the node and connects from `address`, if given.
    pub fn client_from(&self, address: Option<IpAddr>) -> reqwest::Client {
        self.process.client(address)
    }

    /// Opens an event stream, which stays open until the response is dropped.
    pub async fn open_stream(&self, path: &str, token: &str) -> reqwest::Response {
        let request = self.client.get(format!("{}{path}", self.process.url()));
        request.bearer_auth(token).send().await.unwrap()
    }

    /// Sends a request with the default client.
    pub async fn call(
        &self,
        method: &str,
        path: &str,
        auth: &Auth,
        body: Option<&Value>,
    ) -> TestResponse {
        self.call_with(&self.client, "", method, path, auth, body).await
    }

    /// Sends a request with the given client. An empty `request_id` omits the header.
    pub async fn call_with(
        &self,
        client: &reqwest::Client,
        request_id: &str,
        method: &str,
        path: &str,
        auth: &Auth,
        body: Option<&Value>,
    ) -> TestResponse {
        let method = method.parse::<reqwest::Method>().unwrap();
        let mut request = client.request(method, format!("{}{path}", self.process.url()));
        if !request_id.is_empty() {
            request = request.header("x-request-id", request_id);
        }
        request = match auth {
            Auth::Anonymous => request,
            Auth::Bearer(token) => request.bearer_auth(token),
            Auth::Basic(name, password) => request.basic_auth(name, Some(password)),
        };
        if let Some(body) = body {
            request = request.json(body);
        }
        let response = request.send().await.unwrap();
        let status = response.status().as_u16();
        // An event stream never ends, so its body is not read.
        let content_type = response.headers().get("content-type");
        if content_type.is_some_and(|content_type| content_type == "text/event-stream") {
            return TestResponse { status, body: Value::Null };
        }
        let body = response.bytes().await.unwrap();
        TestResponse { status, body: serde_json::from_slice(&body).unwrap_or_default() }
    }
}
