//! The keys and rows of streams in the store. Keys sort in dispatch order, so reading the head of a
//! queue never scans past deleted messages.

use serde::Serialize;
use smallvec::SmallVec;
use tertulia_base::encode::encode_row;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, Incarnation, LinkId, NodeId, RequesterId, SubscriptionId};
use tertulia_base::inline::RowBytes;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::Change;
use tertulia_protocol::stream::{Position, Sizes, Stream};
use tertulia_store::{RowKey, RowOp, Table};

/// The format tag of the current row version.
pub const TAG: u8 = 1;
/// The overhead per row in bytes, counted against the limit on pending writes.
pub const ROW_BYTES: usize = 160;

/// Returns the size of the rows that storing a message writes, one of them for each subscription.
pub fn stored_bytes(envelope: &Envelope) -> usize {
    envelope.ciphertext().len() + (1 + envelope.header.matched.len()) * ROW_BYTES
}

const SEQUENCED: u8 = 0;
const KEYED: u8 = 1;
const DERIVED: u8 = 2;

/// Appends `dot` in an order-preserving encoding.
fn push_dot(key: &mut RowKey, dot: Dot) {
    let push_numbers = |node: NodeId, incarnation: Incarnation, seq: u64, key: &mut RowKey| {
        key.extend_from_slice(&node.0.to_be_bytes());
        key.extend_from_slice(&incarnation.0.to_be_bytes());
        key.extend_from_slice(&seq.to_be_bytes());
    };

    match dot {
        Dot::Sequenced { node, incarnation, seq } => {
            key.extend_from_slice(&[SEQUENCED]);
            push_numbers(node, incarnation, seq, key);
        }
        Dot::Keyed(id) => {
            key.extend_from_slice(&[KEYED]);
            key.extend_from_slice(&id.0);
        }
        Dot::Derived { link, hop, node, incarnation, seq } => {
            key.extend_from_slice(&[DERIVED]);
            key.extend_from_slice(&link.0);
            key.extend_from_slice(&[hop]);
            push_numbers(node, incarnation, seq, key);
        }
    }
}

/// Parses the fields of a key from left to right.
struct KeyParser<'a>(&'a [u8]);

impl KeyParser<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, tail) = self.0.split_first_chunk::<N>()?;
        self.0 = tail;
        Some(*head)
    }

    fn number(&mut self) -> Option<u64> {
        self.take().map(u64::from_be_bytes)
    }

    fn dot(&mut self) -> Option<Dot> {
        let [kind] = self.take()?;
        match kind {
            SEQUENCED => {
                let node = NodeId(self.number()?);
                let incarnation = Incarnation(self.number()?);
                Some(Dot::Sequenced { node, incarnation, seq: self.number()? })
            }
            KEYED => Some(Dot::Keyed(KeyedId(self.take()?))),
            DERIVED => {
                let link = LinkId(self.take()?);
                let [hop] = self.take()?;
                let node = NodeId(self.number()?);
                let incarnation = Incarnation(self.number()?);
                Some(Dot::Derived { link, hop, node, incarnation, seq: self.number()? })
            }
            _ => None,
        }
    }

    fn position(&mut self) -> Option<Position> {
        let wall_ms = self.number()?;
        let logical = u32::from_be_bytes(self.take()?);
        let hlc = Hlc { wall_ms, logical, node: NodeId(self.number()?) };
        Some((hlc, self.dot()?))
    }
}

fn push_position(key: &mut RowKey, position: Position) {
    let (hlc, dot) = position;
    key.extend_from_slice(&hlc.wall_ms.to_be_bytes());
    key.extend_from_slice(&hlc.logical.to_be_bytes());
    key.extend_from_slice(&hlc.node.0.to_be_bytes());
    push_dot(key, dot);
}

/// Returns the key of a stream's metadata row, with which all its other keys start.
fn stream_key(stream: Generation) -> RowKey {
    stream.0.as_slice().into()
}

/// Returns the key of a message.
pub fn message_key(stream: Generation, position: Position) -> RowKey {
    let mut key = stream_key(stream);
    push_position(&mut key, position);
    key
}

/// Returns the key that marks a message as unsettled for one reader of a topic.
pub fn unsettled_key(stream: Generation, reader: SubscriptionId, position: Position) -> RowKey {
    let mut key = reader_key(stream, reader);
    push_position(&mut key, position);
    key
}

