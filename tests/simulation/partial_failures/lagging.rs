//! Tests requests that reach a replica before it has learned of a change.

use super::receives::{QUEUE, cut_off, keep_only_down, lease, prepare, send};
use super::{MONITOR_INTERVAL, WARM_UP, check_rule};
use crate::clock::wall_ms;
use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests};
use crate::faults::Fault;
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::GRANT_CHECK_AGE;
use tertulia_base::rules::Rule;
use tokio::time::{Instant, sleep, sleep_until};

pub(super) const TARGET: &str = "/queues/target";
/// How often a test races with repair, which runs about once a second.
const ROUNDS: usize = 5;

slow_tests! {
    redrive_at_its_limit_counts_missed_dead_letters:
        check_rule(3, redrive_up_to_limit, Rule::RedrivesRequireMajority, "nothing remains");
    /// Covers RedrivesRequireMajority.
    redrive_finds_a_dead_letter_that_is_still_leased_on_the_dispatcher:
        directed::run(3, MONITOR_INTERVAL, redrive_behind_stale_lease);
    redrive_finds_a_dead_letter_after_a_missed_delivery:
        check_rule(3, redrive_after_missed_delivery, Rule::MajorityEndsStaleLeases, "503");
    message_is_redelivered_after_a_missed_delivery:
        check_rule(3, receive_after_missed_delivery, Rule::MajorityEndsStaleLeases, "hidden");
    /// Covers MajorityEndsStaleLeases.
    repeated_release_sets_its_delay: directed::run(3, MONITOR_INTERVAL, repeat_delayed_release);
    move_does_not_skip_a_message_that_a_replica_lacks:
        check_rule(3, move_past_lagging_replica, Rule::MovesSupplyPayloads, "skipped");
    redrive_is_not_complete_after_a_failed_sync:
        check_rule(1, redrive_on_failing_disk, Rule::RedrivesRequireMajority, "nothing remains");
    move_keeps_a_concurrent_reschedule:
        check_rule(3, reschedule_during_move, Rule::MovesUseLatestSchedule, "undid");
    listing_shows_a_missed_lease:
        check_rule(3, read_behind_cut_link, Rule::ReadsMergeLeaseStates, "not leased");
    search_finds_a_missed_failure_reason:
        check_rule(3, search_behind_cut_link, Rule::ReadsMergeLeaseStates, "did not find");
    dead_letter_keeps_a_missed_failure_reason:
        check_rule(3, dead_letter_after_restart, Rule::ReadsMergeLeaseStates, "lost its reason");
    key_is_free_after_the_first_window:
        check_rule(3, reuse_key_between_windows, Rule::WindowsRequireMajority, "duplicate");
    delay_counts_from_the_first_attempt:
        check_rule(3, retry_on_other_replicas, Rule::DeadlinesStartAtFirstAttempt, "still delayed");
    lookup_omits_a_deleted_message:
        check_rule(3, read_behind_cut_link, Rule::LookupsMergeSettlements, "after its deletion");
    retry_replaces_a_discarded_message:
        check_rule(3, retry_corrupt_send, Rule::DiscardedMessagesAreForgotten, "not delivered");
    listing_shows_a_message_from_before_the_peers_restarted:
        check_rule(3, list_after_peers_restart, Rule::CursorsRequireCompleteLogs, "is missing");
    dead_lettering_is_merged_after_a_stale_lease:
        check_rule(3, poison_behind_cut_link, Rule::UnmergedChunksAreRetried, "disagree");
    publish_reaches_a_subscription_whose_record_was_missed:
        check_rule(3, subscribe_behind_cut_link, Rule::MissingFiltersAreFetched, "skipped");
}

/// Creates an empty queue and returns its replicas, dispatcher first.
async fn create(script: &Script, settings: Value) -> TestResult<[usize; 3]> {
    let replicas = prepare(script, settings, json!([{ "body": "warm-up" }])).await?;
    script.receive(0, QUEUE).await?;
    Ok(replicas)
}

