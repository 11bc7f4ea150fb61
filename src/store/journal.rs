//! The journal: each commit is one record in it, made durable by one write and one fsync.
//!
//! The file is a page that names the store, and then segments of one size. Records fill a segment from its
//! beginning, and have consecutive numbers. The tables say which number they lack first and in which two segments the
//! records from there on lie, so a start reads no more than these. Other segments only hold payloads, or nothing.

use super::codec::Extent;
use super::disk::GuardedFile;
use super::memtable::{Changes, merge_into};
use super::record::{self, JournalRecord, PAGE, StoreId};
use serde::{Deserialize, Serialize};
use std::io;

/// What the first page has twice, in front of the store's id: in each of its halves.
const MAGIC: [u8; 16] = *b"tertulia journal";
/// An fsync that allocates blocks takes twice as long. Records of up to this size would notice. So the last of
/// [`SHORT_RUN_MIN`] in a row has [`FILL_BYTES`] of zeros written behind it when it comes to new blocks.
const SHORT_BYTES_MAX: usize = 16 << 10;
/// Under load short records come between long ones, and zeros would only double the bytes written.
const SHORT_RUN_MIN: u32 = 16;
const FILL_BYTES: u64 = 256 << 10;
/// Bytes that one system call gives back to the disk. Commits wait for that call: 10 ms or more for a whole segment.
const DISCARD_BYTES_MAX: u64 = 1 << 20;

/// A segment's place in the file, from 0.
pub(super) type SegmentNumber = u32;

/// What the tables know of the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalPosition {
    pub(super) id: StoreId,
    pub(super) segment_bytes: u64,
    /// The first record that the tables lack.
    pub(super) next_record: u64,
    /// The segment that has this record, and the one that is written after it.
    pub(super) open: [SegmentNumber; 2],
}

/// What the journal has beyond the tables.
#[derive(Debug, Default)]
pub(super) struct Unapplied {
    pub(super) changes: Changes,
    /// Above the number of every record that was found, also of a torn one.
    pub(super) next_record: u64,
    /// A durable record does not open any more: what it changed is unknown.
    pub(super) has_lost_records: bool,
}

/// The journal's file. Clones are the same journal.
#[derive(Clone)]
pub(super) struct Journal {
    pub(super) file: GuardedFile,
    id: StoreId,
    pub(super) segment_bytes: u64,
}

impl Journal {
    /// Whether a file is too short to hold a record.
    pub(super) fn is_unused(file: &GuardedFile) -> io::Result<bool> {
        Ok(file.len()? <= PAGE as u64)
    }

    /// Makes an unused file the journal of a store, durably.
    pub(super) fn create(file: &GuardedFile, id: &StoreId) -> io::Result<()> {
        let mut half = [MAGIC, *id].concat();
        half.resize(PAGE / 2, 0);
        file.write(0, &half.repeat(2))?;
        file.sync()
    }

    /// The journal in a file; `None`: it is not the one that the tables know.
    pub(super) fn open(file: GuardedFile, position: &JournalPosition) -> io::Result<Option<Self>> {
        let (JournalPosition { id, segment_bytes, .. }, mut head) = (*position, [0; PAGE]);
        if file.len()? >= PAGE as u64 {
            file.read(0, &mut head)?;
        }
        let is_own = head.chunks(PAGE / 2).any(|half| half.starts_with(&[MAGIC, id].concat()));
        Ok(is_own.then_some(Self { file, id, segment_bytes }))
    }

    fn start_of(&self, segment: SegmentNumber) -> u64 {
        PAGE as u64 + u64::from(segment) * self.segment_bytes
    }

    pub(super) fn segment_of(&self, extent: Extent) -> SegmentNumber {
        (extent.offset.saturating_sub(PAGE as u64) / self.segment_bytes) as SegmentNumber
    }

