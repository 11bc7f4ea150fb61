//! Homes and proposers as values: every order of calls, each of which may be lost on its way or
//! on its way back.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::record::{RecordState, Value};
use proptest::prelude::*;
use std::collections::BTreeMap;
use tertulia_base::ids::Generation;

fn record(version: u64, tag: u8) -> Arc<Record> {
    let generation = Generation([tag; 16]);
    Arc::new(Record { generation, version, state: RecordState::Live, value: Value::Nothing })
}

fn ballot(counter: u64, proposer: u64) -> Ballot {
    Ballot { counter, proposer }
}

/// Where a proposer stands.
#[derive(Clone, Debug)]
enum Stage {
    Idle,
    /// Asks for promises; what it was told by whom.
    Preparing(BTreeMap<usize, Option<Accepted>>),
    /// Has its record accepted; by whom.
    Accepting(Arc<Record>, Vec<usize>),
}

#[derive(Clone, Debug)]
struct Proposer {
    id: NodeId,
    ballot: Ballot,
    stage: Stage,
    /// What it knows to be decided.
    known: u64,
    tag: u8,
}

/// The homes, the proposers, and every record that a majority accepted in one ballot.
struct World {
    homes: Vec<Acceptor>,
    proposers: Vec<Proposer>,
    votes: BTreeMap<(Ballot, u64), (Arc<Record>, Vec<usize>)>,
    decided: BTreeMap<u64, Arc<Record>>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A proposer draws a new ballot.
    Begin(usize),
    /// A proposer's question reaches a home, and the answer comes back or not.
    Ask(usize, usize, bool),
    /// A home restarts: what it answered is durable, so nothing changes; a proposer forgets all.
    Restart(usize),
}

impl World {
    fn new(homes: usize) -> Self {
        let proposer = |n: u64| Proposer {
            id: NodeId(n),
            ballot: Ballot::default(),
            stage: Stage::Idle,
            known: 0,
            tag: u8::try_from(n).unwrap() * 64,
        };
        Self {
            homes: vec![Acceptor::default(); homes],
            proposers: (0..3).map(proposer).collect(),
            votes: BTreeMap::new(),
            decided: BTreeMap::new(),
        }
    }

    fn majority(&self) -> usize {
        self.homes.len() / 2 + 1
    }

    fn vote(&mut self, ballot: Ballot, record: &Arc<Record>, home: usize) {
        let majority = self.majority();
        let key = (ballot, record.version);
        let (held, voters) = self.votes.entry(key).or_insert((record.clone(), Vec::new()));
        assert_eq!(held, record, "one ballot carries one record");
        if !voters.contains(&home) {
            voters.push(home);
        }
        if voters.len() >= majority {
            let decided = self.decided.entry(record.version).or_insert_with(|| record.clone());
            assert!(decided == record, "G9: two records of version {} are decided", record.version);
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Begin(p) => {
                let proposer = &mut self.proposers[p];
                proposer.ballot = proposer.ballot.next(proposer.id);
                proposer.stage = Stage::Preparing(BTreeMap::new());
                proposer.tag = proposer.tag.wrapping_add(1);
            }
            Step::Restart(p) => {
                let proposer = &mut self.proposers[p];
                proposer.stage = Stage::Idle;
                proposer.ballot = Ballot::default();
            }
            Step::Ask(p, home, answered) => self.ask(p, home, answered),
        }
    }

    fn ask(&mut self, p: usize, home: usize, answered: bool) {
        let majority = self.majority();
        let Proposer { ballot, stage, known, tag, .. } = self.proposers[p].clone();
        let next = match stage {
            Stage::Idle => return,
            Stage::Preparing(mut told) => match self.homes[home].prepare(ballot) {
                _ if !answered => return,
                Err(Outbid(by)) => {
                    // Asked twice, a home that promised says so: that is no promise anew.
                    let outbid = by > ballot;
                    self.proposers[p].ballot = ballot.max(by);
                    if outbid { Stage::Idle } else { return }
                }
                Ok(accepted) => {
                    told.insert(home, accepted);
                    if told.len() < majority {
                        Stage::Preparing(told)
                    } else {
                        let found = latest(told.into_values().flatten());
                        let own = record(known + 1, tag);
                        match next_move(found.as_ref(), &own) {
                            Move::Own => Stage::Accepting(own, Vec::new()),
                            Move::Theirs(theirs) => Stage::Accepting(theirs, Vec::new()),
                            Move::Forgotten | Move::Above(_) => panic!("a decided record is gone"),
                        }
                    }
                }
            },
            Stage::Accepting(record, mut voters) => {
                match self.homes[home].accept(ballot, record.clone()) {
                    Err(Outbid(by)) if answered => {
                        self.proposers[p].ballot = ballot.max(by);
                        Stage::Idle
                    }
                    Err(_) => return,
                    Ok(()) => {
                        self.vote(ballot, &record, home);
                        if !answered {
                            return;
                        }
                        if !voters.contains(&home) {
                            voters.push(home);
                        }
                        if voters.len() >= majority {
                            self.proposers[p].known = record.version;
                            Stage::Idle
                        } else {
                            Stage::Accepting(record, voters)
                        }
                    }
                }
            }
        };
        self.proposers[p].stage = next;
    }
}

