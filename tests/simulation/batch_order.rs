//! Directed scenarios for the order of a group's messages within one batch, when the batch meets a
//! limit or reaches only one replica.

use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests};
use crate::faults::Fault;
use crate::partial_failures::{check_rule, set_latency};
use futures_util::future::{join, try_join_all};
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::rules::{Rule, without};
use tokio::time::{Instant, sleep};

const MONITOR_INTERVAL: Duration = Duration::from_secs(30);
/// How long a consumer waits for a whole batch.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for a node to notice that it has lost a peer, or for repair to finish.
const SETTLING_TIME: Duration = Duration::from_secs(8);
const QUEUE: &str = "/queues/jobs";
const TOPIC: &str = "/topics/events";
const SUBSCRIPTION: &str = "/topics/events/subscriptions/worker";
const BATCH_SIZE: usize = 6;
const OUT_OF_ORDER: &str = "out of order";

slow_tests! {
    batch_on_one_replica_is_delivered_in_order:
        check_rule(3, batch_on_one_replica, Rule::BatchesSpreadInOrder, OUT_OF_ORDER);
    full_queue_leaves_no_gap:
        check_rule(1, full_queue, Rule::BatchesAreStoredWithoutGaps, "expected the statuses");
    full_topic_leaves_no_gap_on_3_nodes:
        check_rule(3, full_topic, Rule::BatchesAreStoredWithoutGaps, "expected the statuses");
    /// Covers BatchesAreStoredWithoutGaps.
    unordered_queue_stores_what_fits: directed::run(1, MONITOR_INTERVAL, full_unordered_queue);
    link_copies_one_attempt_of_a_batch:
        check_rule(3, batch_is_retried_into_a_full_link, Rule::PinsFixTimestamps, OUT_OF_ORDER);
    link_copies_part_of_a_retry:
        check_rule(3, batch_is_retried_into_a_full_topic, Rule::PinsFixTimestamps, OUT_OF_ORDER);
    /// Covers CoordinatorsApplyMaxBytes, BatchesSpreadInOrder.
    link_keeps_order_after_a_freeze: directed::run(3, MONITOR_INTERVAL, link_after_freeze);
    /// Covers CoordinatorsApplyMaxBytes, BatchesSpreadInOrder.
    repair_keeps_order_if_each_replica_applies_max_bytes: check_rules_of_link();
    batch_on_one_replica_expires:
        check_rule(3, batch_expires_on_one_replica, Rule::MovesSupplyPayloads, "to expire");
}

/// Returns the messages 1 to 6 of one group. Those from `first_keyed` on have a deduplication id.
fn numbered_batch(first_keyed: usize, padding: usize) -> Vec<Value> {
    let message = |number| {
        let body = format!("{number} {}", "x".repeat(padding));
        let dedup_id = (number >= first_keyed).then(|| format!("key-{number}"));
        json!({ "body": body, "group_id": "g", "dedup_id": dedup_id })
    };
    (1..=BATCH_SIZE).map(message).collect()
}

/// Sends a batch, and returns the status of each message.
async fn send(
    script: &Script,
    node: usize,
    target: &str,
    batch: &[Value],
) -> TestResult<Vec<String>> {
    let path = format!("{target}/messages");
    let response = script.post(node, &path, json!({ "messages": batch })).await?;

    let results = response["results"].as_array().unwrap();
    Ok(results.iter().map(|result| result["status"].as_str().unwrap().to_owned()).collect())
}

/// Receives one message at a time, with a pause after each, and expects the numbers 1 to `count`.
async fn expect_order(
    script: &Script,
    node: usize,
    source: &str,
    count: usize,
    pause: Duration,
) -> TestResult {
    let path = format!("{source}/leases");
    let deadline = Instant::now() + TIMEOUT;
    let mut order = Vec::new();
    while order.len() < count && Instant::now() < deadline {
        let request = json!({ "max_messages": 1, "auto_ack": true, "wait_seconds": 5 });
        let response = script.post(node, &path, request).await?;
        let body = response["messages"][0]["body"].as_str().unwrap_or_default();
        order.extend(body.split(' ').next().and_then(|number| number.parse::<usize>().ok()));
        sleep(pause).await;
    }

    if order.len() < count {
        Err(format!("{source} delivered only {order:?}"))
    } else if !order.iter().copied().eq(1..=count) {
        Err(format!("{source} delivered a batch {OUT_OF_ORDER}: {order:?}"))
    } else {
        Ok(())
    }
}

