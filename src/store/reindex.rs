//! Restores the rows without which an intact payload would never be delivered: its row in
//! [`Table::Messages`], and its rows in [`Table::Pending`].
//!
//! This runs in the transaction that replaces the corrupt tables. Until that commits, the lost
//! pointers still count toward their segments' live bytes, so no payload is released, and a crash
//! only restarts the work. It restores the state of the last checkpoint. Later commits, such as
//! acknowledgments, are then applied from the journal as usual.

use super::checkpoint::{Checkpointer, LiveBytes, OpenTable, journal_payloads, segment_changes};
use super::codec::{self, Row, VerifiedValue};
use super::database::{Rows, definition};
use super::disk::retry_read;
use super::journal::Journal;
use super::page_checksum::leaf_rows;
use super::paged_file::BLOCK_BYTES;
use super::rebuild::{LostRange, count_repair};
use super::record::message_bytes;
use super::{Table, mirror, search};
use redb::{
    ReadTransaction, ReadableTable, ReadableTableMetadata, StorageBackend, WriteTransaction,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use tertulia_base::limits::MESSAGE_BYTES_MAX;

/// The value of a restored row in [`Table::Pending`] that may not have existed before the
/// corruption. All other rows of that table are empty.
pub const UNVERIFIED_PENDING: &[u8] = &[1];
/// The format tag of the rows in [`Table::Pending`].
const PENDING_TAG: u8 = 1;
/// An upper bound on the size of a leaf, so that a corrupt length is not used for an allocation.
const LEAF_BYTES_MAX: usize = 4 * MESSAGE_BYTES_MAX as usize;

/// How the rows of a message relate to each other, which only the store's owner knows.
pub trait IndexRules: Sync {
    /// Returns whether the message with this key is still stored. The files also contain the
    /// payloads of deleted messages, and `key` may not be that of a message at all.
    fn is_stored(&self, rows: &SurvivingRows, key: &[u8]) -> bool;

    /// Returns every key in a lost range of [`Table::Pending`] that a stored message may have had.
    /// Keys outside those ranges are ignored.
    fn pending_keys(&self, rows: &SurvivingRows, key: &[u8]) -> Vec<Vec<u8>>;

    /// Returns whether a row that was once deleted from [`Table::Pending`] need never be restored.
    fn are_deletions_final(&self, _rows: &SurvivingRows) -> bool {
        false
    }
}

/// The result of [`SurvivingRows::get`].
#[derive(Debug, PartialEq, Eq)]
pub enum Lookup {
    Found(Row),
    Absent,
    /// The row is corrupt or in a lost range.
    Unknown,
}

/// All tables except the one that is being restored.
pub struct SurvivingRows<'a> {
    tables: BTreeMap<Table, OpenTable<'a>>,
    journal: &'a Journal,
    lost: &'a [LostRange],
}

impl SurvivingRows<'_> {
    /// Reads a row as of the last checkpoint.
    pub fn get(&self, table: Table, key: &[u8]) -> Lookup {
        match self.tables.get(&table).map(|rows| rows.get(key)) {
            Some(Ok(Some(stored))) => codec::parse(key, stored.value())
                .and_then(|value| search::load(self.journal, table, key, value).ok()?.ok())
                .map_or(Lookup::Unknown, Lookup::Found),
            Some(Ok(None)) if !self.is_lost(table, key) => Lookup::Absent,
            _ => Lookup::Unknown,
        }
    }

    /// Returns the surviving keys of a table that start with `prefix`.
    pub fn keys(&self, table: Table, prefix: &[u8]) -> Vec<Vec<u8>> {
        let entries = self.tables.get(&table).and_then(|rows| rows.range(prefix..).ok());
        entries
            .into_iter()
            .flatten()
            .map_while(Result::ok)
            .map(|(key, _)| key.value().to_vec())
            .take_while(|key| key.starts_with(prefix))
            .collect()
    }

    /// Returns whether a table may have lost a row whose key starts with `prefix`.
    pub fn has_lost_rows(&self, table: Table, prefix: &[u8]) -> bool {
        self.lost.iter().any(|range| range.is_in(table) && range.overlaps(prefix))
    }

    fn is_lost(&self, table: Table, key: &[u8]) -> bool {
        self.lost.iter().any(|range| range.contains(table, key))
    }
}

