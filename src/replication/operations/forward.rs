//! Forwards an operation to a node that can run it. A non-replica forwards sends, because only
//! replicas allocate sequence numbers (RejectOldIncarnations). Receives go to the stream's
//! dispatcher to reduce contention (ReleaseUndeliveredLeases). Browsing is forwarded if the
//! messages are not stored locally.
//!
//! An operation is forwarded at most one hop. The target node runs it within the remaining deadline
//! (OperationsHaveDeadlines).
//!
//! All operations take the same path. [`calls`] lists their requests and responses, and [`policy`]
//! states what may be retried on another node, and when.

pub(super) mod calls;
pub(super) mod policy;
mod sends;

use super::wire::{FORWARD_CALL, ForwardRequest, ForwardResult};
use crate::quorum::coordinator::{Coordinator, StreamRef};
use crate::quorum::peers::CallError;
use crate::replica::Replica;
use calls::Call;
use parking_lot::Mutex;
use policy::{Failure, Policy};
use sends::SendAttempt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::encode::encode_exact;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::CONSUMER_CALLS_MAX;
use tertulia_protocol::op::ReplicaError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An operation that may be tried on several nodes. A closure that returns a [`Call`] is enough,
/// unless the operation has to keep track of its attempts.
pub(super) trait Operation {
    type Response;

    /// Returns the call for the next node.
    fn start_attempt(&mut self) -> Call<Self::Response>;

    /// Takes note of how that call ended. Not called if the operation is canceled.
    fn finish_attempt(&mut self, _result: &Result<Self::Response, Failure>) {}
}

impl<T, F: FnMut() -> Call<T>> Operation for F {
    type Response = T;

    fn start_attempt(&mut self) -> Call<T> {
        self()
    }
}

/// The outcome of forwarding an operation. In every case, an earlier attempt may have taken effect.
pub(super) enum Forwarded<T> {
    Done(T),
    /// A node rejected the operation, for a reason that also applies to the others.
    Rejected(ReplicaError),
    /// The last attempt may have taken effect, and was not repeated.
    Unknown,
    /// None of the nodes could run the operation.
    Unavailable(ReplicaError),
    /// The caller must run the operation on this node's replica instead.
    RunLocally,
}

impl<T> Forwarded<T> {
    /// Returns the result, or `None` if the caller must run the operation locally.
    pub(super) fn into_result(self) -> Option<Result<T, ReplicaError>> {
        match self {
            Self::Done(response) => Some(Ok(response)),
            Self::Rejected(error) | Self::Unavailable(error) => Some(Err(error)),
            Self::Unknown => Some(Err(ReplicaError::Overloaded)),
            Self::RunLocally => None,
        }
    }

    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Forwarded<U> {
        match self {
            Self::Done(response) => Forwarded::Done(convert(response)),
            Self::Rejected(error) => Forwarded::Rejected(error),
            Self::Unknown => Forwarded::Unknown,
            Self::Unavailable(error) => Forwarded::Unavailable(error),
            Self::RunLocally => Forwarded::RunLocally,
        }
    }
}

