//! The journal: short commits are durable here before their rows are in the tables.
//!
//! A commit of redb writes a dozen pages all over the file, and one message alone waits for the disk twice
//! as long as if it were one page. So the first bytes of the file are a journal: a short commit is one record
//! in it, and goes into the tables in memory only. The next long commit, or one that finds no room here,
//! makes the tables durable with all of that, and the journal begins anew.
//!
//! Records have consecutive numbers, and the tables say which one they lack first. After a crash the
//! records from there on are put into the tables; older ones that are still in the file never are.

use super::Table;
use super::database::Changes;
use crate::base::seams::BlockFile;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Bytes of the file in front of the tables: the first page says what it is, the rest are records.
pub(super) const JOURNAL_BYTES: u64 = 512 << 10;
/// Bytes of rows and how many of them a commit may have that goes into the journal. A longer one waits for
/// its own bytes, wherever they are written.
pub(super) const SHORT_BYTES_MAX: usize = 32 << 10;
pub(super) const SHORT_ROWS_MAX: usize = 32;
/// Rows in the journal at most: each of its records takes a page.
pub(super) const JOURNAL_ROWS_MAX: usize = (JOURNAL_BYTES as usize / PAGE) * SHORT_ROWS_MAX;

/// Each record begins a new page, so that writing it touches no page with older durable records.
const PAGE: usize = 4096;
/// The first byte of each page of a record: `FIRST` on its first page, `BEHIND` on the others. So no bytes
/// that a client stores can be taken for the beginning of a record.
const FIRST: u8 = 1;
const BEHIND: u8 = 2;
/// What the file begins with. A store from before there was a journal begins with redb's own name.
const MAGIC: [u8; 16] = *b"tertulia store 1";
/// Checksum, length of what follows the header, number.
const HEADER_BYTES: usize = 4 + 4 + 8;

/// The file, with its journal and its tables.
///
/// After an error nothing is written any more [R7]: neither of the two can tell what the disk has lost of
/// the other's.
#[derive(Debug)]
pub(super) struct Shelf {
    file: Arc<dyn BlockFile>,
    /// Where the tables begin; 0: there is no journal.
    tables_at: u64,
    has_failed: AtomicBool,
}

impl Shelf {
    /// Looks where the tables are, and makes room for a journal in an empty file.
    pub(super) fn of(file: Arc<dyn BlockFile>) -> io::Result<Self> {
        let len = file.len()?;
        let mut head = vec![0; usize::try_from(len.min(JOURNAL_BYTES)).unwrap_or_default()];
        file.read(0, &mut head)?;
        let is_empty = len <= JOURNAL_BYTES && head.iter().all(|byte| *byte == 0);
        if is_empty {
            // A power cut may leave any part of this write: its first bytes alone tell whether it was
            // made.
            let mut journal = vec![0; usize::try_from(JOURNAL_BYTES).unwrap_or_default()];
            journal[..MAGIC.len()].copy_from_slice(&MAGIC);
            file.write(0, &journal)?;
            file.sync()?;
        }
        let tables_at = if is_empty || head.starts_with(&MAGIC) { JOURNAL_BYTES } else { 0 };
        Ok(Self { file, tables_at, has_failed: AtomicBool::new(false) })
    }

    /// Bytes of the tables.
    pub(super) fn len(&self) -> io::Result<u64> {
        Ok(self.file.len()?.saturating_sub(self.tables_at))
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(self.tables_at + offset, out)
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.change(|file| file.write(self.tables_at + offset, bytes))
    }

    pub(super) fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(|file| file.set_len(self.tables_at + len))
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.change(|file| file.sync())
    }

    fn change(&self, work: impl FnOnce(&dyn BlockFile) -> io::Result<()>) -> io::Result<()> {
        if self.has_failed.load(Ordering::Acquire) {
            return Err(io::Error::other("the disk has failed before"));
        }
        work(&*self.file).inspect_err(|_| self.has_failed.store(true, Ordering::Release))
    }
}

/// What is in a journal and not in the tables.
#[derive(Debug, Default)]
pub(super) struct Unapplied {
    /// Record by record.
    pub(super) changes: Vec<Changes>,
    /// A durable record does not open any more: what it changed is unknown.
    pub(super) is_some_lost: bool,
}

/// The journal of an open store.
pub(super) struct Journal {
    shelf: Arc<Shelf>,
    /// The number of the next record.
    next: u64,
    /// The offset of the next record.
    at: u64,
}

