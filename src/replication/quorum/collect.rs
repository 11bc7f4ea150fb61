//! Collects the responses to a request that was sent to all replicas.

use super::coordinator::{Coordinator, StreamRef};
use super::deadline::Deadline;
use super::peers::CallError;
use super::responses::{ResponseReceiver, Responses};
use super::spares::{NodeList, SpareRound};
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::Response;
use tertulia_protocol::quorum::is_quorum;
use tokio::time::Instant;

impl Coordinator {
    /// Passes responses to `on_response` until the outcome is certain or the deadline expires.
    /// Flushes the spares if their votes are needed.
    ///
    /// If a majority has responded without agreeing, replicas that have stopped responding count as
    /// lost after `patience` (SplitVotesSkipSilentReplicas). If that is `None`, they are awaited
    /// until the deadline.
    pub(super) async fn collect(
        &self,
        mut receiver: ResponseReceiver,
        replicas: &[NodeId],
        mut round: Option<SpareRound>,
        stream: &StreamRef,
        patience: Option<Duration>,
        on_response: &mut (dyn FnMut(NodeId, Result<Response, CallError>) -> bool + Send),
    ) {
        let expires_at = Instant::now() + stream.deadline.remaining();
        let mut pending = NodeList::from_slice(replicas);
        let mut failed = Vec::new();
        let mut process = |pending: &mut NodeList, failed: &mut Vec<_>, responses: Responses| {
            responses.into_iter().any(|(node, response)| {
                pending.retain(|n| *n != node);
                failed.extend(response.is_err().then_some(node));
                on_response(node, response)
            })
        };

        let mut may_give_up = false;
        while !pending.is_empty() {
            let flush_at =
                round.as_ref().filter(|round| round.has_spares()).map(|round| round.flush_at);
            let until = flush_at.map_or(expires_at, |at| at.min(expires_at));
            let responses = tokio::select! {
                biased;
                responses = tokio::time::timeout_at(until, receiver.next()) => responses,
                // Boxed so that this rare wait does not increase the size of every request's future.
                () = async { Box::pin(self.wait_until_unresponsive(&pending, patience.unwrap_or_default())).await }, if may_give_up => break,
            };
            let is_late = responses.is_err();
            if is_late && until == expires_at {
                break;
            }

            if process(&mut pending, &mut failed, responses.unwrap_or_default()) {
                return round
                    .map_or((), |round| self.spares.finish_round(&round, replicas, &pending));
            }

            let has_responded = |node: &&NodeId| !pending.contains(node) && !failed.contains(node);
            may_give_up = patience.is_some()
                && rule_on(Rule::SplitVotesSkipSilentReplicas)
                && is_quorum(
                    &stream.view,
                    &replicas.iter().filter(has_responded).copied().collect(),
                );

            if let Some(round) = round.as_mut().filter(|it| is_late || it.needs_spares(&pending)) {
                let spares = round.next_flush().into_iter().filter(|node| pending.contains(node));
                self.flush_spares(spares, stream.deadline);
            }
        }

        // The wait is over. Count the responses that have arrived, and any other replica as lost.
        if process(&mut pending, &mut failed, receiver.into_remaining()) {
            return;
        }
        for node in pending {
            on_response(node, Err(CallError::Lost));
        }
    }

    async fn wait_until_unresponsive(&self, nodes: &[NodeId], patience: Duration) {
        let local_node = self.deps.replica.node();
        let health = self.deps.peers.health();
        health
            .wait_for(|health| nodes.iter().all(|node| !health.can_call(local_node, *node)))
            .await;
        tokio::time::sleep(patience).await;
    }

    /// If `node` is a spare, waits until the other replicas should have answered a majority read.
    /// Reading from a spare forces the fsync that it has deferred.
    pub(crate) async fn wait_if_spare(&self, stream: &StreamRef, node: NodeId) {
        if let Some(read_at) = self.spares.read_at(&stream.view.replicas(), node) {
            tokio::time::sleep_until(read_at).await;
        }
    }

    fn flush_spares(&self, spares: impl Iterator<Item = NodeId>, deadline: Deadline) {
        let spares = spares.filter(|node| self.spares.claim_flush(*node));
        for peer in spares.filter_map(|node| self.deps.peers.get(node)) {
            metrics::counter!("tertulia_deferred_syncs_forced_total").increment(1);
            self.deps.replica.spawn().task(peer.flush(deadline.remaining()));
        }
    }
}
