//! The messages that wait to be dispatched: the head of the queue in memory, the rest on disk.

use super::Place;
use crate::message::envelope::Kept;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits;

/// The ready messages at the head of a stream.
///
/// Invariant: every present, unleased message whose place is at or before `scanned` is in
/// `ready` or `returned` (or was just taken from there); with `scanned` absent that is every one of the stream.
#[derive(Debug, Default)]
pub struct Window {
    /// Ready messages; the payload while it is still in memory.
    ready: BTreeMap<Place, Option<Kept>>,
    /// How far the disk has been read; `None`: to its end.
    scanned: Option<Place>,
    /// While the disk is being read: places after `scanned` that arrived meanwhile. The read may already
    /// have passed the place of a message that repair brought.
    missed: Option<BTreeSet<Place>>,
    /// Bytes of sealed payloads held here.
    bytes: usize,
    /// Ready messages that were leased before, in the order of their turns. They wait behind those that were
    /// ready when they came back, so that one bad message hides no good ones.
    returned: BTreeMap<Turn, Place>,
    /// The turn of each message in `returned`.
    turns: BTreeMap<Place, Turn>,
    /// How many messages were taken so far.
    taken: u64,
    /// How many messages have come back so far.
    returns: u64,
}

/// After how many taken messages a returned one is next, and the number of its return.
type Turn = (u64, u64);

impl Window {
    /// The places that wait in memory.
    pub(super) fn places(&self) -> impl Iterator<Item = Place> + '_ {
        self.ready.keys().chain(self.turns.keys()).copied()
    }

    /// The earliest place of those that wait in memory.
    pub(super) fn oldest(&self) -> Option<Place> {
        let firsts = self.ready.keys().next().into_iter().chain(self.turns.keys().next());
        firsts.min().copied()
    }

    fn last(&self) -> Option<Place> {
        self.ready.last_key_value().map(|(place, _)| *place)
    }

    /// Whether no message can be taken without reading the disk.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ready.is_empty() && !self.is_turn_of_returned()
    }

    /// Whether the next message is one that came back: its turn has come, or no other message is left.
    fn is_turn_of_returned(&self) -> bool {
        let is_last = self.ready.is_empty() && self.scanned.is_none();
        self.returned.first_key_value().is_some_and(|((turn, _), _)| *turn <= self.taken || is_last)
    }

    /// Puts a message that was leased before behind so many others. One that waits already keeps its turn.
    pub(super) fn put_behind(&mut self, place: Place, others: u64) {
        if !self.turns.contains_key(&place) {
            self.remove(place);
            self.returns += 1;
            let turn = (self.taken + others, self.returns);
            self.turns.insert(place, turn);
            self.returned.insert(turn, place);
        }
    }

    /// Lets a returned message be next: it had its turn, and was not handed out.
    pub(super) fn hurry(&mut self, place: Place) {
        if self.turns.contains_key(&place) {
            self.remove(place);
            self.put_behind(place, 0);
        }
    }

    /// The place after which messages are still to be read from the disk; `None`: all were read.
    #[must_use]
    pub fn unread_after(&self) -> Option<Place> {
        self.scanned
    }

    /// Bytes of sealed payloads held.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a new message.
    pub(super) fn push(&mut self, place: Place, payload: Option<Kept>) {
        let full = self.ready.len() >= limits::WINDOW_MESSAGES_MAX;
        let last = self.last();
        if full && self.scanned.is_none() && last.is_some_and(|last| place > last) {
            self.scanned = last;
            return self.put_back(place, payload);
        }
        self.put_back(place, payload);
    }

    /// Puts a message in its place in the order: one that was not handed out, or that repair brought late [F34].
    pub(super) fn put_back(&mut self, place: Place, payload: Option<Kept>) {
        if self.turns.contains_key(&place) {
            return;
        }
        if self.scanned.is_some_and(|scanned| place > scanned) {
            if let Some(missed) = &mut self.missed {
                missed.insert(place);
            }
            return;
        }
        self.remove(place);
        self.bytes += bytes_of(payload.as_ref());
        self.ready.insert(place, payload);
        if self.ready.len() > limits::WINDOW_MESSAGES_MAX
            && let Some((place, payload)) = self.ready.pop_last()
        {
            // This message is read from the disk again later; a read that is under way may already have
            // passed it.
            self.bytes -= bytes_of(payload.as_ref());
            self.scanned = self.last();
            if let Some(missed) = &mut self.missed {
                missed.insert(place);
            }
        }
    }

    /// Keeps the messages that `keep` accepts.
    pub(super) fn retain(&mut self, keep: impl Fn(Place) -> bool) {
        self.ready.retain(|place, _| keep(*place));
        self.turns.retain(|place, _| keep(*place));
        self.returned.retain(|_, place| keep(*place));
        self.bytes = self.ready.values().map(|payload| bytes_of(payload.as_ref())).sum();
    }

    pub(super) fn remove(&mut self, place: Place) -> Option<Option<Kept>> {
        if let Some(turn) = self.turns.remove(&place) {
            return self.returned.remove(&turn).map(|_| None);
        }
        let was = self.ready.remove(&place)?;
        self.bytes -= bytes_of(was.as_ref());
        Some(was)
    }

    /// Takes the message at the head.
    pub(super) fn take(&mut self) -> Option<(Place, Option<Kept>)> {
        let (place, payload) = match self.is_turn_of_returned() {
            true => (self.returned.pop_first()?.1, None),
            false => self.ready.pop_first()?,
        };
        self.turns.remove(&place);
        self.taken += 1;
        self.bytes -= bytes_of(payload.as_ref());
        Some((place, payload))
    }

    /// Notes that a read of the disk after `unread_after` begins, or that it was given up.
    pub(super) fn set_reading(&mut self, is_reading: bool) {
        self.missed = is_reading.then(BTreeSet::new);
    }

    /// Notes that the disk was read up to a place (`None`: to its end). Returns what came in before
    /// that place since the reading began.
    pub(super) fn scanned_to(&mut self, place: Option<Place>) -> Vec<Place> {
        self.scanned = place;
        let missed = self.missed.take().unwrap_or_default();
        missed.into_iter().filter(|at| place.is_none_or(|place| *at <= place)).collect()
    }
}