/// Runs operations on other nodes.
pub(crate) struct Forwarder {
    coordinator: Arc<Coordinator>,
    replica: Arc<Replica>,
    /// Limits the concurrent receives on each peer.
    permits: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl Forwarder {
    pub(super) fn new(coordinator: &Arc<Coordinator>) -> Arc<Self> {
        Arc::new(Self {
            coordinator: coordinator.clone(),
            replica: coordinator.replica().clone(),
            permits: Mutex::default(),
        })
    }

    /// Tries an operation on each of `nodes` in turn, for as long as its policy allows.
    pub(super) async fn forward<O: Operation>(
        &self,
        nodes: Vec<NodeId>,
        stream: &StreamRef,
        mut operation: O,
    ) -> Forwarded<O::Response> {
        let mut outcome = Forwarded::Unavailable(ReplicaError::Overloaded);
        let mut policy = None;
        let mut may_take_over = false;
        for node in nodes {
            let Call { request, parse } = operation.start_attempt();
            let policy = *policy.get_or_insert_with(|| Policy::of(&request, &self.replica));
            let response = self.attempt(node, stream, &request, policy).await;
            let result = response.and_then(|it| parse(it).ok_or(Failure::Malformed));
            operation.finish_attempt(&result);
            let failure = match result {
                Ok(response) => return Forwarded::Done(response),
                Err(failure) => failure,
            };

            // A later attempt or its error says nothing about the messages that this one redrove.
            let may_have_run = matches!(failure, Failure::InDoubt | Failure::Malformed);
            if may_have_run && matches!(request, ForwardRequest::Redrive(..)) {
                tertulia_metadata::effects::record_write();
            }

            may_take_over = policy.may_take_over(failure, stream.deadline);
            if !policy.may_try_next(failure) {
                outcome = match failure {
                    Failure::Rejected(error) => Forwarded::Rejected(error),
                    _ => Forwarded::Unknown,
                };
                break;
            }
            if failure == Failure::DiskFull {
                outcome = Forwarded::Unavailable(ReplicaError::DiskFull);
            }
        }

        if may_take_over && self.coordinator.is_replica(stream) {
            Forwarded::RunLocally
        } else {
            outcome
        }
    }

    /// Calls one particular replica of a stream.
    pub(super) async fn call_replica<T>(
        &self,
        node: NodeId,
        stream: &StreamRef,
        Call { request, parse }: Call<T>,
    ) -> Result<T, Failure> {
        let policy = Policy::of(&request, &self.replica);
        parse(self.attempt(node, stream, &request, policy).await?).ok_or(Failure::Malformed)
    }

    /// Calls one particular node, whatever its health. Returns `None` if it does not respond.
    pub(super) async fn call_node<T>(
        &self,
        node: NodeId,
        Call { request, parse }: Call<T>,
    ) -> Option<T> {
        let policy = Policy::of(&request, &self.replica);
        parse(exchange(&self.coordinator, node, &request, policy.timeout).await.ok()?)
    }

    /// Makes one attempt, but gives up once the node cannot serve the stream while another replica
    /// can (UnhealthyNodesAreAvoided).
    async fn attempt(
        &self,
        node: NodeId,
        stream: &StreamRef,
        request: &ForwardRequest,
        policy: Policy,
    ) -> Result<ForwardResult, Failure> {
        if self.coordinator.should_avoid(node, stream) {
            return Err(Failure::NotSent);
        }

        let timeout = || policy.timeout.min(stream.deadline.remaining());
        let call = async {
            if let ForwardRequest::Store(send) = request {
                let coordinator = self.coordinator.clone();
                let attempt =
                    SendAttempt { coordinator, node, stream: stream.clone(), send: send.clone() };
                return attempt.exchange().await;
            }
            let _permit = self.acquire_permit(node, request, timeout()).await?;
            exchange(&self.coordinator, node, request, timeout()).await
        };
        let response = tokio::select! {
            biased;
            response = call => response?,
            () = self.coordinator.wait_for_failure(node, stream, policy.patience()) => {
                metrics::counter!("tertulia_failovers_total").increment(1);
                return Err(Failure::InDoubt);
            }
        };

        policy.check(request, &response)?;
        Ok(response)
    }

    /// Waits for a receive's turn to call a node, so that consumers cannot take all calls of the
    /// connection. Other requests need no permit.
    async fn acquire_permit(
        &self,
        node: NodeId,
        request: &ForwardRequest,
        timeout: Duration,
    ) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        if !matches!(request, ForwardRequest::Receive(..)) {
            return Ok(None);
        }

        let new_permits = || Arc::new(Semaphore::new(CONSUMER_CALLS_MAX));
        let permits = self.permits.lock().entry(node).or_insert_with(new_permits).clone();
        match tokio::time::timeout(timeout, permits.acquire_owned()).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(Failure::NotSent),
        }
    }
}

async fn exchange(
    coordinator: &Coordinator,
    node: NodeId,
    request: &ForwardRequest,
    timeout: Duration,
) -> Result<ForwardResult, Failure> {
    let peer = coordinator.peers().get(node).ok_or(Failure::NotSent)?;
    match peer.call_raw(FORWARD_CALL, encode_exact(request).into(), timeout).await {
        Ok(response) => postcard::from_bytes(&response).map_err(|_| Failure::InDoubt),
        Err(CallError::NotSent) => Err(Failure::NotSent),
        Err(CallError::Lost) => Err(Failure::InDoubt),
    }
}
