//! Has the store rebuild tables with damaged pages while the node runs, so that their streams can be copied again.

use super::Repairer;
use crate::replica::damaged::mark;
use crate::replica::scan::holds_streams;
use tertulia_base::seams::blocking;
use tertulia_store::{RowOp, WriteClass};

/// The disk may recover, so only an operator's restart gives such pages up.
const ONLY_COPY: &str = "the disk fails to read pages that have no other copy; fix the disk, because a restart gives up their rows";

impl Repairer {
    /// Rebuilds the tables if a damaged page was found. `tried` has the numbers of damaged and unreadable pages at the
    /// last attempt: an attempt reads all tables, so it is repeated only when they change.
    ///
    /// Must not run beside [`Repairer::refill_damaged`], which could clear a mark too early.
    pub(super) async fn rebuild_tables(&self, tried: &mut Option<(usize, usize)>) {
        let store = self.replica.store().clone();
        let Some(damaged) = store.pending_damage() else { return };
        let unreadable = blocking(&**self.replica.spawn(), move || store.retry_unreadable()).await;
        if tried.replace((damaged, unreadable)) == Some((damaged, unreadable)) {
            return;
        }
        match self.try_rebuild(unreadable > 0).await {
            Ok(true) => *tried = None,
            Ok(false) => self.replica.damaged().request_restart(),
            Err(reason) => {
                tracing::error!(
                    reason,
                    "the tables have damaged pages, which only a restart can repair now"
                );
            }
        }
    }

    /// `false`: metadata is damaged, which only a start repairs.
    async fn try_rebuild(&self, is_disk_failing: bool) -> Result<bool, String> {
        let (replica, catalog) = (&self.replica, self.replica.catalog());
        if is_disk_failing && self.coordinator.layouts().is_alone() {
            return Err(ONLY_COPY.to_owned());
        }
        // Only a complete catalog names all streams that may have rows in a range.
        if catalog.is_partial() || catalog.damaged().iter().any(|key| catalog.get(key).is_none()) {
            return Ok(false);
        }
        let store = replica.store().clone();
        // A survey fails if the directory of tables is damaged.
        let survey = blocking(&**replica.spawn(), move || store.survey()).await.ok();
        let Some(survey) = survey.filter(|it| it.ranges.iter().all(holds_streams)) else {
            return Ok(false);
        };
        let mut streams = catalog.streams();
        streams.retain(|stream| survey.ranges.iter().any(|range| range.overlaps(&stream.0)));
        if is_disk_failing && streams.iter().any(|stream| replica.is_only_copy(*stream)) {
            return Err(ONLY_COPY.to_owned());
        }
        for stream in &streams {
            replica.note_damaged(*stream, &"it may have rows in a damaged page");
        }
        let marks: Vec<RowOp> = streams.into_iter().map(mark).collect();
        let store = replica.store();
        let admission = store.admit(WriteClass::Reserve, marks.iter().map(RowOp::bytes).sum());
        let marked = store.submit(admission.map_err(|error| error.to_string())?, marks);
        marked.await.map_err(|error| error.to_string())?;
        // If more damaged pages have turned up, the next attempt covers them.
        store.rebuild(survey).await.map(|_| true).map_err(|error| error.to_string())
    }
}
