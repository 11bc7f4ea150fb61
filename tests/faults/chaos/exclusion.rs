//! Tests the exclusion of a member that stays offline for a long time. Once it is excluded, the
//! other members no longer need to track what it has missed.

use crate::CLUSTER_LOCK;
use crate::cluster::{Cluster, NODES};
use crate::load::Load;
use common::eventually::eventually;
use common::reply::{Reply, is_empty};
use reqwest::Method;
use serde_json::json;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A timeout that is long enough for a complete layout change, or for deduplication keys to be
/// garbage-collected.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether no layout change is in progress and exactly these members are excluded.
async fn excluded_members_match(load: &Load, node: usize, expected_ids: &[&str]) -> bool {
    let reply = load.call(node, Method::GET, "cluster/layout", None, None, REQUEST_TIMEOUT).await;
    let Reply::Response(200, layout) = reply else { return false };
    let members = layout["members"].as_array().unwrap();
    let excluded = members.iter().filter(|it| it["excluded"] == true).map(|it| &it["node"]);
    layout["change"].is_null() && excluded.eq(expected_ids)
}

/// Returns whether an excluded member has returned and is still copying data.
async fn is_rejoining(load: &Load, node: usize, node_id: &str) -> bool {
    let reply = load.call(node, Method::GET, "cluster/layout", None, None, REQUEST_TIMEOUT).await;
    let Reply::Response(200, layout) = reply else { return false };
    layout["change"]["kind"] == "join" && layout["change"]["node"] == node_id
}

/// The killed member stores a message that has been settled and garbage-collected by the time it
/// returns. Another member is down by then, so the remaining two must form the majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoining_member_does_not_resurrect_settled_messages() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::bootstrap().await;
    let load = Load::new(&cluster).await;
    let offline = NODES - 1;
    let queue = "queues/once";
    let node_id = load.node_id(offline).await;
    load.call_ok(0, Method::PUT, queue, json!({ "dedup_window_seconds": 1 })).await;
    let messages = format!("{queue}/messages?durability=all");
    let leases = format!("{queue}/leases");
    let request = json!({ "messages": [{ "body": "once" }] });
    let sent =
        load.call(0, Method::POST, &messages, Some(request), Some("key"), REQUEST_TIMEOUT).await;
    assert!(matches!(sent, Reply::Response(201, _)));
    cluster.node(offline).kill();
    let receive_request = json!({ "max_messages": 10, "auto_ack": true, "wait_seconds": 20 });
    let (_, response) = load.call_ok(0, Method::POST, &leases, receive_request.clone()).await;
    assert_eq!(response["messages"][0]["body"], "once");

    let change = json!({ "kind": "exclude", "node": node_id });
    eventually("the exclusion request is accepted", TIMEOUT, async || {
        let path = "cluster/layout/changes";
        let reply =
            load.call(0, Method::POST, path, Some(change.clone()), None, REQUEST_TIMEOUT).await;
        matches!(reply, Reply::Response(200..300, _))
    })
    .await;
    eventually("the member is excluded", TIMEOUT, async || {
        excluded_members_match(&load, 0, &[&node_id]).await
    })
    .await;
    for node in 0..offline {
        eventually("the deduplication key is garbage-collected", TIMEOUT, async || {
            cluster.metric(node, "tertulia_dedup_keys").await == Some(0.0)
        })
        .await;
    }
    cluster.node(0).kill();
    cluster.start(offline).await;
    // The member votes while it copies its data, because the only other running member needs it for
    // a majority.
    eventually("the member starts rejoining", TIMEOUT, async || {
        is_rejoining(&load, offline, &node_id).await
    })
    .await;
    let request = json!({ "messages": [{ "body": "next" }] });
    let (_, sent) = load.call_ok(offline, Method::POST, &messages, request).await;
    assert_eq!(sent["results"][0]["replicas"], 2, "{sent}");
    assert!(is_rejoining(&load, offline, &node_id).await, "the member should still be copying");
    eventually("the member has rejoined", TIMEOUT, async || {
        excluded_members_match(&load, offline, &[]).await
    })
    .await;
    let (_, response) = load.call_ok(offline, Method::POST, &leases, receive_request).await;
    assert_eq!(
        response["messages"][0]["body"], "next",
        "the settled message must not reappear: {response}"
    );
    let (_, view) = load.call_ok(offline, Method::GET, queue, json!({})).await;
    assert!(is_empty(&view["stats"]), "{view}");
}
