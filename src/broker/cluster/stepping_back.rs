//! While the replicas before and after a change of the layout decide together, a node that goes away may
//! cost a stream or record its quorum. Then the old replicas decide alone again, until that node is back
//! and has copied.

use super::ClusterControl;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::STEP_BACK_AFTER;
use tertulia_base::roster::Worker;
use tertulia_metadata::layouts::InForce;
use tertulia_protocol::layout::changes::ChangePhase;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::quorum::reached;

impl ClusterControl {
    /// Worker: takes a change of the layout back to its first phase if it costs a stream or record its
    /// quorum. Runs for ever.
    pub async fn run_stepping_back(self: Arc<Self>, worker: Worker) {
        let layouts = self.coordinator.layouts().clone();
        loop {
            let now = layouts.now();
            let version = now.seats.version;
            let is_joint =
                now.seats.change.as_ref().is_some_and(|it| it.phase == ChangePhase::Joint);
            if !is_joint || !layouts.has_seat() {
                layouts.after(version).await;
                continue;
            }
            let is_held_up = self.is_held_up(&now);
            // A random delay, as it is enough that one member steps back.
            let by_chance = Duration::from_millis(self.rng.below(500));
            let later = tokio::time::timeout(STEP_BACK_AFTER + by_chance, layouts.after(version));
            if later.await.is_ok() || !is_held_up || !self.is_held_up(&now) {
                continue;
            }
            worker.begins();
            let back = self.amend_layout(version, |seats| seats.stepped_back()).await;
            if back.is_ok() {
                tracing::warn!(version, "a node went away: the members decide without it again");
            }
            worker.rests(0, back.err());
        }
    }

    /// Whether some quorum is out of reach only because of the change.
    fn is_held_up(&self, now: &InForce) -> bool {
        let is_there = |node: &NodeId| *node == self.cluster.node || self.coordinator.is_up(*node);
        let there: BTreeSet<NodeId> = now.seats.involved().into_iter().filter(is_there).collect();
        if there.len() == now.seats.involved().len() {
            return false;
        }
        let copies = self.catalog.copies_wanted().into_iter().map(|(_, wanted)| wanted);
        let copies: BTreeSet<usize> = copies.collect();
        let streams = copies.into_iter().flat_map(|wanted| now.placement.views(wanted));
        let is_held_up = |view: View| !reached(&view, &there) && reached(&view.before(), &there);
        now.placement.homes().chain(streams).any(is_held_up)
    }
}
