//! Storing messages. A message enters the context in the same batch as its payload
//! (ContextRequiresPayload).

use super::predecessors::BatchStarts;
use super::{DedupEntry, DeliveryMeta, GroupPlace, Position, Stream, StreamKind};
use crate::admission::{AtLimit, Ingress, Load, Overdraft};
use crate::crdt::dot::{Dot, KeyedId, Origin};
use crate::message::envelope::{Envelope, Header, StoredMessage};
use crate::op::{Change, ReplicaError, SealScope, StoreOp, StoreVote};
use crate::time::Moment;
use smallvec::{SmallVec, smallvec};
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Incarnation, NodeId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};

/// A payload is counted once for each reader, so one with more readers would crowd out the others.
const CACHING_READERS_MAX: usize = 128;

/// The limits and the deduplication window of a stream, taken from its current settings.
#[derive(Clone, Copy, Debug)]
pub struct StoreLimits {
    /// The length of the deduplication window, in ms.
    pub dedup_window_ms: u64,
    /// The maximum total size of all messages, or 0 for no limit.
    pub bytes_max: u64,
}

/// How a new message reached this replica.
#[derive(Clone, Copy)]
struct Arrival<'a> {
    /// The readers for which the message is pending on the replica that sent it.
    pending: &'a [SubscriptionId],
    enqueued_at: Moment,
    /// The message's place in its group, if more is known of it than its header says.
    place: Option<GroupPlace>,
    /// Whether the payload stays in memory until delivery.
    should_cache: bool,
}

impl Stream {
    /// Checks that the stream accepts sends under this record version.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Sealed`] if the stream is closed to sends.
    pub fn check_writable(&self, record_version: u64) -> Result<(), ReplicaError> {
        self.check_seal(SealScope::Sends, record_version)
    }

    /// Returns the dot for the message at `index` in this replica's next batch. A sequence number
    /// is allocated in the same decision that stores its message, so the sequence of a running node
    /// has no gaps (DotsIncludeIncarnation).
    pub fn next_dot(&self, index: u64) -> Dot {
        let seq = self.last_sequence() + 1 + index;
        let incarnation =
            if rule_on(Rule::DotsIncludeIncarnation) { self.incarnation } else { Incarnation(1) };
        Dot::Sequenced { node: self.node_id, incarnation, seq }
    }

    /// Returns the highest sequence number that this incarnation has allocated or skipped.
    pub fn last_sequence(&self) -> u64 {
        self.context.max_seq(self.node_id, self.incarnation).max(self.max_allocated)
    }

    /// Prevents the reuse of sequence numbers up to `seq`, which was allocated to a message that
    /// this replica no longer tracks. Unlike [`Stream::skip_sequence`], this does not mark the
    /// numbers as seen.
    pub fn reserve_sequence(&mut self, seq: u64) {
        self.max_allocated = self.max_allocated.max(seq);
    }

    /// Skips the sequence numbers up to `seq`, because other replicas already have them in their
    /// contexts (IgnoreUnallocatedSequences).
    pub fn skip_sequence(&mut self, seq: u64) -> Vec<Change> {
        let origin = Origin { route: None, node: self.node_id, incarnation: self.incarnation };
        let first = self.last_sequence() + 1;

        let mut changes = Vec::new();
        self.context.skip_unallocated(origin, first, seq, &mut self.hashes, &mut changes);
        changes
    }

    /// Stores messages and returns one vote for each. Sequenced and derived dots that were seen
    /// before are reported as known, since the caller has compared their content MACs
    /// (VotesCoverContent). If `should_cache` is set, the payloads stay in memory until delivery.
    ///
    /// # Errors
    /// Returns a [`ReplicaError`] if the batch is rejected. The stream is then unchanged.
    pub fn store(
        &mut self,
        op: &StoreOp,
        limits: StoreLimits,
        now_ms: u64,
        should_cache: bool,
    ) -> Result<(Vec<StoreVote>, Vec<Change>), ReplicaError> {
        self.check_writable(op.header.record_version)?;
        self.validate_store(op, limits, now_ms)?;

        let mut changes = Vec::with_capacity(op.envelopes.len() + 1);
        let mut votes = Vec::with_capacity(op.envelopes.len());
        let mut starts = BatchStarts::default();
        for envelope in &op.envelopes {
            let header = &envelope.header;
            let place = starts.place_of(header);
            let vote = self.store_one(envelope, place, now_ms, should_cache, &mut changes);
            votes.push(vote);

            let start = self.start_of_batch(header, vote == StoreVote::Stored);
            if let Some((group, hlc)) = header.group.zip(start) {
                starts.record(group, hlc);
            }
        }

        if !op.closed.is_empty() {
            self.context.skip(&op.closed, &mut self.hashes, &mut changes);
        }
        Ok((votes, changes))
    }

