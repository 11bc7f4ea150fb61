//! Group ordering for subscriptions and links [OldestInGroupFirst].
//!
//! A receive may lease a *batch*: several consecutive messages of a group, starting at its head,
//! under one ballot [BatchesSkipNoMessage].
//!
//! Two coordinators may timestamp the same keyed message, and each replica stores it under the
//! timestamp that it saw first. The replicas must still agree on the head of a group, so they order
//! the message by the earliest timestamp that they know of [EarliestTimestampOrdersGroup]. Its rows
//! keep their position, because picks, scans and leases refer to it.

use super::reader::Reader;
use super::{DeliveryMeta, KeyedSummary, MessageState, Position, Stream};
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, LeaseState};
use crate::message::envelope::GroupHash;
use crate::op::Change;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};

/// The sort key of a message within its group: its [`DeliveryMeta::order_hlc`], then its dot.
pub type OrderKey = (Hlc, Dot);

#[derive(Debug, Default)]
pub(super) struct Group {
    /// The messages in delivery order, each with the timestamp of its position.
    members: BTreeMap<OrderKey, Hlc>,
    /// The end of the last delay or backoff at the head, for which all messages have to wait, in ms
    /// on the service clock. See `group_delays`.
    pub(super) delayed_until_ms: Option<u64>,
}

impl Group {
    pub(super) fn first_key(&self) -> Option<OrderKey> {
        self.members.keys().next().copied()
    }

    /// Returns the position of the first message.
    pub(super) fn head(&self) -> Option<Position> {
        self.members.first_key_value().map(|((_, dot), hlc)| (*hlc, *dot))
    }

    pub(super) fn insert(&mut self, position: Position, meta: &DeliveryMeta) {
        let (hlc, dot) = position;
        self.members.insert((meta.order_hlc, dot), hlc);
    }

    /// Removes a message. Returns whether it was in the group.
    pub(super) fn remove(&mut self, dot: Dot, meta: &DeliveryMeta) -> bool {
        self.members.remove(&(meta.order_hlc, dot)).is_some()
    }

    pub(super) fn retain(&mut self, keep: impl Fn(Dot) -> bool) {
        self.members.retain(|(_, dot), _| keep(*dot));
    }
}

impl Reader {
    /// Returns whether the message's group has an older message, or another message under lease.
    pub(super) fn is_blocked(
        &self,
        position: Position,
        meta: Option<&DeliveryMeta>,
        now_ms: u64,
    ) -> bool {
        let is_grouped = self.rules.is_ordered() && rule_on(Rule::OldestInGroupFirst);
        let Some(group) = meta.and_then(|meta| meta.group).filter(|_| is_grouped) else {
            return false;
        };
        let head = self.groups.get(&group).and_then(Group::first_key);
        let key = (meta.map_or(position.0, |meta| meta.order_hlc), position.1);
        head.is_some_and(|head| head < key)
            || self.blocking_leases(group, position.1, now_ms).next().is_some()
    }

    /// Returns the active leases on the other messages of a group that block `dot`
    /// [EveryLeaseLocksItsGroup]. A message whose lease has expired does not wait for the rest of
    /// its own batch.
    fn blocking_leases(
        &self,
        group: GroupHash,
        dot: Dot,
        now_ms: u64,
    ) -> impl Iterator<Item = &Attempt> {
        let last = self.attempts.get(&dot).map(|entry| &entry.attempt);
        let unreleased = last.filter(|it| matches!(it.state, LeaseState::Leased { .. }));
        let batch = unreleased.map(|it| (it.requester, it.counter));
        let holders = self.group_locks.get(&group).into_iter().flatten();
        let entries = holders.filter_map(move |holder| self.attempts.get(holder));
        entries
            .map(|entry| &entry.attempt)
            .filter(move |it| it.is_leased(now_ms) && Some((it.requester, it.counter)) != batch)
    }

    /// Records that a leased message blocks its group. Dead messages do not belong to a group.
    pub(super) fn lock_group(&mut self, attempt: &Attempt, meta: Option<&DeliveryMeta>) {
        let group = meta.and_then(|meta| meta.group).filter(|_| self.rules.is_ordered());
        if let (Some(group), LeaseState::Leased { .. }, None) =
            (group, attempt.state, attempt.dead_letter)
        {
            let holders = self.group_locks.entry(group).or_default();
            if holders.is_empty() || rule_on(Rule::EveryLeaseLocksItsGroup) {
                holders.insert(attempt.position.1);
            }
        }
    }

