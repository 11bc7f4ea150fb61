//! Placement: from a stream to its slot, from a slot to its replicas in preference order. The homes
//! (acceptors) of a record follow from the same slots, and may be members that rest. Replicas and homes are
//! spread over the zones of the members' machines.

use super::changes::ChangePhase;
use super::versions::{Layout, LayoutMember};
use super::view::{View, ViewId};
use sha2::{Digest, Sha256};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{ACCEPTORS, ACCEPTORS_MAX, REPLICAS_MAX};
use tertulia_base::names::Zone;

/// Nodes in preference order.
type ReplicaOrder = Vec<NodeId>;

/// The members in a slot's order of preference: the current ones and, during a change, the next ones.
type SlotOrders = (ReplicaOrder, Option<ReplicaOrder>);

/// Which node replicates what under one version of the layout. Computed once, because every request needs it.
#[derive(Clone, Debug)]
pub struct Placement {
    id: ViewId,
    /// Per slot, for streams: without members that rest.
    stream_orders: Vec<SlotOrders>,
    /// Per slot, for records: with members that rest.
    record_orders: Vec<SlotOrders>,
    /// Whether the old replicas decide alone: there is no change under way, or it is in its first phase.
    old_set_decides: bool,
    /// The homes of the records of all slots, each distinct group once. With few members there is a single
    /// group, so it is cheap to check, as nodes often do, which homes have answered lately.
    acceptors: Vec<View>,
    /// All members: they vote on the next layout.
    members: View,
    /// The nodes that are about to be members.
    joining_nodes: BTreeSet<NodeId>,
    /// A member that returns from rest, and whether it is to stay.
    rejoining: Option<(NodeId, bool)>,
}

impl Placement {
    /// The placement under a version of the layout.
    #[must_use]
    pub fn new(layout: &Layout) -> Self {
        let next = layout.change.as_ref().map(|change| &change.members);
        let orders = |slot, excluded: bool| {
            let rank = |layout| rank_members(layout, slot, excluded);
            (rank(&layout.members), next.map(rank))
        };
        let record_orders: Vec<SlotOrders> =
            (0..layout.slots).map(|slot| orders(slot, true)).collect();
        let excluded = |layout: &BTreeMap<NodeId, LayoutMember>| {
            layout.values().any(|member| member.is_excluded)
        };
        let stream_orders = match excluded(&layout.members) || next.is_some_and(excluded) {
            true => (0..layout.slots).map(|slot| orders(slot, false)).collect(),
            false => record_orders.clone(),
        };
        let old_set_decides = layout.change.as_ref().is_none_or(|it| it.phase == ChangePhase::Copy);
        let id = layout.id();
        let nodes =
            |layout: &BTreeMap<NodeId, LayoutMember>| layout.values().map(|it| it.node).collect();
        let mut sets: Vec<ReplicaOrder> = vec![nodes(&layout.members)];
        let next: Option<ReplicaOrder> = next.map(nodes).filter(|next| differs(next, &sets[0]));
        sets.extend(next);
        let members = View::new(id, sets);
        let members = if old_set_decides { members.decided_by_old_set() } else { members };
        let acceptors = Vec::new();
        let joining_nodes = layout.joining_nodes().collect();
        let will_stay = |node| {
            layout
                .target_members()
                .values()
                .any(|member| member.node == node && !member.is_excluded)
        };
        let rejoining = layout.rejoining().map(|node| (node, will_stay(node)));
        let mut placement = Self {
            id,
            stream_orders,
            record_orders,
            old_set_decides,
            acceptors,
            members,
            joining_nodes,
            rejoining,
        };
        let group = |set: &ReplicaOrder| set.iter().copied().collect::<BTreeSet<NodeId>>();
        let acceptors = placement.slots().map(|slot| placement.acceptors_in(slot));
        let acceptors: BTreeMap<Vec<BTreeSet<NodeId>>, View> =
            acceptors.map(|view| (view.sets().iter().map(group).collect(), view)).collect();
        placement.acceptors = acceptors.into_values().collect();
        placement
    }

    /// The slot of a stream.
    #[must_use]
    pub fn slot_of(&self, stream: Generation) -> u16 {
        let digest = Sha256::digest(stream.0);
        let slots =
            u16::try_from(self.record_orders.len()).expect("the slot count fits in 16 bits");
        u16::from_be_bytes([digest[0], digest[1]]) % slots
    }

    /// The view of a stream that wants so many copies. There are never more replicas than members.
    #[must_use]
    pub fn view_of(&self, stream: Generation, replica_count: usize) -> View {
        self.view_of_slot(self.slot_of(stream), replica_count)
    }

