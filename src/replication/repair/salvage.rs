//! Makes the rows of a corrupt stream consistent again, without discarding any intact message or
//! lease [R13].
//!
//! The stored messages are the source of truth: sizes, delivery metadata, deduplication entries and
//! the context are derived from them. A message that is missing afterwards counts as unknown rather
//! than settled, so repair pulls it. Every step is idempotent, and the stream stays marked as
//! corrupt until the last one, so a crash only restarts the work.

use super::Repairer;
use crate::quorum::coordinator::StreamRef;
use crate::replica::Replica;
use crate::replica::corruption::marker_op;
use crate::replica::rows::{
    self, TAG, dedup_entry_key, delete, message_key, meta_key, parse_message_key, parse_meta_key,
    parse_reason_key, parse_sizes_key, parse_unsettled_key, put, sizes_key, subscriptions_key,
    unsettled_key,
};
use crate::replica::scan::decode_message;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::ops::Bound;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::filter::{KeyCache, Matcher};
use tertulia_protocol::lease::{Attempt, GrantRow};
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::stream::{
    DedupEntry, DeliveryMeta, Position, ReaderMeta, Sizes, StreamKind, StreamMeta, SubscriptionSet,
};
use tertulia_store::{ReadError, Row, RowOp, Store, Table, WriteClass};

/// The number of messages read at a time, all of which are held in memory.
const MESSAGES_PER_READ: usize = 32;
/// The number of other rows per read, and of rows per commit.
const ROWS_PER_STEP: usize = 1_024;

/// A result whose error is a message for operators.
type SalvageResult<T = ()> = Result<T, &'static str>;

/// Whether other replicas can supply the data that is missing after a salvage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Redundancy {
    /// Other replicas exist. Missing data must not count as evidence of a settlement.
    Replicated,
    /// This is the only replica. The intact rows determine which keyed messages are settled, and
    /// which subscriptions have settled each message.
    Single,
}

impl Repairer {
    /// Rewrites a replica's rows of a corrupt stream and reloads it. `set` is used if a topic has
    /// lost its subscription set.
    pub(super) async fn salvage(
        &self,
        replica: &Replica,
        stream: &StreamRef,
        redundancy: Redundancy,
        set: SubscriptionSet,
    ) -> SalvageResult {
        let generation = stream.generation;
        // Persist the marker first, because from here on this replica may lack data that it voted
        // for.
        replica.write_marker(marker_op(generation)).await?;
        let _exclusive = self.rewrite_lock.lock().await;
        let (kind, _) =
            replica.bounds(generation).ok_or("the queue or topic was deleted during the repair")?;
        replica.loaded.save_last_sequence(generation);
        let mut rows = Rewriter { replica, stream: generation, pending: Vec::new() };
        rows.commit().await?;
        let set = match kind {
            StreamKind::Queue => None,
            StreamKind::Topic => Some(rows.restore_subscriptions(set).await?),
        };
        let mut inventory = Inventory { stream, redundancy, set, ..Inventory::new(stream) };
        inventory.read_indexes(&mut rows).await?;
        rows.for_each(Table::Messages, |key, row, ops| inventory.add_message(key, row, ops))
            .await?;
        if inventory.has_unknown_format {
            return Err(
                "failed to recover data: a later version wrote some messages; upgrade this node",
            );
        }
        let lost = inventory.write_sizes(&mut rows).await?;
        inventory.drop_stale_rows(&mut rows).await?;
        inventory.write_meta(&mut rows).await?;
        replica
            .reload(generation)
            .await
            .map_err(|_| "failed to reload the queue or topic after rebuilding it")?;
        let (intact, unreadable) = (inventory.present.len(), inventory.corrupt.len());
        tracing::warn!(stream = %generation, intact, unreadable, lost, "rebuilt a corrupt queue or topic from its intact messages");
        replica.corruption().mark_salvaged(generation, self.coordinator.clock());
        let cell = replica
            .cell(generation)
            .await
            .map_err(|_| "failed to load the queue or topic after rebuilding it")?;
        inventory
            .corrupt
            .into_iter()
            .for_each(|position| replica.mark_message_corrupt(&cell, position));
        Ok(())
    }
}

/// Reads and writes the rows of one stream in bounded steps.
struct Rewriter<'a> {
    replica: &'a Replica,
    stream: Generation,
    pending: Vec<RowOp>,
}

