//! The counts of all streams at once, for people to look at. No decision depends on them.
//!
//! A node counts only its copies in memory, so counting asks neither the disk nor another node. It tells other nodes
//! the counts of the streams that it dispatches: over all nodes, each stream is then counted once.

use super::Operations;
use super::stats::CopyState;
use super::wire::{Forwarded, Forwardee};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::sync::{Arc, Mutex, PoisonError};
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{CENSUS_READERS_MAX, CENSUS_TIME};
use tertulia_base::seams::blocking;
use tokio::time::Instant;

/// What a queue or subscription holds, as one replica has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderCounts {
    /// The generation of the queue's or the subscription's record.
    pub of: Generation,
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
pub(super) struct LastCounts(Mutex<Option<(Instant, Arc<[ReaderCounts]>)>>);

impl Operations {
    /// The counts of all readers in memory, the deepest first. Counting takes at most a twentieth of a core: calls
    /// that come sooner get the last counts again.
    #[must_use]
    pub fn count_loaded(&self) -> Arc<[ReaderCounts]> {
        let mut last = self.last_counts.0.lock().unwrap_or_else(PoisonError::into_inner);
        let began = Instant::now();
        last.take_if(|(until, _)| *until <= began);
        let count = || {
            let counts = self.count_each_loaded().into();
            (began + 20 * began.elapsed(), counts)
        };
        last.get_or_insert_with(count).1.clone()
    }

    /// Makes the next call count anew.
    #[cfg(any(test, feature = "checks"))]
    pub fn forget_counts(&self) {
        self.last_counts.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    fn count_each_loaded(&self) -> Vec<ReaderCounts> {
        let mut all = Vec::new();
        for cell in self.replica.loaded() {
            let stream = self.coordinator.stream_of(cell.generation);
            let Some(stream) = stream.filter(|it| self.coordinator.is_replica(it)) else {
                continue;
            };
            let lacks = |node: &_| self.copy_state(*node, cell.generation) != CopyState::InSync;
            let replicas_behind = stream.view.replicas().into_iter().filter(lacks).count() as u64;
            let is_dispatcher = self.coordinator.dispatches(&stream);
            for id in cell.count(|state| state.readers()) {
                let (counts, oldest_sent_ms, arrivals) = cell.count(|state| {
                    let oldest_sent_ms = state.oldest_sent_ms(id, is_dispatcher);
                    (state.counts(id), oldest_sent_ms, state.arrivals(id, is_dispatcher))
                });
                let dead = counts.dead + counts.failed;
                all.push(ReaderCounts {
                    of: if id == SubscriptionId::QUEUE {
                        cell.generation
                    } else {
                        Generation(id.0)
                    },
                    messages: [counts.ready, counts.leased, counts.delayed, dead],
                    bytes: counts.bytes,
                    oldest_sent_ms,
                    arrivals,
                    waiting: cell.waiting(id) as u64,
                    replicas_behind,
                    is_dispatcher,
                });
            }
        }
        all.sort_by_key(|counts| Reverse(counts.messages.iter().sum::<u64>()));
        all
    }

    /// The counts that this node tells others: those of the [`CENSUS_READERS_MAX`] deepest readers that it dispatches.
    pub(crate) async fn count_dispatched(self: &Arc<Self>) -> Vec<ReaderCounts> {
        let operations = self.clone();
        let count = move || {
            let all = operations.count_loaded();
            all.iter().filter(|it| it.is_dispatcher).take(CENSUS_READERS_MAX).copied().collect()
        };
        blocking(&**self.replica.spawn(), count).await
    }

    /// The counts that each member tells within [`CENSUS_TIME`], and this node's own.
    pub async fn census(self: &Arc<Self>) -> Vec<(NodeId, Vec<ReaderCounts>)> {
        let ask = async |node| match self.hand_on(node, Forwarded::Census, CENSUS_TIME).await {
            Ok(Forwardee::Census(counts)) => Some((node, counts)),
            _ => None,
        };
        let mut others: Vec<NodeId> = self.coordinator.layouts().others().into_iter().collect();
        others.retain(|node| self.coordinator.is_up(*node));
        let (own, told) =
            tokio::join!(self.count_dispatched(), join_all(others.into_iter().map(ask)));
        told.into_iter().flatten().chain([(self.replica.node(), own)]).collect()
    }
}
