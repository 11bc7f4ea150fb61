//! The in-memory window of messages that are waiting for dispatch. It holds the head of the queue,
//! and the rest is on disk.

use super::redelivery::Requeue;
use crate::crdt::dot::Position;
use crate::message::envelope::{Envelope, StoredMessage};
use crate::paging::{Paged, PagedMap, PagedSet, Pager, tree_bytes};
use std::collections::{BTreeMap, BTreeSet};

/// The number of positions that a window keeps when it shrinks. They fit in one node of its tree.
const POSITIONS_MIN: usize = 4;

/// The ready messages at the head of a stream.
///
/// Invariant: every stored, unleased message at or before `scanned` is in `ready` or `requeued`, or
/// has just been taken from there. If `scanned` is `None`, this applies to the whole stream. The
/// exceptions are the messages in `indexed` and those that the reader's scheduler holds.
#[derive(Debug)]
pub struct Window {
    /// All ready messages that have delivery metadata or a lease state and keep their position. They
    /// may be scattered among millions that are not ready, so a disk scan would be slow to find them.
    indexed: PagedSet<Position>,
    pub(crate) indexed_payloads: Payloads,
    /// The maximum size of `ready`.
    capacity: usize,
    /// The other ready messages, with their payloads if these are cached.
    ready: BTreeMap<Position, Option<StoredMessage>>,
    /// The position up to which the disk has been read. `None` means to the end.
    scanned: Option<Position>,
    /// Positions after `scanned` that arrived during the current disk scan. The scan may already
    /// have passed the position of a message that repair added.
    missed: Option<BTreeSet<Position>>,
    /// The total size of the cached payloads.
    bytes: usize,
    /// Ready messages that went to the back of the queue, in redelivery order. Each waits for the
    /// messages with a timestamp up to the given one, in ms.
    requeued: PagedMap<(Requeue, Position), u64>,
    /// The key of each message in `requeued`.
    requeue_positions: PagedMap<Position, Requeue>,
}

impl Window {
    /// Creates an empty window.
    pub(crate) fn new(pager: &Pager) -> Self {
        Self {
            indexed: PagedSet::new(pager),
            indexed_payloads: Payloads::new(pager),
            capacity: pager.window_len(),
            ready: BTreeMap::new(),
            scanned: None,
            missed: None,
            bytes: 0,
            requeued: PagedMap::new(pager),
            requeue_positions: PagedMap::new(pager),
        }
    }

    pub(crate) fn maps(&mut self) -> [&mut dyn Paged; 3] {
        [&mut self.indexed, &mut self.requeued, &mut self.requeue_positions]
    }

