//! The rules by which a single replica grants a lease and lets the lease holder settle the message.
//! The functions are pure: the replica's service clock is passed in as a number
//! (DeadlinesUseDurableClocks).
//!
//! A stale lease is rejected in two places. [`decide_lease`] rejects a request with an old fencing
//! token (FencingTokensIncrease), and [`decide_settle`] an acknowledgment under an old lease
//! (AckRequiresCurrentLease).

mod votes;

pub use votes::{Failures, LeaseVote, ReleaseOutcome, SettleAction, SettleItem, SettleVote};

use crate::crdt::dot::Position;
use crate::failure::{Failure, FailureKind, LastError};
use crate::message::envelope::{DeadLetterInfo, DeadLetterReason};
use crate::record::HoldEnds;
use crate::settings::Ordering;
use crate::time::Moment;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use tertulia_base::ids::RequesterId;
use tertulia_base::inline::InlineStr;
use tertulia_base::rules::{Rule, rule_on};

/// The reader settings that affect leases. They may change at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryRules {
    /// The number of failures after which a message is dead-lettered, or 0 for no limit.
    pub max_failures: u32,
    /// Whether a message that reaches `max_failures` because its lease expires is dead-lettered by
    /// the next receive instead of by maintenance.
    pub dead_letter_on_receive: bool,
    /// The backoff after the first failure, in ms. It doubles with each further failure.
    pub backoff_min_ms: u64,
    /// The maximum backoff, in ms.
    pub backoff_max_ms: u64,
    /// How long a message is retained, in ms.
    pub retention_ms: u64,
    /// Whether dead letters are bound for another queue.
    pub has_dead_letter_queue: bool,
    /// When earlier settings stopped holding messages back.
    pub hold_ends: HoldEnds,
    pub ordering: Ordering,
    /// The maximum number of leases per group with [`Ordering::Fair`], or `usize::MAX` for no limit.
    pub group_limit: usize,
    pub rate_limit: Option<RateLimit>,
}

/// A number of deliveries per period. Neither value is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    pub messages: u64,
    pub period_ms: u64,
}

impl DeliveryRules {
    /// Rules without limits or backoff, under which no message is dead-lettered or expires.
    pub const UNLIMITED: Self = Self {
        max_failures: 0,
        dead_letter_on_receive: false,
        backoff_min_ms: 0,
        backoff_max_ms: 0,
        retention_ms: u64::MAX,
        has_dead_letter_queue: false,
        hold_ends: HoldEnds { dead_letters_ms: 0, backoff_ms: 0 },
        ordering: Ordering::BestEffort,
        group_limit: usize::MAX,
        rate_limit: None,
    };

    /// Returns whether the messages of a group are delivered in order, to one receive at a time.
    pub fn is_ordered(&self) -> bool {
        self.ordering == Ordering::Group
    }

    /// Returns the backoff after the given number of failures, in ms. It is never shorter than
    /// configured, and jitter adds up to 10% so that messages that failed together are not
    /// redelivered together. The jitter is derived from `attempt`, so all replicas compute the same
    /// value.
    pub fn backoff_ms(&self, failures: u32, attempt: &Attempt) -> u64 {
        if self.backoff_min_ms == 0 || failures == 0 {
            return 0;
        }

        let doublings = (failures - 1).min(40);
        let backoff_ms =
            self.backoff_min_ms.saturating_mul(1 << doublings).min(self.backoff_max_ms);

        let (hlc, _) = attempt.position;
        let seed = hlc
            .wall_ms
            .wrapping_mul(31)
            .wrapping_add(u64::from(hlc.logical))
            .wrapping_add(attempt.counter)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        backoff_ms + backoff_ms / 10 * (seed >> 54) / 1_024
    }

    /// Returns whether `failures` has reached the limit.
    pub fn is_exhausted(&self, failures: u32) -> bool {
        self.max_failures > 0 && failures >= self.max_failures
    }
}

/// Returns whether a message may have crashed its consumers (SuspectsAreDeliveredAlone).
///
/// One [interruption](Attempt::interruptions) proves nothing, because any kill of a worker causes
/// it for all of its messages. It is enough only if the message could not survive a neighbor's
/// next crash.
pub fn is_suspect(interruptions: u8, failures: u32, max_failures: u32) -> bool {
    let is_last_delivery = failures.saturating_add(1) == max_failures;
    interruptions >= if is_last_delivery { 1 } else { 2 }
}

