//! Operations on the messages of one group. Sets of messages are represented as bitmasks, in which
//! the lowest bit is the oldest message.

use super::lease_ops::{Approval, LeaseAction, Settlement, positions, to_mask};
use super::streams::{Ballot, Operation, READER, lease, message, store};
use std::sync::Arc;
use tertulia_protocol::message::envelope::{ClearFields, Envelope, GroupHash};
use tertulia_protocol::op::{LeaseDot, LeaseVote};
use tertulia_protocol::stream::{Position, Stream};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum GroupOp {
    Store(u8),
    /// Picks a batch with this `max_per_group`, and allocates its fencing token.
    Pick(u8),
    /// The last field is whether the request carries the payloads.
    Lease(Ballot, u8, bool),
    /// Returns which of the messages that a majority granted may be delivered.
    Select(u8),
    Unpick(u8),
    Settle(Ballot, u8, Settlement),
}

fn grouped_message(position: Position) -> Arc<Envelope> {
    let mut fields = ClearFields::clone(&message(position, 0));
    fields.header.group = Some(GroupHash([1; 16]));
    Arc::new(Envelope::new(fields, [0; 12], &[0]))
}

/// Converts a batch to a bitmask. A bitmask has no order, so the order is checked here.
fn ordered_mask(batch: Vec<Position>) -> u8 {
    assert!(batch.is_sorted(), "G23: the batch {batch:?} is out of order");
    to_mask(batch.into_iter())
}

impl Operation for GroupOp {
    type Output = Approval;
    const IS_GROUPED: bool = true;

    fn run(self, stream: &mut Stream, now_ms: u64) -> Approval {
        let mut approval = Approval { messages: 0, counter: 0 };
        match self {
            Self::Store(messages) => {
                positions(messages).for_each(|it| _ = store(stream, grouped_message(it), now_ms));
            }
            Self::Pick(max_per_group) => {
                let picked = stream.reader_mut(READER).unwrap().pick_batches(
                    8,
                    max_per_group.into(),
                    now_ms,
                );
                approval.messages = ordered_mask(picked.into_iter().map(|it| it.0).collect());
                approval.counter = stream
                    .reader_mut(READER)
                    .unwrap()
                    .leases_mut()
                    .allocate_counter(0)
                    .try_into()
                    .unwrap();
            }
            Self::Lease(ballot, messages, has_payloads) => {
                let dot = |position| LeaseDot {
                    envelope: has_payloads.then(|| grouped_message(position)),
                    ..LeaseDot::without_payload(position)
                };
                let votes = lease(stream, ballot, positions(messages).map(dot).collect(), now_ms);
                let votes = positions(messages).zip(votes);
                let granted = votes.filter(|(_, vote)| matches!(vote, LeaseVote::Granted { .. }));
                approval.messages = to_mask(granted.map(|(position, _)| position));
            }
            Self::Select(messages) => {
                let won: Vec<Position> = positions(messages).collect();
                approval.messages =
                    ordered_mask(stream.reader(READER).unwrap().select_gapless(&won));
            }
            Self::Unpick(messages) => {
                positions(messages)
                    .for_each(|it| stream.reader_mut(READER).unwrap().unpick(it, None, now_ms));
            }
            Self::Settle(ballot, messages, settlement) => {
                return LeaseAction::Settle(ballot, messages, settlement).run(stream, now_ms);
            }
        }
        approval
    }
}
