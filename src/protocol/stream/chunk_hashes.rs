//! Keeps a hash of every chunk, so that a stream's digest costs only as much as what has changed.
//!
//! A decision only marks the chunks that it touches, and the next comparison hashes them. Nothing is
//! tracked before the first comparison, so a stream with one replica never pays for it.

use super::change_log::{ChangeLog, LogEntry};
use super::chunks::{CHUNK_LEN, Chunk, summable_hash};
use super::{MIN_DOT, Stream};
use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId, Origin};
use crate::paging::{Paged, PagedMap, PagedSet, Pager};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use tertulia_base::ids::SubscriptionId;

/// The number of chunks that one decision hashes.
const STEP_CHUNKS: usize = 2_048;
/// The capacity of the log of an empty stream.
const LOG_ENTRIES_MIN: usize = 256;
/// If the cluster clock goes back by up to this many ms, expired keys stay expired. Beyond that, all
/// keys are hashed again.
const CLOCK_TOLERANCE_MS: u64 = 5_000;
/// The number of recently changed chunks that are remembered for measuring lag.
const RECENT_MAX: usize = 64;

/// Whether peers must learn of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// They learn of it through another chunk, or have nothing to learn.
    No,
    Yes,
}

/// The hashes of a stream's chunks, and the work that is left to bring them up to date.
#[derive(Debug)]
pub(super) struct ChunkHashes {
    /// Set by the first comparison.
    is_started: bool,
    is_topic: bool,
    /// An empty chunk has the hash 0 and no entry.
    pub(super) by_chunk: PagedMap<Chunk, u64>,
    /// The sum of all hashes.
    sum: u64,
    /// The chunks to hash again, and whether to log them.
    dirty: PagedMap<Chunk, bool>,
    /// The latest addition to `dirty`, which the messages of a batch tend to repeat.
    last_marked: Option<(Chunk, Report)>,
    /// Additions to the context whose chunks are not marked yet.
    seen: DotSet,
    /// Those of them that came without a message.
    skipped: DotSet,
    /// Where a pass over all keys continues.
    scan_from: Option<Bound<KeyedId>>,
    /// The readers whose keyed messages have yet to be hashed for the first time, each with the last
    /// one that is done.
    unscanned_readers: BTreeMap<SubscriptionId, Option<KeyedId>>,
    /// The latest time on the service clock, in ms.
    now_ms: u64,
    /// The cluster time for which keys are hashed, in ms.
    wall_ms: u64,
    /// The last entry of the deduplication table's expiry index that was hashed as expired.
    expired_to: Option<(u64, KeyedId)>,
    /// When the hashes of keys change, where that index does not tell.
    timers: PagedSet<(u64, KeyedId)>,
    pub(super) recent: VecDeque<Chunk>,
    pub(super) log: ChangeLog,
    log_entries_max: usize,
}

impl ChunkHashes {
    pub(super) fn new(pager: &Pager) -> Self {
        Self {
            is_started: false,
            is_topic: false,
            by_chunk: PagedMap::new(pager),
            sum: 0,
            dirty: PagedMap::new(pager),
            last_marked: None,
            seen: DotSet::new(),
            skipped: DotSet::new(),
            scan_from: None,
            unscanned_readers: BTreeMap::new(),
            now_ms: 0,
            wall_ms: 0,
            expired_to: None,
            timers: PagedSet::new(pager),
            recent: VecDeque::new(),
            log: ChangeLog::new(0, pager),
            log_entries_max: 0,
        }
    }

    pub(super) fn maps(&mut self) -> [&mut dyn Paged; 4] {
        [&mut self.by_chunk, &mut self.dirty, &mut self.timers, &mut self.log.entries]
    }

    pub(super) fn mark(&mut self, chunk: Chunk, report: Report) {
        if !self.is_started || self.last_marked == Some((chunk, report)) {
            return;
        }
        self.last_marked = Some((chunk, report));
        if report == Report::Yes || !self.dirty.contains_key(&chunk) {
            self.dirty.insert(chunk, report == Report::Yes);
        }
    }

    /// Records a change to a message's deduplication entry or order, if it is keyed.
    pub(super) fn mark_key(&mut self, dot: Dot) {
        if let Dot::Keyed(id) = dot {
            self.mark(Chunk::Key(id), Report::Yes);
        }
    }

    /// Records that a message has become pending for a reader, or that the reader has settled it.
    pub(super) fn mark_pending(&mut self, id: SubscriptionId, dot: Dot, report: Report) {
        match dot {
            // In a queue, the reader's chunk holds only the dead-letter state.
            Dot::Keyed(key) if !self.is_topic => {
                self.mark(Chunk::Key(key), report);
                self.mark_state(id, dot, true);
            }
            Dot::Keyed(key) => {
                self.mark(Chunk::Key(key), Report::No);
                self.mark(Chunk::Reader(id, dot), report);
            }
            _ => self.mark(Chunk::of_reader(id, dot), report),
        }
    }

