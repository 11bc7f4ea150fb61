//! Rebuilds tables that have damaged pages, when the store is opened [R8].
//!
//! redb can neither change nor free a page that it cannot read. So the readable rows are copied into a new table, and
//! the old one stays in the file under another name. The same transaction records which ranges of keys were lost: a
//! row that is absent there is unknown, until the store's owner has dealt with the range.

use super::Table;
use super::database::{begin_durable, definition};
use super::memtable::{RowValue, TableChanges};
use super::mirror;
use super::paged_file::CorruptPage;
use super::schema::{LOST_KEY, own_row};
use super::search::Snapshot;
use redb::{
    Database, ReadTransaction, ReadableDatabase, TableDefinition, TableHandle, WriteTransaction,
};
use serde::{Deserialize, Serialize};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use tertulia_base::encode::encode;

/// Length of the keys with which the end of a damaged page is searched. Intact rows whose keys share so many bytes
/// with that end may be skipped, and then count as lost.
const PROBE_BYTES: usize = 64;

type Definition<'a> = TableDefinition<'a, &'static [u8], &'static [u8]>;

/// The keys between two rows that were kept; `None`: the start or the end of the table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    after: Option<Vec<u8>>,
    before: Option<Vec<u8>>,
}

/// A range of keys whose rows, if there were any, were lost with damaged pages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRange {
    table: u8,
    gap: Gap,
}

impl LostRange {
    /// Whether the range belongs to this table.
    #[must_use]
    pub fn is_in(&self, table: Table) -> bool {
        self.table == table.number()
    }

    /// Whether a key that starts with `prefix` can be in the range.
    #[must_use]
    pub fn overlaps(&self, prefix: &[u8]) -> bool {
        let Gap { after, before } = &self.gap;
        after.as_deref().is_none_or(|after| after < prefix || after.starts_with(prefix))
            && before.as_deref().is_none_or(|before| before > prefix)
    }
}

/// The ranges in the row [`LOST_KEY`]; `None`: the row is empty, which means that anything may be lost.
pub(super) fn decode_ranges(bytes: &[u8]) -> Option<Vec<LostRange>> {
    postcard::from_bytes(bytes).ok()
}

/// Reads all pages of a table, and returns whether they are intact.
pub(super) fn is_readable(database: &Database, table: Definition) -> Result<bool, redb::Error> {
    Ok(walk(&database.begin_read()?, table, |_, _| Ok(()))?.is_empty())
}

