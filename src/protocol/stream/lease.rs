//! Leasing: picking messages from the head, voting on lease requests, and expiring leases.

use super::reader::{AttemptEntry, GrantEntry, MessageState, Reader};
use super::{Position, Stream};
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, DeadLetterRecord, LeaseState, decide_lease};
use crate::message::envelope::{DeadLetterReason, Envelope, StoredMessage};
use crate::op::{Change, Failures, LeaseOp, LeaseVote, Purpose, ReplicaError, SealScope};
use std::sync::Arc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::invariant;
use tertulia_base::rules::{Rule, rule_on};

/// Returns how long a replica enforces a lease of this duration: 2.5% longer than the lease holder
/// assumes, so that two clocks that each drift by 1% never allow a second lease holder [R20, R22].
#[must_use]
pub fn replica_lease_ms(duration_ms: u64) -> u64 {
    if rule_on(Rule::ReplicasAddLeaseMargin) { duration_ms + duration_ms / 40 } else { duration_ms }
}

/// A message taken from the head, with its payload if that is cached.
pub type PickedMessage = (Position, Option<StoredMessage>);

impl Stream {
    /// Processes a reader's expired leases, delays and TTLs. Returns the number of messages that
    /// became ready.
    pub fn wake(&mut self, id: SubscriptionId, now_ms: u64) -> usize {
        let Some(reader) = self.readers.get_mut(&id) else { return 0 };
        let mut due = Vec::new();
        while let Some((until_ms, dot)) = reader.leases.first().copied()
            && until_ms <= now_ms
        {
            reader.leases.pop_first();
            due.push(dot);
        }
        while let Some(dot) = reader.delays.pop_due(now_ms) {
            due.push(dot);
        }
        while let Some((expires_at_ms, dot)) = reader.expiries.first().copied()
            && expires_at_ms <= now_ms
        {
            reader.expiries.pop_first();
            due.push(dot);
        }
        let mut ready = 0;
        for dot in due {
            let meta = self.delivery_meta.get(&dot);
            let from_attempt = reader.attempts.get(&dot).map(|entry| entry.attempt.position);
            let from_identity = match dot {
                Dot::Keyed(key) => self.identities.get(key).map(|identity| (identity.hlc, dot)),
                Dot::Sequenced { .. } | Dot::Derived { .. } => None,
            };
            let from_meta = meta.map(|meta| (meta.hlc, dot));
            let from_deferral = reader.deferred.get(&dot).map(|(_, position)| *position);
            let Some(position) = from_attempt.or(from_meta).or(from_identity).or(from_deferral)
            else {
                continue;
            };
            let state = reader.message_state(position, meta, now_ms);
            if state == MessageState::Leased {
                continue;
            }
            let payload = reader.unindex(position);
            ready += usize::from(reader.index(position, payload, meta, now_ms));
            // A new replica may have learned of a dead-lettering while a lease was still
            // active [R49].
            let head = match state {
                MessageState::Dead => reader.leave_group(position, meta),
                _ => reader.unlock_group(position, meta),
            };
            if let Some(head) = head {
                ready +=
                    usize::from(reader.index(head, None, self.delivery_meta.get(&head.1), now_ms));
            }
        }
        ready
    }

    /// Takes up to `max` ready messages from the head. Other requests cannot get them until the
    /// caller grants or unpicks them, so it must do one or the other.
    pub fn pick(&mut self, id: SubscriptionId, max: usize, now_ms: u64) -> Vec<PickedMessage> {
        let Some(reader) = self.readers.get_mut(&id) else { return Vec::new() };
        let mut picked = Vec::new();
        while picked.len() < max
            && let Some((position, payload)) = reader.window.take()
        {
            let meta = self.delivery_meta.get(&position.1);
            if reader.message_state(position, meta, now_ms) == MessageState::Ready {
                picked.push((position, payload));
            } else {
                // The settings have changed since the message entered the window.
                reader.index(position, payload, meta, now_ms);
            }
        }
        picked
    }

