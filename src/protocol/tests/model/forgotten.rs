//! A free name is forgotten by its homes while two nodes want it [F28, G9]. Messages stay on the network:
//! they arrive late or never, also at homes that have forgotten what they promised.

use super::{breaks, holds, is_majority};
use stateright::{Model, Property};
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::ids::Generation;
use tertulia_protocol::record::{Record, RecordState, Value};
use tertulia_protocol::register::{Accepted, Acceptor, Ballot, Floor, Move, first_move, latest};

const HOMES: u8 = 3;
/// The maker of the record that freed the name, long ago.
const FREED: u8 = 9;

/// A ballot: its counter and its proposer.
type Vote = (u8, u8);
/// A record: its version and the node that made it.
type Made = (u8, u8);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Said {
    Prepare(Vote),
    /// With the accepted record, and the greatest version that the home has forgotten.
    Promised(Vote, u8, Option<(Vote, Made)>, u8),
    Accept(Vote, Made),
    Accepted(Vote, u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Home {
    promised: Vote,
    accepted: Option<(Vote, Made)>,
    /// The greatest version that it has forgotten.
    floor: u8,
    /// It was asked, and said that the name is free.
    said_free: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    homes: [Home; HOMES as usize],
    said: BTreeSet<Said>,
    drawn: [bool; 2],
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Draw(u8),
    Hear(u8, Said),
    /// Builds on what all homes but one have promised.
    Build(u8, u8),
    /// A home is asked whether the name is free.
    Ask(u8),
    /// All homes have said that the name is free, and this one forgets it.
    Forget(u8),
}

struct Forgotten {
    /// A home that forgets a name remembers the greatest ballot that it has promised.
    keeps_ballots: bool,
}

fn ballot((counter, proposer): Vote) -> Ballot {
    Ballot { counter: counter.into(), proposer: proposer.into() }
}

fn vote(ballot: Ballot) -> Vote {
    (ballot.counter.try_into().unwrap(), ballot.proposer.try_into().unwrap())
}

fn record((version, by): Made) -> Arc<Record> {
    let state = if by == FREED { RecordState::Free } else { RecordState::Live };
    let (generation, version) = (Generation([by; 16]), version.into());
    Arc::new(Record { generation, version, state, value: Value::Nothing })
}

fn made(record: &Record) -> Made {
    (record.version.try_into().unwrap(), record.generation.0[0])
}

fn accepted((ballot_of, made): (Vote, Made)) -> Accepted {
    Accepted { ballot: ballot(ballot_of), record: record(made) }
}

impl World {
    fn decided(&self) -> BTreeSet<Made> {
        let offers = self.said.iter().filter_map(|said| match said {
            Said::Accept(ballot, made) => Some((*ballot, *made)),
            _ => None,
        });
        let is_decided = |(ballot, _): &(Vote, Made)| {
            let voted = |home: &u8| self.said.contains(&Said::Accepted(*ballot, *home));
            is_majority((0..HOMES).filter(voted).fold(0, |bits, home| bits | 1 << home))
        };
        offers.filter(is_decided).map(|(_, made)| made).collect()
    }

    fn hear(&mut self, at: u8, said: Said) -> Option<()> {
        let home = &mut self.homes[at as usize];
        let mut acceptor =
            Acceptor { promised: ballot(home.promised), accepted: home.accepted.map(accepted) };
        let answer = match said {
            Said::Prepare(asked) => {
                let told = acceptor.prepare(ballot(asked)).ok()?;
                let told = told.map(|told| (vote(told.ballot), made(&told.record)));
                Said::Promised(asked, at, told, home.floor)
            }
            Said::Accept(asked, offered) => {
                acceptor.accept(ballot(asked), record(offered)).ok()?;
                Said::Accepted(asked, at)
            }
            Said::Promised(..) | Said::Accepted(..) => return None,
        };
        home.promised = vote(acceptor.promised);
        home.accepted = acceptor.accepted.map(|held| (vote(held.ballot), made(&held.record)));
        self.said.insert(answer);
        Some(())
    }

    /// A node has the promises of all homes but one, and offers the record that they allow.
    fn build(&mut self, node: u8, left_out: u8) -> Option<()> {
        let ballot = (1, node);
        if self.said.iter().any(|said| matches!(said, Said::Accept(of, _) if *of == ballot)) {
            return None;
        }
        let promise_of = |home: u8| {
            self.said.iter().find_map(|said| match said {
                Said::Promised(of, by, told, floor) if (*of, *by) == (ballot, home) => {
                    Some((*told, *floor))
                }
                _ => None,
            })
        };
        let others = (0..HOMES).filter(|home| *home != left_out);
        let told: Vec<_> = others.map(promise_of).collect::<Option<_>>()?;
        let floor = told.iter().map(|(_, floor)| *floor).max()?;
        let found = latest(told.into_iter().filter_map(|(told, _)| told).map(accepted));
        // Version 1 freed the name: both nodes want to make version 2.
        let own = (2, node);
        let next = match first_move(found.as_ref(), &record(own), floor.into()) {
            Move::Own => own,
            Move::Theirs(theirs) => made(&theirs),
            Move::Forgotten | Move::Above(_) => return None,
        };
        self.said.insert(Said::Accept(ballot, next));
        Some(())
    }
}

impl Model for Forgotten {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let (promised, floor, said_free) = ((0, 1), 0, false);
        let home = Home { promised, accepted: Some(((0, 1), (1, FREED))), floor, said_free };
        vec![World { homes: [home; HOMES as usize], said: BTreeSet::new(), drawn: [false; 2] }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        for node in 0..2 {
            acts.push(Act::Draw(node));
            acts.extend((0..HOMES).map(|home| Act::Build(node, home)));
        }
        acts.extend((0..HOMES).flat_map(|home| [Act::Ask(home), Act::Forget(home)]));
        for said in &world.said {
            if matches!(said, Said::Prepare(_) | Said::Accept(..)) {
                acts.extend((0..HOMES).map(|home| Act::Hear(home, *said)));
            }
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        let is_free = |home: &Home| matches!(home.accepted, Some((_, (1, FREED))));
        match act {
            Act::Draw(node) => {
                world.drawn[node as usize] = true;
                world.said.insert(Said::Prepare((1, node)));
            }
            Act::Hear(home, said) => world.hear(home, said)?,
            Act::Build(node, left_out) => world.build(node, left_out)?,
            Act::Ask(at) => world.homes[at as usize].said_free |= is_free(&last.homes[at as usize]),
            Act::Forget(at) => {
                let home = &mut world.homes[at as usize];
                if !last.homes.iter().all(|home| home.said_free) || !is_free(home) {
                    return None;
                }
                let promised =
                    if self.keeps_ballots { ballot(home.promised) } else { ballot((0, 0)) };
                let floor = Floor { version: home.floor.into(), ballot: ballot((0, 0)) };
                let floor = floor.join(Floor { version: 1, ballot: promised });
                home.promised = vote(floor.acceptor().promised);
                (home.accepted, home.floor) = (None, floor.version.try_into().unwrap());
            }
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |_, world: &World| {
                world.decided().iter().filter(|(_, by)| *by != FREED).count() <= 1
            }),
            Property::sometimes("a name that nobody remembers is taken", |_, world: &World| {
                let takes = |home: &Home| home.floor == 1;
                world.homes.iter().all(takes) && !world.decided().is_empty()
            }),
        ]
    }
}

const ONE: &str = "one of two makes the name";

#[test]
fn f28_one_of_two_proposers_gets_a_forgotten_name() {
    holds("two nodes take a name that is being forgotten", Forgotten { keeps_ballots: true });
}

#[test]
fn f28_without_its_ballots_both_take_it() {
    breaks("the same without its ballots", Forgotten { keeps_ballots: false }, ONE);
}