/// Whether all pages of all tables are intact, including tables that were set aside.
pub(super) fn is_all_readable(database: &Database) -> Result<bool, redb::Error> {
    let snapshot = database.begin_read()?;
    for table in snapshot.list_tables()? {
        if !is_readable(database, TableDefinition::new(table.name()))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Renames a damaged table. Deleting it would have to read all of its pages.
pub(super) fn set_aside(
    transaction: &WriteTransaction,
    table: Definition,
) -> Result<(), redb::Error> {
    let name = format!("damaged_{}", transaction.list_tables()?.count());
    Ok(transaction.rename_table(table, Definition::new(&name))?)
}

/// Reads all tables, and replaces those that have damaged pages. `own_rows` are the rows of [`Table::Node`], which is
/// repaired from its mirror instead.
pub(super) fn rebuild(database: &Database, own_rows: &TableChanges) -> Result<(), redb::Error> {
    tracing::warn!("found a corrupt page; verifying all tables");
    let (snapshot, transaction) = (database.begin_read()?, begin_durable(database)?);
    let mut lost = Vec::new();
    for table in Table::ALL {
        if table != Table::Node && !is_readable(database, definition(table))? {
            lost.extend(replace(&snapshot, &transaction, table)?);
        }
    }
    let earlier = match own_rows.get(LOST_KEY) {
        None => Some(Vec::new()),
        Some(Some(RowValue::Inline(_, bytes))) => decode_ranges(bytes),
        Some(_) => None,
    };
    if let Some(earlier) = earlier.filter(|_| !lost.is_empty()) {
        lost.extend(earlier);
        mirror::put_rows(&transaction, &[own_row(LOST_KEY, encode(&lost, 256))].into())?;
    }
    drop(snapshot);
    // Also without changes: if redb's own pages are damaged, the start should fail, and not each first checkpoint.
    Ok(transaction.commit()?)
}

/// Replaces a table by a new one with its readable rows.
pub(super) fn replace(
    snapshot: &ReadTransaction,
    transaction: &WriteTransaction,
    table: Table,
) -> Result<Vec<LostRange>, redb::Error> {
    set_aside(transaction, definition(table))?;
    let mut new_table = transaction.open_table(definition(table))?;
    let gaps = walk(snapshot, definition(table), |key, stored| {
        new_table.insert(key, stored)?;
        Ok(())
    })?;
    let (name, ranges) = (table.name(), gaps.len());
    tracing::error!(name, ranges, "rebuilt a table without the rows in its corrupt pages");
    Ok(gaps.into_iter().map(|gap| LostRange { table: table.number(), gap }).collect())
}

/// The ranges that replacing all damaged tables would lose.
pub(super) fn assess_loss(snapshot: &ReadTransaction) -> Result<Vec<LostRange>, redb::Error> {
    let mut ranges = Vec::new();
    for table in Table::ALL {
        let gaps = walk(snapshot, definition(table), |_, _| Ok(()))?;
        ranges.extend(gaps.into_iter().map(|gap| LostRange { table: table.number(), gap }));
    }
    Ok(ranges)
}

fn catch_corruption<T>(read: impl FnOnce() -> T) -> Result<T, CorruptPage> {
    catch_unwind(AssertUnwindSafe(read)).map_err(|panic| match panic.downcast::<CorruptPage>() {
        Ok(page) => *page,
        Err(other) => resume_unwind(other),
    })
}

/// Calls `visit` with the key and the stored value of every readable row, and returns the gaps between them.
fn walk(
    snapshot: &ReadTransaction,
    table: Definition,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), redb::Error>,
) -> Result<Vec<Gap>, redb::Error> {
    let Ok(rows) = catch_corruption(|| snapshot.open_table(table)) else {
        return Ok(vec![Gap::default()]);
    };
    let rows = rows?;
    let (mut gaps, mut open_gap) = (Vec::new(), None::<Gap>);
    let (mut from, mut last) = (Some(Vec::new()), None::<Vec<u8>>);
    while let Some(start) = from.take() {
        let mut range = rows.range::<&[u8]>(&start[..]..)?;
        let corrupt_page = loop {
            let (key, stored) = match catch_corruption(|| range.next()) {
                Ok(Some(entry)) => entry?,
                Ok(None) => break None,
                Err(page) => break Some(page),
            };
            let key = key.value();
            gaps.extend(open_gap.take().map(|gap| Gap { before: Some(key.to_vec()), ..gap }));
            visit(key, stored.value())?;
            key.clone_into(last.get_or_insert_default());
        };
        if let Some(page) = corrupt_page {
            open_gap.get_or_insert_with(|| Gap { after: last.clone(), before: None });
            from =
                first_key_after(&rows, last.as_deref().unwrap_or_default().max(&start[..]), page);
        }
    }
    gaps.extend(open_gap);
    Ok(gaps)
}

/// The least key above `floor` from which a scan does not run into a damaged page; `None`: that page ends the table.
/// The keys that lead into a page form a range, so this is a binary search, one bit at a time.
fn first_key_after(rows: &Snapshot, floor: &[u8], page: CorruptPage) -> Option<Vec<u8>> {
    let scan = |key: &[u8]| drop(rows.range::<&[u8]>(key..).map(|mut range| range.next()));
    let mut key = vec![0_u8; PROBE_BYTES];
    for bit in 0..PROBE_BYTES * 8 {
        let mask = 0x80 >> (bit % 8);
        key[bit / 8] |= mask;
        if key[..] > *floor && catch_corruption(|| scan(&key)) != Err(page) {
            key[bit / 8] &= !mask;
        }
    }
    // This is the greatest key that leads into the page. Add one.
    let carry = key.iter().rposition(|byte| *byte < u8::MAX)?;
    key[carry] += 1;
    key[carry + 1..].fill(0);
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_range_encoding_and_overlap() {
        let gap = Gap { after: Some(vec![2, 5]), before: Some(vec![4]) };
        let ranges = vec![LostRange { table: Table::Pending.number(), gap }];
        assert_eq!(encode(&ranges, 0), [1, 7, 1, 2, 2, 5, 1, 1, 4]);
        assert_eq!(
            [1, 2, 3, 4].map(|byte| ranges[0].overlaps(&[byte])),
            [false, true, true, false]
        );
        assert_eq!(decode_ranges(&[]), None);
    }
}