/// A message's lease state: what a replica knows about a message that has been leased and is not
/// yet settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The message's position in the dispatch order.
    pub position: Position,
    /// The highest fencing token that this replica has granted for the message. It outlives the
    /// lease, because fencing tokens must only increase (FencingTokensIncrease).
    pub counter: u64,
    /// The receive request that the lease was granted to.
    pub requester: RequesterId,
    /// The number of leases so far.
    pub receive_count: u32,
    /// The number of failures so far. An expired lease is counted when the next lease starts
    /// (ExpiredLeasesCountAsFailures).
    pub failure_count: u32,
    pub state: LeaseState,
    /// When and why the message was dead-lettered. It remains set while a dead message is leased.
    pub dead_letter: Option<DeadLetterRecord>,
    /// The number of times the message was redriven. Each redrive resets the failure count, so the
    /// replica with more redrives has the newer count.
    pub redrives: u32,
    /// The wall time of the last redrive in ms, or 0 if there was none.
    pub redriven_ms: u64,
    /// The delay that replaces the sender's, if the message was rescheduled, or released with a
    /// delay or backoff.
    pub schedule: Option<Schedule>,
    /// When the message was last dead-lettered, redriven or rescheduled, in ms on this replica's
    /// service clock. See [`Moment::service_ms`].
    pub changed_ms: i64,
    /// Whether the broker took this lease to move or reschedule the message.
    pub is_move: bool,
    /// The last failure that was recorded. Read it with [`Self::last_failure`].
    pub failure: Option<Failure>,
    /// Whether this lease ends without a failure: a stopping node or worker has detached it
    /// (DetachedLeasesAreNotFailures) or, if it is released, the consumer has requeued the message.
    pub is_detached: bool,
    /// Whether this lease was released in a way that keeps the message's place in the queue.
    pub is_returned: bool,
    /// The number of deliveries that ended with an expired lease or a disconnect, since the message
    /// was redriven or a consumer survived it. See [`is_suspect`]. An expired lease is counted when
    /// the next lease starts.
    pub interruptions: u8,
    /// When this replica first granted the message to a consumer, in ms on the cluster clock, or 0
    /// if it never did.
    pub first_received_ms: u64,
}

/// The delay of a rescheduled message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Schedule {
    /// The fencing token of the lease under which the schedule was set. The schedule with the
    /// higher token wins.
    pub fence: u64,
    /// When the delay started, in ms on the cluster clock.
    pub from_ms: u64,
    pub delay_ms: u64,
    /// When the message first became due or will become due, in ms on the cluster clock.
    pub first_due_ms: u64,
}

/// The part of an [`Attempt`] that replicas converge on through repair. The fields are the number
/// of redrives, whether the message is dead, and the fencing token of its schedule (0 if it has
/// none). A greater value is more recent.
pub type DeadLetterState = (u32, bool, u64);

/// The state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseState {
    /// The message is leased, or its lease has expired.
    Leased {
        /// The expiry time, in ms on the service clock.
        until_ms: u64,
    },
    /// The lease was released. Later requests under this lease are rejected.
    Released {
        /// The earliest time at which the message is due, in ms on the service clock.
        ready_ms: u64,
    },
    /// The message is dead, which acts as an indefinite lease without a consumer.
    Dead,
}

/// When and why a message was dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterRecord {
    pub reason: DeadLetterReason,
    /// The wall time at the replica in ms, for display.
    pub dead_lettered_ms: u64,
    /// The message's [`Attempt::receive_count`] at that time.
    pub receive_count: u32,
    /// The message's [`Attempt::first_received_ms`] at that time.
    pub first_received_ms: u64,
}

impl DeadLetterRecord {
    /// Describes this dead-lettering for consumers. `earlier` is the one that moved the message
    /// into `source`, if any. Its receives are included.
    pub fn to_info(
        self,
        source: String,
        last_error: Option<LastError>,
        earlier: Option<&DeadLetterInfo>,
    ) -> DeadLetterInfo {
        let Self { reason, dead_lettered_ms, receive_count, first_received_ms } = self;
        let first_received_ms = Some(first_received_ms).filter(|ms| *ms > 0);
        DeadLetterInfo {
            source,
            reason,
            dead_lettered_ms,
            last_error,
            receive_count: receive_count.saturating_add(earlier.map_or(0, |it| it.receive_count)),
            first_received_ms: earlier.and_then(|it| it.first_received_ms).or(first_received_ms),
        }
    }
}

