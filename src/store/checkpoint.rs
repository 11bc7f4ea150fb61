//! Checkpoints. A checkpoint applies a segment's changes to the tables in one transaction, and
//! closes the segment.
//!
//! A message that is already settled never reaches the tables. Payloads stay in the journal,
//! referenced from the tables, as long as they fill a quarter of their segment. The payloads of
//! sparser segments are copied together into another segment (`relocator`). A segment without
//! payloads is free once the checkpoint that records this is durable.
//!
//! A commit takes about twice as long if it has to allocate blocks. A busy store therefore keeps
//! the blocks of a few free segments, the *spares*, and opens those first. Spares are not recorded
//! in the tables, so startup releases them like any other free segment.

use super::codec::{self, Extent, HEADER_BYTES};
use super::database::{Rows, definition};
use super::journal::{Journal, JournalPosition, SegmentNumber};
use super::memtable::{Changes, RowValue, TableChanges};
use super::mirror;
use super::paged_file::BLOCK_BYTES;
use super::record::message_bytes;
use super::relocator::{Relocator, Target};
use super::schema::{position_row, segment_row};
use super::{RowKey, Table};
use redb::WriteTransaction;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits::{SPARE_SEGMENTS_MAX, SPARSE_SEGMENTS_MAX};

/// Maximum number of sparse segments that one checkpoint evacuates, by copying their payloads. A
/// checkpoint adds at most one sparse segment, so their number shrinks over time.
const EVACUATIONS_MAX: usize = 2;

/// The closed segments, each with the size of the messages that the tables reference in it.
pub(super) type LiveBytes = BTreeMap<SegmentNumber, u64>;
pub(super) type OpenTable<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

/// The source of a checkpoint's changes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Checkpoint {
    /// Changes that bypass the journal: a step of a sweep or an evacuation, or a commit too large
    /// for a segment. The tables are brought up to date before such a commit.
    Direct,
    /// The changes of the first open segment, while the second one is being written. Evacuations
    /// may use `room_bytes` of disk space. Only this kind of checkpoint may keep spares.
    SegmentEnd { next_record: u64, room_bytes: u64, may_keep_spares: bool },
    /// The changes of both open segments, at startup.
    Replay { next_record: u64 },
}

/// The only writer of the tables. After an error its state is invalid, and the store fails
/// (FailedWritesAreFatal).
pub(super) struct Checkpointer {
    /// The journal position that is stored in the tables.
    pub(super) position: JournalPosition,
    pub(super) live: LiveBytes,
    /// Segments that were evacuated. One that is still live afterwards has a corrupt pointer,
    /// payload or index, so evacuation is not attempted again.
    evacuated: BTreeSet<SegmentNumber>,
    /// The last segment that had too many messages for the free disk space. It is not read again
    /// until it changes or there is space.
    postponed: Option<Postponed>,
    /// The segment that receives copied payloads. It is in `live`.
    target: Option<Target>,
    /// The free segments that keep their blocks, at most [`SPARE_SEGMENTS_MAX`].
    spares: BTreeSet<SegmentNumber>,
    /// Whether the last discard succeeded. A file system without holes can release only the end of
    /// the file, so it gets no spares, and the lowest free segments are always opened first.
    can_discard: bool,
    /// Whether the tables have changed since they were last considered for a compaction.
    pub(super) may_need_compaction: bool,
}

/// A segment as it was when its evacuation was postponed.
struct Postponed {
    segment: SegmentNumber,
    live_bytes: u64,
    message_count: u64,
}

impl Checkpointer {
    pub(super) fn new(position: JournalPosition, live: LiveBytes) -> Self {
        Self {
            position,
            live,
            evacuated: BTreeSet::new(),
            postponed: None,
            target: None,
            spares: BTreeSet::new(),
            can_discard: false,
            may_need_compaction: true,
        }
    }

    /// Returns, in order, the closed segments that still hold payloads.
    pub(super) fn closed_segments(&self) -> impl Iterator<Item = SegmentNumber> {
        self.live.keys().copied()
    }

    /// Returns the segments that are open or hold payloads.
    pub(super) fn used_segments(&self) -> BTreeSet<SegmentNumber> {
        self.closed_segments().chain(self.position.open).collect()
    }

    /// Returns the used segments and the spares.
    fn allocated_segments(&self) -> BTreeSet<SegmentNumber> {
        &self.used_segments() | &self.spares
    }

