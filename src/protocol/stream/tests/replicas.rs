//! Three replicas of a queue, with nothing but the decisions of their streams: requests reach random
//! replicas, and what the protocol promises holds.
use super::bench::*;
use crate::crdt::context::DotSet;
use crate::crdt::dot::KeyedId;
use crate::message::envelope::{Envelope, Kept};
use crate::op::{
    LeaseDot, LeaseOp, LeaseVote, Purpose, SettleAction, SettleItem, SettleVote, StoreVote,
};
use crate::stream::*;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::BTreeSet;
use tertulia_base::ids::RequesterId;

mod contents;
mod gate;
mod healing;
mod moves;
mod redrives;
mod withdrawing;

const LEASE_MS: u64 = 1_000;
const MAJORITY: usize = 2;

/// The next step of a test. Masks name the replicas that requests reach.
#[derive(Clone, Copy, Debug)]
enum Step {
    Send { at: usize, reach: u8 },
    Keyed { at: usize, key: u8, reach: u8 },
    Lease { at: usize, reach: u8, withdrawn: u8 },
    Settle { lease: usize, how: u8, reach: u8 },
    Repair { at: usize, from: usize },
    CheckLeases { at: usize, from: usize },
    Bury { at: usize, reach: u8 },
    Redrive { at: usize, reach: u8 },
    Purge { asked: u8, reach: u8 },
    Retire { at: usize },
    Restart { at: usize },
    TellLives { at: usize },
    EndLives { reach: u8 },
    Pass { ms: u64 },
}

fn step() -> impl Strategy<Value = Step> {
    let (at, reach) = (0..3usize, 0..8u8);
    let ends = reach.clone().prop_map(|reach| Step::EndLives { reach });
    prop_oneof![
        4 => (at.clone(), reach.clone()).prop_map(|(at, reach)| Step::Send { at, reach }),
        3 => (at.clone(), 0..3u8, reach.clone())
            .prop_map(|(at, key, reach)| Step::Keyed { at, key, reach }),
        6 => (at.clone(), reach.clone(), reach.clone())
            .prop_map(|(at, reach, withdrawn)| Step::Lease { at, reach, withdrawn }),
        6 => (0..8usize, 0..8u8, reach.clone())
            .prop_map(|(lease, how, reach)| Step::Settle { lease, how, reach }),
        4 => (at.clone(), at.clone()).prop_map(|(at, from)| Step::Repair { at, from }),
        3 => (at.clone(), at.clone()).prop_map(|(at, from)| Step::CheckLeases { at, from }),
        1 => (at.clone(), reach.clone()).prop_map(|(at, reach)| Step::Bury { at, reach }),
        1 => (at.clone(), reach.clone()).prop_map(|(at, reach)| Step::Redrive { at, reach }),
        1 => (reach.clone(), reach).prop_map(|(asked, reach)| Step::Purge { asked, reach }),
        2 => at.clone().prop_map(|at| Step::Retire { at }),
        2 => at.clone().prop_map(|at| Step::Restart { at }),
        3 => at.prop_map(|at| Step::TellLives { at }),
        1 => ends,
        3 => (0..1_500u64).prop_map(|ms| Step::Pass { ms }),
    ]
}

/// A lease that a majority granted.
struct Won {
    item: SettleItem,
    until_ms: u64,
    is_given_back: bool,
}

struct Cluster {
    replicas: Vec<Bench>,
    boots: [u64; 3],
    now_ms: u64,
    stamps: u64,
    requests: u64,
    /// Sends that a majority stored, and all that were tried.
    sent: BTreeSet<Dot>,
    tried: BTreeSet<Dot>,
    won: Vec<Won>,
    /// Messages whose ack or purge a majority counted, and those for which one was tried.
    done: BTreeSet<Dot>,
    maybe_done: BTreeSet<Dot>,
    fences: std::collections::BTreeMap<Dot, u64>,
    /// What each replica has told of the nodes' boots, at its own time.
    lives: [Option<Lives>; 3],
    /// The replica that does not respond when repair resolves a conflict.
    away: Option<usize>,
}

