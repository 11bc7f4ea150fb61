//! The keyed messages that a stream remembers, indexed by id, by key and by window expiry
//! (KeyGcRequiresAllReplicas).

mod conflicts;
mod deny_list;
#[cfg(test)]
mod tests;

pub(super) use conflicts::Admission;
pub use conflicts::{Conflict, KeyOccupant, KeyOccupants, Resolution};

use super::hashes::{Chunk, ChunkHashes, Report};
use crate::crdt::dot::{DedupKey, DedupWindow, Dot, KeyedId, Position};
use crate::message::dedup_entry::DedupEntry;
use crate::op::Change;
use crate::paging::{Paged, PagedMap, PagedSet, Pager, tree_bytes};
use deny_list::DenyList;
use std::collections::BTreeMap;
use std::ops::Bound;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::SubscriptionId;

/// The deduplication entries of a stream. An entry is dropped only when its window has expired *and*
/// its message is settled. A full stream rejects new keys and never evicts old ones
/// (KeyGcRequiresAllReplicas).
#[derive(Debug)]
pub struct Keys {
    by_id: PagedMap<KeyedId, DedupEntry>,
    /// The [released](Self::release) entries of sent messages, ordered by window expiry.
    by_expiry: PagedSet<(u64, KeyedId)>,
    /// The entries of sent messages, ordered by key and window expiry.
    by_key: PagedSet<(DedupKey, u64, KeyedId)>,
    /// The released entries of forwarded and moved messages. Each maps to the time in ms at which
    /// its original was found to be settled, or to 0 if that has not happened yet.
    copies: PagedMap<KeyedId, u64>,
    /// How often the entry of a moved or dead-lettered message has been inserted.
    move_count: u64,
    /// The messages that repair and lease requests are temporarily not allowed to store.
    deny_list: DenyList,
    /// The messages that repair may store despite a key conflict.
    admitted: BTreeMap<KeyedId, Admission>,
}

impl Keys {
    pub(super) fn new(pager: &Pager) -> Self {
        Self {
            by_id: PagedMap::new(pager),
            by_expiry: PagedSet::new(pager),
            by_key: PagedSet::new(pager),
            copies: PagedMap::new(pager),
            move_count: 0,
            deny_list: DenyList::default(),
            admitted: BTreeMap::new(),
        }
    }

    pub(super) fn maps(&mut self) -> [&mut dyn Paged; 4] {
        let Self { by_id, by_expiry, by_key, copies, move_count: _, deny_list: _, admitted: _ } =
            self;
        [by_id, by_expiry, by_key, copies]
    }

    /// Returns the size of the collections that are not paged.
    pub(super) fn resident_bytes(&self) -> usize {
        self.deny_list.memory_bytes() + tree_bytes::<(KeyedId, Admission)>(self.admitted.len())
    }

    pub(super) fn deny_list(&self) -> &DenyList {
        &self.deny_list
    }

    pub(super) fn deny_list_mut(&mut self) -> &mut DenyList {
        &mut self.deny_list
    }

    /// Returns the indexes that are not in the order of ids.
    pub(super) fn unordered_indexes(&mut self) -> [&mut dyn Paged; 2] {
        [&mut self.by_expiry, &mut self.by_key]
    }

    /// Stores a message's entry, or replaces it. `is_stored` says whether the message itself is.
    pub(super) fn put(
        &mut self,
        id: KeyedId,
        entry: DedupEntry,
        is_stored: bool,
        hashes: &mut ChunkHashes,
        changes: &mut Vec<Change>,
    ) {
        self.load(id, entry.clone(), is_stored);
        hashes.mark_key(Dot::Keyed(id));
        changes.push(Change::PutDedupEntry(id, entry));
    }

    /// Forgets a message.
    pub(super) fn remove(
        &mut self,
        id: KeyedId,
        report: Report,
        hashes: &mut ChunkHashes,
        changes: &mut Vec<Change>,
    ) {
        self.unindex(id);
        changes.push(Change::DeleteDedupEntry(id));

        // An expired key usually has no hash any more. Marking it would make the next comparison,
        // for which a receive may be waiting, read its pages again.
        let chunk = Chunk::Key(id);
        if report == Report::Yes || hashes.by_chunk().contains_key(&chunk) {
            hashes.mark(chunk, report);
        }
    }

    /// Adds an entry that has been read from disk.
    pub(super) fn load(&mut self, id: KeyedId, entry: DedupEntry, is_stored: bool) {
        self.unindex(id);
        if let Some(original) = &entry.original {
            let is_from_queue = original.reader == SubscriptionId::QUEUE;
            self.move_count += u64::from(is_from_queue || original.dead_letter_link.is_some());
        } else {
            self.by_key.insert((entry.window.key, entry.window.until_ms, id));
        }

        self.by_id.insert(id, entry);
        if !is_stored {
            self.release(id);
        }
    }

    fn unindex(&mut self, id: KeyedId) {
        let Some(DedupEntry { window, .. }) = self.by_id.remove(&id) else { return };
        self.by_expiry.remove(&(window.until_ms, id));
        self.by_key.remove(&(window.key, window.until_ms, id));
        self.copies.remove(&id);
    }

    /// Makes an entry a candidate for garbage collection, because its message is not stored.
    pub(super) fn release(&mut self, id: KeyedId) {
        match self.by_id.get(&id) {
            Some(DedupEntry { original: Some(_), .. }) => _ = self.copies.insert(id, 0),
            Some(entry) => _ = self.by_expiry.insert((entry.window.until_ms, id)),
            None => {}
        }
        self.by_id.trim();
    }