/// The leases that a replica granted to one receive request, as stored on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantRow {
    /// The request's fencing token.
    pub counter: u64,
    /// The name of the user who sent the request.
    pub holder: InlineStr,
    /// The lease state of each granted message.
    pub attempts: Vec<Attempt>,
    /// The previous lease states of the messages that had been leased before. They are restored if
    /// the grant is withdrawn.
    pub previous: Vec<Attempt>,
}

impl Attempt {
    /// Creates the lease state of a message without history.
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
            failure: None,
            is_detached: false,
            is_returned: false,
            interruptions: 0,
            first_received_ms: 0,
        }
    }

    /// Returns this lease state with the redrive history, the schedule, the interruptions and the
    /// first receive time copied from `last`.
    pub fn with_history(self, last: Option<&Self>) -> Self {
        let Self { redrives, redriven_ms, schedule, interruptions, first_received_ms, .. } =
            *last.unwrap_or(&self);
        Self { redrives, redriven_ms, schedule, interruptions, first_received_ms, ..self }
    }

    /// Returns the message's [`DeadLetterState`].
    pub fn dead_letter_state(&self) -> DeadLetterState {
        (self.redrives, self.dead_letter.is_some(), self.schedule.map_or(0, |it| it.fence))
    }

    /// Returns whether the message may continue to exist in another queue once it is settled under
    /// this lease (MovesInvalidateOldLeases).
    pub fn may_be_moved(&self) -> bool {
        self.is_move || self.dead_letter.is_some()
    }

    /// Returns whether the lease is active.
    pub fn is_leased(&self, now_ms: u64) -> bool {
        matches!(self.state, LeaseState::Leased { until_ms } if until_ms > now_ms)
    }

    /// Returns whether a settlement refers to this lease.
    pub fn matches(&self, item: &SettleItem) -> bool {
        self.requester == item.requester && self.counter == item.counter
    }

    /// Returns this lease state with a requester id that no lease uses. A replica stores the result
    /// when it releases a message on its own initiative. If it stored the original ballot as
    /// released, other replicas would see that and end a lease that its holder never released
    /// (OnlyHoldersRelease).
    pub fn without_holder(self) -> Self {
        Self { requester: RequesterId([0; 16]), ..self }
    }

    /// Returns whether this state proves that `lease` is over, because a holder has released that
    /// lease or a later one. Only a lease that a majority granted has a holder
    /// (HandoffPreservesReleases).
    pub fn supersedes(&self, lease: &Self) -> bool {
        let is_released =
            !matches!(self.state, LeaseState::Leased { .. }) && *self != self.without_holder();
        let is_same = (self.requester, self.counter) == (lease.requester, lease.counter);
        // A single replica can dead-letter a message, so neither that nor a redrive proves anything
        // about an earlier lease.
        let is_later = self.counter > lease.counter
            && self.dead_letter.is_none()
            && self.redrives <= lease.redrives;
        rule_on(Rule::HandoffPreservesReleases) && is_released && (is_same || is_later)
    }

    /// Returns this lease state with the deliveries and failures that only `other` has counted. The
    /// replica that granted this lease may have missed them (HandoffPreservesCounts).
    pub fn with_counts_of(self, other: &Self, now_ms: u64) -> Self {
        // A redrive resets the failure count, and a release carries the counts of a majority.
        let is_outdated = other.redrives != self.redrives || self.supersedes(other);
        if is_outdated || !rule_on(Rule::HandoffPreservesCounts) {
            return self;
        }

        let is_same = (self.requester, self.counter) == (other.requester, other.counter);
        let may_know_lease = is_same || other.counter > self.counter;
        let is_delivery = matches!(self.state, LeaseState::Leased { .. }) && !self.is_move;
        let receives = other.receive_count + u32::from(is_delivery && !may_know_lease);

        // If `other` has counted the end of this lease, its expiry would count a second time.
        let may_know_end = may_know_lease && !(is_same && other.is_leased(now_ms));
        let own_failure = u32::from(may_know_end && self.is_lease_expired(u64::MAX));
        let failures = other.failures(now_ms).saturating_sub(own_failure);
        let last_failure = other.last_failure(now_ms).filter(|it| it.number == failures);

        Self {
            receive_count: self.receive_count.max(receives),
            failure_count: self.failure_count.max(failures),
            failure: last_failure.filter(|_| failures > self.failure_count).or(self.failure),
            ..self
        }
    }

    /// Returns whether a consumer's lease has expired in a way that counts as a failure.
    pub fn is_lease_expired(&self, now_ms: u64) -> bool {
        rule_on(Rule::ExpiredLeasesCountAsFailures)
            && !self.is_move
            && !(self.is_detached && rule_on(Rule::DetachedLeasesAreNotFailures))
            && matches!(self.state, LeaseState::Leased { until_ms } if until_ms <= now_ms)
    }

    /// Detaches the lease if it was active at the start of `downtime_ms` and would count as a
    /// failure at its end (DetachedLeasesAreNotFailures). Returns whether it did.
    pub fn detach_if_ended_in(&mut self, downtime_ms: &Range<u64>) -> bool {
        let has_ended = self.is_leased(downtime_ms.start) && self.is_lease_expired(downtime_ms.end);
        self.is_detached |= has_ended;
        has_ended
    }

    /// Returns the expiry time of a lease that a shutdown has detached, in ms on the service clock.
    pub fn detached_until_ms(&self) -> Option<u64> {
        let LeaseState::Leased { until_ms } = self.state else { return None };
        self.is_detached.then_some(until_ms)
    }

    /// Returns the number of failures, including an expired lease (ExpiredLeasesCountAsFailures).
    pub fn failures(&self, now_ms: u64) -> u32 {
        self.failure_count + u32::from(self.is_lease_expired(now_ms))
    }

    /// Returns the most recent failure, or `None` if the message has not failed. For a dead letter,
    /// it is the last failure before the message was dead-lettered.
    pub fn last_failure(&self, now_ms: u64) -> Option<Failure> {
        let number = self.failures(now_ms);
        let kind = match self.failure {
            failure if self.dead_letter.is_some() => return failure,
            _ if self.is_lease_expired(now_ms) => FailureKind::LeaseExpired,
            Some(failure) if failure.number == number => failure.kind,
            _ => FailureKind::Unknown,
        };
        (number > 0).then_some(Failure { kind, number })
    }

    /// Returns whether the message is dead. A dead message that is leased becomes dead again when
    /// the lease ends.
    pub fn is_dead(&self, now_ms: u64) -> bool {
        self.dead_letter.is_some() && !self.is_leased(now_ms)
    }

    /// Returns whether the message was ever dead-lettered.
    pub fn was_dead_lettered(&self) -> bool {
        self.dead_letter.is_some() || self.redrives > 0
    }

    /// Returns whether the message's TTL no longer applies (DeadLetteringClearsTtl).
    pub fn is_exempt_from_ttl(&self) -> bool {
        self.was_dead_lettered() && rule_on(Rule::DeadLetteringClearsTtl)
    }

    /// Returns the moment at which the message was last dead-lettered, redriven or rescheduled.
    /// Retention restarts at that moment (StateChangesRestartRetention).
    pub fn last_change(&self) -> Option<Moment> {
        let wall_ms = match self.dead_letter {
            _ if !self.was_dead_lettered() => self.schedule?.from_ms,
            Some(dead_letter) => dead_letter.dead_lettered_ms,
            None => self.redriven_ms,
        };
        Some(Moment { wall_ms, service_ms: self.changed_ms })
    }

    /// Returns the end of a retention that has restarted, in ms on the service clock.
    pub fn retained_until_ms(&self, retention_ms: u64) -> Option<u64> {
        let changed_at = self.last_change()?;
        // A schedule that predates the last dead-lettering or redrive no longer applies.
        let delay_ms = self.schedule.and_then(|schedule| {
            let since_change_ms = schedule.from_ms.checked_sub(changed_at.wall_ms)?;
            Some(since_change_ms.saturating_add(schedule.delay_ms))
        });
        Some(changed_at.elapsed_at_ms(retention_ms.saturating_add(delay_ms.unwrap_or(0))))
    }

    /// Returns whether the message was rescheduled or retried since its last delivery.
    pub fn is_rescheduled(&self) -> bool {
        self.schedule.is_some_and(|it| it.fence >= self.counter)
    }

    /// Returns the time at which the lease and its backoff are over, in ms on the service clock. A
    /// schedule that was set under this lease or a later one replaces the backoff
    /// (ScheduleReplacesBackoff).
    pub fn due_ms(&self, rules: &DeliveryRules) -> u64 {
        let is_rescheduled = rule_on(Rule::ScheduleReplacesBackoff) && self.is_rescheduled();
        match self.state {
            LeaseState::Leased { until_ms }
                if is_rescheduled || self.is_move || self.is_detached =>
            {
                until_ms
            }
            LeaseState::Released { .. } if is_rescheduled => 0,
            LeaseState::Leased { until_ms } => {
                until_ms.saturating_add(rules.backoff_ms(self.failure_count + 1, self))
            }
            LeaseState::Released { ready_ms } => ready_ms,
            LeaseState::Dead => u64::MAX,
        }
    }
}

