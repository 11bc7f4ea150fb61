//! The scratch file that holds the index pages that do not fit in memory.
//!
//! The indexes are derived from the rows, so the file is never synced and ends with the process. No
//! error in it stops the store: a page that cannot be written stays in memory, and the owner of a
//! page that cannot be read rebuilds its index.

mod slots;
#[cfg(test)]
mod tests;

use super::disk::retry_read;
use super::writer::StoreState;
use parking_lot::Mutex;
use slots::{CHUNK_BYTES, Slots};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tertulia_base::env::ScratchFile;
use tertulia_base::pages::{PageId, PageStore};
use tokio::time::Instant;

/// How long nothing is written after a write has failed.
const WRITE_PAUSE: Duration = Duration::from_secs(1);

/// A store's scratch file for index pages.
#[derive(Debug)]
pub struct IndexFile {
    file: Arc<dyn ScratchFile>,
    /// Weak, so that an index that is still being dropped does not keep the store's files locked.
    store: Weak<StoreState>,
    /// Never held during disk I/O.
    slots: Mutex<Slots>,
    failed_at: Mutex<Option<Instant>>,
    is_stalled: AtomicBool,
    reads: metrics::Counter,
    writes: metrics::Counter,
    read_errors: metrics::Counter,
    write_errors: metrics::Counter,
}

impl IndexFile {
    pub(super) fn new(file: Arc<dyn ScratchFile>, store: Weak<StoreState>) -> Self {
        Self {
            file,
            store,
            slots: Mutex::default(),
            failed_at: Mutex::default(),
            is_stalled: AtomicBool::new(false),
            reads: metrics::counter!("tertulia_index_page_reads_total"),
            writes: metrics::counter!("tertulia_index_page_writes_total"),
            read_errors: metrics::counter!("tertulia_index_page_read_errors_total"),
            write_errors: metrics::counter!("tertulia_index_page_write_errors_total"),
        }
    }

    /// Suspends writes while the disk does not complete its I/O, because they could block a stream.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Relaxed);
    }

    /// Returns whether a write would be attempted now.
    pub fn is_writable(&self) -> bool {
        let mut failed_at = self.failed_at.lock();
        failed_at.take_if(|at| at.elapsed() >= WRITE_PAUSE);
        failed_at.is_none() && !self.is_stalled.load(Relaxed)
    }

    /// Returns an upper bound on the disk space that the file uses.
    pub fn allocated_bytes(&self) -> u64 {
        self.slots.lock().allocated_bytes()
    }

    /// Returns whether [`Self::release_space`] has anything to do.
    pub fn has_unused_space(&self) -> bool {
        let slots = self.slots.lock();
        slots.allocated_bytes() > slots.used_bytes()
    }

    /// Returns the chunks that hold no page to the file system. Blocks on disk I/O.
    pub fn release_space(&self) {
        for _ in 0..self.allocated_bytes() / CHUNK_BYTES {
            let Some(offset) = self.slots.lock().start_release() else { return };
            let result = self.file.discard(offset, CHUNK_BYTES);
            self.slots.lock().finish_release(offset, result.is_ok());
            if let Err(error) = result {
                tracing::debug!(%error, "failed to discard part of the index file");
                return;
            }
        }
    }

    fn try_write(&self, store: &StoreState, bytes: &[u8]) -> io::Result<PageId> {
        let offset = self.allocate(store, bytes.len())?;
        let id = PageId { offset, len: bytes.len() as u32, checksum: crc32c::crc32c(bytes) };
        self.file.write(offset, bytes).inspect_err(|_| self.free(id))?;
        Ok(id)
    }

    fn allocate(&self, store: &StoreState, len: usize) -> io::Result<u64> {
        if len as u64 > CHUNK_BYTES {
            return Err(io::Error::other("the page is too large"));
        }

        let mut slots = self.slots.lock();
        loop {
            if let Some(offset) = slots.allocate(len) {
                store.space.set_index_bytes(slots.used_bytes());
                return Ok(offset);
            }

            drop(slots);
            if !store.space.take_for_indexes(CHUNK_BYTES) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            slots = self.slots.lock();
            slots.grow();
        }
    }
}

impl PageStore for IndexFile {
    fn write(&self, bytes: &[u8]) -> Option<PageId> {
        let store = self.store.upgrade().filter(|_| self.is_writable())?;
        let result = self.try_write(&store, bytes);
        match &result {
            Ok(_) => self.writes.increment(1),
            Err(error) => {
                tracing::warn!(%error, "cannot write to the index file, so indexes stay in memory; check the disk and its free space");
                self.write_errors.increment(1);
                *self.failed_at.lock() = Some(Instant::now());
            }
        }
        result.ok()
    }

    fn read(&self, id: PageId) -> io::Result<Vec<u8>> {
        let store = self.store.upgrade();
        let _read = store.as_ref().map(|store| store.reads.start());
        self.reads.increment(1);

        let mut bytes = vec![0; id.len as usize];
        let result = retry_read(|| {
            self.file.read(id.offset, &mut bytes)?;
            if crc32c::crc32c(&bytes) != id.checksum {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
            }
            Ok(())
        });

        if let Err(error) = &result {
            tracing::error!(%error, "a page of the index file is corrupt or unreadable; check the disk");
            self.read_errors.increment(1);
        }
        result.map(|()| bytes)
    }

    fn free(&self, id: PageId) {
        let store = self.store.upgrade();
        let mut slots = self.slots.lock();
        slots.free(id.offset);
        if let Some(store) = &store {
            store.space.set_index_bytes(slots.used_bytes());
        }
    }
}
