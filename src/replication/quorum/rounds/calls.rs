//! Sends the calls of a round to the replicas, and passes each vote to the operation that awaits it.

use super::backlogs::Backlogs;
use crate::quorum::deadline::Deadline;
use crate::quorum::peers::{CallError, EncodedRound, Peers, Role};
use crate::quorum::responses::ResponseSender;
use crate::quorum::spares::{self, NodeList};
use crate::replica::rows::stored_bytes;
use futures_util::future::{BoxFuture, Either};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tertulia_base::env::Spawn;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::{LeaseVote, Request, Response, Round, RoundItem, RoundVote};

/// Builds the same request with payloads, for a replica that lacks one (GrantsRequirePayload).
pub(crate) type Fallback = Arc<dyn Fn() -> Option<Request> + Send + Sync>;

/// A request to the replicas of a stream, whose votes an operation awaits.
pub(crate) struct Call {
    pub(crate) request: Arc<Request>,
    pub(crate) fallback: Option<Fallback>,
    /// The operation's deadline. The request is not sent after it (OperationsHaveDeadlines).
    pub(crate) deadline: Deadline,
    /// The replicas that may defer their fsync.
    pub(crate) spares: NodeList,
    pub(crate) responses: ResponseSender,
    /// Whether a replica could not decide the request in its round.
    pub(crate) is_repeat: bool,
}

impl Call {
    /// Returns about how many bytes a replica writes for this call.
    pub(super) fn bytes(&self) -> usize {
        match &*self.request {
            Request::Store(op) => op.envelopes.iter().map(|it| stored_bytes(it)).sum(),
            request => request.size_hint(),
        }
    }

    /// Returns a call that repeats this one with `request`, on a replica that is no spare.
    fn repeat_as(&self, request: Arc<Request>, fallback: Option<Fallback>) -> Self {
        let responses = self.responses.clone();
        let deadline = self.deadline;
        Self { request, fallback, deadline, spares: NodeList::new(), responses, is_repeat: true }
    }

    /// Passes a replica's vote to the operation, or returns the call that the replica needs first.
    fn take_vote(&self, node: NodeId, vote: RoundVote) -> Option<Self> {
        let response = match vote {
            RoundVote::Postponed => {
                return Some(self.repeat_as(self.request.clone(), self.fallback.clone()));
            }
            RoundVote::Cast(response) => Ok(response),
            RoundVote::Late => Err(CallError::NotSent),
            RoundVote::Unknown => Err(CallError::Lost),
        };

        // A panic in one stream must not fail the other calls of its round.
        let build = || catch_unwind(AssertUnwindSafe(self.fallback.as_deref()?)).ok()?;
        if let Ok(Response::Leased(votes)) = &response
            && votes.contains(&LeaseVote::NeedsPayload)
            && let Some(request) = build()
        {
            return Some(self.repeat_as(Arc::new(request), None));
        }
        self.responses.send((node, response));
        None
    }
}

/// Sends this node's own vote on a call to its operation, once the vote is durable.
pub(crate) type LocalVote = BoxFuture<'static, ()>;

/// The calls of one round.
#[derive(Default)]
pub(super) struct Calls {
    calls: Vec<Call>,
    local_votes: Vec<LocalVote>,
    /// The sum of [`Call::bytes`].
    pub(super) bytes: usize,
}

impl Calls {
    pub(super) fn of(call: Call, local_vote: Option<LocalVote>) -> Self {
        let mut calls = Self::default();
        calls.push(call, local_vote);
        calls
    }

    pub(super) fn push(&mut self, call: Call, local_vote: Option<LocalVote>) {
        self.bytes += call.bytes();
        self.calls.push(call);
        self.local_votes.extend(local_vote);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }
}

/// Calls the replicas on other nodes.
pub(crate) struct Caller {
    node: NodeId,
    peers: Peers,
    spawn: Arc<dyn Spawn>,
    /// Starts the commit of the local votes.
    flush: Box<dyn Fn() + Send + Sync>,
    backlogs: Backlogs,
}

impl Caller {
    pub(crate) fn new(
        node: NodeId,
        peers: Peers,
        spawn: Arc<dyn Spawn>,
        flush: impl Fn() + Send + Sync + 'static,
        backlog_bytes_max: usize,
    ) -> Arc<Self> {
        let flush = Box::new(flush);
        Arc::new(Self { node, peers, spawn, flush, backlogs: Backlogs::new(backlog_bytes_max) })
    }

    pub(super) fn spawner(&self) -> &Arc<dyn Spawn> {
        &self.spawn
    }

