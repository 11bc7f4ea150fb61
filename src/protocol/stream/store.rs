//! Storing: a message enters the context in the same batch as its payload [R12].

use super::known_keys::Identity;
use super::reader::Mark;
use super::{Place, Stream, StreamKind, push_once};
use crate::crdt::dot::{Dot, Origin};
use crate::message::envelope::{Envelope, Kept};
use crate::op::{Change, Closes, ReplicaRefusal, StoreOp, StoreVote};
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
        self.dedup_ms = bounds.dedup_ms;
        self.check(op, bounds, now_ms)?;
        let mut changes = Vec::with_capacity(op.envelopes.len() + 1);
        let mut votes = Vec::with_capacity(op.envelopes.len());
        for envelope in &op.envelopes {
            votes.push(self.keep_message((envelope, &[]), (0, now_ms), keep, &mut changes));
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
    fn check(&self, op: &StoreOp, bounds: Bounds, now_ms: u64) -> Result<(), ReplicaRefusal> {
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
            let key = header.dot.key();
            let is_known = self.is_known(header.dot);
            if !is_known || key.is_some_and(|id| self.is_sent_anew(id, header.hlc, now_ms)) {
                bytes += envelope.sealed.len() as u64;
                keyed += usize::from(key.is_some() && !is_known);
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

    /// Stores a message that another replica had before. The window of a keyed one counts from then, so
    /// that all replicas forget it at about the same time. `open`: the readers that have it open there.
    pub(super) fn keep_brought(
        &mut self,
        (envelope, open): (&Arc<Envelope>, &[SubscriptionId]),
        received_ms: u64,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let age_ms = now_ms.saturating_sub(received_ms);
        if self.fill_hole(envelope, (age_ms, now_ms), changes) {
            return;
        }
        // This replica has reported the message as over: the others may have forgotten its key [F1].
        if let Dot::Keyed(id) = envelope.header.dot
            && self.is_denied(id, envelope.header.hlc, now_ms)
        {
            return;
        }
        // A known message was stored here before, unless this is a later one under the same key.
        if let Dot::Keyed(id) = envelope.header.dot
            && self
                .identities
                .get(id)
                .is_some_and(|own| !self.is_later(envelope.header.hlc, own.hlc))
        {
            return;
        }
        let stored = self.keep_message((envelope, open), (age_ms, now_ms), false, changes);
        if let (StoreVote::Stored, Dot::Keyed(id)) = (stored, envelope.header.dot) {
            let identity = self.identities.backdate(id, received_ms);
            changes.extend(identity.map(|identity| Change::PutIdentity(id, identity)));
        }
    }

    pub(super) fn keep_message(
        &mut self,
        (envelope, open): (&Arc<Envelope>, &[SubscriptionId]),
        (age_ms, now_ms): (u64, u64),
        keep: bool,
        changes: &mut Vec<Change>,
    ) -> StoreVote {
        let header = &envelope.header;
        let dot = header.dot;
        // "Known" is no reason to skip a message whose payload is gone [F23].
        if self.fill_hole(envelope, (age_ms, now_ms), changes) {
            return StoreVote::Stored;
        }
        if let Dot::Keyed(id) = dot {
            let is_anew = self.is_sent_anew(id, header.hlc, now_ms);
            if let Some(known) = self.identities.get(id).filter(|_| !is_anew) {
                // The name of a copy follows from its original, and so does its content.
                let is_copy = known.original.is_some();
                let same = is_copy
                    || known.content_mac == header.content_mac
                    || !rule_on(Rule::KeysBindContent);
                return match same {
                    true if self.is_before(known, header.hlc, now_ms) => StoreVote::Earlier,
                    true => StoreVote::Known,
                    false => StoreVote::OtherContent,
                };
            }
            let (content_mac, hlc) = (header.content_mac, header.hlc);
            let original = envelope.original.clone();
            let identity = Identity {
                content_mac,
                hlc,
                received_ms: now_ms,
                original,
                matched: header.matched.len(),
            };
            let before = self.identities.get(id).map_or(hlc, |it| it.hlc);
            self.sweep_before((before, dot), changes);
            self.identities.remove(id);
            self.identities.insert(id, identity.clone());
            changes.push(Change::PutIdentity(id, identity));
        } else {
            if !self.context.insert(dot) {
                let Dot::Minted { node, boot, .. } = dot else { return StoreVote::Known };
                return StoreVote::KnownUpTo(self.context.high(node, boot));
            }
            push_once(changes, Change::PutMeta);
        }
        let received_ms = now_ms.saturating_sub(age_ms);
        let kept = Kept { received_ms, envelope: envelope.clone() };
        let wanted = self.wanted_by(envelope, open);
        // A message that no reader wants is settled at once: only its name is remembered.
        if !wanted.is_empty() {
            self.keep_for(&wanted, kept, (age_ms, now_ms), keep, changes);
        }
        StoreVote::Stored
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
        (age_ms, now_ms): (u64, u64),
        keep: bool,
        changes: &mut Vec<Change>,
    ) {
        let header = &kept.envelope.header;
        let place: Place = (header.hlc, header.dot);
        let row = kept.to_bytes();
        let bytes = row.len();
        // A message that repair brings late was counted by the replica that dispatched meanwhile.
        let is_new = age_ms < 1_000;
        let is_plain = header.delay_ms == 0 && header.ttl_ms == 0 && header.group.is_none();
        let mark = (!is_plain).then(|| Mark {
            hlc: header.hlc,
            ready_ms: match header.delay_ms {
                0 => 0,
                delay_ms => (now_ms + delay_ms).saturating_sub(sure_ms(age_ms)),
            },
            // At least 1, even if it is over: 0 means that the message has no time to live.
            ends_ms: match header.ttl_ms {
                0 => 0,
                ttl_ms => (now_ms + ttl_ms).saturating_sub(age_ms).max(1),
            },
            group: header.group,
        });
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
                    if mark.ends_ms != 0 {
                        reader.ends.insert((mark.ends_ms, place.1));
                    }
                    reader.seat(place, payload, Some(mark), now_ms);
                }
            }
        }
        changes.push(Change::PutMessage(place, row));
    }
}

/// How much of an age that another replica reports has certainly passed, in ms: that replica's clock may
/// run fast, and a delayed message may come late but not early [F11].
fn sure_ms(age_ms: u64) -> u64 {
    (age_ms - age_ms / 50).saturating_sub(1_000)
}