fn steps(homes: usize) -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        2 => (0..3usize).prop_map(Step::Begin),
        12 => (0..3usize, 0..homes, prop::bool::weighted(0.85))
            .prop_map(|(p, home, answered)| Step::Ask(p, home, answered)),
        1 => (0..3usize).prop_map(Step::Restart),
    ];
    prop::collection::vec(step, 0..160)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// [G9] [F8] Whoever proposes, whatever is lost: one record per version, and no decided one is
    /// ever forgotten.
    #[test]
    fn g9_one_record_is_decided_per_version(
        (homes, steps) in (1..6usize).prop_flat_map(|homes| (Just(homes), steps(homes))),
    ) {
        let mut world = World::new(homes);
        for step in steps {
            world.step(step);
        }
        let versions: Vec<u64> = world.decided.keys().copied().collect();
        prop_assert_eq!(&versions, &(1..=versions.len() as u64).collect::<Vec<_>>());
    }
}

/// [H43] Two proposers, one of whom was outbid between its promises and its acceptance: B's late
/// `accept` must find no home.
pub(crate) fn h43_an_acceptance_is_late() {
    let mut world = World::new(3);
    for step in [
        Step::Begin(0),
        Step::Ask(0, 0, true),
        Step::Ask(0, 1, true),
        // Proposer 1 has a majority of its own, and decides.
        Step::Begin(1),
        Step::Ask(1, 1, true),
        Step::Begin(1),
        Step::Ask(1, 1, true),
        Step::Ask(1, 2, true),
        Step::Ask(1, 1, true),
        Step::Ask(1, 2, true),
        // Now what proposer 0 had sent before arrives.
        Step::Ask(0, 0, true),
        Step::Ask(0, 1, true),
    ] {
        world.step(step);
    }
    assert_eq!(world.decided.len(), 1);
}

#[test]
fn a_ballot_is_promised_once_and_kept() {
    let mut home = Acceptor::default();
    assert_eq!(home.prepare(ballot(2, 1)), Ok(None));
    assert_eq!(home.prepare(ballot(2, 1)), Err(Outbid(ballot(2, 1))));
    assert_eq!(home.prepare(ballot(2, 0)), Err(Outbid(ballot(2, 1))));
    assert_eq!(home.accept(ballot(1, 9), record(1, 1)), Err(Outbid(ballot(2, 1))));
    assert_eq!(home.accept(ballot(2, 1), record(1, 1)), Ok(()));
    let told = home.prepare(ballot(3, 0)).unwrap().unwrap();
    assert_eq!(told, Accepted { ballot: ballot(2, 1), record: record(1, 1) });
}

#[test]
fn what_a_proposer_does_with_what_it_finds() {
    let at = |version, tag| Accepted { ballot: ballot(1, 1), record: record(version, tag) };
    assert_eq!(next_move(None, &record(1, 1)), Move::Own);
    assert_eq!(next_move(Some(&at(1, 1)), &record(2, 2)), Move::Own);
    assert_eq!(next_move(Some(&at(2, 2)), &record(2, 2)), Move::Own, "ours, from before");
    assert_eq!(next_move(Some(&at(2, 1)), &record(2, 2)), Move::Theirs(record(2, 1)));
    assert_eq!(next_move(Some(&at(5, 1)), &record(2, 2)), Move::Theirs(record(5, 1)));
    assert_eq!(next_move(Some(&at(1, 1)), &record(3, 2)), Move::Forgotten);
    assert_eq!(next_move(None, &record(2, 2)), Move::Forgotten);
}

#[test]
fn f28_a_name_that_was_forgotten_begins_above_the_floor() {
    let at = |version, state| {
        let record = Record { state, ..(*record(version, 1)).clone() };
        Accepted { ballot: ballot(1, 1), record: Arc::new(record) }
    };
    let (own, free) = (record(5, 2), |version| at(version, RecordState::Free));
    assert_eq!(first_move(None, &own, 4), Move::Own);
    assert_eq!(first_move(None, &own, 5), Move::Above(5));
    // One home has not forgotten it.
    assert_eq!(first_move(Some(&free(4)), &own, 4), Move::Own);
    assert_eq!(first_move(Some(&free(4)), &own, 7), Move::Above(7));
    // It was taken, and is free again: perhaps it was this proposer who took it.
    assert_eq!(first_move(Some(&free(6)), &own, 4), Move::Theirs(free(6).record));
    let taken = at(4, RecordState::Live);
    assert_eq!(first_move(Some(&taken), &own, 4), Move::Theirs(taken.record.clone()));
    let promised = Floor { version: 4, ballot: ballot(3, 1) }.acceptor().accept(ballot(2, 9), own);
    assert_eq!(promised, Err(Outbid(ballot(3, 1))), "what it promised is not forgotten");
}

#[test]
fn golden_bytes_of_an_acceptor() {
    let held = Acceptor {
        promised: ballot(3, 4),
        accepted: Some(Accepted { ballot: ballot(2, 1), record: record(7, 9) }),
    };
    let bytes = postcard::to_stdvec(&held).unwrap();
    let want: Vec<u8> = [&[3, 4, 1, 2, 1][..], &[9; 16], &[7, 0, 0]].concat();
    assert_eq!(bytes, want);
    assert_eq!(postcard::from_bytes::<Acceptor>(&bytes).unwrap(), held);
}
