//! The coordinator: runs one operation's quorum.
//!
//! It asks every replica of the view at once, counts voters with one [`Tally`], answers as soon
//! as the outcome is certain, and leaves the rest to finish in the background. With a replica set
//! of one it does exactly the same.

use super::answers::{Answered, NodeAnswer, answers};
use super::batching::{Batcher, PeerCall};
use super::deadline::Deadline;
use super::peers::{CallError, Peers};
use super::spares::{SpareRound, Spares};
use crate::replica::{Replica, StoreFailed};
use futures_util::FutureExt as _;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::rng::Rng;
use tertulia_base::seams::long_work;
use tertulia_metadata::Layouts;
use tertulia_net::membership::Members;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::message::envelope::{Content, Envelope};
use tertulia_protocol::op::{
    Answer, OpHeader, QuorumOutcome, ReplicaRefusal, Reply, Request, Seal,
};
use tertulia_protocol::quorum::{Tally, fewest_answers};
use tertulia_protocol::record::Value;
use tertulia_security::keys::{DataKey, Keys};
use tertulia_security::sealing::open_message;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a change of the layout usually takes to reach another node.
const VIEW_TIME: Duration = Duration::from_millis(100);
/// How often messages are counted while replicas disagree on whether there are any, [`BEHIND_PAUSE`] apart.
const CENSUSES_MAX: usize = 10;

/// The pause before a replica that lacks messages is asked again. Repair brings them meanwhile.
pub(crate) const BEHIND_PAUSE: Duration = Duration::from_millis(300);

/// A stream as an operation sees it: which one, under which record version, with which key and
/// replicas.
#[derive(Clone)]
pub struct StreamRef {
    /// The stream.
    pub generation: Generation,
    /// The record version that the operation acts on [F20].
    pub record_version: u64,
    /// The key of its messages.
    pub key: DataKey,
    /// Its replicas.
    pub view: View,
    /// How long the operation has.
    pub deadline: Deadline,
}

impl StreamRef {
    /// The header of every request about this stream.
    #[must_use]
    pub fn header(&self) -> OpHeader {
        let (stream, record_version) = (self.generation, self.record_version);
        OpHeader { stream, record_version, view: self.view.id() }
    }

    /// Decrypts a stored message; `None` if it does not open.
    #[must_use]
    pub fn open(&self, envelope: &Envelope) -> Option<Content> {
        let Envelope { header, nonce, sealed, original } = envelope;
        let bound = header.associated(self.generation, original.as_deref());
        long_work(sealed.len(), || {
            Content::from_bytes(&open_message(&self.key, &header.dot, &bound, nonce, sealed)?)
        })
    }
}

/// What the replicas of a stream are asked.
pub(crate) struct QuorumRequest {
    pub(crate) request: Arc<Request>,
    /// The request with payloads, for a replica that lacks one [R27].
    pub(crate) fallback: Option<Arc<Request>>,
    /// The caller waits for every replica, so none is a spare.
    pub(crate) needs_all: bool,
}

impl QuorumRequest {
    /// A request without a fallback, for which a majority is enough.
    pub(crate) fn of(request: Arc<Request>) -> Self {
        Self { request, fallback: None, needs_all: false }
    }
}

/// What a coordinator is made of.
pub struct CoordinatorParts {
    /// This node's replica.
    pub replica: Arc<Replica>,
    /// The others.
    pub peers: Peers,
    /// Which nodes replicate which streams.
    pub layouts: Arc<Layouts>,
    /// What the other nodes say of themselves.
    pub members: watch::Receiver<Members>,
    /// Unwraps the streams' keys.
    pub keys: Arc<Keys>,
    /// Stamps messages for people, times leases for their holders.
    pub clock: Arc<ClusterClock>,
    /// Draws nonces and requester ids.
    pub rng: Arc<dyn Rng>,
}

/// Runs quorums.
pub struct Coordinator {
    pub(crate) parts: CoordinatorParts,
    /// Keys and views of the streams in use; rebuilt from the records at will.
    streams: RwLock<BTreeMap<Generation, (DataKey, View)>>,
    couriers: Arc<Batcher>,
    spares: Spares,
}

impl Coordinator {
    /// A coordinator on this node's replica.
    #[must_use]
    pub fn new(parts: CoordinatorParts) -> Arc<Self> {
        let (streams, couriers, spares) = Default::default();
        Arc::new(Self { parts, streams, couriers, spares })
    }

