//! Background work on messages: expiry, dead letters, links, and forgetting keys and numbers that are no
//! longer needed.

pub(super) mod close_gaps;
pub mod expiry;
pub(super) mod forget_keys;
pub mod links;
pub(super) mod orphan_leases;

use super::operations::Operations;
use super::quorum::coordinator::Coordinator;
use super::repair::Repairer;
use super::replica::Replica;
use std::sync::Arc;
use tertulia_base::roster::Roster;

/// Streams in which ended boots are forgotten in one round.
const TIDY_MAX: usize = 16;

/// Runs the background work on messages.
pub struct Maintenance {
    coordinator: Arc<Coordinator>,
    replica: Arc<Replica>,
    repairer: Arc<Repairer>,
    operations: Arc<Operations>,
}

impl Maintenance {
    pub(super) fn new(operations: &Arc<Operations>, repairer: &Arc<Repairer>) -> Arc<Self> {
        Arc::new(Self {
            coordinator: operations.coordinator.clone(),
            replica: operations.replica.clone(),
            repairer: repairer.clone(),
            operations: operations.clone(),
        })
    }

    /// Workers: compare streams with their other replicas. Run for ever, and do nothing as long as this node
    /// has no vote.
    pub async fn run_repair(self: Arc<Self>, roster: Arc<Roster>) {
        let layouts = self.coordinator.layouts().clone();
        while !layouts.votes() {
            layouts.after(layouts.now().seats.version).await;
        }
        let repairer = &self.repairer;
        tokio::join!(
            repairer.run_all_comparisons(&roster),
            repairer.run_refills(),
            self.run_rounds()
        );
    }

    /// Finds work that was left undone, in rounds. Runs for ever.
    async fn run_rounds(&self) {
        let replica = &self.replica;
        loop {
            self.repairer.rest().await;
            self.repairer.check_holes().await;
            let mut tidied = 0;
            // A new dispatcher finds here what the last one has left to drop or to bury.
            for cell in replica.in_need_of_upkeep() {
                if cell.decide(|stream| stream.readers().iter().any(|id| stream.has_doomed(*id))) {
                    cell.note_left_over();
                }
                cell.remind();
                // A step of the cluster clock may have made delayed messages due.
                if let Some(at_ms) = replica.look(&cell, |stream, _| stream.next_wake_ms()) {
                    replica.lapses().watch(&cell, at_ms);
                }
                if tidied < TIDY_MAX && self.tidy_lives(&cell).await {
                    tidied += 1;
                }
            }
            #[allow(clippy::cast_precision_loss, reason = "a gauge")]
            metrics::gauge!("tertulia_comparisons_due").set(replica.unrepaired().len() as f64);
        }
    }
}
