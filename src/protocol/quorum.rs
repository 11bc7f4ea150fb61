//! Quorums: sets of voters, never counters [R18]. One function decides, for every operation.

use super::op::QuorumOutcome;
use crate::layout::view::View;
use std::collections::BTreeSet;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};

/// Whether the voters are a majority of *each* set of replicas that decides [R48].
#[must_use]
pub fn reached(view: &View, voters: &BTreeSet<NodeId>) -> bool {
    is_majority(view, |node| voters.contains(&node))
}

fn is_majority(view: &View, is_voter: impl Fn(NodeId) -> bool) -> bool {
    view.deciding().iter().all(|set| {
        let votes = set.iter().filter(|node| is_voter(**node)).count();
        votes > set.len() / 2
    })
}

/// How many replicas have to answer before any outcome can be certain: a majority that did it, or enough
/// failures that the rest is no majority.
#[must_use]
pub fn fewest_answers(view: &View) -> usize {
    view.deciding().iter().map(|set| set.len() - set.len() / 2).min().unwrap_or(1)
}

/// Whether the voters are a read quorum of *each* set of replicas that decides: N−M+1 of the set. Then every
/// majority includes one of them, and they know whatever a majority has.
#[must_use]
pub fn covers(view: &View, voters: &BTreeSet<NodeId>) -> bool {
    view.deciding().iter().all(|set| {
        let votes = set.iter().filter(|node| voters.contains(node)).count();
        votes >= set.len() - set.len() / 2
    })
}

/// The vote of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vote {
    Yes,
    No,
    /// No answer, or none that can be counted.
    Lost,
}

/// The votes of a view's replicas on one operation. A replica is counted once: its first answer stands, a
/// late or repeated one changes nothing.
#[derive(Clone, Debug)]
pub struct Tally {
    view: View,
    /// Each replica at most once. A list, because there are only a handful.
    said: Vec<(NodeId, Vote)>,
}

impl Tally {
    /// A tally without answers.
    #[must_use]
    pub fn new(view: View) -> Self {
        Self { view, said: Vec::new() }
    }

    fn note(&mut self, voter: NodeId, said: Vote) {
        if self.view.has(voter) && self.of(voter).is_none() {
            self.said.push((voter, said));
        }
    }

    fn of(&self, voter: NodeId) -> Option<Vote> {
        self.said.iter().find(|(node, _)| *node == voter).map(|(_, said)| *said)
    }

    fn has(&self, which: Vote) -> bool {
        self.said.iter().any(|(_, said)| *said == which)
    }

    /// The replica did it, durably.
    pub fn yes(&mut self, voter: NodeId) {
        self.note(voter, Vote::Yes);
    }

    /// The replica refused before any write, or was certainly not asked.
    pub fn no(&mut self, voter: NodeId) {
        self.note(voter, Vote::No);
    }

    /// No answer: the replica may or may not have done it.
    pub fn lost(&mut self, voter: NodeId) {
        self.note(voter, Vote::Lost);
    }

    /// How many replicas did it so far.
    #[must_use]
    pub fn copies(&self) -> usize {
        self.said.iter().filter(|(_, said)| *said == Vote::Yes).count()
    }

    /// Whether a majority did it.
    #[must_use]
    pub fn reached(&self) -> bool {
        is_majority(&self.view, |node| self.of(node) == Some(Vote::Yes))
    }

    /// Whether a majority refused.
    #[must_use]
    pub fn refused(&self) -> bool {
        is_majority(&self.view, |node| self.of(node) == Some(Vote::No))
    }

    /// Whether every replica has answered or is given up.
    #[must_use]
    pub fn complete(&self) -> bool {
        self.view.sets().iter().flatten().all(|node| self.of(*node).is_some())
    }

