//! Checks moves and redrives that run concurrently with a consumer. No message may be lost, and a
//! successful acknowledgment is final unless a move was interrupted.

use super::{Delivery, IN_FLIGHT_MAX_MS, Session, now_ms, send_result, text};
use crate::sometimes;
use common::reply::Reply;
use hyper::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// This queue's dead letters go to [`RIGHT`], from which a redrive returns them.
const SOURCE: &str = "queues/frail";
const LEFT: &str = "queues/left";
const RIGHT: &str = "queues/right";
const QUEUES: [&str; 3] = [SOURCE, LEFT, RIGHT];

/// The consumer's deliveries and acknowledgments.
#[derive(Default)]
struct ConsumerLog {
    deliveries: Vec<Delivery>,
    /// The time of the first successful acknowledgment of each body. `None` means that the outcome
    /// is unknown.
    acked_ms: BTreeMap<String, Option<u64>>,
}

/// The outcomes of the move requests.
#[derive(Default)]
struct MoveLog {
    /// The periods in which a move may have been interrupted between copying and acknowledging a
    /// message.
    interrupted: Vec<Range<u64>>,
    /// The time at which each move by id was confirmed, keyed by message id.
    moved_ms: BTreeMap<String, u64>,
}

pub(super) async fn run([mut sender, mut consumer, mut mover]: [Session; 3]) {
    for queue in [LEFT, RIGHT] {
        sender.0.put(queue, &json!({ "max_failures": 0, "backoff_max_seconds": 0 })).await;
    }
    sender.0.put(SOURCE, &json!({ "max_failures": 1, "dead_letter_queue": "right" })).await;
    let (sent, mut log, MoveLog { interrupted, moved_ms }) =
        tokio::join!(send(&mut sender), consume(&mut consumer), move_messages(&mut mover));
    for delivery in consumer.drain(&[], &QUEUES).await {
        log.acked_ms.entry(delivery.body.clone()).or_default();
        log.deliveries.push(delivery);
    }
    for delivery in &log.deliveries {
        if let Some(ms) = moved_ms.get(&delivery.id).filter(|ms| **ms < delivery.started_ms) {
            consumer.record_violation(format!(
                "delivered_after_move: moved by id at {ms} ms: {delivery:?}"
            ));
        }
    }
    for (body, sent_ms) in sent {
        let Some(acked_ms) = log.acked_ms.get(&body) else {
            consumer.record_violation(format!("lost_in_move: {body}"));
            continue;
        };
        let Some(acked_ms) = *acked_ms else { continue };
        let may_be_in_both = interrupted.iter().any(|it| it.start < acked_ms && sent_ms < it.end);
        let mut copies = log.deliveries.iter().filter(|it| it.body == body);
        // With wrong clocks, a send that a node retries may be stored as two messages.
        let uuids: BTreeSet<_> = copies.clone().map(|it| &it.uuid).collect();
        if uuids.len() > 1 && !consumer.has_accurate_clocks() {
            continue;
        }
        let redelivery = copies.find(|it| it.started_ms > acked_ms);
        if let Some(Delivery { source, started_ms, .. }) = redelivery.filter(|_| !may_be_in_both) {
            let details = format!(
                "{body} was acknowledged at {acked_ms} ms, but delivered from {source} at {started_ms} ms"
            );
            consumer.record_violation(format!("delivered_after_move: {details}"));
        }
    }
}

/// Returns the acknowledged bodies, each with the time at which its send started.
async fn send(session: &mut Session) -> Vec<(String, u64)> {
    let mut sent = Vec::new();
    for number in 0.. {
        if !session.is_running() {
            break;
        }
        let body = format!("m{number}");
        let started_ms = now_ms();
        let mut message = json!({ "body": body });
        if session.random_below(2) == 0 {
            message["dedup_id"] = json!(body);
        }
        let queue = QUEUES[session.random_below(3) as usize];
        if send_result(&session.send(queue, message).await).is_some() {
            sent.push((body, started_ms));
        }
        session.0.pause(300).await;
    }
    sent
}

async fn consume(session: &mut Session) -> ConsumerLog {
    let mut log = ConsumerLog::default();
    let mut late = Vec::<Delivery>::new();
    while session.is_running() {
        let queue = QUEUES[session.random_below(3) as usize];
        // These deliveries are acknowledged long after their leases have expired.
        let mut due: Vec<_> = late.extract_if(.., |it| it.returned_ms + 4_000 < now_ms()).collect();
        for delivery in session.receive(queue, 2, 2).await {
            log.deliveries.push(delivery.clone());
            match session.random_below(4) {
                0 => late.push(delivery),
                1 if queue == SOURCE => session.poison(&delivery).await,
                _ => due.push(delivery),
            }
        }
        for delivery in due {
            match session.ack(&delivery).await {
                Reply::Response(204, _) => {
                    log.acked_ms.entry(delivery.body).or_default().get_or_insert(now_ms());
                }
                Reply::Response(400..500, _) | Reply::NotSent => {}
                _ => _ = log.acked_ms.entry(delivery.body).or_default(),
            }
        }
        session.0.pause(400).await;
    }
    log
}

async fn move_messages(session: &mut Session) -> MoveLog {
    let mut moves = MoveLog::default();
    while session.is_running() {
        session.0.pause(1_500).await;
        let (source, action, mut request) = match session.random_below(3) {
            0 => (LEFT, "moves", json!({ "to": "right", "max_messages": 1_000 })),
            1 => (RIGHT, "moves", json!({ "to": "left", "max_messages": 1_000 })),
            _ => (RIGHT, "redrives", json!({ "max_messages": 1_000 })),
        };
        let ids = choose_ids(session, source, action == "redrives").await;
        if !ids.is_empty() {
            request["message_ids"] = json!(ids);
        }
        let started_ms = now_ms();
        match session.call(Method::POST, &format!("{source}/{action}"), Some(request)).await {
            Reply::Response(200, result) if result["remaining_count"] == 0 => {
                let point = match (action, ids.is_empty()) {
                    ("moves", true) => sometimes::MOVED_MANUALLY,
                    ("moves", false) => sometimes::MOVED_BY_ID,
                    (_, true) => sometimes::REDRIVEN_TO_SOURCE,
                    (_, false) => sometimes::REDRIVEN_TO_SOURCE_BY_ID,
                };
                let [moved, skipped] =
                    ["moved_count", "skipped_count"].map(|field| result[field].as_u64().unwrap());
                session.0.shared.hit(point, moved);
                if !ids.is_empty() && moved + skipped != ids.len() as u64 {
                    session.record_violation(format!("miscounted: {action} of {ids:?}: {result}"));
                } else if skipped == 0 {
                    moves.moved_ms.extend(ids.into_iter().map(|id| (id, now_ms())));
                }
            }
            Reply::NotSent => {}
            Reply::Response(..) => moves.interrupted.push(started_ms..now_ms()),
            Reply::Lost => moves.interrupted.push(started_ms..now_ms() + IN_FLIGHT_MAX_MS),
        }
    }
    moves
}

/// Chooses the ids for a move or redrive. Half of the calls return none, so that the request takes
/// the oldest messages.
async fn choose_ids(session: &mut Session, source: &str, is_redrive: bool) -> Vec<String> {
    if session.random_below(2) == 0 {
        return Vec::new();
    }
    let items = session.list(source).await.unwrap_or_default();
    let is_eligible = |item: &&Value| !is_redrive || item["dead_letter"].is_object();
    // Pick the newest messages, so that a request that ignored the ids would move different ones.
    items.iter().rev().filter(is_eligible).take(2).map(|item| text(&item["id"])).collect()
}
