//! Votes on a lease request.

use crate::crdt::dot::{Dot, Position};
use crate::lease::{Attempt, DeadLetterRecord, LeaseState, decide_lease};
use crate::message::envelope::DeadLetterReason;
use crate::op::{Change, Failures, LeaseOp, LeaseVote, Purpose};
use crate::stream::reader::{MessageState, ReaderMut, ReaderRef};
use tertulia_base::rules::{Rule, rule_on};

/// Returns how long a replica enforces a lease of this duration: 2.5% longer than the lease holder
/// assumes, so that two clocks that each drift by 1% never allow a second lease holder
/// (HolderTimerStartsFirst, ReplicasAddLeaseMargin).
pub fn replica_lease_ms(duration_ms: u64) -> u64 {
    if rule_on(Rule::ReplicasAddLeaseMargin) { duration_ms + duration_ms / 40 } else { duration_ms }
}

/// The fields of an [`Attempt`] that the vote on its lease determines.
struct DeliveryHistory {
    receive_count: u32,
    failure_count: u32,
    first_received_ms: u64,
}

/// One lease request, while a replica votes on its messages. The votes change nothing.
pub(crate) struct Ballot<'a> {
    reader: ReaderRef<'a>,
    op: &'a LeaseOp,
    now_ms: u64,
    wall_ms: u64,
    /// Whether another attempt of the same request holds a lease. Two attempts that run on different
    /// dispatchers then cannot both win a majority (OneAttemptHoldsLeases).
    is_superfluous: bool,
    /// The leases that the votes so far have granted.
    granted: Vec<Attempt>,
}

impl<'a> Ballot<'a> {
    pub(crate) fn new(reader: ReaderRef<'a>, op: &'a LeaseOp, now_ms: u64, wall_ms: u64) -> Self {
        let is_superfluous = rule_on(Rule::OneAttemptHoldsLeases)
            && reader.leases.is_leased_to_other_attempt(op.requester, now_ms);
        let granted = Vec::with_capacity(op.dots.len());
        Self { reader, op, now_ms, wall_ms, is_superfluous, granted }
    }

    /// Votes on the next message. `reported` is the failure count that the requester knows of.
    pub(crate) fn vote(
        &mut self,
        position: Position,
        has_payload: bool,
        reported: Failures,
    ) -> LeaseVote {
        let last = self.reader.leases.attempt(position.1);
        let vote = self.decide(position, last, has_payload, reported);
        let LeaseVote::Granted { receive_count, failure_count, mut first_received_ms } = vote
        else {
            return vote;
        };

        if first_received_ms == 0 && self.op.purpose.is_delivery() {
            first_received_ms = self.wall_ms;
        }
        let history = DeliveryHistory { receive_count, failure_count, first_received_ms };
        let attempt = self.new_attempt(position, last, history);
        self.granted.push(attempt);
        LeaseVote::Granted { receive_count, failure_count, first_received_ms }
    }

    /// Returns the leases to record. A retried ballot keeps its original expiry time, so that retries
    /// do not extend the lease.
    pub(crate) fn into_new_leases(mut self) -> Vec<Attempt> {
        let ballot = (self.op.requester, self.op.counter);
        self.granted.retain(|lease| {
            let last = self.reader.leases.attempt(lease.position.1);
            last.is_none_or(|last| (last.requester, last.counter) != ballot)
        });
        self.granted
    }

    fn decide(
        &self,
        position: Position,
        last: Option<&Attempt>,
        has_payload: bool,
        reported: Failures,
    ) -> LeaseVote {
        let Self { op, now_ms, .. } = *self;
        let leases = &self.reader.leases;
        if self.is_superfluous {
            return LeaseVote::LowBallot { max_rejected: op.counter };
        }
        if !has_payload && rule_on(Rule::GrantsRequirePayload) {
            return LeaseVote::NeedsPayload;
        }
        if leases.is_barred(op.requester) {
            return LeaseVote::LowBallot { max_rejected: op.counter };
        }

        let is_retry = last.is_some_and(|last| {
            last.requester == op.requester
                && (last.counter == op.counter || !rule_on(Rule::NoDuplicateGrants))
        });
        let is_outdated = reported.0 < last.map_or(0, |last| last.redrives);
        let reported_failures = if is_outdated { 0 } else { reported.1 };

        let state =
            if has_payload { self.state_for_request(position) } else { MessageState::Ready };
        if let Some(rejection) = self.reject(position.1, state, is_retry, reported_failures) {
            return rejection;
        }

        let last = last.filter(|_| !self.may_preempt());
        match decide_lease(last, leases.floor(), op.requester, op.counter, now_ms) {
            // Dead-lettering or dropping a message does not count as a delivery.
            LeaseVote::Granted { receive_count, failure_count, first_received_ms }
                if !is_retry && !op.purpose.is_delivery() =>
            {
                let failure_count = failure_count.max(reported_failures);
                let receive_count = receive_count - 1;
                LeaseVote::Granted { receive_count, failure_count, first_received_ms }
            }
            vote => vote,
        }
    }

