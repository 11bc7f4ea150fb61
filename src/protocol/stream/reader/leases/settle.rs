//! Votes on what a lease holder requests, and computes the lease state that follows.

use super::replica_lease_ms;
use crate::crdt::dot::Dot;
use crate::failure::{Failure, FailureKind};
use crate::lease::{Attempt, DeadLetterRecord, LeaseState, Schedule, decide_settle, is_suspect};
use crate::message::envelope::DeadLetterReason;
use crate::op::{Change, Reasons, ReleaseOutcome, SettleAction, SettleItem, SettleOp, SettleVote};
use crate::stream::reader::depth::first_due_ms;
use crate::stream::reader::lease_table::LeaseEntry;
use crate::stream::reader::{Reader, ReaderMut, ReaderRef};
use tertulia_base::rules::{Rule, rule_on};

/// Whether a replica has seen the message that it votes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Known,
    /// It has not, but can record an ack nevertheless.
    Unknown,
    /// It has not, and can record nothing without the message.
    Required,
}

/// What a settlement makes of a lease.
pub(super) struct Outcome {
    pub(super) state: LeaseState,
    pub(super) failure_count: u32,
    pub(super) dead_letter: Option<DeadLetterRecord>,
}

impl ReaderRef<'_> {
    /// Votes on an item of `op`. `earlier` has the votes on the items before it.
    pub(crate) fn vote_on_settlement(
        &self,
        op: &SettleOp,
        earlier: &[SettleVote],
        item: &SettleItem,
        presence: Presence,
        now_ms: u64,
    ) -> SettleVote {
        if is_extension(item.action)
            && (self.is_extension_blocked(op, earlier, item, now_ms)
                || (op.check_only && self.revives_limited_lease(item, now_ms)))
        {
            return SettleVote::LeaseLost;
        }

        // A withdrawal refers to a ballot rather than a message.
        if presence == Presence::Required && item.action != SettleAction::Withdraw {
            return self.vote_without_message(item);
        }

        let dot = item.position.1;
        let is_pending = self.pending.contains(dot);
        let is_settled = presence == Presence::Known && !is_pending;
        if !is_settled {
            return decide_settle(self.leases.attempt(dot), is_pending, false, item, now_ms);
        }

        if item.action == SettleAction::Ack && self.tombstones.may_have_moved_after(item) {
            return SettleVote::Gone;
        }
        decide_settle(self.tombstones.last_lease(dot), false, true, item, now_ms)
    }

    /// Votes on a message that this replica has not received yet, or has forgotten. It cannot
    /// settle that (KeyedAckRequiresMessage), and has no lease on it to extend or release.
    fn vote_without_message(&self, item: &SettleItem) -> SettleVote {
        match item.action {
            SettleAction::Ack => {
                SettleVote::Missing { may_have_moved: self.tombstones.may_have_moved_after(item) }
            }
            SettleAction::Remove | SettleAction::Pin(_) => SettleVote::Abstained,
            _ => SettleVote::LeaseLost,
        }
    }

    /// Returns whether an extension would revive an expired lease while the message's group blocks it
    /// or is at its limit (ReplicasEnforceGroupLimit). The messages of a batch do not block each
    /// other (BatchesSkipNoMessage).
    fn is_extension_blocked(
        &self,
        op: &SettleOp,
        earlier: &[SettleVote],
        item: &SettleItem,
        now_ms: u64,
    ) -> bool {
        let dot = item.position.1;
        if self.leases.attempt(dot).is_some_and(|it| it.is_leased(now_ms)) {
            return false;
        }

        // A check writes nothing, so its earlier extensions do not show in the lease states.
        let is_extended = |dot: Dot| {
            op.items.iter().zip(earlier).any(|(other, vote)| {
                (other.position.1, other.counter, *vote)
                    == (dot, item.counter, SettleVote::Accepted)
                    && is_extension(other.action)
            })
        };

        let is_blocked = self.is_blocked(item.position, self.messages.meta(dot), now_ms)
            && !self.continues_batch(dot, item.requester, item.counter, is_extended, now_ms);
        is_blocked || self.exceeds_group_limit(dot, &[], now_ms)
    }

    /// Returns whether an extension would revive an expired lease in a group that has a limit
    /// (LimitedLeasesAreNotRevived). Only the check of a late settlement applies this. If a
    /// majority still has the lease, a replica that missed an extension must accept the next one.
    fn revives_limited_lease(&self, item: &SettleItem, now_ms: u64) -> bool {
        let is_expired = |it: &Attempt| !it.is_leased(now_ms) && it.dead_letter.is_none();
        self.rules.group_limit < usize::MAX
            && self.messages.meta(item.position.1).is_some_and(|it| it.group.is_some())
            && self.matching_attempt(item).is_some_and(is_expired)
            && rule_on(Rule::LimitedLeasesAreNotRevived)
    }

    /// Returns a message's lease state after a settlement. `wall_ms` is `None` if this replica only
    /// learns of the settlement from another one, and therefore does not know when it happened.
    pub(super) fn entry_after(
        &self,
        item: &SettleItem,
        outcome: Outcome,
        now_ms: u64,
        wall_ms: Option<u64>,
    ) -> LeaseEntry {
        let entry = self.leases.entry(item.position.1);
        let last = entry.map(LeaseEntry::attempt);
        let mut next = next_attempt(last, item, outcome, self.rules.max_failures, now_ms);
        let original_due_ms =
            || first_due_ms(item.position, self.messages.meta(item.position.1), last);

        if let SettleAction::Reschedule { from_ms, delay_ms } = item.action {
            // A message that has been delivered keeps its age.
            let first_due_ms = match item.receive_count {
                0 => from_ms.saturating_add(delay_ms),
                _ => original_due_ms(),
            };
            next.schedule = Some(Schedule { fence: item.counter, from_ms, delay_ms, first_due_ms });
        }

        // The schedule outlives this lease state, so retention keeps counting from the end of the
        // delay (HeldMessagesAreRetained). Its fence stays, because this is not a reschedule.
        if let Some(wall_ms) = wall_ms
            && let Some(delay_ms) = self.remaining_hold_ms(item, next.state, now_ms)
            && next.dead_letter.is_none()
            && rule_on(Rule::HeldMessagesAreRetained)
        {
            // The time must advance even if the clock was set back.
            let earliest_ms = next.last_change().map_or(0, |it| it.wall_ms + 1);
            next.schedule = Some(Schedule {
                fence: next.schedule.map_or(0, |it| it.fence),
                from_ms: wall_ms.max(earliest_ms),
                delay_ms,
                first_due_ms: original_due_ms(),
            });
        }

        LeaseEntry::settled(entry, self.with_change_time(next, now_ms))
    }
}

