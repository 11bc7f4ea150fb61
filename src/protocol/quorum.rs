//! Quorums. A quorum is a set of voters, never just a count (VotersAreCountedOnce), and all
//! operations use the same function to check it.

use super::op::QuorumOutcome;
use crate::layout::view::View;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};

/// Returns whether the voters are a majority of *each* deciding replica set
/// (JointPhaseRequiresBothMajorities).
pub fn is_quorum(view: &View, voters: &BTreeSet<NodeId>) -> bool {
    is_majority(view, |node| voters.contains(&node))
}

fn is_majority(view: &View, is_voter: impl Fn(NodeId) -> bool) -> bool {
    view.deciding_sets().iter().all(|set| {
        let votes = set.iter().filter(|node| is_voter(**node)).count();
        votes > set.len() / 2
    })
}

/// Returns how many replicas must respond before any outcome can be certain. That takes either a
/// majority of successes or enough failures to rule out a majority.
pub fn min_responses(view: &View) -> usize {
    view.deciding_sets().iter().map(|set| set.len() - set.len() / 2).min().unwrap_or(1)
}

/// Returns whether the voters are a read quorum of *each* deciding replica set, which is N−M+1
/// nodes for a set of size N with majority M. Every majority then includes one of the voters, so
/// together they know everything that a majority has stored.
pub fn is_read_quorum(view: &View, voters: &BTreeSet<NodeId>) -> bool {
    view.deciding_sets().iter().all(|set| {
        let votes = set.iter().filter(|node| voters.contains(node)).count();
        votes >= set.len() - set.len() / 2
    })
}

/// The vote of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vote {
    Yes,
    No,
    /// The replica sent no response, or none that can be counted.
    Lost,
}

/// The votes of a view's replicas on one operation. Only a replica's first vote counts, and late or
/// repeated votes are ignored.
#[derive(Clone, Debug)]
pub struct Tally {
    view: View,
    /// At most one entry per replica. Each message of a batch has a tally, so the usual three are
    /// stored inline.
    votes: SmallVec<[(NodeId, Vote); 3]>,
}

impl Tally {
    /// Creates an empty tally.
    pub fn new(view: View) -> Self {
        Self { view, votes: SmallVec::new() }
    }

    /// Returns the view whose replicas vote.
    pub fn view(&self) -> &View {
        &self.view
    }

    fn record(&mut self, voter: NodeId, vote: Vote) {
        if self.view.contains(voter) && self.vote_of(voter).is_none() {
            self.votes.push((voter, vote));
        }
    }

    fn vote_of(&self, voter: NodeId) -> Option<Vote> {
        self.votes.iter().find(|(node, _)| *node == voter).map(|(_, vote)| *vote)
    }

    fn contains(&self, expected: Vote) -> bool {
        self.votes.iter().any(|(_, vote)| *vote == expected)
    }

    /// Records that the replica applied the operation durably.
    pub fn record_yes(&mut self, voter: NodeId) {
        self.record(voter, Vote::Yes);
    }

    /// Records that the replica rejected the operation before any write, or certainly never
    /// received it.
    pub fn record_no(&mut self, voter: NodeId) {
        self.record(voter, Vote::No);
    }

    /// Records that the replica did not respond, so it may or may not have applied the operation.
    pub fn record_lost(&mut self, voter: NodeId) {
        self.record(voter, Vote::Lost);
    }

    /// Returns the number of replicas that have applied the operation so far.
    pub fn yes_count(&self) -> usize {
        self.votes.iter().filter(|(_, vote)| *vote == Vote::Yes).count()
    }

    /// Returns the replicas that have applied the operation so far.
    pub fn yes_voters(&self) -> BTreeSet<NodeId> {
        self.votes.iter().filter(|(_, vote)| *vote == Vote::Yes).map(|(node, _)| *node).collect()
    }

    /// Returns whether a majority has applied the operation.
    pub fn has_quorum(&self) -> bool {
        is_majority(&self.view, |node| self.vote_of(node) == Some(Vote::Yes))
    }

    /// Returns whether a majority has rejected the operation.
    pub fn is_rejected(&self) -> bool {
        is_majority(&self.view, |node| self.vote_of(node) == Some(Vote::No))
    }

    /// Returns whether every replica has voted or been recorded as lost.
    pub fn is_complete(&self) -> bool {
        self.view.sets().iter().flatten().all(|node| self.vote_of(*node).is_some())
    }

