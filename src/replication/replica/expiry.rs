//! Decides whether messages have expired according to this replica.

use super::read::MessageRow;
use super::stream_cell::StreamCell;
use super::{Replica, settings};
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::lease::DeliveryRules;
use tertulia_protocol::message::envelope::StoredMessage;
use tertulia_protocol::op::{LeaseDot, LeaseOp, LeaseVote, ReplicaError};
use tertulia_protocol::stream::{Position, Stream};

impl Replica {
    /// Removes the messages that have expired for a reader with the given retention, and leaves
    /// them to maintenance. `stored` returns an item's message, if that has been read.
    pub(crate) fn remove_expired<T>(
        &self,
        cell: &StreamCell,
        reader: SubscriptionId,
        retention_ms: u64,
        items: &mut Vec<(Position, T)>,
        stored: impl Fn(&T) -> Option<&StoredMessage>,
    ) {
        let count = items.len();
        self.with_state(cell, |state, now_ms| {
            items.retain(|(position, item)| {
                let expires_at_ms =
                    stored(item).map(|it| state.expires_at_ms(reader, it, retention_ms));
                let has_expired = expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
                if has_expired {
                    state.with_reader_mut(reader, |it| it.mark_expired(*position, now_ms));
                }
                !has_expired
            });
        });

        if items.len() < count {
            cell.schedule_maintenance();
        }
    }

    /// Returns, for each message of a lease request, the vote that rejects it, or `None` if it has
    /// expired on this replica. A lease for dropping a message is granted only if the message has
    /// expired locally, so one node with a fast clock cannot expire messages early
    /// (MaintenanceRequiresLease).
    pub(super) async fn check_expired(
        &self,
        cell: &StreamCell,
        op: &LeaseOp,
    ) -> Result<Vec<Option<LeaseVote>>, ReplicaError> {
        self.deps.store.barrier().await.map_err(|_| ReplicaError::Stopping)?;

        // Use the local positions. When sends with the same key race, each replica stores the
        // timestamp that it saw first.
        let local_positions = |state: &Stream| {
            op.dots.iter().map(|dot| state.keys().local_position(dot.position)).collect()
        };
        let positions: Vec<Position> = cell.decide(|state| local_positions(state));
        let rows = self.read_messages(cell.generation, positions).await?;

        let rules = settings::reader_rules(&self.deps.catalog, cell.generation, op.reader);
        Ok(self.with_state(cell, |state, now_ms| {
            state.with_reader_mut(op.reader, |it| it.apply_rules(rules, now_ms));
            let check = |(item, row)| reject_expiry(state, op.reader, &rules, item, row, now_ms);
            op.dots.iter().zip(&rows).map(check).collect()
        }))
    }
}

/// Returns the vote that rejects the expiry of a message, or `None` if it has expired.
fn reject_expiry(
    state: &Stream,
    reader: SubscriptionId,
    rules: &DeliveryRules,
    item: &LeaseDot,
    row: &MessageRow,
    now_ms: u64,
) -> Option<LeaseVote> {
    match row {
        MessageRow::Intact(message) => {
            let expires_at_ms = state.expires_at_ms(reader, message, rules.retention_ms);
            let due_in_ms = expires_at_ms.saturating_sub(now_ms);
            (due_in_ms > 0).then_some(LeaseVote::Ineligible { due_in_ms })
        }
        MessageRow::Absent if !state.is_known(item.position.1) => Some(LeaseVote::NeedsPayload),
        MessageRow::Absent | MessageRow::Corrupt => Some(LeaseVote::Ineligible { due_in_ms: 0 }),
    }
}