    /// The stored form of a payload, not verified. One that the file is too short for is empty: it is damaged.
    pub(super) fn payload(&self, Extent { offset, len }: Extent) -> io::Result<Vec<u8>> {
        let mut stored = vec![0; len as usize];
        match self.file.read(offset, &mut stored) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Vec::new()),
            result => result.map(|()| stored),
        }
    }

    /// The records of a segment from the number `min_number` on. What is left of earlier rounds has lower numbers.
    pub(super) fn records(
        &self,
        segment: SegmentNumber,
        min_number: u64,
    ) -> io::Result<Vec<JournalRecord>> {
        let start = self.start_of(segment);
        let mut bytes =
            vec![0; self.file.len()?.saturating_sub(start).min(self.segment_bytes) as usize];
        if !bytes.is_empty() {
            self.file.read(start, &mut bytes)?;
        }
        let (mut offset, mut records) = (0, Vec::new());
        while offset < bytes.len() {
            let found =
                record::parse(&self.id, min_number, &bytes[offset..], start + offset as u64);
            offset += found.as_ref().map_or(PAGE, |record| record.bytes);
            records.extend(found);
        }
        Ok(records)
    }

    /// Reads what the tables lack.
    pub(super) fn replay(&self, position: &JournalPosition) -> io::Result<Unapplied> {
        // Records are written nowhere else.
        let starts = position.open.map(|segment| self.start_of(segment));
        self.file.sync_and_drop_cache(starts.map(|start| start..start + self.segment_bytes))?;
        let mut records = self.records(position.open[0], position.next_record)?;
        records.extend(self.records(position.open[1], position.next_record)?);
        let last = records.iter().map(|record| record.number).max();
        let mut unapplied = Unapplied { next_record: position.next_record, ..Unapplied::default() };
        for JournalRecord { number, changes, is_intact, .. } in records {
            if number < unapplied.next_record {
                continue;
            }
            // A record or a seal is written only after the record before it is durable.
            unapplied.has_lost_records |= number > unapplied.next_record;
            unapplied.next_record = number + u64::from(!changes.is_empty());
            // So only the last one can have been torn by a power cut; in others a bad payload is damage.
            if is_intact || Some(number) < last {
                merge_into(&mut unapplied.changes, changes);
            }
        }
        Ok(unapplied)
    }

    /// Gives the disk a free segment back in pieces, between which commits can go on.
    pub(super) fn discard(&self, segment: SegmentNumber) {
        for offset in (0..self.segment_bytes).step_by(DISCARD_BYTES_MAX as usize) {
            let bytes = DISCARD_BYTES_MAX.min(self.segment_bytes - offset);
            self.file.discard(self.start_of(segment) + offset, bytes);
        }
    }

    /// Gives the disk all segments back that are not among the `used` ones, which come in order. Where the file
    /// system has no holes, only the end of the file is given back.
    pub(super) fn trim(&self, used: impl Iterator<Item = SegmentNumber>) -> io::Result<()> {
        let mut free_start = self.start_of(0);
        for segment in used {
            let start = self.start_of(segment);
            if start > free_start {
                self.file.discard(free_start, start - free_start);
            }
            free_start = start + self.segment_bytes;
        }
        // One page stays behind the first: a journal that was used must not pass for a new one.
        let end = free_start.max(2 * PAGE as u64);
        if self.file.len()? > end { self.file.set_len(end) } else { Ok(()) }
    }
}

/// A segment, and how many of its bytes are known to have blocks on the disk.
#[derive(Clone, Copy)]
struct FilledSegment {
    segment: SegmentNumber,
    filled: u64,
}

/// The end of the journal.
pub(super) struct Appender {
    journal: Journal,
    current: FilledSegment,
    /// The segment before: if none of its payloads is left, it comes next.
    previous: Option<FilledSegment>,
    /// Where the next record begins within the current segment.
    write_offset: u64,
    next_record: u64,
    is_sealed: bool,
    /// How many of the last records in a row were short.
    short_run: u32,
}

impl Appender {
    /// For a journal of which the tables lack nothing.
    pub(super) fn new(journal: Journal, position: &JournalPosition) -> Self {
        let current = FilledSegment { segment: position.open[0], filled: 0 };
        let next_record = position.next_record;
        Self {
            journal,
            current,
            previous: None,
            write_offset: 0,
            next_record,
            is_sealed: true,
            short_run: 0,
        }
    }

    pub(super) fn next_record(&self) -> u64 {
        self.next_record
    }

    /// Whether the current segment has no record yet.
    pub(super) fn is_empty(&self) -> bool {
        self.write_offset == 0
    }

    /// Whether the current segment has room for a record of so many bytes, and for its seal.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.write_offset + (bytes + PAGE) as u64 <= self.journal.segment_bytes
    }

    /// Goes on at the beginning of another segment.
    pub(super) fn switch(&mut self, segment: SegmentNumber) {
        let reused =
            self.previous.replace(self.current).filter(|previous| previous.segment == segment);
        self.current = reused.unwrap_or(FilledSegment { segment, filled: 0 });
        (self.write_offset, self.is_sealed) = (0, true);
    }

    /// Makes a commit durable that [fits](Self::fits). Its changes point to their payloads afterwards.
    pub(super) fn append(&mut self, changes: &mut Changes) -> io::Result<()> {
        let offset = self.journal.start_of(self.current.segment) + self.write_offset;
        let mut bytes = record::encode(&self.journal.id, self.next_record, changes, offset);
        let end = self.write_offset + bytes.len() as u64;
        let is_short = bytes.len() <= SHORT_BYTES_MAX;
        self.short_run = if is_short { self.short_run.saturating_add(1) } else { 0 };
        if end >= self.current.filled && self.short_run >= SHORT_RUN_MIN {
            self.current.filled = (end + FILL_BYTES).min(self.journal.segment_bytes);
            bytes.resize((self.current.filled - self.write_offset) as usize, 0);
        }
        self.current.filled = self.current.filled.max(end);
        self.journal.file.write(offset, &bytes)?;
        self.journal.file.sync()?;
        (self.write_offset, self.next_record, self.is_sealed) = (end, self.next_record + 1, false);
        Ok(())
    }

    /// Notes behind the last record that it is durable, without an fsync. A start then takes a flaw in it for damage,
    /// and not for a write that was never acknowledged. A further record would say the same.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.is_sealed, true) {
            return Ok(());
        }
        let offset = self.journal.start_of(self.current.segment) + self.write_offset;
        let seal = record::encode(&self.journal.id, self.next_record, &mut Changes::new(), offset);
        self.journal.file.write(offset, &seal)
    }
}
