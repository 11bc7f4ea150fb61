//! Two contents that were sent under one key. Each replica keeps the first one that it receives, and
//! refuses the other [F2]. The content that a majority has stays. If every replica has one, but no majority
//! has the same, none was ever acknowledged, and all are dropped [F1].
//!
//! A replica never gives up the content that a majority has, so all replicas decide alike, whenever each of
//! them compares.

use super::dedup::KeyedFact;
use super::known_keys::Identity;
use super::{Place, Stream, push_once};
use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId};
use crate::layout::view::View;
use crate::lease::Attempt;
use crate::op::{Change, SettleAction, SettleItem};
use crate::quorum::reached;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{NodeId, SubscriptionId};

/// Recorded for a key when no content won. It differs from every real content, so all sends under the key
/// are refused as long as it is remembered.
const NONE: [u8; 32] = [0xff; 32];

/// The content that each replica reports under a name; `None`: it has none.
pub type ContentByReplica = BTreeMap<NodeId, Option<[u8; 32]>>;

/// The content that is to stay under a name, if the reports of the replicas decide it.
#[must_use]
pub fn decided_content(view: &View, told: &ContentByReplica) -> Option<[u8; 32]> {
    let has_one = |node: &NodeId| told.get(node).is_some_and(Option::is_some);
    let all_have_one = || view.replicas().iter().all(has_one).then_some(NONE);
    majority_content(view, told).or_else(all_have_one)
}

/// Which content a majority of the replicas has under a name.
#[must_use]
pub fn majority_content(view: &View, told: &ContentByReplica) -> Option<[u8; 32]> {
    let mut of: BTreeMap<[u8; 32], BTreeSet<NodeId>> = BTreeMap::new();
    for (node, content) in told {
        if let Some(content) = content {
            of.entry(*content).or_default().insert(*node);
        }
    }
    of.iter().find(|(_, nodes)| reached(view, nodes)).map(|(content, _)| *content)
}

impl Stream {
    /// Those of another replica's keyed messages that have another content here, with the content here.
    #[must_use]
    pub fn disputed(&self, facts: &[KeyedFact], now_ms: u64) -> Vec<(KeyedId, [u8; 32])> {
        // If one of the two was sent after the other's window, they are no conflict: the later one soon
        // replaces the other.
        let is_same_send = |fact: &KeyedFact, own: &Identity| {
            !self.is_earlier(fact, own) && !self.may_take(fact.id, fact.hlc)
        };
        self.differing(facts, now_ms, is_same_send)
    }

    /// Keyed messages here that were sent after a message under the same key which the other replica still
    /// has open, with the content here. A majority may have refused them because of that one.
    #[must_use]
    pub fn premature(&self, facts: &[KeyedFact], now_ms: u64) -> Vec<(KeyedId, [u8; 32])> {
        let waits =
            |fact: &KeyedFact, own: &Identity| !fact.open.is_empty() && self.is_earlier(fact, own);
        self.differing(facts, now_ms, waits)
    }

    /// Keyed messages that another replica has open, while a different one under the key is over here, but
    /// not earlier by its stamp: a clock was set back between the two sends. They are taken only if a
    /// majority has them open, as a replica that missed the end of a message also has it open.
    #[must_use]
    pub fn outlasted(&self, facts: &[KeyedFact], now_ms: u64) -> Vec<(KeyedId, [u8; 32])> {
        let other = |fact: &KeyedFact| {
            let own = self.identities.get(fact.id)?.content_mac;
            let is_over =
                self.is_retiring(fact.id, now_ms) && !self.is_present(Dot::Keyed(fact.id));
            let waits = !fact.open.is_empty() && !self.may_take(fact.id, fact.hlc);
            (is_over && waits && own != fact.content_mac).then_some((fact.id, own))
        };
        facts.iter().filter_map(other).collect()
    }

