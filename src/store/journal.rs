//! The journal. Each commit is one record, made durable by one fsync.
//!
//! The file consists of a header that identifies the store, followed by fixed-size segments.
//! Records fill a segment from its start and are numbered consecutively. The tables store the
//! number of the first unapplied record and the two segments that can contain unapplied records, so
//! startup reads only those two. All other segments hold only payloads, or are free.
//!
//! A segment is not erased before it is reused, so its last record may be followed by leftovers
//! from an earlier use. Startup ignores them, because their numbers are too low.

use super::OpenError;
use super::codec::Extent;
use super::disk::{GuardedFile, retry_read};
use super::header::HEADER_BYTES;
use super::memtable::{Changes, merge_into};
use super::record::{self, JournalRecord, PAGE_BYTES, StoreId};
use serde::{Deserialize, Serialize};
use std::io;

/// The maximum size of a short record. An fsync that allocates blocks takes twice as long, which is
/// significant for records this small.
const SHORT_RECORD_BYTES_MAX: usize = 16 << 10;
/// The number of consecutive short records after which the journal preallocates blocks by writing
/// [`FILL_BYTES`] of zeros ahead. Under load, short records alternate with long ones, and
/// zero-filling would only double the bytes written.
const SHORT_RECORDS_BEFORE_FILL: u32 = 16;
/// The number of zero bytes written ahead to preallocate blocks.
const FILL_BYTES: u64 = 256 << 10;
/// Maximum number of bytes discarded per system call. Commits wait for the call, which takes 10 ms
/// or more for a whole segment.
const DISCARD_BYTES_MAX: u64 = 1 << 20;

/// The zero-based index of a segment in the file.
pub(super) type SegmentNumber = u32;

/// The journal state that is stored in the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalPosition {
    pub(super) id: StoreId,
    pub(super) segment_bytes: u64,
    /// The number of the first record that has not been applied to the tables.
    pub(super) next_record: u64,
    /// The segment that contains `next_record`, and the segment that is written after it.
    pub(super) open: [SegmentNumber; 2],
}

/// The journal contents that have not been applied to the tables.
#[derive(Debug, Default)]
pub(super) struct Unapplied {
    pub(super) changes: Changes,
    /// Greater than the number of every record found, including a torn one.
    pub(super) next_record: u64,
    /// Whether a durable record is corrupt, so that its changes are unknown.
    pub(super) has_lost_records: bool,
}

/// The journal file. Clones refer to the same journal.
#[derive(Clone)]
pub(super) struct Journal {
    pub(super) file: GuardedFile,
    id: StoreId,
    pub(super) segment_bytes: u64,
}

impl Journal {
    /// Returns whether the file is too short to hold a record.
    pub(super) fn is_unused(file: &GuardedFile) -> io::Result<bool> {
        Ok(file.len()? <= HEADER_BYTES)
    }

    /// Opens the journal. The caller has checked that its header has the id in `position`.
    pub(super) fn new(file: GuardedFile, position: &JournalPosition) -> Self {
        Self { file, id: position.id, segment_bytes: position.segment_bytes }
    }

    fn start_of(&self, segment: SegmentNumber) -> u64 {
        HEADER_BYTES + u64::from(segment) * self.segment_bytes
    }

    pub(super) fn segment_of(&self, extent: Extent) -> SegmentNumber {
        (extent.offset.saturating_sub(HEADER_BYTES) / self.segment_bytes) as SegmentNumber
    }