/// Sends a message and returns its path.
pub(super) async fn send_one(script: &Script, node: usize, message: Value) -> TestResult<String> {
    let response = send(script, node, json!([message])).await?;
    Ok(format!("{QUEUE}/messages/{}", response["results"][0]["id"].as_str().unwrap()))
}

pub(super) async fn cut_link(script: &Script, from: usize, to: usize) {
    script
        .inject(vec![Fault::Partition { from, to, is_one_way: false, ms: UNTIL_HEALED_MS }])
        .await;
}

/// Waits for the start of a deduplication period, within which all attempts get the same id.
async fn wait_for_period(window: Duration) -> Instant {
    let window_ms = window.as_millis() as u64;
    sleep(Duration::from_millis(window_ms - wall_ms() % window_ms) + WARM_UP).await;
    Instant::now()
}

async fn poison(script: &Script, node: usize, queue: &str, delivery: &Value) -> TestResult<Value> {
    release(script, node, queue, delivery, "poison").await
}

async fn release(
    script: &Script,
    node: usize,
    queue: &str,
    delivery: &Value,
    outcome: &str,
) -> TestResult<Value> {
    let path = format!("{queue}/leases/{}/releases", delivery["receipt"].as_str().unwrap());
    script.post(node, &path, json!({ "outcome": outcome })).await
}

/// The queue has a dead letter from another queue, which uses up `max_messages`. The dispatcher
/// misses the dead-lettering of a second message.
async fn redrive_up_to_limit(script: Rc<Script>) -> TestResult {
    let [a, b, c] = create(&script, json!({})).await?;
    script.put(c, TARGET, json!({ "dead_letter_queue": "q" })).await?;
    script.post(c, &format!("{TARGET}/messages"), json!({ "messages": [{ "body": "m" }] })).await?;
    for _ in 0..ROUNDS {
        let path = send_one(&script, c, json!({ "body": "own" })).await?;
        let own = lease(&script, c, json!({})).await?;
        let other = script.post(c, &format!("{TARGET}/leases"), json!({})).await?;
        poison(&script, c, TARGET, &other["messages"][0]).await?;
        sleep(3 * WARM_UP).await;
        cut_link(&script, a, b).await;
        poison(&script, b, QUEUE, &own[0]).await?;
        let report =
            script.post(c, &format!("{QUEUE}/redrives"), json!({ "max_messages": 1 })).await?;
        assert_eq!(report["moved_count"], 1);
        if report["remaining_count"] == 0 {
            return Err(format!("a message is dead, but nothing remains: {report}"));
        }
        script.call(c, Method::DELETE, &path, None, None).await?;
        script.heal().await;
        sleep(5 * WARM_UP).await;
    }
    Ok(())
}

/// The dispatcher misses the release that dead-letters a message, so it keeps the lease.
async fn redrive_behind_stale_lease(script: Rc<Script>) -> TestResult {
    let [a, b, c] = create(&script, json!({})).await?;
    send_one(&script, a, json!({ "body": "m" })).await?;
    let leased = lease(&script, a, json!({ "lease_seconds": 25 })).await?;
    cut_link(&script, a, b).await;
    poison(&script, b, QUEUE, &leased[0]).await?;
    script.heal().await;
    sleep(3 * WARM_UP).await;
    let report = script.post(c, &format!("{QUEUE}/redrives"), json!({})).await?;
    assert_eq!((&report["moved_count"], &report["remaining_count"]), (&json!(1), &json!(0)));
    assert_eq!(script.receive(c, QUEUE).await?, ["m"]);
    Ok(())
}

