//! Reading a stream on from the disk, where the window in memory ends.

use super::Operations;
use crate::quorum::coordinator::StreamRef;
use crate::replica::scan;
use crate::replica::stream_cell::{Side, StreamCell};
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::limits;
use tertulia_base::seams::blocking;
use tertulia_protocol::op::ReplicaRefusal;

/// Places read from the disk in one go.
const REFILL: usize = limits::WINDOW_MESSAGES_MAX / 2;

impl Operations {
    /// Reads the next places from the disk, where the window ends.
    pub(crate) async fn refill(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<(), ReplicaRefusal> {
        let bell = cell.bell(reader, Side::Ready);
        let _one = bell.refilling.lock().await;
        let (after, ready) = cell.decide(|s| (s.unread_after(reader), s.has_ready(reader)));
        let (Some(after), false) = (after, ready) else { return Ok(()) };
        let _reading = DiskRead::begin(cell, reader);
        let store = self.replica.store().clone();
        // What is queued for the disk must be on it before the disk is asked.
        store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        let generation = stream.generation;
        let read = move || scan::places(&store, generation, reader, Some(after), REFILL);
        let read = blocking(&**self.replica.spawn(), read).await;
        let (places, next) = read.map_err(|error| self.replica.note_unread(generation, &error))?;
        let now_ms = self.replica.service().now_ms();
        let ready = cell.decide(|state| state.refill(reader, &places, next, now_ms));
        cell.ring(reader, Side::Ready, ready);
        Ok(())
    }
}

/// While this exists, the window notes messages that come during the read.
struct DiskRead<'a> {
    cell: &'a StreamCell,
    reader: SubscriptionId,
}

impl<'a> DiskRead<'a> {
    fn begin(cell: &'a StreamCell, reader: SubscriptionId) -> Self {
        cell.decide(|state| state.set_reading(reader, true));
        Self { cell, reader }
    }
}

impl Drop for DiskRead<'_> {
    fn drop(&mut self) {
        self.cell.decide(|state| state.set_reading(self.reader, false));
    }
}
