//! Checks a link and a dead-letter route whose target queues have a tiny `max_bytes`. The publisher
//! sends batches of one group that mix sizes, and messages with and without a key. No message may be
//! lost or copied twice, and each group stays in order through the link.

use super::{Delivery, Session};
use crate::sometimes;
use common::reply::Reply;
use hyper::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const TOPIC: &str = "topics/flood";
const LINK: &str = "topics/flood/subscriptions/link";
const QUEUE: &str = "queues/narrow";
const DEAD_LETTER_QUEUE: &str = "queues/spill";
const GROUP_COUNT: u64 = 2;
const BATCH_MESSAGES_MAX: u64 = 6;
const PADDING_BYTES_MAX: u64 = 300;
const LEASE_SECONDS: u64 = 3;

/// What the consumer has received.
#[derive(Default)]
struct ConsumerLog {
    deliveries: Vec<Delivery>,
    /// The bodies that it has tried to acknowledge.
    consumed: BTreeSet<String>,
}

pub(super) async fn run([mut publisher, mut consumer]: [Session; 2]) {
    create(&mut publisher).await;
    let (published, mut log) = tokio::join!(publish(&mut publisher), consume(&mut consumer));

    for delivery in consumer.drain(&[LINK], &[QUEUE, DEAD_LETTER_QUEUE]).await {
        log.consumed.insert(delivery.body.clone());
        log.deliveries.push(delivery);
    }

    for body in published.iter().flatten().filter(|body| !log.consumed.contains(*body)) {
        consumer.record_violation(format!("lost_at_full_target: {}", label(body)));
    }
    // With wrong clocks, a node's retry of a publish may be stored again, or sort before it.
    if consumer.has_accurate_clocks() {
        check_copies(&consumer, &log.deliveries);
        published.iter().for_each(|group| check_order(&consumer, group, &log.deliveries));
    }
}

async fn create(session: &mut Session) {
    let mut settings = json!({
        "ordering": "group", "max_failures": 0, "backoff_max_seconds": 0, "max_bytes": 500,
    });
    session.0.put(DEAD_LETTER_QUEUE, &settings).await;

    settings["max_bytes"] = json!(2_000);
    settings["dead_letter_queue"] = json!("spill");
    session.0.put(QUEUE, &settings).await;

    session.0.put(TOPIC, &json!({})).await;
    session.0.put(LINK, &json!({ "deliver_to": "narrow" })).await;
}

/// Returns the confirmed bodies of each group, in order.
async fn publish(session: &mut Session) -> Vec<Vec<String>> {
    let mut published = vec![Vec::new(); GROUP_COUNT as usize];
    for batch in 0.. {
        if !session.is_running() {
            break;
        }

        let group = session.random_below(GROUP_COUNT);
        let count = 1 + session.random_below(BATCH_MESSAGES_MAX);
        let messages: Vec<Value> =
            (0..count).map(|index| message(session, group, &format!("f{batch}.{index}"))).collect();
        let request = json!({ "messages": messages });
        let reply = session.call(Method::POST, &format!("{TOPIC}/messages"), Some(request)).await;

        if let Reply::Response(200..300, response) = reply {
            let results = response["results"].as_array().unwrap().iter().zip(&messages);
            let confirmed = results.filter(|(result, _)| result["id"].is_string());
            published[group as usize].extend(confirmed.map(|(_, it)| super::text(&it["body"])));
        }
        session.0.pause(2_000).await;
    }
    published
}

fn message(session: &mut Session, group: u64, label: &str) -> Value {
    let padding = " ".repeat(session.random_below(PADDING_BYTES_MAX) as usize);
    let mut message =
        json!({ "body": format!("{label}{padding}"), "group_id": format!("g{group}") });
    if session.random_below(2) == 0 {
        message["dedup_id"] = json!(label);
    }
    message
}

fn label(body: &str) -> &str {
    body.trim_end()
}

async fn consume(session: &mut Session) -> ConsumerLog {
    let mut log = ConsumerLog::default();
    while session.is_running() {
        // An occasional stall lets the queues fill up.
        if session.random_below(12) == 0 {
            session.0.pause(5_000).await;
            record_full_targets(session).await;
        }

        let source = if session.random_below(8) == 0 { DEAD_LETTER_QUEUE } else { QUEUE };
        let request = json!({
            "max_messages": 4,
            "max_per_group": 1 + session.random_below(3),
            "lease_seconds": LEASE_SECONDS,
            "wait_seconds": 1,
        });
        for delivery in session.lease(source, request).await {
            if source == QUEUE && session.random_below(4) == 0 {
                session.poison(&delivery).await;
            } else {
                session.ack(&delivery).await;
                log.consumed.insert(delivery.body.clone());
            }
            log.deliveries.push(delivery);
        }
        session.0.pause(300).await;
    }

    record_full_targets(session).await;
    log
}

/// Records a coverage point for each source whose messages wait for a full queue.
async fn record_full_targets(session: &mut Session) {
    for (source, point) in
        [(LINK, sometimes::LINK_TARGET_FULL), (QUEUE, sometimes::DEAD_LETTER_QUEUE_FULL)]
    {
        if let Reply::Response(200, view) = session.call(Method::GET, source, None).await {
            let is_full = view["status_detail"].as_str().is_some_and(|it| it.contains("max_bytes"));
            session.0.shared.hit(point, u64::from(is_full));
        }
    }
}

/// Checks that each queue got at most one copy of each message.
fn check_copies(session: &Session, deliveries: &[Delivery]) {
    let mut ids: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for delivery in deliveries {
        ids.entry((delivery.source, label(&delivery.body))).or_default().insert(&delivery.id);
    }

    for (message, ids) in ids.iter().filter(|(_, ids)| ids.len() > 1) {
        session.record_violation(format!("copied_twice_at_full_target: {message:?}: {ids:?}"));
    }
}

/// Checks that the linked queue first delivered the messages of a group in the order of `group`.
fn check_order(session: &Session, group: &[String], deliveries: &[Delivery]) {
    let mut seen = BTreeSet::new();
    let delivered: Vec<&str> = deliveries
        .iter()
        .filter(|it| it.source == QUEUE && group.contains(&it.body) && seen.insert(&it.body))
        .map(|it| label(&it.body))
        .collect();

    let expected: Vec<&str> = group.iter().map(|body| label(body)).collect();
    if delivered != expected {
        session.record_violation(format!(
            "out_of_order_at_full_target: published {expected:?}, delivered {delivered:?}"
        ));
    }
}
