//! Checkpoints. A checkpoint applies a segment's changes to the tables in one transaction, and
//! closes the segment.
//!
//! A message that is already settled never reaches the tables. Payloads stay in the journal,
//! referenced from the tables, as long as they fill a quarter of their segment. The payloads of
//! sparser segments are moved into the tables. A segment without payloads is free once the
//! checkpoint that records this is durable.

use super::Table;
use super::codec::{self, Extent, HEADER_BYTES};
use super::database::{Rows, definition};
use super::journal::{Journal, JournalPosition, SegmentNumber};
use super::memtable::{Changes, RowValue, TableChanges};
use super::mirror;
use super::schema::{position_row, segment_row};
use super::space::PayloadSpace;
use redb::WriteTransaction;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits::SPARSE_SEGMENTS_MAX;

/// Maximum number of sparse segments that one checkpoint evacuates, by moving their payloads into
/// the tables. A checkpoint adds at most one sparse segment, so their number shrinks over time.
const EVACUATIONS_MAX: usize = 2;

type OpenTable<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

/// The source of a checkpoint's changes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Checkpoint {
    /// Changes that bypass the journal: a step of a sweep, or a commit too large for a segment. The
    /// tables are brought up to date before such a commit.
    Direct,
    /// The changes of the first open segment, while the second one is being written.
    SegmentEnd { next_record: u64, space: PayloadSpace },
    /// The changes of both open segments, at startup.
    Replay { next_record: u64 },
}

/// Bytes of messages that a checkpoint removed from and added to the tables file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TableTurnover {
    pub(super) removed_bytes: u64,
    pub(super) added_bytes: u64,
}

/// The only writer of the tables. After an error its state is invalid, and the store fails [R7].
pub(super) struct Checkpointer {
    /// The journal position that is stored in the tables.
    pub(super) position: JournalPosition,
    /// The closed segments, each with the number of bytes that the tables reference in it.
    live: BTreeMap<SegmentNumber, u64>,
    /// Segments that were evacuated. One that is still live afterwards has a corrupt pointer or
    /// index, so evacuation is not attempted again.
    evacuated: BTreeSet<SegmentNumber>,
    turnover: TableTurnover,
}

impl Checkpointer {
    pub(super) fn new(position: JournalPosition, live: BTreeMap<SegmentNumber, u64>) -> Self {
        Self { position, live, evacuated: BTreeSet::new(), turnover: TableTurnover::default() }
    }

    /// Returns, in order, the closed segments that still hold payloads.
    pub(super) fn closed_segments(&self) -> impl Iterator<Item = SegmentNumber> {
        self.live.keys().copied()
    }

    /// Returns the segments that are open or hold payloads.
    fn used_segments(&self) -> BTreeSet<SegmentNumber> {
        self.closed_segments().chain(self.position.open).collect()
    }

    /// Commits `changes` to the tables and releases the disk space of segments that become free.
    pub(super) fn run(
        &mut self,
        rows: &Rows,
        changes: &Changes,
        kind: Checkpoint,
    ) -> Result<TableTurnover, redb::Error> {
        let (journal, live_before, used_segments) =
            (&rows.journal, self.live.clone(), self.used_segments());
        let payloads_to_move = match kind {
            Checkpoint::SegmentEnd { space, .. } if space != PayloadSpace::None => {
                self.select_for_evacuation(rows)
            }
            _ => Vec::new(),
        };
        let retained = match kind {
            Checkpoint::SegmentEnd { space: PayloadSpace::InTables, .. } => BTreeSet::new(),
            _ => dense_segments(journal, changes),
        };
        rows.commit(|transaction| {
            // Move payloads first, because the changes may replace or remove these messages.
            let mut messages = transaction.open_table(definition(Table::Messages))?;
            for (key, extent) in payloads_to_move {
                self.move_payload(&mut messages, journal, &key, extent)?;
            }
            drop(messages);
            for (table, table_changes) in changes {
                self.put_rows(transaction, (journal, &retained), *table, table_changes)?;
            }
            self.live.retain(|_, bytes| *bytes > 0);
            self.evacuated.retain(|segment| self.live.contains_key(segment));
            self.advance(kind);
            let segments = live_before.keys().chain(self.live.keys());
            let changed =
                segments.filter(|segment| live_before.get(segment) != self.live.get(segment));
            let segment_rows =
                changed.map(|segment| segment_row(*segment, self.live.get(segment).copied()));
            mirror::put_rows(
                transaction,
                &segment_rows.chain([position_row(&self.position)]).collect(),
            )
        })?;
        let freed = &used_segments - &self.used_segments();
        if !freed.is_empty() {
            freed.into_iter().for_each(|segment| journal.discard(segment));
            // Also release the end of the file, and blocks that span two discarded chunks.
            self.trim(journal)?;
        }
        metrics::gauge!("tertulia_journal_segments").set(self.used_segments().len() as f64);
        Ok(std::mem::take(&mut self.turnover))
    }

    /// Releases the disk space of all free segments.
    pub(super) fn trim(&self, journal: &Journal) -> std::io::Result<()> {
        journal.trim(self.used_segments().into_iter())
    }