    /// Reads an encoded payload without verifying it. A payload that extends past the end of the
    /// file is returned empty, which later fails verification.
    pub(super) fn payload(&self, Extent { offset, len }: Extent) -> io::Result<Vec<u8>> {
        let mut stored = vec![0; len as usize];
        match self.file.read(offset, &mut stored) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Vec::new()),
            result => result.map(|()| stored),
        }
    }

    /// Returns a segment's records numbered `min_number` or higher. Leftovers from earlier uses of
    /// the segment have lower numbers.
    pub(super) fn records(
        &self,
        segment: SegmentNumber,
        min_number: u64,
    ) -> io::Result<Vec<JournalRecord>> {
        let mut bytes = self.segment_buffer(segment)?;
        if !bytes.is_empty() {
            self.file.read(self.start_of(segment), &mut bytes)?;
        }
        Ok(self.parse_records(segment, min_number, &bytes))
    }

    /// Returns all records of a segment, including leftovers. Unreadable pages count as corrupt.
    pub(super) fn surviving_records(
        &self,
        segment: SegmentNumber,
    ) -> io::Result<Vec<JournalRecord>> {
        self.records(segment, 0).or_else(|_| {
            let mut bytes = self.segment_buffer(segment)?;
            let offsets = (self.start_of(segment)..).step_by(PAGE_BYTES);
            for (offset, page) in offsets.zip(bytes.chunks_mut(PAGE_BYTES)) {
                if retry_read(|| self.file.read(offset, page)).is_err() {
                    page.fill(0);
                }
            }
            Ok(self.parse_records(segment, 0, &bytes))
        })
    }

    fn segment_buffer(&self, segment: SegmentNumber) -> io::Result<Vec<u8>> {
        let remaining_bytes = self.file.len()?.saturating_sub(self.start_of(segment));
        Ok(vec![0; remaining_bytes.min(self.segment_bytes) as usize])
    }

    fn parse_records(
        &self,
        segment: SegmentNumber,
        min_number: u64,
        bytes: &[u8],
    ) -> Vec<JournalRecord> {
        let start = self.start_of(segment);
        let mut offset = 0;
        let mut records = Vec::new();
        while offset < bytes.len() {
            let found =
                record::parse(&self.id, min_number, &bytes[offset..], start + offset as u64);
            offset += found.as_ref().map_or(PAGE_BYTES, |record| record.bytes);
            records.extend(found);
        }
        records
    }

    /// See [`record::write`].
    fn write_record(
        &self,
        number: u64,
        changes: &mut Changes,
        offset: u64,
        fill_bytes: u64,
        buffer: &mut Vec<u8>,
    ) -> io::Result<()> {
        record::write(&self.id, number, changes, offset, fill_bytes, buffer, |at, part| {
            self.file.write(at, part)
        })
    }

    /// Writes and syncs a record of copied payloads at `offset` in a closed segment, and returns
    /// its size. Replaces the payloads in `changes` with pointers. Commits are numbered from 1 and
    /// this record is numbered 0, so it is never replayed.
    pub(super) fn write_copies(
        &self,
        segment: SegmentNumber,
        offset: u64,
        changes: &mut Changes,
    ) -> io::Result<u64> {
        let position = self.start_of(segment) + offset;
        let bytes = record::size(changes) as u64;
        assert!(offset + bytes <= self.segment_bytes, "a record exceeds its segment");
        self.write_record(0, changes, position, 0, &mut Vec::new())?;
        self.file.sync()?;
        Ok(bytes)
    }

    /// Reads the records that have not been applied to the tables.
    pub(super) fn replay(&self, position: &JournalPosition) -> Result<Unapplied, OpenError> {
        // New records are written only to the open segments.
        let starts = position.open.map(|segment| self.start_of(segment));
        self.file.sync_and_drop_cache(starts.map(|start| start..start + self.segment_bytes))?;

        let mut records = Vec::new();
        for segment in position.open {
            let read = || self.records(segment, position.next_record);
            records.extend(retry_read(read).map_err(OpenError::Unreadable)?);
        }

        let last = records.iter().map(|record| record.number).max();
        let mut unapplied = Unapplied { next_record: position.next_record, ..Unapplied::default() };
        for JournalRecord { number, mut changes, is_intact, .. } in records {
            if number < unapplied.next_record {
                continue;
            }

            // A record or seal is written only after the previous record is durable.
            unapplied.has_lost_records |= number > unapplied.next_record;
            // A seal has no changes, and the next record reuses its number.
            unapplied.next_record = number + u64::from(!changes.is_empty());

            // It follows that only the last record can be torn by a power loss. In any other
            // record, a bad payload is corruption.
            if is_intact || Some(number) < last {
                merge_into(&mut unapplied.changes, &mut changes);
            }
        }
        Ok(unapplied)
    }

    /// Releases a free segment's disk space in chunks, so that commits can proceed in between.
    /// Returns whether that succeeded.
    pub(super) fn discard(&self, segment: SegmentNumber) -> bool {
        let mut is_released = true;
        for offset in (0..self.segment_bytes).step_by(DISCARD_BYTES_MAX as usize) {
            let bytes = DISCARD_BYTES_MAX.min(self.segment_bytes - offset);
            is_released &= self.file.discard(self.start_of(segment) + offset, bytes);
        }
        is_released
    }

    /// Releases the disk space of all segments that are not in `used`, which must be sorted. If the
    /// file system does not support holes, only the end of the file is released.
    pub(super) fn trim(&self, used: impl Iterator<Item = SegmentNumber>) -> io::Result<()> {
        let mut free_start = self.start_of(0);
        for segment in used {
            let start = self.start_of(segment);
            if start > free_start {
                self.file.discard(free_start, start - free_start);
            }
            free_start = start + self.segment_bytes;
        }
        // Keep one page after the header, so that a used journal is never mistaken for a new one.
        let end = free_start.max(HEADER_BYTES + PAGE_BYTES as u64);
        if self.file.len()? > end { self.file.set_len(end) } else { Ok(()) }
    }
}

