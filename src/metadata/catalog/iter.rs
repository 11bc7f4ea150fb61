//! Iteration over the records of one kind, in name order. The lock is released between batches, so
//! a long scan does not block changes.

use super::Catalog;
use std::ops::Bound;
use std::sync::Arc;
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState};

/// Number of records visited per lock acquisition.
const BATCH_SIZE: usize = 256;

impl Catalog {
    /// Returns the live queues that have a running move task.
    pub fn moving_queues(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        super::records_of(&index, Some(&index.moving_queues))
    }

    /// Returns the live queues and subscriptions that have an unfinished purge.
    pub fn purging_sources(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        super::records_of(&index, Some(&index.purging_sources))
    }

    /// Returns the live queues and subscriptions that have `idle_seconds` set.
    pub fn temporary_sources(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        super::records_of(&index, Some(&index.temporary_sources))
    }

    /// Returns the live and sealed records that have a wrapped key and match `filter`.
    pub fn with_wrapped_key(
        &self,
        filter: impl Fn(&Record) -> bool,
    ) -> Vec<(RecordKey, Arc<Record>)> {
        let mut matches = Vec::new();
        for kind in Kind::WITH_WRAPPED_KEY {
            let mut from = Bound::Included(RecordKey::new(kind, ""));
            loop {
                let mut batch = self.read_batch(from, &[]);
                let Some((last, _)) = batch.last() else { break };
                from = Bound::Excluded(last.clone());
                batch.retain(|(_, record)| record.wrapped_key().is_some() && filter(record));
                matches.append(&mut batch);
            }
        }
        matches
    }

    /// Returns up to `limit` live records of a kind that match `filter` and whose names start with
    /// `prefix` and sort after `after`, in name order. `filter` runs without the lock, so it may
    /// read the catalog.
    pub fn page(
        &self,
        kind: Kind,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        filter: &dyn Fn(&RecordKey, &Record) -> bool,
    ) -> Vec<(RecordKey, Arc<Record>)> {
        self.page_in_any_state(kind, prefix, after, limit, &|key, record| {
            record.state == RecordState::Live && filter(key, record)
        })
    }

    /// Like [`Self::page`], but `filter` also gets the sealed and free records.
    pub fn page_in_any_state(
        &self,
        kind: Kind,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        filter: &dyn Fn(&RecordKey, &Record) -> bool,
    ) -> Vec<(RecordKey, Arc<Record>)> {
        let mut matches = Vec::new();
        let mut from = match after {
            Some(after) if after >= prefix => Bound::Excluded(RecordKey::new(kind, after)),
            _ => Bound::Included(RecordKey::new(kind, prefix)),
        };
        while matches.len() < limit {
            let batch = self.read_batch(from, prefix);
            let Some((last, _)) = batch.last() else { break };
            from = Bound::Excluded(last.clone());
            let remaining = limit - matches.len();
            let is_match = |(key, record): &(RecordKey, Arc<Record>)| filter(key, record);
            matches.extend(batch.into_iter().filter(is_match).take(remaining));
        }
        matches
    }

    fn read_batch(&self, from: Bound<RecordKey>, prefix: &[u8]) -> Vec<(RecordKey, Arc<Record>)> {
        let (Bound::Included(first) | Bound::Excluded(first)) = &from else { return Vec::new() };
        let kind = first.kind;
        let index = self.read();
        index
            .records
            .range((from, Bound::Unbounded))
            .take_while(|(key, _)| key.kind == kind && key.name.starts_with(prefix))
            .take(BATCH_SIZE)
            .map(|(key, entry)| (key.clone(), Arc::clone(entry.value())))
            .collect()
    }
}
