//! Tests receives whose dispatcher fails.

use super::{MONITOR_INTERVAL, WARM_UP, check_rule};
use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, slow_tests};
use crate::faults::Fault;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::rules::Rule;
use tokio::time::sleep;

const QUEUE: &str = "/queues/q";

slow_tests! {
    h84_interrupted_zero_second_lease_is_not_a_failure:
        check_rule(3, interrupt_zero_lease, Rule::ZeroLeasesStartProvisional, "never received");
    first_receive_time_survives_failover:
        directed::run(3, MONITOR_INTERVAL, redeliver_through_replica_that_missed_lease);
}

/// Creates the queue and stores the messages on all replicas. Returns those, dispatcher first.
async fn prepare(script: &Script, settings: Value, messages: Value) -> TestResult<[usize; 3]> {
    script.put(0, QUEUE, settings).await?;
    script.post(0, &format!("{QUEUE}/messages"), json!({ "messages": messages })).await?;
    sleep(WARM_UP).await;
    Ok(script.replicas(QUEUE).await?.try_into().unwrap())
}

async fn lease(script: &Script, node: usize, request: Value) -> TestResult<Vec<Value>> {
    let response = script.post(node, &format!("{QUEUE}/leases"), request).await?;
    Ok(response["messages"].as_array().unwrap().clone())
}

/// Clears all faults and then kills `node`.
async fn keep_only_down(script: &Script, node: usize) {
    script.heal().await;
    script.inject(vec![Fault::Kill { node, down_ms: UNTIL_HEALED_MS }]).await;
    sleep(5 * WARM_UP).await;
}

/// Only the dispatcher grants a lease of 0 seconds, and it crashes before it can withdraw the grant.
async fn interrupt_zero_lease(script: Rc<Script>) -> TestResult {
    let [a, b, c] =
        prepare(&script, json!({ "max_failures": 1 }), json!([{ "body": "m" }])).await?;
    let cut = |to| Fault::Partition { from: a, to, is_one_way: false, ms: UNTIL_HEALED_MS };
    script.inject(vec![cut(b), cut(c)]).await;
    let crash = async {
        sleep(Duration::from_millis(50)).await;
        script.inject(vec![Fault::Kill { node: a, down_ms: UNTIL_HEALED_MS }]).await;
        script.heal().await;
    };
    let (interrupted, ()) = tokio::join!(lease(&script, a, json!({ "lease_seconds": 0 })), crash);
    assert!(interrupted.is_err(), "{interrupted:?}");
    sleep(15 * WARM_UP).await;
    match &lease(&script, a, json!({})).await?[..] {
        [message] if message["failure_count"] == 0 => Ok(()),
        other => Err(format!("a message that was never received has failed: {other:?}")),
    }
}

/// B is down during the first delivery, and dispatches the second one.
async fn redeliver_through_replica_that_missed_lease(script: Rc<Script>) -> TestResult {
    let [a, b, _] = prepare(&script, json!({}), json!([{ "body": "m" }])).await?;
    keep_only_down(&script, b).await;
    let first = lease(&script, a, json!({ "lease_seconds": 1 })).await?;
    keep_only_down(&script, a).await;
    let second = lease(&script, b, json!({})).await?;
    assert_eq!(second[0]["receive_count"], 2);
    let [first_ms, second_ms] =
        [&first, &second].map(|it| crate::clock::parse_ms(&it[0]["first_received_at"]));
    assert!(first_ms.abs_diff(second_ms) < 100, "{first:?}, then {second:?}");
    Ok(())
}
