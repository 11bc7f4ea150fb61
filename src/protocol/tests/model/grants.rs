//! Operations on the leases of a few messages, for models of competing requests. Messages are bits.

use super::streams::{Ballot, Deed, LEASE_MS, Q, lease, message, requester, settle, store};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{LeaseDot, LeaseVote, ReleaseOutcome, SettleAction, SettleVote};
use tertulia_protocol::stream::{Place, Stream};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Grants {
    Store(u8),
    /// Leases up to so many messages that are ready here, for the request that this node dispatches.
    Pick(u8, usize),
    Lease(Ballot, u8),
    Settle(Ballot, u8, Word),
    /// The messages that a request has under lease here.
    Held(u8),
    /// Whether the request has a grant here of which the other replicas may know nothing.
    Unchecked(u8),
    Disown(Ballot),
    Drop(Ballot),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Word {
    Ack,
    Extend,
    GiveBack,
    Withdraw,
}

/// The messages to which a replica says yes, and the counter of the request that this is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Yes {
    pub to: u8,
    pub counter: u8,
}

fn places(messages: u8) -> impl Iterator<Item = Place> {
    let place = |n: u64| {
        let (node, seq) = (NodeId(9), n + 1);
        (Hlc { wall_ms: seq, logical: 0, node }, Dot::Minted { node, boot: Boot(1), seq })
    };
    (0..8).filter(move |n| messages >> n & 1 == 1).map(place)
}

fn bits(found: impl Iterator<Item = Place>) -> u8 {
    found.map(|(hlc, _)| 1 << (hlc.wall_ms - 1)).sum()
}

fn grant(stream: &mut Stream, ballot: Ballot, messages: u8, now_ms: u64) -> Yes {
    let dot = LeaseDot::bare;
    let votes = lease(stream, ballot, places(messages).map(dot).collect(), now_ms);
    let is_granted = |vote: &LeaseVote| matches!(vote, LeaseVote::Granted { .. });
    let granted = places(messages).zip(votes).filter(|(_, vote)| is_granted(vote));
    Yes { to: bits(granted.map(|(place, _)| place)), counter: ballot.1 }
}

impl Word {
    fn action(self) -> SettleAction {
        match self {
            Self::Ack => SettleAction::Ack,
            Self::Extend => SettleAction::Extend { duration_ms: LEASE_MS },
            Self::GiveBack => {
                SettleAction::Release { outcome: ReleaseOutcome::HandedBack, delay_ms: None }
            }
            Self::Withdraw => SettleAction::Withdraw,
        }
    }
}

impl Deed for Grants {
    type Answer = Yes;

    fn run(self, stream: &mut Stream, now_ms: u64) -> Yes {
        let (to, counter) = match self {
            Self::Store(messages) => {
                places(messages).for_each(|it| _ = store(stream, message(it, 0), now_ms));
                (messages, 0)
            }
            Self::Pick(request, max) => {
                let picked = bits(stream.pick(Q, max, now_ms).into_iter().map(|(place, _)| place));
                let counter = stream.next_counter(Q).try_into().unwrap();
                return grant(stream, (request, counter), picked, now_ms);
            }
            Self::Lease(ballot, messages) => return grant(stream, ballot, messages, now_ms),
            Self::Settle(ballot, messages, word) => {
                let votes = settle(stream, ballot, places(messages), word.action(), now_ms);
                let counted = places(messages).zip(votes);
                let counted = counted.filter(|(_, vote)| *vote == SettleVote::Counted);
                (bits(counted.map(|(place, _)| place)), ballot.1)
            }
            Self::Held(request) => {
                let held = stream.leased_to(Q, requester(request), now_ms);
                let counter = held.iter().map(|attempt| attempt.counter).max();
                (
                    bits(held.into_iter().map(|it| it.place)),
                    counter.unwrap_or(0).try_into().unwrap(),
                )
            }
            Self::Unchecked(request) => {
                let old = stream.unchecked_grants(u64::MAX, now_ms, usize::MAX);
                let of = old.into_iter().find(|(_, of, _)| *of == requester(request));
                of.map_or((0, 0), |(.., counter)| (1, counter.try_into().unwrap()))
            }
            Self::Disown((request, counter)) => {
                let ballot = (requester(request), counter.into());
                (stream.disown(Q, ballot, now_ms).0.into(), counter)
            }
            Self::Drop((request, counter)) => {
                stream.drop_grant(Q, (requester(request), counter.into()), now_ms);
                (0, 0)
            }
        };
        Yes { to, counter }
    }
}
