//! An ordered log of the records that changed since this node started, so that peers can poll for
//! new changes only.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use tertulia_base::limits::CHANGELOG_ENTRIES_MAX;
use tertulia_base::tasks::fail_if_poisoned;
use tertulia_protocol::record::RecordKey;

/// The log of recent changes. Differences older than the log are found by comparing digests.
pub(super) struct Changelog {
    /// Chosen at random on each start, which invalidates positions from earlier incarnations.
    pub(super) id: u64,
    changes: Mutex<RecentChanges>,
}

#[derive(Default)]
struct RecentChanges {
    /// Position of the first entry, which equals the number of dropped entries.
    first_position: u64,
    entries: VecDeque<(RecordKey, u64)>,
}

/// The changes after a position in the changelog.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ChangeBatch {
    /// The position after the last of these changes.
    pub(super) next_position: u64,
    /// The changed keys and their versions, or `None` if the log does not cover the requested
    /// position.
    pub(super) changed: Option<Vec<(RecordKey, u64)>>,
}

impl Changelog {
    pub(super) fn new(id: u64) -> Self {
        Self { id, changes: Mutex::default() }
    }

    fn changes(&self) -> MutexGuard<'_, RecentChanges> {
        self.changes.lock().unwrap_or_else(fail_if_poisoned)
    }

    /// Appends a change. The record must already be durable and in the catalog at that version.
    pub(super) fn append(&self, key: RecordKey, version: u64) {
        let mut changes = self.changes();
        if changes.entries.len() >= CHANGELOG_ENTRIES_MAX {
            changes.entries.pop_front();
            changes.first_position += 1;
        }
        changes.entries.push_back((key, version));
    }

    /// Returns up to `max` changes after `position` in the log identified by `id`.
    pub(super) fn read_after(&self, id: u64, position: u64, max: usize) -> ChangeBatch {
        let changes = self.changes();
        let end = changes.first_position + changes.entries.len() as u64;
        if id != self.id || position < changes.first_position || position > end {
            return ChangeBatch { next_position: end, changed: None };
        }
        let skip = usize::try_from(position - changes.first_position).unwrap_or(usize::MAX);
        let changed: Vec<_> = changes.entries.iter().skip(skip).take(max).cloned().collect();
        ChangeBatch { next_position: position + changed.len() as u64, changed: Some(changed) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_protocol::record::Kind;

    fn key(n: usize) -> RecordKey {
        RecordKey::new(Kind::Queue, format!("q{n}"))
    }

    #[test]
    fn paging_yields_each_change_once() {
        let log = Changelog::new(7);
        for n in 0..25 {
            log.append(key(n), 1);
        }
        let mut after = 0;
        let mut received = Vec::new();
        loop {
            let batch = log.read_after(7, after, 10);
            let changed = batch.changed.unwrap();
            assert_eq!(batch.next_position, after + changed.len() as u64);
            if changed.is_empty() {
                break;
            }
            received.extend(changed);
            after = batch.next_position;
        }
        assert_eq!(received, (0..25).map(|n| (key(n), 1)).collect::<Vec<_>>());
    }

    #[test]
    fn unknown_log_and_out_of_range_position_are_reported() {
        let log = Changelog::new(7);
        log.append(key(0), 1);
        let unavailable = |next_position| ChangeBatch { next_position, changed: None };
        assert_eq!(log.read_after(8, 0, 10), unavailable(1));
        assert_eq!(log.read_after(7, 2, 10), unavailable(1));
        for n in 0..CHANGELOG_ENTRIES_MAX {
            log.append(key(n), 1);
        }
        let end = CHANGELOG_ENTRIES_MAX as u64 + 1;
        assert_eq!(log.read_after(7, 0, 10), unavailable(end));
        assert_eq!(log.read_after(7, 1, 1).changed, Some(vec![(key(0), 1)]));
        assert_eq!(
            log.read_after(7, end, 10),
            ChangeBatch { next_position: end, changed: Some(Vec::new()) }
        );
    }
}
