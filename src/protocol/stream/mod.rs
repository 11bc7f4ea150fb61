//! One replica's state of one stream, and every rule that changes it.
//!
//! Pure: what is to be written comes out as [`Change`]s, which the replica commits together. The
//! state in memory runs ahead of the disk by what is queued for it; that is sound because all
//! commits happen in the order of the decisions and no answer leaves before its commit [R6].
//!
//! A stream is a set of messages and its readers: a queue has one, a topic one for each
//! subscription. A reader is done with a dot when it is in the context and not in its `open` set;
//! a message goes when no reader has it open.

mod corruption;
mod deadlines;
mod dedup;
mod delay_queue;
mod gaps;
mod groups;
mod handoff;
mod incarnations;
mod key_conflicts;
mod known_keys;
mod lease;
mod link_copies;
mod load;
mod message_id;
mod orphan_leases;
mod purge;
mod reader;
mod repair;
mod settle;
mod sizes;
mod store;
#[cfg(test)]
mod tests;
mod tombstones;
mod window;

pub use dedup::KeyedSummary;
pub use gaps::{LinkProgress, ReaderProgress, settled_watermarks};
pub use handoff::{IdleSnapshot, LeaseSnapshot};
pub use incarnations::{
    CopyPath, IncarnationRanges, incarnations_to_forget, retirable_copy_incarnations,
    retirable_incarnations,
};
pub use key_conflicts::{Conflict, KeyOccupant, KeyOccupants, Resolution};
pub use known_keys::Identity;
pub use lease::{PickedMessage, replica_lease_ms};
pub use load::{LoadedReader, LoadedStream};
pub use message_id::MessageId;

pub use reader::{DeliveryMeta, MessageState};
pub use repair::{RepairMessage, Summary};
pub use sizes::Sizes;
pub use store::StoreLimits;

use super::lease::{Attempt, Rules};
use super::op::{Change, ReplicaError, Seal, SealScope};
use super::record::Filter;
use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId};
use crate::time::ClockOffset;
use known_keys::{DenyList, Identities};
use reader::Reader;
use repair::fnv;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Incarnation, NodeId, SubscriptionId};
use tertulia_base::limits::PAST_INCARNATIONS_MAX;
use tertulia_base::rules::{Rule, rule_on};

/// Where a message stands in the dispatch order: by stamp, then by name.
pub type Position = (Hlc, Dot);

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
    pub backfilling: BTreeSet<SubscriptionId>,
}

/// Shows whether two replicas have the same subscription set: its version, and a hash of all of it.
pub type SetFingerprint = (u64, u64);

impl SubscriptionSet {
    /// Its version and its hash. Equal versions with different hashes: two sets were decided under
    /// one version, which must never be [R36].
    #[must_use]
    pub fn fingerprint(&self) -> SetFingerprint {
        (
            self.version,
            fnv(&postcard::to_stdvec(self).expect("serializing a subscription set cannot fail")),
        )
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
    pub max_forgotten_move: u64,
}

/// A replica's state of a stream.
#[derive(Debug)]
pub struct Stream {
    node_id: NodeId,
    incarnation: Incarnation,
    kind: StreamKind,
    /// Every minted and derived dot seen. Grows only in the batch that stores the payload or
    /// settles it [R12].
    context: DotSet,
    /// Every keyed dot that is remembered.
    identities: Identities,
    /// Keyed dots that neither repair nor a lease request may bring for now.
    deny_list: DenyList,
    /// Messages that repair may store although they have a rival here, each with the rival that it replaces, if any.
    admitted: BTreeMap<KeyedId, Option<KeyedId>>,
    seal: Option<Seal>,
    subscriptions: Arc<SubscriptionSet>,
    readers: BTreeMap<SubscriptionId, Reader>,
    /// Times and groups of the messages that have some.
    delivery_meta: BTreeMap<Dot, DeliveryMeta>,
    /// Bytes of every message here.
    sizes: Sizes,
    /// Holes: messages here whose payload cannot be read. They are not settled, and left to repair [R13].
    corrupt: BTreeSet<Position>,
    /// As last set.
    offset: ClockOffset,
    /// The offset with which the readers' timers were computed.
    timers_offset: ClockOffset,
    /// The greatest number drawn under this boot for a message of which nothing is known here any more.
    max_allocated: u64,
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
        let to_meta = |reader: &Reader| ReaderMeta {
            floor: reader.floor,
            purged: reader.purged.clone(),
            max_forgotten_move: reader.moves.max_forgotten,
        };
        self.readers.get(&id).map(to_meta).unwrap_or_default()
    }

