//! Reading streams from the disk. Blocking: callers run it where that is allowed.

use super::rows::{
    is_short_lived, marked_dot, message_key, open_key, open_of, place_of, reader_of, reason_key,
    reason_of, set_key, sized_name, whole, whole_of_reader,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::ops::Bound;
use std::time::Duration;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::limits;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::lease::{Attempt, GrantRow};
use tertulia_protocol::message::envelope::Kept;
use tertulia_protocol::stream::{
    Identity, Loaded, Mark, Place, ReaderMeta, StreamKind, StreamMeta,
};
use tertulia_store::{LostRange, ReadError, Row, RowOp, Store, StoreClosed, Table};

/// Rows read in one go.
const CHUNK: usize = 1_024;
/// Places read of each reader when a stream is loaded.
const HEAD: usize = limits::WINDOW_MESSAGES_MAX / 8;

/// A stream cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The store cannot be read.
    #[error("the store cannot be read: {0}")]
    Read(#[from] ReadError),
    /// A row that is needed whole is damaged; it is repaired from a peer, never guessed [R8].
    #[error("a row of table {0:?} is damaged")]
    Damaged(Table),
}

impl LoadError {
    /// Whether the disk is at fault; otherwise the store is closed.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        !matches!(self, Self::Read(ReadError::Closed))
    }
}

fn decode<T: DeserializeOwned>(table: Table, row: &Row) -> Result<T, LoadError> {
    postcard::from_bytes(&row.bytes).map_err(|_| LoadError::Damaged(table))
}

