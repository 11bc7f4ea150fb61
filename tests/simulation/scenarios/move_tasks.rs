//! Starts, lists and cancels move tasks. No message may be lost, only the newest task may be
//! running, and it must end once the faults are cleared.

use super::{Session, now_ms, send_result, text};
use crate::common::reply::Reply;
use crate::sometimes;
use crate::workload::DRAIN_TIMEOUT;
use hyper::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const FROM: &str = "queues/outbound";
const TO: &str = "queues/inbound";
const TASKS: &str = "queues/outbound/move-tasks";

pub(super) async fn run(mut session: Session) {
    for queue in [FROM, TO] {
        session.0.put(queue, &json!({ "max_failures": 0, "backoff_max_seconds": 0 })).await;
    }
    let mut sent = BTreeSet::new();
    for round in 0.. {
        if !session.is_running() {
            break;
        }
        for index in 0..3 {
            let body = format!("m{round}-{index}");
            let message = json!({ "body": body, "group_id": format!("g{}", index % 2) });
            if send_result(&session.send(FROM, message).await).is_some() {
                sent.insert(body);
            }
        }
        start_and_maybe_cancel(&mut session).await;
        session.0.pause(3_000).await;
        if let Some(task) = list(&mut session).await.unwrap_or_default().first() {
            let has_moved = task["state"] == "completed" && task["moved_count"] != 0;
            session.0.shared.hit(sometimes::MOVED_BY_TASK, u64::from(has_moved));
        }
    }
    for delivery in session.drain(&[], &[FROM, TO]).await {
        sent.remove(&delivery.body);
    }
    if !sent.is_empty() {
        session.record_violation(format!("lost_in_move_task: {sent:?}"));
    }
    let deadline_ms = now_ms() + DRAIN_TIMEOUT.as_millis() as u64;
    while list(&mut session).await.is_none_or(|tasks| tasks.iter().any(is_running)) {
        if now_ms() > deadline_ms {
            session.record_violation("move_task_never_ended".to_owned());
            break;
        }
        session.0.pause(1_000).await;
    }
}

fn is_running(task: &Value) -> bool {
    task["state"] == "running"
}

async fn start_and_maybe_cancel(session: &mut Session) {
    let mut request = json!({ "to": "inbound" });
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
