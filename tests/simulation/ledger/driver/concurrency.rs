//! Runs several clients at once, each on a connection of its own, and then records what they did.

use super::effects::{Effect, Exchange};
use super::{Checked, Driver};
use crate::clock::{sim_now, wall_ms};
use crate::directed::Script;
use crate::ledger::client::Client;
use crate::ledger::sends::Outcome;
use crate::ledger::step::{Call, Consumer, FILLER_PREFIX, Outage, Producer, Protocol, Rush, text};
use futures_util::future::{join_all, join3};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::sleep;

/// No request begins later than this, so that the next audit is not overdue.
const DURATION_MS_MAX: u64 = 20_000;
/// An older audit is repeated before the clients start.
const AUDIT_AGE_MS_MAX: u64 = 10_000;
const EMPTY_RECEIVE_PAUSE_MS: u64 = 200;
const FAILED_RECEIVE_PAUSE_MS: u64 = 1_000;

/// What the clients share.
struct Stage<'a> {
    script: &'a Script,
    deadline_ms: u64,
    /// The number of producers that have not finished, plus one until the outages are over.
    busy: Cell<usize>,
    exchanges: RefCell<Vec<Exchange>>,
}

async fn pause(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

impl Stage<'_> {
    fn is_over(&self) -> bool {
        wall_ms() >= self.deadline_ms
    }

    async fn exchange(&self, client: &mut Client, call: Call) -> Exchange {
        let exchange = Exchange::perform(client, call).await;
        let took_ms = exchange.ended_ms - exchange.started_ms;
        let event =
            format!("{client} after {took_ms} ms: {} {exchange}", exchange.call.operation());
        self.script.shared.log(sim_now(), &event);

        self.exchanges.borrow_mut().push(exchange.clone());
        exchange
    }

    async fn produce(&self, mut client: Client, producer: &Producer) {
        for batch in &producer.batches {
            pause(batch.pause_ms).await;
            for _ in 0..batch.attempts_max {
                if self.is_over() || self.send(&mut client, &batch.call).await {
                    break;
                }
                client.switch_node();
                pause(producer.retry_pause_ms).await;
            }
        }
        self.busy.set(self.busy.get() - 1);
    }

    /// Returns whether a retry would be pointless.
    async fn send(&self, client: &mut Client, call: &Call) -> bool {
        let attempts = self.exchange(client, call.clone()).await.attempts();
        let needs_retry = |outcome: Outcome| {
            matches!(outcome, Outcome::Unknown | Outcome::Rejected { is_retryable: true })
        };
        !attempts.into_iter().any(|(_, outcome)| needs_retry(outcome))
    }

    async fn consume(&self, mut client: Client, consumer: &Consumer) {
        let mut rounds = 0;
        while !self.is_over() && rounds < consumer.rounds_max {
            let is_last = self.busy.get() == 0;
            let exchange = self.exchange(&mut client, consumer.receive.clone()).await;
            let mut messages = exchange.received_messages();
            messages.retain(|it| !text(&it["body"]).starts_with(FILLER_PREFIX));

            if !messages.is_empty() {
                rounds += 1;
                pause(consumer.work_ms).await;
                let fails = consumer.failing_round == Some(rounds);
                self.exchange(&mut client, settlement(&consumer.receive, &messages, fails)).await;
            } else if is_last {
                return;
            } else if exchange.is_confirmed() {
                pause(EMPTY_RECEIVE_PAUSE_MS).await;
            } else {
                client.switch_node();
                pause(FAILED_RECEIVE_PAUSE_MS).await;
            }
        }
    }

    async fn disrupt(&self, outages: &[Outage]) {
        for outage in outages {
            pause(outage.pause_ms).await;
            self.script.inject(vec![outage.fault.clone()]).await;
            pause(outage.duration_ms).await;
        }
        self.busy.set(self.busy.get() - 1);
    }
}

/// Returns the request that acknowledges the messages of a receive, or releases them if it `fails`.
fn settlement(receive: &Call, messages: &[Value], fails: bool) -> Call {
    let receipts = messages.iter().map(|it| &it["receipt"]);
    if receive.protocol == Protocol::Sqs {
        let entry =
            |(id, receipt): (usize, _)| json!({ "Id": id.to_string(), "ReceiptHandle": receipt });
        let entries: Vec<_> = receipts.enumerate().map(entry).collect();
        let body = json!({ "QueueUrl": receive.body["QueueUrl"], "Entries": entries });
        return Call { target: "DeleteMessageBatch".to_owned(), body, ..receive.clone() };
    }

    let body = if fails {
        json!({ "release": receipts.map(|it| json!({ "receipt": it })).collect::<Vec<_>>() })
    } else {
        json!({ "ack": receipts.collect::<Vec<_>>() })
    };
    Call::v1("POST", &receive.place, "/settlements", body)
}

impl Driver {
    pub(super) async fn run_rush(&mut self, mut rush: Rush) -> Checked {
        if wall_ms() > self.last_audit.started_ms + AUDIT_AGE_MS_MAX {
            self.audit().await?;
        }
        self.refresh_topology().await?;

        // A retry must not change the request, so its placeholders are replaced only once.
        for batch in rush.producers.iter_mut().flat_map(|it| &mut it.batches) {
            batch.call = self.resolve(batch.call.clone()).await.expect("only times are unknown");
        }
        self.faults.extend(rush.outages.iter().map(|it| it.fault.clone()));

        let exchanges = self.run_clients(&rush).await;
        self.client.switch_node();
        self.record_concurrent(exchanges).await?;
        self.audit().await
    }

    async fn run_clients(&mut self, rush: &Rush) -> Vec<Exchange> {
        let stage = Stage {
            script: &self.script,
            deadline_ms: wall_ms() + DURATION_MS_MAX,
            busy: Cell::new(rush.producers.len() + 1),
            exchanges: RefCell::default(),
        };

        let producers =
            join_all(rush.producers.iter().map(|it| stage.produce(self.client.fork(), it)));
        let consumers =
            join_all(rush.consumers.iter().map(|it| stage.consume(self.client.fork(), it)));
        join3(producers, consumers, stage.disrupt(&rush.outages)).await;
        stage.exchanges.into_inner()
    }

    /// Records requests that overlapped in the order that assumes the least: a message may be stored
    /// or delivered as soon as a request begins, but is settled only when a request has ended.
    async fn record_concurrent(&mut self, mut exchanges: Vec<Exchange>) -> Checked {
        let effect = |exchange: &Exchange| Effect::of(&exchange.call.operation());
        exchanges.sort_by_cached_key(|exchange| match effect(exchange) {
            Effect::Send => (0, exchange.span.start),
            Effect::Receive => (1, exchange.span.start),
            _ => (1, exchange.span.end),
        });

        for exchange in &exchanges {
            // A long poll that began earlier may still have been waiting.
            if effect(exchange) == Effect::Receive {
                self.note_receive(&exchange.call.place, wall_ms());
            }
            self.record(effect(exchange), exchange).await?;
        }
        Ok(())
    }
}