impl ReaderMut<'_> {
    /// Applies an accepted item that leaves its message pending.
    pub(crate) fn change_lease(
        &mut self,
        item: &SettleItem,
        reasons: &Reasons,
        now_ms: u64,
        wall_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let outcome = match item.action {
            SettleAction::Extend { duration_ms }
            | SettleAction::ExtendDetached { duration_ms }
            | SettleAction::Renew { duration_ms }
            | SettleAction::Detach { duration_ms } => self.extension(item, duration_ms, now_ms),
            SettleAction::Reschedule { .. } => {
                self.reader.deferred.remove(&item.position.1);
                self.rescheduling(item)
            }
            SettleAction::Release { .. } | SettleAction::Interrupt | SettleAction::Return => {
                return self.release(item, reasons, now_ms, wall_ms, changes);
            }
            SettleAction::Withdraw => return self.withdraw(item, now_ms, changes),
            SettleAction::Redrive => {
                return self.redrive(item.position.1, now_ms, wall_ms, changes);
            }
            SettleAction::Ack | SettleAction::Remove | SettleAction::Pin(_) => return,
        };

        let next = self.view().entry_after(item, outcome, now_ms, Some(wall_ms));
        self.set_lease_state(next, now_ms, changes);
    }

    fn release(
        &mut self,
        item: &SettleItem,
        reasons: &Reasons,
        now_ms: u64,
        wall_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let current = self.matching_attempt(item);
        if current.is_some_and(|it| !matches!(it.state, LeaseState::Leased { .. })) {
            return;
        }

        // A dead message that is leased and fails again keeps its original reason.
        let (_, was_dead, _) = self.leases.dead_letter_state(item.position.1);
        let outcome = self.release_outcome(item, now_ms, wall_ms);
        let has_failed = outcome.failure_count > item.failure_count;
        let next = self.view().entry_after(item, outcome, now_ms, Some(wall_ms));

        if has_failed && !was_dead {
            let reason = reasons.get(&(item.position.1, item.counter));
            self.record_failure(next, reason, now_ms, changes);
        } else {
            self.set_lease_state(next, now_ms, changes);
        }
    }

    fn redrive(&mut self, dot: Dot, now_ms: u64, wall_ms: u64, changes: &mut Vec<Change>) {
        let Some(mut last) = self.leases.attempt(dot).copied() else { return };

        // The lease has expired on this replica, but other replicas may have extended it. Clear the
        // holder, so that they do not take this for a release (OnlyHoldersRelease).
        if matches!(last.state, LeaseState::Leased { .. }) {
            last = last.without_holder();
        }

        let next = Attempt {
            state: LeaseState::Released { ready_ms: now_ms },
            dead_letter: None,
            failure_count: 0,
            failure: None,
            redrives: last.redrives + 1,
            redriven_ms: wall_ms,
            changed_ms: now_ms.cast_signed(),
            is_move: false,
            is_returned: false,
            interruptions: 0,
            ..last
        };
        self.set_lease_state(LeaseEntry::new(next), now_ms, changes);
    }
}

