//! Checks that a message group stays in order from publisher to consumer, both on a subscription
//! and through a link that is occasionally paused. The consumer receives single messages and
//! batches, under ordinary leases and leases of 0 seconds. It acknowledges some of them
//! with its next receive, and leaves some unacknowledged.

use super::{Delivery, Session, TOLERANCE_MS, send_result};
use crate::sometimes;
use common::check::Outcome;
use hyper::Method;
use serde_json::json;

const TOPIC: &str = "topics/feed";
const LINK: &str = "topics/feed/subscriptions/link";
const SUBSCRIPTION: &str = "topics/feed/subscriptions/direct";
const QUEUE: &str = "queues/ordered";
const GROUP_COUNT: u64 = 3;
const LEASE_SECONDS: u64 = 4;

pub(super) async fn run([mut publisher, mut consumer]: [Session; 2]) {
    let ordered = json!({ "ordering": "group", "max_failures": 0, "backoff_max_seconds": 0 });
    publisher.0.put(QUEUE, &ordered).await;
    publisher.0.put(TOPIC, &json!({})).await;
    publisher.0.put(LINK, &json!({ "deliver_to": "ordered" })).await;
    publisher.0.put(SUBSCRIPTION, &ordered).await;
    let (published, (mut deliveries, held)) =
        tokio::join!(publish(&mut publisher), consume(&mut consumer));
    for group in &published {
        check_batches(&consumer, group, &deliveries, &held);
    }
    deliveries.extend(consumer.drain(&[LINK], &[QUEUE, SUBSCRIPTION]).await);
    for source in [QUEUE, SUBSCRIPTION] {
        for group in &published {
            let first_position =
                |body| deliveries.iter().position(|it| (it.source, &it.body) == (source, body));
            let positions: Vec<_> = group.iter().map(first_position).collect();
            consumer.0.shared.hit(sometimes::GROUP_ORDER_CHECKED, positions.len() as u64);
            if positions.contains(&None)
                || (!positions.is_sorted() && consumer.has_accurate_clocks())
            {
                consumer.record_violation(format!(
                    "out_of_order: {source}: {group:?} at {positions:?}"
                ));
            }
        }
    }
}

/// Returns the acknowledged bodies of each group, in order.
async fn publish(session: &mut Session) -> Vec<Vec<String>> {
    let mut published = vec![Vec::new(); GROUP_COUNT as usize];
    for number in 0.. {
        if !session.is_running() {
            break;
        }
        if session.random_below(8) == 0 {
            let change = json!({ "paused": session.random_below(2) == 0 });
            session.call(Method::PATCH, LINK, Some(change)).await;
        }
        let group = session.random_below(GROUP_COUNT);
        let body = format!("o{number}");
        // A priority must not reorder a group.
        let message =
            json!({ "body": body, "group_id": format!("g{group}"), "priority": number % 3 });
        if send_result(&session.send(TOPIC, message).await).is_some() {
            published[group as usize].push(body);
        }
        session.0.pause(800).await;
    }
    // A pause request with an unknown outcome may still be in flight, so wait before resuming the
    // link.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let resume = json!({ "paused": false });
    while session.call(Method::PATCH, LINK, Some(resume.clone())).await.settle_outcome()
        != Outcome::Done
    {
        session.0.pause(500).await;
    }
    published
}

/// Returns all deliveries, and those among them that the consumer held until their leases expired.
async fn consume(session: &mut Session) -> (Vec<Delivery>, Vec<Delivery>) {
    let mut deliveries = Vec::new();
    let mut held = Vec::new();
    // An earlier ack with an unknown outcome may settle a message while it is leased again.
    let mut acked = Vec::new();
    let mut source = QUEUE;
    let mut carried = Vec::new();
    while session.is_running() {
        if carried.is_empty() {
            session.0.pause(500).await;
            source = [QUEUE, SUBSCRIPTION][session.random_below(2) as usize];
        }
        let lease_seconds = if session.random_below(5) == 0 { 0 } else { LEASE_SECONDS };
        let mut request = json!({
            "max_messages": 5,
            "max_per_group": 1 + session.random_below(4),
            "lease_seconds": lease_seconds,
        });
        if !carried.is_empty() {
            request["settlements"] = json!({ "ack": std::mem::take(&mut carried) });
        }
        let carries_acks = session.random_below(2) == 0;
        for delivery in session.lease(source, request).await {
            let message = (source, delivery.body.clone());
            if session.random_below(6) > 0 {
                if carries_acks {
                    carried.push(delivery.receipt.clone());
                } else {
                    session.ack(&delivery).await;
                }
                acked.push(message);
            } else if lease_seconds > 0 && !acked.contains(&message) {
                held.push(delivery.clone());
            }
            deliveries.push(delivery);
        }
    }
    (deliveries, held)
}

/// Checks that no other receive got a message of `group` while one of its messages was leased.
fn check_batches(session: &Session, group: &[String], deliveries: &[Delivery], held: &[Delivery]) {
    let deliveries: Vec<_> = deliveries.iter().filter(|it| group.contains(&it.body)).collect();
    let batched = deliveries.windows(2).filter(|pair| pair[0].started_ms == pair[1].started_ms);
    session.0.shared.hit(sometimes::GROUP_BATCH_RECEIVED, batched.count() as u64);
    for lease in held.iter().filter(|it| group.contains(&it.body)) {
        let until_ms = lease.started_ms + LEASE_SECONDS * 1_000 - TOLERANCE_MS;
        let overlap = deliveries.iter().find(|it| {
            it.source == lease.source
                && it.started_ms > lease.started_ms
                && it.returned_ms < until_ms
        });
        if let Some(overlap) = overlap.filter(|_| session.has_accurate_clocks()) {
            session.record_violation(format!("group_not_blocked: {overlap:?} during {lease:?}"));
        }
    }
}
