//! The requests to replicas and their answers. Sent between nodes as postcard: enums are only appended to,
//! structs never change their fields.

use super::lease::Attempt;
use super::stream::{DeliveryMeta, Identity, Position, SubscriptionSet};
use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId};
use crate::layout::view::ViewId;
use crate::message::envelope::Envelope;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::{Generation, Incarnation, NodeId, RequesterId, SubscriptionId};

/// How a write ended [R30].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuorumOutcome {
    /// Durable on a majority.
    Done,
    /// Refused everywhere before any write: it will never take effect.
    NotStored,
    /// No majority confirmed: it may or may not take effect.
    Unknown,
}

/// The node that answers: part of every vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voter {
    /// The node.
    pub node: NodeId,
    /// Its boot number, so that a node with a restored folder is detected [R4].
    pub incarnation: Incarnation,
    /// The commit that made the vote durable [R6].
    pub commit: u64,
}

/// The part that all requests about a stream have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpHeader {
    /// The stream.
    pub stream: Generation,
    /// The version of its record that the coordinator acted on [F20].
    pub record_version: u64,
    /// The view in which votes will be counted [R3].
    pub view: ViewId,
}

/// Store these messages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoreOp {
    /// Stream, record version, view.
    pub header: OpHeader,
    /// The messages, in the sender's order.
    pub envelopes: Vec<Arc<Envelope>>,
    /// Numbers of copies that were never stored and never will be: they count as seen, so that contexts stay
    /// small [F16].
    pub closed: DotSet,
}

/// Lease these messages to a requester.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeaseOp {
    /// Stream, record version, view.
    pub header: OpHeader,
    /// The reader that the messages are leased for.
    pub reader: SubscriptionId,
    /// Fresh for each receive request [F9].
    pub requester: RequesterId,
    /// The name of the user who asked; empty for the broker itself.
    pub holder: String,
    /// The purpose of the lease.
    pub purpose: Purpose,
    /// The ballot's counter: the fence [R24].
    pub counter: u64,
    /// How long, in ms. Never a deadline: only durations travel [R22].
    pub duration_ms: u64,
    /// The messages.
    pub dots: Vec<LeaseDot>,
    /// For [`Purpose::DeadLetter`]: how often each message has failed, as far as the coordinator knows. A replica
    /// that missed a failure would otherwise keep a message alive that is dead on the others.
    pub failures: Vec<Failures>,
}

/// How often a message was redriven from the dead letters, and how often it has failed since. Of two
/// replicas' counts the greater one is newer.
pub type Failures = (u32, u32);

/// What a lease is for [F18].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// To hand ready messages out.
    Deliver,
    /// To hand dead messages out.
    DeliverDead,
    /// To mark messages as dead that failed too often: leased without end, and to no consumer.
    DeadLetter,
    /// To drop expired messages. A replica grants it only if they have expired by its own clock.
    Expire,
    /// To mark expired messages as dead: granted like [`Self::Expire`], and held like [`Self::DeadLetter`].
    DeadLetterExpired,
    /// To move or reschedule messages, in any state but leased or expired.
    Move,
}

impl Purpose {
    /// Whether a replica has to read the messages, to see that they have expired.
    #[must_use]
    pub fn needs_expiry(self) -> bool {
        matches!(self, Self::Expire | Self::DeadLetterExpired)
    }
}

/// One message of a lease.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeaseDot {
    /// Where it stands in the dispatch order.
    pub position: Position,
    /// The message itself, for a replica that lacks it [R27].
    pub envelope: Option<Arc<Envelope>>,
    /// For a message of a topic: the subscriptions for which it is unsettled at the sending replica.
    /// Subscriptions that were added later are not named.
    pub pending: Vec<SubscriptionId>,
    /// With `envelope`: see [`crate::time::Moment::retained_from_ms`].
    pub retained_from_ms: u64,
}

