//! The messages that wait to be dispatched: the head of the queue in memory, the rest on disk.

use super::Position;
use crate::message::envelope::StoredMessage;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits;

/// The ready messages at the head of a stream.
///
/// Invariant: every present, unleased message whose place is at or before `scanned` is in
/// `ready` or `returned` (or was just taken from there); with `scanned` absent that is every one of the stream.
#[derive(Debug, Default)]
pub struct Window {
    /// Ready messages; the payload while it is still in memory.
    ready: BTreeMap<Position, Option<StoredMessage>>,
    /// How far the disk has been read; `None`: to its end.
    scanned: Option<Position>,
    /// While the disk is being read: places after `scanned` that arrived meanwhile. The read may already
    /// have passed the place of a message that repair brought.
    missed: Option<BTreeSet<Position>>,
    /// Bytes of sealed payloads held here.
    bytes: usize,
    /// Ready messages that were leased before, in the order of their turns. They wait behind those that were
    /// ready when they came back, so that one bad message hides no good ones.
    requeued: BTreeMap<RequeuePosition, Position>,
    /// The turn of each message in `returned`.
    requeue_positions: BTreeMap<Position, RequeuePosition>,
    /// How many messages were taken so far.
    taken_count: u64,
    /// How many messages have come back so far.
    requeue_count: u64,
}

/// After how many taken messages a returned one is next, and the number of its return.
type RequeuePosition = (u64, u64);

impl Window {
    /// The places that wait in memory.
    pub(super) fn positions(&self) -> impl Iterator<Item = Position> + '_ {
        self.ready.keys().chain(self.requeue_positions.keys()).copied()
    }

    /// The earliest place of those that wait in memory.
    pub(super) fn oldest(&self) -> Option<Position> {
        let heads =
            self.ready.keys().next().into_iter().chain(self.requeue_positions.keys().next());
        heads.min().copied()
    }

    fn last(&self) -> Option<Position> {
        self.ready.last_key_value().map(|(position, _)| *position)
    }

    /// Whether no message can be taken without reading the disk.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ready.is_empty() && !self.is_requeued_next()
    }

    /// Whether the next message is one that came back: its turn has come, or no other message is left.
    fn is_requeued_next(&self) -> bool {
        let is_last = self.ready.is_empty() && self.scanned.is_none();
        self.requeued
            .first_key_value()
            .is_some_and(|((due_after, _), _)| *due_after <= self.taken_count || is_last)
    }

    /// Puts a message that was leased before behind so many others. One that waits already keeps its turn.
    pub(super) fn requeue(&mut self, position: Position, ahead: u64) {
        if !self.requeue_positions.contains_key(&position) {
            self.remove(position);
            self.requeue_count += 1;
            let key = (self.taken_count + ahead, self.requeue_count);
            self.requeue_positions.insert(position, key);
            self.requeued.insert(key, position);
        }
    }

    /// Lets a returned message be next: it had its turn, and was not handed out.
    pub(super) fn move_to_front(&mut self, position: Position) {
        if self.requeue_positions.contains_key(&position) {
            self.remove(position);
            self.requeue(position, 0);
        }
    }

    /// The place after which messages are still to be read from the disk; `None`: all were read.
    #[must_use]
    pub fn unread_after(&self) -> Option<Position> {
        self.scanned
    }

    /// Bytes of sealed payloads held.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a new message.
    pub(super) fn push(&mut self, position: Position, payload: Option<StoredMessage>) {
        let is_full = self.ready.len() >= limits::WINDOW_MESSAGES_MAX;
        let last = self.last();
        if is_full && self.scanned.is_none() && last.is_some_and(|last| position > last) {
            self.scanned = last;
            return self.insert(position, payload);
        }
        self.insert(position, payload);
    }

    /// Puts a message in its place in the order: one that was not handed out, or that repair brought late [F34].
    pub(super) fn insert(&mut self, position: Position, payload: Option<StoredMessage>) {
        if self.requeue_positions.contains_key(&position) {
            return;
        }
        if self.scanned.is_some_and(|scanned| position > scanned) {
            if let Some(missed) = &mut self.missed {
                missed.insert(position);
            }
            return;
        }
        self.remove(position);
        self.bytes += payload_bytes(payload.as_ref());
        self.ready.insert(position, payload);
        if self.ready.len() > limits::WINDOW_MESSAGES_MAX
            && let Some((position, payload)) = self.ready.pop_last()
        {
            // This message is read from the disk again later; a read that is under way may already have
            // passed it.
            self.bytes -= payload_bytes(payload.as_ref());
            self.scanned = self.last();
            if let Some(missed) = &mut self.missed {
                missed.insert(position);
            }
        }
    }

    /// Keeps the messages that `keep` accepts.
    pub(super) fn retain(&mut self, keep: impl Fn(Position) -> bool) {
        self.ready.retain(|position, _| keep(*position));
        self.requeue_positions.retain(|position, _| keep(*position));
        self.requeued.retain(|_, position| keep(*position));
        self.bytes = self.ready.values().map(|payload| payload_bytes(payload.as_ref())).sum();
    }

    pub(super) fn remove(&mut self, position: Position) -> Option<Option<StoredMessage>> {
        if let Some(key) = self.requeue_positions.remove(&position) {
            return self.requeued.remove(&key).map(|_| None);
        }
        let payload = self.ready.remove(&position)?;
        self.bytes -= payload_bytes(payload.as_ref());
        Some(payload)
    }

    /// Takes the message at the head.
    pub(super) fn take(&mut self) -> Option<(Position, Option<StoredMessage>)> {
        let (position, payload) = match self.is_requeued_next() {
            true => (self.requeued.pop_first()?.1, None),
            false => self.ready.pop_first()?,
        };
        self.requeue_positions.remove(&position);
        self.taken_count += 1;
        self.bytes -= payload_bytes(payload.as_ref());
        Some((position, payload))
    }

    /// Notes that a read of the disk after `unread_after` begins, or that it was given up.
    pub(super) fn set_reading(&mut self, is_reading: bool) {
        self.missed = is_reading.then(BTreeSet::new);
    }

    /// Notes that the disk was read up to a place (`None`: to its end). Returns what came in before
    /// that place since the reading began.
    pub(super) fn finish_scan(&mut self, position: Option<Position>) -> Vec<Position> {
        self.scanned = position;
        let missed = self.missed.take().unwrap_or_default();
        missed
            .into_iter()
            .filter(|missed_at| position.is_none_or(|position| *missed_at <= position))
            .collect()
    }
}

