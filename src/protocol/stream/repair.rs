//! Repair: what two replicas of a stream exchange, and how one takes over what it lacks.
//!
//! A summary is all that replicas have to agree on: which dots were seen, which of them each
//! reader is not done with, which are dead. Grants and pauses are not in it. Merging is union:
//! seen grows, open shrinks, in any order and any number of times.
//!
//! Seen and not open is evidence of a settlement, and the only one that replicas exchange [R12]; a dot that
//! is open at some replica enters a context only together with its payload. A replica that has lost rows
//! first resets its context to the messages that it still has [R13].

use super::deadlines::dated_like;
use super::reader::{Live, Reader};
use super::settle::Settling;
use super::{Place, SetMark, Stream, StreamKind, push_once};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, Fate, Hold};
use crate::message::envelope::{Envelope, Kept};
use crate::op::{Change, Seal};
use crate::time::Moment;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};

/// Dead, redriven and rescheduled dots.
pub type Fates = BTreeMap<Fate, DotSet>;

/// What a replica knows of a stream, without its keyed messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Every minted and derived dot seen.
    pub context: DotSet,
    /// What each reader is not done with, holes included.
    pub open: BTreeMap<SubscriptionId, DotSet>,
    /// Open messages whose payload cannot be read here: asked for, never given [R13].
    pub holes: DotSet,
    /// Dead, redriven and rescheduled messages of each reader.
    pub fates: BTreeMap<SubscriptionId, Fates>,
    /// One digest per bucket of keyed messages ([`KeyedId`]'s first byte) that is not empty.
    pub keyed: BTreeMap<u8, u64>,
    /// The subscription set, by version and hash.
    pub set: SetMark,
    /// The seal.
    pub seal: Option<Seal>,
}

/// A message on its way to a replica that lacks it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Repaired {
    /// The message.
    pub envelope: Arc<Envelope>,
    /// The readers that have it open at the sending replica.
    pub open: Vec<SubscriptionId>,
    /// See [`Moment::retained_from_ms`].
    pub retained_from_ms: u64,
}

impl Summary {
    /// Whether a dot is open for any reader.
    #[must_use]
    pub fn is_open(&self, dot: Dot) -> bool {
        self.open.values().any(|open| open.contains(dot))
    }

    /// All dots that are open for any reader.
    #[must_use]
    pub fn open_for_anybody(&self) -> DotSet {
        let mut all = DotSet::new();
        self.open.values().for_each(|open| all.merge(open));
        all
    }

    /// A digest of everything but holes. It is equal at two replicas if neither lacks anything.
    #[must_use]
    pub fn digest(mut self) -> u64 {
        self.holes = DotSet::new();
        // A reader without open messages counts like one that is not known.
        self.open.retain(|_, open| !open.is_empty());
        self.fates.retain(|_, fates| !fates.is_empty());
        fnv(&postcard::to_stdvec(&self).expect("a summary always encodes"))
    }
}