fn bytes_of(payload: Option<&Kept>) -> usize {
    payload.map_or(0, |kept| kept.envelope.sealed.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::dot::Dot;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Boot, NodeId};

    fn place(seq: u64) -> Place {
        let node = NodeId(1);
        (Hlc { wall_ms: seq, logical: 0, node }, Dot::Minted { node, boot: Boot(1), seq })
    }

    fn taken(window: &mut Window) -> Vec<u64> {
        std::iter::from_fn(|| window.take()).map(|((hlc, _), _)| hlc.wall_ms).collect()
    }

    #[test]
    fn a_returned_message_waits_for_those_that_were_ready_and_not_for_later_ones() {
        let mut window = Window::default();
        (2..4).for_each(|seq| window.push(place(seq), None));
        window.put_behind(place(1), 2);
        window.push(place(4), None);
        assert_eq!(taken(&mut window), [2, 3, 1, 4]);
        window.put_behind(place(1), 9);
        assert_eq!(taken(&mut window), [1], "alone it comes at once");
    }

    #[test]
    fn a_returned_message_also_waits_for_those_on_the_disk_and_is_not_read_from_there() {
        let mut window = Window::default();
        window.scanned_to(Some(place(0)));
        window.put_behind(place(1), 1);
        assert!(window.is_empty() && window.take().is_none());
        window.scanned_to(None);
        (1..3).for_each(|seq| window.put_back(place(seq), None));
        assert_eq!(taken(&mut window), [2, 1]);
    }

    /// A lost message would be counted as ready, and not handed out until a restart.
    #[test]
    fn what_falls_out_while_the_disk_is_read_is_not_lost() {
        let place = |seq: usize| place(seq as u64);
        let mut window = Window { scanned: Some(place(1_000_000)), ..Window::default() };
        window.set_reading(true);
        (0..=limits::WINDOW_MESSAGES_MAX).for_each(|seq| window.put_back(place(seq), None));
        window.take();
        assert_eq!(window.scanned_to(None), [place(limits::WINDOW_MESSAGES_MAX)]);
    }
}
