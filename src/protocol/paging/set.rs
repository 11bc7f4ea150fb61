//! A sorted set whose pages can be evicted.

use super::{Eviction, Key, Paged, PagedMap, Pager};
use std::ops::RangeBounds;

/// A [`PagedMap`] without values. Its methods work like those of the map.
#[derive(Debug)]
pub struct PagedSet<K: Key>(PagedMap<K, ()>);

impl<K: Key> PagedSet<K> {
    pub fn new(pager: &Pager) -> Self {
        Self(PagedMap::new(pager))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn take(&mut self) -> Self {
        Self(self.0.take())
    }

    pub fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub fn first(&self) -> Option<K> {
        Some(self.0.first()?.0)
    }

    pub fn first_from(&self, key: &K) -> Option<K> {
        Some(self.0.first_from(key)?.0)
    }

    pub fn last(&self) -> Option<K> {
        Some(self.0.last()?.0)
    }

    pub fn last_before(&self, key: &K) -> Option<K> {
        Some(self.0.last_before(key)?.0)
    }

    /// Adds a key, and returns whether it was new.
    pub fn insert(&mut self, key: K) -> bool {
        self.0.insert(key, ()).is_none()
    }

    /// Removes a key, and returns whether it was present.
    pub fn remove(&mut self, key: &K) -> bool {
        self.0.remove(key).is_some()
    }

    pub fn range<R: RangeBounds<K>>(&self, range: R) -> impl Iterator<Item = K> + use<'_, K, R> {
        self.0.range(range).map(|(key, ())| key)
    }

    pub fn after(&self, cursor: Option<K>) -> impl Iterator<Item = K> + '_ {
        self.0.after(cursor).map(|(key, ())| key)
    }

    pub fn iter(&self) -> impl Iterator<Item = K> + '_ {
        self.after(None)
    }
}

impl<K: Key> Paged for PagedSet<K> {
    fn start_bulk_insert(&mut self) {
        self.0.start_bulk_insert();
    }

    fn finish_bulk_insert(&mut self) {
        self.0.finish_bulk_insert();
    }

    fn evict(&mut self, eviction: &mut Eviction) -> bool {
        self.0.evict(eviction)
    }

    fn trim(&mut self) {
        self.0.trim();
    }
}
