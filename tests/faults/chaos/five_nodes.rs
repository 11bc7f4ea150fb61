//! Kills two of five processes, first temporarily and then permanently.
//! `CHAOS_PAIRS=10 cargo test --release --test chaos five` covers every pair.

use crate::cluster::Cluster;
use crate::load::{Load, MIXED};
use crate::{CLUSTER_LOCK, TIMEOUT, drain_and_check};
use common::eventually::eventually;
use common::reply::Reply;
use common::single_node::PASSWORD;
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Instant;
use tertulia_base::limits::RECORD_CACHE_TTL;

const NODE_COUNT: usize = 5;
/// All pairs of nodes. The first two pairs are disjoint.
const PAIRS: [[usize; 2]; 10] =
    [[0, 1], [2, 4], [0, 3], [1, 2], [3, 4], [0, 2], [1, 3], [0, 4], [2, 3], [1, 4]];
/// Number of pairs to kill, unless `CHAOS_PAIRS` is set.
const PAIRS_IN_CI: usize = 2;
/// Number of queues with three replicas. It is large enough that, for any pair of nodes, some
/// queues have a replica on both nodes and some do not.
const QUEUES: usize = 40;

/// A queue and the nodes that store its replicas.
struct PlacedQueue {
    path: String,
    replicas: Vec<usize>,
}

impl PlacedQueue {
    async fn new(load: &Load, ids: &[String], number: usize) -> Self {
        let path = format!("queues/of-three-{number}");
        load.call_ok(number % NODE_COUNT, Method::PUT, &path, json!({})).await;
        let (_, view) = load.call_ok(0, Method::GET, &path, json!({})).await;
        let index_of = |replica: &Value| ids.iter().position(|id| replica["node"] == **id).unwrap();
        Self {
            replicas: view["stats"]["replicas"].as_array().unwrap().iter().map(index_of).collect(),
            path,
        }
    }

    fn survives(&self, down_nodes: [usize; 2]) -> bool {
        !down_nodes.iter().all(|node| self.replicas.contains(node))
    }

    /// Sends a message through one node and receives it through another.
    async fn assert_available(&self, load: &Load, [sender, consumer]: [usize; 2]) {
        let request = json!({ "messages": [{ "body": "hello" }] });
        load.call_ok(sender, Method::POST, &format!("{}/messages", self.path), request).await;
        let request = json!({ "auto_ack": true, "wait_seconds": 5 });
        let (_, response) =
            load.call_ok(consumer, Method::POST, &format!("{}/leases", self.path), request).await;
        assert_eq!(response["messages"][0]["body"], "hello", "{}", self.path);
    }
}

/// Returns the credentials for repeated logins. They belong to a separate user, because a user's
/// oldest session is revoked once it has more than 100, which would log the clients out.
fn login_credentials() -> Value {
    json!({ "username": "visitor", "password": PASSWORD })
}

/// Kills two nodes, waits until all survivors have noticed, and returns the survivors.
async fn kill(cluster: &mut Cluster, load: &Load, down_nodes: [usize; 2]) -> Vec<usize> {
    down_nodes.iter().for_each(|node| cluster.node(*node).kill());
    let survivors: Vec<usize> = (0..NODE_COUNT).filter(|node| !down_nodes.contains(node)).collect();
    for node in &survivors {
        eventually("the killed nodes are reported as down", TIMEOUT, async || {
            let (_, status) = load.call_ok(*node, Method::GET, "cluster", json!({})).await;
            let members = status["members"].as_array().unwrap();
            members.iter().filter(|member| member["state"] != "alive").count() == down_nodes.len()
        })
        .await;
    }
    survivors
}

/// Asserts that metadata changes, logins and all queues that still have a majority work without a
/// single error. The check runs for longer than `RECORD_CACHE_TTL`, so cached records alone cannot
/// make it pass.
async fn assert_survivors_available(
    cluster: &Cluster,
    load: &Load,
    queues: &[PlacedQueue],
    survivors: &[usize],
    down_nodes: [usize; 2],
) {
    let started_at = Instant::now();
    let mut round = 0;
    while round < survivors.len() || started_at.elapsed() < RECORD_CACHE_TTL + RECORD_CACHE_TTL / 2
    {
        let node = survivors[round % survivors.len()];
        let other = survivors[(round + 1) % survivors.len()];
        let url = format!("{}/readyz", cluster.urls()[node]);
        assert_eq!(cluster.client().get(url).send().await.unwrap().status(), 200);
        load.call_ok(node, Method::POST, "sessions", login_credentials()).await;
        let topic = format!("topics/new-{}-{}-{round}", down_nodes[0], down_nodes[1]);
        assert_eq!(load.call_ok(node, Method::PUT, &topic, json!({})).await.0, 201);
        for queue in queues.iter().filter(|queue| queue.survives(down_nodes)) {
            queue.assert_available(load, [node, other]).await;
        }
        round += 1;
    }
}

/// Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn losing_two_of_five_nodes_affects_only_queues_replicated_on_both() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::bootstrap_with(NODE_COUNT).await;
    let load = Load::new(&cluster).await;
    load.call_ok(0, Method::POST, "users", login_credentials()).await;
    let mut ids = Vec::new();
    let mut queues = Vec::new();
    for node in 0..NODE_COUNT {
        ids.push(load.node_id(node).await);
    }
    for number in 0..QUEUES {
        queues.push(PlacedQueue::new(&load, &ids, number).await);
    }
    let clients = load.start_clients(MIXED);
    let pairs = std::env::var("CHAOS_PAIRS").map_or(PAIRS_IN_CI, |text| text.parse().unwrap());
    for down_nodes in PAIRS.into_iter().take(pairs) {
        let survivors = kill(&mut cluster, &load, down_nodes).await;
        assert_survivors_available(&cluster, &load, &queues, &survivors, down_nodes).await;
        let available = queues.iter().filter(|queue| queue.survives(down_nodes)).count();
        println!(
            "chaos: {available} of {QUEUES} queues are available while nodes {down_nodes:?} of five are down"
        );
        assert!(available > 0);
        for node in down_nodes {
            cluster.start(node).await;
            cluster.wait_for_readyz(node, 200).await;
        }
    }
    drain_and_check(&load, clients, &[]).await;

    // Permanently lose two nodes that form a queue's majority, and remove both.
    let down_nodes = [queues[0].replicas[0], queues[0].replicas[1]];
    let survivors = kill(&mut cluster, &load, down_nodes).await;
    let request_removal = async |node: usize, accept_loss: bool| {
        let request = json!({ "kind": "remove", "node": ids[node], "accept_loss": accept_loss });
        load.call(
            survivors[0],
            Method::POST,
            "cluster/layout/changes",
            Some(request),
            None,
            TIMEOUT,
        )
        .await
    };
    for node in down_nodes {
        let mut reply = request_removal(node, false).await;
        if node == down_nodes[1] || !matches!(reply, Reply::Response(202, _)) {
            let is_rejected = matches!(&reply, Reply::Response(409, problem) if problem["code"] == "would-lose-data");
            assert!(is_rejected, "{reply:?}");
            reply = request_removal(node, true).await;
        }
        assert!(matches!(reply, Reply::Response(202, _)), "{reply:?}");
    }
    for node in &survivors {
        eventually("three members remain", TIMEOUT, async || {
            let reply = load.call(*node, Method::GET, "cluster/layout", None, None, TIMEOUT).await;
            matches!(reply, Reply::Response(200, layout) if layout["change"].is_null())
        })
        .await;
    }
    for queue in &queues {
        queue.assert_available(&load, [survivors[0], survivors[1]]).await;
    }
}
