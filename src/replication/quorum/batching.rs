//! Batching: sends Stores, Leases and Settles to other replicas, many in one call.
//!
//! While two calls to a replica are under way for a stream, further requests queue up and leave as one call:
//! one frame, one wait for the disk, one answer; Stores even as one decision under the stream's lock.
//! Queueing costs them no time, as the replica is busy with the commits of the calls before. When there is
//! little to do, each request leaves at once by itself.

use super::deadline::Deadline;
use super::peers::{CallError, Peer};
use super::responses::ResponseSender;
use futures_util::future::join_all;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_base::env::Spawn;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{
    DATA_CALLS_MAX, PEER_BATCH_BYTES_MAX, PEER_BATCH_MESSAGES_MAX, SEND_QUEUE_BYTES_MAX,
};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{LeaseVote, ReplicaError, Request, Response, StoreOp, VoterResponse};

/// Calls under way at once per queue: one that the replica commits, one that waits there.
const SENDERS_MAX: usize = 2;

/// A request on its way to one replica.
pub(crate) struct PeerCall {
    pub(crate) request: Arc<Request>,
    /// The request with payloads, sent to a replica that lacks one [R27].
    pub(crate) fallback: Option<Arc<Request>>,
    /// The deadline of its operation: the request is not sent after it [R54].
    pub(crate) deadline: Deadline,
    pub(crate) responses: ResponseSender,
}

impl PeerCall {
    /// Whether a request may be batched. One that makes the replica read its disk would hold the others up.
    pub(crate) fn is_batchable(request: &Request) -> bool {
        match request {
            Request::Store(_) | Request::Settle(_) => true,
            Request::Lease(op) => !op.purpose.needs_expiry(),
            _ => false,
        }
    }

    fn store(&self) -> Option<&StoreOp> {
        match &*self.request {
            Request::Store(op) => Some(op),
            _ => None,
        }
    }

    /// The queue that it joins: its stream, and whether it is a Store. Stores have queues of their own, as a
    /// batch of them is merged into one Store.
    fn queue_key(&self) -> Option<(Generation, bool)> {
        match &*self.request {
            Request::Store(op) => Some((op.header.stream, true)),
            Request::Lease(op) => Some((op.header.stream, false)),
            Request::Settle(op) => Some((op.header.stream, false)),
            _ => None,
        }
    }

    /// How many messages it is about, and how many bytes it carries.
    fn size(&self) -> (usize, usize) {
        match &*self.request {
            Request::Store(op) => {
                (op.envelopes.len(), op.envelopes.iter().map(|envelope| envelope.size_hint()).sum())
            }
            Request::Lease(op) => (op.dots.len(), 0),
            Request::Settle(op) => (op.items.len(), op.reasons.values().map(|it| it.len()).sum()),
            _ => (0, 0),
        }
    }

    /// Whether two requests may share a call. Two Stores must have equal headers, so that a replica refuses
    /// or takes both, apart from what the messages themselves are. The call ends at the earlier deadline, so
    /// neither may have less than half of the other's time left.
    fn can_share_call(&self, other: &Self) -> bool {
        let (own_left, other_left) = (self.deadline.remaining(), other.deadline.remaining());
        let is_compatible = match (self.store(), other.store()) {
            (Some(first), Some(second)) => {
                first.header == second.header && first.closed.is_empty() && second.closed.is_empty()
            }
            (None, None) => true,
            _ => false,
        };
        is_compatible && own_left.min(other_left) >= own_left.max(other_left) / 2
    }

    fn respond(&self, node: NodeId, response: Result<Response, CallError>) {
        self.responses.send((node, response));
    }

    /// Sends this request in a call of its own.
    pub(super) async fn send(&self, peer: &dyn Peer, node: NodeId) {
        let response = request_vote(peer, node, &self.request, self.deadline).await;
        self.finish(peer, node, response).await;
    }

    /// Sends this request to a spare replica, in a call of its own: a batch would wait behind it.
    pub(super) async fn send_to_spare(&self, peer: &dyn Peer, node: NodeId) {
        let reply = peer.call_as_spare(self.request.clone(), self.deadline.remaining()).await;
        self.finish(peer, node, reply.and_then(|reply| verify_voter(node, reply))).await;
    }

    /// Passes the answer on. If the replica lacks a payload, sends the fallback and passes on that answer.
    async fn finish(&self, peer: &dyn Peer, node: NodeId, response: Result<Response, CallError>) {
        let response = match (&response, &self.fallback) {
            (Ok(first), Some(fallback)) if needs_payload(first) => {
                request_vote(peer, node, fallback, self.deadline).await
            }
            _ => response,
        };
        self.respond(node, response);
    }
}

/// The queue of requests to one replica for one stream, and how many tasks (couriers) send from it.
#[derive(Default)]
struct SendQueue {
    senders: usize,
    waiting: VecDeque<PeerCall>,
}

