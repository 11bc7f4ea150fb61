//! Placement: from a stream to its slot, from a slot to its replicas in preference order. The homes
//! (acceptors) of a record follow from the same slots, and may be members that rest. Replicas and homes are
//! spread over the zones of the members' machines.

use super::changes::ChangePhase;
use super::seats::{Seat, Seats};
use super::view::{View, ViewId};
use sha2::{Digest, Sha256};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{HOMES, HOMES_OF_MANY, REPLICAS_MAX};
use tertulia_base::names::Zone;

/// Nodes in preference order.
type ReplicaOrder = Vec<NodeId>;

/// The members in a slot's order of preference: the current ones and, during a change, the next ones.
type Orders = (ReplicaOrder, Option<ReplicaOrder>);

/// Which node replicates what under one version of the layout. Computed once, because every request needs it.
#[derive(Clone, Debug)]
pub struct Placement {
    id: ViewId,
    /// Per slot, for streams: without members that rest.
    awake: Vec<Orders>,
    /// Per slot, for records: with members that rest.
    all: Vec<Orders>,
    /// Whether the old replicas decide alone: there is no change under way, or it is in its first phase.
    decided_before: bool,
    /// The homes of the records of all slots, each distinct group once. With few members there is a single
    /// group, so it is cheap to check, as nodes often do, which homes have answered lately.
    homes: Vec<View>,
    /// All members: they vote on the next layout.
    members: View,
    /// The nodes that are about to be members.
    newcomers: BTreeSet<NodeId>,
    /// A member that returns from rest, and whether it is to stay.
    returning: Option<(NodeId, bool)>,
}

impl Placement {
    /// The placement under a version of the layout.
    #[must_use]
    pub fn new(seats: &Seats) -> Self {
        let next = seats.change.as_ref().map(|change| &change.seats);
        let orders = |slot, rests: bool| {
            let order = |seats| order(seats, slot, rests);
            (order(&seats.seats), next.map(order))
        };
        let all: Vec<Orders> = (0..seats.slots).map(|slot| orders(slot, true)).collect();
        let rests = |seats: &BTreeMap<NodeId, Seat>| seats.values().any(|seat| seat.rests);
        let awake = match rests(&seats.seats) || next.is_some_and(rests) {
            true => (0..seats.slots).map(|slot| orders(slot, false)).collect(),
            false => all.clone(),
        };
        let decided_before = seats.change.as_ref().is_none_or(|it| it.phase == ChangePhase::Copy);
        let id = seats.id();
        let nodes = |seats: &BTreeMap<NodeId, Seat>| seats.values().map(|it| it.node).collect();
        let mut sets: Vec<ReplicaOrder> = vec![nodes(&seats.seats)];
        let next: Option<ReplicaOrder> = next.map(nodes).filter(|next| is_other(next, &sets[0]));
        sets.extend(next);
        let members = View::new(id, sets);
        let members = if decided_before { members.decided_before() } else { members };
        let homes = Vec::new();
        let newcomers = seats.newcomers().collect();
        let stays = |node| seats.goal().values().any(|seat| seat.node == node && !seat.rests);
        let returning = seats.returning().map(|node| (node, stays(node)));
        let mut new = Self { id, awake, all, decided_before, homes, members, newcomers, returning };
        let group = |set: &ReplicaOrder| set.iter().copied().collect::<BTreeSet<NodeId>>();
        let homes = new.numbers().map(|slot| new.homes_in(slot));
        let homes: BTreeMap<Vec<BTreeSet<NodeId>>, View> =
            homes.map(|view| (view.sets().iter().map(group).collect(), view)).collect();
        new.homes = homes.into_values().collect();
        new
    }

    /// The slot of a stream.
    #[must_use]
    pub fn slot_of(&self, stream: Generation) -> u16 {
        let digest = Sha256::digest(stream.0);
        let slots = u16::try_from(self.all.len()).expect("slots are numbered by 16 bits");
        u16::from_be_bytes([digest[0], digest[1]]) % slots
    }

    /// The view of a stream that wants so many copies. There are never more replicas than members.
    #[must_use]
    pub fn view_of(&self, stream: Generation, wanted: usize) -> View {
        self.view_of_slot(self.slot_of(stream), wanted)
    }

    /// The view of all streams of a slot that want so many copies.
    #[must_use]
    pub fn view_of_slot(&self, slot: u16, wanted: usize) -> View {
        self.view_by((&self.awake, self.returning), slot, |_| wanted)
    }

