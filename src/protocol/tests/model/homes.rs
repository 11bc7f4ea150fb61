//! The homes of a name change while two nodes change the name [G9, R37, F22]. Each home adopts the next
//! layout when it learns of it, and votes in one layout at a time. New homes copy by the product's own
//! rule, while they vote already. Requests may arrive late, twice, or never.

use super::{breaks, holds, nodes};
use stateright::{Model, Property};
use std::sync::Arc;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::rules::{Rule, without};
use tertulia_protocol::layout::view::{View, ViewId};
use tertulia_protocol::quorum::{covers, reached};
use tertulia_protocol::record::{Record, RecordState, Value};
use tertulia_protocol::register::{Accepted, Acceptor, Ballot, latest};

const NODES: u8 = 4;
/// The ballot of the record that was there before. Each proposer has one greater ballot.
const BEFORE: u8 = 1;
const PROPOSERS: u8 = 2;

/// A ballot, and the maker of the record that was accepted in it.
type LastVote = Option<(u8, u8)>;

/// How far a proposer has come with its ballot. The first proposer goes by the first layout, the other by
/// the second: two proposers in one layout are searched in [`super::names`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Attempt {
    promised: u8,
    /// The latest accepted record that came with the promises.
    found: LastVote,
    /// The maker of the record that it asks the homes to accept.
    offered: Option<u8>,
    accepted: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    /// The layout in which each home votes: 1 while both sets decide, 2 afterwards.
    layouts: [u8; NODES as usize],
    homes: [(u8, LastVote); NODES as usize],
    attempts: [Attempt; PROPOSERS as usize],
    /// The homes that each home has copied from.
    told: [u8; NODES as usize],
    /// A home could not tell whether a record that it copied is decided.
    is_unsure: bool,
    /// The second layout is decided.
    is_over: bool,
    /// The makers of records that were read as decided.
    read: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Prepare(u8, u8),
    Offer(u8),
    Accept(u8, u8),
    Copy(u8, u8),
    Finish,
    Adopt(u8),
    Read(u8),
}

struct Homes {
    /// The homes in the first layout and in the second.
    views: [View; 2],
    /// The homes that had accepted a record before.
    before: u8,
    without: Option<Rule>,
    /// Whether new homes copy before the second layout is decided.
    copies: bool,
}

fn record(by: u8) -> Arc<Record> {
    let (generation, value) = (Generation([by; 16]), Value::Nothing);
    Arc::new(Record { generation, version: 1, state: RecordState::Live, value })
}

fn ballot(counter: u8) -> Ballot {
    Ballot { counter: counter.into(), proposer: 0 }
}

fn acceptor((promised, held): (u8, LastVote)) -> Acceptor {
    let accepted = held.map(|(at, by)| Accepted { ballot: ballot(at), record: record(by) });
    Acceptor { promised: ballot(promised), accepted }
}

fn plain(acceptor: &Acceptor) -> (u8, LastVote) {
    let counter = |ballot: Ballot| u8::try_from(ballot.counter).unwrap();
    let held = |it: &Accepted| (counter(it.ballot), it.record.generation.0[0]);
    (counter(acceptor.promised), acceptor.accepted.as_ref().map(held))
}

fn ballot_of(proposer: u8) -> u8 {
    BEFORE + 1 + proposer
}

fn layout_of(proposer: u8) -> u8 {
    1 + proposer
}

impl Homes {
    fn new(members: [u8; 2], before: u8, without: Option<Rule>) -> Self {
        let [old, new] = members.map(|bits| nodes(bits).collect::<Vec<_>>());
        let id = |version| ViewId { version, hash: 0 };
        let views = [View::new(id(1), vec![old, new.clone()]), View::new(id(2), vec![new])];
        Self { views, before, without, copies: true }
    }

    fn view(&self, layout: u8) -> &View {
        &self.views[usize::from(layout) - 1]
    }

    /// Whether a home answers a request that was made in a layout.
    fn votes(&self, world: &World, layout: u8, home: u8) -> bool {
        self.view(layout).has(NodeId(home.into())) && world.layouts[home as usize] == layout
    }

