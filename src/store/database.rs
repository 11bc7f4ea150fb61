//! The redb file: opening, reading, and one commit. Nothing outside the store knows redb.
//!
//! redb does not verify what it reads and may panic on a damaged page. So a row is believed only
//! when its own checksum holds, searches are checked (`search`), and a panic becomes an error.

use super::codec::{self, HEADER_BYTES, Row};
use super::disk::Backend;
use super::journal::{Journal, Shelf};
use super::mirror::{self, RowCopy};
use super::schema::{
    SCHEMA_KEY, SCHEMA_TAG, SCHEMA_VERSION, restart_unfinished_birth, settle_tables,
};
use super::search::{Decode, Snapshot, collect, expect_absence, rows_before};
use super::{Corrupt, OpenError, ReadError, ScannedRow, Table};
use crate::base::seams::BlockFile;
use redb::{Database, Durability, ReadableDatabase, TableDefinition, WriteTransaction};
use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::time::Instant;

/// What one commit does to the rows of each table: the new tag and bytes, or `None` to remove.
pub(super) type Changes = BTreeMap<Table, BTreeMap<Vec<u8>, Option<(u8, Vec<u8>)>>>;

/// The row of `Table::Node` that names the first record of the journal which the tables lack: eight bytes,
/// little endian.
const JOURNAL_KEY: &[u8] = b"journal";
const JOURNAL_TAG: u8 = 1;
/// The row of `Table::Node` that exists once a write was lost with a damaged record of the journal.
pub(super) const LOST_KEY: &[u8] = b"lost-write";

/// A row of a table as it is to be.
pub(super) type RowChange = (Vec<u8>, Option<(u8, Vec<u8>)>);

/// The row that says which record of the journal the tables lack first.
pub(super) fn lacks_from(number: u64) -> RowChange {
    (JOURNAL_KEY.to_vec(), Some((JOURNAL_TAG, number.to_le_bytes().to_vec())))
}

/// What a commit did.
pub(super) struct Committed {
    pub(super) took: Duration,
    pub(super) removed_bytes: u64,
    pub(super) added_bytes: u64,
}

/// The open database; `None` inside once closed.
pub(super) struct Rows {
    database: RwLock<Option<Database>>,
    /// A damaged row of metadata was read since the file was opened.
    pub(super) had_damaged_metadata: AtomicBool,
}

pub(super) fn definition(table: Table) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
    TableDefinition::new(table.name())
}

impl Rows {
    /// Opens the file, or makes a new store of an empty one. What the journal has beyond the tables is in
    /// them, durably, when it returns.
    pub(super) fn open(
        file: Arc<dyn BlockFile>,
        cache_bytes: usize,
    ) -> Result<(Self, Option<Journal>), OpenError> {
        let shelf = Arc::new(Shelf::of(file)?);
        restart_unfinished_birth(&shelf)?;
        let open = || {
            let mut builder = Database::builder();
            builder.set_cache_size(cache_bytes);
            let backend = Backend(shelf.clone());
            let database = builder.create_with_backend(backend).map_err(open_error)?;
            settle_tables(&database)?;
            Ok(Self { database: RwLock::new(Some(database)), had_damaged_metadata: false.into() })
        };
        let rows = catch_unwind(AssertUnwindSafe(open))
            .unwrap_or_else(|panic| Err(OpenError::Damaged(panic_text(&*panic))))?;
        rows.check_schema()?;
        catch_unwind(AssertUnwindSafe(|| rows.mend_own_rows().map_err(open_error)))
            .unwrap_or_else(|panic| Err(OpenError::Damaged(panic_text(&*panic))))?;
        let journal = rows.catch_up(&shelf)?;
        Ok((rows, journal))
    }