    /// Records a new lease state, which `is_default` unless it is dead, redriven or rescheduled.
    pub(super) fn mark_state(&mut self, id: SubscriptionId, dot: Dot, is_default: bool) {
        let chunk = Chunk::of_reader(id, dot);
        if !is_default {
            self.mark(chunk, Report::Yes);
        } else if dot.key().is_none() || self.by_chunk.contains_key(&chunk) {
            self.mark(chunk, Report::No);
        }
    }

    /// Records that a reader has settled these messages.
    pub(super) fn mark_settled(&mut self, id: SubscriptionId, dots: &DotSet) {
        dots.ranges().for_each(|range| self.mark_range(id, range, Report::Yes));
        dots.keyed().for_each(|key| self.mark_pending(id, Dot::Keyed(key), Report::Yes));
    }

    fn mark_range(&mut self, id: SubscriptionId, range: (Origin, u64, u64), report: Report) {
        let (origin, first, last) = range;
        for block in first / CHUNK_LEN..=last / CHUNK_LEN {
            self.mark(Chunk::Reader(id, origin.dot(block * CHUNK_LEN)), report);
        }
    }

    /// Records an addition to the context.
    pub(super) fn mark_seen(&mut self, add: impl Fn(&mut DotSet)) {
        if self.is_started {
            add(&mut self.seen);
        }
    }

    /// Records that dots have entered the context without their messages.
    pub(super) fn mark_skipped(&mut self, dots: &DotSet) {
        if self.is_started {
            self.skipped.merge(dots);
        }
    }

    /// Records a change to the context that the log cannot express.
    pub(super) fn reset_context(&mut self, context: &DotSet) {
        self.mark_existing(Chunk::FIRST, Chunk::Key(KeyedId([0; 16])));
        self.seen = DotSet::new();
        for (origin, first, _) in context.ranges() {
            self.mark(Chunk::of_context(origin, first), Report::No);
        }
        self.log.restart();
    }

    fn mark_existing(&mut self, first: Chunk, last: Chunk) {
        let chunks: Vec<Chunk> = self.by_chunk.range(first..=last).map(|it| it.0).collect();
        chunks.into_iter().for_each(|chunk| self.mark(chunk, Report::No));
    }

    fn set(&mut self, chunk: Chunk, hash: u64) {
        let old = match hash {
            0 => self.by_chunk.remove(&chunk),
            _ => self.by_chunk.insert(chunk, hash),
        };
        self.sum = self.sum.wrapping_add(hash).wrapping_sub(old.unwrap_or(0));
    }
}

impl Stream {
    /// Returns whether [`Self::start_hashing`] was called since the stream was loaded.
    pub fn is_hashing(&self) -> bool {
        self.hashes.is_started
    }

    /// Starts keeping hashes. `log_id` must differ from that of every earlier log of this replica.
    pub fn start_hashing(&mut self, log_id: u64, log_entries_max: usize) {
        *self.hashes = ChunkHashes {
            is_started: true,
            is_topic: self.is_topic(),
            log: ChangeLog::new(log_id, self.pager()),
            log_entries_max,
            ..ChunkHashes::new(self.pager())
        };
        self.hashes.reset_context(&self.context);
        for (id, reader) in self.readers.iter() {
            self.hashes.unscanned_readers.insert(*id, None);
            reader
                .pending
                .intervals_from(MIN_DOT)
                .for_each(|range| self.hashes.mark_range(*id, range, Report::No));
        }
    }

    /// Hashes some of the marked chunks if many have accumulated since the last comparison.
    pub fn limit_unhashed_changes(&mut self, now_ms: u64) {
        if self.hashes.dirty.len() > 4 * STEP_CHUNKS {
            self.update_hashes(now_ms);
        }
    }

    /// Does a bounded amount of hashing, and returns whether the hashes and the log are up to date.
    /// Methods that require this must be called before the stream changes again.
    pub fn update_hashes(&mut self, now_ms: u64) -> bool {
        self.advance_hash_clock(now_ms);
        self.mark_context_chunks();
        let has_capacity = self.hashes.dirty.len() < STEP_CHUNKS;
        let is_all_marked = has_capacity && self.mark_expired_keys();
        self.hashes.last_marked = None;
        for _ in 0..STEP_CHUNKS {
            let Some((chunk, is_reported)) = self.hashes.dirty.pop_first() else {
                return is_all_marked && self.scan_keys() && self.scan_readers();
            };
            self.rehash(chunk);
            if is_reported {
                self.log_change(LogEntry::Changed(chunk));
                self.hashes.recent.truncate(RECENT_MAX - 1);
                self.hashes.recent.push_front(chunk);
            }
        }
        false
    }

    fn log_change(&mut self, entry: LogEntry) {
        let hashes = &mut *self.hashes;
        // Reading a longer log would cost more than a full comparison.
        let useful = LOG_ENTRIES_MIN + 2 * (hashes.by_chunk.len() + self.readers.len());
        hashes.log.push(entry, useful.min(hashes.log_entries_max));
    }

