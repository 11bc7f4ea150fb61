//! Checks order. In each ordered queue or subscription, through links too: if A was confirmed before
//! the first attempt to send B began, or precedes B in a batch that was retried unchanged, then A is
//! first delivered before B, given that they share a group.
//!
//! A violation takes a delivery of B, and a later first delivery of A. A message that expires, is
//! purged or is dead-lettered without a delivery therefore needs no special case, and neither does
//! a delay, which holds back the whole group.
//!
//! A delivery that no client saw does no harm either. A message blocks its group until it has left
//! for good, so if it is seen after B at all, B has overtaken it. For the same reason, the caller may
//! leave out any response, and must leave out the copies that moves, redrives and dead-lettering make.
//!
//! A message has several copies if it was retried without a key, or if several links forward it. The
//! one that preceded B may have expired, so A is late only if *all* its copies come after B.

use super::Violation;
use super::model::Label;
use super::sends::{Sends, Sent, Span};
use super::topology::{Place, is_queue, topic_of};
use std::collections::{BTreeMap, BTreeSet};

/// A delivery that a consumer saw.
#[derive(Clone, Debug)]
pub struct Sighting {
    /// The delivery took place at some time within this span.
    pub span: Span,
    /// The place in the response.
    pub index: usize,
    /// The id of the copy, if the protocol reports it.
    pub id: Option<String>,
}

impl Sighting {
    /// Returns `false` for concurrent receives, which have no order.
    fn precedes(&self, other: &Self) -> bool {
        if self.span.end == other.span.end {
            self.index < other.index
        } else {
            self.span.end < other.span.start
        }
    }
}

/// A confirmed message in one ordered queue or subscription.
struct Delivered<'a> {
    label: &'a str,
    sent: &'a Sent,
    sightings: &'a [Sighting],
}

impl Delivered<'_> {
    /// Returns whether the law puts this message before another one of its group.
    fn is_due_before(&self, other: &Self, place: &str) -> bool {
        let was_confirmed = self.sent.confirmed.is_some_and(|at| at < other.sent.first_attempt);
        let is_earlier_in_batch = self.sent.first_attempt == other.sent.first_attempt
            && self.sent.index < other.sent.index
            && !self.sent.was_passed_over;

        // Each link keeps the order, but one may lag behind another.
        (was_confirmed || is_earlier_in_batch)
            && other.sent.links_to(place).is_subset(&self.sent.links_to(place))
    }

    fn has_shown_all_copies(&self, place: &str) -> bool {
        let ids: BTreeSet<_> = self.sightings.iter().filter_map(|it| it.id.as_ref()).collect();
        ids.len().max(1) >= self.sent.copies_max * self.sent.links_to(place).len().max(1)
    }

    fn was_overtaken_by(&self, other: &Self) -> bool {
        let is_first = |early: &Sighting| self.sightings.iter().all(|late| early.precedes(late));
        other.sightings.iter().any(is_first)
    }
}

#[derive(Default)]
pub struct Order {
    sightings: BTreeMap<Place, BTreeMap<Label, Vec<Sighting>>>,
    /// The places with deliveries since the last check.
    unchecked: BTreeSet<Place>,
}

impl Order {
    /// Records a delivery from an ordered queue or subscription.
    pub fn record(&mut self, place: &str, label: &str, sighting: Sighting) {
        let labels = self.sightings.entry(place.to_owned()).or_default();
        labels.entry(label.to_owned()).or_default().push(sighting);
        self.unchecked.insert(place.to_owned());
    }

    /// A new subscription may replay what a deleted one of the same name has delivered.
    pub fn forget(&mut self, place: &str) {
        self.sightings.remove(place);
        self.unchecked.remove(place);
    }

    /// Must not be called while a request is in flight.
    pub fn check(&mut self, sends: &Sends) -> Result<(), Violation> {
        for place in std::mem::take(&mut self.unchecked) {
            for group in self.groups(&place, sends).values() {
                check_group(&place, group)?;
            }
        }
        Ok(())
    }

    /// Returns the confirmed messages that were meant for a place, by their target and group.
    fn groups<'a>(
        &'a self,
        place: &str,
        sends: &'a Sends,
    ) -> BTreeMap<(&'a str, &'a str), Vec<Delivered<'a>>> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (label, sightings) in &self.sightings[place] {
            let Some(sent) = sends.get(label).filter(|it| it.confirmed.is_some()) else { continue };
            let Some(group) = &sent.group else { continue };

            let is_recipient =
                sent.target == topic_of(place).unwrap_or(place) || !sent.links_to(place).is_empty();
            if is_recipient {
                let key = (sent.target.as_str(), group.as_str());
                groups.entry(key).or_default().push(Delivered { label, sent, sightings });
            }
        }
        groups
    }
}

