//! Purging messages, and adding and removing readers.

use super::DeliveryMeta;
use super::reader::Reader;
use super::readers::{ReaderFlag, sorted_ids};
use super::{Position, Stream, SubscriptionSet, push_unique};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::lease::DeliveryRules;
use crate::op::{Change, ReplicaError, SealScope};
use crate::paging::{Paged, PagedMap};
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};

impl Stream {
    /// Settles exactly these dots for a reader in one change, regardless of any grants
    /// [PurgeCoversMissingMessages, RemovalsIgnoreLeases]. [`Stream::sweep`] later deletes their
    /// rows in batches. Returns the number of messages settled.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Sealed`] if the stream is being deleted, [`ReplicaError::NoReader`]
    /// if the reader is unknown, and [`ReplicaError::Behind`] if a message is missing.
    pub fn purge(
        &mut self,
        record_version: u64,
        id: SubscriptionId,
        dots: &DotSet,
        now_ms: u64,
    ) -> Result<(u64, Vec<Change>), ReplicaError> {
        self.check_seal(SealScope::All, record_version)?;
        if !self.readers.contains_key(&id) {
            return Err(ReplicaError::NoReader);
        }
        // An unknown keyed message cannot be recorded as settled, because its deduplication entry
        // requires its content [KeyGcRequiresAllReplicas, KeyedAckRequiresMessage]. Reject the
        // purge, or a replica that still has the message pending would resurrect it.
        if rule_on(Rule::PurgeCoversMissingMessages)
            && dots.keyed().any(|id| !self.is_known(Dot::Keyed(id)))
        {
            return Err(ReplicaError::Behind);
        }
        let mut changes = Vec::new();
        let mut unseen = dots.numbered();
        unseen.subtract(&self.context);
        if rule_on(Rule::PurgeCoversMissingMessages) && !unseen.is_empty() {
            // A topic's context is shared by all readers, so an unknown message cannot be settled
            // for just one of them [PurgeCoversMissingMessages].
            if self.is_topic() {
                return Err(ReplicaError::Behind);
            }
            self.context.merge(&unseen);
            changes.push(Change::PutMeta);
        }
        let count = self.purge_pending(id, dots, now_ms, &mut changes);
        Ok((count, changes))
    }

