//! Makes the rows of a damaged stream consistent again, without discarding an intact message or lease [R13].
//!
//! The stored messages are the source: sizes, timers, keys and the context are derived from them. A message that is
//! missing afterwards is unknown here and not settled, so repair pulls it. Every step may be repeated, and the stream
//! stays marked as damaged until the last one, so a crash only restarts the work.

use super::Repairer;
use crate::quorum::coordinator::StreamRef;
use crate::replica::Replica;
use crate::replica::damaged::mark;
use crate::replica::rows::{
    self, TAG, delete, identity_key, mark_key, marked_dot, message_key, open_key, open_of,
    place_of, put, reason_of, set_key, sized_name, sizes_key,
};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::ops::Bound;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::seams::blocking;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::filter::{KnownKeys, Matcher};
use tertulia_protocol::lease::{Attempt, GrantRow};
use tertulia_protocol::message::envelope::{Envelope, Kept};
use tertulia_protocol::stream::{
    Identity, Mark, Place, ReaderMeta, Sizes, StreamKind, StreamMeta, SubscriptionSet,
};
use tertulia_store::{ReadError, Row, RowOp, Store, Table, WriteClass};

/// Messages read at a time. They are all in memory at once.
const MESSAGES_PER_READ: usize = 32;
/// Other rows read at a time, and rows per commit.
const ROWS_PER_STEP: usize = 1_024;

/// The reason, as a text for operators.
type Outcome<T = ()> = Result<T, &'static str>;

/// Whether other replicas will supply what is missing afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Copies {
    /// They will. Nothing that is missing here counts as evidence of a settlement.
    Replicated,
    /// They will not. Settled keys and settled subscriptions stay as the intact rows have them.
    Single,
}

