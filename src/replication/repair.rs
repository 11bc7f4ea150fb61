//! Repair (anti-entropy): replicas compare their state, and each pulls what it lacks.
//!
//! Because repair is pull-based, the lagging replica sets the pace, and an interrupted pull resumes
//! from what was already stored. Replicas first compare one digest per stream. Only if the digests
//! differ do they exchange intervals of sequence numbers, and only missing messages are
//! transferred. All calls use the `Repair` class, so they do not delay client requests.

pub(super) mod compare_all;
mod corrupt_messages;
mod corrupt_pages;
pub(super) mod drop_moved;
pub(super) mod handoff;
pub(super) mod key_conflicts;
pub(super) mod pull;
mod resync;
mod salvage;
pub mod schedule;
pub(super) mod scrub;
mod scrubber;
pub(super) mod wire;

use super::quorum::coordinator::{Coordinator, StreamRef};
use super::quorum::peers::CallError;
use super::replica::Replica;
use super::replica::rows::ROW_BYTES;
use super::replica::scan;
use super::replica::settings;
use super::replica::stream_cell::StreamCell;
pub use pull::PeerCopy;
use pull::defer_rejection;
pub use scrubber::ScrubSettings;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{PULL_BYTES_MAX, PULL_MESSAGES_MAX};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::op::{Change, ReplicaError};
use tertulia_protocol::stream::{Position, RepairMessage, Stream};
use tertulia_store::WriteClass;
use tokio::sync::{Mutex, Semaphore};
pub use wire::{RepairRequest, RepairResponse};

/// The timeout for one repair call.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of positions scanned at a time for a pull. Finding a position costs as much as
/// reading its message.
const SCAN_PAGE_SIZE: usize = 64;
/// Maximum pages scanned for one response, which matters when the requested messages are sparse.
const SCAN_PAGES_MAX: usize = 64;
/// Maximum keyed messages per response.
const FACTS_MAX: usize = 2_048;
/// Maximum keyed messages requested per call.
const PULL_IDS_MAX: usize = 2_048;
/// Maximum intervals of sequence numbers per response.
const GAPS_MAX: usize = 65_536;
/// Maximum attempts per response.
pub(super) const ATTEMPTS_MAX: usize = 1_024;

/// The reason why a repair did not finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RepairError {
    /// The peer did not respond, or rejected the request.
    #[error("the peer did not respond or rejected the request")]
    NoResponse,
    /// This replica cannot store the pulled data right now.
    #[error("cannot store the pulled data: {0}")]
    Rejected(#[from] ReplicaError),
}

impl From<CallError> for RepairError {
    fn from(_: CallError) -> Self {
        Self::NoResponse
    }
}

fn reader_progress(stream: &Stream, reader: SubscriptionId) -> RepairResponse {
    stream.reader_progress(reader).map_or(RepairResponse::Rejected, RepairResponse::Progress)
}