    /// Returns the state of a message, which is ready if it waits only for this request's batch.
    fn state_for_request(&self, position: Position) -> MessageState {
        let Self { reader, op, now_ms, .. } = *self;
        let is_granted = |dot: Dot| self.granted.iter().rev().any(|it| it.position.1 == dot);
        let is_in_batch =
            || reader.continues_batch(position.1, op.requester, op.counter, is_granted, now_ms);

        match reader.message_state(position, now_ms) {
            MessageState::Blocked if op.purpose == Purpose::Deliver && is_in_batch() => {
                MessageState::Ready
            }
            state => state,
        }
    }

    fn may_preempt(&self) -> bool {
        !rule_on(Rule::MaintenanceRequiresLease) && self.op.purpose == Purpose::Expire
    }

    /// Returns the vote for a message whose state rules out the lease.
    fn reject(
        &self,
        dot: Dot,
        state: MessageState,
        is_retry: bool,
        reported_failures: u32,
    ) -> Option<LeaseVote> {
        let Self { reader, now_ms, .. } = *self;
        let is_group_full = || reader.exceeds_group_limit(dot, &self.granted, now_ms);

        Some(match (self.op.purpose, state) {
            (_, MessageState::Settled) => LeaseVote::Settled,
            (_, MessageState::Leased) if !is_retry && !self.may_preempt() => {
                LeaseVote::AlreadyLeased
            }
            (Purpose::Deliver, MessageState::Blocked) if !is_retry => LeaseVote::Blocked,
            (Purpose::Deliver, MessageState::Ready) if is_group_full() => LeaseVote::GroupFull,
            (Purpose::Deliver, MessageState::Failed) if !is_retry => {
                LeaseVote::Exhausted { failures: reader.leases.failures(dot, now_ms) }
            }
            _ if self.is_eligible(state, is_retry, reported_failures) => return None,
            (_, MessageState::Delayed) => {
                LeaseVote::Ineligible { due_in_ms: reader.due_ms(dot).saturating_sub(now_ms) }
            }
            _ => LeaseVote::Ineligible { due_in_ms: 0 },
        })
    }

    /// Returns whether a message in `state` may be leased for the request's purpose.
    /// `reported_failures` is the failure count that the requester knows of.
    fn is_eligible(&self, state: MessageState, is_retry: bool, reported_failures: u32) -> bool {
        match (self.op.purpose, state) {
            // Any state is eligible: the delivery metadata does not show whether retention has
            // expired, so the expiry is checked by reading the message itself.
            (Purpose::Expire, _) => true,
            (Purpose::Move, state) => is_retry || state != MessageState::Expired,
            (Purpose::DeadLetterExpired, state) => is_retry || state != MessageState::Dead,
            (Purpose::Deliver, MessageState::Ready)
            | (Purpose::DeliverDead, MessageState::Dead)
            | (Purpose::DeadLetter, MessageState::Failed) => true,
            // The requester may know of failures that this replica missed.
            (
                Purpose::DeadLetter,
                MessageState::Ready | MessageState::Delayed | MessageState::Blocked,
            ) => is_retry || self.reader.rules.is_exhausted(reported_failures),
            (Purpose::Deliver, MessageState::Delayed)
                if !rule_on(Rule::DeadlinesRequireMajority) =>
            {
                true
            }
            _ => is_retry,
        }
    }

    fn new_attempt(
        &self,
        position: Position,
        last: Option<&Attempt>,
        history: DeliveryHistory,
    ) -> Attempt {
        let Self { reader, op, now_ms, wall_ms, .. } = *self;
        let DeliveryHistory { receive_count, failure_count, first_received_ms } = history;

        let dead_letter = |reason| {
            Some(DeadLetterRecord {
                reason,
                dead_lettered_ms: wall_ms,
                receive_count,
                first_received_ms,
            })
        };
        let (record, state) = match op.purpose {
            Purpose::DeadLetter => (dead_letter(DeadLetterReason::MaxFailures), LeaseState::Dead),
            Purpose::DeadLetterExpired => {
                (dead_letter(DeadLetterReason::Expired), LeaseState::Dead)
            }
            Purpose::Deliver | Purpose::DeliverDead | Purpose::Expire | Purpose::Move => {
                let until_ms = now_ms.saturating_add(replica_lease_ms(op.duration_ms));
                (last.and_then(|last| last.dead_letter), LeaseState::Leased { until_ms })
            }
        };

        let mut next = Attempt {
            receive_count,
            failure_count,
            first_received_ms,
            dead_letter: record,
            is_move: op.purpose == Purpose::Move,
            failure: last.and_then(|last| last.last_failure(now_ms)),
            ..Attempt::new(position, op.requester, op.counter, state).with_history(last)
        };
        if last.is_some_and(|last| last.is_lease_expired(now_ms)) {
            next.interruptions = next.interruptions.saturating_add(1);
        }

        reader.with_change_time(next, now_ms)
    }
}

impl ReaderMut<'_> {
    /// Records the result of [`Ballot::into_new_leases`], and charges deliveries to the rate limit
    /// (EveryReplicaTakesTokens).
    pub(crate) fn grant(
        &mut self,
        op: &LeaseOp,
        granted: Vec<Attempt>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        if let (Purpose::Deliver, Some(bucket)) = (op.purpose, &mut self.reader.bucket) {
            bucket.take(granted.len() as u64, now_ms);
        }
        self.record_grant(op, granted, now_ms, changes);
    }
}
