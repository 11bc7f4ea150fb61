//! Requests to replicas and their responses. They are sent between nodes as postcard, so enum
//! variants may only be appended and struct fields must not change.

mod purge;
mod round;

pub use crate::lease::{Failures, LeaseVote, ReleaseOutcome, SettleAction, SettleItem, SettleVote};
pub use purge::{PurgeCursor, PurgePage, PurgeQuery};
pub use round::{Round, RoundItem, RoundResponse, RoundVote};

use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId, Position};
use crate::fixed::{fixed_enum, fixed_struct};
use crate::layout::view::ViewId;
use crate::lease::{Attempt, GrantRow};
use crate::message::dedup_entry::DedupEntry;
use crate::message::delivery_meta::DeliveryMeta;
use crate::message::envelope::Envelope;
use crate::subscriptions::SubscriptionSet;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::inline::InlineStr;
use tertulia_base::spliced::Spliced;

/// The outcome of a write. A missed majority does not prove that nothing was stored
/// (RejectedMeansNotStored).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumOutcome {
    /// The write is durable on a majority.
    Done,
    /// Every replica rejected the write before storing anything, so it will never take effect.
    NotStored,
    /// No majority confirmed the write, so it may or may not take effect.
    Unknown,
}

/// The fields common to all requests about a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpHeader {
    pub stream: Generation,
    /// The version of the stream's record that the coordinator acted on. A replica with an older
    /// version fetches the record first (StaleRecordsAreNotUsed).
    pub record_version: u64,
    /// The view in which votes will be counted. A replica in another view rejects the request
    /// (VotesBelongToOneView).
    pub view: ViewId,
}

/// A request to store messages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoreOp {
    pub header: OpHeader,
    /// The messages, in the sender's order.
    pub envelopes: Vec<Arc<Envelope>>,
    /// Gaps to close: the dots of forwarded messages that were never stored and never will be. The
    /// replica marks them as seen, so that its context stays small (ContextsAreCompacted).
    pub closed: DotSet,
}

/// A request to lease messages to a requester.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeaseOp {
    pub header: OpHeader,
    /// The reader that the messages are leased for.
    pub reader: SubscriptionId,
    /// A unique id for each receive request (ReceiveAttemptsHaveUniqueIds).
    pub requester: RequesterId,
    /// The name of the requesting user. It is empty for the broker's own leases.
    pub holder: InlineStr,
    pub purpose: Purpose,
    /// The ballot's counter, which is the fencing token (FencingTokensIncrease).
    pub counter: u64,
    /// The lease duration, in ms. Nodes exchange only durations, never deadlines
    /// (ReplicasAddLeaseMargin).
    pub duration_ms: u64,
    /// The messages to lease.
    pub dots: Vec<LeaseDot>,
    /// For [`Purpose::DeadLetter`], the failure count of each message as known to the coordinator.
    /// Without it, a replica that missed a failure would not dead-letter a message that is dead on
    /// the other replicas.
    pub failures: Vec<Failures>,
}

/// The purpose of a lease. Like a consumer, the broker leases a message before it acts on it
/// (MaintenanceRequiresLease).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Delivers ready messages.
    Deliver,
    /// Delivers dead messages.
    DeliverDead,
    /// Dead-letters messages that have failed too often, by leasing them indefinitely without a
    /// consumer.
    DeadLetter,
    /// Drops expired messages. A replica grants the lease only if they have expired by its own
    /// clock.
    Expire,
    /// Dead-letters expired messages. The lease is granted like [`Self::Expire`] and stored like
    /// [`Self::DeadLetter`].
    DeadLetterExpired,
    /// Moves or reschedules messages that are neither leased nor expired.
    Move,
}

impl Purpose {
    /// Returns whether the lease is for a consumer rather than for the broker.
    pub fn is_delivery(self) -> bool {
        matches!(self, Self::Deliver | Self::DeliverDead)
    }

    /// Returns whether a replica must read the messages to verify that they have expired.
    pub fn needs_expiry_check(self) -> bool {
        matches!(self, Self::Expire | Self::DeadLetterExpired)
    }
}

