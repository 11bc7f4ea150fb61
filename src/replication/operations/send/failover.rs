//! Sends that another node runs, and what their outcomes mean if they took several attempts.

use super::{NewMessage, SendParams, Sends, Sent, StoreOutcome};
use crate::operations::forward::calls::Call;
use crate::operations::forward::policy::Failure;
use crate::operations::forward::{Forwarded, Operation, calls};
use crate::operations::wire::send::SendRequest;
use crate::quorum::layout_retry::may_be_layout_error;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_protocol::op::ReplicaError;

impl Sends {
    /// Routes a send again if a layout change kept all of its messages from being stored
    /// (OperationsFollowTheLayout).
    pub(super) async fn route_across_views(
        self: &Arc<Self>,
        params: SendParams<'_>,
        messages: Vec<NewMessage>,
    ) -> Sent {
        let may_retry = |outcome: &StoreOutcome| match outcome {
            StoreOutcome::NotStored(error) => may_be_layout_error(*error),
            _ => false,
        };

        let mut retry = self.ctx.coordinator.layout_retry();
        let mut stream = params.stream.clone();
        loop {
            let sent = self.route(SendParams { stream: &stream, ..params }, messages.clone()).await;
            if sent.outcomes.is_empty() || !sent.outcomes.iter().all(may_retry) {
                return sent;
            }

            let Some(next) = retry.next_route(&stream).await else { return sent };
            stream = next;
        }
    }

    /// Stores messages through the first of `nodes` that can run the send, or else through this
    /// node's replica.
    pub(super) async fn forward_send(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        params: SendParams<'_>,
        messages: Vec<NewMessage>,
    ) -> Vec<StoreOutcome> {
        let Some(with_ids) = self.with_send_ids(params.stream.generation, &messages) else {
            return self.try_replicas(nodes, params, messages).await;
        };

        let mut outcomes = self.try_replicas(nodes.clone(), params, with_ids).await;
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
            let retried = self.try_replicas(nodes, params, messages).await;
            indexes.into_iter().zip(retried).for_each(|(i, outcome)| outcomes[i] = outcome);
        }
        outcomes
    }

    async fn try_replicas(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        params: SendParams<'_>,
        messages: Vec<NewMessage>,
    ) -> Vec<StoreOutcome> {
        let count = messages.len();
        let request = Arc::new(SendRequest {
            stream: params.stream.version(),
            sender: params.sender.clone(),
            messages,
            all_replicas: params.all_replicas,
        });

        let mut may_have_been_stored = false;
        let send =
            ForwardedSend { request: &request, may_have_been_stored: &mut may_have_been_stored };
        let outcomes = match self.ctx.forwarder.forward(nodes, params.stream, send).await {
            Forwarded::Done(outcomes) => outcomes,
            Forwarded::RunLocally => {
                Box::pin(self.admit(params, Arc::unwrap_or_clone(request).messages)).await
            }
            Forwarded::Rejected(error) | Forwarded::Unavailable(error) => {
                vec![StoreOutcome::NotStored(error); count]
            }
            Forwarded::Unknown => vec![StoreOutcome::Unknown; count],
        };

        let after_failover = |outcome| match outcome {
            // Only this node has repeated the send, so the client is still racing for the key
            // (ContestedKeysHaveNoWinner).
            StoreOutcome::Done { is_contested: true, .. } => StoreOutcome::Unknown,
            outcome => StoreOutcome::Unknown.followed_by(outcome),
        };
        if may_have_been_stored {
            outcomes.into_iter().map(after_failover).collect()
        } else {
            outcomes
        }
    }
}

struct ForwardedSend<'a> {
    request: &'a Arc<SendRequest>,
    /// Set if an attempt has an unknown outcome, so that a later rejection is not final.
    may_have_been_stored: &'a mut bool,
}

impl Operation for ForwardedSend<'_> {
    type Response = Vec<StoreOutcome>;

    fn start_attempt(&mut self) -> Call<Self::Response> {
        calls::send(self.request.clone())
    }

    fn finish_attempt(&mut self, result: &Result<Self::Response, Failure>) {
        *self.may_have_been_stored |= matches!(result, Err(Failure::InDoubt));
    }
}
