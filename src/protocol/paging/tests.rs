//! Checks the paged map against the standard one, and counts its I/O.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use tertulia_base::pages::{PageId, PageStore};

/// A store that counts its calls, and panics if a page is used after it was freed.
#[derive(Debug, Default)]
pub(crate) struct CountingStore(Mutex<Pages>);

#[derive(Debug, Default)]
pub(crate) struct Pages {
    pub(crate) stored: BTreeMap<u64, Vec<u8>>,
    pub(crate) writes: u64,
    pub(crate) rejections: u64,
    pub(crate) reads: u64,
    /// The largest size of the cache at any read or write.
    pub(crate) peak_bytes: usize,
    pub(crate) is_full: bool,
    pub(crate) is_unreadable: bool,
    cache: Weak<PageCache>,
}

impl CountingStore {
    pub(crate) fn with_pager(limit_bytes: usize, page_entries: usize) -> (Arc<Self>, Pager) {
        let store = Arc::new(Self::default());
        let cache = PageCache::new(store.clone(), limit_bytes, page_entries);
        store.pages().cache = Arc::downgrade(&cache);
        (store, Pager::new(&cache))
    }

    pub(crate) fn pages(&self) -> MutexGuard<'_, Pages> {
        let mut pages = self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        pages.peak_bytes = pages.peak_bytes.max(pages.cache.upgrade().map_or(0, |it| it.bytes()));
        pages
    }
}

impl PageStore for CountingStore {
    fn write(&self, bytes: &[u8]) -> Option<PageId> {
        let mut pages = self.pages();
        if pages.is_full {
            pages.rejections += 1;
            return None;
        }
        pages.writes += 1;
        let offset = pages.writes;
        pages.stored.insert(offset, bytes.to_vec());
        Some(PageId { offset, len: 0, checksum: 0 })
    }

    fn read(&self, page: PageId) -> io::Result<Vec<u8>> {
        let mut pages = self.pages();
        pages.reads += 1;
        match pages.is_unreadable {
            true => Err(io::ErrorKind::InvalidData.into()),
            false => Ok(pages.stored[&page.offset].clone()),
        }
    }

    fn free(&self, page: PageId) {
        self.pages().stored.remove(&page.offset).expect("the page was freed twice");
    }
}

fn shuffled(count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn behaves_like_a_standard_map(steps in prop::collection::vec((0..12u8, 0..120u8), 0..400)) {
        let (store, pager) = CountingStore::with_pager(0, 4);
        let mut map = PagedMap::new(&pager);
        let mut model = BTreeMap::new();
        let owned = |(key, value): (&u8, &usize)| (*key, *value);
        for (value, (action, key)) in steps.into_iter().enumerate() {
            match action {
                0..=4 => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                5 => for key in key..key + key % 16 {
                    prop_assert_eq!(map.remove(&key), model.remove(&key));
                },
                6 => [map.get_mut(&key), model.get_mut(&key)].into_iter().flatten().for_each(|it| *it += 1),
                7 => _ = map.evict(&mut Eviction::new(usize::from(key % 8))),
                8 => map.evict_all(),
                9 => store.pages().is_full = key < 30,
                10 => {
                    prop_assert!(map.range(key..key + 40).eq(model.range(key..key + 40).map(owned)));
                    prop_assert!(map.after(Some(key)).eq(model.range(key + 1..).map(owned)));
                }
                _ => {
                    prop_assert_eq!(map.get(&key), model.get(&key));
                    prop_assert_eq!(map.first().copied(), model.first_key_value().map(owned));
                    prop_assert_eq!(map.last().copied(), model.last_key_value().map(owned));
                    prop_assert_eq!(map.first_from(&key).copied(), model.range(key..).next().map(owned));
                    prop_assert_eq!(map.last_before(&key).copied(), model.range(..key).next_back().map(owned));
                }
            }
            prop_assert_eq!(map.len(), model.len());
        }
        prop_assert!(map.iter().eq(model));
        drop(map);
        prop_assert_eq!((pager.cached_bytes(), store.pages().stored.len()), (0, 0));
    }
}

#[test]
fn map_that_fits_in_the_cache_does_no_io() {
    let (store, pager) = CountingStore::with_pager(1 << 20, PAGE_ENTRIES);
    let mut set = PagedSet::new(&pager);
    shuffled(5_000).for_each(|key| _ = set.insert(key));
    assert_eq!(store.pages().writes, 0);
}

#[test]
fn bulk_insert_reads_each_page_once_and_stays_within_the_cache() {
    let limit = 64 << 10;
    let (store, pager) = CountingStore::with_pager(limit, PAGE_ENTRIES);
    let mut set = PagedSet::new(&pager);
    set.start_bulk_insert();
    for key in shuffled(40_000) {
        assert!(!set.contains(&key));
        set.insert(key);
    }
    set.finish_bulk_insert();
    let reads = store.pages().reads;
    assert!((1..2_000).contains(&reads), "{reads} reads");
    let mut sorted: Vec<u64> = shuffled(40_000).collect();
    sorted.sort_unstable();
    assert!(set.iter().eq(sorted));
    let peak = store.pages().peak_bytes;
    assert!(peak < 2 * limit, "{peak} bytes");
}

#[test]
fn full_cache_keeps_the_pages_that_are_in_constant_use() {
    let (store, pager) = CountingStore::with_pager(0, PAGE_ENTRIES);
    let mut set = PagedSet::new(&pager);
    (0..20_000u64).for_each(|key| _ = set.insert(key));
    assert_eq!(store.pages().reads, 0);
    assert!(pager.cached_bytes() < 32 << 10, "{} bytes", pager.cached_bytes());
}

#[test]
fn lost_page_is_never_mistaken_for_an_absent_key() {
    let (store, pager) = CountingStore::with_pager(0, 4);
    let mut set = PagedSet::new(&pager);
    shuffled(100).for_each(|key| _ = set.insert(key));
    set.evict_all();
    store.pages().is_unreadable = true;
    let payload =
        catch_unwind(AssertUnwindSafe(|| set.contains(&0))).expect_err("the lookup returned");
    assert!(payload.is::<PageLost>());
}

#[test]
fn eviction_frees_the_leaf_of_an_empty_map() {
    let pager = Pager::default();
    let mut map = PagedMap::<u32, u32>::new(&pager);
    map.insert(1, 1);
    map.remove(&1);
    assert_eq!(map.iter().next(), None);
    assert_ne!(pager.cached_bytes(), 0);
    map.evict_all();
    assert_eq!(pager.cached_bytes(), 0);
}
