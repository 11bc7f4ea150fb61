//! The replicas of a message change while two clients want it [G16, G3]: a replica is replaced, added or
//! removed. Each node adopts each layout when it learns of it; the new replica copies by the product's own
//! rule, once while the old replicas decide alone and once while both sets do. No lease ends here: after
//! that the second client would get the message rightly.

use super::{breaks, holds, nodes};
use stateright::{Model, Property};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Boot, NodeId, RequesterId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::layout::changes::{ChangePhase, LayoutOrder};
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::layout::placement::Placement;
use tertulia_protocol::layout::seats::Seats;
use tertulia_protocol::layout::view::{View, ViewId};
use tertulia_protocol::lease::{Attempt, Hold, copied, judge_lease};
use tertulia_protocol::op::LeaseVote;
use tertulia_protocol::quorum::{covers, reached};

/// Node 2 leaves, and node 3 comes; but a member that rested and returns is node 2.
const NODES: u8 = 4;
const NEW: usize = 3;
const BACK: NodeId = NodeId(2);
const CLIENTS: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Client {
    Idle,
    /// Asks in that version of the layout; and whether the new replica has granted it.
    Asking {
        version: u8,
        by_newcomer: bool,
    },
    Holding,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    /// The last version that was decided.
    decided: u8,
    versions: [u8; NODES as usize],
    /// The client to which each node has leased the message.
    leases: [Option<u8>; NODES as usize],
    clients: [Client; CLIENTS as usize],
    /// The replicas that the new one has copied from.
    told: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Adopt(u8),
    Begin(u8),
    Ask(u8, u8),
    Win(u8),
    Copy(u8),
    Finish,
}

/// What is left out of a change of the layout.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Without {
    Nothing,
    /// Leases are not copied [R49].
    Leases,
    /// A replica that is copied from may still vote in the old view [F22].
    Adoption,
    /// One old replica is enough to copy from [R2].
    Cover,
    /// Leases that were copied while the old replicas decided alone are not copied again [R49].
    Second,
}

/// What happens to a change once it is in its second phase.
#[derive(Clone, Copy, Debug, Default)]
enum Turn {
    /// Nothing.
    #[default]
    None,
    /// A node went away, and the old members decide alone again.
    Back,
    /// Another order gives the change another goal.
    Ordered(LayoutOrder),
}

struct Handover {
    without: Without,
    /// The replica that has nothing at first.
    new: usize,
    /// The layouts, one after the other: the phase of the change, and the replicas that decide in it.
    layouts: Vec<(Option<ChangePhase>, View)>,
}

impl Handover {
    fn new(without: Without) -> Self {
        Self::of(
            0b111,
            LayoutOrder::Replace { old: NodeId(2), new: NodeId(3), zone: None },
            without,
            Turn::None,
        )
    }

    /// An order in a cluster whose members all have a copy, and what happens to the change on its way.
    fn of(members: u8, order: LayoutOrder, without: Without, turn: Turn) -> Self {
        let at = Seats::first(&Layout::first(nodes(members).collect()));
        Self { without, new: NEW, layouts: Self::carry_out(at, order, turn).0 }
    }

    /// One of three members rested while the others had all copies, and is back.
    fn waking(turn: Turn) -> Self {
        let first = Seats::first(&Layout::first(nodes(0b111).collect()));
        let (_, rested) = Self::carry_out(first, LayoutOrder::Rest(BACK), Turn::None);
        let (layouts, _) = Self::carry_out(rested, LayoutOrder::Wake(BACK), turn);
        Self { without: Without::Nothing, new: 2, layouts }
    }

    /// The layouts that an order leads to, and the last one.
    fn carry_out(
        mut at: Seats,
        order: LayoutOrder,
        mut turn: Turn,
    ) -> (Vec<(Option<ChangePhase>, View)>, Seats) {
        let mut layouts = Vec::new();
        let layout = |seats: &Seats| {
            let phase = seats.change.as_ref().map(|change| change.phase);
            (phase, Placement::new(seats).view_of_slot(0, 3))
        };
        layouts.push(layout(&at));
        at = at.ordered(order, |_| false).unwrap();
        while at.change.is_some() {
            layouts.push(layout(&at));
            let is_joint =
                at.change.as_ref().is_some_and(|change| change.phase == ChangePhase::Joint);
            let is_turn = is_joint || matches!(turn, Turn::Ordered(LayoutOrder::Rest(_)));
            at = match if is_turn { std::mem::take(&mut turn) } else { Turn::None } {
                Turn::Back => at.stepped_back().unwrap(),
                Turn::Ordered(order) => at.ordered(order, |_| false).unwrap(),
                Turn::None => {
                    let copiers = Placement::new(&at).copiers();
                    copiers.into_iter().fold(at, |it, node| it.copied_by(node).unwrap())
                }
            };
        }
        layouts.push(layout(&at));
        (layouts, at)
    }