/// Parses the position that follows the first `skip` bytes of a key. Returns `None` if the key is
/// malformed.
fn parse_position_after(key: &[u8], skip: usize) -> Option<Position> {
    let mut parser = KeyParser(key.get(skip..)?);
    let position = parser.position()?;
    parser.0.is_empty().then_some(position)
}

/// Returns the position in a message's key, or `None` if the key is malformed.
pub fn parse_message_key(key: &[u8]) -> Option<Position> {
    parse_position_after(key, 16)
}

/// Returns the reader and position in an [`unsettled_key`], or `None` if the key is malformed.
pub fn parse_unsettled_key(key: &[u8]) -> Option<(SubscriptionId, Position)> {
    Some((parse_reader(key)?, parse_position_after(key, 32)?))
}

/// Returns the reader id that follows the stream in a key.
pub fn parse_reader(key: &[u8]) -> Option<SubscriptionId> {
    key.get(16..32)?.try_into().ok().map(SubscriptionId)
}

/// Returns the dot in a [`meta_key`].
pub fn parse_meta_key(key: &[u8]) -> Option<Dot> {
    let mut parser = KeyParser(key.get(16..)?);
    let dot = parser.dot()?;
    parser.0.is_empty().then_some(dot)
}

/// Returns the dot in a [`sizes_key`].
pub fn parse_sizes_key(key: &[u8]) -> Option<Dot> {
    parse_meta_key(key)
}

/// Returns the key of a message's delivery metadata (its times and group).
pub fn meta_key(stream: Generation, dot: Dot) -> RowKey {
    let mut key = stream_key(stream);
    push_dot(&mut key, dot);
    key
}

/// Returns the key of a row of message sizes.
pub fn sizes_key(stream: Generation, dot: Dot) -> RowKey {
    meta_key(stream, dot)
}

/// Returns the key of a keyed message's deduplication entry.
pub fn dedup_entry_key(stream: Generation, id: KeyedId) -> RowKey {
    [stream.0, id.0].as_flattened().into()
}

/// Returns the key of the row that stores the leases granted to a request.
pub fn grant_key(stream: Generation, reader: SubscriptionId, requester: RequesterId) -> RowKey {
    [stream.0, reader.0, requester.0].as_flattened().into()
}

/// Returns the key of a message's lease state.
pub fn attempt_key(stream: Generation, reader: SubscriptionId, dot: Dot) -> RowKey {
    let mut key = reader_key(stream, reader);
    push_dot(&mut key, dot);
    key
}

/// The suffix of a failure reason's key, which sorts it directly after the message's lease state.
const REASON_SUFFIX: u8 = 0xff;

/// Returns the key of a message's last failure reason.
pub fn reason_key(stream: Generation, reader: SubscriptionId, dot: Dot) -> RowKey {
    let mut key = attempt_key(stream, reader, dot);
    key.extend_from_slice(&[REASON_SUFFIX]);
    key
}

/// Returns the reader and dot in a [`reason_key`], or `None` for an [`attempt_key`].
pub fn parse_reason_key(key: &[u8]) -> Option<(SubscriptionId, Dot)> {
    let mut parser = KeyParser(key.get(32..)?);
    let dot = parser.dot()?;
    (parser.0 == [REASON_SUFFIX]).then_some((parse_reader(key)?, dot))
}

/// Returns the key of a reader's stored state.
pub fn reader_key(stream: Generation, reader: SubscriptionId) -> RowKey {
    [stream.0, reader.0].as_flattened().into()
}

const SUBSCRIPTIONS_LABEL: &[u8] = b"set";

/// Returns the key of a stream's subscription set.
pub fn subscriptions_key(stream: Generation) -> Vec<u8> {
    [&stream.0[..], SUBSCRIPTIONS_LABEL].concat()
}

const CONTEXT_LOG_LABEL: &[u8] = b"seen";

/// Returns the key of a row of a stream's context log. It sorts after the stream's metadata row.
fn context_log_key(stream: Generation, index: u32) -> Vec<u8> {
    [&stream.0[..], CONTEXT_LOG_LABEL, &index.to_be_bytes()].concat()
}

