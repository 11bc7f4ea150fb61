//! When replicas compare their streams: after every change, when a peer comes back, when the digests of
//! their slots differ, and before a receiver is told that a queue is empty.

use super::Repairer;
use super::pull::PeerCopy;
use super::{RepairAnswer, RepairRequest};
use crate::quorum::coordinator::StreamRef;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{COMPARE_PERIOD, COMPARE_SLOTS_PERIOD, COMPARE_STREAMS_MAX};
use tertulia_base::roster::{Roster, Worker};
use tertulia_protocol::layout::view::View;
use tertulia_protocol::op::ReplicaRefusal;
use tertulia_protocol::quorum::covers;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long a peer has to compare digests.
const COMPARE_TIME: Duration = Duration::from_secs(5);
/// The shortest time between two rounds.
const PAUSE: Duration = Duration::from_millis(100);

impl Repairer {
    /// Compares with all other nodes that the layout names, as it changes. Runs for ever.
    pub(crate) async fn run_all_comparisons(&self, roster: &Roster) {
        let (layouts, replica) = (self.coordinator.layouts(), &self.replica);
        let (mut comparing, mut met) = (FuturesUnordered::new(), BTreeSet::new());
        // Which comparisons were due is forgotten at a restart, so all streams are compared. Streams that
        // this node replicates later are copied, and other differences show in the digests of the slots.
        for generation in replica.catalog().streams() {
            replica.unrepaired().note(generation);
        }
        loop {
            let others = layouts.others();
            // One loop per peer: a slow or dead one does not delay the others.
            for peer in others.difference(&met).copied() {
                let worker = roster.enter(format!("repair with {peer}"));
                comparing.push(self.run_comparisons(peer, worker));
            }
            met = others;
            let next = layouts.after(layouts.now().seats.version);
            tokio::pin!(next);
            loop {
                tokio::select! {
                    _ = &mut next => break,
                    Some(()) = comparing.next() => {}
                }
            }
        }
    }

    /// Compares streams with one peer, for as long as the layout names it.
    async fn run_comparisons(&self, peer: NodeId, worker: Worker) {
        let replica = &self.replica;
        let (news, mut slots) = (replica.unrepaired().news_of(peer), None::<Instant>);
        while self.coordinator.layouts().others().contains(&peer) {
            tokio::select! {
                () = self.rest() => {}
                () = news.notified() => tokio::time::sleep(PAUSE).await,
            }
            // Streams for whose messages a receiver waits are compared whether they have changed or not
            // [R26].
            for generation in replica.awaited() {
                replica.unrepaired().note(generation);
            }
            self.distribute();
            worker.begins();
            let obstacle = self.compare_with(peer).await;
            replica.unrepaired().compared(peer);
            let is_due = slots.is_none_or(|at| at.elapsed() >= COMPARE_SLOTS_PERIOD);
            // A peer that does not answer is asked as soon as it is back.
            if is_due && obstacle.is_none() && self.compare_slots(peer).await {
                slots = Some(Instant::now());
            }
            worker.rests(replica.unrepaired().all_since(peer).len(), obstacle);
        }
        replica.unrepaired().leave(peer);
    }

    /// Sleeps for a second, more or less.
    pub(crate) async fn rest(&self) {
        let jitter = Duration::from_millis(self.coordinator.rng().below(200));
        tokio::time::sleep(COMPARE_PERIOD - Duration::from_millis(100) + jitter).await;
    }

    fn distribute(&self) {
        let me = self.replica.node();
        let (unrepaired, now) = (self.replica.unrepaired(), Instant::now());
        for generation in unrepaired.take_changed() {
            let Some(stream) = self.coordinator.stream_of(generation) else { continue };
            let replicas = stream.view.replicas();
            if replicas.contains(&me) {
                for peer in replicas.into_iter().filter(|node| *node != me) {
                    unrepaired.put_back(peer, [(generation, now)]);
                }
            }
        }
    }