    /// Returns the outcome of a write as soon as it is certain, or `None` while further votes may
    /// change it. The outcome is three-valued (RejectedMeansNotStored): it is `NotStored` only if
    /// *every* replica rejected the write before storing anything.
    pub fn outcome(&self) -> Option<QuorumOutcome> {
        if self.has_quorum() {
            return Some(QuorumOutcome::Done);
        }
        let may_accept = |node| matches!(self.vote_of(node), None | Some(Vote::Yes));
        if is_majority(&self.view, may_accept) {
            return None;
        }
        if rule_on(Rule::RejectedMeansNotStored)
            && (self.contains(Vote::Yes) || self.contains(Vote::Lost))
        {
            return Some(QuorumOutcome::Unknown);
        }
        self.is_complete().then_some(QuorumOutcome::NotStored)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::layout::changes::LayoutCommand;
    use crate::layout::members::InitialLayout;
    use crate::layout::placement::Placement;
    use crate::layout::versions::Layout;
    use crate::layout::view::ViewId;
    use proptest::prelude::*;

    fn view(sets: Vec<Vec<u64>>) -> View {
        let sets = sets.into_iter().map(|s| s.into_iter().map(NodeId).collect()).collect();
        View::new(ViewId { version: 1, hash: 0 }, sets)
    }

    #[test]
    fn late_or_repeated_vote_is_not_counted_twice() {
        let mut tally = Tally::new(view(vec![vec![1, 2, 3]]));
        tally.record_yes(NodeId(1));
        tally.record_yes(NodeId(1));
        tally.record_yes(NodeId(9));
        assert!(!tally.has_quorum());
        tally.record_lost(NodeId(2));
        tally.record_yes(NodeId(2));
        assert_eq!(tally.yes_count(), 1);
        assert_eq!(tally.outcome(), None);
        tally.record_yes(NodeId(3));
        assert_eq!(tally.outcome(), Some(QuorumOutcome::Done));
    }

    #[test]
    fn outcome_is_stored_not_stored_or_unknown() {
        let mut rejected = Tally::new(view(vec![vec![1, 2, 3]]));
        rejected.record_no(NodeId(1));
        rejected.record_no(NodeId(2));
        assert_eq!(rejected.outcome(), None, "the third replica may have stored the write");
        rejected.record_no(NodeId(3));
        assert_eq!(rejected.outcome(), Some(QuorumOutcome::NotStored));

        let mut unknown = Tally::new(view(vec![vec![1, 2, 3]]));
        unknown.record_yes(NodeId(1));
        unknown.record_lost(NodeId(2));
        assert_eq!(unknown.outcome(), None);
        unknown.record_no(NodeId(3));
        assert_eq!(unknown.outcome(), Some(QuorumOutcome::Unknown));
    }

    #[test]
    fn a_change_needs_a_majority_in_both_layouts() {
        let joint = view(vec![vec![1, 2, 3], vec![3, 4, 5]]);
        let voters = |v: &[u64]| v.iter().copied().map(NodeId).collect();
        assert!(!is_quorum(&joint, &voters(&[1, 2])));
        assert!(!is_quorum(&joint, &voters(&[1, 2, 4])));
        assert!(is_quorum(&joint, &voters(&[1, 3, 4])));
    }

    #[test]
    fn read_quorum_is_minimal_for_each_size() {
        for (replicas, needed) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (7, 4)] {
            let view = view(vec![(0..replicas).collect()]);
            let first = |n| (0..n).map(NodeId).collect::<BTreeSet<_>>();
            assert!(is_read_quorum(&view, &first(needed)), "{replicas}");
            assert!(!is_read_quorum(&view, &first(needed - 1)), "{replicas}");
        }
    }

    #[test]
    fn outcome_is_uncertain_below_min_responses() {
        let sets = |count: u64| view(vec![(0..count).collect()]);
        let joint = view(vec![vec![1, 2, 3], vec![2, 3, 4, 5, 6]]);
        for view in (1..8).map(sets).chain([joint]) {
            let replicas = view.replicas();
            let minimum = min_responses(&view);
            for record in [Tally::record_yes, Tally::record_no, Tally::record_lost] {
                let mut tally = Tally::new(view.clone());
                replicas[..minimum - 1].iter().for_each(|node| record(&mut tally, *node));
                assert_eq!(tally.outcome(), None, "{view:?}");
            }
            // The minimum number of responses is enough to make an outcome certain.
            let mut tally = Tally::new(view.clone());
            view.sets()[0].iter().take(minimum).for_each(|node| tally.record_lost(*node));
            assert_eq!(tally.outcome(), Some(QuorumOutcome::Unknown), "{view:?}");
        }
    }