/// Decides whether the requester may lease the message. `last` is the replica's latest lease state
/// for the message. `counter` is the requested fencing token, which must exceed both `floor` and
/// the token in `last`.
pub fn decide_lease(
    last: Option<&Attempt>,
    floor: u64,
    requester: RequesterId,
    counter: u64,
    now_ms: u64,
) -> LeaseVote {
    let mut receive_count = 0;
    let mut failure_count = 0;
    let first_received_ms = last.map_or(0, |last| last.first_received_ms);
    let mut max_rejected = floor;

    if let Some(last) = last {
        // A repeated request gets the same vote, because the first response may have been lost.
        if last.requester == requester && last.counter == counter {
            return match last.state {
                LeaseState::Leased { .. } => LeaseVote::Granted {
                    receive_count: last.receive_count,
                    failure_count: last.failure_count,
                    first_received_ms,
                },
                LeaseState::Released { .. } | LeaseState::Dead => {
                    LeaseVote::LowBallot { max_rejected: last.counter }
                }
            };
        }

        // An active lease blocks even its own requester. `is_own_lease` is true only if that rule
        // is turned off (NoDuplicateGrants).
        let is_own_lease = last.requester == requester && !rule_on(Rule::NoDuplicateGrants);
        if last.is_leased(now_ms) && !is_own_lease {
            return LeaseVote::AlreadyLeased;
        }

        receive_count = last.receive_count;
        failure_count = last.failure_count + u32::from(last.is_lease_expired(now_ms));
        max_rejected = max_rejected.max(last.counter);
    }

    if rule_on(Rule::FencingTokensIncrease) && counter <= max_rejected {
        return LeaseVote::LowBallot { max_rejected };
    }
    LeaseVote::Granted { receive_count: receive_count + 1, failure_count, first_received_ms }
}

