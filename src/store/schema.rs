//! Store creation, and the rows that the store keeps about itself.

use super::database::{begin_durable, definition, open_error};
use super::disk::GuardedFile;
use super::header::Header;
use super::journal::{Journal, JournalPosition, SegmentNumber};
use super::memtable::{RowValue, TableChanges};
use super::paged_file::HEADERS_BYTES;
use super::record::PAGE_BYTES;
use super::{OpenError, RowKey, Table, mirror};
use redb::{Database, ReadableDatabase, TableHandle};
use std::collections::BTreeMap;
use tertulia_base::encode::encode;
use tertulia_base::format::FormatLevel;
use tertulia_base::rng::{Rng, SystemRng};

/// The key of the [`JournalPosition`].
const JOURNAL_KEY: &[u8] = b"journal";
/// The key prefix of the rows that hold each closed segment's live bytes. The segment number
/// follows it.
const SEGMENT_KEY_PREFIX: &[u8] = b"segment/";
/// The key of the data loss marker. The row lists the key ranges lost in corrupt pages, or is empty
/// if a journal record was lost.
pub(super) const DATA_LOSS_KEY: &[u8] = b"data-loss";
/// The format tag of the store's own rows.
const TAG: u8 = 1;

type OwnRow = (RowKey, Option<RowValue>);

pub(super) fn own_row(key: &[u8], bytes: Vec<u8>) -> OwnRow {
    (key.into(), Some(RowValue::Inline(TAG, bytes.into())))
}

pub(super) fn position_row(position: &JournalPosition) -> OwnRow {
    own_row(JOURNAL_KEY, encode(position, 64))
}

/// Returns the row for a closed segment, or its deletion if `live_bytes` is `None`.
pub(super) fn segment_row(segment: SegmentNumber, live_bytes: Option<u64>) -> OwnRow {
    let value = live_bytes.map(|bytes| RowValue::Inline(TAG, bytes.to_le_bytes().to_vec().into()));
    ([SEGMENT_KEY_PREFIX, &segment.to_be_bytes()].concat().into(), value)
}

fn value_bytes(value: &Option<RowValue>) -> Option<&[u8]> {
    match value {
        Some(RowValue::Inline(TAG, bytes)) => Some(bytes.as_slice()),
        _ => None,
    }
}

/// Extracts the journal position and each closed segment's live bytes from the node's own rows.
pub(super) fn read_journal_rows(
    own_rows: &TableChanges,
) -> Result<(JournalPosition, BTreeMap<SegmentNumber, u64>), OpenError> {
    let malformed =
        || OpenError::Corrupt("its journal metadata is missing or malformed".to_owned());
    let position =
        own_rows.get(JOURNAL_KEY).and_then(|row| postcard::from_bytes(value_bytes(row)?).ok());

    let live = own_rows
        .iter()
        .filter_map(|(key, value)| Some((key.strip_prefix(SEGMENT_KEY_PREFIX)?, value)))
        .map(|(segment, value)| {
            let bytes = u64::from_le_bytes(value_bytes(value)?.try_into().ok()?);
            Some((SegmentNumber::from_be_bytes(segment.try_into().ok()?), bytes))
        });

    position.zip(live.collect()).ok_or_else(malformed)
}

/// The maximum length of the file before redb's first commit.
const UNINITIALIZED_BYTES_MAX: u64 = 256 << 10;
/// The length of redb's magic number. Before its first commit, redb writes only its header, and
/// writes the leading magic number last.
const MAGIC_BYTES: usize = 9;

/// Truncates a file whose creation was interrupted by a power loss. Such a file holds no commit and
/// lacks the magic number, so redb would reject it. A file with any data after the headers is left
/// alone.
pub(super) fn reset_if_uninitialized(file: &GuardedFile) -> Result<(), OpenError> {
    let len = file.len()?;
    if len == 0 || len > UNINITIALIZED_BYTES_MAX {
        return Ok(());
    }

    let mut bytes = vec![0; usize::try_from(len).unwrap_or_default()];
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);

    // Check the magic number before reading the whole file, so that a bad sector later in a valid
    // file does not fail the open.
    let magic = &mut bytes[..MAGIC_BYTES.min(len as usize)];
    if file.read(0, magic).is_err() || !is_zero(magic) {
        return Ok(());
    }

    file.read(0, &mut bytes)?;
    if is_zero(bytes.get(HEADERS_BYTES as usize..).unwrap_or_default()) {
        file.set_len(0)?;
        file.sync()?;
    }
    Ok(())
}

/// Creates all tables in a new store. In an existing store, checks that all
/// tables exist, so that a corrupt table directory is not mistaken for empty tables.
pub(super) fn ensure_tables(
    database: &Database,
    journal: &GuardedFile,
    segment_bytes: u64,
) -> Result<(), OpenError> {
    let names = || -> Result<Vec<String>, redb::Error> {
        Ok(database.begin_read()?.list_tables()?.map(|table| table.name().to_owned()).collect())
    };
    let names = names().map_err(open_error)?;

    if names.is_empty() {
        if !Journal::is_unused(journal)? {
            return Err(OpenError::Incomplete("its tables are missing"));
        }

        // The id affects only the bytes on disk, so simulations do not need to seed it.
        let id = (&SystemRng as &dyn Rng).bytes();
        // Create the journal first. Until the tables exist, the next startup recreates both.
        Header { id, level: FormatLevel::FIRST }.create(journal)?;
        let segment_bytes = segment_bytes.next_multiple_of(PAGE_BYTES as u64);
        let position = JournalPosition { id, segment_bytes, next_record: 1, open: [0, 1] };
        return create_tables(database, &position).map_err(open_error);
    }

    let exists = |table: &&Table| names.iter().any(|name| name == table.name());
    match Table::ALL.iter().filter(exists).count() {
        0 => Err(OpenError::NotAStore("it has none of the expected tables".to_owned())),
        n if n < Table::ALL.len() => {
            Err(OpenError::Corrupt(format!("only {n} of its {} tables exist", Table::ALL.len())))
        }
        _ => Ok(()),
    }
}

/// Creates the tables and the journal position in one transaction.
fn create_tables(database: &Database, position: &JournalPosition) -> Result<(), redb::Error> {
    let transaction = begin_durable(database)?;
    for table in Table::ALL {
        transaction.open_table(definition(table))?;
    }
    for table in mirror::MIRRORED {
        transaction.open_table(mirror::RowCopy::Mirror.definition(table))?;
    }
    mirror::put_rows(&transaction, Table::Node, &[position_row(position)].into())?;
    Ok(transaction.commit()?)
}
