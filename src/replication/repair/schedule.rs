//! When replicas compare their streams: after every change, when a peer comes back, when the digests of
//! their slots differ, and before a receiver is told that a queue is empty.

use super::Repairer;
use super::pull::PeerCopy;
use super::{RepairRequest, RepairResponse};
use crate::quorum::coordinator::StreamRef;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{COMPARE_INTERVAL, COMPARE_SLOTS_INTERVAL, COMPARE_STREAMS_MAX};
use tertulia_base::tasks::{Task, TaskRegistry};
use tertulia_protocol::layout::view::View;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::quorum::is_read_quorum;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long a peer has to compare digests.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two rounds.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(100);

impl Repairer {
    /// Compares with all other nodes that the layout names, as it changes. Runs for ever.
    pub(crate) async fn run_all_comparisons(&self, tasks: &TaskRegistry) {
        let (layouts, replica) = (self.coordinator.layouts(), &self.replica);
        let (mut comparisons, mut known_peers) = (FuturesUnordered::new(), BTreeSet::new());
        // Which comparisons were due is forgotten at a restart, so all streams are compared. Streams that
        // this node replicates later are copied, and other differences show in the digests of the slots.
        for generation in replica.catalog().streams() {
            replica.repair_queue().mark_changed(generation);
        }
        loop {
            let peers = layouts.peers();
            // One loop per peer: a slow or dead one does not delay the others.
            for peer in peers.difference(&known_peers).copied() {
                let task = tasks.register(format!("repair:{peer}"));
                comparisons.push(self.run_comparisons(peer, task));
            }
            known_peers = peers;
            let next = layouts.wait_for_newer(layouts.current().layout.version);
            tokio::pin!(next);
            loop {
                tokio::select! {
                    _ = &mut next => break,
                    Some(()) = comparisons.next() => {}
                }
            }
        }
    }

    /// Compares streams with one peer, for as long as the layout names it.
    async fn run_comparisons(&self, peer: NodeId, task: Task) {
        let replica = &self.replica;
        let (signal, mut slots_compared_at) =
            (replica.repair_queue().signal_for(peer), None::<Instant>);
        while self.coordinator.layouts().peers().contains(&peer) {
            tokio::select! {
                () = self.sleep_with_jitter() => {}
                () = signal.notified() => tokio::time::sleep(ROUND_INTERVAL_MIN).await,
            }
            // Streams for whose messages a receiver waits are compared whether they have changed or not
            // [R26].
            for generation in replica.awaited_streams() {
                replica.repair_queue().mark_changed(generation);
            }
            self.queue_changed_streams();
            task.start_run();
            let last_error = self.compare_with(peer).await;
            replica.repair_queue().finish_round(peer);
            let is_due = slots_compared_at.is_none_or(|at| at.elapsed() >= COMPARE_SLOTS_INTERVAL);
            // A peer that does not answer is asked as soon as it is back.
            if is_due && last_error.is_none() && self.compare_slots(peer).await {
                slots_compared_at = Some(Instant::now());
            }
            task.finish_run(replica.repair_queue().due_times(peer).len(), last_error);
        }
        replica.repair_queue().remove_peer(peer);
    }

    /// Sleeps for a second, more or less.
    pub(crate) async fn sleep_with_jitter(&self) {
        let jitter = Duration::from_millis(self.coordinator.rng().below(200));
        tokio::time::sleep(COMPARE_INTERVAL - Duration::from_millis(100) + jitter).await;
    }

    fn queue_changed_streams(&self) {
        let local_node = self.replica.node();
        let (queue, now) = (self.replica.repair_queue(), Instant::now());
        for generation in queue.take_changed() {
            let Some(stream) = self.coordinator.find_stream(generation) else { continue };
            let replicas = stream.view.replicas();
            if replicas.contains(&local_node) {
                for peer in replicas.into_iter().filter(|node| *node != local_node) {
                    queue.requeue(peer, [(generation, now)]);
                }
            }
        }
    }

