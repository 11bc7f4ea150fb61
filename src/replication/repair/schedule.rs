//! Schedules stream comparisons. Replicas compare a stream after every change, when a peer comes
//! back, when their slot digests differ, and before reporting to a consumer that a queue is empty.

use super::Repairer;
use super::pull::SourceCompleteness;
use super::{RepairError, RepairRequest, RepairResponse};
use crate::quorum::coordinator::StreamRef;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{
    COMPARE_INTERVAL, COMPARE_SLOTS_INTERVAL, COMPARE_STREAMS_MAX, OPERATION_TIMEOUT,
};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::tasks::{Step, Task, TaskRunner, Wake};
use tertulia_protocol::layout::view::View;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::quorum::is_quorum;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

/// How long a read waits for this node to learn a layout that a peer already has.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of layout versions that one read tries. A layout change goes through three
/// versions.
const LAYOUT_ATTEMPTS_MAX: usize = 4;
/// The timeout for a digest comparison.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum time between two rounds.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Rounds are about one second apart.
pub(crate) const NEXT_ROUND: Wake =
    Wake::event_or(COMPARE_INTERVAL.saturating_sub(Duration::from_millis(100)))
        .jitter(Duration::from_millis(200));
/// The task that starts the comparisons. Their panics on single streams are reported under its name.
pub(crate) const REPAIR_TASK: &str = "repair";

struct Comparisons {
    repairer: Arc<Repairer>,
    peer: NodeId,
    signal: Arc<Notify>,
    slots_compared_at: Option<Instant>,
}

impl Task for Comparisons {
    const FIRST: Wake = NEXT_ROUND;

    async fn step(&mut self) -> Step {
        let repairer = &self.repairer;
        let queue = repairer.replica.repair_queue();
        if !repairer.coordinator.layouts().peers().contains(&self.peer) {
            queue.remove_peer(self.peer);
            return Step::DONE;
        }
        // Streams with waiting consumers are compared even if they have not changed [R26].
        for generation in repairer.replica.awaited_streams() {
            queue.mark_changed(generation);
        }
        repairer.queue_changed_streams();
        let error = repairer.compare_with(self.peer).await;
        queue.finish_round(self.peer);
        let is_due = self.slots_compared_at.is_none_or(|at| at.elapsed() >= COMPARE_SLOTS_INTERVAL);
        // If the peer does not respond, the slot comparison stays due and runs as soon as the peer
        // is back.
        if is_due && error.is_none() && repairer.compare_slots(self.peer).await {
            self.slots_compared_at = Some(Instant::now());
        }
        Step::next(NEXT_ROUND).backlog(queue.due_times(self.peer).len()).error(error)
    }

    async fn event(&mut self) {
        self.signal.notified().await;
        tokio::time::sleep(ROUND_INTERVAL_MIN).await;
    }
}

impl Repairer {
    /// Starts comparing streams with a peer, for as long as it is in the layout.
    pub(crate) fn start_comparisons(self: Arc<Self>, tasks: &Arc<TaskRunner>, peer: NodeId) {
        tasks.start(&format!("{REPAIR_TASK}:{peer}"), move || Comparisons {
            repairer: self.clone(),
            peer,
            signal: self.replica.repair_queue().signal_for(peer),
            slots_compared_at: None,
        });
    }

    pub(super) fn queue_changed_streams(&self) {
        let local_node = self.replica.node();
        let queue = self.replica.repair_queue();
        let now = Instant::now();
        for generation in queue.take_changed_streams() {
            let Some(stream) = self.coordinator.find_stream(generation) else { continue };
            let replicas = stream.view.replicas();
            if replicas.contains(&local_node) {
                for peer in replicas.into_iter().filter(|node| *node != local_node) {
                    queue.requeue(peer, [(generation, now)]);
                }
            }
        }
    }