fn check_group(place: &str, group: &[Delivered<'_>]) -> Result<(), Violation> {
    for first in group.iter().filter(|it| it.has_shown_all_copies(place)) {
        let is_early =
            |it: &&Delivered<'_>| first.was_overtaken_by(it) && first.is_due_before(it, place);
        let Some(second) = group.iter().find(is_early) else { continue };

        let is_same_batch = first.sent.first_attempt == second.sent.first_attempt;
        let scope = if is_same_batch { "within a batch" } else { "across requests" };
        let route = match place {
            _ if first.sent.target == place => "in a queue",
            _ if is_queue(place) => "through a link",
            _ => "in a subscription",
        };
        let detail = format!("{place} delivered {} before {}", second.label, first.label);
        return Err(Violation::new(&format!("out of order {scope} {route}"), detail));
    }
    Ok(())
}

mod tests {
    use super::*;
    use crate::ledger::sends::{Link, Outcome};

    const QUEUE: &str = "queues/q";
    const FULL: Outcome = Outcome::Rejected { is_retryable: true };

    /// Returns a message without a key whose attempts begin at `start`, and take one tick each.
    fn sent(start: u64, index: usize, attempts: &[Outcome]) -> Sent {
        let mut sent = Sent {
            target: QUEUE.to_owned(),
            group: Some("g".to_owned()),
            first_attempt: start,
            index,
            ..Sent::default()
        };
        for (end, outcome) in (start + 1..).zip(attempts) {
            sent.record_attempt(*outcome, end, false);
        }
        sent
    }

    fn stored(start: u64) -> Sent {
        sent(start, 0, &[Outcome::Stored])
    }

    fn published(start: u64, links: &[&str]) -> Sent {
        let link = |id: &&str| Link { queue: QUEUE.to_owned(), id: (*id).to_owned() };
        Sent {
            target: "topics/t".to_owned(),
            links: links.iter().map(link).collect(),
            ..stored(start)
        }
    }

    /// Each receive has a start, an end, and the ids of its copies, which begin with their label.
    fn is_ordered(a: Sent, b: Sent, receives: &[(u64, u64, &str)]) -> bool {
        let mut order = Order::default();
        for &(start, end, ids) in receives {
            for (index, id) in ids.split(' ').enumerate() {
                let span = Span { start, end };
                order.record(QUEUE, &id[..1], Sighting { span, index, id: Some(id.to_owned()) });
            }
        }
        order.check(&Sends::from([("a".to_owned(), a), ("b".to_owned(), b)])).is_ok()
    }

    const REVERSED: &[(u64, u64, &str)] = &[(20, 21, "b"), (22, 23, "a")];

    #[test]
    fn confirmed_message_is_first_delivered_before_a_later_one() {
        assert!(is_ordered(stored(1), stored(5), &[(20, 21, "a"), (22, 23, "b")]));
        assert!(is_ordered(stored(1), stored(5), &[(20, 21, "a b"), (22, 23, "a")]));
        assert!(is_ordered(stored(1), stored(5), &[(20, 21, "b")]));
        assert!(!is_ordered(stored(1), stored(5), REVERSED));
        assert!(!is_ordered(stored(1), stored(5), &[(20, 21, "b a")]));
    }

    #[test]
    fn concurrent_requests_have_no_order() {
        assert!(is_ordered(stored(1), stored(5), &[(20, 22, "b"), (21, 23, "a")]));
        assert!(is_ordered(sent(1, 0, &[FULL, FULL, Outcome::Stored]), stored(3), REVERSED));
    }

    #[test]
    fn retried_batch_keeps_its_order() {
        let second = || sent(1, 1, &[Outcome::Stored, Outcome::Duplicate]);
        assert!(!is_ordered(sent(1, 0, &[FULL, Outcome::Stored]), second(), REVERSED));

        let mismatch = Outcome::Rejected { is_retryable: false };
        assert!(is_ordered(sent(1, 0, &[mismatch, Outcome::Stored]), second(), REVERSED));
    }

    #[test]
    fn only_confirmed_messages_of_one_group_and_target_are_compared() {
        assert!(is_ordered(sent(1, 0, &[Outcome::Unknown]), stored(5), REVERSED));
        assert!(is_ordered(stored(1), sent(5, 0, &[Outcome::Unknown]), REVERSED));
        assert!(is_ordered(stored(1), Sent { group: Some("h".to_owned()), ..stored(5) }, REVERSED));
        assert!(is_ordered(published(1, &["s"]), stored(5), REVERSED));
    }

    #[test]
    fn message_is_late_only_if_all_its_copies_are() {
        let twice = || sent(1, 0, &[Outcome::Stored, Outcome::Stored]);
        assert!(is_ordered(twice(), stored(5), REVERSED));
        assert!(!is_ordered(twice(), stored(5), &[(20, 21, "b"), (22, 23, "a1 a2")]));
    }

    #[test]
    fn each_link_keeps_the_order_by_itself() {
        assert!(!is_ordered(published(1, &["s"]), published(5, &["s"]), REVERSED));
        assert!(is_ordered(published(1, &["s"]), published(5, &["s", "r"]), REVERSED));
        assert!(is_ordered(published(1, &["s", "r"]), published(5, &["s"]), REVERSED));
    }
}
