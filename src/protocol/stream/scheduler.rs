//! Chooses the next message by priority and, with `ordering: fair`, by group
//! [PriorityPrecedesFairness].
//!
//! The scheduler holds only messages that have a priority or belong to a fair group. Their delivery
//! metadata is in memory anyway. All other messages stay in the disk-backed window, which competes
//! as the ungrouped messages of priority 0. Nothing here is persisted.

use super::redelivery::Requeue;
use super::window::payload_bytes;
use super::{MIN_DOT, PickedMessage, Position};
use crate::crdt::dot::Dot;
use crate::message::envelope::{GroupHash, StoredMessage};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::WINDOW_MESSAGES_MAX;

/// Leaves room for redeliveries between the messages of consecutive milliseconds.
const ORDERS_PER_MS: u64 = 1 << 16;
const MIN_POSITION: Position = (Hlc { wall_ms: 0, logical: 0, node: NodeId(0) }, MIN_DOT);

/// The messages of one class are delivered oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    /// `None` for an ungrouped message, and for every message of a reader that is not fair.
    pub(super) group: Option<GroupHash>,
    pub(super) priority: Reverse<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Ready,
    /// Picked by a receive, or deferred because of a lease on other replicas. The dispatcher
    /// counts it as in flight, so that it moves on to other groups.
    Reserved,
    Leased,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    class: Class,
    /// Orders the message within its class: its scaled timestamp, or more for a redelivery.
    order: u64,
    state: State,
}

/// The group with the lowest rank is served next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The highest priority among the group's ready messages.
    priority: Reverse<u8>,
    in_flight: usize,
    turn: u64,
}

#[derive(Debug, Default)]
struct Group {
    /// The highest priority among the ready messages, if there are any.
    priority: Option<Reverse<u8>>,
    reserved: usize,
    leased: usize,
    /// The value of [`Scheduler::turns`] when the group appeared or was last served.
    turn: u64,
}

impl Group {
    fn rank(&self) -> Option<Rank> {
        let in_flight = self.reserved + self.leased;
        Some(Rank { priority: self.priority?, in_flight, turn: self.turn })
    }
}

/// Every operation except [`Self::retain`] takes logarithmic time.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    entries: BTreeMap<Dot, Entry>,
    /// The ready entries by class and order, with their payloads if these are cached.
    ready: BTreeMap<(Class, u64, Position), Option<StoredMessage>>,
    /// The groups that have an entry.
    groups: BTreeMap<GroupHash, Group>,
    /// The groups that have a ready message. Turns are unique, and so are ranks.
    ranking: BTreeMap<Rank, GroupHash>,
    turns: u64,
    /// Like [`Group::turn`], for the ungrouped messages.
    ungrouped_turn: u64,
    /// The sum of [`Group::leased`].
    grouped_leases: usize,
    /// The total encrypted size of the cached payloads.
    bytes: usize,
}

