//! Serves the repair requests of other replicas.

use super::requests::MessagePage;
use super::{ATTEMPTS_MAX, PULL_IDS_MAX, RepairRequest, RepairResponse};
use crate::replica::stream_cell::StreamCell;
use crate::replica::{Replica, scan};
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::env::blocking;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{FAN_OUT_ROWS_MAX, PULL_BYTES_MAX, PULL_MESSAGES_MAX};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::StoredMessage;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::{
    CHUNKS_PER_CALL_MAX, Comparison, Location, MIN_DOT, Position, Stream,
};
use tertulia_store::Store;

/// The number of positions scanned at a time for a pull. Finding a position costs as much as
/// reading its message.
const POSITIONS_PER_PAGE: usize = 64;
/// Maximum number of pages scanned for one response, which matters when the requested messages are
/// sparse.
const SCAN_PAGES_MAX: usize = 64;
/// Maximum number of intervals of sequence numbers per response.
const GAPS_MAX: usize = 65_536;
/// Maximum number of dead letters per response, apart from leased ones.
const DEAD_LETTERS_MAX: usize = 16_384;

/// Serves a request that needs a stream's hashes.
fn query_hashes(
    comparison: &mut Comparison<'_>,
    request: &RepairRequest,
    layout_version: u64,
) -> RepairResponse {
    match request {
        RepairRequest::Changes(_, query) => {
            RepairResponse::Changes(Box::new(comparison.changes(query)), layout_version)
        }
        RepairRequest::DifferingRanges(_, ranges) => {
            RepairResponse::Settled(comparison.differing_ranges(ranges))
        }
        RepairRequest::ListRanges(_, ranges) => {
            RepairResponse::Listings(comparison.list_ranges(ranges))
        }
        _ => RepairResponse::Rejected,
    }
}

/// Returns a position that precedes all messages with this wall time in ms.
fn position_before(wall_ms: u64) -> Position {
    (Hlc { wall_ms, logical: 0, node: NodeId(0) }, MIN_DOT)
}

/// Serves a request that needs only a stream's in-memory state.
fn query_state(
    state: &mut Stream,
    request: RepairRequest,
    layout_version: u64,
    now_ms: u64,
) -> RepairResponse {
    match request {
        RepairRequest::Describe(_, chunks, windows)
            if chunks.len().max(windows.len()) <= CHUNKS_PER_CALL_MAX =>
        {
            RepairResponse::Description(Box::new(state.replicated().describe(&chunks, &windows)))
        }
        RepairRequest::Availability(_, dots) => {
            RepairResponse::Availability(state.replicated().availability(&dots))
        }
        RepairRequest::SourceReport(_, reader) => state
            .source_report(reader, GAPS_MAX)
            .map_or(RepairResponse::Rejected, RepairResponse::SourceReport),
        RepairRequest::DeadLetters(_, reader) => {
            let dots = state
                .reader(reader)
                .map_or(Some(DotSet::new()), |it| it.dead_dots(DEAD_LETTERS_MAX));
            RepairResponse::DeadLetters(dots, layout_version)
        }
        RepairRequest::SubscriptionsVersion(_) => {
            RepairResponse::SubscriptionsVersion(state.subscriptions().version, layout_version)
        }
        RepairRequest::Settled(_, ids) => {
            RepairResponse::Settled(state.key_collector().are_settled(&ids))
        }
        RepairRequest::CanForget(_, messages) => {
            RepairResponse::Settled(state.key_collector().vote_on_retirement(&messages, now_ms))
        }
        RepairRequest::NotPending(_, reader, dots) => RepairResponse::Settled(
            dots.iter().map(|dot| !state.is_pending(reader, *dot)).collect(),
        ),
        RepairRequest::Subscriptions(_) => {
            RepairResponse::Subscriptions((**state.subscriptions()).clone())
        }
        RepairRequest::Attempts(_, reader, dots) => RepairResponse::Attempts(
            state.with_reader(reader, |it| it.export_attempts(&dots, ATTEMPTS_MAX)),
        ),
        RepairRequest::Holds(_, ids) => {
            RepairResponse::Settled(ids.iter().map(|id| state.is_known(Dot::Keyed(*id))).collect())
        }
        RepairRequest::Conflicts(_, conflicts) => {
            RepairResponse::Holdings(conflicts.iter().map(|it| state.keys().occupant(it)).collect())
        }
        RepairRequest::Leases(_, reader, after) => RepairResponse::Leases(
            state.with_reader(reader, |it| it.lease_snapshot(after, ATTEMPTS_MAX, now_ms)),
        ),
        RepairRequest::Progress(_, reader) => {
            state.reader_progress(reader).map_or(RepairResponse::Rejected, RepairResponse::Progress)
        }
        RepairRequest::Gaps(_, below) => {
            RepairResponse::Gaps(state.context().first_gaps(&below, GAPS_MAX))
        }
        RepairRequest::ListGroups(_, ranges) => {
            RepairResponse::Groups(state.list_group_ranges(&ranges))
        }
        RepairRequest::Incarnations(_, path) => {
            RepairResponse::Incarnations(state.incarnation_ranges(path))
        }
        _ => RepairResponse::Rejected,
    }
}

