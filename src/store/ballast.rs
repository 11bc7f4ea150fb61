//! A part of the disk's reserve is held in a file, because other programs do not respect a reserve [R9].
//!
//! A write that finds the disk full takes the room that it needs from that file, and no more: a program that fills
//! the disk would take the rest. Room that comes free goes back into the file.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tertulia_base::env::{BallastFile, BlockFile, Disk};
use tertulia_base::limits::BALLAST_BYTES_MAX;

/// The unit in which disks give out room, in bytes.
const BLOCK_BYTES: u64 = 4096;

/// The room that a store holds for writes to a full disk.
#[derive(Debug)]
pub(super) struct Ballast {
    /// Locked while its size changes.
    file: Mutex<Arc<dyn BallastFile>>,
    /// Another file of the disk, which tells the free bytes.
    journal: Arc<dyn BlockFile>,
    target_bytes: u64,
    allocated_bytes: AtomicU64,
}

impl Ballast {
    pub(super) fn new(disk: &dyn Disk, reserve_bytes: u64) -> Self {
        let (file, journal) = (disk.ballast(), disk.journal());
        let allocated_bytes = AtomicU64::new(file.bytes().unwrap_or(0));
        let target_bytes = (reserve_bytes / 2).min(BALLAST_BYTES_MAX) / BLOCK_BYTES * BLOCK_BYTES;
        Self { file: Mutex::new(file), journal, target_bytes, allocated_bytes }
    }

    /// Bytes that the store can still write: those that are free on the disk, and those that it holds.
    pub(super) fn usable_bytes(&self) -> io::Result<u64> {
        Ok(self.journal.free_bytes()?.saturating_add(self.allocated_bytes.load(Ordering::Acquire)))
    }

    /// Takes as much of the wanted room as the disk has, but for `headroom_bytes`.
    pub(super) fn refill(&self, headroom_bytes: u64) {
        self.resize(|allocated| {
            let free = || self.journal.free_bytes().unwrap_or(0).saturating_sub(headroom_bytes);
            let extra =
                if allocated < self.target_bytes { free() / BLOCK_BYTES * BLOCK_BYTES } else { 0 };
            self.target_bytes.min(allocated.saturating_add(extra))
        });
    }

    /// Runs a write of so many bytes; while it finds the disk full, gives it room and runs it again.
    ///
    /// Unlike a failed fsync, a write that is refused for lack of room has lost nothing, and may be repeated.
    pub(super) fn retry_on_full(
        &self,
        bytes: usize,
        write: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut step = (bytes as u64).max(1).next_multiple_of(BLOCK_BYTES);
        loop {
            match write() {
                Err(error) if is_out_of_space(&error) && self.release(step) => step *= 2,
                result => return result,
            }
        }
    }

    /// Gives the disk so many bytes, or what is left; returns whether that was anything.
    fn release(&self, bytes: u64) -> bool {
        let (before, after) = self.resize(|allocated| allocated.saturating_sub(bytes));
        after < before
    }

    /// Returns the held bytes before and after.
    fn resize(&self, new_size: impl FnOnce(u64) -> u64) -> (u64, u64) {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.allocated_bytes.load(Ordering::Acquire);
        let target_bytes = new_size(before);
        if target_bytes != before {
            if let Err(error) = file.resize(target_bytes) {
                tracing::debug!(%error, target_bytes, "failed to resize the ballast file");
            }
            self.allocated_bytes.store(file.bytes().unwrap_or(0), Ordering::Release);
        }
        let after = self.allocated_bytes.load(Ordering::Acquire);
        metrics::gauge!("tertulia_store_ballast_bytes").set(after as f64);
        (before, after)
    }
}

/// Whether the disk, or the user's share of it, has no block or no inode left.
#[must_use]
pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
