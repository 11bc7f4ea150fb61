//! When a message has expired, as this replica sees it.

use super::reading::MessageRow;
use super::stream_cell::StreamCell;
use super::{Replica, settings};
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::message::envelope::Kept;
use tertulia_protocol::op::{LeaseOp, ReplicaRefusal};
use tertulia_protocol::stream::{Place, Stream};

impl Replica {
    /// Whether a message has expired for a reader with that retention, in ms.
    pub(crate) fn has_expired(
        &self,
        cell: &StreamCell,
        (reader, retention_ms): (SubscriptionId, u64),
        kept: &Kept,
    ) -> bool {
        self.look(cell, |state, now_ms| state.expires_ms(reader, kept, retention_ms) <= now_ms)
    }

    /// Which messages of a lease request have expired here. The replica grants a lease to drop a message
    /// only for these, so one fast clock expires nothing [F18].
    pub(super) async fn are_over(
        &self,
        cell: &StreamCell,
        op: &LeaseOp,
    ) -> Result<Vec<bool>, ReplicaRefusal> {
        let rules = settings::reader(&self.parts.catalog, cell.generation, op.reader);
        self.parts.store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        // When sends under one key race, each replica keeps the stamp that it saw first.
        let own = |state: &Stream| op.dots.iter().map(|dot| state.own_place(dot.place)).collect();
        let places: Vec<Place> = cell.decide(|state| own(state));
        let rows = self.read_messages(cell.generation, places).await?;
        let is_over = |row: &MessageRow| match row {
            MessageRow::Intact(kept) => {
                self.has_expired(cell, (op.reader, rules.retention_ms), kept)
            }
            MessageRow::Absent | MessageRow::Damaged => false,
        };
        Ok(rows.iter().map(is_over).collect())
    }
}
