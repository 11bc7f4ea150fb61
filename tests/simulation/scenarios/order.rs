//! Checks that a message group stays in order from publisher to consumer, both on a subscription
//! and through a link that is occasionally paused.

use super::{Delivery, Session, send_result};
use crate::common::check::Outcome;
use crate::sometimes;
use hyper::Method;
use serde_json::json;

const TOPIC: &str = "topics/feed";
const LINK: &str = "topics/feed/subscriptions/link";
const SUBSCRIPTION: &str = "topics/feed/subscriptions/direct";
const QUEUE: &str = "queues/ordered";
const GROUP_COUNT: u64 = 3;

pub(super) async fn run([mut publisher, mut consumer]: [Session; 2]) {
    let ordered = json!({ "ordering": "group", "max_failures": 0, "backoff_max_seconds": 0 });
    publisher.0.put(QUEUE, &ordered).await;
    publisher.0.put(TOPIC, &json!({})).await;
    publisher.0.put(LINK, &json!({ "deliver_to": "ordered" })).await;
    publisher.0.put(SUBSCRIPTION, &ordered).await;
    let (published, mut deliveries) = tokio::join!(publish(&mut publisher), consume(&mut consumer));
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
        let (group, body) = (session.random_below(GROUP_COUNT), format!("o{number}"));
        let message = json!({ "body": body, "group_id": format!("g{group}") });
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

async fn consume(session: &mut Session) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    while session.is_running() {
        let source = [QUEUE, SUBSCRIPTION][session.random_below(2) as usize];
        for delivery in session.receive(source, 5, 3).await {
            session.ack(&delivery).await;
            deliveries.push(delivery);
        }
        session.0.pause(500).await;
    }
    deliveries
}