/// The dispatcher misses the release of a long lease, and a second delivery that ends with
/// `outcome`. Returns the dispatcher.
async fn miss_delivery(script: &Script, outcome: &str) -> TestResult<usize> {
    let [a, b, _] = create(script, json!({})).await?;
    send_one(script, a, json!({ "body": "m" })).await?;
    let first = lease(script, a, json!({ "lease_seconds": 3_600 })).await?;
    // Otherwise the grant would later be dropped as an orphan.
    sleep(2 * GRANT_CHECK_AGE).await;
    cut_off(script, a).await;
    sleep(5 * WARM_UP).await;
    release(script, b, QUEUE, &first[0], "requeue").await?;
    release(script, b, QUEUE, &lease(script, b, json!({})).await?[0], outcome).await?;
    script.heal().await;
    sleep(2 * GRANT_CHECK_AGE).await;
    Ok(a)
}

async fn redrive_after_missed_delivery(script: Rc<Script>) -> TestResult {
    let node = miss_delivery(&script, "poison").await?;
    script.post(node, &format!("{QUEUE}/redrives"), json!({})).await?;
    assert_eq!(script.receive(node, QUEUE).await?, ["m"]);
    Ok(())
}

async fn receive_after_missed_delivery(script: Rc<Script>) -> TestResult {
    let node = miss_delivery(&script, "failed").await?;
    let leased = lease(&script, node, json!({ "wait_seconds": 10 })).await?;
    let message = leased.first().ok_or("the message stays hidden")?;
    assert_eq!((&message["receive_count"], &message["failure_count"]), (&json!(3), &json!(1)));
    Ok(())
}

/// Only B records the first attempt of a release. The others must not copy it without its delay.
async fn repeat_delayed_release(script: Rc<Script>) -> TestResult {
    let [a, b, _] = create(&script, json!({})).await?;
    send_one(&script, a, json!({ "body": "m" })).await?;
    let leased = lease(&script, a, json!({ "lease_seconds": 3_600 })).await?;
    let path = format!("{QUEUE}/leases/{}/releases", leased[0]["receipt"].as_str().unwrap());
    let request = json!({ "outcome": "requeue", "delay_seconds": 600 });
    sleep(2 * GRANT_CHECK_AGE).await;
    cut_off(&script, b).await;
    assert!(script.post(b, &path, request.clone()).await.is_err());
    // Otherwise its connections would deliver the release after the partition.
    script.inject(vec![Fault::Kill { node: b, down_ms: 500 }]).await;
    sleep(2 * GRANT_CHECK_AGE).await;
    script.heal().await;
    sleep(2 * GRANT_CHECK_AGE).await;
    script.post(b, &path, request).await?;
    assert!(script.receive(a, QUEUE).await?.is_empty(), "the message is early");
    Ok(())
}

/// C misses a send, and returns as B goes down. A move needs its vote before it has caught up.
async fn move_past_lagging_replica(script: Rc<Script>) -> TestResult {
    let [a, b, c] = create(&script, json!({})).await?;
    script.put(a, TARGET, json!({})).await?;
    for _ in 0..ROUNDS {
        keep_only_down(&script, c).await;
        send_one(&script, a, json!({ "body": "m" })).await?;
        script.heal().await;
        script.inject(vec![Fault::Kill { node: b, down_ms: UNTIL_HEALED_MS }]).await;
        let path = format!("{QUEUE}/moves");
        let move_all = async || script.post(a, &path, json!({ "to": "target" })).await;
        let report = eventually(30 * WARM_UP, move_all).await?;
        if report["moved_count"] != 1 {
            return Err(format!("the move skipped a ready message: {report}"));
        }
    }
    Ok(())
}

