//! Accounts for the pages that are in memory.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tertulia_base::limits::WINDOW_MESSAGES_MAX;
use tertulia_base::pages::{PageId, PageStore};

/// The default for the maximum number of entries in a page.
pub const PAGE_ENTRIES: usize = 64;
/// A page with fewer entries could not be split.
const PAGE_ENTRIES_MIN: usize = 4;
/// Pages of large entries hold fewer of them, in order to stay below this size in memory.
const PAGE_BYTES_MAX: usize = 16 << 10;

/// The payload with which an operation unwinds if it cannot read a page, or exceeds
/// [`Pager::set_overflow_limit`].
#[derive(Debug, thiserror::Error)]
#[error("cannot read a page of an index: {0}")]
pub struct PageLost(pub io::Error);

/// The memory that the paged collections of a node share.
///
/// Only the holder of a stream's lock can evict its pages, so eviction starts in three stages. From
/// 3/4 of the limit, a background task evicts from all streams. From 7/8, a stream evicts its own
/// pages after each decision. At the limit, a collection evicts a page for each one that it gains.
#[derive(Debug)]
pub struct PageCache {
    store: Arc<dyn PageStore>,
    limit_bytes: usize,
    page_entries: usize,
    bytes: AtomicUsize,
}

impl PageCache {
    /// Creates a cache. `page_entries` is [`PAGE_ENTRIES`], except in tests.
    pub fn new(store: Arc<dyn PageStore>, limit_bytes: usize, page_entries: usize) -> Arc<Self> {
        Arc::new(Self { store, limit_bytes, page_entries, bytes: AtomicUsize::new(0) })
    }

    /// Returns the size of the pages in memory.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns by how much the cache exceeds its limit, as it does if the store rejects pages.
    pub fn excess_bytes(&self) -> usize {
        self.bytes().saturating_sub(self.limit_bytes)
    }

    /// Returns whether pages should be evicted in the background.
    pub fn is_filling(&self) -> bool {
        self.bytes() > self.limit_bytes / 4 * 3
    }
}

/// One stream's access to the [`PageCache`]. The default keeps all pages in memory.
#[derive(Clone, Debug, Default)]
pub struct Pager(Arc<Account>);

#[derive(Debug, Default)]
struct Account {
    cache: Option<Arc<PageCache>>,
    bytes: AtomicUsize,
    /// 0 if there is no limit.
    overflow_bytes: AtomicUsize,
    #[cfg(any(test, feature = "checks"))]
    visits: AtomicUsize,
}

impl Pager {
    /// Opens an account for a stream.
    pub fn new(cache: &Arc<PageCache>) -> Self {
        Self(Arc::new(Account { cache: Some(cache.clone()), ..Account::default() }))
    }

    /// Makes an operation unwind with [`io::ErrorKind::StorageFull`] if the store rejects a page
    /// while the whole cache holds more than `bytes`.
    pub fn set_overflow_limit(&self, bytes: Option<usize>) {
        self.0.overflow_bytes.store(bytes.unwrap_or(0), Relaxed);
    }

    /// Returns the size of the stream's pages that are in memory.
    pub fn cached_bytes(&self) -> usize {
        self.0.bytes.load(Relaxed)
    }

    /// Returns the number of entries that have been looked up, changed or iterated over.
    #[cfg(any(test, feature = "checks"))]
    pub fn visits(&self) -> usize {
        self.0.visits.load(Relaxed)
    }

    #[inline]
    pub(super) fn count_visit(&self) {
        #[cfg(any(test, feature = "checks"))]
        self.0.visits.fetch_add(1, Relaxed);
    }

    /// Returns how many messages a reader's window holds, and how many a step of a long task
    /// handles. It shrinks with the pages, so that tests reach it with few messages.
    pub fn window_len(&self) -> usize {
        self.page_entries().pow(2).min(WINDOW_MESSAGES_MAX)
    }

