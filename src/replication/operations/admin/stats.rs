//! Message counts and replica status. The results are estimates, and no decision depends on them.
//! Every replica is queried, because any of them may have missed changes.

use crate::operations::Operations;
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::stream_cell::{Side, StreamCell};
use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{COUNT_TIMEOUT, WINDOW_MESSAGES_MAX};
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::{Counts, Depth, MessageStatus, Stream};
use tokio::time::timeout;

/// The time that a request may spend on disk to find the oldest message. A scan that takes longer
/// continues with the next request.
pub(crate) const OLDEST_SCAN_TIMEOUT: Duration = Duration::from_millis(250);

/// A reader's message counts by state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    pub depth: Depth,
    /// Number of consumers waiting on this node.
    pub waiting: usize,
}

impl Stats {
    /// Returns the number of messages in one state.
    pub fn count(&self, status: MessageStatus) -> u64 {
        self.depth.count(status)
    }
}

/// A stream's totals across all its readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Number of distinct messages.
    pub messages: u64,
    /// Total stored size of the messages.
    pub bytes: u64,
    /// Whether purged rows are still being deleted.
    pub is_being_purged: bool,
    pub kept: Kept,
}

/// The messages that a topic keeps for replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    pub messages: u64,
    /// Total stored size of the messages.
    pub bytes: u64,
}

impl Kept {
    pub(crate) fn of(state: &Stream) -> Self {
        let Counts { ready, delayed, bytes, .. } = state.counts(SubscriptionId::HISTORY);
        Self { messages: ready + delayed, bytes }
    }
}

/// The combined counts of a stream's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumStats {
    /// The counts of the median replica.
    pub stats: Stats,
    /// Whether the replicas disagree or one of them did not respond.
    pub is_estimate: bool,
}

/// The state of a replica, as observed by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// The replica is not known to be behind. It may lack changes that are younger than
    /// [`tertulia_base::limits::REPLICA_LAG_THRESHOLD`], plus a few seconds to detect that.
    InSync,
    /// The replica lacks older changes, does not report what it has, or has not caught up since it
    /// was unreachable.
    Behind,
    /// The replica's node does not respond.
    Unreachable,
}

/// How far another node lags behind this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLag {
    /// Number of streams on which the node is behind.
    pub streams: u64,
    /// The longest time that any of these streams has been behind.
    pub oldest: Duration,
}

impl Operations {
    /// Counts a reader's messages on the local replica.
    pub(crate) async fn local_stats(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Stats, ReplicaError> {
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        _ = timeout(OLDEST_SCAN_TIMEOUT, self.scan_for_oldest(&cell, stream, reader)).await;
        let depth = replica.decide(&cell, reader, |state, _| state.depth(reader));
        Ok(Stats { depth, waiting: cell.waiter_count(reader) })
    }

    /// Finds a reader's oldest message, if it is only on disk. This function may be canceled at any
    /// point, and the next call continues from there.
    pub(crate) async fn scan_for_oldest(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) {
        // The oldest message is usually the first one.
        let mut limit = 16;
        while cell.inspect(|state| state.needs_oldest_scan(reader)) {
            let notifier = cell.notifier(reader, Side::Ready);
            let _lock = notifier.refill_lock.lock().await;
            let Some(after) = cell.inspect(|state| state.start_oldest_scan(reader)) else { return };
            let page = self.scan_positions(stream, reader, Some(after), limit).await;
            let Ok((positions, next)) = page else { return };
            cell.inspect(|state| state.finish_oldest_scan(reader, &positions));
            if next.is_none() {
                return;
            }
            limit = WINDOW_MESSAGES_MAX;
        }
    }

    /// Returns a stream's totals across all its readers, counting each message once. Does not read
    /// from disk.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable.
    #[boxed]
    pub async fn totals(&self, stream: &StreamRef) -> Result<Totals, ReplicaError> {
        let Route::Remote(nodes) = self.coordinator.route_to_replica(stream) else {
            return self.local_totals(stream).await;
        };
        match self
            .forward_repeatable(nodes, stream, ForwardRequest::Totals(stream.version()))
            .await?
        {
            ForwardResult::Totals(totals) => Ok(totals),
            _ => Err(ReplicaError::Overloaded),
        }
    }

    pub(crate) async fn local_totals(&self, stream: &StreamRef) -> Result<Totals, ReplicaError> {
        let cell = self.replica.cell(stream.generation).await?;
        Ok(cell.decide(|state| Totals {
            messages: state.count(),
            bytes: state.bytes(),
            is_being_purged: !state.unswept_readers().is_empty(),
            kept: Kept::of(state),
        }))
    }

    /// Counts a reader's messages. Returns the median of the responding replicas, because the
    /// median replica reflects what a majority has decided.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if no replica returns counts.
    #[boxed]
    pub async fn stats(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<QuorumStats, ReplicaError> {
        let local_node = self.replica.node();
        let replicas = stream.view.replicas();
        let count = replicas.len();
        let counting = replicas
            .into_iter()
            .map(|node| self.stats_from(node, node == local_node, stream, reader));
        let mut reports = Vec::with_capacity(count);
        let mut last_error = ReplicaError::Overloaded;
        for response in join_all(counting).await {
            match response {
                Ok(stats) => reports.push(stats),
                Err(error) => last_error = error,
            }
        }
        let Some(first) = reports.first() else { return Err(last_error) };
        let counts = |stats: &Stats| (stats.depth.messages, stats.depth.bytes);
        let is_equal = |other: &Stats| counts(other) == counts(first);
        Ok(QuorumStats {
            stats: median(&reports),
            is_estimate: reports.len() < count || !reports.iter().all(is_equal),
        })
    }

    fn stats_from<'a>(
        &'a self,
        node: NodeId,
        is_local: bool,
        stream: &'a StreamRef,
        reader: SubscriptionId,
    ) -> BoxFuture<'a, Result<Stats, ReplicaError>> {
        async move {
            if is_local {
                return self.local_stats(stream, reader).await;
            }
            let operation = ForwardRequest::Stats(stream.version(), reader);
            let timeouts = (stream.deadline.remaining().min(COUNT_TIMEOUT), Duration::ZERO);
            match self.forward_while_healthy((node, stream), operation, timeouts).await {
                Ok(ForwardResult::Stats(stats)) => Ok(stats),
                Ok(ForwardResult::Rejected(error)) => Err(error),
                _ => Err(ReplicaError::Overloaded),
            }
        }
        .boxed()
    }