    /// Runs the comparisons that are due with one peer, and catches up on the streams that differ.
    /// Returns the last error, if any.
    async fn compare_with(&self, peer: NodeId) -> Option<String> {
        let replica = &self.replica;
        let queue = replica.repair_queue();
        let mut due = queue.take_for(peer, COMPARE_STREAMS_MAX);
        // A peer that was down may not know yet that it no longer replicates a stream. Its data is
        // stale, and may include messages that were settled and forgotten. If this node no longer
        // replicates the stream, its emptied copy would differ forever.
        due.retain(|stream, _| {
            let stream = self.coordinator.find_stream(*stream);
            stream.is_none_or(|it| it.view.contains(peer) && it.view.contains(replica.node()))
        });
        if due.is_empty() {
            return None;
        }
        let mut digests = Vec::with_capacity(due.len());
        let mut with_corrupt_messages = Vec::new();
        for (generation, since) in &due.clone() {
            let inspect = async {
                let cell = replica.cell(*generation).await?;
                Ok((replica.digest(&cell), cell.decide(|stream| stream.corrupt_count())))
            };
            match replica.tasks().isolate(REPAIR_TASK, *generation, inspect).await {
                Ok(Ok((digest, corrupt_count))) => {
                    digests.push((*generation, digest));
                    if corrupt_count > 0 {
                        with_corrupt_messages.push(*generation);
                    }
                }
                // The stream was deleted.
                Ok(Err(ReplicaError::Sealed)) => _ = due.remove(generation),
                _ => queue.requeue(peer, [(*generation, *since)]),
            }
        }
        let request = RepairRequest::Compare(replica.node(), digests);
        let response = match self.coordinator.peers().get(peer) {
            Some(peer) => super::wire::call(&*peer, &request, COMPARE_TIMEOUT).await.ok(),
            None => None,
        };
        let Some(RepairResponse::Differing(mut differing)) = response else {
            queue.requeue(peer, due);
            return Some("failed to compare replicas: the peer did not respond".to_owned());
        };
        // A peer with the same digest may have an intact copy of a message that is corrupt on this
        // node.
        with_corrupt_messages.retain(|generation| !differing.contains(generation));
        differing.extend(with_corrupt_messages);
        let mut last_error = None;
        for generation in differing {
            if let Some(stream) = self.coordinator.find_stream(generation)
                && let Ok(Err(error)) = replica
                    .tasks()
                    .isolate(REPAIR_TASK, generation, self.catch_up_in_background(&stream, peer))
                    .await
            {
                tracing::debug!(%error, %peer, stream = %generation, "failed to catch up with a peer");
                // Backpressure, layout changes and deletions are not failures of this task.
                let is_expected = matches!(
                    error,
                    RepairError::Rejected(
                        ReplicaError::Overloaded | ReplicaError::NotMember | ReplicaError::Sealed
                    )
                );
                if !is_expected {
                    last_error = Some(error.to_string());
                }
            }
            // The stream stays due until a comparison finds no difference.
            queue.requeue(peer, due.get(&generation).map(|since| (generation, *since)));
        }
        last_error
    }

    /// Compares a stream with a majority of its replicas, so that no message stored on a
    /// majority is missed. Returns whether it succeeded.
    ///
    /// A peer with corrupt messages that this replica also lacks does not count toward the
    /// quorum [R13]. If all peers have responded, however, there is nothing more to find.
    pub(crate) async fn sync_with_quorum(&self, stream: &StreamRef, started_at: Instant) -> bool {
        if stream.view.replicas() == [self.replica.node()] {
            return true;
        }
        let Ok(cell) = self.replica.cell(stream.generation).await else { return false };
        let query = |peer| async move {
            let (completeness, _) = self.sync_from(stream, peer, false).await?;
            Ok(completeness == SourceCompleteness::Complete)
        };
        // Transfers over a slow link may take any time, but the caller has a deadline [R54].
        let round = self.query_quorum(stream, &cell.confirmed_at, started_at, query);
        tokio::time::timeout(OPERATION_TIMEOUT, round).await.unwrap_or(false)
    }

