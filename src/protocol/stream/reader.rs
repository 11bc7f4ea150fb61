//! A reader: the messages that it is not done with, and the state of each.

use super::delay_queue::DelayQueue;
use super::tombstones::{MoveTombstones, SettledLeases};
use super::window::Window;
use super::{Counts, Position, push_unique};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, GrantRow, LeaseState, Rules};
use crate::message::envelope::{GroupHash, StoredMessage};
use crate::op::Change;
use crate::time::{ClockOffset, Moment};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};

/// A message's times and group, for those that have some.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryMeta {
    /// Its stamp: with the dot, its place.
    pub hlc: Hlc,
    /// When it entered the stream [F11].
    pub enqueued_at: Moment,
    /// It is due this long after that, in ms.
    pub delay_ms: u64,
    /// It expires this long after that, in ms; 0: by retention only.
    pub ttl_ms: u64,
    /// Its group.
    pub group: Option<GroupHash>,
}

impl DeliveryMeta {
    /// The mark of a stored message; `None`: it has no delay, TTL or group.
    #[must_use]
    pub fn from_message(message: &StoredMessage) -> Option<Self> {
        let header = &message.envelope.header;
        let is_plain = header.delay_ms == 0 && header.ttl_ms == 0 && header.group.is_none();
        (!is_plain).then(|| Self {
            hlc: header.hlc,
            enqueued_at: message.entered_at(),
            delay_ms: header.delay_ms,
            ttl_ms: header.ttl_ms,
            group: header.group,
        })
    }

    /// When its TTL ends, on the service clock, in ms.
    pub(super) fn expires_at_ms(&self, offset: ClockOffset) -> Option<u64> {
        (self.ttl_ms > 0).then(|| self.enqueued_at.deadline_ms(self.ttl_ms, offset))
    }
}

/// The state of a message for a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageState {
    /// The reader is done with it, or never got it.
    Settled,
    /// Under a running lease.
    Leased,
    /// Not due yet.
    Delayed,
    /// Dead.
    Dead,
    /// Its time is over: it is about to be dropped.
    Expired,
    /// It failed too often: it is about to be dead.
    Failed,
    /// An older message of its group comes first.
    Blocked,
    /// Free to be leased.
    Ready,
}

/// What a replica remembers of one leased, unsettled message.
#[derive(Debug)]
pub(super) struct AttemptEntry {
    pub(super) attempt: Attempt,
    /// It has a row of its own, which overrides the grant's row.
    pub(super) has_row: bool,
    /// Its lease was extended, so a consumer has it for certain.
    pub(super) is_extended: bool,
    /// Its last failure has a reason, in a row of its own.
    pub(super) has_reason: bool,
    /// The grant whose row carries it.
    pub(super) grant: Option<RequesterId>,
    /// The attempt that this grant displaced: it had ended here, but may still run at other replicas.
    pub(super) displaced: Option<Box<Attempt>>,
}

/// A grant row on disk and how many messages still need it.
#[derive(Clone, Debug)]
pub(super) struct GrantEntry {
    pub(super) counter: u64,
    pub(super) message_count: usize,
    pub(super) holder: Arc<str>,
    /// Since when it is to be checked whether other replicas have the grant, too, on the service clock in
    /// ms; `None`: they do [F10].
    pub(super) unchecked_since_ms: Option<u64>,
}

