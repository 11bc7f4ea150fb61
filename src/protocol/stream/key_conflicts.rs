//! Rivals: two messages whose windows overlap under one key [F2].
//!
//! A replica stores the first that it receives and rejects the other, so at most one of them reaches a majority.
//! Replicas hold different rivals only if two nodes coordinated sends under the key, as in a failover. Repair then
//! asks all replicas which of the two they hold:
//!
//! | the responses show | what this replica does |
//! | --- | --- |
//! | that a majority holds its own | keeps it |
//! | that a majority holds the other | drops its own, which was never acknowledged |
//! | no majority, and a replica where the key is free | waits until that replica has stored one |
//! | no majority, and the contents differ | stores both: either may have been acknowledged |
//! | no majority, and the contents are equal | keeps the one that was delivered, or else the earlier one |
//!
//! A replica replaces a rival of equal content only in the commit that stores the other, and only if it has never
//! leased it. Leases need a majority, so only one of the two is ever delivered [G8].

use super::dedup::KeyedSummary;
use super::settle::SettleContext;
use super::{Position, Stream};
use crate::crdt::dot::{DedupWindow, Dot, KeyedId};
use crate::layout::view::View;
use crate::op::Change;
use crate::quorum::is_quorum;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};

/// A message of this replica and its rival at another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// The message here.
    pub local: KeyedId,
    /// The other replica's message.
    pub remote: KeyedId,
    /// The window of that message.
    pub window: DedupWindow,
    /// What to do if neither has a majority.
    fallback: Resolution,
}

/// What a replica does about a [`Conflict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolution {
    /// Nothing, for now.
    KeepLocal,
    /// It drops its own message.
    DropLocal,
    /// It stores the other message beside its own.
    KeepBoth,
    /// It stores the other message in place of its own, if that is still undelivered.
    Replace,
}

/// What a replica holds under the key of a [`Conflict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOccupant {
    /// [`Conflict::local`] only.
    Local,
    /// [`Conflict::remote`] only.
    Remote,
    /// Both of them.
    Both,
    /// A third message.
    Other,
    /// No message.
    Vacant,
}

/// The responses of the replicas.
pub type KeyOccupants = BTreeMap<NodeId, KeyOccupant>;

impl Conflict {
    /// Applies the table in the module's documentation.
    #[must_use]
    pub fn resolve(&self, view: &View, occupants: &KeyOccupants) -> Resolution {
        let nodes_with = |expected| {
            occupants
                .iter()
                .filter(move |(_, occupant)| **occupant == expected)
                .map(|(node, _)| *node)
        };
        // A new replica that is still copying holds nothing, whatever was acknowledged.
        let has_vote = |node| view.deciding_sets().iter().any(|set| set.contains(&node));
        let is_majority = |expected| is_quorum(view, &nodes_with(expected).collect());
        if self.fallback == Resolution::KeepBoth && nodes_with(KeyOccupant::Both).next().is_some() {
            // That replica will not drop either, so the others follow it.
            Resolution::KeepBoth
        } else if is_majority(KeyOccupant::Remote) {
            Resolution::DropLocal
        } else if is_majority(KeyOccupant::Local) || nodes_with(KeyOccupant::Vacant).any(has_vote) {
            Resolution::KeepLocal
        } else {
            self.fallback
        }
    }
}

impl Stream {
    /// The message other than `id` that occupies the key during a window.
    pub(super) fn conflicting_message(&self, id: KeyedId, window: DedupWindow) -> Option<KeyedId> {
        let mut candidates = self.identities.overlapping(window).map(|(other, _)| other);
        candidates.find(|other| *other != id).filter(|_| rule_on(Rule::RejectKeyConflicts))
    }

    /// Whether this replica has leased a keyed message to a consumer, or a reader is done with it.
    pub(super) fn is_delivered(&self, id: KeyedId) -> bool {
        let (dot, matched) =
            (Dot::Keyed(id), self.identities.get(id).map_or(0, |it| it.matched_count));
        let mut attempts = self.readers.values().filter_map(|reader| reader.attempts.get(&dot));
        self.pending_readers(dot).len() < matched.max(1)
            || attempts.any(|it| it.attempt.receive_count > 0 || it.attempt.may_be_moved())
    }

