//! Storing: a message enters the context in the same batch as its payload [R12].

use super::known_keys::Identity;
use super::reader::DeliveryMeta;
use super::{Position, Stream, StreamKind, push_unique};
use crate::crdt::dot::{Dot, Origin};
use crate::message::envelope::{Envelope, Header, StoredMessage};
use crate::op::{Change, ReplicaError, SealScope, StoreOp, StoreVote};
use crate::time::Moment;
use std::sync::Arc;
use tertulia_base::ids::{Incarnation, NodeId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};

/// The limits of a stream and its deduplication window, from its current settings.
#[derive(Clone, Copy, Debug)]
pub struct StoreLimits {
    /// How long keys are remembered, in ms.
    pub dedup_ms: u64,
    /// Bytes of all messages; 0: no limit.
    pub bytes_max: u64,
    /// Keyed messages that are remembered at once.
    pub keys_max: usize,
}

impl Stream {
    /// Whether a send may be coordinated here under this record version.
    ///
    /// # Errors
    /// [`ReplicaError::Sealed`] when the stream is closed to sends.
    pub fn check_writable(&self, record_version: u64) -> Result<(), ReplicaError> {
        self.check_seal(SealScope::Sends, record_version)
    }

    /// The dot that this replica mints `index` messages from now. A number is drawn in the very decision
    /// that stores its message, so the numbers of a running node have no gaps [R10].
    #[must_use]
    pub fn next_dot(&self, index: u64) -> Dot {
        let seq = self.last_sequence() + 1 + index;
        let incarnation =
            if rule_on(Rule::DotsIncludeIncarnation) { self.incarnation } else { Incarnation(1) };
        Dot::Sequenced { node: self.node_id, incarnation, seq }
    }

    /// The greatest number that this replica has drawn, or skipped, under its present boot.
    #[must_use]
    pub fn last_sequence(&self) -> u64 {
        self.context.max_seq(self.node_id, self.incarnation).max(self.max_allocated)
    }

    /// Never draws a number up to this one again: it has named a message of which nothing is known here any
    /// more. Unlike [`Stream::skip_sequence`] this does not count the numbers as seen.
    pub fn reserve_sequence(&mut self, seq: u64) {
        self.max_allocated = self.max_allocated.max(seq);
    }

    /// Never draws a number up to this one: other replicas have it in their contexts already [R14].
    pub fn skip_sequence(&mut self, seq: u64) -> Vec<Change> {
        let origin = Origin { route: None, node: self.node_id, incarnation: self.incarnation };
        self.context.insert_range(origin, self.last_sequence() + 1, seq);
        vec![Change::PutMeta]
    }

    /// Stores messages; each gets its own verdict. Known minted and derived dots are answered
    /// "known": the caller has compared their content macs [R11]. `should_cache`: hold the
    /// payloads in memory until they are delivered.
    ///
    /// # Errors
    /// [`ReplicaError`], and nothing has changed.
    pub fn store(
        &mut self,
        op: &StoreOp,
        limits: StoreLimits,
        now_ms: u64,
        should_cache: bool,
    ) -> Result<(Vec<StoreVote>, Vec<Change>), ReplicaError> {
        self.check_writable(op.header.record_version)?;

        self.validate_store(op, limits)?;
        let mut changes = Vec::with_capacity(op.envelopes.len() + 1);
        let mut votes = Vec::with_capacity(op.envelopes.len());
        for envelope in &op.envelopes {
            votes.push(self.store_one(envelope, now_ms, should_cache, &mut changes));
        }
        if !op.closed.is_empty() {
            self.context.merge(&op.closed);
            push_unique(&mut changes, Change::PutMeta);
        }
        Ok((votes, changes))
    }

    /// Whether a message was evaluated on a subscription set that this replica does not have yet.
    pub(super) fn is_ahead(&self, envelope: &Envelope) -> bool {
        self.kind == StreamKind::Topic && envelope.header.set_version > self.subscriptions.version
    }

    /// All refusals come before the first change.
    fn validate_store(&self, op: &StoreOp, limits: StoreLimits) -> Result<(), ReplicaError> {
        let (mut keyed_count, mut bytes) = (0, 0);
        for envelope in &op.envelopes {
            let header = &envelope.header;
            // Evaluated on an older set than this replica's: a subscription may be missing [R36].
            if self.kind == StreamKind::Topic && header.set_version < self.subscriptions.version {
                return Err(ReplicaError::StaleSet);
            }
            // Evaluated on a newer set: a reader that is not known here yet would count as done with the
            // message.
            if self.is_ahead(envelope) {
                return Err(ReplicaError::Behind);
            }
            self.check_incarnation(header.dot)?;
            if !self.is_known(header.dot) && self.key_conflict_vote(header).is_none() {
                bytes += envelope.ciphertext.len() as u64;
                keyed_count += usize::from(header.dot.key().is_some());
            }
        }
        if limits.bytes_max > 0 && bytes > 0 && self.sizes.total() + bytes > limits.bytes_max {
            return Err(ReplicaError::Full);
        }
        if keyed_count > 0 && self.identities.len() + keyed_count > limits.keys_max {
            return Err(ReplicaError::TooManyKeys);
        }
        Ok(())
    }