    fn view(&self, version: u8) -> &View {
        &self.layouts[usize::from(version) - 1].1
    }

    /// The phase of the change under way in that version.
    fn phase(&self, version: u8) -> Option<ChangePhase> {
        self.layouts[usize::from(version) - 1].0
    }

    fn ask(&self, world: &mut World, client: u8, at: u8) -> Option<()> {
        let Client::Asking { version, by_newcomer } = &mut world.clients[client as usize] else {
            return None;
        };
        let is_replica = self.view(*version).replicas().contains(&NodeId(at.into()));
        if !is_replica || world.versions[at as usize] != *version {
            return None;
        }
        let last = world.leases[at as usize].map(attempt);
        let vote = judge_lease(last.as_ref(), 0, requester(client), u64::from(client) + 1, NOW);
        if !matches!(vote, LeaseVote::Granted { .. }) {
            return None;
        }
        world.leases[at as usize] = Some(client);
        *by_newcomer |= usize::from(at) == self.new;
        Some(())
    }

    fn win(&self, world: &mut World, client: u8) -> Option<()> {
        let Client::Asking { version, by_newcomer } = world.clients[client as usize] else {
            return None;
        };
        // A lease that the new replica has copied is no vote of its own.
        let granted = |at: &u8| match usize::from(*at) {
            at if at == self.new => by_newcomer,
            at => world.leases[at] == Some(client),
        };
        let voters = (0..NODES).filter(granted).map(|at| NodeId(at.into())).collect();
        reached(self.view(version), &voters)
            .then(|| world.clients[client as usize] = Client::Holding)
    }

    fn copy(&self, world: &mut World, from: u8) -> Option<()> {
        let (version, view) = (world.decided, self.view(world.decided));
        let knows = view.before().has(NodeId(from.into()));
        let may_tell = knows
            && (world.versions[from as usize] == version || self.without == Without::Adoption);
        if self.phase(version).is_none() || world.told >> from & 1 == 1 || !may_tell {
            return None;
        }
        world.told |= 1 << from;
        let Some(told) = world.leases[from as usize].filter(|_| self.without != Without::Leases)
        else {
            return Some(());
        };
        for to in (0..NODES).filter(|to| view.has_to_copy(NodeId((*to).into()))) {
            let own = &mut world.leases[to as usize];
            if let Some(next) = copied(own.map(attempt), attempt(told), NOW) {
                *own = Some(next.requester.0[0] - 1);
            }
        }
        Some(())
    }

    /// The next layout is decided.
    fn finish(&self, world: &mut World) -> Option<()> {
        let (version, view) = (world.decided, self.view(world.decided));
        let (phase, next) = (self.phase(version)?, self.phase(version + 1));
        let is_enough = match self.without {
            Without::Cover => world.told != 0,
            _ => covers(&view.before(), &nodes(world.told).collect()),
        };
        let is_back = (phase, next) == (ChangePhase::Joint, Some(ChangePhase::Copy));
        // The old members decide; the step that ends the change needs a majority of the new ones, too.
        let needed = if next.is_none() { view.clone() } else { view.before() };
        let knowing = (0..NODES).filter(|at| world.versions[*at as usize] >= version);
        let voters = knowing.map(|at| NodeId(at.into())).collect();
        if !(is_enough || is_back) || !reached(&needed, &voters) {
            return None;
        }
        world.decided += 1;
        if self.without != Without::Second {
            world.told = 0;
        }
        Some(())
    }
}

fn requester(client: u8) -> RequesterId {
    RequesterId([client + 1; 16])
}

/// The reading of every clock, while leases run.
const NOW: u64 = 0;

fn attempt(client: u8) -> Attempt {
    let node = NodeId(0);
    let place = (Hlc { wall_ms: 1, logical: 0, node }, Dot::Minted { node, boot: Boot(1), seq: 1 });
    let (hold, requester) = (Hold::Leased { until_ms: NOW + 1 }, requester(client));
    let (counter, receive_count, failure_count, redrives) = (u64::from(client) + 1, 1, 0, 0);
    Attempt {
        place,
        counter,
        requester,
        receive_count,
        failure_count,
        hold,
        death: None,
        redrives,
        redriven_ms: 0,
        schedule: None,
        changed_ms: 0,
        is_move: false,
    }
}