    /// This node's replica.
    #[must_use]
    pub fn replica(&self) -> &Arc<Replica> {
        &self.parts.replica
    }

    /// Entropy.
    pub(crate) fn rng(&self) -> &dyn Rng {
        &*self.parts.rng
    }

    /// The clocks; wall time is the cluster's.
    pub(crate) fn clock(&self) -> &ClusterClock {
        &self.parts.clock
    }

    /// The replicas of other nodes.
    #[must_use]
    pub fn peers(&self) -> &Peers {
        &self.parts.peers
    }

    /// A stream by its record. `None` when its key does not unwrap under this cluster's secret.
    #[must_use]
    pub fn stream(
        &self,
        generation: Generation,
        record_version: u64,
        wrapped_key: &[u8],
        replicas: usize,
    ) -> Option<StreamRef> {
        let known = {
            let streams = self.streams.read().unwrap_or_else(PoisonError::into_inner);
            streams.get(&generation).cloned()
        };
        let now = self.parts.layouts.now();
        let (key, view) = match known {
            Some((key, view)) if view.id() == now.id => (key, view),
            known => {
                let key = match known {
                    Some((key, _)) => key,
                    None => self.parts.keys.unwrap(generation, wrapped_key)?,
                };
                let view = now.placement.view_of(generation, replicas);
                let mut streams = self.streams.write().unwrap_or_else(PoisonError::into_inner);
                streams.insert(generation, (key.clone(), view.clone()));
                (key, view)
            }
        };
        Some(StreamRef { generation, record_version, key, view, deadline: Deadline::begin() })
    }

    /// A stream by its generation alone, as its record is now; `None` when there is no such
    /// record, or its key does not unwrap.
    #[must_use]
    pub fn stream_of(&self, generation: Generation) -> Option<StreamRef> {
        let (_, record) = self.parts.replica.catalog().stream_by_generation(generation)?;
        let (key, replicas) = match &record.value {
            Value::Queue(queue) => (&queue.data_key, queue.config.replicas),
            Value::Topic(topic) => (&topic.data_key, topic.config.replicas),
            _ => return None,
        };
        let replicas = usize::try_from(replicas).unwrap_or(1);
        self.stream(generation, record.version, key, replicas)
    }

