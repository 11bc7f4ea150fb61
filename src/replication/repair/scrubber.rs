//! The background scrubber: reads every stream on this node slowly, so that damage is repaired while the other copies
//! are still good. It loads a stream into memory only if one of its messages is damaged.

use super::Repairer;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::ids::Generation;
use tertulia_base::roster::Worker;
use tertulia_protocol::op::ReplicaRefusal;

/// From the start of the node to the first pass. A start has enough to read.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(3_600);
/// From the end of a pass to the next one.
const PASS_PERIOD: Duration = Duration::from_secs(24 * 3_600);
/// The rate at which payloads are read, at most.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// Added to the pause after each read, so that small messages and empty queues are limited too.
const MIN_PAUSE: Duration = Duration::from_millis(20);

impl Repairer {
    /// Worker: scrubs all streams once a day. Runs for ever.
    pub(crate) async fn run_scrubber(&self, worker: Worker) {
        tokio::time::sleep(FIRST_PASS_DELAY).await;
        loop {
            worker.begins();
            let skipped = self.scrub_all().await;
            let error =
                (skipped > 0).then(|| format!("{skipped} queues and topics could not be read"));
            worker.rests(skipped, error);
            tokio::time::sleep(PASS_PERIOD).await;
        }
    }

    /// One pass over all streams that this node replicates. Returns how many of them could not be read.
    pub async fn scrub_all(&self) -> usize {
        let replica = &self.replica;
        let mut streams = replica.catalog().streams();
        streams.retain(|stream| replica.check_replica(*stream).is_ok());
        let mut skipped = 0;
        while let Some(stream) = streams.pop() {
            // Other errors mean that the stream was deleted or moved meanwhile.
            skipped += usize::from(self.scrub_slowly(stream).await == Err(ReplicaRefusal::Damaged));
            metrics::gauge!("tertulia_scrub_remaining_streams").set(streams.len() as f64);
        }
        let now_seconds = self.coordinator.clock().wall_ms() / 1_000;
        metrics::gauge!("tertulia_scrub_last_pass_timestamp_seconds").set(now_seconds as f64);
        skipped
    }

    async fn scrub_slowly(&self, stream: Generation) -> Result<(), ReplicaRefusal> {
        let (replica, mut after) = (&self.replica, None);
        replica.check_sound(stream)?;
        replica.read(stream).await?;
        loop {
            let stride = self.read_stride(stream, after).await?;
            replica.check_sound(stream)?;
            if !stride.damaged.is_empty() {
                let cell = replica.cell(stream).await?;
                stride.damaged.into_iter().for_each(|place| replica.note_hole(&cell, place));
            }
            let pause = Duration::from_millis(stride.bytes * 1_000 / BYTES_PER_SECOND);
            tokio::time::sleep(MIN_PAUSE + pause).await;
            after = stride.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}
