//! The maintenance task: drops expired messages, dead-letters messages that failed too often, and
//! deletes purged rows.

use super::Messaging;
use crate::{BrokerError, BrokerResult};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::tasks::Task;
use tertulia_protocol::record::{Kind, Record, RecordKey, Value};
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::replica::settings;
use tokio::time::Instant;

/// The interval at which the task runs when it is not notified.
const RUN_INTERVAL: Duration = Duration::from_secs(5);
/// The backoff after the task fails to lease messages that it must process. Random jitter of up to
/// the same length is added. Without a backoff the task would spin, because releasing its leases
/// notifies it again.
const BACKOFF_MS: u64 = 100;
/// How long a stream's maintenance must keep failing before that is reported. Brief failures are
/// normal under backpressure and during layout changes.
const FAILURE_GRACE: Duration = Duration::from_secs(10);
/// The maximum number of streams whose first message is checked in one run.
const STREAMS_PER_SCAN: usize = 1_000;

/// Streams with a scheduled retry.
type RetrySet = Arc<Mutex<BTreeSet<Generation>>>;

fn lock_retries(retries: &RetrySet) -> MutexGuard<'_, BTreeSet<Generation>> {
    retries.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Messaging {
    /// Runs the maintenance task until the node stops.
    #[boxed]
    pub async fn run_maintenance(self: Arc<Self>, task: Task) {
        let queue = self.coordinator.replica().maintenance_queue().clone();
        // Start with messages whose move between two streams was interrupted by a crash.
        self.schedule_linked_topics();
        let mut health = self.coordinator.peers().health().subscribe();
        let mut cursor = None;
        let retries = RetrySet::default();
        // Failed streams are always retried, so each entry is eventually removed or reported.
        let mut failing_since = BTreeMap::new();
        let mut scan_timer = tokio::time::interval(RUN_INTERVAL);
        scan_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = queue.signal.notified() => task.start_run(),
                // This node may have become the dispatcher of messages that were left unforwarded.
                Ok(()) = health.changed() => {
                    task.start_run();
                    self.schedule_linked_topics();
                }
                _ = scan_timer.tick() => {
                    task.start_run();
                    cursor = self.scan_for_expired_messages(cursor).await;
                }
                () = self.stopping.cancelled() => return,
            }
            let (mut has_remaining, mut deferred_count, mut last_error) = (false, 0, None);
            for generation in queue.take() {
                let result = self.maintain_stream(generation).await;
                has_remaining |= result.as_ref().is_ok_and(|remaining| *remaining);
                let Err(error) = result else {
                    failing_since.remove(&generation);
                    continue;
                };
                let since = failing_since.entry(generation).or_insert_with(Instant::now);
                if since.elapsed() >= FAILURE_GRACE {
                    tracing::warn!(stream = %generation, %error, "maintenance of a queue or topic failed; will retry");
                    last_error = Some(error.to_string());
                }
                metrics::counter!("tertulia_maintenance_errors_total").increment(1);
                deferred_count += 1;
                self.retry_later(&retries, generation);
            }
            task.finish_run(queue.len() + deferred_count, last_error);
            if has_remaining {
                let backoff = Duration::from_millis(BACKOFF_MS + self.rng.below(BACKOFF_MS));
                tokio::select! {
                    () = tokio::time::sleep(backoff) => {}
                    () = self.stopping.cancelled() => return,
                }
            }
        }
    }

    /// Schedules a maintenance retry for a stream, unless one is already scheduled.
    fn retry_later(&self, retries: &RetrySet, generation: Generation) {
        if !lock_retries(retries).insert(generation) {
            return;
        }
        let replica = self.coordinator.replica();
        let (queue, retries) = (replica.maintenance_queue().clone(), retries.clone());
        replica.spawn().task(Box::pin(async move {
            tokio::time::sleep(RUN_INTERVAL).await;
            lock_retries(&retries).remove(&generation);
            queue.push(generation);
        }));
    }

    /// Runs pending maintenance on a stream, if this node replicates it. Returns whether any
    /// message could not be leased or moved.
    pub(crate) async fn maintain_stream(&self, generation: Generation) -> BrokerResult<bool> {
        let has_published =
            self.coordinator.replica().maintenance_queue().take_published(generation);
        let Some((key, record)) = self.catalog.stream_by_generation(generation) else {
            return Ok(false);
        };
        let Some(stream) = self.objects.live_stream(&record) else { return Ok(false) };
        if !stream.view.contains(self.coordinator.replica().node()) {
            return Ok(false);
        }
        let mut has_remaining = false;
        let to_error = |error| {
            tracing::debug!(%error, stream = %generation, "replica rejected a maintenance request");
            BrokerError::Overloaded {
                reason: "a replica rejected a maintenance request for a queue or topic; \
                      the broker will retry automatically",
            }
        };
        let cell = self.coordinator.replica().cell(generation).await.map_err(to_error)?;
        for reader in cell.decide(|state| state.readers()) {
            let report = self
                .maintenance
                .maintain(&stream.with_new_deadline(), reader)
                .await
                .map_err(to_error)?;
            has_remaining |= report.has_remaining;
            if report.dead_lettered > 0 {
                metrics::counter!("tertulia_messages_dead_lettered_total")
                    .increment(report.dead_lettered);
            }
            if report.expired + report.dead_lettered > 0 {
                tracing::debug!(stream = %generation, ?report, "finished expiring and dead-lettering messages");
            }
        }
        // Messages are normally moved only by the dispatcher. If the other replicas did it too, they
        // would keep competing for messages that the dispatcher is already moving.
        let is_dispatcher = self.coordinator.is_dispatcher(&stream);
        if is_dispatcher {
            has_remaining |= self.move_dead_letters(&key, &record, &stream).await;
        }
        if let Value::Topic(topic) = &record.value
            && (is_dispatcher || has_published && rule_on(Rule::CoordinatorsRunLinks))
        {
            self.forward_pending_messages(&record, topic).await.map_err(to_error)?;
        }
        Ok(has_remaining)
    }

    /// Scans the next page of streams after the cursor `after`, and drops the expired messages at
    /// the head of each stream. Scans queues first, then topics. Returns the next cursor, or `None`
    /// at the end.
    pub(crate) async fn scan_for_expired_messages(
        &self,
        after: Option<(Kind, Vec<u8>)>,
    ) -> Option<(Kind, Vec<u8>)> {
        let (kind, after) = match after {
            Some((kind, after)) => (kind, Some(after)),
            None => (Kind::Queue, None),
        };
        let filter = |_: &RecordKey, _: &Record| true;
        let page = self.catalog.page(kind, b"", after.as_deref(), STREAMS_PER_SCAN, &filter);
        let last = page.last().map(|(key, _)| key.name.clone());
        let is_last_page = page.len() < STREAMS_PER_SCAN;
        for (_, record) in page {
            let Some(stream) = self.objects.live_stream(&record) else { continue };
            if self.has_links(&record) {
                self.coordinator.replica().maintenance_queue().push(record.generation);
            }
            match &record.value {
                Value::Queue(queue) => {
                    let retention_ms = settings::queue_rules(&queue.config).retention_ms;
                    self.drop_expired_messages(&stream, SubscriptionId::QUEUE, retention_ms).await;
                }
                Value::Topic(topic) => {
                    let retention_ms =
                        u64::try_from(topic.config.retention_seconds).unwrap_or(0) * 1_000;
                    for (_, reader) in self.catalog.subscriptions_of(record.generation) {
                        let id = SubscriptionId::from_generation(reader.generation);
                        self.drop_expired_messages(&stream.with_new_deadline(), id, retention_ms)
                            .await;
                    }
                    if let Ok(keep_seconds @ 1..) = u64::try_from(topic.config.keep_seconds) {
                        let (stream, id) = (stream.with_new_deadline(), SubscriptionId::HISTORY);
                        self.drop_expired_messages(&stream, id, keep_seconds * 1_000).await;
                    }
                }
                _ => {}
            }
        }
        match (is_last_page, kind) {
            (false, _) => last.map(|last| (kind, last)),
            (true, Kind::Queue) => Some((Kind::Topic, Vec::new())),
            (true, _) => None,
        }
    }

    async fn drop_expired_messages(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        retention_ms: u64,
    ) {
        let maintenance = &self.maintenance;
        let is_expired = maintenance.is_head_expired(stream, reader, retention_ms).await;
        if !matches!(is_expired, Ok(true)) {
            return;
        }
        if let Err(error) = maintenance.expire_head(stream, reader, retention_ms).await {
            tracing::debug!(%error, stream = %stream.generation, "failed to drop expired messages");
        }
    }
}