fn reached(at: Option<usize>, mask: u8) -> impl Iterator<Item = usize> {
    (0..3).filter(move |n| Some(*n) == at || mask >> n & 1 == 1)
}

impl Cluster {
    fn new() -> Self {
        let rules = Rules { max_failures: 2, ..rules() };
        let nodes = (1..=3).map(NodeId);
        let replicas: Vec<Bench> =
            nodes.map(|me| Bench::at(me, StreamKind::Queue, rules)).collect();

        Self {
            replicas,
            boots: [1; 3],
            now_ms: 10,
            stamps: 0,
            requests: 0,
            sent: BTreeSet::new(),
            tried: BTreeSet::new(),
            won: Vec::new(),
            done: BTreeSet::new(),
            maybe_done: BTreeSet::new(),
            fences: std::collections::BTreeMap::new(),
            lives: [const { None }; 3],
            away: None,
        }
    }

    /// Forgets keyed messages that are over at all replicas.
    fn retire(&mut self, at: usize) {
        let now_ms = self.now_ms;
        let mut ids = self.replicas[at].stream.retirable(now_ms, 0, 100);
        for n in reached(None, 7).filter(|n| *n != at) {
            let windows = self.replicas[at].stream.windows(&ids);
            let mut settled = self.replicas[n].stream.are_over(&windows, now_ms).into_iter();
            ids.retain(|_| settled.next().unwrap());
        }
        let changes = self.replicas[at].stream.retire(&ids, now_ms);
        self.replicas[at].commit(changes);
    }

    fn wake(&mut self, at: usize) {
        let now_ms = self.now_ms;
        self.replicas[at].stream.wake(Q, now_ms);
    }

    fn store(&mut self, at: usize, dot: Dot, reach: u8) {
        self.stamps = (self.stamps + 1).max(self.now_ms);
        let message = envelope(dot, self.stamps);
        self.tried.insert(dot);
        let mut votes = 0;
        for n in reached(Some(at), reach) {
            let op = store_op(vec![message.clone()]);
            let stored = self.replicas[n].stream.store(&op, BOUNDS, self.now_ms, true);
            if let Ok((vote, changes)) = stored {
                votes += usize::from(!matches!(vote[0], StoreVote::KeyTaken { .. }));
                self.replicas[n].commit(changes);
            }
        }
        if votes >= MAJORITY {
            self.sent.insert(dot);
        }
    }

    /// Asks replicas for a lease, which is won if a majority granted it.
    fn lease(&mut self, at: usize, purpose: Purpose, place: Place, reach: u8, withdrawn: u8) {
        self.requests += 1;
        let requester = RequesterId((u128::from(self.requests)).to_be_bytes());
        let counter = self.replicas[at].stream.next_counter(Q);
        let kept = self.kept(at, place);
        let payload = kept.map(|kept| kept.envelope);
        let failures = self.replicas[at].stream.failures(Q, place.1, self.now_ms);
        let (mut votes, mut counts, mut exhausted) = (0, (0, 0), (0, 0));
        for n in reached(Some(at), reach) {
            self.wake(n);
            let ask = |envelope: Option<std::sync::Arc<Envelope>>| LeaseOp {
                header: header(1),
                reader: Q,
                requester,
                holder: "bob".into(),
                purpose,
                counter,
                duration_ms: LEASE_MS,
                dots: vec![LeaseDot { place, envelope, open: Vec::new(), retained_from_ms: 0 }],
                failures: vec![failures],
            };
            let mut answer = self.lease_at(n, &ask(None));
            if answer == LeaseVote::NeedsPayload {
                answer = self.lease_at(n, &ask(payload.clone()));
            }
            match answer {
                LeaseVote::Granted { receive_count, failure_count } => {
                    votes += 1;
                    counts = (receive_count.max(counts.0), failure_count.max(counts.1));
                }
                LeaseVote::LowBallot { above } => self.replicas[at].stream.raise(Q, above),
                LeaseVote::Exhausted { failures } => exhausted = exhausted.max(failures),
                _ => {}
            }
        }
        self.replicas[at].stream.raise_failures(Q, place.1, exhausted);
        let (receive_count, failure_count) = counts;
        let action = SettleAction::Withdraw;
        let item = SettleItem { place, requester, counter, receive_count, failure_count, action };
        if votes >= MAJORITY {
            if purpose == Purpose::Deliver {
                self.hand_out(item);
            }
            return;
        }
        for n in reached(None, withdrawn) {
            self.settle_at(n, item);
        }
        let now_ms = self.now_ms;
        let own = self.replicas[at].stream.own_place(place);
        if purpose == Purpose::Deliver {
            self.replicas[at].stream.unpick(Q, own, None, now_ms);
        } else {
            self.replicas[at].stream.reconsider(Q, &[own], now_ms);
        }
    }

