//! Rolls back a layout change that blocks requests. In the joint phase, a request needs a quorum of
//! both the old and the new replicas, so a single offline node can leave a stream or record without
//! a quorum. After the rollback, a quorum of the old replicas is enough until that node has
//! returned and copied its data.

use super::ClusterControl;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::ROLLBACK_AFTER;
use tertulia_base::tasks::Task;
use tertulia_metadata::layouts::ActiveLayout;
use tertulia_protocol::layout::changes::ChangePhase;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::quorum::is_quorum;

impl ClusterControl {
    /// Runs the task that rolls a layout change back to the copy phase if the change leaves a
    /// stream or record without a quorum. Never returns.
    #[boxed]
    pub async fn run_rollback(self: Arc<Self>, task: Task) {
        let layouts = self.coordinator.layouts().clone();
        loop {
            let active = layouts.current();
            let version = active.layout.version;
            let is_joint =
                active.layout.change.as_ref().is_some_and(|it| it.phase == ChangePhase::Joint);
            if !is_joint || !layouts.is_voting_member() {
                layouts.wait_for_newer(version).await;
                continue;
            }
            let was_blocked = self.change_blocks_quorum(&active);
            // Add jitter, because only one member needs to roll back.
            let jitter = Duration::from_millis(self.rng.below(500));
            let newer =
                tokio::time::timeout(ROLLBACK_AFTER + jitter, layouts.wait_for_newer(version));
            if newer.await.is_ok() || !was_blocked || !self.change_blocks_quorum(&active) {
                continue;
            }
            task.start_run();
            let result = self.update_layout(version, |layout| layout.roll_back()).await;
            if result.is_ok() {
                tracing::warn!(
                    version,
                    "rolled back the layout change to its copy phase because an offline node was blocking requests"
                );
            }
            task.finish_run(0, result.err());
        }
    }

    /// Returns whether some quorum is unreachable only because of the change.
    fn change_blocks_quorum(&self, active: &ActiveLayout) -> bool {
        let is_up = |node: &NodeId| *node == self.cluster.node || self.coordinator.is_up(*node);
        let up_nodes: BTreeSet<NodeId> =
            active.layout.participants().into_iter().filter(is_up).collect();
        if up_nodes.len() == active.layout.participants().len() {
            return false;
        }
        let factors = self.catalog.replication_factors().into_iter().map(|(_, factor)| factor);
        let factors: BTreeSet<usize> = factors.collect();
        let stream_views = factors.into_iter().flat_map(|factor| active.placement.views(factor));
        let is_view_blocked =
            |view: View| !is_quorum(&view, &up_nodes) && is_quorum(&view.old_set_only(), &up_nodes);
        active.placement.acceptors().chain(stream_views).any(is_view_blocked)
    }
}
