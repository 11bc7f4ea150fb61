//! The order of groups on subscriptions and links [F25].

use super::{Place, Standing, Stream};
use std::collections::BTreeSet;
use tertulia_base::ids::SubscriptionId;

impl Stream {
    /// Builds a reader's groups again. Its `ordering` never changes, but a replica may create the reader before it
    /// knows the record of the subscription, or that of the queue which it delivers to.
    pub(super) fn regroup(&mut self, id: SubscriptionId, now_ms: u64) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.groups.clear();
        reader.out.clear();
        let grouped = self
            .marks
            .iter()
            .filter(|(dot, mark)| mark.group.is_some() && reader.open.contains(**dot));
        let grouped: Vec<_> = grouped.map(|(dot, mark)| ((mark.hlc, *dot), mark)).collect();
        for (place, mark) in &grouped {
            let attempt = reader.attempts.get(&place.1).map(|live| live.attempt);
            if attempt.is_none_or(|it| it.death.is_none()) {
                reader.join_group(*place, mark);
            }
            attempt.into_iter().for_each(|it| reader.goes_out(&it, Some(mark), now_ms));
        }
        for (place, mark) in grouped {
            reader.seat(place, None, Some(mark), now_ms);
        }
    }

    /// Whether a reader keeps the order of any of these messages' groups.
    #[must_use]
    pub fn is_any_ordered(&self, id: SubscriptionId, places: &[Place]) -> bool {
        let has_group =
            |place: &Place| self.marks.get(&place.1).is_some_and(|it| it.group.is_some());
        self.readers.get(&id).is_some_and(|reader| reader.rules.is_grouped)
            && places.iter().any(has_group)
    }

    /// Those of some messages that a link may forward together, in order: the ready ones, and those that wait only
    /// for others among them.
    #[must_use]
    pub fn forwardable(&self, id: SubscriptionId, places: &[Place], now_ms: u64) -> Vec<Place> {
        let mut going = BTreeSet::new();
        for place in places.iter().collect::<BTreeSet<_>>() {
            let is_going = match self.standing(id, *place, now_ms) {
                Standing::Ready => true,
                Standing::Blocked => {
                    self.predecessor(id, *place).is_some_and(|it| going.contains(&it))
                }
                _ => false,
            };
            going.extend(is_going.then_some(*place));
        }
        going.into_iter().collect()
    }

    /// The open message that comes just before this one in its group.
    fn predecessor(&self, id: SubscriptionId, place: Place) -> Option<Place> {
        let group = self.marks.get(&place.1)?.group?;
        self.readers.get(&id)?.groups.get(&group)?.range(..place).next_back().copied()
    }
}