/// One message in a lease request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeaseDot {
    /// The message's position in the dispatch order.
    pub position: Position,
    /// The message itself, for a replica that lacks it and could otherwise not grant the lease
    /// (GrantsRequirePayload).
    pub envelope: Option<Arc<Envelope>>,
    /// For a topic message, the subscriptions for which it is unsettled at the sending replica.
    /// Subscriptions added later are not listed.
    pub pending: Vec<SubscriptionId>,
    /// The start of the message's retention, which is used only if `envelope` is set. See
    /// [`crate::time::Moment::retained_from_ms`].
    pub retained_from_ms: u64,
    /// See [`DeliveryMeta::batch_start`]. It is used only if `envelope` is set.
    pub batch_start: Option<Hlc>,
    /// The messages that a replica must have before it stores `envelope` (BatchesSpreadInOrder).
    pub predecessors: Vec<Dot>,
}

impl LeaseDot {
    /// Creates an entry for a message that every replica should already have.
    pub fn without_payload(position: Position) -> Self {
        Self {
            position,
            envelope: None,
            pending: Vec::new(),
            retained_from_ms: 0,
            batch_start: None,
            predecessors: Vec::new(),
        }
    }
}

/// A request to settle, extend or release leased messages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SettleOp {
    pub header: OpHeader,
    pub reader: SubscriptionId,
    /// Whether to return the votes without writing anything, so that a late ack that a majority
    /// rejects is stored nowhere (AckRequiresCurrentLease).
    pub check_only: bool,
    /// One item per receipt.
    pub items: Vec<SettleItem>,
    /// The failure reasons for any of the items.
    pub reasons: Reasons,
}

/// Failure reasons, keyed by message and by the fencing token of the lease under which it failed.
/// The reasons are encrypted, so replicas cannot read them.
pub type Reasons = BTreeMap<(Dot, u64), Bytes>;

/// A marker that closes a stream to sends or to all operations while it is being deleted
/// (SealedQueuesRejectSends).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The record version that requested the seal. A later version in which the record is live
    /// again lifts the seal.
    pub record_version: u64,
    pub scope: SealScope,
    /// The queue's name, which a restarted node uses to find the record and complete the deletion.
    pub name: String,
}

/// The operations that a seal blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SealScope {
    /// Only sends are blocked, so that the stream drains.
    Sends,
    /// All operations are blocked, because the stream is being deleted.
    All,
}

fixed_struct!(Encode for Seal { record_version, scope, name });
fixed_enum!(Encode for SealScope { 0 => Sends, 1 => All });

/// A request to a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Stores messages.
    Store(StoreOp),
    /// Leases messages.
    Lease(LeaseOp),
    /// Settles, extends or releases messages.
    Settle(SettleOp),
    /// Seals the stream.
    Seal(OpHeader, Seal),
    /// Returns the number of messages.
    Stats(OpHeader),
    /// Changes a reader or the set of readers.
    Subscription(OpHeader, SubscriptionOp),
    /// Permanently rejects these (requester, fencing token) ballots, unless they hold a lease on
    /// this replica (RejectAbandonedBallots).
    RejectBallots(OpHeader, SubscriptionId, Vec<(RequesterId, u64)>),
    /// Undoes all grants of a request whose response was lost, and rejects any further lease under
    /// that request id (ReleaseUndeliveredLeases).
    Withdraw(OpHeader, SubscriptionId, RequesterId),
    /// Returns the messages that are leased to this request, so that its retry gets the same ones
    /// (KeyedReceiveIsIdempotent).
    ListLeases(OpHeader, SubscriptionId, RequesterId),
    /// Runs several requests, each with its own response. Batches cannot be nested.
    Batch(Vec<Request>),
    /// Returns the active consumer lease on this message, in the same form as [`Self::ListLeases`].
    /// A force release uses it to find the lease (ForceReleaseRequiresMajority).
    FindLease(OpHeader, SubscriptionId, Dot),
    /// Returns up to this many messages that are waiting for a retry. If dots are given, only those
    /// messages are considered (RetriesRequireMajority).
    ListRetrying(OpHeader, SubscriptionId, Option<Vec<Dot>>, usize),
    /// Returns the number of a reader's messages that have an active lease. Any such lease prevents
    /// idle expiry (LeasesBlockIdleExpiry).
    CountLeases(OpHeader, SubscriptionId),
    /// Returns a page of the messages that a purge of the reader settles.
    ListForPurge(OpHeader, SubscriptionId, PurgeQuery),
}