impl Model for Handover {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            decided: 2,
            versions: [1; NODES as usize],
            leases: [None; NODES as usize],
            clients: [Client::Idle; CLIENTS as usize],
            told: 0,
        }]
    }

    fn actions(&self, _: &World, acts: &mut Vec<Act>) {
        acts.push(Act::Finish);
        for client in 0..CLIENTS {
            acts.extend([Act::Begin(client), Act::Win(client)]);
            acts.extend((0..NODES).map(|at| Act::Ask(client, at)));
        }
        acts.extend((0..NODES).map(Act::Adopt));
        acts.extend((0..3).map(Act::Copy));
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Adopt(at) => {
                let version = &mut world.versions[at as usize];
                *version = (*version + 1).min(world.decided);
            }
            Act::Begin(client) => {
                if world.clients[client as usize] != Client::Idle {
                    return None;
                }
                // Each client's coordinator has the client's number; it begins in the view that it has.
                let version = world.versions[client as usize];
                world.clients[client as usize] = Client::Asking { version, by_newcomer: false };
            }
            Act::Ask(client, at) => self.ask(&mut world, client, at)?,
            Act::Win(client) => self.win(&mut world, client)?,
            Act::Copy(from) => self.copy(&mut world, from)?,
            Act::Finish => self.finish(&mut world)?,
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![Property::always(ONE, |_, world: &World| {
            world.clients.iter().filter(|it| **it == Client::Holding).count() <= 1
        })];
        if self.without == Without::Nothing {
            properties.push(Property::sometimes(
                "it is won in the new layout",
                |model: &Self, world: &World| {
                    let is_won = |it: &Client| *it == Client::Holding;
                    model.phase(world.decided).is_none() && world.clients.iter().any(is_won)
                },
            ));
        }
        properties
    }
}

const ONE: &str = "one has the message at a time";

#[test]
fn g16_r49_one_has_a_message_while_a_seat_changes_hands() {
    holds("a lease while a replica is replaced", Handover::new(Without::Nothing));
}

#[test]
fn g16_r49_one_has_a_message_while_one_more_replica_comes() {
    let join = LayoutOrder::Join { node: NodeId(3), weight: 1, zone: None };
    holds("a lease while a replica comes", Handover::of(0b11, join, Without::Nothing, Turn::None));
}

#[test]
fn g16_r48_one_has_a_message_while_a_replica_leaves() {
    let drain = LayoutOrder::Drain(NodeId(2));
    holds(
        "a lease while a replica leaves",
        Handover::of(0b111, drain, Without::Nothing, Turn::None),
    );
}

#[test]
fn g16_r48_one_has_a_message_while_a_change_goes_back_a_phase() {
    let join = LayoutOrder::Join { node: NodeId(3), weight: 1, zone: None };
    holds("the same, once back", Handover::of(0b1, join, Without::Nothing, Turn::Back));
}

#[test]
fn g16_r48_one_has_a_message_while_a_change_gets_another_goal() {
    let join = LayoutOrder::Join { node: NodeId(3), weight: 1, zone: None };
    let leaves = Turn::Ordered(LayoutOrder::Remove(NodeId(1)));
    holds("the same, and one leaves", Handover::of(0b11, join, Without::Nothing, leaves));
    let drain = LayoutOrder::Drain(NodeId(2));
    let comes = Turn::Ordered(join);
    holds("one leaves, and one comes", Handover::of(0b111, drain, Without::Nothing, comes));
}

/// A member that returns votes before it has copied anything, so that one of the other two may be away.
#[test]
fn g19_one_has_a_message_while_a_member_that_rested_returns() {
    let waking = Handover::waking(Turn::None);
    let (before, returning) = (waking.view(1), waking.view(2));
    let one_other = [NodeId(0), BACK].into();
    assert!(!reached(before, &one_other) && reached(returning, &one_other));
    holds("a lease while a replica returns", waking);
    // The member rests again before it has copied everything: what it has helped to decide stays.
    let again = Turn::Ordered(LayoutOrder::Rest(BACK));
    holds("the same, and it rests again", Handover::waking(again));
}

/// Of three replicas one has kept everything and two return: these two would be a majority.
#[test]
fn g19_two_that_return_at_once_do_not_vote_before_they_have_copied() {
    let id = ViewId { version: 1, hash: 0 };
    let view = |nodes: u8| View::new(id, vec![self::nodes(nodes).collect()]);
    let (copy, all) = (Some(ChangePhase::Copy), view(0b111));
    let layouts = vec![(None, view(0b1)), (copy, all.clone()), (None, all)];
    breaks(
        "two replicas return at once",
        Handover { without: Without::Nothing, new: 2, layouts },
        ONE,
    );
}

#[test]
fn r49_what_was_decided_without_a_newcomer_is_copied_too() {
    breaks("the same, copied only once", Handover::new(Without::Second), ONE);
}

#[test]
fn h59_without_a_copy_of_the_leases_two_have_it() {
    breaks("the same, leases not copied", Handover::new(Without::Leases), ONE);
}

#[test]
fn f22_copying_from_a_replica_in_the_old_view_allows_two_holders() {
    breaks("the same, not waiting for the view", Handover::new(Without::Adoption), ONE);
}

#[test]
fn r2_copied_from_one_replica_two_have_it() {
    breaks("the same, copied from one replica", Handover::new(Without::Cover), ONE);
}
