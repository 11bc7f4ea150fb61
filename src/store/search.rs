//! Reads of one table. Keys are verified with their page, so a damaged row has the right key and only lacks its value.

use super::codec::{self, Row, VerifiedValue};
use super::database::read_error;
use super::journal::Journal;
use super::memtable::TableChanges;
use super::{CorruptRow, ReadError, Table};
use bytes::Bytes;
use redb::ReadOnlyTable;
use std::ops::Bound;

/// A table as it was when a read began.
pub(super) type Snapshot = ReadOnlyTable<&'static [u8], &'static [u8]>;
/// The lower and the upper bound of some keys.
pub(super) type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);
/// A key and what is wanted of its row, or that the row is corrupt.
pub(super) type FoundRow<T> = (Vec<u8>, Result<T, CorruptRow>);

/// What a search keeps of a row: all of it, or its size.
pub(super) trait RowView: Sized {
    /// Whether a payload that the disk fails to read counts as corrupt. Otherwise the search fails.
    const TOLERATES_READ_ERRORS: bool;
    fn from_bytes(tag: u8, bytes: &[u8]) -> Self;
    fn from_row(row: Row) -> Self;
}

impl RowView for Row {
    const TOLERATES_READ_ERRORS: bool = false;

    fn from_bytes(tag: u8, bytes: &[u8]) -> Self {
        Self { tag, bytes: Bytes::copy_from_slice(bytes) }
    }

    fn from_row(row: Row) -> Self {
        row
    }
}

impl RowView for usize {
    // Keys are listed in order to delete them, which a bad sector must not prevent.
    const TOLERATES_READ_ERRORS: bool = true;

    fn from_bytes(_: u8, bytes: &[u8]) -> Self {
        bytes.len()
    }

    fn from_row(row: Row) -> Self {
        row.bytes.len()
    }
}

/// Reads a value, from the journal if it lies there.
pub(super) fn load<T: RowView>(
    journal: &Journal,
    (table, key): (Table, &[u8]),
    value: VerifiedValue,
) -> Result<Result<T, CorruptRow>, ReadError> {
    Ok(match value {
        VerifiedValue::Inline(tag, bytes) => Ok(T::from_bytes(tag, bytes)),
        VerifiedValue::InJournal(extent) => {
            let row = match journal.payload(extent) {
                Err(_) if T::TOLERATES_READ_ERRORS => None,
                stored => codec::decode(key, stored?.into()),
            };
            row.map(T::from_row).ok_or_else(|| CorruptRow { table, key: key.to_vec() })
        }
    })
}

/// One search in one table.
pub(super) struct TableSearch<'a> {
    pub(super) table: Table,
    pub(super) rows: &'a Snapshot,
    pub(super) journal: &'a Journal,
}

impl TableSearch<'_> {
    fn row<T: RowView>(
        &self,
        key: &[u8],
        stored: &[u8],
    ) -> Result<Result<T, CorruptRow>, ReadError> {
        match codec::parse(key, stored) {
            Some(value) => load(self.journal, (self.table, key), value),
            None => Ok(Err(CorruptRow { table: self.table, key: key.to_vec() })),
        }
    }

    /// The row under a key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Row>, ReadError> {
        let stored = self.rows.get(key).map_err(|e| read_error(self.table, e))?;
        stored.map(|stored| Ok(self.row(key, stored.value())??)).transpose()
    }

    /// The first `limit` sound rows of a range, and the damaged ones among them. Skips the rows that have a later
    /// change in `recent`.
    pub(super) fn scan<T: RowView>(
        &self,
        range: KeyRange,
        limit: usize,
        recent: &TableChanges,
    ) -> Result<Vec<FoundRow<T>>, ReadError> {
        let mut rows = self.rows.range::<&[u8]>(range).map_err(|e| read_error(self.table, e))?;
        let (mut found, mut intact) = (Vec::new(), 0);
        while intact < limit {
            let Some(entry) = rows.next() else { break };
            let (key, stored) = entry.map_err(|e| read_error(self.table, e))?;
            if !recent.contains_key(key.value()) {
                let row = self.row(key.value(), stored.value())?;
                intact += usize::from(row.is_ok());
                found.push((key.value().to_vec(), row));
            }
        }
        Ok(found)
    }
}

/// Puts the rows that the memtable has written among those of a scan of the tables, up to `limit` sound ones.
pub(super) fn merge<T: RowView>(
    journal: &Journal,
    table: Table,
    (scanned, recent): (Vec<FoundRow<T>>, TableChanges),
    limit: usize,
) -> Result<Vec<FoundRow<T>>, ReadError> {
    if recent.is_empty() {
        return Ok(scanned);
    }
    let mut scanned = scanned.into_iter().peekable();
    let mut recent = recent.into_iter().filter_map(|(key, value)| Some((key, value?))).peekable();
    let (mut merged, mut intact) = (Vec::new(), 0);
    while intact < limit {
        let is_next = |(key, _): &FoundRow<T>| recent.peek().is_none_or(|(other, _)| key < other);
        let (key, row) = match scanned.next_if(is_next) {
            Some(row) => row,
            None => {
                let Some((key, value)) = recent.next() else { break };
                let row = load(journal, (table, &key), value.as_verified())?;
                (key, row)
            }
        };
        intact += usize::from(row.is_ok());
        merged.push((key, row));
    }
    Ok(merged)
}

pub(super) fn is_below(to: Bound<&[u8]>, key: &[u8]) -> bool {
    match to {
        Bound::Included(end) => key <= end,
        Bound::Excluded(end) => key < end,
        Bound::Unbounded => true,
    }
}