fn cut(from: usize, to: usize) -> Fault {
    Fault::Partition { from, to, is_one_way: false, ms: UNTIL_HEALED_MS }
}

/// Passes a message through a queue, after which repair reads its replicas' change logs.
async fn warm_up(script: &Script, queue: &str) -> TestResult {
    send(script, 0, queue, &[json!({ "body": "warm-up" })]).await?;
    for node in 0..script.nodes {
        script.receive(node, queue).await?;
    }
    Ok(())
}

/// Repair pulls keyed messages at once, and numbered ones only when they cannot be in flight.
async fn batch_on_one_replica(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({ "ordering": "group" })).await?;
    let [first, second, third] = script.replicas(QUEUE).await?.try_into().unwrap();
    set_latency(&script, Duration::from_millis(20)).await;
    warm_up(&script, QUEUE).await?;

    // The second replica coordinates the batch, because it cannot reach the dispatcher.
    script.inject(vec![cut(second, first)]).await;
    sleep(SETTLING_TIME).await;
    script.inject(vec![cut(second, third)]).await;
    let attempt = send(&script, second, QUEUE, &numbered_batch(4, 0)).await;
    expect_unknown(attempt)?;

    // A waiting receive takes the first message that arrives.
    let heal = async {
        sleep(Duration::from_millis(500)).await;
        script.heal().await;
    };
    join(expect_order(&script, first, QUEUE, BATCH_SIZE, Duration::ZERO), heal).await.0
}

/// The other replicas reject the batch, and repair cannot copy it to them either.
async fn batch_expires_on_one_replica(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({ "ordering": "group", "dead_letter_expired": true })).await?;
    let [first, second, third] = script.replicas(QUEUE).await?.try_into().unwrap();
    let mut batch = numbered_batch(BATCH_SIZE + 1, 0);
    batch.iter_mut().for_each(|message| message["ttl_seconds"] = 3.into());

    // Only part of the reserve is left. The replicas notice that shortly before the dispatcher does.
    let fill = |node| Fault::DiskFull { node, free_bytes: 64 << 20, ms: UNTIL_HEALED_MS };
    script.inject(vec![fill(second), fill(third)]).await;
    let deadline = Instant::now() + SETTLING_TIME;
    let mut attempt = Ok(Vec::new());
    let mut sent = 0;
    while attempt.is_ok() && Instant::now() < deadline {
        sleep(Duration::from_millis(50)).await;
        attempt = send(&script, first, QUEUE, &batch).await;
        sent += BATCH_SIZE;
    }
    expect_unknown(attempt)?;

    eventually(2 * SETTLING_TIME, async || {
        let stats = &script.get(first, QUEUE).await?["stats"];
        (stats["dead"] == sent).then_some(()).ok_or(format!("expected {sent} to expire: {stats}"))
    })
    .await
}

fn expect_unknown(attempt: TestResult<Vec<String>>) -> TestResult {
    match attempt {
        Err(error) if error.contains("unknown") => Ok(()),
        other => Err(format!("expected an unknown outcome, got {other:?}")),
    }
}