/// The key of a queue: the replica, the stream, and whether it is for Stores.
type QueueKey = (NodeId, Generation, bool);

/// All queues. One is dropped when it is empty and no task sends from it.
#[derive(Default)]
pub(crate) struct Batcher(Mutex<BatcherState>);

#[derive(Default)]
struct BatcherState {
    queues: BTreeMap<QueueKey, SendQueue>,
    /// Bytes that wait for each replica, in all its queues.
    waiting_bytes: BTreeMap<NodeId, usize>,
}

impl BatcherState {
    /// Whether a queue takes one more request. It always does when nothing waits for that replica.
    fn has_capacity(&self, key: QueueKey, bytes: usize) -> bool {
        let waiting = self.waiting_bytes.get(&key.0).copied().unwrap_or(0);
        let is_full =
            self.queues.get(&key).is_some_and(|queue| queue.waiting.len() >= DATA_CALLS_MAX);
        !is_full && (waiting == 0 || waiting + bytes <= SEND_QUEUE_BYTES_MAX)
    }
}

impl Batcher {
    /// Sends a request that [may be batched](PeerCall::may_be_batched) to a replica in the background, by itself or in a batch.
    pub(crate) fn submit(
        self: &Arc<Self>,
        spawn: &dyn Spawn,
        (node, peer): (NodeId, Arc<dyn Peer>),
        call: PeerCall,
    ) {
        let Some((stream, is_store)) = call.queue_key() else { return };
        let key = (node, stream, is_store);
        if !self.enqueue(key, call) {
            return;
        }
        let batcher = self.clone();
        spawn.task(Box::pin(async move {
            loop {
                let calls = batcher.take_batch(key);
                if calls.is_empty() {
                    return;
                }
                send_batch(&*peer, node, calls).await;
            }
        }));
    }

    fn lock(&self) -> MutexGuard<'_, BatcherState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a request; returns whether one more task is needed to send from this queue.
    fn enqueue(&self, key: QueueKey, call: PeerCall) -> bool {
        let mut state = self.lock();
        let bytes = call.size().1;
        if !state.has_capacity(key, bytes) {
            drop(state);
            call.respond(key.0, Err(CallError::NotSent));
            return false;
        }
        *state.waiting_bytes.entry(key.0).or_default() += bytes;
        let queue = state.queues.entry(key).or_default();
        queue.waiting.push_back(call);
        let needs_sender = queue.senders < SENDERS_MAX;
        queue.senders += usize::from(needs_sender);
        needs_sender
    }

    /// The first requests of a queue that fit into one call. None: the sending task ends.
    fn take_batch(&self, key: QueueKey) -> Vec<PeerCall> {
        let mut guard = self.lock();
        let BatcherState { queues, waiting_bytes } = &mut *guard;
        let Some(queue) = queues.get_mut(&key) else { return Vec::new() };
        let mut batch: Vec<PeerCall> = Vec::new();
        let (mut messages, mut bytes) = (0, 0);
        while let Some(next) = queue.waiting.front() {
            let (count, weight) = next.size();
            (messages, bytes) = (messages + count, bytes + weight);
            let is_full = messages > PEER_BATCH_MESSAGES_MAX || bytes > PEER_BATCH_BYTES_MAX;
            if !batch.first().is_none_or(|first| !is_full && first.can_share_call(next)) {
                break;
            }
            batch.extend(queue.waiting.pop_front());
            if let Some(waiting) = waiting_bytes.get_mut(&key.0) {
                *waiting -= weight;
            }
        }
        if batch.is_empty() {
            queue.senders -= 1;
            if queue.senders == 0 {
                queues.remove(&key);
            }
        }
        batch
    }
}

/// Sends a batch as one call, and gives each request its part of the answer.
async fn send_batch(peer: &dyn Peer, node: NodeId, calls: Vec<PeerCall>) {
    let (calls, expired): (Vec<_>, Vec<_>) =
        calls.into_iter().partition(|call| !call.deadline.remaining().is_zero());
    for call in expired {
        call.respond(node, Err(CallError::NotSent));
    }
    let response = match &calls[..] {
        [] => return,
        [call] => return call.send(peer, node).await,
        [first, ..] => {
            // No request may begin after the deadline of its operation [R54]: the earliest one holds for all.
            let deadline = calls.iter().map(|call| call.deadline).min_by_key(Deadline::remaining);
            request_vote(peer, node, &merge(&calls), deadline.unwrap_or(first.deadline)).await
        }
    };
    match response {
        Ok(Response::Stored(votes)) => {
            let mut votes = votes.into_iter();
            for call in &calls {
                let count = call.size().0;
                call.respond(node, Ok(Response::Stored(votes.by_ref().take(count).collect())));
            }
        }
        Ok(Response::Batch(responses)) if responses.len() == calls.len() => {
            let pairs = calls.iter().zip(responses);
            join_all(pairs.map(|(call, response)| call.finish(peer, node, Ok(response)))).await;
        }
        // One request caused the refusal, and nothing was stored: each is sent again by itself.
        Ok(Response::Rejected(error)) if is_per_request(error) => {
            join_all(calls.iter().map(|call| call.send(peer, node))).await;
        }
        Ok(Response::Rejected(error)) => {
            calls.iter().for_each(|call| call.respond(node, Ok(Response::Rejected(error))));
        }
        Ok(_) => calls.iter().for_each(|call| call.respond(node, Err(CallError::Lost))),
        Err(error) => calls.iter().for_each(|call| call.respond(node, Err(error))),
    }
}