/// A segment, and how many of its bytes are known to be allocated on disk.
#[derive(Clone, Copy)]
struct SegmentAllocation {
    segment: SegmentNumber,
    allocated_bytes: u64,
}

/// Appends records to the journal.
pub(super) struct Appender {
    journal: Journal,
    current: SegmentAllocation,
    /// The previous segment, which is reused next if none of its payloads remain.
    previous: Option<SegmentAllocation>,
    /// The offset of the next record within the current segment.
    write_offset: u64,
    next_record: u64,
    is_sealed: bool,
    /// Reused for every record.
    buffer: Vec<u8>,
    /// The number of consecutive short records at the end of the journal.
    short_record_streak: u32,
}

impl Appender {
    /// Creates an appender for a journal that is fully applied to the tables.
    pub(super) fn new(journal: Journal, position: &JournalPosition) -> Self {
        let current = SegmentAllocation { segment: position.open[0], allocated_bytes: 0 };
        let next_record = position.next_record;
        Self {
            journal,
            current,
            previous: None,
            write_offset: 0,
            next_record,
            is_sealed: true,
            buffer: Vec::new(),
            short_record_streak: 0,
        }
    }

    pub(super) fn next_record(&self) -> u64 {
        self.next_record
    }

    /// Returns whether the current segment has no records yet.
    pub(super) fn is_empty(&self) -> bool {
        self.write_offset == 0
    }

    /// Returns whether a record of this size and its seal fit in the current segment.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.write_offset + (bytes + PAGE_BYTES) as u64 <= self.journal.segment_bytes
    }

    /// Continues writing at the start of another segment.
    pub(super) fn switch(&mut self, segment: SegmentNumber) {
        let reused =
            self.previous.replace(self.current).filter(|previous| previous.segment == segment);
        self.current = reused.unwrap_or(SegmentAllocation { segment, allocated_bytes: 0 });
        self.write_offset = 0;
        self.is_sealed = true;
    }

    /// Writes and syncs a commit, which must [fit](Self::fits). Replaces the payloads in `changes`
    /// with pointers into the journal.
    pub(super) fn append(&mut self, changes: &mut Changes) -> io::Result<()> {
        let offset = self.journal.start_of(self.current.segment) + self.write_offset;
        let bytes = record::size(changes);
        let end = self.write_offset + bytes as u64;
        let fill_bytes = self.allocate(bytes, end);

        self.journal.write_record(
            self.next_record,
            changes,
            offset,
            fill_bytes,
            &mut self.buffer,
        )?;
        self.journal.file.sync()?;

        self.write_offset = end;
        self.next_record += 1;
        self.is_sealed = false;
        Ok(())
    }

    /// Extends the allocated part of the segment for a record of `bytes` that ends at `end`.
    /// Returns the number of zeros to write after it, which is nonzero only in a streak of short
    /// records.
    fn allocate(&mut self, bytes: usize, end: u64) -> u64 {
        let is_short = bytes <= SHORT_RECORD_BYTES_MAX;
        self.short_record_streak =
            if is_short { self.short_record_streak.saturating_add(1) } else { 0 };

        let mut fill_bytes = 0;
        if end >= self.current.allocated_bytes
            && self.short_record_streak >= SHORT_RECORDS_BEFORE_FILL
        {
            self.current.allocated_bytes = (end + FILL_BYTES).min(self.journal.segment_bytes);
            fill_bytes = self.current.allocated_bytes - end;
        }

        self.current.allocated_bytes = self.current.allocated_bytes.max(end);
        fill_bytes
    }

    /// Writes a seal, without an fsync: a marker after the last record that shows that the record
    /// is durable. Startup then treats a bad checksum in that record as corruption rather than as
    /// an unacknowledged write. Appending another record has the same effect.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.is_sealed, true) {
            return Ok(());
        }
        let offset = self.journal.start_of(self.current.segment) + self.write_offset;
        self.journal.write_record(
            self.next_record,
            &mut Changes::new(),
            offset,
            0,
            &mut self.buffer,
        )
    }
}