    /// Writes a damaged copy of the node's own rows anew from the whole one. A damaged key would mislead later
    /// writes, so the table is replaced. The old one is only renamed: removing it would free the pages that it
    /// points to, and a damaged pointer may lead into another table.
    fn mend_own_rows(&self) -> Result<(), redb::Error> {
        let whole = |side| {
            let all = (Bound::Unbounded, Bound::Unbounded);
            let rows = self.scan_in(side, Table::Node, all, usize::MAX, codec::decode).ok()?;
            let put = |(key, row): ScannedRow| {
                row.ok().map(|Row { tag, bytes }| (key, Some((tag, bytes.to_vec()))))
            };
            rows.into_iter().map(put).collect::<Option<BTreeMap<_, _>>>()
        };
        let (damaged, rows) = match (whole(RowCopy::Table), whole(RowCopy::Mirror)) {
            (None, Some(rows)) => (RowCopy::Table, rows),
            (Some(rows), None) => (RowCopy::Mirror, rows),
            _ => return Ok(()),
        };
        tracing::warn!(
            "a row about this node is damaged on this disk, and is mended from its copy"
        );
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        let transaction = begin_durable(database.as_ref().ok_or(redb::Error::DatabaseClosed)?)?;
        let aside = format!("damaged_{}", transaction.list_tables()?.count());
        let aside = TableDefinition::<&[u8], &[u8]>::new(&aside);
        transaction.rename_table(damaged.definition(Table::Node), aside)?;
        put_rows(&transaction, &Changes::from([(Table::Node, rows)]))?;
        Ok(transaction.commit()?)
    }

    /// A row of the store's own.
    fn own_row(&self, key: &[u8]) -> Result<Option<Row>, OpenError> {
        self.get(Table::Node, key).map_err(|error| match error {
            ReadError::Disk(error) => OpenError::Disk(error),
            other => OpenError::Damaged(other.to_string()),
        })
    }

