//! Garbage collection of deduplication keys.
//!
//! A keyed message is forgotten once its deduplication window has expired and *every* replica has
//! settled it. Otherwise a replica that missed the ack would restore the message on the replicas
//! that forgot it (KeyGcRequiresAllReplicas). A message forwarded over a link is forgotten only
//! once its original is settled too (ForwardedIdsDeriveFromSource).

use crate::operations::Context;
use crate::quorum::coordinator::StreamRef;
use crate::repair::requests;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::limits::{DEDUP_KEY_GC_INTERVAL, OPERATION_TIMEOUT};
use tertulia_base::tasks::{Step, TaskRunner, Wake};
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::message::envelope::Original;
use tertulia_store::WriteClass;

const TASK: &str = "dedup_key_gc";
/// Number of keyed messages checked per request. Ids are hashes, so each may read an index page of
/// its own, under the stream's lock. Those pages must stay cached until the keys are removed.
const KEYS_PER_REQUEST: usize = 384;
/// Maximum number of requests for one stream before moving on to the next stream.
const REQUESTS_PER_STREAM_MAX: usize = 5_000;
/// The number of pages of forwarded messages after which a round ends if no source responds.
const UNANSWERED_PAGES_MAX: usize = 4;
/// How long a message is remembered after its deduplication window expires. A retry sent at the
/// very end of the window can be in flight for this long, and would store the message again on a
/// replica that had forgotten it.
const GRACE_MS: u64 = (OPERATION_TIMEOUT.as_secs() + 1) * 1_000;

/// Forgets expired deduplication keys.
pub struct KeyGc {
    ctx: Context,
}