/// The dispatcher misses a message, and the other replicas then lose their change logs.
async fn list_after_peers_restart(script: Rc<Script>) -> TestResult {
    let [a, b, c] = create(&script, json!({})).await?;
    let path = format!("{QUEUE}/messages");
    for round in 1..=ROUNDS {
        script.get(a, &path).await?;
        cut_off(&script, a).await;
        sleep(10 * WARM_UP).await;
        send_one(&script, b, json!({ "body": "m" })).await?;
        script.inject([b, c].map(|node| Fault::Kill { node, down_ms: 500 }).to_vec()).await;
        sleep(5 * WARM_UP).await;
        script.heal().await;
        let page = eventually(30 * WARM_UP, async || script.get(a, &path).await).await?;
        if page["items"].as_array().unwrap().len() < round {
            return Err(format!("a message is missing: {page}"));
        }
        sleep(10 * WARM_UP).await;
    }
    Ok(())
}

/// The dispatcher misses a dead-lettering, and reads it from the change logs during the lease.
async fn poison_behind_cut_link(script: Rc<Script>) -> TestResult {
    let [a, b, _] = create(&script, json!({})).await?;
    let listing = format!("{QUEUE}/messages");
    for lease_seconds in [2, 4, 8] {
        send_one(&script, a, json!({ "body": "m" })).await?;
        let leased = lease(&script, a, json!({ "lease_seconds": lease_seconds })).await?;
        cut_link(&script, a, b).await;
        poison(&script, b, QUEUE, &leased[0]).await?;
        script.heal().await;
        // Each listing makes the dispatcher sync.
        for _ in 0..=lease_seconds {
            sleep(WARM_UP).await;
            script.get(a, &listing).await?;
        }

        // The simulated network never retransmits, so the cut may have stalled a connection.
        let stats = &script.get(a, QUEUE).await?["stats"];
        let is_unreachable = |replica: &Value| replica["state"] == "unreachable";
        let is_stalled = stats["replicas"].as_array().unwrap().iter().any(is_unreachable);
        if stats["approximate"] == true && !is_stalled {
            return Err(format!("the replicas disagree: {stats}"));
        }
        sleep(5 * WARM_UP).await;
    }
    Ok(())
}

/// The dispatcher misses a new subscription. A keyed publish makes it read the subscription set.
async fn subscribe_behind_cut_link(script: Rc<Script>) -> TestResult {
    for round in 0..ROUNDS {
        // On a busy topic, the creation would take long enough for the record to arrive.
        let topic = &format!("/topics/t{round}");
        let first = format!("{topic}/subscriptions/first");
        script.put(0, topic, json!({})).await?;
        script.put(0, &first, json!({})).await?;
        let [a, b, c] = script.replicas(&first).await?.try_into().unwrap();
        let path = format!("{topic}/subscriptions/second");
        cut_link(&script, a, b).await;
        // Until B notices the cut, the creation waits for A.
        sleep(3 * WARM_UP).await;
        script.put(b, &path, json!({ "filter": { "routing_key": "k" } })).await?;
        let message = json!({ "body": "m", "routing_key": "k", "dedup_id": round.to_string() });
        script.post(a, &format!("{topic}/messages"), json!({ "messages": [message] })).await?;
        script.heal().await;
        // The next round may cut another link, so the connections of this one must have recovered.
        sleep(15 * WARM_UP).await;
        if script.receive(c, &path).await?.is_empty() {
            return Err(format!("the publish skipped {path}"));
        }
    }
    Ok(())
}

/// A single node redrives a message in memory, and then fails to sync the change.
async fn redrive_on_failing_disk(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({})).await?;
    for tear_seed in 0..20 {
        send_one(&script, 0, json!({ "body": "m" })).await?;
        poison(&script, 0, QUEUE, &lease(&script, 0, json!({})).await?[0]).await?;
        script.inject(vec![Fault::FailSync { node: 0, tear_seed, down_ms: 100 }]).await;
        let report = script.post(0, &format!("{QUEUE}/redrives"), json!({})).await;
        if report.is_ok_and(|it| it["remaining_count"] == 0) {
            return Err("the redrive is not durable, but nothing remains".to_owned());
        }
        sleep(3 * WARM_UP).await;
    }
    Ok(())
}