impl Reader {
    /// Returns a message's lease state if it is that of the item's lease.
    pub(super) fn matching_attempt(&self, item: &SettleItem) -> Option<&Attempt> {
        self.leases.attempt(item.position.1).filter(|last| last.matches(item))
    }

    fn extension(&self, item: &SettleItem, duration_ms: u64, now_ms: u64) -> Outcome {
        let mut until_ms = now_ms.saturating_add(replica_lease_ms(duration_ms));
        if matches!(item.action, SettleAction::Renew { .. } | SettleAction::Detach { .. })
            && rule_on(Rule::RenewalsNeverShorten)
            && let Some(last) = self.matching_attempt(item)
            && let LeaseState::Leased { until_ms: previous_ms } = last.state
        {
            until_ms = until_ms.max(previous_ms);
        }

        let dead_letter = self.leases.attempt(item.position.1).and_then(|last| last.dead_letter);
        let state = LeaseState::Leased { until_ms };
        Outcome { state, failure_count: item.failure_count, dead_letter }
    }

    /// A message that was dead-lettered after the request selected it stays dead.
    fn rescheduling(&self, item: &SettleItem) -> Outcome {
        let dead_letter = self.leases.attempt(item.position.1).and_then(|last| last.dead_letter);
        let state = dead_letter.map_or(LeaseState::Released { ready_ms: 0 }, |_| LeaseState::Dead);
        Outcome { state, failure_count: item.failure_count, dead_letter }
    }

    fn release_outcome(&self, item: &SettleItem, now_ms: u64, wall_ms: u64) -> Outcome {
        let (outcome, delay_ms) = match item.action {
            SettleAction::Release { outcome, delay_ms } => (outcome, delay_ms),
            _ => (ReleaseOutcome::Requeue, None),
        };
        let current = self.matching_attempt(item);
        let failure_count = item.failure_count + u32::from(outcome != ReleaseOutcome::Requeue);
        let is_retryable = matches!(outcome, ReleaseOutcome::Failed | ReleaseOutcome::Disconnected);

        let reason = if outcome == ReleaseOutcome::Poison {
            Some(DeadLetterReason::Poison)
        } else {
            let is_exhausted = is_retryable && self.rules.is_exhausted(failure_count);
            is_exhausted.then_some(DeadLetterReason::MaxFailures)
        };
        let last = self.leases.attempt(item.position.1);
        let new_record = reason.map(|reason| DeadLetterRecord {
            reason,
            dead_lettered_ms: wall_ms,
            receive_count: item.receive_count,
            first_received_ms: last.map_or(0, |last| last.first_received_ms),
        });

        // Only a redrive revives a dead letter, even if this replica has missed the released lease.
        let dead_letter = last.and_then(|last| last.dead_letter).or(new_record);
        if dead_letter.is_some() {
            return Outcome { state: LeaseState::Dead, failure_count, dead_letter };
        }

        let retried = current.filter(|_| is_retryable);
        let backoff_ms = retried.map_or(0, |it| self.rules.backoff_ms(failure_count, it));
        let ready_ms = now_ms.saturating_add(delay_ms.unwrap_or(backoff_ms));
        Outcome { state: LeaseState::Released { ready_ms }, failure_count, dead_letter }
    }

