//! The coordinator, which collects the quorum for one operation.
//!
//! It sends the request to all replicas of the view, with the next round, and counts their votes in a
//! [`Tally`]. It returns as soon as the outcome is certain, and the remaining calls finish in the
//! background. A stream with a single replica is handled the same way.

use super::deadline::Deadline;
use super::peers::{CallError, Peers};
use super::responses::response_channel;
use super::rounds::Rounds;
use super::rounds::calls::{Call, Caller, Fallback, LocalVote};
use super::spares::Spares;
use crate::replica::Replica;
use crate::replica::votes::Vote;
use futures_util::FutureExt as _;
use parking_lot::RwLock;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::env::run_cpu_bound;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::PEER_UNRESPONSIVE_AFTER;
use tertulia_base::rng::Rng;
use tertulia_metadata::{Layouts, Registers};
use tertulia_net::membership::Members;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::message::envelope::{Content, Envelope};
use tertulia_protocol::op::{OpHeader, QuorumOutcome, ReplicaError, Request, Response, Seal};
use tertulia_protocol::quorum::{Tally, min_responses};
use tertulia_protocol::record::Value;
use tertulia_security::encryption::decrypt_envelope;
use tertulia_security::keys::{DataKey, Keys};
use tokio::sync::watch;
use tokio::time::timeout_at;

/// Maximum number of attempts to count messages when replicas disagree on whether a stream is
/// empty. The attempts are [`CATCH_UP_DELAY`] apart.
const COUNT_ATTEMPTS_MAX: usize = 10;

/// The delay before retrying a replica that lacks messages, which gives repair time to fetch them.
pub(crate) const CATCH_UP_DELAY: Duration = Duration::from_millis(300);

/// The stream that an operation works on, with its record version, key, replicas and deadline.
#[derive(Clone)]
pub struct StreamRef {
    pub generation: Generation,
    /// The record version that the operation acts on (StaleRecordsAreNotUsed).
    pub record_version: u64,
    /// The key that encrypts the stream's messages.
    pub key: DataKey,
    /// The stream's replicas.
    pub view: View,
    /// The operation's deadline.
    pub deadline: Deadline,
}

impl StreamRef {
    /// Returns the header for requests about this stream.
    pub fn header(&self) -> OpHeader {
        let stream = self.generation;
        let record_version = self.record_version;
        OpHeader { stream, record_version, view: self.view.id() }
    }

    /// Decrypts a stored message. Returns `None` if it cannot be decrypted or decoded.
    pub fn decrypt(&self, envelope: &Envelope) -> Option<Content> {
        let decrypt = || decrypt_envelope(&self.key, self.generation, envelope);
        run_cpu_bound(envelope.ciphertext().len(), decrypt)
    }
}

/// A request to all replicas of a stream.
#[derive(Clone)]
pub(crate) struct QuorumRequest {
    pub(crate) request: Arc<Request>,
    pub(crate) fallback: Option<Fallback>,
    /// Whether the caller waits for every replica. If so, no replica is a spare.
    pub(crate) needs_all: bool,
    /// Whether the caller stops waiting for a replica as soon as it is found unresponsive.
    /// Otherwise it waits long enough to learn that the call was never sent, which may turn an
    /// unknown outcome into a definite one (RejectedMeansNotStored).
    pub(crate) is_urgent: bool,
}

impl QuorumRequest {
    /// Creates a request that has no fallback and needs only a majority.
    pub(crate) fn new(request: Arc<Request>) -> Self {
        // A lease can be requested again at once.
        let is_urgent = matches!(*request, Request::Lease(_));
        Self { request, fallback: None, needs_all: false, is_urgent }
    }
}

/// The result of polling the replicas in one view.
struct PollRound {
    tally: Tally,
    /// The last rejection.
    error: Option<ReplicaError>,
    has_view_mismatch: bool,
}

/// The dependencies of a [`Coordinator`].
pub struct CoordinatorDeps {
    /// This node's replica.
    pub replica: Arc<Replica>,
    /// The replicas on other nodes.
    pub peers: Peers,
    /// Determines which nodes replicate each stream.
    pub layouts: Arc<Layouts>,
    /// Fetches the records that this node has missed.
    pub registers: Arc<Registers>,
    /// The state that other nodes advertise through gossip.
    pub members: watch::Receiver<Members>,
    /// Unwraps the streams' encryption keys.
    pub keys: Arc<Keys>,
    /// Provides the message timestamps shown to users, and times leases for their holders.
    pub clock: Arc<ClusterClock>,
    /// Generates nonces and requester ids.
    pub rng: Arc<dyn Rng>,
}