impl Replica {
    /// Handles a repair request from another replica. Everything in the response is durable on this
    /// node.
    pub async fn handle_repair(&self, request: RepairRequest) -> RepairResponse {
        let result = match request {
            RepairRequest::Compare(peer, digests) => self.compare(peer, digests).await,
            RepairRequest::Summary(stream) => {
                self.query_stream(stream, |s, now_ms| {
                    RepairResponse::Summary(Box::new(s.summary(now_ms)))
                })
                .await
            }
            RepairRequest::Settled(stream, ids) => {
                self.query_stream(stream, |s, _| RepairResponse::Settled(s.are_settled(&ids))).await
            }
            RepairRequest::CanForget(stream, messages) => {
                let query = |s: &mut Stream, now_ms| {
                    RepairResponse::Settled(s.vote_on_retirement(&messages, now_ms))
                };
                self.query_stream(stream, query).await
            }
            RepairRequest::NotPending(stream, reader, dots) => {
                self.query_stream(stream, |s, _| {
                    RepairResponse::Settled(s.are_not_pending(reader, &dots))
                })
                .await
            }
            RepairRequest::Set(stream) => {
                self.query_stream(stream, |s, _| RepairResponse::Set((**s.subscriptions()).clone()))
                    .await
            }
            RepairRequest::Keyed(stream, bucket, after) => {
                self.query_stream(stream, |s, _| {
                    let facts = s.keyed_summaries(bucket, after, FACTS_MAX);
                    RepairResponse::Keyed(s.subscriptions().fingerprint(), facts)
                })
                .await
            }
            RepairRequest::Attempts(stream, reader, dots) => {
                self.query_stream(stream, |s, _| {
                    RepairResponse::Attempts(s.export_attempts(reader, &dots, ATTEMPTS_MAX))
                })
                .await
            }
            RepairRequest::Holds(stream, ids) => {
                let holdings =
                    |s: &Stream| ids.iter().map(|id| s.is_known(Dot::Keyed(*id))).collect();
                self.query_stream(stream, |s, _| RepairResponse::Settled(holdings(s))).await
            }
            RepairRequest::Conflicts(stream, conflicts) => {
                let holdings = |s: &Stream| conflicts.iter().map(|it| s.key_occupant(it)).collect();
                self.query_stream(stream, |s, _| RepairResponse::Holdings(holdings(s))).await
            }
            RepairRequest::SetVersion(stream) => {
                self.query_stream(stream, |s, _| {
                    RepairResponse::SetVersion(s.subscriptions().version)
                })
                .await
            }
            RepairRequest::Leases(stream, reader, after) => {
                self.query_stream(stream, |s, now_ms| {
                    RepairResponse::Leases(s.lease_snapshot(reader, after, ATTEMPTS_MAX, now_ms))
                })
                .await
            }
            RepairRequest::Progress(stream, reader) => {
                self.query_stream(stream, |s, _| reader_progress(s, reader)).await
            }
            RepairRequest::Gaps(stream, below) => {
                self.query_stream(stream, |s, _| RepairResponse::Gaps(s.gaps(&below, GAPS_MAX)))
                    .await
            }
            RepairRequest::Incarnations(stream, route) => {
                self.query_stream(stream, |s, _| {
                    RepairResponse::Incarnations(s.incarnation_ranges(route))
                })
                .await
            }
            RepairRequest::Slots(peer, digests) => self.handle_slots(peer, &digests),
            RepairRequest::Verify(stream, after) => self.handle_verify(stream, after).await,
            RepairRequest::Idle(streams) => self.handle_idle(streams).await,
            RepairRequest::Pull(stream, dots, after) => self.serve_pull(stream, dots, after).await,
            RepairRequest::PullKeyed(stream, ids) => self.serve_pull_keyed(stream, &ids).await,
        };
        result.unwrap_or(RepairResponse::Rejected)
    }

    /// Returns the cell of a stream, provided that this node replicates it and its copy is not
    /// corrupt [R1].
    async fn cell_for_repair(&self, stream: Generation) -> Result<Arc<StreamCell>, ReplicaError> {
        self.check_healthy(stream)?;
        self.cell(stream).await
    }

    async fn query_stream(
        &self,
        stream: Generation,
        f: impl FnOnce(&mut Stream, u64) -> RepairResponse,
    ) -> Result<RepairResponse, ReplicaError> {
        let cell = self.cell_for_repair(stream).await?;
        let response = self.with_state(&cell, |stream, now_ms| f(stream, now_ms));
        self.store().barrier().await.map_err(|_| ReplicaError::Stopping)?;
        Ok(response)
    }

    async fn compare(
        &self,
        peer: NodeId,
        digests: Vec<(Generation, u64)>,
    ) -> Result<RepairResponse, ReplicaError> {
        let mut differing = Vec::new();
        self.check_member()?;
        for (stream, peer_digest) in digests {
            // Rows of a stream that this node does not replicate are not evidence [R1].
            if self.check_healthy(stream).is_err() {
                continue;
            }
            let is_same = match self.cell(stream).await {
                Ok(cell) => self.digest(&cell) == peer_digest,
                // This node has no record of the stream yet. Once it does, the slot digests will
                // differ.
                Err(ReplicaError::Sealed) => true,
                Err(_) => false,
            };
            if !is_same {
                self.repair_queue().push_for(peer, stream);
                differing.push(stream);
            }
        }
        self.store().barrier().await.map_err(|_| ReplicaError::Stopping)?;
        Ok(RepairResponse::Differing(differing))
    }

