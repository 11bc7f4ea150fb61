//! Fails messages with a long delay and then retries them, on a queue or a subscription. A message
//! must be redelivered after a retry, with its id and failure count, and not before one.

use super::{Delivery, IN_FLIGHT_MAX_MS, Session, now_ms, send_result, text};
use crate::sometimes;
use crate::workload::DRAIN_TIMEOUT;
use common::reply::Reply;
use hyper::Method;
use serde_json::json;
use std::collections::BTreeMap;

const QUEUE: &str = "queues/retried";
const TOPIC: &str = "topics/retried";
const SUBSCRIPTION: &str = "topics/retried/subscriptions/all";
/// The delay of a failed message. It is longer than any run, so only a retry can end it.
const DELAY_S: u64 = 40_000;

/// What the client knows about a message.
#[derive(Debug, Default)]
struct Message {
    is_delivered: bool,
    /// Whether a release as `failed` was confirmed.
    has_failed: bool,
    /// Whether the message has failed and no retry may have reached it since.
    is_waiting: bool,
    may_be_acked: bool,
}

struct Worker {
    session: Session,
    source: &'static str,
    /// Keyed by message id.
    messages: BTreeMap<String, Message>,
    /// The time until which a retry with an unknown outcome may take effect.
    retrying_until_ms: u64,
}

pub(super) async fn on_queue(mut session: Session) {
    session.0.put(QUEUE, &json!({ "max_failures": 0 })).await;
    run(session, QUEUE, QUEUE).await;
}

pub(super) async fn on_subscription(mut session: Session) {
    session.0.put(TOPIC, &json!({})).await;
    session.0.put(SUBSCRIPTION, &json!({ "max_failures": 0 })).await;
    run(session, TOPIC, SUBSCRIPTION).await;
}

async fn run(session: Session, target: &str, source: &'static str) {
    let mut worker = Worker { session, source, messages: BTreeMap::new(), retrying_until_ms: 0 };
    while worker.session.is_running() {
        let reply = worker.session.send(target, json!({ "body": "job" })).await;
        if let Some(result) = send_result(&reply) {
            worker.messages.entry(text(&result["id"])).or_default();
        }
        worker.consume(3).await;
        let waiting = worker.messages.iter().find(|(_, it)| it.is_waiting);
        let waiting = waiting.map(|(id, _)| id.clone());
        match worker.session.random_below(3) {
            0 => worker.retry(None).await,
            1 if waiting.is_some() => worker.retry(waiting).await,
            _ => {}
        }
        worker.session.0.pause(2_000).await;
    }
    worker.drain().await;
}

impl Worker {
    fn record_violation(&self, invariant: &str, id: &str) {
        let source = self.source;
        let message = self.messages.get(id);
        self.session.record_violation(format!("{invariant}: {source} {id}: {message:?}"));
    }

    /// Fails the first delivery of each message, and acknowledges later ones.
    async fn consume(&mut self, max: u64) {
        for delivery in self.session.receive(self.source, max, 5).await {
            let id = &delivery.id;
            let message = self.messages.entry(id.clone()).or_default();
            let has_failed = message.has_failed;
            let is_waiting = message.is_waiting;
            if !std::mem::replace(&mut message.is_delivered, true) && self.session.is_running() {
                self.fail(&delivery).await;
                continue;
            }
            message.may_be_acked = true;
            if is_waiting && self.session.has_accurate_clocks() {
                self.record_violation("retried_early", id);
            }
            if has_failed && delivery.failure_count == 0 {
                self.record_violation("failures_reset", id);
            }
            self.session.0.shared.hit(sometimes::RETRIED, u64::from(has_failed));
            self.session.ack(&delivery).await;
        }
    }

    async fn fail(&mut self, Delivery { source, id, receipt, .. }: &Delivery) {
        let may_be_retried = now_ms() < self.retrying_until_ms;
        let path = format!("{source}/leases/{receipt}/releases");
        let request = json!({ "outcome": "failed", "reason": "job 1", "delay_seconds": DELAY_S });
        let reply = self.session.call(Method::POST, &path, Some(request)).await;
        if let Reply::Response(204, _) = reply {
            let message = self.messages.get_mut(id).unwrap();
            message.has_failed = true;
            message.is_waiting = !may_be_retried;
        }
    }

    /// Retries one message, or all of them.
    async fn retry(&mut self, id: Option<String>) {
        let request = id.as_ref().map_or(json!({}), |id| json!({ "message_ids": [id] }));
        let path = format!("{}/retries", self.source);
        let reply = self.session.call(Method::POST, &path, Some(request)).await;
        if !matches!(&reply, Reply::Response(200, result) if result["remaining_count"] == 0) {
            self.retrying_until_ms = now_ms() + IN_FLIGHT_MAX_MS;
        }
        for (other, message) in &mut self.messages {
            message.is_waiting &= id.as_ref().is_some_and(|id| id != other);
        }
    }

    /// Retries and consumes everything that is left. Every message must have been delivered.
    async fn drain(&mut self) {
        let deadline_ms = now_ms() + DRAIN_TIMEOUT.as_millis() as u64;
        loop {
            self.retry(None).await;
            self.consume(100).await;
            if self.session.is_drained(self.source).await {
                break;
            }
            if now_ms() >= deadline_ms {
                return self.session.record_violation(format!("not_drained: {}", self.source));
            }
            self.session.0.pause(1_000).await;
        }
        for (id, _) in self.messages.iter().filter(|(_, it)| !it.may_be_acked) {
            self.record_violation("lost", id);
        }
    }
}