impl Journal {
    /// Opens the journal, if the file has one, with the records that the tables lack: `first` and all
    /// behind it.
    ///
    /// # Errors
    /// When the disk fails, or a record is of no known form.
    pub(super) fn open(shelf: &Arc<Shelf>, first: u64) -> io::Result<Option<(Self, Unapplied)>> {
        if shelf.tables_at == 0 {
            return Ok(None);
        }
        let mut bytes = vec![0; usize::try_from(shelf.tables_at).unwrap_or_default()];
        shelf.file.read(0, &mut bytes)?;
        let (mut at, mut next, mut lacking) = (PAGE, first, Unapplied::default());
        while at < bytes.len() {
            // What is left of earlier rounds has lower numbers.
            let Some((number, payload)) = record(&bytes, at).filter(|it| it.0 >= next) else {
                at += PAGE;
                continue;
            };
            at += room(HEADER_BYTES + payload.len());
            // The last record may have been under way when the power went. A gap before another record
            // means that a durable one is damaged.
            lacking.is_some_lost |= number > next;
            lacking.changes.push(changes(&payload).ok_or_else(|| damaged(number))?);
            next = number + 1;
        }
        let journal = Self { shelf: shelf.clone(), next, at: PAGE as u64 };
        Ok(Some((journal, lacking)))
    }

    /// The number of the next record. Tables that are made durable now lack it first.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Begins anew: the tables durably have all that is in the journal, and say so.
    pub(super) fn begin(&mut self) {
        self.at = PAGE as u64;
    }

    /// Makes changes durable; `false`: there is no room for them, and nothing was done.
    pub(super) fn append(&mut self, changes: &Changes) -> io::Result<bool> {
        let bytes = encode(self.next, changes);
        if self.at + bytes.len() as u64 > self.shelf.tables_at {
            return Ok(false);
        }
        self.shelf.change(|file| {
            file.write(self.at, &bytes)?;
            file.sync()
        })?;
        self.at += bytes.len() as u64;
        self.next += 1;
        Ok(true)
    }
}

fn damaged(number: u64) -> io::Error {
    let why = format!("record {number} of its journal does not open");
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// The bytes that a record takes in the file, in whole pages.
fn room(bytes: usize) -> usize {
    bytes.div_ceil(PAGE - 1) * PAGE
}

/// The number and the payload of the record at an offset, if there is a whole one.
fn record(journal: &[u8], at: usize) -> Option<(u64, Vec<u8>)> {
    let (begin, _) = journal.get(at + 1..)?.split_first_chunk::<HEADER_BYTES>()?;
    let len = usize::try_from(u32::from_le_bytes(*begin[4..].first_chunk()?)).ok()?;
    let len = HEADER_BYTES.checked_add(len).filter(|len| *len <= journal.len())?;
    let mut bytes = Vec::with_capacity(len);
    for (i, page) in journal.get(at..at + room(len))?.chunks(PAGE).enumerate() {
        let (kind, rest) = page.split_first()?;
        if *kind != if i == 0 { FIRST } else { BEHIND } {
            return None;
        }
        bytes.extend(&rest[..rest.len().min(len - bytes.len())]);
    }
    let number = u64::from_le_bytes(*bytes[8..].first_chunk()?);
    let is_whole = u32::from_le_bytes(*bytes.first_chunk()?) == crc32c::crc32c(&bytes[4..]);
    is_whole.then(|| (number, bytes.split_off(HEADER_BYTES)))
}

fn encode(number: u64, changes: &Changes) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    let put = |bytes: &mut Vec<u8>, some: &[u8]| {
        bytes.extend((some.len() as u32).to_le_bytes());
        bytes.extend(some);
    };
    for (table, rows) in changes {
        for (key, row) in rows {
            bytes.extend([table.number(), u8::from(row.is_some())]);
            put(&mut bytes, key);
            if let Some((tag, row)) = row {
                bytes.push(*tag);
                put(&mut bytes, row);
            }
        }
    }
    let len = (bytes.len() - HEADER_BYTES) as u32;
    bytes[4..8].copy_from_slice(&len.to_le_bytes());
    bytes[8..HEADER_BYTES].copy_from_slice(&number.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[4..]);
    bytes[..4].copy_from_slice(&checksum.to_le_bytes());
    let mut pages = Vec::with_capacity(room(bytes.len()));
    for (i, some) in bytes.chunks(PAGE - 1).enumerate() {
        pages.push(if i == 0 { FIRST } else { BEHIND });
        pages.extend(some);
    }
    pages.resize(room(bytes.len()), 0);
    pages
}

