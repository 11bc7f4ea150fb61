//! The wire types of the repair protocol.

use crate::quorum::peers::{CallError, Peer, REPAIR_CALL};
use crate::replica::slot_digests::{Digests, SlotKey};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::DedupWindow;
use tertulia_protocol::crdt::dot::{Dot, KeyedId, Origin};
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::stream::{
    Availability, Changes, ChangesQuery, Chunk, Conflict, Description, GroupListing, GroupRange,
    KeyOccupant, RangeListing, RangeSums,
};
use tertulia_protocol::stream::{
    CopyPath, IdleSnapshot, IncarnationRanges, LeaseSnapshot, Position, ReaderProgress,
    RepairMessage, SourceReport, SubscriptionSet,
};

/// A repair request from one replica to another. Encoded with postcard, so variants may only be
/// appended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RepairRequest {
    /// Requests the streams whose digests differ from these. Includes the sender's id, so that the
    /// receiver can schedule its own comparison.
    Compare(NodeId, Vec<(Generation, u64)>),
    /// Requests the given messages, starting after the given position.
    Pull(Generation, DotSet, Option<Position>),
    /// Requests a topic's subscription set.
    Subscriptions(Generation),
    /// Checks which of these keyed messages are settled for all readers.
    Settled(Generation, Vec<KeyedId>),
    /// Requests a reader's lease states for the given messages.
    Attempts(Generation, SubscriptionId, DotSet),
    /// Requests up to 2,048 keyed or grouped messages, in the given order.
    PullListed(Generation, Vec<Dot>),
    /// Checks which of these keyed messages the receiver holds, whether settled or not.
    Holds(Generation, Vec<KeyedId>),
    /// Requests the message that occupies the key on the receiver, for each of these conflicts.
    Conflicts(Generation, Vec<Conflict>),
    /// Requests the version of a topic's subscription set.
    SubscriptionsVersion(Generation),
    /// Requests a reader's leases, starting after the given message.
    Leases(Generation, SubscriptionId, Option<Dot>),
    /// Requests a reader's progress through the messages of each origin node.
    Progress(Generation, SubscriptionId),
    /// Requests the sequence numbers that the receiver has never seen. Each origin is paired with
    /// the highest sequence number to consider.
    Gaps(Generation, Vec<(Origin, u64)>),
    /// Requests the incarnations known for messages that were sent to this stream or copied along
    /// this path.
    Incarnations(Generation, CopyPath),
    /// Requests the slots whose digests differ from these. Includes the sender's id.
    Slots(NodeId, Vec<(SlotKey, u64)>),
    /// Checks which of these keyed messages the sender may forget.
    CanForget(Generation, Vec<(KeyedId, DedupWindow)>),
    /// Checks which of these messages are not pending for a reader.
    NotPending(Generation, SubscriptionId, Vec<Dot>),
    /// Requests the state of those of the given streams that have no unsettled messages.
    Idle(Vec<Generation>),
    /// Makes the receiver verify its next batch of messages on disk, after the given position.
    Verify(Generation, Option<Position>),
    /// Requests the changes after a cursor.
    Changes(Generation, ChangesQuery),
    /// Checks which of these ranges of chunks differ.
    DifferingRanges(Generation, Vec<RangeSums>),
    /// Requests the chunks in those buckets of these ranges that differ.
    ListRanges(Generation, Vec<RangeSums>),
    /// Requests the state of these chunks, and of the messages that occupy these keys.
    Describe(Generation, Vec<Chunk>, Vec<DedupWindow>),
    /// Checks which of these sequenced and derived messages are pending or settled.
    Availability(Generation, DotSet),
    /// Requests a report of bounded size with a superset of one reader's pending messages.
    SourceReport(Generation, SubscriptionId),
    /// Requests a reader's dead letters.
    DeadLetters(Generation, SubscriptionId),
    /// Requests the messages that are pending for an ordered reader in these parts of groups.
    ListGroups(Generation, Vec<GroupRange>),
}

/// The response to a [`RepairRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RepairResponse {
    /// The replica cannot serve the request now, or has no such stream.
    Rejected,
    /// The streams whose digests differ.
    Differing(Vec<Generation>),
    /// Messages, and the cursor for the next page, which is `None` on the last page.
    Messages(Vec<RepairMessage>, Option<Position>),
    /// The topic's subscription set.
    Subscriptions(SubscriptionSet),
    /// One flag per requested message, which is set if the condition that the request checks is
    /// true for that message.
    Settled(Vec<bool>),
    /// The requested lease states.
    Attempts(Vec<Attempt>),
    /// The message that occupies the key, for each requested conflict.
    Holdings(Vec<KeyOccupant>),
    /// The version of the subscription set, and the version of the replica's layout.
    SubscriptionsVersion(u64, u64),
    /// A page of the reader's leases.
    Leases(LeaseSnapshot),
    /// The reader's progress.
    Progress(ReaderProgress),
    /// The sequence numbers that the replica has never seen.
    Gaps(DotSet),
    /// The known incarnations.
    Incarnations(IncarnationRanges),
    /// The differing slots with their streams, in request order. If the response is full, the last
    /// slots are omitted.
    Slots(Vec<(SlotKey, Digests)>),
    /// The state of each requested stream, or `None` if the stream is not idle or not available.
    Idle(Vec<Option<IdleSnapshot>>),
    /// The corrupt messages among those verified, and the cursor for the next batch, which is
    /// `None` after the last batch.
    Verify(DotSet, Option<Position>),
    /// The changes, and the version of the replica's layout.
    Changes(Box<Changes>, u64),
    /// The differences in each requested range, up to the first truncated one.
    Listings(Vec<RangeListing>),
    /// The state of the requested chunks.
    Description(Box<Description>),
    /// The requested messages that are pending or settled.
    Availability(Availability),
    /// What the replica knows about the reader of a link.
    SourceReport(SourceReport),
    /// The dead letters, or `None` if there are too many, and the version of the replica's layout.
    DeadLetters(Option<DotSet>, u64),
    /// The first messages in each of the first requested parts of groups.
    Groups(Vec<GroupListing>),
}

/// Sends a repair request to another replica and waits up to `timeout` for the response.
pub(super) async fn call(
    peer: &dyn Peer,
    request: &RepairRequest,
    timeout: Duration,
) -> Result<RepairResponse, CallError> {
    let body = postcard::to_stdvec(request).map_err(|_| CallError::NotSent)?;
    let response = peer.call_raw(REPAIR_CALL, body.into(), timeout).await?;
    postcard::from_bytes(&response).map_err(|_| CallError::Lost)
}