    /// The view of all streams of a slot that want so many copies.
    #[must_use]
    pub fn view_of_slot(&self, slot: u16, replica_count: usize) -> View {
        self.build_view((&self.stream_orders, self.rejoining), slot, |_| replica_count)
    }

    /// The homes of the record with this name.
    #[must_use]
    pub fn acceptors_of(&self, name: Generation) -> View {
        self.acceptors_in(self.slot_of(name))
    }

    fn acceptors_in(&self, slot: u16) -> View {
        let replica_count =
            |members: usize| if members < ACCEPTORS_MAX { ACCEPTORS } else { ACCEPTORS_MAX };
        self.build_view((&self.record_orders, None), slot, replica_count)
    }

    /// The current members and, during a change, the next ones: a majority of them accepts each layout. Where
    /// both sets decide, a node has to ask both: the next layout may be known to one of them only.
    #[must_use]
    pub fn members(&self) -> &View {
        &self.members
    }

    /// The homes of the records of all slots, each distinct group once.
    pub fn acceptors(&self) -> impl Iterator<Item = View> + '_ {
        self.acceptors.iter().cloned()
    }

    /// `rejoining`: a member that becomes one more replica where that does not enlarge the majority.
    /// `replica_count`: the number of copies, given the number of members.
    fn build_view(
        &self,
        (orders, rejoining): (&[SlotOrders], Option<(NodeId, bool)>),
        slot: u16,
        replica_count: impl Fn(usize) -> usize,
    ) -> View {
        let (current, next) = &orders[usize::from(slot)];
        let take_replicas = |order: &ReplicaOrder| -> ReplicaOrder {
            order.iter().take(replica_count(order.len()).max(1)).copied().collect()
        };
        let mut sets = vec![take_replicas(current)];
        let has_vacancy =
            sets[0].len() < replica_count(current.len()) && sets[0].len().is_multiple_of(2);
        let rejoining = rejoining.filter(|_| has_vacancy);
        sets[0].extend(rejoining.map(|(node, _)| node));
        let next = next.as_ref().map(take_replicas).filter(|next| differs(next, &sets[0]));
        sets.extend(next);
        let view = View::new(self.id, sets);
        let view = if self.old_set_decides { view.decided_by_old_set() } else { view };
        match rejoining {
            Some((node, will_stay)) => view.with_rejoining(node, will_stay),
            None => view,
        }
    }

    /// For each slot, the view of its streams that want so many copies.
    pub fn views(&self, replica_count: usize) -> impl Iterator<Item = View> + '_ {
        self.slots().map(move |slot| self.view_of_slot(slot, replica_count))
    }

    fn slots(&self) -> impl Iterator<Item = u16> + use<> {
        0..u16::try_from(self.record_orders.len()).expect("the slot count fits in 16 bits")
    }

    /// The nodes that become replicas or homes only by the change that is under way: one set per slot, for
    /// each number of copies and for records.
    pub(super) fn new_replicas(&self) -> Vec<BTreeSet<NodeId>> {
        let max_replicas = usize::try_from(REPLICAS_MAX).expect("the replica limit is small");
        let streams = (1..=max_replicas).flat_map(|replica_count| self.views(replica_count));
        let views = streams.chain(self.slots().map(|slot| self.acceptors_in(slot)));
        let new_nodes = |view: View| {
            let replicas = view.replicas().into_iter();
            replicas.filter(|node| view.is_new(*node)).collect()
        };
        views.map(new_nodes).collect()
    }

    /// The nodes that have to copy something before the change that is under way can end. Every newcomer is
    /// one of them, even without a slot: it will vote on the next layouts.
    #[must_use]
    pub fn copiers(&self) -> BTreeSet<NodeId> {
        let max_replicas = usize::try_from(REPLICAS_MAX).expect("the replica limit is small");
        let views = (1..=max_replicas)
            .flat_map(|replica_count| self.views(replica_count))
            .chain(self.acceptors());
        let copiers = |view: View| {
            let replicas = view.replicas().into_iter();
            replicas.filter(|node| view.must_copy(*node)).collect::<Vec<_>>()
        };
        views.flat_map(copiers).chain(self.joining_nodes.iter().copied()).collect()
    }
}

/// Whether two lists have different nodes, whatever their order.
fn differs(next: &ReplicaOrder, current: &ReplicaOrder) -> bool {
    next.len() != current.len() || next.iter().any(|node| !current.contains(node))
}

