//! Background work on messages: expiry, dead-lettering, links, and garbage collection of
//! deduplication keys and sequence numbers.

pub(super) mod close_gaps;
pub mod expiry;
pub(super) mod key_gc;
pub mod links;
pub(super) mod orphan_leases;

use super::operations::Operations;
use super::quorum::coordinator::Coordinator;
use super::repair::Repairer;
use super::replica::Replica;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::tasks::TaskRegistry;

/// Maximum number of streams whose past incarnations are pruned in one round.
const PRUNED_STREAMS_MAX: usize = 16;
/// Minimum interval between two wakeups of consumers for changed records.
const RECORD_WAKEUP_INTERVAL: Duration = Duration::from_millis(100);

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

    /// Runs the background tasks that compare streams with their other replicas. Never returns. The
    /// tasks start only once this node may vote.
    #[boxed]
    pub async fn run_repair(self: Arc<Self>, tasks: Arc<TaskRegistry>) {
        let layouts = self.coordinator.layouts().clone();
        while !layouts.is_voter() {
            layouts.wait_for_newer(layouts.current().layout.version).await;
        }
        let repairer = &self.repairer;
        tokio::join!(
            repairer.run_all_comparisons(&tasks),
            repairer.run_resync(),
            self.run_rounds(),
            self.wake_on_record_changes()
        );
    }

    /// Wakes waiting consumers when a record changes, because another node may have raised
    /// `max_in_flight` or resumed a queue.
    async fn wake_on_record_changes(&self) {
        let mut changes = self.replica.catalog().watch_changes();
        while changes.changed().await.is_ok() {
            self.replica.active_cells().iter().for_each(|cell| cell.renotify());
            tokio::time::sleep(RECORD_WAKEUP_INTERVAL).await;
        }
    }

    /// Periodically looks for unfinished work. Never returns.
    async fn run_rounds(&self) {
        let replica = &self.replica;
        loop {
            self.repairer.sleep_with_jitter().await;
            self.repairer.check_corrupt_messages().await;
            let mut pruned = 0;
            // This is how a new dispatcher finds messages that its predecessor did not expire or
            // dead-letter.
            for cell in replica.cells_needing_maintenance() {
                if cell.decide(|stream| {
                    stream.readers().iter().any(|id| stream.has_maintenance_due(*id))
                }) {
                    cell.schedule_maintenance();
                }
                cell.renotify();
                // A jump in the cluster clock may have made delayed messages due.
                if let Some(at_ms) = replica.with_state(&cell, |stream, _| stream.next_wake_ms()) {
                    replica.timers().set(&cell, at_ms);
                }
                if pruned < PRUNED_STREAMS_MAX && self.prune_if_due(&cell).await {
                    pruned += 1;
                }
            }
            #[allow(clippy::cast_precision_loss, reason = "a gauge")]
            metrics::gauge!("tertulia_repairs_pending").set(replica.repair_queue().len() as f64);
        }
    }
}
