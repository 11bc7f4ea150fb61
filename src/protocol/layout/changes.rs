//! Orders to change the layout, and the versions that carry them out.
//!
//! A change has two phases. First each node that will keep more copies it, while the old replicas decide
//! alone: a newcomer that dies blocks no request. Then every operation needs a majority of the old and of the
//! new replicas, and the same nodes copy the little that was decided since their first copy. After that the
//! new seats are in force.
//!
//! An order that comes during a change becomes part of it: a change has one goal, the seats at its end. Until
//! then the old replicas know everything, so the goal may change at any time, and members that are lost
//! together leave by one change.

use super::placement::Placement;
use super::seats::{Seat, Seats};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::NodeId;
use tertulia_base::names::Zone;

/// What a change is for. Persisted: only appended to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// A new node takes the place of a member.
    Replace,
    /// A new node becomes one more member.
    Join,
    /// A member hands all it has over, and leaves.
    Drain,
    /// A lost member is given up, and no node takes its place.
    Remove,
    /// The share of a member changes, or its zone.
    Weights,
    /// A member that is away replicates no stream until it is back.
    Rest,
}

/// How far a change has come. Persisted: only appended to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangePhase {
    /// The old replicas decide alone; nodes that will keep more copy it.
    Copy,
    /// The old and the new replicas decide together [R48]; what was decided before that is copied.
    Joint,
}

/// A change under way. Persisted and sent to every node: never changes its fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutTransition {
    /// The last order.
    pub order: LayoutOrder,
    /// The seats after the change.
    pub seats: BTreeMap<NodeId, Seat>,
    /// Leaving members whose disks are gone: data that only they had may be given up.
    pub lost: BTreeSet<NodeId>,
    /// Copies that were made since this version count for the change. Before it begins to copy, a node
    /// removes what it still has from earlier [R15].
    pub began: u64,
    /// Whether a node's share has shrunk since `began`. It may still have rows of what it no longer keeps.
    pub has_narrowed: bool,
    /// How far it has come.
    pub phase: ChangePhase,
    /// The nodes that have copied all they had to in this phase.
    pub copied: BTreeSet<NodeId>,
}

/// What is ordered. Persisted: only appended to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayoutOrder {
    /// The new node takes the place of the old one.
    Replace {
        /// A member.
        old: NodeId,
        /// No member, and never one before.
        new: NodeId,
        /// The zone of the new node's machine.
        zone: Option<Zone>,
    },
    /// The node becomes one more member. If it is about to leave, it stays.
    Join {
        /// No member, and never one before.
        node: NodeId,
        /// The node's share of the data, relative to the other members.
        weight: u8,
        /// The zone of the node's machine.
        zone: Option<Zone>,
    },
    /// The member leaves. If the node is only about to join, that is called off.
    Drain(NodeId),
    /// The lost member leaves. If the node is only about to join, that is called off.
    Remove(NodeId),
    /// The member's share of the data changes.
    Weigh {
        /// A member.
        node: NodeId,
        /// The member's share of the data, relative to the other members.
        weight: u8,
    },
    /// The member replicates no stream any more, and keeps its seat.
    Rest(NodeId),
    /// A resting member replicates streams again. Only the member itself orders that, once it is back.
    Wake(NodeId),
    /// The member's machine is in another zone. Only the member itself orders that.
    Locate {
        /// A member.
        node: NodeId,
        /// The new zone; `None`: it names none.
        zone: Option<Zone>,
    },
}

/// Why a change cannot be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// Orders that members give by themselves (rest, wake, locate) wait for the end of a change that an
    /// operator ordered. While the data of lost members is copied, joining may have to wait too.
    #[error("another change is under way; wait until that is done")]
    UnderWay,
    /// The node has no seat.
    #[error("the node is no member")]
    NoMember,
    /// The new node has a seat of its own.
    #[error("the new node is a member already")]
    Member,
    /// At least one member has to keep the streams.
    #[error("the node is the last member that keeps copies")]
    Last,
    /// The node would return with outdated data.
    #[error(
        "the node was a member before, and what it knows is old; start it again with an empty data folder"
    )]
    Past,
}

impl LayoutOrder {
    /// The kind of change that the order asks for.
    #[must_use]
    pub fn kind(&self) -> ChangeKind {
        match self {
            Self::Replace { .. } => ChangeKind::Replace,
            Self::Join { .. } | Self::Wake(_) => ChangeKind::Join,
            Self::Drain(_) => ChangeKind::Drain,
            Self::Remove(_) => ChangeKind::Remove,
            Self::Weigh { .. } | Self::Locate { .. } => ChangeKind::Weights,
            Self::Rest(_) => ChangeKind::Rest,
        }
    }