impl Replica {
    /// Handles a repair request from another replica. Everything in the response is durable on this
    /// node.
    #[boxed]
    pub async fn handle_repair(&self, request: RepairRequest) -> RepairResponse {
        let result = match request {
            RepairRequest::Compare(peer, digests) => self.compare(peer, digests).await,
            RepairRequest::Slots(peer, digests) => self.handle_slots(peer, &digests),
            RepairRequest::Verify(stream, after) => self.handle_verify(stream, after).await,
            RepairRequest::Idle(streams) => self.serve_idle_snapshots(streams).await,
            RepairRequest::Pull(stream, dots, after) => self.serve_pull(stream, dots, after).await,
            RepairRequest::PullListed(stream, dots) => self.serve_pull_listed(stream, &dots).await,
            RepairRequest::Changes(stream, _)
            | RepairRequest::DifferingRanges(stream, _)
            | RepairRequest::ListRanges(stream, _) => {
                self.serve_from_hashes(stream, &request).await
            }
            RepairRequest::Describe(stream, ..)
            | RepairRequest::Availability(stream, _)
            | RepairRequest::SourceReport(stream, _)
            | RepairRequest::DeadLetters(stream, _)
            | RepairRequest::Settled(stream, _)
            | RepairRequest::CanForget(stream, _)
            | RepairRequest::NotPending(stream, ..)
            | RepairRequest::Subscriptions(stream)
            | RepairRequest::Attempts(stream, ..)
            | RepairRequest::Holds(stream, _)
            | RepairRequest::Conflicts(stream, _)
            | RepairRequest::SubscriptionsVersion(stream)
            | RepairRequest::Leases(stream, ..)
            | RepairRequest::Progress(stream, _)
            | RepairRequest::Gaps(stream, _)
            | RepairRequest::ListGroups(stream, _)
            | RepairRequest::Incarnations(stream, _) => {
                self.query_stream(stream, |state, now_ms| {
                    // Read under the stream's lock, so that the version is no older than the state.
                    let layout_version = self.deps.layouts.current().layout.version;
                    query_state(state, request, layout_version, now_ms)
                })
                .await
            }
        };
        result.unwrap_or(RepairResponse::Rejected)
    }

