//! Batching: sends Stores, Leases and Settles to other replicas, many in one call.
//!
//! While two calls to a replica are under way for a stream, further requests queue up and leave as one call:
//! one frame, one wait for the disk, one answer; Stores even as one decision under the stream's lock.
//! Queueing costs them no time, as the replica is busy with the commits of the calls before. When there is
//! little to do, each request leaves at once by itself.

use super::answers::Answers;
use super::deadline::Deadline;
use super::peers::{CallError, Peer};
use futures_util::future::join_all;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{
    CALLS_DATA_MAX, CARRIED_BYTES_MAX, CARRIED_MESSAGES_MAX, CARRIED_WAITING_BYTES_MAX,
};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::seams::Spawn;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{Answer, LeaseVote, ReplicaRefusal, Reply, Request, StoreOp};

/// Calls under way at once per queue: one that the replica commits, one that waits there.
const COURIERS_MAX: usize = 2;

/// A request on its way to one replica.
pub(crate) struct PeerCall {
    pub(crate) request: Arc<Request>,
    /// The request with payloads, sent to a replica that lacks one [R27].
    pub(crate) fallback: Option<Arc<Request>>,
    /// The deadline of its operation: the request is not sent after it [R54].
    pub(crate) deadline: Deadline,
    pub(crate) answers: Answers,
}

impl PeerCall {
    /// Whether a request may be batched. One that makes the replica read its disk would hold the others up.
    pub(crate) fn may_be_batched(request: &Request) -> bool {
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
    fn route(&self) -> Option<(Generation, bool)> {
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
                (op.envelopes.len(), op.envelopes.iter().map(|envelope| envelope.weight()).sum())
            }
            Request::Lease(op) => (op.dots.len(), 0),
            Request::Settle(op) => (op.items.len(), op.reasons.values().map(|it| it.len()).sum()),
            _ => (0, 0),
        }
    }

    /// Whether two requests may share a call. Two Stores must have equal headers, so that a replica refuses
    /// or takes both, apart from what the messages themselves are. The call ends at the earlier deadline, so
    /// neither may have less than half of the other's time left.
    fn fits(&self, other: &Self) -> bool {
        let (own, its) = (self.deadline.left(), other.deadline.left());
        let is_same = match (self.store(), other.store()) {
            (Some(one), Some(two)) => {
                one.header == two.header && one.closed.is_empty() && two.closed.is_empty()
            }
            (None, None) => true,
            _ => false,
        };
        is_same && own.min(its) >= own.max(its) / 2
    }

    fn tell(&self, node: NodeId, answer: Result<Answer, CallError>) {
        self.answers.tell((node, answer));
    }

    /// Sends this request in a call of its own.
    pub(super) async fn go(&self, peer: &dyn Peer, node: NodeId) {
        let answer = ask(peer, node, &self.request, self.deadline).await;
        self.end(peer, node, answer).await;
    }

    /// Sends this request to a spare replica, in a call of its own: a batch would wait behind it.
    pub(super) async fn go_to_spare(&self, peer: &dyn Peer, node: NodeId) {
        let reply = peer.call_as_spare(self.request.clone(), self.deadline.left()).await;
        self.end(peer, node, reply.and_then(|reply| vote_of(node, reply))).await;
    }

    /// Passes the answer on. If the replica lacks a payload, sends the fallback and passes on that answer.
    async fn end(&self, peer: &dyn Peer, node: NodeId, answer: Result<Answer, CallError>) {
        let answer = match (&answer, &self.fallback) {
            (Ok(first), Some(fallback)) if needs_payload(first) => {
                ask(peer, node, fallback, self.deadline).await
            }
            _ => answer,
        };
        self.tell(node, answer);
    }
}

/// The queue of requests to one replica for one stream, and how many tasks (couriers) send from it.
#[derive(Default)]
struct Road {
    couriers: usize,
    waiting: VecDeque<PeerCall>,
}

/// The key of a queue: the replica, the stream, and whether it is for Stores.
type To = (NodeId, Generation, bool);

/// All queues. One is dropped when it is empty and no task sends from it.
#[derive(Default)]
pub(crate) struct Batcher(Mutex<Roads>);

#[derive(Default)]
struct Roads {
    roads: BTreeMap<To, Road>,
    /// Bytes that wait for each replica, in all its queues.
    waiting_bytes: BTreeMap<NodeId, usize>,
}

