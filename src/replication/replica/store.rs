//! Stores messages, both those that this node sequences as the coordinator and those that other
//! nodes send.

use super::admission::Role;
use super::read::MessageRow;
use super::stream_cell::{Side, StreamCell};
use super::votes::WITH_ROUND;
use super::{Replica, settings};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow, Dot, KeyedId};
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{OpHeader, ReplicaError, Response, StoreOp, StoreVote};
use tertulia_protocol::stream::{DeliveryMeta, Position, StoreLimits, Stream};
use tertulia_store::{Flush, Ticket};

/// How a new message gets its id.
#[derive(Clone, Copy, Debug)]
pub enum IdSource {
    /// The message gets this replica's next sequence number.
    Sequenced,
    /// The message was copied from another stream and already has this id.
    Explicit(KeyedId),
    /// The id is derived from the deduplication key and the content hash.
    Keyed(DedupKey, [u8; 32]),
    /// Like `Keyed`, but the window is given, so that every coordinator derives the same id.
    Generated(DedupWindow, [u8; 32]),
    /// Like `Generated`, but the message is rejected outside its window
    /// (TicksAreStoredInTheirWindow).
    Tick(DedupWindow, [u8; 32]),
}

/// The values that a replica assigns to a new message.
#[derive(Clone, Copy, Debug)]
pub struct Assignment {
    /// The message's timestamp and id.
    pub position: Position,
    /// The cluster time, in ms.
    pub sent_ms: u64,
    /// The deduplication window, if the message has a key.
    pub dedup: Option<DedupWindow>,
    /// The deadlines of the first attempt, if this is a retry and the message has any
    /// (DeadlinesStartAtFirstAttempt).
    pub first_attempt: Option<DeliveryMeta>,
    /// The purge counter of the queue or topic.
    pub purges: u64,
}

/// A batch that the coordinator's own replica has accepted.
pub struct LocalWrite {
    /// The request for the other replicas.
    pub op: StoreOp,
    /// This replica's vote on each message.
    pub votes: Vec<StoreVote>,
    /// Completes once the votes are durable. Their commit starts with the round that sends `op`.
    pub ticket: Ticket,
}

impl Replica {
    /// Assigns ids to messages, encrypts them and stores them in one decision. This is the
    /// coordinator's own vote. The flag beside each id source is true if the message has a group.
    /// It leaves out the last messages if they would [leave a gap](Stream::count_without_gaps).
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the request is rejected, in which case no sequence number was
    /// allocated. Returns `reject_new`, if set, unless all messages are already stored.
    pub fn originate(
        &self,
        cell: &Arc<StreamCell>,
        header: OpHeader,
        id_sources: &[(IdSource, bool)],
        reject_new: Option<ReplicaError>,
        mut encrypt: impl FnMut(usize, Assignment) -> Arc<Envelope>,
    ) -> Result<LocalWrite, ReplicaError> {
        let _request_guard = self.deps.layouts.start_request();
        self.check_view(&header)?;
        let (_, bounds) = self.bounds(cell.generation).ok_or(ReplicaError::Sealed)?;
        let cache_payloads = self.budget().can_cache_payloads();
        let purges = settings::purges(self.catalog(), cell.generation);

        let stored = self.with_state(cell, |stream, now_ms| {
            stream.check_writable(header.record_version)?;
            let mut envelopes =
                self.assign_ids(stream, id_sources, bounds, purges, &mut encrypt)?;
            envelopes.truncate(stream.count_without_gaps(&envelopes));

            // The coordinator can still evaluate the filters again, so it needs no overlap.
            if envelopes
                .iter()
                .any(|envelope| envelope.header.set_version < stream.subscriptions().version)
            {
                return Err(ReplicaError::StaleSubscriptions);
            }
            if let Some(error) = reject_new
                && envelopes.iter().any(|envelope| stream.is_new(&envelope.header))
            {
                return Err(error);
            }

            let op = StoreOp { header, envelopes, closed: DotSet::new() };
            let admission = self.admit_messages(cell, stream, &op, Role::Coordinator)?;
            let admission = admission.with_flush(WITH_ROUND);
            let (votes, changes) = stream.store(&op, bounds, now_ms, cache_payloads)?;
            let wake_at_ms = stream.readers().next_wake_ms();
            Ok((op, votes, self.submit(admission, cell.generation, stream, changes), wake_at_ms))
        });

        let (op, votes, ticket, wake_at_ms) = stored?;
        self.after_store(cell, &op, wake_at_ms);
        Ok(LocalWrite { op, votes, ticket })
    }

