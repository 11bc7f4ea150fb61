//! Leasing: picking at the head, granting by the rule, letting leases lapse.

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

/// How long a replica holds a lease of this duration: 2.5 % longer than its holder believes, so
/// that two clocks each 1 % off never let a second holder in [R20, R22].
#[must_use]
pub fn replica_lease_ms(duration_ms: u64) -> u64 {
    if rule_on(Rule::ReplicasAddLeaseMargin) { duration_ms + duration_ms / 40 } else { duration_ms }
}

/// A message taken from the head, and its payload while that is in memory.
pub type PickedMessage = (Position, Option<StoredMessage>);

impl Stream {
    /// Lets time pass for a reader: leases lapse, pauses end, messages expire. Returns how many messages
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
            // A new replica may have learnt of a death while a lease still ran [R49].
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

    /// Takes up to `max` ready messages from the head. No other request gets them until they are granted or
    /// put back: the caller must do one of the two.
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
                // The settings have changed since it was put there.
                reader.index(position, payload, meta, now_ms);
            }
        }
        picked
    }

    /// Takes up to `max` dead messages that no other request has picked, the oldest first. They stay among
    /// the dead, but no other request gets them until they are granted or put back.
    pub fn pick_dead(&mut self, id: SubscriptionId, max: usize) -> Vec<PickedMessage> {
        let Some(reader) = self.readers.get_mut(&id) else { return Vec::new() };
        let available = reader.dead.difference(&reader.picked_dead).take(max).copied();
        let positions: Vec<Position> = available.collect();
        reader.picked_dead.extend(&positions);
        positions.into_iter().map(|position| (position, None)).collect()
    }

    /// Puts a picked message back, unless it was settled or leased meanwhile.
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

    /// Marks a picked message as expired: the broker drops it instead of handing it out.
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

    /// Messages that the broker has to drop or to bury, and which of the two.
    #[must_use]
    pub fn due_for_maintenance(&self, id: SubscriptionId, max: usize) -> Vec<(Position, Purpose)> {
        let Some(reader) = self.readers.get(&id) else { return Vec::new() };
        let failed = reader.failed.iter().map(|position| (*position, Purpose::DeadLetter));
        let expired = reader.expired.iter().map(|position| (*position, Purpose::Expire));
        failed.chain(expired).take(max).collect()
    }

    /// Judges messages anew that the broker could neither drop nor bury.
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

    /// How often a message has failed.
    #[must_use]
    pub fn failures(&self, id: SubscriptionId, dot: Dot, now_ms: u64) -> Failures {
        let failures = |attempt: &Attempt| (attempt.redrives, attempt.failures(now_ms));
        self.attempt(id, dot).map(failures).unwrap_or_default()
    }

    /// Whether the broker has something to drop or to bury.
    #[must_use]
    pub fn has_maintenance_due(&self, id: SubscriptionId) -> bool {
        let has_due = |reader: &Reader| !reader.failed.is_empty() || !reader.expired.is_empty();
        self.readers.get(&id).is_some_and(has_due)
    }

    /// Up to `max` dead messages after a place, rising.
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

    /// Notes that a read of the disk after [`Stream::unread_after`] begins, or that it was given up. The
    /// read may miss messages that arrive meanwhile.
    pub fn set_reading(&mut self, id: SubscriptionId, is_reading: bool) {
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.window.set_reading(is_reading);
        }
    }

    /// Takes in what a scan of the disk found after [`Stream::unread_after`]. `scanned_to`: how far it
    /// went, `None` when it met the end. Returns how many messages are ready.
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

    /// Notes that another replica refuses counters up to this one.
    pub fn raise_counter(&mut self, id: SubscriptionId, above: u64) {
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.max_counter = reader.max_counter.max(above);
        }
    }

    /// Notes that another replica counted more failures. It would refuse the message for ever, and only a
    /// replica that counts as many asks to bury it. Failures from before the last redrive do not count.
    pub fn raise_failures(&mut self, id: SubscriptionId, dot: Dot, (redrives, count): Failures) {
        let reader = self.readers.get_mut(&id);
        if let Some(entry) = reader.and_then(|reader| reader.attempts.get_mut(&dot))
            && entry.attempt.redrives == redrives
        {
            entry.attempt.failure_count = entry.attempt.failure_count.max(count);
        }
    }

    /// A counter above every one granted here [R24].
    #[must_use]
    pub fn next_counter(&self, id: SubscriptionId) -> u64 {
        self.readers.get(&id).map_or(1, |reader| reader.max_counter.max(reader.floor) + 1)
    }

    /// Uses up a counter of `at_least` or more for a ballot of this node. Without that, a request whose ballot
    /// this replica refused would draw it again, and lose its new lease to the old ballot's withdrawal [R23].
    pub fn allocate_counter(&mut self, id: SubscriptionId, at_least: u64) -> u64 {
        let counter = self.next_counter(id).max(at_least);
        if rule_on(Rule::FencingTokensAreUnique) {
            self.raise_counter(id, counter);
        }
        counter
    }

    /// Votes on a lease and remembers what it granted.
    ///
    /// # Errors
    /// [`ReplicaError::Sealed`] when the stream is being deleted; [`ReplicaError::NoReader`].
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
        // A repeated ballot keeps the end of its first lease: asking twice does not lengthen it.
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
        // A grant implies the payload [R27]: a hole has none.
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
            // The requester has read the message itself: its marks do not show that its retention is over.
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
            // To bury or to drop a message is no delivery, and is not counted as one.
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

    /// Writes one row per request. It replaces the row of the request's earlier ballots, with the messages
    /// that were granted by them and are still in it.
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
        // A keyed receive asks again with higher counters.
        grant.counter = grant.counter.max(counter);
        grant.message_count += count;
        let row = reader.grant_row(op.requester, attempts);
        changes.extend(row.map(|row| Change::PutGrant(op.reader, op.requester, row)));
    }

    /// A lease begins: the message leaves its place and whatever attempt it was in.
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

    /// Puts a message whose attempt has changed where it belongs now. If it died, the next message of its
    /// group becomes free.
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

    /// The messages that a request still has under lease: a repeated keyed receive returns them [F26].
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