fn payload_bytes(payload: Option<&StoredMessage>) -> usize {
    payload.map_or(0, |message| message.envelope.ciphertext.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::dot::Dot;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Incarnation, NodeId};

    fn position(seq: u64) -> Position {
        let node = NodeId(1);
        (
            Hlc { wall_ms: seq, logical: 0, node },
            Dot::Sequenced { node, incarnation: Incarnation(1), seq },
        )
    }

    fn drain(window: &mut Window) -> Vec<u64> {
        std::iter::from_fn(|| window.take()).map(|((hlc, _), _)| hlc.wall_ms).collect()
    }

    #[test]
    fn requeued_message_waits_only_for_already_ready_messages() {
        let mut window = Window::default();
        (2..4).for_each(|seq| window.push(position(seq), None));
        window.requeue(position(1), 2);
        window.push(position(4), None);
        assert_eq!(drain(&mut window), [2, 3, 1, 4]);
        window.requeue(position(1), 9);
        assert_eq!(drain(&mut window), [1], "a requeued message is next if no other is ready");
    }

    #[test]
    fn requeued_message_waits_for_disk_and_is_not_duplicated() {
        let mut window = Window::default();
        window.finish_scan(Some(position(0)));
        window.requeue(position(1), 1);
        assert!(window.is_empty() && window.take().is_none());
        window.finish_scan(None);
        (1..3).for_each(|seq| window.insert(position(seq), None));
        assert_eq!(drain(&mut window), [2, 1]);
    }

    /// A lost message would be counted as ready, and not handed out until a restart.
    #[test]
    fn message_evicted_during_scan_is_not_lost() {
        let position = |seq: usize| position(seq as u64);
        let mut window = Window { scanned: Some(position(1_000_000)), ..Window::default() };
        window.set_reading(true);
        (0..=limits::WINDOW_MESSAGES_MAX).for_each(|seq| window.insert(position(seq), None));
        window.take();
        assert_eq!(window.finish_scan(None), [position(limits::WINDOW_MESSAGES_MAX)]);
    }
}