    /// The record that had been decided before.
    fn decided_before(&self) -> u8 {
        let had = nodes(self.before).collect();
        u8::from(reached(&self.view(1).before(), &had)) << PROPOSERS
    }

    /// The makers of the records that are decided since.
    fn decided(&self, world: &World) -> u8 {
        let decided = |proposer: u8| {
            let Attempt { offered, accepted, .. } = world.attempts[proposer as usize];
            let view = self.view(layout_of(proposer));
            offered.filter(|_| reached(view, &nodes(accepted).collect()))
        };
        (0..PROPOSERS).filter_map(decided).fold(world.read, |all, by| all | 1 << by)
    }

    fn prepare(&self, world: &mut World, proposer: u8, home: u8) -> Option<()> {
        let attempt = &mut world.attempts[proposer as usize];
        let mut acceptor = acceptor(world.homes[home as usize]);
        let told = acceptor.prepare(ballot(ballot_of(proposer))).ok()?;
        let found = attempt.found.map(acceptor_of);
        let found = latest(told.into_iter().chain(found));
        attempt.found = found.and_then(|it| plain_of(&it));
        attempt.promised |= 1 << home;
        world.homes[home as usize] = plain(&acceptor);
        Some(())
    }

    fn offer(&self, world: &mut World, proposer: u8) -> Option<()> {
        let attempt = &mut world.attempts[proposer as usize];
        let view = self.view(layout_of(proposer));
        let may = attempt.offered.is_none() && reached(view, &nodes(attempt.promised).collect());
        may.then(|| attempt.offered = Some(attempt.found.map_or(proposer, |(_, by)| by)))
    }

    fn accept(&self, world: &mut World, proposer: u8, home: u8) -> Option<()> {
        let attempt = &mut world.attempts[proposer as usize];
        let mut acceptor = acceptor(world.homes[home as usize]);
        acceptor.accept(ballot(ballot_of(proposer)), record(attempt.offered?)).ok()?;
        attempt.accepted |= 1 << home;
        world.homes[home as usize] = plain(&acceptor);
        Some(())
    }

    fn copy(&self, world: &mut World, to: u8, from: u8) -> Option<()> {
        let (view, told) = (self.view(1), world.told[to as usize]);
        let has_to = view.has_to_copy(NodeId(to.into())) && view.before().has(NodeId(from.into()));
        if !has_to || world.is_over || told >> from & 1 == 1 {
            return None;
        }
        let mut own = acceptor(world.homes[to as usize]);
        let theirs = acceptor(world.homes[from as usize]);
        let is_sure = match self.without {
            Some(rule) => without(rule, || own.join(&theirs)),
            None => own.join(&theirs),
        };
        world.homes[to as usize] = plain(&own);
        world.told[to as usize] |= 1 << from;
        world.is_unsure |= !is_sure;
        Some(())
    }

    /// All new homes have copied; and if one was unsure, a record is decided in this very layout.
    fn finish(&self, world: &mut World) -> Option<()> {
        let view = self.view(1);
        let has_copied = |home: &u8| {
            let is_done = covers(&view.before(), &nodes(world.told[*home as usize]).collect());
            is_done || !self.copies || !view.has_to_copy(NodeId((*home).into()))
        };
        let is_sure = !world.is_unsure || self.decided(world) != 0;
        let may = !world.is_over && is_sure && (0..NODES).all(|home| has_copied(&home));
        may.then(|| world.is_over = true)
    }

    /// A record that a majority has accepted in one ballot is taken for decided.
    fn read(&self, world: &mut World, voters: u8) -> Option<()> {
        let layout = (0..NODES).find(|home| voters >> home & 1 == 1)?;
        let layout = world.layouts[layout as usize];
        let asked: Vec<u8> = (0..NODES).filter(|home| voters >> home & 1 == 1).collect();
        if !asked.iter().all(|home| self.votes(world, layout, *home)) {
            return None;
        }
        let held = asked.iter().map(|home| world.homes[*home as usize].1);
        let newest = held.clone().max()??;
        let is_same = held.map(|it| it == Some(newest));
        let same = asked.iter().zip(is_same).filter(|(_, same)| *same);
        let same = same.map(|(home, _)| NodeId((*home).into())).collect();
        reached(self.view(layout), &same).then(|| world.read |= 1 << newest.1)
    }
}