    /// A lease was won: checks that this one was allowed, and that its fence rises.
    fn hand_out(&mut self, item: SettleItem) {
        let dot = item.place.1;
        assert!(!self.done.contains(&dot), "G4: {dot} is delivered after its end");
        assert!(self.tried.contains(&dot), "G6: {dot} was never sent");
        let now_ms = self.now_ms;
        let holds =
            |won: &Won| won.item.place.1 == dot && won.until_ms > now_ms && !won.is_given_back;
        assert!(!self.won.iter().any(holds), "G3: two leases of {dot} at once");
        let fence = self.fences.insert(dot, item.counter);
        assert!(fence.is_none_or(|old| old < item.counter), "G5: the fence of {dot} fell");
        let until_ms = now_ms + LEASE_MS;
        self.won.push(Won { item, until_ms, is_given_back: false });
    }

    fn kept(&self, at: usize, place: Place) -> Option<Kept> {
        let bench = &self.replicas[at];
        let own = bench.stream.own_place(place);
        bench.messages.get(&own).and_then(|row| Kept::from_bytes(row))
    }

    fn lease_at(&mut self, n: usize, op: &LeaseOp) -> LeaseVote {
        let (votes, changes) = self.replicas[n].stream.lease(op, self.now_ms, self.now_ms).unwrap();
        self.replicas[n].commit(changes);
        votes[0]
    }

    fn settle_at(&mut self, n: usize, item: SettleItem) -> SettleVote {
        self.wake(n);
        let now_ms = self.now_ms;
        self.replicas[n].settle(item, item.action, now_ms)
    }

    fn settle(&mut self, lease: usize, how: u8, reach: u8) {
        let count = self.won.len();
        if count == 0 {
            return;
        }
        let lease = lease % count;
        let item = self.won[lease].item;
        let action = match how {
            0..=3 => SettleAction::Ack,
            4 => SettleAction::Extend { duration_ms: LEASE_MS },
            5 => FAILED,
            _ => BACK,
        };
        let runs = self.won[lease].until_ms > self.now_ms && !self.won[lease].is_given_back;
        let dot = item.place.1;
        if action == SettleAction::Ack {
            self.maybe_done.insert(dot);
        } else if !matches!(action, SettleAction::Extend { .. }) {
            // The holder does not count on the lease any more, whatever the replicas say.
            self.won[lease].is_given_back = true;
        }
        let mut counted = 0;
        for n in reached(None, reach) {
            let vote = self.settle_at(n, SettleItem { action, ..item });
            counted += usize::from(vote == SettleVote::Counted);
        }
        if counted < MAJORITY {
            return;
        }
        match action {
            SettleAction::Ack => {
                self.done.insert(dot);
                self.won[lease].is_given_back = true;
            }
            SettleAction::Extend { .. } if runs => {
                self.won[lease].until_ms = self.now_ms + LEASE_MS;
            }
            _ => {}
        }
    }

