//! Keyed messages are forgotten when their window is over and *no* replica has them open: one that
//! missed the ack would otherwise bring the message back to those that forgot it [F1]. Copies made by
//! links are forgotten when their originals are over, too [F17].

use super::Maintenance;
use crate::quorum::coordinator::StreamRef;
use crate::repair::{RepairAnswer, RepairRequest};
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::limits::{OPERATION_TIME, RETIRE_PERIOD};
use tertulia_base::roster::Worker;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_store::WriteClass;

/// Keyed messages looked at in one go.
const CHUNK: usize = 2_048;
/// Keyed messages of one stream that are looked at in a row, before the next stream has its turn.
const IN_A_ROW: usize = 100 * CHUNK;
/// How long a message is remembered after its window. A retry from the window's last moment may be on its way for
/// that long, and would store the message again at a replica that had forgotten it.
const GRACE_MS: u64 = (OPERATION_TIME.as_secs() + 1) * 1_000;

impl Maintenance {
    /// Worker: forgets keyed messages that are over. Runs for ever.
    pub async fn run_retiring(self: Arc<Self>, worker: Worker) {
        loop {
            tokio::time::sleep(RETIRE_PERIOD).await;
            if !self.coordinator.layouts().votes() {
                continue;
            }
            worker.begins();
            self.retire_keyed().await;
            worker.rests(0, None);
        }
    }

    /// Forgets keyed messages that are over at every replica, in all streams in memory.
    pub async fn retire_keyed(&self) {
        for cell in self.replica.in_need_of_upkeep() {
            if let Some(stream) = self.coordinator.stream_of(cell.generation) {
                self.retire_keyed_of(&stream, &cell).await;
                self.retire_copies_of(&stream, &cell).await;
            }
        }
    }

    async fn retire_keyed_of(&self, stream: &StreamRef, cell: &Arc<StreamCell>) {
        // One walk: there may be many that are open still.
        let ids =
            self.replica.look(cell, |state, now_ms| state.retirable(now_ms, GRACE_MS, IN_A_ROW));
        for some in ids.chunks(CHUNK) {
            if self.retire_some(stream, cell, some).await.is_none() {
                return;
            }
        }
    }

    /// Forgets linked copies whose originals are settled at every replica of their source [F17].
    async fn retire_copies_of(&self, stream: &StreamRef, cell: &Arc<StreamCell>) {
        let replica = &self.replica;
        // A source that does not answer is not asked again before the next round, and holds up no other.
        let (mut after, mut silent) = (None, BTreeSet::new());
        loop {
            let (copies, next) =
                replica.look(cell, |state, now_ms| state.ended_copies(after, now_ms));
            let mut sources: BTreeMap<_, Vec<(KeyedId, Dot)>> = BTreeMap::new();
            for (id, it) in copies {
                sources.entry((it.stream, it.reader)).or_default().push((id, it.dot));
            }
            for (source, copies) in sources {
                for some in copies.chunks(CHUNK) {
                    if silent.contains(&source.0) {
                        break;
                    }
                    let Some(told) = self.ask_source(source, some).await else {
                        silent.insert(source.0);
                        break;
                    };
                    let over =
                        replica.look(cell, |state, now_ms| state.note_originals(&told, now_ms));
                    if !over.is_empty() && self.retire_some(stream, cell, &over).await.is_none() {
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
    async fn ask_source(
        &self,
        (stream, reader): (Generation, SubscriptionId),
        copies: &[(KeyedId, Dot)],
    ) -> Option<Vec<(KeyedId, bool)>> {
        let have_left = match self.coordinator.stream_of(stream) {
            Some(source) => {
                let dots = copies.iter().map(|(_, dot)| *dot).collect();
                let request = RepairRequest::HaveLeft(stream, reader, dots);
                self.do_all_say(&source, request, copies.len()).await?
            }
            // A deleted source sends no more copies.
            None => vec![true; copies.len()],
        };
        Some(copies.iter().map(|(id, _)| *id).zip(have_left).collect())
    }

    /// For which messages every replica says yes; `None` when one did not answer. A majority is not enough:
    /// the replica that is away may be the one that missed the ack.
    async fn do_all_say(
        &self,
        stream: &StreamRef,
        request: RepairRequest,
        count: usize,
    ) -> Option<Vec<bool>> {
        let mut all_say = vec![true; count];
        for (_, answer) in self.repairer.ask_every(stream, request).await? {
            let RepairAnswer::Settled(said) = answer else { return None };
            for (i, all_say) in all_say.iter_mut().enumerate() {
                *all_say &= said.get(i) == Some(&true);
            }
        }
        Some(all_say)
    }

    /// Forgets those of some keyed messages that are over at every replica; `None` when that is not known, or
    /// could not be written.
    async fn retire_some(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        ids: &[KeyedId],
    ) -> Option<()> {
        let replica = &self.replica;
        let asked = replica.look(cell, |state, _| state.windows(ids));
        let request = RepairRequest::AreOver(stream.generation, asked.clone());
        let are_over = self.do_all_say(stream, request, asked.len()).await?;
        let over = asked.into_iter().zip(are_over).filter(|(_, is_over)| *is_over);
        let ids: Vec<KeyedId> = over.map(|((id, _), _)| id).collect();
        let admission = replica.admit(WriteClass::Reserve, ids.len() * ROW_BYTES).ok()?;
        let ticket = replica.look(cell, |state, now_ms| {
            let changes = state.retire(&ids, now_ms);
            replica.submit(admission, cell.generation, state, changes)
        });
        // So that no more are forgotten than the disk keeps up with.
        ticket.await.ok().map(|_| ())
    }
}
