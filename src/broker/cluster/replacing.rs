//! A member whose whole store is damaged starts again as a new node, and announces which member it was. The other
//! members then replace the old node with it, as an operator would after the loss of a disk [R59].

use super::ClusterControl;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::HANDOVER_PAUSE;
use tertulia_base::roster::Worker;
use tertulia_protocol::layout::changes::LayoutOrder;

impl ClusterControl {
    /// Worker: orders the replacement of members that have set a damaged store aside. Runs for ever.
    pub async fn run_replacements(self: Arc<Self>, worker: Worker) {
        loop {
            // With jitter, as it is enough that one member gives the order.
            tokio::time::sleep(HANDOVER_PAUSE + Duration::from_millis(self.rng.below(500))).await;
            worker.begins();
            let (due, mut error) = (self.due_replacements(), None);
            for (old, new) in due.iter().copied() {
                // Never with `accept_loss`: giving up data is an operator's decision.
                match self.turn(LayoutOrder::Replace { old, new, zone: None }).await {
                    Ok(()) => {
                        tracing::warn!(%old, %new, "replacing a member whose store is damaged")
                    }
                    Err(why) => {
                        tracing::warn!(%old, %new, why, "a member whose store is damaged cannot be replaced yet");
                        error = Some(why);
                    }
                }
            }
            worker.rests(due.len(), error);
        }
    }

    /// The members that are gone, each with the node that has announced to replace it.
    fn due_replacements(&self) -> Vec<(NodeId, NodeId)> {
        let layout = self.coordinator.layouts().now();
        let (seats, first) = (&layout.seats, self.cluster.layout.id());
        if !seats.has(self.cluster.node) {
            return Vec::new();
        }
        let gossip = self.cluster.members.borrow().clone();
        let announced =
            gossip.into_iter().filter(|(_, it)| it.is_alive && it.layout == Some(first));
        let is_due = |(old, new): &(NodeId, NodeId)| {
            // An operator may have removed the member, or chosen another node for its place.
            let name = seats.seats.iter().find(|(_, seat)| seat.node == *old).map(|(name, _)| name);
            let successor = name.and_then(|name| seats.goal().get(name));
            !seats.involves(*new)
                && !seats.past.contains(new)
                // If the member still runs, the new node was started from a copy of its data directory.
                && self.is_away(*old)
                && successor.is_some_and(|seat| self.is_away(seat.node))
        };
        announced.filter_map(|(new, it)| Some((it.replaces?, new))).filter(is_due).collect()
    }
}
