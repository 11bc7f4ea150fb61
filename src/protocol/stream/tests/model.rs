//! The stream against a model of it that is too simple to be wrong: a list of messages, each with
//! all that is known of it, searched from one end to the other.
use super::bench::*;
use crate::op::{Purpose, ReleaseOutcome, SettleAction, SettleItem, SettleVote};
use crate::stream::*;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

const RULES: Rules = Rules {
    max_failures: 3,
    backoff_min_ms: 400,
    backoff_max_ms: 1_000,
    retention_ms: u64::MAX,
    is_grouped: false,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseState {
    Until(u64),
    FreeFrom(u64),
    Dead,
}

/// The last lease of a message and what became of it.
#[derive(Clone, Copy, Debug)]
struct Last {
    by: SettleItem,
    receives: u32,
    failures: u32,
    held: LeaseState,
    died: bool,
    was_redriven: bool,
    /// The lease was extended, so its holder has it for certain: a withdrawal does not undo it.
    is_extended: bool,
    /// The lease that took its place was undone: after a restart it looks like one that was extended.
    is_back: bool,
}

#[derive(Clone, Copy, Debug)]
struct Message {
    place: Place,
    ready_ms: u64,
    ends_ms: u64,
    settled: bool,
    last: Option<Last>,
    /// The lease that the last one took the place of.
    before: Option<Last>,
    /// The lease under which it was settled as a dead letter.
    taken_by: Option<SettleItem>,
}

/// The pause after a failure, by the product's own function: the test of the back-off proves that one.
fn pause_ms(failures: u32, by: &SettleItem) -> u64 {
    let attempt = Attempt {
        place: by.place,
        counter: by.counter,
        requester: by.requester,
        receive_count: 0,
        failure_count: 0,
        hold: crate::lease::Hold::Dead,
        death: None,
        redrives: 0,
        redriven_ms: 0,
        schedule: None,
        changed_ms: 0,
        is_move: false,
    };
    RULES.backoff_ms(failures, &attempt)
}

impl Last {
    fn lapsed(&self, now: u64) -> u32 {
        u32::from(matches!(self.held, LeaseState::Until(until) if until <= now))
    }

    /// What is left when two grants in a row are undone, as a replica remembers only one grant before the
    /// last. Failures still count, and a dead letter stays dead.
    fn forgotten(self) -> Self {
        let by = SettleItem { counter: 0, ..self.by };
        Self { by, receives: 0, held: LeaseState::FreeFrom(0), is_extended: false, ..self }
    }
}

impl Message {
    fn standing(&self, now: u64) -> Standing {
        if self.settled {
            return Standing::Settled;
        }
        let mut due = self.ready_ms;
        if let Some(last) = &self.last {
            due = due.max(match last.held {
                LeaseState::Until(until) if until > now => return Standing::Leased,
                LeaseState::Until(until) => until + pause_ms(last.failures + 1, &last.by),
                LeaseState::FreeFrom(at) => at,
                LeaseState::Dead => u64::MAX,
            });
        }
        let last = self.last.as_ref();
        let has_died = last.is_some_and(|last| last.died || last.was_redriven);
        if !has_died && self.ends_ms != 0 && self.ends_ms <= now {
            Standing::Expired
        } else if last.is_some_and(|last| last.died) {
            Standing::Dead
        } else if last.is_some_and(|last| last.failures + last.lapsed(now) >= RULES.max_failures) {
            Standing::Failed
        } else if due > now {
            Standing::Delayed
        } else {
            Standing::Ready
        }
    }

    fn grant(&mut self, item: SettleItem, duration_ms: u64, now: u64) {
        let (receives, failures, died) = self.last.map_or((0, 0, false), |last| {
            (last.receives, last.failures + last.lapsed(now), last.died)
        });
        let held = LeaseState::Until(now + duration_ms + duration_ms / 40);
        self.before = self.last;
        let receives = receives + 1;
        self.last = Some(Last {
            by: item,
            receives,
            failures,
            held,
            died,
            was_redriven: self.last.is_some_and(|last| last.was_redriven),
            is_extended: false,
            is_back: false,
        });
    }

    /// Applies a holder's request; returns whether it is counted.
    fn hear(&mut self, item: &SettleItem, action: SettleAction, now: u64) -> bool {
        let is_by = |by: SettleItem| (by.requester, by.counter) == (item.requester, item.counter);
        if action == SettleAction::Ack && self.settled {
            return self.taken_by.is_none_or(is_by);
        }
        if action == SettleAction::Remove && self.settled {
            return true;
        }
        if self.settled {
            return false;
        }
        if action == SettleAction::Remove {
            self.settled = true;
            return true;
        }
        let standing = self.standing(now);
        if action == SettleAction::Withdraw {
            let same = |last: &Last| {
                (last.by.requester, last.by.counter) == (item.requester, item.counter)
                    && matches!(last.held, LeaseState::Until(_))
                    && !last.is_extended
            };
            if let Some(undone) = self.last.filter(same) {
                let back = |it: Last| Last { is_extended: false, is_back: true, ..it };
                self.last = self.before.take().map(back).or(Some(undone.forgotten()));
            }
            return true;
        }
        let died = self.last.is_some_and(|last| last.died);
        let Some(last) = &mut self.last else { return false };
        if action == SettleAction::Redrive {
            let is_dead = died && standing != Standing::Leased;
            if is_dead {
                // A lease that ran out was not given back: its holder cannot repeat a release [R29].
                if matches!(last.held, LeaseState::Until(_)) {
                    last.by.requester.0 = [0; 16];
                }
                (last.held, last.died, last.failures) = (LeaseState::FreeFrom(now), false, 0);
                last.was_redriven = true;
            }
            return is_dead;
        }
        if (last.by.requester, last.by.counter) != (item.requester, item.counter) {
            return false;
        }
        let LeaseState::Until(until) = last.held else {
            return matches!(action, SettleAction::Release { .. });
        };
        let free =
            |died: bool, at: u64| if died { LeaseState::Dead } else { LeaseState::FreeFrom(at) };
        match action {
            SettleAction::Ack => {
                self.settled = true;
                self.taken_by = last.died.then_some(*item);
            }
            SettleAction::Reschedule { .. } => unreachable!("only the broker reschedules"),
            SettleAction::Extend { duration_ms } => {
                last.held = LeaseState::Until(now + duration_ms + duration_ms / 40);
                last.is_extended = true;
            }
            SettleAction::Renew { duration_ms } => {
                last.held = LeaseState::Until(until.max(now + duration_ms + duration_ms / 40));
                last.is_extended = true;
            }
            SettleAction::Release { outcome, delay_ms } => {
                let failed = outcome != ReleaseOutcome::HandedBack;
                last.failures = item.failure_count + u32::from(failed);
                last.died |= outcome == ReleaseOutcome::Poison
                    || (failed && last.failures >= RULES.max_failures);
                let back_off = if outcome == ReleaseOutcome::Failed {
                    pause_ms(last.failures, &last.by)
                } else {
                    0
                };
                last.held = free(last.died, now + delay_ms.unwrap_or(back_off));
            }
            SettleAction::Remove | SettleAction::Redrive | SettleAction::Withdraw => {
                unreachable!("answered above")
            }
        }
        true
    }
}

#[derive(Clone, Debug)]
enum Step {
    Send { delay_ms: u64, ttl_ms: u64 },
    Receive { max: usize, duration_ms: u64 },
    ReceiveDead { max: usize },
    Settle { which: usize, action: SettleAction },
    Forced { which: usize, action: SettleAction },
    Attend,
    Purge,
    Wait(u64),
    Restart,
}

fn action() -> impl Strategy<Value = SettleAction> {
    use ReleaseOutcome::{Failed, HandedBack, Poison};
    let outcome = prop_oneof![3 => Just(Failed), 1 => Just(HandedBack), 1 => Just(Poison)];
    let delay = prop_oneof![3 => Just(None), 1 => (0..900u64).prop_map(Some)];
    prop_oneof![
        3 => Just(SettleAction::Ack),
        2 => (1..900u64).prop_map(|duration_ms| SettleAction::Extend { duration_ms }),
        1 => (1..900u64).prop_map(|duration_ms| SettleAction::Renew { duration_ms }),
        5 => (outcome, delay)
            .prop_map(|(outcome, delay_ms)| SettleAction::Release { outcome, delay_ms }),
        1 => Just(SettleAction::Withdraw),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let some = |max: u64| prop_oneof![2 => Just(0), 1 => 1..max];
    let forced = prop_oneof![1 => Just(SettleAction::Remove), 3 => Just(SettleAction::Redrive)];
    prop_oneof![
        4 => (some(900), some(4_000)).prop_map(|(delay_ms, ttl_ms)| Step::Send { delay_ms, ttl_ms }),
        5 => (1..4usize, 1..900u64)
            .prop_map(|(max, duration_ms)| Step::Receive { max, duration_ms }),
        1 => (1..3usize).prop_map(|max| Step::ReceiveDead { max }),
        6 => (any::<usize>(), action()).prop_map(|(which, action)| Step::Settle { which, action }),
        2 => (any::<usize>(), forced).prop_map(|(which, action)| Step::Forced { which, action }),
        2 => Just(Step::Attend),
        6 => (1..700u64).prop_map(Step::Wait),
        2 => Just(Step::Restart),
    ]
}

struct Pair {
    bench: Bench,
    model: Vec<Message>,
    items: Vec<SettleItem>,
    now: u64,
    boot: u64,
}

impl Pair {
    fn in_model(&mut self, place: Place) -> &mut Message {
        self.model.iter_mut().find(|m| m.place == place).unwrap()
    }

    fn places(&self, wanted: Standing) -> Vec<Place> {
        let stands = |m: &&Message| m.standing(self.now) == wanted;
        self.model.iter().filter(stands).map(|m| m.place).collect()
    }

    /// A receive takes as many ready messages as it may, and those that were never leased in their order. Where
    /// the others stand among them is for the tests of the window.
    fn check_choice(&mut self, mut taken: Vec<Place>, max: usize) {
        let mut ready = self.places(Standing::Ready);
        assert_eq!(taken.len(), ready.len().min(max));
        assert!(taken.iter().all(|place| ready.contains(place)), "{taken:?} of {ready:?}");
        for places in [&mut taken, &mut ready] {
            places.retain(|place| self.in_model(*place).last.is_none());
        }
        assert!(ready.starts_with(&taken), "{taken:?} of {ready:?}");
    }

    fn granted(&mut self, items: Vec<SettleItem>, duration_ms: u64) {
        let now = self.now;
        for item in items {
            let message = self.in_model(item.place);
            message.grant(item, duration_ms, now);
            let last = message.last.unwrap();
            assert_eq!((item.receive_count, item.failure_count), (last.receives, last.failures));
            self.items.push(item);
        }
    }

    fn take(&mut self, step: Step) {
        let now = self.now;
        match step {
            Step::Send { delay_ms, ttl_ms } => {
                let wall = self.model.len() as u64 + 1;
                let dot = self.bench.send_with(wall, now, |h| {
                    (h.delay_ms, h.ttl_ms) = (delay_ms, ttl_ms);
                });
                let place = (Hlc { wall_ms: wall, logical: 0, node: ME }, dot);
                let at = |after: u64| if after == 0 { 0 } else { now + after };
                let (ready_ms, ends_ms) = (at(delay_ms), at(ttl_ms));
                let (settled, last, before, taken_by) = (false, None, None, None);
                self.model.push(Message {
                    place,
                    ready_ms,
                    ends_ms,
                    settled,
                    last,
                    before,
                    taken_by,
                });
            }
            Step::Receive { max, duration_ms } => {
                let items = self.bench.receive(max, duration_ms, now);
                self.check_choice(items.iter().map(|item| item.place).collect(), max);
                self.granted(items, duration_ms);
            }
            Step::ReceiveDead { max } => {
                self.bench.stream.wake(Q, now);
                let dead = self.bench.stream.dead(Q, None, usize::MAX);
                assert_eq!(dead, self.places(Standing::Dead));
                let some = dead.into_iter().take(max).collect();
                let items = self.bench.lease(Q, some, Purpose::DeliverDead, 300, now);
                self.granted(items, 300);
            }
            Step::Settle { which, action } if !self.items.is_empty() => {
                let item = self.items[which % self.items.len()];
                let counted = self.in_model(item.place).hear(&item, action, now);
                let vote = self.bench.settle(item, action, now);
                assert_eq!(vote == SettleVote::Counted, counted, "{action:?}");
                if action == SettleAction::Withdraw {
                    // A lease that was never won has no holder to send a request. Nor does the holder of a
                    // forgotten lease send one, as that was two leases ago.
                    let last = self.in_model(item.place).last;
                    let is_forgotten = last.is_some_and(|last| last.by.counter == 0);
                    let is_over = |it: &SettleItem| is_forgotten || it.counter == item.counter;
                    self.items.retain(|it| it.place != item.place || !is_over(it));
                }
            }
            Step::Forced { which, action } if !self.items.is_empty() => {
                let requester = tertulia_base::ids::RequesterId([0xff; 16]);
                let of = self.items[which % self.items.len()];
                let item = SettleItem { requester, counter: 0, ..of };
                let counted = self.in_model(item.place).hear(&item, action, now);
                let vote = self.bench.settle(item, action, now);
                assert_eq!(vote == SettleVote::Counted, counted, "{action:?}");
            }
            Step::Settle { .. } | Step::Forced { .. } => {}
            Step::Attend => {
                self.bench.attend(Q, now);
                for message in &mut self.model {
                    match message.standing(now) {
                        Standing::Expired => message.settled = true,
                        Standing::Failed => {
                            let last = message.last.as_mut().unwrap();
                            last.failures += last.lapsed(now);
                            // The broker took the message over: requests of its last holder come too late.
                            last.by.counter = u64::MAX;
                            (last.held, last.died) = (LeaseState::Dead, true);
                        }
                        _ => {}
                    }
                }
            }
            Step::Purge => {
                let seen = self.bench.stream.seen();
                let (_, changes) = self.bench.stream.purge(1, Q, &seen, now).unwrap();
                self.bench.commit(changes);
                self.model.iter_mut().for_each(|message| message.settled = true);
            }
            Step::Wait(ms) => self.now += ms,
            Step::Restart => {
                self.boot += 1;
                self.bench.restart(Boot(self.boot), now);
                for message in &mut self.model {
                    let last = message.last.as_mut();
                    last.into_iter().for_each(|last| last.is_extended |= last.is_back);
                }
            }
        }
    }

    /// Each message has the same standing in the stream and in the model, and so they are counted.
    fn compare(&mut self) {
        let now = self.now;
        self.bench.stream.wake(Q, now);
        let mut counts = Counts::default();
        for message in &self.model {
            let standing = message.standing(now);
            let (place, dot) = (message.place, message.place.1);
            assert_eq!(self.bench.stream.standing(Q, place, now), standing, "{message:?}");
            let attempt = self.bench.stream.attempt(Q, dot);
            let known = attempt.map(|a| (a.receive_count, a.failure_count, a.death.is_some()));
            let last = message.last.filter(|_| !message.settled);
            let last = last.map(|last| (last.receives, last.failures, last.died));
            assert_eq!(known.unwrap_or_default(), last.unwrap_or_default());
            match standing {
                Standing::Ready => counts.ready += 1,
                Standing::Leased => counts.leased += 1,
                Standing::Delayed => counts.delayed += 1,
                Standing::Dead => counts.dead += 1,
                Standing::Failed => counts.failed += 1,
                _ => {}
            }
        }
        counts.bytes = self.bench.stream.counts(Q).bytes;
        assert_eq!(self.bench.stream.counts(Q), counts);
    }
}

/// Steps that once broke the test lie beside this file, and are tried first.
fn with_regressions() -> ProptestConfig {
    let beside = FileFailurePersistence::WithSource("regressions");
    ProptestConfig { failure_persistence: Some(Box::new(beside)), ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(with_regressions())]

    /// Leases with dead letters, delays and times to live, over restarts: the stream and its model agree on
    /// every message at every time.
    #[test]
    fn a_stream_is_what_its_model_says(
        mut steps in prop::collection::vec(step(), 1..150),
        purge_at in prop::option::of(0..150usize),
    ) {
        if let Some(at) = purge_at.filter(|at| *at < steps.len()) {
            steps.insert(at, Step::Purge);
        }
        let bench = Bench::of(StreamKind::Queue, RULES);
        let mut pair = Pair { bench, model: Vec::new(), items: Vec::new(), now: 0, boot: 1 };
        for step in steps {
            pair.take(step);
            pair.compare();
        }
    }

    /// The pause between failures doubles each time up to its maximum; jitter adds up to a tenth, and never
    /// shortens it. No request gets the message before the pause is over, and handing it back is no
    /// failure.
    #[test]
    fn backoff_grows_to_its_longest_and_holds_the_message_back(
        min_ms in 1..5_000u64,
        max_ms in 1..200_000u64,
        ends in prop::collection::vec((0..4u8, 1..900u64), 1..14),
    ) {
        let rules = Rules { backoff_min_ms: min_ms, backoff_max_ms: max_ms, ..rules() };
        let mut bench = Bench::of(StreamKind::Queue, rules);
        bench.send(1);
        let (mut now, mut failures, mut pause, mut boot) = (0u64, 0u32, 0u64, 1);
        for (end, held) in ends {
            let got = bench.receive(1, held, now);
            prop_assert_eq!(got.len(), 1, "it is due");
            prop_assert_eq!(got[0].failure_count, failures);
            // Given back at once; failed at once; lapsed; lapsed over a restart.
            let mut from = now;
            match end {
                0 => {
                    bench.settle(got[0], BACK, now);
                    continue;
                }
                1 => drop(bench.settle(got[0], FAILED, now)),
                _ => from = now + held_ms(held),
            }
            failures += 1;
            let least = min_ms.saturating_mul(1 << (failures - 1)).min(max_ms);
            prop_assert!(least >= pause, "it never shrinks");
            pause = least;
            if end == 3 {
                boot += 1;
                bench.restart(Boot(boot), from);
            }
            let dot = got[0].place.1;
            bench.stream.wake(Q, from);
            let due = bench.stream.due_ms(Q, dot);
            prop_assert!((from + least..=from + least + least / 10).contains(&due));
            prop_assert!(bench.receive(1, 1, due - 1).is_empty(), "before its time");
            let forced = bench.lease(Q, vec![got[0].place], Purpose::Deliver, 1, due - 1);
            prop_assert!(forced.is_empty(), "the replica itself refuses");
            now = due;
        }
    }
}