impl Repairer {
    /// Rewrites a replica's rows of a damaged stream and reloads it. `set` is used if a topic has lost its own.
    pub(super) async fn salvage(
        &self,
        replica: &Replica,
        stream: &StreamRef,
        copies: Copies,
        set: SubscriptionSet,
    ) -> Outcome {
        let generation = stream.generation;
        // The mark is durable first: from now on this replica may know less than it has voted for.
        replica.write(mark(generation)).await?;
        let _exclusive = self.rewriting.lock().await;
        let (kind, _) = replica.bounds(generation).ok_or("it is deleted")?;
        replica.loaded.keep_drawn(generation);
        let mut rows = Rewriter { replica, stream: generation, pending: Vec::new() };
        rows.commit().await?;
        let set = match kind {
            StreamKind::Queue => None,
            StreamKind::Topic => Some(rows.restore_set(set).await?),
        };
        let mut found = Inventory { stream, copies, set, ..Inventory::new(stream) };
        found.read_indexes(&mut rows).await?;
        rows.each(Table::Messages, |key, row, ops| found.add_message(key, row, ops)).await?;
        let lost = found.write_sizes(&mut rows).await?;
        found.drop_stale_rows(&mut rows).await?;
        found.write_meta(&mut rows).await?;
        replica.reload(generation).await.map_err(|_| "its rows cannot be read")?;
        let (intact, unreadable) = (found.present.len(), found.holes.len());
        tracing::warn!(stream = %generation, intact, unreadable, lost, "rebuilt a damaged stream from its messages");
        replica.damaged().mark_salvaged(generation, self.coordinator.clock());
        let cell = replica.cell(generation).await.map_err(|_| "its rows cannot be read")?;
        found.holes.into_iter().for_each(|place| replica.note_hole(&cell, place));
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
    /// Calls `visit` with each row of a table, and commits the writes that it adds. A row that is damaged or
    /// unreadable comes without a value.
    async fn each(
        &mut self,
        table: Table,
        mut visit: impl FnMut(&[u8], Option<&Row>, &mut Vec<RowOp>),
    ) -> Outcome {
        let (first, last) = rows::whole(self.stream);
        let mut from = Bound::Included(first);
        loop {
            let (store, range) = (self.replica.store().clone(), (from, last.clone()));
            let read = blocking(&**self.replica.spawn(), move || read_rows(&store, table, &range));
            let rows = read.await.map_err(|_| "its rows cannot be read")?;
            let Some((end, _)) = rows.last() else { return self.commit().await };
            from = Bound::Excluded(end.clone());
            rows.iter().for_each(|(key, row)| visit(key, row.as_ref(), &mut self.pending));
            if self.pending.len() >= ROWS_PER_STEP {
                self.commit().await?;
            }
        }
    }

    /// Deletes the rows of a table for which `keep` does not hold, and the damaged ones.
    async fn retain(&mut self, table: Table, mut keep: impl FnMut(&[u8], &Row) -> bool) -> Outcome {
        self.each(table, |key, row, ops| {
            if !row.is_some_and(|row| keep(key, row)) {
                ops.push(delete(table, key.to_vec()));
            }
        })
        .await
    }

    /// Makes the pending writes durable, and everything submitted before.
    async fn commit(&mut self) -> Outcome {
        let store = self.replica.store();
        for ops in std::mem::take(&mut self.pending).chunks(ROWS_PER_STEP) {
            let admission = store.admit(WriteClass::Reserve, ops.iter().map(RowOp::bytes).sum());
            let admission = admission.map_err(|_| "too many writes are waiting")?;
            store.submit(admission, ops.to_vec()).await.map_err(|_| "the store has failed")?;
        }
        store.barrier().await.map(drop).map_err(|_| "the store has failed")
    }

    /// Returns the topic's stored subscription set, or stores `fallback` if that is lost.
    async fn restore_set(&mut self, fallback: SubscriptionSet) -> Outcome<SubscriptionSet> {
        let (wanted, mut stored) = (set_key(self.stream), None);
        self.each(Table::Streams, |key, row, _| {
            if key == wanted {
                stored = row.and_then(decode);
            }
        })
        .await?;
        let set = stored.unwrap_or(fallback);
        self.pending.push(put(Table::Streams, wanted, &set));
        self.commit().await.map(|()| set)
    }
}

/// A key, and its row unless that is damaged.
type KeyedRow = (Vec<u8>, Option<Row>);

fn read_rows(
    store: &Store,
    table: Table,
    (from, last): &(Bound<Vec<u8>>, Vec<u8>),
) -> Result<Vec<KeyedRow>, ReadError> {
    let limit = if table == Table::Messages { MESSAGES_PER_READ } else { ROWS_PER_STEP };
    // Unlike a scan, this gets past a value that the disk fails to read.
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

fn identity_of(key: &[u8]) -> Option<Dot> {
    Some(Dot::Keyed(KeyedId(key.get(16..)?.try_into().ok()?)))
}

/// What has been found of a stream so far.
struct Inventory<'a> {
    stream: &'a StreamRef,
    copies: Copies,
    /// The subscriptions of a topic; `None` for a queue.
    set: Option<SubscriptionSet>,
    /// Keyed messages whose identity is intact.
    identified: DotSet,
    /// Messages that some subscription has open.
    open: DotSet,
    /// The messages that stay, including holes.
    present: DotSet,
    sizes: Sizes,
    holes: Vec<Place>,
}

impl<'a> Inventory<'a> {
    fn new(stream: &'a StreamRef) -> Self {
        let (identified, open, present, sizes, holes) = Default::default();
        let (copies, set) = (Copies::Replicated, None);
        Self { stream, copies, set, identified, open, present, sizes, holes }
    }

    fn has_reader(&self, id: SubscriptionId) -> bool {
        self.set.as_ref().is_some_and(|set| set.filters.contains_key(&id))
    }

    async fn read_indexes(&mut self, rows: &mut Rewriter<'_>) -> Outcome {
        rows.retain(Table::Identities, |key, row| {
            let dot = identity_of(key).filter(|_| Identity::from_bytes(&row.bytes).is_some());
            dot.map(|dot| self.identified.insert(dot)).is_some()
        })
        .await?;
        rows.each(Table::Open, |key, row, ops| {
            let Some((_, place)) = open_of(key).filter(|(id, _)| self.has_reader(*id)) else {
                return ops.push(delete(Table::Open, key.to_vec()));
            };
            self.open.insert(place.1);
            // The key is all that such a row says, and keys are verified with their page.
            ops.extend(row.is_none().then(|| put(Table::Open, key.to_vec(), &())));
        })
        .await
    }