    /// Puts into the tables what they lack of the journal.
    fn catch_up(&self, shelf: &Arc<Shelf>) -> Result<Option<Journal>, OpenError> {
        let first = match self.own_row(JOURNAL_KEY)? {
            Some(row) => row.bytes[..].try_into().map(u64::from_le_bytes).map_err(|_| {
                OpenError::Damaged("the row about its journal is of no known form".to_owned())
            })?,
            None => 1,
        };
        let found = Journal::open(shelf, first).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => OpenError::Damaged(error.to_string()),
            _ => OpenError::Disk(error),
        })?;
        let Some((journal, lacking)) = found else { return Ok(None) };
        if !lacking.changes.is_empty() {
            let records = lacking.changes.len();
            tracing::info!(records, "the store takes up what is in its journal");
            let mut all = Changes::new();
            for (table, rows) in lacking.changes.into_iter().flatten() {
                all.entry(table).or_default().extend(rows);
            }
            let own = all.entry(Table::Node).or_default();
            own.extend([lacks_from(journal.next())]);
            if lacking.is_some_lost {
                tracing::error!("a write in the journal is damaged: nobody knows what it changed");
                own.insert(LOST_KEY.to_vec(), Some((JOURNAL_TAG, Vec::new())));
            }
            self.commit(&all).map_err(open_error)?;
        }
        Ok(Some(journal))
    }

    fn check_schema(&self) -> Result<(), OpenError> {
        let row = self.own_row(SCHEMA_KEY)?;
        let row = row.ok_or_else(|| OpenError::NotAStore("it names no schema".to_owned()))?;
        let found = match <[u8; 4]>::try_from(&row.bytes[..]) {
            Ok(version) if row.tag == SCHEMA_TAG => u32::from_le_bytes(version),
            _ => return Err(OpenError::NotAStore("its schema row is of no known form".to_owned())),
        };
        match found {
            SCHEMA_VERSION => Ok(()),
            0 => Err(OpenError::Damaged("schema 0 never existed".to_owned())),
            older if older < SCHEMA_VERSION => {
                Err(OpenError::NotAStore(format!("schema {older} was never released")))
            }
            _ => Err(OpenError::NewerSchema { found, known: SCHEMA_VERSION }),
        }
    }

    pub(super) fn get(&self, table: Table, key: &[u8]) -> Result<Option<Row>, ReadError> {
        match self.get_in(RowCopy::Table, table, key) {
            Err(error) if table == Table::Node => {
                self.get_in(RowCopy::Mirror, table, key).or(Err(error))
            }
            found => found,
        }
    }

    fn get_in(&self, side: RowCopy, table: Table, key: &[u8]) -> Result<Option<Row>, ReadError> {
        self.read(side, table, |rows| {
            let Some(stored) = rows.get(key).map_err(|e| read_error(table, e))? else {
                return expect_absence(table, rows, key).map(|()| None);
            };
            match codec::decode(key, stored.value()) {
                Some(row) => Ok(Some(side.row(row))),
                None => Err(Corrupt { table, key: key.to_vec() }.into()),
            }
        })
    }

    pub(super) fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        limit: usize,
        decode: Decode,
    ) -> Result<Vec<ScannedRow>, ReadError> {
        let scan = |side| self.scan_in(side, table, (from, to), limit, decode);
        let is_whole = |rows: &Result<Vec<ScannedRow>, ReadError>| {
            rows.as_ref().is_ok_and(|rows| rows.iter().all(|(_, row)| row.is_ok()))
        };
        let found = scan(RowCopy::Table);
        if table != Table::Node || is_whole(&found) {
            return found;
        }
        Some(scan(RowCopy::Mirror)).filter(is_whole).unwrap_or(found)
    }

    fn scan_in(
        &self,
        side: RowCopy,
        table: Table,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
        decode: Decode,
    ) -> Result<Vec<ScannedRow>, ReadError> {
        self.read(side, table, |rows| {
            let mut found = rows_before(table, rows, range, decode)?;
            collect(table, rows, range, limit, decode, &mut found)?;
            if found.iter().any(|(_, row)| row.is_err()) {
                self.note_damage(table);
            }
            Ok(found.into_iter().map(|(key, row)| (key, row.map(|row| side.row(row)))).collect())
        })
    }

    /// Makes all changes durable, or none, and with them all that was applied before. After an error it is
    /// unknown which of the two happened [R7].
    pub(super) fn commit(&self, changes: &Changes) -> Result<Committed, redb::Error> {
        // While a read of the state before is open, redb does not look for pages to free right behind the
        // commit, which takes a tenth of its time: the next one frees them.
        let (_before, transaction) = {
            let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
            let database = database.as_ref().ok_or(redb::Error::DatabaseClosed)?;
            (database.begin_read()?, begin_durable(database)?)
        };
        let (removed_bytes, added_bytes) = put_rows(&transaction, changes)?;
        let began = Instant::now();
        transaction.commit()?;
        Ok(Committed { took: began.elapsed(), removed_bytes, added_bytes })
    }

    /// Puts changes that are durable in the journal into the tables, in memory. Reads wait meanwhile, so
    /// all that begin after `tell` was called find the changes.
    pub(super) fn apply(
        &self,
        changes: &Changes,
        tell: impl FnOnce(),
    ) -> Result<Committed, redb::Error> {
        let database = self.database.write().unwrap_or_else(PoisonError::into_inner);
        tell();
        let began = Instant::now();
        let mut transaction =
            database.as_ref().ok_or(redb::Error::DatabaseClosed)?.begin_write()?;
        transaction.set_durability(Durability::None)?;
        let (removed_bytes, added_bytes) = put_rows(&transaction, changes)?;
        transaction.commit()?;
        Ok(Committed { took: began.elapsed(), removed_bytes, added_bytes })
    }

    /// Moves everything to the front of the file and cuts off the rest. Takes long, and blocks all reads
    /// and writes.
    pub(super) fn compact(&self) -> Result<(), String> {
        let mut database = self.database.write().unwrap_or_else(PoisonError::into_inner);
        let Some(database) = database.as_mut() else { return Ok(()) };
        let all = || -> Result<(), redb::CompactionError> {
            while database.compact()? {}
            Ok(())
        };
        match catch_unwind(AssertUnwindSafe(all)) {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(panic) => Err(panic_text(&*panic)),
        }
    }

    /// Writes what makes the next opening quick, and lets go of the file; reads end. After a failed
    /// write redb leaves the file as it is [R7].
    pub(super) fn close(&self) -> Result<(), String> {
        let database = self.database.write().unwrap_or_else(PoisonError::into_inner).take();
        let Some(database) = database else { return Ok(()) };
        match catch_unwind(AssertUnwindSafe(|| database.close())) {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(panic) => Err(panic_text(&*panic)),
        }
    }

    /// Runs `work` on a snapshot of the table; a panic in it is damage.
    fn read<T>(
        &self,
        side: RowCopy,
        table: Table,
        work: impl FnOnce(&Snapshot) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let guarded = || {
            let transaction = {
                let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
                database.as_ref().ok_or(ReadError::Closed)?.begin_read()
            };
            let transaction = transaction.map_err(|e| read_error(table, e))?;
            let rows =
                transaction.open_table(side.definition(table)).map_err(|e| read_error(table, e))?;
            work(&rows)
        };
        let read = catch_unwind(AssertUnwindSafe(guarded))
            .unwrap_or_else(|panic| Err(ReadError::Damaged { table, why: panic_text(&*panic) }));
        if matches!(read, Err(ReadError::Corrupt(_) | ReadError::Damaged { .. })) {
            self.note_damage(table);
        }
        read
    }

    /// Metadata is restored from its copies at once, so only this note tells an operator of the bad disk.
    fn note_damage(&self, table: Table) {
        if matches!(table, Table::Node | Table::Records | Table::Acceptors) {
            self.had_damaged_metadata.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Rows {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            // All commits are durable; the next opening only takes longer.
            tracing::warn!(error, "the store did not close cleanly");
        }
    }
}

