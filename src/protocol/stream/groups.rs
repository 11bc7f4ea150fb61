//! Group ordering for subscriptions and links [F25].

use super::{MessageState, Position, Stream};
use std::collections::BTreeSet;
use tertulia_base::ids::SubscriptionId;

impl Stream {
    /// Rebuilds a reader's groups after its rules have changed. The `ordering` setting is
    /// immutable, but a replica may create the reader before it has the record of the subscription
    /// or of its target queue.
    pub(super) fn rebuild_groups(&mut self, id: SubscriptionId, now_ms: u64) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.groups.clear();
        reader.group_locks.clear();
        let grouped = self
            .delivery_meta
            .iter()
            .filter(|(dot, meta)| meta.group.is_some() && reader.pending.contains(**dot));
        let grouped: Vec<_> = grouped.map(|(dot, meta)| ((meta.hlc, *dot), meta)).collect();
        for (position, meta) in &grouped {
            let attempt = reader.attempts.get(&position.1).map(|entry| entry.attempt);
            if attempt.is_none_or(|it| it.dead_letter.is_none()) {
                reader.join_group(*position, meta);
            }
            attempt.into_iter().for_each(|it| reader.lock_group(&it, Some(meta), now_ms));
        }
        for (position, meta) in grouped {
            reader.index(position, None, Some(meta), now_ms);
        }
    }

    /// Returns whether the reader enforces group order and any of these messages belongs to a
    /// group.
    #[must_use]
    pub fn needs_group_order(&self, id: SubscriptionId, positions: &[Position]) -> bool {
        let has_group = |position: &Position| {
            self.delivery_meta.get(&position.1).is_some_and(|it| it.group.is_some())
        };
        self.readers.get(&id).is_some_and(|reader| reader.rules.is_grouped)
            && positions.iter().any(has_group)
    }

    /// Returns, in order, the messages in `positions` that a link may forward together: those that
    /// are ready, and those that are blocked only by other selected messages.
    #[must_use]
    pub fn select_forwardable(
        &self,
        id: SubscriptionId,
        positions: &[Position],
        now_ms: u64,
    ) -> Vec<Position> {
        let mut selected = BTreeSet::new();
        for position in positions.iter().collect::<BTreeSet<_>>() {
            let is_selected = match self.message_state(id, *position, now_ms) {
                MessageState::Ready => true,
                MessageState::Blocked => {
                    self.predecessor(id, *position).is_some_and(|it| selected.contains(&it))
                }
                _ => false,
            };
            selected.extend(is_selected.then_some(*position));
        }
        selected.into_iter().collect()
    }

    /// Returns the pending message that directly precedes this one in its group.
    fn predecessor(&self, id: SubscriptionId, position: Position) -> Option<Position> {
        let group = self.delivery_meta.get(&position.1)?.group?;
        self.readers.get(&id)?.groups.get(&group)?.range(..position).next_back().copied()
    }
}