impl KeyGc {
    pub(super) fn new(ctx: &Context) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone() })
    }

    /// Starts the task that forgets expired keyed messages.
    pub fn start_key_gc(self: Arc<Self>, tasks: &Arc<TaskRunner>) {
        const NEXT: Wake = Wake::after(DEDUP_KEY_GC_INTERVAL);
        tasks.start_fn(TASK, NEXT, self, |collector| async move {
            let failed = if collector.ctx.coordinator.layouts().is_voter() {
                collector.gc_dedup_keys().await
            } else {
                0
            };
            let error = "failed to remove expired keys: a replica is offline or overloaded";
            Step::next(NEXT).backlog(failed).transient_error((failed > 0).then_some(error))
        });
    }

    /// Forgets the keyed messages that are expired and settled on every replica, in all loaded
    /// streams. Returns the number of streams in which that failed.
    #[boxed]
    pub async fn gc_dedup_keys(&self) -> usize {
        let mut failed = 0;
        for cell in self.ctx.replica.cells_needing_maintenance() {
            let Some(stream) = self.ctx.coordinator.find_stream(cell.generation) else { continue };
            let collect = async {
                self.gc_sender_keys(&stream, &cell).await
                    & self.gc_forwarded_message_keys(&stream, &cell).await
            };
            let result = self.ctx.replica.tasks().isolate(TASK, cell.generation, collect).await;
            failed += usize::from(result == Ok(false));
        }
        failed
    }

    /// Returns whether it succeeded.
    async fn gc_sender_keys(&self, stream: &StreamRef, cell: &Arc<StreamCell>) -> bool {
        let mut after = None;
        for _ in 0..REQUESTS_PER_STREAM_MAX {
            let page = self.ctx.replica.with_state(cell, |state, now_ms| {
                state.key_collector().retirable_keys(now_ms, GRACE_MS, after, KEYS_PER_REQUEST)
            });
            let Some(last) = page.last().filter(|it| Some(**it) != after) else { break };
            after = Some(*last);

            let ids: Vec<KeyedId> = page.iter().map(|(_, id)| *id).collect();
            if self.forget_expired_keys(stream, cell, &ids).await.is_none() {
                return false;
            }

            if page.len() < KEYS_PER_REQUEST {
                break;
            }
        }
        true
    }

    /// Forgets forwarded messages whose originals are settled on every replica of the source
    /// (ForwardedIdsDeriveFromSource). Returns whether it succeeded.
    async fn gc_forwarded_message_keys(&self, stream: &StreamRef, cell: &Arc<StreamCell>) -> bool {
        let replica = &self.ctx.replica;
        let mut after = cell.copies_cursor.lock().take();
        let mut unanswered_pages = 0;
        // Skip an unresponsive source until the next round, so that it does not delay the other
        // sources.
        let mut unresponsive = BTreeSet::new();

        loop {
            let (copies, next) = replica.with_state(cell, |state, now_ms| {
                state.key_collector().copies_to_check(after, now_ms)
            });
            let sources = group_by_source(copies);

            unanswered_pages += usize::from(!sources.is_empty());
            for ((source, reader), copies) in sources {
                for chunk in copies.chunks(KEYS_PER_REQUEST) {
                    if unresponsive.contains(&source) {
                        break;
                    }
                    let Some(reports) = self.query_source(source, reader, chunk).await else {
                        unresponsive.insert(source);
                        break;
                    };

                    unanswered_pages = 0;
                    let expired = replica.with_state(cell, |state, now_ms| {
                        state.key_collector().record_original_checks(&reports, now_ms)
                    });
                    if !expired.is_empty()
                        && self.forget_expired_keys(stream, cell, &expired).await.is_none()
                    {
                        return false;
                    }
                }
            }

            after = next;
            if after.is_none() || unanswered_pages == UNANSWERED_PAGES_MAX {
                *cell.copies_cursor.lock() = after;
                return unresponsive.is_empty();
            }
        }
    }

    /// Returns, for each forwarded message, whether every replica of the source has settled its
    /// original for the link's reader. Returns `None` if a replica did not respond.
    async fn query_source(
        &self,
        stream: Generation,
        reader: SubscriptionId,
        copies: &[(KeyedId, Dot)],
    ) -> Option<Vec<(KeyedId, bool)>> {
        let are_settled = match self.ctx.coordinator.find_stream(stream) {
            Some(source) => {
                let dots = copies.iter().map(|(_, dot)| *dot).collect();
                let request = requests::NotPending { stream, reader, dots };
                self.confirm_on_all(&source, request, copies.len()).await?
            }
            None if self.ctx.coordinator.has_record(stream) => return None,
            // A deleted source cannot forward the messages again.
            None => vec![true; copies.len()],
        };
        Some(copies.iter().map(|(id, _)| *id).zip(are_settled).collect())
    }

    /// Returns, for each message, whether every replica confirms it, or `None` if a replica did not
    /// respond. A majority is not enough, because the offline replica may be the one that missed
    /// the ack.
    async fn confirm_on_all(
        &self,
        stream: &StreamRef,
        request: impl requests::Request<Response = Vec<bool>>,
        count: usize,
    ) -> Option<Vec<bool>> {
        let mut confirmed = vec![true; count];
        for (_, flags) in self.ctx.repairer.query_all(stream, request).await.require_all()? {
            for (i, is_confirmed) in confirmed.iter_mut().enumerate() {
                *is_confirmed &= flags.get(i) == Some(&true);
            }
        }
        Some(confirmed)
    }

    /// Forgets those of `ids` that are expired and settled on every replica. Returns `None` if that
    /// could not be determined or the write failed.
    async fn forget_expired_keys(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        ids: &[KeyedId],
    ) -> Option<()> {
        let replica = &self.ctx.replica;
        let windows = replica.with_state(cell, |state, _| state.keys().windows(ids));
        let request = requests::CanForget { stream: stream.generation, windows: windows.clone() };
        let are_expired = self.confirm_on_all(stream, request, windows.len()).await?;

        let expired = windows.into_iter().zip(are_expired).filter(|(_, is_expired)| *is_expired);
        let ids: Vec<KeyedId> = expired.map(|((id, _), _)| id).collect();

        let admission = replica.admit(WriteClass::Reserve, ids.len() * ROW_BYTES).ok()?;
        let ticket = replica.with_state(cell, |state, now_ms| {
            let changes = state.key_collector().retire_keys(&ids, now_ms);
            replica.submit(admission, cell.generation, state, changes)
        });
        // Wait for the commit, so that garbage collection does not outpace the disk.
        ticket.await.ok().map(|_| ())
    }
}

/// Groups forwarded messages by the stream and reader that they came from. Each has the dot of its
/// original.
fn group_by_source(
    copies: Vec<(KeyedId, Arc<Original>)>,
) -> BTreeMap<(Generation, SubscriptionId), Vec<(KeyedId, Dot)>> {
    let mut sources: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (id, original) in copies {
        sources.entry((original.stream, original.reader)).or_default().push((id, original.dot));
    }
    sources
}