impl LeaseDot {
    /// A message that every replica should have.
    #[must_use]
    pub fn without_payload(position: Position) -> Self {
        Self { position, envelope: None, pending: Vec::new(), retained_from_ms: 0 }
    }
}

/// Settle, extend or release messages under a lease.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SettleOp {
    /// Stream, record version, view.
    pub header: OpHeader,
    /// For which reader.
    pub reader: SubscriptionId,
    /// Return the votes, but write nothing [F4].
    pub check_only: bool,
    /// One per receipt.
    pub items: Vec<SettleItem>,
    /// Why messages among them failed.
    pub reasons: Reasons,
}

/// Why messages failed, by the message and the counter of the lease under which it failed. The reasons are
/// sealed: replicas cannot read them.
pub type Reasons = BTreeMap<(Dot, u64), Bytes>;

/// What a holder wants of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleItem {
    /// The message.
    pub position: Position,
    /// The holder.
    pub requester: RequesterId,
    /// The lease's counter.
    pub counter: u64,
    /// Leases of the message when this one began, itself included.
    pub receive_count: u32,
    /// Failures of the message when this one began.
    pub failure_count: u32,
    /// What to do.
    pub action: SettleAction,
}

/// What to do with one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettleAction {
    /// The message is settled for ever.
    Ack,
    /// The lease ends this long from now, in ms.
    Extend {
        /// In ms.
        duration_ms: u64,
    },
    /// The lease is given back.
    Release {
        /// How the work on the message ended.
        outcome: ReleaseOutcome,
        /// How long it is not due, in ms; none: at once, or the back-off after a failure.
        delay_ms: Option<u64>,
    },
    /// Undo a grant whose message was never handed out.
    Withdraw,
    /// The message is settled, whatever leases exist [R32]: by a deletion, or by a link that has copied it.
    Remove,
    /// A dead message is ready again, as if it had never failed.
    Redrive,
    /// The lease ends this long from now at the earliest. The broker asks for that on behalf of a consumer,
    /// which may have extended the lease further through another node [R21].
    Renew {
        /// In ms.
        duration_ms: u64,
    },
    /// The lease is given back, and the message gets a new delay in place of the sender's.
    Reschedule {
        /// When the delay begins, in ms on the cluster clock.
        from_ms: u64,
        /// In ms.
        delay_ms: u64,
    },
}

/// How the work on a message ended that is given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseOutcome {
    /// The consumer did not work on it.
    Requeue,
    /// Working on it failed.
    Failed,
    /// It is dead at once.
    Poison,
}

/// Closes a stream to sends, or to everything, because a version of its record says so [F5].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The record version that asked for it; a greater live version lifts it.
    pub record_version: u64,
    /// What it closes.
    pub scope: SealScope,
    /// The queue's name, by which a restarted node finds the record and completes the deletion.
    pub name: String,
}

/// What a seal closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SealScope {
    /// Sends only: the stream drains.
    Sends,
    /// Everything: the stream is being deleted.
    All,
}

/// A request to a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Store messages.
    Store(StoreOp),
    /// Lease messages.
    Lease(LeaseOp),
    /// Settle, extend, release.
    Settle(SettleOp),
    /// Close the stream.
    Seal(OpHeader, Seal),
    /// How many messages are there?
    Stats(OpHeader),
    /// Which dots were seen?
    Context(OpHeader),
    /// Change a reader, or the set of readers.
    Subscription(OpHeader, SubscriptionOp),
    /// Refuse these ballots for ever, except those whose lease runs on this replica [F10].
    RejectBallots(OpHeader, SubscriptionId, Vec<(RequesterId, u64)>),
    /// Undo all grants of a request, whose answer was lost, and grant it nothing more [R25].
    Withdraw(OpHeader, SubscriptionId, RequesterId),
    /// Which messages are leased to this request? [F26]
    ListLeases(OpHeader, SubscriptionId, RequesterId),
    /// Several requests, none of which is a bundle: each gets an answer of its own.
    Batch(Vec<Request>),
    /// Which consumer's lease runs on this message? Answered like [`Self::Held`] [R57].
    FindLease(OpHeader, SubscriptionId, Dot),
}

