//! Starts, lists and cancels move tasks. Only the newest task may be running, and it must end once
//! the faults are cleared. After a last task, every message must be in the destination.
//!
//! In half of the runs the tasks have no destination, and return dead letters to their source.

use super::{Session, now_ms, send_result, text};
use crate::sometimes;
use crate::workload::DRAIN_TIMEOUT;
use common::reply::Reply;
use hyper::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const FROM: &str = "queues/outbound";
const TO: &str = "queues/inbound";
const TASKS: &str = "queues/outbound/move-tasks";

pub(super) async fn run(mut session: Session) {
    let mut settings = json!({ "max_failures": 0, "backoff_max_seconds": 0 });
    session.0.put(FROM, &settings).await;
    settings["dead_letter_queue"] = json!("outbound");
    session.0.put(TO, &settings).await;
    let (entry, request, point) = match session.random_below(2) {
        0 => (FROM, json!({ "to": "inbound" }), sometimes::MOVED_BY_TASK),
        _ => (TO, json!({}), sometimes::RETURNED_BY_TASK),
    };
    let mut sent = BTreeSet::new();
    for round in 0.. {
        if !session.is_running() {
            break;
        }
        for index in 0..3 {
            let body = format!("m{round}-{index}");
            let message = json!({ "body": body, "group_id": format!("g{}", index % 2) });
            if send_result(&session.send(entry, message).await).is_some() {
                sent.insert(body);
            }
        }
        if entry == TO {
            for delivery in session.receive(TO, 3, 3).await {
                session.poison(&delivery).await;
            }
        }
        start_and_maybe_cancel(&mut session, request.clone()).await;
        session.0.pause(3_000).await;
        if let Some(task) = list(&mut session).await.unwrap_or_default().first() {
            let has_moved = task["state"] == "completed" && task["moved_count"] != 0;
            session.0.shared.hit(point, u64::from(has_moved));
        }
    }
    if let Err(violation) = move_the_rest(&mut session, &request, &mut sent).await {
        session.record_violation(format!("{violation}: {sent:?}"));
    }
}

/// Runs tasks until the bodies in `missing` have been received from the destination. That may take
/// more than one task, because dead letters reach their queue in the background.
async fn move_the_rest(
    session: &mut Session,
    request: &Value,
    missing: &mut BTreeSet<String>,
) -> Result<(), &'static str> {
    let deadline_ms = now_ms() + 2 * DRAIN_TIMEOUT.as_millis() as u64;
    while now_ms() < deadline_ms {
        session.call(Method::POST, TASKS, Some(request.clone())).await;
        while list(session).await.is_none_or(|tasks| tasks.iter().any(is_running)) {
            if now_ms() > deadline_ms {
                return Err("move_task_never_ended");
            }
            session.0.pause(1_000).await;
        }
        for delivery in session.receive(TO, 100, 5).await {
            session.ack(&delivery).await;
            missing.remove(&delivery.body);
        }
        // Messages that were lost with a majority of their replicas never arrive.
        if missing.is_empty() || !session.0.shared.lossy_streams.borrow().is_empty() {
            return Ok(());
        }
        session.0.pause(2_000).await;
    }
    Err("lost_in_move_task")
}

fn is_running(task: &Value) -> bool {
    task["state"] == "running"
}

async fn start_and_maybe_cancel(session: &mut Session, mut request: Value) {
    if session.random_below(2) == 0 {
        request["max_messages_per_second"] = json!(5);
    }
    let Reply::Response(201, task) = session.call(Method::POST, TASKS, Some(request)).await else {
        return;
    };
    if session.random_below(3) > 0 {
        return;
    }
    session.0.pause(500).await;
    let path = format!("{TASKS}/{}", text(&task["task_id"]));
    if let Reply::Response(200, task) = session.call(Method::DELETE, &path, None).await
        && is_running(&task)
    {
        session.record_violation(format!("move_task_not_canceled: {task}"));
    }
}

/// Returns the tasks, newest first, or `None` if the request fails.
async fn list(session: &mut Session) -> Option<Vec<Value>> {
    let Reply::Response(200, list) = session.call(Method::GET, TASKS, None).await else {
        return None;
    };
    let tasks = list["items"].as_array().unwrap();
    if tasks.iter().skip(1).any(is_running) {
        session.record_violation(format!("older_move_task_running: {list}"));
    }
    Some(tasks.clone())
}