/// Decides whether the lease holder may settle, extend or release the message. `is_pending` means
/// that the message is stored on this replica and unsettled.
pub fn decide_settle(
    last: Option<&Attempt>,
    is_pending: bool,
    is_settled: bool,
    item: &SettleItem,
    now_ms: u64,
) -> SettleVote {
    // A pin concerns the stored message and not a lease (LinksPinKeyedMessages).
    if matches!(item.action, SettleAction::Pin(_)) {
        return SettleVote::Accepted;
    }

    if is_settled {
        return decide_already_settled(last, item, now_ms);
    }

    match item.action {
        // A deletion or a link removes a message regardless of leases (RemovalsIgnoreLeases).
        SettleAction::Remove => return SettleVote::Accepted,
        SettleAction::Redrive => {
            let is_dead = is_pending && last.is_some_and(|last| last.is_dead(now_ms));
            return if is_dead { SettleVote::Accepted } else { SettleVote::LeaseLost };
        }
        // A withdrawal is always accepted. It only makes this replica stop granting leases under
        // that ballot.
        SettleAction::Withdraw => return SettleVote::Accepted,
        _ => {}
    }

    let Some(last) = last else {
        // This replica did not take part in the grant. An ack is sufficient evidence
        // (ContextRequiresPayload), but a lease needs the payload (GrantsRequirePayload).
        let is_accepted = is_ack(item.action) || is_pending;
        return if is_accepted { SettleVote::Accepted } else { SettleVote::LeaseLost };
    };

    let is_allowed = if last.matches(item) {
        is_allowed_under_lease(last.state, item.action)
    } else {
        // The action is rejected and not stored if a later lease has started or another lease is
        // active (AckRequiresCurrentLease).
        !rule_on(Rule::AckRequiresCurrentLease)
            || last.counter < item.counter && !last.is_leased(now_ms)
    };
    if is_allowed { SettleVote::Accepted } else { SettleVote::LeaseLost }
}