/// Begins a transaction that is durable once it is committed.
///
/// It is committed in two phases, and stores which pages are in use. Otherwise redb verifies the whole file
/// after a crash and takes any damaged row for a torn commit: it undoes that commit, or does not open.
pub(super) fn begin_durable(database: &Database) -> Result<WriteTransaction, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

/// Puts changes into the tables; the bytes of messages that it removed and added.
pub(super) fn put_rows(
    transaction: &WriteTransaction,
    changes: &Changes,
) -> Result<(u64, u64), redb::Error> {
    let (mut removed_bytes, mut added_bytes) = (0, 0);
    for (table, rows) in changes {
        let mut open = transaction.open_table(definition(*table))?;
        for (key, row) in rows {
            let Some((tag, bytes)) = row else {
                let old = open.remove(key.as_slice())?;
                if *table == Table::Messages {
                    removed_bytes += old.map_or(0, |old| old.value().len() as u64);
                }
                continue;
            };
            if *table == Table::Messages {
                added_bytes += (HEADER_BYTES + bytes.len()) as u64;
            }
            let mut stored = open.insert_reserve(key.as_slice(), HEADER_BYTES + bytes.len())?;
            codec::encode_into(stored.as_mut(), key, *tag, bytes);
        }
    }
    mirror::put_rows(transaction, changes)?;
    Ok((removed_bytes, added_bytes))
}

pub(super) fn read_error(table: Table, error: impl Into<redb::Error>) -> ReadError {
    match error.into() {
        redb::Error::Io(error) => ReadError::Disk(error),
        redb::Error::DatabaseClosed => ReadError::Closed,
        other => ReadError::Damaged { table, why: other.to_string() },
    }
}

pub(super) fn open_error(error: impl Into<redb::Error>) -> OpenError {
    match error.into() {
        redb::Error::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            OpenError::NotAStore(error.to_string())
        }
        redb::Error::Io(error) => OpenError::Disk(error),
        other => OpenError::Damaged(other.to_string()),
    }
}

/// What a caught panic said.
pub(super) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}