    /// Returns whether a send would add a message, because it is neither a duplicate nor in conflict
    /// with another one.
    pub fn is_new(&self, header: &Header) -> bool {
        !self.is_known(header.dot) && self.key_conflict_vote(header).is_none()
    }

    /// Returns how many of the first messages of a batch can be stored without a gap in a group. A
    /// message whose key is in use may have to be sent again, so a new one of its group must wait
    /// for that outcome (BatchesAreStoredWithoutGaps).
    pub fn count_without_gaps(&self, envelopes: &[Arc<Envelope>]) -> usize {
        if envelopes.len() == 1 || !rule_on(Rule::BatchesAreStoredWithoutGaps) {
            return envelopes.len();
        }

        let mut disputed = Vec::new();
        for (index, envelope) in envelopes.iter().enumerate() {
            let header = &envelope.header;
            let Some(group) = header.group else { continue };
            if disputed.contains(&group) && self.is_new(header) {
                return index;
            }
            if self.key_conflict_vote(header).is_some() {
                disputed.push(group);
            }
        }
        envelopes.len()
    }

    /// Returns whether a message was evaluated against a subscription set that this replica does
    /// not have yet.
    pub(super) fn needs_newer_subscriptions(&self, envelope: &Envelope) -> bool {
        self.kind == StreamKind::Topic && envelope.header.set_version > self.subscriptions.version
    }

    /// Validates the whole batch before anything is changed.
    fn validate_store(
        &self,
        op: &StoreOp,
        limits: StoreLimits,
        now_ms: u64,
    ) -> Result<(), ReplicaError> {
        let mut bytes = 0;
        for envelope in &op.envelopes {
            let header = &envelope.header;
            // The message was matched against an older subscription set, so it may have missed a
            // subscription (SubscriptionSetsAreVersioned).
            if self.kind == StreamKind::Topic && header.set_version < self.oldest_set_version {
                return Err(ReplicaError::StaleSubscriptions);
            }

            // The message was matched against a newer subscription set. If it were stored now, a
            // reader that this replica does not know yet would appear to have settled it.
            if self.needs_newer_subscriptions(envelope) {
                return Err(ReplicaError::Behind);
            }

            self.check_incarnation(header.dot)?;
            self.check_window(header, now_ms)?;
            if limits.bytes_max > 0 && self.is_new(header) {
                bytes += envelope.ciphertext().len() as u64;
            }
        }

        let exceeds_limit = bytes > 0 && self.bytes() + bytes > limits.bytes_max;
        if exceeds_limit && !self.may_exceed(limits.bytes_max, op) {
            return Err(ReplicaError::Full);
        }
        Ok(())
    }

    /// Returns whether a batch is stored although it does not fit. A message may be larger than the
    /// whole limit, so a link may exceed it by one message (StarvedQueuesAcceptTransfers).
    fn may_exceed(&self, bytes_max: u64, op: &StoreOp) -> bool {
        match Ingress::of_batch(&op.envelopes).policy().stream_bytes {
            AtLimit::Reject => false,
            AtLimit::Overdraw => {
                op.envelopes.len() == 1
                    && self.bytes() <= bytes_max
                    && Load::from(self.counts(SubscriptionId::QUEUE)).is_starved()
            }
            AtLimit::Exchange | AtLimit::Admit => true,
        }
    }

    /// Returns whether a queue may store a batch beyond the limits of its node, which a transfer
    /// may do while the queue has nothing to deliver (StarvedQueuesAcceptTransfers).
    pub fn may_overdraw(&mut self, op: &StoreOp) -> bool {
        // A repeated batch adds nothing, and its source needs the vote to settle the originals.
        op.envelopes.iter().all(|it| self.is_known(it.header.dot))
            || self.overdraft.allows_batch(self.counts(SubscriptionId::QUEUE).into())
    }

    /// Records that the node is within its limits.
    pub fn reset_overdraft(&mut self) {
        self.overdraft = Overdraft::default();
    }