    /// The stream with its replicas under the layout in force. The deadline of the operation stays.
    pub(crate) fn renewed<'a>(&self, stream: &'a StreamRef) -> Cow<'a, StreamRef> {
        if stream.view.id() == self.parts.layouts.now().id {
            return Cow::Borrowed(stream);
        }
        match self.stream_of(stream.generation) {
            Some(now) => Cow::Owned(StreamRef { view: now.view, ..stream.clone() }),
            None => Cow::Borrowed(stream),
        }
    }

    /// The stream under the next layout, after a replica answered that it is in another view. Waits a little,
    /// as the change may not have reached this node yet. `None` when the stream is deleted. A caller that
    /// retries must pass in what this returned: an older view has a successor at once, and the loop would
    /// never pause.
    pub(crate) async fn later_view(&self, stream: &StreamRef) -> Option<StreamRef> {
        let later = self.parts.layouts.after(stream.view.id().version);
        let _ = tokio::time::timeout(VIEW_TIME.min(stream.deadline.left()), later).await;
        let view = self.stream_of(stream.generation)?.view;
        Some(StreamRef { view, ..stream.clone() })
    }

    /// Forgets the key of a deleted stream.
    pub fn forget(&self, generation: Generation) {
        self.streams.write().unwrap_or_else(PoisonError::into_inner).remove(&generation);
        self.parts.replica.forget(generation);
    }

    /// Sends a request to the replicas of a stream, until the operation's deadline [R54]. `local` is this
    /// node's own vote. `each` gets every answer once and returns whether the outcome is certain; calls still
    /// under way then go on in the background.
    ///
    /// If this node is a replica, it has voted or refused when this returns, unless it has to read its disk first.
    /// Its commit may not be durable yet.
    pub(crate) async fn ask(
        &self,
        stream: &StreamRef,
        QuorumRequest { request, fallback, needs_all }: QuorumRequest,
        local: impl Future<Output = Result<Reply, StoreFailed>> + Send + 'static,
        mut each: impl FnMut(NodeId, Result<Answer, CallError>) -> bool + Send,
    ) {
        let me = self.parts.replica.node();
        let (replicas, deadline) = (stream.view.replicas(), stream.deadline);
        let of_local = |reply: Result<Reply, StoreFailed>| match reply {
            Ok(reply) => Ok(reply.answer),
            Err(StoreFailed) => Err(CallError::Lost),
        };
        if replicas == [me] {
            let reply = tokio::time::timeout(deadline.left(), local).await;
            each(me, reply.map_or(Err(CallError::Lost), of_local));
            return;
        }
        if replicas.contains(&me)
            && let Err(refusal) = self.parts.replica.check_member()
        {
            // The view names this node, but it has no vote in the layout in force: it asks no other node
            // either [R1].
            for node in replicas {
                each(node, Ok(Answer::Refused(refusal)));
            }
            return;
        }
        let (answers, answered) = answers(fewest_answers(&stream.view));
        let spawn = self.parts.replica.spawn();
        let mut round =
            (!needs_all && Spares::suit(&request)).then(|| self.spares.begin(&replicas));
        for node in replicas.iter().copied().filter(|node| *node != me) {
            let (request, fallback, answers) = (request.clone(), fallback.clone(), answers.clone());
            self.ask_one(node, PeerCall { request, fallback, deadline, answers }, round.as_mut());
        }
        // A node that is no replica has no vote.
        if replicas.contains(&me) {
            let own = answers.clone();
            let mut vote = Box::pin(async move {
                let reply = tokio::time::timeout(deadline.left(), local).await;
                own.tell((me, reply.map_or(Err(CallError::Lost), of_local)));
            });
            // The first poll makes the decision. In a task it could come after the others' majority.
            if vote.as_mut().now_or_never().is_none() {
                spawn.task(vote);
            }
        }
        drop(answers);
        self.collect(answered, (&replicas, round), deadline, each).await;
    }

    /// Passes the answers to `each` until it is certain or the deadline has come, and hurries the spares if they are
    /// needed.
    async fn collect(
        &self,
        mut answered: Answered,
        (replicas, mut round): (&[NodeId], Option<SpareRound>),
        deadline: Deadline,
        mut each: impl FnMut(NodeId, Result<Answer, CallError>) -> bool + Send,
    ) {
        let (mut open, ends) = (replicas.to_vec(), Instant::now() + deadline.left());
        let mut hear = |open: &mut Vec<NodeId>, told: Vec<NodeAnswer>| {
            told.into_iter().any(|(node, answer)| {
                open.retain(|n| *n != node);
                each(node, answer)
            })
        };
        while !open.is_empty() {
            let hurry_at = round.as_ref().filter(|it| it.has_spares()).map(|it| it.hurry_at);
            let until = hurry_at.map_or(ends, |at| at.min(ends));
            let is_late = match tokio::time::timeout_at(until, answered.next()).await {
                Err(_) if until == ends => break,
                Err(_) => true,
                Ok(told) => {
                    if hear(&mut open, told) {
                        return round.map_or((), |it| self.spares.end(&it, replicas, open));
                    }
                    false
                }
            };
            if let Some(round) = round.as_mut().filter(|it| is_late || it.needs_spares(&open)) {
                self.hurry(round.hurry().into_iter().filter(|it| open.contains(it)), deadline);
            }
        }
        if hear(&mut open, answered.rest()) {
            return;
        }
        for node in open {
            each(node, Err(CallError::Lost));
        }
    }

    fn hurry(&self, spares: impl Iterator<Item = NodeId>, deadline: Deadline) {
        for peer in spares.filter_map(|node| self.parts.peers.get(node)) {
            metrics::counter!("tertulia_spares_hurried_total").increment(1);
            self.parts.replica.spawn().task(peer.hurry(deadline.left()));
        }
    }

    /// Asks one replica, in the background.
    fn ask_one(&self, node: NodeId, call: PeerCall, round: Option<&mut SpareRound>) {
        let Some(peer) = self.parts.peers.get(node) else {
            call.answers.tell((node, Err(CallError::NotAsked)));
            return;
        };
        let spawn = self.parts.replica.spawn();
        if let Some(permit) = round.and_then(|round| self.spares.appoint(round, node)) {
            spawn.task(Box::pin(async move {
                call.go_to_spare(&*peer, node).await;
                drop(permit);
            }));
        } else if PeerCall::may_be_batched(&call.request) {
            self.couriers.carry(&**spawn, (node, peer), call);
        } else {
            spawn.task(Box::pin(async move { call.go(&*peer, node).await }));
        }
    }

    /// This node's vote on a request.
    pub(crate) fn own_vote(
        &self,
        request: Arc<Request>,
    ) -> impl Future<Output = Result<Reply, StoreFailed>> + Send + 'static {
        let replica = self.parts.replica.clone();
        async move { replica.handle(&request).await }
    }

    /// Asks the replicas of a stream until the outcome is certain, and counts those whose answer `take`
    /// accepts. Returns the count, and why one of them refused.
    pub(crate) async fn poll(
        &self,
        stream: &StreamRef,
        request: Request,
        take: impl FnMut(Answer) -> bool + Send,
    ) -> (Tally, Option<ReplicaRefusal>) {
        self.poll_until(stream, request, take, |tally| tally.outcome().is_some()).await
    }

    /// Like [`Self::poll`], but waits until every replica has answered or failed.
    pub(crate) async fn poll_all(
        &self,
        stream: &StreamRef,
        request: Request,
        take: impl FnMut(Answer) -> bool + Send,
    ) -> (Tally, Option<ReplicaRefusal>) {
        self.poll_until(stream, request, take, Tally::complete).await
    }

    async fn poll_until(
        &self,
        stream: &StreamRef,
        request: Request,
        mut take: impl FnMut(Answer) -> bool + Send,
        is_enough: impl Fn(&Tally) -> bool + Send + Sync,
    ) -> (Tally, Option<ReplicaRefusal>) {
        let (mut tally, mut refusal) = (Tally::new(stream.view.clone()), None);
        let request = Arc::new(request);
        let local = self.own_vote(request.clone());
        self.ask(stream, QuorumRequest::of(request), local, |node, answer| {
            match answer {
                Ok(Answer::Refused(why)) => {
                    refusal = Some(why);
                    tally.no(node);
                }
                Err(CallError::NotAsked) => tally.no(node),
                Ok(answer) => match take(answer) {
                    true => tally.yes(node),
                    false => tally.lost(node),
                },
                Err(CallError::Lost) => tally.lost(node),
            }
            is_enough(&tally)
        })
        .await;
        (tally, refusal)
    }

    /// Closes a stream at a majority of its replicas [F5].
    pub async fn seal(&self, stream: &StreamRef, seal: Seal) -> QuorumOutcome {
        let request = Request::Seal(stream.header(), seal);
        let (tally, _) = self.poll(stream, request, |answer| answer == Answer::Sealed).await;
        tally.outcome().unwrap_or(QuorumOutcome::Unknown)
    }

    /// The greatest number of messages that a replica of a majority has; `None` without a majority. With a
    /// seal, each replica closes the stream before it counts: an open one could still help to store a message
    /// after the others have counted none [F5].
    ///
    /// If one replica has none and another has some, the latter may have missed their settlement: they are
    /// counted again after a pause, in which repair can bring it.
    pub async fn census(&self, stream: &StreamRef, seal: Option<Seal>) -> Option<u64> {
        let mut asked = 0;
        loop {
            let (least, most) = self.count_messages(stream, seal.clone()).await?;
            asked += 1;
            if least > 0 || most == 0 || asked == CENSUSES_MAX {
                return Some(most);
            }
            tokio::time::sleep(BEHIND_PAUSE).await;
        }
    }

    /// The fewest and the most messages that any replica of a majority has.
    async fn count_messages(&self, stream: &StreamRef, seal: Option<Seal>) -> Option<(u64, u64)> {
        let (mut least, mut most) = (u64::MAX, 0);
        let take = |answer| {
            let counted = match answer {
                Answer::Bundle(answers) => match answers[..] {
                    [Answer::Sealed, Answer::Counted(count)] => Some(count),
                    _ => None,
                },
                Answer::Counted(count) => Some(count),
                _ => None,
            };
            let Some(count) = counted else { return false };
            (least, most) = (least.min(count), most.max(count));
            true
        };
        let count = Request::Census(stream.header());
        let request = match seal {
            Some(seal) => Request::Bundle(vec![Request::Seal(stream.header(), seal), count]),
            None => count,
        };
        let (tally, _) = self.poll(stream, request, take).await;
        tally.reached().then_some((least, most))
    }
}
