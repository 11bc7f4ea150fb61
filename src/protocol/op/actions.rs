//! The actions that a settlement can apply to a message.

use serde::{Deserialize, Serialize};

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
    /// Settles the message regardless of leases [R32]. It is used by deletions and by links that
    /// have copied the message.
    Remove,
    /// Makes a dead message ready again, as if it had never failed.
    Redrive,
    /// Extends the lease to at least `duration_ms` from now. The broker requests this on behalf of
    /// a consumer, which may have extended the lease further through another node [R21].
    Renew { duration_ms: u64 },
    /// Releases the lease and replaces the sender's delay and any backoff with a new delay.
    Reschedule {
        /// When the delay starts, in ms on the cluster clock.
        from_ms: u64,
        delay_ms: u64,
    },
    /// Renews the lease for the last time, because the consumer's node is stopping. The holder can
    /// still settle the message, and the lease's expiry does not count as a failure [F42].
    Detach { duration_ms: u64 },
    /// Requeues the message and marks it as a suspect, because its consumer disconnected while it
    /// held several messages [R61].
    Interrupt,
    /// Prevents repair from replacing a keyed message with another attempt of the same send,
    /// because a link is about to copy it [F47].
    Pin,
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
