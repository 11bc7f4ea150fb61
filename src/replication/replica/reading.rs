//! Reads messages in order to vote on them, and reports the damage that it finds [G18].

use super::rows::message_key;
use super::{Replica, scan};
use tertulia_base::ids::Generation;
use tertulia_base::seams::blocking;
use tertulia_protocol::message::envelope::Kept;
use tertulia_protocol::op::ReplicaRefusal;
use tertulia_protocol::stream::Place;
use tertulia_store::Table;

/// What the disk has at a place.
pub(crate) enum MessageRow {
    Intact(Kept),
    /// The message is settled or was never stored here, or the caller's place for it is wrong.
    Absent,
    /// It has been noted as a hole.
    Damaged,
}

impl Replica {
    /// Reads one row per place. Does not wait for queued commits.
    ///
    /// # Errors
    /// Those of [`Replica::note_unread`].
    pub(crate) async fn read_messages(
        &self,
        generation: Generation,
        places: Vec<Place>,
    ) -> Result<Vec<MessageRow>, ReplicaRefusal> {
        let (store, copy) = (self.parts.store.clone(), (generation, self.is_only_copy(generation)));
        let wanted = places.clone();
        let read = move || {
            let is_absent =
                |at| matches!(store.get(Table::Messages, &message_key(generation, at)), Ok(None));
            let row = |place| {
                scan::payload(&store, copy, place).map(|kept| match kept {
                    Some(kept) => MessageRow::Intact(kept),
                    None if is_absent(place) => MessageRow::Absent,
                    None => MessageRow::Damaged,
                })
            };
            wanted.into_iter().map(row).collect::<Result<Vec<_>, _>>()
        };
        let rows = blocking(&*self.parts.spawn, read).await;
        let rows = rows.map_err(|error| self.note_unread(generation, &error))?;
        for (place, row) in places.into_iter().zip(&rows) {
            if matches!(row, MessageRow::Damaged) {
                self.note_hole(&*self.cell(generation).await?, place);
            }
        }
        Ok(rows)
    }
}
