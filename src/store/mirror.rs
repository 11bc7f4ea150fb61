//! A second copy of the tables that hold metadata.
//!
//! A corrupt row in another table can be derived again, or affects only one queue. But a node
//! cannot start without its own rows, and a member that has lost votes must give up its store, with
//! any queue that has no other replica. So each of these rows is written twice in one transaction,
//! and a corrupt copy is restored from the other (CorruptIsNotAbsent).

use super::codec::{self, HEADER_BYTES, Row, VerifiedValue};
use super::database::{Rows, begin_durable, definition};
use super::memtable::{RowValue, TableChanges};
use super::rebuild::{self, Definition};
use super::{ReadError, Table};
use redb::{Database, ReadableDatabase, WriteTransaction};
use std::collections::BTreeSet;

/// The tables that have a mirror.
pub(super) const MIRRORED: [Table; 3] = [Table::Node, Table::Records, Table::Acceptors];
/// The mirrored tables that [`synchronize`] repairs. The node's own rows are repaired before it runs.
const RECORD_TABLES: [Table; 2] = [Table::Records, Table::Acceptors];

/// One of the two copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowCopy {
    Table,
    Mirror,
}

impl RowCopy {
    /// Converts between a row's tag and the tag stored in this copy. The mirror inverts the tag,
    /// because a deduplicating disk would otherwise keep only one copy of the identical pages.
    pub(super) fn tag(self, tag: u8) -> u8 {
        match self {
            Self::Table => tag,
            Self::Mirror => !tag,
        }
    }

    /// Restores the original tag of a row that was read from this copy.
    pub(super) fn row(self, Row { tag, bytes }: Row) -> Row {
        Row { tag: self.tag(tag), bytes }
    }

    /// Returns the redb table that holds this copy of `table`.
    pub(super) fn definition(self, table: Table) -> Definition<'static> {
        match (self, table) {
            (Self::Table, _) => definition(table),
            (Self::Mirror, Table::Node) => Definition::new("node_mirror"),
            (Self::Mirror, Table::Records) => Definition::new("records_mirror"),
            (Self::Mirror, Table::Acceptors) => Definition::new("acceptors_mirror"),
            (Self::Mirror, _) => unreachable!("{table:?} has no mirror"),
        }
    }

    /// Converts a value of this copy to its form in the other. A corrupt one stays as it is.
    fn convert(self, key: &[u8], stored: &[u8]) -> Vec<u8> {
        let mut copied = stored.to_vec();
        if let Some(VerifiedValue::Inline(tag, bytes)) = codec::parse(key, stored) {
            codec::encode_into(&mut copied, key, self.other().tag(self.tag(tag)), bytes);
        }
        copied
    }

    fn other(self) -> Self {
        match self {
            Self::Table => Self::Mirror,
            Self::Mirror => Self::Table,
        }
    }
}

/// Applies changes to both copies of a table.
pub(super) fn put_rows(
    transaction: &WriteTransaction,
    table: Table,
    rows: &TableChanges,
) -> Result<(), redb::Error> {
    for copy in [RowCopy::Table, RowCopy::Mirror] {
        let mut target = transaction.open_table(copy.definition(table))?;
        for (key, row) in rows {
            let Some(RowValue::Inline(tag, bytes)) = row else {
                target.remove(&key[..])?;
                continue;
            };
            let mut stored = target.insert_reserve(&key[..], HEADER_BYTES + bytes.len())?;
            codec::encode_into(stored.as_mut(), key, copy.tag(*tag), bytes);
        }
    }
    Ok(())
}

/// The contents of a copy whose pages are all readable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    /// Covers the intact rows.
    checksum: u32,
    corrupt_rows: u64,
}

/// Reads one copy of a table. Returns `None` if it has a corrupt page.
fn summarize(
    database: &Database,
    copy: RowCopy,
    table: Table,
) -> Result<Option<Summary>, redb::Error> {
    let mut summary = Summary::default();
    let gaps = rebuild::walk(&database.begin_read()?, copy.definition(table), |key, stored| {
        if let Some(VerifiedValue::Inline(tag, bytes)) = codec::parse(key, stored) {
            let header = codec::header(key, copy.tag(tag), [bytes]);
            summary.checksum = crc32c::crc32c_append(summary.checksum, &header);
        } else {
            summary.corrupt_rows += 1;
        }
        Ok(())
    })?;

    Ok(gaps.is_empty().then_some(summary))
}