    fn repair(&mut self, at: usize, from: usize) {
        let theirs = self.replicas[from].stream.summary(self.now_ms);
        let now_ms = self.now_ms;
        let changes = self.replicas[at].stream.merge_settled(&theirs, now_ms);
        self.replicas[at].commit(changes);
        let mut wanted = self.replicas[at].stream.lacks(&theirs);
        for bucket in 0..=255 {
            let facts = self.replicas[from].stream.keyed_facts(bucket, None, 100);
            self.resolve_conflicts(at, &facts);
            let now_ms = self.now_ms;
            let changes = self.replicas[at].stream.merge_keyed(theirs.set, &facts, now_ms);
            self.replicas[at].commit(changes);
            let ids = self.replicas[at].stream.lacks_keyed(&facts);
            wanted.merge(&ids.into_iter().map(Dot::Keyed).collect());
        }
        let rows = self.replicas[from].messages.clone();
        for (_, row) in rows.iter().filter(|(place, _)| wanted.contains(place.1)) {
            let kept = Kept::from_bytes(row).unwrap();
            let open = self.replicas[from].stream.open_for_whom(kept.envelope.header.dot);
            if open.is_empty() {
                continue;
            }

            let repaired = Repaired { envelope: kept.envelope, open, retained_from_ms: 0 };
            let changes = self.replicas[at].stream.merge_messages(&[repaired], now_ms);
            self.replicas[at].commit(changes);
        }
        for (reader, dots) in self.replicas[at].stream.lacks_fates(&theirs) {
            let attempts = self.replicas[from].stream.attempts_at(reader, &dots, 100);
            let changes = self.replicas[at].stream.merge_fates(reader, &attempts, now_ms);
            self.replicas[at].commit(changes);
        }
        self.sweep(at);
    }

    /// A replica ends those of its leases that another replica has as given back.
    fn check_leases(&mut self, at: usize, from: usize) {
        let running = self.replicas[at].stream.long_leases(Q, self.now_ms, 100);
        let attempts = self.replicas[from].stream.attempts_at(Q, &running, 100);
        let changes = self.replicas[at].stream.merge_ends(Q, &attempts, self.now_ms);
        self.replicas[at].commit(changes);
    }

    fn sweep(&mut self, at: usize) {
        let bench = &mut self.replicas[at];
        for id in bench.stream.unswept() {
            let places: Vec<Place> = bench.messages.keys().copied().collect();
            let all = bench.stream.to_sweep(id);
            let mut changes = bench.stream.sweep(id, &places);
            changes.extend(bench.stream.swept(id, &all));
            bench.commit(changes);
        }
    }

    fn purge(&mut self, asked: u8, reach: u8) {
        let mut seen = DotSet::new();
        let asked: Vec<usize> = reached(None, asked).collect();
        for n in &asked {
            seen.merge(&self.replicas[*n].stream.seen());
        }
        if asked.len() < MAJORITY {
            return;
        }
        // A purge is not remembered for keyed messages that are not here: they are left out.
        let seen = seen.numbered();
        let mut counted = 0;
        for n in reached(None, reach) {
            let now_ms = self.now_ms;
            if let Ok((_, changes)) = self.replicas[n].stream.purge(1, Q, &seen, now_ms) {
                self.replicas[n].commit(changes);
                self.sweep(n);
                counted += 1;
            }
            self.maybe_done.extend(seen.iter());
        }
        if counted >= MAJORITY {
            self.done.extend(seen.iter());
        }
    }

    fn doomed(&mut self, at: usize) -> Option<Place> {
        self.wake(at);
        let doomed = self.replicas[at].stream.doomed(Q, 1);
        doomed.first().map(|(place, _)| *place)
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Send { at, reach } => {
                let dot = self.replicas[at].stream.mint(0);
                self.store(at, dot, reach);
            }
            Step::Keyed { at, key, reach } => {
                // A key is repeated while its window runs; another test covers its use after that.
                let mut id = [key; 16];
                id[8..].copy_from_slice(&(self.now_ms / 300).to_be_bytes());
                self.store(at, Dot::Keyed(KeyedId(id)), reach);
            }
            Step::Lease { at, reach, withdrawn } => {
                self.wake(at);
                let now_ms = self.now_ms;
                if let Some((place, _)) = self.replicas[at].stream.pick(Q, 1, now_ms).pop() {
                    self.lease(at, Purpose::Deliver, place, reach, withdrawn);
                }
            }
            Step::Settle { lease, how, reach } => self.settle(lease, how, reach),
            Step::Repair { at, from } if at != from => self.repair(at, from),
            Step::Repair { .. } => {}
            Step::CheckLeases { at, from } => self.check_leases(at, from),
            Step::Bury { at, reach } => {
                if let Some(place) = self.doomed(at) {
                    self.lease(at, Purpose::Bury, place, reach, 7);
                }
            }
            Step::Redrive { at, reach } => {
                if let Some(place) = self.replicas[at].stream.dead(Q, None, 1).pop() {
                    let action = SettleAction::Redrive;
                    let item = SettleItem {
                        place,
                        requester: RequesterId([0; 16]),
                        counter: 0,
                        receive_count: 0,
                        failure_count: 0,
                        action,
                    };
                    for n in reached(Some(at), reach) {
                        self.settle_at(n, item);
                    }
                }
            }
            Step::Purge { asked, reach } => self.purge(asked, reach),
            Step::Retire { at } => self.retire(at),
            Step::Restart { at } => {
                self.boots[at] += 1;
                let now_ms = self.now_ms;
                self.replicas[at].restart(Boot(self.boots[at]), now_ms);
            }
            Step::TellLives { at } => self.lives[at] = Some(self.replicas[at].stream.lives(None)),
            Step::EndLives { reach } => self.end_lives(reach),
            Step::Pass { ms } => self.now_ms += ms,
        }
    }
}