    fn differing(
        &self,
        facts: &[KeyedFact],
        now_ms: u64,
        is_meant: impl Fn(&KeyedFact, &Identity) -> bool,
    ) -> Vec<(KeyedId, [u8; 32])> {
        let other = |fact: &KeyedFact| {
            let own = self.identities.get(fact.id)?;
            let differs = own.content_mac != fact.content_mac && is_meant(fact, own);
            (differs && !self.is_ended(fact.id, own, now_ms)).then_some((fact.id, own.content_mac))
        };
        facts.iter().filter_map(other).collect()
    }

    /// The contents that some names have here, in the order given; `None` where there is none.
    #[must_use]
    pub fn contents(&self, ids: &[KeyedId], now_ms: u64) -> Vec<Option<[u8; 32]>> {
        let content = |id: &KeyedId| {
            let identity = self.identities.get(*id)?;
            (!self.is_ended(*id, identity, now_ms)).then_some(identity.content_mac)
        };
        ids.iter().map(content).collect()
    }

    /// The contents of those of some keyed messages that a reader here has open, in the order given; `None`
    /// for the others.
    #[must_use]
    pub fn waiting_contents(&self, ids: &[KeyedId]) -> Vec<Option<[u8; 32]>> {
        let waiting = |id: &KeyedId| {
            let identity = self.identities.get(*id)?;
            self.is_waiting(*id).then_some(identity.content_mac)
        };
        ids.iter().map(waiting).collect()
    }

    /// Gives up a content for the one that the replicas decided on, which repair then brings like any
    /// missing message. `was`: the content that was here when the replicas were asked.
    pub fn give_up_content(
        &mut self,
        id: KeyedId,
        (was, is): ([u8; 32], [u8; 32]),
        now_ms: u64,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        let Some(mut identity) = self.identities.get(id).cloned() else { return changes };
        if identity.content_mac != was || was == is {
            return changes;
        }
        let dot = DotSet::from_iter([Dot::Keyed(id)]);
        let readers: Vec<SubscriptionId> = self.readers.keys().copied().collect();
        for reader in readers {
            self.settle_dots(reader, &dot, now_ms, &mut changes);
        }
        self.identities.remove(id);
        if is == NONE {
            identity.content_mac = NONE;
            self.identities.insert(id, identity.clone());
            changes.push(Change::PutIdentity(id, identity));
        } else {
            push_once(&mut changes, Change::DeleteIdentity(id));
        }
        changes
    }

    /// Whether this replica has granted the lease that a request names. The request is then about the
    /// message that is here, even if the stamps differ.
    pub(super) fn was_granted(&self, id: SubscriptionId, item: &SettleItem) -> bool {
        let is_its =
            |last: &Attempt| last.requester == item.requester && last.counter == item.counter;
        self.attempt(id, item.place.1).is_some_and(is_its)
    }

    /// Whether a holder's request may be about another content than the one here, as its stamp differs. A
    /// replica that did not grant the lease cannot tell.
    pub(super) fn may_mean_another(&self, id: SubscriptionId, item: &SettleItem) -> bool {
        let (stamp, dot) = item.place;
        let is_holders = matches!(
            item.action,
            SettleAction::Ack
                | SettleAction::Extend { .. }
                | SettleAction::Renew { .. }
                | SettleAction::Release { .. }
        );
        let Dot::Keyed(key) = dot else { return false };
        let granted = self.was_granted(id, item);
        let is_other = self.identities.get(key).is_some_and(|own| own.hlc != stamp);
        is_holders && is_other && !granted && self.is_open(id, dot)
    }

    /// Does not hand out a ready message until then: other replicas have another content under its name,
    /// have leased it, or do not find it due, so a request for it would fail.
    pub fn set_aside(&mut self, id: SubscriptionId, place: Place, until_ms: u64, now_ms: u64) {
        let place = self.own_place(place);
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.tidy_aside(now_ms);
            reader.aside.insert(place.1, (until_ms, place));
        }
    }
}