    /// The homes of the record with this name.
    #[must_use]
    pub fn homes_of(&self, name: Generation) -> View {
        self.homes_in(self.slot_of(name))
    }

    fn homes_in(&self, slot: u16) -> View {
        let wanted = |members: usize| if members < HOMES_OF_MANY { HOMES } else { HOMES_OF_MANY };
        self.view_by((&self.all, None), slot, wanted)
    }

    /// The current members and, during a change, the next ones: a majority of them accepts each layout. Where
    /// both sets decide, a node has to ask both: the next layout may be known to one of them only.
    #[must_use]
    pub fn members(&self) -> &View {
        &self.members
    }

    /// The homes of the records of all slots, each distinct group once.
    pub fn homes(&self) -> impl Iterator<Item = View> + '_ {
        self.homes.iter().cloned()
    }

    /// `returning`: a member that becomes one more replica where that does not enlarge the majority.
    /// `wanted`: the number of copies, given the number of members.
    fn view_by(
        &self,
        (orders, returning): (&[Orders], Option<(NodeId, bool)>),
        slot: u16,
        wanted: impl Fn(usize) -> usize,
    ) -> View {
        let (now, next) = &orders[usize::from(slot)];
        let first = |order: &ReplicaOrder| -> ReplicaOrder {
            order.iter().take(wanted(order.len()).max(1)).copied().collect()
        };
        let mut sets = vec![first(now)];
        let is_wanted = sets[0].len() < wanted(now.len()) && sets[0].len().is_multiple_of(2);
        let returning = returning.filter(|_| is_wanted);
        sets[0].extend(returning.map(|(node, _)| node));
        let next = next.as_ref().map(first).filter(|next| is_other(next, &sets[0]));
        sets.extend(next);
        let view = View::new(self.id, sets);
        let view = if self.decided_before { view.decided_before() } else { view };
        match returning {
            Some((node, stays)) => view.with_returning(node, stays),
            None => view,
        }
    }

    /// For each slot, the view of its streams that want so many copies.
    pub fn views(&self, wanted: usize) -> impl Iterator<Item = View> + '_ {
        self.numbers().map(move |slot| self.view_of_slot(slot, wanted))
    }

    fn numbers(&self) -> impl Iterator<Item = u16> + use<> {
        0..u16::try_from(self.all.len()).expect("slots are numbered by 16 bits")
    }

    /// The nodes that become replicas or homes only by the change that is under way: one set per slot, for
    /// each number of copies and for records.
    pub(super) fn gains(&self) -> Vec<BTreeSet<NodeId>> {
        let most = usize::try_from(REPLICAS_MAX).expect("a few");
        let streams = (1..=most).flat_map(|wanted| self.views(wanted));
        let views = streams.chain(self.numbers().map(|slot| self.homes_in(slot)));
        let gain = |view: View| {
            let all = view.replicas().into_iter();
            all.filter(|node| view.is_new(*node)).collect()
        };
        views.map(gain).collect()
    }

    /// The nodes that have to copy something before the change that is under way can end. Every newcomer is
    /// one of them, even without a slot: it will vote on the next layouts.
    #[must_use]
    pub fn copiers(&self) -> BTreeSet<NodeId> {
        let most = usize::try_from(REPLICAS_MAX).expect("a few");
        let views = (1..=most).flat_map(|wanted| self.views(wanted)).chain(self.homes());
        let copies = |view: View| {
            let all = view.replicas().into_iter();
            all.filter(|node| view.has_to_copy(*node)).collect::<Vec<_>>()
        };
        views.flat_map(copies).chain(self.newcomers.iter().copied()).collect()
    }
}

/// Whether two lists have different nodes, whatever their order.
fn is_other(next: &ReplicaOrder, now: &ReplicaOrder) -> bool {
    next.len() != now.len() || next.iter().any(|node| !now.contains(node))
}

