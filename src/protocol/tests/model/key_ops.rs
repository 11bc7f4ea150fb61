//! Operations on the messages that share one idempotency key.

use super::streams::{Operation, READER, TICK_MS, lease, settle, try_store};
use super::three_node_view;
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{NodeId, UserId};
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow, Dot, KeyedId};
use tertulia_protocol::message::envelope::{ClearFields, Envelope, Header};
use tertulia_protocol::message::format::Format;
use tertulia_protocol::op::{LeaseDot, LeaseVote, SettleAction, SettleVote, StoreVote};
use tertulia_protocol::stream::{
    Chunk, DedupEntry, KeyOccupant, KeyOccupants, KeyedSummary, Position, RepairMessage, Stream,
};

/// An index into [`SENDS`].
pub(crate) type SendId = u8;

/// The content and the time in milliseconds of each send. A deduplication window lasts one tick.
const SENDS: [(u8, u64); 5] = [(1, 900), (1, 950), (1, 1_100), (2, 950), (1, 5_000)];
pub(crate) const FIRST: SendId = 0;
/// A retry in the same period, which gets the same message id.
pub(crate) const RETRY: SendId = 1;
/// A retry in the next period. Its coordinator missed the first attempt, so it gets a new message
/// id.
pub(crate) const LATE_RETRY: SendId = 2;
pub(crate) const OTHER_CONTENT: SendId = 3;
/// The same content, sent after the deduplication window has expired.
pub(crate) const REUSE: SendId = 4;

/// Returns whether two sends must be deduplicated into one message.
pub(crate) fn is_same_message(a: SendId, b: SendId) -> bool {
    SENDS[usize::from(a)].0 == SENDS[usize::from(b)].0 && window(a).overlaps(&window(b))
}

/// The messages on a replica, as bitmasks of sends. If several sends share a message id, the
/// message is attributed to the send whose timestamp the replica stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Inventory {
    pub stored: u8,
    pub pending: u8,
    delivered: u8,
}

