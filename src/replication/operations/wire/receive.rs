//! The parameters and results of a receive, and the outcomes of the acknowledgments that it carries.

use crate::replica::stream_cell::Side;
use serde::{Deserialize, Serialize};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::inline::InlineStr;
use tertulia_protocol::failure::LastError;
use tertulia_protocol::lease::DeadLetterRecord;
use tertulia_protocol::message::envelope::{Content, Header};
use tertulia_protocol::op::{LeaseVote, ReplicaError, SettleAction, SettleItem};
use tertulia_protocol::stream::Position;

/// The parameters of a receive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReceiveOptions {
    pub reader: SubscriptionId,
    /// Name of the requesting user.
    pub holder: InlineStr,
    /// The id of a request that the client may repeat. If `None`, a random id is generated
    /// (ReceiveAttemptsHaveUniqueIds, KeyedReceiveIsIdempotent).
    pub requester: Option<RequesterId>,
    /// Whether to receive dead messages instead of ready ones.
    pub from_dead: bool,
    /// Maximum number of messages.
    pub max: usize,
    /// Maximum number of consecutive messages of one group, if the reader enforces group order.
    pub max_per_group: usize,
    /// Maximum total size. The first message is returned even if it is larger.
    pub bytes_max: usize,
    /// Duration of the leases.
    pub duration_ms: u64,
    /// Maximum number of the reader's messages that may be leased concurrently.
    pub in_flight_max: usize,
    /// Retention period of the messages.
    pub retention_ms: u64,
}

impl ReceiveOptions {
    /// Returns whether the receive is for ready or for dead messages.
    pub fn side(&self) -> Side {
        if self.from_dead { Side::Dead } else { Side::Ready }
    }
}

/// The reason a receive failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReceiveError {
    /// The request was rejected before any write.
    Rejected(ReplicaError),
    /// No majority responded.
    NoQuorum,
    /// Other requests repeatedly leased all candidates first. More messages may be available.
    Contended,
}

/// A leased message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivery {
    /// The unencrypted header.
    pub header: Header,
    pub content: Content,
    pub lease: Lease,
    /// The timestamp that orders the message within its group (EarliestTimestampOrdersGroup).
    pub order_hlc: Hlc,
    /// When and why the message was dead-lettered, if it is dead.
    pub dead_letter: Option<DeadLetterRecord>,
    /// The most recent failure. Its reason is included only if the message is dead.
    pub last_error: Option<LastError>,
    /// The deliveries that may have ended in a crash, as far as the dispatcher knows
    /// (SuspectsAreDeliveredAlone).
    pub interruptions: u8,
}

impl Delivery {
    /// Takes the message's history from a vote, and returns whether the vote is a grant.
    pub(crate) fn merge_vote(&mut self, vote: LeaseVote) -> bool {
        let known_failures = self.lease.failure_count;
        let is_granted = self.lease.merge_vote(vote);

        // The dispatcher has missed a failure, and has to assume that it was a crash.
        if self.lease.failure_count > known_failures {
            self.interruptions = self.interruptions.max(1);
        }
        is_granted
    }
}

/// A granted lease, from the holder's point of view.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// Position of the leased message.
    pub position: Position,
    /// The request that holds the lease.
    pub requester: RequesterId,
    /// The fencing token.
    pub counter: u64,
    pub receive_count: u32,
    pub failure_count: u32,
    /// When the message was first leased to a consumer, in ms on the cluster clock.
    pub first_received_ms: u64,
    /// Start of the lease on `CLOCK_BOOTTIME`, read before the first request was sent
    /// (HolderTimerStartsFirst). A node that forwards a receive sets it from its own clock.
    #[serde(skip)]
    pub started_ms: u64,
    pub duration_ms: u64,
}

impl Lease {
    /// Returns whether the holder can still rely on the lease at the given `CLOCK_BOOTTIME`.
    pub fn is_active_at(&self, boottime_ms: u64) -> bool {
        boottime_ms.saturating_sub(self.started_ms) < self.duration_ms
    }

    /// Takes the message's history from a vote, and returns whether the vote is a grant. The
    /// highest counts and the earliest time win, because a replica may have missed leases.
    pub(crate) fn merge_vote(&mut self, vote: LeaseVote) -> bool {
        let LeaseVote::Granted { receive_count, failure_count, first_received_ms } = vote else {
            return false;
        };
        self.receive_count = self.receive_count.max(receive_count);
        self.failure_count = self.failure_count.max(failure_count);
        self.first_received_ms = earliest(self.first_received_ms, first_received_ms);
        true
    }

    /// Builds a settlement for this lease.
    pub fn to_settle_item(&self, action: SettleAction) -> SettleItem {
        let Self { position, requester, counter, receive_count, failure_count, .. } = *self;
        SettleItem { position, requester, counter, receive_count, failure_count, action }
    }
}

/// Returns the earlier of two first receive times, of which 0 means unknown.
pub(crate) fn earliest(a_ms: u64, b_ms: u64) -> u64 {
    if a_ms == 0 || b_ms == 0 { a_ms.max(b_ms) } else { a_ms.min(b_ms) }
}

/// The outcome of settling one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettleOutcome {
    /// The settlement is durable on a majority.
    Done,
    /// The lease was released or superseded by another one. No replica recorded the settlement.
    Lost,
    /// The settlement was rejected everywhere before any write.
    Rejected(ReplicaError),
    /// The settlement may or may not be recorded. It is safe to retry.
    Unknown,
}