    /// Commits `changes` to the tables, and releases the disk space of the free segments that it
    /// does not keep as spares.
    pub(super) fn run(
        &mut self,
        rows: &Rows,
        changes: &Changes,
        kind: Checkpoint,
    ) -> Result<(), redb::Error> {
        let journal = &rows.journal;
        let keeps_spares = self.can_discard
            && matches!(kind, Checkpoint::SegmentEnd { may_keep_spares: true, .. });
        if !keeps_spares {
            // Release them first, because this checkpoint may need their space.
            self.release_spares(journal)?;
        }

        // Copies never go into a spare, where a few bytes would pin all of its blocks.
        let live_before = self.live.clone();
        let mut allocated = self.allocated_segments();
        let moved = self.relocate(rows, changes, kind, &mut allocated)?;
        let reusable = if keeps_spares { allocated.clone() } else { BTreeSet::new() };

        rows.commit(|transaction| {
            self.put_changes(transaction, journal, changes, &moved)?;

            self.live.retain(|_, bytes| *bytes > 0);
            self.evacuated.retain(|segment| self.live.contains_key(segment));
            self.target = self.target.filter(|target| self.live.contains_key(&target.segment));
            self.advance(kind, &reusable);

            let mut own_rows = segment_changes(&live_before, &self.live);
            let (key, value) = position_row(&self.position);
            own_rows.insert(key, value);
            mirror::put_rows(transaction, Table::Node, &own_rows)
        })?;

        let free = &allocated - &self.used_segments();
        self.spares = free.intersection(&reusable).copied().take(SPARE_SEGMENTS_MAX).collect();
        let surplus = &free - &self.spares;
        self.release(journal, &surplus)?;

        metrics::gauge!("tertulia_journal_segments").set(self.used_segments().len() as f64);
        self.may_need_compaction = true;
        Ok(())
    }

    /// Writes `changes` to the tables. The rows in `moved` take the place of the same messages.
    fn put_changes(
        &mut self,
        transaction: &WriteTransaction,
        journal: &Journal,
        changes: &Changes,
        moved: &TableChanges,
    ) -> Result<(), redb::Error> {
        for (table, table_changes) in changes {
            if mirror::MIRRORED.contains(table) {
                mirror::put_rows(transaction, *table, table_changes)?;
                continue;
            }

            let is_moved = |key: &[u8]| *table == Table::Messages && moved.contains_key(key);
            let unmoved = table_changes.iter().filter(|(key, _)| !is_moved(key));
            self.put_rows(transaction, journal, *table, unmoved)?;
        }

        self.put_rows(transaction, journal, Table::Messages, moved.iter())
    }

    pub(super) fn has_spares(&self) -> bool {
        !self.spares.is_empty()
    }

    /// Releases the disk space of the spares, if there are any.
    pub(super) fn release_spares(&mut self, journal: &Journal) -> std::io::Result<()> {
        let spares = std::mem::take(&mut self.spares);
        self.release(journal, &spares)
    }

    /// Releases the disk space of `segments`, which must be free and not be spares.
    fn release(
        &mut self,
        journal: &Journal,
        segments: &BTreeSet<SegmentNumber>,
    ) -> std::io::Result<()> {
        if segments.is_empty() {
            return Ok(());
        }

        for segment in segments {
            self.can_discard = journal.discard(*segment);
        }

        // Also release the end of the file, and blocks that span two discarded chunks.
        self.trim(journal)
    }

    /// Releases the disk space of all free segments except the spares.
    pub(super) fn trim(&self, journal: &Journal) -> std::io::Result<()> {
        journal.trim(self.allocated_segments().into_iter())
    }

    /// Durably copies the payloads that should not stay where they are, and returns the new values
    /// of their rows. Adds the segments that receive them to `allocated`.
    fn relocate(
        &mut self,
        rows: &Rows,
        changes: &Changes,
        kind: Checkpoint,
        allocated: &mut BTreeSet<SegmentNumber>,
    ) -> std::io::Result<TableChanges> {
        let journal = &rows.journal;
        let messages = changes.get(&Table::Messages);

        let (retained_segments, mut evacuees) = match kind {
            Checkpoint::Direct => (BTreeSet::new(), TableChanges::new()),
            Checkpoint::Replay { .. } => (dense_segments(journal, changes), TableChanges::new()),
            Checkpoint::SegmentEnd { room_bytes, .. } => {
                (dense_segments(journal, changes), self.select_for_evacuation(rows, room_bytes))
            }
        };
        // Do not evacuate the messages that the changes replace or remove.
        evacuees.retain(|key, _| messages.is_none_or(|messages| !messages.contains_key(key)));

        let mut relocator = Relocator::new(journal, &mut self.target, allocated);
        for (key, value) in evacuees.iter().chain(messages.into_iter().flatten()) {
            match value {
                Some(RowValue::InJournal(extent))
                    if retained_segments.contains(&journal.segment_of(*extent)) => {}
                Some(value) => relocator.add(key, value)?,
                None => {}
            }
        }
        relocator.finish()
    }

