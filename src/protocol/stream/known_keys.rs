//! The keys that a stream remembers, with the identities of their messages [F1].

use crate::crdt::dot::KeyedId;
use crate::message::envelope::Original;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use tertulia_base::hlc::Hlc;

/// What is remembered of a keyed message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The keyed hash of the content: another content under this name is refused [F2].
    pub content_mac: [u8; 32],
    /// The stamp of the copy that is kept.
    pub hlc: Hlc,
    /// The replica's service clock when it was stored, in ms: its window counts from here.
    pub received_ms: u64,
    /// The original, if this is a copy made by a link: see [`super::link_copies`].
    pub original: Option<Arc<Original>>,
    /// How many subscriptions got the message; 0 in queues.
    pub matched: usize,
}

impl Identity {
    /// Reads a row.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    pub(super) fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.received_ms)
    }
}

/// The table of identities. A row is dropped only when its window is over *and* its message is
/// settled; a full table refuses, it never forgets [F1].
#[derive(Debug, Default)]
pub(super) struct Identities {
    of: BTreeMap<KeyedId, Identity>,
    /// All but the copies, by the time when they were stored.
    ages: BTreeSet<(u64, KeyedId)>,
    /// Copies made by links, and since when, in ms, the original of each is known to be settled; 0: it is
    /// not.
    pub(super) copies: BTreeMap<KeyedId, u64>,
}

impl Identities {
    pub(super) fn insert(&mut self, id: KeyedId, identity: Identity) {
        if identity.original.is_some() {
            self.copies.insert(id, 0);
        } else {
            self.ages.insert((identity.received_ms, id));
        }
        self.of.insert(id, identity);
    }

    pub(super) fn get(&self, id: KeyedId) -> Option<&Identity> {
        self.of.get(&id)
    }

    pub(super) fn contains(&self, id: KeyedId) -> bool {
        self.of.contains_key(&id)
    }

    pub(super) fn len(&self) -> usize {
        self.of.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (KeyedId, &Identity)> + '_ {
        self.of.iter().map(|(id, identity)| (*id, identity))
    }

    /// Identities whose names begin with the byte `first`, after the given name.
    pub(super) fn bucket(
        &self,
        first: u8,
        after: Option<KeyedId>,
    ) -> impl Iterator<Item = (KeyedId, &Identity)> + '_ {
        let mut low = [0; 16];
        low[0] = first;
        let from = after.map_or(Bound::Included(KeyedId(low)), Bound::Excluded);
        let rest = self.of.range((from, Bound::Unbounded));
        rest.take_while(move |(id, _)| id.0[0] == first).map(|(id, identity)| (*id, identity))
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = KeyedId> + '_ {
        self.of.keys().copied()
    }

    /// Up to `max` keyed messages whose window is over and that are settled here. They are forgotten only
    /// when no replica has them open [F1].
    pub(super) fn retirable(
        &self,
        now_ms: u64,
        window_ms: u64,
        max: usize,
        is_settled: impl Fn(KeyedId) -> bool,
    ) -> Vec<KeyedId> {
        let over =
            |(received_ms, _): &&(u64, KeyedId)| received_ms.saturating_add(window_ms) <= now_ms;
        let ids = self.ages.iter().take_while(over).map(|(_, id)| *id);
        ids.filter(|id| is_settled(*id)).take(max).collect()
    }

    /// Counts a message's window from when another replica stored it, before it came here.
    pub(super) fn backdate(&mut self, id: KeyedId, received_ms: u64) -> Option<Identity> {
        let identity = self.of.get(&id).cloned()?;
        let identity = Identity { received_ms, ..identity };
        self.remove(id);
        self.insert(id, identity.clone());
        Some(identity)
    }

    pub(super) fn remove(&mut self, id: KeyedId) -> bool {
        let Some(identity) = self.of.remove(&id) else { return false };
        self.ages.remove(&(identity.received_ms, id));
        self.copies.remove(&id);
        true
    }
}

/// Longer than an answer takes to arrive, in ms.
const ON_ITS_WAY_MS: u64 = 12_000;

/// Keyed messages that this replica has reported not to have, with their stamps, for at least
/// [`ON_ITS_WAY_MS`]. One that was on its way at that time is over, and the other replicas may have
/// forgotten it by now [F1].
#[derive(Clone, Debug, Default)]
pub(super) struct Denied {
    since_ms: u64,
    latest: BTreeMap<KeyedId, Hlc>,
    before: BTreeMap<KeyedId, Hlc>,
}

impl Denied {
    pub(super) fn insert(&mut self, id: KeyedId, hlc: Hlc, now_ms: u64) {
        let age_ms = now_ms.saturating_sub(self.since_ms);
        if age_ms >= ON_ITS_WAY_MS {
            self.before = std::mem::take(&mut self.latest);
            self.since_ms = now_ms;
        }
        if age_ms >= 2 * ON_ITS_WAY_MS {
            self.before.clear();
        }
        self.latest.insert(id, hlc);
    }

    pub(super) fn get(&self, id: KeyedId, now_ms: u64) -> Option<Hlc> {
        if now_ms.saturating_sub(self.since_ms) >= 2 * ON_ITS_WAY_MS {
            return None;
        }
        self.latest.get(&id).or_else(|| self.before.get(&id)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::dot::Dot;
    use tertulia_base::ids::{Generation, NodeId, SubscriptionId};

    fn identity(received_ms: u64, is_copy: bool) -> Identity {
        let hlc = Hlc { wall_ms: 1, logical: 0, node: NodeId(1) };
        let (stream, reader) = (Generation([1; 16]), SubscriptionId([2; 16]));
        let original = Original { stream, reader, dot: Dot::Keyed(KeyedId([3; 16])) };
        let original = is_copy.then(|| Arc::new(original));
        Identity { content_mac: [0; 32], hlc, received_ms, original, matched: 0 }
    }

    #[test]
    fn f1_a_row_is_dropped_only_when_its_window_is_over_and_its_message_settled() {
        let (a, b, copy) = (KeyedId([1; 16]), KeyedId([2; 16]), KeyedId([3; 16]));
        let mut table = Identities::default();
        table.insert(a, identity(0, false));
        table.insert(b, identity(10, false));
        table.insert(copy, identity(0, true));
        assert_eq!(table.retirable(99, 100, 9, |_| true), [], "the window runs");
        assert_eq!(table.retirable(100, 100, 9, |_| false), [], "it is not settled");
        assert_eq!(table.retirable(100, 100, 9, |_| true), [a], "b's window runs");
        assert_eq!(
            table.retirable(110, 100, 9, |_| true),
            [a, b],
            "a copy's source may come again"
        );
        assert!(table.remove(a) && !table.contains(a) && table.contains(copy));
    }
}
