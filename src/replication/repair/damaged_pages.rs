//! Has the store rebuild tables with damaged pages while the node runs, so that their streams can be copied again.

use super::Repairer;
use crate::replica::damaged::mark;
use crate::replica::scan::OF_STREAMS;
use tertulia_base::seams::blocking;
use tertulia_store::{LostRange, RowOp, WriteClass};

impl Repairer {
    /// Rebuilds the tables if a damaged page was found. `tried` is the number of damaged pages at the last attempt:
    /// an attempt reads all tables, so it is repeated only for new damage.
    ///
    /// Must not run beside [`Repairer::renew_damaged`], which could clear a mark before the rows are gone.
    pub(super) async fn rebuild_tables(&self, tried: &mut Option<usize>) {
        let pending = self.replica.store().pending_damage();
        if pending.is_none() || pending == *tried {
            return;
        }
        *tried = pending;
        if let Err(obstacle) = self.try_rebuild().await {
            tracing::error!(obstacle, "the tables have damaged pages: restart this node");
        }
    }

    async fn try_rebuild(&self) -> Result<(), String> {
        let (replica, catalog) = (&self.replica, self.replica.catalog());
        // Only a complete catalog names all streams that may have rows in a range.
        if catalog.is_partial() || catalog.damaged().iter().any(|key| catalog.get(key).is_none()) {
            return Err("records are damaged too".to_owned());
        }
        let store = replica.store().clone();
        let survey = blocking(&**replica.spawn(), move || store.survey()).await?;
        let is_of_streams = |range: &LostRange| OF_STREAMS.iter().any(|table| range.is_in(*table));
        if !survey.ranges.iter().all(is_of_streams) {
            return Err("they hold metadata".to_owned());
        }
        let mut streams = catalog.streams();
        streams.retain(|stream| survey.ranges.iter().any(|range| range.overlaps(&stream.0)));
        if streams.iter().any(|stream| replica.is_only_copy(*stream)) {
            return Err("they may hold the only copy of a queue or topic".to_owned());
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
        store.rebuild(survey).await.map(drop).map_err(|error| error.to_string())
    }
}
