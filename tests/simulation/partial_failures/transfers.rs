//! Tests links and moves on a degraded network. Each scenario also runs without its rule, and must
//! then fail.

use super::{MONITOR_INTERVAL, WARM_UP, set_latency};
use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, slow_tests};
use crate::faults::Fault;
use serde_json::json;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::rules::{Rule, without};
use tokio::time::sleep;

slow_tests! {
    h75_link_keeps_delivering_when_publisher_cannot_reach_dispatcher:
        check(5, publish_behind_cut, Rule::CoordinatorsRunLinks, "did not reach the linked queue");
    h78_slow_move_leaves_no_message_in_both_queues:
        check(3, move_large_groups, Rule::MovesStopBetweenMessages, "in both queues");
}

fn check<F: Future<Output = TestResult> + 'static>(
    nodes: usize,
    scenario: fn(Rc<Script>) -> F,
    rule: Rule,
    symptom: &str,
) -> TestResult {
    let run = || directed::run(nodes, MONITOR_INTERVAL, scenario);
    run()?;
    match without(rule, run) {
        Err(error) if error.contains(symptom) => Ok(()),
        other => Err(format!("expected {symptom:?} without {}, got {other:?}", rule.id())),
    }
}

/// Publishes through a node that has no replica of the topic and cannot reach its dispatcher. Each
/// message must arrive in the linked queue within one long poll.
async fn publish_behind_cut(script: Rc<Script>) -> TestResult {
    script.put(0, "/queues/inbox", json!({})).await?;
    script.put(0, "/topics/feed", json!({})).await?;
    script.put(0, "/topics/feed/subscriptions/link", json!({ "deliver_to": "inbox" })).await?;
    let link = script.get(0, "/topics/feed/subscriptions/link").await?;
    let replicas = link["stats"]["replicas"].as_array().ok_or(format!("no replicas in {link}"))?;
    let rank = |node: &usize| replicas.iter().position(|it| it["node"] == script.node_id(*node));
    let dispatcher = (0..script.nodes).find(|node| rank(node) == Some(0)).unwrap();
    let publisher = (0..script.nodes).find(|node| rank(node).is_none()).unwrap();
    let receiver = (0..script.nodes).find(|node| ![dispatcher, publisher].contains(node)).unwrap();
    let ms = UNTIL_HEALED_MS;
    let cut = Fault::Partition { from: publisher, to: dispatcher, is_one_way: false, ms };
    script.inject(vec![cut]).await;
    for number in 0..20 {
        sleep(WARM_UP).await;
        let request = json!({ "messages": [{ "body": number.to_string() }] });
        script.post(publisher, "/topics/feed/messages", request).await?;
        if script.receive(receiver, "/queues/inbox").await? != [number.to_string()] {
            return Err(format!("message {number} did not reach the linked queue in time"));
        }
    }
    Ok(())
}

/// Starts moves that cannot finish in one request, then drains the queues. The latency varies, so
/// that the deadline falls on different steps of a move.
async fn move_large_groups(script: Rc<Script>) -> TestResult {
    let bodies: Vec<String> = (0..60).map(|number| number.to_string()).collect();
    let messages: Vec<_> = bodies.iter().map(|it| json!({ "body": it, "group_id": "g" })).collect();
    let mut reports = Vec::new();
    for ms in [70, 85, 100, 115] {
        let (from, to) = (format!("/queues/from-{ms}"), format!("to-{ms}"));
        script.put(0, &from, json!({})).await?;
        script.put(0, &format!("/queues/{to}"), json!({})).await?;
        script.post(0, &format!("{from}/messages"), json!({ "messages": messages })).await?;
        set_latency(&script, Duration::from_millis(ms)).await;
        sleep(2 * WARM_UP).await;
        reports.push((ms, script.post(0, &format!("{from}/moves"), json!({ "to": to })).await));
    }
    set_latency(&script, Duration::from_millis(1)).await;
    sleep(2 * WARM_UP).await;
    let mut results = Vec::new();
    for (ms, report) in reports {
        let moved = script.receive(0, &format!("/queues/to-{ms}")).await?;
        let left = script.receive(0, &format!("/queues/from-{ms}")).await?;
        if let Some(body) = moved.iter().find(|body| left.contains(body)) {
            return Err(format!("message {body} is in both queues after {report:?}"));
        }
        results.push((report, moved, left.len()));
    }
    for (report, moved, left_count) in results {
        let report = report?;
        assert_eq!(report["moved_count"], moved.len(), "{report}");
        assert!(report["remaining_count"] != 0 && report["skipped_count"] == 0, "{report}");
        assert_eq!(moved, bodies[..moved.len()]);
        assert_eq!(moved.len() + left_count, bodies.len());
    }
    Ok(())
}