    /// Counts a stored message, and rewrites the rows that follow from it.
    fn add_message(&mut self, key: &[u8], row: Option<&Row>, ops: &mut Vec<RowOp>) {
        let Some(place @ (hlc, dot)) = place_of(key) else {
            return ops.push(delete(Table::Messages, key.to_vec()));
        };
        let (stream, kept) =
            (self.stream.generation, row.and_then(|it| Kept::from_bytes(&it.bytes)));
        let reopened = self.to_reopen(dot, kept.as_ref().map(|kept| &*kept.envelope));
        let is_wanted = self.set.is_none() || self.open.contains(dot) || !reopened.is_empty();
        let unidentified = dot.key().filter(|_| !self.identified.contains(dot));
        if !is_wanted || (unidentified.is_some() && kept.is_none()) {
            return ops.push(delete(Table::Messages, message_key(stream, place)));
        }
        self.present.insert(dot);
        self.sizes.insert(dot, row.map_or(1, |row| row.bytes.len()));
        ops.extend(
            reopened.into_iter().map(|id| put(Table::Open, open_key(stream, id, place), &())),
        );
        let Some(kept) = kept else { return self.holes.push(place) };
        // A keyed message stays under the stamp that this replica saw first.
        if let Some(timers) = Mark::of(&kept) {
            ops.push(put(Table::Marks, mark_key(stream, dot), &Mark { hlc, ..timers }));
        }
        if let Some(id) = unidentified {
            let identity = Identity { hlc, ..Identity::of(id, &kept.envelope) };
            ops.push(put(Table::Identities, identity_key(stream, id), &identity));
        }
    }

    /// The subscriptions for which a message has to be open again. A lost row would look like a settlement, so these
    /// are all that may have had it, until other replicas report which of them have settled it.
    fn to_reopen(&self, dot: Dot, envelope: Option<&Envelope>) -> Vec<SubscriptionId> {
        let is_trusted = self.copies == Copies::Single && self.open.contains(dot);
        let Some(set) = self.set.as_ref().filter(|_| !is_trusted) else { return Vec::new() };
        let all = set.filters.iter();
        let Some(envelope) = envelope else { return all.map(|(id, _)| *id).collect() };
        // A subscription that began after the publish may have adopted the message.
        let is_older = envelope.header.set_version < set.version;
        let content = is_older.then(|| self.stream.open(envelope)).flatten();
        let passes = |filter| {
            content.as_ref().is_some_and(|it| {
                let (key, known) = (it.routing_key.as_deref(), &mut KnownKeys::new());
                !Matcher::new([filter]).passed(key, &it.attributes, known).is_empty()
            })
        };
        let wanted =
            all.filter(|(id, filter)| envelope.header.matched.contains(id) || passes(*filter));
        wanted.map(|(id, _)| *id).collect()
    }

    /// Replaces the rows of sizes. Returns how many messages they named that are gone.
    async fn write_sizes(&self, rows: &mut Rewriter<'_>) -> Outcome<u64> {
        let mut before = Sizes::default();
        rows.retain(Table::Sizes, |key, row| {
            let name = sized_name(key).filter(|name| before.read_row(*name, &row.bytes));
            name.is_some_and(|name| self.sizes.row(name).is_some())
        })
        .await?;
        let names: BTreeSet<Dot> = self.present.iter().map(Sizes::row_of).collect();
        for (name, bytes) in names.into_iter().filter_map(|it| Some((it, self.sizes.row(it)?))) {
            let key = sizes_key(rows.stream, name);
            rows.pending.push(RowOp::Put { table: Table::Sizes, key, tag: TAG, bytes });
        }
        let mut lost = before.dots();
        lost.subtract(&self.present);
        rows.commit().await.map(|()| lost.len())
    }

    /// Deletes damaged rows, and those that describe a message which is not here.
    async fn drop_stale_rows(&self, rows: &mut Rewriter<'_>) -> Outcome {
        let is_present = |dot: Option<Dot>| dot.is_some_and(|dot| self.present.contains(dot));
        rows.retain(Table::Marks, |key, row| {
            is_present(marked_dot(key)) && decode::<Mark>(row).is_some()
        })
        .await?;
        rows.retain(Table::Open, |key, _| is_present(open_of(key).map(|(_, place)| place.1)))
            .await?;
        if self.copies == Copies::Replicated {
            // An identity without its message says that the message is settled.
            rows.retain(Table::Identities, |key, _| is_present(identity_of(key))).await?;
        }
        rows.retain(Table::Grants, |_, row| decode::<GrantRow>(row).is_some()).await?;
        rows.retain(Table::Attempts, |key, row| {
            reason_of(key).is_some() || decode::<Attempt>(row).is_some()
        })
        .await
    }

    /// Rewrites the context and the state of the readers.
    async fn write_meta(&self, rows: &mut Rewriter<'_>) -> Outcome {
        let (stream, mut meta) = (rows.stream, StreamMeta::default());
        rows.each(Table::Streams, |key, row, ops| {
            if key == stream.0 {
                meta = row.and_then(decode).unwrap_or_default();
            } else if key != set_key(stream) {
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
        let meta = meta.after_damage(&self.present);
        rows.pending.push(put(Table::Streams, stream.0.to_vec(), &meta));
        rows.commit().await
    }
}