    /// Rejects a new send that its coordinator mistook for a retry. That node knows only a later
    /// attempt of the earlier send, so its window ends too late until repair shortens it
    /// (WindowsRequireMajority).
    fn check_window(&self, header: &Header, now_ms: u64) -> Result<(), ReplicaError> {
        let entry = header.dot.key().and_then(|id| self.keys.get(id));
        let is_new_send = entry.zip(header.dedup).is_some_and(|(entry, window)| {
            // A retry may have the send time of an earlier attempt (DeadlinesStartAtFirstAttempt).
            let wall_ms = self.offset.wall_ms(now_ms).max(header.sent_ms);
            entry.window.until_ms < window.until_ms && entry.window.until_ms <= wall_ms
        });

        if is_new_send && rule_on(Rule::WindowsRequireMajority) {
            return Err(ReplicaError::Behind);
        }
        Ok(())
    }

    /// Rejects a dot from an incarnation older than the node's latest known one. The request
    /// predates a crash, in which its sequence numbers may have been lost (RejectOldIncarnations).
    fn check_incarnation(&self, dot: Dot) -> Result<(), ReplicaError> {
        let Dot::Sequenced { node, incarnation, .. } = dot else { return Ok(()) };
        match self.highest_incarnation(node) {
            // A node that allocates under a fixed incarnation must not reject its own dots.
            _ if !rule_on(Rule::DotsIncludeIncarnation) => Ok(()),
            Some(highest) if rule_on(Rule::RejectOldIncarnations) && incarnation < highest => {
                Err(ReplicaError::StaleIncarnation)
            }
            _ => Ok(()),
        }
    }

