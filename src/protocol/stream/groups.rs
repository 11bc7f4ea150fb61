//! Group ordering for subscriptions and links [F25].
//!
//! Two coordinators may timestamp the same keyed message, and each replica stores it under the
//! timestamp that it saw first. The replicas must still agree on the head of a group, so they order
//! the message by the earliest timestamp that they know of [F41]. Its rows keep their position,
//! because picks, scans and leases refer to it.

use super::{DeliveryMeta, KeyedSummary, MessageState, Position, Stream};
use crate::crdt::dot::Dot;
use crate::op::Change;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};

/// The sort key of a message within its group: its [`DeliveryMeta::order_hlc`], then its dot.
pub type OrderKey = (Hlc, Dot);

/// The messages of one group in delivery order, each with the timestamp of its position.
#[derive(Debug, Default)]
pub(super) struct Group(BTreeMap<OrderKey, Hlc>);

impl Group {
    pub(super) fn first_key(&self) -> Option<OrderKey> {
        self.0.keys().next().copied()
    }

    /// Returns the position of the first message.
    pub(super) fn head(&self) -> Option<Position> {
        self.0.first_key_value().map(|((_, dot), hlc)| (*hlc, *dot))
    }

    pub(super) fn insert(&mut self, (hlc, dot): Position, meta: &DeliveryMeta) {
        self.0.insert((meta.order_hlc, dot), hlc);
    }

    /// Removes a message. Returns whether it was in the group.
    pub(super) fn remove(&mut self, dot: Dot, meta: &DeliveryMeta) -> bool {
        self.0.remove(&(meta.order_hlc, dot)).is_some()
    }

    pub(super) fn retain(&mut self, keep: impl Fn(Dot) -> bool) {
        self.0.retain(|(_, dot), _| keep(*dot));
    }
}

impl Stream {
    /// Returns the timestamp that orders a message within its group, or `None` if the message has
    /// no group or is not pending for any reader.
    #[must_use]
    pub fn order_hlc(&self, dot: Dot) -> Option<Hlc> {
        let meta = self.delivery_meta.get(&dot).filter(|meta| meta.group.is_some())?;
        self.readers.values().any(|reader| reader.pending.contains(dot)).then_some(meta.order_hlc)
    }

    /// Returns the keys in `summaries` that are earlier than the local ones, and those of missing
    /// messages, whose envelopes may arrive with a later timestamp.
    #[must_use]
    pub fn earlier_order_keys(&self, summaries: &[KeyedSummary]) -> Vec<OrderKey> {
        let keys = summaries.iter().filter_map(|it| Some((it.order_hlc?, Dot::Keyed(it.id))));
        keys.filter(|key| !self.is_known(key.1) || self.is_earlier_order_key(*key)).collect()
    }

    /// Returns whether `key` would move a pending message forward in its group.
    #[must_use]
    pub fn is_earlier_order_key(&self, (hlc, dot): OrderKey) -> bool {
        self.order_hlc(dot).is_some_and(|local| hlc < local)
    }

    /// Adopts another replica's keys where they are earlier [F41]. Pass all keys from that replica
    /// in one call. Otherwise a message could overtake its predecessor from the same batch, which
    /// still has the timestamp of the retry.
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
            attempt.into_iter().for_each(|it| reader.lock_group(&it, Some(meta), now_ms));
        }
        for (position, meta) in grouped {
            reader.index(position, None, Some(meta), now_ms);
        }
    }

    /// Returns whether the reader enforces group order and any of these messages belongs to a
    /// group.
    #[must_use]
    pub fn needs_group_order(&self, id: SubscriptionId, positions: &[Position]) -> bool {
        let has_group = |position: &Position| {
            self.delivery_meta.get(&position.1).is_some_and(|it| it.group.is_some())
        };
        self.readers.get(&id).is_some_and(|reader| reader.rules.is_grouped)
            && positions.iter().any(has_group)
    }

    /// Returns, in order, the messages in `positions` that a link may forward together: those that
    /// are ready, and those that are blocked only by other selected messages.
    #[must_use]
    pub fn select_forwardable(
        &self,
        id: SubscriptionId,
        positions: &[Position],
        now_ms: u64,
    ) -> Vec<Position> {
        let order_key = |(hlc, dot): Position| (self.order_hlc(dot).unwrap_or(hlc), dot);
        let ordered: BTreeSet<_> = positions.iter().map(|it| (order_key(*it), *it)).collect();
        let mut selected = BTreeMap::new();
        for (key, position) in ordered {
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
        let group = self.delivery_meta.get(&key.1)?.group?;
        let Group(members) = self.readers.get(&id)?.groups.get(&group)?;
        members.range(..key).next_back().map(|(key, _)| *key)
    }
}