/// A reader's state. Every open message whose place the window has come to is in exactly one of
/// `leases`, `delays`, `dead`, `failed`, `expired`, `window` or picked, or behind the head of its
/// group.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) id: SubscriptionId,
    pub(super) rules: Rules,
    /// The offset with which `delays` and `ends` were computed.
    pub(super) offset: ClockOffset,
    /// What it is not done with. For a queue these are the messages that are here [F29].
    pub(super) pending: DotSet,
    /// How many these are: to count the set itself takes a walk over its intervals.
    pub(super) pending_count: u64,
    pub(super) bytes: u64,
    /// Messages that were stored for it, for rates. In memory only; see [`super::Stream::arrivals`].
    pub(super) arrivals: u64,
    pub(super) floor: u64,
    /// The highest counter ever granted or refused here.
    pub(super) max_counter: u64,
    pub(super) attempts: BTreeMap<Dot, AttemptEntry>,
    pub(super) grants: BTreeMap<RequesterId, GrantEntry>,
    pub(super) settled_leases: SettledLeases,
    pub(super) moves: MoveTombstones,
    /// Running leases by their end on the service clock.
    pub(super) leases: BTreeSet<(u64, Dot)>,
    /// The last lease of which other replicas were asked whether it is over.
    pub(super) lease_check_cursor: Option<(u64, Dot)>,
    pub(super) delays: DelayQueue,
    /// Ends of messages with a time to live.
    pub(super) expiries: BTreeSet<(u64, Dot)>,
    pub(super) dead: BTreeSet<Position>,
    /// Dead messages that a request has picked: no other one gets them until they are granted or put back.
    pub(super) picked_dead: BTreeSet<Position>,
    /// Failed too often: never handed out, left to the broker to bury.
    pub(super) failed: BTreeSet<Position>,
    /// Their time is over: never handed out, left to the broker to drop.
    pub(super) expired: BTreeSet<Position>,
    /// The places of each group's messages, without the dead ones, for a reader that keeps groups in order.
    pub(super) groups: BTreeMap<GroupHash, BTreeSet<Position>>,
    /// The message of each group that was leased last, unless it is dead: while its lease runs, no other
    /// one of the group is handed out, not even an older one that was redriven [F25].
    pub(super) group_locks: BTreeMap<GroupHash, Dot>,
    pub(super) window: Window,
    /// Ready messages that are not handed out until then, on the service clock in ms: requests for them
    /// fail until the replicas agree on their content, or while other replicas have them under lease. In
    /// memory only.
    pub(super) deferred: BTreeMap<Dot, (u64, Position)>,
    /// Messages that a purge has settled, and whose rows are still being removed.
    pub(super) purged: DotSet,
    /// Requests that are granted nothing more, until then on the service clock in ms: all that is still
    /// under way for them has expired by then [R54]. In memory only: a restart breaks the connections, and
    /// so ends what is under way.
    pub(super) withdrawn: BTreeMap<RequesterId, u64>,
}

impl Reader {
    pub(super) fn new(id: SubscriptionId, rules: Rules, offset: ClockOffset) -> Self {
        Self {
            id,
            rules,
            offset,
            moves: MoveTombstones::default(),
            pending: DotSet::new(),
            pending_count: 0,
            bytes: 0,
            arrivals: 0,
            floor: 0,
            max_counter: 0,
            attempts: BTreeMap::new(),
            grants: BTreeMap::new(),
            settled_leases: SettledLeases::default(),
            leases: BTreeSet::new(),
            lease_check_cursor: None,
            delays: DelayQueue::default(),
            expiries: BTreeSet::new(),
            dead: BTreeSet::new(),
            picked_dead: BTreeSet::new(),
            failed: BTreeSet::new(),
            expired: BTreeSet::new(),
            groups: BTreeMap::new(),
            group_locks: BTreeMap::new(),
            window: Window::default(),
            deferred: BTreeMap::new(),
            purged: DotSet::new(),

            withdrawn: BTreeMap::new(),
        }
    }

    /// Opens a message for the reader; returns whether it was not open before.
    pub(super) fn add_pending(&mut self, dot: Dot, bytes: u64) -> bool {
        let is_new = self.pending.insert(dot);
        if is_new {
            self.pending_count += 1;
            self.bytes += bytes;
        }
        is_new
    }

    /// Closes a message for the reader; returns whether it was open.
    pub(super) fn remove_pending(&mut self, dot: Dot, bytes: u64) -> bool {
        let was_pending = self.pending.remove(dot);
        if was_pending {
            self.pending_count -= 1;
            self.bytes -= bytes;
        }
        was_pending
    }

    pub(super) fn counts(&self) -> Counts {
        let (leased, delayed) = (self.leases.len() as u64, self.delays.len() as u64);
        let (dead, failed) = (self.dead.len() as u64, self.failed.len() as u64);
        let not_ready = leased + delayed + dead + failed + self.expired.len() as u64;
        let ready = self.pending_count.saturating_sub(not_ready);
        Counts { ready, leased, delayed, dead, failed, bytes: self.bytes }
    }

    pub(super) fn next_wake_ms(&self) -> Option<u64> {
        let lease_expiry = self.leases.first().map(|(at, _)| *at);
        let ttl_expiry = self.expiries.first().map(|(at, _)| *at);
        [lease_expiry, ttl_expiry, self.delays.next_due_ms()].into_iter().flatten().min()
    }

    /// The state of a message at this time, whether or not [`super::Stream::wake`] has run since it
    /// changed.
    pub(super) fn message_state(
        &self,
        position: Position,
        meta: Option<&DeliveryMeta>,
        now_ms: u64,
    ) -> MessageState {
        let dot = position.1;
        if !self.pending.contains(dot) {
            return MessageState::Settled;
        }
        let attempt = self.attempts.get(&dot).map(|entry| &entry.attempt);
        if attempt.is_some_and(|it| it.is_leased(now_ms)) {
            return MessageState::Leased;
        }
        let expires_at_ms = meta.and_then(|meta| meta.expires_at_ms(self.offset));
        if expires_at_ms.is_some_and(|expires_at_ms| expires_at_ms <= now_ms)
            && !attempt.is_some_and(Attempt::was_dead_lettered)
        {
            return MessageState::Expired;
        }
        if attempt.is_some_and(|it| it.is_dead(now_ms)) {
            return MessageState::Dead;
        }
        if attempt.is_some_and(|it| self.rules.is_exhausted(it.failures(now_ms))) {
            return MessageState::Failed;
        }
        if self.due_ms(dot, meta) > now_ms {
            return MessageState::Delayed;
        }
        if self.is_blocked(position, meta, now_ms) {
            MessageState::Blocked
        } else {
            MessageState::Ready
        }
    }