    /// Returns the live messages of the emptiest segments if too many segments are sparse.
    fn select_for_evacuation(&mut self, rows: &Rows) -> Vec<(Vec<u8>, Extent)> {
        let candidates = self.live.iter().filter(|(segment, _)| !self.evacuated.contains(segment));
        let sparse = candidates.filter(|(_, bytes)| is_sparse(&rows.journal, **bytes));
        let sparse: BTreeSet<_> = sparse.map(|(segment, bytes)| (*bytes, *segment)).collect();
        let count = sparse.len().saturating_sub(SPARSE_SEGMENTS_MAX).min(EVACUATIONS_MAX);
        let mut messages = Vec::new();
        for (_, segment) in sparse.into_iter().take(count) {
            self.evacuated.insert(segment);
            // An unreadable segment stays in use until its messages are removed.
            for record in rows.journal.records(segment, 0).unwrap_or_default() {
                messages.extend(
                    journal_payloads(&record.changes).map(|(key, extent)| (key.clone(), extent)),
                );
            }
        }
        rows.filter_referenced(messages)
    }

    /// Advances the journal position, replacing the segments that the checkpoint closes with the
    /// lowest free ones.
    fn advance(&mut self, kind: Checkpoint) {
        let (next_record, still_open) = match kind {
            Checkpoint::Direct => return,
            Checkpoint::SegmentEnd { next_record, .. } => {
                (next_record, Some(self.position.open[1]))
            }
            Checkpoint::Replay { next_record } => (next_record, None),
        };
        let free = (0..SegmentNumber::MAX)
            .filter(|segment| !self.live.contains_key(segment) && Some(*segment) != still_open);
        let mut open = still_open.into_iter().chain(free);
        self.position.open =
            [(); 2].map(|()| open.next().expect("segment numbers are never exhausted"));
        self.position.next_record = next_record;
    }

    fn put_rows(
        &mut self,
        transaction: &WriteTransaction,
        (journal, retained): (&Journal, &BTreeSet<SegmentNumber>),
        table: Table,
        rows: &TableChanges,
    ) -> Result<(), redb::Error> {
        if table == Table::Node {
            return mirror::put_rows(transaction, rows);
        }
        let mut target = transaction.open_table(definition(table))?;
        for (key, value) in rows {
            match value {
                Some(RowValue::InJournal(extent))
                    if retained.contains(&journal.segment_of(*extent)) =>
                {
                    self.put_pointer(&mut target, journal, key, *extent)?;
                }
                Some(RowValue::InJournal(extent)) => {
                    self.move_payload(&mut target, journal, key, *extent)?
                }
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
                None => drop(target.remove(&key[..])?),
            }
        }
        Ok(())
    }

    /// Copies a payload into the tables verbatim, even if it is corrupt. An unreadable payload
    /// stays in the journal.
    fn move_payload(
        &mut self,
        messages: &mut OpenTable,
        journal: &Journal,
        key: &[u8],
        extent: Extent,
    ) -> Result<(), redb::Error> {
        match journal.payload(extent) {
            Ok(stored) => self.put_message(messages, journal, key, Some(&stored)),
            Err(_) => self.put_pointer(messages, journal, key, extent),
        }
    }

    /// Points a message's row at its payload in the journal, which keeps the segment in use.
    fn put_pointer(
        &mut self,
        messages: &mut OpenTable,
        journal: &Journal,
        key: &[u8],
        extent: Extent,
    ) -> Result<(), redb::Error> {
        *self.live.entry(journal.segment_of(extent)).or_default() += u64::from(extent.len);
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
        self.turnover.added_bytes += stored.map_or(0, |stored| stored.len() as u64);
        let old = match stored {
            Some(stored) => messages.insert(key, stored)?,
            None => messages.remove(key)?,
        };
        let Some(old) = old else { return Ok(()) };
        self.turnover.removed_bytes += old.value().len() as u64;
        if let Some(extent) = codec::parse_pointer(key, old.value())
            && let Some(live) = self.live.get_mut(&journal.segment_of(extent))
        {
            *live = live.saturating_sub(extent.len.into());
        }
        Ok(())
    }
}

fn is_sparse(journal: &Journal, live_bytes: u64) -> bool {
    live_bytes < journal.segment_bytes / 4
}

/// Returns the segments that are dense enough for the payloads of `changes` to stay in them.
fn dense_segments(journal: &Journal, changes: &Changes) -> BTreeSet<SegmentNumber> {
    let mut bytes = BTreeMap::<SegmentNumber, u64>::new();
    for (_, extent) in journal_payloads(changes) {
        *bytes.entry(journal.segment_of(extent)).or_default() += u64::from(extent.len);
    }
    bytes.retain(|_, bytes| !is_sparse(journal, *bytes));
    bytes.into_keys().collect()
}

/// Returns the key and extent of each message in `changes` whose payload is in the journal.
fn journal_payloads(changes: &Changes) -> impl Iterator<Item = (&Vec<u8>, Extent)> {
    changes.get(&Table::Messages).into_iter().flatten().filter_map(|(key, value)| match value {
        Some(RowValue::InJournal(extent)) => Some((key, *extent)),
        _ => None,
    })
}