impl Request {
    /// Addresses the request to the replicas in another view.
    pub fn set_view(&mut self, view: ViewId) {
        match self {
            Self::Store(StoreOp { header, .. })
            | Self::Lease(LeaseOp { header, .. })
            | Self::Settle(SettleOp { header, .. })
            | Self::Seal(header, _)
            | Self::Stats(header)
            | Self::Subscription(header, _)
            | Self::RejectBallots(header, ..)
            | Self::Withdraw(header, ..)
            | Self::ListLeases(header, ..)
            | Self::FindLease(header, ..)
            | Self::ListRetrying(header, ..)
            | Self::ListForPurge(header, ..)
            | Self::CountLeases(header, _) => header.view = view,
            Self::Batch(requests) => requests.iter_mut().for_each(|it| it.set_view(view)),
        }
    }

    /// Returns the approximate encoded size, in bytes.
    pub fn size_hint(&self) -> usize {
        /// The overhead per request and per message, excluding payloads.
        const OVERHEAD_BYTES: usize = 128;
        let envelope_size = |it: &Arc<Envelope>| OVERHEAD_BYTES + it.encoded().len();
        let payload_size = |dot: &LeaseDot| dot.envelope.as_ref().map_or(0, envelope_size);
        OVERHEAD_BYTES
            + match self {
                Self::Store(op) => op.envelopes.iter().map(envelope_size).sum(),
                Self::Lease(op) => {
                    op.dots.iter().map(|dot| OVERHEAD_BYTES + payload_size(dot)).sum::<usize>()
                }
                Self::Settle(op) => OVERHEAD_BYTES * op.items.len(),
                Self::Batch(requests) => requests.iter().map(Self::size_hint).sum(),
                _ => 0,
            }
    }
}

/// An operation that affects a whole reader or the subscription set.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SubscriptionOp {
    /// Settles exactly these messages for a reader, regardless of grants (RemovalsIgnoreLeases).
    Purge(SubscriptionId, DotSet),
    /// Installs the next version of the topic's subscription set.
    Put(SubscriptionSet),
    /// Backfills a new reader with messages that predate it.
    Backfill(SubscriptionId, Vec<Position>),
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The request was rejected before any write.
    Rejected(ReplicaError),
    /// One vote per message of the store request.
    Stored(Vec<StoreVote>),
    /// One vote per message of the lease request.
    Leased(Vec<LeaseVote>),
    /// One vote per item of the settle request.
    Settled(Vec<SettleVote>),
    /// The seal is durable on this replica.
    Sealed,
    /// The number of stored messages, including leased ones. For a purge, it is the number of
    /// messages removed.
    Count(u64),
    /// The subscription set or the backfilled messages are durable on this replica.
    Applied,
    /// For each ballot, whether it is rejected from now on.
    BallotsRejected(Vec<bool>),
    /// The requested active leases.
    Leases(Vec<Attempt>),
    /// One response per request.
    Batch(Vec<Response>),
    /// Messages that are waiting for a retry, each with the fencing token of its last lease, and
    /// the total number of such messages.
    Retrying(Vec<(u64, Position)>, u64),
    /// A page of the messages that a purge settles.
    PurgePage(Box<PurgePage>),
    /// The replica has durably settled some of the messages, and the purge must be repeated for the
    /// rest.
    PartlyPurged,
}

/// The reason why a replica rejects an entire operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReplicaError {
    /// The replica's layout is newer, so the coordinator restarts the operation
    /// (VotesBelongToOneView).
    #[error("the cluster layout has changed")]
    ViewChanged,
    /// A seal on the stream blocks this operation.
    #[error("the queue or topic is being deleted")]
    Sealed,
    /// A known dot arrived with different content (VotesCoverContent).
    #[error("the message id is already in use with different content")]
    ContentConflict,
    /// A store request came from an incarnation below the highest one seen for that node
    /// (RejectOldIncarnations).
    #[error("the coordinating node has restarted since it sent the message")]
    StaleIncarnation,
    /// A store request has a timestamp more than 500 ms in the future
    /// (FutureTimestampsAreRejected).
    #[error("the message timestamp is in the future; check the nodes' clocks")]
    ClockAhead,
    #[error("too many writes are waiting for the disk")]
    Overloaded,
    /// Only the reserved disk space is left.
    #[error("the node is out of disk space")]
    DiskFull,
    #[error("the node is stopping")]
    Stopping,
    /// The subscription set has changed, so the coordinator evaluates the filters again
    /// (SubscriptionSetsAreVersioned).
    #[error("the topic's subscriptions have changed")]
    StaleSubscriptions,
    /// The stream has reached its size limit.
    #[error("the queue or topic has reached its `max_bytes` limit")]
    Full,
    /// The limit on deduplication keys is reached. Keys are never dropped before they expire
    /// (KeyGcRequiresAllReplicas).
    #[error("the queue or topic has too many deduplication keys")]
    TooManyKeys,
    /// The stream's owner has used up its share of the memory budget.
    #[error("the owner of the queue or topic has used up its share of the node's memory")]
    MemoryLimit,
    #[error("the subscription does not exist on this replica")]
    NoReader,
    /// The request refers to messages that have not reached this replica yet.
    #[error("the replica has not received the requested messages yet")]
    Behind,
    /// The node is not a replica of the stream, so it has no vote
    /// (OnlyReplicasVote, OnlyReplicasGiveEvidence).
    #[error("the node is not a replica of this queue or topic")]
    NotMember,
    /// The replica's rows for the stream are corrupt, so it may have lost some of its earlier votes
    /// (CorruptReplicasDoNotVote).
    #[error("the node's replica of this queue or topic is corrupt")]
    Corrupt,
}