/// Replaces one copy of a table with the other, whose pages must be readable.
fn overwrite(database: &Database, target: RowCopy, table: Table) -> Result<(), redb::Error> {
    let source = target.other();
    let transaction = begin_durable(database)?;
    if rebuild::is_readable(database, target.definition(table))? {
        transaction.delete_table(target.definition(table))?;
    } else {
        rebuild::set_aside(&transaction, target.definition(table))?;
    }

    let mut rows = transaction.open_table(target.definition(table))?;
    let gaps = rebuild::walk(&database.begin_read()?, source.definition(table), |key, stored| {
        rows.insert(key, &source.convert(key, stored)[..])?;
        Ok(())
    })?;
    if !gaps.is_empty() {
        return Err(redb::Error::Corrupted(format!("{table:?} became corrupt while being copied")));
    }

    drop(rows);
    Ok(transaction.commit()?)
}

/// Replaces the corrupt rows in one copy of a table, whose pages must be readable, with those that
/// are intact in the other. Returns whether there were any.
fn patch(database: &Database, target: RowCopy, table: Table) -> Result<bool, redb::Error> {
    let snapshot = database.begin_read()?;
    let mut corrupt_keys = BTreeSet::new();
    rebuild::walk(&snapshot, target.definition(table), |key, stored| {
        corrupt_keys.extend(codec::parse(key, stored).is_none().then(|| key.to_vec()));
        Ok(())
    })?;

    let source = target.other();
    let mut restored = Vec::new();
    rebuild::walk(&snapshot, source.definition(table), |key, stored| {
        if corrupt_keys.contains(key) && codec::parse(key, stored).is_some() {
            restored.push((key.to_vec(), source.convert(key, stored)));
        }
        Ok(())
    })?;
    if restored.is_empty() {
        return Ok(false);
    }

    let transaction = begin_durable(database)?;
    let mut rows = transaction.open_table(target.definition(table))?;
    for (key, stored) in &restored {
        rows.insert(&key[..], &stored[..])?;
    }

    drop(rows);
    transaction.commit()?;
    Ok(true)
}

/// Like [`summarize`], but first restores the corrupt rows that the other copy has.
fn patch_and_summarize(
    database: &Database,
    copy: RowCopy,
    table: Table,
) -> Result<Option<Summary>, redb::Error> {
    let summary = summarize(database, copy, table)?;
    if summary.is_none_or(|it| it.corrupt_rows == 0) || !patch(database, copy, table)? {
        return Ok(summary);
    }

    report_restored(table);
    summarize(database, copy, table)
}

/// Makes both copies of the records and of the votes equal when the store is opened. A table with a
/// corrupt page and no usable mirror is left to the rebuild, after which this must run again.
pub(super) fn synchronize(database: &Database) -> Result<(), redb::Error> {
    let is_intact = |copy: Option<Summary>| copy.is_some_and(|it| it.corrupt_rows == 0);

    for table in RECORD_TABLES {
        // Each copy may have the only intact version of some row, so none is overwritten before that.
        let primary = patch_and_summarize(database, RowCopy::Table, table)?;
        let mirror = patch_and_summarize(database, RowCopy::Mirror, table)?;

        let target = if is_intact(mirror) && !is_intact(primary) {
            RowCopy::Table
        } else if primary.is_some() && primary != mirror {
            RowCopy::Mirror
        } else {
            continue;
        };

        overwrite(database, target, table)?;
        report_restored(table);
    }

    Ok(())
}

/// Restores the corrupt rows that reads have found, and forgets those that were overwritten since.
pub(super) fn restore_rows(rows: &Rows) -> Result<(), redb::Error> {
    let corrupt = rows.corrupt_metadata().clone();
    for (table, key) in corrupt {
        if let Err(ReadError::Corrupt(_)) = rows.get_from_copy(RowCopy::Table, table, &key) {
            let Ok(Some(row)) = rows.get_from_copy(RowCopy::Mirror, table, &key) else { continue };
            let change =
                (key.as_slice().into(), Some(RowValue::Inline(row.tag, row.bytes.to_vec().into())));
            rows.commit(|transaction| put_rows(transaction, table, &[change].into()))?;
            report_restored(table);
        }
        rows.corrupt_metadata().remove(&(table, key));
    }
    Ok(())
}

pub(super) fn report_restored(table: Table) {
    tracing::warn!(?table, "restored corrupt metadata from its second copy; check the disk");
    rebuild::count_repair();
}
