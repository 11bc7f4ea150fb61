//! Operations on the messages of one key.

use super::streams::{Deed, Q, TICK_MS, lease, settle, store};
use super::three;
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{NodeId, UserId};
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow, Dot, KeyedId};
use tertulia_protocol::message::envelope::{Envelope, Header};
use tertulia_protocol::op::{LeaseDot, LeaseVote, SettleAction, SettleVote, StoreVote};
use tertulia_protocol::stream::{Holders, Holding, Identity, KeyedFact, Place, Repaired, Stream};

/// A send: its number in [`SENDS`].
pub(crate) type Send = u8;

/// The content of each send, and its time in ms. A window lasts one tick.
const SENDS: [(u8, u64); 5] = [(1, 900), (1, 950), (1, 1_100), (2, 950), (1, 5_000)];
pub(crate) const FIRST: Send = 0;
/// A retry in the same period, which gets the same name.
pub(crate) const RETRY: Send = 1;
/// A retry in the next period, through a node that missed the first attempt.
pub(crate) const LATE_RETRY: Send = 2;
pub(crate) const OTHER_CONTENT: Send = 3;
/// The same content, after the window.
pub(crate) const REUSE: Send = 4;

/// Whether two sends are to be one message.
pub(crate) fn is_same(one: Send, other: Send) -> bool {
    SENDS[usize::from(one)].0 == SENDS[usize::from(other)].0 && window(one).overlaps(&window(other))
}

/// What a replica has, as masks of sends. A message counts for the send whose stamp it has there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Holdings {
    pub held: u8,
    pub open: u8,
    delivered: u8,
}

/// The number of the receive that has the message, its counter, and the send whose copy it has.
pub(crate) type Lease = (u8, u8, Send);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Keyed {
    Store(Send),
    /// Leases the first ready message to the receive of that number.
    Pick(u8),
    Lease(Lease),
    Ack(Lease),
    Report,
    /// Repairs from another replica. With the sends that the third one holds, if it responds.
    Repair(Holdings, Option<u8>),
    /// Whether another replica may forget the message of a send.
    IsOver(Send),
    Retire(Send),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Response {
    pub is_yes: bool,
    pub was_known: bool,
    pub lease: Lease,
    pub holdings: Holdings,
}

fn window(send: Send) -> DedupWindow {
    DedupWindow::new(DedupKey([7; 16]), SENDS[usize::from(send)].1, TICK_MS)
}

fn name(send: Send) -> KeyedId {
    window(send).name(&[SENDS[usize::from(send)].0; 32])
}

fn place(send: Send) -> Place {
    let hlc = Hlc { wall_ms: window(send).from_ms, logical: 0, node: NodeId(send.into()) };
    (hlc, Dot::Keyed(name(send)))
}

fn message(send: Send) -> Arc<Envelope> {
    let content = SENDS[usize::from(send)].0;
    let header = Header::plain(place(send), UserId([0; 16]), [content; 32]);
    let header = Header { dedup: Some(window(send)), ..header };
    Arc::new(Envelope { header, nonce: [0; 12], sealed: vec![content].into(), original: None })
}

pub(crate) fn sends(mask: u8) -> impl Iterator<Item = Send> {
    (0..8).filter(move |send| mask >> send & 1 == 1)
}

fn grant(stream: &mut Stream, (receive, counter, send): Lease, now_ms: u64) -> Response {
    let mut request = |envelope| {
        let dot = LeaseDot { envelope, ..LeaseDot::bare(place(send)) };
        lease(stream, (receive, counter), vec![dot], now_ms)[0]
    };
    let vote = match request(None) {
        LeaseVote::NeedsPayload => request(Some(message(send))),
        vote => vote,
    };
    let is_yes = matches!(vote, LeaseVote::Granted { .. });
    Response { is_yes, lease: (receive, counter, send), ..Response::default() }
}

fn report(stream: &Stream) -> Holdings {
    let mut holdings = Holdings::default();
    for fact in (0..=255).flat_map(|bucket| stream.keyed_facts(bucket, None, 9)) {
        let bit = 1 << fact.identity.hlc.node.0;
        holdings.held |= bit;
        holdings.open |= if fact.open.is_empty() { 0 } else { bit };
        holdings.delivered |= if fact.is_delivered { bit } else { 0 };
    }
    holdings
}

fn repair(stream: &mut Stream, theirs: Holdings, third: Option<u8>, now_ms: u64) {
    for send in sends(theirs.held) {
        let (id, envelope) = (name(send), message(send));
        let open = if theirs.open >> send & 1 == 1 { vec![Q] } else { Vec::new() };
        let (identity, is_delivered) =
            (Identity::of(id, &envelope), theirs.delivered >> send & 1 == 1);
        let facts = [KeyedFact { id, identity, open: open.clone(), is_delivered }];
        for conflict in stream.conflicts(&facts) {
            let holds = |mask, id| sends(mask).any(|send| name(send) == id);
            let masks = [report(stream).held, theirs.held].into_iter().chain(third);
            let holding = |mask| match (holds(mask, conflict.own), holds(mask, conflict.theirs)) {
                (true, true) => Holding::Both,
                (true, false) => Holding::Own,
                (false, true) => Holding::Theirs,
                (false, false) if mask != 0 => Holding::Another,
                (false, false) => Holding::Nothing,
            };
            let holders: Holders = (0..).map(NodeId).zip(masks.map(holding)).collect();
            stream.resolve_conflict(conflict, conflict.resolve(&three(), &holders), now_ms);
        }
        stream.merge_keyed(stream.set().mark(), &facts, now_ms);
        if !stream.lacks_keyed(&facts).is_empty() {
            stream.merge_messages(&[Repaired { envelope, open, retained_from_ms: 0 }], now_ms);
        }
    }
}

impl Deed for Keyed {
    type Answer = Response;

    fn run(self, stream: &mut Stream, now_ms: u64) -> Response {
        let mut response = Response::default();
        match self {
            Self::Store(send) => {
                let vote = store(stream, message(send), now_ms);
                response.is_yes = !matches!(vote, StoreVote::KeyTaken { .. });
                response.was_known = vote == StoreVote::Known;
            }
            Self::Pick(receive) => {
                if let Some(((hlc, _), _)) = stream.pick(Q, 1, now_ms).pop() {
                    let counter = stream.next_counter(Q).try_into().unwrap();
                    return grant(
                        stream,
                        (receive, counter, hlc.node.0.try_into().unwrap()),
                        now_ms,
                    );
                }
            }
            Self::Lease(lease) => return grant(stream, lease, now_ms),
            Self::Ack((receive, counter, send)) => {
                let (ballot, place) = ((receive, counter), std::iter::once(place(send)));
                let votes = settle(stream, ballot, place, SettleAction::Ack, now_ms);
                response.is_yes = votes[0] == SettleVote::Counted;
            }
            Self::Report => response.holdings = report(stream),
            Self::Repair(theirs, third) => repair(stream, theirs, third, now_ms),
            Self::IsOver(send) => {
                response.is_yes = stream.are_over(&[(name(send), window(send))], now_ms)[0]
            }
            Self::Retire(send) => _ = stream.retire(&[name(send)], now_ms),
        }
        response
    }
}
