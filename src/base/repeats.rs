//! Remembers what was logged recently, so that repeats can be counted instead of logged.

use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The recently logged events, by key. `V` is what the table retains of the last repeat.
///
/// The caller bounds the table, because what to do with an event that does not fit depends on the
/// log.
pub struct RepeatTable<K, V = ()>(BTreeMap<K, Entry<V>>);

struct Entry<V> {
    /// When the event or its count was last logged.
    logged_at: Instant,
    /// The number of repeats since then.
    count: u64,
    last: Option<V>,
}

impl<V> Entry<V> {
    fn new() -> Self {
        Self { logged_at: Instant::now(), count: 0, last: None }
    }
}

/// The repeats of an event since it or its count was last logged.
#[derive(Debug, PartialEq, Eq)]
pub struct RepeatCount<K, V> {
    pub key: K,
    /// At least 1.
    pub count: u64,
    /// The time in which the repeats occurred.
    pub period: Duration,
    /// The value of the last repeat.
    pub last: V,
}

impl<K: Ord + Clone, V> Default for RepeatTable<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord + Clone, V> RepeatTable<K, V> {
    pub const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    /// Adds an event, unless the table already has it or has `capacity` entries. Returns whether
    /// it was added.
    pub fn try_insert(&mut self, key: &K, capacity: usize) -> bool {
        let is_added = self.len() < capacity && !self.contains(key);
        if is_added {
            self.0.insert(key.clone(), Entry::new());
        }
        is_added
    }

    /// Counts an event that was not logged, and adds its key if necessary.
    pub fn count(&mut self, key: K, value: V) {
        let entry = self.0.entry(key).or_insert_with(Entry::new);
        entry.count += 1;
        entry.last = Some(value);
    }

    /// Evicts the events that were last logged at least `age` ago. Those that have recurred start a
    /// new period instead, and their counts are returned.
    pub fn expire(&mut self, age: Duration) -> Vec<RepeatCount<K, V>> {
        let mut counts = Vec::new();
        self.0.retain(|key, entry| {
            let period = entry.logged_at.elapsed();
            if period < age {
                return true;
            }
            let Some(last) = entry.last.take() else { return false };
            counts.push(RepeatCount { key: key.clone(), count: entry.count, period, last });
            *entry = Entry::new();
            true
        });
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn event_is_remembered_until_a_period_passes_without_a_repeat() {
        let period = Duration::from_secs(60);
        let mut table = RepeatTable::new();
        let added = ["a", "a", "b", "c"].map(|key| table.try_insert(&key, 2));
        assert_eq!(added, [true, false, true, false]);
        table.count("a", 'x');
        table.count("a", 'y');
        assert_eq!(table.expire(period), []);

        tokio::time::advance(period).await;
        assert_eq!(table.expire(period), [RepeatCount { key: "a", count: 2, period, last: 'y' }]);
        assert!(table.contains(&"a") && !table.contains(&"b"));

        tokio::time::advance(period).await;
        assert_eq!(table.expire(period), []);
        assert!(table.is_empty());
    }
}
