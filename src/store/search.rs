//! Searches in a table whose keys may be damaged. A row's absence is believed only between two sound
//! neighbours in order, and a scan reports each damaged row that may belong to its range.

use super::codec::{self, Row, SoundValue};
use super::database::read_error;
use super::journal::Journal;
use super::memtable::TableChanges;
use super::{Corrupt, ReadError, Table};
use bytes::Bytes;
use redb::{ReadOnlyTable, ReadableTableMetadata};
use std::ops::Bound;

/// A table as it was when a read began.
pub(super) type Snapshot = ReadOnlyTable<&'static [u8], &'static [u8]>;
/// The lower and the upper bound of some keys.
pub(super) type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);
/// A key and what is wanted of its row, or that the row is corrupt.
pub(super) type FoundRow<T> = (Vec<u8>, Result<T, Corrupt>);

/// What a search keeps of a row: all of it, or its size.
pub(super) trait RowView: Sized {
    /// Whether a payload that the disk fails to read counts as corrupt. Otherwise the search fails.
    const TOLERATES_READ_ERRORS: bool;
    fn of_bytes(tag: u8, bytes: &[u8]) -> Self;
    fn of_row(row: Row) -> Self;
}

impl RowView for Row {
    const TOLERATES_READ_ERRORS: bool = false;

    fn of_bytes(tag: u8, bytes: &[u8]) -> Self {
        Self { tag, bytes: Bytes::copy_from_slice(bytes) }
    }

    fn of_row(row: Row) -> Self {
        row
    }
}

impl RowView for usize {
    // Keys are listed in order to delete them, which a bad sector must not prevent.
    const TOLERATES_READ_ERRORS: bool = true;

    fn of_bytes(_: u8, bytes: &[u8]) -> Self {
        bytes.len()
    }

    fn of_row(row: Row) -> Self {
        row.bytes.len()
    }
}

/// Reads a value, from the journal if it lies there.
pub(super) fn load<T: RowView>(
    journal: &Journal,
    (table, key): (Table, &[u8]),
    value: SoundValue,
) -> Result<Result<T, Corrupt>, ReadError> {
    Ok(match value {
        SoundValue::Here(tag, bytes) => Ok(T::of_bytes(tag, bytes)),
        SoundValue::InJournal(extent) => {
            let row = match journal.payload(extent) {
                Err(_) if T::TOLERATES_READ_ERRORS => None,
                stored => codec::decode(key, stored?.into()),
            };
            row.map(T::of_row).ok_or_else(|| Corrupt { table, key: key.to_vec() })
        }
    })
}

/// One search in one table.
pub(super) struct TableSearch<'a> {
    pub(super) table: Table,
    pub(super) rows: &'a Snapshot,
    pub(super) journal: &'a Journal,
    /// Whether the memtable has a later change of a row. Such a row is passed over, sound or not.
    pub(super) is_replaced: &'a dyn Fn(&[u8]) -> bool,
}

