//! Storing: a message enters the context in the same batch as its payload [R12].

use super::known_keys::Identity;
use super::reader::Mark;
use super::{Place, Stream, StreamKind, push_once};
use crate::crdt::dot::{Dot, Origin};
use crate::message::envelope::{Envelope, Header, Kept};
use crate::op::{Change, Closes, ReplicaRefusal, StoreOp, StoreVote};
use crate::time::Moment;
use std::sync::Arc;
use tertulia_base::ids::{Boot, NodeId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};

/// The limits of a stream and its deduplication window, from its current settings.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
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
    /// [`ReplicaRefusal::Sealed`] when the stream is closed to sends.
    pub fn may_store(&self, record_version: u64) -> Result<(), ReplicaRefusal> {
        self.open_for(Closes::Sends, record_version)
    }

    /// The dot that this replica mints `index` messages from now. A number is drawn in the very decision
    /// that stores its message, so the numbers of a running node have no gaps [R10].
    #[must_use]
    pub fn mint(&self, index: u64) -> Dot {
        let seq = self.minted() + 1 + index;
        let boot = if rule_on(Rule::DotsNameTheBoot) { self.boot } else { Boot(1) };
        Dot::Minted { node: self.me, boot, seq }
    }

    /// The greatest number that this replica has drawn, or skipped, under its present boot.
    #[must_use]
    pub fn minted(&self) -> u64 {
        self.context.high(self.me, self.boot).max(self.drawn)
    }

    /// Never draws a number up to this one again: it has named a message of which nothing is known here any
    /// more. Unlike [`Stream::mint_above`] this does not count the numbers as seen.
    pub fn has_drawn(&mut self, number: u64) {
        self.drawn = self.drawn.max(number);
    }

    /// Never draws a number up to this one: other replicas have it in their contexts already [R14].
    pub fn mint_above(&mut self, number: u64) -> Vec<Change> {
        let origin = Origin { route: None, node: self.me, boot: self.boot };
        self.context.insert_range(origin, self.minted() + 1, number);
        vec![Change::PutMeta]
    }

    /// Stores messages; each gets its own verdict. Known minted and derived dots are answered
    /// "known": the caller has compared their content macs [R11]. `keep`: hold the
    /// payloads in memory until they are delivered.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], and nothing has changed.
    pub fn store(
        &mut self,
        op: &StoreOp,
        bounds: Bounds,
        now_ms: u64,
        keep: bool,
    ) -> Result<(Vec<StoreVote>, Vec<Change>), ReplicaRefusal> {
        self.may_store(op.header.record_version)?;

        self.check(op, bounds)?;
        let mut changes = Vec::with_capacity(op.envelopes.len() + 1);
        let mut votes = Vec::with_capacity(op.envelopes.len());
        for envelope in &op.envelopes {
            votes.push(self.store_one(envelope, now_ms, keep, &mut changes));
        }
        if !op.closed.is_empty() {
            self.context.merge(&op.closed);
            push_once(&mut changes, Change::PutMeta);
        }
        Ok((votes, changes))
    }

    /// Whether a message was evaluated on a subscription set that this replica does not have yet.
    pub(super) fn is_ahead(&self, envelope: &Envelope) -> bool {
        self.kind == StreamKind::Topic && envelope.header.set_version > self.set.version
    }

    /// All refusals come before the first change.
    fn check(&self, op: &StoreOp, bounds: Bounds) -> Result<(), ReplicaRefusal> {
        let (mut keyed, mut bytes) = (0, 0);
        for envelope in &op.envelopes {
            let header = &envelope.header;
            // Evaluated on an older set than this replica's: a subscription may be missing [R36].
            if self.kind == StreamKind::Topic && header.set_version < self.set.version {
                return Err(ReplicaRefusal::StaleSet);
            }
            // Evaluated on a newer set: a reader that is not known here yet would count as done with the
            // message.
            if self.is_ahead(envelope) {
                return Err(ReplicaRefusal::Behind);
            }
            self.check_boot(header.dot)?;
            if !self.is_known(header.dot) && self.key_taken(header).is_none() {
                bytes += envelope.sealed.len() as u64;
                keyed += usize::from(header.dot.key().is_some());
            }
        }
        if bounds.bytes_max > 0 && bytes > 0 && self.sizes.total() + bytes > bounds.bytes_max {
            return Err(ReplicaRefusal::Full);
        }
        if keyed > 0 && self.identities.len() + keyed > bounds.keys_max {
            return Err(ReplicaRefusal::TooManyKeys);
        }
        Ok(())
    }

    /// Stores from a boot below the highest seen of that node are refused: they come from before
    /// a crash, and their numbers may have been lost with it [R17].
    fn check_boot(&self, dot: Dot) -> Result<(), ReplicaRefusal> {
        let Dot::Minted { node, boot, .. } = dot else { return Ok(()) };
        match self.highest_boot(node) {
            // A node that mints under a fixed boot must not refuse itself.
            _ if !rule_on(Rule::DotsNameTheBoot) => Ok(()),
            Some(highest) if rule_on(Rule::EarlierBootsAreRefused) && boot < highest => {
                Err(ReplicaRefusal::StaleBoot)
            }
            _ => Ok(()),
        }
    }

    fn highest_boot(&self, node: NodeId) -> Option<Boot> {
        let mine = (node == self.me).then_some(self.boot);
        self.context.highest_boot(node).max(mine)
    }

    /// The vote on a send whose key another message occupies [F2].
    pub(super) fn key_taken(&self, header: &Header) -> Option<StoreVote> {
        let by = self.rival(header.dot.key()?, header.dedup?)?;
        let is_same_content = self.identities.get(by)?.content_mac == header.content_mac;
        Some(StoreVote::KeyTaken { by, is_same_content })
    }

    fn store_one(
        &mut self,
        envelope: &Arc<Envelope>,
        now_ms: u64,
        keep: bool,
        changes: &mut Vec<Change>,
    ) -> StoreVote {
        let (header, dot) = (&envelope.header, envelope.header.dot);
        // "Known" is no reason to skip a message whose payload is gone [F23].
        let sent = Moment::past(header.entered_ms(), now_ms, self.offset);
        if self.fill_hole(envelope, sent, now_ms, changes) {
            return StoreVote::Stored;
        }
        if self.is_known(dot) {
            let Dot::Minted { node, boot, .. } = dot else { return StoreVote::Known };
            return StoreVote::KnownUpTo(self.context.high(node, boot));
        }
        self.key_taken(header).unwrap_or_else(|| {
            let entered = Moment::now(header.entered_ms(), now_ms);
            self.keep_message((envelope, &[]), (entered, now_ms), keep, changes);
            StoreVote::Stored
        })
    }

    /// Stores a message that another replica had before, if it is new here. `open`: the readers that have it open
    /// there. Returns whether it was new.
    pub(super) fn keep_brought(
        &mut self,
        (envelope, open): (&Arc<Envelope>, &[SubscriptionId]),
        retained_from_ms: u64,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> bool {
        let header = &envelope.header;
        let entered = Moment::copied(header.entered_ms(), retained_from_ms, now_ms, self.offset);
        if self.is_ahead(envelope)
            || self.fill_hole(envelope, entered, now_ms, changes)
            || self.is_known(header.dot)
        {
            return false;
        }
        if let Dot::Keyed(id) = header.dot {
            // This replica has reported the message as over: the others may have forgotten it [F1].
            let is_denied = self.denied.contains(id, now_ms);
            if is_denied || header.dedup.is_some_and(|it| !self.admit(id, it, now_ms, changes)) {
                return false;
            }
        }

        self.keep_message((envelope, open), (entered, now_ms), false, changes);
        true
    }

    /// Stores a message that is new here.
    fn keep_message(
        &mut self,
        (envelope, open): (&Arc<Envelope>, &[SubscriptionId]),
        (entered, now_ms): (Moment, u64),
        keep: bool,
        changes: &mut Vec<Change>,
    ) {
        if let Dot::Keyed(id) = envelope.header.dot {
            self.put_identity(id, Identity::of(id, envelope), changes);
        } else {
            self.context.insert(envelope.header.dot);
            push_once(changes, Change::PutMeta);
        }
        let kept = Kept { received_ms: entered.service_ms, envelope: envelope.clone() };
        let wanted = self.wanted_by(envelope, open);
        // A message that no reader wants is settled at once: only its name is remembered.
        if !wanted.is_empty() {
            self.keep_for(&wanted, kept, now_ms, keep, changes);
        }
    }

    /// The readers that get a message: those whose filters it matched and, if another replica sends it,
    /// those that adopted it later. Without the latter it would seem that they are done with it.
    fn wanted_by(&self, envelope: &Envelope, open: &[SubscriptionId]) -> Vec<SubscriptionId> {
        match self.kind {
            StreamKind::Queue => vec![SubscriptionId::QUEUE],
            StreamKind::Topic => {
                let matched = &envelope.header.matched;
                let adopted = open.iter().filter(|id| !matched.contains(id));
                let here = |id: &&SubscriptionId| self.set.filters.contains_key(id);
                matched.iter().chain(adopted).filter(here).copied().collect()
            }
        }
    }

    fn keep_for(
        &mut self,
        wanted: &[SubscriptionId],
        kept: Kept,
        now_ms: u64,
        keep: bool,
        changes: &mut Vec<Change>,
    ) {
        let header = &kept.envelope.header;
        let place: Place = (header.hlc, header.dot);
        let row = kept.to_bytes();
        let bytes = row.len();
        // A message that repair brings late was counted by the replica that dispatched meanwhile.
        let is_new = kept.age_ms(now_ms) == 0;
        let mark = Mark::of(&kept);
        self.sizes.insert(place.1, bytes);
        if let Some(mark) = mark {
            self.marks.insert(place.1, mark);
            changes.push(Change::PutMark(place.1, mark));
        }
        for id in wanted {
            let Some(reader) = self.readers.get_mut(id) else { continue };
            reader.arrivals += u64::from(reader.open(place.1, bytes as u64) && is_new);
            if *id != SubscriptionId::QUEUE {
                changes.push(Change::PutOpen(*id, place));
            }
            let payload = keep.then(|| kept.clone());
            match &mark {
                None => reader.window.push(place, payload),
                Some(mark) => {
                    reader.join_group(place, mark);
                    reader.watch_ttl(place.1, mark);
                    reader.seat(place, payload, Some(mark), now_ms);
                }
            }
        }
        changes.push(Change::PutMessage(place, row));
    }
}