/// The changes in a record; `None`: this program does not write such a record.
fn changes(mut payload: &[u8]) -> Option<Changes> {
    fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
        let (len, behind) = rest.split_first_chunk()?;
        let (taken, behind) =
            behind.split_at_checked(usize::try_from(u32::from_le_bytes(*len)).ok()?)?;
        *rest = behind;
        Some(taken)
    }
    let mut changes = Changes::new();
    while let Some(([table, is_put], mut rest)) = payload.split_first_chunk() {
        let table = Table::ALL.into_iter().find(|it| it.number() == *table)?;
        let key = take(&mut rest)?.to_vec();
        let row = match is_put {
            0 => None,
            _ => {
                let (tag, behind) = rest.split_first()?;
                rest = behind;
                Some((*tag, take(&mut rest)?.to_vec()))
            }
        };
        changes.entry(table).or_default().insert(key, row);
        payload = rest;
    }
    payload.is_empty().then_some(changes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::store::FileDisk;
    use std::collections::BTreeMap;

    fn some(text: &str, len: usize) -> Changes {
        let rows = [(text.into(), Some((7, vec![5; len]))), (b"gone".to_vec(), None)];
        Changes::from([(Table::Messages, rows.into())])
    }

    fn shelf() -> (tempfile::TempDir, Arc<FileDisk>, Arc<Shelf>) {
        let folder = tempfile::tempdir().unwrap();
        let file = Arc::new(FileDisk::open(folder.path().join("store")).unwrap());
        let shelf = Arc::new(Shelf::of(file.clone()).unwrap());
        (folder, file, shelf)
    }

    #[test]
    fn golden_bytes_of_a_record() {
        // Files in the field hold these bytes.
        let page = encode(2, &some("k", 2));
        let (kind, record) = page.split_first().unwrap();
        let payload = b"\x03\x00\x04\0\0\0gone\x03\x01\x01\0\0\0k\x07\x02\0\0\0\x05\x05";
        assert_eq!(record[HEADER_BYTES..HEADER_BYTES + payload.len()], *payload);
        assert_eq!(record[4..HEADER_BYTES], [24, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(record[..4], crc32c::crc32c(&record[4..HEADER_BYTES + 24]).to_le_bytes());
        assert_eq!((*kind, page.len()), (1, PAGE));
        assert_eq!(Table::ALL.map(Table::number), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    }

    #[test]
    fn what_is_in_a_record_is_never_taken_for_one() {
        let forged = encode(2, &some("forged", 1));
        // It begins wherever a page does.
        for shift in 0..PAGE {
            let body = [vec![0; shift], forged.clone(), vec![0; PAGE]].concat();
            let rows = BTreeMap::from([(b"k".to_vec(), Some((7, body)))]);
            let mut journal = encode(1, &Changes::from([(Table::Messages, rows)]));
            // The next round overwrites its first page with a short record.
            journal[..PAGE].copy_from_slice(&encode(1, &some("short", 1)));
            assert!(record(&journal, 0).is_some_and(|it| it.0 == 1));
            for at in (PAGE..journal.len()).step_by(PAGE) {
                assert_eq!(record(&journal, at), None, "{shift}");
            }
        }
    }

    #[test]
    fn what_the_tables_lack_is_found_and_nothing_of_earlier_rounds() {
        let (_folder, _, shelf) = shelf();
        let (mut journal, lacking) = Journal::open(&shelf, 1).unwrap().unwrap();
        assert!(lacking.changes.is_empty());
        for n in 1..=5 {
            assert!(journal.append(&some(&n.to_string(), 3_000 * n)).unwrap());
        }
        // The tables are durable with the first three, and the journal begins anew.
        let found = |first| Journal::open(&shelf, first).unwrap().unwrap().1.changes;
        assert_eq!(found(1).len(), 5);
        assert_eq!(found(1)[2], some("3", 9_000));
        journal.begin();
        assert!(journal.append(&some("6", 1)).unwrap());
        assert_eq!(found(6), [some("6", 1)]);
        assert!(found(7).is_empty());
    }

    #[test]
    fn a_record_that_does_not_fit_is_not_written() {
        let (_folder, file, shelf) = shelf();
        let (mut journal, _) = Journal::open(&shelf, 1).unwrap().unwrap();
        let mut count = 0;
        while journal.append(&some("x", SHORT_BYTES_MAX)).unwrap() {
            count += 1;
        }
        assert_eq!(count, (JOURNAL_BYTES as usize - PAGE) / (SHORT_BYTES_MAX + PAGE));
        assert_eq!((file.len().unwrap(), shelf.len().unwrap()), (JOURNAL_BYTES, 0));
        assert_eq!(Journal::open(&shelf, 1).unwrap().unwrap().1.changes.len(), count);
    }

    /// The last record may never have been durable; an earlier one was acknowledged as durable.
    #[test]
    fn a_damaged_record_is_missed_unless_it_is_the_last() {
        let (_folder, file, shelf) = shelf();
        let (mut journal, _) = Journal::open(&shelf, 1).unwrap().unwrap();
        for n in 1..=3 {
            journal.append(&some(&n.to_string(), 10)).unwrap();
        }
        file.write(3 * PAGE as u64 + 20, b"?").unwrap();
        let found = || {
            let (journal, lacking) = Journal::open(&shelf, 1).unwrap().unwrap();
            (journal.next, lacking.changes.len(), lacking.is_some_lost)
        };
        assert_eq!(found(), (3, 2, false));
        file.write(2 * PAGE as u64 + 20, b"?").unwrap();
        assert_eq!(found(), (2, 1, false));
        journal.append(&some("4", 10)).unwrap();
        assert_eq!(found(), (5, 2, true));
    }
}