    /// Picks up to `max` dead messages that no other request has picked, oldest first. They remain
    /// dead, but other requests cannot get them until they are granted or unpicked.
    pub fn pick_dead(&mut self, id: SubscriptionId, max: usize) -> Vec<PickedMessage> {
        let Some(reader) = self.readers.get_mut(&id) else { return Vec::new() };
        let available = reader.dead.difference(&reader.picked_dead).take(max).copied();
        let positions: Vec<Position> = available.collect();
        reader.picked_dead.extend(&positions);
        positions.into_iter().map(|position| (position, None)).collect()
    }

    /// Returns a picked message to the reader, unless it has since been settled or leased.
    pub fn unpick(
        &mut self,
        id: SubscriptionId,
        position: Position,
        payload: Option<StoredMessage>,
        now_ms: u64,
    ) {
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.picked_dead.remove(&position);
            reader.index(position, payload, self.delivery_meta.get(&position.1), now_ms);
            reader.window.move_to_front(position);
        }
    }

    /// Marks a picked message as expired, so that the broker drops it instead of delivering it.
    pub fn mark_expired(&mut self, id: SubscriptionId, position: Position, now_ms: u64) {
        if let Some(reader) = self.readers.get_mut(&id)
            && !matches!(
                reader.message_state(position, self.delivery_meta.get(&position.1), now_ms),
                MessageState::Settled | MessageState::Leased
            )
        {
            reader.unindex(position);
            reader.expired.insert(position);
        }
    }

    /// Returns up to `max` messages that the broker must drop or dead-letter, each with the action
    /// to take.
    #[must_use]
    pub fn due_for_maintenance(&self, id: SubscriptionId, max: usize) -> Vec<(Position, Purpose)> {
        let Some(reader) = self.readers.get(&id) else { return Vec::new() };
        let failed = reader.failed.iter().map(|position| (*position, Purpose::DeadLetter));
        let expired = reader.expired.iter().map(|position| (*position, Purpose::Expire));
        failed.chain(expired).take(max).collect()
    }

    /// Re-evaluates messages that the broker could neither drop nor dead-letter.
    pub fn reevaluate(&mut self, id: SubscriptionId, positions: &[Position], now_ms: u64) {
        for position in positions {
            let meta = self.delivery_meta.get(&position.1);
            let Some(reader) = self.readers.get_mut(&id) else { return };
            if reader.failed.contains(position) || reader.expired.contains(position) {
                let payload = reader.unindex(*position);
                reader.index(*position, payload, meta, now_ms);
            }
        }
    }

    /// Returns a message's redrive count and its failures since the last redrive.
    #[must_use]
    pub fn failures(&self, id: SubscriptionId, dot: Dot, now_ms: u64) -> Failures {
        let failures = |attempt: &Attempt| (attempt.redrives, attempt.failures(now_ms));
        self.attempt(id, dot).map(failures).unwrap_or_default()
    }

    /// Returns whether the broker has messages to drop or dead-letter.
    #[must_use]
    pub fn has_maintenance_due(&self, id: SubscriptionId) -> bool {
        let has_due = |reader: &Reader| !reader.failed.is_empty() || !reader.expired.is_empty();
        self.readers.get(&id).is_some_and(has_due)
    }

    /// Returns up to `max` dead messages after the given position, in ascending order.
    #[must_use]
    pub fn dead_positions(
        &self,
        id: SubscriptionId,
        after: Option<Position>,
        max: usize,
    ) -> Vec<Position> {
        use std::ops::Bound::{Excluded, Unbounded};
        let Some(reader) = self.readers.get(&id) else { return Vec::new() };
        let from = after.map_or(Unbounded, Excluded);
        reader.dead.range((from, Unbounded)).take(max).copied().collect()
    }

    /// Records that a disk scan after [`Stream::unread_after`] has started or was aborted. The scan
    /// may miss messages that arrive while it runs.
    pub fn set_reading(&mut self, id: SubscriptionId, is_reading: bool) {
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.window.set_reading(is_reading);
        }
    }

    /// Refills the window from a disk scan after [`Stream::unread_after`]. `scanned_to` is where
    /// the scan stopped, or `None` if it reached the end. Returns the number of ready messages
    /// added.
    pub fn refill(
        &mut self,
        id: SubscriptionId,
        positions: &[Position],
        scanned_to: Option<Position>,
        now_ms: u64,
    ) -> usize {
        let Some(reader) = self.readers.get_mut(&id) else { return 0 };
        let missed = reader.window.finish_scan(scanned_to);
        let mut ready = 0;
        for position in positions.iter().chain(&missed) {
            let meta = self.delivery_meta.get(&position.1);
            if reader.message_state(*position, meta, now_ms) == MessageState::Ready {
                reader.window.insert(*position, None);
                ready += 1;
            }
        }
        ready
    }

    /// Records that another replica rejects counters up to and including `above`.
    pub fn raise_counter(&mut self, id: SubscriptionId, above: u64) {
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.max_counter = reader.max_counter.max(above);
        }
    }

    /// Adopts a higher failure count from another replica. That replica would reject the message
    /// forever, and only a replica with the same count requests dead-lettering. Failures from
    /// before the last redrive are ignored.
    pub fn raise_failures(&mut self, id: SubscriptionId, dot: Dot, (redrives, count): Failures) {
        let reader = self.readers.get_mut(&id);
        if let Some(entry) = reader.and_then(|reader| reader.attempts.get_mut(&dot))
            && entry.attempt.redrives == redrives
        {
            entry.attempt.failure_count = entry.attempt.failure_count.max(count);
        }
    }

    /// Returns a counter higher than any that this replica has granted [R24].
    #[must_use]
    pub fn next_counter(&self, id: SubscriptionId) -> u64 {
        self.readers.get(&id).map_or(1, |reader| reader.max_counter.max(reader.floor) + 1)
    }

    /// Allocates a counter of `at_least` or more for a ballot of this node. Otherwise a request
    /// whose ballot this replica rejected would reuse the counter, and the withdrawal of the old
    /// ballot would revoke its new lease [R23].
    pub fn allocate_counter(&mut self, id: SubscriptionId, at_least: u64) -> u64 {
        let counter = self.next_counter(id).max(at_least);
        if rule_on(Rule::FencingTokensAreUnique) {
            self.raise_counter(id, counter);
        }
        counter
    }

    /// Votes on a lease request and records the grants.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Sealed`] if the stream is being deleted, and
    /// [`ReplicaError::NoReader`] if the reader is unknown.
    pub fn lease(
        &mut self,
        op: &LeaseOp,
        now_ms: u64,
        wall_ms: u64,
    ) -> Result<(Vec<LeaseVote>, Vec<Change>), ReplicaError> {
        self.check_seal(SealScope::All, op.header.record_version)?;
        if !self.has_reader(op.reader) {
            return Err(ReplicaError::NoReader);
        }
        let mut changes = Vec::new();
        let mut votes = Vec::with_capacity(op.dots.len());
        let mut granted = Vec::with_capacity(op.dots.len());
        for (i, item) in op.dots.iter().enumerate() {
            if let Some(envelope) = &item.envelope {
                self.store_replicated(
                    (envelope, &item.pending),
                    item.retained_from_ms,
                    now_ms,
                    &mut changes,
                );
            }
            let position = self.local_position(item.position);
            let reported = op.failures.get(i).copied().unwrap_or_default();
            let has_conflict = |it: &Arc<Envelope>| {
                !self.is_known(position.1) && self.key_conflict_vote(&it.header).is_some()
            };
            let vote = match item.envelope.as_ref().is_some_and(has_conflict) {
                true => LeaseVote::ContentConflict,
                false => self.vote_on_lease(position, op, reported, now_ms),
            };
            if let LeaseVote::Granted { receive_count, failure_count } = vote {
                let counts = (receive_count, failure_count);
                granted.push(self.new_attempt(position, op, counts, now_ms, wall_ms));
            }
            votes.push(vote);
        }
        // A retried ballot keeps its original expiry time, so that retries do not extend the lease.
        granted.retain(|a| !self.is_same_ballot(op.reader, a));
        if !granted.is_empty() {
            self.record_grant(op, granted, now_ms, &mut changes);
        }
        Ok((votes, changes))
    }

    fn new_attempt(
        &self,
        position: Position,
        op: &LeaseOp,
        (receive_count, failure_count): (u32, u32),
        now_ms: u64,
        wall_ms: u64,
    ) -> Attempt {
        let last = self.attempt(op.reader, position.1);
        let dead_letter = |reason| Some(DeadLetterRecord { reason, dead_lettered_ms: wall_ms });
        let (record, hold) = match op.purpose {
            Purpose::DeadLetter => (dead_letter(DeadLetterReason::MaxFailures), LeaseState::Dead),
            Purpose::DeadLetterExpired => {
                (dead_letter(DeadLetterReason::Expired), LeaseState::Dead)
            }
            Purpose::Deliver | Purpose::DeliverDead | Purpose::Expire | Purpose::Move => {
                let until_ms = now_ms.saturating_add(replica_lease_ms(op.duration_ms));
                (last.and_then(|last| last.dead_letter), LeaseState::Leased { until_ms })
            }
        };
        let next = Attempt {
            receive_count,
            failure_count,
            dead_letter: record,
            is_move: op.purpose == Purpose::Move,
            ..Attempt::new(position, op.requester, op.counter, hold).with_history(last)
        };
        self.readers.get(&op.reader).map_or(next, |reader| reader.with_change_time(next, now_ms))
    }

    fn vote_on_lease(
        &self,
        position: Position,
        op: &LeaseOp,
        reported: Failures,
        now_ms: u64,
    ) -> LeaseVote {
        let dot = position.1;
        // A grant requires the payload [R27], which a corrupt message lacks.
        let is_missing = !self.is_known(dot) || self.is_corrupt(position);
        if is_missing && rule_on(Rule::GrantsRequirePayload) {
            return LeaseVote::NeedsPayload;
        }
        let last = self.attempt(op.reader, dot);
        let reported =
            if reported.0 < last.map_or(0, |last| last.redrives) { 0 } else { reported.1 };
        let floor = self.readers.get(&op.reader).map_or(0, |reader| reader.floor);
        if self.is_withdrawn(op.reader, op.requester) {
            return LeaseVote::LowBallot { above: op.counter };
        }
        let is_retry = last.is_some_and(|a| {
            a.requester == op.requester
                && (a.counter == op.counter || !rule_on(Rule::NoDuplicateGrants))
        });
        let state = match self.message_state(op.reader, position, now_ms) {
            _ if is_missing => MessageState::Ready,
            state => state,
        };
        let may_preempt =
            !rule_on(Rule::MaintenanceRequiresLease) && matches!(op.purpose, Purpose::Expire);
        let is_eligible = match (op.purpose, state) {
            (_, MessageState::Settled) => return LeaseVote::Settled,
            (_, MessageState::Leased) if !is_retry && !may_preempt => {
                return LeaseVote::AlreadyLeased;
            }
            (Purpose::Deliver, MessageState::Blocked) if !is_retry => return LeaseVote::Blocked,
            (Purpose::Deliver, MessageState::Failed) if !is_retry => {
                return LeaseVote::Exhausted { failures: self.failures(op.reader, dot, now_ms) };
            }
            // The requester has read the message. The delivery metadata does not show whether
            // retention has expired.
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
            ) => is_retry || self.readers[&op.reader].rules.is_exhausted(reported),
            (Purpose::Deliver, MessageState::Delayed)
                if !rule_on(Rule::DeadlinesRequireMajority) =>
            {
                true
            }
            _ => is_retry,
        };
        if !is_eligible {
            let reader = self.readers.get(&op.reader).filter(|_| state == MessageState::Delayed);
            let due_ms =
                reader.map_or(0, |reader| reader.due_ms(dot, self.delivery_meta.get(&dot)));
            return LeaseVote::Ineligible { due_in_ms: due_ms.saturating_sub(now_ms) };
        }
        let last = last.filter(|_| !may_preempt);
        match decide_lease(last, floor, op.requester, op.counter, now_ms) {
            // Dead-lettering or dropping a message does not count as a delivery.
            LeaseVote::Granted { receive_count, failure_count }
                if !is_retry && !matches!(op.purpose, Purpose::Deliver | Purpose::DeliverDead) =>
            {
                let failure_count = failure_count.max(reported);
                LeaseVote::Granted { receive_count: receive_count - 1, failure_count }
            }
            vote => vote,
        }
    }

    fn is_same_ballot(&self, reader: SubscriptionId, attempt: &Attempt) -> bool {
        self.attempt(reader, attempt.position.1).is_some_and(|last| {
            last.counter == attempt.counter && last.requester == attempt.requester
        })
    }

    /// Writes the request's grant row. It replaces the row of the request's earlier ballots and
    /// keeps the messages that are still in that row.
    fn record_grant(
        &mut self,
        op: &LeaseOp,
        granted: Vec<Attempt>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let count = granted.len();
        for attempt in &granted {
            self.start_attempt(op.reader, *attempt, Some(op.requester), now_ms, changes);
        }
        let Some(reader) = self.readers.get_mut(&op.reader) else { return };
        reader.max_counter = reader.max_counter.max(op.counter);
        let is_repeated = reader.grants.contains_key(&op.requester);
        let attempts = if is_repeated { reader.granted_attempts(op.requester) } else { granted };
        let counter = op.counter;
        let new_grant = || GrantEntry {
            counter,
            message_count: 0,
            holder: op.holder.as_str().into(),
            unchecked_since_ms: Some(now_ms),
        };
        let grant = reader.grants.entry(op.requester).or_insert_with(new_grant);
        // A keyed receive retries with higher counters.
        grant.counter = grant.counter.max(counter);
        grant.message_count += count;
        let row = reader.grant_row(op.requester, attempts);
        changes.extend(row.map(|row| Change::PutGrant(op.reader, op.requester, row)));
    }

    /// Starts a new attempt for a message, replacing its previous attempt.
    pub(super) fn start_attempt(
        &mut self,
        id: SubscriptionId,
        attempt: Attempt,
        grant: Option<RequesterId>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let (position, dot) = (attempt.position, attempt.position.1);
        let Some(reader) = self.readers.get_mut(&id) else { return };
        let has_payload = reader.pending.contains(dot) || !rule_on(Rule::GrantsRequirePayload);
        invariant!(has_payload, "R27", "granted {dot} without having its payload");
        reader.unindex(position);
        let old = reader.attempts.get(&dot);
        let has_reason = old.is_some_and(|old| old.has_reason);
        let displaced = old.filter(|_| grant.is_some()).map(|old| Box::new(old.attempt));
        let has_row = grant.is_none();
        let entry =
            AttemptEntry { attempt, has_row, is_extended: has_row, has_reason, grant, displaced };
        if let Some(old) = reader.attempts.insert(dot, entry) {
            let is_increasing =
                !rule_on(Rule::FencingTokensIncrease) || old.attempt.counter < attempt.counter;
            invariant!(is_increasing, "R24", "the fencing token of {dot} did not increase");
            if old.has_row && grant.is_some() {
                changes.push(Change::DeleteAttempt(id, dot));
            }
            reader.leave_grant(old.grant, changes);
        }
        if grant.is_none() {
            changes.push(Change::PutAttempt(id, dot, attempt));
        }
        reader.lock_group(&attempt, self.delivery_meta.get(&dot), now_ms);
        self.reindex(id, position, now_ms);
    }

    /// Indexes a message again after its attempt has changed. If the message is now dead, the next
    /// message of its group is unblocked.
    pub(super) fn reindex(&mut self, id: SubscriptionId, position: Position, now_ms: u64) {
        let meta = self.delivery_meta.get(&position.1);
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.index(position, None, meta, now_ms);
        let state = reader.message_state(position, meta, now_ms);
        if state != MessageState::Leased
            && let Some(head) = reader.unlock_group(position, meta)
        {
            reader.index(head, None, self.delivery_meta.get(&head.1), now_ms);
        }
        if state == MessageState::Dead
            && let Some(next) = reader.leave_group(position, meta)
        {
            reader.index(next, None, self.delivery_meta.get(&next.1), now_ms);
        }
    }

    /// Returns the attempts that are still leased to a request. A retried keyed receive returns
    /// these messages [F26].
    #[must_use]
    pub fn leased_to(
        &self,
        id: SubscriptionId,
        requester: RequesterId,
        now_ms: u64,
    ) -> Vec<Attempt> {
        let Some(reader) = self.readers.get(&id) else { return Vec::new() };
        let attempts = reader.attempts.values().map(|entry| entry.attempt);
        attempts.filter(|a| a.requester.is_attempt_of(requester) && a.is_leased(now_ms)).collect()
    }
}
