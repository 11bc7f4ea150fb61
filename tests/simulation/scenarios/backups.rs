//! Exports a queue while messages are sent to it, and restores one export with repeated requests.
//! An export has every message that was confirmed before it began, and a restore delivers each of
//! its messages under one id, in the order of its group.

use super::{Session, send_result, text};
use common::reply::Reply;
use hyper::Method;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::BTreeSet;

const SOURCE: &str = "queues/saved";
const TARGET: &str = "queues/restored";
const MESSAGES: u64 = 24;
const EXPORTS: usize = 6;

pub(super) async fn run([mut sender, mut operator]: [Session; 2]) {
    sender.0.put(SOURCE, &json!({ "ordering": "group" })).await;
    let confirmed = RefCell::new(BTreeSet::new());
    let ((), restored) =
        tokio::join!(send(&mut sender, &confirmed), back_up(&mut operator, &confirmed));
    while sender.is_running() {
        sender.0.pause(1_000).await;
    }
    sender.drain(&[], &[SOURCE]).await;
    let Some(restored) = restored else { return };
    let mut ids = BTreeSet::new();
    let mut delivered = Vec::new();
    for delivery in operator.drain(&[], &[TARGET]).await {
        if ids.insert(delivery.id) {
            delivered.push(delivery.body);
        }
    }
    // Only messages of the group have a confirmed order.
    let in_order = |bodies: &[String]| {
        let confirmed = confirmed.borrow();
        let (group, mut others): (Vec<_>, Vec<_>) =
            bodies.iter().cloned().partition(|it| it.starts_with('g') && confirmed.contains(it));
        others.sort();
        (group, others)
    };
    if in_order(&delivered) != in_order(&restored) {
        operator.record_violation(format!("restore_differs: {delivered:?} from {restored:?}"));
    }
}

async fn send(session: &mut Session, confirmed: &RefCell<BTreeSet<String>>) {
    for number in 0..MESSAGES {
        if !session.is_running() {
            return;
        }
        let message = match session.random_below(3) {
            0 => json!({ "body": format!("g{number}"), "group_id": "g" }),
            1 => json!({ "body": format!("k{number}"), "dedup_id": number.to_string() }),
            _ => json!({ "body": format!("p{number}"), "priority": number % 2 }),
        };
        if send_result(&session.send(SOURCE, message.clone()).await).is_some() {
            confirmed.borrow_mut().insert(text(&message["body"]));
        }
        session.0.pause(2_000).await;
    }
}

/// Returns the bodies of the export that was restored, if there is one.
async fn back_up(
    session: &mut Session,
    confirmed: &RefCell<BTreeSet<String>>,
) -> Option<Vec<String>> {
    let mut restored = None;
    for _ in 0..EXPORTS {
        session.0.pause(8_000).await;
        if !session.is_running() {
            break;
        }
        let expected = confirmed.borrow().clone();
        let Some((queue, messages)) = export(session).await else { continue };
        let bodies: Vec<_> = messages.iter().map(|it| text(&it["content"]["body"])).collect();
        for body in expected.iter().filter(|it| !bodies.contains(it)) {
            session.record_violation(format!("missing_from_backup: {body}"));
        }
        if restored.is_none() && !messages.is_empty() {
            restore(session, queue, messages).await;
            restored = Some(bodies);
        }
    }
    restored
}

/// Returns the definition and the messages of [`SOURCE`], or `None` if a request fails.
async fn export(session: &mut Session) -> Option<(Value, Vec<Value>)> {
    let pages = fetch_pages(session, "definitions/exports", json!({})).await?;
    let mut queues = pages.iter().filter_map(|it| it["definitions"]["queues"].as_array()).flatten();
    let Some(queue) = queues.find(|it| it["name"] == "saved") else {
        session.record_violation(format!("missing_from_backup: {SOURCE}"));
        return None;
    };
    let request = json!({ "kind": "queue", "name": "saved" });
    let pages = fetch_pages(session, "backup/exports", request).await?;
    session.call(Method::POST, "backup/completions", None).await;
    let messages = pages.iter().flat_map(|it| it["messages"].as_array().unwrap());
    Some((queue.clone(), messages.cloned().collect()))
}

async fn fetch_pages(session: &mut Session, path: &str, mut request: Value) -> Option<Vec<Value>> {
    let mut pages = Vec::new();
    loop {
        let reply = session.call(Method::POST, path, Some(request.clone())).await;
        let Reply::Response(200, page) = reply else { return None };
        request["cursor"] = page["next_cursor"].clone();
        pages.push(page);
        if request["cursor"].is_null() {
            return Some(pages);
        }
    }
}

async fn restore(session: &mut Session, mut queue: Value, messages: Vec<Value>) {
    queue["name"] = json!("restored");
    let mut requests =
        vec![("definitions/imports", json!({ "definitions": { "queues": [queue] } }))];
    // The batches arrive in reverse order, and then a second time.
    let batches = messages.chunks(2).enumerate().map(|(index, batch)| {
        let request = json!({
            "kind": "queue", "name": "restored", "restore_id": "a", "first_index": 2 * index,
            "messages": batch,
        });
        ("backup/imports", request)
    });
    requests.extend(batches.clone().rev().chain(batches));
    for (path, request) in requests {
        while !matches!(
            session.call(Method::POST, path, Some(request.clone())).await,
            Reply::Response(204, _)
        ) {
            session.0.pause(1_000).await;
        }
    }
}
