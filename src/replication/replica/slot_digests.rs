//! Digests of this node's streams by placement slot: few numbers show whether any stream differs.

use super::{Replica, settings};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{MutexGuard, PoisonError};
use tertulia_base::ids::Generation;

/// Streams that have the same replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Placed {
    /// Their placement slot.
    pub slot: u16,
    /// How many replicas their settings ask for.
    pub copies: u8,
}

/// Streams, and what the digest of each was when it was last compared.
pub type Digests = BTreeMap<Generation, u64>;

/// The digests of this node's streams by slot. Bounded by the streams there are.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    of: BTreeMap<Placed, SlotDigest>,
    placed: BTreeMap<Generation, Placed>,
}

#[derive(Debug, Default)]
struct SlotDigest {
    /// Combines the digests of all its streams.
    digest: u64,
    streams: Digests,
}

impl Slots {
    fn keep(&mut self, at: Placed, stream: Generation, digest: u64) {
        // Its settings may ask for another number of replicas now.
        self.forget(stream);
        let slot = self.of.entry(at).or_default();
        slot.digest ^= mix(stream, digest);
        slot.streams.insert(stream, digest);
        self.placed.insert(stream, at);
    }

    pub(crate) fn forget(&mut self, stream: Generation) {
        let Some(at) = self.placed.remove(&stream) else { return };
        let Some(slot) = self.of.get_mut(&at) else { return };
        if let Some(digest) = slot.streams.remove(&stream) {
            slot.digest ^= mix(stream, digest);
        }
        if slot.streams.is_empty() {
            self.of.remove(&at);
        }
    }

    pub(crate) fn digests(&self) -> Vec<(Placed, u64)> {
        self.of.iter().map(|(at, slot)| (*at, slot.digest)).collect()
    }

    /// The slots that have another digest here than at the asker, with their streams. Once the answer has
    /// `max` streams, further slots are left out.
    pub(crate) fn apart(&self, asked: &[(Placed, u64)], max: usize) -> Vec<(Placed, Digests)> {
        let (mut apart, mut told) = (Vec::new(), 0);
        for (at, theirs) in asked {
            let slot = self.of.get(at);
            if slot.map_or(0, |slot| slot.digest) != *theirs && told < max {
                let streams = slot.map(|slot| slot.streams.clone()).unwrap_or_default();
                told += streams.len().max(1);
                apart.push((*at, streams));
            }
        }
        apart
    }

    /// The streams of a slot whose digests differ here and at a peer, or that only one of the two has.
    pub(crate) fn differing(&self, at: Placed, theirs: &Digests) -> BTreeSet<Generation> {
        static NONE: Digests = Digests::new();
        let own = self.of.get(&at).map_or(&NONE, |slot| &slot.streams);
        let all = own.keys().chain(theirs.keys());
        all.filter(|stream| own.get(stream) != theirs.get(stream)).copied().collect()
    }
}

fn mix(stream: Generation, digest: u64) -> u64 {
    let hash = Sha256::new().chain_update(stream.0).chain_update(digest.to_le_bytes()).finalize();
    u64::from_le_bytes(hash[..8].try_into().expect("eight of 32 bytes"))
}

impl Replica {
    pub(crate) fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a digest of the stream is kept.
    pub(crate) fn has_digest(&self, stream: Generation) -> bool {
        self.slots().placed.contains_key(&stream)
    }

    /// Keeps a digest that was just computed.
    pub(crate) fn keep_digest(&self, stream: Generation, digest: u64) {
        let slot = self.parts.layouts.now().placement.slot_of(stream);
        let mut slots = self.slots();
        // Checked under the lock: if the record goes after this, `forget` comes later and removes the
        // digest.
        if let Some(copies) = settings::replicas(&self.parts.catalog, stream) {
            let copies = u8::try_from(copies).unwrap_or(u8::MAX);
            slots.keep(Placed { slot, copies }, stream, digest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Placed = Placed { slot: 7, copies: 3 };
    const NEXT: Placed = Placed { slot: 8, copies: 3 };

    fn stream(n: u8) -> Generation {
        Generation([n; 16])
    }

    #[test]
    fn the_digest_of_a_slot_tells_what_its_streams_are_whatever_they_were() {
        let (mut one, mut other) = (Slots::default(), Slots::default());
        for n in 0..9 {
            one.keep(AT, stream(n), 5);
            other.keep(AT, stream(8 - n), 4);
        }
        assert_ne!(one.digests(), other.digests());
        (0..9).for_each(|n| other.keep(AT, stream(n), 5));
        assert_eq!(one.digests(), other.digests());
        // Its settings ask for more replicas now.
        other.keep(Placed { copies: 5, ..AT }, stream(1), 5);
        assert_ne!(one.digests(), other.digests());
        other.forget(stream(1));
        one.forget(stream(1));
        assert_eq!((one.digests(), one.digests().len()), (other.digests(), 1));
        (0..9).for_each(|n| one.forget(stream(n)));
        assert!(one.digests().is_empty() && one.placed.is_empty());
    }

    #[test]
    fn slots_that_are_apart_are_told_until_the_answer_is_full() {
        let (mut one, mut other) = (Slots::default(), Slots::default());
        for (at, n) in [(AT, 1), (AT, 2), (NEXT, 3)] {
            one.keep(at, stream(n), 5);
            other.keep(at, stream(n), if n == 2 { 5 } else { 6 });
        }
        let theirs = other.apart(&one.digests(), 1);
        assert_eq!(theirs.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [AT]);
        assert_eq!(one.differing(AT, &theirs[0].1), BTreeSet::from([stream(1)]));
        assert_eq!(other.apart(&one.digests(), 3).len(), 2);
        assert!(one.apart(&one.digests(), 3).is_empty());
        // A replica without any streams differs in all of them.
        let nothing = Slots::default().apart(&one.digests(), 3);
        assert_eq!(one.differing(AT, &nothing[0].1).len(), 2);
    }
}
