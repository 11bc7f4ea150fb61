//! Rows that are durable in the journal but not yet in the tables. Reads check here first.

use super::codec::{Extent, VerifiedValue};
use super::search::{KeyRange, is_below};
use super::{RowKey, Table};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use tertulia_base::inline::RowBytes;
use tertulia_base::spliced::Spliced;

/// The number of rows that fit in one node of a `BTreeMap`.
const NODE_ROWS_MAX: usize = 11;

/// A row's new value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RowValue {
    /// The tag and the bytes.
    Inline(u8, RowBytes),
    /// A value of [`Table::Messages`] before its commit, which turns it into another variant.
    Spliced(u8, Box<Spliced>),
    /// Only values of [`Table::Messages`] stay in the journal.
    InJournal(Extent),
}

impl RowValue {
    pub(super) fn as_verified(&self) -> VerifiedValue<'_> {
        match self {
            Self::Inline(tag, bytes) => VerifiedValue::Inline(*tag, bytes),
            Self::Spliced(..) => unreachable!("only committed rows are read"),
            Self::InJournal(extent) => VerifiedValue::InJournal(*extent),
        }
    }
}

/// The new values of a table's rows. `None` deletes the row.
pub(super) type TableChanges = BTreeMap<RowKey, Option<RowValue>>;
/// The changes of one commit, or of several consecutive commits.
pub(super) type Changes = BTreeMap<Table, TableChanges>;

/// Makes all values contiguous, for a commit that bypasses the journal.
pub(super) fn inline_payloads(changes: &mut Changes) {
    for (_, value) in changes.get_mut(&Table::Messages).into_iter().flatten() {
        if let Some(RowValue::Spliced(tag, bytes)) = value {
            *value = Some(RowValue::Inline(*tag, bytes.to_vec().into()));
        }
    }
}

/// Moves the rows of `later` into `earlier`. For the same key, `later` wins.
pub(super) fn merge_into(earlier: &mut Changes, later: &mut Changes) {
    for (table, rows) in later.iter_mut().filter(|(_, rows)| !rows.is_empty()) {
        let merged = earlier.entry(*table).or_default();

        // Popping leaves the map its root node, so that the next small commit allocates nothing.
        // But it would rebalance a larger map after each row.
        if rows.len() <= NODE_ROWS_MAX {
            merged.extend(std::iter::from_fn(|| rows.pop_first()));
        } else {
            merged.extend(std::mem::take(rows));
        }
    }
}

/// The changes of the two segments that have not been checkpointed yet.
#[derive(Default)]
pub(super) struct Memtable {
    /// The changes of the segment that is being written.
    active: Changes,
    /// The changes of the previous segment, until its checkpoint is durable.
    frozen: Arc<Changes>,
}

impl Memtable {
    /// Takes a commit's rows, and returns the number of rows changed in the active segment so far.
    pub(super) fn insert(&mut self, changes: &mut Changes) -> usize {
        merge_into(&mut self.active, changes);
        self.active.values().map(BTreeMap::len).sum()
    }

    /// Freezes the active segment's changes and returns them. The previously frozen changes must
    /// have been released.
    pub(super) fn freeze(&mut self) -> Arc<Changes> {
        self.frozen = Arc::new(std::mem::take(&mut self.active));
        self.frozen.clone()
    }

    /// Drops the frozen changes once they are in the tables.
    pub(super) fn release(&mut self) {
        self.frozen = Arc::default();
    }

    /// Returns the latest change of a row, or `None` if the tables are up to date for it.
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<&Option<RowValue>> {
        [&self.active, &self.frozen].into_iter().find_map(|changes| changes.get(&table)?.get(key))
    }

    /// Returns the changes in a range, including deletions, up to the `limit`th written row.
    pub(super) fn range(&self, table: Table, range: KeyRange, limit: usize) -> TableChanges {
        let (from, to) = range;
        let [mut newer, mut older] = [&self.active, &self.frozen].map(|changes| {
            changes
                .get(&table)
                .into_iter()
                .flat_map(|rows| rows.range::<[u8], _>((from, Bound::Unbounded)))
                .take_while(|(key, _)| is_below(to, key))
                .peekable()
        });

        // Merge the two in key order. If both have a key, the newer change wins.
        let mut found = Vec::new();
        let mut written = 0;
        while written < limit {
            let next_new = newer.peek().map(|(key, _)| *key);
            let old = older.next_if(|(key, _)| next_new.is_none_or(|new| *key < new));
            let Some((key, value)) = old.or_else(|| newer.next()) else { break };
            older.next_if(|(old, _)| *old == key);

            written += usize::from(value.is_some());
            found.push((key.clone(), value.clone()));
        }
        found.into_iter().collect()
    }
}
