//! The consumers of the main workload. They poll or stream, and settle individually or in batches.
//! Every delivery and settlement is recorded in the history, so the same invariants cover all
//! variants.

use super::{Client, Lease, path_of};
use crate::clock::sim_now;
use crate::connection::{Reply, now_ns};
use crate::{dead_letters, sometimes};
use common::check::{Op, Outcome};
use hyper::Method;
use serde_json::{Value, json};
use std::time::Duration;

/// How long a consumer waits for the next pushed message before it closes its stream.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of messages to consume from one event stream. The checker treats a pushed
/// message as requested when its stream opened, so short streams keep the checks strict.
const STREAM_MESSAGES_MAX: u64 = 6;

impl Client {
    /// Consumes a few messages of a queue or subscription.
    pub async fn consume(&mut self, queue: &'static str) {
        let max = 1 + self.rng.below(4);
        let lease_s = 1 + self.rng.below(6);
        // Do not stream from the `dead_letters` queues. Closing a stream fails its unsettled
        // messages, and those clients must control failures themselves.
        if self.rng.below(16) == 0
            && ![dead_letters::SOURCE_QUEUE, dead_letters::DEAD_LETTER_QUEUE].contains(&queue)
        {
            return self.consume_stream(queue, max, lease_s).await;
        }
        let mut deliveries = self.receive(queue, max, lease_s).await;
        while !deliveries.is_empty() && self.rng.below(3) == 0 {
            let next = (self.rng.below(2) == 0).then_some((max, lease_s));
            deliveries = self.settle_batch(queue, &deliveries, next).await;
        }
        for lease in deliveries {
            match self.rng.below(20) {
                0 => self.settle(&lease, Op::Release, 0, "failed").await,
                1 => self.settle(&lease, Op::Release, 0, "requeue").await,
                2 => self.settle(&lease, Op::Release, 0, "poison").await,
                // The consumer disappears, and its lease expires.
                3 => continue,
                n @ 4..6 => {
                    let lease_s = 1 + self.rng.below(8);
                    self.settle(&lease, Op::Extend, lease_s, "").await;
                    if n == 4 {
                        self.pause(2_000).await;
                        self.settle(&lease, Op::Ack, 0, "").await;
                    }
                }
                // The consumer acknowledges late, possibly after its lease has expired.
                6 => {
                    self.pause(lease_s * 2_000).await;
                    self.settle(&lease, Op::Ack, 0, "").await;
                }
                _ => self.settle(&lease, Op::Ack, 0, "").await,
            }
        }
    }

    /// Adds a delivery to the history. `lease_ms` is the guaranteed duration of its lease, if there
    /// is one.
    pub(super) fn record_delivery(
        &self,
        queue: &'static str,
        message: &Value,
        started_ns: u64,
        lease_ms: Option<u64>,
    ) -> Lease {
        let text = |field: &str| message[field].as_str().unwrap().to_owned();
        let body = text("body");
        let fence = message["fencing_token"].as_i64().unwrap();
        let mut line = self.new_line(Op::Receive, queue, &body);
        line.invoked_ns = started_ns;
        line.fence = Some(fence);
        line.id = Some(text("id"));
        line.lease_ms = lease_ms;
        self.record(vec![line], &[Outcome::Delivered]);
        Lease { queue, body, receipt: text("receipt"), fence, node: self.connection.node }
    }

