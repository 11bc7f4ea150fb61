//! Measures and prints how long service is interrupted when nodes are killed, frozen and restored.
//! A test fails only if an interruption is far too long.

use crate::CLUSTER_LOCK;
use crate::cluster::{Cluster, NODES};
use crate::load::Load;
use common::eventually::eventually;
use common::reply::Reply;
use futures_util::future::join_all;
use reqwest::Method;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Number of queues. Queues differ in replica order, so every node is the dispatcher of some of
/// them.
const QUEUES: usize = 8;
/// The longest acceptable interruption, even on a slow machine.
const OUTAGE_MAX: Duration = Duration::from_secs(10);
/// The maximum response time, excluding the requested long poll time and allowing for a loaded
/// machine.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(12);

/// Returns the median and the 99th percentile in milliseconds.
fn percentiles(mut gaps: Vec<Duration>) -> (u128, u128) {
    gaps.sort_unstable();
    let percentile = |percent: usize| gaps[(gaps.len() * percent).div_ceil(100) - 1].as_millis();
    (percentile(50), percentile(99))
}

/// Sends one message, retrying with the same key until it is stored.
async fn send(load: &Load, node: usize, queue: &str, key: &str) {
    let path = format!("queues/{queue}/messages");
    let request = json!({ "messages": [{ "body": key }] });
    loop {
        let reply = load
            .call(node, Method::POST, &path, Some(request.clone()), Some(key), RESPONSE_TIME_MAX)
            .await;
        match reply {
            Reply::Response(201, _) => return,
            Reply::Response(503, _) | Reply::NotSent | Reply::Lost => {}
            Reply::Response(_, problem) => panic!("{queue}: {problem}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Polls until a message arrives, and acks it. Returns its arrival time and body.
async fn receive(load: Arc<Load>, node: usize, queue: String) -> (Instant, String) {
    let path = format!("queues/{queue}/leases");
    loop {
        let request = json!({ "wait_seconds": 20, "lease_seconds": 60 });
        let timeout = Duration::from_secs(20) + RESPONSE_TIME_MAX;
        let reply = load.call(node, Method::POST, &path, Some(request), None, timeout).await;
        let received_at = Instant::now();
        if let Reply::Response(200, response) = reply
            && let Some(message) = response["messages"].get(0)
        {
            let lease = format!("{path}/{}", message["receipt"].as_str().unwrap());
            let acked =
                load.call(node, Method::DELETE, &lease, None, None, RESPONSE_TIME_MAX).await;
            assert!(matches!(acked, Reply::Response(204, _)));
            return (received_at, message["body"].as_str().unwrap().to_owned());
        }
    }
}

/// Waits until each queue has a waiting consumer.
async fn wait_for_consumers(load: &Load, node: usize, queues: &[String]) {
    for queue in queues {
        let path = format!("queues/{queue}");
        eventually("a consumer is waiting", Duration::from_secs(60), async || {
            let (_, view) = load.call_ok(node, Method::GET, &path, json!({})).await;
            view["stats"]["consumers_waiting"] == 1
        })
        .await;
    }
}

/// Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_poll_survives_failure_of_any_other_node() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::bootstrap().await;
    let load = Load::new(&cluster).await;
    let queues: Vec<String> = (0..QUEUES).map(|n| format!("q{n}")).collect();
    for queue in &queues {
        load.call_ok(0, Method::PUT, &format!("queues/{queue}"), json!({})).await;
    }
    let mut sends = Vec::new();
    let mut receives = Vec::new();
    for victim in 0..NODES {
        let consumer_node = (victim + 1) % NODES;
        let sender_node = (victim + 2) % NODES;
        let wait =
            |queue: &String| tokio::spawn(receive(load.clone(), consumer_node, queue.clone()));
        let polls: Vec<_> = queues.iter().map(wait).collect();
        wait_for_consumers(&load, consumer_node, &queues).await;
        cluster.node(victim).kill();
        let killed_at = Instant::now();
        let key = format!("after-{victim}");
        let sending = queues.iter().map(|queue| async {
            send(&load, sender_node, queue, &key).await;
            killed_at.elapsed()
        });
        sends.extend(join_all(sending).await);
        for result in join_all(polls).await {
            let (received_at, body) = result.unwrap();
            assert_eq!(body, key);
            receives.push(received_at - killed_at);
        }
        cluster.start(victim).await;
        cluster.wait_for_readyz(victim, 200).await;
    }
    let (send_p50, send_p99) = percentiles(sends);
    let (receive_p50, receive_p99) = percentiles(receives.clone());
    println!(
        "chaos: after a node is killed, the next message is stored in p50 {send_p50} ms, p99 {send_p99} ms, and received \
         in p50 {receive_p50} ms, p99 {receive_p99} ms, with {} samples each",
        receives.len()
    );
    assert!(receives.iter().all(|gap| *gap < OUTAGE_MAX), "{receives:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_quorum_fails_fast_and_recovers_when_peers_return() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::bootstrap().await;
    let load = Load::new(&cluster).await;
    let mut latencies = Vec::new();
    let mut gaps = Vec::new();
    for node in 0..NODES {
        let others = [(node + 1) % NODES, (node + 2) % NODES];
        others.iter().for_each(|other| cluster.node(*other).freeze());
        let requests = [
            ("queues/jobs/messages", json!({ "messages": [{ "body": "no quorum" }] })),
            ("queues/jobs/leases", json!({})),
        ];
        for (path, request) in requests {
            let sent_at = Instant::now();
            let reply =
                load.call(node, Method::POST, path, Some(request), None, RESPONSE_TIME_MAX).await;
            let Reply::Response(status, problem) = reply else {
                panic!("{path}: the request timed out")
            };
            assert_eq!((status, &problem["code"]), (503, &json!("not-enough-replicas")), "{path}");
            latencies.push(sent_at.elapsed());
        }
        others.iter().for_each(|other| cluster.node(*other).thaw());
        let healed_at = Instant::now();
        send(&load, node, "jobs", &format!("healed-{node}")).await;
        gaps.push(healed_at.elapsed());
    }
    let (latency_p50, latency_p99) = percentiles(latencies);
    let (gap_p50, gap_p99) = percentiles(gaps.clone());
    println!(
        "chaos: a node in the minority rejects requests in p50 {latency_p50} ms, p99 {latency_p99} ms, and accepts sends again in p50 \
         {gap_p50} ms, p99 {gap_p99} ms after quorum is restored"
    );
    assert!(gaps.iter().all(|gap| *gap < OUTAGE_MAX), "{gaps:?}");
}
