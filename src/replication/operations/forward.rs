//! Forwards an operation to a node that can run it. A non-replica forwards sends, because only
//! replicas allocate sequence numbers [R17]. Receives go to the stream's dispatcher to reduce
//! contention [R25]. Browsing is forwarded if the messages are not stored locally.
//!
//! An operation is forwarded at most one hop. The target node runs it within the remaining
//! deadline [R54].

use super::Operations;
use super::receive::{LeasedBatch, ReceiveError, ReceiveOptions};
use super::send::{NewMessage, Sender, StoreOutcome};
use super::wire::{DISPATCH_TIMEOUT, FORWARD_CALL, ForwardRequest, ForwardResult};
use super::withdraw::WithdrawGuard;
use crate::quorum::coordinator::StreamRef;
use crate::quorum::deadline::Deadline;
use crate::quorum::peers::CallError;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::OPERATION_TIMEOUT;
use tertulia_protocol::op::ReplicaError;

impl Operations {
    pub(crate) async fn forward(
        &self,
        node: NodeId,
        operation: ForwardRequest,
        timeout: Duration,
    ) -> Result<ForwardResult, CallError> {
        let peer = self.coordinator.peers().get(node).ok_or(CallError::NotSent)?;
        let body = postcard::to_stdvec(&operation).map_err(|_| CallError::NotSent)?;
        let result = peer.call_raw(FORWARD_CALL, body.into(), timeout).await?;
        postcard::from_bytes(&result).map_err(|_| CallError::Lost)
    }

    /// Forwards an operation that is safe to run twice, trying each node in turn until one
    /// responds.
    pub(crate) async fn forward_repeatable(
        &self,
        nodes: Vec<NodeId>,
        deadline: Deadline,
        operation: ForwardRequest,
    ) -> Result<ForwardResult, ReplicaError> {
        for node in nodes {
            let timeout = deadline.remaining().min(operation.timeout());
            match self.forward(node, operation.clone(), timeout).await {
                Ok(ForwardResult::Rejected(ReplicaError::Behind)) | Err(_) => {}
                Ok(ForwardResult::Rejected(error)) => return Err(error),
                Ok(result) => return Ok(result),
            }
        }
        Err(ReplicaError::Overloaded)
    }

    /// Forwards a send to the first of `nodes` that can run it. If a node does not respond, the
    /// next one is tried only if all messages have deduplication keys that stay valid for the whole
    /// operation. In that case `may_have_been_stored` is set, because the first node may have run
    /// the send.
    ///
    /// # Errors
    /// Fails if none of the nodes could run the send. Another replica may still run it.
    pub(crate) async fn forward_store(
        &self,
        nodes: Vec<NodeId>,
        stream: &StreamRef,
        (sender, messages): (&Sender, &[NewMessage]),
        all_replicas: bool,
        may_have_been_stored: &mut bool,
    ) -> Result<Vec<StoreOutcome>, ReplicaError> {
        let same_for_all = |outcome: StoreOutcome| Ok(vec![outcome; messages.len()]);
        let window_ms =
            self.replica.bounds(stream.generation).map_or(0, |(_, it)| it.dedup_window_ms);
        let is_repeatable = messages.iter().all(NewMessage::has_key)
            && Duration::from_millis(window_ms) >= 2 * OPERATION_TIMEOUT;
        let timeout = if is_repeatable && !all_replicas { DISPATCH_TIMEOUT } else { Duration::MAX };
        let mut error = ReplicaError::Overloaded;
        for node in nodes {
            let operation = ForwardRequest::Store(
                stream.version(),
                sender.clone(),
                messages.to_vec(),
                all_replicas,
            );
            match self.forward(node, operation, stream.deadline.remaining().min(timeout)).await {
                Ok(ForwardResult::Stored(mut outcomes)) if outcomes.len() == messages.len() => {
                    // `is_local` was set by the node that ran the send. This node stores the
                    // message only if the `Store` request reaches it, so clear the flag.
                    for outcome in &mut outcomes {
                        if let StoreOutcome::Done { is_local, .. } = outcome {
                            *is_local = false;
                        }
                    }
                    let is_full =
                        |it: &StoreOutcome| *it == StoreOutcome::NotStored(ReplicaError::DiskFull);
                    if !outcomes.iter().all(is_full) {
                        return Ok(outcomes);
                    }
                    error = ReplicaError::DiskFull;
                }
                Ok(ForwardResult::Rejected(ReplicaError::Behind)) | Err(CallError::NotSent) => {}
                Ok(ForwardResult::Rejected(error)) => {
                    return same_for_all(StoreOutcome::NotStored(error));
                }
                Err(CallError::Lost) if is_repeatable => *may_have_been_stored = true,
                Ok(_) | Err(CallError::Lost) => return same_for_all(StoreOutcome::Unknown),
            }
        }
        Err(error)
    }

    /// Forwards a receive to the dispatcher. Returns `None` if none of `nodes` is reachable.
    pub(crate) async fn forward_receive(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> Option<Result<LeasedBatch, ReceiveError>> {
        // The lease is timed on this node's clock, from before the request is sent [R20].
        let started_ms = self.coordinator.clock().boottime_ms();
        for node in nodes {
            let requester = self.requester_id(options);
            let operation = ForwardRequest::Receive(stream.version(), options.clone(), requester);
            let mut guard = WithdrawGuard::new(self, stream, options, requester);
            let timeout = stream.deadline.remaining().min(DISPATCH_TIMEOUT);
            let response = self.forward(node, operation, timeout).await;
            if !matches!(response, Err(CallError::Lost)) {
                guard.disarm();
            }
            drop(guard);
            match response {
                Ok(ForwardResult::Received(Ok(mut deliveries))) => {
                    deliveries.iter_mut().for_each(|it| it.lease.started_ms = started_ms);
                    let mut batch = LeasedBatch {
                        operations: self.clone(),
                        stream: stream.clone(),
                        reader: options.reader,
                        is_repeat: options.requester.is_some(),
                        deliveries,
                    };
                    batch.retain_active();
                    return Some(Ok(batch));
                }
                Ok(ForwardResult::Received(Err(error))) => return Some(Err(error)),
                Ok(ForwardResult::Rejected(ReplicaError::Behind)) | Err(_) => {}
                Ok(ForwardResult::Rejected(error)) => {
                    return Some(Err(ReceiveError::Rejected(error)));
                }
                Ok(_) => return Some(Err(ReceiveError::NoQuorum)),
            }
        }
        None
    }
}
