//! A replica's part in a purge: listing its messages, and settling them in bounded steps.
use super::Replica;
use super::rows::ROW_BYTES;
use super::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::format::FormatLevel;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{Change, OpHeader, ReplicaError, Response};
use tertulia_protocol::stream::{PURGE_STEP_MESSAGES, PurgeCursors, Stream};
use tertulia_store::{Ticket, WriteClass};

impl Replica {
    pub(super) async fn handle_context(
        &self,
        header: &OpHeader,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let seen = cell.decide(|stream| stream.seen_dots());
        Ok((self.store().barrier(), Response::Context(seen)))
    }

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

    /// Completes the changes of a new subscription set. Below format level 0.3, they must purge the
    /// removed readers entirely, because version 0.2 would not continue after a rollback.
    pub(crate) fn complete_removals(
        &self,
        stream: &mut Stream,
        mut changes: Vec<Change>,
        now_ms: u64,
    ) -> Vec<Change> {
        if self.store().format().current() < FormatLevel::V0_3 {
            stream.drain_all(now_ms, &mut changes);
        }
        changes
    }

    /// Takes one step of a purge. Below format level 0.3, it takes all of them, because the
    /// coordinator may not know that it has to repeat the request.
    #[boxed]
    pub(super) async fn purge(
        &self,
        cell: &Arc<StreamCell>,
        header: &OpHeader,
        reader: SubscriptionId,
        dots: &DotSet,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let mut remaining = dots.clone();
        let mut total = 0;
        loop {
            let step = self.admit(WriteClass::Reserve, PURGE_STEP_MESSAGES * ROW_BYTES).and_then(
                |admission| {
                    self.decide(cell, reader, |stream, now_ms| {
                        let mut changes = match total {
                            0 => stream.start_purge(header.record_version, reader, dots)?,
                            _ => Vec::new(),
                        };
                        total += stream.purge_step(reader, &mut remaining, now_ms, &mut changes);
                        Ok(self.submit(admission, cell.generation, stream, changes))
                    })
                },
            );
            let ticket = match step {
                Ok(ticket) => ticket,
                Err(error) if total == 0 => return Err(error),
                Err(_) => break,
            };
            cell.notify_all();
            cell.schedule_maintenance();
            if remaining.is_empty() {
                return Ok((ticket, Response::Count(total)));
            }
            if self.store().format().current() >= FormatLevel::V0_3 {
                return Ok((ticket, Response::PartlyPurged));
            }
            if ticket.await.is_err() {
                break;
            }
        }
        // Some messages are settled, so the outcome is unknown [RejectedMeansNotStored].
        Ok((Ticket::failed(), Response::Count(total)))
    }
}
