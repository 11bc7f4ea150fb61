//! The background scrubber. It slowly reads all data on this node, so that corruption is repaired
//! while the other replicas are still intact. It loads a stream into memory only if one of its
//! messages is corrupt.

use super::Repairer;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::clock::Clock;
use tertulia_base::env::blocking;
use tertulia_base::ids::Generation;
use tertulia_base::tasks::{Step, Task, TaskRunner, Wake};
use tertulia_protocol::op::ReplicaError;
use tertulia_store::{CacheCheck, RowOp, Table, WriteClass};

const TASK: &str = "scrubber";
/// The minimum delay before the first pass, because startup already reads heavily. If the scrub
/// interval is shorter, it is used instead.
const START_DELAY: Duration = Duration::from_secs(60);
/// The minimum pause after each read, so that small messages and empty queues are throttled too.
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// The number of metadata rows read at a time.
const ROWS_PER_READ: usize = 256;
/// The key in [`Table::Node`] that stores when the last pass finished, as a little-endian `u64` of
/// Unix time in ms.
const LAST_PASS_KEY: &[u8] = b"scrubbed";

/// The `store.scrub_*` settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubSettings {
    /// The time from the end of one pass to the start of the next (`store.scrub_interval_seconds`).
    pub interval: Duration,
    /// The maximum read rate (`store.scrub_bytes_per_second`). Must not be 0.
    pub bytes_per_second: u64,
}

impl Default for ScrubSettings {
    fn default() -> Self {
        Self { interval: Duration::from_secs(24 * 3_600), bytes_per_second: 8 << 20 }
    }
}

impl ScrubSettings {
    async fn pause_after(&self, bytes: u64) {
        tokio::time::sleep(
            MIN_PAUSE + Duration::from_millis(bytes * 1_000 / self.bytes_per_second),
        )
        .await;
    }
}

struct Scrubber {
    repairer: Arc<Repairer>,
    settings: ScrubSettings,
    is_scheduled: bool,
}

impl Task for Scrubber {
    async fn step(&mut self) -> Step {
        if !std::mem::replace(&mut self.is_scheduled, true) {
            return Step::next(Wake::after(self.repairer.first_scrub_delay(self.settings).await));
        }
        let skipped = self.repairer.scrub_all(self.settings).await;
        let error = (skipped > 0).then(|| format!("skipped {skipped} corrupt queues or topics"));
        Step::next(Wake::after(self.settings.interval)).backlog(skipped).error(error)
    }
}

impl Repairer {
    /// Starts the task that makes a pass after every interval. The schedule survives restarts.
    pub fn start_scrubber(self: Arc<Self>, tasks: &Arc<TaskRunner>, settings: ScrubSettings) {
        tasks.start(TASK, move || Scrubber {
            repairer: self.clone(),
            settings,
            is_scheduled: false,
        });
    }

    async fn first_scrub_delay(&self, settings: ScrubSettings) -> Duration {
        let store = self.replica.store().clone();
        let read = move || store.get(Table::Node, LAST_PASS_KEY);
        let row = blocking(&**self.replica.spawn(), read).await.ok().flatten();
        let last_ms = row.and_then(|it| it.bytes[..].try_into().ok()).map_or(0, u64::from_le_bytes);
        self.replica.corruption().set_last_scrub(last_ms);

        let age = Duration::from_millis(self.coordinator.clock().wall_ms().saturating_sub(last_ms));
        let due_in = settings.interval.saturating_sub(age);
        due_in.max(START_DELAY.min(settings.interval))
    }

    /// Runs one pass over the metadata and all streams that this node replicates. Returns the
    /// number of unreadable streams, which are left to repair.
    #[boxed]
    pub async fn scrub_all(&self, settings: ScrubSettings) -> usize {
        let replica = &self.replica;
        let mut streams = replica.catalog().streams();
        streams.retain(|stream| replica.check_replica(*stream).is_ok());
        replica.corruption().set_scrub_remaining(streams.len());

        replica.store().repair_header();
        for table in [Table::Node, Table::Records, Table::Acceptors] {
            self.scrub_table(table, settings).await;
        }

        let mut skipped = 0;
        while let Some(stream) = streams.pop() {
            // Other errors mean that the stream was deleted or moved during the pass.
            let scrub = self.scrub_throttled(stream, settings);
            let result = replica.tasks().isolate(TASK, stream, scrub).await;
            skipped += usize::from(result == Ok(Err(ReplicaError::Corrupt)));
            replica.corruption().set_scrub_remaining(streams.len());
        }

        if self.verify_cached_pages(Some(settings)).await {
            self.record_finished_pass();
        }
        skipped
    }

    /// Notes the time of the last pass, in memory and on disk.
    fn record_finished_pass(&self) {
        let replica = &self.replica;
        let now_ms = self.coordinator.clock().wall_ms();
        replica.corruption().set_last_scrub(now_ms);

        // If this row is lost, the node merely scrubs earlier than necessary after a restart, so do
        // not wait for the commit.
        let key = LAST_PASS_KEY.to_vec();
        let bytes = now_ms.to_le_bytes().to_vec();
        let row = RowOp::Put { table: Table::Node, key: key.into(), tag: 1, bytes: bytes.into() };
        if let Ok(admission) = replica.store().admit(WriteClass::Reserve, row.bytes()) {
            drop(replica.store().submit_internal(admission, vec![row]));
        }
    }

    /// Verifies the on-disk contents of cached table pages, which ordinary reads never fetch from
    /// disk. Throttled by `settings`, if given. Returns `false` if the node must restart to repair
    /// a page.
    #[boxed]
    pub async fn verify_cached_pages(&self, settings: Option<ScrubSettings>) -> bool {
        let mut from = 0;
        loop {
            let store = self.replica.store().clone();
            match blocking(&**self.replica.spawn(), move || store.verify_cached_pages(from)).await {
                CacheCheck::Done => return true,
                // Do not restart a single node. Its cache may hold the only intact copy of the
                // page, which the rebuild writes back.
                CacheCheck::Corrupt if self.coordinator.layouts().is_single_node() => {}
                CacheCheck::Corrupt => {
                    self.replica.corruption().request_restart();
                    return false;
                }
                CacheCheck::More { bytes, next } => {
                    from = next;
                    if let Some(settings) = settings {
                        settings.pause_after(bytes).await;
                    }
                }
            }
        }
    }

    /// Reads all rows of a table. That is sufficient, because the store reports corrupt rows and
    /// triggers a rebuild for corrupt pages.
    async fn scrub_table(&self, table: Table, settings: ScrubSettings) {
        let mut from = Bound::<Vec<u8>>::Unbounded;
        loop {
            let store = self.replica.store().clone();
            let read = move || {
                store.keys(table, from.as_ref().map(Vec::as_slice), Bound::Unbounded, ROWS_PER_READ)
            };
            let keys = blocking(&**self.replica.spawn(), read).await.unwrap_or_default();
            let Some((last, _)) = keys.last() else { return };
            from = Bound::Excluded(last.clone());
            settings
                .pause_after(keys.iter().filter_map(|(_, size)| *size).sum::<usize>() as u64)
                .await;
        }
    }

    async fn scrub_throttled(
        &self,
        stream: Generation,
        settings: ScrubSettings,
    ) -> Result<(), ReplicaError> {
        let replica = &self.replica;
        let mut after = None;
        replica.check_healthy(stream)?;
        replica.verify_rows(stream).await?;
        loop {
            let batch = replica.verify_batch(stream, after).await?;
            replica.check_healthy(stream)?;
            settings.pause_after(batch.bytes).await;
            after = batch.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}
