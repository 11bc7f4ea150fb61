//! Which node runs an operation: any replica can store, the dispatcher hands messages out.

use super::coordinator::{Coordinator, StreamRef};
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_metadata::Layouts;
use tertulia_net::membership::{Health, full_disks};
use tertulia_protocol::quorum::is_quorum;

/// Which node runs an operation.
pub(crate) enum Route {
    /// This node.
    Local,
    /// One of these, the first that can be reached.
    Remote(Vec<NodeId>),
}

impl Coordinator {
    /// Whether this node replicates a stream, and has nothing old or damaged of it.
    #[must_use]
    pub fn is_replica(&self, stream: &StreamRef) -> bool {
        let replica = &self.deps.replica;
        self.deps.layouts.current().can_vote_in(&stream.view, replica.node())
            && replica.is_healthy(stream.generation)
    }

    /// Whether an answer of that node is to be expected.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.deps.replica.node() || self.deps.peers.is_up(node)
    }

    /// The route of an operation that any replica can run. If this node's disk is full, another one is
    /// preferred: this one lacks new messages and can store none.
    pub(crate) fn route_to_replica(&self, stream: &StreamRef) -> Route {
        let replica = &self.deps.replica;
        let is_local = self.is_replica(stream) && !replica.store().is_full();
        if stream.deadline.is_forwarded() || is_local {
            return Route::Local;
        }
        let mut nodes = self.replicas_by_preference(stream);
        if nodes.first() == Some(&replica.node()) {
            return Route::Local;
        }
        nodes.retain(|node| *node != replica.node());
        Route::Remote(nodes)
    }

    /// The route of an operation that the dispatcher should run: the first replica in preference order that
    /// is up. It stays the dispatcher as long as it lives.
    pub(crate) fn route_to_dispatcher(&self, stream: &StreamRef) -> Route {
        if stream.deadline.is_forwarded() {
            return Route::Local;
        }
        let local_node = self.deps.replica.node();
        let mut nodes = self.replicas_by_preference(stream);
        if let Some(index) = nodes.iter().position(|node| *node == local_node) {
            // Replicas behind this node in the order dispatch only when it is gone.
            nodes.truncate(index);
            nodes.retain(|node| self.is_up(*node));
        }
        if nodes.is_empty() { Route::Local } else { Route::Remote(nodes) }
    }

    /// Whether this node is the dispatcher of a stream.
    #[must_use]
    pub fn is_dispatcher(&self, stream: &StreamRef) -> bool {
        matches!(self.route_to_dispatcher(stream), Route::Local)
    }

    /// Replicas that seem alive first, and among these those that have room on their disks, each part in
    /// preference order. This node is there only if its own copy is sound.
    fn replicas_by_preference(&self, stream: &StreamRef) -> Vec<NodeId> {
        let (local_node, mut nodes) = (self.deps.replica.node(), stream.view.replicas());
        nodes.retain(|node| *node != local_node || self.is_replica(stream));
        let full = self.full_disks();
        nodes.sort_by_key(|node| (!self.is_up(*node), full.contains(node)));
        nodes
    }

    /// The nodes whose disks are full up to the reserve, as far as they have reported it.
    fn full_disks(&self) -> BTreeSet<NodeId> {
        let (local_node, is_full) = (self.deps.replica.node(), self.deps.replica.store().is_full());
        full_disks(&self.deps.members.borrow(), local_node, is_full)
    }

    /// Whether enough replicas of a stream have room for a majority to store a message. If not, the few with
    /// room would keep copies of a message that is refused.
    pub(crate) fn has_space_for(&self, stream: &StreamRef) -> bool {
        let full = self.full_disks();
        let with_space = || stream.view.replicas().into_iter().filter(|node| !full.contains(node));
        full.is_empty() || is_quorum(&stream.view, &with_space().collect())
    }

    /// Loads this node's copy of a stream, if there is one. If that shows damage, the route chosen next
    /// avoids this node.
    pub(crate) async fn preload(&self, stream: &StreamRef) {
        if self.is_replica(stream) {
            // An error comes up again in the operation that needs the copy.
            let _ = self.deps.replica.cell(stream.generation).await;
        }
    }

    /// What is wrong with this node.
    #[must_use]
    pub fn health(&self) -> Health {
        let replica = &self.deps.replica;
        let corrupt_messages = replica.budget.corrupt_messages() as u64;
        let seconds_ahead = self.deps.clock.offset_seconds();
        let disk_health = replica.corruption().health(replica.store());
        Health { corrupt_messages, clock_offset_seconds: seconds_ahead, ..disk_health }
    }

    /// Which nodes replicate which streams.
    #[must_use]
    pub fn layouts(&self) -> &Arc<Layouts> {
        &self.deps.layouts
    }
}