/// Sends requests to the replicas of a stream and counts their votes.
pub struct Coordinator {
    pub(crate) deps: CoordinatorDeps,
    /// Caches the keys and views of the streams in use. Entries can be rebuilt from the records at
    /// any time.
    streams: RwLock<BTreeMap<Generation, (DataKey, View)>>,
    rounds: Arc<Rounds>,
    pub(super) spares: Spares,
}

impl Coordinator {
    /// Creates a coordinator for this node's replica.
    pub fn new(deps: CoordinatorDeps) -> Arc<Self> {
        let replica = deps.replica.clone();
        let caller = Caller::new(
            deps.replica.node(),
            deps.peers.clone(),
            deps.replica.spawn().clone(),
            move || replica.store().flush(),
            deps.replica.budget().plan().send_queue_bytes,
        );

        Arc::new(Self {
            rounds: Rounds::new(caller),
            deps,
            streams: RwLock::default(),
            spares: Spares::default(),
        })
    }

    /// Returns this node's replica.
    pub fn replica(&self) -> &Arc<Replica> {
        &self.deps.replica
    }

    pub(crate) fn rounds(&self) -> &Arc<Rounds> {
        &self.rounds
    }

    pub(crate) fn rng(&self) -> &dyn Rng {
        &*self.deps.rng
    }

    /// Returns the clock, whose wall time is the cluster time.
    pub(crate) fn clock(&self) -> &ClusterClock {
        &self.deps.clock
    }

    /// Returns the replicas on other nodes.
    pub fn peers(&self) -> &Peers {
        &self.deps.peers
    }

    /// Builds a [`StreamRef`] from the fields of a stream's record. Returns `None` if the cluster
    /// secret cannot unwrap the key.
    pub fn stream(
        &self,
        generation: Generation,
        record_version: u64,
        wrapped_key: &[u8],
        replicas: usize,
    ) -> Option<StreamRef> {
        let cached = {
            let streams = self.streams.read();
            streams.get(&generation).cloned()
        };

        let layout = self.deps.layouts.current();
        let (key, view) = match cached {
            Some((key, view)) if view.id() == layout.id => (key, view),
            cached => {
                let key = match cached {
                    Some((key, _)) => key,
                    None => self.deps.keys.unwrap(generation, wrapped_key)?,
                };
                let view = layout.placement.view_of(generation, replicas);
                let mut streams = self.streams.write();
                streams.insert(generation, (key.clone(), view.clone()));
                (key, view)
            }
        };

        Some(StreamRef { generation, record_version, key, view, deadline: Deadline::start() })
    }

    /// Looks up a stream by its generation, using its current record. Returns `None` if there is no
    /// such record or the key cannot be unwrapped.
    pub fn find_stream(&self, generation: Generation) -> Option<StreamRef> {
        let record = self.deps.replica.catalog().stream_record(generation)?;
        let (key, replicas) = match &record.value {
            Value::Queue(queue) => (&queue.data_key, queue.config.replicas),
            Value::Topic(topic) => (&topic.data_key, topic.config.replicas),
            _ => return None,
        };
        let replicas = usize::try_from(replicas).unwrap_or(1);
        self.stream(generation, record.version, key, replicas)
    }

    /// Returns whether a stream has a record. Unlike [`Self::find_stream`], this does not mistake a
    /// stream whose secret this node lacks for a deleted one.
    pub fn has_record(&self, generation: Generation) -> bool {
        self.deps.replica.catalog().stream_record(generation).is_some()
    }