/// Rendezvous hashing: the nodes by their highest hash of slot and seat, so that a change of seats moves
/// little. The first node of each zone comes before the second of any, and so on, which spreads copies over
/// zones; a node without a zone counts as a zone of its own. A seat of weight n draws n hashes, so it comes
/// first n times as often as one of weight 1. `rests`: include members that rest.
fn order(seats: &BTreeMap<NodeId, Seat>, slot: u16, rests: bool) -> ReplicaOrder {
    let best =
        |name: &NodeId, weight: u8| (0..weight.max(1)).map(|draw| rank(slot, *name, draw)).max();
    let among = seats.iter().filter(|(_, seat)| rests || !seat.rests);
    let mut ranked: Vec<(Option<u64>, NodeId, &Seat)> =
        among.map(|(name, seat)| (best(name, seat.weight), *name, seat)).collect();
    ranked.sort_unstable_by_key(|(best, name, _)| Reverse((*best, *name)));
    let mut of_zone: BTreeMap<Zone, usize> = BTreeMap::new();
    let mut place = |seat: &Seat| {
        let Some(zone) = seat.zone else { return 0 };
        let count = of_zone.entry(zone).or_default();
        *count += 1;
        *count - 1
    };
    let mut placed: Vec<(usize, NodeId)> =
        ranked.into_iter().map(|(.., seat)| (place(seat), seat.node)).collect();
    placed.sort_by_key(|(place, _)| *place);
    placed.into_iter().map(|(_, node)| node).collect()
}