    fn highest_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        let current = (node == self.node_id).then_some(self.incarnation);
        self.context.max_incarnation(node).max(current)
    }

    /// Returns the vote for a send whose key is occupied by another message, or `None` if there is
    /// no conflict (RejectKeyConflicts).
    pub(super) fn key_conflict_vote(&self, header: &Header) -> Option<StoreVote> {
        let occupant = self.keys.conflicting_message(header.dot.key()?, header.dedup?)?;
        let is_same_content = self.keys.get(occupant)?.content_mac == header.content_mac;
        let hlc = self.first_hlc(Dot::Keyed(occupant))?;
        Some(StoreVote::KeyInUse { by: occupant, hlc, is_same_content })
    }

    /// Returns the earliest timestamp of a keyed message that this replica knows of
    /// (EarliestTimestampOrdersGroup).
    fn first_hlc(&self, dot: Dot) -> Option<Hlc> {
        self.order_hlc(dot).or_else(|| Some(self.keys.get(dot.key()?)?.hlc))
    }

    fn store_one(
        &mut self,
        envelope: &Arc<Envelope>,
        place: GroupPlace,
        now_ms: u64,
        should_cache: bool,
        changes: &mut Vec<Change>,
    ) -> StoreVote {
        let header = &envelope.header;
        let dot = envelope.header.dot;
        if dot.key().is_some() {
            // The vote promises that the message precedes later sends of its group
            // (EarliestTimestampOrdersGroup).
            self.merge_place(dot, place, now_ms, changes);
        }

        // A known message must still be stored if its payload was lost (KnownIdsDoNotSkipStorage).
        let sent_at = Moment::from_past(header.entered_ms(), now_ms, self.offset);
        if self.restore_corrupt_message(envelope, sent_at, now_ms, changes) {
            return StoreVote::Stored;
        }

        if self.is_known(dot) {
            let Dot::Sequenced { node, incarnation, .. } = dot else {
                let hlc = self.first_hlc(dot).unwrap_or(header.hlc);
                let is_contested = self.key_conflict_vote(header).is_some()
                    && rule_on(Rule::ContestedKeysHaveNoWinner);
                return if is_contested {
                    StoreVote::Contested(hlc)
                } else {
                    StoreVote::Known(hlc)
                };
            };
            return StoreVote::KnownUpTo(self.context.max_seq(node, incarnation));
        }

        self.key_conflict_vote(header).unwrap_or_else(|| {
            let enqueued_at = Moment::now(header.entered_ms(), now_ms);
            let arrival = Arrival { pending: &[], enqueued_at, place: Some(place), should_cache };
            self.store_new(envelope, arrival, now_ms, changes);
            StoreVote::Stored
        })
    }

    /// Stores a message received from another replica, if it is new. `pending` lists the readers
    /// for which it is pending on that replica. Returns whether it was stored as a new message.
    pub(super) fn store_replicated(
        &mut self,
        envelope: &Arc<Envelope>,
        pending: &[SubscriptionId],
        retained_from_ms: u64,
        place: Option<GroupPlace>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> bool {
        let header = &envelope.header;
        if let Some(place) = place {
            self.merge_place(header.dot, place, now_ms, changes);
        }

        let enqueued_at =
            Moment::from_replica(header.entered_ms(), retained_from_ms, now_ms, self.offset);
        if self.needs_newer_subscriptions(envelope)
            || self.replace_retry(envelope, now_ms, changes)
            || self.restore_corrupt_message(envelope, enqueued_at, now_ms, changes)
            || self.is_known(header.dot)
        {
            return false;
        }

        let places = place.into_iter().chain(self.place_to_inherit(header.dot));
        let place = places.min_by_key(|place| place.order_hlc);
        if let Dot::Keyed(id) = header.dot {
            // This replica voted to retire the message, so other replicas may have forgotten it
            // (KeyGcRequiresAllReplicas).
            let is_denied = self.keys.deny_list().contains(id, now_ms);
            if is_denied || header.dedup.is_some_and(|it| !self.admit(id, it, now_ms, changes)) {
                return false;
            }
        }

        let arrival = Arrival { pending, enqueued_at, place, should_cache: false };
        self.store_new(envelope, arrival, now_ms, changes);
        true
    }

    /// Stores a message that this replica has not seen before.
    fn store_new(
        &mut self,
        envelope: &Arc<Envelope>,
        arrival: Arrival<'_>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        if envelope.header.dot.key().is_none() {
            self.context.insert(envelope.header.dot, &mut self.hashes, changes);
        }

        let received_ms = arrival.enqueued_at.service_ms;
        let message = StoredMessage { received_ms, envelope: envelope.clone() };
        let readers = self.target_readers(envelope, arrival.pending);
        // A message that matches no reader is settled immediately, and only its id is remembered.
        if !readers.is_empty() {
            self.store_for_readers(&readers, message, arrival, now_ms, changes);
        }

        // This comes last, because the entry of a message that is not stored can be collected.
        if let Dot::Keyed(id) = envelope.header.dot {
            self.put_dedup_entry(id, DedupEntry::from_envelope(id, envelope), changes);
        }
    }

    /// Returns the readers that receive a message: those whose filters it matched and, if it comes
    /// from another replica, those that were backfilled with it. A backfilled reader that was left
    /// out would appear to have settled the message.
    fn target_readers(
        &self,
        envelope: &Envelope,
        pending: &[SubscriptionId],
    ) -> SmallVec<[SubscriptionId; 1]> {
        match self.kind {
            StreamKind::Queue => smallvec![SubscriptionId::QUEUE],
            StreamKind::Topic => {
                let matched = &envelope.header.matched;
                let backfilled = pending.iter().filter(|id| !matched.contains(id));
                let is_subscribed =
                    |id: &&SubscriptionId| self.subscriptions.filters.contains_key(id);
                matched.iter().chain(backfilled).filter(is_subscribed).copied().collect()
            }
        }
    }

    fn store_for_readers(
        &mut self,
        readers: &[SubscriptionId],
        message: StoredMessage,
        arrival: Arrival<'_>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let header = &message.envelope.header;
        let position: Position = (header.hlc, header.dot);

        let mut meta = DeliveryMeta::from_message(&message);
        if let Some((meta, place)) = meta.as_mut().zip(arrival.place) {
            meta.order_hlc = meta.order_hlc.min(place.order_hlc);
            meta.batch_start = place.batch_start;
        }
        if let Some(meta) = meta {
            self.messages.put_meta(position.1, meta, &mut self.hashes, changes);
        }

        let row = message.to_row();
        let bytes = row.size() as u64;
        self.messages.insert(position, row, changes);

        let should_cache = arrival.should_cache && readers.len() <= CACHING_READERS_MAX;
        for id in readers {
            if let Some(mut reader) = self.reader_mut(*id) {
                reader.add_message(&message, bytes, meta.as_ref(), should_cache, now_ms, changes);
            }
        }
    }

    /// Overwrites the row of a stored message, and indexes the message again.
    pub(super) fn replace_payload(
        &mut self,
        position: Position,
        message: &StoredMessage,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let old_bytes = u64::from(self.messages.sizes().get(position.1));
        self.messages.replace(position, message.to_row(), changes);
        self.for_readers_needing(position.1, |reader| {
            reader.reindex_replaced(position, old_bytes, now_ms)
        });
    }

    pub(super) fn put_dedup_entry(
        &mut self,
        id: KeyedId,
        entry: DedupEntry,
        changes: &mut Vec<Change>,
    ) {
        let is_stored = self.messages.contains(Dot::Keyed(id));
        self.keys.put(id, entry, is_stored, &mut self.hashes, changes);
    }
}
