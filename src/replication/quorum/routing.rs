//! Picks the node that runs an operation. Any replica can store messages, but the dispatcher
//! delivers them.

use super::coordinator::{Coordinator, StreamRef};
use super::spares::NodeList;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::PEER_UNRESPONSIVE_AFTER;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::Layouts;
use tertulia_net::health::{ClusterHealth, HealthIssue};
use tertulia_net::membership::Health;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::quorum::is_quorum;

/// Where an operation runs.
pub(crate) enum Route {
    /// On this node.
    Local,
    /// On the first of these nodes that is reachable.
    Remote(Vec<NodeId>),
}

impl Route {
    /// Returns the other node that is tried first, if there is one.
    pub(crate) fn first_node(&self) -> Option<NodeId> {
        match self {
            Self::Local => None,
            Self::Remote(nodes) => nodes.first().copied(),
        }
    }
}

/// How well a node can run the operations of a stream, from best to worst
/// (UnhealthyNodesAreAvoided).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Availability {
    Available,
    /// The node responds, but its disk or network is slow, or it is cut off from the other replicas.
    Degraded,
    Unreachable,
}

impl Coordinator {
    fn availability(&self, health: &ClusterHealth, node: NodeId, view: &View) -> Availability {
        if !rule_on(Rule::UnhealthyNodesAreAvoided) {
            Availability::Available
        } else if health.has(self.deps.replica.node(), HealthIssue::Unreachable(node)) {
            Availability::Unreachable
        } else if health.can_serve(node, view) {
            Availability::Available
        } else {
            Availability::Degraded
        }
    }

    fn is_available(&self, node: NodeId, view: &View) -> bool {
        self.availability(&self.deps.peers.health().current(), node, view)
            == Availability::Available
    }

    /// Returns whether a node cannot serve a stream while another replica can.
    fn has_better_replica(&self, health: &ClusterHealth, node: NodeId, stream: &StreamRef) -> bool {
        let is_available = |node| {
            self.availability(health, node, &stream.view) == Availability::Available
                && (node != self.deps.replica.node() || self.is_replica(stream))
        };
        !is_available(node) && stream.view.replicas().into_iter().any(is_available)
    }

