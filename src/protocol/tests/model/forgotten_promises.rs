//! A home of a record can no longer read what it has promised and accepted [R8, R37]. It does not vote
//! until it has completed a ballot of its own, as in `metadata::healing`; meanwhile two others propose.

use super::{breaks, holds, nodes, three};
use stateright::{Model, Property};
use std::sync::Arc;
use tertulia_base::ids::Generation;
use tertulia_protocol::quorum::{covers, reached};
use tertulia_protocol::record::{Record, RecordState, Value};
use tertulia_protocol::register::{Accepted, Acceptor, Ballot, latest};

const HOMES: u8 = 3;
/// The home that forgets.
const FORGETS: u8 = 0;
const PROPOSERS: u8 = 2;
/// The ballot of the record that was there before, and those of the proposers.
const BEFORE: u8 = 1;
const BALLOTS: [u8; PROPOSERS as usize] = [3, 5];

/// A ballot, and the maker of the record that was accepted in it.
type LastVote = Option<(u8, u8)>;

/// How far a ballot has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Attempt {
    promised: u8,
    found: LastVote,
    offered: Option<u8>,
    accepted: u8,
    /// The home had voted in this ballot before it forgot its promises.
    is_forgotten: bool,
    has_given_up: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    homes: [(u8, LastVote); HOMES as usize],
    attempts: [Attempt; PROPOSERS as usize],
    healing: Attempt,
    has_forgotten: bool,
    is_mute: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Prepare(u8, u8),
    Offer(u8),
    Accept(u8, u8),
    GiveUp(u8),
    Forget,
    /// Another home promises the ballot of the one that forgot.
    Promise(u8),
    Heal,
}

struct Promises {
    /// The homes that had accepted a record before.
    before: u8,
    /// The ballot of the home that forgot: below those of the proposers, between them, or above.
    ballot: u8,
    /// Whether the home asks so many others that no majority is without one of them, or just one.
    asks_enough: bool,
    /// Whether the home waits until all proposers that may have its promise have given up.
    waits: bool,
}

fn accepted((counter, by): (u8, u8)) -> Accepted {
    let record = Record {
        generation: Generation([by; 16]),
        version: 1,
        state: RecordState::Live,
        value: Value::Nothing,
    };
    Accepted { ballot: ballot(counter), record: Arc::new(record) }
}

fn ballot(counter: u8) -> Ballot {
    Ballot { counter: counter.into(), proposer: 0 }
}

fn plain(accepted: &Accepted) -> (u8, u8) {
    (u8::try_from(accepted.ballot.counter).unwrap(), accepted.record.generation.0[0])
}

/// Runs the product's acceptor on the state of a home.
fn ask<T>(home: &mut (u8, LastVote), ask: impl FnOnce(&mut Acceptor) -> Option<T>) -> Option<T> {
    let mut acceptor = Acceptor { promised: ballot(home.0), accepted: home.1.map(accepted) };
    let answer = ask(&mut acceptor)?;
    let promised = u8::try_from(acceptor.promised.counter).unwrap();
    *home = (promised, acceptor.accepted.as_ref().map(plain));
    Some(answer)
}

impl Attempt {
    fn prepare(&mut self, home: &mut (u8, LastVote), at: u8, counter: u8) -> Option<()> {
        let told = ask(home, |acceptor| acceptor.prepare(ballot(counter)).ok())?;
        let found = latest(told.into_iter().chain(self.found.map(accepted)));
        self.found = found.as_ref().map(plain);
        self.promised |= 1 << at;
        Some(())
    }
}

impl World {
    fn has_late(&self) -> bool {
        self.attempts.iter().any(|it| it.is_forgotten && !it.has_given_up)
    }
}

impl Promises {
    fn decided(&self, world: &World) -> u8 {
        let is_enough = |bits: u8| reached(&three(), &nodes(bits).collect());
        let before = u8::from(is_enough(self.before)) << PROPOSERS;
        let of = world.attempts.iter().filter(|it| is_enough(it.accepted));
        of.filter_map(|it| it.offered).fold(before, |all, by| all | 1 << by)
    }
}

