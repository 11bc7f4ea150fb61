//! A member that is away for long rests: the others need not remember what it has missed.

use crate::TURN;
use crate::cluster::{Cluster, NODES};
use crate::common::eventually::eventually;
use crate::common::reply::{Reply, is_empty};
use crate::load::Load;
use reqwest::Method;
use serde_json::json;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(10);
/// For a whole change of the layout, or until keys are looked at.
const IN_TIME: Duration = Duration::from_secs(60);

/// Whether no change of the layout is under way, and these members rest.
async fn rests(load: &Load, at: usize, who: &[&str]) -> bool {
    let ask = (None, PATIENCE);
    let reply = load.call(at, Method::GET, "cluster/layout", None, ask).await;
    let Reply::Answer(200, layout) = reply else { return false };
    let members = layout["members"].as_array().unwrap();
    let resting = members.iter().filter(|it| it["resting"] == true).map(|it| &it["node"]);
    layout["change"].is_null() && resting.eq(who)
}

/// Whether a member that rested is back, and still copies.
async fn returns(load: &Load, at: usize, who: &str) -> bool {
    let ask = (None, PATIENCE);
    let reply = load.call(at, Method::GET, "cluster/layout", None, ask).await;
    let Reply::Answer(200, layout) = reply else { return false };
    layout["change"]["kind"] == "join" && layout["change"]["node"] == who
}

/// The member that dies has a message that is settled and forgotten when it comes back. By then another
/// member is gone: the two that are left have to do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_a_member_that_rested_brings_back_nothing_that_is_forgotten() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    let (away, queue) = (NODES - 1, "queues/once");
    let name = load.id_of(away).await;
    load.must(0, Method::PUT, queue, json!({ "dedup_seconds": 1 })).await;
    let (messages, leases) =
        (format!("{queue}/messages?durability=all"), format!("{queue}/leases"));
    let wish = json!({ "messages": [{ "body": "once" }] });
    let under = (Some("key"), PATIENCE);
    let sent = load.call(0, Method::POST, &messages, Some(wish), under).await;
    assert!(matches!(sent, Reply::Answer(201, _)));
    cluster.node(away).kill();
    let take = json!({ "max_messages": 10, "auto_ack": true, "wait_seconds": 20 });
    let (_, taken) = load.must(0, Method::POST, &leases, take.clone()).await;
    assert_eq!(taken["messages"][0]["body"], "once");

    let order = json!({ "kind": "rest", "node": name });
    eventually("nobody reaches it", IN_TIME, async || {
        let path = "cluster/layout/changes";
        let reply = load.call(0, Method::POST, path, Some(order.clone()), (None, PATIENCE)).await;
        matches!(reply, Reply::Answer(200..300, _))
    })
    .await;
    eventually("it rests", IN_TIME, async || rests(&load, 0, &[&name]).await).await;
    for at in 0..away {
        eventually("the key is forgotten", IN_TIME, async || {
            cluster.metric(at, "tertulia_remembered_keys").await == Some(0.0)
        })
        .await;
    }
    cluster.node(0).kill();
    cluster.start(away).await;
    // The member copies what it is to keep, and votes meanwhile: the other one that is left needs it.
    eventually("it returns", IN_TIME, async || returns(&load, away, &name).await).await;
    let wish = json!({ "messages": [{ "body": "next" }] });
    let (_, sent) = load.must(away, Method::POST, &messages, wish).await;
    assert_eq!(sent["results"][0]["replicas"], 2, "{sent}");
    assert!(returns(&load, away, &name).await, "that was before it had copied all");
    eventually("it is awake", IN_TIME, async || rests(&load, away, &[]).await).await;
    let (_, taken) = load.must(away, Method::POST, &leases, take).await;
    assert_eq!(taken["messages"][0]["body"], "next", "and not what was over: {taken}");
    let (_, view) = load.must(away, Method::GET, queue, json!({})).await;
    assert!(is_empty(&view["stats"]), "{view}");
}
