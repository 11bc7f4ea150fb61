//! How forwarded operations differ: how long each waits for a node, and when it may be tried again
//! on another one.

use crate::operations::wire::send::{Dedup, NewMessage, StoreOutcome};
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::quorum::deadline::Deadline;
use crate::replica::Replica;
use std::time::Duration;
use tertulia_base::ids::Generation;
use tertulia_base::limits::{
    COUNT_TIMEOUT, OPERATION_TIMEOUT, PEER_STATS_TIMEOUT, PEER_UNRESPONSIVE_AFTER,
    WATCH_POLL_TIMEOUT,
};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::ReplicaError;

/// How long a dispatcher has to serve an operation before the next node is tried.
const DISPATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time allowed for the response to a watch, after the replica has stopped waiting.
const WATCH_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member has to send its report.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest deduplication window that covers all attempts of one send.
pub(crate) const RETRY_WINDOW_MS: u64 = 2 * OPERATION_TIMEOUT.as_secs() * 1_000;

/// Why an attempt on one node has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The request did not reach the node.
    NotSent,
    /// The node rejected the request. With [`ReplicaError::Behind`], another replica may accept it.
    Rejected(ReplicaError),
    /// The node had no space for any message of a send.
    DiskFull,
    /// The operation may have taken effect: the node did not respond, or reached no majority.
    InDoubt,
    /// The response does not match the request.
    Malformed,
}

/// When this node's own replica runs an operation that the preferred nodes did not complete.
#[derive(Clone, Copy)]
enum Takeover {
    Never,
    /// If none of the nodes could run it.
    IfUnavailable,
    /// Like `IfUnavailable`, but only before the deadline.
    IfUnavailableInTime,
    /// Like `IfUnavailable`, and also if a node is overloaded or the outcome is unknown.
    IfOverloaded,
    /// After any failure.
    Always,
}

/// The rules for forwarding one operation.
#[derive(Clone, Copy)]
pub(super) struct Policy {
    /// The longest wait for one node. An operation on a stream also ends at its deadline.
    pub(super) timeout: Duration,
    /// Whether the operation is safe to run again after an attempt that may have taken effect.
    is_repeatable: bool,
    takeover: Takeover,
}

impl Policy {
    pub(super) fn of(request: &ForwardRequest, replica: &Replica) -> Self {
        let repeatable = |timeout, takeover| Self { timeout, is_repeatable: true, takeover };
        let query = |timeout| repeatable(timeout, Takeover::Never);
        match request {
            // The other nodes may have corrupt replicas or full disks, so this replica takes over.
            ForwardRequest::Store(send) => Self {
                timeout: OPERATION_TIMEOUT,
                is_repeatable: are_deduplicated(&send.messages, send.stream.generation, replica),
                takeover: Takeover::IfUnavailableInTime,
            },
            // Each of these sends is retried by its own policy.
            ForwardRequest::StoreEach(_) | ForwardRequest::AwaitSend(_) => {
                Self { is_repeatable: false, ..query(OPERATION_TIMEOUT) }
            }
            // The ids of copies derive from their originals.
            ForwardRequest::StoreCopies(..) => {
                repeatable(OPERATION_TIMEOUT, Takeover::IfUnavailableInTime)
            }
            // The leases of a lost attempt are withdrawn, or found again by their idempotency key.
            ForwardRequest::Receive(..) => repeatable(DISPATCH_TIMEOUT, Takeover::IfUnavailable),
            // The dispatcher may be down although the failure has not been detected yet.
            ForwardRequest::Redrive(..) | ForwardRequest::LeaseForMove(..) => {
                repeatable(DISPATCH_TIMEOUT, Takeover::IfOverloaded)
            }
            // The dispatcher is preferred only because it has the most recent counts.
            ForwardRequest::Export(..) => repeatable(OPERATION_TIMEOUT / 2, Takeover::Always),
            // A backfill scans all stored messages.
            ForwardRequest::Backfill(..) => repeatable(OPERATION_TIMEOUT, Takeover::Never),
            ForwardRequest::Browse(..) | ForwardRequest::Find(..) | ForwardRequest::Totals(_) => {
                query(DISPATCH_TIMEOUT)
            }
            // A search may wait for its turn.
            ForwardRequest::Search(..) => query(OPERATION_TIMEOUT / 2),
            // The remaining requests are about one particular node, so they go to no other.
            ForwardRequest::Stats(..)
            | ForwardRequest::BlockedLinks(_)
            | ForwardRequest::LastOutcomes(_) => query(COUNT_TIMEOUT),
            ForwardRequest::ClusterStats | ForwardRequest::Workers => query(PEER_STATS_TIMEOUT),
            ForwardRequest::CheckLeases(_) => query(COUNT_TIMEOUT),
            ForwardRequest::PollWatches(_) => query(WATCH_POLL_TIMEOUT + WATCH_RESPONSE_TIMEOUT),
            ForwardRequest::CancelConsumer(..)
            | ForwardRequest::UpdateWatches(..)
            | ForwardRequest::Probe(_)
            | ForwardRequest::Reasons(..)
            | ForwardRequest::HoldShutdown(_)
            | ForwardRequest::ReleaseShutdown(_) => query(DISPATCH_TIMEOUT),
            ForwardRequest::NodeReport
            | ForwardRequest::FormatReport
            | ForwardRequest::LossReports
            | ForwardRequest::ClearLossReports => query(REPORT_TIMEOUT),
        }
    }

