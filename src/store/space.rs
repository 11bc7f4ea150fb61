//! Admission control for writes, based on the bytes queued for the disk and the free space on it.
//!
//! Every write passes this single check. It rejects writes early, so that memory stays bounded and
//! a commit never hits a full disk (DiskSpaceIsReservedFirst).

use super::{Flush, ballast};
use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tertulia_base::limits::{
    BALLAST_BYTES_MAX, COMMIT_BYTES_MAX, COMMIT_ROWS_MAX, DISK_LOW_FACTOR, MEMTABLE_ROWS_MAX,
    STORE_WAITING_BYTES_MAX, STORE_WAITING_BYTES_RESERVE,
};
use thiserror::Error;
use tokio::time::Instant;

/// The worst-case growth of the tables in one checkpoint: the values of a large commit, rounded up
/// to pages of twice their size, plus a rewritten 4 KiB page per row.
pub const CHECKPOINT_BYTES_MAX: u64 =
    2 * COMMIT_BYTES_MAX as u64 + (COMMIT_ROWS_MAX + MEMTABLE_ROWS_MAX) as u64 * 4096;
/// Minimum interval between the writer's free space queries.
pub(super) const WRITER_REFRESH_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum interval between free space queries by other callers, which matters when nothing is
/// being written.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a full disk is still reported as full after it regains only a little space.
const FULL_HOLD_MS: u64 = 10_000;

/// The purpose of a write, which determines the limits that apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteClass {
    /// Sends, which add to the stored data. These are rejected first.
    Growth,
    /// Copies of messages on their way to a consumer, which may use part of the disk reserve.
    Transfer,
    /// Settlements, releases, deletions and promises, which may use the memory and disk reserves.
    Reserve,
}

/// The reasons for not admitting a write. A rejected write has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NoSpace {
    /// Too many bytes are queued for the disk.
    #[error("too many writes are waiting for the disk")]
    QueueFull,
    /// The disk is nearly full.
    #[error("the disk is nearly full")]
    DiskFull,
}

/// Queries how many bytes the store can still write to the disk.
type FreeBytesFn = Box<dyn Fn() -> io::Result<u64> + Send + Sync>;

/// Tracks queued bytes and free disk space.
pub(super) struct Space {
    query_free: FreeBytesFn,
    reserve_bytes: u64,
    /// The space in use in the index file.
    index_bytes: AtomicU64,
    /// The total size of all outstanding admissions, at most `STORE_WAITING_BYTES_MAX`.
    waiting: AtomicUsize,
    /// The last reading of the free space, or 0 if the query failed.
    free: AtomicU64,
    /// The time until which a nearly full disk still counts as full, in ms since `created_at`.
    full_until_ms: AtomicU64,
    created_at: Instant,
    read_at: Mutex<Instant>,
}

/// Capacity reserved for one write. It is released when the write is committed or the admission is
/// dropped.
#[must_use]
pub struct Admission {
    space: Arc<Space>,
    bytes: usize,
    pub(super) flush: Flush,
}

impl Admission {
    /// Sets when the write is synced. The default is [`Flush::Now`].
    pub fn with_flush(mut self, flush: Flush) -> Self {
        self.flush = flush;
        self
    }
}

impl std::fmt::Debug for Admission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admission").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.space.waiting.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

impl Space {
    pub(super) fn new(query_free: FreeBytesFn, reserve_bytes: u64) -> Self {
        let free = AtomicU64::new(query_free_bytes(&query_free));
        let created_at = Instant::now();
        let read_at = Mutex::new(created_at);
        let waiting = AtomicUsize::new(0);
        let full_until_ms = AtomicU64::new(0);
        let index_bytes = AtomicU64::new(0);

        Self {
            query_free,
            reserve_bytes,
            index_bytes,
            waiting,
            free,
            full_until_ms,
            created_at,
            read_at,
        }
    }

    /// Returns the space that sends must leave free, apart from a checkpoint. Rebuilding an index
    /// sorts it on disk, which takes up to its size again, and must work on a full disk.
    fn reserved_bytes(&self) -> u64 {
        self.reserve_bytes.saturating_add(self.index_bytes.load(Ordering::Relaxed))
    }

