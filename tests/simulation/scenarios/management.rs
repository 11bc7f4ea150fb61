//! Management operations on a queue or subscription: get, list, force release, redrive, delete
//! and purge.
//! Each source has a single sequential client, which therefore knows the state of every message
//! unless a response was lost.

use super::{Delivery, IN_FLIGHT_MAX_MS, Session, now_ms, send_result, text};
use crate::sometimes;
use crate::workload::DRAIN_TIMEOUT;
use common::reply::Reply;
use hyper::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const QUEUE: &str = "queues/managed";
const TOPIC: &str = "topics/managed";
const SUBSCRIPTION: &str = "topics/managed/subscriptions/all";
const TEMP_TOPIC: &str = "topics/brief";
const TEMP_SUBSCRIPTION: &str = "topics/brief/subscriptions/all";
const LEASE_S: u64 = 6;

/// What the client knows about an acknowledged message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No force release has been attempted.
    Fresh,
    /// Requeued or redriven, and therefore not dead.
    Live,
    Dead,
    /// A request with an unknown outcome may dead-letter or redrive the message at any time.
    Unknown,
    /// Acknowledged or purged.
    Removed,
}

#[derive(Debug)]
struct Message {
    body: String,
    state: State,
    /// Whether an acknowledgment or purge may have removed it.
    may_have_been_removed: bool,
}

struct Manager {
    session: Session,
    source: &'static str,
    /// Keyed by message id.
    messages: BTreeMap<String, Message>,
    /// The time until which a purge with an unknown outcome may take effect.
    purging_until_ms: u64,
    /// The time until which a redrive-all request with an unknown outcome may take effect.
    redriving_until_ms: u64,
}

pub(super) async fn manage_queue(mut session: Session) {
    session.0.put(QUEUE, &json!({ "max_failures": 0, "backoff_max_seconds": 0 })).await;
    Manager::new(session, QUEUE).run(QUEUE).await;
}

pub(super) async fn manage_subscription(mut session: Session) {
    session.0.put(TOPIC, &json!({})).await;
    session.0.put(SUBSCRIPTION, &json!({ "max_failures": 0, "backoff_max_seconds": 0 })).await;
    Manager::new(session, SUBSCRIPTION).run(TOPIC).await;
}

impl Manager {
    fn new(session: Session, source: &'static str) -> Self {
        Self {
            session,
            source,
            messages: BTreeMap::new(),
            purging_until_ms: 0,
            redriving_until_ms: 0,
        }
    }

    async fn run(mut self, target: &str) {
        while self.session.is_running() {
            match self.session.random_below(25) {
                0..7 => self.send(target).await,
                7..10 => self.get().await,
                10..12 => {
                    self.list().await;
                    self.search().await;
                }
                12..19 => self.consume().await,
                19..23 => self.redrive().await,
                23 => self.delete().await,
                _ => self.purge().await,
            }
            self.session.0.pause(300).await;
        }
        self.drain().await;
    }

    fn record_violation(&self, invariant: &str, id: &str) {
        let source = self.source;
        let message = self.messages.get(id);
        self.session.record_violation(format!(
            "{invariant}: {source} {id} at {} ms: {message:?}",
            now_ms()
        ));
    }

    /// Returns the ids of the messages that definitely exist and match `filter`.
    fn ids(&self, filter: impl Fn(State) -> bool) -> Vec<String> {
        let present =
            self.messages.iter().filter(|(_, it)| !it.may_have_been_removed && filter(it.state));
        present.map(|(id, _)| id.clone()).collect()
    }

    fn choose(&mut self, ids: &[String]) -> Option<String> {
        ids.get(self.session.random_below(ids.len().max(1) as u64) as usize).cloned()
    }

    fn set_state(&mut self, id: &str, state: State) {
        self.messages.get_mut(id).unwrap().state = state;
    }

    async fn send(&mut self, target: &str) {
        let body = format!("t{}", now_ms());
        let may_have_been_removed = now_ms() < self.purging_until_ms;
        if let Some(result) = send_result(&self.session.send(target, json!({ "body": body })).await)
        {
            let message = Message { body, state: State::Fresh, may_have_been_removed };
            self.messages.insert(text(&result["id"]), message);
        }
    }

    async fn get(&mut self) {
        let Some(id) = self.choose(&self.ids(|_| true)) else { return };
        match self.session.call(Method::GET, &format!("{}/messages/{id}", self.source), None).await
        {
            Reply::Response(200, message)
                if message["id"] == id && message["body"] == self.messages[&id].body =>
            {
                self.session.0.shared.hit(sometimes::FOUND_BY_ID, 1);
            }
            Reply::Response(200 | 404, _) => self.record_violation("get_mismatch", &id),
            _ => {}
        }
    }