    /// Releases this message's lock on its group, if it has one. Returns the group's oldest message
    /// if it may have been waiting for that, in which case the caller must index it.
    pub(super) fn unlock_group(
        &mut self,
        position: Position,
        meta: Option<&DeliveryMeta>,
    ) -> Option<Position> {
        let group = meta?.group?;
        let holders = self.group_locks.get_mut(&group)?;
        if !holders.remove(&position.1) {
            return None;
        }
        if holders.is_empty() {
            self.group_locks.remove(&group);
        }
        let head = self.groups.get(&group)?.head();
        head.filter(|head| *head != position)
    }
}

impl Stream {
    /// Returns whether a blocked message may join the batch of a ballot [BatchesSkipNoMessage]. No
    /// other ballot may block it, and the preceding message must be leased under this one.
    /// `is_accepted` selects the messages that the current request is about to lease.
    pub(super) fn continues_batch(
        &self,
        id: SubscriptionId,
        dot: Dot,
        requester: RequesterId,
        counter: u64,
        is_accepted: impl Fn(Dot) -> bool,
        now_ms: u64,
    ) -> bool {
        let (Some(reader), Some(meta)) = (self.readers.get(&id), self.delivery_meta.get(&dot))
        else {
            return false;
        };
        let Some(group) = meta.group else { return false };
        let is_own = |it: &Attempt| {
            it.requester == requester && it.counter == counter && it.is_leased(now_ms)
        };
        let is_in_batch = |(_, previous): OrderKey| {
            let previous = match rule_on(Rule::BatchesSkipNoMessage) {
                true => Some(previous),
                false => reader.groups.get(&group).and_then(Group::head).map(|head| head.1),
            };
            previous.is_some_and(|it| is_accepted(it) || self.attempt(id, it).is_some_and(is_own))
        };
        self.predecessor(id, (meta.order_hlc, dot)).is_none_or(is_in_batch)
            && reader.blocking_leases(group, dot, now_ms).all(is_own)
    }

    /// Returns up to `max` messages that directly follow the head of a group and wait only for it.
    pub(super) fn followers(
        &self,
        id: SubscriptionId,
        head: Dot,
        max: usize,
        now_ms: u64,
    ) -> Vec<Position> {
        let Some(Group { members, .. }) = self.group_of(id, head) else { return Vec::new() };
        let Some(meta) = self.delivery_meta.get(&head) else { return Vec::new() };
        let later = members.range((Excluded((meta.order_hlc, head)), Unbounded));
        let is_waiting = |position: &Position| {
            self.message_state(id, *position, now_ms) == MessageState::Blocked
                && !self.is_corrupt(*position)
        };
        later.map(|((_, dot), hlc)| (*hlc, *dot)).take(max).take_while(is_waiting).collect()
    }

    /// Returns, in order, the messages in `positions` that may be delivered together: those whose
    /// groups have no older message that is left out [DeliveredBatchesAreGapless].
    pub fn select_gapless(&self, id: SubscriptionId, positions: &[Position]) -> Vec<Position> {
        let mut selected = BTreeMap::new();
        for (key, position) in self.in_group_order(positions) {
            if self.predecessor(id, key).is_none_or(|it| selected.contains_key(&it))
                || !rule_on(Rule::DeliveredBatchesAreGapless)
            {
                selected.insert(key, position);
            }
        }
        selected.into_values().collect()
    }

    fn in_group_order(&self, positions: &[Position]) -> BTreeSet<(OrderKey, Position)> {
        let order_key = |(hlc, dot): Position| (self.order_hlc(dot).unwrap_or(hlc), dot);
        positions.iter().map(|it| (order_key(*it), *it)).collect()
    }

    /// Returns the timestamp that orders a message within its group, or `None` if the message has
    /// no group or is not pending for any reader.
    pub fn order_hlc(&self, dot: Dot) -> Option<Hlc> {
        let meta = self.delivery_meta.get(&dot).filter(|meta| meta.group.is_some())?;
        self.readers.values().any(|reader| reader.pending.contains(dot)).then_some(meta.order_hlc)
    }

    /// Returns the keys in `summaries` that are earlier than the local ones, and those of missing
    /// messages, whose envelopes may arrive with a later timestamp.
    pub fn earlier_order_keys(&self, summaries: &[KeyedSummary]) -> Vec<OrderKey> {
        let keys = summaries.iter().filter_map(|it| Some((it.order_hlc?, Dot::Keyed(it.id))));
        keys.filter(|key| !self.is_known(key.1) || self.is_earlier_order_key(*key)).collect()
    }