    /// From when on a message is due, on the service clock; 0: from the beginning.
    pub(super) fn due_ms(&self, dot: Dot, meta: Option<&DeliveryMeta>) -> u64 {
        let attempt = self.attempts.get(&dot).map(|entry| &entry.attempt);
        let delay = match attempt.and_then(|it| Some((it, it.last_change()?, it.schedule?))) {
            Some((attempt, ..)) if attempt.was_dead_lettered() => None,
            Some((_, rescheduled, schedule)) => Some((rescheduled, schedule.delay_ms)),
            None => meta.map(|meta| (meta.enqueued_at, meta.delay_ms)),
        };
        let delay = delay.filter(|(_, delay_ms)| *delay_ms > 0);
        let delayed_until_ms =
            delay.map_or(0, |(start, delay_ms)| start.deadline_ms(delay_ms, self.offset));
        delayed_until_ms.max(attempt.map_or(0, |it| it.due_ms(&self.rules)))
    }

    /// Starts the timer of a message's TTL, if it has one.
    pub(super) fn start_ttl_timer(&mut self, dot: Dot, meta: &DeliveryMeta) {
        self.expiries
            .extend(meta.expires_at_ms(self.offset).map(|expires_at_ms| (expires_at_ms, dot)));
    }

    /// Whether an older message of its group goes first, or another one of it is under lease.
    pub(super) fn is_blocked(
        &self,
        position: Position,
        meta: Option<&DeliveryMeta>,
        now_ms: u64,
    ) -> bool {
        let is_grouped = self.rules.is_grouped && rule_on(Rule::OldestInGroupFirst);
        let Some(group) = meta.and_then(|meta| meta.group).filter(|_| is_grouped) else {
            return false;
        };
        let head = self.groups.get(&group).and_then(BTreeSet::first);
        let lock_holder =
            self.group_locks.get(&group).filter(|lock_holder| **lock_holder != position.1);
        let is_leased = |lock_holder: &Dot| {
            self.attempts.get(lock_holder).is_some_and(|it| it.attempt.is_leased(now_ms))
        };
        head.is_some_and(|head| *head < position) || lock_holder.is_some_and(is_leased)
    }

    /// Notes that a message is leased and blocks its group. Dead messages have no group. A lease by which
    /// the broker drops a message does not take the place of another one that runs.
    pub(super) fn lock_group(
        &mut self,
        attempt: &Attempt,
        meta: Option<&DeliveryMeta>,
        now_ms: u64,
    ) {
        let group = meta.and_then(|meta| meta.group).filter(|_| self.rules.is_grouped);
        if let (Some(group), LeaseState::Leased { .. }, None) =
            (group, attempt.state, attempt.dead_letter)
        {
            let lock_holder =
                self.group_locks.get(&group).and_then(|lock_holder| self.attempts.get(lock_holder));
            if lock_holder.is_some_and(|it| it.attempt.is_leased(now_ms)) {
                return;
            }
            self.group_locks.insert(group, attempt.position.1);
        }
    }

    /// Notes that a message is not under lease any more. Returns the head of its group if it waited for
    /// this: the caller seats it.
    pub(super) fn unlock_group(
        &mut self,
        position: Position,
        meta: Option<&DeliveryMeta>,
    ) -> Option<Position> {
        let group = meta?.group?;
        if self.group_locks.get(&group) != Some(&position.1) {
            return None;
        }
        self.group_locks.remove(&group);
        let head = self.groups.get(&group)?.first().copied();
        head.filter(|head| *head != position)
    }