    /// Responds with the requested messages, in order of position.
    async fn serve_pull(
        &self,
        stream: Generation,
        dots: DotSet,
        mut after: Option<Position>,
    ) -> Result<RepairResponse, ReplicaError> {
        let store = self.store().clone();
        let next_page = move || {
            let (positions, next) =
                scan::positions(&store, stream, SubscriptionId::QUEUE, after, SCAN_PAGE_SIZE)?;
            after = next;
            let requested =
                positions.into_iter().filter(|position| dots.contains(position.1)).collect();
            Ok::<_, scan::LoadError>((requested, next))
        };
        self.serve_messages(&self.cell_for_repair(stream).await?, next_page).await
    }

    /// Responds with the requested keyed messages. Their rows are not adjacent, so they are read
    /// one by one.
    async fn serve_pull_keyed(
        &self,
        stream: Generation,
        ids: &[KeyedId],
    ) -> Result<RepairResponse, ReplicaError> {
        let cell = self.cell_for_repair(stream).await?;
        let ids = &ids[..ids.len().min(PULL_IDS_MAX)];
        let mut positions = cell.decide(|state| state.keyed_positions(ids));
        self.serve_messages(&cell, move || Ok((std::mem::take(&mut positions), None))).await
    }

    /// Responds with the messages at the positions that `next_page` returns, and with a cursor to
    /// continue from. Calls `next_page` repeatedly until the response is full or there are no more
    /// pages.
    async fn serve_messages(
        &self,
        cell: &Arc<StreamCell>,
        mut next_page: impl FnMut() -> Result<scan::PositionPage, scan::LoadError> + Send + 'static,
    ) -> Result<RepairResponse, ReplicaError> {
        let (store, stream) = (self.store().clone(), cell.generation);
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let source = (stream, self.is_only_copy(stream));
        let read = move || {
            let (mut stored, mut corrupt, mut bytes, mut next) = (Vec::new(), Vec::new(), 0, None);
            for _ in 0..SCAN_PAGES_MAX {
                let positions;
                (positions, next) = next_page()?;
                for position in positions {
                    match scan::payload(&store, source, position)? {
                        Some(message) => {
                            bytes += message.envelope.ciphertext.len();
                            stored.push(message);
                        }
                        None => corrupt.push(position),
                    }
                    if bytes >= PULL_BYTES_MAX || stored.len() >= PULL_MESSAGES_MAX {
                        return Ok((stored, corrupt, Some(position)));
                    }
                }
                if next.is_none() {
                    break;
                }
            }
            Ok::<_, scan::LoadError>((stored, corrupt, next))
        };
        let read = blocking(&**self.spawn(), read).await;
        let (stored, corrupt, next) =
            read.map_err(|error| self.handle_read_error(stream, &error))?;
        // The next summary lists these messages as corrupt, so the peer knows to pull them from
        // other replicas.
        corrupt.into_iter().for_each(|position| self.mark_message_corrupt(cell, position));
        let messages = cell.decide(|state| {
            let repaired =
                |stored: tertulia_protocol::message::envelope::StoredMessage| RepairMessage {
                    pending: state.pending_readers(stored.envelope.header.dot),
                    retained_from_ms: state.retained_from_ms(&stored),
                    envelope: stored.envelope,
                };
            // Skip messages that were settled during the read.
            stored
                .into_iter()
                .map(repaired)
                .filter(|repaired| !repaired.pending.is_empty())
                .collect()
        });
        Ok(RepairResponse::Messages(messages, next))
    }