fn acceptor_of((at, by): (u8, u8)) -> Accepted {
    Accepted { ballot: ballot(at), record: record(by) }
}

fn plain_of(accepted: &Accepted) -> LastVote {
    plain(&Acceptor { promised: Ballot::default(), accepted: Some(accepted.clone()) }).1
}

impl Model for Homes {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let held = |home: usize| match self.before >> home & 1 {
            1 => (BEFORE, Some((BEFORE, PROPOSERS))),
            _ => (0, None),
        };
        let is_home = |home: usize| self.view(1).before().has(NodeId(home as u64));
        vec![World {
            layouts: [1; NODES as usize],
            homes: std::array::from_fn(held),
            attempts: Default::default(),
            // An old home has its own state already.
            told: std::array::from_fn(|home| if is_home(home) { 1 << home } else { 0 }),
            is_unsure: false,
            is_over: false,
            read: 0,
        }]
    }

    fn actions(&self, _: &World, acts: &mut Vec<Act>) {
        acts.push(Act::Finish);
        for proposer in 0..PROPOSERS {
            acts.push(Act::Offer(proposer));
            acts.extend((0..NODES).map(|home| Act::Prepare(proposer, home)));
            acts.extend((0..NODES).map(|home| Act::Accept(proposer, home)));
        }
        acts.extend((0..NODES).map(Act::Adopt));
        acts.extend((0..NODES).flat_map(|to| (0..NODES).map(move |from| Act::Copy(to, from))));
        acts.extend((1..1 << NODES).map(Act::Read));
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Prepare(proposer, home) | Act::Accept(proposer, home)
                if !self.votes(last, layout_of(proposer), home) =>
            {
                return None;
            }
            Act::Prepare(proposer, home) => self.prepare(&mut world, proposer, home)?,
            Act::Offer(proposer) => self.offer(&mut world, proposer)?,
            Act::Accept(proposer, home) => self.accept(&mut world, proposer, home)?,
            Act::Copy(to, from) => self.copy(&mut world, to, from)?,
            Act::Finish => self.finish(&mut world)?,
            Act::Adopt(home) if world.is_over => world.layouts[home as usize] = 2,
            Act::Adopt(_) => return None,
            Act::Read(voters) => self.read(&mut world, voters)?,
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |model: &Self, world: &World| {
                (model.decided(world) | model.decided_before()).count_ones() <= 1
            }),
            Property::sometimes(
                "it is decided in the new layout",
                |model: &Self, world: &World| world.layouts[0] == 2 && model.decided(world) != 0,
            ),
        ]
    }
}

const ONE: &str = "one record is decided";

/// Homes 0, 1 and 2; the last one is replaced, or leaves.
const REPLACED: [u8; 2] = [0b111, 0b1011];
const LEAVES: [u8; 2] = [0b111, 0b11];
/// One home becomes three, as three become five in a cluster that grows: the new ones alone are a majority.
const MORE: [u8; 2] = [0b1, 0b111];

#[test]
fn g9_r37_one_makes_a_name_while_a_home_is_replaced() {
    holds("a name while a home is replaced", Homes::new(REPLACED, 0b1, None));
}

#[test]
fn g9_r37_one_makes_a_name_while_a_home_leaves() {
    holds("a name while a home leaves", Homes::new(LEAVES, 0b100, None));
}

#[test]
fn g9_r37_one_makes_a_name_while_it_gets_more_homes() {
    holds("a name while it gets more homes", Homes::new(MORE, 0b1, None));
    let model = Homes { copies: false, ..Homes::new(MORE, 0b1, None) };
    breaks("the same, the new ones copying nothing", model, ONE);
}

#[test]
fn r37_a_copy_below_a_promise_makes_two_of_it() {
    let model = Homes::new(REPLACED, 0b1, Some(Rule::PromisesBind));
    breaks("the same, copied over a promise", model, ONE);
}
