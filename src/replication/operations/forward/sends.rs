//! Lets the small sends that are forwarded to one node for one stream share a call. Each keeps its
//! own result, and fails over by its own policy.

use super::exchange;
use super::policy::Failure;
use crate::operations::wire::send::{NewMessage, SendRequest, SendResult, StoreOutcome};
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::{Coordinator, StreamRef};
use crate::quorum::rounds::Destination;
use crate::quorum::rounds::batch::{Combine, Waiting};
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_protocol::op::ReplicaError;
use tokio::sync::oneshot;

/// One attempt to forward a send.
#[derive(Clone)]
pub(super) struct SendAttempt {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) node: NodeId,
    pub(super) stream: StreamRef,
    pub(super) send: Arc<SendRequest>,
}

impl SendAttempt {
    /// Returns the node's response.
    pub(super) async fn exchange(self) -> Result<ForwardResult, Failure> {
        if self.send.all_replicas || !self.is_small() {
            return self.call(&ForwardRequest::Store(self.send.clone())).await;
        }

        let destination = Destination::Sends(self.node, self.stream.generation);
        let result = self.coordinator.rounds().submit(destination, self.clone()).await;
        let result = match result.unwrap_or(Err(Failure::InDoubt))? {
            SendResult::Finished(result) => result,
            // The send has started, so it is in doubt even if this call is never sent.
            SendResult::Running(id) => self.await_running(id).await.ok_or(Failure::InDoubt)?,
        };
        Ok(result.map_or_else(ForwardResult::Rejected, ForwardResult::Stored))
    }

    async fn await_running(&self, id: u64) -> Option<Result<Vec<StoreOutcome>, ReplicaError>> {
        match self.call(&ForwardRequest::AwaitSend(id)).await {
            Ok(ForwardResult::SendFinished(result)) => result,
            _ => None,
        }
    }

    async fn call(&self, request: &ForwardRequest) -> Result<ForwardResult, Failure> {
        exchange(&self.coordinator, self.node, request, self.stream.deadline.remaining()).await
    }

    /// Makes one call for all `sends`, and returns the result of each.
    async fn call_with(&self, sends: Vec<Arc<SendRequest>>) -> Result<Vec<SendResult>, Failure> {
        let count = sends.len();
        match self.call(&ForwardRequest::StoreEach(sends)).await? {
            ForwardResult::StoredEach(results) if results.len() == count => Ok(results),
            ForwardResult::Rejected(error) => Err(Failure::Rejected(error)),
            _ => Err(Failure::Malformed),
        }
    }
}

impl Combine for SendAttempt {
    type Outcome = Result<SendResult, Failure>;

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        NewMessage::total_size(&self.send.messages)
    }

    fn is_like(&self, _: &Self) -> bool {
        true
    }

    fn timeout_outcome(&self) -> Self::Outcome {
        Err(Failure::NotSent)
    }

    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (attempts, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let Some(first) = attempts.first() else { return };

            // An attempt that has been abandoned must not start, and the call ends with the last one.
            let wanted = attempts.iter().zip(replies).filter(|(_, reply)| !reply.is_closed());
            let (sends, mut replies): (Vec<_>, Vec<_>) =
                wanted.map(|(attempt, reply)| (attempt.send.clone(), reply)).unzip();
            let results = tokio::select! {
                biased;
                () = all_closed(&mut replies) => return,
                results = first.call_with(sends) => results,
            };

            match results {
                Ok(results) => {
                    replies.into_iter().zip(results).for_each(|(reply, it)| _ = reply.send(Ok(it)));
                }
                Err(failure) => replies.into_iter().for_each(|reply| _ = reply.send(Err(failure))),
            }
        })
    }
}

async fn all_closed<T>(replies: &mut [oneshot::Sender<T>]) {
    for reply in replies {
        reply.closed().await;
    }
}
