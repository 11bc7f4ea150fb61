//! Has the store rebuild tables with damaged pages while the node runs, so that their streams can be copied again.

use super::Repairer;
use crate::replica::corruption::marker_op;
use crate::replica::scan::has_stream_rows;
use tertulia_base::env::blocking;
use tertulia_store::{RowOp, WriteClass};

/// The disk may recover, so only an operator's restart gives such pages up.
const ONLY_COPY_ERROR: &str = "cannot read disk pages that have no other copy; fix the disk first, because a restart discards their rows";

impl Repairer {
    /// Rebuilds the tables if a damaged page was found. `last_attempt` has the numbers of damaged and unreadable pages at the
    /// last attempt: an attempt reads all tables, so it is repeated only when they change.
    ///
    /// Must not run beside [`Repairer::resync_corrupt`], which could clear a mark too early.
    pub(super) async fn rebuild_tables(&self, last_attempt: &mut Option<(usize, usize)>) {
        let store = self.replica.store().clone();
        let Some(corrupt) = store.pending_corruption() else { return };
        let unreadable = blocking(&**self.replica.spawn(), move || store.retry_unreadable()).await;
        if last_attempt.replace((corrupt, unreadable)) == Some((corrupt, unreadable)) {
            return;
        }
        match self.try_rebuild(unreadable > 0).await {
            Ok(true) => *last_attempt = None,
            Ok(false) => self.replica.corruption().request_restart(),
            Err(reason) => {
                tracing::error!(
                    reason,
                    "failed to rebuild tables with corrupt pages; only a restart can repair them now"
                );
            }
        }
    }

    /// `false`: metadata is damaged, which only a start repairs.
    async fn try_rebuild(&self, is_disk_failing: bool) -> Result<bool, String> {
        let (replica, catalog) = (&self.replica, self.replica.catalog());
        if is_disk_failing && self.coordinator.layouts().is_single_node() {
            return Err(ONLY_COPY_ERROR.to_owned());
        }
        // Only a complete catalog names all streams that may have rows in a range.
        if catalog.is_partial()
            || catalog.corrupt_keys().iter().any(|key| catalog.get(key).is_none())
        {
            return Ok(false);
        }
        let store = replica.store().clone();
        // A survey fails if the directory of tables is damaged.
        let survey = blocking(&**replica.spawn(), move || store.assess_loss()).await.ok();
        let Some(survey) = survey.filter(|it| it.ranges.iter().all(has_stream_rows)) else {
            return Ok(false);
        };
        let mut streams = catalog.streams();
        streams.retain(|stream| survey.ranges.iter().any(|range| range.overlaps(&stream.0)));
        if is_disk_failing && streams.iter().any(|stream| replica.is_only_copy(*stream)) {
            return Err(ONLY_COPY_ERROR.to_owned());
        }
        for stream in &streams {
            replica.mark_corrupt(*stream, &"the stream may have rows in a corrupt page");
        }
        let markers: Vec<RowOp> = streams.into_iter().map(marker_op).collect();
        let store = replica.store();
        let admission = store.admit(WriteClass::Reserve, markers.iter().map(RowOp::bytes).sum());
        let ticket = store.submit(admission.map_err(|error| error.to_string())?, markers);
        ticket.await.map_err(|error| error.to_string())?;
        // If more damaged pages have turned up, the next attempt covers them.
        store.rebuild(survey).await.map(|_| true).map_err(|error| error.to_string())
    }
}