/// Rendezvous hashing: the nodes by their highest hash of slot and seat, so that a change of seats moves
/// little. The first node of each zone comes before the second of any, and so on, which spreads copies over
/// zones; a node without a zone counts as a zone of its own. A seat of weight n draws n hashes, so it comes
/// first n times as often as one of weight 1. `rests`: include members that rest.
fn rank_members(
    members: &BTreeMap<NodeId, LayoutMember>,
    slot: u16,
    with_excluded: bool,
) -> ReplicaOrder {
    let best =
        |id: &NodeId, weight: u8| (0..weight.max(1)).map(|round| score(slot, *id, round)).max();
    let candidates = members.iter().filter(|(_, member)| with_excluded || !member.is_excluded);
    let mut ranked: Vec<(Option<u64>, NodeId, &LayoutMember)> =
        candidates.map(|(id, member)| (best(id, member.weight), *id, member)).collect();
    ranked.sort_unstable_by_key(|(best, id, _)| Reverse((*best, *id)));
    let mut zone_counts: BTreeMap<Zone, usize> = BTreeMap::new();
    let mut zone_rank = |member: &LayoutMember| {
        let Some(zone) = member.zone else { return 0 };
        let count = zone_counts.entry(zone).or_default();
        *count += 1;
        *count - 1
    };
    let mut ordered: Vec<(usize, NodeId)> =
        ranked.into_iter().map(|(.., member)| (zone_rank(member), member.node)).collect();
    ordered.sort_by_key(|(zone_rank, _)| *zone_rank);
    ordered.into_iter().map(|(_, node)| node).collect()
}