/// Returns the row number in a key of the context log, or `None` for any other key.
pub fn parse_context_log_key(key: &[u8]) -> Option<u32> {
    key.get(16..)?.strip_prefix(CONTEXT_LOG_LABEL)?.try_into().ok().map(u32::from_be_bytes)
}

/// Returns whether a queue's row must be deleted when this node becomes a replica again. This
/// applies to the rows of leases and keyed messages, which the other replicas may have forgotten
/// since (KeyGcRequiresAllReplicas). Rows of sequenced messages can stay, because replicas remember
/// permanently which of those are settled.
pub fn is_short_lived(table: Table, key: &[u8]) -> bool {
    let is_keyed = |dot: Option<Dot>| dot.is_some_and(|dot| dot.key().is_some());
    match table {
        Table::Messages => is_keyed(parse_message_key(key).map(|position| position.1)),
        Table::Sizes | Table::DeliveryMeta => is_keyed(parse_meta_key(key)),
        Table::DedupKeys | Table::Grants | Table::Attempts => true,
        _ => false,
    }
}

/// Returns the key range of a stream in a table keyed by stream.
pub fn stream_range(stream: Generation) -> (Vec<u8>, Vec<u8>) {
    let mut end = stream.0.to_vec();
    end.extend([0xff; 96]);
    (stream.0.to_vec(), end)
}

/// Returns the key range of a reader in a table keyed by stream and reader.
pub fn reader_range(stream: Generation, reader: SubscriptionId) -> (Vec<u8>, Vec<u8>) {
    let first = reader_key(stream, reader).to_vec();
    let mut end = first.clone();
    end.extend([0xff; 80]);
    (first, end)
}

/// Returns the operation that encodes and writes a row.
pub fn put(table: Table, key: impl Into<RowKey>, row: &impl Serialize) -> RowOp {
    let bytes = encode_row(row);
    RowOp::Put { table, key: key.into(), tag: TAG, bytes }
}

/// Returns the operation that deletes a row.
pub fn delete(table: Table, key: impl Into<RowKey>) -> RowOp {
    RowOp::Delete { table, key: key.into() }
}

/// Converts the changes of a decision to row operations.
pub fn row_ops(generation: Generation, stream: &Stream, changes: Vec<Change>) -> Vec<RowOp> {
    // A commit that stores or deletes a message also updates its size (CorruptIsNotAbsent).
    let size_row = |change: &Change| match change {
        Change::PutMessage((_, dot), _) | Change::DeleteMessage((_, dot)) => {
            Some(Sizes::row_key(*dot))
        }
        _ => None,
    };
    let mut sizes: SmallVec<[Dot; 8]> = changes.iter().filter_map(size_row).collect();
    sizes.sort_unstable();
    sizes.dedup();

    let ops = changes.into_iter().map(|change| change_op(generation, stream, change));
    let size_ops = sizes.into_iter().map(|row| size_op(generation, stream, row));
    ops.chain(size_ops).collect()
}

/// Returns the operation that brings a row of message sizes up to date.
fn size_op(generation: Generation, stream: &Stream, row: Dot) -> RowOp {
    let key = sizes_key(generation, row);
    match stream.messages().sizes().encode_row(row) {
        Some(bytes) => RowOp::Put { table: Table::Sizes, key, tag: TAG, bytes },
        None => delete(Table::Sizes, key),
    }
}

