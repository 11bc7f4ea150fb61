//! Leases: the rules by which one replica grants a lease, and lets its holder settle.
//! Pure: the replica's own service clock comes in as a number [F11].

use super::op::{LeaseVote, SettleAction, SettleItem, SettleVote};
use super::stream::Place;
use crate::message::envelope::DeathReason;
use crate::time::Moment;
use serde::{Deserialize, Serialize};
use tertulia_base::ids::RequesterId;
use tertulia_base::rules::{Rule, rule_on};

/// Everything a replica remembers of a message that was leased and is not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The message's place in the dispatch order.
    pub place: Place,
    /// The highest counter granted for it here. Outlives the lease: fences only rise [R24].
    pub counter: u64,
    /// The receive request that it was granted to.
    pub requester: RequesterId,
    /// Leases so far.
    pub receive_count: u32,
    /// Failures so far; a lapse is counted when the next lease begins [F19].
    pub failure_count: u32,
    /// The state of the lease.
    pub hold: Hold,
    /// When and why it died; stays while a dead message is leased.
    pub death: Option<Death>,
    /// How often the message was redriven from the dead letters. Failures count from zero each time, so of
    /// two replicas' counts the one with more redrives is newer.
    pub redrives: u32,
    /// Wall time of the last redrive, in ms; 0: there was none.
    pub redriven_ms: u64,
    /// The delay that replaces the sender's, if the message was rescheduled.
    pub schedule: Option<Schedule>,
    /// When it last died, was redriven or was rescheduled, in ms on this replica's service clock: see
    /// [`Moment::service_ms`].
    pub changed_ms: i64,
    /// The broker holds this lease to move or reschedule the message.
    pub is_move: bool,
}

/// The delay of a rescheduled message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Schedule {
    /// The counter of the lease under which it was set. Of two schedules the one with the greater fence holds.
    pub fence: u64,
    /// When the delay began, in ms on the cluster clock.
    pub from_ms: u64,
    /// In ms.
    pub delay_ms: u64,
}

/// The part of an attempt on which replicas converge by repair: the number of redrives, whether the message is dead,
/// and the fence of its schedule (0: none). Of two fates the greater one is later.
pub type Fate = (u32, bool, u64);

/// The state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hold {
    /// Leased until this reading of the service clock, in ms; after it, lapsed.
    Leased {
        /// Service clock, ms.
        until_ms: u64,
    },
    /// Given back; later requests under this lease are refused.
    Released {
        /// Not due before this reading of the service clock, in ms.
        ready_ms: u64,
    },
    /// The message is dead: leased without end, and to no consumer.
    Dead,
}

/// When and why a message died.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Death {
    /// Why.
    pub reason: DeathReason,
    /// Wall time at the replica, in ms, for people.
    pub died_ms: u64,
}

/// A durable grant: one row per receive request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantRow {
    /// The request's counter.
    pub counter: u64,
    /// The name of the user who asked.
    pub holder: String,
    /// The messages.
    pub attempts: Vec<Attempt>,
    /// The earlier attempts at those messages that had been leased before: they are restored if the grant is
    /// withdrawn.
    pub displaced: Vec<Attempt>,
}

/// The settings of a reader that matter for leases. They may change at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Failures after which a message is dead; 0: never.
    pub max_failures: u32,
    /// The pause after the first failure, in ms; twice as long after each next one.
    pub backoff_min_ms: u64,
    /// The longest pause, in ms.
    pub backoff_max_ms: u64,
    /// How long a message is kept, in ms.
    pub retention_ms: u64,
    /// One message of a group at a time.
    pub is_grouped: bool,
}