    /// Applies a change made by repair, and waits until it is durable.
    pub(super) async fn apply_repair<T>(
        &self,
        cell: &Arc<StreamCell>,
        (class, bytes): (WriteClass, usize),
        merge: impl FnOnce(&mut Stream, u64) -> (T, Vec<Change>),
    ) -> Result<T, ReplicaError> {
        let _pass = self.deps.layouts.start_request();
        self.check_replica(cell.generation)?;
        if self.corruption().is_unreadable(cell.generation) {
            return Err(ReplicaError::Corrupt);
        }
        let admission = self.admit(class, bytes)?;
        let (result, ticket, has_changed, now_ms) = self.with_state(cell, |stream, now_ms| {
            let (result, changes) = merge(stream, now_ms);
            let has_changed = !changes.is_empty();
            (result, self.submit(admission, cell.generation, stream, changes), has_changed, now_ms)
        });
        if has_changed {
            if let Some(at_ms) = cell.wake(now_ms) {
                self.timers().set(cell, at_ms);
            }
            cell.schedule_maintenance();
            cell.notify_all();
        }
        ticket.await.map_err(|_| ReplicaError::Stopping)?;
        Ok(result)
    }
}

/// Maximum concurrent rounds that check which keyed messages a majority holds.
const MAJORITY_CHECKS_MAX: usize = 4;

/// Keeps this node's replica in sync with the other replicas.
pub struct Repairer {
    coordinator: Arc<Coordinator>,
    replica: Arc<Replica>,
    /// Held during a round that checks which keyed messages a majority holds.
    majority_checks: Semaphore,
    /// Held while a stream's rows are salvaged or deleted. Interleaving the two could leave a
    /// context without its messages.
    rewrite_lock: Mutex<()>,
}

impl Repairer {
    pub(super) fn new(coordinator: &Arc<Coordinator>) -> Arc<Self> {
        let (coordinator, replica) = (coordinator.clone(), coordinator.replica().clone());
        let majority_checks = Semaphore::new(MAJORITY_CHECKS_MAX);
        Arc::new(Self { coordinator, replica, majority_checks, rewrite_lock: Mutex::default() })
    }

    pub(super) async fn call_peer(
        &self,
        peer: NodeId,
        request: RepairRequest,
    ) -> Result<RepairResponse, RepairError> {
        let peer = self.coordinator.peers().get(peer).ok_or(RepairError::NoResponse)?;
        match wire::call(&*peer, &request, RESPONSE_TIMEOUT).await? {
            RepairResponse::Rejected => Err(RepairError::NoResponse),
            response => Ok(response),
        }
    }

    pub(super) async fn fetch_set(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
    ) -> Result<(), RepairError> {
        let request = RepairRequest::Set(cell.generation);
        let RepairResponse::Set(set) = self.call_peer(peer, request).await? else {
            return Err(RepairError::NoResponse);
        };
        let replica = &self.replica;
        let rules = |id| settings::reader_rules(replica.catalog(), cell.generation, id);
        let size = (WriteClass::Reserve, (4 + set.filters.len()) * ROW_BYTES);
        replica
            .apply_repair(cell, size, |state, now_ms| {
                ((), state.merge_subscriptions(&set, &rules, now_ms))
            })
            .await?;
        Ok(())
    }

    /// Fetches and merges a peer's state for one bucket of keyed messages. Adds missing messages to
    /// `missing_ids`, and pulls them whenever there are enough to fill a call.
    pub(super) async fn fetch_keyed_facts(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        (peer, bucket): (NodeId, u8),
        missing_ids: &mut Vec<KeyedId>,
    ) -> Result<(), RepairError> {
        let (mut after, mut deferred_error) = (None, None);
        loop {
            let request = RepairRequest::Keyed(cell.generation, bucket, after);
            let RepairResponse::Keyed(set, facts) = self.call_peer(peer, request).await? else {
                return Err(RepairError::NoResponse);
            };
            let Some(last) = facts.last() else { return deferred_error.map_or(Ok(()), Err) };
            after = Some(last.id);
            let is_end = facts.len() < FACTS_MAX;
            self.resolve_conflicts(stream, cell, &facts).await?;
            let size = (WriteClass::Reserve, facts.len() * ROW_BYTES);
            let missing = self
                .replica
                .apply_repair(cell, size, |state, now_ms| {
                    let changes = state.merge_keyed(set, &facts, now_ms);
                    (state.missing_keyed(&facts), changes)
                })
                .await?;
            missing_ids.extend(missing);
            if missing_ids.len() >= PULL_IDS_MAX {
                defer_rejection(
                    self.pull_keyed(stream, cell, peer, missing_ids).await,
                    &mut deferred_error,
                )?;
                missing_ids.clear();
            }
            if is_end {
                return deferred_error.map_or(Ok(()), Err);
            }
        }
    }