/// The same thousand cases at every run, as the simulation has the same seeds. `PROPTEST_RNG_SEED=7` draws
/// others, and a loop over seeds looks for failures that these do not show.
fn thousand() -> ProptestConfig {
    let config = ProptestConfig::default();
    let rng_seed = match config.rng_seed {
        RngSeed::Random => RngSeed::Fixed(1),
        given => given,
    };
    // The fast tier runs a sample.
    let cases = if cfg!(debug_assertions) { 50 } else { 1_000 };
    let max_shrink_time = 5_000;
    ProptestConfig { cases, max_shrink_time, failure_persistence: None, rng_seed, ..config }
}

proptest! {
    #![proptest_config(thousand())]

    #[test]
    fn replicas_keep_what_they_promise(steps in prop::collection::vec(step(), 1..80)) {
        let mut cluster = Cluster::new();
        for step in steps {
            cluster.take(step);
        }
        cluster.heal();
    }
}

/// B and C count two failures, which are too many, and A counts one. If A did not learn of theirs it would
/// ask them for ever, and never bury the message.
#[test]
fn r28_a_replica_that_missed_a_failure_learns_it_and_declares_the_message_dead() {
    let mut cluster = Cluster::new();
    let dot = cluster.replicas[0].stream.mint(0);
    cluster.store(0, dot, 7);
    let place = *cluster.replicas[0].messages.keys().next().unwrap();
    for reach in [7, 4] {
        cluster.lease(1, Purpose::Deliver, place, reach, 0);
        cluster.now_ms += 2 * LEASE_MS;
    }
    assert_eq!(cluster.doomed(0), None);
    cluster.lease(0, Purpose::Deliver, place, 7, 7);
    assert_eq!(cluster.doomed(0), Some(place));
    cluster.heal();
}

/// A message failed too often. B and C bury and redrive it; A has heard of neither, and asks to bury it.
#[test]
fn r28_a_replica_that_missed_a_redrive_does_not_declare_the_message_dead_again() {
    let mut cluster = Cluster::new();
    let dot = cluster.replicas[0].stream.mint(0);
    cluster.store(0, dot, 7);
    let place = *cluster.replicas[0].messages.keys().next().unwrap();
    for _ in 0..2 {
        cluster.lease(1, Purpose::Deliver, place, 7, 0);
        cluster.now_ms += 2 * LEASE_MS;
    }
    cluster.take(Step::Bury { at: 1, reach: 4 });
    cluster.take(Step::Redrive { at: 1, reach: 4 });
    assert_eq!(cluster.doomed(0), Some(place));
    // A has granted other leases since: its counter is high enough.
    cluster.replicas[0].stream.raise(Q, 9);
    cluster.lease(0, Purpose::Bury, place, 7, 7);
    cluster.lease(1, Purpose::Deliver, place, 4, 0);
    assert_eq!(cluster.won.len(), 3, "nobody has received it since");
    cluster.heal();
}