    /// The outcome of a write as soon as it is certain; `None` while answers may change it.
    /// Three-valued [R30]: `NotStored` only when *every* replica refused before any write.
    #[must_use]
    pub fn outcome(&self) -> Option<QuorumOutcome> {
        if self.reached() {
            return Some(QuorumOutcome::Done);
        }
        let is_open = |node| matches!(self.of(node), None | Some(Vote::Yes));
        if is_majority(&self.view, is_open) {
            return None;
        }
        if rule_on(Rule::RefusedMeansNotWritten) && (self.has(Vote::Yes) || self.has(Vote::Lost)) {
            return Some(QuorumOutcome::Unknown);
        }
        self.complete().then_some(QuorumOutcome::NotStored)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::layout::changes::LayoutOrder;
    use crate::layout::members::Layout;
    use crate::layout::placement::Placement;
    use crate::layout::seats::Seats;
    use crate::layout::view::ViewId;
    use proptest::prelude::*;

    fn view(sets: Vec<Vec<u64>>) -> View {
        let sets = sets.into_iter().map(|s| s.into_iter().map(NodeId).collect()).collect();
        View::new(ViewId { version: 1, hash: 0 }, sets)
    }

    #[test]
    fn r18_a_late_or_repeated_answer_is_not_counted_twice() {
        let mut tally = Tally::new(view(vec![vec![1, 2, 3]]));
        tally.yes(NodeId(1));
        tally.yes(NodeId(1));
        tally.yes(NodeId(9));
        assert!(!tally.reached());
        tally.lost(NodeId(2));
        tally.yes(NodeId(2));
        assert_eq!(tally.copies(), 1);
        assert_eq!(tally.outcome(), None);
        tally.yes(NodeId(3));
        assert_eq!(tally.outcome(), Some(QuorumOutcome::Done));
    }

    #[test]
    fn r30_outcomes_are_three_valued() {
        let mut refused = Tally::new(view(vec![vec![1, 2, 3]]));
        refused.no(NodeId(1));
        refused.no(NodeId(2));
        assert_eq!(refused.outcome(), None, "the third may have stored it");
        refused.no(NodeId(3));
        assert_eq!(refused.outcome(), Some(QuorumOutcome::NotStored));

        let mut unknown = Tally::new(view(vec![vec![1, 2, 3]]));
        unknown.yes(NodeId(1));
        unknown.lost(NodeId(2));
        assert_eq!(unknown.outcome(), None);
        unknown.no(NodeId(3));
        assert_eq!(unknown.outcome(), Some(QuorumOutcome::Unknown));
    }

    #[test]
    fn r48_a_change_needs_a_majority_in_both_layouts() {
        let both = view(vec![vec![1, 2, 3], vec![3, 4, 5]]);
        let voters = |v: &[u64]| v.iter().copied().map(NodeId).collect();
        assert!(!reached(&both, &voters(&[1, 2])));
        assert!(!reached(&both, &voters(&[1, 2, 4])));
        assert!(reached(&both, &voters(&[1, 3, 4])));
    }

    #[test]
    fn f27_so_many_cover_every_majority_as_few_as_can() {
        for (replicas, needed) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (7, 4)] {
            let view = view(vec![(0..replicas).collect()]);
            let first = |n| (0..n).map(NodeId).collect::<BTreeSet<_>>();
            assert!(covers(&view, &first(needed)), "{replicas}");
            assert!(!covers(&view, &first(needed - 1)), "{replicas}");
        }
    }

    #[test]
    fn nothing_is_certain_before_the_fewest_have_answered() {
        let sets = |count: u64| view(vec![(0..count).collect()]);
        let joint = view(vec![vec![1, 2, 3], vec![2, 3, 4, 5, 6]]);
        for view in (1..8).map(sets).chain([joint]) {
            let (replicas, fewest) = (view.replicas(), fewest_answers(&view));
            for say in [Tally::yes, Tally::no, Tally::lost] {
                let mut tally = Tally::new(view.clone());
                replicas[..fewest - 1].iter().for_each(|node| say(&mut tally, *node));
                assert_eq!(tally.outcome(), None, "{view:?}");
            }
            // That few answers can make an outcome certain.
            let mut tally = Tally::new(view.clone());
            view.sets()[0].iter().take(fewest).for_each(|node| tally.lost(*node));
            assert_eq!(tally.outcome(), Some(QuorumOutcome::Unknown), "{view:?}");
        }
    }

