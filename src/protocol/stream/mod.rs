//! One replica's state of one stream, and every rule that changes it.
//!
//! Pure: what is to be written comes out as [`Change`]s, which the replica commits together. The
//! state in memory runs ahead of the disk by what is queued for it; that is sound because all
//! commits happen in the order of the decisions and no answer leaves before its commit [R6].
//!
//! A stream is a set of messages and its readers: a queue has one, a topic one for each
//! subscription. A reader is done with a dot when it is in the context and not in its `open` set;
//! a message goes when no reader has it open.

mod damage;
mod deadlines;
mod dedup;
mod ended_boots;
mod gaps;
mod groups;
mod handoff;
mod key_conflicts;
mod known_keys;
mod lease;
mod link_copies;
mod load;
mod message_id;
mod orphan_leases;
mod outlived;
mod purge;
mod reader;
mod repair;
mod settle;
mod sizes;
mod store;
#[cfg(test)]
mod tests;
mod waits;
mod window;

pub use dedup::KeyedFact;
pub use ended_boots::{CopyPath, Lives, ended, ended_copies, farewell};
pub use gaps::{Journey, LinkProgress, done_below};
pub use handoff::{Idle, Leases};
pub use key_conflicts::{Conflict, Holders, Holding, Resolution};
pub use known_keys::Identity;
pub use lease::{PickedMessage, held_ms};
pub use load::{Loaded, LoadedReader};
pub use message_id::MessageId;

pub use reader::{Mark, Standing};
pub use repair::{Repaired, Summary};
pub use sizes::Sizes;
pub use store::Bounds;

use super::lease::{Attempt, Rules};
use super::op::{Change, Closes, ReplicaRefusal, Seal};
use super::record::Filter;
use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId};
use crate::time::ClockOffset;
use known_keys::{Denied, Identities};
use reader::Reader;
use repair::fnv;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Boot, NodeId, SubscriptionId};
use tertulia_base::limits::LIVES_KEPT;
use tertulia_base::rules::{Rule, rule_on};

/// Where a message stands in the dispatch order: by stamp, then by name.
pub type Place = (Hlc, Dot);

/// What a stream is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// One reader, which gets every message.
    Queue,
    /// One reader for each subscription, which gets the messages that match its filter.
    Topic,
}

/// The readers of a topic: changed as a whole, by version [R36].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionSet {
    /// Rises by one with every change; 0: there never was a subscription.
    pub version: u64,
    /// The filter of each subscription.
    pub filters: BTreeMap<SubscriptionId, Filter>,
    /// Subscriptions that are still being given the messages that are older than they are. That a replica
    /// does not have a message open for one of them is no evidence that it is done with the message.
    pub beginning: BTreeSet<SubscriptionId>,
}

/// Shows whether two replicas have the same subscription set: its version, and a hash of all of it.
pub type SetMark = (u64, u64);

impl SubscriptionSet {
    /// Its version and its hash. Equal versions with different hashes: two sets were decided under
    /// one version, which must never be [R36].
    #[must_use]
    pub fn mark(&self) -> SetMark {
        (self.version, fnv(&postcard::to_stdvec(self).expect("a set always encodes")))
    }
}

/// What is persisted of a stream beside its messages and readers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamMeta {
    /// Every minted and derived dot seen; the keyed ones have rows of their own.
    pub context: DotSet,
    /// Closed to sends, or to everything.
    pub seal: Option<Seal>,
}

/// What is persisted of a reader beside its grants and attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderMeta {
    /// No counter at or below it is granted any more [R24].
    pub floor: u64,
    /// Messages that a purge has settled, and whose rows are still being removed.
    pub purged: DotSet,
    /// The greatest fence of a move whose tombstone is not here [R58].
    pub forgotten_moves: u64,
}

