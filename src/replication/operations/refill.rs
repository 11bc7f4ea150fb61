//! Refills a reader's window, the part of its backlog that is held in memory, from disk.

use super::Operations;
use crate::quorum::coordinator::StreamRef;
use crate::replica::scan;
use crate::replica::stream_cell::{Side, StreamCell};
use std::sync::Arc;
use tertulia_base::env::blocking;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::limits;
use tertulia_protocol::op::ReplicaError;

/// Number of positions read per refill.
const POSITIONS_PER_REFILL: usize = limits::WINDOW_MESSAGES_MAX / 2;

impl Operations {
    /// Reads the positions that follow the end of the window from disk.
    pub(crate) async fn refill(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<(), ReplicaError> {
        let notifier = cell.notifier(reader, Side::Ready);
        let _lock = notifier.refill_lock.lock().await;
        let Some(after) = cell.decide(|state| state.refill_after(reader)) else { return Ok(()) };
        let _guard = DiskReadGuard::new(cell, reader);
        let store = self.replica.store().clone();
        // Wait for queued writes, so that the scan sees them.
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let generation = stream.generation;
        let read =
            move || scan::positions(&store, generation, reader, Some(after), POSITIONS_PER_REFILL);
        let page = blocking(&**self.replica.spawn(), read).await;
        let (positions, next) =
            page.map_err(|error| self.replica.handle_read_error(generation, &error))?;
        let now_ms = self.replica.service_clock().now_ms();
        let ready_count = cell.decide(|state| state.refill(reader, &positions, next, now_ms));
        cell.notify(reader, Side::Ready, ready_count);
        Ok(())
    }
}

/// While this guard exists, the reader's window tracks the messages that arrive during the disk
/// read.
struct DiskReadGuard<'a> {
    cell: &'a StreamCell,
    reader: SubscriptionId,
}

impl<'a> DiskReadGuard<'a> {
    fn new(cell: &'a StreamCell, reader: SubscriptionId) -> Self {
        cell.decide(|state| state.set_reading(reader, true));
        Self { cell, reader }
    }
}

impl Drop for DiskReadGuard<'_> {
    fn drop(&mut self) {
        self.cell.try_decide(|state| state.set_reading(self.reader, false));
    }
}
