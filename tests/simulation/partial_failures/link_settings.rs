//! Tests a link whose settings change while its dispatcher fails.

use super::{MONITOR_INTERVAL, RECOVERY_TIMEOUT, WARM_UP, set_latency};
use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests};
use crate::faults::Fault;
use futures_util::future::{join, join_all};
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const LINK: &str = "/topics/feed/subscriptions/link";
const QUEUE: &str = "/queues/inbox";
const LATENCY: Duration = Duration::from_millis(50);
const ROUNDS: u32 = 16;
/// The attribute of a message says which of the two filter policies match it.
const KINDS: [&str; 4] = ["both", "old", "new", "neither"];

slow_tests! {
    link_makes_one_copy_if_its_settings_change_during_a_failover:
        directed::run(3, MONITOR_INTERVAL, change_during_failover);
}

fn policy(kind: &str) -> String {
    json!({ "kind": ["both", kind] }).to_string()
}

/// Publishes one message of each kind. A round can be retried, because its messages have keys.
async fn publish(script: &Script, node: usize, round: u32) -> TestResult<Value> {
    let messages = KINDS.map(|kind| {
        let body = format!("{kind}-{round}");
        json!({ "body": body, "dedup_id": body, "attributes": { "kind": kind } })
    });
    script.post(node, "/topics/feed/messages", json!({ "messages": messages })).await
}

async fn wait_until_drained(script: &Script, node: usize) -> TestResult {
    eventually(RECOVERY_TIMEOUT, async || {
        let link = script.get(node, LINK).await?;
        (link["stats"]["ready"] == 0).then_some(()).ok_or(format!("not drained: {link}"))
    })
    .await
}

/// Kills the dispatcher while each of its publishes is at a different step, and changes the
/// settings before another node takes over.
async fn interrupt_publishes(script: &Script, dispatcher: usize, survivor: usize) -> TestResult {
    set_latency(script, LATENCY).await;
    sleep(2 * WARM_UP).await;
    let staggered = async |round: u32| {
        sleep(LATENCY * round).await;
        publish(script, dispatcher, round).await
    };
    let fail_over = async {
        sleep(LATENCY * ROUNDS).await;
        script.inject(vec![Fault::Kill { node: dispatcher, down_ms: UNTIL_HEALED_MS }]).await;
        set_latency(script, Duration::from_millis(1)).await;
        let change = json!({ "envelope": true, "filter_policy": policy("new") });
        let update =
            async || script.call(survivor, Method::PATCH, LINK, None, Some(change.clone())).await;
        eventually(RECOVERY_TIMEOUT, update).await
    };
    join(join_all((0..ROUNDS).map(staggered)), fail_over).await.1.map(drop)
}

async fn change_during_failover(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({})).await?;
    script.put(0, "/topics/feed", json!({})).await?;
    script.put(0, LINK, json!({ "deliver_to": "inbox", "filter_policy": policy("old") })).await?;
    let dispatcher = script.replicas(LINK).await?[0];
    let survivor = (dispatcher + 1) % script.nodes;
    interrupt_publishes(&script, dispatcher, survivor).await?;
    // Some messages are now in the queue without a mark, and are copied again with one.
    for round in 0..ROUNDS {
        eventually(RECOVERY_TIMEOUT, async || publish(&script, survivor, round).await).await?;
    }
    wait_until_drained(&script, survivor).await?;

    // The node that missed the change must not apply the old policy to a later message.
    script.heal().await;
    eventually(RECOVERY_TIMEOUT, async || publish(&script, dispatcher, ROUNDS).await).await?;
    sleep(10 * WARM_UP).await;
    wait_until_drained(&script, survivor).await?;

    let request = json!({ "kind": "queue", "name": "inbox" });
    let export = script.post(survivor, "/backup/exports", request).await?;
    let is_marked = |round: u32| {
        let mut contents = export["messages"].as_array().unwrap().iter().map(|it| &it["content"]);
        let body = format!("both-{round}");
        contents.any(|it| it["body"] == body && it["notification"].is_object())
    };
    assert!(!is_marked(0) && is_marked(ROUNDS), "{export}");
    let bodies = script.receive(survivor, QUEUE).await?;
    for round in 0..=ROUNDS {
        let count = |kind: &str| {
            let body = format!("{kind}-{round}");
            bodies.iter().filter(|it| **it == body).count()
        };
        let counts = KINDS.map(count);
        assert!(matches!(counts, [1, 0 | 1, 0 | 1, 0]), "round {round}: {bodies:?}");
        assert!(round < ROUNDS || counts == [1, 0, 1, 0], "the old policy applied: {bodies:?}");
    }
    Ok(())
}