/// Calls `each` with every row of a stream in a table. Fails if one of them is damaged.
fn walk(
    store: &Store,
    table: Table,
    stream: Generation,
    mut each: impl FnMut(&[u8], &Row) -> Result<(), LoadError>,
) -> Result<(), LoadError> {
    let (first, last) = whole(stream);
    let mut from = Bound::Included(first);
    loop {
        let as_slice = from.as_ref().map(Vec::as_slice);
        let rows = store.scan(table, as_slice, Bound::Included(&last), CHUNK)?;
        let is_last = rows.len() < CHUNK;
        for (key, row) in rows {
            each(&key, &row.map_err(|_| LoadError::Damaged(table))?)?;
            from = Bound::Excluded(key);
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Everything that a stream's state in memory is made of. Nothing may write to the stream meanwhile.
///
/// # Errors
/// [`LoadError`]. Payloads are not needed: a damaged message becomes a hole when it is read.
pub fn load(store: &Store, stream: Generation, kind: StreamKind) -> Result<Loaded, LoadError> {
    let loaded = read_rows(store, stream, kind)?;
    check_context(&loaded).map(|()| loaded)
}

/// Reads and decodes a stream's rows. They are no snapshot: if the stream is in use, they may not fit together.
pub(super) fn read_rows(
    store: &Store,
    stream: Generation,
    kind: StreamKind,
) -> Result<Loaded, LoadError> {
    let mut loaded = Loaded::default();
    walk(store, Table::Streams, stream, |key, row| {
        if key.len() == 16 {
            loaded.meta = decode::<StreamMeta>(Table::Streams, row)?;
        } else if key == set_key(stream) {
            loaded.set = decode(Table::Streams, row)?;
        } else {
            let reader = reader_of(key).ok_or(LoadError::Damaged(Table::Streams))?;
            loaded.readers.entry(reader).or_default().meta =
                decode::<ReaderMeta>(Table::Streams, row)?;
        }
        Ok(())
    })?;
    walk(store, Table::Identities, stream, |key, row| {
        let id = key[16..].try_into().map_err(|_| LoadError::Damaged(Table::Identities))?;
        let identity = Identity::from_bytes(&row.bytes);
        let identity = identity.ok_or(LoadError::Damaged(Table::Identities))?;
        loaded.identities.push((KeyedId(id), identity));
        Ok(())
    })?;
    walk(store, Table::Marks, stream, |key, row| {
        let dot = marked_dot(key).ok_or(LoadError::Damaged(Table::Marks))?;
        loaded.marks.push((dot, decode::<Mark>(Table::Marks, row)?));
        Ok(())
    })?;
    load_sizes(store, stream, &mut loaded)?;
    load_open(store, stream, &mut loaded)?;
    load_leases(store, stream, &mut loaded)?;
    if kind == StreamKind::Queue {
        load_head(store, stream, &mut loaded)?;
    }
    Ok(loaded)
}

/// Every stored message is in the context [R12], unless a write was lost between two others.
fn check_context(loaded: &Loaded) -> Result<(), LoadError> {
    let mut unknown = loaded.sizes.dots();
    unknown.subtract(&loaded.meta.context);
    let is_known =
        |id: &KeyedId| loaded.identities.binary_search_by_key(id, |(known, _)| *known).is_ok();
    match unknown.numbered().is_empty() && unknown.keyed().all(|id| is_known(&id)) {
        true => Ok(()),
        false => Err(LoadError::Damaged(Table::Streams)),
    }
}

fn load_leases(store: &Store, stream: Generation, loaded: &mut Loaded) -> Result<(), LoadError> {
    walk(store, Table::Grants, stream, |key, row| {
        let reader = reader_of(key).ok_or(LoadError::Damaged(Table::Grants))?;
        let id = key[32..].try_into().map_err(|_| LoadError::Damaged(Table::Grants))?;
        let grant = (RequesterId(id), decode::<GrantRow>(Table::Grants, row)?);
        loaded.readers.entry(reader).or_default().grants.push(grant);
        Ok(())
    })?;
    walk(store, Table::Attempts, stream, |key, row| {
        if let Some((reader, dot)) = reason_of(key) {
            loaded.readers.entry(reader).or_default().reasons.push(dot);
            return Ok(());
        }
        let reader = reader_of(key).ok_or(LoadError::Damaged(Table::Attempts))?;
        let attempt = decode::<Attempt>(Table::Attempts, row)?;
        loaded.readers.entry(reader).or_default().attempts.push(attempt);
        Ok(())
    })
}

fn load_sizes(store: &Store, stream: Generation, loaded: &mut Loaded) -> Result<(), LoadError> {
    walk(store, Table::Sizes, stream, |key, row| {
        let is_read = sized_name(key).is_some_and(|name| loaded.sizes.read_row(name, &row.bytes));
        is_read.then_some(()).ok_or(LoadError::Damaged(Table::Sizes))
    })
}

/// Loads the first places of a queue. Payloads may be many times the memory, and stay on the disk.
fn load_head(store: &Store, stream: Generation, loaded: &mut Loaded) -> Result<(), LoadError> {
    let id = SubscriptionId::QUEUE;
    let reader = loaded.readers.entry(id).or_default();
    (reader.head, reader.read_to) = places(store, stream, id, None, HEAD)?;
    Ok(())
}

fn load_open(store: &Store, stream: Generation, loaded: &mut Loaded) -> Result<(), LoadError> {
    walk(store, Table::Open, stream, |key, _| {
        let (reader, place) = open_of(key).ok_or(LoadError::Damaged(Table::Open))?;
        let reader = loaded.readers.entry(reader).or_default();
        reader.open.insert(place.1);
        // Rows come in the order of places.
        if reader.head.len() < HEAD {
            reader.head.push(place);
        } else {
            reader.read_to = reader.head.last().copied();
        }
        Ok(())
    })
}

/// Places, rising, and the one after which the next page begins; `None`: there are no more.
pub type PlacePage = (Vec<Place>, Option<Place>);

/// Up to `limit` places of a reader after the given one, or from its first; those of damaged rows among
/// them come on top.
///
/// # Errors
/// [`LoadError`].
pub fn places(
    store: &Store,
    stream: Generation,
    reader: SubscriptionId,
    after: Option<Place>,
    limit: usize,
) -> Result<PlacePage, LoadError> {
    let queue = reader == SubscriptionId::QUEUE;
    let (table, (first, last)) = if queue {
        (Table::Messages, whole(stream))
    } else {
        (Table::Open, whole_of_reader(stream, reader))
    };
    let key_of = |place| {
        if queue { message_key(stream, place) } else { open_key(stream, reader, place) }
    };
    let from = after.map(key_of);
    let from = from.as_ref().map_or(Bound::Included(&first[..]), |key| Bound::Excluded(&key[..]));
    let keys = store.keys(table, from, Bound::Included(&last), limit)?;
    let named = |key: &[u8]| {
        if queue { place_of(key) } else { open_of(key).map(|(_, place)| place) }
    };
    let places: Vec<Place> = keys.iter().filter_map(|(key, _)| named(key)).collect();
    let next = places.last().copied().filter(|_| keys.len() >= limit);
    Ok((places, next))
}

/// One message; `None` when its row is gone or damaged.
///
/// # Errors
/// [`ReadError`] when the disk cannot be asked: then nothing is known of the message.
pub fn message(store: &Store, stream: Generation, place: Place) -> Result<Option<Kept>, ReadError> {
    match store.get(Table::Messages, &message_key(stream, place)) {
        Ok(row) => Ok(row.and_then(|row| Kept::from_bytes(&row.bytes))),
        Err(ReadError::Corrupt(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Like [`message`]. If this is the stream's only copy, a failed read costs the message and not the stream: no other
/// replica could serve the rest.
pub(crate) fn payload(
    store: &Store,
    (stream, is_only_copy): (Generation, bool),
    place: Place,
) -> Result<Option<Kept>, LoadError> {
    match message(store, stream, place).map_err(LoadError::from) {
        Err(error) if is_only_copy && error.is_damage() => Ok(None),
        read => read,
    }
}

/// Why a message failed last, sealed; `None` when no reason was given, or the row is damaged.
///
/// # Errors
/// [`ReadError`] when the disk cannot be asked.
pub fn reason(
    store: &Store,
    stream: Generation,
    reader: SubscriptionId,
    dot: Dot,
) -> Result<Option<Bytes>, ReadError> {
    match store.get(Table::Attempts, &reason_key(stream, reader, dot)) {
        Ok(row) => Ok(row.map(|row| row.bytes)),
        Err(ReadError::Corrupt(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether a lost range is in a table with rows of streams.
#[must_use]
pub fn holds_streams(range: &LostRange) -> bool {
    OF_STREAMS.iter().any(|table| range.is_in(*table))
}

/// The tables with rows of streams, in the order of deletion: the stream's own rows go last.
pub const OF_STREAMS: [Table; 8] = [
    Table::Messages,
    Table::Sizes,
    Table::Open,
    Table::Marks,
    Table::Identities,
    Table::Grants,
    Table::Attempts,
    Table::Streams,
];

/// Removes the bulk of a stream's rows, but not the stream itself; [`deletions`] finds the rest. For `pause`
/// see [`Store::sweep`].
///
/// # Errors
/// [`StoreClosed`].
pub async fn sweep(store: &Store, stream: Generation, pause: Duration) -> Result<(), StoreClosed> {
    for table in OF_STREAMS.into_iter().filter(|table| *table != Table::Streams) {
        store.sweep(table, &stream.0, pause).await?;
    }
    Ok(())
}

/// Up to `limit` deletions of a stream's rows, and those of damaged ones on the way; the last ones
/// remove the stream itself. Empty: nothing is left.
///
/// # Errors
/// [`LoadError`].
pub fn deletions(store: &Store, stream: Generation, limit: usize) -> Result<Vec<RowOp>, LoadError> {
    let (first, last) = whole(stream);
    let mut ops = Vec::new();
    for table in OF_STREAMS {
        let room = limit.saturating_sub(ops.len());
        if room == 0 {
            break;
        }
        let keys = store.keys(table, Bound::Included(&first), Bound::Included(&last), room)?;
        ops.extend(keys.into_iter().map(|(key, _)| RowOp::Delete { table, key }));
    }
    Ok(ops)
}

/// How far a walk over the rows of a stream has come: the table, and the last key in it.
pub type Walked = (usize, Option<Vec<u8>>);

/// Deletions of the rows for which `is_short_lived` holds, about `limit` at a time, and where to go on;
/// `None`: that was the end.
///
/// # Errors
/// [`LoadError::Damaged`] also while a purge of keyed messages goes on: it finds what it has to remove by
/// these rows.
pub fn short_lived(
    store: &Store,
    stream: Generation,
    (mut at, mut after): Walked,
    limit: usize,
) -> Result<(Vec<RowOp>, Option<Walked>), LoadError> {
    if (at, &after) == (0, &None) {
        walk(store, Table::Streams, stream, |key, row| {
            let is_reader = key.len() > 16 && key != set_key(stream);
            match is_reader && decode::<ReaderMeta>(Table::Streams, row)?.purged.keyed().count() > 0
            {
                true => Err(LoadError::Damaged(Table::Streams)),
                false => Ok(()),
            }
        })?;
    }
    let (first, last) = whole(stream);
    let mut ops = Vec::new();
    while let Some(table) = OF_STREAMS.get(at).copied().filter(|_| ops.len() < limit) {
        let from = after.as_deref().map_or(Bound::Included(&first[..]), Bound::Excluded);
        let keys = store.keys(table, from, Bound::Included(&last), limit)?;
        if keys.iter().any(|(_, size)| size.is_none()) {
            return Err(LoadError::Damaged(table));
        }
        let is_end = keys.len() < limit;
        (at, after) = match keys.last() {
            Some((last, _)) if !is_end => (at, Some(last.clone())),
            _ => (at + 1, None),
        };
        let old = keys.into_iter().map(|(key, _)| key).filter(|key| is_short_lived(table, key));
        ops.extend(old.map(|key| RowOp::Delete { table, key }));
    }
    Ok((ops, (at < OF_STREAMS.len()).then_some((at, after))))
}

/// The next streams that have a row of their own, after the given one. Empty: there are no more.
///
/// # Errors
/// [`LoadError`].
pub fn streams(
    store: &Store,
    after: Option<Generation>,
) -> Result<Vec<(Generation, StreamMeta)>, LoadError> {
    let mut from = after.map_or(Bound::Unbounded, |g| Bound::Excluded(whole(g).1));
    loop {
        let rows = store.scan(
            Table::Streams,
            from.as_ref().map(Vec::as_slice),
            Bound::Unbounded,
            CHUNK,
        )?;
        let next = rows.last().filter(|_| rows.len() >= CHUNK).map(|(key, _)| key.clone());
        let read = |(key, row): (Vec<u8>, Result<Row, _>)| {
            // Rows with longer keys are of readers and sets.
            let generation = Generation(key.try_into().ok()?);
            let meta = row.ok().and_then(|row| decode(Table::Streams, &row).ok());
            if meta.is_none() {
                tracing::error!("a stream's row is damaged");
            }
            Some((generation, meta?))
        };
        let found: Vec<_> = rows.into_iter().filter_map(read).collect();
        match next {
            Some(next) if found.is_empty() => from = Bound::Excluded(next),
            _ => return Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::replica::rows::{TAG, sizes_key};
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Boot, NodeId};
    use tertulia_protocol::crdt::dot::Dot;
    use tertulia_protocol::stream::Sizes;
    use tertulia_store::{FileDisk, WriteClass, scratch, scratch_at};

    const STREAM: Generation = Generation([7; 16]);

    fn put(table: Table, key: Vec<u8>, bytes: Vec<u8>) -> RowOp {
        RowOp::Put { table, key, tag: TAG, bytes }
    }

    async fn write(store: &Store, ops: Vec<RowOp>) {
        let admission = store.admit(WriteClass::Growth, 1 << 20).unwrap();
        store.submit(admission, ops).await.unwrap();
    }

    #[tokio::test]
    async fn r13_a_damaged_row_of_sizes_is_no_absence_of_its_messages() {
        let store = scratch();
        let dot = |seq| Dot::Minted { node: NodeId(1), boot: Boot(1), seq };
        let (mut sizes, mut meta) = (Sizes::default(), StreamMeta::default());
        let mut ops = Vec::new();
        for seq in 1..=700 {
            let place = (Hlc { wall_ms: seq, logical: 0, node: NodeId(1) }, dot(seq));
            ops.push(put(Table::Messages, message_key(STREAM, place), vec![0; 10]));
            sizes.insert(dot(seq), 10);
            meta.context.insert(dot(seq));
        }
        let bytes = postcard::to_stdvec(&meta).unwrap();
        ops.push(put(Table::Streams, STREAM.0.to_vec(), bytes));
        for block in [1, 300, 600].map(|seq| Sizes::row_of(dot(seq))) {
            ops.push(put(Table::Sizes, sizes_key(STREAM, block), sizes.row(block).unwrap()));
        }
        write(&store, ops).await;
        let whole = load(&store, STREAM, StreamKind::Queue).unwrap();
        assert_eq!(format!("{:?}", whole.sizes), format!("{sizes:?}"));
        let reader = &whole.readers[&SubscriptionId::QUEUE];
        assert_eq!((reader.head.len(), reader.read_to), (HEAD, reader.head.last().copied()));
        let key = sizes_key(STREAM, Sizes::row_of(dot(300)));
        write(&store, vec![put(Table::Sizes, key, vec![1, 2, 3])]).await;
        let again = load(&store, STREAM, StreamKind::Queue);
        assert!(matches!(again, Err(LoadError::Damaged(Table::Sizes))));
    }

    const BODY: &[u8] = b"what is in a message";

    fn message(seq: u64) -> RowOp {
        let dot = Dot::Minted { node: NodeId(1), boot: Boot(1), seq };
        let place = (Hlc { wall_ms: seq, logical: 0, node: NodeId(1) }, dot);
        put(Table::Messages, message_key(STREAM, place), BODY.to_vec())
    }

    /// Five messages in a file, with a flipped bit at `behind` bytes after the start of each occurrence of
    /// `bytes`.
    async fn damaged(bytes: &[u8], behind: usize) -> (tempfile::TempDir, Store) {
        let folder = tempfile::tempdir().unwrap();
        let (store, tables) = (scratch_at(folder.path()), folder.path().join(FileDisk::FILES[0]));
        let mut ops: Vec<RowOp> = (1..=5).map(message).collect();
        ops.push(put(Table::Streams, STREAM.0.to_vec(), BODY.to_vec()));
        write(&store, ops).await;
        store.close().await;
        let mut image = std::fs::read(&tables).unwrap();
        let places = (0..image.len()).filter(|at| image[*at..].starts_with(bytes));
        let places: Vec<usize> = places.collect();
        assert!(!places.is_empty());
        places.into_iter().for_each(|at| image[at + behind] ^= 0x40);
        std::fs::write(tables, image).unwrap();
        let store = scratch_at(folder.path());
        (folder, store)
    }

    /// Deletes the stream; answers how many rows were asked for.
    async fn delete(store: &Store) -> usize {
        let mut count = 0;
        for _ in 0..20 {
            let ops = deletions(store, STREAM, 2).unwrap();
            if ops.is_empty() {
                return count;
            }
            count += ops.len();
            write(store, ops).await;
        }
        panic!("it does not end");
    }

    /// Damaged rows do not count against the limit: a search gives more rows than it was asked for.
    #[tokio::test]
    async fn r13_a_stream_with_damaged_rows_is_read_and_deleted_to_its_end() {
        let (_file, store) = damaged(BODY, 0).await;
        write(&store, [6, 7, 8].map(message).to_vec()).await;
        let page = |after| places(&store, STREAM, SubscriptionId::QUEUE, after, 2).unwrap();
        let (first, next) = page(None);
        assert_eq!((first.len(), next), (7, first.last().copied()), "two are sound, five are not");
        assert_eq!((page(next).0.len(), page(next).1), (1, None));
        assert!(streams(&store, None).unwrap().is_empty());
        assert_eq!(delete(&store).await, 9);
    }

    /// With a flipped bit in its first bytes, the key seems to belong to another stream.
    #[tokio::test]
    async fn r13_a_row_whose_key_is_damaged_is_not_taken_for_absent() {
        let RowOp::Put { key, .. } = message(2) else { unreachable!() };
        let (_file, store) = damaged(&key, 7).await;
        let walked = walk(&store, Table::Messages, STREAM, |_, _| Ok(()));
        assert!(walked.is_err_and(|error| error.is_damage()));
    }
}