/// Whether a replica lacks what it is to lease [R27].
fn needs_payload(response: &Response) -> bool {
    matches!(response, Response::Leased(votes) if votes.contains(&LeaseVote::NeedsPayload))
}

/// Whether a replica may refuse one Store for this and take another with the same header.
fn is_per_request(error: ReplicaError) -> bool {
    !matches!(
        error,
        ReplicaError::Overloaded
            | ReplicaError::DiskFull
            | ReplicaError::Stopping
            | ReplicaError::NotMember
            | ReplicaError::ViewChanged
            | ReplicaError::Sealed
            | ReplicaError::Corrupt
    )
}

/// Merges a batch into one request. Either all are Stores with equal headers, or none is a Store.
fn merge(calls: &[PeerCall]) -> Arc<Request> {
    let stores = || calls.iter().filter_map(PeerCall::store);
    let Some(first) = stores().next() else {
        return Arc::new(Request::Batch(calls.iter().map(|it| (*it.request).clone()).collect()));
    };
    let envelopes = stores().flat_map(|op| op.envelopes.iter().cloned()).collect();
    Arc::new(Request::Store(StoreOp { header: first.header, envelopes, closed: DotSet::new() }))
}

/// Asks a replica for its vote.
async fn request_vote(
    peer: &dyn Peer,
    node: NodeId,
    request: &Arc<Request>,
    deadline: Deadline,
) -> Result<Response, CallError> {
    verify_voter(node, peer.call(request.clone(), deadline.remaining()).await?)
}