fn score(slot: u16, placement_id: NodeId, round: u8) -> u64 {
    let mut digest =
        Sha256::new().chain_update(slot.to_be_bytes()).chain_update(placement_id.0.to_be_bytes());
    if round > 0 {
        digest.update([round]);
    }
    u64::from_be_bytes(
        digest.finalize()[..8].try_into().expect("a SHA-256 digest has at least 8 bytes"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::changes::LayoutCommand;
    use crate::layout::members::InitialLayout;
    use proptest::prelude::*;

    fn placement(members: impl IntoIterator<Item = u64>) -> Placement {
        let layout = InitialLayout::new(members.into_iter().map(NodeId).collect());
        Placement::new(&Layout::initial(&layout))
    }

    #[test]
    fn single_node_replicates_everything() {
        let view = placement([7]).view_of(Generation([1; 16]), 3);
        assert_eq!(view.replicas(), [NodeId(7)]);
    }

    #[test]
    fn first_choice_is_proportional_to_weight() {
        let mut layout = Layout::initial(&InitialLayout::new((1..=5).map(NodeId).collect()));
        if let Some(member) = layout.members.get_mut(&NodeId(5)) {
            member.weight = 4;
        }
        let placement = Placement::new(&layout);
        let first = placement.views(1).filter(|view| view.replicas() == [NodeId(5)]);
        // Half of the slots, as it has half of the weight.
        let (count, half) = (first.count(), usize::from(layout.slots) / 2);
        assert!(count > half * 3 / 4 && count < half * 5 / 4, "{count}");
    }

    /// Each record depends on its own homes only: of five or more members any two may fail.
    #[test]
    fn g19_five_or_more_members_tolerate_any_two_failures() {
        for count in 5..10 {
            let nodes: BTreeSet<NodeId> = (1..=count).map(NodeId).collect();
            let placement = placement(1..=count);
            for offline in
                nodes.iter().flat_map(|first| nodes.iter().map(move |other| [*first, *other]))
            {
                let has_majority = |view: &View| {
                    let [acceptors] = view.sets() else { panic!("no change is in progress") };
                    acceptors.iter().filter(|node| !offline.contains(node)).count()
                        > acceptors.len() / 2
                };
                assert!(
                    placement.acceptors().all(|view| has_majority(&view)),
                    "{offline:?} of {count}"
                );
                assert!(has_majority(placement.members()));
            }
        }
    }

    /// The percentage of queues with three copies, of names and of sign-ins that work while `offline_count` nodes are
    /// away, on average. A queue needs its copies and its name, a sign-in the records of the user and of the
    /// new session.
    /// `None`: the members have no majority, and nothing works.
    fn availability(count: u32, offline_count: u32) -> Option<[usize; 3]> {
        if offline_count * 2 >= count {
            return None;
        }
        let placement = placement(1..=count.into());
        let mask = |view: View| view.sets()[0].iter().fold(0_u64, |bits, node| bits | 1 << node.0);
        let acceptors = placement.slots().map(|slot| mask(placement.acceptors_in(slot)));
        let groups = [placement.views(3).map(mask).collect::<Vec<_>>(), acceptors.collect()];
        // Adds each node behind the last one that is gone, so that each combination comes once.
        let add_offline_node = |offline: Vec<u64>| -> Vec<u64> {
            let later_nodes = |offline: &u64| (64 - offline.leading_zeros()).max(1)..=count;
            offline
                .iter()
                .flat_map(|offline| later_nodes(offline).map(move |node| offline | 1 << node))
                .collect()
        };
        let offline = (0..offline_count).fold(vec![0], |offline, _| add_offline_node(offline));
        let (mut sums, slots) = ([0; 3], groups[0].len());
        for offline in &offline {
            let is_available =
                |slot: &&u64| (*slot & !offline).count_ones() * 2 > slot.count_ones();
            let [queues, acceptors] =
                groups.each_ref().map(|bits| bits.iter().filter(is_available).count());
            let availability = [queues * acceptors, slots * acceptors, acceptors * acceptors];
            sums.iter_mut().zip(availability).for_each(|(sum, share)| *sum += share);
        }
        Some(sums.map(|sum| 100 * sum / (offline.len() * slots * slots)))
    }

    #[test]
    fn g19_documented_availability_matches_placement() {
        let cell = |availability: Option<[usize; 3]>| match availability {
            Some(availability) => availability.map(|share| format!("{share} %")).join(" / "),
            None => "nothing".to_owned(),
        };
        for count in [3, 5, 7, 30] {
            let cells = [1, 2, 3].map(|offline_count| cell(availability(count, offline_count)));
            let row = format!("| {count} | {} |", cells.join(" | "));
            assert!(include_str!("../../../docs/guarantees.md").contains(&row), "{row}");
        }
    }

    /// A layout whose members are assigned to so many zones in turn.
    fn in_zones(members: impl IntoIterator<Item = u64>, zones: u64) -> Layout {
        let mut layout =
            Layout::initial(&InitialLayout::new(members.into_iter().map(NodeId).collect()));
        let zone = |node: NodeId| Zone::parse(&format!("hall-{}", node.0 % zones)).ok();
        layout.members.values_mut().for_each(|member| member.zone = zone(member.node));
        layout
    }

    /// The number of these nodes in the zone that has most of them.
    fn max_per_zone(nodes: &[NodeId], zones: u64) -> usize {
        let count = |zone| nodes.iter().filter(|node| node.0 % zones == zone).count();
        (0..zones).map(count).max().unwrap_or(0)
    }

    /// Whichever zone fails, it has one of three copies and at most two of five homes.
    #[test]
    fn replicas_and_acceptors_are_spread_over_zones() {
        for count in 3..13 {
            let mut layout = in_zones(1..=count, 3);
            for has_excluded in [false, true] {
                let placement = Placement::new(&layout);
                let largest_group = |view: View| max_per_zone(&view.sets()[0], 3);
                let acceptors = if count < 5 { 1..=1 } else { 2..=2 };
                assert!(
                    placement.acceptors().all(|view| acceptors.contains(&largest_group(view))),
                    "{count}"
                );
                let included =
                    layout.members.values().filter(|member| !member.is_excluded).count() as u64;
                if included == count || count >= 6 {
                    assert!(
                        placement.views(3).all(|view| largest_group(view) == 1),
                        "{count}, {has_excluded}"
                    );
                }
                // Another member of the same zone takes over from one that rests.
                layout
                    .members
                    .values_mut()
                    .next()
                    .into_iter()
                    .for_each(|member| member.is_excluded = true);
            }
        }
    }

    proptest! {
        /// Where no other replica moves, no other node copies.
        #[test]
        #[cfg_attr(debug_assertions, ignore = "slow")]
        fn only_the_joining_node_copies(
            count in 5..12u64, zones in 1..5u64, new in 100..200u64,
        ) {
            let before = in_zones(1..=count, zones);
            let zone = before.members[&NodeId(1)].zone;
            let command = LayoutCommand::Join { node: NodeId(new), weight: 2, zone };
            let joining = before.apply(command, |_| false).expect("the node is new");
            prop_assert_eq!(Placement::new(&joining).copiers(), BTreeSet::from([NodeId(new)]));
        }

        #[test]
        fn replicas_are_distinct_and_stable_when_one_leaves(
            members in prop::collection::btree_set(any::<u64>(), 1..12),
            stream in any::<[u8; 16]>(), replica_count in 1..7usize,
        ) {
            let before = placement(members.clone()).view_of(Generation(stream), replica_count).replicas();
            prop_assert_eq!(before.len(), replica_count.min(members.len()));
            prop_assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), before.len());
            if members.len() > 1 {
                let leaving = before[0];
                let remaining = members.iter().copied().filter(|n| *n != leaving.0);
                let after = placement(remaining).view_of(Generation(stream), replica_count).replicas();
                let is_stable = before[1..].iter().all(|n| after.contains(n));
                prop_assert!(is_stable, "only the leaving member's replica moves");
            }
        }
    }
}