    /// Runs [`Self::send`] in the background.
    pub(super) fn spawn(self: &Arc<Self>, replicas: NodeList, calls: Calls) {
        let caller = self.clone();
        self.spawn.task(Box::pin(async move { caller.send(&replicas, calls, || ()).await }));
    }

    /// Sends `calls` to `replicas` as one round, and waits until each has responded or failed. Calls
    /// `on_majority` as soon as most have responded, so that a slow replica delays no later round.
    pub(super) async fn send(
        self: &Arc<Self>,
        replicas: &[NodeId],
        Calls { mut calls, local_votes, .. }: Calls,
        on_majority: impl FnOnce() + Send,
    ) {
        if !local_votes.is_empty() {
            (self.flush)();
        }

        let peers: NodeList = replicas.iter().copied().filter(|node| *node != self.node).collect();
        for call in calls.extract_if(.., |call| call.deadline.remaining().is_zero()) {
            peers.iter().for_each(|node| call.responses.send((*node, Err(CallError::NotSent))));
        }
        let round = if peers.is_empty() { None } else { encode(&calls) };

        // Each of these futures ends with the replica that has responded, if it did.
        let mut pending = FuturesUnordered::new();
        for vote in local_votes {
            pending.push(Either::Left(vote.map(|()| Some(self.node))));
        }
        if let Some((round, deadline)) = &round {
            let call = |node| Either::Right(self.call_peer(node, round, *deadline, &calls));
            pending.extend(peers.into_iter().map(call));
        }

        let mut responded = NodeList::new();
        while 2 * responded.len() <= replicas.len()
            && let Some(node) = pending.next().await
        {
            responded.extend(node.filter(|node| !responded.contains(node)));
        }
        on_majority();

        while pending.next().await.is_some() {}
    }

    /// Sends a round to one replica, and passes on its votes. Returns `node` if it has responded.
    async fn call_peer(
        self: &Arc<Self>,
        node: NodeId,
        round: &EncodedRound,
        deadline: Deadline,
        calls: &[Call],
    ) -> Option<NodeId> {
        let votes = match self.request_votes(node, round, deadline, calls).await {
            Ok(votes) => votes,
            Err(error) => {
                calls.iter().for_each(|call| call.responses.send((node, Err(error))));
                return None;
            }
        };

        for (call, vote) in calls.iter().zip(votes) {
            if let Some(repeated) = call.take_vote(node, vote) {
                self.spawn(NodeList::from_slice(&[node]), Calls::of(repeated, None));
            }
        }
        Some(node)
    }

    async fn request_votes(
        &self,
        node: NodeId,
        round: &EncodedRound,
        deadline: Deadline,
        calls: &[Call],
    ) -> Result<Vec<RoundVote>, CallError> {
        let peer = self.peers.get(node).ok_or(CallError::NotSent)?;
        let may_be_slow = calls.iter().any(|it| it.is_repeat || !it.request.can_share_round());
        let is_awaited =
            || !deadline.remaining().is_zero() && calls.iter().any(|it| !it.responses.is_closed());
        let entry = self.backlogs.enter(node, round.size(), may_be_slow, is_awaited).await;
        let entry = entry.ok_or(CallError::NotSent)?;

        let is_spare = spares::may_defer(round.size(), entry.position)
            && calls.iter().all(|call| call.spares.contains(&node));
        let role = if is_spare { Role::Spare } else { Role::Needed };
        let response = peer.call(round.clone(), role, deadline.remaining()).await?;

        // A vote counts only if it comes from the node that was called (OnlyReplicasVote,
        // VotersAreCountedOnce). A request that was alone is never postponed.
        let is_expected_voter = response.voter == node || !rule_on(Rule::OnlyReplicasVote);
        let is_valid =
            response.votes.len() == calls.len() && response.votes != [RoundVote::Postponed];
        if is_expected_voter && is_valid { Ok(response.votes) } else { Err(CallError::Lost) }
    }
}

/// Encodes the requests of `calls`, if there are any. Also returns the latest of their deadlines.
fn encode(calls: &[Call]) -> Option<(EncodedRound, Deadline)> {
    let latest = calls.iter().map(|call| call.deadline).max_by_key(Deadline::expires_at)?;
    let to_item = |call: &Call| {
        let early_by = latest.expires_at() - call.deadline.expires_at();
        let expires_early_ms = u32::try_from(early_by.as_millis()).unwrap_or(u32::MAX);
        RoundItem { request: call.request.clone(), expires_early_ms }
    };

    let round = Round { items: calls.iter().map(to_item).collect() };
    Some((EncodedRound::new(&round), latest))
}