/// A replica's vote on storing one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreVote {
    /// The message was stored durably.
    Stored,
    /// The message was already stored or settled, under this timestamp.
    Known(Hlc),
    /// Another message occupies the deduplication key (RejectKeyConflicts). Nothing was written.
    KeyInUse {
        /// The other message.
        by: KeyedId,
        /// The other message's timestamp.
        hlc: Hlc,
        /// Whether the other message has the same content.
        is_same_content: bool,
    },
    /// A sequenced message was already stored or settled. The value is the highest sequence number
    /// that this replica has seen from its origin. If the origin never allocated that number, the
    /// vote does not count (IgnoreUnallocatedSequences).
    KnownUpTo(u64),
    /// Like `Known`, but repair has also stored a conflicting message, so the vote counts only for
    /// a client's retry (ContestedKeysHaveNoWinner).
    Contested(Hlc),
}

/// A change to a stream's rows. The replica writes all changes from one decision in a single
/// commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stores an encoded message.
    PutMessage(Position, Spliced),
    /// Deletes a message that no reader needs anymore.
    DeleteMessage(Position),
    /// Marks a topic message as pending for a reader.
    PutPending(SubscriptionId, Position),
    /// Marks a topic message as settled for a reader.
    DeletePending(SubscriptionId, Position),
    /// Stores a message's delay, TTL, group and priority.
    PutDeliveryMeta(Dot, DeliveryMeta),
    /// Deletes delivery metadata that is no longer needed.
    DeleteDeliveryMeta(Dot),
    /// Stores a keyed message's deduplication entry.
    PutDedupEntry(KeyedId, DedupEntry),
    /// Deletes the deduplication entry of a settled message whose window has expired.
    DeleteDedupEntry(KeyedId),
    /// Stores the granted leases, as one row per request.
    PutGrant(SubscriptionId, RequesterId, GrantRow),
    /// Deletes a grant row that has no messages left.
    DeleteGrant(SubscriptionId, RequesterId),
    /// Stores a message's lease state when it differs from the one in its grant's row.
    PutAttempt(SubscriptionId, Dot, Attempt),
    /// Deletes a message's lease state once it is no longer needed.
    DeleteAttempt(SubscriptionId, Dot),
    /// Stores the encrypted reason for a message's last failure. It remains until the message is
    /// settled, redriven or released as failed again.
    PutReason(SubscriptionId, Dot, Bytes),
    /// Deletes a reason that is no longer needed.
    DeleteReason(SubscriptionId, Dot),
    /// Stores the stream's context and seal.
    PutMeta,
    /// Stores a numbered row of additions to a large context.
    PutContextLog(u32, DotSet),
    /// Deletes such a row.
    DeleteContextLog(u32),
    /// Stores a reader's fencing token floor and purge state.
    PutReader(SubscriptionId),
    /// Deletes a reader.
    DeleteReader(SubscriptionId),
    /// Stores the subscription set.
    PutSubscriptions,
}

/// Appends a change unless it is already in the list, so that each row is written once per
/// decision.
pub(crate) fn push_unique(changes: &mut Vec<Change>, change: Change) {
    if !changes.contains(&change) {
        changes.push(change);
    }
}
