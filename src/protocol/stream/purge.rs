//! Purging messages, and adding and removing readers.

use super::reader::Reader;
use super::{Place, Stream, SubscriptionSet, push_once};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::lease::Rules;
use crate::op::{Change, Closes, ReplicaRefusal};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};

/// The messages that a purge settles: those that some replicas had seen when they were asked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeScope {
    dots: DotSet,
    /// The latest stamp that each node has given to a keyed message among them. A key can be used again, so
    /// its dot alone does not name one message. By node, so that no two clocks are compared.
    stamps: BTreeMap<NodeId, Hlc>,
}

impl PurgeScope {
    /// Adds the messages that another replica has seen.
    pub fn merge(&mut self, other: &Self) {
        self.dots.merge(&other.dots);
        other.stamps.values().for_each(|stamp| self.include(*stamp));
    }

    /// The scope for another try, from what the replicas report now: without keys that were settled and
    /// forgotten meanwhile [F1], and with the stamps that the remaining keys have at those replicas.
    #[must_use]
    pub fn renewed(&self, now: Self) -> Self {
        let mut dots = self.dots.numbered();
        dots.merge(&self.dots.intersection(&now.dots));
        Self { dots, stamps: now.stamps }
    }

    fn include(&mut self, stamp: Hlc) {
        let latest = self.stamps.entry(stamp.node).or_insert(stamp);
        *latest = stamp.max(*latest);
    }

    fn includes(&self, stamp: Hlc) -> bool {
        self.stamps.get(&stamp.node).is_some_and(|latest| stamp <= *latest)
    }
}

impl Stream {
    /// This replica's part of the scope of a purge that begins now.
    #[must_use]
    pub fn purge_scope(&self) -> PurgeScope {
        let mut scope = PurgeScope { dots: self.seen(), stamps: BTreeMap::new() };
        let stored = self.identities.iter().filter(|(id, _)| self.is_present(Dot::Keyed(*id)));
        stored.for_each(|(_, identity)| scope.include(identity.hlc));
        scope
    }

    /// Settles the messages of a scope for a reader. Returns how many were open.
    ///
    /// # Errors
    /// [`ReplicaRefusal::Sealed`]; [`ReplicaRefusal::NoReader`]; [`ReplicaRefusal::Behind`] if a message is
    /// missing here, or a key has a later stamp than the scope knows. That may be a new message or a retry of
    /// the purged one, so this replica can neither settle it nor confirm the purge without it [R31].
    pub fn purge_within(
        &mut self,
        record_version: u64,
        id: SubscriptionId,
        scope: &PurgeScope,
        now_ms: u64,
    ) -> Result<(u64, Vec<Change>), ReplicaRefusal> {
        let open = scope.dots.keyed().filter(|key| self.is_open(id, Dot::Keyed(*key)));
        let has_later =
            open.filter_map(|key| self.identities.get(key)).any(|own| !scope.includes(own.hlc));
        if has_later && rule_on(Rule::PurgeSparesLaterSends) {
            return Err(ReplicaRefusal::Behind);
        }
        self.purge(record_version, id, &scope.dots, now_ms)
    }

    /// Settles exactly these dots for a reader, whatever grants exist [R32], in one change: their
    /// rows are removed afterwards, piece by piece, by [`Stream::sweep`]. Returns how many.
    ///
    /// # Errors
    /// [`ReplicaRefusal::Sealed`]; [`ReplicaRefusal::NoReader`].
    pub(super) fn purge(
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
            if matches!(place.1, Dot::Keyed(_)) {
                reader.swept.insert(place.1);
            }
            if id != SubscriptionId::QUEUE {
                changes.push(Change::DeleteOpen(id, *place));
            }
            self.drop_if_settled(*place, &mut changes);
        }
        changes
    }

    /// Removes what is left of a purged message before a new one takes its name. On the disk the name
    /// counts as purged until the sweep has ended, and after a restart that would hide the new message.
    pub(super) fn sweep_before(&mut self, place: Place, changes: &mut Vec<Change>) {
        let is_left =
            |reader: &Reader| reader.purged.contains(place.1) || reader.swept.contains(place.1);
        let left = self.readers.iter().filter(|(_, reader)| is_left(reader));
        let ids: Vec<SubscriptionId> = left.map(|(id, _)| *id).collect();
        for id in ids {
            changes.extend(self.sweep(id, &[place]));
            if self.readers.get(&id).is_some_and(|reader| reader.swept.contains(place.1)) {
                push_once(changes, Change::PutReader(id));
            }
        }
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
        // What was purged, sent anew and purged again since the sweep began is for the next one, too.
        let again = reader.purged.intersection(&std::mem::take(&mut reader.swept));
        reader.purged.subtract(all);
        reader.purged.merge(&again);
        if leaves && reader.open.is_empty() && reader.purged.is_empty() {
            self.readers.remove(&id);
            return vec![Change::DeleteReader(id)];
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
            self.readers.entry(*id).or_insert_with(|| Reader::new(*id, rules(*id)));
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
                if mark.ends_ms != 0 {
                    reader.ends.insert((mark.ends_ms, dot));
                }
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