impl Roads {
    /// Whether a queue takes one more request. It always does when nothing waits for that replica.
    fn has_room(&self, to: To, bytes: usize) -> bool {
        let waiting = self.waiting_bytes.get(&to.0).copied().unwrap_or(0);
        let is_long =
            self.roads.get(&to).is_some_and(|route| route.waiting.len() >= CALLS_DATA_MAX);
        !is_long && (waiting == 0 || waiting + bytes <= CARRIED_WAITING_BYTES_MAX)
    }
}

impl Batcher {
    /// Sends a request that [may be batched](PeerCall::may_be_batched) to a replica in the background, by itself or in a batch.
    pub(crate) fn carry(
        self: &Arc<Self>,
        spawn: &dyn Spawn,
        (node, peer): (NodeId, Arc<dyn Peer>),
        parcel: PeerCall,
    ) {
        let Some((stream, is_store)) = parcel.route() else { return };
        let to = (node, stream, is_store);
        if !self.put(to, parcel) {
            return;
        }
        let couriers = self.clone();
        spawn.task(Box::pin(async move {
            loop {
                let parcels = couriers.take(to);
                if parcels.is_empty() {
                    return;
                }
                deliver(&*peer, node, parcels).await;
            }
        }));
    }

    fn roads(&self) -> MutexGuard<'_, Roads> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a request; returns whether one more task is needed to send from this queue.
    fn put(&self, to: To, parcel: PeerCall) -> bool {
        let mut roads = self.roads();
        let bytes = parcel.size().1;
        if !roads.has_room(to, bytes) {
            drop(roads);
            parcel.tell(to.0, Err(CallError::NotAsked));
            return false;
        }
        *roads.waiting_bytes.entry(to.0).or_default() += bytes;
        let route = roads.roads.entry(to).or_default();
        route.waiting.push_back(parcel);
        let is_short = route.couriers < COURIERS_MAX;
        route.couriers += usize::from(is_short);
        is_short
    }

    /// The first requests of a queue that fit into one call. None: the sending task ends.
    fn take(&self, to: To) -> Vec<PeerCall> {
        let mut guard = self.roads();
        let Roads { roads, waiting_bytes } = &mut *guard;
        let Some(route) = roads.get_mut(&to) else { return Vec::new() };
        let mut taken: Vec<PeerCall> = Vec::new();
        let (mut messages, mut bytes) = (0, 0);
        while let Some(next) = route.waiting.front() {
            let (more, weight) = next.size();
            (messages, bytes) = (messages + more, bytes + weight);
            let is_full = messages > CARRIED_MESSAGES_MAX || bytes > CARRIED_BYTES_MAX;
            if !taken.first().is_none_or(|first| !is_full && first.fits(next)) {
                break;
            }
            taken.extend(route.waiting.pop_front());
            if let Some(waiting) = waiting_bytes.get_mut(&to.0) {
                *waiting -= weight;
            }
        }
        if taken.is_empty() {
            route.couriers -= 1;
            if route.couriers == 0 {
                roads.remove(&to);
            }
        }
        taken
    }
}

/// Sends a batch as one call, and gives each request its part of the answer.
async fn deliver(peer: &dyn Peer, node: NodeId, parcels: Vec<PeerCall>) {
    let (parcels, late): (Vec<_>, Vec<_>) =
        parcels.into_iter().partition(|parcel| !parcel.deadline.left().is_zero());
    for parcel in late {
        parcel.tell(node, Err(CallError::NotAsked));
    }
    let answer = match &parcels[..] {
        [] => return,
        [parcel] => return parcel.go(peer, node).await,
        [first, ..] => {
            // No request may begin after the deadline of its operation [R54]: the earliest one holds for all.
            let deadline = parcels.iter().map(|parcel| parcel.deadline).min_by_key(Deadline::left);
            ask(peer, node, &merge(&parcels), deadline.unwrap_or(first.deadline)).await
        }
    };
    match answer {
        Ok(Answer::Stored(votes)) => {
            let mut votes = votes.into_iter();
            for parcel in &parcels {
                let count = parcel.size().0;
                parcel.tell(node, Ok(Answer::Stored(votes.by_ref().take(count).collect())));
            }
        }
        Ok(Answer::Bundle(answers)) if answers.len() == parcels.len() => {
            let each = parcels.iter().zip(answers);
            join_all(each.map(|(parcel, answer)| parcel.end(peer, node, Ok(answer)))).await;
        }
        // One request caused the refusal, and nothing was stored: each is sent again by itself.
        Ok(Answer::Refused(why)) if is_of_one(why) => {
            join_all(parcels.iter().map(|parcel| parcel.go(peer, node))).await;
        }
        Ok(Answer::Refused(why)) => {
            parcels.iter().for_each(|parcel| parcel.tell(node, Ok(Answer::Refused(why))));
        }
        Ok(_) => parcels.iter().for_each(|parcel| parcel.tell(node, Err(CallError::Lost))),
        Err(error) => parcels.iter().for_each(|parcel| parcel.tell(node, Err(error))),
    }
}

