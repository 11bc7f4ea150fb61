//! Purging messages, and adding and removing readers.

use super::reader::Reader;
use super::{Place, Stream, SubscriptionSet, push_once};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::lease::Rules;
use crate::op::{Change, Closes, ReplicaRefusal};
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};

impl Stream {
    /// Settles exactly these dots for a reader, whatever grants exist [R32], in one change: their
    /// rows are removed afterwards, piece by piece, by [`Stream::sweep`]. Returns how many.
    ///
    /// # Errors
    /// [`ReplicaRefusal::Sealed`]; [`ReplicaRefusal::NoReader`]; [`ReplicaRefusal::Behind`] if a message is missing.
    pub fn purge(
        &mut self,
        record_version: u64,
        id: SubscriptionId,
        dots: &DotSet,
        now_ms: u64,
    ) -> Result<(u64, Vec<Change>), ReplicaRefusal> {
        self.open_for(Closes::All, record_version)?;
        if !self.readers.contains_key(&id) {
            return Err(ReplicaRefusal::NoReader);
        }
        // A keyed message that is not here cannot be recorded as settled, as it has no identity without its
        // content [F1, F23]. A replica that still has it open would bring it back.
        if rule_on(Rule::PurgeCoversTheUnseen)
            && dots.keyed().any(|id| !self.is_known(Dot::Keyed(id)))
        {
            return Err(ReplicaRefusal::Behind);
        }
        let mut changes = Vec::new();
        let mut unseen = dots.numbered();
        unseen.subtract(&self.context);
        if rule_on(Rule::PurgeCoversTheUnseen) && !unseen.is_empty() {
            // A topic's context speaks for all readers: a message that is not here cannot be settled for
            // one alone [F23].
            if self.is_topic() {
                return Err(ReplicaRefusal::Behind);
            }
            self.context.merge(&unseen);
            changes.push(Change::PutMeta);
        }
        let count = self.purge_open(id, dots, now_ms, &mut changes);
        Ok((count, changes))
    }