impl Scheduler {
    pub(super) fn ready_count(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn grouped_leases(&self) -> usize {
        self.grouped_leases
    }

    pub(super) fn leases_of(&self, group: GroupHash) -> usize {
        self.groups.get(&group).map_or(0, |group| group.leased)
    }

    pub(super) fn state(&self, dot: Dot) -> Option<State> {
        self.entries.get(&dot).map(|entry| entry.state)
    }

    /// Returns whether groups have ready messages, but all of those groups are at `limit`.
    pub(super) fn is_limited(&self, limit: usize) -> bool {
        !self.ranking.is_empty() && self.next_group(limit).is_none()
    }

    /// Adds a message or changes its state. A requeued message waits only for its own class.
    pub(super) fn set(
        &mut self,
        position: Position,
        payload: Option<StoredMessage>,
        class: Class,
        state: State,
        requeue: Option<Requeue>,
    ) {
        let scale = |wall_ms: u64| wall_ms.saturating_mul(ORDERS_PER_MS);
        let order = match (self.entries.get(&position.1), requeue) {
            (Some(entry), _) if entry.state != State::Leased => entry.order,
            (_, Some(Requeue { is_now: true, .. })) => {
                let all = (class, 0, MIN_POSITION)..(class, u64::MAX, MIN_POSITION);
                self.ready.range(all).next_back().map_or(0, |((_, order, _), _)| order + 1)
            }
            (_, Some(requeue)) => scale(requeue.wall_ms).saturating_add(1),
            (_, None) => scale(position.0.wall_ms),
        };
        self.replace(position, payload, Some(Entry { class, order, state }));
    }

    /// Removes a message, and returns its payload if that is cached.
    pub(super) fn remove(&mut self, position: Position) -> Option<StoredMessage> {
        self.replace(position, None, None)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(Dot) -> bool) {
        let positions = self.ready.keys().map(|(.., position)| *position);
        for position in positions.filter(|it| !keep(it.1)).collect::<Vec<_>>() {
            self.remove(position);
        }
        for (_, entry) in self.entries.extract_if(.., |dot, _| !keep(*dot)).collect::<Vec<_>>() {
            self.count(entry, -1);
        }
    }

    /// Returns the group to serve next, or `None` for the ungrouped messages. `has_window` says
    /// whether the window may have a message, in memory or on disk.
    pub(super) fn choose(
        &self,
        limit: usize,
        has_window: bool,
        ungrouped_in_flight: usize,
    ) -> Option<GroupHash> {
        let (rank, group) = self.next_group(limit)?;
        let priority = self.head(None).map(|(class, _)| class.priority);
        let is_ungrouped_next = priority.or(has_window.then_some(Reverse(0))).is_some_and(|it| {
            Rank { priority: it, in_flight: ungrouped_in_flight, turn: self.ungrouped_turn } < rank
        });
        (!is_ungrouped_next).then_some(group)
    }

    /// Reserves and returns the first ready message of a group.
    pub(super) fn take(&mut self, group: Option<GroupHash>) -> Option<PickedMessage> {
        let (_, position) = self.head(group)?;
        let entry = Entry { state: State::Reserved, ..*self.entries.get(&position.1)? };
        Some((position, self.replace(position, None, Some(entry))))
    }

    /// Moves a group behind the others that have as many messages in flight.
    pub(super) fn end_turn(&mut self, group: Option<GroupHash>) {
        self.turns += 1;
        let turn = self.turns;
        match group {
            Some(group) => self.update_group(group, |group| group.turn = turn),
            None => self.ungrouped_turn = turn,
        }
    }

    /// Returns the best-ranked group that is below `limit`.
    fn next_group(&self, limit: usize) -> Option<(Rank, GroupHash)> {
        let (mut rank, mut group) = self.ranking.first_key_value()?;
        while rank.in_flight >= limit {
            // The other groups of this priority have at least as many messages in flight.
            (rank, group) = self.ranking.range(Rank { in_flight: usize::MAX, ..*rank }..).next()?;
        }
        Some((*rank, *group))
    }

    fn head(&self, group: Option<GroupHash>) -> Option<(Class, Position)> {
        let first = (Class { group, priority: Reverse(u8::MAX) }, 0, MIN_POSITION);
        let ((class, _, position), _) = self.ready.range(first..).next()?;
        (class.group == group).then_some((*class, *position))
    }

    /// Replaces or removes a message's entry. Returns its payload, unless that stays cached.
    fn replace(
        &mut self,
        position: Position,
        mut payload: Option<StoredMessage>,
        new: Option<Entry>,
    ) -> Option<StoredMessage> {
        let old = match new {
            Some(new) => self.entries.insert(position.1, new),
            None => self.entries.remove(&position.1),
        };
        if let Some(Entry { class, order, state: State::Ready }) = old {
            let cached = self.ready.remove(&(class, order, position)).flatten();
            self.bytes -= payload_bytes(cached.as_ref());
            payload = payload.or(cached);
        }
        if let Some(Entry { class, order, state: State::Ready }) = new {
            let cached = payload.take_if(|_| self.ready.len() < WINDOW_MESSAGES_MAX);
            self.bytes += payload_bytes(cached.as_ref());
            self.ready.insert((class, order, position), cached);
        }
        // Count the new entry first, so that its group does not disappear in between.
        new.into_iter().for_each(|entry| self.count(entry, 1));
        old.into_iter().for_each(|entry| self.count(entry, -1));
        payload
    }

    /// Updates an entry's group after the entry was added (1) or removed (-1).
    fn count(&mut self, entry: Entry, delta: isize) {
        let Some(hash) = entry.class.group else { return };
        let add = |count: &mut usize| *count = count.saturating_add_signed(delta);
        match entry.state {
            State::Ready => {
                let priority = self.head(Some(hash)).map(|(class, _)| class.priority);
                self.update_group(hash, |group| group.priority = priority);
            }
            State::Reserved => self.update_group(hash, |group| add(&mut group.reserved)),
            State::Leased => {
                add(&mut self.grouped_leases);
                self.update_group(hash, |group| add(&mut group.leased));
            }
        }
    }

    fn update_group(&mut self, hash: GroupHash, update: impl FnOnce(&mut Group)) {
        let group = self.groups.entry(hash).or_insert_with(|| {
            self.turns += 1;
            Group { turn: self.turns, ..Group::default() }
        });
        if let Some(rank) = group.rank() {
            self.ranking.remove(&rank);
        }
        update(group);
        if let Some(rank) = group.rank() {
            self.ranking.insert(rank, hash);
        } else if group.reserved + group.leased == 0 {
            self.groups.remove(&hash);
        }
    }
}