impl Rewriter<'_> {
    /// Calls `visit` with each row of a table, and commits the writes that it adds. A corrupt or
    /// unreadable row is passed as `None`.
    async fn for_each(
        &mut self,
        table: Table,
        mut visit: impl FnMut(&[u8], Option<&Row>, &mut Vec<RowOp>),
    ) -> SalvageResult {
        let (first, last) = rows::stream_range(self.stream);
        let mut from = Bound::Included(first);
        loop {
            let (store, range) = (self.replica.store().clone(), (from, last.clone()));
            let read = blocking(&**self.replica.spawn(), move || read_rows(&store, table, &range));
            let rows = read
                .await
                .map_err(|_| "failed to recover data: cannot read the queue or topic from disk")?;
            let Some((end, _)) = rows.last() else { return self.commit().await };
            from = Bound::Excluded(end.clone());
            rows.iter().for_each(|(key, row)| visit(key, row.as_ref(), &mut self.pending));
            if self.pending.len() >= ROWS_PER_STEP {
                self.commit().await?;
            }
        }
    }

    /// Deletes the rows of a table that are corrupt or for which `keep` returns false.
    async fn retain(
        &mut self,
        table: Table,
        mut keep: impl FnMut(&[u8], &Row) -> bool,
    ) -> SalvageResult {
        self.for_each(table, |key, row, ops| {
            if !row.is_some_and(|row| keep(key, row)) {
                ops.push(delete(table, key.to_vec()));
            }
        })
        .await
    }

    /// Commits the pending writes, and waits until they and all earlier writes are durable.
    async fn commit(&mut self) -> SalvageResult {
        let store = self.replica.store();
        for ops in std::mem::take(&mut self.pending).chunks(ROWS_PER_STEP) {
            let admission = store.admit(WriteClass::Reserve, ops.iter().map(RowOp::bytes).sum());
            let admission = admission.map_err(
                |_| "failed to write recovered data: too many writes are waiting for the disk",
            )?;
            store
                .submit(admission, ops.to_vec())
                .await
                .map_err(|_| "failed to write recovered data: the local store has stopped")?;
        }
        store
            .barrier()
            .await
            .map(drop)
            .map_err(|_| "failed to write recovered data: the local store has stopped")
    }

    /// Returns the topic's stored subscription set. If that is lost, stores and returns `fallback`.
    async fn restore_subscriptions(
        &mut self,
        fallback: SubscriptionSet,
    ) -> SalvageResult<SubscriptionSet> {
        let (target_key, mut stored) = (subscriptions_key(self.stream), None);
        self.for_each(Table::Streams, |key, row, _| {
            if key == target_key {
                stored = row.and_then(decode);
            }
        })
        .await?;
        let set = stored.unwrap_or(fallback);
        self.pending.push(put(Table::Streams, target_key, &set));
        self.commit().await.map(|()| set)
    }
}

/// A key and its row, which is `None` if it is corrupt.
type KeyAndRow = (Vec<u8>, Option<Row>);

fn read_rows(
    store: &Store,
    table: Table,
    (from, last): &(Bound<Vec<u8>>, Vec<u8>),
) -> Result<Vec<KeyAndRow>, ReadError> {
    let limit = if table == Table::Messages { MESSAGES_PER_READ } else { ROWS_PER_STEP };
    // Unlike a scan, this continues past a value that the disk fails to read.
    let keys = store.keys(table, from.as_ref().map(Vec::as_slice), Bound::Included(last), limit)?;
    let read = |(key, _): (Vec<u8>, _)| match store.get(table, &key) {
        Ok(row) => Ok((key, row)),
        Err(ReadError::Corrupt(_) | ReadError::Disk(_)) => Ok((key, None)),
        Err(error) => Err(error),
    };
    keys.into_iter().map(read).collect()
}

fn decode<T: DeserializeOwned>(row: &Row) -> Option<T> {
    postcard::from_bytes(&row.bytes).ok()
}

fn parse_dedup_entry_key(key: &[u8]) -> Option<Dot> {
    Some(Dot::Keyed(KeyedId(key.get(16..)?.try_into().ok()?)))
}