/// Fills a target so that only small messages fit, and sends a batch that starts with a large one.
/// Its third message is already stored, and its last one belongs to another group.
async fn send_at_limit(
    script: &Script,
    node: usize,
    target: &str,
    expected: [&str; 5],
) -> TestResult<Vec<Value>> {
    let mut batch = numbered_batch(1, 0);
    batch.truncate(5);
    batch[0]["body"] = format!("1 {}", "x".repeat(4_000)).into();
    batch[2] = json!({ "body": "old", "group_id": "g", "dedup_id": "old" });
    batch[3]["body"] = "3".into();
    batch[4] = json!({ "body": "other", "group_id": "other", "dedup_id": "other" });

    let filler = json!({ "body": "x".repeat(7_000) });
    send(script, node, target, &[filler, batch[2].clone()]).await?;

    let statuses = send(script, node, target, &batch).await?;
    if statuses != expected {
        return Err(format!("expected the statuses {expected:?}, got {statuses:?}"));
    }
    Ok(batch)
}

async fn retry_at_limit(script: &Script, target: &str, source: &str) -> TestResult {
    let node = script.nodes - 1;
    let expected = ["failed", "failed", "duplicate", "failed", "stored"];
    let batch = send_at_limit(script, node, target, expected).await?;

    // Make room, and send the same batch again.
    while !script.receive(node, source).await?.is_empty() {}
    eventually(TIMEOUT, async || {
        let statuses = send(script, node, target, &batch).await?;
        let is_complete = !statuses.iter().any(|status| status == "failed");
        is_complete.then_some(()).ok_or(format!("the retry got {statuses:?}"))
    })
    .await?;

    expect_order(script, node, source, 3, Duration::ZERO).await
}

async fn full_queue(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({ "ordering": "group", "max_bytes": 10_000 })).await?;
    retry_at_limit(&script, QUEUE, QUEUE).await
}

async fn full_topic(script: Rc<Script>) -> TestResult {
    script.put(0, TOPIC, json!({ "max_bytes": 10_000 })).await?;
    script.put(0, SUBSCRIPTION, json!({ "ordering": "group" })).await?;
    retry_at_limit(&script, TOPIC, SUBSCRIPTION).await
}

async fn full_unordered_queue(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({ "ordering": "fair", "max_bytes": 10_000 })).await?;
    let expected = ["failed", "stored", "duplicate", "stored", "stored"];
    send_at_limit(&script, 0, QUEUE, expected).await.map(drop)
}

/// Links a topic to an ordered queue, and leaves a publish on its coordinator, which stays cut off.
/// Returns another node.
async fn strand_publish(
    script: &Script,
    queue_bytes_max: u64,
    batch: &[Value],
) -> TestResult<usize> {
    const LATENCY: Duration = Duration::from_millis(100);
    script.put(0, TOPIC, json!({})).await?;
    script.put(0, QUEUE, json!({ "ordering": "group", "max_bytes": queue_bytes_max })).await?;
    script.put(0, SUBSCRIPTION, json!({ "deliver_to": "jobs" })).await?;
    let [first, second, third] = script.replicas(SUBSCRIPTION).await?.try_into().unwrap();
    set_latency(script, LATENCY).await;
    sleep(SETTLING_TIME).await;

    // A keyed publish reads the subscriptions from a majority first, so that round must succeed.
    let silence = async {
        sleep(LATENCY * 3 / 2).await;
        let to = |to| Fault::Partition { from: first, to, is_one_way: true, ms: UNTIL_HEALED_MS };
        script.inject(vec![to(second), to(third)]).await;
    };
    let (attempt, ()) = join(send(script, first, TOPIC, batch), silence).await;
    expect_unknown(attempt)?;

    sleep(SETTLING_TIME).await;
    Ok(second)
}

/// A link has copied only the start of the retry when repair brings the earlier timestamps.
async fn batch_is_retried_into_a_full_link(script: Rc<Script>) -> TestResult {
    let batch = numbered_batch(1, 1_000);
    let node = strand_publish(&script, 2_800, &batch).await?;

    send(&script, node, TOPIC, &batch).await?;
    script.heal().await;
    sleep(2 * SETTLING_TIME).await;

    // The pause lets the link refill the queue while an earlier copy is still there.
    expect_order(&script, node, QUEUE, BATCH_SIZE, SETTLING_TIME / 2).await
}