    /// Returns the segments that may be evacuated with their live bytes, the emptiest first.
    fn candidates(&self) -> BTreeSet<(u64, SegmentNumber)> {
        let target = self.target.map(|target| target.segment);
        let segments = self.live.iter().map(|(segment, bytes)| (*bytes, *segment));
        segments.filter(|(_, it)| !self.evacuated.contains(it) && Some(*it) != target).collect()
    }

    /// Returns the live messages of the emptiest segments if too many segments are sparse.
    fn select_for_evacuation(&mut self, rows: &Rows, room_bytes: u64) -> TableChanges {
        let mut sparse = self.candidates();
        sparse.retain(|(bytes, _)| is_sparse(&rows.journal, *bytes));
        let count = sparse.len().saturating_sub(SPARSE_SEGMENTS_MAX).min(EVACUATIONS_MAX);
        let room_bytes = room_bytes / EVACUATIONS_MAX as u64;
        let segments = sparse.into_iter().take(count);
        segments
            .filter_map(|(bytes, segment)| self.start_evacuation(rows, bytes, segment, room_bytes))
            .flatten()
            .collect()
    }

    /// Returns the live messages of the emptiest segment, for a [`Checkpoint::Direct`] to copy.
    /// Returns `None` if every segment is full enough, or if `room_bytes` of disk space is too
    /// little.
    pub(super) fn select_for_reclaim(
        &mut self,
        rows: &Rows,
        room_bytes: u64,
    ) -> Option<TableChanges> {
        // At three fifths, the journal and the pointers together stay below twice the live data.
        let is_wasteful = |live_bytes: u64, bytes: u64| live_bytes < bytes / 5 * 3;
        let segment_bytes = rows.journal.segment_bytes;
        self.target.take_if(|Target { segment, written_bytes }| {
            let live_bytes = self.live.get(segment).copied().unwrap_or(0);
            *written_bytes > segment_bytes / 4 && is_wasteful(live_bytes, *written_bytes)
        });
        let emptiest = self.candidates().pop_first();
        let (bytes, segment) = emptiest.filter(|(bytes, _)| is_wasteful(*bytes, segment_bytes))?;
        self.start_evacuation(rows, bytes, segment, room_bytes)
    }

    /// Returns a segment's live messages, or `None` if moving them may need more than `room_bytes`.
    fn start_evacuation(
        &mut self,
        rows: &Rows,
        live_bytes: u64,
        segment: SegmentNumber,
        room_bytes: u64,
    ) -> Option<TableChanges> {
        // A payload may be rounded up to twice its size, and each row may rewrite a page.
        let rows_max = room_bytes.checked_sub(2 * live_bytes)? / BLOCK_BYTES;

        // Do not read the segment again if it is unchanged since it was found to have too many
        // rows.
        if self.postponed.as_ref().is_some_and(|postponed| {
            postponed.segment == segment
                && postponed.live_bytes == live_bytes
                && postponed.message_count > rows_max
        }) {
            return None;
        }

        let mut messages = Vec::new();
        // An unreadable segment stays in use until its messages are removed.
        for record in rows.journal.records(segment, 0).unwrap_or_default() {
            let payloads = journal_payloads(&record.changes);
            messages.extend(payloads.map(|(key, extent)| (key.to_vec(), extent)));
        }
        let messages = rows.filter_referenced(messages);

        if messages.len() as u64 > rows_max {
            self.postponed =
                Some(Postponed { segment, live_bytes, message_count: messages.len() as u64 });
            return None;
        }

        self.evacuated.insert(segment);
        Some(
            messages
                .into_iter()
                .map(|(key, extent)| (key.into(), Some(RowValue::InJournal(extent))))
                .collect(),
        )
    }

    /// Advances the journal position, replacing the segments that the checkpoint closes with the
    /// lowest free ones. Those in `preferred` come first.
    fn advance(&mut self, kind: Checkpoint, preferred: &BTreeSet<SegmentNumber>) {
        let (next_record, still_open) = match kind {
            Checkpoint::Direct => return,
            Checkpoint::SegmentEnd { next_record, .. } => {
                (next_record, Some(self.position.open[1]))
            }
            Checkpoint::Replay { next_record } => (next_record, None),
        };

        let others = (0..SegmentNumber::MAX).filter(|segment| !preferred.contains(segment));
        let candidates = preferred.iter().copied().chain(others);
        let free = candidates
            .filter(|segment| !self.live.contains_key(segment) && Some(*segment) != still_open);
        let mut open = still_open.into_iter().chain(free);
        self.position.open =
            [(); 2].map(|()| open.next().expect("segment numbers are never exhausted"));
        self.position.next_record = next_record;
    }