    /// Returns the positions of the plain messages in the window.
    pub(crate) fn positions(&self) -> impl Iterator<Item = Position> + '_ {
        self.ready.keys().copied()
    }

    /// Returns the first message that is not requeued, unless one on disk may precede it.
    fn first(&self) -> Option<Position> {
        let indexed = self.indexed.first().filter(|it| self.scanned.is_none_or(|end| *it <= end));
        self.positions().next().into_iter().chain(indexed).min()
    }

    /// Returns the positions of the plain messages from `from` onward, in ascending order.
    pub(crate) fn ready_from(&self, from: Position) -> impl Iterator<Item = Position> + '_ {
        self.ready.range(from..).map(|(position, _)| *position)
    }

    fn last(&self) -> Option<Position> {
        self.ready.last_key_value().map(|(position, _)| *position)
    }

    /// Returns the number of messages in the window, including indexed and requeued ones.
    pub(crate) fn len(&self) -> usize {
        self.ready.len() + self.indexed.len() + self.requeued.len()
    }

    /// Returns `true` if no message can be taken without reading the disk.
    pub fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.first().is_none() && !self.is_next_message_requeued()
    }

    /// Returns whether a requeued message is next, because it has waited long enough or no other
    /// message is left.
    fn is_next_message_requeued(&self) -> bool {
        let Some((_, after_ms)) = self.requeued.first() else { return false };
        let next = self.first().or(self.scanned);
        next.is_none_or(|(hlc, _)| hlc.wall_ms > *after_ms)
    }

    /// Requeues a previously leased message. Does nothing if it is already requeued.
    pub(crate) fn requeue(&mut self, position: Position, requeue: Requeue) {
        if self.requeue_positions.contains_key(&position) {
            return;
        }
        self.remove_unless_requeued(position);
        let after_ms = match self.scanned {
            _ if !requeue.is_now => requeue.wall_ms,
            // The last ready message is on disk.
            Some((scanned, _)) => requeue.wall_ms.max(scanned.wall_ms),
            None => self.last().max(self.indexed.last()).map_or(0, |(hlc, _)| hlc.wall_ms),
        };
        self.requeue_positions.insert(position, requeue);
        self.requeued.insert((requeue, position), after_ms);
    }

    /// Returns the position after which messages have yet to be read from disk, or `None` if all
    /// have been read.
    pub fn unread_after(&self) -> Option<Position> {
        self.scanned
    }

    /// Returns the total size of the cached payloads.
    pub fn bytes(&self) -> usize {
        self.bytes + self.indexed_payloads.bytes()
    }

    /// Returns the memory that [`Self::shrink`] would free, apart from payloads.
    pub(crate) fn shrinkable_bytes(&self) -> usize {
        tree_bytes::<(Position, Option<StoredMessage>)>(
            self.ready.len().saturating_sub(POSITIONS_MIN),
        )
    }

    /// Leaves all but the first few plain messages to the next disk scan. Does nothing during a
    /// scan, because that started behind them.
    pub(crate) fn shrink(&mut self) {
        let first_dropped = self.positions().nth(POSITIONS_MIN);
        if let Some(position) = first_dropped.filter(|_| self.missed.is_none()) {
            let dropped = self.ready.split_off(&position);
            self.bytes -= dropped.values().map(|it| payload_bytes(it.as_ref())).sum::<usize>();
            self.scanned = self.last();
        }
    }

    /// Adds a new message.
    pub(crate) fn push(&mut self, position: Position, payload: Option<StoredMessage>) {
        let is_full = self.ready.len() >= self.capacity;
        let last = self.last();
        if is_full && self.scanned.is_none() && last.is_some_and(|last| position > last) {
            self.scanned = last;
        }
        self.insert(position, payload);
    }

    /// Inserts a message at its position in the order, for example one that was not delivered or
    /// that repair added late (RepairedMessagesKeepTheirPosition).
    pub(crate) fn insert(&mut self, position: Position, payload: Option<StoredMessage>) {
        if self.requeue_positions.contains_key(&position) {
            return;
        }
        if self.scanned.is_some_and(|scanned| position > scanned) {
            if let Some(missed) = &mut self.missed {
                missed.insert(position);
            }
            return;
        }

        if self.indexed.contains(&position) {
            self.remove(position);
        }
        self.bytes += payload_bytes(payload.as_ref());
        self.bytes -= payload_bytes(self.ready.insert(position, payload).flatten().as_ref());

        if self.ready.len() > self.capacity
            && let Some((position, payload)) = self.ready.pop_last()
        {
            // The evicted message is read from disk again later, but a scan in progress may already
            // have passed it.
            self.bytes -= payload_bytes(payload.as_ref());
            self.scanned = self.last();
            if let Some(missed) = &mut self.missed {
                missed.insert(position);
            }
        }
    }

    /// Inserts a message that has delivery metadata or a lease state.
    pub(crate) fn insert_indexed(&mut self, position: Position, payload: Option<StoredMessage>) {
        if !self.requeue_positions.contains_key(&position) {
            let cached = self.remove_plain(position).flatten();
            self.indexed.insert(position);
            self.indexed_payloads.insert(position, payload.or(cached));
        }
    }

    /// Retains only those plain messages for which `keep` returns `true`.
    pub(crate) fn retain_plain(&mut self, keep: impl Fn(Position) -> bool) {
        self.ready.retain(|position, _| keep(*position));
        self.bytes = self.ready.values().map(|payload| payload_bytes(payload.as_ref())).sum();
    }

    pub(crate) fn remove(&mut self, position: Position) -> Option<Option<StoredMessage>> {
        if let Some(requeue) = self.requeue_positions.remove(&position) {
            return self.requeued.remove(&(requeue, position)).map(|_| None);
        }
        self.remove_unless_requeued(position)
    }

    fn remove_unless_requeued(&mut self, position: Position) -> Option<Option<StoredMessage>> {
        // A load gets here during its bulk insert, but never with a message that it has inserted.
        if self.indexed.contains(&position) {
            self.indexed.remove(&position);
            return Some(self.indexed_payloads.remove(position));
        }
        self.remove_plain(position)
    }

    fn remove_plain(&mut self, position: Position) -> Option<Option<StoredMessage>> {
        let payload = self.ready.remove(&position)?;
        self.bytes -= payload_bytes(payload.as_ref());
        Some(payload)
    }

    /// Takes the message at the head.
    pub(crate) fn take(&mut self) -> Option<(Position, Option<StoredMessage>)> {
        let position = match self.is_next_message_requeued() {
            true => self.requeued.first().map(|((_, position), _)| *position)?,
            false => self.first()?,
        };
        Some((position, self.remove(position)?))
    }

    /// Records that a disk scan after `unread_after` has started or was aborted.
    pub(crate) fn set_reading(&mut self, is_reading: bool) {
        self.missed = is_reading.then(BTreeSet::new);
    }

    /// Records that the disk was scanned up to `position`, or to the end if it is `None`. Returns
    /// the messages up to that position that arrived during the scan.
    pub(crate) fn finish_scan(&mut self, position: Option<Position>) -> Vec<Position> {
        self.scanned = position;
        let missed = self.missed.take().unwrap_or_default();
        missed
            .into_iter()
            .filter(|missed_at| position.is_none_or(|position| *missed_at <= position))
            .collect()
    }
}