    /// Settles those of some dots that a reader has open, in one change.
    pub(super) fn purge_open(
        &mut self,
        id: SubscriptionId,
        dots: &DotSet,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> u64 {
        let Some(reader) = self.readers.get_mut(&id) else { return 0 };
        let gone = reader.open.intersection(dots);
        let count = reader.open.subtract(dots);
        if count == 0 {
            return 0;
        }
        reader.open_count -= count;
        reader.bytes -= self.sizes.of(&gone);
        reader.purged.merge(&gone);
        reader.forget_settled(changes);
        push_once(changes, Change::PutReader(id));
        let heads: Vec<Place> =
            reader.groups.values().filter_map(|places| places.first().copied()).collect();
        for head in heads {
            reader.seat(head, None, self.marks.get(&head.1), now_ms);
        }
        count
    }

    /// Readers whose purged rows are still to be removed.
    #[must_use]
    pub fn unswept(&self) -> Vec<SubscriptionId> {
        let left = |(id, reader): (&SubscriptionId, &Reader)| {
            let leaves = self.is_topic() && !self.set.filters.contains_key(id);
            (!reader.purged.is_empty() || leaves).then_some(*id)
        };
        self.readers.iter().filter_map(left).collect()
    }

    /// Removes the rows of the purged messages among some places.
    pub fn sweep(&mut self, id: SubscriptionId, places: &[Place]) -> Vec<Change> {
        let mut changes = Vec::new();
        for place in places {
            let Some(reader) = self.readers.get_mut(&id) else { break };
            if !reader.purged.remove(place.1) {
                continue;
            }

            if id != SubscriptionId::QUEUE {
                changes.push(Change::DeleteOpen(id, *place));
            }
            self.drop_if_settled(*place, &mut changes);
        }
        changes
    }

    /// The messages that a reader's sweep is about to remove; what is purged during it is left to the next
    /// one.
    #[must_use]
    pub fn to_sweep(&self, id: SubscriptionId) -> DotSet {
        self.readers.get(&id).map(|reader| reader.purged.clone()).unwrap_or_default()
    }

    /// Ends a sweep that has looked at all rows. Removes a reader that has left, once nothing of it
    /// remains.
    pub fn swept(&mut self, id: SubscriptionId, all: &DotSet) -> Vec<Change> {
        let leaves = self.is_topic() && !self.set.filters.contains_key(&id);
        let Some(reader) = self.readers.get_mut(&id) else { return Vec::new() };
        reader.purged.subtract(all);
        if leaves && reader.open.is_empty() && reader.purged.is_empty() {
            let tombstones = reader.moved.dots().map(|dot| Change::DeleteAttempt(id, dot));
            let changes = tombstones.chain([Change::DeleteReader(id)]).collect();
            self.readers.remove(&id);
            return changes;
        }
        vec![Change::PutReader(id)]
    }

    /// Takes over a later version of the subscription set: new readers get what is stored from now on, and
    /// removed ones are purged. An earlier version changes nothing and is no error: the present set was
    /// built on it.
    ///
    /// # Errors
    /// [`ReplicaRefusal::Sealed`]; [`ReplicaRefusal::StaleSet`] when there is another set under that version,
    /// which must never be.
    pub fn put_set(
        &mut self,
        record_version: u64,
        set: &SubscriptionSet,
        rules: &dyn Fn(SubscriptionId) -> Rules,
        now_ms: u64,
    ) -> Result<Vec<Change>, ReplicaRefusal> {
        self.open_for(Closes::All, record_version)?;
        if set.version == self.set.version && *set != *self.set {
            return Err(ReplicaRefusal::StaleSet);
        }
        Ok(self.merge_set(set, rules, now_ms))
    }

    /// Takes over a newer subscription set that other replicas have [R36]. Messages that are already here
    /// were sent before its new readers began.
    pub fn merge_set(
        &mut self,
        set: &SubscriptionSet,
        rules: &dyn Fn(SubscriptionId) -> Rules,
        now_ms: u64,
    ) -> Vec<Change> {
        if set.version <= self.set.version {
            return Vec::new();
        }
        let left: Vec<SubscriptionId> =
            self.readers.keys().filter(|id| !set.filters.contains_key(id)).copied().collect();
        self.set = Arc::new(set.clone());
        let mut changes = vec![Change::PutSet];
        for id in set.filters.keys() {
            self.readers
                .entry(*id)
                .or_insert_with(|| Reader::new(*id, rules(*id), self.timers_offset));
        }
        for id in left {
            let open = self.readers[&id].open.clone();
            self.purge_open(id, &open, now_ms, &mut changes);
        }
        changes
    }

    /// Opens messages for a reader that are older than it, as far as they are still here. Once the reader
    /// has begun, this has no effect: a late retry would bring back what the reader has settled.
    ///
    /// # Errors
    /// [`ReplicaRefusal::Sealed`]; [`ReplicaRefusal::Behind`] if this replica does not know the reader yet,
    /// or one of the messages: it would come later, and not for this reader.
    pub fn adopt(
        &mut self,
        record_version: u64,
        id: SubscriptionId,
        places: &[Place],
        now_ms: u64,
    ) -> Result<Vec<Change>, ReplicaRefusal> {
        self.open_for(Closes::All, record_version)?;
        let is_here = |place: &Place| self.is_known(place.1);
        if !self.readers.contains_key(&id) || !places.iter().all(is_here) {
            return Err(ReplicaRefusal::Behind);
        }
        let mut changes = Vec::new();
        if !self.set.beginning.contains(&id) {
            return Ok(changes);
        }
        for place in places.iter().map(|place| self.own_place(*place)).collect::<Vec<_>>() {
            let dot = place.1;
            if !self.sizes.contains(dot) {
                continue;
            }
            let mark = self.marks.get(&dot);
            let reader = self.readers.get_mut(&id).ok_or(ReplicaRefusal::NoReader)?;
            let bytes = u64::from(self.sizes.get(dot));
            if reader.purged.contains(dot) || !reader.open(dot, bytes) {
                continue;
            }
            if let Some(mark) = mark {
                reader.join_group(place, mark);
                reader.watch_ttl(dot, mark);
            }
            reader.seat(place, None, mark, now_ms);
            changes.push(Change::PutOpen(id, place));
        }
        Ok(changes)
    }
}

impl Reader {
    /// Forgets all that is remembered of messages that are not open any more.
    fn forget_settled(&mut self, changes: &mut Vec<Change>) {
        let open = &self.open;
        self.window.retain(|place| open.contains(place.1));
        self.waits.retain(|dot| open.contains(dot));
        self.leases.retain(|(_, dot)| open.contains(*dot));
        self.ends.retain(|(_, dot)| open.contains(*dot));
        self.dead.retain(|place| open.contains(place.1));
        self.failed.retain(|place| open.contains(place.1));
        self.expired.retain(|place| open.contains(place.1));
        for places in self.groups.values_mut() {
            places.retain(|place| open.contains(place.1));
        }
        self.groups.retain(|_, places| !places.is_empty());
        self.out.retain(|_, dot| open.contains(*dot));
        let gone: Vec<Dot> =
            self.attempts.keys().copied().filter(|dot| !open.contains(*dot)).collect();
        for dot in gone {
            if let Some(live) = self.attempts.remove(&dot) {
                if live.has_row {
                    changes.push(Change::DeleteAttempt(self.id, dot));
                }
                if live.has_reason {
                    changes.push(Change::DeleteReason(self.id, dot));
                }
                self.leave_grant(live.grant, changes);
            }
        }
    }
}