impl Rules {
    /// The pause after the n-th failure of an attempt, in ms: never shorter than the settings say, and up to
    /// a tenth longer, so that messages that failed together do not come back together. All replicas compute
    /// the same value: the jitter is drawn from the attempt.
    #[must_use]
    pub fn backoff_ms(&self, failures: u32, attempt: &Attempt) -> u64 {
        if self.backoff_min_ms == 0 || failures == 0 {
            return 0;
        }
        let doublings = (failures - 1).min(40);
        let pause = self.backoff_min_ms.saturating_mul(1 << doublings).min(self.backoff_max_ms);
        let (hlc, _) = attempt.place;
        let seed = hlc.wall_ms.wrapping_mul(31).wrapping_add(u64::from(hlc.logical));
        let seed = seed.wrapping_add(attempt.counter).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        pause + pause / 10 * (seed >> 54) / 1_024
    }

    /// Whether so many failures are too many.
    #[must_use]
    pub fn is_too_many(&self, failures: u32) -> bool {
        self.max_failures > 0 && failures >= self.max_failures
    }
}

impl Attempt {
    /// An attempt at a message that has no history.
    #[must_use]
    pub fn new(place: Place, requester: RequesterId, counter: u64, hold: Hold) -> Self {
        Self {
            place,
            counter,
            requester,
            receive_count: 0,
            failure_count: 0,
            hold,
            death: None,
            redrives: 0,
            redriven_ms: 0,
            schedule: None,
            changed_ms: 0,
            is_move: false,
        }
    }

    /// This attempt with the redrives and the schedule of the one before it.
    #[must_use]
    pub fn following(self, last: Option<&Self>) -> Self {
        let Self { redrives, redriven_ms, schedule, .. } = *last.unwrap_or(&self);
        Self { redrives, redriven_ms, schedule, ..self }
    }

    /// Its [`Fate`].
    #[must_use]
    pub fn fate(&self) -> Fate {
        (self.redrives, self.death.is_some(), self.schedule.map_or(0, |it| it.fence))
    }

    /// Whether the message may live on in another queue once it is settled under this attempt [R58].
    #[must_use]
    pub fn may_live_on(&self) -> bool {
        self.is_move || self.death.is_some()
    }

    /// Whether the lease runs.
    #[must_use]
    pub fn is_held(&self, now_ms: u64) -> bool {
        matches!(self.hold, Hold::Leased { until_ms } if until_ms > now_ms)
    }

    /// Whether a settlement refers to this lease.
    #[must_use]
    pub fn is_of(&self, item: &SettleItem) -> bool {
        self.requester == item.requester && self.counter == item.counter
    }

    /// This attempt under a ballot that no lease has. A replica stores that when it frees a message without
    /// word from the holder: other replicas end their lease if they see its ballot given back [R29].
    #[must_use]
    pub fn without_holder(self) -> Self {
        Self { requester: RequesterId([0; 16]), ..self }
    }

    /// Whether a consumer's lease ran out.
    #[must_use]
    pub fn is_lapsed(&self, now_ms: u64) -> bool {
        rule_on(Rule::LapsesCountAsFailures)
            && !self.is_move
            && matches!(self.hold, Hold::Leased { until_ms } if until_ms <= now_ms)
    }

    /// Failures, a lapse included [F19].
    #[must_use]
    pub fn failures(&self, now_ms: u64) -> u32 {
        self.failure_count + u32::from(self.is_lapsed(now_ms))
    }

    /// Whether the message is dead. A dead message that was leased is dead again afterwards.
    #[must_use]
    pub fn is_dead(&self, now_ms: u64) -> bool {
        self.death.is_some() && !self.is_held(now_ms)
    }

    /// Whether the message has ever died, so that its time to live no longer applies [R35].
    #[must_use]
    pub fn has_died(&self) -> bool {
        (self.death.is_some() || self.redrives > 0) && rule_on(Rule::DeathEndsTheTimeToLive)
    }

    /// The latest death, redrive or rescheduling. The retention counts again from there [R35].
    #[must_use]
    pub fn changed(&self) -> Option<Moment> {
        let wall_ms = match self.death {
            _ if !self.has_died() => self.schedule?.from_ms,
            Some(death) => death.died_ms,
            None => self.redriven_ms,
        };
        Some(Moment { wall_ms, service_ms: self.changed_ms })
    }