/// Whether a replica lacks what it is to lease [R27].
fn needs_payload(answer: &Answer) -> bool {
    matches!(answer, Answer::Leased(votes) if votes.contains(&LeaseVote::NeedsPayload))
}

/// Whether a replica may refuse one Store for this and take another with the same header.
fn is_of_one(refusal: ReplicaRefusal) -> bool {
    !matches!(
        refusal,
        ReplicaRefusal::Overloaded
            | ReplicaRefusal::DiskFull
            | ReplicaRefusal::Stopping
            | ReplicaRefusal::NotMember
            | ReplicaRefusal::ViewChanged
            | ReplicaRefusal::Sealed
            | ReplicaRefusal::Damaged
    )
}

/// Merges a batch into one request. Either all are Stores with equal headers, or none is a Store.
fn merge(parcels: &[PeerCall]) -> Arc<Request> {
    let stores = || parcels.iter().filter_map(PeerCall::store);
    let Some(first) = stores().next() else {
        return Arc::new(Request::Bundle(parcels.iter().map(|it| (*it.request).clone()).collect()));
    };
    let envelopes = stores().flat_map(|op| op.envelopes.iter().cloned()).collect();
    Arc::new(Request::Store(StoreOp { header: first.header, envelopes, closed: DotSet::new() }))
}

/// Asks a replica for its vote.
async fn ask(
    peer: &dyn Peer,
    node: NodeId,
    request: &Arc<Request>,
    deadline: Deadline,
) -> Result<Answer, CallError> {
    vote_of(node, peer.call(request.clone(), deadline.left()).await?)
}