    /// The member or node that the order is about.
    #[must_use]
    pub fn node(&self) -> NodeId {
        match *self {
            Self::Replace { old, .. } => old,
            Self::Join { node, .. } | Self::Weigh { node, .. } | Self::Locate { node, .. } => node,
            Self::Drain(node) | Self::Remove(node) | Self::Rest(node) | Self::Wake(node) => node,
        }
    }

    /// The node that is to join.
    #[must_use]
    pub fn newcomer(&self) -> Option<NodeId> {
        match *self {
            Self::Replace { new, .. } => Some(new),
            Self::Join { node, .. } => Some(node),
            _ => None,
        }
    }
}

impl Seats {
    /// The next version, in which an order begins to be carried out; this version, if there is nothing to do.
    /// An order that comes during a change becomes part of it. `is_lost`: whether the disk of a leaving
    /// member is gone, so that data that only this member had may be given up.
    ///
    /// # Errors
    /// [`Unfit`].
    pub fn ordered(
        &self,
        order: LayoutOrder,
        is_lost: impl Fn(NodeId) -> bool,
    ) -> Result<Self, Unfit> {
        let (seats, had) = (self.target(order)?, self.change.as_ref());
        let stays = |node: &NodeId| seats.values().any(|seat| seat.node == *node);
        let was_lost = |node| had.is_some_and(|had| had.lost.contains(&node));
        let leavers = self.members().filter(|node| !stays(node));
        let lost: BTreeSet<NodeId> = leavers.filter(|it| was_lost(*it) || is_lost(*it)).collect();
        if is_same(self.goal(), &seats) && had.is_none_or(|had| had.lost == lost) {
            return Ok(self.clone());
        }
        if !self.has_its_turn(order) {
            return Err(Unfit::UnderWay);
        }
        let mut next = Self { version: self.version + 1, change: None, ..self.clone() };
        // A node that is called off may have begun to copy: its data will be outdated.
        next.past.extend(self.newcomers().filter(|node| !stays(node)));
        if seats != self.seats {
            let (phase, copied, began) = (ChangePhase::Copy, BTreeSet::new(), next.version);
            let new =
                LayoutTransition { order, seats, lost, began, has_narrowed: false, phase, copied };
            next.change = Some(new);
            if let LayoutOrder::Wake(node) = order
                && self.returning().is_none()
            {
                let is_it = |seat: &&mut Seat| seat.node == node && seat.rests;
                next.seats.values_mut().filter(is_it).for_each(|seat| seat.returns = next.version);
            }
            let (began, has_narrowed) = self.began_of(&next);
            let begins_anew = had.is_some_and(|had| had.began != began);
            if (has_narrowed || begins_anew) && !self.may_narrow(order) {
                return Err(Unfit::UnderWay);
            }
            next.change
                .iter_mut()
                .for_each(|it| (it.began, it.has_narrowed) = (began, has_narrowed));
        }
        // The phase ends at once if no node has anything to copy.
        Ok(next.advanced().unwrap_or(next))
    }

    /// The values of `began` and `has_narrowed` for the change as it goes on in `next`. Nodes keep what they
    /// have copied so far, because it may be the only copy by now. They begin anew only if a share grows
    /// after one has shrunk: a node may then regain what it was not to keep for a while, and the others may
    /// have forgotten what it missed [R15].
    fn began_of(&self, next: &Self) -> (u64, bool) {
        let Some(had) = &self.change else { return (next.version, false) };
        let [before, after] = [self, next].map(|seats| Placement::new(seats).gains());
        let is_within = |some: &[BTreeSet<NodeId>], others: &[BTreeSet<NodeId>]| {
            some.iter().zip(others).all(|(some, others)| some.is_subset(others))
        };
        if had.has_narrowed && !is_within(&after, &before) {
            return (next.version, false);
        }
        (had.began, had.has_narrowed || !is_within(&before, &after))
    }

    /// Whether an order may take from a node what it was to keep. The node may have copied that from a member
    /// that is lost by now, and have the only copy; other nodes copy only from the old replicas.
    fn may_narrow(&self, order: LayoutOrder) -> bool {
        let has_lost = self.change.as_ref().is_some_and(|change| !change.lost.is_empty());
        let is_growth = match order {
            LayoutOrder::Join { node, .. } => !self.has(node),
            LayoutOrder::Weigh { .. } => true,
            _ => false,
        };
        !has_lost || !is_growth
    }

