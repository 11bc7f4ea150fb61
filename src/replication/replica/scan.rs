//! Reads streams from disk. These functions block, so callers must run them off the async runtime.

use super::rows::{
    is_short_lived, message_key, parse_context_log_key, parse_message_key, parse_meta_key,
    parse_reader, parse_reason_key, parse_sizes_key, parse_unsettled_key, reader_range, reason_key,
    stream_range, subscriptions_key, unsettled_key,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::ops::Bound;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::lease::{Attempt, GrantRow};
use tertulia_protocol::message::envelope::StoredMessage;
use tertulia_protocol::message::format::DecodeError;
use tertulia_protocol::stream::{
    DedupEntry, DeliveryMeta, LoadedStream, Position, ReaderMeta, StreamKind, StreamMeta,
};
use tertulia_store::{LostRange, ReadError, Row, RowOp, Store, StoreClosed, Table};

pub(super) const ROWS_PER_READ: usize = 1_024;

/// The reason why a stream cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// Reading from the store failed.
    #[error("cannot read the store: {0}")]
    Read(#[from] ReadError),
    /// A required row is corrupt. It is repaired from a peer, never guessed [CorruptIsNotAbsent].
    #[error("a row in table {0:?} is corrupt")]
    Corrupt(Table),
    /// A message is intact, but a later version wrote it. It must not be repaired or discarded.
    #[error("{0}")]
    UnknownFormat(DecodeError),
}

impl LoadError {
    /// Returns whether the error is due to the disk, as opposed to a closed store or an unknown
    /// format.
    pub fn is_corruption(&self) -> bool {
        !matches!(self, Self::Read(ReadError::Closed) | Self::UnknownFormat(_))
    }
}

fn decode<T: DeserializeOwned>(table: Table, row: &Row) -> Result<T, LoadError> {
    postcard::from_bytes(&row.bytes).map_err(|_| LoadError::Corrupt(table))
}

/// Calls `visit` with every row of a stream in a table. Fails if any row is corrupt.
fn for_each_row(
    store: &Store,
    table: Table,
    stream: Generation,
    mut visit: impl FnMut(&[u8], &Row) -> Result<(), LoadError>,
) -> Result<(), LoadError> {
    let (first, last) = stream_range(stream);
    let mut from = Bound::Included(first);
    loop {
        let as_slice = from.as_ref().map(Vec::as_slice);
        let rows = store.scan(table, as_slice, Bound::Included(&last), ROWS_PER_READ)?;
        let is_last = rows.len() < ROWS_PER_READ;
        for (key, row) in rows {
            visit(&key, &row.map_err(|_| LoadError::Corrupt(table))?)?;
            from = Bound::Excluded(key);
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Reads everything needed to build a stream's in-memory state. The stream must not be written
/// concurrently.
///
/// # Errors
/// Returns [`LoadError`] if a required row cannot be read. Payloads are not required: a corrupt
/// message is marked as such when it is read.
pub fn load(
    store: &Store,
    stream: Generation,
    kind: StreamKind,
) -> Result<LoadedStream, LoadError> {
    let loaded = read_rows(store, stream, kind)?;
    loaded.is_consistent().then_some(loaded).ok_or(LoadError::Corrupt(Table::Streams))
}

/// Reads and decodes a stream's rows. This is not a snapshot, so the rows may be inconsistent if
/// the stream is in use.
pub(super) fn read_rows(
    store: &Store,
    stream: Generation,
    kind: StreamKind,
) -> Result<LoadedStream, LoadError> {
    let mut loaded = LoadedStream::default();
    for_each_row(store, Table::Streams, stream, |key, row| {
        if key.len() == 16 {
            loaded.meta = decode::<StreamMeta>(Table::Streams, row)?;
        } else if let Some(index) = parse_context_log_key(key) {
            loaded.add_context_log_row(index, &decode(Table::Streams, row)?);
        } else if key == subscriptions_key(stream) {
            loaded.subscriptions = decode(Table::Streams, row)?;
        } else {
            let reader = parse_reader(key).ok_or(LoadError::Corrupt(Table::Streams))?;
            loaded.reader(reader).meta = decode::<ReaderMeta>(Table::Streams, row)?;
        }
        Ok(())
    })?;
    for_each_row(store, Table::DedupKeys, stream, |key, row| {
        let id = key[16..].try_into().map_err(|_| LoadError::Corrupt(Table::DedupKeys))?;
        let entry = DedupEntry::from_bytes(&row.bytes);
        let entry = entry.ok_or(LoadError::Corrupt(Table::DedupKeys))?;
        loaded.add_dedup_entry(KeyedId(id), entry);
        Ok(())
    })?;
    for_each_row(store, Table::DeliveryMeta, stream, |key, row| {
        let dot = parse_meta_key(key).ok_or(LoadError::Corrupt(Table::DeliveryMeta))?;
        loaded.add_delivery_meta(dot, decode::<DeliveryMeta>(Table::DeliveryMeta, row)?);
        Ok(())
    })?;
    load_sizes(store, stream, &mut loaded)?;
    load_unsettled_messages(store, stream, &mut loaded)?;
    load_leases(store, stream, &mut loaded)?;
    if kind == StreamKind::Queue {
        load_head(store, stream, &mut loaded)?;
    }
    Ok(loaded)
}

fn load_leases(
    store: &Store,
    stream: Generation,
    loaded: &mut LoadedStream,
) -> Result<(), LoadError> {
    for_each_row(store, Table::Grants, stream, |key, row| {
        let reader = parse_reader(key).ok_or(LoadError::Corrupt(Table::Grants))?;
        let id = key[32..].try_into().map_err(|_| LoadError::Corrupt(Table::Grants))?;
        loaded.add_grant(reader, RequesterId(id), decode::<GrantRow>(Table::Grants, row)?);
        Ok(())
    })?;
    for_each_row(store, Table::Attempts, stream, |key, row| {
        if let Some((reader, dot)) = parse_reason_key(key) {
            loaded.add_reason(reader, dot);
            return Ok(());
        }
        let reader = parse_reader(key).ok_or(LoadError::Corrupt(Table::Attempts))?;
        let attempt = decode::<Attempt>(Table::Attempts, row)?;
        loaded.add_attempt(reader, attempt);
        Ok(())
    })
}

fn load_sizes(
    store: &Store,
    stream: Generation,
    loaded: &mut LoadedStream,
) -> Result<(), LoadError> {
    for_each_row(store, Table::Sizes, stream, |key, row| {
        let is_decoded =
            parse_sizes_key(key).is_some_and(|dot| loaded.sizes.decode_row(dot, &row.bytes));
        is_decoded.then_some(()).ok_or(LoadError::Corrupt(Table::Sizes))
    })
}

/// Loads the first positions of a queue. Payloads stay on disk, because they may far exceed the
/// available memory.
fn load_head(
    store: &Store,
    stream: Generation,
    loaded: &mut LoadedStream,
) -> Result<(), LoadError> {
    let id = SubscriptionId::QUEUE;
    let limit = loaded.head_len();
    let reader = loaded.reader(id);
    (reader.head, reader.read_to) = positions(store, stream, id, None, limit)?;
    Ok(())
}

fn load_unsettled_messages(
    store: &Store,
    stream: Generation,
    loaded: &mut LoadedStream,
) -> Result<(), LoadError> {
    for_each_row(store, Table::Pending, stream, |key, _| {
        let (reader, position) =
            parse_unsettled_key(key).ok_or(LoadError::Corrupt(Table::Pending))?;
        loaded.add_pending(reader, position);
        Ok(())
    })
}

/// Positions in ascending order, and the cursor for the next page, which is `None` on the last
/// page.
pub type PositionPage = (Vec<Position>, Option<Position>);

/// Returns up to `limit` positions of a reader, starting after `after` or at the beginning.
/// Positions of corrupt rows are included and do not count against the limit.
///
/// # Errors
/// Returns [`LoadError`] if the table cannot be read.
pub fn positions(
    store: &Store,
    stream: Generation,
    reader: SubscriptionId,
    after: Option<Position>,
    limit: usize,
) -> Result<PositionPage, LoadError> {
    let is_queue = reader == SubscriptionId::QUEUE;
    let (table, (first, last)) = if is_queue {
        (Table::Messages, stream_range(stream))
    } else {
        (Table::Pending, reader_range(stream, reader))
    };
    let key_of = |position| {
        if is_queue {
            message_key(stream, position)
        } else {
            unsettled_key(stream, reader, position)
        }
    };
    let from = after.map(key_of);
    let from = from.as_ref().map_or(Bound::Included(&first[..]), |key| Bound::Excluded(&key[..]));
    let keys = store.keys(table, from, Bound::Included(&last), limit)?;
    let parse_key = |key: &[u8]| {
        if is_queue {
            parse_message_key(key)
        } else {
            parse_unsettled_key(key).map(|(_, position)| position)
        }
    };
    let positions: Vec<Position> = keys.iter().filter_map(|(key, _)| parse_key(key)).collect();
    let next = positions.last().copied().filter(|_| keys.len() >= limit);
    Ok((positions, next))
}

/// Reads one message. Returns `None` if its row is missing or corrupt.
///
/// # Errors
/// Returns [`LoadError`] if the disk read fails or the message's format is unknown. In both cases
/// the state of the message is unknown.
pub fn message(
    store: &Store,
    stream: Generation,
    position: Position,
) -> Result<Option<StoredMessage>, LoadError> {
    match store.get(Table::Messages, &message_key(stream, position)) {
        Ok(Some(row)) => decode_message(&row),
        Ok(None) | Err(ReadError::Corrupt(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Decodes a message's row. Returns `None` if it is malformed.
pub(crate) fn decode_message(row: &Row) -> Result<Option<StoredMessage>, LoadError> {
    match StoredMessage::from_bytes(&row.bytes) {
        Ok(message) => Ok(Some(message)),
        Err(DecodeError::Malformed) => Ok(None),
        Err(error @ DecodeError::UnknownFormat(_)) => Err(LoadError::UnknownFormat(error)),
    }
}

/// Like [`message`], but if this is the stream's only replica, a failed read affects only the
/// message and not the whole stream. No other replica could serve the remaining messages.
pub(crate) fn payload(
    store: &Store,
    stream: Generation,
    position: Position,
    is_only_replica: bool,
) -> Result<Option<StoredMessage>, LoadError> {
    match message(store, stream, position) {
        // The payload may be intact, so it must not be skipped while the index is being rebuilt.
        Err(error @ LoadError::Read(ReadError::CorruptPage { .. })) => Err(error),
        Err(error) if is_only_replica && error.is_corruption() => Ok(None),
        read => read,
    }
}

/// Reads a message's last failure reason, still encrypted. Returns `None` if no reason was given or
/// the row is corrupt.
///
/// # Errors
/// Returns [`ReadError`] if the disk read fails.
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

/// Returns whether a lost range is in a table that holds stream rows.
pub fn has_stream_rows(range: &LostRange) -> bool {
    STREAM_TABLES.iter().any(|table| range.is_in(*table))
}

/// The tables that hold stream rows, in deletion order. The stream's own rows are deleted last.
pub const STREAM_TABLES: [Table; 8] = [
    Table::Messages,
    Table::Sizes,
    Table::Pending,
    Table::DeliveryMeta,
    Table::DedupKeys,
    Table::Grants,
    Table::Attempts,
    Table::Streams,
];

/// Deletes most of a stream's rows, but not the stream itself. [`deletions`] finds the rest. See
/// [`Store::sweep`] for `pause`.
///
/// # Errors
/// Returns [`StoreClosed`] if the store is closed.
#[boxed]
pub async fn sweep(store: &Store, stream: Generation, pause: Duration) -> Result<(), StoreClosed> {
    for table in STREAM_TABLES.into_iter().filter(|table| *table != Table::Streams) {
        store.sweep(table, &stream.0, pause).await?;
    }
    Ok(())
}

/// Returns deletions for up to `limit` rows of a stream, plus any corrupt rows among them. The
/// final batch deletes the stream itself. An empty result means that no rows are left.
///
/// # Errors
/// Returns [`LoadError`] if a table cannot be read.
pub fn deletions(store: &Store, stream: Generation, limit: usize) -> Result<Vec<RowOp>, LoadError> {
    let (first, last) = stream_range(stream);
    let mut ops = Vec::new();
    for table in STREAM_TABLES {
        let remaining = limit.saturating_sub(ops.len());
        if remaining == 0 {
            break;
        }
        let keys = store.keys(table, Bound::Included(&first), Bound::Included(&last), remaining)?;
        ops.extend(keys.into_iter().map(|(key, _)| RowOp::Delete { table, key }));
    }
    Ok(ops)
}

/// The progress of a scan over a stream's rows. The default is the start.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ScanCursor {
    /// An index into [`STREAM_TABLES`].
    table_index: usize,
    /// The last key read from that table.
    after: Option<Vec<u8>>,
}

/// Returns deletions for about `limit` rows that match `is_short_lived`, and the cursor to continue
/// from, which is `None` at the end.
///
/// # Errors
/// Returns [`LoadError::Corrupt`] if a row is corrupt. Returns the same error while a purge of
/// keyed messages is in progress, because the purge needs these rows to find its messages.
pub fn short_lived_deletions(
    store: &Store,
    stream: Generation,
    mut cursor: ScanCursor,
    limit: usize,
) -> Result<(Vec<RowOp>, Option<ScanCursor>), LoadError> {
    if cursor == ScanCursor::default() {
        for_each_row(store, Table::Streams, stream, |key, row| {
            let is_reader = parse_reader(key).is_some();
            match is_reader && decode::<ReaderMeta>(Table::Streams, row)?.purged.keyed().count() > 0
            {
                true => Err(LoadError::Corrupt(Table::Streams)),
                false => Ok(()),
            }
        })?;
    }
    let (first, last) = stream_range(stream);
    let mut ops = Vec::new();
    while let Some(table) =
        STREAM_TABLES.get(cursor.table_index).copied().filter(|_| ops.len() < limit)
    {
        let from = cursor.after.as_deref().map_or(Bound::Included(&first[..]), Bound::Excluded);
        let keys = store.keys(table, from, Bound::Included(&last), limit)?;
        if keys.iter().any(|(_, size)| size.is_none()) {
            return Err(LoadError::Corrupt(table));
        }
        let is_end = keys.len() < limit;
        match keys.last() {
            Some((last, _)) if !is_end => cursor.after = Some(last.clone()),
            _ => cursor = ScanCursor { table_index: cursor.table_index + 1, after: None },
        }
        let stale = keys.into_iter().map(|(key, _)| key).filter(|key| is_short_lived(table, key));
        ops.extend(stale.map(|key| RowOp::Delete { table, key }));
    }
    Ok((ops, (cursor.table_index < STREAM_TABLES.len()).then_some(cursor)))
}

/// Returns the next page of streams that have their own row, starting after `after`. An empty
/// result means that there are no more.
///
/// # Errors
/// Returns [`LoadError`] if the table cannot be read.
pub fn streams(
    store: &Store,
    after: Option<Generation>,
) -> Result<Vec<(Generation, StreamMeta)>, LoadError> {
    let mut from = after.map_or(Bound::Unbounded, |g| Bound::Excluded(stream_range(g).1));
    loop {
        let rows = store.scan(
            Table::Streams,
            from.as_ref().map(Vec::as_slice),
            Bound::Unbounded,
            ROWS_PER_READ,
        )?;
        let next = rows.last().filter(|_| rows.len() >= ROWS_PER_READ).map(|(key, _)| key.clone());
        let read = |(key, row): (Vec<u8>, Result<Row, _>)| {
            // Longer keys belong to readers and subscription sets.
            let generation = Generation(key.try_into().ok()?);
            let meta = row.ok().and_then(|row| decode(Table::Streams, &row).ok());
            if meta.is_none() {
                tracing::error!("skipped a queue or topic whose metadata row is corrupt");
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
    use tertulia_base::ids::{Incarnation, NodeId};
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
    async fn r13_corrupt_sizes_row_fails_the_load() {
        let store = scratch();
        let dot = |seq| Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(1), seq };
        let mut sizes = Sizes::default();
        let mut meta = StreamMeta::default();
        let mut ops = Vec::new();
        for seq in 1..=700 {
            let position = (Hlc { wall_ms: seq, logical: 0, node: NodeId(1) }, dot(seq));
            ops.push(put(Table::Messages, message_key(STREAM, position), vec![0; 10]));
            sizes.insert(dot(seq), 10);
            meta.context.insert(dot(seq));
        }
        let bytes = postcard::to_stdvec(&meta).unwrap();
        ops.push(put(Table::Streams, STREAM.0.to_vec(), bytes));
        for block in [1, 300, 600].map(|seq| Sizes::row_key(dot(seq))) {
            ops.push(put(Table::Sizes, sizes_key(STREAM, block), sizes.encode_row(block).unwrap()));
        }
        write(&store, ops).await;
        let mut intact = load(&store, STREAM, StreamKind::Queue).unwrap();
        assert_eq!(format!("{:?}", intact.sizes), format!("{sizes:?}"));
        let head_len = intact.head_len();
        let reader = intact.reader(SubscriptionId::QUEUE);
        assert_eq!((reader.head.len(), reader.read_to), (head_len, reader.head.last().copied()));
        let key = sizes_key(STREAM, Sizes::row_key(dot(300)));
        write(&store, vec![put(Table::Sizes, key, vec![1, 2, 3])]).await;
        let reloaded = load(&store, STREAM, StreamKind::Queue);
        assert!(matches!(reloaded, Err(LoadError::Corrupt(Table::Sizes))));
    }

    const BODY: &[u8] = b"what is in a message";

    fn put_message(seq: u64) -> RowOp {
        let dot = Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(1), seq };
        let position = (Hlc { wall_ms: seq, logical: 0, node: NodeId(1) }, dot);
        put(Table::Messages, message_key(STREAM, position), BODY.to_vec())
    }

    /// Creates a store with five messages, then flips a bit `offset` bytes after the start of each
    /// occurrence of `bytes` in its file.
    async fn corrupt_store(bytes: &[u8], offset: usize) -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = scratch_at(dir.path());
        let mut ops: Vec<RowOp> = (1..=5).map(put_message).collect();
        ops.push(put(Table::Streams, STREAM.0.to_vec(), BODY.to_vec()));
        write(&store, ops).await;
        store.close().await;
        let mut count = 0;
        for file in FileDisk::FILES[..2].iter().map(|name| dir.path().join(name)) {
            let mut image = std::fs::read(&file).unwrap();
            let offsets = (0..image.len()).filter(|start| image[*start..].starts_with(bytes));
            let offsets: Vec<usize> = offsets.collect();
            count += offsets.len();
            offsets.into_iter().for_each(|start| image[start + offset] ^= 0x40);
            std::fs::write(file, image).unwrap();
        }
        assert!(count > 0);
        let store = scratch_at(dir.path());
        (dir, store)
    }

    /// Deletes the stream and returns the number of row deletions submitted.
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
        panic!("the deletion did not finish");
    }

    /// Corrupt rows do not count against the limit, so a scan can return more rows than requested.
    #[tokio::test]
    async fn r13_stream_with_corrupt_rows_can_be_read_and_deleted() {
        let (_dir, store) = corrupt_store(BODY, 0).await;
        write(&store, [6, 7, 8].map(put_message).to_vec()).await;
        let page = |after| positions(&store, STREAM, SubscriptionId::QUEUE, after, 2).unwrap();
        let (first, next) = page(None);
        assert_eq!(
            (first.len(), next),
            (7, first.last().copied()),
            "expected two intact rows and five corrupt rows"
        );
        assert_eq!((page(next).0.len(), page(next).1), (1, None));
        assert!(streams(&store, None).unwrap().is_empty());
        assert_eq!(delete(&store).await, 9);
    }

    /// A bit flip in the first bytes makes the key appear to belong to another stream.
    #[tokio::test]
    async fn r13_row_with_corrupt_key_is_not_treated_as_absent() {
        let RowOp::Put { key, .. } = put_message(2) else { unreachable!() };
        let (_dir, store) = corrupt_store(&key, 7).await;
        let result = for_each_row(&store, Table::Messages, STREAM, |_, _| Ok(()));
        assert!(result.is_err_and(|error| error.is_corruption()));
    }
}
