//! Digests of this node's streams, combined per placement slot, so that a few numbers show whether
//! any stream differs.

use super::{Replica, settings};
use parking_lot::MutexGuard;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::Generation;

/// Identifies a group of streams that have the same replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlotKey {
    /// The placement slot of the streams.
    pub slot: u16,
    /// The configured number of replicas.
    pub replicas: u8,
}

/// The digest of each stream as of its last comparison.
pub type Digests = BTreeMap<Generation, u64>;

/// The digests of this node's streams by slot. Bounded by the number of streams.
#[derive(Debug, Default)]
pub(crate) struct SlotDigests {
    slots: BTreeMap<SlotKey, SlotDigest>,
    slot_keys: BTreeMap<Generation, SlotKey>,
}

#[derive(Debug, Default)]
struct SlotDigest {
    /// The combined digest of all streams in the slot.
    digest: u64,
    streams: Digests,
}

impl SlotDigests {
    fn insert(&mut self, key: SlotKey, stream: Generation, digest: u64) {
        // The stream's replication factor, and thus its key, may have changed.
        self.remove(stream);
        let slot = self.slots.entry(key).or_default();
        slot.digest ^= mix(stream, digest);
        slot.streams.insert(stream, digest);
        self.slot_keys.insert(stream, key);
    }

    pub(crate) fn remove(&mut self, stream: Generation) {
        let Some(key) = self.slot_keys.remove(&stream) else { return };
        let Some(slot) = self.slots.get_mut(&key) else { return };
        if let Some(digest) = slot.streams.remove(&stream) {
            slot.digest ^= mix(stream, digest);
        }
        if slot.streams.is_empty() {
            self.slots.remove(&key);
        }
    }

    pub(crate) fn digests(&self) -> Vec<(SlotKey, u64)> {
        self.slots.iter().map(|(key, slot)| (*key, slot.digest)).collect()
    }

    /// Returns the slots whose local digest differs from the peer's, each with its streams. Omits
    /// further slots once the result holds `max` streams.
    pub(crate) fn differing_slots(
        &self,
        peer_digests: &[(SlotKey, u64)],
        max: usize,
    ) -> Vec<(SlotKey, Digests)> {
        let mut differing = Vec::new();
        let mut count = 0;
        for (key, peer_digest) in peer_digests {
            let slot = self.slots.get(key);
            if slot.map_or(0, |slot| slot.digest) != *peer_digest && count < max {
                let streams = slot.map(|slot| slot.streams.clone()).unwrap_or_default();
                count += streams.len().max(1);
                differing.push((*key, streams));
            }
        }
        differing
    }

    /// Returns the streams of a slot whose local digest differs from the peer's, or that exist on
    /// only one side.
    pub(crate) fn differing_streams(
        &self,
        key: SlotKey,
        peer_digests: &Digests,
    ) -> BTreeSet<Generation> {
        static EMPTY: Digests = Digests::new();
        let local = self.slots.get(&key).map_or(&EMPTY, |slot| &slot.streams);
        let streams = local.keys().chain(peer_digests.keys());
        streams.filter(|stream| local.get(stream) != peer_digests.get(stream)).copied().collect()
    }
}

fn mix(stream: Generation, digest: u64) -> u64 {
    let hash = Sha256::new().chain_update(stream.0).chain_update(digest.to_le_bytes()).finalize();
    u64::from_le_bytes(hash[..8].try_into().expect("a SHA-256 hash has at least 8 bytes"))
}

impl Replica {
    pub(crate) fn slots(&self) -> MutexGuard<'_, SlotDigests> {
        self.slots.lock()
    }

    /// Returns whether a digest is recorded for the stream.
    pub(crate) fn has_digest(&self, stream: Generation) -> bool {
        self.slots().slot_keys.contains_key(&stream)
    }

    /// Records a newly computed digest.
    pub(crate) fn record_digest(&self, stream: Generation, digest: u64) {
        let slot = self.deps.layouts.current().placement.slot_of(stream);
        let mut slots = self.slots();
        // Check under the lock. If the stream's metadata record is deleted after this point,
        // `forget` runs later and removes the digest.
        if let Some(replicas) = settings::replication_factor(&self.deps.catalog, stream) {
            let replicas = u8::try_from(replicas).unwrap_or(u8::MAX);
            slots.insert(SlotKey { slot, replicas }, stream, digest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOT: SlotKey = SlotKey { slot: 7, replicas: 3 };
    const NEXT_SLOT: SlotKey = SlotKey { slot: 8, replicas: 3 };

    fn stream(n: u8) -> Generation {
        Generation([n; 16])
    }

    #[test]
    fn slot_digest_depends_only_on_current_streams() {
        let mut local = SlotDigests::default();
        let mut peer = SlotDigests::default();
        for n in 0..9 {
            local.insert(SLOT, stream(n), 5);
            peer.insert(SLOT, stream(8 - n), 4);
        }
        assert_ne!(local.digests(), peer.digests());
        (0..9).for_each(|n| peer.insert(SLOT, stream(n), 5));
        assert_eq!(local.digests(), peer.digests());
        // The stream's replication factor increases.
        peer.insert(SlotKey { replicas: 5, ..SLOT }, stream(1), 5);
        assert_ne!(local.digests(), peer.digests());
        peer.remove(stream(1));
        local.remove(stream(1));
        assert_eq!((local.digests(), local.digests().len()), (peer.digests(), 1));
        (0..9).for_each(|n| local.remove(stream(n)));
        assert!(local.digests().is_empty() && local.slot_keys.is_empty());
    }

    #[test]
    fn differing_slots_are_reported_up_to_the_limit() {
        let mut local = SlotDigests::default();
        let mut peer = SlotDigests::default();
        for (key, n) in [(SLOT, 1), (SLOT, 2), (NEXT_SLOT, 3)] {
            local.insert(key, stream(n), 5);
            peer.insert(key, stream(n), if n == 2 { 5 } else { 6 });
        }
        let peer_slots = peer.differing_slots(&local.digests(), 1);
        assert_eq!(peer_slots.iter().map(|(key, _)| *key).collect::<Vec<_>>(), [SLOT]);
        assert_eq!(local.differing_streams(SLOT, &peer_slots[0].1), BTreeSet::from([stream(1)]));
        assert_eq!(peer.differing_slots(&local.digests(), 3).len(), 2);
        assert!(local.differing_slots(&local.digests(), 3).is_empty());
        // A replica with no streams differs on every stream.
        let empty_slots = SlotDigests::default().differing_slots(&local.digests(), 3);
        assert_eq!(local.differing_streams(SLOT, &empty_slots[0].1).len(), 2);
    }

    /// Nodes of different versions compare these digests.
    #[test]
    fn digest_matches_golden_value() {
        assert_eq!(mix(Generation([1; 16]), 2), 0x834e_509e_8e26_5100);
    }
}