    /// Puts a message into the collection for its state; returns whether that is the window.
    pub(super) fn index(
        &mut self,
        position: Position,
        payload: Option<StoredMessage>,
        meta: Option<&DeliveryMeta>,
        now_ms: u64,
    ) -> bool {
        let dot = position.1;
        match self.message_state(position, meta, now_ms) {
            MessageState::Settled | MessageState::Blocked => false,
            MessageState::Leased => {
                if let Some(LeaseState::Leased { until_ms }) =
                    self.attempts.get(&dot).map(|entry| entry.attempt.state)
                {
                    self.leases.insert((until_ms, dot));
                }
                false
            }
            MessageState::Delayed => {
                let due_ms = self.due_ms(dot, meta);
                self.delays.set(dot, due_ms);
                false
            }
            MessageState::Dead => {
                self.dead.insert(position);
                false
            }
            MessageState::Failed => {
                self.failed.insert(position);
                false
            }
            MessageState::Expired => {
                self.expired.insert(position);
                false
            }
            MessageState::Ready => {
                if let Some((until_ms, _)) = self.deferred.get(&dot).filter(|it| it.0 > now_ms) {
                    self.delays.set(dot, *until_ms);
                    return false;
                }
                // In a group a message keeps its place: the others of the group wait for it.
                let is_grouped = self.rules.is_grouped && meta.is_some_and(|it| it.group.is_some());
                match self.attempts.get(&dot).is_some_and(|it| it.attempt.receive_count > 0)
                    && !is_grouped
                {
                    true => self.window.requeue(position, self.counts().ready.saturating_sub(1)),
                    false => self.window.insert(position, payload),
                }
                true
            }
        }
    }

    /// Removes a message from the collection that holds it, before its state changes.
    pub(super) fn unindex(&mut self, position: Position) -> Option<StoredMessage> {
        let dot = position.1;
        if let Some(entry) = self.attempts.get(&dot)
            && let LeaseState::Leased { until_ms } = entry.attempt.state
        {
            self.leases.remove(&(until_ms, dot));
        }
        self.delays.remove(dot);
        self.dead.remove(&position);
        self.picked_dead.remove(&position);
        self.failed.remove(&position);
        self.expired.remove(&position);
        self.window.remove(position).flatten()
    }

    /// Forgets messages that are not set aside any more, but for those in `delays`, whose places are needed.
    pub(super) fn prune_deferred(&mut self, now_ms: u64) {
        let delays = &self.delays;
        self.deferred.retain(|dot, (until_ms, _)| *until_ms > now_ms || delays.contains(*dot));
    }

    pub(super) fn join_group(&mut self, position: Position, meta: &DeliveryMeta) {
        if let Some(group) = meta.group.filter(|_| self.rules.is_grouped) {
            self.groups.entry(group).or_default().insert(position);
        }
    }

    /// Removes a message that is settled or dead from its group. Returns the place of the next one if it
    /// waited for this: the caller seats it.
    pub(super) fn leave_group(
        &mut self,
        position: Position,
        meta: Option<&DeliveryMeta>,
    ) -> Option<Position> {
        let unblocked = self.unlock_group(position, meta);
        let group = meta?.group?;
        let positions = self.groups.get_mut(&group)?;
        let was_head = positions.first() == Some(&position);
        positions.remove(&position);
        let next = positions.first().copied();
        if next.is_none() {
            self.groups.remove(&group);
        }
        next.filter(|_| was_head || unblocked.is_some())
    }

    /// Removes a message from its grant's row. A row without messages is deleted, and its counter stays as
    /// the floor [R24].
    pub(super) fn leave_grant(&mut self, grant: Option<RequesterId>, changes: &mut Vec<Change>) {
        let Some(requester) = grant else { return };
        let Some(entry) = self.grants.get_mut(&requester) else { return };
        entry.message_count = entry.message_count.saturating_sub(1);
        if entry.message_count == 0 {
            let counter = entry.counter;
            self.grants.remove(&requester);
            changes.push(Change::DeleteGrant(self.id, requester));
            self.raise_floor(counter, changes);
        }
    }

    /// The messages that a grant's row carries.
    pub(super) fn granted_attempts(&self, requester: RequesterId) -> Vec<Attempt> {
        let is_in_grant = |entry: &&AttemptEntry| entry.grant == Some(requester);
        self.attempts.values().filter(is_in_grant).map(|entry| entry.attempt).collect()
    }

    /// A grant's row with these attempts, and with those that they displaced.
    pub(super) fn grant_row(
        &self,
        requester: RequesterId,
        attempts: Vec<Attempt>,
    ) -> Option<GrantRow> {
        let grant = self.grants.get(&requester)?;
        let displaced = |attempt: &Attempt| {
            self.attempts.get(&attempt.position.1)?.displaced.as_deref().copied()
        };
        let displaced = attempts.iter().filter_map(displaced).collect();
        let (counter, holder) = (grant.counter, grant.holder.to_string());
        Some(GrantRow { counter, holder, attempts, previous: displaced })
    }

    /// No counter up to this one is granted any more [R24].
    pub(super) fn raise_floor(&mut self, counter: u64, changes: &mut Vec<Change>) {
        if counter > self.floor {
            self.floor = counter;
            push_unique(changes, Change::PutReader(self.id));
        }
    }
}
