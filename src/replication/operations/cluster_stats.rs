//! The counts of all streams at once, for people to look at. No decision depends on them.
//!
//! A node counts only its copies in memory, so counting asks neither the disk nor another node. It tells other nodes
//! the counts of the streams that it dispatches: over all nodes, each stream is then counted once.

use super::Operations;
use super::stats::SyncState;
use super::wire::{ForwardRequest, ForwardResult};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::sync::{Arc, Mutex, PoisonError};
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{PEER_STATS_TIMEOUT, STATS_READERS_MAX};
use tokio::time::Instant;

/// What a queue or subscription holds, as one replica has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderStats {
    /// The generation of the queue's or the subscription's record.
    pub generation: Generation,
    /// Messages that are ready, leased, delayed and dead.
    pub messages: [u64; 4],
    /// Bytes of all of them, as kept.
    pub bytes: u64,
    /// When the oldest was sent that is ready or leased, wall time in ms.
    pub oldest_sent_ms: Option<u64>,
    /// Messages that were stored while this replica dispatched. It begins anew when the stream is loaded again.
    pub arrivals: u64,
    /// Receivers that wait at this replica.
    pub waiting: u64,
    /// Replicas that are away or behind.
    pub replicas_behind: u64,
    /// Whether this replica is the dispatcher.
    pub is_dispatcher: bool,
}

/// The last counts of this node, and until when they serve further calls.
#[derive(Default)]
pub(super) struct StatsCache(Mutex<Option<(Instant, Arc<[ReaderStats]>)>>);

impl Operations {
    /// The counts of all readers in memory, the deepest first. Counting takes at most a twentieth of a core: calls
    /// that come sooner get the last counts again.
    #[must_use]
    pub fn count_loaded(&self) -> Arc<[ReaderStats]> {
        let mut cache = self.stats_cache.0.lock().unwrap_or_else(PoisonError::into_inner);
        let started_at = Instant::now();
        cache.take_if(|(expires_at, _)| *expires_at <= started_at);
        let count = || {
            let counts = self.count_uncached().into();
            (started_at + 20 * started_at.elapsed(), counts)
        };
        cache.get_or_insert_with(count).1.clone()
    }

    /// Makes the next call count anew.
    #[cfg(any(test, feature = "checks"))]
    pub fn clear_stats_cache(&self) {
        self.stats_cache.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    fn count_uncached(&self) -> Vec<ReaderStats> {
        let mut readers = Vec::new();
        for cell in self.replica.loaded_cells() {
            let stream = self.coordinator.find_stream(cell.generation);
            let Some(stream) = stream.filter(|it| self.coordinator.is_replica(it)) else {
                continue;
            };
            let is_lagging =
                |node: &_| self.sync_state(*node, cell.generation) != SyncState::InSync;
            let replicas_behind =
                stream.view.replicas().into_iter().filter(is_lagging).count() as u64;
            let is_dispatcher = self.coordinator.is_dispatcher(&stream);
            for id in cell.inspect(|state| state.readers()) {
                let (counts, oldest_sent_ms, arrivals) = cell.inspect(|state| {
                    let oldest_sent_ms = state.oldest_sent_ms(id, is_dispatcher);
                    (state.counts(id), oldest_sent_ms, state.arrivals(id, is_dispatcher))
                });
                let dead = counts.dead + counts.failed;
                readers.push(ReaderStats {
                    generation: if id == SubscriptionId::QUEUE {
                        cell.generation
                    } else {
                        Generation(id.0)
                    },
                    messages: [counts.ready, counts.leased, counts.delayed, dead],
                    bytes: counts.bytes,
                    oldest_sent_ms,
                    arrivals,
                    waiting: cell.waiter_count(id) as u64,
                    replicas_behind,
                    is_dispatcher,
                });
            }
        }
        readers.sort_by_key(|counts| Reverse(counts.messages.iter().sum::<u64>()));
        readers
    }

    /// The counts that this node tells others: those of the [`STATS_READERS_MAX`] deepest readers that it dispatches.
    pub(crate) async fn count_dispatched(self: &Arc<Self>) -> Vec<ReaderStats> {
        let operations = self.clone();
        let count = move || {
            let readers = operations.count_loaded();
            readers.iter().filter(|it| it.is_dispatcher).take(STATS_READERS_MAX).copied().collect()
        };
        blocking(&**self.replica.spawn(), count).await
    }

    /// The counts that each member tells within [`PEER_STATS_TIMEOUT`], and this node's own.
    pub async fn cluster_stats(self: &Arc<Self>) -> Vec<(NodeId, Vec<ReaderStats>)> {
        let query = async |node| match self
            .forward(node, ForwardRequest::ClusterStats, PEER_STATS_TIMEOUT)
            .await
        {
            Ok(ForwardResult::ClusterStats(counts)) => Some((node, counts)),
            _ => None,
        };
        let mut peers: Vec<NodeId> = self.coordinator.layouts().peers().into_iter().collect();
        peers.retain(|node| self.coordinator.is_up(*node));
        let (local, remote) =
            tokio::join!(self.count_dispatched(), join_all(peers.into_iter().map(query)));
        remote.into_iter().flatten().chain([(self.replica.node(), local)]).collect()
    }
}
