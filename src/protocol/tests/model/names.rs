//! One name, changed by two nodes at once [G9, F8, R37]. Messages stay on the network: they arrive late,
//! twice, or never.

use super::{breaks, holds, is_majority};
use stateright::{Model, Property};
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::ids::Generation;
use tertulia_base::rules::{Rule, without};
use tertulia_protocol::record::{Record, RecordState, Value};
use tertulia_protocol::register::{Accepted, Acceptor, Ballot, Move, latest, next_move};

const HOMES: u8 = 3;

/// A ballot: its counter and its proposer.
type Vote = (u8, u8);
/// A record: its version and the node that made it.
type Made = (u8, u8);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Said {
    Prepare(Vote),
    Promised(Vote, u8, Option<(Vote, Made)>),
    Accept(Vote, Made),
    Accepted(Vote, u8),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    /// What each home has promised and accepted.
    homes: [(Vote, Option<(Vote, Made)>); HOMES as usize],
    said: BTreeSet<Said>,
    /// Ballots that each node has drawn.
    drawn: [u8; 2],
    /// The version that each node takes for decided.
    known: [u8; 2],
    /// The version that each node wants to make: fixed before it draws a ballot for it.
    wanted: [u8; 2],
    is_forgotten: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Draw(u8),
    Hear(u8, Said),
    /// Builds on what all homes but one have promised.
    Build(u8, u8),
    Learn(u8),
}

struct Names {
    /// Ballots that each node may draw.
    draws: [u8; 2],
    without: Option<Rule>,
}

fn ballot((counter, proposer): Vote) -> Ballot {
    Ballot { counter: counter.into(), proposer: proposer.into() }
}

fn vote(ballot: Ballot) -> Vote {
    (ballot.counter.try_into().unwrap(), ballot.proposer.try_into().unwrap())
}

fn record((version, by): Made) -> Arc<Record> {
    let (generation, version) = (Generation([by; 16]), version.into());
    Arc::new(Record { generation, version, state: RecordState::Live, value: Value::Nothing })
}

fn made(record: &Record) -> Made {
    (record.version.try_into().unwrap(), record.generation.0[0])
}

fn accepted((ballot_of, made): (Vote, Made)) -> Accepted {
    Accepted { ballot: ballot(ballot_of), record: record(made) }
}

impl World {
    /// The record that a majority has accepted in this ballot.
    fn decided_in(&self, ballot: Vote) -> Option<Made> {
        let voted = |home: &u8| self.said.contains(&Said::Accepted(ballot, *home));
        let voters = (0..HOMES).filter(voted).fold(0, |bits, home| bits | 1 << home);
        is_majority(voters).then(|| self.offered(ballot)).flatten()
    }

    fn offered(&self, ballot: Vote) -> Option<Made> {
        self.said.iter().find_map(|said| match said {
            Said::Accept(of, made) if *of == ballot => Some(*made),
            _ => None,
        })
    }

    fn decided(&self) -> BTreeSet<Made> {
        let ballots =
            (0..2).flat_map(|node| (1..=self.drawn[node as usize]).map(move |n| (n, node)));
        ballots.filter_map(|ballot| self.decided_in(ballot)).collect()
    }

    fn hear(&mut self, home: u8, said: Said, without_rule: Option<Rule>) -> Option<()> {
        let (promised, held) = self.homes[home as usize];
        let mut acceptor = Acceptor { promised: ballot(promised), accepted: held.map(accepted) };
        let answer = match said {
            Said::Prepare(asked) => {
                let told = acceptor.prepare(ballot(asked)).ok()?;
                let told = told.map(|told| (vote(told.ballot), made(&told.record)));
                Said::Promised(asked, home, told)
            }
            Said::Accept(asked, offered) => {
                let mut accept = || acceptor.accept(ballot(asked), record(offered));
                let done = match without_rule {
                    Some(rule) => without(rule, accept),
                    None => accept(),
                };
                done.ok()?;
                Said::Accepted(asked, home)
            }
            Said::Promised(..) | Said::Accepted(..) => return None,
        };
        let held = acceptor.accepted.map(|held| (vote(held.ballot), made(&held.record)));
        self.homes[home as usize] = (vote(acceptor.promised), held);
        self.said.insert(answer);
        Some(())
    }

    /// A node has the promises of all homes but one, and offers the record that they allow.
    fn build(&mut self, node: u8, left_out: u8) -> Option<()> {
        let ballot = (self.drawn[node as usize], node);
        if self.offered(ballot).is_some() {
            return None;
        }
        let promise_of = |home: u8| {
            self.said.iter().find_map(|said| match said {
                Said::Promised(of, by, told) if (*of, *by) == (ballot, home) => Some(*told),
                _ => None,
            })
        };
        let others = (0..HOMES).filter(|home| *home != left_out);
        let told: Vec<_> = others.map(promise_of).collect::<Option<_>>()?;
        let found = latest(told.into_iter().flatten().map(accepted));
        let own = (self.wanted[node as usize], node);
        let next = match next_move(found.as_ref(), &record(own)) {
            Move::Own => own,
            Move::Theirs(theirs) => made(&theirs),
            Move::Forgotten | Move::Above(_) => {
                self.is_forgotten = true;
                return Some(());
            }
        };
        self.said.insert(Said::Accept(ballot, next));
        Some(())
    }
}

impl Model for Names {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let (homes, said) = (Default::default(), BTreeSet::new());
        vec![World {
            homes,
            said,
            drawn: [0; 2],
            known: [0; 2],
            wanted: [0; 2],
            is_forgotten: false,
        }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        for node in 0..2 {
            acts.extend([Act::Draw(node), Act::Learn(node)]);
            acts.extend((0..HOMES).map(|home| Act::Build(node, home)));
        }
        for said in &world.said {
            if matches!(said, Said::Prepare(_) | Said::Accept(..)) {
                acts.extend((0..HOMES).map(|home| Act::Hear(home, *said)));
            }
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Draw(node) => {
                let drawn = &mut world.drawn[node as usize];
                if *drawn == self.draws[node as usize] {
                    return None;
                }
                *drawn += 1;
                world.wanted[node as usize] = world.known[node as usize] + 1;
                let ballot = (*drawn, node);
                world.said.insert(Said::Prepare(ballot));
            }
            Act::Hear(home, said) => world.hear(home, said, self.without)?,
            Act::Build(node, left_out) => world.build(node, left_out)?,
            // Every node learns what is decided.
            Act::Learn(node) => {
                let decided = world.decided().into_iter().map(|(version, _)| version);
                world.known[node as usize] = decided.max()?;
            }
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |_, world: &World| {
                let decided = world.decided();
                let versions: BTreeSet<u8> = decided.iter().map(|(version, _)| *version).collect();
                versions.len() == decided.len()
            }),
            Property::always("what is decided is not forgotten", |_, world: &World| {
                !world.is_forgotten
            }),
            Property::sometimes("a node builds on what the other made", |_, world: &World| {
                let decided = world.decided();
                decided.contains(&(1, 1)) && decided.contains(&(2, 0))
            }),
        ]
    }
}

const ONE: &str = "one record is decided per version";

#[test]
fn g9_one_of_two_proposers_creates_a_name() {
    holds("two nodes change a name", Names { draws: [2, 1], without: None });
}

#[test]
fn h43_without_promises_two_make_it() {
    let model = Names { draws: [1, 1], without: Some(Rule::PromisesBind) };
    breaks("the same without R37", model, ONE);
}
