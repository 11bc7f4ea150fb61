//! What a lease holder can request for a message, and how a replica votes on it and on a lease.

use crate::crdt::dot::Position;
use serde::{Deserialize, Serialize};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::RequesterId;

/// A message's number of redrives and its number of failures since the last one. When two replicas
/// disagree, the greater value is newer.
pub type Failures = (u32, u32);

/// The action that a lease holder requests for one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleItem {
    pub position: Position,
    /// The lease holder.
    pub requester: RequesterId,
    /// The lease's fencing token.
    pub counter: u64,
    /// The message's lease count when this lease started, including this lease.
    pub receive_count: u32,
    /// The message's failure count when this lease started.
    pub failure_count: u32,
    pub action: SettleAction,
}

/// An action on one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettleAction {
    /// Settles the message permanently.
    Ack,
    /// Sets the lease to expire `duration_ms` from now.
    Extend { duration_ms: u64 },
    /// Releases the lease.
    Release {
        outcome: ReleaseOutcome,
        /// The delay before the message is due again, in ms. `None` means no delay, or the backoff
        /// after a failure.
        delay_ms: Option<u64>,
    },
    /// Undoes a grant whose message was never delivered.
    Withdraw,
    /// Settles the message regardless of leases (RemovalsIgnoreLeases). It is used by deletions and
    /// by links that have copied the message.
    Remove,
    /// Makes a dead message ready again, as if it had never failed.
    Redrive,
    /// Extends the lease to at least `duration_ms` from now. The broker requests this on behalf of
    /// a consumer, which may have extended the lease further through another node
    /// (RenewalsNeverShorten).
    Renew { duration_ms: u64 },
    /// Releases the lease and replaces the sender's delay and any backoff with a new delay.
    Reschedule {
        /// When the delay starts, in ms on the cluster clock.
        from_ms: u64,
        delay_ms: u64,
    },
    /// Renews the lease for the last time, because the consumer's node is stopping. The holder can
    /// still settle the message, and the lease's expiry does not count as a failure
    /// (DetachedLeasesAreNotFailures).
    Detach { duration_ms: u64 },
    /// Returns the message and counts an interruption, because its consumer disconnected while
    /// it held several messages (SuspectsAreDeliveredAlone).
    Interrupt,
    /// Prevents repair from replacing a keyed message with another attempt of the same send,
    /// because a link is about to copy it (LinksPinKeyedMessages). See
    /// [`DedupEntry::pin`](crate::stream::DedupEntry::pin) for the timestamp.
    Pin(Hlc),
    /// Releases a message that its consumer did not process, without a failure. It keeps its place.
    Return,
    /// Like [`Self::Extend`], but the lease's expiry does not count as a failure, because its holder
    /// is shutting down (DetachedLeasesAreNotFailures).
    ExtendDetached { duration_ms: u64 },
}

impl SettleAction {
    /// Returns whether the action makes a message available again, now or later.
    pub fn is_release(self) -> bool {
        matches!(
            self,
            Self::Release { .. }
                | Self::Interrupt
                | Self::Return
                | Self::Reschedule { .. }
                | Self::Redrive
        )
    }
}

/// The processing outcome of a released message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseOutcome {
    /// The consumer did not process the message.
    Requeue,
    /// Processing failed.
    Failed,
    /// The message is dead-lettered immediately.
    Poison,
    /// The consumer's connection was lost. It has the same effect as [`Self::Failed`].
    Disconnected,
}

/// A replica's vote on leasing one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseVote {
    /// The lease was granted durably.
    Granted {
        /// The number of leases so far, including this one.
        receive_count: u32,
        /// The number of failures so far.
        failure_count: u32,
        /// See [`Attempt::first_received_ms`](super::Attempt::first_received_ms).
        first_received_ms: u64,
    },
    /// The message is already settled.
    Settled,
    /// Another requester has an active lease.
    AlreadyLeased,
    /// The ballot's fencing token is too low (FencingTokensIncrease).
    LowBallot {
        /// The highest fencing token that the replica rejects.
        max_rejected: u64,
    },
    /// The replica lacks the payload, so the coordinator must retry with it (GrantsRequirePayload).
    NeedsPayload,
    /// The message's state does not match the lease's purpose: it is not yet due, dead, not dead,
    /// or not expired (DeadlinesRequireMajority).
    Ineligible {
        /// The time in ms until the message is due for delivery or expiry on this replica, or 0 if
        /// it is ineligible for another reason.
        due_in_ms: u64,
    },
    /// An older message in the same group must be delivered first (OldestInGroupFirst).
    Blocked,
    /// By this replica's count the message has failed too often and must be dead-lettered.
    Exhausted { failures: Failures },
    /// Another message occupies the deduplication key on this replica (RejectKeyConflicts).
    ContentConflict,
    /// The message's group has as many leases on this replica as its limit allows
    /// (ReplicasEnforceGroupLimit).
    GroupFull,
}

/// A replica's vote on one item of a settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettleVote {
    /// The action was applied durably.
    Accepted,
    /// The lease was released or superseded. Nothing is stored (AckRequiresCurrentLease).
    LeaseLost,
    /// The replica abstains and stores nothing. Either it does not have the message yet and cannot
    /// record a removal or pin without it (KeyedAckRequiresMessage), or the message is settled but
    /// another lease on it is still active on this replica (AckRequiresCurrentLease).
    Abstained,
    /// The replica abstains on an acknowledgment, because it does not know the message. It has
    /// either not received it yet, or forgotten it (ForgottenMessagesAreSettled).
    Missing {
        /// Whether it may have been moved after the lease (MovesInvalidateOldLeases).
        may_have_moved: bool,
    },
    /// Like [`Self::LeaseLost`], but the message is settled on this replica, so no other vote can
    /// save the lease (SettledMessagesEndLeases).
    Gone,
}