    /// When the message is due again, on the service clock, in ms.
    #[must_use]
    pub fn due_ms(&self, rules: &Rules) -> u64 {
        match self.hold {
            Hold::Leased { until_ms } => {
                until_ms.saturating_add(rules.backoff_ms(self.failure_count + 1, self))
            }
            Hold::Released { ready_ms } => ready_ms,
            Hold::Dead => u64::MAX,
        }
    }
}

/// May this requester have the message? `last` is what the replica remembers of it.
#[must_use]
pub fn judge_lease(
    last: Option<&Attempt>,
    floor: u64,
    requester: RequesterId,
    counter: u64,
    now_ms: u64,
) -> LeaseVote {
    let (mut receive_count, mut failure_count) = (0, 0);
    let mut above = floor;
    if let Some(last) = last {
        // A repeated request is answered as before: the first answer may be lost.
        if last.requester == requester && last.counter == counter {
            return match last.hold {
                Hold::Leased { .. } => LeaseVote::Granted {
                    receive_count: last.receive_count,
                    failure_count: last.failure_count,
                },
                Hold::Released { .. } | Hold::Dead => LeaseVote::LowBallot { above: last.counter },
            };
        }
        let is_own = last.requester == requester && !rule_on(Rule::NoGrantOverOwnLease);
        if last.is_held(now_ms) && !is_own {
            return LeaseVote::Held;
        }
        receive_count = last.receive_count;
        failure_count = last.failure_count + u32::from(last.is_lapsed(now_ms));
        above = above.max(last.counter);
    }
    if rule_on(Rule::FencesRise) && counter <= above {
        return LeaseVote::LowBallot { above };
    }
    LeaseVote::Granted { receive_count: receive_count + 1, failure_count }
}

/// May this holder settle, extend or release the message? `present`: it is here and unsettled.
#[must_use]
pub fn judge_settle(
    last: Option<&Attempt>,
    present: bool,
    settled: bool,
    item: &SettleItem,
    now_ms: u64,
) -> SettleVote {
    let ack = matches!(item.action, SettleAction::Ack | SettleAction::Remove);
    if settled {
        // A settled message is never granted again, so an ack counts, whichever lease settled it; but not
        // while another lease runs here, as its holder may be about to get the message [F4].
        let outlives = |last: &Attempt| last.is_held(now_ms) && !last.is_of(item);
        return match item.action {
            SettleAction::Ack
                if rule_on(Rule::SettlingNeedsTheLease) && last.is_some_and(outlives) =>
            {
                SettleVote::Lacking
            }
            _ if ack => SettleVote::Counted,
            _ => SettleVote::Lost,
        };
    }
    match item.action {
        // A deletion or a link removes a message whatever leases exist [R32].
        SettleAction::Remove => return SettleVote::Counted,
        SettleAction::Redrive => {
            let dead = present && last.is_some_and(|last| last.is_dead(now_ms));
            return if dead { SettleVote::Counted } else { SettleVote::Lost };
        }
        // Counts whatever lease exists: this replica grants nothing under that ballot from now on.
        SettleAction::Withdraw => return SettleVote::Counted,
        _ => {}
    }
    let Some(last) = last else {
        // This replica took no part in the grant. An ack is evidence by itself [R12]; a lease
        // needs the payload [R27].
        return if ack || present { SettleVote::Counted } else { SettleVote::Lost };
    };
    let same = last.is_of(item);
    let may = if same {
        match (last.hold, item.action) {
            (Hold::Leased { .. }, _) => true,
            // A repeated release is answered as before; any other action under this lease comes too late.
            (Hold::Released { .. } | Hold::Dead, SettleAction::Release { .. })
            | (Hold::Released { .. }, SettleAction::Reschedule { .. }) => true,
            (Hold::Released { .. } | Hold::Dead, _) => false,
        }
    } else {
        // Refused, and not stored, if a later lease has begun or another one runs [F4].
        !rule_on(Rule::SettlingNeedsTheLease)
            || last.counter < item.counter && !last.is_held(now_ms)
    };
    if may { SettleVote::Counted } else { SettleVote::Lost }
}

