//! Rebuilds tables with corrupt pages while the node is running, so that the affected streams can
//! be copied again.

use super::Repairer;
use crate::replica::corruption::lost_rows_marker_op;
use crate::replica::scan::has_stream_rows;
use tertulia_base::env::blocking;
use tertulia_store::{RowOp, WriteClass};

/// The error for unreadable pages that no other replica can restore. The disk may recover, so such
/// pages are discarded only when an operator restarts the node.
const ONLY_REPLICA_ERROR: &str = "cannot read disk pages whose data is not replicated on another node; fix the disk before restarting, because a restart discards those pages";

impl Repairer {
    /// Rebuilds the tables if a corrupt page was found. `last_attempt` holds the counts of corrupt
    /// and unreadable pages at the previous attempt. An attempt reads all tables, so it is repeated
    /// only when these counts change.
    ///
    /// Must not run concurrently with [`Repairer::resync_corrupt_streams`], which could clear a marker too
    /// early.
    pub(super) async fn rebuild_tables(&self, last_attempt: &mut Option<(usize, usize)>) {
        let store = self.replica.store().clone();
        store.repair_metadata();
        let Some(corrupt) = store.pending_corruption() else { return };

        let unreadable =
            blocking(&**self.replica.spawn(), move || store.retry_unreadable_pages()).await;
        if last_attempt.replace((corrupt, unreadable)) == Some((corrupt, unreadable)) {
            return;
        }

        match self.try_rebuild(unreadable > 0).await {
            Ok(true) => *last_attempt = None,
            Ok(false) => self.replica.corruption().request_restart(),
            Err(reason) => {
                tracing::error!(
                    reason,
                    "failed to rebuild tables with corrupt disk pages while running; repairing them requires a restart"
                );
            }
        }
    }

    /// Attempts the rebuild. Returns `false` if metadata is corrupt, which only a restart can
    /// repair.
    async fn try_rebuild(&self, is_disk_failing: bool) -> Result<bool, String> {
        let replica = &self.replica;
        let catalog = self.replica.catalog();
        if is_disk_failing && self.coordinator.layouts().is_single_node() {
            return Err(ONLY_REPLICA_ERROR.to_owned());
        }

        // Only a complete catalog lists every stream that may have rows in a range, so give up
        // without one.
        if catalog.is_partial()
            || catalog.corrupt_keys().iter().any(|key| catalog.get(key).is_none())
        {
            return Ok(false);
        }

        // Determine which rows the rebuild would lose. This fails if the table directory is
        // corrupt.
        let store = replica.store().clone();
        let assessment = blocking(&**replica.spawn(), move || store.assess_loss()).await.ok();
        let Some(assessment) = assessment.filter(|it| it.ranges.iter().all(has_stream_rows)) else {
            return Ok(false);
        };

        let mut streams = catalog.streams();
        streams.retain(|stream| assessment.ranges.iter().any(|range| range.overlaps(&stream.0)));
        if is_disk_failing && streams.iter().any(|stream| replica.is_only_replica(*stream)) {
            return Err(ONLY_REPLICA_ERROR.to_owned());
        }

        // Mark the streams durably first, so that the rebuild cannot lose their rows unnoticed.
        for stream in &streams {
            replica.mark_corrupt(*stream, &"some of its data may be in a corrupt disk page");
        }
        let store = replica.store();
        let marker = |stream| lost_rows_marker_op(store, stream, Some(&assessment.ranges));
        let markers: Vec<RowOp> = streams.into_iter().map(marker).collect();
        let admission = store.admit(WriteClass::Reserve, markers.iter().map(RowOp::bytes).sum());
        let ticket = store.submit(admission.map_err(|error| error.to_string())?, markers);
        ticket.await.map_err(|error| error.to_string())?;

        // If more corrupt pages have appeared, the next attempt covers them.
        store.rebuild(assessment).await.map(|_| true).map_err(|error| error.to_string())
    }
}
