//! The records that changed at this node since it started, in order: other nodes ask only for what is new.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tertulia_base::limits::FEED_CHANGES_MAX;
use tertulia_protocol::record::RecordKey;

/// The log of recent changes. Differences older than the log are found by comparing digests.
pub(super) struct Feed {
    /// Drawn at random at each start: positions in the feed of an earlier run are not valid.
    pub(super) id: u64,
    changes: Mutex<RecentChanges>,
}

#[derive(Default)]
struct RecentChanges {
    /// How many changes were dropped, which is also the position of the first one in `list`.
    first: u64,
    list: VecDeque<(RecordKey, u64)>,
}

/// The changes after a position in the feed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct News {
    /// The position after the last of these changes.
    pub(super) upto: u64,
    /// The changed records and their versions; `None`: the feed does not go back to that position.
    pub(super) changed: Option<Vec<(RecordKey, u64)>>,
}

impl Feed {
    pub(super) fn new(id: u64) -> Self {
        Self { id, changes: Mutex::default() }
    }

    fn changes(&self) -> MutexGuard<'_, RecentChanges> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends a record that is durable and in the catalog at that version.
    pub(super) fn note(&self, key: RecordKey, version: u64) {
        let mut changes = self.changes();
        if changes.list.len() >= FEED_CHANGES_MAX {
            changes.list.pop_front();
            changes.first += 1;
        }
        changes.list.push_back((key, version));
    }

    /// At most `max` changes after the position `after` of the feed `id`.
    pub(super) fn after(&self, id: u64, after: u64, max: usize) -> News {
        let changes = self.changes();
        let end = changes.first + changes.list.len() as u64;
        if id != self.id || after < changes.first || after > end {
            return News { upto: end, changed: None };
        }
        let skip = usize::try_from(after - changes.first).unwrap_or(usize::MAX);
        let changed: Vec<_> = changes.list.iter().skip(skip).take(max).cloned().collect();
        News { upto: after + changed.len() as u64, changed: Some(changed) }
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
    fn paging_through_the_feed_yields_each_change_once() {
        let feed = Feed::new(7);
        for n in 0..25 {
            feed.note(key(n), 1);
        }
        let (mut after, mut heard) = (0, Vec::new());
        loop {
            let news = feed.after(7, after, 10);
            let changed = news.changed.unwrap();
            assert_eq!(news.upto, after + changed.len() as u64);
            if changed.is_empty() {
                break;
            }
            heard.extend(changed);
            after = news.upto;
        }
        assert_eq!(heard, (0..25).map(|n| (key(n), 1)).collect::<Vec<_>>());
    }

    #[test]
    fn another_life_a_place_to_come_and_what_is_forgotten_are_said() {
        let feed = Feed::new(7);
        feed.note(key(0), 1);
        let forgotten = |upto| News { upto, changed: None };
        assert_eq!(feed.after(8, 0, 10), forgotten(1));
        assert_eq!(feed.after(7, 2, 10), forgotten(1));
        for n in 0..FEED_CHANGES_MAX {
            feed.note(key(n), 1);
        }
        let end = FEED_CHANGES_MAX as u64 + 1;
        assert_eq!(feed.after(7, 0, 10), forgotten(end));
        assert_eq!(feed.after(7, 1, 1).changed, Some(vec![(key(0), 1)]));
        assert_eq!(feed.after(7, end, 10), News { upto: end, changed: Some(Vec::new()) });
    }
}