    /// See [`PageCache::is_filling`].
    pub fn is_filling(&self) -> bool {
        self.cache().is_some_and(PageCache::is_filling)
    }

    /// Returns whether the stream must evict pages after a decision. A small stream never has to,
    /// so that it does not wait for the disk on behalf of a large one.
    pub(crate) fn must_evict(&self) -> bool {
        self.cache().is_some_and(|cache| {
            cache.bytes() > cache.limit_bytes / 8 * 7
                && self.cached_bytes() > cache.limit_bytes / 128
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.cache().is_some_and(|cache| cache.excess_bytes() > 0)
    }

    /// Returns the memory that a bulk insert may use even if the cache is full.
    pub(super) fn run_bytes(&self) -> usize {
        self.cache().map_or(usize::MAX, |cache| cache.limit_bytes / 32)
    }

    /// Returns the number of entries at which a page is split.
    pub(super) fn page_len(&self, entry_bytes: usize) -> usize {
        self.page_entries().min(PAGE_BYTES_MAX / entry_bytes).max(PAGE_ENTRIES_MIN)
    }

    fn page_entries(&self) -> usize {
        self.cache().map_or(PAGE_ENTRIES, |cache| cache.page_entries)
    }

    fn cache(&self) -> Option<&PageCache> {
        self.0.cache.as_deref()
    }

    pub(super) fn write(&self, bytes: &[u8]) -> Option<PageId> {
        let cache = self.cache()?;
        let page = cache.store.write(bytes);
        if page.is_none() && (1..cache.bytes()).contains(&self.0.overflow_bytes.load(Relaxed)) {
            std::panic::resume_unwind(Box::new(PageLost(io::ErrorKind::StorageFull.into())));
        }
        page
    }

    pub(super) fn read(&self, page: PageId) -> io::Result<Vec<u8>> {
        self.cache().ok_or(io::ErrorKind::NotFound)?.store.read(page)
    }

    /// Releases the stored copy of a page, if there is one.
    pub(super) fn free(&self, page: &mut Option<PageId>) {
        if let Some(page) = page.take()
            && let Some(cache) = self.cache()
        {
            cache.store.free(page);
        }
    }
}

/// The memory of one page, which counts against the cache until this is dropped.
pub(super) struct Charge {
    pager: Pager,
    bytes: usize,
}

impl Charge {
    pub(super) fn new(pager: &Pager) -> Self {
        Self { pager: pager.clone(), bytes: 0 }
    }

    pub(super) fn set(&mut self, bytes: usize) {
        // Atomic additions wrap around, so this also works for a decrease.
        let delta = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        if delta != 0 {
            self.pager.0.bytes.fetch_add(delta, Relaxed);
            if let Some(cache) = self.pager.cache() {
                cache.bytes.fetch_add(delta, Relaxed);
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The progress of a request to evict pages.
#[derive(Debug)]
pub struct Eviction {
    pub(super) remaining: usize,
    /// Cleared once the store rejects a page. Only unchanged pages are evicted after that.
    pub(super) can_write: bool,
    stops_at_rejection: bool,
}

impl Eviction {
    /// Requests the eviction of this many pages.
    pub fn new(pages: usize) -> Self {
        Self { remaining: pages, can_write: true, stops_at_rejection: false }
    }

    /// Like [`Self::new`], but gives up once the store rejects a page, because the search for
    /// unchanged pages may visit the whole cache.
    pub fn until_rejected(pages: usize) -> Self {
        Self { stops_at_rejection: true, ..Self::new(pages) }
    }

    /// Returns whether the store has rejected a page.
    pub fn is_rejected(&self) -> bool {
        !self.can_write
    }

    /// Returns whether all requested pages have been evicted, or the request has given up.
    pub fn is_done(&self) -> bool {
        self.remaining == 0 || (self.stops_at_rejection && self.is_rejected())
    }
}
