//! How a store is made, and whether a file is one.

use super::database::{Changes, begin_durable, definition, open_error, put_rows};
use super::journal::Shelf;
use super::{OpenError, Table};
use redb::{Database, ReadableDatabase, TableHandle};

/// The row of `Table::Node` that names the schema.
pub(super) const SCHEMA_KEY: &[u8] = b"schema_version";
/// The tag of that row: four bytes, little endian.
pub(super) const SCHEMA_TAG: u8 = 1;
/// The schema this program reads and writes.
pub(super) const SCHEMA_VERSION: u32 = 5;

/// Until redb's first commit a file is no longer than this.
const UNBORN_BYTES_MAX: u64 = 256 << 10;
/// redb's header, the only page it writes before the first commit; its magic number comes last.
const HEADER_PAGE_BYTES: usize = 4096;
const MAGIC_BYTES: usize = 9;

/// A power cut while redb made the file leaves one without its magic number, which redb refuses to open.
/// Such a file holds no commit and begins anew; any other byte in it forbids that.
pub(super) fn restart_unfinished_birth(file: &Shelf) -> Result<(), OpenError> {
    let len = file.len()?;
    if len == 0 || len > UNBORN_BYTES_MAX {
        return Ok(());
    }
    let mut bytes = vec![0; usize::try_from(len).unwrap_or_default()];
    file.read(0, &mut bytes)?;
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    let (header, pages) = bytes.split_at(HEADER_PAGE_BYTES.min(bytes.len()));
    if is_zero(&header[..MAGIC_BYTES.min(header.len())]) && is_zero(pages) {
        file.set_len(0)?;
        file.sync()?;
    }
    Ok(())
}

/// Makes all tables and the schema row in a new store; in an old one they must all be there, so
/// that a damaged directory of tables is not taken for empty tables.
pub(super) fn settle_tables(database: &Database) -> Result<(), OpenError> {
    let names = || -> Result<Vec<String>, redb::Error> {
        Ok(database.begin_read()?.list_tables()?.map(|table| table.name().to_owned()).collect())
    };
    let names = names().map_err(open_error)?;
    if names.is_empty() {
        return make_tables(database).map_err(open_error);
    }
    let is_there = |table: &&Table| names.iter().any(|name| name == table.name());
    match Table::ALL.iter().filter(is_there).count() {
        0 => Err(OpenError::NotAStore("it is a redb file of another program".to_owned())),
        n if n < Table::ALL.len() => {
            Err(OpenError::Damaged(format!("{n} of {} tables are left", Table::ALL.len())))
        }
        _ => Ok(()),
    }
}

/// In one transaction.
fn make_tables(database: &Database) -> Result<(), redb::Error> {
    let transaction = begin_durable(database)?;
    for table in Table::ALL {
        transaction.open_table(definition(table))?;
    }
    let version = (SCHEMA_KEY.to_vec(), Some((SCHEMA_TAG, SCHEMA_VERSION.to_le_bytes().to_vec())));
    put_rows(&transaction, &Changes::from([(Table::Node, [version].into())]))?;
    Ok(transaction.commit()?)
}