/// A keyed send reaches only A, where it becomes corrupt and is discarded before its retry.
async fn retry_corrupt_send(script: Rc<Script>) -> TestResult {
    let [a, b, c] = create(&script, json!({})).await?;
    let messages = json!([{ "body": "x".repeat(4_096), "dedup_id": "k" }]);
    cut_link(&script, a, b).await;
    cut_link(&script, a, c).await;
    assert!(send(&script, a, messages.clone()).await.is_err());
    sleep(10 * WARM_UP).await;
    script.apply(move |cluster, _| cluster.corrupt_first_message(a)).await;
    script.heal().await;
    sleep(40 * WARM_UP).await;
    let response = send(&script, b, messages).await?;
    match script.receive(b, QUEUE).await?.len() {
        1 => Ok(()),
        _ => Err(format!("the retry was confirmed but not delivered: {response}")),
    }
}

/// B is far from the other replicas, so a reschedule fits between any two steps of its move.
async fn reschedule_during_move(script: Rc<Script>) -> TestResult {
    let [a, b, c] = create(&script, json!({})).await?;
    script.put(a, TARGET, json!({})).await?;
    let latency = Duration::from_millis(50);
    for (from, to) in [a, c].map(|peer| (format!("n{b}"), format!("n{peer}"))) {
        script.apply(move |_, sim| sim.set_link_latency(from.as_str(), to.as_str(), latency)).await;
    }
    let moves = format!("{QUEUE}/moves");
    for step in 0..16 {
        let path = send_one(&script, a, json!({ "body": "m", "delay_seconds": 600 })).await?;
        sleep(WARM_UP).await;
        let reschedule = async {
            sleep(latency * step / 2).await;
            script.call(a, Method::PATCH, &path, None, Some(json!({ "delay_seconds": 0 }))).await
        };
        let move_all = || script.post(b, &moves, json!({ "to": "target" }));
        let (rescheduled, _) = tokio::join!(reschedule, move_all());
        // The first move skips the message if the reschedule has leased it.
        move_all().await?;
        if script.receive(a, TARGET).await?.is_empty() && rescheduled.is_ok() {
            return Err(format!("the move undid a reschedule at step {step}"));
        }
    }
    Ok(())
}

/// B misses the leases and deletions that A coordinates, but can reach C.
async fn read_behind_cut_link(script: Rc<Script>) -> TestResult {
    let [a, b, c] = create(&script, json!({})).await?;
    cut_link(&script, a, b).await;
    for _ in 0..ROUNDS {
        let path = send_one(&script, c, json!({ "body": "m" })).await?;
        assert_eq!(lease(&script, a, json!({})).await?.len(), 1);
        let page = script.get(b, &format!("{QUEUE}/messages")).await?;
        if page["items"][0]["state"] != "leased" {
            return Err(format!("the message is not leased: {page}"));
        }
        script.call(a, Method::DELETE, &path, None, None).await?;
        match script.get(b, &path).await {
            Ok(message) => return Err(format!("found after its deletion: {message}")),
            Err(error) => assert!(error.contains("message-not-found"), "{error}"),
        }
    }
    Ok(())
}

/// B misses a release. Repair later copies the dead-lettering to it, but not the reason.
async fn search_behind_cut_link(script: Rc<Script>) -> TestResult {
    let [a, b, c] = create(&script, json!({})).await?;
    cut_link(&script, a, b).await;
    send_one(&script, c, json!({ "body": "m" })).await?;
    let leased = lease(&script, a, json!({})).await?;
    let path = format!("{QUEUE}/leases/{}/releases", leased[0]["receipt"].as_str().unwrap());
    script.post(a, &path, json!({ "outcome": "poison", "reason": "no such table" })).await?;
    for _ in 0..ROUNDS {
        let page = script.post(b, &format!("{QUEUE}/searches"), json!({ "text": "table" })).await?;
        if page["items"][0]["message"]["state"] != "dead" {
            return Err(format!("the search did not find the dead letter: {page}"));
        }
        sleep(WARM_UP).await;
    }
    Ok(())
}

