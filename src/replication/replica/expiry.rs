//! Decides whether messages have expired according to this replica.

use super::read::MessageRow;
use super::stream_cell::StreamCell;
use super::{Replica, settings};
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::message::envelope::StoredMessage;
use tertulia_protocol::op::{LeaseOp, ReplicaError};
use tertulia_protocol::stream::{Position, Stream};

impl Replica {
    /// Returns whether a message has expired for a reader with the given retention.
    pub(crate) fn has_expired(
        &self,
        cell: &StreamCell,
        (reader, retention_ms): (SubscriptionId, u64),
        message: &StoredMessage,
    ) -> bool {
        self.with_state(cell, |state, now_ms| {
            state.expires_at_ms(reader, message, retention_ms) <= now_ms
        })
    }

    /// Returns, for each message of a lease request, whether it has expired on this replica. A
    /// lease for dropping a message is granted only if the message has expired locally, so one node
    /// with a fast clock cannot expire messages early [F18].
    pub(super) async fn check_expired(
        &self,
        cell: &StreamCell,
        op: &LeaseOp,
    ) -> Result<Vec<bool>, ReplicaError> {
        let rules = settings::reader_rules(&self.deps.catalog, cell.generation, op.reader);
        self.deps.store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        // Use the local positions. When sends with the same key race, each replica stores the
        // timestamp that it saw first.
        let local_positions =
            |state: &Stream| op.dots.iter().map(|dot| state.local_position(dot.position)).collect();
        let positions: Vec<Position> = cell.decide(|state| local_positions(state));
        let rows = self.read_messages(cell.generation, positions).await?;
        let is_expired = |row: &MessageRow| match row {
            MessageRow::Intact(message) => {
                self.has_expired(cell, (op.reader, rules.retention_ms), message)
            }
            MessageRow::Absent | MessageRow::Corrupt => false,
        };
        Ok(rows.iter().map(is_expired).collect())
    }
}