    /// The seats that an order leads to.
    fn target(&self, order: LayoutOrder) -> Result<BTreeMap<NodeId, Seat>, Unfit> {
        let locates = |order| matches!(order, LayoutOrder::Locate { .. });
        // A change of zones must not hold up a more urgent order. The members order it again.
        let overtakes = !locates(order) && self.change.as_ref().is_some_and(|it| locates(it.order));
        let base = if overtakes { &self.seats } else { self.goal() };
        let (since, mut seats) = (self.version + 1, base.clone());
        let seat_in = |seats: &BTreeMap<NodeId, Seat>, node: NodeId| {
            seats.iter().find(|(_, seat)| seat.node == node).map(|(name, seat)| (*name, *seat))
        };
        let had = |node| seat_in(&self.seats, node);
        let is_new = |node: NodeId| match node {
            _ if self.past.contains(&node) => Err(Unfit::Past),
            _ if self.has(node) => Err(Unfit::Member),
            _ => Ok(()),
        };
        // A node was about to join, and does not: the node that has the seat keeps it.
        let call_off =
            |seats: &mut BTreeMap<NodeId, Seat>, name: NodeId| match self.seats.get(&name) {
                Some(seat) => drop(seats.insert(name, *seat)),
                None => drop(seats.remove(&name)),
            };
        let will_have = seat_in(&seats, order.node());
        match order {
            LayoutOrder::Replace { old, new, .. } if old == new => return Err(Unfit::Member),
            // The order was given twice, and is carried out already.
            LayoutOrder::Replace { old, new, .. } if self.past.contains(&old) && self.has(new) => {}
            LayoutOrder::Replace { old, new, zone } => {
                let (name, seat) = had(old).ok_or(Unfit::NoMember)?;
                if seats.get(&name).is_none_or(|seat| seat.node != new) {
                    is_new(new)?;
                    // The new node may have been about to get another seat.
                    seat_in(&seats, new).into_iter().for_each(|(at, _)| call_off(&mut seats, at));
                    let weight = will_have.map_or(seat.weight, |(_, seat)| seat.weight);
                    seats.insert(name, Seat::new(new, since, weight, zone));
                }
            }
            LayoutOrder::Join { .. } if will_have.is_some() => {}
            LayoutOrder::Join { node, weight, zone } => {
                // A member that was about to leave stays.
                let stays = had(node);
                let (name, seat) = stays.unwrap_or((node, Seat::new(node, since, weight, zone)));
                stays.map_or_else(|| is_new(node), |_| Ok(()))?;
                seats.insert(name, seat);
            }
            LayoutOrder::Drain(node) | LayoutOrder::Remove(node) => match (will_have, had(node)) {
                (Some((name, _)), None) => call_off(&mut seats, name),
                (Some((name, _)), Some(_)) => drop(seats.remove(&name)),
                (None, None) if !self.past.contains(&node) => return Err(Unfit::NoMember),
                (None, _) => {}
            },
            LayoutOrder::Weigh { .. }
            | LayoutOrder::Rest(_)
            | LayoutOrder::Wake(_)
            | LayoutOrder::Locate { .. } => {
                let (name, seat) = will_have.ok_or(Unfit::NoMember)?;
                let seat = match order {
                    LayoutOrder::Weigh { weight, .. } => Seat { weight, ..seat },
                    LayoutOrder::Locate { zone, .. } => Seat { zone, ..seat },
                    _ => Seat { rests: matches!(order, LayoutOrder::Rest(_)), ..seat },
                };
                seats.insert(name, seat);
            }
        }
        // The goal never has a returning member: `returns` describes the current seats only.
        seats.values_mut().for_each(|seat| seat.returns = 0);
        // At least one member has to keep the streams.
        if seats.values().all(|seat| seat.rests) { Err(Unfit::Last) } else { Ok(seats) }
    }

    /// Whether an order may join the change under way. An operator's order may. A member's own order waits
    /// for any change but one of its kind: else the goal would keep changing, and no copying would end.
    fn has_its_turn(&self, order: LayoutOrder) -> bool {
        let Some(change) = &self.change else { return true };
        match order {
            LayoutOrder::Rest(_) | LayoutOrder::Wake(_)
                if matches!(change.order, LayoutOrder::Locate { .. }) =>
            {
                true
            }
            // Also for a resting member that was about to wake and is away again.
            LayoutOrder::Rest(node) => {
                matches!(change.order, LayoutOrder::Rest(_)) || self.resting().contains(&node)
            }
            LayoutOrder::Wake(node) => self.is_put_to_rest(node),
            LayoutOrder::Locate { .. } => matches!(change.order, LayoutOrder::Locate { .. }),
            _ => true,
        }
    }

    /// The layout after a node has copied all it had to in this phase: the next version, if it was the last
    /// such node. `None`: there is no change under way.
    #[must_use]
    pub fn copied_by(&self, node: NodeId) -> Option<Self> {
        let mut next = self.clone();
        next.change.as_mut()?.copied.insert(node);
        Some(next.advanced().unwrap_or(next))
    }