    /// Writes rows to a table that has no mirror.
    fn put_rows<'a>(
        &mut self,
        transaction: &WriteTransaction,
        journal: &Journal,
        table: Table,
        rows: impl Iterator<Item = (&'a RowKey, &'a Option<RowValue>)>,
    ) -> Result<(), redb::Error> {
        let mut target = transaction.open_table(definition(table))?;
        for (key, value) in rows {
            match value {
                Some(RowValue::InJournal(extent)) => {
                    self.put_pointer(&mut target, journal, key, *extent)?;
                }
                // The old value of a message may point into the journal, and `put_message` accounts
                // for the space that this frees.
                Some(RowValue::Inline(tag, bytes)) if table == Table::Messages => {
                    let mut stored = vec![0; HEADER_BYTES + bytes.len()];
                    codec::encode_into(&mut stored, key, *tag, bytes);
                    self.put_message(&mut target, journal, key, Some(&stored))?;
                }
                None if table == Table::Messages => {
                    self.put_message(&mut target, journal, key, None)?
                }
                Some(RowValue::Inline(tag, bytes)) => {
                    let mut stored = target.insert_reserve(&key[..], HEADER_BYTES + bytes.len())?;
                    codec::encode_into(stored.as_mut(), key, *tag, bytes);
                }
                Some(RowValue::Spliced(..)) => unreachable!("the writer replaces these values"),
                None => drop(target.remove(&key[..])?),
            }
        }
        Ok(())
    }

    /// Points a message's row at its payload in the journal, which keeps the segment in use.
    fn put_pointer(
        &mut self,
        messages: &mut OpenTable,
        journal: &Journal,
        key: &[u8],
        extent: Extent,
    ) -> Result<(), redb::Error> {
        *self.live.entry(journal.segment_of(extent)).or_default() +=
            message_bytes(key, extent.len as usize);
        self.put_message(messages, journal, key, Some(&codec::encode_pointer(key, extent)))
    }

    /// Writes or removes a message's row, and accounts for the space that its old value frees.
    fn put_message(
        &mut self,
        messages: &mut OpenTable,
        journal: &Journal,
        key: &[u8],
        stored: Option<&[u8]>,
    ) -> Result<(), redb::Error> {
        let old = match stored {
            Some(stored) => messages.insert(key, stored)?,
            None => messages.remove(key)?,
        };
        let Some(old) = old else { return Ok(()) };
        if let Some(extent) = codec::parse_pointer(key, old.value())
            && let Some(live) = self.live.get_mut(&journal.segment_of(extent))
        {
            *live = live.saturating_sub(message_bytes(key, extent.len as usize));
        }
        Ok(())
    }
}

/// Returns the changes to the rows that store the segments' live bytes.
pub(super) fn segment_changes(before: &LiveBytes, after: &LiveBytes) -> TableChanges {
    let segments = before.keys().chain(after.keys());
    let changed = segments.filter(|segment| before.get(segment) != after.get(segment));
    changed.map(|segment| segment_row(*segment, after.get(segment).copied())).collect()
}

fn is_sparse(journal: &Journal, live_bytes: u64) -> bool {
    live_bytes < journal.segment_bytes / 4
}

/// Returns the segments that are dense enough for the payloads of `changes` to stay in them.
fn dense_segments(journal: &Journal, changes: &Changes) -> BTreeSet<SegmentNumber> {
    let mut bytes = BTreeMap::<SegmentNumber, u64>::new();
    for (key, extent) in journal_payloads(changes) {
        *bytes.entry(journal.segment_of(extent)).or_default() +=
            message_bytes(key, extent.len as usize);
    }
    bytes.retain(|_, bytes| !is_sparse(journal, *bytes));
    bytes.into_keys().collect()
}

/// Returns the key and extent of each message in `changes` whose payload is in the journal.
pub(super) fn journal_payloads(changes: &Changes) -> impl Iterator<Item = (&RowKey, Extent)> {
    changes.get(&Table::Messages).into_iter().flatten().filter_map(|(key, value)| match value {
        Some(RowValue::InJournal(extent)) => Some((key, *extent)),
        _ => None,
    })
}