impl Model for Promises {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let held = |home: usize| match self.before >> home & 1 {
            1 => (BEFORE, Some((BEFORE, PROPOSERS))),
            _ => (0, None),
        };
        vec![World {
            homes: std::array::from_fn(held),
            attempts: Default::default(),
            healing: Attempt::default(),
            has_forgotten: false,
            is_mute: false,
        }]
    }

    fn actions(&self, _: &World, acts: &mut Vec<Act>) {
        acts.extend([Act::Forget, Act::Heal]);
        acts.extend((0..HOMES).filter(|home| *home != FORGETS).map(Act::Promise));
        for proposer in 0..PROPOSERS {
            acts.extend([Act::Offer(proposer), Act::GiveUp(proposer)]);
            acts.extend((0..HOMES).map(|home| Act::Prepare(proposer, home)));
            acts.extend((0..HOMES).map(|home| Act::Accept(proposer, home)));
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        let is_over = |proposer: u8| last.attempts[proposer as usize].has_given_up;
        match act {
            Act::Prepare(by, home) | Act::Accept(by, home)
                if is_over(by) || (home == FORGETS && last.is_mute) =>
            {
                return None;
            }
            Act::Prepare(by, at) => {
                let (attempt, counter) = (&mut world.attempts[by as usize], BALLOTS[by as usize]);
                attempt.prepare(&mut world.homes[at as usize], at, counter)?;
            }
            Act::Offer(by) => {
                let attempt = &mut world.attempts[by as usize];
                let may = reached(&three(), &nodes(attempt.promised).collect());
                if !may || attempt.offered.is_some() || attempt.has_given_up {
                    return None;
                }
                attempt.offered = Some(attempt.found.map_or(by, |(_, by)| by));
            }
            Act::Accept(by, at) => {
                let attempt = &mut world.attempts[by as usize];
                let (counter, offered) = (BALLOTS[by as usize], attempt.offered?);
                let record = accepted((counter, offered)).record;
                ask(&mut world.homes[at as usize], |it| it.accept(ballot(counter), record).ok())?;
                attempt.accepted |= 1 << at;
            }
            Act::GiveUp(by) => world.attempts[by as usize].has_given_up = true,
            Act::Forget if last.has_forgotten => return None,
            Act::Forget => {
                (world.has_forgotten, world.is_mute) = (true, true);
                for attempt in &mut world.attempts {
                    attempt.is_forgotten =
                        (attempt.promised | attempt.accepted) >> FORGETS & 1 == 1;
                }
            }
            // The ballot begins when no proposer is under way any more that may have the home's promise.
            Act::Promise(at) if last.is_mute && !(self.waits && last.has_late()) => {
                world.healing.prepare(&mut world.homes[at as usize], at, self.ballot)?;
            }
            Act::Promise(_) => return None,
            Act::Heal => {
                let told = world.healing.promised;
                let is_told = covers(&three(), &nodes(told).collect());
                if !last.is_mute || !(is_told || (!self.asks_enough && told != 0)) {
                    return None;
                }
                world.is_mute = false;
                let found = world.healing.found.map(|(_, by)| (self.ballot, by));
                world.homes[FORGETS as usize] = (self.ballot, found);
            }
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |model: &Self, world: &World| {
                model.decided(world).count_ones() <= 1
            }),
            Property::sometimes("the home that forgot votes again", |_, world: &World| {
                let is_later = |it: &Attempt| it.accepted >> FORGETS & 1 == 1 && !it.is_forgotten;
                let votes = world.has_forgotten && !world.is_mute;
                votes
                    && (world.homes[FORGETS as usize].1.is_some()
                        || world.attempts.iter().any(is_later))
            }),
        ]
    }
}

const ONE: &str = "one record is decided, whatever a home forgets";

#[test]
fn r8_r37_a_home_that_forgot_its_promises_votes_again() {
    for (before, ballot) in [(0b1, 2), (0b1, 4), (0b1, 6), (0b11, 4), (0b11, 6)] {
        let model = Promises { before, ballot, asks_enough: true, waits: true };
        holds("a home forgets its promises", model);
    }
}

#[test]
fn r8_what_it_hears_from_any_one_home_is_not_enough() {
    let model = Promises { before: 0b11, ballot: 2, asks_enough: false, waits: true };
    breaks("the same, asking one other home", model, ONE);
}

#[test]
fn r8_healing_must_wait_for_proposers_that_hold_the_lost_promise() {
    let model = Promises { before: 0b1, ballot: 2, asks_enough: true, waits: false };
    breaks("the same, while somebody has its old promise", model, ONE);
}