/// Restores rows in a transaction whose tables are all readable.
pub(super) struct Reindexer<'a> {
    pub(super) rows: &'a Rows,
    /// The tables before they were replaced.
    pub(super) snapshot: &'a ReadTransaction,
    pub(super) transaction: &'a WriteTransaction,
    pub(super) checkpointer: &'a Checkpointer,
    pub(super) lost: &'a [LostRange],
}

impl Reindexer<'_> {
    /// Restores the rows, and returns the segments' live bytes.
    pub(super) fn run(&self) -> Result<LiveBytes, redb::Error> {
        let live = self.restore_messages()?;
        let own_rows = segment_changes(&self.checkpointer.live, &live);
        mirror::put_rows(self.transaction, Table::Node, &own_rows)?;
        if self.lost_in(Table::Pending).next().is_some() {
            self.restore_pending()?;
        }
        Ok(live)
    }

    fn lost_in(&self, table: Table) -> impl Iterator<Item = &LostRange> {
        self.lost.iter().filter(move |range| range.is_in(table))
    }

    fn tables_except(&self, excluded: Table) -> Result<SurvivingRows<'_>, redb::Error> {
        let mut tables = BTreeMap::new();
        for table in Table::ALL.into_iter().filter(|table| *table != excluded) {
            tables.insert(table, self.transaction.open_table(definition(table))?);
        }
        Ok(SurvivingRows { tables, journal: &self.rows.journal, lost: self.lost })
    }

    /// Returns how many rows a table had. redb keeps that number in its directory of tables.
    fn original_len(&self, table: Table) -> Result<u64, redb::Error> {
        Ok(self.snapshot.open_untyped_table(definition(table))?.len()?)
    }

    fn restore_messages(&self) -> Result<LiveBytes, redb::Error> {
        let mut messages = self.transaction.open_table(definition(Table::Messages))?;
        let corrupt_pointers = clear_corrupt_pointers(&mut messages)?;
        let has_lost_pages = self.lost_in(Table::Messages).next().is_some();
        if corrupt_pointers.is_empty() && !has_lost_pages {
            return Ok(self.checkpointer.live.clone());
        }

        let intact = messages.len()? - corrupt_pointers.len() as u64;
        let others = self.tables_except(Table::Messages)?;
        let is_wanted = |key: &[u8]| {
            corrupt_pointers.contains(key)
                || (others.is_lost(Table::Messages, key)
                    && self.rows.index_rules.is_stored(&others, key))
        };

        self.restore_pointers(&mut messages, &is_wanted)?;
        if has_lost_pages {
            self.restore_inline_payloads(&mut messages, &is_wanted)?;
        }

        let damaged = self.original_len(Table::Messages)?.saturating_sub(intact);
        let restored = messages.len()? - intact;
        tracing::warn!(damaged, restored, "rebuilt the corrupt part of the message index");
        self.count_live_bytes(&messages)
    }

    /// Points the wanted messages at their payloads in the closed segments.
    fn restore_pointers(
        &self,
        messages: &mut OpenTable,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(), redb::Error> {
        let journal = &self.rows.journal;
        for segment in self.checkpointer.closed_segments() {
            for record in journal.surviving_records(segment)? {
                let payloads = journal_payloads(&record.changes);
                for (key, extent) in payloads.filter(|(key, _)| is_wanted(key)) {
                    // A payload may have several copies. A corrupt one is better than none, because
                    // its message is then reported by id.
                    let is_intact = record.is_intact
                        || journal.payload(extent).is_ok_and(|it| codec::parse(key, &it).is_some());
                    if is_intact || messages.get(&key[..])?.is_none() {
                        messages.insert(&key[..], &codec::encode_pointer(key, extent)[..])?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Searches the whole tables file for large payloads, which are stored in leaves. A corrupt
    /// branch makes those unreachable, but each payload's checksum also covers its key.
    fn restore_inline_payloads(
        &self,
        messages: &mut OpenTable,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(), redb::Error> {
        let file = &self.rows.file;
        let read = |offset, len| {
            let mut bytes = vec![0; len];
            retry_read(|| file.read_unverified(offset, &mut bytes)).ok().map(|()| bytes)
        };

        // The search also finds the leaves that it writes, so each key is restored only once.
        let mut restored = BTreeSet::new();
        for offset in (BLOCK_BYTES..file.len()?).step_by(BLOCK_BYTES as usize) {
            let Ok(block) = retry_read(|| file.read_leaf_start(offset)) else { continue };
            for (key, value) in leaf_rows(&block) {
                if value.len() > codec::POINTER_BYTES
                    && value.end <= LEAF_BYTES_MAX
                    && !restored.contains(key)
                    && is_wanted(key)
                    && let Some(leaf) = read(offset, value.end)
                    && let Some(VerifiedValue::Inline(..)) = codec::parse(key, &leaf[value.clone()])
                {
                    messages.insert(key, &leaf[value])?;
                    restored.insert(key.to_vec());
                }
            }
        }
        Ok(())
    }

    /// Counts from scratch, because a restored pointer may refer to another copy of its payload.
    fn count_live_bytes(&self, messages: &OpenTable) -> Result<LiveBytes, redb::Error> {
        let mut live = LiveBytes::new();
        for entry in messages.iter()? {
            let (key, stored) = entry?;
            if let Some(extent) = codec::parse_pointer(key.value(), stored.value()) {
                *live.entry(self.rows.journal.segment_of(extent)).or_default() +=
                    message_bytes(key.value(), extent.len as usize);
            }
        }
        Ok(live)
    }

    /// Inserts every row that the lost ranges may have had. They stay unverified unless the original
    /// number of rows proves that none of them is superfluous.
    fn restore_pending(&self) -> Result<(), redb::Error> {
        let others = self.tables_except(Table::Pending)?;
        let mut pending = self.transaction.open_table(definition(Table::Pending))?;
        for message in others.tables[&Table::Messages].iter()? {
            for key in self.rows.index_rules.pending_keys(&others, message?.0.value()) {
                if others.is_lost(Table::Pending, &key) {
                    put_pending(&mut pending, &key, UNVERIFIED_PENDING)?;
                }
            }
        }

        let original_len = self.original_len(Table::Pending)?;
        if pending.len()? != original_len {
            let deleted = self.deleted_in_journal(&pending)?;
            let is_exact = pending.len()? == original_len + deleted.len() as u64;
            if is_exact || self.rows.index_rules.are_deletions_final(&others) {
                for key in deleted {
                    pending.remove(&key[..])?;
                }
            }
            if !is_exact {
                return Ok(());
            }
        }

        self.lost_in(Table::Pending).try_for_each(|range| mark_verified(&mut pending, range))
    }

    /// Returns the restored rows for which the journal still has a checkpointed deletion.
    fn deleted_in_journal(&self, pending: &OpenTable) -> Result<BTreeSet<Vec<u8>>, redb::Error> {
        let mut deleted = BTreeSet::new();
        for segment in self.checkpointer.used_segments() {
            let mut records = self.rows.journal.surviving_records(segment)?;
            records.retain(|record| record.number < self.checkpointer.position.next_record);

            let changes = records.iter().filter_map(|record| record.changes.get(&Table::Pending));
            for (key, value) in changes.flatten() {
                if value.is_none()
                    && self.lost.iter().any(|range| range.contains(Table::Pending, key))
                    && pending.get(&key[..])?.is_some()
                {
                    deleted.insert(key.to_vec());
                }
            }
        }
        Ok(deleted)
    }
}

/// Empties the corrupt pointers and returns their keys. A row that stays empty reads as a corrupt
/// payload, and does not trigger another rebuild.
fn clear_corrupt_pointers(messages: &mut OpenTable) -> Result<BTreeSet<Vec<u8>>, redb::Error> {
    let mut keys = BTreeSet::new();
    for entry in messages.iter()? {
        let (key, stored) = entry?;
        if codec::is_corrupt_pointer(key.value(), stored.value()) {
            keys.insert(key.value().to_vec());
        }
    }
    for key in &keys {
        messages.insert(&key[..], &[][..])?;
        count_repair();
    }
    Ok(keys)
}

fn put_pending(pending: &mut OpenTable, key: &[u8], value: &[u8]) -> Result<(), redb::Error> {
    let stored = [&codec::header(key, PENDING_TAG, [value])[..], value].concat();
    pending.insert(key, &stored[..])?;
    Ok(())
}

fn mark_verified(pending: &mut OpenTable, range: &LostRange) -> Result<(), redb::Error> {
    let (start, end) = range.bounds();
    let mut last = None::<Vec<u8>>;
    loop {
        let from = last.as_deref().map_or(start, Bound::Excluded);
        let next = pending.range::<&[u8]>((from, end))?.next().transpose()?;
        let Some(key) = next.map(|(key, _)| key.value().to_vec()) else { return Ok(()) };
        put_pending(pending, &key, &[])?;
        last = Some(key);
    }
}
