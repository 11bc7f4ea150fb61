//! Leases: the rules by which one replica grants a lease, and lets its holder settle.
//! Pure: the replica's own service clock comes in as a number [F11].

use super::op::{LeaseVote, SettleAction, SettleItem, SettleVote};
use super::stream::Position;
use crate::message::envelope::DeadLetterReason;
use crate::time::Moment;
use serde::{Deserialize, Serialize};
use tertulia_base::ids::RequesterId;
use tertulia_base::rules::{Rule, rule_on};

/// Everything a replica remembers of a message that was leased and is not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The message's place in the dispatch order.
    pub position: Position,
    /// The highest counter granted for it here. Outlives the lease: fences only rise [R24].
    pub counter: u64,
    /// The receive request that it was granted to.
    pub requester: RequesterId,
    /// Leases so far.
    pub receive_count: u32,
    /// Failures so far; a lapse is counted when the next lease begins [F19].
    pub failure_count: u32,
    /// The state of the lease.
    pub state: LeaseState,
    /// When and why it died; stays while a dead message is leased.
    pub dead_letter: Option<DeadLetterRecord>,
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
pub type DeadLetterState = (u32, bool, u64);

/// The state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseState {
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
pub struct DeadLetterRecord {
    /// Why.
    pub reason: DeadLetterReason,
    /// Wall time at the replica, in ms, for people.
    pub dead_lettered_ms: u64,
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
    pub previous: Vec<Attempt>,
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
        let backoff_ms =
            self.backoff_min_ms.saturating_mul(1 << doublings).min(self.backoff_max_ms);
        let (hlc, _) = attempt.position;
        let seed = hlc.wall_ms.wrapping_mul(31).wrapping_add(u64::from(hlc.logical));
        let seed = seed.wrapping_add(attempt.counter).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        backoff_ms + backoff_ms / 10 * (seed >> 54) / 1_024
    }

    /// Whether so many failures are too many.
    #[must_use]
    pub fn is_exhausted(&self, failures: u32) -> bool {
        self.max_failures > 0 && failures >= self.max_failures
    }
}

impl Attempt {
    /// An attempt at a message that has no history.
    #[must_use]
    pub fn new(
        position: Position,
        requester: RequesterId,
        counter: u64,
        state: LeaseState,
    ) -> Self {
        Self {
            position,
            counter,
            requester,
            receive_count: 0,
            failure_count: 0,
            state,
            dead_letter: None,
            redrives: 0,
            redriven_ms: 0,
            schedule: None,
            changed_ms: 0,
            is_move: false,
        }
    }

    /// This attempt with the redrives and the schedule of the one before it.
    #[must_use]
    pub fn with_history(self, last: Option<&Self>) -> Self {
        let Self { redrives, redriven_ms, schedule, .. } = *last.unwrap_or(&self);
        Self { redrives, redriven_ms, schedule, ..self }
    }

    /// Its [`DeadLetterState`].
    #[must_use]
    pub fn dead_letter_state(&self) -> DeadLetterState {
        (self.redrives, self.dead_letter.is_some(), self.schedule.map_or(0, |it| it.fence))
    }

    /// Whether the message may live on in another queue once it is settled under this attempt [R58].
    #[must_use]
    pub fn may_be_moved(&self) -> bool {
        self.is_move || self.dead_letter.is_some()
    }

    /// Whether the lease runs.
    #[must_use]
    pub fn is_leased(&self, now_ms: u64) -> bool {
        matches!(self.state, LeaseState::Leased { until_ms } if until_ms > now_ms)
    }