    /// Gives each message its id and timestamp, and returns the envelopes that `encrypt` builds.
    fn assign_ids(
        &self,
        stream: &Stream,
        id_sources: &[(IdSource, bool)],
        bounds: StoreLimits,
        purges: u64,
        encrypt: &mut impl FnMut(usize, Assignment) -> Arc<Envelope>,
    ) -> Result<Vec<Arc<Envelope>>, ReplicaError> {
        // Only a single node uses monotonic timestamps. In a cluster, timestamps must follow the
        // median clock, because a node that takes over a group may have missed the group's last
        // message (ClusterTimeIsTheMedian, FutureTimestampsAreRejected).
        let is_single_node = self.deps.layouts.current().layout.len() == 1;
        let sent_ms = self.deps.hlc.wall_ms();

        let mut allocated = 0;
        let mut envelopes = Vec::with_capacity(id_sources.len());
        for (i, (id_source, has_group)) in id_sources.iter().enumerate() {
            let clock = &self.deps.hlc;
            let hlc = if is_single_node && *has_group { clock.monotonic() } else { clock.now() };
            let keyed = |window, content_mac| match stream.keys().find_original(window, content_mac)
            {
                Some((id, first)) => ((first.hlc, Dot::Keyed(id)), Some(first.window)),
                None => ((hlc, Dot::Keyed(window.message_id(content_mac))), Some(window)),
            };

            let (position, dedup) = match id_source {
                IdSource::Sequenced => {
                    allocated += 1;
                    ((hlc, stream.next_dot(allocated - 1)), None)
                }
                IdSource::Explicit(id) => ((hlc, Dot::Keyed(*id)), None),
                IdSource::Keyed(key, content_mac) => {
                    keyed(DedupWindow::new(*key, sent_ms, bounds.dedup_window_ms), content_mac)
                }
                IdSource::Generated(window, content_mac) => keyed(*window, content_mac),
                IdSource::Tick(window, content_mac) => {
                    let is_open = (window.from_ms..window.until_ms).contains(&sent_ms);
                    if !is_open && rule_on(Rule::TicksAreStoredInTheirWindow) {
                        return Err(ReplicaError::Behind);
                    }
                    keyed(*window, content_mac)
                }
            };

            let first_attempt = dedup
                .and(position.1.key())
                .and_then(|id| stream.keyed_deadlines(id))
                .filter(|it| it.applies_to_retry_at(sent_ms));
            let assignment = Assignment { position, sent_ms, dedup, first_attempt, purges };
            envelopes.push(encrypt(i, assignment));
        }
        Ok(envelopes)
    }

    /// Like [`Self::originate`], for a link's copies, which already have their ids.
    pub(crate) async fn originate_copies(&self, op: StoreOp) -> Result<LocalWrite, ReplicaError> {
        let _request_guard = self.deps.layouts.start_request();
        let (ticket, votes) = self.store_batch(&op, Role::Coordinator, WITH_ROUND).await?;
        Ok(LocalWrite { op, votes, ticket })
    }

    /// Sets the stream's next timer and wakes the consumers waiting for the stored messages.
    fn after_store(&self, cell: &Arc<StreamCell>, op: &StoreOp, next: Option<u64>) {
        if let Some(at_ms) = next {
            self.deps.timers.set(cell, at_ms);
        }

        let queued = op.envelopes.iter().filter(|it| it.header.set_version == 0).count();
        if queued > 0 {
            cell.notify(SubscriptionId::QUEUE, Side::Ready, queued);
        }

        let mut counts: BTreeMap<SubscriptionId, usize> = BTreeMap::new();
        for id in op.envelopes.iter().flat_map(|envelope| &envelope.header.matched) {
            *counts.entry(*id).or_default() += 1;
        }
        for (id, count) in counts {
            cell.notify(id, Side::Ready, count);
        }
    }

