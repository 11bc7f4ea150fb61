//! Tests the sends that a node repeats after the growth of the cluster has replaced its replica.

use super::{MONITOR_INTERVAL, RECOVERY_TIMEOUT, WARM_UP};
use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, slow_tests};
use crate::faults::Fault;
use futures_util::future::{join_all, try_join_all};
use serde_json::json;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::CLOSE_GAPS_AFTER_MESSAGES;
use tertulia_base::rules::{Rule, without};
use tokio::time::{sleep, timeout};

const QUEUE: &str = "/queues/inbox";
/// Enough for every node to lose one of them.
const TOPICS: usize = 10;

slow_tests! {
    h155_late_publish_is_forwarded: run_on_each_node();
    h155_mutant_loses_a_late_publish:
        match without(Rule::UnseenMessagesKeepGapsOpen, run_on_each_node) {
            Err(error) if error.contains("were forwarded") => Ok(()),
            other => Err(format!("expected a lost copy, got {other:?}")),
        };
}

fn run_on_each_node() -> TestResult {
    (0..3).try_for_each(|node| {
        directed::run_with_joiners(4, 3, MONITOR_INTERVAL, |it| publish_out_of_order(it, node))
    })
}

/// A is the last to activate the final layout, so it has to repeat two publishes. The first one
/// waits for a response from C, while the second one completes and B closes the link's gaps.
async fn publish_out_of_order(script: Rc<Script>, a: usize) -> TestResult {
    let b = (a + 1) % 3;
    let c = (a + 2) % 3;
    let publish = async |node, topic: usize, key: &str, count, durability: &str| {
        let path = format!("/topics/t{topic}/messages?durability={durability}");
        let messages = vec![json!({ "body": key, "routing_key": key }); count];
        script.post(node, &path, json!({ "messages": messages })).await
    };
    script.put(a, QUEUE, json!({})).await?;
    for topic in 0..TOPICS {
        script.put(a, &format!("/topics/t{topic}"), json!({})).await?;
        let link = json!({ "deliver_to": "inbox", "filter": { "routing_key": "copy.*" } });
        script.put(a, &format!("/topics/t{topic}/subscriptions/link"), link).await?;
        publish(a, topic, "copy.first", 1, "all").await?;
    }
    script.heal().await;
    script.inject(vec![Fault::SlowCommits { node: a, commit_ms: 100, ms: UNTIL_HEALED_MS }]).await;
    let is_member = async || {
        script.get(b, "/cluster/layout").await.is_ok_and(|it| it["members"][3].is_object())
    };
    let growth = async { while !is_member().await {} };
    timeout(RECOVERY_TIMEOUT, growth).await.map_err(|_| "the cluster did not grow")?;
    script.inject(vec![Fault::Hold { from: a, to: c, ms: 1_500 }]).await;
    let late = join_all((0..TOPICS).map(|topic| publish(a, topic, "copy.late", 1, "all")));
    let overtake = async |topic| {
        sleep(Duration::from_millis(10)).await;
        publish(a, topic, "skip", 1, "quorum").await?;
        publish(b, topic, "copy.other", CLOSE_GAPS_AFTER_MESSAGES, "quorum").await
    };
    let (late, others) = tokio::join!(late, try_join_all((0..TOPICS).map(overtake)));
    others?;
    let confirmed = late.iter().flatten().count();
    script.heal().await;
    sleep(15 * WARM_UP).await;
    let mut forwarded = 0;
    while let bodies @ [_, ..] = &script.receive(b, QUEUE).await?[..] {
        forwarded += bodies.iter().filter(|it| *it == "copy.late").count();
    }
    (forwarded >= confirmed)
        .then_some(())
        .ok_or(format!("{forwarded} of {confirmed} messages were forwarded"))
}