    /// Returns whether `key` would move a pending message forward in its group.
    pub fn is_earlier_order_key(&self, key: OrderKey) -> bool {
        let (hlc, dot) = key;
        self.order_hlc(dot).is_some_and(|local| hlc < local)
    }

    /// Adopts another replica's keys where they are earlier [EarliestTimestampOrdersGroup]. Pass
    /// all keys from that replica in one call. Otherwise a message could overtake its predecessor
    /// from the same batch, which still has the timestamp of the retry.
    pub fn merge_order_keys(&mut self, keys: &[OrderKey], now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        keys.iter().for_each(|key| self.merge_order_key(*key, now_ms, &mut changes));
        changes
    }

    pub(super) fn merge_order_key(
        &mut self,
        key: OrderKey,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        if !self.is_earlier_order_key(key) || !rule_on(Rule::EarliestTimestampOrdersGroup) {
            return;
        }
        let (order_hlc, dot) = key;
        let Some(meta) = self.delivery_meta.get_mut(&dot) else { return };
        let old = *meta;
        meta.order_hlc = order_hlc;
        changes.push(Change::PutDeliveryMeta(dot, *meta));
        let position = (meta.hlc, dot);
        for reader in self.readers.values_mut() {
            let Some(group) = meta.group.and_then(|it| reader.groups.get_mut(&it)) else {
                continue;
            };
            let old_head = group.head();
            if group.remove(dot, &old) {
                group.insert(position, meta);
            }
            // The old head may stay in the window, because `pick` checks its state again.
            if group.head() != old_head {
                reader.index(position, None, Some(meta), now_ms);
            }
        }
    }

    /// Rebuilds a reader's groups after its rules have changed. The `ordering` setting is
    /// immutable, but a replica may create the reader before it has the record of the subscription
    /// or of its target queue.
    pub(super) fn rebuild_groups(&mut self, id: SubscriptionId, now_ms: u64) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.groups.clear();
        reader.group_locks.clear();
        let grouped = self
            .delivery_meta
            .iter()
            .filter(|(dot, meta)| meta.group.is_some() && reader.pending.contains(**dot));
        let grouped: Vec<_> = grouped.map(|(dot, meta)| ((meta.hlc, *dot), meta)).collect();
        for (position, meta) in &grouped {
            let attempt = reader.attempts.get(&position.1).map(|entry| entry.attempt);
            if attempt.is_none_or(|it| it.dead_letter.is_none()) {
                reader.join_group(*position, meta);
            }
            attempt.into_iter().for_each(|it| reader.lock_group(&it, Some(meta)));
        }
        for (position, meta) in grouped {
            let payload = reader.unindex(position);
            reader.index(position, payload, Some(meta), now_ms);
        }
    }

    /// Returns whether the reader enforces group order and any of these messages belongs to a
    /// group.
    pub fn needs_group_order(&self, id: SubscriptionId, positions: &[Position]) -> bool {
        let has_group = |position: &Position| {
            self.delivery_meta.get(&position.1).is_some_and(|it| it.group.is_some())
        };
        self.readers.get(&id).is_some_and(|reader| reader.rules.is_ordered())
            && positions.iter().any(has_group)
    }

    /// Returns, in order, the messages in `positions` that a link may forward together: those that
    /// are ready, and those that are blocked only by other selected messages.
    pub fn select_forwardable(
        &self,
        id: SubscriptionId,
        positions: &[Position],
        now_ms: u64,
    ) -> Vec<Position> {
        let mut selected = BTreeMap::new();
        for (key, position) in self.in_group_order(positions) {
            let is_selected = match self.message_state(id, position, now_ms) {
                MessageState::Ready => true,
                MessageState::Blocked => {
                    self.predecessor(id, key).is_some_and(|it| selected.contains_key(&it))
                }
                _ => false,
            };
            selected.extend(is_selected.then_some((key, position)));
        }
        selected.into_values().collect()
    }

    /// Returns the pending message that directly precedes this one in its group.
    fn predecessor(&self, id: SubscriptionId, key: OrderKey) -> Option<OrderKey> {
        let Group { members, .. } = self.group_of(id, key.1)?;
        members.range(..key).next_back().map(|(key, _)| *key)
    }

    /// Returns a message's group, if it has one and the reader enforces group order.
    fn group_of(&self, id: SubscriptionId, dot: Dot) -> Option<&Group> {
        self.readers.get(&id)?.groups.get(&self.delivery_meta.get(&dot)?.group?)
    }
}
