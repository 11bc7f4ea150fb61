//! A replica's part in a purge: listing its messages, and settling them in bounded steps.
use super::Replica;
use super::rows::ROW_BYTES;
use super::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{OpHeader, ReplicaError, Response};
use tertulia_protocol::stream::{PURGE_STEP_MESSAGES, PurgeCursors};
use tertulia_store::{Ticket, WriteClass};

impl Replica {
    pub(super) async fn list_for_purge(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        cursors: &PurgeCursors,
        max: usize,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let page = self.with_state(&cell, |stream, now_ms| {
            stream.list_for_purge(reader, cursors, max, now_ms)
        })?;
        Ok((self.store().barrier(), Response::PurgePage(Box::new(page))))
    }

    /// Takes one step of a purge. The coordinator repeats the request until no messages remain.
    pub(super) fn purge(
        &self,
        cell: &Arc<StreamCell>,
        header: &OpHeader,
        reader: SubscriptionId,
        dots: &DotSet,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let admission = self.admit(WriteClass::Reserve, PURGE_STEP_MESSAGES * ROW_BYTES)?;

        let mut remaining = dots.clone();
        let mut count = 0;
        let ticket = self.decide(cell, reader, |stream, now_ms| {
            let mut changes = stream.start_purge(header.record_version, reader, dots)?;
            count = stream.purge_step(reader, &mut remaining, now_ms, &mut changes);
            Ok(self.submit(admission, cell.generation, stream, changes))
        })?;
        cell.notify_all();
        cell.schedule_maintenance();

        let response =
            if remaining.is_empty() { Response::Count(count) } else { Response::PartlyPurged };
        Ok((ticket, response))
    }
}