impl TableSearch<'_> {
    fn corrupt(&self, key: &[u8]) -> Corrupt {
        Corrupt { table: self.table, key: key.to_vec() }
    }

    fn range(&self, range: KeyRange) -> Result<RawRows, ReadError> {
        self.rows.range::<&[u8]>(range).map_err(|e| read_error(self.table, e))
    }

    /// The row under a key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Row>, ReadError> {
        let Some(stored) = self.rows.get(key).map_err(|e| read_error(self.table, e))? else {
            return self.expect_absence(key).map(|()| None);
        };
        let value = codec::parse(key, stored.value()).ok_or_else(|| self.corrupt(key))?;
        Ok(Some(load(self.journal, (self.table, key), value)??))
    }

    /// `Ok` when the key's absence can be believed: its place lies between rows that are sound and in
    /// order. A wrong key in a leaf misleads a search only to a place next to itself; one in a branch
    /// only to the edge of a wrong leaf, where the order shows it.
    fn expect_absence(&self, key: &[u8]) -> Result<(), ReadError> {
        if self.rows.is_empty().map_err(|e| read_error(self.table, e))? {
            return Ok(());
        }
        let mut before = self.range((Bound::Unbounded, Bound::Excluded(key)))?.rev();
        let mut after = self.range((Bound::Included(key), Bound::Unbounded))?;
        let sides: [(&mut dyn Iterator<Item = _>, bool); 2] =
            [(&mut before, true), (&mut after, false)];
        let mut has_neighbour = false;
        for (side, is_before) in sides {
            for entry in side {
                let (near, stored) = entry.map_err(|e| read_error(self.table, e))?;
                has_neighbour = true;
                match codec::parse(near.value(), stored.value()) {
                    None if (self.is_replaced)(near.value()) => {}
                    None => return Err(self.corrupt(key).into()),
                    Some(_) if near.value() == key || (near.value() < key) != is_before => {
                        return Err(out_of_order(self.table));
                    }
                    Some(_) => break,
                }
            }
        }
        if has_neighbour { Ok(()) } else { Err(out_of_order(self.table)) }
    }

    /// The first `limit` sound rows of a range, and the damaged ones that may belong to it.
    pub(super) fn scan<T: RowView>(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> Result<Vec<FoundRow<T>>, ReadError> {
        let mut found = self.rows_before(range)?;
        self.collect(range, limit, &mut found).map(|()| found)
    }

    /// The row for a scan's result, unless it is replaced. `value`: `None` if it is damaged.
    fn found<T: RowView>(
        &self,
        key: &[u8],
        value: Option<SoundValue>,
    ) -> Result<Option<FoundRow<T>>, ReadError> {
        if (self.is_replaced)(key) {
            return Ok(None);
        }
        let row = match value {
            Some(value) => load(self.journal, (self.table, key), value)?,
            None => Err(self.corrupt(key)),
        };
        Ok(Some((key.to_vec(), row)))
    }

    /// Rows that a search for the lower bound may have jumped over: it compares keys, and a damaged one can
    /// mislead it. Walks back row by row to the first sound one before the range.
    fn rows_before<T: RowView>(&self, (from, to): KeyRange) -> Result<Vec<FoundRow<T>>, ReadError> {
        let mut found = Vec::new();
        for entry in self.range((Bound::Unbounded, gap_before(from)))?.rev() {
            let (key, stored) = entry.map_err(|e| read_error(self.table, e))?;
            let key = key.value();
            match codec::parse(key, stored.value()) {
                Some(_) if !is_from(from, key) => break,
                Some(_) if !is_below(to, key) => {}
                value => found.extend(self.found(key, value)?),
            }
        }
        found.reverse();
        Ok(found)
    }

    /// Walks forward from the bound by place, not by key, until a sound row lies beyond the end.
    fn collect<T: RowView>(
        &self,
        (from, to): KeyRange,
        limit: usize,
        found: &mut Vec<FoundRow<T>>,
    ) -> Result<(), ReadError> {
        let mut taken = found.iter().filter(|(_, row)| row.is_ok()).count();
        let mut last: Option<Vec<u8>> = None;
        for entry in self.range((from, Bound::Unbounded))? {
            if taken >= limit {
                return Ok(());
            }
            let (key, stored) = entry.map_err(|e| read_error(self.table, e))?;
            let (key, stored) = (key.value(), stored.value());
            let value = codec::parse(key, stored);
            if value.is_some() {
                if last.as_deref().is_some_and(|last| key <= last) {
                    return Err(out_of_order(self.table));
                }
                key.clone_into(last.get_or_insert_default());
                if !is_below(to, key) {
                    return Ok(());
                }
            }
            if value.is_none() || is_from(from, key) {
                let row = self.found(key, value)?;
                taken += usize::from(row.as_ref().is_some_and(|(_, row)| row.is_ok()));
                found.extend(row);
            }
        }
        Ok(())
    }
}

/// Rows as the tree has them; not verified.
type RawRows = redb::Range<'static, &'static [u8], &'static [u8]>;

/// Puts the rows that the memtable has written among those of a scan of the tables, up to `limit` sound ones.
/// A damaged row keeps its place in the scan, as its key may be wrong.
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
    let (mut merged, mut taken) = (Vec::new(), 0);
    while taken < limit {
        let goes_first = |(key, row): &FoundRow<T>| {
            row.is_err() || recent.peek().is_none_or(|(other, _)| key < other)
        };
        let (key, row) = match scanned.next_if(goes_first) {
            Some(row) => row,
            None => {
                let Some((key, value)) = recent.next() else { break };
                let row = load(journal, (table, &key), value.as_sound())?;
                (key, row)
            }
        };
        taken += usize::from(row.is_ok());
        merged.push((key, row));
    }
    Ok(merged)
}

fn out_of_order(table: Table) -> ReadError {
    ReadError::Damaged { table, why: "its rows are out of order".to_owned() }
}

/// The upper bound of what lies before a lower bound.
fn gap_before(from: Bound<&[u8]>) -> Bound<&[u8]> {
    match from {
        Bound::Included(key) => Bound::Excluded(key),
        Bound::Excluded(key) => Bound::Included(key),
        // Nothing does; the empty key is the least of all.
        Bound::Unbounded => Bound::Excluded(&[]),
    }
}

pub(super) fn is_below(to: Bound<&[u8]>, key: &[u8]) -> bool {
    match to {
        Bound::Included(end) => key <= end,
        Bound::Excluded(end) => key < end,
        Bound::Unbounded => true,
    }
}

pub(super) fn is_from(from: Bound<&[u8]>, key: &[u8]) -> bool {
    match from {
        Bound::Included(start) => key >= start,
        Bound::Excluded(start) => key > start,
        Bound::Unbounded => true,
    }
}