/// The data found so far while salvaging a stream.
struct Inventory<'a> {
    stream: &'a StreamRef,
    redundancy: Redundancy,
    /// The subscriptions of a topic, or `None` for a queue.
    set: Option<SubscriptionSet>,
    /// Keyed messages whose deduplication entry is intact.
    dedup_entries: DotSet,
    /// Messages that are unsettled for at least one subscription.
    unsettled: DotSet,
    /// The messages that are retained, including corrupt ones.
    present: DotSet,
    sizes: Sizes,
    corrupt: Vec<Position>,
    /// Whether a message has an unknown format, in which case the inventory is incomplete.
    has_unknown_format: bool,
}

impl<'a> Inventory<'a> {
    fn new(stream: &'a StreamRef) -> Self {
        let (dedup_entries, unsettled, present, sizes, corrupt) = Default::default();
        let (redundancy, set) = (Redundancy::Replicated, None);
        Self {
            stream,
            redundancy,
            set,
            dedup_entries,
            unsettled,
            present,
            sizes,
            corrupt,
            has_unknown_format: false,
        }
    }

    fn has_reader(&self, id: SubscriptionId) -> bool {
        self.set.as_ref().is_some_and(|set| set.filters.contains_key(&id))
    }

    async fn read_indexes(&mut self, rows: &mut Rewriter<'_>) -> SalvageResult {
        rows.retain(Table::DedupKeys, |key, row| {
            let dot =
                parse_dedup_entry_key(key).filter(|_| DedupEntry::from_bytes(&row.bytes).is_some());
            dot.map(|dot| self.dedup_entries.insert(dot)).is_some()
        })
        .await?;
        rows.for_each(Table::Pending, |key, row, ops| {
            let Some((_, position)) =
                parse_unsettled_key(key).filter(|(id, _)| self.has_reader(*id))
            else {
                return ops.push(delete(Table::Pending, key.to_vec()));
            };
            self.unsettled.insert(position.1);
            // Rewrite a corrupt row. It has no value to lose, and its key is verified along with
            // its page.
            ops.extend(row.is_none().then(|| put(Table::Pending, key.to_vec(), &())));
        })
        .await
    }

    /// Adds a stored message to the inventory, and rewrites the rows derived from it.
    fn add_message(&mut self, key: &[u8], row: Option<&Row>, ops: &mut Vec<RowOp>) {
        let Some(position @ (hlc, dot)) = parse_message_key(key) else {
            return ops.push(delete(Table::Messages, key.to_vec()));
        };
        let Ok(message) = row.map_or(Ok(None), decode_message) else {
            self.has_unknown_format = true;
            return;
        };
        let stream = self.stream.generation;
        let restored =
            self.readers_to_restore(dot, message.as_ref().map(|message| &*message.envelope));
        let is_needed = self.set.is_none() || self.unsettled.contains(dot) || !restored.is_empty();
        let id_without_entry = dot.key().filter(|_| !self.dedup_entries.contains(dot));
        if !is_needed || (id_without_entry.is_some() && message.is_none()) {
            return ops.push(delete(Table::Messages, message_key(stream, position)));
        }
        self.present.insert(dot);
        self.sizes.insert(dot, row.map_or(1, |row| row.bytes.len()));
        ops.extend(
            restored
                .into_iter()
                .map(|id| put(Table::Pending, unsettled_key(stream, id, position), &())),
        );
        let Some(message) = message else { return self.corrupt.push(position) };
        // A keyed message keeps the timestamp that this replica saw first.
        if let Some(meta) = DeliveryMeta::from_message(&message) {
            ops.push(put(
                Table::DeliveryMeta,
                meta_key(stream, dot),
                &DeliveryMeta { hlc, ..meta },
            ));
        }
        if let Some(id) = id_without_entry {
            let entry = DedupEntry { hlc, ..DedupEntry::from_envelope(id, &message.envelope) };
            ops.push(put(Table::DedupKeys, dedup_entry_key(stream, id), &entry));
        }
    }