/// The topic has stored only the start of the retry when repair brings the rest of the first attempt.
async fn batch_is_retried_into_a_full_topic(script: Rc<Script>) -> TestResult {
    let batch = numbered_batch(1, 1_000);
    let node = strand_publish(&script, 0, &batch).await?;

    script.call(node, Method::PATCH, TOPIC, None, Some(json!({ "max_bytes": 2_800 }))).await?;
    let statuses = send(&script, node, TOPIC, &batch).await?;
    assert_eq!(statuses[1..3], ["stored", "failed"]);

    script.heal().await;
    sleep(3 * SETTLING_TIME).await;
    expect_order(&script, node, QUEUE, BATCH_SIZE, Duration::ZERO).await
}

/// A replica thaws with room in queues that filled up while it was frozen, just as links bring them a
/// batch. Each queue gets it at another moment.
async fn link_after_freeze(script: Rc<Script>) -> TestResult {
    const QUEUES: u32 = 6;
    const FREEZE: Duration = Duration::from_secs(12);
    const STEP: Duration = Duration::from_millis(30);
    let frozen = 2;
    let queue = |index| format!("{QUEUE}{index}");

    script.put(0, TOPIC, json!({})).await?;
    for index in 0..QUEUES {
        script.put(0, &queue(index), json!({ "ordering": "group", "max_bytes": 10_300 })).await?;
        let filter = json!({ "routing_key": index.to_string() });
        let link = json!({ "deliver_to": format!("jobs{index}"), "filter": filter });
        script.put(0, &format!("{SUBSCRIPTION}{index}"), link).await?;
    }
    try_join_all((0..QUEUES).map(async |index| warm_up(&script, &queue(index)).await)).await?;
    set_latency(&script, Duration::from_millis(10)).await;

    let thaw = Instant::now() + FREEZE;
    script.inject(vec![Fault::Freeze { node: frozen, ms: FREEZE.as_millis() as u64 }]).await;
    sleep(SETTLING_TIME).await;
    let mut fillers = Vec::new();
    for path in (0..QUEUES).map(queue) {
        send(&script, 0, &path, &[json!({ "body": "x".repeat(10_000) })]).await?;
        let leased =
            script.post(0, &format!("{path}/leases"), json!({ "lease_seconds": 600 })).await?;
        fillers
            .push(format!("{path}/leases/{}", leased["messages"][0]["receipt"].as_str().unwrap()));
    }

    let publish_and_make_room = async |index: u32| {
        tokio::time::sleep_until(thaw + STEP * index * index).await;
        let mut batch = numbered_batch(4, 0);
        for message in &mut batch {
            message["routing_key"] = index.to_string().into();
            message["dedup_id"] =
                message["dedup_id"].as_str().map(|id| format!("{index}.{id}")).into();
        }
        send(&script, 0, TOPIC, &batch).await?;

        sleep(SETTLING_TIME).await;
        script.call(0, Method::DELETE, &fillers[index as usize], None, None).await
    };
    let consume =
        async |index| expect_order(&script, 0, &queue(index), BATCH_SIZE, Duration::ZERO).await;

    let publishing = try_join_all((0..QUEUES).map(publish_and_make_room));
    tokio::try_join!(publishing, try_join_all((0..QUEUES).map(consume))).map(drop)
}

/// Each replica applying `max_bytes` is what leaves the batch on one of them, and repair is what
/// reorders it.
fn check_rules_of_link() -> TestResult {
    let run = || directed::run(3, MONITOR_INTERVAL, link_after_freeze);
    without(Rule::CoordinatorsApplyMaxBytes, run)?;

    // The race depends on where the queues are placed, so try until a seed has it.
    for seed in 1..=8 {
        let run = || directed::run_seed(seed, 3, 3, MONITOR_INTERVAL, link_after_freeze);
        match without(Rule::CoordinatorsApplyMaxBytes, || without(Rule::BatchesSpreadInOrder, run))
        {
            Err(error) if error.contains(OUT_OF_ORDER) => return Ok(()),
            other => other?,
        }
    }
    Err(format!("expected a batch {OUT_OF_ORDER} without both rules"))
}