    /// The next version: the second phase, or the layout as it was ordered. `None`: a node still has to copy
    /// something.
    fn advanced(&self) -> Option<Self> {
        let (change, copiers) = (self.change.as_ref()?, Placement::new(self).copiers());
        if !copiers.is_subset(&change.copied) {
            return None;
        }
        let mut next = Self { version: self.version + 1, ..self.clone() };
        if change.phase == ChangePhase::Copy && !copiers.is_empty() {
            let mut seats = change.seats.clone();
            // A newcomer votes as a member only after it has copied again since this version [R4].
            let new = seats.values_mut().filter(|seat| !self.has(seat.node));
            new.for_each(|seat| seat.since = next.version);
            let (phase, copied) = (ChangePhase::Joint, BTreeSet::new());
            next.change = Some(LayoutTransition { seats, phase, copied, ..change.clone() });
            return Some(next);
        }
        next.past.extend(self.leavers());
        next.gave_up = if change.lost.is_empty() { self.gave_up } else { next.version };
        next.seats.clone_from(&change.seats);
        next.change = None;
        Some(next)
    }

    /// The next version, in which the old replicas decide alone again. `None`: they already do.
    #[must_use]
    pub fn stepped_back(&self) -> Option<Self> {
        let change = self.change.as_ref().filter(|change| change.phase == ChangePhase::Joint)?;
        let change = LayoutTransition {
            phase: ChangePhase::Copy,
            copied: BTreeSet::new(),
            ..change.clone()
        };
        Some(Self { version: self.version + 1, change: Some(change), ..self.clone() })
    }
}