    /// Stores from a boot below the highest seen of that node are refused: they come from before
    /// a crash, and their numbers may have been lost with it [R17].
    fn check_incarnation(&self, dot: Dot) -> Result<(), ReplicaError> {
        let Dot::Sequenced { node, incarnation, .. } = dot else { return Ok(()) };
        match self.highest_incarnation(node) {
            // A node that mints under a fixed boot must not refuse itself.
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

    /// The vote on a send whose key another message occupies [F2].
    pub(super) fn key_conflict_vote(&self, header: &Header) -> Option<StoreVote> {
        let occupant = self.conflicting_message(header.dot.key()?, header.dedup?)?;
        let is_same_content = self.identities.get(occupant)?.content_mac == header.content_mac;
        Some(StoreVote::KeyInUse { by: occupant, is_same_content })
    }

    fn store_one(
        &mut self,
        envelope: &Arc<Envelope>,
        now_ms: u64,
        should_cache: bool,
        changes: &mut Vec<Change>,
    ) -> StoreVote {
        let (header, dot) = (&envelope.header, envelope.header.dot);
        // "Known" is no reason to skip a message whose payload is gone [F23].
        let sent_at = Moment::from_past(header.entered_ms(), now_ms, self.offset);
        if self.restore_corrupt(envelope, sent_at, now_ms, changes) {
            return StoreVote::Stored;
        }
        if self.is_known(dot) {
            let Dot::Sequenced { node, incarnation, .. } = dot else { return StoreVote::Known };
            return StoreVote::KnownUpTo(self.context.max_seq(node, incarnation));
        }
        self.key_conflict_vote(header).unwrap_or_else(|| {
            let enqueued_at = Moment::now(header.entered_ms(), now_ms);
            self.store_new((envelope, &[]), (enqueued_at, now_ms), should_cache, changes);
            StoreVote::Stored
        })
    }

    /// Stores a message that another replica had before, if it is new here. `pending`: the readers that have it open
    /// there. Returns whether it was new.
    pub(super) fn store_replicated(
        &mut self,
        (envelope, pending): (&Arc<Envelope>, &[SubscriptionId]),
        retained_from_ms: u64,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> bool {
        let header = &envelope.header;
        let enqueued_at =
            Moment::from_replica(header.entered_ms(), retained_from_ms, now_ms, self.offset);
        if self.is_ahead(envelope)
            || self.restore_corrupt(envelope, enqueued_at, now_ms, changes)
            || self.is_known(header.dot)
        {
            return false;
        }
        if let Dot::Keyed(id) = header.dot {
            // This replica has reported the message as over: the others may have forgotten it [F1].
            let is_denied = self.deny_list.contains(id, now_ms);
            if is_denied || header.dedup.is_some_and(|it| !self.admit(id, it, now_ms, changes)) {
                return false;
            }
        }

        self.store_new((envelope, pending), (enqueued_at, now_ms), false, changes);
        true
    }

    /// Stores a message that is new here.
    fn store_new(
        &mut self,
        (envelope, pending): (&Arc<Envelope>, &[SubscriptionId]),
        (enqueued_at, now_ms): (Moment, u64),
        should_cache: bool,
        changes: &mut Vec<Change>,
    ) {
        if let Dot::Keyed(id) = envelope.header.dot {
            self.put_identity(id, Identity::from_envelope(id, envelope), changes);
        } else {
            self.context.insert(envelope.header.dot);
            push_unique(changes, Change::PutMeta);
        }
        let message =
            StoredMessage { received_ms: enqueued_at.service_ms, envelope: envelope.clone() };
        let readers = self.target_readers(envelope, pending);
        // A message that no reader wants is settled at once: only its name is remembered.
        if !readers.is_empty() {
            self.store_for_readers(&readers, message, now_ms, should_cache, changes);
        }
    }

    /// The readers that get a message: those whose filters it matched and, if another replica sends it,
    /// those that adopted it later. Without the latter it would seem that they are done with it.
    fn target_readers(
        &self,
        envelope: &Envelope,
        pending: &[SubscriptionId],
    ) -> Vec<SubscriptionId> {
        match self.kind {
            StreamKind::Queue => vec![SubscriptionId::QUEUE],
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
        now_ms: u64,
        should_cache: bool,
        changes: &mut Vec<Change>,
    ) {
        let header = &message.envelope.header;
        let position: Position = (header.hlc, header.dot);
        let row = message.to_bytes();
        let bytes = row.len();
        // A message that repair brings late was counted by the replica that dispatched meanwhile.
        let is_fresh = message.age_ms(now_ms) == 0;
        let meta = DeliveryMeta::from_message(&message);
        self.sizes.insert(position.1, bytes);
        if let Some(meta) = meta {
            self.delivery_meta.insert(position.1, meta);
            changes.push(Change::PutDeliveryMeta(position.1, meta));
        }
        for id in readers {
            let Some(reader) = self.readers.get_mut(id) else { continue };
            reader.arrivals += u64::from(reader.add_pending(position.1, bytes as u64) && is_fresh);
            if *id != SubscriptionId::QUEUE {
                changes.push(Change::PutPending(*id, position));
            }
            let payload = should_cache.then(|| message.clone());
            match &meta {
                None => reader.window.push(position, payload),
                Some(meta) => {
                    reader.join_group(position, meta);
                    reader.start_ttl_timer(position.1, meta);
                    reader.index(position, payload, Some(meta), now_ms);
                }
            }
        }
        changes.push(Change::PutMessage(position, row));
    }
}
