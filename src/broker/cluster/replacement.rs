//! A member whose whole store is damaged starts again as a new node, and announces which member it was. The other
//! members then replace the old node with it, as an operator would after the loss of a disk [R59].

use super::ClusterControl;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::HANDOFF_BACKOFF;
use tertulia_base::tasks::Task;
use tertulia_protocol::layout::changes::LayoutCommand;

impl ClusterControl {
    /// Worker: orders the replacement of members that have set a damaged store aside. Runs for ever.
    pub async fn run_replacements(self: Arc<Self>, task: Task) {
        loop {
            // With jitter, as it is enough that one member gives the order.
            tokio::time::sleep(HANDOFF_BACKOFF + Duration::from_millis(self.rng.below(500))).await;
            task.start_run();
            let (pending, mut error) = (self.pending_replacements(), None);
            for (old, new) in pending.iter().copied() {
                // Never with `accept_loss`: giving up data is an operator's decision.
                match self.request_change(LayoutCommand::Replace { old, new, zone: None }).await {
                    Ok(()) => {
                        tracing::warn!(%old, %new, "started replacing member with corrupt store")
                    }
                    Err(reason) => {
                        tracing::warn!(%old, %new, reason, "failed to replace member with corrupt store; will retry");
                        error = Some(reason);
                    }
                }
            }
            task.finish_run(pending.len(), error);
        }
    }

    /// The members that are gone, each with the node that has announced to replace it.
    fn pending_replacements(&self) -> Vec<(NodeId, NodeId)> {
        let active = self.coordinator.layouts().current();
        let (layout, initial_id) = (&active.layout, self.cluster.initial_layout.id());
        if !layout.is_member(self.cluster.node) {
            return Vec::new();
        }
        let gossip = self.cluster.members.borrow().clone();
        let candidates = gossip
            .into_iter()
            .filter(|(_, member)| member.is_alive && member.layout == Some(initial_id));
        let is_pending = |(old, new): &(NodeId, NodeId)| {
            // An operator may have removed the member, or chosen another node for its place.
            let placement_id = layout
                .members
                .iter()
                .find(|(_, member)| member.node == *old)
                .map(|(placement_id, _)| placement_id);
            let successor =
                placement_id.and_then(|placement_id| layout.target_members().get(placement_id));
            !layout.is_participant(*new)
                && !layout.former_members.contains(new)
                // If the member still runs, the new node was started from a copy of its data directory.
                && self.is_offline(*old)
                && successor.is_some_and(|member| self.is_offline(member.node))
        };
        candidates
            .filter_map(|(new, member)| Some((member.replaces?, new)))
            .filter(is_pending)
            .collect()
    }
}
