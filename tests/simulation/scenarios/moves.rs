//! Moves and redrives beside a running worker. No message is lost, and a 204 is final unless a move was
//! interrupted.

use super::{Delivery, IN_FLIGHT_MS, Session, acknowledged, now_ms};
use crate::common::reply::Reply;
use crate::sometimes;
use hyper::Method;
use serde_json::json;
use std::collections::BTreeMap;
use std::ops::Range;

/// Its dead letters go to [`RIGHT`], and a redrive there brings them back.
const FRAIL: &str = "queues/frail";
const LEFT: &str = "queues/left";
const RIGHT: &str = "queues/right";
const QUEUES: [&str; 3] = [FRAIL, LEFT, RIGHT];

/// What the worker did.
#[derive(Default)]
struct Work {
    deliveries: Vec<Delivery>,
    /// By body: when its first 204 came, in ms. `None`: the outcome of an acknowledgement is unknown.
    acked_ms: BTreeMap<String, Option<u64>>,
}

pub(super) async fn run([mut sender, mut worker, mut mover]: [Session; 3]) {
    for queue in [LEFT, RIGHT] {
        sender.0.put(queue, &json!({ "max_failures": 0, "backoff_max_seconds": 0 })).await;
    }
    sender.0.put(FRAIL, &json!({ "max_failures": 1, "dead_letter": "right" })).await;
    let (sent, mut work, interrupted) =
        tokio::join!(send(&mut sender), work(&mut worker), move_around(&mut mover));
    for delivery in worker.drain(&[], &QUEUES).await {
        work.acked_ms.entry(delivery.body.clone()).or_default();
        work.deliveries.push(delivery);
    }
    for (body, sent_ms) in sent {
        let Some(acked_ms) = work.acked_ms.get(&body) else {
            worker.violation(format!("lost_in_move: {body}"));
            continue;
        };
        let Some(acked_ms) = *acked_ms else { continue };
        let may_be_in_both = interrupted.iter().any(|it| it.start < acked_ms && sent_ms < it.end);
        let again = work.deliveries.iter().find(|it| it.body == body && it.began_ms > acked_ms);
        if let Some(Delivery { source, began_ms, .. }) = again.filter(|_| !may_be_in_both) {
            let what = format!("{body} at {acked_ms} ms, and from {source} at {began_ms} ms");
            worker.violation(format!("back_after_move: {what}"));
        }
    }
}

/// Returns the acknowledged bodies, each with the time when its send began.
async fn send(session: &mut Session) -> Vec<(String, u64)> {
    let mut sent = Vec::new();
    for number in 0.. {
        if !session.is_running() {
            break;
        }
        let (body, began_ms) = (format!("m{number}"), now_ms());
        let mut message = json!({ "body": body });
        if session.below(2) == 0 {
            message["dedup_id"] = json!(body);
        }
        let queue = QUEUES[session.below(3) as usize];
        if acknowledged(&session.send(queue, message).await).is_some() {
            sent.push((body, began_ms));
        }
        session.0.pause(300).await;
    }
    sent
}

async fn work(session: &mut Session) -> Work {
    let (mut work, mut late) = (Work::default(), Vec::<Delivery>::new());
    while session.is_running() {
        let queue = QUEUES[session.below(3) as usize];
        // Acknowledged long after their leases have expired.
        let mut due: Vec<_> = late.extract_if(.., |it| it.ended_ms + 4_000 < now_ms()).collect();
        for delivery in session.receive(queue, 2, 2).await {
            work.deliveries.push(delivery.clone());
            match session.below(4) {
                0 => late.push(delivery),
                1 if queue == FRAIL => session.poison(&delivery).await,
                _ => due.push(delivery),
            }
        }
        for delivery in due {
            match session.ack(&delivery).await {
                Reply::Answer(204, _) => {
                    work.acked_ms.entry(delivery.body).or_default().get_or_insert(now_ms());
                }
                Reply::Answer(400..500, _) | Reply::NotSent => {}
                _ => _ = work.acked_ms.entry(delivery.body).or_default(),
            }
        }
        session.0.pause(400).await;
    }
    work
}

/// Returns the times in which a move may have been interrupted between its copy and its acknowledgement.
async fn move_around(session: &mut Session) -> Vec<Range<u64>> {
    let mut interrupted = Vec::new();
    while session.is_running() {
        session.0.pause(1_500).await;
        let (path, request) = match session.below(3) {
            0 => (format!("{LEFT}/moves"), json!({ "to": "right", "max_messages": 1_000 })),
            1 => (format!("{RIGHT}/moves"), json!({ "to": "left", "max_messages": 1_000 })),
            _ => (format!("{RIGHT}/redrives"), json!({ "max_messages": 1_000 })),
        };
        let began_ms = now_ms();
        match session.call(Method::POST, &path, Some(request)).await {
            Reply::Answer(200, result) if result["remaining_count"] == 0 => {
                let point = if path.ends_with("moves") {
                    sometimes::MOVED_BY_HAND
                } else {
                    sometimes::SENT_BACK
                };
                session.0.shared.saw(point, result["moved_count"].as_u64().unwrap());
            }
            Reply::NotSent => {}
            Reply::Answer(..) => interrupted.push(began_ms..now_ms()),
            Reply::Lost => interrupted.push(began_ms..now_ms() + IN_FLIGHT_MS),
        }
    }
    interrupted
}
