//! Forwards an operation to a node that can run it. A non-replica forwards sends, because only
//! replicas allocate sequence numbers [R17]. Receives go to the stream's dispatcher to reduce
//! contention [R25]. Browsing is forwarded if the messages are not stored locally.
//!
//! An operation is forwarded at most one hop. The target node runs it within the remaining
//! deadline [R54].

use super::Operations;
use super::receive::carried_acks::CarriedAcks;
use super::receive::{LeasedBatch, ReceiveError, ReceiveOptions};
use super::send::ids::RETRY_WINDOW_MS;
use super::send::{Dedup, NewMessage, Sender, StoreOutcome};
use super::settle::withdraw::WithdrawGuard;
use super::wire::{DISPATCH_TIMEOUT, FORWARD_CALL, ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::peers::CallError;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::encode::encode_exact;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::PEER_UNRESPONSIVE_AFTER;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::ReplicaError;

impl Operations {
    pub(crate) async fn forward(
        &self,
        node: NodeId,
        operation: ForwardRequest,
        timeout: Duration,
    ) -> Result<ForwardResult, CallError> {
        let peer = self.coordinator.peers().get(node).ok_or(CallError::NotSent)?;
        let body = encode_exact(&operation);
        let result = peer.call_raw(FORWARD_CALL, body.into(), timeout).await?;
        postcard::from_bytes(&result).map_err(|_| CallError::Lost)
    }

    /// Forwards an operation on a stream, but gives up once the node has been unable to serve that
    /// stream for `patience` while another replica can [F38].
    pub(crate) async fn forward_while_healthy(
        &self,
        (node, stream): (NodeId, &StreamRef),
        operation: ForwardRequest,
        (timeout, patience): (Duration, Duration),
    ) -> Result<ForwardResult, CallError> {
        if self.coordinator.should_avoid(node, stream) {
            return Err(CallError::NotSent);
        }
        tokio::select! {
            biased;
            result = self.forward(node, operation, timeout) => result,
            () = self.coordinator.wait_for_failure(node, stream, patience) => {
                metrics::counter!("tertulia_failovers_total").increment(1);
                Err(CallError::Lost)
            }
        }
    }

    /// Forwards an operation that is safe to run twice, trying each node in turn until one
    /// responds.
    pub(crate) async fn forward_repeatable(
        &self,
        nodes: Vec<NodeId>,
        stream: &StreamRef,
        operation: ForwardRequest,
    ) -> Result<ForwardResult, ReplicaError> {
        for node in nodes {
            let timeouts = (stream.deadline.remaining().min(operation.timeout()), Duration::ZERO);
            match self.forward_while_healthy((node, stream), operation.clone(), timeouts).await {
                Ok(ForwardResult::Rejected(ReplicaError::Behind)) | Err(_) => {}
                Ok(ForwardResult::Rejected(error)) => return Err(error),
                Ok(result) => return Ok(result),
            }
        }
        Err(ReplicaError::Overloaded)
    }

    /// Stores messages through the first of `nodes` that can run the send, or else through this
    /// node's replica.
    pub(super) async fn store_remote(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        stream: &StreamRef,
        (sender, messages): (&Sender, Vec<NewMessage>),
        all_replicas: bool,
    ) -> Vec<StoreOutcome> {
        let Some(with_ids) = self.with_send_ids(stream.generation, &messages) else {
            return self.store_with_failover(nodes, stream, (sender, messages), all_replicas).await;
        };
        let send = (sender, with_ids);
        let mut outcomes =
            self.store_with_failover(nodes.clone(), stream, send, all_replicas).await;
        let mut rejected = Vec::new();
        for (i, (message, outcome)) in messages.into_iter().zip(&mut outcomes).enumerate() {
            match outcome {
                // Only this node has repeated the send, so it is new to the client.
                StoreOutcome::Done { is_duplicate, .. } => *is_duplicate &= message.dedup.is_some(),
                StoreOutcome::NotStored(ReplicaError::TooManyKeys) => rejected.push((i, message)),
                _ => {}
            }
        }
        // If the stream accepts no more ids, send those messages without one.
        if !rejected.is_empty() {
            let (indexes, messages): (Vec<_>, Vec<_>) = rejected.into_iter().unzip();
            let retried = self.store_with_failover(nodes, stream, (sender, messages), all_replicas);
            indexes.into_iter().zip(retried.await).for_each(|(i, outcome)| outcomes[i] = outcome);
        }
        outcomes
    }

    async fn store_with_failover(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        stream: &StreamRef,
        (sender, messages): (&Sender, Vec<NewMessage>),
        all_replicas: bool,
    ) -> Vec<StoreOutcome> {
        let mut may_have_been_stored = false;
        let forwarding = self.forward_store(
            nodes,
            stream,
            (sender, &messages),
            all_replicas,
            &mut may_have_been_stored,
        );
        let outcomes = match forwarding.await {
            Ok(outcomes) => outcomes,
            // The other nodes may have corrupt replicas or full disks, so this replica takes over.
            Err(_)
                if self.coordinator.is_replica(stream)
                    && !stream.deadline.remaining().is_zero() =>
            {
                Box::pin(self.store_local(stream, sender, messages, all_replicas)).await
            }
            Err(error) => vec![StoreOutcome::NotStored(error); messages.len()],
        };
        let after_failover = |outcome| match outcome {
            // Only this node has repeated the send, so the client is still racing for the key [F74].
            StoreOutcome::Done { is_contested: true, .. } => StoreOutcome::Unknown,
            outcome => StoreOutcome::Unknown.followed_by(outcome),
        };
        match may_have_been_stored {
            true => outcomes.into_iter().map(after_failover).collect(),
            false => outcomes,
        }
    }

    /// Forwards a send to the first of `nodes` that can run it. If a node does not respond or reaches
    /// no majority [F72], the next one is tried only if all messages have ids or keys that stay valid
    /// for the whole operation [F39]. In that case `may_have_been_stored` is set, because the first
    /// node may have stored them.
    ///
    /// # Errors
    /// Fails if none of the nodes could run the send. Another replica may still run it.
    async fn forward_store(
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
        let is_repeatable = messages.iter().all(|message| match message.dedup {
            Some(Dedup::Generated(_) | Dedup::Tick(_)) => true,
            Some(Dedup::Key(_)) => window_ms >= RETRY_WINDOW_MS,
            Some(Dedup::Copy(..)) | None => !rule_on(Rule::RetriedSendsKeepTheirId),
        });
        // Giving up on a send that cannot be retried fails it, so first make sure that the node is down.
        let patience = if is_repeatable { Duration::ZERO } else { PEER_UNRESPONSIVE_AFTER };
        let mut error = ReplicaError::Overloaded;
        for node in nodes {
            let operation = ForwardRequest::Store(
                stream.version(),
                sender.clone(),
                messages.to_vec(),
                all_replicas,
            );
            let timeouts = (stream.deadline.remaining(), patience);
            match self.forward_while_healthy((node, stream), operation, timeouts).await {
                Ok(ForwardResult::Stored(outcomes))
                    if is_repeatable
                        && outcomes.iter().all(|it| *it == StoreOutcome::Unknown)
                        && rule_on(Rule::SendsFailOver) =>
                {
                    *may_have_been_stored = true;
                }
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
        acks: &mut CarriedAcks,
    ) -> Option<Result<LeasedBatch, ReceiveError>> {
        // The lease is timed on this node's clock, from before the request is sent [R20].
        let started_ms = self.coordinator.clock().boottime_ms();
        for node in nodes {
            let requester = self.requester_id(options);
            let operation = ForwardRequest::Receive(
                stream.version(),
                options.clone(),
                requester,
                acks.items.clone(),
            );
            let mut guard = WithdrawGuard::new(self, stream, options, requester);
            let timeouts = (stream.deadline.remaining().min(DISPATCH_TIMEOUT), Duration::ZERO);
            let response = self.forward_while_healthy((node, stream), operation, timeouts).await;
            if !matches!(response, Err(CallError::Lost)) {
                guard.disarm();
            }
            drop(guard);
            match &response {
                Ok(ForwardResult::Received(_, outcomes)) => acks.record(outcomes.iter().copied()),
                Err(CallError::NotSent) => {}
                _ => acks.record_unknown(),
            }
            match response {
                Ok(ForwardResult::Received(Ok(mut deliveries), _)) => {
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
                Ok(ForwardResult::Received(Err(error), _)) => return Some(Err(error)),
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