    /// What this replica holds of a conflict that any replica has found.
    #[must_use]
    pub fn key_occupant(&self, conflict: &Conflict) -> KeyOccupant {
        match (self.identities.contains(conflict.local), self.identities.contains(conflict.remote))
        {
            (true, true) => KeyOccupant::Both,
            (true, false) => KeyOccupant::Local,
            (false, true) => KeyOccupant::Remote,
            (false, false) if self.is_key_taken(conflict.window) => KeyOccupant::Other,
            (false, false) => KeyOccupant::Vacant,
        }
    }

    /// The conflicts between this replica's messages and those of another.
    #[must_use]
    pub fn find_conflicts(&self, summaries: &[KeyedSummary]) -> Vec<Conflict> {
        let find_conflict = |summary: &KeyedSummary| {
            let local = self.conflicting_message(summary.id, summary.identity.window)?;
            let (identity, remote) = (self.identities.get(local)?, &summary.identity);
            let is_earlier = (remote.window.from_ms, summary.id) < (identity.window.from_ms, local);
            let fallback = match identity.content_mac == remote.content_mac {
                false => Resolution::KeepBoth,
                true if !self.is_delivered(local) && (summary.is_delivered || is_earlier) => {
                    Resolution::Replace
                }
                true => Resolution::KeepLocal,
            };
            Some(Conflict { local, remote: summary.id, window: remote.window, fallback })
        };
        summaries
            .iter()
            .filter(|summary| !self.identities.contains(summary.id))
            .filter_map(find_conflict)
            .collect()
    }

    /// Carries out a resolution. Repair then brings the other message like any missing one.
    pub fn resolve_conflict(
        &mut self,
        conflict: Conflict,
        resolution: Resolution,
        now_ms: u64,
    ) -> Vec<Change> {
        self.admitted.remove(&conflict.remote);
        match resolution {
            Resolution::KeepLocal => {}
            Resolution::DropLocal => return self.discard(conflict.local, now_ms),
            Resolution::KeepBoth => _ = self.admitted.insert(conflict.remote, None),
            Resolution::Replace => _ = self.admitted.insert(conflict.remote, Some(conflict.local)),
        }
        Vec::new()
    }

    /// Whether repair may store a message: it has no rival here, or their conflict was resolved for it.
    pub(super) fn may_admit(&self, id: KeyedId, window: DedupWindow) -> bool {
        let is_allowed =
            |replaced: &Option<KeyedId>| replaced.is_none_or(|local| !self.is_delivered(local));
        self.conflicting_message(id, window).is_none()
            || self.admitted.get(&id).is_some_and(is_allowed)
    }

    /// Like [`Self::may_admit`], and drops the rival that the message replaces. The caller must then store it.
    pub(super) fn admit(
        &mut self,
        id: KeyedId,
        window: DedupWindow,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> bool {
        let is_admitted = self.may_admit(id, window);
        if let Some(Some(replaced)) = self.admitted.remove(&id).filter(|_| is_admitted) {
            changes.extend(self.discard(replaced, now_ms));
        }
        is_admitted
    }

    /// Drops a message that has lost its key to a rival. It is not remembered as settled: a retry that finds it
    /// would be told that it is a duplicate.
    pub fn discard(&mut self, id: KeyedId, now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        let Some(identity) = self.identities.get(id) else { return changes };
        let position = (identity.hlc, Dot::Keyed(id));
        // The sweep of a purge needs the identity. The next comparison comes back to it.
        if self.readers.values().any(|reader| reader.purged.contains(position.1)) {
            return changes;
        }
        for reader in self.pending_readers(position.1) {
            self.settle_message(
                position,
                &mut SettleContext::for_repair(reader, now_ms, &mut changes),
            );
        }
        self.identities.remove(id);
        changes.push(Change::DeleteIdentity(id));
        changes
    }

    /// Does not hand out a ready message until then: other replicas hold a rival, have leased it, or do not find it
    /// due, so a request for it would fail.
    pub fn defer(&mut self, id: SubscriptionId, position: Position, until_ms: u64, now_ms: u64) {
        let position = self.local_position(position);
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.prune_deferred(now_ms);
            reader.deferred.insert(position.1, (until_ms, position));
        }
    }
}