    /// Returns the cell of a stream, provided that this node has a replica of it that is not
    /// corrupt (OnlyReplicasVote).
    pub(super) async fn cell_for_repair(
        &self,
        stream: Generation,
    ) -> Result<Arc<StreamCell>, ReplicaError> {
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

    async fn serve_from_hashes(
        &self,
        stream: Generation,
        request: &RepairRequest,
    ) -> Result<RepairResponse, ReplicaError> {
        let cell = self.cell_for_repair(stream).await?;
        let query = |comparison: &mut Comparison<'_>| {
            query_hashes(comparison, request, self.deps.layouts.current().layout.version)
        };
        let response = self.with_hashes(&cell, query).await;
        // Hashing may have taken a while.
        self.check_healthy(stream)?;
        self.store().barrier().await.map_err(|_| ReplicaError::Stopping)?;
        Ok(response)
    }

    async fn compare(
        &self,
        peer: NodeId,
        digests: Vec<(Generation, u64)>,
    ) -> Result<RepairResponse, ReplicaError> {
        self.check_member()?;

        let mut differing = Vec::new();
        for (stream, peer_digest) in digests {
            // Skip a stream that this node does not replicate, because its leftover rows say
            // nothing about the stream's current state (OnlyReplicasVote).
            if self.check_healthy(stream).is_err() {
                continue;
            }

            let digest = async { Ok(self.digest(&*self.hashed_cell(stream).await?).await) };
            let is_same = match self.tasks().isolate(super::REPAIR_TASK, stream, digest).await {
                Ok(Ok(digest)) => digest == peer_digest,
                // This node does not have the stream's metadata record yet. Once it does, the slot
                // digests will differ.
                Ok(Err(ReplicaError::Sealed)) => true,
                _ => false,
            };
            if !is_same {
                self.repair_queue().push_for(peer, stream);
                differing.push(stream);
            }
        }

        // The digests cover writes that may still be queued, and a response must describe only
        // durable state.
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
        let cell = self.cell_for_repair(stream).await?;
        let mut location = cell.decide(|state| state.messages().locate(&dots));
        if let Location::NotScanned(from) = location {
            self.scan_locations(&cell, from).await?;
            location = cell.decide(|state| state.messages().locate(&dots));
        }

        let spans = match location {
            Location::Within(times) => times.intervals().collect(),
            Location::Anywhere => vec![(0, u64::MAX)],
            Location::NotScanned(_) => {
                // The peer asks again, so that no call runs for long.
                let same_cursor = after.unwrap_or(position_before(0));
                return Ok(RepairResponse::Messages(Vec::new(), Some(same_cursor)));
            }
        };

        let store = self.store().clone();
        let next_page = move || {
            let (requested, next) = requested_page(&store, stream, &dots, &spans, after)?;
            after = next;
            Ok((requested, next))
        };
        let (messages, next) = self.serve_messages(&cell, next_page).await?;
        Ok(RepairResponse::Messages(messages, next))
    }

    /// Records the locations of some of the messages that were stored before the stream was loaded.
    async fn scan_locations(
        &self,
        cell: &StreamCell,
        after: Option<Position>,
    ) -> Result<(), ReplicaError> {
        let store = self.store().clone();
        let stream = cell.generation;
        let limit = SCAN_PAGES_MAX * POSITIONS_PER_PAGE;
        let read = move || scan::positions(&store, stream, SubscriptionId::QUEUE, after, limit);
        let result = blocking(&**self.spawn(), read).await;
        let (positions, next) = result.map_err(|error| self.handle_read_error(stream, &error))?;
        cell.decide(|state| state.messages_mut().add_locations(after, &positions, next));
        Ok(())
    }

    /// Responds with the requested messages, in the given order. Their rows are not adjacent, so they
    /// are read one by one.
    async fn serve_pull_listed(
        &self,
        stream: Generation,
        dots: &[Dot],
    ) -> Result<RepairResponse, ReplicaError> {
        let cell = self.cell_for_repair(stream).await?;
        let dots = &dots[..dots.len().min(PULL_IDS_MAX)];
        let mut positions = cell.decide(|state| state.indexed_positions(dots));
        let (messages, next) =
            self.serve_messages(&cell, move || Ok((std::mem::take(&mut positions), None))).await?;
        Ok(RepairResponse::Messages(messages, next))
    }