    /// Whether a settlement refers to this lease.
    #[must_use]
    pub fn matches(&self, item: &SettleItem) -> bool {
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
    pub fn is_lease_expired(&self, now_ms: u64) -> bool {
        rule_on(Rule::ExpiredLeasesCountAsFailures)
            && !self.is_move
            && matches!(self.state, LeaseState::Leased { until_ms } if until_ms <= now_ms)
    }

    /// Failures, a lapse included [F19].
    #[must_use]
    pub fn failures(&self, now_ms: u64) -> u32 {
        self.failure_count + u32::from(self.is_lease_expired(now_ms))
    }

    /// Whether the message is dead. A dead message that was leased is dead again afterwards.
    #[must_use]
    pub fn is_dead(&self, now_ms: u64) -> bool {
        self.dead_letter.is_some() && !self.is_leased(now_ms)
    }

    /// Whether the message has ever died, so that its time to live no longer applies [R35].
    #[must_use]
    pub fn was_dead_lettered(&self) -> bool {
        (self.dead_letter.is_some() || self.redrives > 0) && rule_on(Rule::DeadLetteringClearsTtl)
    }

    /// The latest death, redrive or rescheduling. The retention counts again from there [R35].
    #[must_use]
    pub fn last_change(&self) -> Option<Moment> {
        let wall_ms = match self.dead_letter {
            _ if !self.was_dead_lettered() => self.schedule?.from_ms,
            Some(dead_letter) => dead_letter.dead_lettered_ms,
            None => self.redriven_ms,
        };
        Some(Moment { wall_ms, service_ms: self.changed_ms })
    }

    /// When the message is due again, on the service clock, in ms.
    #[must_use]
    pub fn due_ms(&self, rules: &Rules) -> u64 {
        match self.state {
            LeaseState::Leased { until_ms } => {
                until_ms.saturating_add(rules.backoff_ms(self.failure_count + 1, self))
            }
            LeaseState::Released { ready_ms } => ready_ms,
            LeaseState::Dead => u64::MAX,
        }
    }
}

/// May this requester have the message? `last` is what the replica remembers of it.
#[must_use]
pub fn decide_lease(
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
            return match last.state {
                LeaseState::Leased { .. } => LeaseVote::Granted {
                    receive_count: last.receive_count,
                    failure_count: last.failure_count,
                },
                LeaseState::Released { .. } | LeaseState::Dead => {
                    LeaseVote::LowBallot { above: last.counter }
                }
            };
        }
        let is_own = last.requester == requester && !rule_on(Rule::NoDuplicateGrants);
        if last.is_leased(now_ms) && !is_own {
            return LeaseVote::AlreadyLeased;
        }
        receive_count = last.receive_count;
        failure_count = last.failure_count + u32::from(last.is_lease_expired(now_ms));
        above = above.max(last.counter);
    }
    if rule_on(Rule::FencingTokensIncrease) && counter <= above {
        return LeaseVote::LowBallot { above };
    }
    LeaseVote::Granted { receive_count: receive_count + 1, failure_count }
}

/// May this holder settle, extend or release the message? `is_present`: it is here and unsettled.
#[must_use]
pub fn decide_settle(
    last: Option<&Attempt>,
    is_present: bool,
    is_settled: bool,
    item: &SettleItem,
    now_ms: u64,
) -> SettleVote {
    let is_ack = matches!(item.action, SettleAction::Ack | SettleAction::Remove);
    if is_settled {
        // A settled message is never granted again, so an ack counts, whichever lease settled it; but not
        // while another lease runs here, as its holder may be about to get the message [F4].
        let is_other_lease = |last: &Attempt| last.is_leased(now_ms) && !last.matches(item);
        return match item.action {
            SettleAction::Ack
                if rule_on(Rule::AckRequiresCurrentLease) && last.is_some_and(is_other_lease) =>
            {
                SettleVote::Abstained
            }
            _ if is_ack => SettleVote::Accepted,
            _ => SettleVote::LeaseLost,
        };
    }
    match item.action {
        // A deletion or a link removes a message whatever leases exist [R32].
        SettleAction::Remove => return SettleVote::Accepted,
        SettleAction::Redrive => {
            let is_dead = is_present && last.is_some_and(|last| last.is_dead(now_ms));
            return if is_dead { SettleVote::Accepted } else { SettleVote::LeaseLost };
        }
        // Counts whatever lease exists: this replica grants nothing under that ballot from now on.
        SettleAction::Withdraw => return SettleVote::Accepted,
        _ => {}
    }
    let Some(last) = last else {
        // This replica took no part in the grant. An ack is evidence by itself [R12]; a lease
        // needs the payload [R27].
        return if is_ack || is_present { SettleVote::Accepted } else { SettleVote::LeaseLost };
    };
    let is_same_lease = last.matches(item);
    let is_allowed = if is_same_lease {
        match (last.state, item.action) {
            (LeaseState::Leased { .. }, _) => true,
            // A repeated release is answered as before; any other action under this lease comes too late.
            (LeaseState::Released { .. } | LeaseState::Dead, SettleAction::Release { .. })
            | (LeaseState::Released { .. }, SettleAction::Reschedule { .. }) => true,
            (LeaseState::Released { .. } | LeaseState::Dead, _) => false,
        }
    } else {
        // Refused, and not stored, if a later lease has begun or another one runs [F4].
        !rule_on(Rule::AckRequiresCurrentLease)
            || last.counter < item.counter && !last.is_leased(now_ms)
    };
    if is_allowed { SettleVote::Accepted } else { SettleVote::LeaseLost }
}