/// FNV-1a: it only has to find accidental differences.
pub(super) fn fnv(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

impl Stream {
    /// What this replica knows.
    #[must_use]
    pub fn summary(&self, now_ms: u64) -> Summary {
        let open = |(id, reader): (&SubscriptionId, &Reader)| (*id, reader.open.numbered());
        let fates = |(id, reader): (&SubscriptionId, &Reader)| (*id, reader.fates());
        Summary {
            context: self.context.clone(),
            open: self.readers.iter().map(open).collect(),
            holes: self.holes.iter().map(|(_, dot)| *dot).collect(),
            fates: self.readers.iter().map(fates).collect(),
            keyed: self.keyed_digests(now_ms),
            set: self.set.mark(),
            seal: self.seal.clone(),
        }
    }

    /// The readers that have a message open.
    #[must_use]
    pub fn open_for_whom(&self, dot: Dot) -> Vec<SubscriptionId> {
        let open =
            |(id, reader): (&SubscriptionId, &Reader)| reader.open.contains(dot).then_some(*id);
        self.readers.iter().filter_map(open).collect()
    }

    /// The messages whose payloads this replica has to ask another one for: those that it lacks, and those
    /// of its holes that the other one can fill.
    #[must_use]
    pub fn lacks(&self, theirs: &Summary) -> DotSet {
        let mut lacking = theirs.open_for_anybody();
        lacking.subtract(&self.context);
        for (_, dot) in &self.holes {
            // The summary does not list keyed messages: the other replica sends those that it has.
            if matches!(dot, Dot::Keyed(_)) || theirs.is_open(*dot) {
                lacking.insert(*dot);
            }
        }
        lacking.subtract(&theirs.holes);
        lacking
    }

    /// Takes over what another replica has settled, and its seal, whatever leases run here: what is settled
    /// at one replica is settled [F4].
    pub fn merge_settled(&mut self, theirs: &Summary, now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        if let Some(seal) = &theirs.seal {
            changes.extend(self.close(seal.clone()));
        }
        // Replicas with different sets of readers cannot compare what is settled [R36].
        if theirs.set != self.set.mark() {
            return changes;
        }
        for id in self.begun() {
            let mut settled = self.readers[&id].open.intersection(&theirs.context);
            if let Some(open) = theirs.open.get(&id) {
                settled.subtract(open);
            }
            self.settle_dots(id, &settled, now_ms, &mut changes);
        }
        let mut news = theirs.context.clone();
        if rule_on(Rule::ContextNeedsPayload) {
            news.subtract(&theirs.open_for_anybody());
        }
        news.subtract(&self.context);
        if !news.is_empty() {
            self.context.merge(&news);
            push_once(&mut changes, Change::PutMeta);
        }
        changes
    }

    /// Readers for which another replica with the same set gives evidence of what is settled.
    pub(super) fn begun(&self) -> Vec<SubscriptionId> {
        let begins = |id: &&SubscriptionId| {
            rule_on(Rule::KeyedPublishSeesAllReaders) && self.set.beginning.contains(id)
        };
        self.readers.keys().filter(|id| !begins(id)).copied().collect()
    }

    pub(super) fn settle_dots(
        &mut self,
        id: SubscriptionId,
        dots: &DotSet,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        if dots.is_empty() {
            return;
        }
        let Some(reader) = self.readers.get(&id) else { return };
        // Messages whose places are in memory are settled one by one; the rows of the others are removed by
        // a sweep, as after a purge.
        let mut open = reader.open.intersection(dots);
        let waiting = reader.window.places().filter(|place| open.contains(place.1));
        let mut places: BTreeMap<Dot, Place> = waiting.map(|place| (place.1, place)).collect();
        places.extend(open.iter().filter_map(|dot| Some((dot, self.known_place(id, dot)?))));
        for (dot, place) in places {
            open.remove(dot);
            self.finish(place, &mut Settling::of_repair(id, now_ms, changes));
        }
        self.purge_open(id, &open, now_ms, changes);
    }

    /// The place of a message, if memory has it: from an attempt, a mark or an identity.
    fn known_place(&self, id: SubscriptionId, dot: Dot) -> Option<Place> {
        let reader = self.readers.get(&id)?;
        if let Some(live) = reader.attempts.get(&dot) {
            return Some(live.attempt.place);
        }
        if let Some(mark) = self.marks.get(&dot) {
            return Some((mark.hlc, dot));
        }
        match dot {
            Dot::Keyed(key) => self.identities.get(key).map(|identity| (identity.hlc, dot)),
            _ => None,
        }
    }

    /// Stores messages that this replica lacks, each in one batch with its context [R12].
    pub fn merge_messages(&mut self, repaired: &[Repaired], now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        for Repaired { envelope, open, retained_from_ms } in repaired {
            let header = &envelope.header;
            let place: Place = (header.hlc, header.dot);
            if !self.keep_brought((envelope, open), *retained_from_ms, now_ms, &mut changes) {
                continue;
            }
            // A reader that is done with it at the sending replica is done with it here.
            let done: Vec<SubscriptionId> = self
                .open_for_whom(header.dot)
                .into_iter()
                .filter(|id| self.kind == StreamKind::Topic && !open.contains(id))
                .collect();
            for id in done {
                self.finish(place, &mut Settling::of_repair(id, now_ms, &mut changes));
            }
        }
        changes
    }

    /// Gives a hole its payload back, under the place that the message has here. Its age goes on. Returns
    /// whether there was such a hole.
    pub(super) fn fill_hole(
        &mut self,
        envelope: &Arc<Envelope>,
        entered: Moment,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> bool {
        let dot = envelope.header.dot;
        let Some(hole) = self.holes.iter().find(|(_, hole)| *hole == dot).copied() else {
            return false;
        };
        self.holes.remove(&hole);
        let row = Kept { received_ms: entered.service_ms, envelope: envelope.clone() }.to_bytes();
        let old = u64::from(self.sizes.get(dot));
        self.sizes.insert(dot, row.len());
        for reader in self.readers.values_mut().filter(|reader| reader.open.contains(dot)) {
            reader.bytes = reader.bytes - old + row.len() as u64;
        }
        changes.push(Change::PutMessage(hole, row));
        // The request that found the hole has picked the message: it goes back to its place.
        for id in self.open_for_whom(dot) {
            if let Some(reader) = self.readers.get_mut(&id) {
                reader.picked_dead.remove(&hole);
            }
            self.reseat(id, hole, now_ms);
        }
        true
    }

    /// Notes that the payload of a message here cannot be read; returns whether that is new.
    pub fn note_hole(&mut self, place: Place) -> bool {
        self.is_present(place.1) && self.holes.insert(place)
    }

    /// The number of messages here whose payload cannot be read.
    #[must_use]
    pub fn count_holes(&self) -> usize {
        self.holes.len()
    }

    /// Whether the payload of a message here cannot be read.
    #[must_use]
    pub fn is_hole(&self, place: Place) -> bool {
        !self.holes.is_empty() && self.holes.contains(&place)
    }

    /// Messages of which another replica knows a later death, redrive or schedule.
    #[must_use]
    pub fn lacks_fates(&self, theirs: &Summary) -> BTreeMap<SubscriptionId, DotSet> {
        let mut lacking: BTreeMap<SubscriptionId, DotSet> = BTreeMap::new();
        for (id, fates) in &theirs.fates {
            let Some(reader) = self.readers.get(id) else { continue };
            for (fate, dots) in fates {
                for dot in dots.iter().filter(|dot| reader.open.contains(*dot)) {
                    if reader.fate(dot) < *fate {
                        lacking.entry(*id).or_default().insert(dot);
                    }
                }
            }
        }
        lacking
    }

    /// What is remembered of the attempts at some messages.
    #[must_use]
    pub fn attempts_at(&self, id: SubscriptionId, dots: &DotSet, max: usize) -> Vec<Attempt> {
        let Some(reader) = self.readers.get(&id) else { return Vec::new() };
        let of = |dot| reader.attempts.get(&dot).map(|live| reader.exported(live.attempt));
        dots.iter().filter_map(of).take(max).collect()
    }

    /// Takes over that messages died, were redriven or were rescheduled. A lease that runs here stays.
    pub fn merge_fates(
        &mut self,
        id: SubscriptionId,
        attempts: &[Attempt],
        now_ms: u64,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        for theirs in attempts {
            // This replica may have a keyed message under another stamp.
            let theirs = Attempt { place: self.own_place(theirs.place), ..*theirs };
            let dot = theirs.place.1;
            let Some(reader) = self.readers.get_mut(&id) else { break };
            let (fate, theirs) = (theirs.fate(), reader.imported(theirs, now_ms));
            let own = reader.attempts.get(&dot).map(|live| live.attempt);
            let is_held = own.is_some_and(|own| own.is_held(now_ms));
            if !reader.open.contains(dot) || is_held || reader.fate(dot) >= fate {
                continue;
            }
            let schedule = theirs.schedule.max(own.and_then(|own| own.schedule));
            let attempt = match own {
                Some(own) if (own.redrives, own.death.is_some()) == (fate.0, fate.1) => own,
                _ => copied_fate(theirs, own.map_or(0, |own| own.counter), now_ms),
            };
            self.put_fate(
                id,
                dated_like(Attempt { schedule, ..attempt }, [Some(theirs), own]),
                now_ms,
                &mut changes,
            );
        }
        changes
    }

    pub(super) fn put_fate(
        &mut self,
        id: SubscriptionId,
        attempt: Attempt,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let place = attempt.place;
        let mark = self.marks.get(&place.1).copied();
        let Some(reader) = self.readers.get_mut(&id) else { return };

        reader.unseat(place);
        reader.top = reader.top.max(attempt.counter);
        let has_reason = reader.attempts.get(&place.1).is_some_and(|old| old.has_reason);
        let (has_row, is_extended) = (true, false);
        let (grant, displaced) = (None, None);
        let live = Live { attempt, has_row, is_extended, has_reason, grant, displaced };
        if let Some(old) = reader.attempts.insert(place.1, live) {
            reader.leave_grant(old.grant, changes);
        }
        changes.push(Change::PutAttempt(id, place.1, attempt));
        if attempt.death.is_none()
            && let Some(mark) = &mark
        {
            reader.join_group(place, mark);
        }
        self.reseat(id, place, now_ms);
    }
}

/// The attempt by which a replica records the death or redrive in another replica's attempt. A lease is not
/// copied, and is not recorded as given back either: it may still run [R29].
fn copied_fate(theirs: Attempt, own_counter: u64, now_ms: u64) -> Attempt {
    let hold =
        if theirs.death.is_some() { Hold::Dead } else { Hold::Released { ready_ms: now_ms } };
    let mut copy = Attempt { hold, is_move: false, ..theirs };
    if matches!(theirs.hold, Hold::Leased { .. }) && rule_on(Rule::OnlyHoldersEndLeases) {
        // The counter stays below the lease's, so that the holder can settle here as at any replica that
        // missed the grant.
        copy = Attempt { counter: theirs.counter.saturating_sub(1), ..copy.without_holder() };
    }
    if own_counter > copy.counter {
        copy = Attempt { counter: own_counter, ..copy.without_holder() };
    }
    copy
}

impl Reader {
    fn fate(&self, dot: Dot) -> Fate {
        self.attempts.get(&dot).map(|live| live.attempt.fate()).unwrap_or_default()
    }

    fn fates(&self) -> Fates {
        let mut fates = Fates::new();
        for (dot, live) in &self.attempts {
            let fate = live.attempt.fate();
            if fate != Fate::default() {
                fates.entry(fate).or_default().insert(*dot);
            }
        }
        fates
    }
}