/// Decides on an action for a message that this replica has already settled.
fn decide_already_settled(last: Option<&Attempt>, item: &SettleItem, now_ms: u64) -> SettleVote {
    // A settled message is never granted again, so an ack counts no matter which lease settled
    // it. The exception is a later lease on this replica, whose holder may be about to receive
    // the message (AckRequiresCurrentLease). Any other lease has ended, or never had a majority
    // (UndeliverableLeasesDoNotBlockAcks).
    let is_later = |last: &Attempt| {
        last.counter > item.counter || !rule_on(Rule::UndeliverableLeasesDoNotBlockAcks)
    };
    let is_other_lease =
        |last: &Attempt| last.is_leased(now_ms) && !last.matches(item) && is_later(last);

    match item.action {
        SettleAction::Ack
            if rule_on(Rule::AckRequiresCurrentLease) && last.is_some_and(is_other_lease) =>
        {
            SettleVote::Abstained
        }
        action if is_ack(action) => SettleVote::Accepted,
        _ => SettleVote::Gone,
    }
}

/// Returns whether the holder of a lease that is in `state` may still perform `action`.
fn is_allowed_under_lease(state: LeaseState, action: SettleAction) -> bool {
    match (state, action) {
        (LeaseState::Leased { .. }, _) => true,
        // A repeated release gets the same vote. Any other action under this lease is too late.
        (
            LeaseState::Released { .. } | LeaseState::Dead,
            SettleAction::Release { .. } | SettleAction::Interrupt | SettleAction::Return,
        )
        | (LeaseState::Released { .. }, SettleAction::Reschedule { .. }) => true,
        (LeaseState::Released { .. } | LeaseState::Dead, _) => false,
    }
}

fn is_ack(action: SettleAction) -> bool {
    matches!(action, SettleAction::Ack | SettleAction::Remove)
}

/// Merges a message's lease state from an old replica (`remote`) into that of a new replica
/// (`local`). Returns `None` if nothing changes. If both leases are active, the new replica retains
/// its own until both have expired, so it never grants a lease that any old replica would reject
/// (HandoffPreservesLeases). A lease that is known to have been released is dropped
/// (HandoffPreservesReleases).
///
/// If only one side knows that the message was dead-lettered or redriven, an active lease on the
/// other side inherits that change. The lease may come from a replica that missed its release, and
/// a dead message must not become ready when that stale lease expires.
pub fn merge_attempts(local: Option<Attempt>, remote: Attempt, now_ms: u64) -> Option<Attempt> {
    let Some(local) = local else { return Some(remote) };
    let next = merge_dead_letter_state(local, remote, now_ms);
    let schedule = local.schedule.max(remote.schedule);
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
    let Attempt { dead_letter, redrives, redriven_ms, failure_count, failure, .. } = later;
    let next = chosen.unwrap_or(local);
    let state = match next.state {
        LeaseState::Leased { .. } => next.state,
        _ if dead_letter.is_some() => LeaseState::Dead,
        _ => LeaseState::Released { ready_ms: now_ms },
    };
    Some(Attempt { state, dead_letter, redrives, redriven_ms, failure_count, failure, ..next })
}

