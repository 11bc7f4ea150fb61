//! What replicas ask each other about their streams, to agree on them.

use crate::quorum::peers::{CallError, Peer, REPAIR_CALL};
use crate::replica::slot_digests::{Digests, SlotKey};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::DedupWindow;
use tertulia_protocol::crdt::dot::{Dot, KeyedId, Origin};
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::stream::{Conflict, KeyOccupant};
use tertulia_protocol::stream::{
    CopyPath, IdleSnapshot, IncarnationRanges, KeyedSummary, LeaseSnapshot, Position,
    ReaderProgress, RepairMessage, SetFingerprint, SubscriptionSet, Summary,
};

/// What a replica asks another about their streams. Sent as postcard: only appended to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RepairRequest {
    /// Which of these streams have another digest at your side? The asker is named, so that you can
    /// compare with it too.
    Compare(NodeId, Vec<(Generation, u64)>),
    /// What do you know of this stream?
    Summary(Generation),
    /// Which keyed messages of this bucket do you know, after this one?
    Keyed(Generation, u8, Option<KeyedId>),
    /// Send me these of your messages, those after this place first.
    Pull(Generation, DotSet, Option<Position>),
    /// Which readers does this topic have?
    Set(Generation),
    /// Which of these keyed messages are settled for all readers at your side?
    Settled(Generation, Vec<KeyedId>),
    /// What do you remember of the attempts at these?
    Attempts(Generation, SubscriptionId, DotSet),
    /// Send me these keyed messages, at most 2,048 of them, in this order.
    PullKeyed(Generation, Vec<KeyedId>),
    /// Which of these keyed messages do you hold, open or settled?
    Holds(Generation, Vec<KeyedId>),
    /// What do you hold of each of these conflicts?
    Conflicts(Generation, Vec<Conflict>),
    /// Which version of this topic's set of readers do you have?
    SetVersion(Generation),
    /// What do you remember of the leases of this reader, after this message?
    Leases(Generation, SubscriptionId, Option<Dot>),
    /// How far is this reader with what each node has sent?
    Progress(Generation, SubscriptionId),
    /// Which numbers of these origins, up to these, have you never seen?
    Gaps(Generation, Vec<(Origin, u64)>),
    /// Which boots of nodes do you remember, of messages that were sent here or were copied along this
    /// path?
    Incarnations(Generation, CopyPath),
    /// Which of these slots have another digest at your side? The asker is named.
    Slots(NodeId, Vec<(SlotKey, u64)>),
    /// Which of these keyed messages may I forget?
    CanForget(Generation, Vec<(KeyedId, DedupWindow)>),
    /// Which of these messages are not open at your side for this reader?
    NotPending(Generation, SubscriptionId, Vec<Dot>),
    /// What do you know of these streams, as far as nothing is open in them?
    Idle(Vec<Generation>),
    /// Verify your next messages on disk, after this place.
    Verify(Generation, Option<Position>),
}

/// The answer to a [`RepairRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RepairResponse {
    /// Not now, or no such stream.
    Rejected,
    /// These differ.
    Differing(Vec<Generation>),
    /// What is known.
    Summary(Box<Summary>),
    /// The mark of the set of readers, and keyed messages, rising; fewer than fit: there are no more.
    Keyed(SetFingerprint, Vec<KeyedSummary>),
    /// Messages, and after which place to go on; none: there are no more.
    Messages(Vec<RepairMessage>, Option<Position>),
    /// Readers.
    Set(SubscriptionSet),
    /// One answer per message.
    Settled(Vec<bool>),
    /// Attempts.
    Attempts(Vec<Attempt>),
    /// One answer per conflict.
    Holdings(Vec<KeyOccupant>),
    /// A version.
    SetVersion(u64),
    /// Leases.
    Leases(LeaseSnapshot),
    /// How far a reader is.
    Progress(ReaderProgress),
    /// Numbers never seen.
    Gaps(DotSet),
    /// The boots that are remembered.
    Incarnations(IncarnationRanges),
    /// Slots that differ, in the order in which they were asked for, with their streams. An answer that
    /// is full leaves the last ones out.
    Slots(Vec<(SlotKey, Digests)>),
    /// What is known, stream by stream; `None`: there is more to tell, or it cannot be told.
    Idle(Vec<Option<IdleSnapshot>>),
    /// The damaged messages among those read, and after which place to go on; none: there are no more.
    Verify(DotSet, Option<Position>),
}

/// Asks another replica, within a deadline.
pub(super) async fn call(
    peer: &dyn Peer,
    request: &RepairRequest,
    deadline: Duration,
) -> Result<RepairResponse, CallError> {
    let body = postcard::to_stdvec(request).map_err(|_| CallError::NotSent)?;
    let response = peer.call_raw(REPAIR_CALL, body.into(), deadline).await?;
    postcard::from_bytes(&response).map_err(|_| CallError::Lost)
}