    /// Returns how long a node must be unhealthy before an attempt on it is abandoned. An operation
    /// that cannot be repeated then fails, so it first makes sure that the node is down.
    pub(super) fn patience(self) -> Duration {
        if self.is_repeatable { Duration::ZERO } else { PEER_UNRESPONSIVE_AFTER }
    }

    /// Fails if a response shows that the node could not run the request.
    pub(super) fn check(
        self,
        request: &ForwardRequest,
        response: &ForwardResult,
    ) -> Result<(), Failure> {
        match (request, response) {
            (_, ForwardResult::Rejected(error)) => Err(Failure::Rejected(*error)),
            (ForwardRequest::Store(send), ForwardResult::Stored(outcomes)) => {
                self.check_stored(send.messages.len(), outcomes)
            }
            (ForwardRequest::StoreCopies(_, envelopes), ForwardResult::Stored(outcomes)) => {
                self.check_stored(envelopes.len(), outcomes)
            }
            _ => Ok(()),
        }
    }

    fn check_stored(self, count: usize, outcomes: &[StoreOutcome]) -> Result<(), Failure> {
        let are_all = |wanted| outcomes.iter().all(|outcome| *outcome == wanted);

        // Another replica may reach the majority that this one could not (SendsFailOver).
        if self.is_repeatable && are_all(StoreOutcome::Unknown) && rule_on(Rule::SendsFailOver) {
            Err(Failure::InDoubt)
        } else if outcomes.len() != count {
            Err(Failure::Malformed)
        } else if are_all(StoreOutcome::NotStored(ReplicaError::DiskFull)) {
            Err(Failure::DiskFull)
        } else {
            Ok(())
        }
    }

    /// Returns whether the operation moves on to the next node after a failure.
    pub(super) fn may_try_next(self, failure: Failure) -> bool {
        match failure {
            Failure::NotSent | Failure::DiskFull | Failure::Rejected(ReplicaError::Behind) => true,
            Failure::InDoubt => self.is_repeatable,
            Failure::Rejected(_) | Failure::Malformed => false,
        }
    }

    /// Returns whether this node's replica runs an operation that ended in `failure`.
    pub(super) fn may_take_over(self, failure: Failure, deadline: Deadline) -> bool {
        let is_unavailable = self.may_try_next(failure);
        match self.takeover {
            Takeover::Never => false,
            Takeover::IfUnavailable => is_unavailable,
            Takeover::IfUnavailableInTime => is_unavailable && !deadline.remaining().is_zero(),
            Takeover::IfOverloaded => {
                is_unavailable
                    || matches!(
                        failure,
                        Failure::Rejected(ReplicaError::Overloaded) | Failure::Malformed
                    )
            }
            Takeover::Always => true,
        }
    }
}

/// Returns whether all messages have ids or keys that stay valid for the whole send, so that a
/// second attempt cannot store them twice (RetriedSendsKeepTheirId).
fn are_deduplicated(messages: &[NewMessage], stream: Generation, replica: &Replica) -> bool {
    let window_ms = replica.bounds(stream).map_or(0, |(_, it)| it.dedup_window_ms);
    messages.iter().all(|message| match message.dedup {
        Some(Dedup::Generated(_) | Dedup::Tick(_)) => true,
        Some(Dedup::Key(_)) => window_ms >= RETRY_WINDOW_MS,
        Some(Dedup::Copy(..)) | None => !rule_on(Rule::RetriedSendsKeepTheirId),
    })
}
