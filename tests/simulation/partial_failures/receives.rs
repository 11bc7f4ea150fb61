//! Tests receives whose dispatcher fails.

use super::{MONITOR_INTERVAL, WARM_UP, check_rule, set_latency};
use crate::directed::{
    self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests, smoke_tests,
};
use crate::faults::Fault;
use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::rules::Rule;
use tokio::time::{Instant, sleep};

pub(super) const QUEUE: &str = "/queues/q";

smoke_tests! {
    interrupted_zero_second_lease_is_not_a_failure:
        check_rule(3, interrupt_zero_lease, Rule::ZeroLeasesStartProvisional, "never received");
    /// Covers G24.
    priority_and_fairness_survive_failover: directed::run(3, MONITOR_INTERVAL, overtake_backlog);
    group_limit_survives_failover:
        check_rule(3, fail_over_at_group_limit, Rule::ReplicasEnforceGroupLimit, "G25");
    group_at_its_limit_does_not_block_others_after_failover:
        check_rule(3, fail_over_at_group_limit, Rule::SkippedMessagesCountAsInFlight, "overloaded");
    late_extensions_do_not_stall_a_limited_group:
        check_rule(3, race_late_extensions, Rule::LimitedLeasesAreNotRevived, "stalled");
    orphaned_grants_do_not_block_acks:
        check_rule(3, ack_beside_orphans, Rule::UndeliverableLeasesDoNotBlockAcks, "G19");
    coalesced_receives_keep_their_keys:
        check_rule(3, retry_coalesced_receives, Rule::KeyedReceivesAreNotMerged, "the retries got");
    group_waits_for_an_ack_in_a_round_of_its_own:
        check_rule(3, ack_in_separate_round, Rule::AcksPrecedeTheNextLease, "was delivered");
    auto_ack_that_misses_a_majority_delivers_nothing:
        check_rule(3, interrupt_auto_ack, Rule::AutoAckRequiresMajority, "was delivered");
}

slow_tests! {
    first_receive_time_survives_failover:
        directed::run(3, MONITOR_INTERVAL, redeliver_through_replica_that_missed_lease);
    /// Covers G26.
    rate_limit_survives_failover: directed::run(3, MONITOR_INTERVAL, poll_at_rate_limit);
    keyed_receive_with_an_ack_takes_one_round_trip:
        directed::run(3, MONITOR_INTERVAL, ack_and_receive_over_slow_links);
    sends_wait_for_consumers_on_every_node: directed::run(3, MONITOR_INTERVAL, outrun_consumer);
}

/// Creates the queue and stores the messages on all replicas. Returns those, dispatcher first.
pub(super) async fn prepare(
    script: &Script,
    settings: Value,
    messages: Value,
) -> TestResult<[usize; 3]> {
    script.put(0, QUEUE, settings).await?;
    send(script, 0, messages).await?;
    sleep(WARM_UP).await;
    Ok(script.replicas(QUEUE).await?.try_into().unwrap())
}

pub(super) async fn send(script: &Script, node: usize, messages: Value) -> TestResult<Value> {
    script.post(node, &format!("{QUEUE}/messages"), json!({ "messages": messages })).await
}

/// Drops all traffic between `node` and its peers.
pub(super) async fn cut_off(script: &Script, node: usize) {
    let cut = |to| Fault::Partition { from: node, to, is_one_way: false, ms: UNTIL_HEALED_MS };
    script.inject((0..script.nodes).filter(|to| *to != node).map(cut).collect()).await;
}

fn bodies(messages: &[Value]) -> Vec<&str> {
    messages.iter().map(|it| it["body"].as_str().unwrap()).collect()
}

pub(super) async fn lease(script: &Script, node: usize, request: Value) -> TestResult<Vec<Value>> {
    let response = script.post(node, &format!("{QUEUE}/leases"), request).await?;
    Ok(response["messages"].as_array().unwrap().clone())
}

/// Clears all faults and then kills `node`.
pub(super) async fn keep_only_down(script: &Script, node: usize) {
    script.heal().await;
    script.inject(vec![Fault::Kill { node, down_ms: UNTIL_HEALED_MS }]).await;
    sleep(5 * WARM_UP).await;
}