    /// Returns the messages at the positions that `next_page` returns, and a cursor to
    /// continue from. Calls `next_page` repeatedly until the response is full or there are no more
    /// pages.
    pub(super) async fn serve_messages(
        &self,
        cell: &Arc<StreamCell>,
        next_page: impl FnMut() -> Result<scan::PositionPage, scan::LoadError> + Send + 'static,
    ) -> Result<MessagePage, ReplicaError> {
        let store = self.store().clone();
        let stream = cell.generation;
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let is_only_replica = self.is_only_replica(stream);

        let read = move || read_payloads(&store, stream, is_only_replica, next_page);
        let Payloads { stored, corrupt, mut next } = blocking(&**self.spawn(), read)
            .await
            .map_err(|error| self.handle_read_error(stream, &error))?;

        // The next `Changes` lists these messages as corrupt, so the peer knows to pull them from
        // other replicas.
        corrupt.into_iter().for_each(|position| self.mark_message_corrupt(cell, position));

        let messages = cell.decide(|state| {
            let mut messages = Vec::new();
            let mut fan_out = 0;
            for (position, row) in stored {
                let message = state.to_repair_message(row);
                if message.pending.is_empty() {
                    // It was settled during the read.
                    continue;
                }
                fan_out += message.pending.len().max(message.envelope.header.matched.len());
                messages.push(message);
                if fan_out >= FAN_OUT_ROWS_MAX {
                    next = Some(position);
                    break;
                }
            }
            messages
        });
        Ok((messages, next))
    }
}

/// Returns the positions of `dots` in the page that follows `after`, and the cursor for the next
/// page. It skips ahead to the next of `spans`, the time ranges that have the messages.
fn requested_page(
    store: &Store,
    stream: Generation,
    dots: &DotSet,
    spans: &[(u64, u64)],
    after: Option<Position>,
) -> Result<scan::PositionPage, scan::LoadError> {
    let passed =
        spans.partition_point(|(_, to_ms)| after.is_some_and(|(hlc, _)| *to_ms < hlc.wall_ms));
    let Some((from_ms, _)) = spans.get(passed) else { return Ok((Vec::new(), None)) };
    let from = after.max(Some(position_before(*from_ms)));

    let (positions, next) =
        scan::positions(store, stream, SubscriptionId::QUEUE, from, POSITIONS_PER_PAGE)?;
    let requested = positions.into_iter().filter(|position| dots.contains(position.1)).collect();
    Ok((requested, next))
}

/// What was read from disk for one response.
struct Payloads {
    stored: Vec<(Position, StoredMessage)>,
    /// The messages whose rows are missing or corrupt.
    corrupt: Vec<Position>,
    /// The cursor to continue from, or `None` at the end.
    next: Option<Position>,
}

/// Reads the messages that `next_page` lists, until they fill a response.
fn read_payloads(
    store: &Store,
    stream: Generation,
    is_only_replica: bool,
    mut next_page: impl FnMut() -> Result<scan::PositionPage, scan::LoadError>,
) -> Result<Payloads, scan::LoadError> {
    let mut stored = Vec::new();
    let mut corrupt = Vec::new();
    let mut bytes = 0;
    let mut next = None;
    for _ in 0..SCAN_PAGES_MAX {
        let positions;
        (positions, next) = next_page()?;

        for position in positions {
            match scan::payload(store, stream, position, is_only_replica)? {
                Some(message) => {
                    bytes += message.envelope.ciphertext().len();
                    stored.push((position, message));
                }
                None => corrupt.push(position),
            }
            if bytes >= PULL_BYTES_MAX || stored.len() >= PULL_MESSAGES_MAX {
                return Ok(Payloads { stored, corrupt, next: Some(position) });
            }
        }

        if next.is_none() {
            break;
        }
    }
    Ok(Payloads { stored, corrupt, next })
}
