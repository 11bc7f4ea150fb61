//! Worker: drops expired messages, makes dead letters of those that failed too often, and removes the rows
//! of purges.

use super::Messaging;
use crate::{BrokerResult, Refusal};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::roster::Worker;
use tertulia_protocol::record::{Kind, Record, RecordKey, Value};
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::replica::settings;

/// How often the worker runs without being notified.
const PERIOD: Duration = Duration::from_secs(5);
/// How long the worker pauses when it could not lease the messages that it has to end, plus up to as much
/// again at random: what it gives back notifies it at once.
const REST_MS: u64 = 100;
/// Streams whose first message is checked in one run.
const HEADS: usize = 1_000;

/// Streams that are to be tried again after a while.
type PutOff = Arc<Mutex<BTreeSet<Generation>>>;

fn streams(waiting: &PutOff) -> MutexGuard<'_, BTreeSet<Generation>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Messaging {
    /// Runs until the node stops.
    pub async fn run_upkeep(self: Arc<Self>, worker: Worker) {
        let left_over = self.coordinator.replica().left_over().clone();
        // Messages that a crash left between two streams come first.
        self.note_links();
        let mut after = None;
        let waiting = PutOff::default();
        let mut heads_at = tokio::time::interval(PERIOD);
        heads_at.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = left_over.news.notified() => worker.begins(),
                _ = heads_at.tick() => {
                    worker.begins();
                    after = self.look_at_heads(after).await;
                }
                () = self.stopping.cancelled() => return,
            }
            let (mut is_some_left, mut put_off, mut obstacle) = (false, 0, None);
            for generation in left_over.take() {
                let attended = self.attend(generation).await;
                is_some_left |= attended.as_ref().is_ok_and(|left| *left);
                if let Err(refusal) = attended {
                    tracing::warn!(stream = %generation, %refusal, "what is left has to wait");
                    metrics::counter!("tertulia_upkeep_failures_total").increment(1);
                    (put_off, obstacle) = (put_off + 1, Some(refusal.to_string()));
                    self.put_off(&waiting, generation);
                }
            }
            worker.rests(left_over.len() + put_off, obstacle);
            if is_some_left {
                let rest = Duration::from_millis(REST_MS + self.rng.below(REST_MS));
                tokio::select! {
                    () = tokio::time::sleep(rest) => {}
                    () = self.stopping.cancelled() => return,
                }
            }
        }
    }

    /// Has a stream tried again after a while: once, however often this is called meanwhile.
    fn put_off(&self, waiting: &PutOff, generation: Generation) {
        if !streams(waiting).insert(generation) {
            return;
        }
        let replica = self.coordinator.replica();
        let (left_over, waiting) = (replica.left_over().clone(), waiting.clone());
        replica.spawn().task(Box::pin(async move {
            tokio::time::sleep(PERIOD).await;
            streams(&waiting).remove(&generation);
            left_over.note(generation);
        }));
    }

    /// Does the upkeep that is left to do in a stream; none if it is gone. Returns whether something could
    /// not be leased or moved.
    pub(crate) async fn attend(&self, generation: Generation) -> BrokerResult<bool> {
        let Some((key, record)) = self.catalog.stream_by_generation(generation) else {
            return Ok(false);
        };
        let Some(stream) = self.objects.live_stream(&record) else { return Ok(false) };
        let mut is_some_left = false;
        let internal = |why| {
            tracing::debug!(%why, stream = %generation, "upkeep was refused");
            Refusal::Overloaded { why: "upkeep was refused" }
        };
        let cell = self.coordinator.replica().cell(generation).await.map_err(internal)?;
        for reader in cell.decide(|state| state.readers()) {
            let attended =
                self.maintenance.attend(&stream.anew(), reader).await.map_err(internal)?;
            is_some_left |= attended.is_some_left;
            if attended.buried > 0 {
                metrics::counter!("tertulia_messages_dead_total").increment(attended.buried);
            }
            if attended.expired + attended.buried > 0 {
                tracing::debug!(stream = %generation, ?attended, "messages ended");
            }
        }
        is_some_left |= self.move_dead(&key, &record, &stream).await;
        if let Value::Topic(topic) = &record.value {
            self.forward_left(&record, topic).await.map_err(internal)?;
        }
        Ok(is_some_left)
    }

    /// Drops expired messages at the head of some streams, beginning after a name. Returns where to go on:
    /// queues first, then topics.
    pub(crate) async fn look_at_heads(
        &self,
        after: Option<(Kind, Vec<u8>)>,
    ) -> Option<(Kind, Vec<u8>)> {
        let (kind, after) = match after {
            Some((kind, after)) => (kind, Some(after)),
            None => (Kind::Queue, None),
        };
        let keep = |_: &RecordKey, _: &Record| true;
        let page = self.catalog.page(kind, b"", after.as_deref(), HEADS, &keep);
        let last = page.last().map(|(key, _)| key.name.clone());
        let is_end = page.len() < HEADS;
        for (_, record) in page {
            let Some(stream) = self.objects.live_stream(&record) else { continue };
            if self.has_links(&record) {
                self.coordinator.replica().left_over().note(record.generation);
            }
            match &record.value {
                Value::Queue(queue) => {
                    let retention_ms = settings::of_queue(&queue.config).retention_ms;
                    self.drop_expired(&stream, SubscriptionId::QUEUE, retention_ms).await;
                }
                Value::Topic(topic) => {
                    let retention_ms =
                        u64::try_from(topic.config.retention_seconds).unwrap_or(0) * 1_000;
                    for (_, reader) in self.catalog.subscriptions_of(record.generation) {
                        let id = SubscriptionId::of(reader.generation);
                        self.drop_expired(&stream.anew(), id, retention_ms).await;
                    }
                }
                _ => {}
            }
        }
        match (is_end, kind) {
            (false, _) => last.map(|last| (kind, last)),
            (true, Kind::Queue) => Some((Kind::Topic, Vec::new())),
            (true, _) => None,
        }
    }

    async fn drop_expired(&self, stream: &StreamRef, reader: SubscriptionId, retention_ms: u64) {
        let maintenance = &self.maintenance;
        let is_over = maintenance.head_is_over(stream, reader, retention_ms).await;
        if !matches!(is_over, Ok(true)) {
            return;
        }
        if let Err(why) = maintenance.expire_head(stream, reader, retention_ms).await {
            tracing::debug!(%why, stream = %stream.generation, "expired messages have to wait");
        }
    }
}