    /// Returns the stream with its view under the active layout. The deadline is unchanged.
    pub(crate) fn with_current_view<'a>(&self, stream: &'a StreamRef) -> Cow<'a, StreamRef> {
        if stream.view.id() == self.deps.layouts.current().id {
            return Cow::Borrowed(stream);
        }
        match self.find_stream(stream.generation) {
            Some(current) => Cow::Owned(StreamRef { view: current.view, ..stream.clone() }),
            None => Cow::Borrowed(stream),
        }
    }

    /// Drops the cached key and the in-memory state of a deleted stream.
    pub fn forget(&self, generation: Generation) {
        self.streams.write().remove(&generation);
        self.deps.replica.forget(generation);
    }

    /// Sends a request to the replicas of a stream and collects responses until the operation's
    /// deadline (OperationsHaveDeadlines). `cast` is this node's own vote, if it has decided already.
    /// `on_response` is called once per response and returns whether the outcome is certain. Any
    /// calls still in flight then continue in the background.
    ///
    /// If this node is a replica, the first poll casts its vote, unless that needs a disk read.
    ///
    /// Returns whether a replica rejected the request because it is not in the stream's view.
    pub(crate) async fn broadcast(
        &self,
        stream: &StreamRef,
        QuorumRequest { request, fallback, needs_all, is_urgent }: QuorumRequest,
        cast: Option<Vote>,
        mut on_response: impl FnMut(NodeId, Result<Response, CallError>) -> bool + Send,
    ) -> bool {
        let mut has_view_mismatch = false;
        let mut on_response = |node, response: Result<Response, CallError>| {
            has_view_mismatch |=
                response.as_ref().is_ok_and(|response| self.detect_view_mismatch(response));
            on_response(node, response)
        };

        let local_node = self.deps.replica.node();
        let replicas = stream.view.borrowed_replicas();
        let is_replica = replicas.contains(&local_node);
        if is_replica
            && replicas.len() > 1
            && let Err(error) = self.deps.replica.check_member()
        {
            // This node is in the view but has no vote in the active layout, so it does not call
            // other nodes either (OnlyReplicasVote).
            for node in replicas.iter() {
                on_response(*node, Ok(Response::Rejected(error)));
            }
            return has_view_mismatch;
        }

        let may_have_spares = replicas.len() > 2 && !needs_all && Spares::is_eligible(&request);
        let mut round = may_have_spares.then(|| self.spares.start_round(&replicas));
        let spares = round.as_mut().map(|round| round.assign(local_node)).unwrap_or_default();

        let (responses, receiver) = response_channel(min_responses(&stream.view));
        let deadline = stream.deadline;
        let call = Call { request, fallback, deadline, spares, responses, is_repeat: false };
        let local_vote = if is_replica { self.start_local_vote(&call, cast) } else { None };
        self.rounds.add_call(stream, call, local_vote);

        let patience = if is_urgent { Duration::ZERO } else { PEER_UNRESPONSIVE_AFTER };
        let patience = (!needs_all).then_some(patience);
        self.collect(receiver, &replicas, round, stream, patience, &mut on_response).await;
        has_view_mismatch
    }

    /// Casts this node's own vote, unless `cast` has it, and returns the wait for its commit.
    fn start_local_vote(&self, call: &Call, cast: Option<Vote>) -> Option<LocalVote> {
        let replica = self.deps.replica.clone();
        let request = call.request.clone();
        let responses = call.responses.clone();
        let expires_at = call.deadline.expires_at();

        let mut vote = Box::pin(async move {
            let voting = async {
                match cast {
                    Some(vote) => vote.durable().await,
                    None => replica.handle_own(&request).await,
                }
            };
            let response = timeout_at(expires_at, voting).await.ok().and_then(Result::ok);
            responses.send((replica.node(), response.ok_or(CallError::Lost)));
        });

        // The first poll makes the decision. In the task of the round, that could come after the
        // other replicas have reached a majority.
        vote.as_mut().now_or_never().is_none().then_some(vote as LocalVote)
    }

    /// Sends a request to the replicas of a stream and waits until the outcome is certain. A
    /// response counts as a yes vote if `accept` returns true. Returns the tally and the last
    /// rejection, if any.
    ///
    /// The request is repeated if the layout changes (OperationsFollowTheLayout), so `accept` may
    /// see several responses from one replica.
    pub(crate) async fn poll(
        &self,
        stream: &StreamRef,
        request: Request,
        mut accept: impl FnMut(Response) -> bool + Send,
    ) -> (Tally, Option<ReplicaError>) {
        self.poll_across_views(stream, Arc::new(request), &mut accept).await
    }

    async fn poll_across_views(
        &self,
        stream: &StreamRef,
        mut request: Arc<Request>,
        accept: &mut (dyn FnMut(Response) -> bool + Send),
    ) -> (Tally, Option<ReplicaError>) {
        let mut retry = self.layout_retry();
        let mut stream = Cow::Borrowed(stream);
        let mut earlier = None;
        loop {
            let is_certain = |tally: &Tally| tally.outcome().is_some();
            let PollRound { tally, error, has_view_mismatch } =
                self.poll_until(&stream, request.clone(), accept, is_certain).await;

            // A rejection does not undo an earlier round (RejectedMeansNotStored).
            let is_rejected = |it: &Tally| it.outcome() == Some(QuorumOutcome::NotStored);
            let tally =
                earlier.filter(|it| is_rejected(&tally) && !is_rejected(it)).unwrap_or(tally);
            if tally.has_quorum() || !has_view_mismatch {
                return (tally, error);
            }

            let Some(next) = retry.next_round(&stream).await else { return (tally, error) };
            Arc::make_mut(&mut request).set_view(next.view.id());
            stream = Cow::Owned(next);
            earlier = Some(tally);
        }
    }

    /// Like [`Self::poll`], but waits until every replica has responded or failed. The request is
    /// not repeated, because it may rest on what exactly these replicas have reported.
    pub(crate) async fn poll_all(
        &self,
        stream: &StreamRef,
        request: Request,
        mut accept: impl FnMut(Response) -> bool + Send,
    ) -> (Tally, Option<ReplicaError>) {
        let round =
            self.poll_until(stream, Arc::new(request), &mut accept, Tally::is_complete).await;
        (round.tally, round.error)
    }

    async fn poll_until(
        &self,
        stream: &StreamRef,
        request: Arc<Request>,
        accept: &mut (dyn FnMut(Response) -> bool + Send),
        is_enough: fn(&Tally) -> bool,
    ) -> PollRound {
        let mut tally = Tally::new(stream.view.clone());
        let mut error = None;
        let has_view_mismatch = self
            .broadcast(stream, QuorumRequest::new(request), None, |node, response| {
                match response {
                    Ok(Response::Rejected(reason)) => {
                        error = Some(reason);
                        tally.record_no(node);
                    }
                    Err(CallError::NotSent) => tally.record_no(node),
                    Ok(response) => {
                        if accept(response) {
                            tally.record_yes(node);
                        } else {
                            tally.record_lost(node);
                        }
                    }
                    Err(CallError::Lost) => tally.record_lost(node),
                }
                is_enough(&tally)
            })
            .await;

        PollRound { tally, error, has_view_mismatch }
    }

    /// Seals a stream at a majority of its replicas, so that no later send can succeed
    /// (SealedQueuesRejectSends).
    #[boxed]
    pub async fn seal(&self, stream: &StreamRef, seal: Seal) -> QuorumOutcome {
        let request = Request::Seal(stream.header(), seal);
        let (tally, _) = self.poll(stream, request, |response| response == Response::Sealed).await;
        tally.outcome().unwrap_or(QuorumOutcome::Unknown)
    }

    /// Returns the highest message count among a majority of the replicas, or `None` if no majority
    /// responds. If `seal` is given, each replica seals the stream before counting. An unsealed
    /// replica could still accept a message after the other replicas have counted zero
    /// (SealedQueuesRejectSends).
    ///
    /// If one replica has messages and another has none, the first may have missed their
    /// settlement. The count is then repeated after a delay, so that repair can catch up.
    #[boxed]
    pub async fn message_count(&self, stream: &StreamRef, seal: Option<Seal>) -> Option<u64> {
        let mut attempts = 0;
        loop {
            let (min, max) = self.message_count_range(stream, seal.clone()).await?;
            attempts += 1;
            if min > 0 || max == 0 || attempts == COUNT_ATTEMPTS_MAX {
                return Some(max);
            }
            tokio::time::sleep(CATCH_UP_DELAY).await;
        }
    }

    /// Returns the lowest and highest message counts among a majority of the replicas.
    async fn message_count_range(
        &self,
        stream: &StreamRef,
        seal: Option<Seal>,
    ) -> Option<(u64, u64)> {
        let mut min = u64::MAX;
        let mut max = 0;
        let accept = |response| {
            let Some(count) = reported_count(response) else { return false };
            min = min.min(count);
            max = max.max(count);
            true
        };

        let count = Request::Stats(stream.header());
        let request = match seal {
            Some(seal) => Request::Batch(vec![Request::Seal(stream.header(), seal), count]),
            None => count,
        };
        let (tally, _) = self.poll(stream, request, accept).await;
        tally.has_quorum().then_some((min, max))
    }
}

/// Returns the message count in a response. A seal in the same request must have succeeded.
fn reported_count(response: Response) -> Option<u64> {
    match response {
        Response::Batch(responses) => match responses[..] {
            [Response::Sealed, Response::Count(count)] => Some(count),
            _ => None,
        },
        Response::Count(count) => Some(count),
        _ => None,
    }
}