    /// Settles the dots in `dots` that are pending for a reader, in one change. Returns their
    /// number.
    pub(super) fn purge_pending(
        &mut self,
        id: SubscriptionId,
        dots: &DotSet,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> u64 {
        let Some(reader) = self.readers.get_mut(&id) else { return 0 };
        let settled = reader.pending.subtract(dots);
        if settled.is_empty() {
            return 0;
        }
        self.pending_counts.remove(id, settled.iter());
        reader.bytes -= self.sizes.total_of(settled.iter());
        reader.purged.merge(&settled);
        reader.forget_purged(&settled, &mut self.delivery_meta, now_ms, changes);
        push_unique(changes, Change::PutReader(id));
        settled.len()
    }

    /// Returns the readers that still have rows to sweep.
    pub fn unswept_readers(&self) -> Vec<SubscriptionId> {
        let filters = &self.subscriptions.filters;
        let mut unswept: Vec<&Reader> = self.readers.with(ReaderFlag::Purged).collect();
        if self.is_topic() && self.readers.len() > filters.len() {
            unswept.extend(self.readers.values().filter(|it| !filters.contains_key(&it.id)));
        }
        sorted_ids(unswept.into_iter())
    }

    /// Returns whether a reader has purged a message but still has its rows.
    pub(super) fn is_unswept(&self, dot: Dot) -> bool {
        self.readers.with(ReaderFlag::Purged).any(|reader| reader.purged.contains(dot))
    }

    /// Deletes the rows of the purged messages among `positions`.
    pub fn sweep(&mut self, id: SubscriptionId, positions: &[Position]) -> Vec<Change> {
        let mut changes = Vec::new();
        for position in positions {
            let Some(reader) = self.readers.get_mut(&id) else { break };
            if !reader.purged.remove(position.1) {
                continue;
            }

            if id != SubscriptionId::QUEUE {
                changes.push(Change::DeletePending(id, *position));
            }
            self.drop_if_settled(*position, &mut changes);
        }
        changes
    }

    /// Returns the messages that a reader's next sweep deletes. Messages purged during that sweep
    /// are left to the following one.
    pub fn dots_to_sweep(&self, id: SubscriptionId) -> DotSet {
        self.readers.get(&id).map(|reader| reader.purged.clone()).unwrap_or_default()
    }

    /// Finishes a sweep that has visited all rows. Deletes the reader of a removed subscription
    /// once it has no messages left.
    pub fn finish_sweep(&mut self, id: SubscriptionId, swept: &DotSet) -> Vec<Change> {
        let is_removed = self.is_topic() && !self.subscriptions.filters.contains_key(&id);
        let Some(reader) = self.readers.get_mut(&id) else { return Vec::new() };
        reader.purged.subtract(swept);
        if is_removed && reader.pending.is_empty() && reader.purged.is_empty() {
            let tombstones = reader.moves.dots().map(|dot| Change::DeleteAttempt(id, dot));
            let changes = tombstones.chain([Change::DeleteReader(id)]).collect();
            self.readers.remove(&id);
            return changes;
        }
        vec![Change::PutReader(id)]
    }

    /// Installs a newer subscription set. New readers receive messages stored from now on, and
    /// removed readers are purged. An older version is ignored without an error, because the
    /// current subscription set was derived from it.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Sealed`] if the stream is being deleted, and
    /// [`ReplicaError::StaleSubscriptions`] if a different subscription set has the same version,
    /// which should never happen.
    pub fn put_subscriptions(
        &mut self,
        record_version: u64,
        set: &SubscriptionSet,
        rules: &dyn Fn(SubscriptionId) -> DeliveryRules,
        now_ms: u64,
    ) -> Result<Vec<Change>, ReplicaError> {
        self.check_seal(SealScope::All, record_version)?;
        if set.version == self.subscriptions.version && *set != **self.subscriptions {
            return Err(ReplicaError::StaleSubscriptions);
        }
        Ok(self.merge_subscriptions(set, rules, now_ms))
    }

    /// Adopts a newer subscription set from another replica [SubscriptionSetsAreVersioned].
    /// Messages that are already stored predate the new readers.
    pub fn merge_subscriptions(
        &mut self,
        set: &SubscriptionSet,
        rules: &dyn Fn(SubscriptionId) -> DeliveryRules,
        now_ms: u64,
    ) -> Vec<Change> {
        if set.version <= self.subscriptions.version {
            return Vec::new();
        }
        let removed: Vec<SubscriptionId> =
            self.readers.keys().filter(|id| !set.filters.contains_key(id)).copied().collect();
        self.subscriptions = Arc::new(set.clone().into());
        let mut changes = vec![Change::PutSubscriptions];
        let pager = self.pager().clone();
        for id in set.filters.keys() {
            if !self.readers.contains_key(id) {
                self.readers.insert(*id, Reader::new(*id, rules(*id), self.timers_offset, &pager));
            }
        }
        for id in removed {
            let pending = self.readers[&id].pending.to_dots();
            self.purge_pending(id, &pending, now_ms, &mut changes);
        }
        changes
    }

    /// Backfills a new reader with older messages, if they are still stored. Does nothing once the
    /// reader's backfill has finished, because a late retry would resurrect messages that the
    /// reader has settled.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Sealed`] if the stream is being deleted. Returns
    /// [`ReplicaError::Behind`] if this replica does not know the reader or one of the messages
    /// yet, because that message would arrive later and skip this reader.
    pub fn backfill(
        &mut self,
        record_version: u64,
        id: SubscriptionId,
        positions: &[Position],
        now_ms: u64,
    ) -> Result<Vec<Change>, ReplicaError> {
        self.check_seal(SealScope::All, record_version)?;
        let is_known = |position: &Position| self.is_known(position.1);
        if !self.readers.contains_key(&id) || !positions.iter().all(is_known) {
            return Err(ReplicaError::Behind);
        }
        let mut changes = Vec::new();
        if !self.subscriptions.backfilling.contains(&id) {
            return Ok(changes);
        }
        for position in
            positions.iter().map(|position| self.local_position(*position)).collect::<Vec<_>>()
        {
            let dot = position.1;
            if !self.sizes.contains(dot) {
                continue;
            }
            let meta = self.delivery_meta.get(&dot);
            let reader = self.readers.get_mut(&id).ok_or(ReplicaError::NoReader)?;
            let bytes = u64::from(self.sizes.get(dot));
            if reader.purged.contains(dot) || !reader.add_pending(dot, bytes) {
                continue;
            }
            self.pending_counts.add(id, [dot]);
            if let Some(meta) = meta {
                reader.join_group(position, meta);
                reader.start_ttl_timer(dot, meta);
            }
            reader.index(position, None, meta, now_ms);
            changes.push(Change::PutPending(id, position));
        }
        Ok(changes)
    }
}

impl Reader {
    /// Removes all state of messages that were just removed from `pending`. Does not visit the
    /// plain ones among them, nor any other messages outside the window.
    fn forget_purged(
        &mut self,
        purged: &DotSet,
        delivery_meta: &mut PagedMap<Dot, DeliveryMeta>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let intervals = purged.origins().flat_map(|origin| {
            purged.intervals(origin).map(move |(first, last)| (origin.dot(first), origin.dot(last)))
        });
        let mut has_plain_expired = false;
        for (first, last) in
            intervals.chain(purged.keyed().map(|id| (Dot::Keyed(id), Dot::Keyed(id))))
        {
            while let Some(dot) = self.tally.pop_between(first, last) {
                let from_attempt = self.attempts.get(&dot).map(|entry| entry.attempt.position);
                match from_attempt.or_else(|| Some((delivery_meta.get(&dot)?.hlc, dot))) {
                    Some(position) => _ = self.forget(position, delivery_meta, now_ms, changes),
                    None => has_plain_expired = true,
                }
                delivery_meta.trim();
            }
        }
        self.tally.imports.subtract(purged);
        self.window.retain_plain(|position| !purged.contains(position.1));
        self.postponed.retain(|dot, _| !purged.contains(*dot));
        for dot in self.deferred.keys().filter(|dot| purged.contains(**dot)) {
            self.delays.remove(*dot);
        }
        // Their positions are not recorded anywhere else.
        if has_plain_expired {
            for position in self.expired.take().iter().filter(|it| !purged.contains(it.1)) {
                self.expired.insert(position);
            }
        }
    }
}