/// The dispatcher misses a release, learns of the dead letter through repair, and moves it.
async fn dead_letter_after_restart(script: Rc<Script>) -> TestResult {
    script.put(0, TARGET, json!({})).await?;
    let [a, b, c] = create(&script, json!({})).await?;
    script.inject(vec![Fault::Kill { node: a, down_ms: 20_000 }]).await;
    sleep(5 * WARM_UP).await;
    send_one(&script, b, json!({ "body": "m" })).await?;
    let leased = lease(&script, b, json!({})).await?;
    let path = format!("{QUEUE}/leases/{}/releases", leased[0]["receipt"].as_str().unwrap());
    script.post(b, &path, json!({ "outcome": "poison", "reason": "no such table" })).await?;
    sleep(30 * WARM_UP).await;
    script.get(a, &format!("{QUEUE}/messages")).await?;
    // With an earlier route, another replica would have moved the message.
    let route = json!({ "dead_letter_queue": "target" });
    script.call(a, Method::PATCH, QUEUE, None, Some(route)).await?;
    sleep(15 * WARM_UP).await;
    let page = script.get(c, &format!("{TARGET}/messages")).await?;
    if page["items"][0]["last_error"]["reason"] != "no such table" {
        return Err(format!("the dead letter lost its reason: {page}"));
    }
    Ok(())
}

/// A stores only a retry, and coordinates the next use of the key before it can repair its window.
async fn reuse_key_between_windows(script: Rc<Script>) -> TestResult {
    let window = Duration::from_secs(3);
    let [a, b, c] = create(&script, json!({ "dedup_window_seconds": window.as_secs() })).await?;
    let started_at = wait_for_period(window).await;
    let send_at = async |elapsed, node| {
        sleep_until(started_at + elapsed).await;
        send(&script, node, json!([{ "body": "m", "dedup_id": "k" }])).await
    };
    script.inject([b, c].map(|to| Fault::Hold { from: a, to, ms: UNTIL_HEALED_MS }).to_vec()).await;
    // A send with such a short window does not fail over, so B must already know that A is stalled.
    lease(&script, b, json!({})).await?;
    send_at(Duration::ZERO, b).await?;
    let reused_after = window + WARM_UP;
    let heal = async {
        sleep_until(started_at + reused_after + WARM_UP / 20).await;
        script.heal().await;
    };
    match tokio::join!(send_at(window / 2, a), send_at(reused_after, a), heal) {
        (_, Ok(reuse), ()) if reuse["results"][0]["status"] == "duplicate" => {
            Err(format!("the key is still taken: {reuse}"))
        }
        _ => Ok(()),
    }
}

/// Only A stores the first attempt. B and C store the retry, and must deliver it on time without A.
async fn retry_on_other_replicas(script: Rc<Script>) -> TestResult {
    let [a, b, _] = create(&script, json!({ "dedup_window_seconds": 30 })).await?;
    let started_at = wait_for_period(30 * WARM_UP).await;
    let message = json!({ "body": "m", "dedup_id": "k", "delay_seconds": 45 });
    cut_off(&script, a).await;
    assert!(send_one(&script, a, message.clone()).await.is_err());
    sleep_until(started_at + 12 * WARM_UP).await;
    send_one(&script, b, message).await?;
    script.heal().await;
    sleep(15 * WARM_UP).await;
    // The corrected deadline must survive a restart.
    keep_only_down(&script, b).await;
    keep_only_down(&script, a).await;
    sleep_until(started_at + 43 * WARM_UP).await;
    assert!(lease(&script, b, json!({})).await?.is_empty(), "the message is early");
    match lease(&script, b, json!({ "wait_seconds": 4 })).await?.len() {
        1 => Ok(()),
        _ => Err("the message is still delayed".to_owned()),
    }
}
