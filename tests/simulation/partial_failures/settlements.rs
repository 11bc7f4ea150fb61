//! Tests settlements of leases that have ended, on replicas that know different parts of their history.

use super::receives::{QUEUE, keep_only_down, lease, prepare, send};
use super::{RECOVERY_TIMEOUT, WARM_UP, check_rule};
use crate::directed::{Script, TestResult, UNTIL_HEALED_MS, smoke_tests};
use crate::faults::Fault;
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::OPERATION_TIMEOUT;
use tertulia_base::rules::Rule;
use tokio::time::{Instant, sleep};

const DEAD_LETTER_QUEUE: &str = "/queues/dead";
/// The time in which all replicas forget a settled message whose window has ended.
const KEY_COLLECTION_TIME: Duration = Duration::from_secs(60);

smoke_tests! {
    forgotten_message_is_settled_like_any_other:
        check_rule(3, settle_forgotten_messages, Rule::ForgottenMessagesAreSettled, "unknown");
    old_receipt_stays_invalid_after_an_outage:
        check_rule(3, ack_with_released_receipt, Rule::OldLeasesAreCheckedFirst, "unknown");
    old_receipt_stays_invalid_while_the_replicas_change:
        check_rule(4, ack_during_drain, Rule::OldLeasesAreCheckedFirst, "unknown");
    ack_of_a_moved_message_is_lost_while_a_replica_is_down:
        check_rule(3, ack_after_missed_move, Rule::SettledMessagesEndLeases, "unknown");
}

async fn receipt(script: &Script, node: usize, request: Value) -> TestResult<Value> {
    Ok(lease(script, node, request).await?[0]["receipt"].clone())
}

/// Fails unless the settlements get the `expected` statuses.
async fn settle(script: &Script, node: usize, request: &Value, expected: &[&str]) -> TestResult {
    let response = script.post(node, &format!("{QUEUE}/settlements"), request.clone()).await?;
    let results = response["results"].as_array().unwrap();

    let statuses: Vec<&str> = results.iter().map(|it| it["status"].as_str().unwrap()).collect();
    (statuses == expected).then_some(()).ok_or(format!("n{node} returned {statuses:?}"))
}

/// Moves the next message to the dead-letter queue, once its lease has expired.
async fn dead_letter_next(script: &Script, node: usize) -> TestResult {
    let receipt = receipt(script, node, json!({ "wait_seconds": 10 })).await?;
    let poison = json!({ "release": [{ "receipt": receipt, "outcome": "poison" }] });
    settle(script, node, &poison, &["done"]).await?;

    sleep(WARM_UP).await;
    assert_eq!(script.receive(node, DEAD_LETTER_QUEUE).await?, ["moved"]);
    Ok(())
}

/// Ends an outage, once the calls that wait for the replica have timed out.
async fn recover(script: &Script) {
    sleep(2 * OPERATION_TIMEOUT).await;
    script.heal().await;
    sleep(5 * WARM_UP).await;
}

/// Of three leased messages with keys, one is moved under a later lease, one is acknowledged and one
/// is purged. Their holder settles them after the replicas have forgotten their keys.
async fn settle_forgotten_messages(script: Rc<Script>) -> TestResult {
    script.put(0, DEAD_LETTER_QUEUE, json!({})).await?;
    let settings =
        json!({ "lease_seconds": 600, "dedup_window_seconds": 1, "dead_letter_queue": "dead" });
    let messages = ["moved", "acked", "purged"].map(|it| json!({ "body": it, "dedup_id": it }));
    let [a, b, c] = prepare(&script, settings, json!(messages)).await?;

    let moved = receipt(&script, a, json!({ "lease_seconds": 1 })).await?;
    let acked = receipt(&script, a, json!({})).await?;
    let purged = receipt(&script, a, json!({})).await?;

    dead_letter_next(&script, a).await?;
    settle(&script, a, &json!({ "ack": [acked] }), &["done"]).await?;
    script.call(a, Method::DELETE, &format!("{QUEUE}/messages"), None, None).await?;
    sleep(KEY_COLLECTION_TIME).await;

    let request = json!({
        "ack": [acked, purged, moved],
        "extend": [{ "receipt": purged, "lease_seconds": 600 }],
        "release": [{ "receipt": purged }],
    });
    let expected = ["done", "done", "lost", "lost", "lost"];
    settle(&script, b, &request, &expected).await?;

    keep_only_down(&script, c).await;
    settle(&script, b, &request, &expected).await?;

    recover(&script).await;
    script.inject(vec![Fault::Freeze { node: a, ms: UNTIL_HEALED_MS }]).await;
    sleep(5 * WARM_UP).await;
    settle(&script, c, &request, &expected).await
}

