//! Tests that a purge which has outlasted its request is finished, and removes no later message.

use super::receives::QUEUE;
use super::{WARM_UP, check_rule, set_latency};
use crate::directed::{
    self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests, smoke_tests,
};
use crate::faults::Fault;
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::rules::Rule;
use tokio::time::sleep;

const TOPIC: &str = "/topics/events";
const SUBSCRIPTION: &str = "/topics/events/subscriptions/purged";
const OTHER_SUBSCRIPTION: &str = "/topics/events/subscriptions/other";
const LINK: &str = "/topics/events/subscriptions/link";

/// Slow enough for a request to end after two steps.
const COMMIT_MS: u64 = 1_200;
const PURGE_TIMEOUT: Duration = Duration::from_secs(120);
const LATER_MESSAGES_LOST: &str = "later messages are missing";

smoke_tests! {
    /// Covers G13.
    purge_survives_a_restart:
        check_rule(1, restart, Rule::PurgesKeepTheirBoundary, LATER_MESSAGES_LOST);
}

slow_tests! {
    /// Covers G13.
    second_purge_includes_the_first: directed::run(1, 10 * WARM_UP, purge_twice);
    /// Covers G13.
    subscription_purge_survives_a_power_loss: directed::run(1, 10 * WARM_UP, lose_power);
    /// Covers G13.
    purge_survives_the_loss_of_its_coordinator: directed::run(3, 10 * WARM_UP, kill_coordinator);
    /// Covers G13.
    purge_survives_a_layout_change: directed::run(4, 10 * WARM_UP, drain_coordinator);
    /// Covers G13.
    purge_continues_on_a_slow_network: directed::run(3, 10 * WARM_UP, purge_slowly);
}

async fn send(script: &Script, node: usize, target: &str, messages: Value) -> TestResult {
    script.post(node, &format!("{target}/messages"), json!({ "messages": messages })).await?;
    Ok(())
}

/// Returns the size of a backlog that outlasts a request. Half of it is keyed.
fn backlog(script: &Script) -> usize {
    if script.nodes == 1 { 8_000 } else { 4_000 }
}

/// Sends keyed messages, and prioritized ones, which a purge also has to settle one by one.
async fn fill(script: &Script, target: &str) -> TestResult {
    for batch in 0..backlog(script) / 100 {
        let message = |n: usize| match n % 2 {
            0 => json!({ "body": "old", "dedup_id": format!("{batch}-{n}") }),
            _ => json!({ "body": "old", "priority": 1 }),
        };
        send(script, 0, target, (0..100).map(message).collect()).await?;
    }
    Ok(())
}

/// Creates a full queue, and an empty topic that feeds it.
async fn fill_queue(script: &Script) -> TestResult {
    script.put(0, QUEUE, json!({})).await?;
    fill(script, QUEUE).await?;

    script.put(0, TOPIC, json!({})).await?;
    script.put(0, LINK, json!({ "deliver_to": QUEUE.trim_start_matches("/queues/") })).await?;
    Ok(())
}

async fn slow_down_disk(script: &Script) {
    let fault = Fault::SlowCommits { node: 0, commit_ms: COMMIT_MS, ms: UNTIL_HEALED_MS };
    script.inject(vec![fault]).await;
}

async fn slow_down_network(script: &Script) {
    set_latency(script, Duration::from_millis(400)).await;
    sleep(10 * WARM_UP).await;
}

async fn start_purge(script: &Script, node: usize, source: &str) -> TestResult {
    let path = format!("{source}/messages");
    let result = script.call(node, Method::DELETE, &path, None, None).await?;
    assert_eq!(result["in_progress"], true, "{result}");
    Ok(())
}

/// Sends a message with a reused key and a plain one to the queue, and two more over the link.
async fn send_later_messages(script: &Script, node: usize) -> TestResult {
    let direct = json!([{ "body": "reused key", "dedup_id": "0-0" }, { "body": "plain" }]);
    let linked = json!([{ "body": "keyed copy", "dedup_id": "0-0" }, { "body": "plain copy" }]);
    tokio::try_join!(send(script, node, QUEUE, direct), send(script, node, TOPIC, linked))?;
    Ok(())
}

async fn expect_in_progress(script: &Script, node: usize, source: &str) -> TestResult {
    let view = script.get(node, source).await?;
    assert_eq!(view["purge_in_progress"], true, "{view}");
    assert!(view["status_detail"].as_str().unwrap().contains("purge"), "{view}");
    Ok(())
}

/// Waits until the purge is over, and checks that exactly the `expected` messages are left.
async fn expect_left(script: &Script, node: usize, source: &str, expected: &[&str]) -> TestResult {
    eventually(PURGE_TIMEOUT, async || {
        let view = script.get(node, source).await?;
        let is_over = view["purge_in_progress"].is_null() && view["status_detail"].is_null();
        is_over.then_some(()).ok_or(format!("the purge is incomplete: {view}"))
    })
    .await?;

    let mut bodies = Vec::new();
    loop {
        let received = script.receive(node, source).await?;
        if received.is_empty() {
            break;
        }
        assert!(!received.contains(&"old".to_owned()), "an earlier message has survived");
        bodies.extend(received);
    }

    bodies.sort();
    (bodies == expected).then_some(()).ok_or(format!("{LATER_MESSAGES_LOST}: got {bodies:?}"))
}

async fn expect_later_messages(script: &Script, node: usize) -> TestResult {
    expect_left(script, node, QUEUE, &["keyed copy", "plain", "plain copy", "reused key"]).await
}

