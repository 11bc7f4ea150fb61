//! Copies payloads into a closed segment of the journal, so that the segments they came from can be
//! released.
//!
//! The copies are written as ordinary records, whose index lets a later evacuation find them. Only
//! the pointers that a checkpoint commits make them reachable, so a crash before that commit leaves
//! nothing but unused bytes.

use super::Table;
use super::codec::{self, HEADER_BYTES, VerifiedValue};
use super::journal::{Journal, SegmentNumber};
use super::memtable::{RowValue, TableChanges};
use super::record;
use std::collections::BTreeSet;
use std::io;

/// A record is written and synced once it has this size. Commits wait for that fsync.
const RECORD_BYTES: u64 = 4 << 20;

/// The segment that receives copies. It is forgotten on a restart, so nothing is ever appended
/// after a torn record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub(super) segment: SegmentNumber,
    pub(super) written_bytes: u64,
}

/// The copies of one checkpoint.
pub(super) struct Relocator<'a> {
    journal: &'a Journal,
    target: &'a mut Option<Target>,
    /// The segments that are open, hold payloads or are spares. New targets are added to it.
    used: &'a mut BTreeSet<SegmentNumber>,
    /// The next record's messages, which fit in `target`, and their size.
    pending: TableChanges,
    pending_bytes: u64,
    moved: TableChanges,
}

impl<'a> Relocator<'a> {
    pub(super) fn new(
        journal: &'a Journal,
        target: &'a mut Option<Target>,
        used: &'a mut BTreeSet<SegmentNumber>,
    ) -> Self {
        Self {
            journal,
            target,
            used,
            pending: TableChanges::new(),
            pending_bytes: 0,
            moved: TableChanges::new(),
        }
    }

    /// Copies a message. A corrupt or unreadable payload stays where it is, because its copy would
    /// get a valid checksum.
    pub(super) fn add(&mut self, key: &[u8], value: &RowValue) -> io::Result<()> {
        let stored;
        let value = match value {
            RowValue::Inline(..) | RowValue::Spliced(..) => Some(value.as_verified()),
            RowValue::InJournal(extent) => {
                stored = self.journal.payload(*extent).unwrap_or_default();
                codec::parse(key, &stored)
            }
        };
        let Some(VerifiedValue::Inline(tag, bytes)) = value else { return Ok(()) };

        let size = record::message_bytes(key, HEADER_BYTES + bytes.len());
        let value = Some(RowValue::Inline(tag, bytes.into()));
        if size > self.journal.segment_bytes / 8 {
            // Such payloads could leave a new segment so empty that it would be evacuated again, so
            // they go into the tables.
            self.moved.insert(key.into(), value);
            return Ok(());
        }

        if self.pending_bytes >= RECORD_BYTES || !self.fits(size) {
            self.flush()?;
        }
        if !self.fits(size) {
            let free = (0..SegmentNumber::MAX).find(|segment| !self.used.contains(segment));
            let segment = free.expect("segment numbers are never exhausted");
            self.used.insert(segment);
            *self.target = Some(Target { segment, written_bytes: 0 });
        }

        self.pending.insert(key.into(), value);
        self.pending_bytes += size;
        Ok(())
    }

    /// Makes all copies durable, and returns the new values of the messages that were copied.
    pub(super) fn finish(mut self) -> io::Result<TableChanges> {
        self.flush()?;
        Ok(self.moved)
    }

    fn fits(&self, size: u64) -> bool {
        let bytes = record::HEADER_BYTES as u64 + self.pending_bytes + size;
        self.target.is_some_and(|target| target.written_bytes + bytes <= self.journal.segment_bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        let Some(target) = self.target.as_mut().filter(|_| !self.pending.is_empty()) else {
            return Ok(());
        };
        let mut changes = [(Table::Messages, std::mem::take(&mut self.pending))].into();
        target.written_bytes +=
            self.journal.write_copies(target.segment, target.written_bytes, &mut changes)?;
        self.moved.extend(changes.into_values().flatten());
        self.pending_bytes = 0;
        Ok(())
    }
}