/// What a new replica remembers of a message after an old replica has reported its attempt; `None`: no
/// change. Of two running leases the new replica keeps its own, until both have ended: it never grants what
/// any old replica would refuse [R49].
///
/// A running lease takes on a death or a redrive that only the other attempt knows of. The lease may be from a
/// replica that missed its end; when it runs out, the message must not come back to life.
#[must_use]
pub fn merge_attempts(local: Option<Attempt>, remote: Attempt, now_ms: u64) -> Option<Attempt> {
    let Some(local) = local else { return Some(remote) };
    let (next, schedule) =
        (merge_dead_letter_state(local, remote, now_ms), local.schedule.max(remote.schedule));
    (next.is_some() || schedule != local.schedule)
        .then(|| Attempt { schedule, ..next.unwrap_or(local) })
}

fn merge_dead_letter_state(local: Attempt, remote: Attempt, now_ms: u64) -> Option<Attempt> {
    let state = |it: &Attempt| (it.redrives, it.dead_letter.is_some());
    let chosen = choose_lease(local, remote, now_ms);
    let later = if state(&remote) > state(&local) { remote } else { local };
    if state(&later) == state(&chosen.unwrap_or(local)) {
        return chosen;
    }
    let Attempt { dead_letter, redrives, redriven_ms, failure_count, .. } = later;
    Some(Attempt { dead_letter, redrives, redriven_ms, failure_count, ..chosen.unwrap_or(local) })
}