/// Whether the same nodes have the same seats, whichever version called them.
fn is_same(some: &BTreeMap<NodeId, Seat>, others: &BTreeMap<NodeId, Seat>) -> bool {
    let of = |(name, seat): (&NodeId, &Seat)| (*name, Seat { since: 0, ..*seat });
    some.iter().map(of).eq(others.iter().map(of))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::layout::members::Layout;

    fn seats(members: impl IntoIterator<Item = u64>) -> Seats {
        Seats::first(&Layout::first(members.into_iter().map(NodeId).collect()))
    }

    const KEPT: fn(NodeId) -> bool = |_| false;
    const LOST: fn(NodeId) -> bool = |_| true;

    fn replace(old: u64, new: u64) -> LayoutOrder {
        LayoutOrder::Replace { old: NodeId(old), new: NodeId(new), zone: None }
    }

    fn join(node: u64) -> LayoutOrder {
        LayoutOrder::Join { node: NodeId(node), weight: 1, zone: None }
    }

    fn weigh(node: u64, weight: u8) -> LayoutOrder {
        LayoutOrder::Weigh { node: NodeId(node), weight }
    }

    fn rest(node: u64) -> LayoutOrder {
        LayoutOrder::Rest(NodeId(node))
    }

    fn remove(node: u64) -> LayoutOrder {
        LayoutOrder::Remove(NodeId(node))
    }

    /// The next version, after all nodes have copied what this phase asks of them.
    fn copied(seats: &Seats) -> Seats {
        let copies = |at: Seats, node| {
            assert_eq!(at.version, seats.version, "not before all have copied");
            at.copied_by(node).unwrap()
        };
        let next = Placement::new(seats).copiers().into_iter().fold(seats.clone(), copies);
        assert_eq!(next.version, seats.version + 1);
        next
    }

    /// The layout after both phases of a change.
    fn carried_out(seats: &Seats) -> Seats {
        let after = copied(&copied(seats));
        assert_eq!(after.change, None);
        after
    }

    #[test]
    fn the_first_version_has_the_name_that_the_cluster_was_born_with() {
        let layout = Layout::first([1, 2, 3].map(NodeId).into());
        assert_eq!(Seats::first(&layout).id(), layout.id());
        let next = Seats::first(&layout).ordered(replace(3, 9), KEPT).unwrap();
        assert_eq!(next.id().version, 2);
        assert_ne!(next.id().hash, layout.id().hash);
    }

    #[test]
    fn a_node_takes_exactly_the_place_of_another() {
        let (before, new) = (seats(1..8), NodeId(99));
        let joint = before.ordered(replace(3, 99), KEPT).unwrap();
        let after = carried_out(&joint);
        assert_eq!((after.version, after.has(new), after.has(NodeId(3))), (4, true, false));
        let placements = [&before, &joint, &after].map(Placement::new);
        assert_eq!(placements[1].copiers(), BTreeSet::from([new]));
        let mut moved = 0;
        for slot in 0..before.slots {
            let [old, mid, then] = placements.each_ref().map(|it| it.view_of_slot(slot, 3));
            let take = |node: &NodeId| if *node == NodeId(3) { new } else { *node };
            let expected: Vec<NodeId> = old.replicas().iter().map(take).collect();
            assert_eq!(then.replicas(), expected);
            assert_eq!(mid.before().replicas(), old.replicas(), "who was there comes first");
            assert_eq!(mid.is_new(new), old.replicas() != expected);
            moved += usize::from(old.replicas() != expected);
        }
        assert!(moved > 0 && moved < usize::from(before.slots));
    }

    fn members(seats: &Seats) -> Vec<u64> {
        seats.members().map(|node| node.0).collect()
    }

    fn began(seats: &Seats) -> Option<u64> {
        seats.change.as_ref().map(|change| change.began)
    }

    /// With the fifth member each record gets five homes, so old members copy too, and one of them may be
    /// lost meanwhile. What the newcomer has copied from that member may be the only copy by now.
    #[test]
    fn a_member_that_is_lost_while_others_join_leaves_with_the_same_change() {
        let joins = seats(1..5).ordered(join(9), KEPT).unwrap();
        assert!(Placement::new(&joins).copiers().contains(&NodeId(4)));
        let removed = joins.ordered(remove(4), LOST).unwrap();
        assert_eq!((began(&joins), began(&removed)), (Some(2), Some(2)));
        assert_eq!(members(&carried_out(&removed)), [1, 2, 3, 9]);
        // The newcomer may also take over the seat of the lost member.
        let replaced = joins.ordered(replace(4, 9), LOST).unwrap();
        assert_eq!(replaced.change.as_ref().unwrap().seats.len(), 4);
        assert!(carried_out(&replaced).has(NodeId(9)));
    }

    /// Two separate changes could never end: a queue may have two of its three replicas on the lost members.
    #[test]
    fn members_that_are_lost_together_leave_together() {
        let before = seats(1..6);
        let two = before.ordered(remove(4), LOST).unwrap().ordered(remove(5), LOST).unwrap();
        let lost = |seats: &Seats| seats.change.as_ref().unwrap().lost.clone();
        assert_eq!(lost(&two), [4, 5].map(NodeId).into());
        assert_eq!(two.leavers().collect::<Vec<_>>(), [4, 5].map(NodeId));
        assert!(Placement::new(&two).copiers().is_subset(&[1, 2, 3].map(NodeId).into()));
        let after = carried_out(&two);
        assert_eq!((members(&after), after.gave_up), (vec![1, 2, 3], after.version));
        assert!(after.first_counter() > 1 << 32, "the two may have granted leases alone");
        let one = before.ordered(replace(4, 8), LOST).unwrap();
        let two = one.ordered(replace(5, 9), KEPT).unwrap();
        assert_eq!(lost(&two), [NodeId(4)].into(), "of the other one nothing is given up");
        let after = carried_out(&two);
        assert_eq!(after.seats.values().map(|it| it.node.0).collect::<Vec<_>>(), [1, 2, 3, 8, 9]);
        // One of the two was not lost after all.
        let one = two.ordered(join(4), KEPT).unwrap();
        assert_eq!((one.leavers().collect::<Vec<_>>(), lost(&one)), (vec![NodeId(5)], [].into()));
        assert!(one.past.contains(&NodeId(8)));
    }

    #[test]
    fn all_that_is_ordered_meanwhile_is_one_change() {
        let orders =
            [join(8), LayoutOrder::Drain(NodeId(2)), weigh(3, 4), remove(5), replace(1, 9)];
        let change = |seats: Seats, order| seats.ordered(order, KEPT).unwrap();
        let after = carried_out(&orders.into_iter().fold(seats(1..6), change));
        let is = |(name, seat): (&NodeId, &Seat)| (name.0, seat.node.0, seat.weight);
        let is: Vec<_> = after.seats.iter().map(is).collect();
        assert_eq!(is, [(1, 9, 1), (3, 3, 4), (4, 4, 1), (8, 8, 1)]);
        assert_eq!(after.past, [1, 2, 5].map(NodeId).into());
    }

    /// [R15]: the node may still have old data of its former share, and has missed what came since.
    #[test]
    fn r15_what_is_to_be_kept_again_is_copied_from_the_beginning() {
        let one = seats(1..5).ordered(join(8), KEPT).unwrap();
        let two = one.ordered(join(9), KEPT).unwrap();
        assert_eq!((began(&one), began(&two)), (Some(2), Some(2)), "the first keeps less now");
        assert!(two.change.as_ref().unwrap().has_narrowed);
        let again = two.ordered(remove(9), KEPT).unwrap();
        assert_eq!(began(&again), Some(again.version), "and what the other one was to get");
        assert!(!again.change.as_ref().unwrap().has_narrowed);
    }

    #[test]
    fn one_more_node_takes_its_share_and_nothing_else_moves() {
        let before = seats(1..8);
        let joint = before.ordered(join(99), KEPT).unwrap();
        assert_eq!(Placement::new(&joint).copiers(), BTreeSet::from([NodeId(99)]));
        let after = carried_out(&joint);
        assert_eq!(after.len(), 8);
        let changed = Placement::new(&joint).views(3).filter(|view| view.sets().len() > 1).count();
        // Three copies of 256 slots over eight nodes.
        assert!((60..140).contains(&changed), "{changed}");
    }

    #[test]
    fn the_replicas_as_they_were_decide_alone_until_all_is_copied() {
        let before = seats([1]);
        let copying = before.ordered(join(8), KEPT).unwrap();
        let joint = copied(&copying);
        let decide = |seats: &Seats| Placement::new(seats).view_of_slot(0, 3).deciding().to_vec();
        let (old, new) = (vec![NodeId(1)], vec![NodeId(1), NodeId(8)]);
        let sorted = |sets: Vec<Vec<NodeId>>| -> Vec<BTreeSet<NodeId>> {
            sets.into_iter().map(|set| set.into_iter().collect()).collect()
        };
        assert_eq!(sorted(decide(&copying)), sorted(vec![old.clone()]));
        assert_eq!(sorted(decide(&joint)), sorted(vec![old.clone(), new.clone()]));
        // The newcomer is gone: the old replicas go on without it, and it has to copy again once it is back.
        let back = joint.stepped_back().unwrap();
        assert_eq!((back.version, sorted(decide(&back))), (joint.version + 1, sorted(vec![old])));
        assert_eq!(back.change.as_ref().unwrap().began, copying.version, "it keeps what it has");
        assert_eq!((back.stepped_back(), before.stepped_back()), (None, None));
        let after = carried_out(&back);
        assert_eq!(sorted(decide(&after)), sorted(vec![new]));
        assert!(after.seats[&NodeId(8)].since > back.version, "what it copied first is not enough");
    }

    #[test]
    fn nodes_that_are_to_join_while_others_do_come_with_them() {
        let one = seats([1]).ordered(join(8), KEPT).unwrap();
        let two = copied(&one).ordered(join(9), KEPT).unwrap();
        assert_eq!(two.newcomers().collect::<Vec<_>>(), [8, 9].map(NodeId));
        let change = two.change.as_ref().unwrap();
        assert_eq!((change.phase, change.began), (ChangePhase::Copy, 2));
        assert_eq!(two.ordered(join(8), KEPT).unwrap(), two, "that is under way");
        assert!(carried_out(&two).members().eq([1, 8, 9].map(NodeId)));
        // One newcomer is lost: the other one goes on, and begins anew with the share of both.
        let less = two.ordered(remove(8), KEPT).unwrap();
        assert_eq!(less.change.as_ref().unwrap().began, less.version);
        assert_eq!(less.ordered(remove(8), KEPT).unwrap(), less);
        assert!(carried_out(&less).members().eq([1, 9].map(NodeId)));
        let none = less.ordered(remove(9), KEPT).unwrap();
        assert_eq!((none.change, none.past), (None, [8, 9].map(NodeId).into()));
    }

    #[test]
    fn the_share_of_a_leaving_member_goes_to_the_remaining_ones() {
        let before = seats(1..8);
        let joint = before.ordered(LayoutOrder::Drain(NodeId(3)), KEPT).unwrap();
        let copiers = Placement::new(&joint).copiers();
        assert_eq!(copiers, [1, 2, 4, 5, 6, 7].map(NodeId).into(), "all get a part of it");
        let after = carried_out(&joint);
        assert!(after.past.contains(&NodeId(3)) && after.len() == 6);
        assert!(Placement::new(&after).views(3).all(|view| !view.has(NodeId(3))));
        // When three replicas become two, each one copies what only the other one and the leaver had.
        let joint = seats(1..4).ordered(remove(3), KEPT).unwrap();
        assert_eq!(Placement::new(&joint).copiers(), [1, 2].map(NodeId).into());
    }

    #[test]
    fn a_weight_moves_something_only_where_there_is_something_to_move() {
        let before = seats(1..8);
        let joint = before.ordered(weigh(3, 4), KEPT).unwrap();
        assert!(Placement::new(&joint).copiers().contains(&NodeId(3)));
        let after = carried_out(&joint);
        assert_eq!(after.seats[&NodeId(3)].weight, 4);
        assert_eq!(after.ordered(weigh(3, 4), KEPT).unwrap(), after);
        // A single member keeps everything, whatever its weight.
        let alone = seats([1]).ordered(weigh(1, 2), KEPT).unwrap();
        assert_eq!((alone.version, alone.change), (3, None));
    }

    #[test]
    fn a_resting_member_keeps_its_seat_and_replicates_nothing() {
        let before = seats(1..5);
        let joint = before.ordered(rest(3), KEPT).unwrap();
        assert!(!Placement::new(&joint).copiers().contains(&NodeId(3)), "it is away");
        let resting = carried_out(&joint);
        assert_eq!((resting.len(), resting.resting()), (4, [NodeId(3)].into()));
        let [was, rests] = [&before, &resting].map(Placement::new);
        assert!(rests.views(3).all(|view| !view.has(NodeId(3)) && view.replicas().len() == 3));
        let homes = |it: &Placement| it.homes().map(|it| it.replicas()).collect::<Vec<_>>();
        assert_eq!(homes(&was), homes(&rests), "records stay where they are");
        // A member that returns gets its old share, and copies all of it.
        let joint = resting.ordered(LayoutOrder::Wake(NodeId(3)), KEPT).unwrap();
        assert_eq!(Placement::new(&joint).copiers(), [NodeId(3)].into());
        let after = carried_out(&joint);
        assert_eq!((&after.seats, after.resting()), (&before.seats, BTreeSet::new()));
        // A new node takes over the whole seat of a resting member.
        assert!(carried_out(&resting.ordered(replace(3, 9), KEPT).unwrap()).resting().is_empty());
    }

    /// With two replicas a quorum needs both, and one of them may be lost just then.
    #[test]
    fn g19_a_returning_member_is_a_replica_at_once_beside_two_others() {
        let [a, b, c] = [1, 2, 3].map(NodeId);
        let rested = carried_out(&seats(1..4).ordered(rest(3), KEPT).unwrap());
        let returns = rested.ordered(LayoutOrder::Wake(c), KEPT).unwrap();
        let sets = |seats: &Seats, wanted| -> Vec<BTreeSet<NodeId>> {
            let view = Placement::new(seats).view_of_slot(0, wanted);
            view.sets().iter().map(|set| set.iter().copied().collect()).collect()
        };
        assert_eq!(
            (sets(&rested, 3), sets(&returns, 3)),
            (vec![[a, b].into()], vec![[a, b, c].into()])
        );
        assert_eq!(sets(&returns, 2)[0], [a, b].into(), "these are enough");
        assert_eq!(Placement::new(&returns).copiers(), [c].into(), "it still has to copy");
        let after = carried_out(&returns);
        assert_eq!((after.returning(), after.resting()), (None, BTreeSet::new()));
        // When the member is away again, both others copy what only it and one of them had.
        let again = returns.ordered(rest(3), KEPT).unwrap();
        assert_eq!(sets(&again, 3), [[a, b, c].into(), [a, b].into()]);
        assert_eq!(Placement::new(&again).copiers(), [a, b].into());
        assert_eq!(
            (carried_out(&again).returning(), carried_out(&again).resting()),
            (None, [c].into())
        );
    }

    /// If the seat still counted as returning, the replicas would not be those that the change named.
    #[test]
    fn a_member_rests_again_when_its_return_is_called_off() {
        let rested = carried_out(&seats(1..4).ordered(rest(3), KEPT).unwrap());
        let returns = rested.ordered(LayoutOrder::Wake(NodeId(3)), KEPT).unwrap();
        assert_eq!(returns.seat_of(NodeId(3)).map(|seat| seat.returns), Some(returns.version));
        let other = returns.ordered(replace(3, 9), KEPT).unwrap();
        let off = other.ordered(remove(9), KEPT).unwrap();
        assert!(off.change.is_some() && off.is_put_to_rest(NodeId(3)));
        let after = carried_out(&off);
        assert_eq!((after.returning(), after.resting()), (None, [NodeId(3)].into()));
        // When it is back once more, it goes on with what it has.
        let again = off.ordered(LayoutOrder::Wake(NodeId(3)), KEPT).unwrap();
        assert_eq!(again.seat_of(NodeId(3)), returns.seat_of(NodeId(3)));
        assert!(carried_out(&again).resting().is_empty());
    }

    #[test]
    fn f22_giving_up_a_lost_member_keeps_the_copies_made_so_far() {
        let ordered = seats(1..4).ordered(replace(3, 9), KEPT).unwrap();
        let anew = ordered.ordered(replace(3, 9), LOST).unwrap();
        let lost = anew.change.as_ref().unwrap().lost.clone();
        assert_eq!((began(&ordered), began(&anew), lost), (Some(2), Some(2), [NodeId(3)].into()));
    }

    #[test]
    fn a_returning_member_calls_off_its_own_rest() {
        let joint = seats(1..5).ordered(rest(3), KEPT).unwrap();
        let is_put_to_rest = |it: &Seats| [2, 3].map(|node| it.is_put_to_rest(NodeId(node)));
        assert_eq!(is_put_to_rest(&joint), [false, true]);
        let resting = carried_out(&joint);
        assert_eq!(is_put_to_rest(&resting), [false, true]);
        let waking = resting.ordered(LayoutOrder::Wake(NodeId(3)), KEPT).unwrap();
        assert_eq!(is_put_to_rest(&waking), [false, false]);
    }

    /// Two members that are away must not call off each other's rest again and again.
    #[test]
    fn a_rest_under_way_blocks_neither_other_rests_nor_operator_orders() {
        let one = seats(1..5).ordered(rest(3), KEPT).unwrap();
        let two = one.ordered(rest(2), KEPT).unwrap();
        assert_eq!(carried_out(&two).resting(), [2, 3].map(NodeId).into());
        let back = two.ordered(LayoutOrder::Wake(NodeId(3)), KEPT).unwrap();
        assert_eq!(carried_out(&back).resting(), [NodeId(2)].into());
        for order in [replace(1, 8), join(8), remove(2), weigh(1, 3)] {
            let next = one.ordered(order, KEPT).unwrap();
            assert_eq!(next.change.as_ref().unwrap().order, order);
            assert_eq!(next.ordered(rest(4), KEPT), Err(Unfit::UnderWay));
            assert_eq!(carried_out(&next).resting(), [NodeId(3)].into());
        }
        let most = [1, 2].into_iter().fold(seats(1..4), |seats, node| {
            carried_out(&seats.ordered(rest(node), KEPT).unwrap())
        });
        assert_eq!(most.ordered(rest(3), KEPT), Err(Unfit::Last));
    }

    #[test]
    fn a_member_says_itself_where_its_machine_stands() {
        let locate = |node, zone: &str| LayoutOrder::Locate {
            node: NodeId(node),
            zone: Zone::parse(zone).ok(),
        };
        let (one, two) = (locate(1, "hall-1"), locate(2, "hall-1"));
        let before = seats(1..5);
        let change = |seats: Seats, order| seats.ordered(order, KEPT).unwrap();
        let after = carried_out(&[one, two].into_iter().fold(before.clone(), change));
        let halls = after.seats.values().map(|it| it.zone.map(|zone| zone.to_string()));
        let hall = || Some("hall-1".to_owned());
        assert_eq!(halls.collect::<Vec<_>>(), [hall(), hall(), None, None]);
        assert_eq!(after.ordered(one, KEPT).unwrap(), after);
        let joins = before.ordered(join(8), KEPT).unwrap();
        assert_eq!(joins.ordered(one, KEPT), Err(Unfit::UnderWay), "people come first");
        assert_eq!(before.ordered(one, KEPT).unwrap().ordered(join(8), KEPT).unwrap().len(), 4);
    }

    #[test]
    fn an_unfit_order_is_refused_with_its_reason() {
        let before = seats(1..4);
        let fails = |seats: &Seats, order| seats.ordered(order, KEPT).err();
        assert_eq!(fails(&before, replace(7, 8)), Some(Unfit::NoMember));
        assert_eq!(fails(&before, replace(1, 2)), Some(Unfit::Member));
        assert_eq!(fails(&before, remove(7)), Some(Unfit::NoMember));
        assert_eq!(fails(&before, weigh(7, 2)), Some(Unfit::NoMember));
        assert_eq!(fails(&seats([1]), remove(1)), Some(Unfit::Last));
        let joint = before.ordered(replace(1, 8), KEPT).unwrap();
        assert_eq!(fails(&joint, rest(2)), Some(Unfit::UnderWay));
        assert_eq!(fails(&carried_out(&joint), replace(2, 1)), Some(Unfit::Past));
    }

    #[test]
    fn an_order_given_twice_is_carried_out_once() {
        let before = seats(1..5);
        for order in [replace(1, 8), join(8), remove(1), LayoutOrder::Drain(NodeId(1)), weigh(1, 3)]
        {
            let joint = before.ordered(order, KEPT).unwrap();
            assert_eq!(joint.ordered(order, KEPT).unwrap(), joint, "{order:?}");
            let after = carried_out(&joint);
            assert_eq!(after.ordered(order, KEPT).unwrap(), after, "{order:?}");
        }
    }

    /// Otherwise a leaver that dies with the only copy of something would block the change for ever.
    #[test]
    fn what_only_the_leaver_has_can_be_given_up_later() {
        let joint = seats(1..4).ordered(replace(1, 8), KEPT).unwrap();
        let again = joint.ordered(replace(1, 8), LOST).unwrap();
        let lost = again.change.as_ref().unwrap().lost.clone();
        assert_eq!((again.version, lost), (3, [NodeId(1)].into()));
        assert_eq!(again.ordered(replace(1, 8), KEPT).unwrap(), again, "it is not taken back");
    }

    #[test]
    fn a_change_whose_newcomer_or_leaver_is_lost_is_not_stuck() {
        let before = seats(1..4);
        let joint = before.ordered(replace(1, 8), KEPT).unwrap();
        // The newcomer itself was lost: another node is called, and the lost one never comes back.
        let again = joint.ordered(replace(1, 9), KEPT).unwrap();
        assert_eq!(again.ordered(replace(1, 8), KEPT).err(), Some(Unfit::Past));
        assert!(carried_out(&again).has(NodeId(9)));
        for (order, back) in [(join(8), remove(8)), (remove(1), join(1)), (replace(1, 8), join(1))]
        {
            let off = before.ordered(order, KEPT).unwrap().ordered(back, KEPT).unwrap();
            assert_eq!((off.version, &off.change, &off.seats), (3, &None, &before.seats));
            assert_eq!(off.past.contains(&NodeId(8)), order.newcomer().is_some());
        }
        let off = before.ordered(weigh(1, 9), KEPT).unwrap().ordered(weigh(1, 1), KEPT).unwrap();
        assert_eq!((off.change, off.seats), (None, before.seats));
    }
}