impl Request {
    /// Bytes that it takes when sent, about.
    #[must_use]
    pub fn size_hint(&self) -> usize {
        /// Of a request beside its messages, and of what is said about one message.
        const OVERHEAD_BYTES: usize = 128;
        let payload_size = |dot: &LeaseDot| dot.envelope.as_ref().map_or(0, |it| it.size_hint());
        OVERHEAD_BYTES
            + match self {
                Self::Store(op) => op.envelopes.iter().map(|it| it.size_hint()).sum(),
                Self::Lease(op) => {
                    op.dots.iter().map(|dot| OVERHEAD_BYTES + payload_size(dot)).sum::<usize>()
                }
                Self::Settle(op) => OVERHEAD_BYTES * op.items.len(),
                Self::Batch(requests) => requests.iter().map(Self::size_hint).sum(),
                _ => 0,
            }
    }
}

/// Changes to readers as a whole.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SubscriptionOp {
    /// Settle exactly these for a reader, whatever grants exist [R32].
    Purge(SubscriptionId, DotSet),
    /// The next version of the set of subscriptions that read the topic.
    Put(SubscriptionSet),
    /// Messages that a new reader gets although they are older than it.
    Adopt(SubscriptionId, Vec<Position>),
}

/// What a replica answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterResponse {
    /// The node that answers.
    pub voter: Voter,
    /// The answer.
    pub response: Response,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// Refused before any write.
    Rejected(ReplicaError),
    /// One verdict per message of the Store.
    Stored(Vec<StoreVote>),
    /// One verdict per message of the Lease.
    Leased(Vec<LeaseVote>),
    /// One verdict per item of the Settle.
    Settled(Vec<SettleVote>),
    /// The seal is durable here.
    Sealed,
    /// Messages present, leased ones included; of a purge: messages taken out.
    Count(u64),
    /// The messages seen.
    Context(DotSet),
    /// The set, or the adopted messages, are durable here.
    Applied,
    /// For each ballot, whether it is refused from now on.
    BallotsRejected(Vec<bool>),
    /// The running leases that were asked for.
    Leases(Vec<Attempt>),
    /// One answer per request.
    Batch(Vec<Response>),
}

/// Why a replica refuses a whole operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReplicaError {
    /// Its layout is newer: the coordinator restarts the operation [R3].
    #[error("the layout has changed")]
    ViewChanged,
    /// The stream is closed to this.
    #[error("the stream is sealed")]
    Sealed,
    /// A known dot with other content [R11].
    #[error("the message id is already in use with different content")]
    ContentConflict,
    /// A Store from a boot below the highest seen of that node [R17].
    #[error("the message comes from an earlier incarnation of its node")]
    StaleIncarnation,
    /// A Store stamped more than 500 ms ahead [F24].
    #[error("the message timestamp is in the future")]
    ClockAhead,
    /// Too many writes are waiting.
    #[error("too many writes are waiting for the disk")]
    Overloaded,
    /// The disk's reserve is reached.
    #[error("the disk is full except for its reserve")]
    DiskFull,
    /// The replica is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// The subscription set has changed: the coordinator evaluates filters anew [R36].
    #[error("the subscriptions have changed")]
    StaleSet,
    /// The stream holds as many bytes as it may.
    #[error("the stream is full")]
    Full,
    /// The limit of remembered keys is reached; none is forgotten before its time [F1].
    #[error("the stream has too many deduplication keys")]
    TooManyKeys,
    /// The limit of messages with a delay, a time to live or a group is reached.
    #[error("too many pending messages have a delay, TTL or group id")]
    DeliveryMetaLimit,
    /// No such reader.
    #[error("the stream has no such reader")]
    NoReader,
    /// The request is about messages that have not reached this replica yet.
    #[error("the replica has not received the requested messages yet")]
    Behind,
    /// The node is not among the stream's replicas: it has no vote [R1, F15].
    #[error("the node is not a replica of the stream")]
    NotMember,
    /// Its rows of the stream are damaged, and it no longer knows all its answers about it [R8].
    #[error("the stream is corrupt on the node's disk")]
    Corrupt,
}