/// A vote counts only from the node that was asked [R1, R18].
fn vote_of(node: NodeId, reply: Reply) -> Result<Answer, CallError> {
    let is_its_own = reply.voter.node == node || !rule_on(Rule::OnlyReplicasVote);
    if is_its_own { Ok(reply.answer) } else { Err(CallError::Lost) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::answers::answers;
    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use std::time::Duration;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Boot, UserId};
    use tertulia_base::seams::SystemSpawn;
    use tertulia_protocol::crdt::dot::Dot;
    use tertulia_protocol::layout::view::ViewId;
    use tertulia_protocol::message::envelope::{Envelope, Header};
    use tertulia_protocol::op::{OpHeader, StoreVote, Voter};

    const PEER: NodeId = NodeId(2);

    /// Knows the odd messages, and refuses every Store that contains the message `refused`.
    #[derive(Default)]
    struct Picky {
        refused: Option<u64>,
        calls: Mutex<Vec<usize>>,
    }

    fn seq_of(envelope: &Envelope) -> u64 {
        match envelope.header.dot {
            Dot::Minted { seq, .. } => seq,
            _ => 0,
        }
    }

    fn vote_on(seq: u64) -> StoreVote {
        if seq % 2 == 1 { StoreVote::Known } else { StoreVote::Stored }
    }

    impl Peer for Picky {
        fn call(
            &self,
            request: Arc<Request>,
            _: Duration,
        ) -> BoxFuture<'static, Result<Reply, CallError>> {
            let Request::Store(op) = &*request else { panic!("only Stores are carried") };
            let seqs: Vec<u64> = op.envelopes.iter().map(|it| seq_of(it)).collect();
            self.calls.lock().unwrap_or_else(PoisonError::into_inner).push(seqs.len());
            let answer = match seqs.iter().any(|seq| Some(*seq) == self.refused) {
                true => Answer::Refused(ReplicaRefusal::StaleBoot),
                false => Answer::Stored(seqs.into_iter().map(vote_on).collect()),
            };
            let voter = Voter { node: PEER, boot: Boot(1), commit: 1 };
            Box::pin(async move { Ok(Reply { voter, answer }) })
        }
    }

    fn store(seq: u64, record_version: u64) -> Arc<Request> {
        let node = NodeId(1);
        let place =
            (Hlc { wall_ms: 1, logical: 1, node }, Dot::Minted { node, boot: Boot(1), seq });
        let header = Header::plain(place, UserId([0; 16]), [0; 32]);
        let envelopes = vec![Arc::new(Envelope {
            header,
            nonce: [0; 12],
            sealed: Bytes::new(),
            original: None,
        })];
        let header = OpHeader { stream: Generation([1; 16]), record_version, view: ViewId::NONE };
        Arc::new(Request::Store(StoreOp { header, envelopes, closed: DotSet::new() }))
    }

    /// Sends all requests at once; returns the answer to each, and how many messages each call had.
    async fn carried(peer: Picky, requests: Vec<Arc<Request>>) -> (Vec<Answer>, Vec<usize>) {
        let (peer, couriers) = (Arc::new(peer), Arc::new(Batcher::default()));
        let mut told = Vec::new();
        for request in requests {
            let (answers, answered) = answers(1);
            let parcel = PeerCall { request, fallback: None, deadline: Deadline::begin(), answers };
            couriers.carry(&SystemSpawn, (PEER, peer.clone()), parcel);
            told.push(answered);
        }
        let mut answers = Vec::new();
        for mut answered in told {
            let told = answered.next().await;
            assert_eq!(told.len(), 1);
            for (node, answer) in told {
                assert_eq!(node, PEER);
                answers.push(answer.expect("the peer answers"));
            }
        }
        // Lets the last sending task find its queue empty.
        tokio::task::yield_now().await;
        let Roads { roads, waiting_bytes } = &*couriers.roads();
        assert!(roads.is_empty() && waiting_bytes.values().all(|bytes| *bytes == 0));
        let calls = peer.calls.lock().unwrap_or_else(PoisonError::into_inner).clone();
        (answers, calls)
    }

    #[tokio::test]
    async fn sends_that_come_together_are_one_call_and_each_gets_its_own_votes() {
        let (answers, calls) =
            carried(Picky::default(), (0..9).map(|n| store(n, 1)).collect()).await;
        let own: Vec<Answer> = (0..9).map(|n| Answer::Stored(vec![vote_on(n)])).collect();
        assert_eq!((answers, calls), (own, vec![9]));
    }

    #[tokio::test]
    async fn what_is_refused_for_one_of_them_is_asked_for_each() {
        let peer = Picky { refused: Some(3), ..Picky::default() };
        let (answers, calls) = carried(peer, (0..5).map(|n| store(n, 1)).collect()).await;
        assert_eq!(calls, [5, 1, 1, 1, 1, 1]);
        for (answer, n) in answers.into_iter().zip(0..) {
            let own = match n {
                3 => Answer::Refused(ReplicaRefusal::StaleBoot),
                _ => Answer::Stored(vec![vote_on(n)]),
            };
            assert_eq!(answer, own, "message {n}");
        }
    }

    /// A replica that takes calls and never answers.
    struct Silent;

    impl Peer for Silent {
        fn call(
            &self,
            _: Arc<Request>,
            _: Duration,
        ) -> BoxFuture<'static, Result<Reply, CallError>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn g20_for_a_silent_replica_no_more_waits_than_is_bounded() {
        let (peer, couriers) = (Arc::new(Silent), Arc::new(Batcher::default()));
        let sealed = Bytes::from(vec![0; 8 << 20]);
        let mut told = Vec::new();
        for seq in 0..20 {
            let Request::Store(mut op) = (*store(seq, 1)).clone() else { unreachable!() };
            op.envelopes =
                vec![Arc::new(Envelope { sealed: sealed.clone(), ..(*op.envelopes[0]).clone() })];
            let (answers, answered) = answers(1);
            let request = Arc::new(Request::Store(op));
            let parcel = PeerCall { request, fallback: None, deadline: Deadline::begin(), answers };
            couriers.carry(&SystemSpawn, (PEER, peer.clone()), parcel);
            told.push(answered);
            tokio::task::yield_now().await;
        }
        let waiting = couriers.roads().waiting_bytes[&PEER];
        assert!((1..=CARRIED_WAITING_BYTES_MAX).contains(&waiting), "{waiting}");
        let last = told.last_mut().expect("twenty were sent").next().await;
        assert!(matches!(last[..], [(PEER, Err(CallError::NotAsked))]));
    }

    #[tokio::test]
    async fn f20_sends_on_two_versions_of_a_record_stay_apart() {
        let requests = vec![store(0, 1), store(1, 1), store(2, 2)];
        let (_, mut calls) = carried(Picky::default(), requests).await;
        calls.sort_unstable();
        assert_eq!(calls, [1, 2]);
    }
}