    /// Makes the comparisons that are due with one peer, and catches up where it knows more. Returns what
    /// was in the way.
    async fn compare_with(&self, peer: NodeId) -> Option<String> {
        let replica = &self.replica;
        let unrepaired = replica.unrepaired();
        let mut due = unrepaired.take_for(peer, COMPARE_STREAMS_MAX);
        // A peer that was down may not know yet that it no longer replicates a stream. What it has is old,
        // and may have been settled and forgotten.
        due.retain(|stream, _| {
            self.coordinator.stream_of(*stream).is_none_or(|it| it.view.has(peer))
        });
        if due.is_empty() {
            return None;
        }
        let (mut digests, mut holed) = (Vec::with_capacity(due.len()), Vec::new());
        for (generation, since) in &due {
            match replica.cell(*generation).await {
                Ok(cell) => {
                    digests.push((*generation, replica.digest(&cell)));
                    if cell.decide(|stream| stream.count_holes()) > 0 {
                        holed.push(*generation);
                    }
                }
                // It is deleted.
                Err(ReplicaRefusal::Sealed) => {}
                Err(_) => unrepaired.put_back(peer, [(*generation, *since)]),
            }
        }
        let request = RepairRequest::Compare(replica.node(), digests);
        let answer = match self.coordinator.peers().get(peer) {
            Some(peer) => super::wire::ask(&*peer, &request, COMPARE_TIME).await.ok(),
            None => None,
        };
        let Some(RepairAnswer::Differ(mut differ)) = answer else {
            unrepaired.put_back(peer, due);
            return Some("the node does not answer".to_owned());
        };
        // A peer with the same digest may have a message undamaged that is a hole here.
        holed.retain(|generation| !differ.contains(generation));
        differ.extend(holed);
        let mut obstacle = None;
        for generation in differ {
            if let Some(stream) = self.coordinator.stream_of(generation)
                && let Err(error) = self.catch_up_calmly(&stream, peer).await
            {
                tracing::debug!(%error, %peer, stream = %generation, "a comparison broke off");
                obstacle = Some(error.to_string());
            }
            // The stream stays due until a comparison finds no difference.
            unrepaired.put_back(peer, due.get(&generation).map(|since| (generation, *since)));
        }
        obstacle
    }

    /// Compares a stream with a read quorum of its replicas, so that no message that a majority has can be
    /// missed. A replica with holes that this one cannot fill does not count for the quorum [R13]; but
    /// if all peers have answered, there is nothing more to find.
    ///
    /// Returns whether it succeeded.
    pub(crate) async fn confirm(&self, stream: &StreamRef, began: Instant) -> bool {
        if stream.view.replicas() == [self.replica.node()] {
            return true;
        }
        let Ok(cell) = self.replica.cell(stream.generation).await else { return false };
        let failed = &AtomicBool::new(false);
        let ask = |peer| async move {
            let copy = self.take_in_from(stream, peer, false).await;
            failed.fetch_or(copy.is_err(), Ordering::Relaxed);
            matches!(copy, Ok((PeerCopy::Whole, _)))
        };

        self.ask_quorum(stream, &cell.confirmed, began, covers, ask).await
            || !failed.load(Ordering::Relaxed)
    }

    /// Asks every replica of a stream, this node included. `None` unless all of them answer.
    pub(crate) async fn ask_every(
        &self,
        stream: &StreamRef,
        request: RepairRequest,
    ) -> Option<Vec<(NodeId, RepairAnswer)>> {
        let (replica, request) = (&self.replica, &request);
        let ask = |node| async move {
            let request = request.clone();
            let answer = match node == replica.node() {
                true => replica.answer_repair(request).await,
                false => self.ask_repair(node, request).await.ok()?,
            };
            Some((node, answer))
        };
        let answers = join_all(stream.view.replicas().into_iter().map(ask)).await;
        answers.into_iter().collect()
    }

    /// Asks the other replicas until `is_quorum` holds for this node and those that have responded. One round serves
    /// all callers that waited when it began; `last` has that time.
    pub(crate) async fn ask_quorum<F: Future<Output = bool> + Send>(
        &self,
        stream: &StreamRef,
        last: &Mutex<Option<Instant>>,
        began: Instant,
        is_quorum: fn(&View, &BTreeSet<NodeId>) -> bool,
        ask: impl Fn(NodeId) -> F + Sync,
    ) -> bool {
        let mut last = last.lock().await;
        if last.is_some_and(|at| at >= began) {
            return true;
        }
        let (me, at) = (self.replica.node(), Instant::now());
        let others = stream.view.replicas().into_iter().filter(|node| *node != me);
        let ask = &ask;
        let mut asked: FuturesUnordered<_> =
            others.map(|peer| async move { (peer, ask(peer).await) }).collect();
        let mut voters = BTreeSet::from([me]);
        while !is_quorum(&stream.view, &voters) {
            match asked.next().await {
                Some((peer, true)) => _ = voters.insert(peer),
                Some((_, false)) => {}
                None => return false,
            }
        }
        *last = Some(at);
        true
    }
}