/// A lease as (receive number, fencing token, send whose message is leased).
pub(crate) type Lease = (u8, u8, SendId);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum KeyOp {
    Store(SendId),
    /// Leases the first ready message to the receive with the given number.
    Pick(u8),
    Lease(Lease),
    Ack(Lease),
    Report,
    /// Repairs from another replica. The second field holds the sends stored on the third replica,
    /// or `None` if it does not respond.
    Repair(Inventory, Option<u8>),
    /// Returns whether another replica may garbage-collect the message of a send.
    CanRetire(SendId),
    Retire(SendId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Response {
    pub is_accepted: bool,
    /// Whether the replica returned an error, which is not a vote (WindowsRequireMajority).
    pub has_failed: bool,
    pub was_known: bool,
    pub lease: Lease,
    pub inventory: Inventory,
}

fn window(send: SendId) -> DedupWindow {
    DedupWindow::new(DedupKey([7; 16]), SENDS[usize::from(send)].1, TICK_MS)
}

fn keyed_id(send: SendId) -> KeyedId {
    window(send).message_id(&[SENDS[usize::from(send)].0; 32])
}

fn position(send: SendId) -> Position {
    let hlc = Hlc { wall_ms: window(send).from_ms, logical: 0, node: NodeId(send.into()) };
    (hlc, Dot::Keyed(keyed_id(send)))
}

fn message(send: SendId) -> Arc<Envelope> {
    let content = SENDS[usize::from(send)].0;
    let header = Header::new(position(send), UserId([0; 16]), [content; 32]);
    let header = Header { dedup: Some(window(send)), ..header };
    let fields = ClearFields { format: Format::V1, header, original: None };
    Arc::new(Envelope::new(fields, [0; 12], &[content]))
}

pub(crate) fn sends_in(mask: u8) -> impl Iterator<Item = SendId> {
    (0..8).filter(move |send| mask >> send & 1 == 1)
}

fn grant(stream: &mut Stream, wanted: Lease, now_ms: u64) -> Response {
    let (receive, counter, send) = wanted;
    let mut request = |envelope| {
        let dot = LeaseDot { envelope, ..LeaseDot::without_payload(position(send)) };
        lease(stream, (receive, counter), vec![dot], now_ms)[0]
    };
    let vote = match request(None) {
        LeaseVote::NeedsPayload => request(Some(message(send))),
        vote => vote,
    };
    let is_accepted = matches!(vote, LeaseVote::Granted { .. });
    Response { is_accepted, lease: wanted, ..Response::default() }
}

fn report(stream: &Stream) -> Inventory {
    let mut inventory = Inventory::default();
    let chunks = Vec::from_iter((0..).zip(SENDS).map(|(send, _)| Chunk::Key(keyed_id(send))));

    for summary in stream.replicated().describe(&chunks, &[]).keyed {
        let bit = 1 << summary.entry.hlc.node.0;
        inventory.stored |= bit;
        inventory.pending |= if summary.pending.is_empty() { 0 } else { bit };
        inventory.delivered |= if summary.is_delivered { bit } else { 0 };
    }
    inventory
}

fn repair(stream: &mut Stream, remote: Inventory, third: Option<u8>, now_ms: u64) {
    for send in sends_in(remote.stored) {
        let id = keyed_id(send);
        let envelope = message(send);
        let pending = if remote.pending >> send & 1 == 1 { vec![READER] } else { Vec::new() };
        let entry = DedupEntry::from_envelope(id, &envelope);
        let is_delivered = remote.delivered >> send & 1 == 1;
        let summaries =
            [KeyedSummary { id, entry, pending: pending.clone(), is_delivered, order_hlc: None }];
        if !stream.replicated().lacks_keyed(&summaries[0], now_ms) {
            continue;
        }

        for conflict in stream.find_conflicts(&summaries) {
            let contains = |mask, id| sends_in(mask).any(|send| keyed_id(send) == id);
            let masks = [report(stream).stored, remote.stored].into_iter().chain(third);
            let occupant =
                |mask| match (contains(mask, conflict.local), contains(mask, conflict.remote)) {
                    (true, true) => KeyOccupant::Both,
                    (true, false) => KeyOccupant::Local,
                    (false, true) => KeyOccupant::Remote,
                    (false, false) if mask != 0 => KeyOccupant::Other,
                    (false, false) => KeyOccupant::Vacant,
                };
            let occupants: KeyOccupants = (0..).map(NodeId).zip(masks.map(occupant)).collect();
            stream.resolve_conflict(
                conflict,
                conflict.resolve(&three_node_view(), &occupants),
                now_ms,
            );
        }
        stream.merge_keyed_summaries(stream.subscriptions().fingerprint(), &summaries, now_ms);
        if !stream.replicated().missing_keyed_ids(&summaries).is_empty() {
            stream.merge_messages(
                &[RepairMessage { envelope, pending, retained_from_ms: 0, pin: None, place: None }],
                now_ms,
            );
        }
    }
}

impl Operation for KeyOp {
    type Output = Response;

    fn run(self, stream: &mut Stream, now_ms: u64) -> Response {
        let mut response = Response::default();
        match self {
            Self::Store(send) => {
                let Some(vote) = try_store(stream, message(send), now_ms) else {
                    return Response { has_failed: true, ..response };
                };
                response.is_accepted = !matches!(vote, StoreVote::KeyInUse { .. });
                response.was_known = matches!(vote, StoreVote::Known(_) | StoreVote::Contested(_));
            }
            Self::Pick(receive) => {
                if let Some(((hlc, _), _)) =
                    stream.reader_mut(READER).unwrap().pick(1, now_ms).pop()
                {
                    let counter =
                        stream.reader(READER).unwrap().leases().next_counter().try_into().unwrap();
                    return grant(
                        stream,
                        (receive, counter, hlc.node.0.try_into().unwrap()),
                        now_ms,
                    );
                }
            }
            Self::Lease(lease) => return grant(stream, lease, now_ms),
            Self::Ack((receive, counter, send)) => {
                let ballot = (receive, counter);
                let positions = std::iter::once(position(send));
                let votes = settle(stream, ballot, positions, SettleAction::Ack, now_ms);
                response.is_accepted = votes[0] == SettleVote::Accepted;
            }
            Self::Report => response.inventory = report(stream),
            Self::Repair(remote, third) => repair(stream, remote, third, now_ms),
            Self::CanRetire(send) => {
                response.is_accepted = stream
                    .key_collector()
                    .vote_on_retirement(&[(keyed_id(send), window(send))], now_ms)[0]
            }
            Self::Retire(send) => _ = stream.key_collector().retire_keys(&[keyed_id(send)], now_ms),
        }
        response
    }
}