    pub(super) fn set_index_bytes(&self, bytes: u64) {
        self.index_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns whether the index file may grow by `bytes`, and counts them as used if so. It may
    /// use the space that sends leave free, except for the part that settlements need.
    pub(super) fn take_for_indexes(&self, bytes: u64) -> bool {
        self.refresh(WRITER_REFRESH_INTERVAL);
        let min_free = self.reserve_bytes.min(BALLAST_BYTES_MAX);
        let take = |free: u64| free.checked_sub(bytes).filter(|rest| *rest >= min_free);
        self.free.fetch_update(Ordering::AcqRel, Ordering::Acquire, take).is_ok()
    }

    pub(super) fn admit(
        self: &Arc<Self>,
        class: WriteClass,
        bytes: usize,
    ) -> Result<Admission, NoSpace> {
        let max = match class {
            WriteClass::Growth | WriteClass::Transfer => {
                STORE_WAITING_BYTES_MAX - STORE_WAITING_BYTES_RESERVE
            }
            WriteClass::Reserve => STORE_WAITING_BYTES_MAX,
        };
        let try_add = |waiting: usize| waiting.checked_add(bytes).filter(|sum| *sum <= max);
        let before = self
            .waiting
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, try_add)
            .map_err(|_| NoSpace::QueueFull)?;
        let admission = Admission { space: self.clone(), bytes, flush: Flush::Now };

        let queued_bytes = (before + bytes) as u64;
        let required_bytes = match class {
            // Account for the queued bytes and for the batch that is being written.
            WriteClass::Growth => {
                self.reserved_bytes().saturating_add(queued_bytes + CHECKPOINT_BYTES_MAX)
            }
            // Other programs may have taken all but the ballast. Half of that remains for
            // settlements, even if a checkpoint relocates the queued payloads.
            WriteClass::Transfer => {
                ballast::target_bytes(self.reserve_bytes) / 2 + 2 * queued_bytes
            }
            WriteClass::Reserve => return Ok(admission),
        };

        self.refresh(IDLE_REFRESH_INTERVAL);
        if self.free_bytes() < required_bytes { Err(NoSpace::DiskFull) } else { Ok(admission) }
    }

    /// Returns whether the disk is full, meaning that only the reserved space is left. A full disk
    /// counts as free again only after it gains extra space or some time passes, because other
    /// nodes act on this flag and it should not flap with every message.
    pub(super) fn is_full(&self) -> bool {
        self.refresh(IDLE_REFRESH_INTERVAL);
        let min_free = self.reserved_bytes().saturating_add(CHECKPOINT_BYTES_MAX);
        let free = self.free_bytes();
        if free >= min_free.saturating_add(CHECKPOINT_BYTES_MAX) {
            return false;
        }
        let now_ms = self.created_at.elapsed().as_millis() as u64;
        if free < min_free {
            self.full_until_ms.store(now_ms + FULL_HOLD_MS, Ordering::Release);
        }
        now_ms < self.full_until_ms.load(Ordering::Acquire)
    }

    /// Returns whether an operator should be warned about low disk space.
    pub(super) fn is_low(&self) -> bool {
        self.refresh(IDLE_REFRESH_INTERVAL);
        self.free_bytes() < self.low_bytes()
    }

    /// Returns the free space below which the disk [is low](Self::is_low).
    fn low_bytes(&self) -> u64 {
        self.reserve_bytes
            .saturating_mul(DISK_LOW_FACTOR)
            .saturating_add(CHECKPOINT_BYTES_MAX + self.index_bytes.load(Ordering::Relaxed))
    }

    /// Returns whether the disk is full or nearly full, so that the space of removed messages is
    /// needed immediately.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.free_bytes() < self.nearly_full_bytes()
    }

    /// Returns the free space below which the disk [is nearly full](Self::is_nearly_full).
    fn nearly_full_bytes(&self) -> u64 {
        self.reserved_bytes().saturating_add(2 * CHECKPOINT_BYTES_MAX)
    }

    /// Returns whether the disk would be neither low nor nearly full with `bytes` less free space.
    pub(super) fn can_spare(&self, bytes: u64) -> bool {
        self.free_bytes().saturating_sub(bytes) >= self.low_bytes().max(self.nearly_full_bytes())
    }

    /// Queries the free space if the last reading is older than `max_age`.
    pub(super) fn refresh(&self, max_age: Duration) {
        // If the lock is taken, another caller is already querying the disk, and the last reading
        // is good enough.
        let Ok(mut read_at) = self.read_at.try_lock() else { return };
        let now = Instant::now();
        if now.duration_since(*read_at) >= max_age {
            *read_at = now;
            self.free.store(query_free_bytes(&self.query_free), Ordering::Release);
        }
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting.load(Ordering::Acquire)
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.free.load(Ordering::Acquire)
    }
}