    async fn list(&mut self) {
        let Some(items) = self.session.list(self.source).await else { return };
        for id in self.ids(|_| true) {
            self.session.0.shared.hit(sometimes::LISTED, 1);
            if !items.iter().any(|item| item["id"] == id) {
                self.record_violation("listing_incomplete", &id);
            }
        }
    }

    /// Searches for a text that every body contains.
    async fn search(&mut self) {
        let path = format!("{}/searches", self.source);
        let mut request = json!({ "text": "t", "limit": 8 });
        let mut missing = self.ids(|_| true);
        loop {
            let reply = self.session.call(Method::POST, &path, Some(request.clone())).await;
            let Reply::Response(200, page) = reply else { return };
            let items = page["items"].as_array().unwrap();
            missing.retain(|id| !items.iter().any(|item| item["message"]["id"] == *id));
            if page["complete"] == true {
                missing.iter().for_each(|id| self.record_violation("search_incomplete", id));
            }
            let Some(cursor) = page["next_cursor"].as_str() else { return };
            request["cursor"] = json!(cursor);
        }
    }

    /// Receives ready or dead messages, and checks that each one's known state is consistent with
    /// `from`.
    async fn receive(&mut self, from: &str, max: u64) -> Vec<Delivery> {
        let request = json!({ "from": from, "max_messages": max, "lease_seconds": LEASE_S });
        let deliveries = self.session.lease(self.source, request).await;
        for Delivery { id, .. } in &deliveries {
            match (self.messages.get(id).map(|message| message.state), from) {
                (Some(State::Removed), _) => self.record_violation("delivered_after_removal", id),
                (Some(State::Dead), "ready") => self.record_violation("dead_delivered", id),
                (Some(State::Fresh | State::Live), "dead") => {
                    self.record_violation("still_dead", id)
                }
                _ => {}
            }
        }
        deliveries
    }

    async fn consume(&mut self) {
        for delivery in self.receive("ready", 1).await {
            // Force-release each message at most once, because a delayed request could release a
            // later lease.
            if self.ids(|state| state == State::Fresh).contains(&delivery.id) {
                self.force_release(&delivery).await;
            } else {
                self.ack(&delivery).await;
            }
        }
    }

    async fn ack(&mut self, delivery: &Delivery) {
        let reply = self.session.ack(delivery).await;
        self.record_removal(&delivery.id, &reply);
    }

    async fn delete(&mut self) {
        let Some(id) = self.choose(&self.ids(|_| true)) else { return };
        let path = format!("{}/messages/{id}", self.source);
        let reply = self.session.call(Method::DELETE, &path, None).await;
        self.record_removal(&id, &reply);
    }

    fn record_removal(&mut self, id: &str, reply: &Reply) {
        let Some(message) = self.messages.get_mut(id) else { return };
        match reply {
            Reply::Response(204, _) => {
                message.state = State::Removed;
                message.may_have_been_removed = true;
            }
            Reply::Response(400..500, _) | Reply::NotSent => {}
            _ => message.may_have_been_removed = true,
        }
    }

    /// Force-releases a lease. An active lease must be found, and its receipt must be invalid
    /// afterwards.
    async fn force_release(&mut self, Delivery { source, id, receipt, started_ms, .. }: &Delivery) {
        let (outcome, state) = match self.session.random_below(3) {
            0 => ("requeue", State::Live),
            _ if now_ms() < self.redriving_until_ms => ("poison", State::Unknown),
            _ => ("poison", State::Dead),
        };
        let path = format!("{source}/messages/{id}/releases");
        self.set_state(id, State::Unknown);
        match self.session.call(Method::POST, &path, Some(json!({ "outcome": outcome }))).await {
            Reply::Response(204, _) => {
                self.set_state(id, state);
                self.session.0.shared.hit(sometimes::FORCE_RELEASED, 1);
                let path = format!("{source}/leases/{receipt}");
                let request = json!({ "lease_seconds": LEASE_S });
                let reply = self.session.call(Method::PATCH, &path, Some(request)).await;
                if let Reply::Response(200, _) = reply {
                    self.record_violation("lease_survived", id);
                }
            }
            Reply::Response(404 | 409, _) if now_ms() < started_ms + LEASE_S * 1_000 => {
                self.record_violation("lease_not_found", id);
            }
            _ => {}
        }
    }