    proptest! {
        #[test]
        fn quorums_intersect_in_every_replica_set(
            a in prop::collection::btree_set(0..7u64, 1..7),
            b in prop::collection::btree_set(0..7u64, 1..7),
            x in any::<u8>(), y in any::<u8>(),
        ) {
            let view = view(vec![a.iter().copied().collect(), b.iter().copied().collect()]);
            let pick = |mask: u8| -> BTreeSet<NodeId> {
                (0..7u64).filter(|i| mask >> i & 1 == 1).map(NodeId).collect()
            };
            let x = pick(x);
            let y = pick(y);
            if is_quorum(&view, &x) && is_quorum(&view, &y) {
                for set in view.sets() {
                    prop_assert!(set.iter().any(|n| x.contains(n) && y.contains(n)));
                }
            }
        }

        /// A rejoining member votes before it has copied anything, so every quorum must also
        /// include a replica that has the data. Covers G19.
        #[test]
        #[cfg_attr(debug_assertions, ignore = "slow")]
        fn majority_with_rejoining_member_sees_earlier_decisions(
            count in 2..9u64, replica_count in 1..8usize, slot in 0..256u16, masks in any::<[u16; 3]>(),
        ) {
            let node_1 = NodeId(1);
            let mut excluded = Layout::initial(&InitialLayout::new((1..=count).map(NodeId).collect()));
            excluded.members.values_mut().filter(|member| member.node == node_1).for_each(|member| member.is_excluded = true);
            let rejoining = excluded.apply(LayoutCommand::Rejoin(node_1), |_| false).unwrap();
            let [old, new] = [&excluded, &rejoining].map(|it| Placement::new(it).view_of_slot(slot, replica_count));
            let pick = |mask: u16| -> BTreeSet<NodeId> {
                (1..=count).filter(|node| mask >> node & 1 == 1).map(NodeId).collect()
            };
            let [decided, later, queried] = masks.map(pick);
            let has_data = |node: &NodeId| *node != node_1 && decided.contains(node);
            if is_quorum(&old, &decided) {
                prop_assert!(!is_quorum(&new, &later) || later.iter().any(has_data));
                prop_assert!(!is_read_quorum(&new, &queried) || queried.iter().any(has_data));
            }
            // No quorum depends on the rejoining member.
            prop_assert!(!is_quorum(&old, &later) || is_quorum(&new, &later));
        }

        /// After a change, every majority includes a node that knows each decision made before or
        /// during the change, provided that each replica that must copy has done so from a read
        /// quorum of the old replicas
        /// (HandoffRequiresReadQuorum, JointPhaseRequiresBothMajorities).
        #[test]
        #[cfg_attr(debug_assertions, ignore = "slow")]
        fn majority_sees_decisions_from_before_a_change(
            count in 2..9u64, replica_count in 1..8usize, slot in 0..256u16, masks in any::<[u16; 3]>(),
            kind in 0..5u8, follow_up in 0..4u8,
        ) {
            let members = (1..=count).map(NodeId).collect();
            let before = Layout::initial(&InitialLayout::new(members));
            let node_1 = NodeId(1);
            let new = NodeId(99);
            let command = match kind {
                0 => LayoutCommand::Replace { old: node_1, new, zone: None },
                1 => LayoutCommand::Join { node: new, weight: 3, zone: None },
                2 => LayoutCommand::Drain(node_1),
                3 => LayoutCommand::Exclude(node_1),
                _ => LayoutCommand::SetWeight { node: node_1, weight: 9 },
            };
            let finish_phase = |layout: &Layout| {
                let mark = |layout: Layout, node: &NodeId| layout.mark_copied(*node).unwrap();
                Placement::new(layout).copiers().iter().fold(layout.clone(), mark)
            };
            let copying = before.apply(command, |_| false).unwrap();
            // The target may change again, even after all nodes have copied.
            let other = LayoutCommand::Join { node: NodeId(98), weight: 1, zone: None };
            let copying = match follow_up {
                _ if copying.change.is_none() => copying,
                0 => finish_phase(&copying).apply(other, |_| false).unwrap(),
                1 => finish_phase(&copying).apply(LayoutCommand::Remove(NodeId(2)), |_| false).unwrap_or(copying),
                2 => copying.apply(LayoutCommand::Remove(NodeId(2)), |_| false).unwrap_or(copying),
                _ => copying,
            };
            let joint = finish_phase(&copying);
            let after = finish_phase(&joint);
            prop_assert!(after.change.is_none());
            let view = |layout| Placement::new(layout).view_of_slot(slot, replica_count);
            prop_assert_eq!(view(&copying).deciding_sets().to_vec(), view(&before).deciding_sets().to_vec());
            let old = view(&before);
            let mid = view(&joint);
            let new = view(&after);
            let pick = |view: &View, mask: u16| -> BTreeSet<NodeId> {
                let replicas = view.replicas();
                replicas.into_iter().enumerate().filter(|(i, _)| mask >> i & 1 == 1).map(|(_, n)| n)
                    .collect()
            };
            let decided = pick(&old, masks[0]);
            let queried = pick(&old, masks[1]);
            let later = pick(&new, masks[2]);
            if is_quorum(&old, &decided) && is_read_quorum(&old, &queried) && is_quorum(&new, &later) {
                prop_assert!(queried.intersection(&decided).next().is_some());
                let has_data = |node: &NodeId| decided.contains(node) || mid.must_copy(*node);
                prop_assert!(later.iter().any(has_data));
            }
            // A decision during the joint phase needs both majorities.
            let during_change = pick(&mid, masks[0]);
            if is_quorum(&mid, &during_change) && is_quorum(&new, &later) {
                prop_assert!(later.iter().any(|node| during_change.contains(node)));
            }
        }
    }
}