fn change_op(generation: Generation, stream: &Stream, change: Change) -> RowOp {
    match change {
        Change::PutMessage(position, row) => {
            let key = message_key(generation, position);
            match row.into_contiguous() {
                Ok(bytes) => {
                    RowOp::Put { table: Table::Messages, key, tag: TAG, bytes: bytes.into() }
                }
                Err(row) => RowOp::PutSpliced { key, tag: TAG, bytes: Box::new(row) },
            }
        }
        Change::DeleteMessage(position) => {
            delete(Table::Messages, message_key(generation, position))
        }
        Change::PutPending(reader, position) => {
            let key = unsettled_key(generation, reader, position);
            RowOp::Put { table: Table::Pending, key, tag: TAG, bytes: RowBytes::default() }
        }
        Change::DeletePending(reader, position) => {
            delete(Table::Pending, unsettled_key(generation, reader, position))
        }
        Change::PutDeliveryMeta(dot, meta) => {
            put(Table::DeliveryMeta, meta_key(generation, dot), &meta)
        }
        Change::DeleteDeliveryMeta(dot) => delete(Table::DeliveryMeta, meta_key(generation, dot)),
        Change::PutDedupEntry(id, entry) => {
            put(Table::DedupKeys, dedup_entry_key(generation, id), &entry)
        }
        Change::DeleteDedupEntry(id) => delete(Table::DedupKeys, dedup_entry_key(generation, id)),
        Change::PutGrant(reader, requester, row) => {
            put(Table::Grants, grant_key(generation, reader, requester), &row)
        }
        Change::DeleteGrant(reader, requester) => {
            delete(Table::Grants, grant_key(generation, reader, requester))
        }
        Change::PutAttempt(reader, dot, attempt) => {
            put(Table::Attempts, attempt_key(generation, reader, dot), &attempt)
        }
        Change::DeleteAttempt(reader, dot) => {
            delete(Table::Attempts, attempt_key(generation, reader, dot))
        }
        Change::PutReason(reader, dot, ciphertext) => {
            let key = reason_key(generation, reader, dot);
            let bytes = RowBytes::from(&ciphertext[..]);
            RowOp::Put { table: Table::Attempts, key, tag: TAG, bytes }
        }
        Change::DeleteReason(reader, dot) => {
            delete(Table::Attempts, reason_key(generation, reader, dot))
        }
        Change::PutMeta => put(Table::Streams, stream_key(generation), &stream.borrowed_meta()),
        Change::PutContextLog(index, dots) => {
            put(Table::Streams, context_log_key(generation, index), &dots)
        }
        Change::DeleteContextLog(index) => {
            delete(Table::Streams, context_log_key(generation, index))
        }
        Change::PutReader(reader) => put(
            Table::Streams,
            reader_key(generation, reader),
            &stream.with_reader(reader, |it| it.meta()),
        ),
        Change::DeleteReader(reader) => delete(Table::Streams, reader_key(generation, reader)),
        Change::PutSubscriptions => {
            put(Table::Streams, subscriptions_key(generation), &***stream.subscriptions())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_position() -> impl Strategy<Value = Position> {
        let hlc = (any::<u64>(), any::<u32>(), any::<u64>());
        (hlc, any::<(u64, u64, u64)>()).prop_map(
            |((wall_ms, logical, node), (n, incarnation, seq))| {
                let hlc = Hlc { wall_ms, logical, node: NodeId(node) };
                let sequenced =
                    Dot::Sequenced { node: NodeId(n), incarnation: Incarnation(incarnation), seq };
                let dot = match seq % 3 {
                    0 => sequenced,
                    1 => sequenced.derive_copy(LinkId([u8::try_from(n % 256).unwrap_or(0); 16]), 1),
                    _ => Dot::Keyed(KeyedId([u8::try_from(n % 256).unwrap_or(0); 16])),
                };
                (hlc, dot)
            },
        )
    }

    #[test]
    fn context_log_key_matches_golden_bytes() {
        let golden = [&[7; 16][..], &b"seen"[..], &[0, 0, 1, 2][..]].concat();
        assert_eq!(context_log_key(Generation([7; 16]), 258), golden);
        assert_eq!(parse_context_log_key(&golden), Some(258));
    }

    proptest! {
        #[test]
        fn key_order_matches_dispatch_order(a in any_position(), b in any_position()) {
            let stream = Generation([7; 16]);
            let x = message_key(stream, a);
            let y = message_key(stream, b);
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
            prop_assert_eq!(parse_message_key(&x), Some(a));
            let reader = SubscriptionId([9; 16]);
            prop_assert_eq!(parse_unsettled_key(&unsettled_key(stream, reader, a)), Some((reader, a)));
            prop_assert_eq!(parse_meta_key(&meta_key(stream, a.1)), Some(a.1));
            prop_assert_eq!(parse_reason_key(&reason_key(stream, reader, a.1)), Some((reader, a.1)));
            prop_assert_eq!(parse_reason_key(&attempt_key(stream, reader, a.1)), None);
            let (from, to) = stream_range(stream);
            prop_assert!(from[..] <= x[..] && x[..] <= to[..]);
        }

        #[test]
        fn truncated_key_has_no_position(a in any_position(), cut in 0..53usize) {
            prop_assert_eq!(parse_message_key(&message_key(Generation([7; 16]), a)[..cut]), None);
        }
    }
}
