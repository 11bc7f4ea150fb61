//! Counts the heap allocations per message of a three-node cluster, and compares them with budgets.
//!
//! The allocator counts per thread, so the nodes run on the test's thread and the client on another.
//! A copy of a payload needs a new buffer, so the allocated bytes reveal additional copies.
#![allow(clippy::unwrap_used)]

use common::node_cluster::{Cluster, NODE_COUNT};
use common::single_node::PASSWORD;
use futures_util::future::BoxFuture;
use reqwest::Method;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use tertulia_base::env::{Spawn, SystemSpawn};
use tertulia_base::limits::SEGMENT_BYTES;
use tertulia_base::tasks::WatchedTask;
use tokio::runtime::{Builder, Runtime};

const SAMPLES: usize = 24;
/// The maximum number of measurements per row of [`BUDGETS`].
const ROUNDS_MAX: usize = 10;

/// Allocations and allocated bytes per message.
type Cost = [u64; 2];

/// The messages per request, the body size, and the budgets for a send and for a delivery with its
/// acknowledgment. The first row has about 10% of slack, and the second has more because it overlaps
/// more background work. One more copy of the body would exceed the last row.
const BUDGETS: [(usize, usize, [Cost; 2]); 3] = [
    (1, 1_024, [[168, 92_000], [220, 108_000]]),
    (100, 1_024, [[30, 47_000], [28, 33_000]]),
    (1, 65_536, [[245, 1_390_000], [240, 410_000]]),
];

struct SingleThread;

impl Spawn for SingleThread {
    fn task(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn watched_task(&self, task: WatchedTask) {
        SystemSpawn.watched_task(task);
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn dedicated(&self, _: &'static str, task: BoxFuture<'static, ()>) {
        self.task(task);
    }
}

struct Client {
    node_runtime: Runtime,
    client_runtime: Runtime,
    http: reqwest::Client,
    address: SocketAddr,
    token: Option<String>,
}

impl Client {
    /// Returns the response, and what the nodes allocated until it arrived.
    fn call(&self, method: Method, path: &str, body: &Value) -> (Value, Cost) {
        let mut request = self.http.request(method, format!("http://{}/v1{path}", self.address));
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        if !body.is_null() {
            request = request.json(body);
        }
        let task = self.client_runtime.spawn(async move {
            let response = request.send().await.unwrap();
            let status = response.status();
            let body = response.json::<Value>().await.unwrap();
            assert!(status.is_success(), "{status}: {body}");
            body
        });
        let mut response = Value::Null;
        let info =
            allocation_counter::measure(|| response = self.node_runtime.block_on(task).unwrap());
        (response, [info.count_total, info.bytes_total])
    }

    /// Returns the cost of a send and of a delivery. Gossip, repair and checkpoints add to some
    /// samples, so this takes the fourth lowest.
    fn measure(&self, batch: usize, body_bytes: usize) -> [Cost; 2] {
        let send = json!({ "messages": vec![json!({ "body": "x".repeat(body_bytes) }); batch] });
        let mut receive = json!({ "max_messages": batch });
        let samples = [(); SAMPLES].map(|()| {
            let (_, send_cost) = self.call(Method::POST, "/queues/q/messages", &send);
            let (response, delivery_cost) = self.call(Method::POST, "/queues/q/leases", &receive);
            let messages = response["messages"].as_array().unwrap();
            assert_eq!(messages.len(), batch);
            let receipts: Vec<_> = messages.iter().map(|it| &it["receipt"]).collect();
            receive["settlements"] = json!({ "ack": receipts });
            [send_cost, delivery_cost]
        });
        let typical = |mut values: [u64; SAMPLES]| *values.select_nth_unstable(3).1;
        [0, 1]
            .map(|step| [0, 1].map(|unit| typical(samples.map(|it| it[step][unit])) / batch as u64))
    }

    /// Returns the lowest costs of as many rounds as it takes to meet the budgets. The slower the
    /// machine, the more samples include background work. A regression shows in every round.
    fn measure_lowest(&self, batch: usize, body_bytes: usize, budgets: [Cost; 2]) -> [Cost; 2] {
        let mut lowest = [[u64::MAX; 2]; 2];
        for _ in 0..ROUNDS_MAX {
            let costs = self.measure(batch, body_bytes);
            for (lowest, cost) in lowest.as_flattened_mut().iter_mut().zip(costs.as_flattened()) {
                *lowest = (*lowest).min(*cost);
            }
            if lowest.as_flattened().iter().zip(budgets.as_flattened()).all(|(it, max)| it <= max) {
                break;
            }
        }
        lowest
    }
}

#[test]
fn allocations_per_message_stay_within_budget() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let node_runtime = Builder::new_current_thread().enable_all().build().unwrap();
    // With small segments, most samples would include a checkpoint.
    let cluster = Cluster::with_options(NODE_COUNT, Arc::new(SingleThread), SEGMENT_BYTES);
    let cluster = node_runtime.block_on(cluster);
    let mut client = Client {
        node_runtime,
        client_runtime: Runtime::new().unwrap(),
        http: reqwest::Client::builder().no_proxy().build().unwrap(),
        address: cluster.node(0).local_addr(),
        token: None,
    };
    let credentials = json!({ "username": "alice", "password": PASSWORD });
    client.call(Method::POST, "/users", &credentials);
    let (session, _) = client.call(Method::POST, "/sessions", &credentials);
    client.token = session["token"].as_str().map(str::to_owned);
    client.call(Method::PUT, "/queues/q", &json!({ "lease_seconds": 3_600 }));
    let (queue, _) = client.call(Method::GET, "/queues/q", &Value::Null);
    let dispatcher = &queue["stats"]["replicas"][0]["node"];
    let index = cluster.ids.iter().position(|id| dispatcher.as_str() == Some(&id.to_string()));
    client.address = cluster.node(index.unwrap()).local_addr();

    let mut exceeded = Vec::new();
    for (batch, body_bytes, budgets) in BUDGETS {
        let costs = client.measure_lowest(batch, body_bytes, budgets).into_iter().zip(budgets);
        for (step, (cost, budget)) in ["send", "delivery"].into_iter().zip(costs) {
            let line =
                format!("{step} of {batch} x {body_bytes} bytes: {cost:?}, budget {budget:?}");
            println!("allocations and bytes per message: {line}");
            exceeded.extend((cost[0] > budget[0] || cost[1] > budget[1]).then_some(line));
        }
    }
    assert!(exceeded.is_empty(), "{exceeded:#?}");
}