    proptest! {
        #[test]
        fn two_quorums_meet_in_every_active_layout(
            a in prop::collection::btree_set(0..7u64, 1..7),
            b in prop::collection::btree_set(0..7u64, 1..7),
            x in any::<u8>(), y in any::<u8>(),
        ) {
            let view = view(vec![a.iter().copied().collect(), b.iter().copied().collect()]);
            let pick = |mask: u8| -> BTreeSet<NodeId> {
                (0..7u64).filter(|i| mask >> i & 1 == 1).map(NodeId).collect()
            };
            let (x, y) = (pick(x), pick(y));
            if reached(&view, &x) && reached(&view, &y) {
                for set in view.sets() {
                    prop_assert!(set.iter().any(|n| x.contains(n) && y.contains(n)));
                }
            }
        }

        /// A member that rested and returns votes before it has copied anything.
        #[test]
        #[cfg_attr(debug_assertions, ignore = "slow")]
        fn g19_no_majority_with_one_that_returns_misses_what_was_decided_without_it(
            count in 2..9u64, wanted in 1..8usize, slot in 0..256u16, masks in any::<[u16; 3]>(),
        ) {
            let (one, mut seats) = (NodeId(1), Seats::first(&Layout::first((1..=count).map(NodeId).collect())));
            seats.seats.values_mut().filter(|seat| seat.node == one).for_each(|seat| seat.rests = true);
            let returns = seats.ordered(LayoutOrder::Wake(one), |_| false).unwrap();
            let [old, new] = [&seats, &returns].map(|it| Placement::new(it).view_of_slot(slot, wanted));
            let pick = |mask: u16| -> BTreeSet<NodeId> {
                (1..=count).filter(|node| mask >> node & 1 == 1).map(NodeId).collect()
            };
            let [decided, later, asked] = masks.map(pick);
            let knows = |node: &NodeId| *node != one && decided.contains(node);
            if reached(&old, &decided) {
                prop_assert!(!reached(&new, &later) || later.iter().any(knows));
                prop_assert!(!covers(&new, &asked) || asked.iter().any(knows));
            }
            // No quorum needs the returning member itself.
            prop_assert!(!reached(&old, &later) || reached(&new, &later));
        }

        /// [R2, R48]: whatever was decided before, during or after a change is known to one node of every
        /// majority afterwards, if each replica that has to copy has done so from a read quorum of the old ones.
        #[test]
        #[cfg_attr(debug_assertions, ignore = "slow")]
        fn r48_no_majority_misses_what_was_decided_before_a_change(
            count in 2..9u64, wanted in 1..8usize, slot in 0..256u16, masks in any::<[u16; 3]>(),
            kind in 0..5u8, more in 0..4u8,
        ) {
            let members = (1..=count).map(NodeId).collect();
            let before = Seats::first(&Layout::first(members));
            let (one, new) = (NodeId(1), NodeId(99));
            let order = match kind {
                0 => LayoutOrder::Replace { old: one, new, zone: None },
                1 => LayoutOrder::Join { node: new, weight: 3, zone: None },
                2 => LayoutOrder::Drain(one),
                3 => LayoutOrder::Rest(one),
                _ => LayoutOrder::Weigh { node: one, weight: 9 },
            };
            let copied = |seats: &Seats| {
                let ends = |seats: Seats, node: &NodeId| seats.copied_by(*node).unwrap();
                Placement::new(seats).copiers().iter().fold(seats.clone(), ends)
            };
            let copying = before.ordered(order, |_| false).unwrap();
            // The goal may change once more, also when all have copied.
            let other = LayoutOrder::Join { node: NodeId(98), weight: 1, zone: None };
            let copying = match more {
                _ if copying.change.is_none() => copying,
                0 => copied(&copying).ordered(other, |_| false).unwrap(),
                1 => copied(&copying).ordered(LayoutOrder::Remove(NodeId(2)), |_| false).unwrap_or(copying),
                2 => copying.ordered(LayoutOrder::Remove(NodeId(2)), |_| false).unwrap_or(copying),
                _ => copying,
            };
            let joint = copied(&copying);
            let after = copied(&joint);
            prop_assert!(after.change.is_none());
            let view = |seats| Placement::new(seats).view_of_slot(slot, wanted);
            prop_assert_eq!(view(&copying).deciding().to_vec(), view(&before).deciding().to_vec());
            let (old, mid, new) = (view(&before), view(&joint), view(&after));
            let pick = |view: &View, mask: u16| -> BTreeSet<NodeId> {
                let all = view.replicas();
                all.into_iter().enumerate().filter(|(i, _)| mask >> i & 1 == 1).map(|(_, n)| n)
                    .collect()
            };
            let decided = pick(&old, masks[0]);
            let asked = pick(&old, masks[1]);
            let later = pick(&new, masks[2]);
            if reached(&old, &decided) && covers(&old, &asked) && reached(&new, &later) {
                prop_assert!(asked.intersection(&decided).next().is_some());
                let knows = |node: &NodeId| decided.contains(node) || mid.has_to_copy(*node);
                prop_assert!(later.iter().any(knows));
            }
            // What is decided meanwhile needs both majorities.
            let meanwhile = pick(&mid, masks[0]);
            if reached(&mid, &meanwhile) && reached(&new, &later) {
                prop_assert!(later.iter().any(|node| meanwhile.contains(node)));
            }
        }
    }
}