/// What a new replica remembers of a message after an old replica has reported its attempt; `None`: no
/// change. Of two running leases the new replica keeps its own, until both have ended: it never grants what
/// any old replica would refuse [R49].
///
/// A running lease takes on a death or a redrive that only the other attempt knows of. The lease may be from a
/// replica that missed its end; when it runs out, the message must not come back to life.
#[must_use]
pub fn copied(own: Option<Attempt>, told: Attempt, now_ms: u64) -> Option<Attempt> {
    let Some(own) = own else { return Some(told) };
    let (next, schedule) = (with_later_fate(own, told, now_ms), own.schedule.max(told.schedule));
    (next.is_some() || schedule != own.schedule)
        .then(|| Attempt { schedule, ..next.unwrap_or(own) })
}

fn with_later_fate(own: Attempt, told: Attempt, now_ms: u64) -> Option<Attempt> {
    let fate = |it: &Attempt| (it.redrives, it.death.is_some());
    let kept = lease_of_two(own, told, now_ms);
    let later = if fate(&told) > fate(&own) { told } else { own };
    if fate(&later) == fate(&kept.unwrap_or(own)) {
        return kept;
    }
    let Attempt { death, redrives, redriven_ms, failure_count, .. } = later;
    Some(Attempt { death, redrives, redriven_ms, failure_count, ..kept.unwrap_or(own) })
}