    /// Acknowledges, extends and releases leases in one request. If `next` has a number of messages
    /// and a lease duration, the request is a receive, and its deliveries are returned.
    async fn settle_batch(
        &mut self,
        queue: &'static str,
        deliveries: &[Lease],
        next: Option<(u64, u64)>,
    ) -> Vec<Lease> {
        let mut items: Vec<_> = deliveries.iter().map(|lease| (self.rng.below(8), lease)).collect();
        // The response lists results in this order: acknowledgments, extensions, releases.
        items.sort_by_key(|(choice, _)| *choice);
        let mut request = json!({ "ack": [], "extend": [], "release": [] });
        let mut lines = vec![];
        for (choice, Lease { body, receipt, fence, .. }) in &items {
            let (op, list, item) = match choice {
                0..6 => (Op::Ack, "ack", json!(receipt)),
                6 => (Op::Extend, "extend", json!({ "receipt": receipt, "lease_seconds": 3 })),
                _ => (Op::Release, "release", json!({ "receipt": receipt, "outcome": "failed" })),
            };
            request[list].as_array_mut().unwrap().push(item);
            let mut line = self.new_line(op, queue, body);
            line.fence = Some(*fence);
            line.lease_ms = (op == Op::Extend).then_some(3_000);
            lines.push(line);
        }
        let (resource, request) = match next {
            None => ("settlements", request),
            Some((max, lease_s)) => (
                "leases",
                json!({ "max_messages": max, "lease_seconds": lease_s, "settlements": request }),
            ),
        };
        let started_ns = now_ns();
        let path = format!("{}/{resource}", path_of(queue));
        let reply = self.call(Method::POST, &path, None, Some(request), 0).await;
        let outcome = |(index, (_, lease)): (usize, &(u64, &Lease))| {
            let response = match &reply {
                Reply::Response(200, response) => response.get("settlements").unwrap_or(response),
                Reply::Response(_, problem) if problem["outcome"] == "unknown" => {
                    return Outcome::Unknown;
                }
                _ => return reply.settle_outcome(),
            };
            let result = &response["results"][index];
            assert_eq!(result["receipt"], lease.receipt, "results must be in request order");
            match result["status"].as_str().unwrap() {
                "done" => Outcome::Done,
                "lost" => Outcome::Lost,
                "unknown" | "rejected" => Outcome::Unknown,
                _ => panic!("unexpected status for a valid receipt: {result}"),
            }
        };
        let outcomes: Vec<_> = items.iter().enumerate().map(outcome).collect();
        let done_count = outcomes.iter().filter(|outcome| **outcome == Outcome::Done).count();
        self.shared.hit(sometimes::BATCH_SETTLED, u64::from(done_count > 1));
        self.record(lines, &outcomes);
        let (Reply::Response(200, response), Some((_, lease_s))) = (&reply, next) else {
            return Vec::new();
        };
        let messages = response["messages"].as_array().unwrap();
        self.shared.hit(sometimes::SETTLED_AND_RECEIVED, done_count.min(messages.len()) as u64);
        let record = |it| self.record_delivery(queue, it, started_ns, Some(lease_s * 1_000));
        messages.iter().map(record).collect()
    }

    /// Consumes server-sent events. Some messages are processed for longer than the lease duration,
    /// and some are still unsettled when the stream closes. Some streams are cancelled first.
    async fn consume_stream(&mut self, queue: &'static str, max_in_flight: u64, lease_s: u64) {
        let path = format!(
            "{}/stream?max_in_flight={max_in_flight}&lease_seconds={lease_s}",
            path_of(queue)
        );
        let started_ns = now_ns();
        let token = self.shared.token.borrow().clone();
        let Some(mut stream) = self.connection.open_stream(&path, &token).await else { return };
        let node = self.connection.node;
        for _ in 0..=self.rng.below(STREAM_MESSAGES_MAX) {
            let next = tokio::time::timeout(STREAM_IDLE_TIMEOUT, stream.next_message()).await;
            let Ok(Some(message)) = next else { return };
            self.shared.log(sim_now(), &format!("c{} <- n{node} {message}", self.process));
            self.shared.hit(sometimes::PUSHED, 1);
            // The lease has no guaranteed duration: the node releases the message as soon as it
            // considers the stream closed.
            let lease = Lease { node, ..self.record_delivery(queue, &message, started_ns, None) };
            if self.rng.below(4) == 0 {
                let path = format!("/consumers/{}", stream.consumer_id);
                self.call(Method::DELETE, &path, None, None, 0).await;
            }
            match self.rng.below(12) {
                0 => continue,
                1 => self.pause(lease_s * 2_000).await,
                _ => {}
            }
            self.settle(&lease, Op::Ack, 0, "").await;
        }
    }
}
