//! Handing an operation on to a node that can run it: sends at a node that is no replica, as only replicas
//! draw message numbers [R17]; receives, which the dispatcher of the stream serves so that few compete [R25];
//! browsing of messages that are not here.
//!
//! Handed on once: the node that is asked runs the operation itself, with what is left of its time [R54].

use super::Operations;
use super::hand_back::Unanswered;
use super::receive::{Granted, ReceiveError, Wanted};
use super::send::{Outgoing, Sender, Stored};
use super::wire::{DISPATCH_TIME, FORWARD_CALL, Forwarded, Forwardee};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::deadline::Deadline;
use crate::quorum::peers::CallError;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::OPERATION_TIME;
use tertulia_protocol::op::ReplicaRefusal;

impl Operations {
    pub(crate) async fn hand_on(
        &self,
        node: NodeId,
        operation: Forwarded,
        timeout: Duration,
    ) -> Result<Forwardee, CallError> {
        let peer = self.coordinator.peers().get(node).ok_or(CallError::NotAsked)?;
        let body = postcard::to_stdvec(&operation).map_err(|_| CallError::NotAsked)?;
        let done = peer.ask(FORWARD_CALL, body.into(), timeout).await?;
        postcard::from_bytes(&done).map_err(|_| CallError::Lost)
    }

    /// Hands on an operation that may run twice: asks one node after another until one answers.
    pub(crate) async fn hand_on_repeatable(
        &self,
        nodes: Vec<NodeId>,
        deadline: Deadline,
        operation: Forwarded,
    ) -> Result<Forwardee, ReplicaRefusal> {
        for node in nodes {
            let time = deadline.left().min(operation.time());
            match self.hand_on(node, operation.clone(), time).await {
                Ok(Forwardee::Refused(ReplicaRefusal::Behind)) | Err(_) => {}
                Ok(Forwardee::Refused(refusal)) => return Err(refusal),
                Ok(done) => return Ok(done),
            }
        }
        Err(ReplicaRefusal::Overloaded)
    }

    /// Has the first of `nodes` that is able to do so run a send. If all messages have keys, and their
    /// deduplication window outlasts the operation, a node that does not respond is followed by the next one, and
    /// `may_be_stored` is set.
    ///
    /// # Errors
    /// None of them was able: another replica may run the send.
    pub(crate) async fn hand_on_store(
        &self,
        nodes: Vec<NodeId>,
        stream: &StreamRef,
        (sender, messages): (&Sender, &[Outgoing]),
        all_copies: bool,
        may_be_stored: &mut bool,
    ) -> Result<Vec<Stored>, ReplicaRefusal> {
        let all = |stored: Stored| Ok(vec![stored; messages.len()]);
        let window_ms = self.replica.bounds(stream.generation).map_or(0, |(_, it)| it.dedup_ms);
        let is_repeatable = messages.iter().all(Outgoing::has_key)
            && Duration::from_millis(window_ms) >= 2 * OPERATION_TIME;
        let time = if is_repeatable && !all_copies { DISPATCH_TIME } else { Duration::MAX };
        let mut refusal = ReplicaRefusal::Overloaded;
        for node in nodes {
            let operation =
                Forwarded::Store(stream.target(), sender.clone(), messages.to_vec(), all_copies);
            match self.hand_on(node, operation, stream.deadline.left().min(time)).await {
                Ok(Forwardee::Stored(mut stored)) if stored.len() == messages.len() => {
                    // The node that ran it has a copy. This one has one only if the Store reaches it.
                    for stored in &mut stored {
                        if let Stored::Done { is_here, .. } = stored {
                            *is_here = false;
                        }
                    }
                    let is_full = |it: &Stored| *it == Stored::NotStored(ReplicaRefusal::DiskFull);
                    if !stored.iter().all(is_full) {
                        return Ok(stored);
                    }
                    refusal = ReplicaRefusal::DiskFull;
                }
                Ok(Forwardee::Refused(ReplicaRefusal::Behind)) | Err(CallError::NotAsked) => {}
                Ok(Forwardee::Refused(refusal)) => return all(Stored::NotStored(refusal)),
                Err(CallError::Lost) if is_repeatable => *may_be_stored = true,
                Ok(_) | Err(CallError::Lost) => return all(Stored::Unknown),
            }
        }
        Err(refusal)
    }

    /// Has the dispatcher lease messages. `None`: none of `nodes` can be reached.
    pub(crate) async fn hand_on_receive(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        stream: &StreamRef,
        wanted: &Wanted,
    ) -> Option<Result<Granted, ReceiveError>> {
        // The lease counts from before the request leaves, on this node's clock [R20].
        let began_ms = self.coordinator.clock().boottime_ms();
        for node in nodes {
            let requester = self.requester(wanted);
            let operation = Forwarded::Receive(stream.target(), wanted.clone(), requester);
            let mut unanswered = Unanswered::of(self, stream, wanted, requester);
            let time = stream.deadline.left().min(DISPATCH_TIME);
            let answer = self.hand_on(node, operation, time).await;
            if !matches!(answer, Err(CallError::Lost)) {
                unanswered.is_answered();
            }
            drop(unanswered);
            match answer {
                Ok(Forwardee::Received(Ok(mut deliveries))) => {
                    deliveries.iter_mut().for_each(|it| it.lease.began_ms = began_ms);
                    let mut granted = Granted {
                        operations: self.clone(),
                        stream: stream.clone(),
                        reader: wanted.reader,
                        is_repeat: wanted.requester.is_some(),
                        deliveries,
                    };
                    granted.keep_running();
                    return Some(Ok(granted));
                }
                Ok(Forwardee::Received(Err(error))) => return Some(Err(error)),
                Ok(Forwardee::Refused(ReplicaRefusal::Behind)) | Err(_) => {}
                Ok(Forwardee::Refused(refusal)) => {
                    return Some(Err(ReceiveError::Refused(refusal)));
                }
                Ok(_) => return Some(Err(ReceiveError::NoQuorum)),
            }
        }
        None
    }
}