/// The attempt whose lease a new replica goes by; `None`: its own, unchanged.
fn lease_of_two(own: Attempt, told: Attempt, now_ms: u64) -> Option<Attempt> {
    match (own.hold, told.hold) {
        (Hold::Leased { until_ms }, Hold::Leased { until_ms: theirs_ms })
            if own.is_held(now_ms) && told.is_held(now_ms) =>
        {
            let longer = Hold::Leased { until_ms: theirs_ms };
            (theirs_ms > until_ms).then_some(Attempt { hold: longer, ..own })
        }
        _ if own.is_held(now_ms) => None,
        _ if told.is_held(now_ms) => Some(told),
        _ => {
            let age = |it: &Attempt| (it.redrives, it.death.is_some(), it.counter);
            (age(&told) > age(&own)).then_some(told)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::dot::Dot;
    use crate::op::ReleaseOutcome;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Boot, NodeId};

    const X: RequesterId = RequesterId([1; 16]);
    const Y: RequesterId = RequesterId([2; 16]);

    fn place() -> Place {
        let dot = Dot::Minted { node: NodeId(1), boot: Boot(1), seq: 1 };
        (Hlc { wall_ms: 1, logical: 0, node: NodeId(1) }, dot)
    }

    fn attempt(requester: RequesterId, counter: u64, hold: Hold) -> Attempt {
        let (receive_count, failure_count) = (3, 1);
        Attempt {
            place: place(),
            counter,
            requester,
            receive_count,
            failure_count,
            hold,
            death: None,
            redrives: 0,
            redriven_ms: 0,
            schedule: None,
            changed_ms: 0,
            is_move: false,
        }
    }

    fn item(requester: RequesterId, counter: u64, action: SettleAction) -> SettleItem {
        let (receive_count, failure_count) = (1, 0);
        SettleItem { place: place(), requester, counter, receive_count, failure_count, action }
    }

    #[test]
    fn g3_a_running_lease_excludes_every_other_requester() {
        let held = attempt(X, 5, Hold::Leased { until_ms: 100 });
        assert_eq!(judge_lease(Some(&held), 0, Y, 6, 99), LeaseVote::Held);
        let granted = LeaseVote::Granted { receive_count: 4, failure_count: 2 };
        assert_eq!(judge_lease(Some(&held), 0, Y, 6, 100), granted, "a lapse counts [F19]");
    }

    #[test]
    fn r24_a_counter_must_rise_above_the_stored_one_and_the_floor() {
        let released = attempt(X, 5, Hold::Released { ready_ms: 0 });
        assert_eq!(judge_lease(Some(&released), 0, Y, 5, 0), LeaseVote::LowBallot { above: 5 });
        assert_eq!(judge_lease(Some(&released), 9, Y, 8, 0), LeaseVote::LowBallot { above: 9 });
        assert_eq!(judge_lease(None, 9, Y, 9, 0), LeaseVote::LowBallot { above: 9 });
        let granted = LeaseVote::Granted { receive_count: 4, failure_count: 1 };
        assert_eq!(judge_lease(Some(&released), 0, Y, 6, 0), granted, "a hand-back is no failure");
    }

    #[test]
    fn the_very_same_ballot_is_answered_as_before() {
        let held = attempt(X, 5, Hold::Leased { until_ms: 100 });
        let again = LeaseVote::Granted { receive_count: 3, failure_count: 1 };
        assert_eq!(judge_lease(Some(&held), 5, X, 5, 50), again);
    }

    #[test]
    fn f9_a_node_is_no_requester_a_second_request_does_not_grant_over_the_first() {
        let held = attempt(X, 5, Hold::Leased { until_ms: 100 });
        assert_eq!(judge_lease(Some(&held), 0, Y, 7, 10), LeaseVote::Held);
    }

    #[test]
    fn f4_an_ack_against_a_foreign_lease_is_refused() {
        let foreign = attempt(Y, 6, Hold::Leased { until_ms: 100 });
        let ack = item(X, 5, SettleAction::Ack);
        assert_eq!(judge_settle(Some(&foreign), true, false, &ack, 50), SettleVote::Lost);
        assert_eq!(judge_settle(Some(&foreign), true, false, &ack, 200), SettleVote::Lost);
        // A replica whose older grant to another requester has run out accepts the ack.
        let older = attempt(Y, 4, Hold::Leased { until_ms: 100 });
        assert_eq!(judge_settle(Some(&older), true, false, &ack, 50), SettleVote::Lost);
        assert_eq!(judge_settle(Some(&older), true, false, &ack, 100), SettleVote::Counted);
    }

    #[test]
    fn g4_a_late_ack_counts_unless_another_lease_has_begun() {
        let lapsed = attempt(X, 5, Hold::Leased { until_ms: 100 });
        let ack = item(X, 5, SettleAction::Ack);
        assert_eq!(judge_settle(Some(&lapsed), true, false, &ack, 500), SettleVote::Counted);
        assert_eq!(judge_settle(None, false, true, &ack, 500), SettleVote::Counted, "repeated");
        // This replica granted the message to another requester before it learned that it was settled.
        let other = attempt(Y, 6, Hold::Leased { until_ms: 600 });
        let told = |now_ms| judge_settle(Some(&other), false, true, &ack, now_ms);
        assert_eq!((told(599), told(600)), (SettleVote::Lacking, SettleVote::Counted));
    }

    #[test]
    fn r23_words_after_a_release_are_refused_the_same_release_is_not() {
        let released = attempt(X, 5, Hold::Released { ready_ms: 0 });
        let of = |action| judge_settle(Some(&released), true, false, &item(X, 5, action), 0);
        assert_eq!(of(SettleAction::Ack), SettleVote::Lost);
        assert_eq!(of(SettleAction::Extend { duration_ms: 9 }), SettleVote::Lost);
        assert_eq!(
            of(SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None }),
            SettleVote::Counted
        );
        let lower = item(X, 4, SettleAction::Ack);
        assert_eq!(judge_settle(Some(&released), true, false, &lower, 0), SettleVote::Lost);
    }

    #[test]
    fn a_settled_message_is_neither_extended_nor_released() {
        for action in [
            SettleAction::Extend { duration_ms: 1 },
            SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None },
        ] {
            assert_eq!(judge_settle(None, false, true, &item(X, 5, action), 0), SettleVote::Lost);
        }
    }

    #[test]
    fn a_pause_doubles_up_to_its_end_and_is_never_shorter_than_said() {
        let rules = Rules {
            max_failures: 3,
            backoff_min_ms: 1_000,
            backoff_max_ms: 5_000,
            retention_ms: u64::MAX,
            is_grouped: false,
        };
        let of = |n| rules.backoff_ms(n, &attempt(X, u64::from(n), Hold::Dead));
        assert_eq!(of(0), 0);
        for (failures, pause) in [(1, 1_000), (2, 2_000), (3, 4_000), (4, 5_000), (900, 5_000)] {
            assert!((pause..=pause + pause / 10).contains(&of(failures)), "{failures}");
        }
        let none = Rules { backoff_min_ms: 0, ..rules };
        assert_eq!(none.backoff_ms(5, &attempt(X, 1, Hold::Dead)), 0);
        assert!(!rules.is_too_many(2) && rules.is_too_many(3));
        assert!(!Rules { max_failures: 0, ..rules }.is_too_many(1_000));
    }

    #[test]
    fn f19_a_lapse_is_a_failure_and_pauses_like_one() {
        let rules = Rules {
            max_failures: 0,
            backoff_min_ms: 1_000,
            backoff_max_ms: 1_000,
            retention_ms: u64::MAX,
            is_grouped: false,
        };
        let lapsed = attempt(X, 5, Hold::Leased { until_ms: 100 });
        assert_eq!((lapsed.failures(99), lapsed.failures(100)), (1, 2));
        assert!(lapsed.due_ms(&rules) >= 1_100);
    }

    #[test]
    fn only_the_dead_are_redriven_and_a_removal_asks_nobody() {
        let dead = Attempt {
            death: Some(Death { reason: DeathReason::Poison, died_ms: 1 }),
            ..attempt(X, 5, Hold::Dead)
        };
        let redrive = item(Y, 0, SettleAction::Redrive);
        let of = |last: &Attempt, now| judge_settle(Some(last), true, false, &redrive, now);
        assert_eq!(of(&dead, 0), SettleVote::Counted);
        let leased = Attempt { hold: Hold::Leased { until_ms: 9 }, ..dead };
        assert_eq!((of(&leased, 8), of(&leased, 9)), (SettleVote::Lost, SettleVote::Counted));
        let held = attempt(X, 5, Hold::Leased { until_ms: 9 });
        assert_eq!(of(&held, 10), SettleVote::Lost);
        let remove = item(Y, 0, SettleAction::Remove);
        assert_eq!(judge_settle(Some(&held), true, false, &remove, 0), SettleVote::Counted);
    }

    #[test]
    fn r49_nobody_is_let_in_while_any_replica_refuses() {
        let until = |until_ms| Hold::Leased { until_ms };
        let (short, long) = (attempt(X, 5, until(200)), attempt(Y, 4, until(900)));
        let merged = copied(Some(short), long, 100).expect("the longer one counts");
        assert_eq!((merged.requester, merged.hold), (short.requester, until(900)));
        assert_eq!(copied(Some(long), short, 100), None);
        let over = attempt(X, 9, until(50));
        assert_eq!(copied(Some(over), long, 100), Some(long), "it runs, whatever came after it");
        assert_eq!(copied(Some(long), over, 100), None);
        assert_eq!(copied(Some(attempt(X, 8, Hold::Dead)), over, 100), Some(over));
    }

    /// One old replica has missed the end of a lease; the other one knows what became of the message.
    #[test]
    fn r49_a_stale_lease_hides_no_death_and_no_redrive() {
        let until = |until_ms| Hold::Leased { until_ms };
        let death = Some(Death { reason: DeathReason::Poison, died_ms: 1 });
        let stale = attempt(X, 5, until(200));
        let dead = Attempt { death, ..attempt(Y, 6, Hold::Dead) };
        let moving = Attempt { death, ..attempt(Y, 7, until(900)) };
        let redriven = Attempt { redrives: 1, ..attempt(Y, 7, Hold::Released { ready_ms: 0 }) };
        for (one, other, is_dead) in
            [(stale, dead, true), (stale, moving, true), (moving, redriven, false)]
        {
            for (own, told) in [(one, other), (other, one)] {
                let kept = copied(Some(own), told, 100).unwrap_or(own);
                assert!(kept.is_held(199), "{own:?}, {told:?}");
                assert_eq!(kept.is_dead(1_000), is_dead, "{own:?}, {told:?}");
            }
        }
    }
}
