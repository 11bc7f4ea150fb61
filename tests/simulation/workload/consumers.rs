//! Consumers of the main workload: they poll or stream, and settle one by one or in batches. Every delivery and
//! verdict goes into the history, so the same laws check all of these.

use super::{Client, Taken, path_of};
use crate::clock::sim_now;
use crate::common::check::{Op, Outcome};
use crate::link::{Reply, now_ns};
use crate::{deaths, sometimes};
use hyper::Method;
use serde_json::{Value, json};
use std::time::Duration;

/// How long a consumer waits for the next pushed message before it closes its stream.
const STREAM_IDLE: Duration = Duration::from_secs(1);
/// The laws date a pushed message from the opening of its stream, so short streams keep them strict.
const STREAM_MESSAGES_MAX: u64 = 6;

impl Client {
    /// Consumes a few messages of a queue or subscription.
    pub async fn work(&mut self, queue: &'static str) {
        let (max, lease_s) = (1 + self.dice.below(4), 1 + self.dice.below(6));
        // An unsettled message fails when its stream closes. The clients of `deaths` decide that themselves.
        if self.dice.below(16) == 0 && ![deaths::MORTAL, deaths::MORGUE].contains(&queue) {
            return self.consume_stream(queue, max, lease_s).await;
        }
        let deliveries = self.receive(queue, max, lease_s).await;
        if !deliveries.is_empty() && self.dice.below(5) == 0 {
            return self.settle_batch(queue, &deliveries).await;
        }
        for taken in deliveries {
            match self.dice.below(20) {
                0 => self.settle(&taken, Op::Release, 0, "failed").await,
                1 => self.settle(&taken, Op::Release, 0, "handed_back").await,
                2 => self.settle(&taken, Op::Release, 0, "poison").await,
                // The client is gone, and its lease lapses.
                3 => continue,
                n @ 4..6 => {
                    let lease_s = 1 + self.dice.below(8);
                    self.settle(&taken, Op::Extend, lease_s, "").await;
                    if n == 4 {
                        self.pause(2_000).await;
                        self.settle(&taken, Op::Ack, 0, "").await;
                    }
                }
                // The client acknowledges, perhaps after its lease has ended.
                6 => {
                    self.pause(lease_s * 2_000).await;
                    self.settle(&taken, Op::Ack, 0, "").await;
                }
                _ => self.settle(&taken, Op::Ack, 0, "").await,
            }
        }
    }

    /// Adds a delivery to the history. `lease_ms`: how long its lease is certain to last.
    pub(super) fn record_delivery(
        &self,
        queue: &'static str,
        message: &Value,
        began_ns: u64,
        lease_ms: Option<u64>,
    ) -> Taken {
        let text = |field: &str| message[field].as_str().unwrap().to_owned();
        let (body, fence) = (text("body"), message["fence"].as_i64().unwrap());
        let mut line = self.line(Op::Receive, queue, &body);
        line.invoked_ns = began_ns;
        (line.fence, line.id, line.lease_ms) = (Some(fence), Some(text("id")), lease_ms);
        self.enter(vec![line], &[Outcome::Delivered]);
        Taken { queue, body, receipt: text("receipt"), fence, at: self.link.at }
    }

    /// Acknowledges, extends and releases leases in one request.
    async fn settle_batch(&mut self, queue: &'static str, deliveries: &[Taken]) {
        let mut items: Vec<_> = deliveries.iter().map(|it| (self.dice.below(8), it)).collect();
        // The verdicts come in this order: acknowledgements, extensions, releases.
        items.sort_by_key(|(choice, _)| *choice);
        let (mut request, mut lines) = (json!({ "ack": [], "extend": [], "release": [] }), vec![]);
        for (choice, Taken { body, receipt, fence, .. }) in &items {
            let (op, list, item) = match choice {
                0..6 => (Op::Ack, "ack", json!(receipt)),
                6 => (Op::Extend, "extend", json!({ "receipt": receipt, "lease_seconds": 3 })),
                _ => (Op::Release, "release", json!({ "receipt": receipt, "outcome": "failed" })),
            };
            request[list].as_array_mut().unwrap().push(item);
            let mut line = self.line(op, queue, body);
            (line.fence, line.lease_ms) = (Some(*fence), (op == Op::Extend).then_some(3_000));
            lines.push(line);
        }
        let path = format!("{}/settlements", path_of(queue));
        let reply = self.call(Method::POST, &path, None, Some(request), 0).await;
        let outcome = |(index, (_, taken)): (usize, &(u64, &Taken))| {
            let Reply::Answer(200, response) = &reply else { return reply.settled() };
            let result = &response["results"][index];
            assert_eq!(result["receipt"], taken.receipt, "verdicts are in request order");
            match result["status"].as_str().unwrap() {
                "done" => Outcome::Done,
                "lost" => Outcome::Lost,
                "unknown" | "refused" => Outcome::Unknown,
                _ => panic!("unexpected verdict on a valid receipt: {result}"),
            }
        };
        let outcomes: Vec<_> = items.iter().enumerate().map(outcome).collect();
        let done = outcomes.iter().filter(|outcome| **outcome == Outcome::Done).count();
        self.shared.saw(sometimes::BATCH_SETTLED, u64::from(done > 1));
        self.enter(lines, &outcomes);
    }

    /// Consumes server-sent events. Some messages are held past their lease time, and some are still unsettled when
    /// the stream closes.
    async fn consume_stream(&mut self, queue: &'static str, window: u64, lease_s: u64) {
        let path =
            format!("{}/stream?max_in_flight={window}&lease_seconds={lease_s}", path_of(queue));
        let (began_ns, token) = (now_ns(), self.shared.token.borrow().clone());
        let Some(mut stream) = self.link.open_stream(&path, &token).await else { return };
        let node = self.link.at;
        for _ in 0..=self.dice.below(STREAM_MESSAGES_MAX) {
            let next = tokio::time::timeout(STREAM_IDLE, stream.next_message()).await;
            let Ok(Some(message)) = next else { return };
            self.shared.note(sim_now(), &format!("c{} <- n{node} {message}", self.process));
            self.shared.saw(sometimes::PUSHED, 1);
            // No lease time is certain: the node releases the message as soon as it considers the stream closed.
            let taken = Taken { at: node, ..self.record_delivery(queue, &message, began_ns, None) };
            match self.dice.below(12) {
                0 => continue,
                1 => self.pause(lease_s * 2_000).await,
                _ => {}
            }
            self.settle(&taken, Op::Ack, 0, "").await;
        }
    }
}
