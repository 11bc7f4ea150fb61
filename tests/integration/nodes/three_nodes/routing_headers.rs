//! Tests the headers with which a client finds the node that needs no forwarding.

use common::eventually::eventually;
use common::node_cluster::{Cluster, NODE_COUNT};
use reqwest::{Method, Response};
use serde_json::{Value, json};
use std::time::Duration;

const QUEUE: &str = "/v1/queues/jobs";
const TOPIC: &str = "/v1/topics/news";
const SUBSCRIPTION: &str = "/v1/topics/news/subscriptions/all";
const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster with a queue, a topic and a subscription, and a client for its HTTP API.
struct Api {
    cluster: Cluster,
    http: reqwest::Client,
    token: String,
}

impl Api {
    async fn start() -> Self {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let http = reqwest::Client::builder().no_proxy().build().unwrap();

        let cluster = Cluster::start().await;
        cluster.register(0, "alice").await;
        let token = cluster.log_in(0, "alice").await;

        let api = Self { cluster, http, token };
        for path in [QUEUE, TOPIC, SUBSCRIPTION] {
            api.call(0, Method::PUT, path, &json!({})).await.error_for_status().unwrap();
        }
        api
    }

    fn url(&self, node: usize, path: &str) -> String {
        format!("http://{}{path}", self.cluster.node(node).local_addr())
    }

    async fn call(&self, node: usize, method: Method, path: &str, body: &Value) -> Response {
        let request = self.http.request(method, self.url(node, path)).bearer_auth(&self.token);
        request.json(body).send().await.unwrap()
    }

    /// Returns the indexes of the replicas of a queue or subscription, in preference order.
    async fn replicas(&self, path: &str) -> Vec<usize> {
        let request = self.http.get(self.url(0, path)).bearer_auth(&self.token);
        let view: Value = request.send().await.unwrap().json().await.unwrap();

        let ids: Vec<String> = self.cluster.ids.iter().map(ToString::to_string).collect();
        let index_of = |replica: &Value| ids.iter().position(|id| replica["node"] == *id).unwrap();
        view["stats"]["replicas"].as_array().unwrap().iter().map(index_of).collect()
    }

    /// Repeats a `POST` until it succeeds and names `dispatcher`. On a busy machine, a node may
    /// briefly route around another.
    async fn expect_named(&self, node: usize, path: &str, body: &Value, dispatcher: Option<usize>) {
        let expected = dispatcher.map(|index| self.cluster.ids[index].to_string());
        let is_named = async || {
            let response = self.call(node, Method::POST, path, body).await;
            response.status().is_success() && header(&response, "x-dispatcher") == expected
        };

        let description = format!("node {node} names {dispatcher:?} for {path} with {body}");
        eventually(&description, TIMEOUT, is_named).await;
    }
}

fn header(response: &Response, name: &str) -> Option<String> {
    response.headers().get(name).map(|value| value.to_str().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_forwarded_request_names_the_dispatcher() {
    let api = Api::start().await;
    let plain = json!({ "messages": [{ "body": "tea" }] });
    let keyed = json!({ "messages": [{ "body": "tea", "dedup_id": "1" }] });
    let grouped = json!({ "messages": [{ "body": "tea", "group_id": "a" }] });
    let urgent = json!({ "messages": [{ "body": "tea", "priority": 1 }] });

    for (target, source) in [(QUEUE, QUEUE), (TOPIC, SUBSCRIPTION)] {
        let dispatcher = api.replicas(source).await[0];
        let messages = format!("{target}/messages");
        let leases = format!("{source}/leases");

        for node in 0..NODE_COUNT {
            let named = (node != dispatcher).then_some(dispatcher);
            for body in [&keyed, &grouped, &urgent] {
                api.expect_named(node, &messages, body, named).await;
            }
            api.expect_named(node, &leases, &json!({}), named).await;

            // Every node is a replica, and so stores such a message itself.
            api.expect_named(node, &messages, &plain, None).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_replica_is_named_once_the_dispatcher_has_stopped() {
    let mut api = Api::start().await;
    let replicas = api.replicas(QUEUE).await;
    api.cluster.stop_node(replicas[0]).await;

    let leases = format!("{QUEUE}/leases");
    api.expect_named(replicas[2], &leases, &json!({}), Some(replicas[1])).await;
    api.expect_named(replicas[1], &leases, &json!({}), None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_without_permission_is_not_told_the_dispatcher() {
    let mut api = Api::start().await;
    let node = api.replicas(QUEUE).await[1];
    api.cluster.register(node, "mallory").await;
    api.token = api.cluster.log_in(node, "mallory").await;

    let keyed = json!({ "messages": [{ "body": "tea", "dedup_id": "1" }] });
    for (route, body) in [("messages", keyed), ("leases", json!({}))] {
        let response = api.call(node, Method::POST, &format!("{QUEUE}/{route}"), &body).await;
        assert!(response.status().is_client_error(), "{response:?}");
        assert_eq!(header(&response, "x-dispatcher"), None);
    }
}
