//! Checks long delays and TTLs that outlast reboots and layout changes. Also checks rescheduling,
//! repeated sends, deletion and lookup by id, and listings.

use super::{Delivery, Session, TOLERANCE_MS, now_ms, send_result, text};
use crate::sometimes;
use common::reply::Reply;
use hyper::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const QUEUE: &str = "queues/timers";
const NEVER: u64 = u64::MAX / 2;

/// An acknowledged message. All times are in ms.
#[derive(Debug)]
struct Timer {
    id: String,
    message: Value,
    sent_ms: u64,
    /// The earliest and latest time at which it may become due.
    due_ms: (u64, u64),
    /// The earliest and latest time at which it may expire.
    expires_ms: (u64, u64),
    /// The time at which the first deletion attempt started, and the time at which one succeeded.
    deleted_ms: (u64, u64),
}

/// A complete listing: its start and end times in ms, and the state of each message by id.
type Listing = (u64, u64, BTreeMap<String, String>);

pub(super) async fn run([mut manager, mut consumer]: [Session; 2]) {
    manager.0.put(QUEUE, &json!({ "max_failures": 0, "backoff_max_seconds": 0 })).await;
    let (timers, (mut deliveries, listings)) =
        tokio::join!(manage_timers(&mut manager), list_and_consume(&mut consumer));
    deliveries.extend(consumer.drain(&[], &[QUEUE]).await);
    for timer in timers {
        let timer_deliveries: Vec<_> = deliveries.iter().filter(|it| it.id == timer.id).collect();
        for invariant in violated_invariants(
            &timer,
            &timer_deliveries,
            &listings,
            consumer.has_accurate_clocks(),
        ) {
            let times: Vec<_> =
                timer_deliveries.iter().map(|it| (it.started_ms, it.returned_ms)).collect();
            consumer.record_violation(format!("{invariant}: {timer:?}, delivered: {times:?}"));
        }
    }
}

fn violated_invariants(
    timer: &Timer,
    deliveries: &[&Delivery],
    listings: &[Listing],
    has_accurate_clocks: bool,
) -> Vec<&'static str> {
    let Timer { id, sent_ms, due_ms, expires_ms, deleted_ms, .. } = timer;
    let first_ms = deliveries.iter().map(|it| it.returned_ms).min().unwrap_or(NEVER);
    let last_ms = deliveries.iter().map(|it| it.started_ms).max().unwrap_or(0);
    let has_ttl = expires_ms.0 < NEVER;
    let expired_ms = match has_accurate_clocks || !has_ttl {
        true => expires_ms.0 - TOLERANCE_MS,
        false => 0,
    };
    let removed_ms = first_ms.min(deleted_ms.0).min(expired_ms);
    let is_missing = |(started_ms, returned_ms, states): &Listing| {
        sent_ms < started_ms && *returned_ms < removed_ms && !states.contains_key(id)
    };
    // A message must not be listed as delayed after it is due. A failure cannot delay it again,
    // because this queue has no backoff.
    let is_overdue = |(started_ms, _, states): &Listing| {
        *started_ms > due_ms.1 + TOLERANCE_MS && states.get(id).is_some_and(|it| it == "delayed")
    };
    let invariants = [
        ("timer_lost", deliveries.is_empty() && !has_ttl && deleted_ms.0 == NEVER),
        ("delivered_after_delete", last_ms > deleted_ms.1),
        (
            "listed_after_delete",
            listings.iter().any(|it| it.0 > deleted_ms.1 && it.2.contains_key(id)),
        ),
        ("listing_incomplete", listings.iter().any(is_missing)),
        ("due_early", has_accurate_clocks && first_ms + TOLERANCE_MS < due_ms.0),
        ("due_late", has_accurate_clocks && listings.iter().any(is_overdue)),
        ("expired_late", has_accurate_clocks && last_ms > expires_ms.1 + TOLERANCE_MS),
    ];
    invariants
        .into_iter()
        .filter(|(_, is_violated)| *is_violated)
        .map(|(invariant, _)| invariant)
        .collect()
}