/// Returns the lease state that a new replica should use, or `None` if its own is unchanged.
fn choose_lease(local: Attempt, remote: Attempt, now_ms: u64) -> Option<Attempt> {
    match (local.state, remote.state) {
        (LeaseState::Leased { until_ms }, LeaseState::Leased { until_ms: remote_ms })
            if local.is_leased(now_ms) && remote.is_leased(now_ms) =>
        {
            let longer = LeaseState::Leased { until_ms: remote_ms };
            (remote_ms > until_ms).then_some(Attempt { state: longer, ..local })
        }
        _ if local.is_leased(now_ms) => remote.supersedes(&local).then_some(remote),
        _ if remote.is_leased(now_ms) => (!local.supersedes(&remote)).then_some(remote),
        _ => {
            // The receipt of an expired lease is still valid, unless the lease was released.
            let order = |lease: &Attempt, other| {
                (
                    lease.redrives,
                    lease.dead_letter.is_some(),
                    lease.counter,
                    lease.supersedes(other),
                )
            };
            (order(&remote, &local) > order(&local, &remote)).then_some(remote)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::dot::Dot;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Incarnation, NodeId};

    const X: RequesterId = RequesterId([1; 16]);
    const Y: RequesterId = RequesterId([2; 16]);
    const POISONED: DeadLetterRecord = DeadLetterRecord {
        reason: DeadLetterReason::Poison,
        dead_lettered_ms: 1,
        receive_count: 3,
        first_received_ms: 0,
    };

    fn position() -> Position {
        let dot = Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(1), seq: 1 };
        (Hlc { wall_ms: 1, logical: 0, node: NodeId(1) }, dot)
    }

    fn attempt(requester: RequesterId, counter: u64, state: LeaseState) -> Attempt {
        Attempt {
            receive_count: 3,
            failure_count: 1,
            ..Attempt::new(position(), requester, counter, state)
        }
    }

    fn item(requester: RequesterId, counter: u64, action: SettleAction) -> SettleItem {
        SettleItem {
            position: position(),
            requester,
            counter,
            receive_count: 1,
            failure_count: 0,
            action,
        }
    }

    /// Covers G3.
    #[test]
    fn active_lease_excludes_other_requesters() {
        let leased = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        assert_eq!(decide_lease(Some(&leased), 0, Y, 6, 99), LeaseVote::AlreadyLeased);
        let granted =
            LeaseVote::Granted { receive_count: 4, failure_count: 2, first_received_ms: 0 };
        assert_eq!(
            decide_lease(Some(&leased), 0, Y, 6, 100),
            granted,
            "an expired lease counts as a failure"
        );
    }

    #[test]
    fn counter_must_exceed_stored_counter_and_floor() {
        let released = attempt(X, 5, LeaseState::Released { ready_ms: 0 });
        assert_eq!(
            decide_lease(Some(&released), 0, Y, 5, 0),
            LeaseVote::LowBallot { max_rejected: 5 }
        );
        assert_eq!(
            decide_lease(Some(&released), 9, Y, 8, 0),
            LeaseVote::LowBallot { max_rejected: 9 }
        );
        assert_eq!(decide_lease(None, 9, Y, 9, 0), LeaseVote::LowBallot { max_rejected: 9 });
        let granted =
            LeaseVote::Granted { receive_count: 4, failure_count: 1, first_received_ms: 0 };
        assert_eq!(
            decide_lease(Some(&released), 0, Y, 6, 0),
            granted,
            "a requeue is not a failure"
        );
    }

    #[test]
    fn repeated_ballot_gets_the_same_vote() {
        let leased = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        let granted =
            LeaseVote::Granted { receive_count: 3, failure_count: 1, first_received_ms: 0 };
        assert_eq!(decide_lease(Some(&leased), 5, X, 5, 50), granted);
    }

    #[test]
    fn higher_ballot_does_not_override_active_lease() {
        let leased = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        assert_eq!(decide_lease(Some(&leased), 0, Y, 7, 10), LeaseVote::AlreadyLeased);
    }

    #[test]
    fn ack_against_another_lease_is_rejected() {
        let other_lease = attempt(Y, 6, LeaseState::Leased { until_ms: 100 });
        let ack = item(X, 5, SettleAction::Ack);
        assert_eq!(decide_settle(Some(&other_lease), true, false, &ack, 50), SettleVote::LeaseLost);
        assert_eq!(
            decide_settle(Some(&other_lease), true, false, &ack, 200),
            SettleVote::LeaseLost
        );
        // A replica accepts the ack once its older grant to another requester has expired.
        let older = attempt(Y, 4, LeaseState::Leased { until_ms: 100 });
        assert_eq!(decide_settle(Some(&older), true, false, &ack, 50), SettleVote::LeaseLost);
        assert_eq!(decide_settle(Some(&older), true, false, &ack, 100), SettleVote::Accepted);
    }

    /// Covers G4.
    #[test]
    fn late_ack_counts_unless_another_lease_started() {
        let expired = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        let ack = item(X, 5, SettleAction::Ack);
        assert_eq!(decide_settle(Some(&expired), true, false, &ack, 500), SettleVote::Accepted);
        assert_eq!(
            decide_settle(None, false, true, &ack, 500),
            SettleVote::Accepted,
            "a repeated ack"
        );
        // This replica granted the message to another requester before it learned of the
        // settlement.
        let other = attempt(Y, 6, LeaseState::Leased { until_ms: 600 });
        let vote = |now_ms| decide_settle(Some(&other), false, true, &ack, now_ms);
        assert_eq!((vote(599), vote(600)), (SettleVote::Abstained, SettleVote::Accepted));
    }

    #[test]
    fn only_a_repeated_release_is_accepted_after_release() {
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
            assert_eq!(decide_settle(None, false, true, &item(X, 5, action), 0), SettleVote::Gone);
        }
    }

    #[test]
    fn dead_letter_includes_receives_from_earlier_queues() {
        let record = |first_received_ms| DeadLetterRecord { first_received_ms, ..POISONED };
        assert_eq!(POISONED.to_info("a".into(), None, None).first_received_ms, None);
        let first = record(5).to_info("a".into(), None, None);
        let second = record(9).to_info("b".into(), None, Some(&first));
        assert_eq!((second.receive_count, second.first_received_ms), (6, Some(5)));
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let rules = DeliveryRules {
            max_failures: 3,
            backoff_min_ms: 1_000,
            backoff_max_ms: 5_000,
            retention_ms: u64::MAX,
            ..DeliveryRules::UNLIMITED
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
        let no_backoff = DeliveryRules { backoff_min_ms: 0, ..rules };
        assert_eq!(no_backoff.backoff_ms(5, &attempt(X, 1, LeaseState::Dead)), 0);
        assert!(!rules.is_exhausted(2) && rules.is_exhausted(3));
        assert!(!DeliveryRules { max_failures: 0, ..rules }.is_exhausted(1_000));
    }

    #[test]
    fn expired_lease_counts_as_failure_with_backoff() {
        let rules = DeliveryRules {
            max_failures: 0,
            backoff_min_ms: 1_000,
            backoff_max_ms: 1_000,
            retention_ms: u64::MAX,
            ..DeliveryRules::UNLIMITED
        };
        let expired = attempt(X, 5, LeaseState::Leased { until_ms: 100 });
        assert_eq!((expired.failures(99), expired.failures(100)), (1, 2));
        assert!(expired.due_ms(&rules) >= 1_100);
    }

    #[test]
    fn redrive_needs_a_dead_message_and_remove_ignores_leases() {
        let dead = Attempt { dead_letter: Some(POISONED), ..attempt(X, 5, LeaseState::Dead) };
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
    fn merge_preserves_every_active_lease() {
        let until = |until_ms| LeaseState::Leased { until_ms };
        let short = attempt(X, 5, until(200));
        let long = attempt(Y, 4, until(900));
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

    /// One old replica still has a stale lease, while the other knows that the message has since
    /// been dead-lettered or redriven.
    #[test]
    fn stale_lease_does_not_hide_dead_lettering_or_redrive() {
        let until = |until_ms| LeaseState::Leased { until_ms };
        let dead_letter = Some(POISONED);
        let stale = attempt(X, 5, until(200));
        let dead = Attempt { dead_letter, ..attempt(Y, 6, LeaseState::Dead) };
        let moving = Attempt { dead_letter, ..attempt(Y, 7, until(900)) };
        let released = attempt(Y, 7, LeaseState::Released { ready_ms: 0 });
        let redriven = Attempt { redrives: 1, ..released.without_holder() };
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

    /// The replica that recorded the release has missed an earlier redrive.
    #[test]
    fn release_inherits_redrive_from_superseded_lease() {
        let dead_letter = Some(POISONED);
        let stale = Attempt { redrives: 1, ..attempt(X, 5, LeaseState::Leased { until_ms: 200 }) };
        let dead = Attempt { dead_letter, ..attempt(X, 5, LeaseState::Dead) };
        for (local, remote) in [(stale, dead), (dead, stale)] {
            let merged = merge_attempts(Some(local), remote, 100).expect("both sides change");
            assert_eq!(merged.state, LeaseState::Released { ready_ms: 100 });
            assert_eq!((merged.counter, merged.dead_letter_state()), (5, (1, false, 0)));
        }
    }
}
