//! Searches in a table whose keys may be damaged. A row's absence is believed only between two sound
//! neighbours in order, and a scan reports each damaged row that may belong to its range.

use super::codec::{self, Row};
use super::database::read_error;
use super::{Corrupt, ReadError, ScannedRow, Table};
use redb::{ReadOnlyTable, ReadableTableMetadata};
use std::ops::Bound;

/// A table as it was when a read began.
pub(super) type Snapshot = ReadOnlyTable<&'static [u8], &'static [u8]>;
/// A row as the tree has it, with its key; not verified.
type RawRow =
    (redb::AccessGuard<'static, &'static [u8]>, redb::AccessGuard<'static, &'static [u8]>);

/// Turns a stored form into a row, whole or bare.
pub(super) type Decode = fn(&[u8], &[u8]) -> Option<Row>;

/// The last or the first row of a range.
fn neighbour(
    table: Table,
    rows: &Snapshot,
    range: (Bound<&[u8]>, Bound<&[u8]>),
    last: bool,
) -> Result<Option<RawRow>, ReadError> {
    let mut range = rows.range::<&[u8]>(range).map_err(|e| read_error(table, e))?;
    let entry = if last { range.next_back() } else { range.next() };
    entry.transpose().map_err(|e| read_error(table, e))
}

/// `Ok` when the key's absence can be believed: its place lies between rows that are sound and in
/// order. A wrong key in a leaf misleads a search only to a place next to itself; one in a branch
/// only to the edge of a wrong leaf, where the order shows it.
pub(super) fn expect_absence(table: Table, rows: &Snapshot, key: &[u8]) -> Result<(), ReadError> {
    if rows.is_empty().map_err(|e| read_error(table, e))? {
        return Ok(());
    }
    let before = neighbour(table, rows, (Bound::Unbounded, Bound::Excluded(key)), true)?;
    let after = neighbour(table, rows, (Bound::Included(key), Bound::Unbounded), false)?;
    if before.is_none() && after.is_none() {
        return Err(out_of_order(table));
    }
    for (entry, is_before) in [(before, true), (after, false)] {
        let Some((near, stored)) = entry else { continue };
        if !codec::is_sound(near.value(), stored.value()) {
            return Err(Corrupt { table, key: key.to_vec() }.into());
        }
        if near.value() == key || (near.value() < key) != is_before {
            return Err(out_of_order(table));
        }
    }
    Ok(())
}

/// Rows that a search for the lower bound may have jumped over: it compares keys, and a damaged one can
/// mislead it. Walks back row by row to the first sound one before the range.
pub(super) fn rows_before(
    table: Table,
    rows: &Snapshot,
    (from, to): (Bound<&[u8]>, Bound<&[u8]>),
    decode: Decode,
) -> Result<Vec<ScannedRow>, ReadError> {
    let mut found = Vec::new();
    let before = rows.range::<&[u8]>((Bound::Unbounded, gap_before(from)));
    for entry in before.map_err(|e| read_error(table, e))?.rev() {
        let (key, stored) = entry.map_err(|e| read_error(table, e))?;
        let key = key.value();
        match decode(key, stored.value()) {
            None => found.push((key.to_vec(), Err(Corrupt { table, key: key.to_vec() }))),
            Some(_) if !is_from(from, key) => break,
            Some(row) if is_below(to, key) => found.push((key.to_vec(), Ok(row))),
            Some(_) => {}
        }
    }
    found.reverse();
    Ok(found)
}

/// Walks forward from the bound by place, not by key, until a sound row lies beyond the end.
pub(super) fn collect(
    table: Table,
    rows: &Snapshot,
    (from, to): (Bound<&[u8]>, Bound<&[u8]>),
    limit: usize,
    decode: Decode,
    found: &mut Vec<ScannedRow>,
) -> Result<(), ReadError> {
    let mut taken = found.iter().filter(|(_, row)| row.is_ok()).count();
    let mut last: Option<Vec<u8>> = None;
    for entry in rows.range::<&[u8]>((from, Bound::Unbounded)).map_err(|e| read_error(table, e))? {
        if taken >= limit {
            return Ok(());
        }
        let (key, stored) = entry.map_err(|e| read_error(table, e))?;
        let key = key.value();
        let Some(row) = decode(key, stored.value()) else {
            found.push((key.to_vec(), Err(Corrupt { table, key: key.to_vec() })));
            continue;
        };
        if last.as_deref().is_some_and(|last| key <= last) {
            return Err(out_of_order(table));
        }
        last = Some(key.to_vec());
        if !is_below(to, key) {
            return Ok(());
        }
        if is_from(from, key) {
            found.push((key.to_vec(), Ok(row)));
            taken += 1;
        }
    }
    Ok(())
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

fn is_below(to: Bound<&[u8]>, key: &[u8]) -> bool {
    match to {
        Bound::Included(end) => key <= end,
        Bound::Excluded(end) => key < end,
        Bound::Unbounded => true,
    }
}

fn is_from(from: Bound<&[u8]>, key: &[u8]) -> bool {
    match from {
        Bound::Included(start) => key >= start,
        Bound::Excluded(start) => key > start,
        Bound::Unbounded => true,
    }
}
