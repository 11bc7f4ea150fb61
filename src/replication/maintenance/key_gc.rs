//! Keyed messages are forgotten when their window is over and *no* replica has them open: one that
//! missed the ack would otherwise bring the message back to those that forgot it [F1]. Copies made by
//! links are forgotten when their originals are over, too [F17].

use super::Maintenance;
use crate::quorum::coordinator::StreamRef;
use crate::repair::{RepairRequest, RepairResponse};
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::limits::{DEDUP_KEY_GC_INTERVAL, OPERATION_TIMEOUT};
use tertulia_base::tasks::Task;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_store::WriteClass;

/// Keyed messages looked at in one go.
const CHUNK: usize = 2_048;
/// Keyed messages of one stream that are looked at in a row, before the next stream has its turn.
const PER_STREAM_MAX: usize = 100 * CHUNK;
/// How long a message is remembered after its window. A retry from the window's last moment may be on its way for
/// that long, and would store the message again at a replica that had forgotten it.
const GRACE_MS: u64 = (OPERATION_TIMEOUT.as_secs() + 1) * 1_000;

impl Maintenance {
    /// Worker: forgets keyed messages that are over. Runs for ever.
    pub async fn run_key_gc(self: Arc<Self>, task: Task) {
        loop {
            tokio::time::sleep(DEDUP_KEY_GC_INTERVAL).await;
            if !self.coordinator.layouts().is_voter() {
                continue;
            }
            task.start_run();
            self.collect_keys().await;
            task.finish_run(0, None);
        }
    }

    /// Forgets keyed messages that are over at every replica, in all streams in memory.
    pub async fn collect_keys(&self) {
        for cell in self.replica.cells_needing_maintenance() {
            if let Some(stream) = self.coordinator.find_stream(cell.generation) {
                self.collect_stream_keys(&stream, &cell).await;
                self.collect_copy_keys(&stream, &cell).await;
            }
        }
    }

    async fn collect_stream_keys(&self, stream: &StreamRef, cell: &Arc<StreamCell>) {
        // One walk: there may be many that are open still.
        let ids = self.replica.with_state(cell, |state, now_ms| {
            state.retirable_keys(now_ms, GRACE_MS, PER_STREAM_MAX)
        });
        for chunk in ids.chunks(CHUNK) {
            if self.collect_chunk(stream, cell, chunk).await.is_none() {
                return;
            }
        }
    }

    /// Forgets linked copies whose originals are settled at every replica of their source [F17].
    async fn collect_copy_keys(&self, stream: &StreamRef, cell: &Arc<StreamCell>) {
        let replica = &self.replica;
        // A source that does not answer is not asked again before the next round, and holds up no other.
        let (mut after, mut unresponsive) = (None, BTreeSet::new());
        loop {
            let (copies, next) =
                replica.with_state(cell, |state, now_ms| state.copies_to_check(after, now_ms));
            let mut sources: BTreeMap<_, Vec<(KeyedId, Dot)>> = BTreeMap::new();
            for (id, original) in copies {
                sources
                    .entry((original.stream, original.reader))
                    .or_default()
                    .push((id, original.dot));
            }
            for (source, copies) in sources {
                for chunk in copies.chunks(CHUNK) {
                    if unresponsive.contains(&source.0) {
                        break;
                    }
                    let Some(reports) = self.query_source(source, chunk).await else {
                        unresponsive.insert(source.0);
                        break;
                    };
                    let expired = replica
                        .with_state(cell, |state, now_ms| state.record_originals(&reports, now_ms));
                    if !expired.is_empty()
                        && self.collect_chunk(stream, cell, &expired).await.is_none()
                    {
                        return;
                    }
                }
            }
            after = next;
            if after.is_none() {
                return;
            }
        }
    }

    /// Which copies have an original that no replica has open for the link's reader; `None` when a replica of
    /// the source did not answer.
    async fn query_source(
        &self,
        (stream, reader): (Generation, SubscriptionId),
        copies: &[(KeyedId, Dot)],
    ) -> Option<Vec<(KeyedId, bool)>> {
        let are_settled = match self.coordinator.find_stream(stream) {
            Some(source) => {
                let dots = copies.iter().map(|(_, dot)| *dot).collect();
                let request = RepairRequest::NotPending(stream, reader, dots);
                self.confirm_on_all(&source, request, copies.len()).await?
            }
            // A deleted source sends no more copies.
            None => vec![true; copies.len()],
        };
        Some(copies.iter().map(|(id, _)| *id).zip(are_settled).collect())
    }

    /// For which messages every replica says yes; `None` when one did not answer. A majority is not enough:
    /// the replica that is away may be the one that missed the ack.
    async fn confirm_on_all(
        &self,
        stream: &StreamRef,
        request: RepairRequest,
        count: usize,
    ) -> Option<Vec<bool>> {
        let mut confirmed = vec![true; count];
        for (_, response) in self.repairer.query_all_strict(stream, request).await? {
            let RepairResponse::Settled(flags) = response else { return None };
            for (i, confirmed) in confirmed.iter_mut().enumerate() {
                *confirmed &= flags.get(i) == Some(&true);
            }
        }
        Some(confirmed)
    }

    /// Forgets those of some keyed messages that are over at every replica; `None` when that is not known, or
    /// could not be written.
    async fn collect_chunk(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        ids: &[KeyedId],
    ) -> Option<()> {
        let replica = &self.replica;
        let windows = replica.with_state(cell, |state, _| state.dedup_windows(ids));
        let request = RepairRequest::CanForget(stream.generation, windows.clone());
        let are_expired = self.confirm_on_all(stream, request, windows.len()).await?;
        let expired = windows.into_iter().zip(are_expired).filter(|(_, is_expired)| *is_expired);
        let ids: Vec<KeyedId> = expired.map(|((id, _), _)| id).collect();
        let admission = replica.admit(WriteClass::Reserve, ids.len() * ROW_BYTES).ok()?;
        let ticket = replica.with_state(cell, |state, now_ms| {
            let changes = state.retire_keys(&ids, now_ms);
            replica.submit(admission, cell.generation, state, changes)
        });
        // So that no more are forgotten than the disk keeps up with.
        ticket.await.ok().map(|_| ())
    }
}