    fn advance_hash_clock(&mut self, now_ms: u64) {
        let hashes = &mut *self.hashes;
        // A caller may have waited for the stream's lock after it read the clock.
        hashes.now_ms = hashes.now_ms.max(now_ms);
        let wall_ms = self.offset.wall_ms(hashes.now_ms);
        if hashes.expired_to.is_none()
            || hashes.wall_ms.saturating_sub(wall_ms) > CLOCK_TOLERANCE_MS
        {
            hashes.wall_ms = wall_ms;
            hashes.expired_to = Some((wall_ms, KeyedId([u8::MAX; 16])));
            hashes.scan_from = Some(Bound::Unbounded);
        }
        hashes.wall_ms = hashes.wall_ms.max(wall_ms);
    }

    fn mark_context_chunks(&mut self) {
        for (origin, first, last) in std::mem::take(&mut self.hashes.skipped).ranges() {
            self.log_change(LogEntry::Skipped(origin, first, last));
        }
        for (origin, first, last) in std::mem::take(&mut self.hashes.seen).ranges() {
            // The addition may have joined intervals that started within it or right after it.
            let end = Chunk::of_context(origin, last + 1);
            self.hashes.mark_existing(Chunk::of_context(origin, first), end);
            for (start, _) in self.context.overlapping(origin, first, last) {
                self.hashes.mark(Chunk::of_context(origin, start), Report::Yes);
            }
        }
    }

    /// Marks keys whose hashes have changed with time. Returns whether none is left.
    fn mark_expired_keys(&mut self) -> bool {
        let hashes = &mut *self.hashes;
        let wall_ms = hashes.wall_ms;
        let is_due = |it: &(u64, KeyedId)| it.0 <= wall_ms;
        let expiries = self.dedup_keys.expiries_after(hashes.expired_to);
        let expired: Vec<_> = expiries.take_while(is_due).take(STEP_CHUNKS).collect();
        let timers: Vec<_> = hashes.timers.iter().take_while(is_due).take(STEP_CHUNKS).collect();
        hashes.expired_to = expired.last().copied().or(hashes.expired_to);
        for timer in expired.iter().chain(&timers) {
            hashes.timers.remove(timer);
            hashes.mark(Chunk::Key(timer.1), Report::No);
        }
        expired.len().max(timers.len()) < STEP_CHUNKS
    }

    /// Continues the pass over all keys. Returns whether it has finished.
    fn scan_keys(&mut self) -> bool {
        let Some(from) = self.hashes.scan_from.take() else { return true };
        let ids: Vec<KeyedId> = self.dedup_keys.ids_from(from).take(STEP_CHUNKS).collect();
        ids.iter().for_each(|id| self.rehash(Chunk::Key(*id)));
        self.hashes.scan_from = ids.get(STEP_CHUNKS - 1).copied().map(Bound::Excluded);
        self.hashes.scan_from.is_none()
    }

    /// Continues the pass over the keyed messages of each reader. Returns whether it has finished.
    fn scan_readers(&mut self) -> bool {
        let mut remaining = STEP_CHUNKS;
        while let Some((id, after)) = self.hashes.unscanned_readers.pop_first() {
            let Some(reader) = self.readers.get(&id) else { continue };
            let keys: Vec<KeyedId> = reader.pending.keyed.after(after).take(remaining).collect();
            keys.iter().for_each(|key| self.rehash(Chunk::Reader(id, Dot::Keyed(*key))));
            remaining -= keys.len();
            if remaining == 0 {
                self.hashes.unscanned_readers.insert(id, keys.last().copied());
                return false;
            }
        }
        true
    }

    fn rehash(&mut self, chunk: Chunk) {
        let hash = match chunk {
            Chunk::Context(origin, start) => self.context_hash(origin, start),
            Chunk::Key(id) => self.key_hash(id),
            Chunk::Reader(id, start) => self.reader_hash(id, start),
            Chunk::End => 0,
        };
        self.hashes.set(chunk, hash);
        self.trim();
    }

    /// Hashes a [`Chunk::Key`]. It is empty once the message is settled and its window has expired,
    /// because replicas forget such messages at different times.
    fn key_hash(&mut self, id: KeyedId) -> u64 {
        let Some(entry) = self.dedup_keys.get(id) else { return 0 };
        if self.is_keyed_id_pending(id) {
            return self.keyed_digest(id, entry, true);
        }

        let window = entry.window;
        if window.is_expired(self.hashes.wall_ms) {
            if window.until_ms > self.hashes.wall_ms {
                // The clock was set back, and will approach the window again.
                let at_ms = window.from_ms.saturating_sub(window.duration_ms()) + 1;
                self.hashes.timers.insert((at_ms, id));
            }
            return 0;
        }
        if entry.original.is_some() || self.is_present(Dot::Keyed(id)) {
            self.hashes.timers.insert((window.until_ms, id));
        }
        self.keyed_digest(id, entry, false)
    }

    /// Returns a digest of the state on which replicas must agree. Requires [`Self::update_hashes`].
    pub fn digest(&self) -> u64 {
        let header = (self.subscriptions.fingerprint(), self.seal.clone());
        summable_hash(&header).wrapping_add(self.hashes.sum)
    }

    /// Returns the number of chunks that are not empty, as of the last [`Self::update_hashes`].
    pub fn chunk_count(&self) -> usize {
        self.hashes.by_chunk.len()
    }
}