    /// The readers and their filters.
    #[must_use]
    pub fn subscriptions(&self) -> &Arc<SubscriptionSet> {
        &self.subscriptions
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
            StreamKind::Queue => self.readers.values().map(|r| r.pending_count).sum(),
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
    pub fn delivery_meta_count(&self) -> usize {
        self.delivery_meta.len()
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
        let leased = leased
            .filter(|entry| entry.attempt.dead_letter.is_none())
            .map(|entry| entry.attempt.position);
        let unread = reader.window.unread_after().filter(|_| is_dispatcher);
        let ready = reader.window.oldest().or(unread).filter(|_| reader.counts().ready > 0);
        // After the wall clock was set back, the stamp of a grouped message lies ahead of its send [G23].
        let sent_ms = |(hlc, dot): Position| {
            self.delivery_meta
                .get(&dot)
                .map_or(hlc.wall_ms, |meta| meta.enqueued_at.wall_ms.min(hlc.wall_ms))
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
    pub fn is_pending(&self, id: SubscriptionId, dot: Dot) -> bool {
        self.readers.get(&id).is_some_and(|reader| reader.pending.contains(dot))
    }

    /// Whether a dot was ever seen, as far as it is remembered.
    #[must_use]
    pub fn is_known(&self, dot: Dot) -> bool {
        match dot {
            Dot::Keyed(id) => self.identities.contains(id),
            Dot::Sequenced { .. } | Dot::Derived { .. } => self.context.contains(dot),
        }
    }

    /// Every dot seen, but of keyed messages only those that are stored here: what a purge settles.
    #[must_use]
    pub fn seen_dots(&self) -> DotSet {
        let mut seen_dots = self.context.clone();
        for id in self.identities.ids().filter(|id| self.sizes.contains(Dot::Keyed(*id))) {
            seen_dots.insert(Dot::Keyed(id));
        }
        seen_dots
    }

    /// The place of a message; `None` for a keyed one that is not known here.
    #[must_use]
    pub fn position_of(&self, id: MessageId) -> Option<Position> {
        match id {
            MessageId::At(position) => Some(position),
            MessageId::Keyed(dot @ Dot::Keyed(key)) => {
                self.identities.get(key).map(|identity| (identity.hlc, dot))
            }
            MessageId::Keyed(_) => None,
        }
    }

    /// A message's place here. Two coordinators may have stamped a keyed message: each replica
    /// keeps it under the stamp it saw first.
    #[must_use]
    pub fn local_position(&self, position: Position) -> Position {
        match position.1 {
            Dot::Keyed(key) => self.identities.get(key).map_or(position, |it| (it.hlc, position.1)),
            Dot::Sequenced { .. } | Dot::Derived { .. } => position,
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
    pub fn unread_after(&self, id: SubscriptionId) -> Option<Position> {
        self.readers.get(&id).and_then(|reader| reader.window.unread_after())
    }

    /// Whether background work may find something to do here, now or later, without another change: messages to drop
    /// or bury, leases or grants to check, keys or boots to forget, damage to resolve.
    #[must_use]
    pub fn needs_maintenance(&self) -> bool {
        let is_busy = |(id, reader): (&SubscriptionId, &Reader)| {
            self.has_maintenance_due(*id) || !reader.leases.is_empty() || !reader.grants.is_empty()
        };
        self.readers.iter().any(is_busy)
            || self.dedup_key_count() > 0
            || !self.corrupt.is_empty()
            || self.count_retirable_incarnations() >= PAST_INCARNATIONS_MAX
    }

    /// Bytes of payloads held in memory.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.readers.values().map(|reader| reader.window.bytes()).sum()
    }

    /// Applies a reader's current settings. A message keeps its state until it is judged the next time.
    /// Only those that had failed too often are judged at once, as the broker would make them dead letters
    /// next.
    pub fn apply_rules(&mut self, id: SubscriptionId, rules: Rules, now_ms: u64) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        let previous = std::mem::replace(&mut reader.rules, rules);
        if previous.max_failures != rules.max_failures {
            for position in std::mem::take(&mut reader.failed) {
                reader.index(position, None, self.delivery_meta.get(&position.1), now_ms);
            }
        }
        if previous.is_grouped != rules.is_grouped {
            self.rebuild_groups(id, now_ms);
        }
    }

    /// The attempt a replica remembers of a message.
    #[must_use]
    pub fn attempt(&self, id: SubscriptionId, dot: Dot) -> Option<&Attempt> {
        self.readers.get(&id)?.attempts.get(&dot).map(|entry| &entry.attempt)
    }

    /// Whether a reason is stored for a message's last failure.
    #[must_use]
    pub fn has_reason(&self, id: SubscriptionId, dot: Dot) -> bool {
        let entry = self.readers.get(&id).and_then(|reader| reader.attempts.get(&dot));
        entry.is_some_and(|entry| entry.has_reason)
    }

    /// The name of the user to whom a message is leased.
    #[must_use]
    pub fn lease_holder(&self, id: SubscriptionId, dot: Dot) -> Option<&str> {
        let reader = self.readers.get(&id)?;
        let grant = reader.attempts.get(&dot)?.grant?;
        reader.grants.get(&grant).map(|grant| &*grant.holder)
    }

    /// A message's times and group.
    #[must_use]
    pub fn delivery_meta(&self, dot: Dot) -> Option<&DeliveryMeta> {
        self.delivery_meta.get(&dot)
    }

    /// From when on a reader's message is due, on the service clock, in ms.
    #[must_use]
    pub fn due_ms(&self, id: SubscriptionId, dot: Dot) -> u64 {
        self.readers.get(&id).map_or(0, |reader| reader.due_ms(dot, self.delivery_meta.get(&dot)))
    }

    /// The state of a reader's message now.
    #[must_use]
    pub fn message_state(
        &self,
        id: SubscriptionId,
        position: Position,
        now_ms: u64,
    ) -> MessageState {
        let meta = self.delivery_meta.get(&position.1);
        self.readers
            .get(&id)
            .map_or(MessageState::Settled, |reader| reader.message_state(position, meta, now_ms))
    }

    /// Closes the stream. A seal holds for record versions up to its own: one with an older version than
    /// the present seal has no effect, and of two with the same version the wider one stays [F5].
    pub fn close(&mut self, seal: Seal) -> Vec<Change> {
        let is_superseded = self.seal.as_ref().is_some_and(|old| {
            old.record_version > seal.record_version
                || (old.record_version == seal.record_version && old.scope >= seal.scope)
        });
        if is_superseded {
            return Vec::new();
        }
        self.seal = Some(seal);
        vec![Change::PutMeta]
    }

    /// Whether an operation that acts on this record version may do what `closes` would close.
    fn check_seal(&self, closes: SealScope, record_version: u64) -> Result<(), ReplicaError> {
        match &self.seal {
            Some(seal)
                if rule_on(Rule::SealedQueuesRejectSends)
                    && seal.scope >= closes
                    && record_version <= seal.record_version =>
            {
                Err(ReplicaError::Sealed)
            }
            _ => Ok(()),
        }
    }
}

/// A row is written once per decision, however many reasons there are.
fn push_unique(changes: &mut Vec<Change>, change: Change) {
    if !changes.contains(&change) {
        changes.push(change);
    }
}