/// C is down while two messages are released, and one of them is leased again. Of their old leases, it
/// has seen only one.
async fn ack_with_released_receipt(script: Rc<Script>) -> TestResult {
    let messages = json!(vec![json!({ "body": "m" }); 2]);
    let [a, b, c] = prepare(&script, json!({ "lease_seconds": 600 }), messages).await?;
    let known = receipt(&script, a, json!({})).await?;

    keep_only_down(&script, c).await;
    let old = [known, receipt(&script, a, json!({})).await?];
    let releases = old.clone().map(|receipt| json!({ "receipt": receipt }));
    settle(&script, a, &json!({ "release": releases }), &["done"; 2]).await?;
    let current = receipt(&script, a, json!({})).await?;

    recover(&script).await;
    for node in [a, b, c] {
        settle(&script, node, &json!({ "ack": old }), &["lost"; 2]).await?;
    }

    sleep(5 * WARM_UP).await;
    settle(&script, a, &json!({ "release": [{ "receipt": current }] }), &["done"]).await?;
    assert_eq!(script.receive(a, QUEUE).await?.len(), 2);
    Ok(())
}

/// A released receipt is used throughout a drain, so also before the new replica has copied the lease.
async fn ack_during_drain(script: Rc<Script>) -> TestResult {
    let [a, _, c] =
        prepare(&script, json!({ "lease_seconds": 600 }), json!([{ "body": "m" }])).await?;
    let old = receipt(&script, a, json!({})).await?;
    settle(&script, a, &json!({ "release": [{ "receipt": old }] }), &["done"]).await?;
    let current = receipt(&script, a, json!({})).await?;

    let drain = json!({ "kind": "drain", "node": script.node_id(c) });
    script.post(a, "/cluster/layout/changes", drain).await?;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while !script.get(a, "/cluster/layout").await?["change"].is_null() {
        assert!(Instant::now() < deadline, "the drain did not finish");
        settle(&script, a, &json!({ "ack": [old] }), &["lost"]).await?;
    }

    settle(&script, a, &json!({ "release": [{ "receipt": current }] }), &["done"]).await?;
    assert_eq!(script.receive(a, QUEUE).await?, ["m"]);
    Ok(())
}

/// C is down while two messages are moved, and learns only that they are settled. All replicas forget
/// the one with a key, and then A goes down.
async fn ack_after_missed_move(script: Rc<Script>) -> TestResult {
    script.put(0, DEAD_LETTER_QUEUE, json!({})).await?;
    let settings = json!({ "dead_letter_queue": "dead", "dedup_window_seconds": 1 });
    let [a, b, c] = prepare(&script, settings, json!([{ "body": "moved" }])).await?;
    send(&script, a, json!([{ "body": "moved", "dedup_id": "k" }])).await?;

    let plain = receipt(&script, a, json!({ "lease_seconds": 1 })).await?;
    let keyed = receipt(&script, a, json!({ "lease_seconds": 1 })).await?;

    keep_only_down(&script, c).await;
    dead_letter_next(&script, a).await?;
    dead_letter_next(&script, a).await?;
    recover(&script).await;
    sleep(KEY_COLLECTION_TIME).await;

    keep_only_down(&script, a).await;
    for node in [b, c] {
        settle(&script, node, &json!({ "ack": [plain, keyed] }), &["lost"; 2]).await?;
    }
    Ok(())
}
