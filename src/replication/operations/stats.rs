//! How many messages there are, and which nodes have copies of them. These are estimates: a replica may have
//! missed changes, so each is asked, and no decision depends on the result.

use super::Operations;
use super::browse::Stats;
use super::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{COUNT_TIMEOUT, REPLICA_LAG_THRESHOLD};
use tertulia_protocol::op::ReplicaError;

/// What the replicas of a stream count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumStats {
    /// The counts of the median replica.
    pub stats: Stats,
    /// The replicas differ, or one did not answer.
    pub is_estimate: bool,
}

/// How a replica seems to stand, seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// It has what this node has.
    InSync,
    /// For longer than [`REPLICA_LAG_THRESHOLD`] it was not seen to have what this node has.
    Behind,
    /// It does not answer.
    Unreachable,
}

/// What a node may lack, seen from this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLag {
    /// Streams of which it was not seen to have all.
    pub streams: u64,
    /// How long the oldest of them has been so.
    pub oldest: Duration,
}

impl Operations {
    /// Counts a reader's messages: the median of all replicas that answer, as the median one knows what a
    /// majority has decided.
    ///
    /// # Errors
    /// [`ReplicaError`], when no replica can tell.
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
        let is_equal = |other: &Stats| other.to_array()[..5] == first.to_array()[..5];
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
            match self
                .forward(node, operation, stream.deadline.remaining().min(COUNT_TIMEOUT))
                .await
            {
                Ok(ForwardResult::Stats(stats)) => Ok(stats),
                Ok(ForwardResult::Rejected(error)) => Err(error),
                _ => Err(ReplicaError::Overloaded),
            }
        }
        .boxed()
    }

    /// Of how many streams each member keeps copies.
    pub async fn streams_by_member(&self) -> BTreeMap<NodeId, u64> {
        let spawn = self.replica.spawn().clone();
        let (catalog, layout) =
            (Arc::clone(self.replica.catalog()), self.coordinator.layouts().current());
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
        // There may be very many of them.
        blocking(&*spawn, count).await
    }

    /// How a replica of a stream seems to stand. For a stream that this node does not replicate, it only
    /// knows whether the node answers.
    #[must_use]
    pub fn sync_state(&self, node: NodeId, stream: Generation) -> SyncState {
        if !self.coordinator.is_up(node) {
            return SyncState::Unreachable;
        }
        let since = self.replica.repair_queue().due_since(node, stream);
        match since.is_some_and(|since| since.elapsed() > REPLICA_LAG_THRESHOLD) {
            true => SyncState::Behind,
            false => SyncState::InSync,
        }
    }

    /// What a node may lack of what this one has.
    #[must_use]
    pub fn lag_of(&self, node: NodeId) -> NodeLag {
        let is_up = self.coordinator.is_up(node);
        let since = self.replica.repair_queue().due_times(node);
        let ages = since.into_iter().map(|since| since.elapsed());
        ages.filter(|age| !is_up || *age > REPLICA_LAG_THRESHOLD).fold(
            NodeLag::default(),
            |acc, age| NodeLag { streams: acc.streams + 1, oldest: acc.oldest.max(age) },
        )
    }
}

/// The counts of the median replica by number of messages; of an even number, the upper one. All come from
/// one replica, as counts of several would not add up: a message that is ready at one, leased at the next and
/// dead at the third would be nowhere. Receivers wait at one node each, so those are added up.
fn median(reports: &[Stats]) -> Stats {
    let mut sorted = reports.to_vec();
    sorted.sort_unstable_by_key(|stats| {
        (stats.ready + stats.leased + stats.delayed + stats.dead, stats.to_array())
    });
    let waiting = reports.iter().map(|stats| stats.waiting).sum();
    Stats { waiting, ..sorted[sorted.len() / 2] }
}

impl Stats {
    /// All that is counted of messages, in the order of the fields.
    fn to_array(&self) -> [u64; 6] {
        [self.ready, self.leased, self.delayed, self.dead, self.bytes, self.oldest_age_ms]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(ready: u64, leased: u64, waiting: usize) -> Stats {
        Stats { ready, leased, waiting, bytes: 10, ..Stats::default() }
    }

    #[test]
    fn one_stale_replica_does_not_affect_the_median() {
        let reports = [stats(2, 0, 1), stats(0, 2, 0), stats(0, 2, 3)];
        assert_eq!(median(&reports), stats(0, 2, 4));
        assert_eq!(median(&reports[..1]), stats(2, 0, 1));
    }

    #[test]
    fn message_in_a_different_state_on_each_replica_is_counted_once() {
        let dead = Stats { dead: 3, ..stats(0, 0, 0) };
        let result = median(&[stats(3, 0, 0), stats(0, 3, 0), dead]);
        assert_eq!(result.ready + result.leased + result.delayed + result.dead, 3);
    }
}