fn rank(slot: u16, seat: NodeId, draw: u8) -> u64 {
    let mut digest =
        Sha256::new().chain_update(slot.to_be_bytes()).chain_update(seat.0.to_be_bytes());
    if draw > 0 {
        digest.update([draw]);
    }
    u64::from_be_bytes(digest.finalize()[..8].try_into().expect("eight of 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::changes::LayoutOrder;
    use crate::layout::members::Layout;
    use proptest::prelude::*;

    fn placement(members: impl IntoIterator<Item = u64>) -> Placement {
        let layout = Layout::first(members.into_iter().map(NodeId).collect());
        Placement::new(&Seats::first(&layout))
    }

    #[test]
    fn a_node_alone_replicates_everything() {
        let view = placement([7]).view_of(Generation([1; 16]), 3);
        assert_eq!(view.replicas(), [NodeId(7)]);
    }

    #[test]
    fn a_seat_of_four_times_the_weight_comes_first_four_times_as_often() {
        let mut seats = Seats::first(&Layout::first((1..=5).map(NodeId).collect()));
        if let Some(seat) = seats.seats.get_mut(&NodeId(5)) {
            seat.weight = 4;
        }
        let placement = Placement::new(&seats);
        let first = placement.views(1).filter(|view| view.replicas() == [NodeId(5)]);
        // Half of the slots, as it has half of the weight.
        let (count, half) = (first.count(), usize::from(seats.slots) / 2);
        assert!(count > half * 3 / 4 && count < half * 5 / 4, "{count}");
    }

    /// Each record depends on its own homes only: of five or more members any two may fail.
    #[test]
    fn g19_any_two_of_five_or_more_leave_a_majority_of_the_homes_of_every_record() {
        for count in 5..10 {
            let all: BTreeSet<NodeId> = (1..=count).map(NodeId).collect();
            let placement = placement(1..=count);
            for gone in all.iter().flat_map(|one| all.iter().map(move |other| [*one, *other])) {
                let is_reached = |view: &View| {
                    let [homes] = view.sets() else { panic!("no change is under way") };
                    homes.iter().filter(|node| !gone.contains(node)).count() > homes.len() / 2
                };
                assert!(placement.homes().all(|view| is_reached(&view)), "{gone:?} of {count}");
                assert!(is_reached(placement.members()));
            }
        }
    }

    /// The percentage of queues with three copies, of names and of sign-ins that work while `away` nodes are
    /// away, on average. A queue needs its copies and its name, a sign-in the records of the user and of the
    /// new session.
    /// `None`: the members have no majority, and nothing works.
    fn shares(count: u32, away: u32) -> Option<[usize; 3]> {
        if away * 2 >= count {
            return None;
        }
        let placement = placement(1..=count.into());
        let mask = |view: View| view.sets()[0].iter().fold(0_u64, |all, node| all | 1 << node.0);
        let homes = placement.numbers().map(|slot| mask(placement.homes_in(slot)));
        let groups = [placement.views(3).map(mask).collect::<Vec<_>>(), homes.collect()];
        // Adds each node behind the last one that is gone, so that each combination comes once.
        let one_more = |gone: Vec<u64>| -> Vec<u64> {
            let behind = |gone: &u64| (64 - gone.leading_zeros()).max(1)..=count;
            gone.iter().flat_map(|gone| behind(gone).map(move |node| gone | 1 << node)).collect()
        };
        let gone = (0..away).fold(vec![0], |gone, _| one_more(gone));
        let (mut sums, slots) = ([0; 3], groups[0].len());
        for gone in &gone {
            let works = |slot: &&u64| (*slot & !gone).count_ones() * 2 > slot.count_ones();
            let [copies, homes] = groups.each_ref().map(|all| all.iter().filter(works).count());
            let shares = [copies * homes, slots * homes, homes * homes];
            sums.iter_mut().zip(shares).for_each(|(sum, share)| *sum += share);
        }
        Some(sums.map(|sum| 100 * sum / (gone.len() * slots * slots)))
    }

    #[test]
    fn g19_the_guarantees_say_how_much_works_while_nodes_are_away() {
        let cell = |shares: Option<[usize; 3]>| match shares {
            Some(shares) => shares.map(|share| format!("{share} %")).join(" / "),
            None => "nothing".to_owned(),
        };
        for count in [3, 5, 7, 30] {
            let cells = [1, 2, 3].map(|away| cell(shares(count, away)));
            let row = format!("| {count} | {} |", cells.join(" | "));
            assert!(include_str!("../../../docs/guarantees.md").contains(&row), "{row}");
        }
    }

    /// A layout whose members are assigned to so many zones in turn.
    fn in_zones(members: impl IntoIterator<Item = u64>, zones: u64) -> Seats {
        let mut seats = Seats::first(&Layout::first(members.into_iter().map(NodeId).collect()));
        let zone = |node: NodeId| Zone::parse(&format!("hall-{}", node.0 % zones)).ok();
        seats.seats.values_mut().for_each(|seat| seat.zone = zone(seat.node));
        seats
    }

    /// The number of these nodes in the zone that has most of them.
    fn most_in_one(nodes: &[NodeId], zones: u64) -> usize {
        let count = |zone| nodes.iter().filter(|node| node.0 % zones == zone).count();
        (0..zones).map(count).max().unwrap_or(0)
    }

    /// Whichever zone fails, it has one of three copies and at most two of five homes.
    #[test]
    fn copies_and_homes_are_spread_over_zones() {
        for count in 3..13 {
            let mut seats = in_zones(1..=count, 3);
            for rests in [false, true] {
                let placement = Placement::new(&seats);
                let most = |view: View| most_in_one(&view.sets()[0], 3);
                let homes = if count < 5 { 1..=1 } else { 2..=2 };
                assert!(placement.homes().all(|view| homes.contains(&most(view))), "{count}");
                let awake = seats.seats.values().filter(|seat| !seat.rests).count() as u64;
                if awake == count || count >= 6 {
                    assert!(placement.views(3).all(|view| most(view) == 1), "{count}, {rests}");
                }
                // Another member of the same zone takes over from one that rests.
                seats.seats.values_mut().next().into_iter().for_each(|seat| seat.rests = true);
            }
        }
    }

    proptest! {
        /// Where no other replica moves, no other node copies.
        #[test]
        #[cfg_attr(debug_assertions, ignore = "slow")]
        fn one_more_node_in_any_zone_is_the_only_one_that_copies(
            count in 5..12u64, zones in 1..5u64, new in 100..200u64,
        ) {
            let before = in_zones(1..=count, zones);
            let zone = before.seats[&NodeId(1)].zone;
            let order = LayoutOrder::Join { node: NodeId(new), weight: 2, zone };
            let joins = before.ordered(order, |_| false).expect("it is new");
            prop_assert_eq!(Placement::new(&joins).copiers(), BTreeSet::from([NodeId(new)]));
        }

        #[test]
        fn replicas_are_distinct_members_and_the_rest_stays_when_one_leaves(
            members in prop::collection::btree_set(any::<u64>(), 1..12),
            stream in any::<[u8; 16]>(), wanted in 1..7usize,
        ) {
            let before = placement(members.clone()).view_of(Generation(stream), wanted).replicas();
            prop_assert_eq!(before.len(), wanted.min(members.len()));
            prop_assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), before.len());
            if members.len() > 1 {
                let gone = before[0];
                let rest = members.iter().copied().filter(|n| *n != gone.0);
                let after = placement(rest).view_of(Generation(stream), wanted).replicas();
                let kept = before[1..].iter().all(|n| after.contains(n));
                prop_assert!(kept, "only the leaver's place moves");
            }
        }
    }
}