/// The later messages get earlier timestamps than the purged ones.
async fn restart(script: Rc<Script>) -> TestResult {
    fill_queue(&script).await?;
    slow_down_disk(&script).await;
    start_purge(&script, 0, QUEUE).await?;

    script.inject(vec![Fault::ClockStep { node: 0, by_ms: -600_000 }]).await;
    let later = json!([{ "body": "later" }, { "body": "reused key", "dedup_id": "0-0" }]);
    send(&script, 0, QUEUE, later).await?;
    expect_in_progress(&script, 0, QUEUE).await?;

    script.inject(vec![Fault::Restart { node: 0 }]).await;
    script.heal().await;
    expect_left(&script, 0, QUEUE, &["later", "reused key"]).await
}

async fn purge_twice(script: Rc<Script>) -> TestResult {
    fill_queue(&script).await?;
    fill(&script, QUEUE).await?;

    // The second request shares the disk with the first purge, and needs time to store its own.
    let commit_ms = COMMIT_MS * 2 / 3;
    script.inject(vec![Fault::SlowCommits { node: 0, commit_ms, ms: UNTIL_HEALED_MS }]).await;
    start_purge(&script, 0, QUEUE).await?;

    send(&script, 0, QUEUE, json!([{ "body": "old" }, { "body": "old", "dedup_id": "0-0" }]))
        .await?;
    start_purge(&script, 0, QUEUE).await?;
    let later = json!([{ "body": "later" }, { "body": "reused key", "dedup_id": "0-0" }]);
    send(&script, 0, QUEUE, later).await?;
    expect_in_progress(&script, 0, QUEUE).await?;

    script.inject(vec![Fault::Kill { node: 0, down_ms: 100 }]).await;
    script.heal().await;
    expect_left(&script, 0, QUEUE, &["later", "reused key"]).await
}

async fn lose_power(script: Rc<Script>) -> TestResult {
    for path in [TOPIC, SUBSCRIPTION, OTHER_SUBSCRIPTION] {
        script.put(0, path, json!({})).await?;
    }
    fill(&script, TOPIC).await?;
    let etag = script.get(0, TOPIC).await?["etag"].clone();

    slow_down_disk(&script).await;
    start_purge(&script, 0, SUBSCRIPTION).await?;
    let later = json!([{ "body": "keyed", "dedup_id": "new" }, { "body": "plain" }]);
    send(&script, 0, TOPIC, later).await?;
    expect_in_progress(&script, 0, SUBSCRIPTION).await?;

    let power_loss = Fault::PowerLoss { node: 0, operations: 1, tear_seed: 1, down_ms: 100 };
    script.inject(vec![power_loss]).await;
    sleep(5 * WARM_UP).await;
    script.heal().await;

    expect_left(&script, 0, SUBSCRIPTION, &["keyed", "plain"]).await?;
    assert_eq!(script.get(0, OTHER_SUBSCRIPTION).await?["stats"]["ready"], backlog(&script) + 2);
    assert_eq!(script.get(0, TOPIC).await?["etag"], etag);
    Ok(())
}

/// The coordinator is also the dispatcher, and does not return.
async fn kill_coordinator(script: Rc<Script>) -> TestResult {
    fill_queue(&script).await?;
    let [coordinator, survivor, _] = script.replicas(QUEUE).await?[..] else {
        return Err("expected three replicas".to_owned());
    };
    slow_down_network(&script).await;
    start_purge(&script, coordinator, QUEUE).await?;

    send_later_messages(&script, survivor).await?;
    expect_in_progress(&script, coordinator, QUEUE).await?;

    script.inject(vec![Fault::Kill { node: coordinator, down_ms: UNTIL_HEALED_MS }]).await;
    set_latency(&script, Duration::from_millis(1)).await;
    expect_later_messages(&script, survivor).await
}

async fn drain_coordinator(script: Rc<Script>) -> TestResult {
    fill_queue(&script).await?;
    let replicas = script.replicas(QUEUE).await?;
    let coordinator = replicas[0];
    let successor = (0..script.nodes).find(|node| !replicas.contains(node)).unwrap();
    slow_down_network(&script).await;
    start_purge(&script, coordinator, QUEUE).await?;

    let change = json!({ "kind": "drain", "node": script.node_id(coordinator) });
    let drain = script.post(successor, "/cluster/layout/changes", change);
    tokio::try_join!(drain, send_later_messages(&script, successor))?;
    expect_in_progress(&script, successor, QUEUE).await?;

    eventually(PURGE_TIMEOUT, async || {
        let layout = script.get(successor, "/cluster/layout").await?;
        let is_done =
            layout["members"].as_array().unwrap().len() == 3 && layout["change"].is_null();
        is_done.then_some(()).ok_or(format!("the drain is incomplete: {layout}"))
    })
    .await?;
    set_latency(&script, Duration::from_millis(1)).await;
    expect_later_messages(&script, successor).await
}

/// A backup during the purge omits its messages.
async fn purge_slowly(script: Rc<Script>) -> TestResult {
    fill_queue(&script).await?;
    slow_down_network(&script).await;
    start_purge(&script, 0, QUEUE).await?;

    expect_in_progress(&script, 0, QUEUE).await?;
    let page = script.post(0, "/backup/exports", json!({ "kind": "queue", "name": "q" })).await?;
    assert_eq!(page["messages"], json!([]));
    send_later_messages(&script, 0).await?;

    set_latency(&script, Duration::from_millis(1)).await;
    expect_later_messages(&script, 0).await
}