    pub(crate) async fn handle_store(
        &self,
        op: &StoreOp,
        flush: Flush,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let (ticket, votes) = self.store_batch(op, Role::Voter, flush).await?;
        Ok((ticket, Response::Stored(votes)))
    }

    async fn store_batch(
        &self,
        op: &StoreOp,
        role: Role,
        flush: Flush,
    ) -> Result<(Ticket, Vec<StoreVote>), ReplicaError> {
        self.check_view(&op.header)?;
        self.check_origins(op)?;
        for envelope in &op.envelopes {
            // A timestamp far in the future is rejected instead of merged
            // (FutureTimestampsAreRejected). A message forwarded over a link is exempt, because it
            // has the timestamp of its original.
            if envelope.header.hop == 0 {
                self.deps.hlc.observe(envelope.header.hlc).map_err(|_| ReplicaError::ClockAhead)?;
            }
        }

        let cell = self.cell(op.header.stream).await?;
        // Only the messages of a topic have a set version.
        if let Some(version @ 1..) = op.envelopes.iter().map(|it| it.header.set_version).max() {
            cell.wait_for_set(version).await;
        }

        // The coordinator has already stored the messages, and repair would bring them here anyway
        // (CoordinatorsApplyMaxBytes).
        let (_, mut bounds) = self.bounds(cell.generation).ok_or(ReplicaError::Sealed)?;
        if role == Role::Voter && rule_on(Rule::CoordinatorsApplyMaxBytes) {
            bounds.bytes_max = 0;
        }
        self.check_same_content(&cell, op).await?;

        let cache_payloads = self.budget().can_cache_payloads();
        let (votes, ticket, wake_at_ms) = self.with_state(&cell, |stream, now_ms| {
            let admission = self.admit_messages(&cell, stream, op, role)?.with_flush(flush);
            let (votes, changes) = stream.store(op, bounds, now_ms, cache_payloads)?;
            let wake_at_ms = stream.readers().next_wake_ms();
            Ok((votes, self.submit(admission, cell.generation, stream, changes), wake_at_ms))
        })?;

        self.after_store(&cell, op, wake_at_ms);
        Ok((ticket, votes))
    }

    /// Rejects a known dot that arrives with different content (VotesCoverContent). Keyed dots need
    /// no check, because they are a hash of the content.
    async fn check_same_content(
        &self,
        cell: &StreamCell,
        op: &StoreOp,
    ) -> Result<(), ReplicaError> {
        let known: Vec<Arc<Envelope>> = cell.decide(|stream| {
            let is_known = |e: &&Arc<Envelope>| {
                let position = (e.header.hlc, e.header.dot);
                !matches!(e.header.dot, Dot::Keyed(_))
                    && stream.messages().contains(e.header.dot)
                    && !stream.messages().is_corrupt(position)
            };
            op.envelopes.iter().filter(is_known).cloned().collect()
        });
        if known.is_empty() {
            return Ok(());
        }

        // Wait for queued writes, because the row may not have reached the disk yet.
        self.deps.store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let positions = known.iter().map(|e| (e.header.hlc, e.header.dot)).collect();
        let rows = self.read_messages(cell.generation, positions).await?;

        let is_same = known.iter().zip(rows).all(|(e, row)| match row {
            MessageRow::Intact(message) => {
                message.envelope.header.content_mac == e.header.content_mac
            }
            // The dot is stored under a different timestamp, unless it was settled during the read.
            MessageRow::Absent => !cell.decide(|stream| stream.messages().contains(e.header.dot)),
            // This request replaces the corrupt message (KnownIdsDoNotSkipStorage).
            MessageRow::Corrupt => true,
        });
        if is_same { Ok(()) } else { Err(ReplicaError::ContentConflict) }
    }
}
