//! The rows that are durable in the journal and not yet in the tables. A read looks here first.

use super::Table;
use super::codec::{Extent, VerifiedValue};
use super::search::{KeyRange, is_below};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// A row's new value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RowValue {
    /// Its tag and bytes.
    Inline(u8, Vec<u8>),
    /// Only the values of [`Table::Messages`] stay in the journal.
    InJournal(Extent),
}

impl RowValue {
    pub(super) fn as_verified(&self) -> VerifiedValue<'_> {
        match self {
            Self::Inline(tag, bytes) => VerifiedValue::Inline(*tag, bytes),
            Self::InJournal(extent) => VerifiedValue::InJournal(*extent),
        }
    }
}

/// The new values of a table's rows; `None` removes the row.
pub(super) type TableChanges = BTreeMap<Vec<u8>, Option<RowValue>>;
/// What one commit does, or many in a row.
pub(super) type Changes = BTreeMap<Table, TableChanges>;

/// Adds later changes to earlier ones.
pub(super) fn merge_into(earlier: &mut Changes, later: Changes) {
    for (table, rows) in later {
        earlier.entry(table).or_default().extend(rows);
    }
}

/// The changes of the two segments that the tables lack.
#[derive(Default)]
pub(super) struct Memtable {
    /// Those of the segment that is being written.
    active: Changes,
    /// Those of the segment before, until its checkpoint is durable.
    frozen: Arc<Changes>,
}

impl Memtable {
    /// Adds a commit; returns how many rows the active segment has changed by now.
    pub(super) fn insert(&mut self, changes: Changes) -> usize {
        merge_into(&mut self.active, changes);
        self.active.values().map(BTreeMap::len).sum()
    }

    /// Ends the active segment; returns its changes. Those of the segment before must be released.
    pub(super) fn freeze(&mut self) -> Arc<Changes> {
        self.frozen = Arc::new(std::mem::take(&mut self.active));
        self.frozen.clone()
    }

    /// Forgets the frozen changes: the tables have them.
    pub(super) fn release(&mut self) {
        self.frozen = Arc::default();
    }

    /// The last change of a row; `None`: the tables know the row best.
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<&Option<RowValue>> {
        [&self.active, &self.frozen].into_iter().find_map(|changes| changes.get(&table)?.get(key))
    }

    /// The first changes in a range, up to the one that writes the `limit`th row.
    pub(super) fn range(&self, table: Table, (from, to): KeyRange, limit: usize) -> TableChanges {
        let [mut newer, mut older] = [&self.active, &self.frozen].map(|changes| {
            let rows = changes.get(&table).into_iter();
            let rows = rows.flat_map(|rows| rows.range::<[u8], _>((from, Bound::Unbounded)));
            rows.take_while(|(key, _)| is_below(to, key)).peekable()
        });
        let (mut found, mut written) = (Vec::new(), 0);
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