    pub(super) async fn pull_keyed(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        ids: &[KeyedId],
    ) -> Result<(), RepairError> {
        let mut remaining = ids;
        while !remaining.is_empty() {
            drop(self.replica.admit(WriteClass::Growth, PULL_BYTES_MAX)?);
            let batch = &remaining[..remaining.len().min(PULL_IDS_MAX)];
            let request = RepairRequest::PullKeyed(stream.generation, batch.to_vec());
            let RepairResponse::Messages(messages, next) = self.call_peer(peer, request).await?
            else {
                return Err(RepairError::NoResponse);
            };
            self.store_messages(stream, cell, messages).await?;
            let last = next.and_then(|(_, dot)| batch.iter().position(|id| dot == Dot::Keyed(*id)));
            remaining = &remaining[last.map_or(batch.len(), |last| last + 1)..];
        }
        Ok(())
    }

    pub(super) async fn pull(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        dots: &DotSet,
    ) -> Result<(), RepairError> {
        if dots.is_empty() {
            return Ok(());
        }
        // Do not pull while the disk is full, or the same messages would be transferred repeatedly.
        drop(self.replica.admit(WriteClass::Growth, PULL_BYTES_MAX)?);
        let fetch_page = |after| async move {
            let request = RepairRequest::Pull(stream.generation, dots.clone(), after);
            match self.call_peer(peer, request).await? {
                RepairResponse::Messages(messages, next) => Ok((messages, next)),
                _ => Err(RepairError::NoResponse),
            }
        };
        let (mut messages, mut next) = fetch_page(None).await?;
        while next.is_some() {
            // The peer reads the next page while this node writes the current one.
            let storing = self.store_messages(stream, cell, messages);
            ((), (messages, next)) =
                futures_util::future::try_join(storing, fetch_page(next)).await?;
        }
        self.store_messages(stream, cell, messages).await
    }

    async fn store_messages(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        messages: Vec<RepairMessage>,
    ) -> Result<(), RepairError> {
        // A message that fails to decrypt is corrupt on the peer, and is not stored [G18].
        let is_intact = |repaired: &RepairMessage| stream.decrypt(&repaired.envelope).is_some();
        let messages: Vec<RepairMessage> = messages.into_iter().filter(is_intact).collect();
        if messages.is_empty() {
            return Ok(());
        }
        let weight = |r: &RepairMessage| r.envelope.ciphertext.len() + ROW_BYTES;
        let size = (WriteClass::Growth, messages.iter().map(weight).sum());
        metrics::counter!("tertulia_messages_repaired_total").increment(messages.len() as u64);
        self.replica
            .apply_repair(cell, size, |state, now_ms| ((), state.merge_messages(&messages, now_ms)))
            .await?;
        Ok(())
    }

    pub(super) async fn fetch_dead_letter_states(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        reader: SubscriptionId,
        mut dots: DotSet,
    ) -> Result<(), RepairError> {
        while !dots.is_empty() {
            let request = RepairRequest::Attempts(cell.generation, reader, dots.clone());
            let RepairResponse::Attempts(attempts) = self.call_peer(peer, request).await? else {
                return Err(RepairError::NoResponse);
            };
            if attempts.is_empty() {
                return Ok(());
            }
            dots.subtract(&attempts.iter().map(|attempt| attempt.position.1).collect());
            let size = (WriteClass::Reserve, attempts.len() * ROW_BYTES);
            self.replica
                .apply_repair(cell, size, |state, now_ms| {
                    ((), state.merge_dead_letter_states(reader, &attempts, now_ms))
                })
                .await?;
        }
        Ok(())
    }
}