/// The attempt whose lease a new replica goes by; `None`: its own, unchanged.
fn choose_lease(local: Attempt, remote: Attempt, now_ms: u64) -> Option<Attempt> {
    match (local.state, remote.state) {
        (LeaseState::Leased { until_ms }, LeaseState::Leased { until_ms: remote_ms })
            if local.is_leased(now_ms) && remote.is_leased(now_ms) =>
        {
            let longer = LeaseState::Leased { until_ms: remote_ms };
            (remote_ms > until_ms).then_some(Attempt { state: longer, ..local })
        }
        _ if local.is_leased(now_ms) => None,
        _ if remote.is_leased(now_ms) => Some(remote),
        _ => {
            let order = |it: &Attempt| (it.redrives, it.dead_letter.is_some(), it.counter);
            (order(&remote) > order(&local)).then_some(remote)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::dot::Dot;
    use crate::op::ReleaseOutcome;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Incarnation, NodeId};

    const X: RequesterId = RequesterId([1; 16]);
    const Y: RequesterId = RequesterId([2; 16]);

    fn position() -> Position {
        let dot = Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(1), seq: 1 };
        (Hlc { wall_ms: 1, logical: 0, node: NodeId(1) }, dot)
    }

    fn attempt(requester: RequesterId, counter: u64, state: LeaseState) -> Attempt {
        let (receive_count, failure_count) = (3, 1);
        Attempt {
            position: position(),
            counter,
            requester,
            receive_count,
            failure_count,
            state,
            dead_letter: None,
            redrives: 0,
            redriven_ms: 0,
            schedule: None,
            changed_ms: 0,
            is_move: false,
        }
    }

    fn item(requester: RequesterId, counter: u64, action: SettleAction) -> SettleItem {
        let (receive_count, failure_count) = (1, 0);
        SettleItem {
            position: position(),
            requester,
            counter,
            receive_count,
            failure_count,
            action,
        }
    }

    #[test]
    fn g3_active_lease_excludes_other_requesters() {
        let leased = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        assert_eq!(decide_lease(Some(&leased), 0, Y, 6, 99), LeaseVote::AlreadyLeased);
        let granted = LeaseVote::Granted { receive_count: 4, failure_count: 2 };
        assert_eq!(
            decide_lease(Some(&leased), 0, Y, 6, 100),
            granted,
            "an expired lease is a failure [F19]"
        );
    }

    #[test]
    fn r24_counter_must_exceed_stored_counter_and_floor() {
        let released = attempt(X, 5, LeaseState::Released { ready_ms: 0 });
        assert_eq!(decide_lease(Some(&released), 0, Y, 5, 0), LeaseVote::LowBallot { above: 5 });
        assert_eq!(decide_lease(Some(&released), 9, Y, 8, 0), LeaseVote::LowBallot { above: 9 });
        assert_eq!(decide_lease(None, 9, Y, 9, 0), LeaseVote::LowBallot { above: 9 });
        let granted = LeaseVote::Granted { receive_count: 4, failure_count: 1 };
        assert_eq!(
            decide_lease(Some(&released), 0, Y, 6, 0),
            granted,
            "a requeue is not a failure"
        );
    }

    #[test]
    fn repeated_ballot_gets_the_same_vote() {
        let leased = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        let granted = LeaseVote::Granted { receive_count: 3, failure_count: 1 };
        assert_eq!(decide_lease(Some(&leased), 5, X, 5, 50), granted);
    }

    #[test]
    fn f9_second_request_does_not_override_the_first() {
        let leased = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        assert_eq!(decide_lease(Some(&leased), 0, Y, 7, 10), LeaseVote::AlreadyLeased);
    }

    #[test]
    fn f4_ack_against_another_lease_is_rejected() {
        let foreign = attempt(Y, 6, LeaseState::Leased { until_ms: 100 });
        let ack = item(X, 5, SettleAction::Ack);
        assert_eq!(decide_settle(Some(&foreign), true, false, &ack, 50), SettleVote::LeaseLost);
        assert_eq!(decide_settle(Some(&foreign), true, false, &ack, 200), SettleVote::LeaseLost);
        // A replica whose older grant to another requester has run out accepts the ack.
        let older = attempt(Y, 4, LeaseState::Leased { until_ms: 100 });
        assert_eq!(decide_settle(Some(&older), true, false, &ack, 50), SettleVote::LeaseLost);
        assert_eq!(decide_settle(Some(&older), true, false, &ack, 100), SettleVote::Accepted);
    }

    #[test]
    fn g4_late_ack_counts_unless_another_lease_started() {
        let expired = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        let ack = item(X, 5, SettleAction::Ack);
        assert_eq!(decide_settle(Some(&expired), true, false, &ack, 500), SettleVote::Accepted);
        assert_eq!(decide_settle(None, false, true, &ack, 500), SettleVote::Accepted, "repeated");
        // This replica granted the message to another requester before it learned that it was settled.
        let other = attempt(Y, 6, LeaseState::Leased { until_ms: 600 });
        let vote = |now_ms| decide_settle(Some(&other), false, true, &ack, now_ms);
        assert_eq!((vote(599), vote(600)), (SettleVote::Abstained, SettleVote::Accepted));
    }

    #[test]
    fn r23_only_a_repeated_release_is_accepted_after_release() {
        let released = attempt(X, 5, LeaseState::Released { ready_ms: 0 });
        let vote = |action| decide_settle(Some(&released), true, false, &item(X, 5, action), 0);
        assert_eq!(vote(SettleAction::Ack), SettleVote::LeaseLost);
        assert_eq!(vote(SettleAction::Extend { duration_ms: 9 }), SettleVote::LeaseLost);
        assert_eq!(
            vote(SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None }),
            SettleVote::Accepted
        );
        let lower = item(X, 4, SettleAction::Ack);
        assert_eq!(decide_settle(Some(&released), true, false, &lower, 0), SettleVote::LeaseLost);
    }

    #[test]
    fn a_settled_message_is_neither_extended_nor_released() {
        for action in [
            SettleAction::Extend { duration_ms: 1 },
            SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None },
        ] {
            assert_eq!(
                decide_settle(None, false, true, &item(X, 5, action), 0),
                SettleVote::LeaseLost
            );
        }
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let rules = Rules {
            max_failures: 3,
            backoff_min_ms: 1_000,
            backoff_max_ms: 5_000,
            retention_ms: u64::MAX,
            is_grouped: false,
        };
        let backoff = |n| rules.backoff_ms(n, &attempt(X, u64::from(n), LeaseState::Dead));
        assert_eq!(backoff(0), 0);
        for (failures, backoff_ms) in [(1, 1_000), (2, 2_000), (3, 4_000), (4, 5_000), (900, 5_000)]
        {
            assert!(
                (backoff_ms..=backoff_ms + backoff_ms / 10).contains(&backoff(failures)),
                "{failures}"
            );
        }
        let no_backoff = Rules { backoff_min_ms: 0, ..rules };
        assert_eq!(no_backoff.backoff_ms(5, &attempt(X, 1, LeaseState::Dead)), 0);
        assert!(!rules.is_exhausted(2) && rules.is_exhausted(3));
        assert!(!Rules { max_failures: 0, ..rules }.is_exhausted(1_000));
    }

    #[test]
    fn f19_expired_lease_counts_as_failure_with_backoff() {
        let rules = Rules {
            max_failures: 0,
            backoff_min_ms: 1_000,
            backoff_max_ms: 1_000,
            retention_ms: u64::MAX,
            is_grouped: false,
        };
        let expired = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        assert_eq!((expired.failures(99), expired.failures(100)), (1, 2));
        assert!(expired.due_ms(&rules) >= 1_100);
    }

    #[test]
    fn redrive_needs_a_dead_message_and_remove_ignores_leases() {
        let dead = Attempt {
            dead_letter: Some(DeadLetterRecord {
                reason: DeadLetterReason::Poison,
                dead_lettered_ms: 1,
            }),
            ..attempt(X, 5, LeaseState::Dead)
        };
        let redrive = item(Y, 0, SettleAction::Redrive);
        let vote = |last: &Attempt, now| decide_settle(Some(last), true, false, &redrive, now);
        assert_eq!(vote(&dead, 0), SettleVote::Accepted);
        let leased = Attempt { state: LeaseState::Leased { until_ms: 9 }, ..dead };
        assert_eq!(
            (vote(&leased, 8), vote(&leased, 9)),
            (SettleVote::LeaseLost, SettleVote::Accepted)
        );
        let leased = attempt(X, 5, LeaseState::Leased { until_ms: 9 });
        assert_eq!(vote(&leased, 10), SettleVote::LeaseLost);
        let remove = item(Y, 0, SettleAction::Remove);
        assert_eq!(decide_settle(Some(&leased), true, false, &remove, 0), SettleVote::Accepted);
    }

    #[test]
    fn r49_merge_preserves_every_active_lease() {
        let until = |until_ms| LeaseState::Leased { until_ms };
        let (short, long) = (attempt(X, 5, until(200)), attempt(Y, 4, until(900)));
        let merged = merge_attempts(Some(short), long, 100).expect("the longer lease wins");
        assert_eq!((merged.requester, merged.state), (short.requester, until(900)));
        assert_eq!(merge_attempts(Some(long), short, 100), None);
        let expired = attempt(X, 9, until(50));
        assert_eq!(
            merge_attempts(Some(expired), long, 100),
            Some(long),
            "the active lease wins over a later one"
        );
        assert_eq!(merge_attempts(Some(long), expired, 100), None);
        assert_eq!(
            merge_attempts(Some(attempt(X, 8, LeaseState::Dead)), expired, 100),
            Some(expired)
        );
    }

    /// One old replica has missed the end of a lease; the other one knows what became of the message.
    #[test]
    fn r49_stale_lease_does_not_hide_dead_lettering_or_redrive() {
        let until = |until_ms| LeaseState::Leased { until_ms };
        let dead_letter =
            Some(DeadLetterRecord { reason: DeadLetterReason::Poison, dead_lettered_ms: 1 });
        let stale = attempt(X, 5, until(200));
        let dead = Attempt { dead_letter, ..attempt(Y, 6, LeaseState::Dead) };
        let moving = Attempt { dead_letter, ..attempt(Y, 7, until(900)) };
        let redriven =
            Attempt { redrives: 1, ..attempt(Y, 7, LeaseState::Released { ready_ms: 0 }) };
        for (first, second, is_dead) in
            [(stale, dead, true), (stale, moving, true), (moving, redriven, false)]
        {
            for (local, remote) in [(first, second), (second, first)] {
                let merged = merge_attempts(Some(local), remote, 100).unwrap_or(local);
                assert!(merged.is_leased(199), "{local:?}, {remote:?}");
                assert_eq!(merged.is_dead(1_000), is_dead, "{local:?}, {remote:?}");
            }
        }
    }
}
