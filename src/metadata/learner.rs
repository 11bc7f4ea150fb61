//! The learner: writes decided records to disk, then puts them into the catalog and into the feed.

use super::catalog::Catalog;
use super::changelog::Feed;
use super::layouts::Layouts;
use super::registers::ChangeError;
use super::rows::put;
use super::wire::{Named, Version};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_protocol::record::{Kind, RecordKey};
use tertulia_store::{RowOp, Store, Ticket, WriteClass};

/// The learner of this node.
pub(super) struct Learning {
    store: Store,
    catalog: Arc<Catalog>,
    feed: Arc<Feed>,
    layouts: Arc<Layouts>,
    /// Versions that are on their way to the disk: a lower one must not be written after a greater one.
    /// Writes are handed to the store under this lock.
    writing: Mutex<BTreeMap<RecordKey, u64>>,
}

impl Learning {
    pub(super) fn new(
        store: Store,
        catalog: Arc<Catalog>,
        feed: Arc<Feed>,
        layouts: Arc<Layouts>,
    ) -> Self {
        Self { store, catalog, feed, layouts, writing: Mutex::default() }
    }

    fn writing(&self) -> MutexGuard<'_, BTreeMap<RecordKey, u64>> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes over records in one commit; the greater version stays, whatever the order [F8]. On return
    /// they, or greater versions of them, are durable and in the catalog. The future must not be dropped
    /// before its end: durable records would be missing from the catalog.
    ///
    /// # Errors
    /// [`ChangeError::NotStored`] when the store takes no more writes, [`ChangeError::Unknown`] when it
    /// closed before it confirmed this one.
    pub(super) async fn learn(&self, records: Vec<Named>) -> Result<(), ChangeError> {
        let (news, ticket) = self.write(&records)?;
        ticket.await.map_err(|_| ChangeError::Unknown)?;
        // Also records that another call has written and is about to publish: they are durable by now.
        self.publish(records, news);
        Ok(())
    }

    /// Writes a record in the very commit that decides it. `commit` gets the greatest version known here:
    /// it adds the record's row if the record is newer, and returns the record's version.
    pub(super) fn decide<T, E>(
        &self,
        key: &RecordKey,
        commit: impl FnOnce(u64) -> Result<(u64, T), E>,
    ) -> Result<T, E> {
        let mut writing = self.writing();
        let known = self.known(key, &writing);
        let (version, done) = commit(known)?;
        if version > known {
            writing.insert(key.clone(), version);
        }
        Ok(done)
    }

    /// Puts durable records into the catalog, and `news`, which the caller has written, into the feed.
    pub(super) fn publish(&self, records: Vec<Named>, news: Vec<Version>) {
        for (key, record) in records {
            if key.kind == Kind::Layout {
                self.layouts.adopt(&record);
            }
            self.catalog.publish(&key, record);
        }
        let mut writing = self.writing();
        for (key, version) in news {
            if writing.get(&key) == Some(&version) {
                writing.remove(&key);
            }
            self.feed.note(key, version);
        }
    }

    /// The greatest version of a record that is here or on its way to the disk.
    fn known(&self, key: &RecordKey, writing: &BTreeMap<RecordKey, u64>) -> u64 {
        let held = self.catalog.get(key).map_or(0, |held| held.version);
        held.max(writing.get(key).copied().unwrap_or(0))
    }

    /// Calls `act` with those of some names that are still free at their versions. Meanwhile no record of
    /// them is handed to the store.
    pub(super) fn still_free<T>(
        &self,
        mut names: Vec<Version>,
        act: impl FnOnce(Vec<Version>) -> T,
    ) -> T {
        let writing = self.writing();
        names.retain(|(key, version)| {
            !writing.contains_key(key) && self.catalog.is_free_at(key, *version)
        });
        act(names)
    }

    fn write(&self, records: &[Named]) -> Result<(Vec<(RecordKey, u64)>, Ticket), ChangeError> {
        let mut writing = self.writing();
        let is_news = |(key, record): &&Named| record.version > self.known(key, &writing);
        let news: Vec<&Named> = records.iter().filter(is_news).collect();
        if news.is_empty() {
            // Another call may still be writing these versions: the barrier waits for it.
            return Ok((Vec::new(), self.store.barrier()));
        }
        let ops: Vec<RowOp> = news.iter().map(|(key, record)| put(key, record)).collect();
        let bytes = ops.iter().map(RowOp::bytes).sum();
        let full = |_| ChangeError::NotStored("too many writes are waiting for the disk");
        let admission = self.store.admit(WriteClass::Reserve, bytes).map_err(full)?;
        let ticket = self.store.submit(admission, ops);
        let versions: Vec<_> =
            news.into_iter().map(|(key, record)| (key.clone(), record.version)).collect();
        writing.extend(versions.iter().cloned());
        Ok((versions, ticket))
    }
}