    /// Redrives one dead letter by its id, or all of them.
    async fn redrive(&mut self) {
        let mut ids = self.ids(|state| state == State::Dead);
        let Some(id) = self.choose(&ids) else { return };
        let is_by_id = self.session.random_below(3) > 0;
        let request = if is_by_id { json!({ "message_ids": [id] }) } else { json!({}) };
        // The response gives only a count. It shows which messages were redriven only if no other
        // message can be dead.
        let mut is_exact = true;
        let dead = ids.clone();
        if is_by_id {
            ids = vec![id];
        } else {
            let may_be_dead = |it: &Message| matches!(it.state, State::Dead | State::Unknown);
            let candidates = self.messages.iter().filter(|(_, it)| may_be_dead(it));
            let candidates: Vec<_> = candidates.map(|(id, _)| id.clone()).collect();
            is_exact = candidates == ids;
            ids = candidates;
        }
        let path = format!("{}/redrives", self.source);
        let mut result = Value::Null;
        // Repeat a failed request, because the first attempt may have reached only one replica.
        for _ in 0..2 {
            match self.session.call(Method::POST, &path, Some(request.clone())).await {
                Reply::Response(200, body) => {
                    result = body;
                    break;
                }
                Reply::NotSent => {}
                _ if is_by_id => {}
                _ => self.redriving_until_ms = now_ms() + IN_FLIGHT_MAX_MS,
            }
        }
        let is_done = is_exact && result["moved_count"] == ids.len();
        let is_complete = !is_by_id && result["remaining_count"] == 0;
        let point = if is_by_id { sometimes::REDRIVEN_BY_ID } else { sometimes::REDRIVEN };
        self.session.0.shared.hit(point, u64::from(is_done));
        for id in ids {
            let is_live = is_done || (is_complete && dead.contains(&id));
            self.set_state(&id, if is_live { State::Live } else { State::Unknown });
        }
    }

    async fn purge(&mut self) {
        let path = format!("{}/messages", self.source);
        let (is_done, is_running) = match self.session.call(Method::DELETE, &path, None).await {
            Reply::Response(status @ (200 | 202), _) => (true, status == 202),
            Reply::Response(400..500, _) | Reply::NotSent => return,
            _ => (false, false),
        };

        if !is_done {
            self.purging_until_ms = now_ms() + IN_FLIGHT_MAX_MS;
        } else if self.source == SUBSCRIPTION {
            let purged = self.ids(|_| true).len() as u64;
            self.session.0.shared.hit(sometimes::SUBSCRIPTION_PURGED, purged);
        }
        for message in self.messages.values_mut() {
            message.may_have_been_removed = true;
            if is_done {
                message.state = State::Removed;
            }
        }

        // A message that is sent while the purge runs must survive it.
        if is_running {
            self.send(if self.source == QUEUE { QUEUE } else { TOPIC }).await;
            self.session.0.wait_for_purge(&format!("/{}", self.source)).await;
        }
    }

    /// Consumes all ready and dead messages. Every message that has not been removed must be among
    /// them.
    async fn drain(&mut self) {
        let deadline_ms = now_ms() + DRAIN_TIMEOUT.as_millis() as u64;
        loop {
            for from in ["ready", "dead"] {
                for delivery in self.receive(from, 100).await {
                    self.ack(&delivery).await;
                }
            }
            if self.session.is_drained(self.source).await {
                break;
            }
            if now_ms() >= deadline_ms {
                return self.session.record_violation(format!("not_drained: {}", self.source));
            }
            self.session.0.pause(1_000).await;
        }
        self.ids(|_| true).iter().for_each(|id| self.record_violation("lost", id));
    }
}

/// Deletes a non-empty topic and recreates it. The new subscription must not deliver the old
/// messages.
pub(super) async fn delete_topics(mut session: Session) {
    let mut published = Vec::new();
    let mut deleted = Vec::new();
    while session.is_running() {
        let mut is_new = true;
        for path in [TEMP_TOPIC, TEMP_SUBSCRIPTION] {
            let reply = session.call(Method::PUT, path, Some(json!({}))).await;
            is_new &= matches!(reply, Reply::Response(201, _));
        }
        // Check only after a 201, because only then must every node know the new generation (G10).
        if is_new && !deleted.is_empty() {
            session.0.shared.hit(sometimes::TOPIC_RECREATED, 1);
            let deliveries = session.receive(TEMP_SUBSCRIPTION, 10, 1).await;
            if let Some(old) = deliveries.iter().find(|it| deleted.contains(&it.body)) {
                session.record_violation(format!("delivered_after_delete: {old:?}"));
            }
        }
        let body = format!("b{}", now_ms());
        if send_result(&session.send(TEMP_TOPIC, json!({ "body": body })).await).is_some() {
            published.push(body);
        }
        if let Reply::Response(204, _) = session.call(Method::DELETE, TEMP_TOPIC, None).await {
            deleted.append(&mut published);
        }
        session.0.pause(8_000).await;
    }
}