/// A vote counts only from the node that was asked [R1, R18].
fn verify_voter(node: NodeId, reply: VoterResponse) -> Result<Response, CallError> {
    let is_expected_voter = reply.voter.node == node || !rule_on(Rule::OnlyReplicasVote);
    if is_expected_voter { Ok(reply.response) } else { Err(CallError::Lost) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::responses::response_channel;
    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use std::time::Duration;
    use tertulia_base::env::SystemSpawn;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Incarnation, UserId};
    use tertulia_protocol::crdt::dot::Dot;
    use tertulia_protocol::layout::view::ViewId;
    use tertulia_protocol::message::envelope::{Envelope, Header};
    use tertulia_protocol::op::{OpHeader, StoreVote, Voter};

    const PEER: NodeId = NodeId(2);

    /// Knows the odd messages, and refuses every Store that contains the message `refused`.
    #[derive(Default)]
    struct FakePeer {
        rejected_seq: Option<u64>,
        calls: Mutex<Vec<usize>>,
    }

    fn seq_of(envelope: &Envelope) -> u64 {
        match envelope.header.dot {
            Dot::Sequenced { seq, .. } => seq,
            _ => 0,
        }
    }

    fn expected_vote(seq: u64) -> StoreVote {
        if seq % 2 == 1 { StoreVote::Known } else { StoreVote::Stored }
    }

    impl Peer for FakePeer {
        fn call(
            &self,
            request: Arc<Request>,
            _: Duration,
        ) -> BoxFuture<'static, Result<VoterResponse, CallError>> {
            let Request::Store(op) = &*request else { panic!("expected a Store request") };
            let seqs: Vec<u64> = op.envelopes.iter().map(|it| seq_of(it)).collect();
            self.calls.lock().unwrap_or_else(PoisonError::into_inner).push(seqs.len());
            let response = match seqs.iter().any(|seq| Some(*seq) == self.rejected_seq) {
                true => Response::Rejected(ReplicaError::StaleIncarnation),
                false => Response::Stored(seqs.into_iter().map(expected_vote).collect()),
            };
            let voter = Voter { node: PEER, incarnation: Incarnation(1), commit: 1 };
            Box::pin(async move { Ok(VoterResponse { voter, response }) })
        }
    }

    fn store(seq: u64, record_version: u64) -> Arc<Request> {
        let node = NodeId(1);
        let position = (
            Hlc { wall_ms: 1, logical: 1, node },
            Dot::Sequenced { node, incarnation: Incarnation(1), seq },
        );
        let header = Header::new(position, UserId([0; 16]), [0; 32]);
        let envelopes = vec![Arc::new(Envelope {
            header,
            nonce: [0; 12],
            ciphertext: Bytes::new(),
            original: None,
        })];
        let header = OpHeader { stream: Generation([1; 16]), record_version, view: ViewId::NONE };
        Arc::new(Request::Store(StoreOp { header, envelopes, closed: DotSet::new() }))
    }

    /// Sends all requests at once; returns the answer to each, and how many messages each call had.
    async fn submit_all(
        peer: FakePeer,
        requests: Vec<Arc<Request>>,
    ) -> (Vec<Response>, Vec<usize>) {
        let (peer, batcher) = (Arc::new(peer), Arc::new(Batcher::default()));
        let mut receivers = Vec::new();
        for request in requests {
            let (responses, receiver) = response_channel(1);
            let call = PeerCall { request, fallback: None, deadline: Deadline::start(), responses };
            batcher.submit(&SystemSpawn, (PEER, peer.clone()), call);
            receivers.push(receiver);
        }
        let mut responses = Vec::new();
        for mut receiver in receivers {
            let receivers = receiver.next().await;
            assert_eq!(receivers.len(), 1);
            for (node, response) in receivers {
                assert_eq!(node, PEER);
                responses.push(response.expect("the peer should respond"));
            }
        }
        // Lets the last sending task find its queue empty.
        tokio::task::yield_now().await;
        let BatcherState { queues, waiting_bytes } = &*batcher.lock();
        assert!(queues.is_empty() && waiting_bytes.values().all(|bytes| *bytes == 0));
        let calls = peer.calls.lock().unwrap_or_else(PoisonError::into_inner).clone();
        (responses, calls)
    }

    #[tokio::test]
    async fn concurrent_stores_share_one_call_and_get_their_own_votes() {
        let (responses, calls) =
            submit_all(FakePeer::default(), (0..9).map(|n| store(n, 1)).collect()).await;
        let expected: Vec<Response> =
            (0..9).map(|n| Response::Stored(vec![expected_vote(n)])).collect();
        assert_eq!((responses, calls), (expected, vec![9]));
    }

    #[tokio::test]
    async fn batch_is_retried_individually_if_one_request_is_rejected() {
        let peer = FakePeer { rejected_seq: Some(3), ..FakePeer::default() };
        let (responses, calls) = submit_all(peer, (0..5).map(|n| store(n, 1)).collect()).await;
        assert_eq!(calls, [5, 1, 1, 1, 1, 1]);
        for (response, n) in responses.into_iter().zip(0..) {
            let expected = match n {
                3 => Response::Rejected(ReplicaError::StaleIncarnation),
                _ => Response::Stored(vec![expected_vote(n)]),
            };
            assert_eq!(response, expected, "message {n}");
        }
    }

    /// A replica that takes calls and never answers.
    struct SilentPeer;

    impl Peer for SilentPeer {
        fn call(
            &self,
            _: Arc<Request>,
            _: Duration,
        ) -> BoxFuture<'static, Result<VoterResponse, CallError>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn g20_queue_for_unresponsive_replica_is_bounded() {
        let (peer, batcher) = (Arc::new(SilentPeer), Arc::new(Batcher::default()));
        let ciphertext = Bytes::from(vec![0; 8 << 20]);
        let mut receivers = Vec::new();
        for seq in 0..20 {
            let Request::Store(mut op) = (*store(seq, 1)).clone() else { unreachable!() };
            op.envelopes = vec![Arc::new(Envelope {
                ciphertext: ciphertext.clone(),
                ..(*op.envelopes[0]).clone()
            })];
            let (sender, receiver) = response_channel(1);
            let request = Arc::new(Request::Store(op));
            let call = PeerCall {
                request,
                fallback: None,
                deadline: Deadline::start(),
                responses: sender,
            };
            batcher.submit(&SystemSpawn, (PEER, peer.clone()), call);
            receivers.push(receiver);
            tokio::task::yield_now().await;
        }
        let waiting = batcher.lock().waiting_bytes[&PEER];
        assert!((1..=SEND_QUEUE_BYTES_MAX).contains(&waiting), "{waiting}");
        let last = receivers.last_mut().expect("requests were sent").next().await;
        assert!(matches!(last[..], [(PEER, Err(CallError::NotSent))]));
    }

    #[tokio::test]
    async fn f20_stores_with_different_record_versions_are_not_merged() {
        let requests = vec![store(0, 1), store(1, 1), store(2, 2)];
        let (_, mut calls) = submit_all(FakePeer::default(), requests).await;
        calls.sort_unstable();
        assert_eq!(calls, [1, 2]);
    }
}
