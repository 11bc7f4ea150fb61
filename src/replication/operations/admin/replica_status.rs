//! Where the replicas are and how far they lag, as observed by this node. No decision depends on it.

use crate::operations::Context;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_metadata::Catalog;
use tertulia_protocol::layout::placement::Placement;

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

/// Reports which replicas are offline or lagging.
pub struct ReplicaStatus {
    ctx: Context,
}

impl ReplicaStatus {
    pub(crate) fn new(ctx: &Context) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone() })
    }

    /// Returns the number of streams that each member replicates.
    #[boxed]
    pub async fn streams_by_member(&self) -> BTreeMap<NodeId, u64> {
        let spawn = self.ctx.replica.spawn().clone();
        let catalog = Arc::clone(self.ctx.replica.catalog());
        let layout = self.ctx.coordinator.layouts().current();

        // Count on a blocking thread, because there may be a very large number of streams.
        blocking(&*spawn, move || count_streams_by_member(&catalog, &layout.placement)).await
    }

    /// Returns the observed state of a stream's replica on `node`. If this node does not replicate
    /// the stream, the state only reflects whether `node` is reachable.
    pub fn sync_state(&self, node: NodeId, stream: Generation) -> SyncState {
        if !self.ctx.coordinator.is_up(node) {
            return SyncState::Unreachable;
        }

        let is_behind =
            self.ctx.repairer.lagging().get(&node).is_some_and(|it| it.contains_key(&stream));
        if is_behind { SyncState::Behind } else { SyncState::InSync }
    }

    /// Returns how far `node` lags behind this node, on the streams that both replicate. Replicas
    /// that the layout change in progress adds are not counted.
    pub fn lag_of(&self, node: NodeId) -> NodeLag {
        let lagging = self.ctx.repairer.lagging();
        let lags = lagging.get(&node).into_iter().flat_map(BTreeMap::values);
        lags.filter(|lag| !lag.is_new_replica).fold(NodeLag::default(), |acc, lag| NodeLag {
            streams: acc.streams + 1,
            oldest: acc.oldest.max(lag.since.elapsed()),
        })
    }

    /// Returns the number of streams that have a replica on an unreachable node, or that count
    /// toward [`Self::lag_of`] for some node. Scans the catalog if a node is unreachable.
    pub fn under_replicated_count(&self) -> usize {
        let layouts = self.ctx.coordinator.layouts();
        let mut streams = BTreeSet::new();
        for (stream, lag) in self.ctx.repairer.lagging().values().flatten() {
            if !lag.is_new_replica {
                streams.insert(*stream);
            }
        }

        let mut offline = layouts.peers();
        offline.retain(|node| !self.ctx.coordinator.is_up(*node));
        if layouts.is_voter() && !offline.is_empty() {
            let layout = layouts.current();
            for (stream, factor) in self.ctx.replica.catalog().replication_factors() {
                let view = layout.placement.view_of(stream, factor);
                if offline.iter().any(|node| view.contains(*node)) {
                    streams.insert(stream);
                }
            }
        }

        streams.len()
    }
}

fn count_streams_by_member(catalog: &Catalog, placement: &Placement) -> BTreeMap<NodeId, u64> {
    // Streams with the same slot and replication factor share a view, so look up each view once.
    let mut slots = BTreeMap::<(u16, usize), u64>::new();
    for (stream, factor) in catalog.replication_factors() {
        *slots.entry((placement.slot_of(stream), factor)).or_default() += 1;
    }

    let mut counts = BTreeMap::new();
    for ((slot, factor), streams) in slots {
        for node in placement.view_of_slot(slot, factor).replicas() {
            *counts.entry(node).or_default() += streams;
        }
    }
    counts
}