/// A replica's state of a stream.
#[derive(Debug)]
pub struct Stream {
    me: NodeId,
    boot: Boot,
    kind: StreamKind,
    /// Every minted and derived dot seen. Grows only in the batch that stores the payload or
    /// settles it [R12].
    context: DotSet,
    /// Every keyed dot that is remembered.
    identities: Identities,
    /// Keyed dots that neither repair nor a lease request may bring for now.
    denied: Denied,
    /// Messages that repair may store although they have a rival here, each with the rival that it replaces, if any.
    admitted: BTreeMap<KeyedId, Option<KeyedId>>,
    seal: Option<Seal>,
    set: Arc<SubscriptionSet>,
    readers: BTreeMap<SubscriptionId, Reader>,
    /// Times and groups of the messages that have some.
    marks: BTreeMap<Dot, Mark>,
    /// Bytes of every message here.
    sizes: Sizes,
    /// Holes: messages here whose payload cannot be read. They are not settled, and left to repair [R13].
    holes: BTreeSet<Place>,
    /// As last set.
    offset: ClockOffset,
    /// The offset with which the readers' timers were computed.
    timers_offset: ClockOffset,
    /// The greatest number drawn under this boot for a message of which nothing is known here any more.
    drawn: u64,
}

/// How many messages of a reader are in which state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Waiting to be received, or for an older one of their group.
    pub ready: u64,
    /// Under a running lease.
    pub leased: u64,
    /// Not due yet.
    pub delayed: u64,
    /// Dead.
    pub dead: u64,
    /// Failed too often, and about to be dead: they are not handed out, and cannot be redriven yet.
    pub failed: u64,
    /// Bytes of all of them, sealed, and of expired messages that are not dropped yet. No other number
    /// counts these: for users they are gone.
    pub bytes: u64,
}

impl Stream {
    /// What is to be persisted beside messages and readers.
    #[must_use]
    pub fn meta(&self) -> StreamMeta {
        StreamMeta { context: self.context.clone(), seal: self.seal.clone() }
    }

    /// What is to be persisted of a reader.
    #[must_use]
    pub fn reader_meta(&self, id: SubscriptionId) -> ReaderMeta {
        let meta = |r: &Reader| ReaderMeta {
            floor: r.floor,
            purged: r.purged.clone(),
            forgotten_moves: r.moved.forgotten,
        };
        self.readers.get(&id).map(meta).unwrap_or_default()
    }

    /// The readers and their filters.
    #[must_use]
    pub fn set(&self) -> &Arc<SubscriptionSet> {
        &self.set
    }

    /// Whether it is a topic.
    #[must_use]
    pub fn is_topic(&self) -> bool {
        self.kind == StreamKind::Topic
    }

    /// The readers.
    #[must_use]
    pub fn readers(&self) -> Vec<SubscriptionId> {
        self.readers.keys().copied().collect()
    }

    /// Whether there is such a reader.
    #[must_use]
    pub fn has_reader(&self, id: SubscriptionId) -> bool {
        self.readers.contains_key(&id)
    }

    /// Messages present, leased ones included.
    #[must_use]
    pub fn count(&self) -> u64 {
        match self.kind {
            StreamKind::Queue => self.readers.values().map(|r| r.open_count).sum(),
            StreamKind::Topic => self.sizes.len(),
        }
    }