    /// Returns for how many ms no replica of a stream has gone down or come back. A sole replica
    /// misses nothing, so it always counts as stable. Replicas that are changing never do, because
    /// the new ones have missed everything.
    pub fn replicas_stable_ms(&self, stream: &StreamRef) -> u64 {
        let replicas = stream.view.borrowed_replicas();
        if replicas.len() == 1 {
            return u64::MAX;
        }
        if stream.view.sets().len() > 1 {
            return 0;
        }

        let stable_for = self.deps.peers.health().stable_for(&replicas);
        u64::try_from(stable_for.as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns whether this node has a quorum for a stream, but cannot use all of its replicas.
    pub fn is_missing_a_replica(&self, stream: &StreamRef) -> bool {
        let local_node = self.deps.replica.node();
        let health = self.deps.peers.health().current();
        let is_missing = |node: &NodeId| !health.can_call(local_node, *node);
        stream.view.sets().iter().flatten().any(is_missing)
            && health.has_quorum(local_node, &stream.view)
    }

    /// Returns whether an operation on a stream can only time out, because no replica that this node
    /// can call has a quorum (UnhealthyNodesAreAvoided). Ignores brief stalls.
    pub fn is_down(&self, stream: &StreamRef) -> bool {
        let local_node = self.deps.replica.node();
        let health = self.deps.peers.health().current().lasting(PEER_UNRESPONSIVE_AFTER);
        let can_serve = |node: &NodeId| {
            health.can_call(local_node, *node) && health.has_quorum(*node, &stream.view)
        };
        !stream.view.sets().iter().flatten().any(can_serve)
            && rule_on(Rule::UnhealthyNodesAreAvoided)
    }

    /// Returns whether an operation should skip a node and go to another replica.
    pub(crate) fn should_avoid(&self, node: NodeId, stream: &StreamRef) -> bool {
        self.has_better_replica(&self.deps.peers.health().current(), node, stream)
    }

    /// Waits until a node [should be avoided](Self::should_avoid), and still should `patience` later.
    pub(crate) async fn wait_for_failure(
        &self,
        node: NodeId,
        stream: &StreamRef,
        patience: Duration,
    ) {
        let health = self.deps.peers.health();
        loop {
            health.wait_for(|health| self.has_better_replica(health, node, stream)).await;
            tokio::time::sleep(patience).await;
            if self.should_avoid(node, stream) {
                return;
            }
        }
    }

    /// Returns whether this node has a replica of the stream that is not stale, corrupt or loading.
    pub fn is_replica(&self, stream: &StreamRef) -> bool {
        let replica = &self.deps.replica;
        self.deps.layouts.current().can_vote_in(&stream.view, replica.node())
            && replica.is_healthy(stream.generation)
            && !replica.is_loading(stream.generation)
    }

    /// Returns whether a node is expected to respond.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.deps.replica.node() || self.deps.peers.is_up(node)
    }

    /// Routes an operation that any replica can run. Prefers another node if this one cannot serve
    /// the stream, or if its disk is full. This replica then probably lacks recent messages.
    pub(crate) fn route_to_replica(&self, stream: &StreamRef) -> Route {
        let replica = &self.deps.replica;
        let is_local = self.is_replica(stream)
            && !replica.store().is_full()
            && self.is_available(replica.node(), &stream.view);
        if stream.deadline.is_forwarded() || is_local {
            return Route::Local;
        }
        let mut nodes = self.replicas_by_preference(stream);
        if nodes.first() == Some(&replica.node()) {
            return Route::Local;
        }
        nodes.retain(|node| *node != replica.node());
        Route::Remote(nodes.into_vec())
    }

    /// Routes an operation to the dispatcher, which is the first replica in preference order that
    /// can serve the stream (UnhealthyNodesAreAvoided).
    pub(crate) fn route_to_dispatcher(&self, stream: &StreamRef) -> Route {
        if stream.deadline.is_forwarded() {
            return Route::Local;
        }
        let local_node = self.deps.replica.node();
        let mut nodes = self.replicas_by_preference(stream);
        if let Some(index) = nodes.iter().position(|node| *node == local_node) {
            // Replicas later in the order dispatch only when this node cannot.
            nodes.truncate(index);
            nodes.retain(|node| self.is_up(*node));
        }
        if nodes.is_empty() { Route::Local } else { Route::Remote(nodes.into_vec()) }
    }

    /// Returns whether this node is the dispatcher of a stream.
    pub fn is_dispatcher(&self, stream: &StreamRef) -> bool {
        matches!(self.route_to_dispatcher(stream), Route::Local)
    }

    /// Returns the dispatcher of a stream, unless it is this node.
    pub fn remote_dispatcher(&self, stream: &StreamRef) -> Option<NodeId> {
        self.route_to_dispatcher(stream).first_node()
    }

    /// Returns the replicas sorted by their availability, then by whether they have disk space,
    /// then by preference order. Includes this node only if its replica is healthy.
    fn replicas_by_preference(&self, stream: &StreamRef) -> NodeList {
        let local_node = self.deps.replica.node();
        let mut nodes = NodeList::from_slice(&stream.view.borrowed_replicas());
        nodes.retain(|node| *node != local_node || self.is_replica(stream));
        let full = self.full_disks(stream);
        // `is_up` reads the health too, so the health must not stay borrowed.
        let availability =
            |node| self.availability(&self.deps.peers.health().current(), node, &stream.view);
        nodes.sort_by_cached_key(|node| {
            (!self.is_up(*node), availability(*node), full.contains(node))
        });
        nodes
    }

    /// Returns the other replicas of a stream whose gossiped health meets a condition.
    fn peers_with(&self, stream: &StreamRef, condition: fn(&Health) -> bool) -> BTreeSet<NodeId> {
        let local_node = self.deps.replica.node();
        let members = self.deps.members.borrow();
        let is_match = |node: &NodeId| {
            *node != local_node && members.get(node).is_some_and(|it| condition(&it.health))
        };
        stream.view.sets().iter().flatten().copied().filter(is_match).collect()
    }

    /// Returns those of this node and a stream's replicas that have a full disk, meaning that only
    /// the reserved space is left.
    fn full_disks(&self, stream: &StreamRef) -> BTreeSet<NodeId> {
        let replica = &self.deps.replica;
        let mut full = self.peers_with(stream, |it| it.is_disk_full);
        full.extend(replica.store().is_full().then(|| replica.node()));
        full
    }

    /// Returns whether a majority of a stream's replicas has disk space for a message. Without this
    /// check, the replicas that have space would store a message that the majority rejects.
    pub fn has_space_for(&self, stream: &StreamRef) -> bool {
        let full = self.full_disks(stream);
        let with_space = || stream.view.replicas().into_iter().filter(|node| !full.contains(node));
        full.is_empty() || is_quorum(&stream.view, &with_space().collect())
    }

    /// Returns whether another replica of a stream reports that its memory budget is low.
    pub(crate) fn has_peer_low_on_memory(&self, stream: &StreamRef) -> bool {
        !self.peers_with(stream, |it| it.is_memory_low).is_empty()
    }

    /// Loads the local replica of a stream, if there is one. If loading detects corruption or is
    /// slow, later routing avoids this node.
    pub(crate) async fn preload(&self, stream: &StreamRef) {
        let replica = &self.deps.replica;
        // Ignore errors, because the operation that needs the replica will get them too.
        if self.is_replica(stream) {
            let _ = replica.cell(stream.generation).await;
        }
        if replica.is_loading(stream.generation) && replica.is_only_replica(stream.generation) {
            let patience = stream.deadline.remaining() / 2;
            let _ = tokio::time::timeout(patience, replica.wait_for_cell(stream.generation)).await;
        }
    }

    /// Returns this node's health.
    pub fn health(&self) -> Health {
        let replica = &self.deps.replica;
        let corrupt_messages = replica.budget().corrupt_messages() as u64;
        let clock_offset_seconds = self.deps.clock.offset_seconds();
        let disk_health = replica.corruption().health(replica.store());
        let has_recent_panic = replica.tasks().has_recent_panic();
        let is_memory_low = replica.budget().is_low();
        Health {
            is_memory_low,
            corrupt_messages,
            clock_offset_seconds,
            has_recent_panic,
            ..disk_health
        }
    }

    /// Returns the layouts, which determine the replicas of each stream.
    pub fn layouts(&self) -> &Arc<Layouts> {
        &self.deps.layouts
    }
}
