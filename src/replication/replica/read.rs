//! Reads messages in order to vote on them, and reports any corruption that it finds [G18].

use super::rows::message_key;
use super::{Replica, scan};
use tertulia_base::env::blocking;
use tertulia_base::ids::Generation;
use tertulia_protocol::message::envelope::StoredMessage;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::Position;
use tertulia_store::Table;

/// The result of reading the message at a position.
pub(crate) enum MessageRow {
    Intact(StoredMessage),
    /// The message is settled or was never stored on this replica, or the caller has the wrong
    /// position for it.
    Absent,
    /// The message is unreadable and has been marked as corrupt.
    Corrupt,
}

impl Replica {
    /// Reads one row per position. Does not wait for queued commits.
    ///
    /// # Errors
    /// Returns the error from [`Replica::handle_read_error`] if a read fails.
    pub(crate) async fn read_messages(
        &self,
        generation: Generation,
        positions: Vec<Position>,
    ) -> Result<Vec<MessageRow>, ReplicaError> {
        let store = self.deps.store.clone();
        let is_only_replica = self.is_only_replica(generation);
        let to_read = positions.clone();
        let read = move || {
            let is_absent = |position| {
                matches!(store.get(Table::Messages, &message_key(generation, position)), Ok(None))
            };
            let row = |position| {
                scan::payload(&store, generation, position, is_only_replica).map(|message| {
                    match message {
                        Some(message) => MessageRow::Intact(message),
                        None if is_absent(position) => MessageRow::Absent,
                        None => MessageRow::Corrupt,
                    }
                })
            };
            to_read.into_iter().map(row).collect::<Result<Vec<_>, _>>()
        };
        let rows = blocking(&*self.deps.spawn, read).await;
        let rows = rows.map_err(|error| self.handle_read_error(generation, &error))?;
        for (position, row) in positions.into_iter().zip(&rows) {
            if matches!(row, MessageRow::Corrupt) {
                self.mark_message_corrupt(&*self.cell(generation).await?, position);
            }
        }
        Ok(rows)
    }
}