/// A replica's verdict on storing one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreVote {
    /// Stored, durably.
    Stored,
    /// It was here already, or was settled.
    Known,
    /// Another message occupies its deduplication key [F2]: nothing was written.
    KeyInUse {
        /// The other message.
        by: KeyedId,
        /// Whether it has the same content.
        is_same_content: bool,
    },
    /// A minted message was here already, or was settled. The number is the greatest that this replica has
    /// seen of its origin: if the origin never drew it, the vote does not count [R14].
    KnownUpTo(u64),
}

/// A replica's verdict on leasing one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseVote {
    /// Granted, durably.
    Granted {
        /// Leases so far, this one included.
        receive_count: u32,
        /// Failures so far.
        failure_count: u32,
    },
    /// The message is settled already.
    Settled,
    /// Another requester's lease runs.
    AlreadyLeased,
    /// The counter is not above this one [R24].
    LowBallot {
        /// What it must be above.
        above: u64,
    },
    /// The payload is not here: ask again with it [R27].
    NeedsPayload,
    /// The message does not fit the lease's purpose: not due yet, dead, alive, or not expired [F11].
    Ineligible {
        /// In how many ms it will be due here; 0: another reason.
        due_in_ms: u64,
    },
    /// An older message of its group comes first [F25].
    Blocked,
    /// The message failed too often, as this replica counts: it is to be marked as dead.
    Exhausted {
        /// How often.
        failures: Failures,
    },
    /// Another message occupies its deduplication key here [F2].
    ContentConflict,
}

/// A replica's verdict on one item of a settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettleVote {
    /// Done, durably.
    Accepted,
    /// The lease was released, or another one has followed: nothing is stored [F4].
    LeaseLost,
    /// The replica abstains, and stores nothing: it does not have the message yet, and cannot record the
    /// action without it [F23]; or the message is settled, but another lease on it still runs here [F4].
    Abstained,
}

/// The rows of a stream that a decision changes; the replica writes them in one commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A message, as it is kept.
    PutMessage(Position, Vec<u8>),
    /// No reader wants the message any more.
    DeleteMessage(Position),
    /// A message of a topic is unsettled for a reader.
    PutPending(SubscriptionId, Position),
    /// The reader is done with it.
    DeletePending(SubscriptionId, Position),
    /// A message's times and group.
    PutDeliveryMeta(Dot, DeliveryMeta),
    /// They are not needed any more.
    DeleteDeliveryMeta(Dot),
    /// A keyed message's identity [F1].
    PutIdentity(KeyedId, Identity),
    /// Its window is over and it is settled.
    DeleteIdentity(KeyedId),
    /// A grant: one row per request.
    PutGrant(SubscriptionId, RequesterId, super::lease::GrantRow),
    /// No message is left under the grant.
    DeleteGrant(SubscriptionId, RequesterId),
    /// One message's attempt, where it differs from its grant's row.
    PutAttempt(SubscriptionId, Dot, Attempt),
    /// The attempt is over.
    DeleteAttempt(SubscriptionId, Dot),
    /// Why a reader's message failed last, sealed; stays until it is settled or redriven.
    PutReason(SubscriptionId, Dot, Bytes),
    /// The reason is not needed any more.
    DeleteReason(SubscriptionId, Dot),
    /// Context and seal of the stream.
    PutMeta,
    /// Floor and purge of a reader.
    PutReader(SubscriptionId),
    /// The reader is gone.
    DeleteReader(SubscriptionId),
    /// The subscription set.
    PutSet,
}