    /// Returns the delay or backoff of a release, or 0 for a late settlement that cancels the backoff
    /// of its expired lease. Returns `None` if the message is not held back in either way.
    fn remaining_hold_ms(&self, item: &SettleItem, state: LeaseState, now_ms: u64) -> Option<u64> {
        match (item.action, state) {
            (SettleAction::Release { .. }, LeaseState::Released { ready_ms })
                if ready_ms > now_ms =>
            {
                Some(ready_ms - now_ms)
            }
            (SettleAction::Reschedule { .. }, _) => None,
            _ => {
                let last = self.matching_attempt(item)?;
                let has_backoff = self.rules.backoff_min_ms > 0
                    || self
                        .earlier_backoff_ms(last, None)
                        .is_some_and(|ms| last.is_lease_expired(ms));
                (has_backoff && last.is_lease_expired(now_ms)).then_some(0)
            }
        }
    }
}

/// Returns the lease state that follows `last`, apart from changes to its schedule.
fn next_attempt(
    last: Option<&Attempt>,
    item: &SettleItem,
    outcome: Outcome,
    max_failures: u32,
    now_ms: u64,
) -> Attempt {
    let SettleItem { position, requester, counter, receive_count, action, .. } = *item;
    let Outcome { state, failure_count, dead_letter } = outcome;
    let interruptions = interruptions_after(last.map_or(0, |last| last.interruptions), action);

    let is_detached = match action {
        SettleAction::Detach { .. }
        | SettleAction::ExtendDetached { .. }
        | SettleAction::Release { outcome: ReleaseOutcome::Requeue, .. } => true,
        // A renewal may still have been in flight when its lease was detached.
        SettleAction::Renew { .. } => last.is_some_and(|it| it.is_detached && it.matches(item)),
        _ => false,
    };

    let is_returned = match action {
        SettleAction::Return | SettleAction::Interrupt => true,
        // A worker runs only one suspect at a time. Behind the backlog, the others would need a pass
        // through the whole queue each.
        SettleAction::Release { outcome: ReleaseOutcome::Requeue, .. } => {
            is_suspect(interruptions, failure_count, max_failures)
        }
        _ => false,
    };

    Attempt {
        receive_count,
        failure_count,
        dead_letter,
        failure: failure_after(last, action, failure_count, now_ms),
        is_detached,
        is_returned,
        interruptions,
        ..Attempt::new(position, requester, counter, state).with_history(last)
    }
}

/// Returns whether an action leaves its lease active.
fn is_extension(action: SettleAction) -> bool {
    matches!(
        action,
        SettleAction::Extend { duration_ms: 1.. }
            | SettleAction::ExtendDetached { .. }
            | SettleAction::Renew { .. }
            | SettleAction::Detach { .. }
    )
}

/// Returns a message's [`Attempt::interruptions`] after a settlement (SuspectsAreDeliveredAlone).
fn interruptions_after(before: u8, action: SettleAction) -> u8 {
    match action {
        SettleAction::Interrupt
        | SettleAction::Release { outcome: ReleaseOutcome::Disconnected, .. } => {
            before.saturating_add(1)
        }
        // The consumer may not have started the message.
        SettleAction::Release { outcome: ReleaseOutcome::Requeue, delay_ms: None } => before,
        // A consumer that fails or postpones a message has survived it.
        SettleAction::Release { .. } => 0,
        _ => before,
    }
}

/// Returns the failure to record for a settlement that leaves the message with `failure_count`.
fn failure_after(
    last: Option<&Attempt>,
    action: SettleAction,
    failure_count: u32,
    now_ms: u64,
) -> Option<Failure> {
    let kind = match action {
        _ if last.is_some_and(|last| last.dead_letter.is_some()) => None,
        SettleAction::Release { outcome, .. } => match outcome {
            ReleaseOutcome::Failed | ReleaseOutcome::Poison => Some(FailureKind::Released),
            ReleaseOutcome::Disconnected => Some(FailureKind::Disconnected),
            ReleaseOutcome::Requeue => None,
        },
        _ => None,
    };
    if let Some(kind) = kind {
        return Some(Failure { kind, number: failure_count });
    }

    // An expired lease is not a failure if its holder extends or requeues it after all.
    let last = last?;
    last.last_failure(now_ms).filter(|it| it.number <= failure_count).or(last.failure)
}