/// Only the dispatcher grants a lease of 0 seconds, so it must withdraw the grant.
async fn interrupt_zero_lease(script: Rc<Script>) -> TestResult {
    let [a, ..] = prepare(&script, json!({ "max_failures": 1 }), json!([{ "body": "m" }])).await?;
    cut_off(&script, a).await;
    let failed = lease(&script, a, json!({ "lease_seconds": 0 })).await;
    assert!(failed.is_err(), "{failed:?}");
    script.heal().await;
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

/// An urgent message and another tenant's message overtake a backlog: without a fault, with the
/// dispatcher cut off, and with the dispatcher killed after its successor has restarted.
async fn overtake_backlog(script: Rc<Script>) -> TestResult {
    let backlog = vec![json!({ "body": "bulk", "group_id": "a" }); 100];
    let [a, b, c] = prepare(&script, json!({ "ordering": "fair" }), json!(backlog)).await?;
    for round in 0..3 {
        let small = json!({ "body": "small", "group_id": round.to_string() });
        let urgent = json!({ "body": "urgent", "group_id": "a", "priority": 1 });
        send(&script, c, json!([small, urgent])).await?;
        if round == 1 {
            sleep(WARM_UP).await;
            cut_off(&script, a).await;
        } else if round == 2 {
            keep_only_down(&script, b).await;
            keep_only_down(&script, a).await;
        }
        let received = lease(&script, c, json!({ "max_messages": 3 })).await?;
        assert_eq!(bodies(&received), ["urgent", "small", "bulk"], "round {round}");
    }
    Ok(())
}

/// B misses the only lease that a group may have, and then becomes the dispatcher. It must serve
/// the other group, and the first one again after the acknowledgment.
async fn fail_over_at_group_limit(script: Rc<Script>) -> TestResult {
    let settings = json!({ "ordering": "fair", "max_in_flight_per_group": 1 });
    let [a, b, c] = prepare(&script, settings, json!([{ "body": "a1", "group_id": "a" }])).await?;
    keep_only_down(&script, b).await;
    let held = lease(&script, a, json!({})).await?;
    keep_only_down(&script, a).await;
    let urgent = json!({ "body": "a2", "group_id": "a", "priority": 1 });
    send(&script, c, json!(vec![urgent; 100])).await?;
    send(&script, c, json!([{ "body": "b1", "group_id": "b" }])).await?;
    for (expected, wait_seconds) in [(&["b1"][..], 0), (&[], 3)] {
        let received = lease(&script, c, json!({ "wait_seconds": wait_seconds })).await?;
        if bodies(&received) != expected {
            return Err(format!("G25: received {received:?} while a1 was leased"));
        }
    }
    script.post(c, &format!("{QUEUE}/settlements"), json!({ "ack": [held[0]["receipt"]] })).await?;
    assert_eq!(bodies(&lease(&script, c, json!({ "wait_seconds": 3 })).await?), ["a2"]);
    Ok(())
}

/// Three expired leases of a group are extended at once, each through another replica.
async fn race_late_extensions(script: Rc<Script>) -> TestResult {
    let settings = json!({ "ordering": "fair", "max_in_flight_per_group": 1 });
    let messages = vec![json!({ "body": "m", "group_id": "a" }); 4];
    let nodes = prepare(&script, settings, json!(messages)).await?;
    let mut expired = Vec::new();
    for node in nodes {
        let message = lease(&script, node, json!({ "lease_seconds": 0 })).await?.remove(0);
        expired.push((node, format!("{QUEUE}/leases/{}", message["receipt"].as_str().unwrap())));
    }
    set_latency(&script, Duration::from_millis(50)).await;
    sleep(3 * WARM_UP).await;
    let extensions = expired.iter().map(|(node, path)| {
        script.call(*node, Method::PATCH, path, None, Some(json!({ "lease_seconds": 600 })))
    });
    let results = join_all(extensions).await;
    assert!(results.iter().all(Result::is_err), "{results:?}");
    match lease(&script, 0, json!({ "wait_seconds": 3 })).await?.len() {
        0 => Err(format!("the group stalled after {results:?}")),
        _ => Ok(()),
    }
}

/// A consumer long-polls through a replica that is not the dispatcher. After the first burst, it
/// gets each message as soon as the limit allows, and a failover causes no second burst.
async fn poll_at_rate_limit(script: Rc<Script>) -> TestResult {
    let settings = json!({ "rate_limit_messages": 10, "rate_limit_seconds": 5 });
    let [a, _, c] = prepare(&script, settings, json!(vec![json!({ "body": "m" }); 40])).await?;
    let request = json!({ "max_messages": 100, "wait_seconds": 5 });
    let started = Instant::now();
    assert_eq!(lease(&script, c, request.clone()).await?.len(), 10);
    for number in 1..=20 {
        if number == 10 {
            script.inject(vec![Fault::Kill { node: a, down_ms: UNTIL_HEALED_MS }]).await;
        }
        assert_eq!(lease(&script, c, request.clone()).await?.len(), 1, "message {number}");
        let ms = started.elapsed().as_millis();
        let due_ms = number * 500;
        assert!((due_ms..due_ms + 200).contains(&ms), "message {number} arrived after {ms} ms");
    }
    Ok(())
}

/// Works through a group over links with a round trip of 40 ms. A node that is not the dispatcher
/// needs one more round trip to forward the request.
async fn ack_and_receive_over_slow_links(script: Rc<Script>) -> TestResult {
    let messages = vec![json!({ "body": "m", "group_id": "a" }); 9];
    let [a, _, c] = prepare(&script, json!({ "ordering": "group" }), json!(messages)).await?;
    let mut held = lease(&script, a, json!({ "lease_seconds": 600 })).await?.remove(0);
    set_latency(&script, Duration::from_millis(20)).await;
    sleep(3 * WARM_UP).await;
    for (number, (node, round_trips)) in [(a, 1), (c, 2)].repeat(4).into_iter().enumerate() {
        let request = json!({ "settlements": { "ack": [held["receipt"]] } });
        let path = format!("{QUEUE}/leases");
        let key = number.to_string();
        let key = (number >= 4).then_some(&*key);
        let started = Instant::now();
        let response = script.call(node, Method::POST, &path, key, Some(request)).await?;
        let ms = started.elapsed().as_millis();
        assert_eq!(ms / 40, round_trips, "request {number} took {ms} ms");
        assert_eq!(response["settlements"]["results"][0]["status"], "done");
        held = response["messages"][0].clone();
    }
    Ok(())
}

/// An extension keeps the settlements from sharing the round of the receive. The acknowledgment is
/// in doubt, because two replicas reject it and the third is frozen.
async fn ack_in_separate_round(script: Rc<Script>) -> TestResult {
    let settings = json!({ "ordering": "group", "lease_seconds": 600 });
    let messages = json!(["a", "b"].map(|group| json!({ "body": "m", "group_id": group })));
    let [a, b, _] = prepare(&script, settings, messages).await?;
    let held = lease(&script, a, json!({ "max_messages": 2 })).await?;

    let release = json!({ "release": [{ "receipt": held[0]["receipt"], "delay_seconds": 0 }] });
    script.post(a, &format!("{QUEUE}/settlements"), release).await?;
    script.inject(vec![Fault::Freeze { node: b, ms: UNTIL_HEALED_MS }]).await;

    let extension = json!({ "receipt": held[1]["receipt"], "lease_seconds": 600 });
    let settlements = json!({ "ack": [held[0]["receipt"]], "extend": [extension] });
    expect_unavailable(lease(&script, a, json!({ "settlements": settlements })).await)
}

/// The other replicas grant the lease, and are killed before the acknowledgment reaches them.
async fn interrupt_auto_ack(script: Rc<Script>) -> TestResult {
    const LATENCY: Duration = Duration::from_millis(60);
    let [a, b, c] = prepare(&script, json!({}), json!([{ "body": "m" }])).await?;
    set_latency(&script, LATENCY).await;
    sleep(3 * WARM_UP).await;

    let kill_peers = async {
        sleep(3 * LATENCY).await;
        let kill = |node| Fault::Kill { node, down_ms: UNTIL_HEALED_MS };
        script.inject(vec![kill(b), kill(c)]).await;
    };
    let (received, ()) = tokio::join!(lease(&script, a, json!({ "auto_ack": true })), kill_peers);
    expect_unavailable(received)
}

/// Checks that a receive has failed because the outcome of an acknowledgment is unknown.
fn expect_unavailable(received: TestResult<Vec<Value>>) -> TestResult {
    match received {
        Err(error) if error.contains("Response(503") && error.contains("unknown") => Ok(()),
        Ok(messages) if !messages.is_empty() => Err(format!("{} was delivered", messages[0])),
        other => Err(format!("expected an unknown outcome, got {other:?}")),
    }
}

/// A grants two leases that reach no other replica, and crashes. B leases both messages under one
/// token, and C stops before A can rule out its grants.
async fn ack_beside_orphans(script: Rc<Script>) -> TestResult {
    let messages = json!(vec![json!({ "body": "m" }); 2]);
    let [a, b, c] = prepare(&script, json!({ "lease_seconds": 600 }), messages).await?;
    cut_off(&script, a).await;
    let receives = join_all([0; 2].map(|_| lease(&script, a, json!({}))));
    let crash = async {
        sleep(Duration::from_millis(60)).await;
        script.inject(vec![Fault::Kill { node: a, down_ms: UNTIL_HEALED_MS }]).await;
    };
    let (failed, ()) = tokio::join!(receives, crash);
    assert!(failed.iter().all(Result::is_err), "{failed:?}");
    let held = lease(&script, b, json!({ "max_messages": 2 })).await?;
    assert_eq!(held.len(), 2);
    keep_only_down(&script, c).await;
    for message in held {
        let path = format!("{QUEUE}/leases/{}", message["receipt"].as_str().unwrap());
        let ack = async || script.call(b, Method::DELETE, &path, None, None).await;
        eventually(Duration::from_secs(30), ack).await.map_err(|error| format!("G19: {error}"))?;
    }
    assert!(lease(&script, a, json!({})).await?.is_empty());
    Ok(())
}

/// Keyed receives arrive at C together, and are retried through B after the dispatcher has crashed.
async fn retry_coalesced_receives(script: Rc<Script>) -> TestResult {
    let messages: Vec<_> = (0..40).map(|n| json!({ "body": n.to_string() })).collect();
    let [a, b, c] = prepare(&script, json!({ "lease_seconds": 600 }), json!(messages)).await?;
    let path = format!("{QUEUE}/leases");
    let receive = async |node, key: String| {
        let response = script.call(node, Method::POST, &path, Some(&key), Some(json!({}))).await;
        response.map(|it| it["messages"][0]["body"].as_str().map(str::to_owned))
    };
    set_latency(&script, Duration::from_millis(20)).await;
    sleep(3 * WARM_UP).await;
    let keys = (0..20).map(|key: u32| key.to_string());
    let first = join_all(keys.clone().map(|key| receive(c, key))).await;
    keep_only_down(&script, a).await;
    // One at a time, so that the retries cannot form the same batches again.
    let mut retried = Vec::new();
    for key in keys {
        retried.push(receive(b, key).await);
    }
    if first != retried {
        return Err(format!("received {first:?}, but the retries got {retried:?}"));
    }
    assert_eq!(first.iter().flatten().flatten().collect::<BTreeSet<_>>().len(), 20);
    assert_eq!(lease(&script, b, json!({ "max_messages": 100 })).await?.len(), 20);
    Ok(())
}

/// A producer on each node sends as fast as the only consumer receives. Simulated nodes always
/// report a saturated CPU.
async fn outrun_consumer(script: Rc<Script>) -> TestResult {
    let batch = json!(vec![json!({ "body": "m" }); 40]);
    let nodes = prepare(&script, json!({}), batch.clone()).await?;
    let sent = Cell::new(40);
    let received = Cell::new(0);
    let produce = async |node| {
        let mut batches = 0;
        while received.get() < 8_000 {
            send(&script, node, batch.clone()).await.unwrap();
            sent.update(|it| it + 40);
            batches += 1;
        }
        batches
    };
    let consume = async {
        while received.get() < 8_000 {
            let leased = lease(&script, nodes[0], json!({ "max_messages": 40 })).await.unwrap();
            received.update(|it| it + leased.len());
        }
    };
    let (batches, ()) = tokio::join!(join_all(nodes.map(produce)), consume);
    assert!(sent.get() < 10_000, "{sent:?} messages were sent and {received:?} received");
    assert!(batches.iter().all(|it| *it >= 20), "a producer was starved: {batches:?}");
    Ok(())
}
