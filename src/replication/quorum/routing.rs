//! Which node runs an operation: any replica can store, the dispatcher hands messages out.

use super::coordinator::{Coordinator, StreamRef};
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_metadata::Layouts;
use tertulia_net::membership::{Ailments, full_disks};
use tertulia_protocol::quorum::reached;

/// Which node runs an operation.
pub(crate) enum Route {
    /// This node.
    Here,
    /// One of these, the first that can be reached.
    There(Vec<NodeId>),
}

impl Coordinator {
    /// Whether this node replicates a stream, and has nothing old or damaged of it.
    #[must_use]
    pub fn is_replica(&self, stream: &StreamRef) -> bool {
        let replica = &self.parts.replica;
        self.parts.layouts.now().is_in(&stream.view, replica.node())
            && replica.is_sound(stream.generation)
    }

    /// Whether an answer of that node is to be expected.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.parts.replica.node() || self.parts.peers.alive(node)
    }

    /// The route of an operation that any replica can run. If this node's disk is full, another one is
    /// preferred: this one lacks new messages and can store none.
    pub(crate) fn to_replica(&self, stream: &StreamRef) -> Route {
        let replica = &self.parts.replica;
        let is_here = self.is_replica(stream) && !replica.store().is_full();
        if stream.deadline.is_handed_on() || is_here {
            return Route::Here;
        }
        let mut nodes = self.by_preference(stream);
        if nodes.first() == Some(&replica.node()) {
            return Route::Here;
        }
        nodes.retain(|node| *node != replica.node());
        Route::There(nodes)
    }

    /// The route of an operation that the dispatcher should run: the first replica in preference order that
    /// is up. It stays the dispatcher as long as it lives.
    pub(crate) fn to_dispatcher(&self, stream: &StreamRef) -> Route {
        if stream.deadline.is_handed_on() {
            return Route::Here;
        }
        let me = self.parts.replica.node();
        let mut nodes = self.by_preference(stream);
        if let Some(at) = nodes.iter().position(|node| *node == me) {
            // Replicas behind this node in the order dispatch only when it is gone.
            nodes.truncate(at);
            nodes.retain(|node| self.is_up(*node));
        }
        if nodes.is_empty() { Route::Here } else { Route::There(nodes) }
    }

    /// Whether this node is the dispatcher of a stream.
    #[must_use]
    pub fn dispatches(&self, stream: &StreamRef) -> bool {
        matches!(self.to_dispatcher(stream), Route::Here)
    }

    /// Replicas that seem alive first, and among these those that have room on their disks, each part in
    /// preference order. This node is there only if its own copy is sound.
    fn by_preference(&self, stream: &StreamRef) -> Vec<NodeId> {
        let (me, mut nodes) = (self.parts.replica.node(), stream.view.replicas());
        nodes.retain(|node| *node != me || self.is_replica(stream));
        let full = self.full_disks();
        nodes.sort_by_key(|node| (!self.is_up(*node), full.contains(node)));
        nodes
    }

    /// The nodes whose disks are full up to the reserve, as far as they have reported it.
    fn full_disks(&self) -> BTreeSet<NodeId> {
        let (me, is_full) = (self.parts.replica.node(), self.parts.replica.store().is_full());
        full_disks(&self.parts.members.borrow(), me, is_full)
    }

    /// Whether enough replicas of a stream have room for a majority to store a message. If not, the few with
    /// room would keep copies of a message that is refused.
    pub(crate) fn has_room_for(&self, stream: &StreamRef) -> bool {
        let full = self.full_disks();
        let rest = || stream.view.replicas().into_iter().filter(|node| !full.contains(node));
        full.is_empty() || reached(&stream.view, &rest().collect())
    }

    /// Loads this node's copy of a stream, if there is one. If that shows damage, the route chosen next
    /// avoids this node.
    pub(crate) async fn touch(&self, stream: &StreamRef) {
        if self.is_replica(stream) {
            // An error comes up again in the operation that needs the copy.
            let _ = self.parts.replica.cell(stream.generation).await;
        }
    }

    /// What is wrong with this node.
    #[must_use]
    pub fn ailments(&self) -> Ailments {
        let replica = &self.parts.replica;
        let damaged_messages = replica.budget.holes() as u64;
        let seconds_ahead = self.parts.clock.seconds_ahead();
        let of_disk = replica.damaged().ailments(replica.store());
        Ailments { damaged_messages, seconds_ahead, ..of_disk }
    }

    /// Which nodes replicate which streams.
    #[must_use]
    pub fn layouts(&self) -> &Arc<Layouts> {
        &self.parts.layouts
    }
}
