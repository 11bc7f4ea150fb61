//! Operations on the message of one key, for models that send it more than once.

use super::streams::{Deed, Q, TICK_MS, lease, message, settle, store};
use super::three;
use std::collections::BTreeMap;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::NodeId;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::op::{LeaseDot, LeaseVote, SettleAction, SettleVote, StoreVote};
use tertulia_protocol::stream::{KeyedFact, Place, Repaired, Stream, decided_content};

/// The content that is sent through each node.
pub(crate) const CONTENTS: [u8; 3] = [1, 1, 2];
/// The send that uses the key again when its window is over.
pub(crate) const ANEW: u8 = 3;
const KEY: KeyedId = KeyedId([7; 16]);

/// What a replica knows of the key: the send whose stamp it has, the content, how old it is in ms, and
/// whether the message is open.
pub(crate) type Fact = (u8, u8, u64, bool);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Keyed {
    Store(u8),
    /// Leases the message, if it is ready here, to the receive of that number.
    Pick(u8),
    /// Leases the copy of a send to a receive: the receive, its counter, and the send.
    Lease(u8, u8, u8),
    Ack(u8, u8, u8),
    Tell,
    /// Merges what another replica has told. With the third replica's content, if it can be asked.
    Hear(Fact, Option<Option<u8>>),
    /// Forgets the key, as no other replica has the message open.
    Retire,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Said {
    pub is_yes: bool,
    pub was_known: bool,
    /// An earlier message still waits under the key.
    pub is_earlier: bool,
    pub counter: u8,
    pub send: u8,
    pub fact: Option<Fact>,
}

/// The number of the receive that has the message, its counter, and the send whose copy it has.
pub(crate) type Lease = (u8, u8, u8);

/// A receive finds the message at one replica and asks others for it. Returns the replicas that granted it,
/// and the lease.
pub(crate) fn receive(
    mut run: impl FnMut(u8, Keyed) -> Said,
    receive: u8,
    (at, others): (u8, u8),
) -> Option<(u8, Lease)> {
    let Said { is_yes: true, counter, send, .. } = run(at, Keyed::Pick(receive)) else {
        return None;
    };
    let mut granted = 1 << at;
    for other in (0..8).filter(|other| others >> other & 1 == 1) {
        let said = run(other, Keyed::Lease(receive, counter, send));
        granted |= u8::from(said.is_yes) << other;
    }
    Some((granted, (receive, counter, send)))
}

fn place(send: u8) -> Place {
    let node = NodeId(send.into());
    let wall_ms = if send == ANEW { 5 * TICK_MS } else { node.0 };
    (Hlc { wall_ms, logical: 0, node }, Dot::Keyed(KEY))
}

fn content(send: u8) -> u8 {
    CONTENTS.get(usize::from(send)).copied().unwrap_or(CONTENTS[0])
}

fn grant(stream: &mut Stream, (receive, counter, send): (u8, u8, u8), now_ms: u64) -> Said {
    let message = message(place(send), content(send));
    let content_mac = Some(message.header.content_mac);
    let mut ask = |envelope| {
        let dot = LeaseDot {
            place: place(send),
            envelope,
            age_ms: now_ms,
            content_mac,
            open: Vec::new(),
        };
        lease(stream, (receive, counter), vec![dot], now_ms)[0]
    };
    let vote = match ask(None) {
        LeaseVote::NeedsPayload => ask(Some(message)),
        vote => vote,
    };
    Said { is_yes: matches!(vote, LeaseVote::Granted { .. }), counter, send, ..Said::default() }
}

fn hear(stream: &mut Stream, told: Fact, third: Option<Option<u8>>, now_ms: u64) {
    let (send, content, age_ms, is_open) = told;
    let (hlc, open) = (place(send).0, if is_open { vec![Q] } else { Vec::new() });
    let content_mac = [content; 32];
    let fact = KeyedFact { id: KEY, content_mac, hlc, original: None, open, age_ms, matched: 0 };
    for (id, own) in stream.disputed(std::slice::from_ref(&fact), now_ms) {
        let mut told = BTreeMap::from([(NodeId(0), Some(own)), (NodeId(1), Some(content_mac))]);
        told.extend(third.map(|content| (NodeId(2), content.map(|it| [it; 32]))));
        if let Some(decided) = decided_content(&three(), &told) {
            stream.give_up_content(id, (own, decided), now_ms);
        }
    }
    let set = stream.set().mark();
    stream.merge_keyed(set, std::slice::from_ref(&fact), now_ms);
    if !stream.lacks_keyed(std::slice::from_ref(&fact)).is_empty() {
        let envelope = message(place(send), content);
        stream.merge_messages(&[Repaired { envelope, open: fact.open, age_ms }], now_ms);
    }
}

impl Deed for Keyed {
    type Answer = Said;

    fn run(self, stream: &mut Stream, now_ms: u64) -> Said {
        let mut said = Said::default();
        match self {
            Self::Store(send) => {
                let vote = store(stream, message(place(send), content(send)), now_ms);
                said.is_earlier = vote == StoreVote::Earlier;
                said.is_yes = vote != StoreVote::OtherContent && !said.is_earlier;
                said.was_known = vote == StoreVote::Known;
            }
            Self::Pick(receive) => {
                if let Some(((hlc, _), _)) = stream.pick(Q, 1, now_ms).pop() {
                    let counter = stream.next_counter(Q).try_into().unwrap();
                    let send = hlc.node.0.try_into().unwrap();
                    return grant(stream, (receive, counter, send), now_ms);
                }
            }
            Self::Lease(receive, counter, send) => {
                return grant(stream, (receive, counter, send), now_ms);
            }
            Self::Ack(receive, counter, send) => {
                let (ballot, place) = ((receive, counter), std::iter::once(place(send)));
                let votes = settle(stream, ballot, place, SettleAction::Ack, now_ms);
                said.is_yes = votes[0] == SettleVote::Counted;
            }
            Self::Tell => {
                let facts = stream.keyed_facts(KEY.0[0], None, 1, now_ms);
                let of = |it: &KeyedFact| {
                    let send = it.hlc.node.0.try_into().unwrap();
                    (send, it.content_mac[0], it.age_ms, !it.open.is_empty())
                };
                said.fact = facts.first().map(of);
                said.is_yes = stream.are_settled(&[KEY])[0];
            }
            Self::Hear(told, third) => hear(stream, told, third, now_ms),
            Self::Retire => {
                let ids = stream.retirable(now_ms, 1);
                stream.retire(&ids, now_ms);
            }
        }
        said
    }
}