async fn manage_timers(session: &mut Session) -> Vec<Timer> {
    let mut timers: Vec<Timer> = Vec::new();
    while session.is_running() {
        session.0.pause(900).await;
        let chosen = session.random_below(timers.len().max(1) as u64) as usize;
        match (session.random_below(7), timers.get_mut(chosen)) {
            (0 | 1, Some(timer)) => reschedule(session, timer).await,
            (2, Some(timer)) => delete(session, timer).await,
            // A duplicate must not change the deadlines. With wrong clocks, it may be a new message.
            (3, Some(timer))
                if timer.message["dedup_id"].is_string() && session.has_accurate_clocks() =>
            {
                session.send(QUEUE, timer.message.clone()).await;
            }
            _ => timers.extend(send(session).await),
        }
    }
    timers
}

async fn send(session: &mut Session) -> Option<Timer> {
    let started_ms = now_ms();
    let seconds = 4 + session.random_below(12);
    let is_delayed = session.random_below(3) > 0;
    let mut message = json!({ "body": "timer" });
    message[if is_delayed { "delay_seconds" } else { "ttl_seconds" }] = json!(seconds);
    if session.random_below(2) == 0 {
        message["dedup_id"] = json!(started_ms.to_string());
    }
    let id = text(&send_result(&session.send(QUEUE, message.clone()).await)?["id"]);
    let sent_ms = now_ms();
    let never = (NEVER, NEVER);
    let deadline = (started_ms + seconds * 1_000, sent_ms + seconds * 1_000);
    let (due_ms, expires_ms) =
        if is_delayed { (deadline, never) } else { ((0, sent_ms), deadline) };
    Some(Timer { id, message, sent_ms, due_ms, expires_ms, deleted_ms: never })
}

async fn delete(session: &mut Session, timer: &mut Timer) {
    timer.deleted_ms.0 = timer.deleted_ms.0.min(now_ms());
    let path = format!("{QUEUE}/messages/{}", timer.id);
    if let Reply::Response(204, _) = session.call(Method::DELETE, &path, None).await {
        timer.deleted_ms.1 = timer.deleted_ms.1.min(now_ms());
        if let Reply::Response(200, _) = session.call(Method::GET, &path, None).await {
            session.record_violation(format!("found_after_delete: {timer:?}"));
        }
    }
}

async fn reschedule(session: &mut Session, timer: &mut Timer) {
    let started_ms = now_ms();
    let seconds = session.random_below(15);
    let path = format!("{QUEUE}/messages/{}", timer.id);
    let request = json!({ "delay_seconds": seconds });
    let earliest_ms = started_ms + seconds * 1_000;
    match session.call(Method::PATCH, &path, Some(request)).await {
        Reply::Response(200, result) if result["id"] != *timer.id => {
            session.record_violation(format!("id_changed: {timer:?}"));
            timer.deleted_ms.0 = 0;
        }
        Reply::Response(200, _) if timer.due_ms.1 < NEVER => {
            session.0.shared.hit(sometimes::RESCHEDULED, 1);
            timer.due_ms = (earliest_ms, now_ms() + seconds * 1_000);
        }
        Reply::Response(400..500, _) | Reply::NotSent => {}
        // This attempt, or an earlier one, may take effect at any time, so the due time has no
        // upper bound.
        _ => timer.due_ms = (timer.due_ms.0.min(earliest_ms), NEVER),
    }
}

async fn list_and_consume(session: &mut Session) -> (Vec<Delivery>, Vec<Listing>) {
    let mut deliveries = Vec::new();
    let mut listings = Vec::new();
    while session.is_running() {
        session.0.pause(1_000).await;
        let started_ms = now_ms();
        if let Some(items) = session.list(QUEUE).await {
            let states = items.iter().map(|item| (text(&item["id"]), text(&item["state"])));
            listings.push((started_ms, now_ms(), states.collect()));
        }
        if session.random_below(4) == 0 {
            for delivery in session.receive(QUEUE, 4, 3).await {
                session.ack(&delivery).await;
                deliveries.push(delivery);
            }
        }
    }
    (deliveries, listings)
}
