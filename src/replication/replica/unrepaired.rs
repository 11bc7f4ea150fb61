//! Which streams this replica still has to compare with which peers.

use super::Replica;
use super::stream_cell::StreamCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex as Lock, PoisonError};
use tertulia_base::ids::{Generation, NodeId};
use tertulia_protocol::stream::Place;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Streams that are to be compared with peers. Bounded by the streams there are.
#[derive(Debug, Default)]
pub struct Unrepaired {
    changed: Lock<BTreeSet<Generation>>,
    with: Lock<BTreeMap<NodeId, RepairsDue>>,
}

/// What is to be compared with one peer.
#[derive(Debug, Default)]
struct RepairsDue {
    /// The streams that are to be compared, and since when.
    streams: BTreeMap<Generation, Instant>,
    /// The streams that are being compared now, and since when they were due.
    asked: BTreeMap<Generation, Instant>,
    /// The last stream that was taken. The next round goes on after it, so busy streams starve no others.
    last: Option<Generation>,
    /// Notified when another stream is found to differ.
    news: Arc<Notify>,
}

impl Unrepaired {
    /// Notes that a stream has changed here.
    pub fn note(&self, stream: Generation) {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner).insert(stream);
    }

    /// Notes that a stream is to be compared with a peer.
    pub fn note_for(&self, peer: NodeId, stream: Generation) {
        let mut with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        let due = with.entry(peer).or_default();
        if let Entry::Vacant(new) = due.streams.entry(stream) {
            new.insert(Instant::now());
            due.news.notify_one();
        }
    }

    pub(crate) fn news_of(&self, peer: NodeId) -> Arc<Notify> {
        let mut with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        with.entry(peer).or_default().news.clone()
    }

    /// Forgets what was to be compared with a peer that has left.
    pub(crate) fn leave(&self, peer: NodeId) {
        self.with.lock().unwrap_or_else(PoisonError::into_inner).remove(&peer);
    }

    pub(crate) fn take_changed(&self) -> BTreeSet<Generation> {
        std::mem::take(&mut *self.changed.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes up to so many streams that are to be compared with a peer.
    pub(crate) fn take_for(&self, peer: NodeId, max: usize) -> BTreeMap<Generation, Instant> {
        let mut with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(RepairsDue { streams, asked, last, .. }) = with.get_mut(&peer) else {
            return BTreeMap::new();
        };
        let behind = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let turns = streams.range(behind).chain(streams.iter()).map(|(stream, _)| *stream);
        let turns: Vec<Generation> = turns.take(max).collect();
        *last = turns.last().copied();
        *asked = turns.iter().filter_map(|stream| streams.remove_entry(stream)).collect();
        asked.clone()
    }

    /// Notes that the streams that were taken have been compared. Those that were put back are still due.
    pub(crate) fn compared(&self, peer: NodeId) {
        let mut with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        with.entry(peer).or_default().asked.clear();
    }

    pub(crate) fn put_back(
        &self,
        peer: NodeId,
        due: impl IntoIterator<Item = (Generation, Instant)>,
    ) {
        let mut with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        let streams = &mut with.entry(peer).or_default().streams;
        for (stream, since) in due {
            let known = streams.entry(stream).or_insert(since);
            *known = since.min(*known);
        }
    }

    /// Since when a stream is to be compared with a peer.
    #[must_use]
    pub fn since(&self, peer: NodeId, stream: Generation) -> Option<Instant> {
        let with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        let due = with.get(&peer)?;
        due.asked.get(&stream).or_else(|| due.streams.get(&stream)).copied()
    }

    /// For each stream that is to be compared with a peer, since when.
    #[must_use]
    pub fn all_since(&self, peer: NodeId) -> Vec<Instant> {
        let with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(due) = with.get(&peer) else { return Vec::new() };
        let streams: BTreeMap<_, _> = due.streams.iter().chain(&due.asked).collect();
        streams.into_values().copied().collect()
    }

    /// How many streams are to be compared with a peer.
    pub(crate) fn len_for(&self, peer: NodeId) -> usize {
        let with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        with.get(&peer).map_or(0, |due| due.streams.len())
    }

    /// How many comparisons are due.
    #[must_use]
    pub fn len(&self) -> usize {
        let with = self.with.lock().unwrap_or_else(PoisonError::into_inner);
        with.values().map(|due| due.streams.len()).sum()
    }

    /// Whether none is due.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Replica {
    /// Notes a message that is present and does not open as a hole, unless it was settled meanwhile.
    pub(crate) fn note_hole(&self, cell: &StreamCell, place: Place) {
        // Repair pulls it from a replica that has it undamaged.
        if cell.decide(|stream| stream.note_hole(place)) {
            self.unrepaired().note(cell.generation);
            let name = super::settings::name(self.catalog(), cell.generation);
            tracing::error!(name, stream = %cell.generation, dot = %place.1,
                "a message does not open: its row is damaged [R13]");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_that_change_all_the_time_keep_no_other_from_its_turn() {
        let (unrepaired, peer) = (Unrepaired::default(), NodeId(2));
        let streams = |of: &[u8]| of.iter().map(|n| Generation([*n; 16])).collect::<Vec<_>>();
        let taken = || {
            streams(&[1, 2, 3]).into_iter().for_each(|stream| unrepaired.note_for(peer, stream));
            unrepaired.take_for(peer, 2).into_keys().collect::<Vec<_>>()
        };
        assert_eq!([taken(), taken(), taken()], [&[1, 2][..], &[1, 3], &[2, 3]].map(streams));
        assert_eq!(unrepaired.len_for(peer), 1);
        assert_eq!(unrepaired.take_for(peer, 9).into_keys().collect::<Vec<_>>(), streams(&[1]));
        assert!(unrepaired.take_for(peer, 9).is_empty());
    }
}