    /// Bytes of all messages, sealed.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.sizes.total()
    }

    /// The sizes of all messages.
    #[must_use]
    pub fn sizes(&self) -> &Sizes {
        &self.sizes
    }

    /// How many messages have a time or a group.
    #[must_use]
    pub fn marks(&self) -> usize {
        self.marks.len()
    }

    /// How many messages of a reader are in which state, as of the last [`Stream::wake`].
    #[must_use]
    pub fn counts(&self, id: SubscriptionId) -> Counts {
        self.readers.get(&id).map(Reader::counts).unwrap_or_default()
    }

    /// How many messages were stored for a reader since the stream was loaded, or since the last call of a replica
    /// that is no dispatcher. So a replica that takes over does not report the past a second time.
    pub fn arrivals(&mut self, id: SubscriptionId, is_dispatcher: bool) -> u64 {
        let Some(reader) = self.readers.get_mut(&id) else { return 0 };
        if !is_dispatcher {
            reader.arrivals = 0;
        }
        reader.arrivals
    }

    /// When the oldest message of a reader was sent that is ready or leased, wall time in ms. Of the leases only the
    /// thousand are looked at that end first.
    ///
    /// Only a dispatcher reads on when the head in memory is used up, so only its last read tells the age of the
    /// messages on the disk. Other replicas leave those out.
    #[must_use]
    pub fn oldest_sent_ms(&self, id: SubscriptionId, is_dispatcher: bool) -> Option<u64> {
        let reader = self.readers.get(&id)?;
        let leased =
            reader.leases.iter().take(1_000).filter_map(|(_, dot)| reader.attempts.get(dot));
        let leased =
            leased.filter(|live| live.attempt.death.is_none()).map(|live| live.attempt.place);
        let unread = reader.window.unread_after().filter(|_| is_dispatcher);
        let ready = reader.window.oldest().or(unread).filter(|_| reader.counts().ready > 0);
        // After the wall clock was set back, the stamp of a grouped message lies ahead of its send [G23].
        let sent_ms = |(hlc, dot): Place| {
            self.marks.get(&dot).map_or(hlc.wall_ms, |mark| mark.entered.wall_ms.min(hlc.wall_ms))
        };
        leased.chain(ready).map(sent_ms).min()
    }

    /// Whether a message is here, unsettled for some reader.
    #[must_use]
    pub fn is_present(&self, dot: Dot) -> bool {
        self.sizes.contains(dot)
    }

    /// Whether a message is unsettled for a reader.
    #[must_use]
    pub fn is_open(&self, id: SubscriptionId, dot: Dot) -> bool {
        self.readers.get(&id).is_some_and(|reader| reader.open.contains(dot))
    }

    /// Whether a dot was ever seen, as far as it is remembered.
    #[must_use]
    pub fn is_known(&self, dot: Dot) -> bool {
        match dot {
            Dot::Keyed(id) => self.identities.contains(id),
            Dot::Minted { .. } | Dot::Derived { .. } => self.context.contains(dot),
        }
    }

    /// Every dot seen, but of keyed messages only those that are stored here: what a purge settles.
    #[must_use]
    pub fn seen(&self) -> DotSet {
        let mut seen = self.context.clone();
        for id in self.identities.ids().filter(|id| self.sizes.contains(Dot::Keyed(*id))) {
            seen.insert(Dot::Keyed(id));
        }
        seen
    }

    /// The place of a message; `None` for a keyed one that is not known here.
    #[must_use]
    pub fn place_of(&self, id: MessageId) -> Option<Place> {
        match id {
            MessageId::At(place) => Some(place),
            MessageId::Keyed(dot @ Dot::Keyed(key)) => {
                self.identities.get(key).map(|identity| (identity.hlc, dot))
            }
            MessageId::Keyed(_) => None,
        }
    }

    /// A message's place here. Two coordinators may have stamped a keyed message: each replica
    /// keeps it under the stamp it saw first.
    #[must_use]
    pub fn own_place(&self, place: Place) -> Place {
        match place.1 {
            Dot::Keyed(key) => self.identities.get(key).map_or(place, |it| (it.hlc, place.1)),
            Dot::Minted { .. } | Dot::Derived { .. } => place,
        }
    }

    /// Messages under a running lease, as of the last [`Stream::wake`].
    #[must_use]
    pub fn in_flight(&self, id: SubscriptionId) -> usize {
        self.readers.get(&id).map_or(0, |reader| reader.leases.len())
    }

    /// When the next lease, delay or time to live of a message ends, on the service clock, in ms.
    #[must_use]
    pub fn next_wake_ms(&self) -> Option<u64> {
        self.readers.values().filter_map(Reader::next_wake_ms).min()
    }

    /// The seal, when the stream is closed to something.
    #[must_use]
    pub fn seal(&self) -> Option<&Seal> {
        self.seal.as_ref()
    }

    /// Whether a ready message of a reader is in memory.
    #[must_use]
    pub fn has_ready(&self, id: SubscriptionId) -> bool {
        self.readers.get(&id).is_some_and(|reader| !reader.window.is_empty())
    }

    /// The place after which a reader's messages are still to be read from the disk; `None`: all were read.
    #[must_use]
    pub fn unread_after(&self, id: SubscriptionId) -> Option<Place> {
        self.readers.get(&id).and_then(|reader| reader.window.unread_after())
    }

    /// Whether background work may find something to do here, now or later, without another change: messages to drop
    /// or bury, leases or grants to check, keys or boots to forget, damage to resolve.
    #[must_use]
    pub fn needs_upkeep(&self) -> bool {
        let is_busy = |(id, reader): (&SubscriptionId, &Reader)| {
            self.has_doomed(*id) || !reader.leases.is_empty() || !reader.grants.is_empty()
        };
        self.readers.iter().any(is_busy)
            || self.remembered_keys() > 0
            || !self.holes.is_empty()
            || self.count_ended_lives() >= LIVES_KEPT
    }

    /// Bytes of payloads held in memory.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.readers.values().map(|reader| reader.window.bytes()).sum()
    }

    /// Applies a reader's current settings. A message keeps its state until it is judged the next time.
    /// Only those that had failed too often are judged at once, as the broker would make them dead letters
    /// next.
    pub fn govern(&mut self, id: SubscriptionId, rules: Rules, now_ms: u64) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        let old = std::mem::replace(&mut reader.rules, rules);
        if old.max_failures != rules.max_failures {
            for place in std::mem::take(&mut reader.failed) {
                reader.seat(place, None, self.marks.get(&place.1), now_ms);
            }
        }
        if old.is_grouped != rules.is_grouped {
            self.regroup(id, now_ms);
        }
    }

    /// The attempt a replica remembers of a message.
    #[must_use]
    pub fn attempt(&self, id: SubscriptionId, dot: Dot) -> Option<&Attempt> {
        self.readers.get(&id)?.attempts.get(&dot).map(|live| &live.attempt)
    }

    /// Whether a reason is stored for a message's last failure.
    #[must_use]
    pub fn has_reason(&self, id: SubscriptionId, dot: Dot) -> bool {
        let live = self.readers.get(&id).and_then(|reader| reader.attempts.get(&dot));
        live.is_some_and(|live| live.has_reason)
    }

    /// The name of the user to whom a message is leased.
    #[must_use]
    pub fn holder(&self, id: SubscriptionId, dot: Dot) -> Option<&str> {
        let reader = self.readers.get(&id)?;
        let grant = reader.attempts.get(&dot)?.grant?;
        reader.grants.get(&grant).map(|grant| &*grant.holder)
    }

    /// A message's times and group.
    #[must_use]
    pub fn mark(&self, dot: Dot) -> Option<&Mark> {
        self.marks.get(&dot)
    }

    /// From when on a reader's message is due, on the service clock, in ms.
    #[must_use]
    pub fn due_ms(&self, id: SubscriptionId, dot: Dot) -> u64 {
        self.readers.get(&id).map_or(0, |reader| reader.due_ms(dot, self.marks.get(&dot)))
    }

    /// The state of a reader's message now.
    #[must_use]
    pub fn standing(&self, id: SubscriptionId, place: Place, now_ms: u64) -> Standing {
        let mark = self.marks.get(&place.1);
        self.readers
            .get(&id)
            .map_or(Standing::Settled, |reader| reader.standing(place, mark, now_ms))
    }

    /// Closes the stream. A seal holds for record versions up to its own: one with an older version than
    /// the present seal has no effect, and of two with the same version the wider one stays [F5].
    pub fn close(&mut self, seal: Seal) -> Vec<Change> {
        let stays = self.seal.as_ref().is_some_and(|old| {
            old.record_version > seal.record_version
                || (old.record_version == seal.record_version && old.closes >= seal.closes)
        });
        if stays {
            return Vec::new();
        }
        self.seal = Some(seal);
        vec![Change::PutMeta]
    }

    /// Whether an operation that acts on this record version may do what `closes` would close.
    fn open_for(&self, closes: Closes, record_version: u64) -> Result<(), ReplicaRefusal> {
        match &self.seal {
            Some(seal)
                if rule_on(Rule::SealedTakesNoSends)
                    && seal.closes >= closes
                    && record_version <= seal.record_version =>
            {
                Err(ReplicaRefusal::Sealed)
            }
            _ => Ok(()),
        }
    }
}

/// A row is written once per decision, however many reasons there are.
fn push_once(changes: &mut Vec<Change>, change: Change) {
    if !changes.contains(&change) {
        changes.push(change);
    }
}