    /// Makes the comparisons that are due with one peer, and catches up where it knows more. Returns what
    /// was in the way.
    async fn compare_with(&self, peer: NodeId) -> Option<String> {
        let replica = &self.replica;
        let queue = replica.repair_queue();
        let mut due = queue.take_for(peer, COMPARE_STREAMS_MAX);
        // A peer that was down may not know yet that it no longer replicates a stream. What it has is old,
        // and may have been settled and forgotten.
        due.retain(|stream, _| {
            self.coordinator.find_stream(*stream).is_none_or(|it| it.view.contains(peer))
        });
        if due.is_empty() {
            return None;
        }
        let (mut digests, mut with_corrupt) = (Vec::with_capacity(due.len()), Vec::new());
        for (generation, since) in &due {
            match replica.cell(*generation).await {
                Ok(cell) => {
                    digests.push((*generation, replica.digest(&cell)));
                    if cell.decide(|stream| stream.corrupt_count()) > 0 {
                        with_corrupt.push(*generation);
                    }
                }
                // It is deleted.
                Err(ReplicaError::Sealed) => {}
                Err(_) => queue.requeue(peer, [(*generation, *since)]),
            }
        }
        let request = RepairRequest::Compare(replica.node(), digests);
        let response = match self.coordinator.peers().get(peer) {
            Some(peer) => super::wire::call(&*peer, &request, COMPARE_TIMEOUT).await.ok(),
            None => None,
        };
        let Some(RepairResponse::Differing(mut differing)) = response else {
            queue.requeue(peer, due);
            return Some("the node did not respond".to_owned());
        };
        // A peer with the same digest may have a message undamaged that is a hole here.
        with_corrupt.retain(|generation| !differing.contains(generation));
        differing.extend(with_corrupt);
        let mut last_error = None;
        for generation in differing {
            if let Some(stream) = self.coordinator.find_stream(generation)
                && let Err(error) = self.catch_up_in_background(&stream, peer).await
            {
                tracing::debug!(%error, %peer, stream = %generation, "failed to catch up with a peer");
                last_error = Some(error.to_string());
            }
            // The stream stays due until a comparison finds no difference.
            queue.requeue(peer, due.get(&generation).map(|since| (generation, *since)));
        }
        last_error
    }

    /// Compares a stream with a read quorum of its replicas, so that no message that a majority has can be
    /// missed. A replica with holes that this one cannot fill does not count for the quorum [R13]; but
    /// if all peers have answered, there is nothing more to find.
    ///
    /// Returns whether it succeeded.
    pub(crate) async fn sync_with_read_quorum(
        &self,
        stream: &StreamRef,
        started_at: Instant,
    ) -> bool {
        if stream.view.replicas() == [self.replica.node()] {
            return true;
        }
        let Ok(cell) = self.replica.cell(stream.generation).await else { return false };
        let has_failed = &AtomicBool::new(false);
        let query = |peer| async move {
            let copy = self.sync_from(stream, peer, false).await;
            has_failed.fetch_or(copy.is_err(), Ordering::Relaxed);
            matches!(copy, Ok((PeerCopy::Complete, _)))
        };

        self.query_quorum(stream, &cell.confirmed_at, started_at, is_read_quorum, query).await
            || !has_failed.load(Ordering::Relaxed)
    }

    /// Asks every replica of a stream, this node included. `None` unless all of them answer.
    pub(crate) async fn query_all_strict(
        &self,
        stream: &StreamRef,
        request: RepairRequest,
    ) -> Option<Vec<(NodeId, RepairResponse)>> {
        let (replica, request) = (&self.replica, &request);
        let query = |node| async move {
            let request = request.clone();
            let response = match node == replica.node() {
                true => replica.handle_repair(request).await,
                false => self.call_peer(node, request).await.ok()?,
            };
            Some((node, response))
        };
        let responses = join_all(stream.view.replicas().into_iter().map(query)).await;
        responses.into_iter().collect()
    }

    /// Asks the other replicas until `is_quorum` holds for this node and those that have responded. One round serves
    /// all callers that waited when it began; `last` has that time.
    pub(crate) async fn query_quorum<F: Future<Output = bool> + Send>(
        &self,
        stream: &StreamRef,
        last: &Mutex<Option<Instant>>,
        started_at: Instant,
        is_quorum: fn(&View, &BTreeSet<NodeId>) -> bool,
        query: impl Fn(NodeId) -> F + Sync,
    ) -> bool {
        let mut last = last.lock().await;
        if last.is_some_and(|round_started_at| round_started_at >= started_at) {
            return true;
        }
        let (local_node, round_started_at) = (self.replica.node(), Instant::now());
        let peers = stream.view.replicas().into_iter().filter(|node| *node != local_node);
        let query = &query;
        let mut calls: FuturesUnordered<_> =
            peers.map(|peer| async move { (peer, query(peer).await) }).collect();
        let mut voters = BTreeSet::from([local_node]);
        while !is_quorum(&stream.view, &voters) {
            match calls.next().await {
                Some((peer, true)) => _ = voters.insert(peer),
                Some((_, false)) => {}
                None => return false,
            }
        }
        *last = Some(round_started_at);
        true
    }
}