/// Queries the free space. A failed query counts as a full disk, which stops sends but not
/// settlements.
fn query_free_bytes(query_free: &FreeBytesFn) -> u64 {
    let free = query_free().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to query free disk space; rejecting sends");
        0
    });
    metrics::gauge!("tertulia_store_free_bytes").set(free as f64);
    free
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// The free bytes, and the number of queries.
    #[derive(Debug)]
    struct FakeDisk(AtomicU64, AtomicUsize);

    impl FakeDisk {
        fn free_bytes(&self) -> io::Result<u64> {
            self.1.fetch_add(1, Ordering::Relaxed);
            match self.0.load(Ordering::Relaxed) {
                u64::MAX => Err(io::Error::other("query failed")),
                free => Ok(free),
            }
        }
    }

    fn space(free: u64, reserve: u64) -> (Arc<FakeDisk>, Arc<Space>) {
        let disk = Arc::new(FakeDisk(AtomicU64::new(free), AtomicUsize::new(0)));
        (disk.clone(), Arc::new(Space::new(Box::new(move || disk.free_bytes()), reserve)))
    }

    #[test]
    fn transfers_leave_half_of_the_ballast_to_settlements() {
        let (_, space) = space((64 << 20) + 20, 256 << 20);
        assert_eq!(space.admit(WriteClass::Growth, 1).unwrap_err(), NoSpace::DiskFull);
        let _transfer = space.admit(WriteClass::Transfer, 10).unwrap();
        assert_eq!(space.admit(WriteClass::Transfer, 1).unwrap_err(), NoSpace::DiskFull);
        let _settlement = space.admit(WriteClass::Reserve, 1).unwrap();
    }

    #[test]
    fn growth_writes_cannot_use_the_write_queue_reserve() {
        let (_, space) = space(1 << 40, 0);
        let growth = STORE_WAITING_BYTES_MAX - STORE_WAITING_BYTES_RESERVE;
        let growth_admission = space.admit(WriteClass::Growth, growth).unwrap();
        assert_eq!(space.admit(WriteClass::Growth, 1).unwrap_err(), NoSpace::QueueFull);
        let reserve_admission =
            space.admit(WriteClass::Reserve, STORE_WAITING_BYTES_RESERVE).unwrap();
        assert_eq!(space.admit(WriteClass::Reserve, 1).unwrap_err(), NoSpace::QueueFull);
        assert_eq!(space.admit(WriteClass::Reserve, usize::MAX).unwrap_err(), NoSpace::QueueFull);
        drop((growth_admission, reserve_admission));
        assert_eq!(space.waiting_bytes(), 0);
        let _readmitted = space.admit(WriteClass::Growth, growth).unwrap();
    }

    #[test]
    fn growth_writes_cannot_use_the_disk_reserve() {
        let (_, space) = space(CHECKPOINT_BYTES_MAX + 1000 + 10, 1000);
        let growth = space.admit(WriteClass::Growth, 10).unwrap();
        assert_eq!(space.admit(WriteClass::Growth, 1).unwrap_err(), NoSpace::DiskFull);
        let settlement = space.admit(WriteClass::Reserve, 1 << 20).unwrap();
        drop((growth, settlement));
        assert_eq!(space.waiting_bytes(), 0, "a rejected write should reserve nothing");
        let _growth = space.admit(WriteClass::Growth, 10).unwrap();
    }

    #[test]
    fn unknown_free_space_counts_as_full() {
        let (_, space) = space(u64::MAX, 0);
        assert_eq!(space.admit(WriteClass::Growth, 1).unwrap_err(), NoSpace::DiskFull);
        let _settlement = space.admit(WriteClass::Reserve, 1).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn indexes_grow_on_a_full_disk_but_leave_the_ballast() {
        let (_, space) = space(BALLAST_BYTES_MAX + 20, 256 << 20);
        assert!(space.is_full());
        assert_eq!([10, 10, 1].map(|bytes| space.take_for_indexes(bytes)), [true, true, false]);
    }

    #[test]
    fn growth_writes_leave_room_to_rebuild_the_indexes() {
        let (_, space) = space(CHECKPOINT_BYTES_MAX + 2_000, 1_000);
        drop(space.admit(WriteClass::Growth, 1).unwrap());
        space.set_index_bytes(1_001);
        assert_eq!(space.admit(WriteClass::Growth, 1).unwrap_err(), NoSpace::DiskFull);
        assert!(space.is_full());
    }

    #[test]
    fn free_space_is_cached() {
        let (disk, space) = space(1 << 40, 0);
        (0..1000).for_each(|_| drop(space.admit(WriteClass::Growth, 1)));
        (0..1000).for_each(|_| space.refresh(WRITER_REFRESH_INTERVAL));
        assert!(disk.1.load(Ordering::Relaxed) <= 3, "{disk:?}");
        disk.0.store(5, Ordering::Relaxed);
        space.refresh(Duration::ZERO);
        assert_eq!(space.free_bytes(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn full_state_clears_after_the_hold_time() {
        let (disk, space) = space(0, 1_000);
        assert!(space.is_full());
        disk.0.store(CHECKPOINT_BYTES_MAX + 1_000, Ordering::Relaxed);
        tokio::time::advance(Duration::from_millis(FULL_HOLD_MS - 1)).await;
        assert!(space.is_full());
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(!space.is_full());
    }

    #[test]
    fn spared_bytes_leave_the_disk_neither_low_nor_nearly_full() {
        // With a small reserve, a disk is nearly full before it is low.
        let large_reserve = CHECKPOINT_BYTES_MAX;
        let low_bytes = DISK_LOW_FACTOR * large_reserve + CHECKPOINT_BYTES_MAX;
        for (reserve, threshold) in [(0, 2 * CHECKPOINT_BYTES_MAX), (large_reserve, low_bytes)] {
            let (_, space) = space(threshold + 10, reserve);
            assert_eq!([10, 11].map(|bytes| space.can_spare(bytes)), [true, false]);
        }
    }

    #[test]
    fn disk_is_low_before_it_is_full() {
        let state = |free| {
            let (_, space) = space(CHECKPOINT_BYTES_MAX + free, 1_000);
            (space.is_low(), space.is_full())
        };
        assert_eq!([4_000, 3_999, 999].map(state), [(false, false), (true, false), (true, true)]);
    }
}