    /// Returns the subscriptions for which a message must be marked as unsettled again. A lost row
    /// would look like a settlement, so this includes every subscription that may have had the
    /// message. Other replicas later report which of them have settled it.
    fn readers_to_restore(&self, dot: Dot, envelope: Option<&Envelope>) -> Vec<SubscriptionId> {
        let is_trusted = self.redundancy == Redundancy::Single && self.unsettled.contains(dot);
        let Some(set) = self.set.as_ref().filter(|_| !is_trusted) else { return Vec::new() };
        let filters = set.filters.iter();
        let Some(envelope) = envelope else { return filters.map(|(id, _)| *id).collect() };
        // A subscription created after the publish may have been backfilled with the message.
        let is_older = envelope.header.set_version < set.version;
        let content = is_older.then(|| self.stream.decrypt(envelope)).flatten();
        let matches_filter = |filter| {
            content.as_ref().is_some_and(|it| {
                let (key, key_cache) = (it.routing_key.as_deref(), &mut KeyCache::new());
                !Matcher::new([filter]).matches(key, &it.attributes, key_cache).is_empty()
            })
        };
        let matching = filters
            .filter(|(id, filter)| envelope.header.matched.contains(id) || matches_filter(*filter));
        matching.map(|(id, _)| *id).collect()
    }

    /// Rewrites the rows of message sizes. Returns how many messages listed in the old rows are now
    /// missing.
    async fn write_sizes(&self, rows: &mut Rewriter<'_>) -> SalvageResult<u64> {
        let mut old_sizes = Sizes::default();
        rows.retain(Table::Sizes, |key, row| {
            let row_id =
                parse_sizes_key(key).filter(|row_id| old_sizes.decode_row(*row_id, &row.bytes));
            row_id.is_some_and(|row_id| self.sizes.encode_row(row_id).is_some())
        })
        .await?;
        let row_ids: BTreeSet<Dot> = self.present.iter().map(Sizes::row_key).collect();
        for (row_id, bytes) in
            row_ids.into_iter().filter_map(|it| Some((it, self.sizes.encode_row(it)?)))
        {
            let key = sizes_key(rows.stream, row_id);
            rows.pending.push(RowOp::Put { table: Table::Sizes, key, tag: TAG, bytes });
        }
        let mut lost = old_sizes.dots();
        lost.subtract(&self.present);
        rows.commit().await.map(|()| lost.len())
    }

    /// Deletes corrupt rows, and rows that describe a missing message.
    async fn drop_stale_rows(&self, rows: &mut Rewriter<'_>) -> SalvageResult {
        let is_present = |dot: Option<Dot>| dot.is_some_and(|dot| self.present.contains(dot));
        rows.retain(Table::DeliveryMeta, |key, row| {
            is_present(parse_meta_key(key)) && decode::<DeliveryMeta>(row).is_some()
        })
        .await?;
        rows.retain(Table::Pending, |key, _| {
            is_present(parse_unsettled_key(key).map(|(_, position)| position.1))
        })
        .await?;
        if self.redundancy == Redundancy::Replicated {
            // A deduplication entry without its message would mean that the message is settled.
            rows.retain(Table::DedupKeys, |key, _| is_present(parse_dedup_entry_key(key))).await?;
        }
        rows.retain(Table::Grants, |_, row| decode::<GrantRow>(row).is_some()).await?;
        rows.retain(Table::Attempts, |key, row| {
            parse_reason_key(key).is_some() || decode::<Attempt>(row).is_some()
        })
        .await
    }

    /// Rewrites the context and the state of the readers.
    async fn write_meta(&self, rows: &mut Rewriter<'_>) -> SalvageResult {
        let (stream, mut meta) = (rows.stream, StreamMeta::default());
        rows.for_each(Table::Streams, |key, row, ops| {
            if key == stream.0 {
                meta = row.and_then(decode).unwrap_or_default();
            } else if rows::parse_context_log_key(key).is_some() {
                // Its dots would make lost messages look settled [R13].
                ops.push(delete(Table::Streams, key.to_vec()));
            } else if key != subscriptions_key(stream) {
                ops.push(match row.and_then(decode::<ReaderMeta>) {
                    Some(reader) => {
                        let purged = reader.purged.intersection(&self.present);
                        put(Table::Streams, key.to_vec(), &ReaderMeta { purged, ..reader })
                    }
                    None => delete(Table::Streams, key.to_vec()),
                });
            }
        })
        .await?;
        let meta = meta.after_corruption(&self.present);
        rows.pending.push(put(Table::Streams, stream.0.to_vec(), &meta));
        rows.commit().await
    }
}