    /// Sends a request to a replica, which may be this one. Returns `None` if a peer does not respond
    /// or has no vote.
    pub(super) async fn call_replica(
        &self,
        node: NodeId,
        request: RepairRequest,
    ) -> Option<RepairResponse> {
        match node == self.replica.node() {
            true => Some(self.replica.handle_repair(request).await),
            false => self.call_peer(node, request).await.ok(),
        }
    }

    /// Sends a request to every replica of a stream, including this one. Returns `None` unless all
    /// of them respond.
    pub(crate) async fn query_all_strict(
        &self,
        stream: &StreamRef,
        request: RepairRequest,
    ) -> Option<Vec<(NodeId, RepairResponse)>> {
        let request = &request;
        let query =
            |node| async move { Some((node, self.call_replica(node, request.clone()).await?)) };
        let responses = join_all(stream.view.replicas().into_iter().map(query)).await;
        responses.into_iter().collect()
    }

    /// Runs `query` against a majority of the stream's replicas in the current layout, and returns
    /// whether it succeeded. `query` returns whether the peer counts toward the majority. One round
    /// serves all callers that were waiting when it started. `last_success` holds the start time of
    /// the last successful round.
    ///
    /// The stream's view may be outdated, and a majority of an outdated view can miss writes. A
    /// layout change completes only after a member of every old majority knows of it, so the round
    /// is repeated if a peer reports a newer layout [F27]. A read quorum smaller than a majority
    /// would not detect the change: with two replicas, this node alone would be such a quorum.
    pub(crate) async fn query_quorum<F: Future<Output = Result<bool, RepairError>> + Send>(
        &self,
        stream: &StreamRef,
        last_success: &Mutex<Option<Instant>>,
        started_at: Instant,
        query: impl Fn(NodeId) -> F + Sync,
    ) -> bool {
        let mut last_success = last_success.lock().await;
        if last_success.is_some_and(|round_started_at| round_started_at >= started_at) {
            return true;
        }
        let mut view = stream.view.clone();
        let round_started_at = Instant::now();
        for _ in 0..LAYOUT_ATTEMPTS_MAX {
            let has_quorum = self.query_view(&view, &query).await;
            let peer_version = self.peer_layout_version.load(Ordering::SeqCst);
            if peer_version <= view.id().version || !rule_on(Rule::ReadsRequireCurrentLayout) {
                if has_quorum {
                    *last_success = Some(round_started_at);
                }
                return has_quorum;
            }
            let activated = self.coordinator.layouts().wait_for_newer(peer_version - 1);
            if tokio::time::timeout(LAYOUT_TIMEOUT, activated).await.is_err() {
                return false;
            }
            match self.coordinator.find_stream(stream.generation) {
                Some(current) if self.coordinator.is_replica(&current) => view = current.view,
                _ => return false,
            }
        }
        false
    }

    /// Queries the other replicas until this node and the peers for which `query` returns `true`
    /// form a majority, or until all of them have responded.
    async fn query_view<F: Future<Output = Result<bool, RepairError>> + Send>(
        &self,
        view: &View,
        query: &(impl Fn(NodeId) -> F + Sync),
    ) -> bool {
        let local_node = self.replica.node();
        let peers = view.replicas().into_iter().filter(|node| *node != local_node);
        let mut calls: FuturesUnordered<_> =
            peers.map(|peer| async move { (peer, query(peer).await) }).collect();
        let mut voters = BTreeSet::from([local_node]);
        let mut has_failed = false;
        while !is_quorum(view, &voters) {
            match calls.next().await {
                Some((peer, Ok(true))) => _ = voters.insert(peer),
                Some((_, result)) => has_failed |= result.is_err(),
                None => return !has_failed,
            }
        }
        true
    }
}