/// The cached payloads of some of the messages in a paged index.
#[derive(Debug)]
pub(crate) struct Payloads {
    messages: BTreeMap<Position, StoredMessage>,
    capacity: usize,
    bytes: usize,
}

impl Payloads {
    pub(crate) fn new(pager: &Pager) -> Self {
        Self { messages: BTreeMap::new(), capacity: pager.window_len(), bytes: 0 }
    }

    /// Returns their total size.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Caches a payload if there is room.
    pub(crate) fn insert(&mut self, position: Position, payload: Option<StoredMessage>) {
        if let Some(payload) = payload.filter(|_| self.messages.len() < self.capacity) {
            self.bytes += payload_bytes(Some(&payload));
            self.bytes -= payload_bytes(self.messages.insert(position, payload).as_ref());
        }
    }

    pub(crate) fn remove(&mut self, position: Position) -> Option<StoredMessage> {
        let payload = self.messages.remove(&position);
        self.bytes -= payload_bytes(payload.as_ref());
        payload
    }
}

fn payload_bytes(payload: Option<&StoredMessage>) -> usize {
    payload.map_or(0, |message| {
        let envelope = &message.envelope;
        size_of::<Envelope>() + size_of_val(&envelope.header.matched[..]) + envelope.encoded().len()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::dot::Dot;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Incarnation, NodeId};
    use tertulia_base::limits;

    fn position(seq: u64) -> Position {
        let node = NodeId(1);
        (
            Hlc { wall_ms: seq, logical: 0, node },
            Dot::Sequenced { node, incarnation: Incarnation(1), seq },
        )
    }

    fn requeued_at(ms: u64) -> Requeue {
        Requeue { due_ms: ms, counter: 1, wall_ms: ms, is_now: false }
    }

    fn drain(window: &mut Window) -> Vec<u64> {
        std::iter::from_fn(|| window.take()).map(|((hlc, _), _)| hlc.wall_ms).collect()
    }

    #[test]
    fn requeued_message_waits_only_for_already_ready_messages() {
        let mut window = Window::new(&Pager::default());
        (2..4).for_each(|seq| window.push(position(seq), None));
        window.requeue(position(1), requeued_at(3));
        window.push(position(4), None);
        assert_eq!(drain(&mut window), [2, 3, 1, 4]);
        window.requeue(position(1), requeued_at(9));
        assert_eq!(drain(&mut window), [1], "a requeued message is next if no other is ready");
    }

    #[test]
    fn requeued_message_follows_messages_on_disk_and_is_not_duplicated() {
        let mut window = Window::new(&Pager::default());
        window.finish_scan(Some(position(0)));
        window.requeue(position(1), requeued_at(2));
        assert!(window.is_empty() && window.take().is_none());
        window.finish_scan(None);
        (1..3).for_each(|seq| window.insert(position(seq), None));
        assert_eq!(drain(&mut window), [2, 1]);
    }

    #[test]
    fn window_shrinks_only_between_scans() {
        let mut window = Window::new(&Pager::default());
        (1..=9).for_each(|seq| window.push(position(seq), None));
        window.set_reading(true);
        window.shrink();
        assert_eq!(window.positions().count(), 9);
        window.set_reading(false);
        window.shrink();
        assert_eq!(window.shrinkable_bytes(), 0);
        assert_eq!(window.unread_after(), Some(position(4)));
        assert_eq!(drain(&mut window), [1, 2, 3, 4]);
    }

    /// If the message were dropped, it would count as ready but not be delivered until a restart.
    #[test]
    fn message_evicted_during_scan_is_not_lost() {
        let position = |seq: usize| position(seq as u64);
        let mut window =
            Window { scanned: Some(position(1_000_000)), ..Window::new(&Pager::default()) };
        window.set_reading(true);
        (0..=limits::WINDOW_MESSAGES_MAX).for_each(|seq| window.insert(position(seq), None));
        window.take();
        assert_eq!(window.finish_scan(None), [position(limits::WINDOW_MESSAGES_MAX)]);
    }
}