    /// Returns whether any entry belongs to a forwarded or moved message.
    pub(super) fn has_copies(&self) -> bool {
        self.by_id.len() > self.by_key.len()
    }

    pub(super) fn get(&self, id: KeyedId) -> Option<&DedupEntry> {
        self.by_id.get(&id)
    }

    pub(super) fn contains(&self, id: KeyedId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns the messages with the same key whose windows overlap `window`.
    pub(super) fn overlapping(
        &self,
        window: DedupWindow,
    ) -> impl Iterator<Item = (KeyedId, &DedupEntry)> + '_ {
        let first = (window.key, window.from_ms, KeyedId([0; 16]));
        let same_key = self.by_key.range(first..).take_while(move |(key, ..)| *key == window.key);
        let entries = same_key.filter_map(|(.., id)| Some((id, self.get(id)?)));
        entries.filter(move |(_, entry)| entry.window.overlaps(&window))
    }

    pub(super) fn ids_from(&self, from: Bound<KeyedId>) -> impl Iterator<Item = KeyedId> + '_ {
        self.by_id.range((from, Bound::Unbounded)).map(|(id, _)| id)
    }

    /// Returns the ends of the windows after a cursor, for the released entries of sent messages.
    pub(super) fn expiries_after(
        &self,
        cursor: Option<(u64, KeyedId)>,
    ) -> impl Iterator<Item = (u64, KeyedId)> + '_ {
        self.by_expiry.after(cursor)
    }

    /// Returns the messages whose windows expired at least `grace_ms` before the cluster time
    /// `wall_ms`. Forwarded and moved messages are not included, nor are stored ones.
    pub(super) fn expired_at(
        &self,
        wall_ms: u64,
        grace_ms: u64,
        after: Option<(u64, KeyedId)>,
    ) -> impl Iterator<Item = (u64, KeyedId)> + '_ {
        let has_expired = move |until_ms: u64| until_ms.saturating_add(grace_ms) <= wall_ms;
        let expired =
            self.by_expiry.after(after).take_while(move |(until_ms, _)| has_expired(*until_ms));

        // Windows this far in the future exist only after the clock was set back.
        let descending =
            std::iter::successors(self.by_expiry.last(), |it| self.by_expiry.last_before(it));
        let far_ahead = descending.take_while(move |(until_ms, id)| {
            *until_ms > wall_ms && self.get(*id).is_some_and(|it| it.window.is_expired(wall_ms))
        });
        expired.chain(far_ahead)
    }

    /// Returns the released copies after a cursor. Each comes with the time in ms at which its
    /// original was found to be settled, or with 0.
    pub(super) fn copies_after(
        &self,
        cursor: Option<KeyedId>,
    ) -> impl Iterator<Item = (KeyedId, u64)> + '_ {
        self.copies.after(cursor)
    }

    /// Returns the time at which the original of a released copy was found to be settled.
    pub(super) fn original_settled_ms(&mut self, id: KeyedId) -> Option<&mut u64> {
        self.copies.get_mut(&id)
    }

    /// Returns the number of keyed messages that this replica remembers.
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns a number that increases whenever a message is moved or redriven here, or is
    /// dead-lettered here after such a move. It starts over when the stream is loaded.
    pub fn move_count(&self) -> u64 {
        self.move_count
    }

    /// Returns a message's [pin](DedupEntry::pin), if a link may have copied it.
    pub fn pin_of(&self, dot: Dot) -> Option<Hlc> {
        self.get(dot.key()?)?.pin
    }

    /// Returns the known message that a send with this window and content duplicates, if any.
    pub fn find_original(
        &self,
        window: DedupWindow,
        content_mac: &[u8; 32],
    ) -> Option<(KeyedId, &DedupEntry)> {
        self.overlapping(window).find(|(_, it)| it.content_mac == *content_mac)
    }

    /// Returns whether a deduplication key is in use during a window.
    pub fn is_taken(&self, window: DedupWindow) -> bool {
        self.overlapping(window).next().is_some()
    }

    /// Returns the number of subscriptions that a keyed message matched, or `None` if it is
    /// unknown.
    pub fn matched_count(&self, dot: Dot) -> Option<usize> {
        self.get(dot.key()?).map(|entry| entry.matched_count)
    }

    /// Translates a position to the one used on this replica. Two coordinators may have timestamped
    /// the same keyed message, and each replica stores it under the timestamp that it saw first.
    pub fn local_position(&self, position: Position) -> Position {
        let entry = position.1.key().and_then(|id| self.get(id));
        entry.map_or(position, |entry| (entry.hlc, position.1))
    }

    /// Returns the positions of the known messages among `ids`, in the given order.
    pub fn positions(&self, ids: &[KeyedId]) -> Vec<Position> {
        let position = |id: &KeyedId| Some((self.get(*id)?.hlc, Dot::Keyed(*id)));
        ids.iter().filter_map(position).collect()
    }

    /// Returns the deduplication windows of the known messages among `ids`, in the given order.
    pub fn windows(&self, ids: &[KeyedId]) -> Vec<(KeyedId, DedupWindow)> {
        ids.iter().filter_map(|id| Some((*id, self.get(*id)?.window))).collect()
    }
}