    /// Returns the number of streams that each member replicates.
    #[boxed]
    pub async fn streams_by_member(&self) -> BTreeMap<NodeId, u64> {
        let spawn = self.replica.spawn().clone();
        let catalog = Arc::clone(self.replica.catalog());
        let layout = self.coordinator.layouts().current();
        let count = move || {
            let mut slots = BTreeMap::<(u16, usize), u64>::new();
            for (stream, factor) in catalog.replication_factors() {
                *slots.entry((layout.placement.slot_of(stream), factor)).or_default() += 1;
            }
            let mut counts = BTreeMap::new();
            for ((slot, factor), streams) in slots {
                for node in layout.placement.view_of_slot(slot, factor).replicas() {
                    *counts.entry(node).or_default() += streams;
                }
            }
            counts
        };
        // Count on a blocking thread, because there may be a very large number of streams.
        blocking(&*spawn, count).await
    }

    /// Returns the observed state of a stream's replica on `node`. If this node does not replicate
    /// the stream, the state only reflects whether `node` is reachable.
    pub fn sync_state(&self, node: NodeId, stream: Generation) -> SyncState {
        if !self.coordinator.is_up(node) {
            return SyncState::Unreachable;
        }
        match self.repairer.lagging().get(&node).is_some_and(|it| it.contains_key(&stream)) {
            true => SyncState::Behind,
            false => SyncState::InSync,
        }
    }

    /// Returns how far `node` lags behind this node, on the streams that both replicate. Replicas
    /// that the layout change in progress adds are not counted.
    pub fn lag_of(&self, node: NodeId) -> NodeLag {
        let lagging = self.repairer.lagging();
        let lags = lagging.get(&node).into_iter().flat_map(BTreeMap::values);
        lags.filter(|lag| !lag.is_new_replica).fold(NodeLag::default(), |acc, lag| NodeLag {
            streams: acc.streams + 1,
            oldest: acc.oldest.max(lag.since.elapsed()),
        })
    }

    /// Returns the number of streams that have a replica on an unreachable node, or that count
    /// toward [`Self::lag_of`] for some node. Scans the catalog if a node is unreachable.
    pub fn under_replicated_count(&self) -> usize {
        let layouts = self.coordinator.layouts();
        let mut streams = BTreeSet::new();
        for (stream, lag) in self.repairer.lagging().values().flatten() {
            if !lag.is_new_replica {
                streams.insert(*stream);
            }
        }
        let mut offline = layouts.peers();
        offline.retain(|node| !self.coordinator.is_up(*node));
        if layouts.is_voter() && !offline.is_empty() {
            let layout = layouts.current();
            for (stream, factor) in self.replica.catalog().replication_factors() {
                let view = layout.placement.view_of(stream, factor);
                if offline.iter().any(|node| view.contains(*node)) {
                    streams.insert(stream);
                }
            }
        }
        streams.len()
    }
}

/// Returns the stats of the median replica by message count, or the upper median for an even number
/// of replicas. All counts come from one replica, because per-field medians would not add up: a
/// message that is ready on one replica, leased on another and dead on the third would not be
/// counted at all. Waiting consumers are summed, because each waits on only one node.
fn median(reports: &[Stats]) -> Stats {
    let mut sorted: Vec<&Depth> = reports.iter().map(|stats| &stats.depth).collect();
    sorted.sort_unstable_by_key(|it| (it.total(), it.messages, it.bytes, it.oldest_due_ms));
    let waiting = reports.iter().map(|stats| stats.waiting).sum();
    Stats { depth: Depth::clone(sorted[sorted.len() / 2]), waiting }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(ready: u64, leased: u64, waiting: usize) -> Stats {
        let messages = [ready, leased, 0, 0, 0];
        Stats { depth: Depth { messages, bytes: 10, ..Depth::default() }, waiting }
    }

    #[test]
    fn one_stale_replica_does_not_affect_the_median() {
        let reports = [stats(2, 0, 1), stats(0, 2, 0), stats(0, 2, 3)];
        assert_eq!(median(&reports), stats(0, 2, 4));
        assert_eq!(median(&reports[..1]), stats(2, 0, 1));
    }

    #[test]
    fn message_in_a_different_state_on_each_replica_is_counted_once() {
        let mut dead = stats(0, 0, 0);
        dead.depth.messages[MessageStatus::Dead as usize] = 3;
        let result = median(&[stats(3, 0, 0), stats(0, 3, 0), dead]);
        assert_eq!(result.depth.total(), 3);
    }
}
