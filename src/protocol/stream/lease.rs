//! Leasing: picking at the head, granting by the rule, letting leases lapse.

use super::reader::{Live, OpenGrant, Reader, Standing};
use super::{Place, Stream};
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, Death, Hold, judge_lease};
use crate::message::envelope::{DeathReason, Envelope, Kept};
use crate::op::{Change, Closes, Failures, LeaseOp, LeaseVote, Purpose, ReplicaRefusal};
use std::sync::Arc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::invariant;
use tertulia_base::rules::{Rule, rule_on};

/// How long a replica holds a lease of this duration: 2.5 % longer than its holder believes, so
/// that two clocks each 1 % off never let a second holder in [R20, R22].
#[must_use]
pub fn held_ms(duration_ms: u64) -> u64 {
    if rule_on(Rule::ReplicasCountLeasesLonger) {
        duration_ms + duration_ms / 40
    } else {
        duration_ms
    }
}

/// A message taken from the head, and its payload while that is in memory.
pub type PickedMessage = (Place, Option<Kept>);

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
        while let Some(dot) = reader.waits.pop_due(now_ms) {
            due.push(dot);
        }
        while let Some((ends_ms, dot)) = reader.ends.first().copied()
            && ends_ms <= now_ms
        {
            reader.ends.pop_first();
            due.push(dot);
        }
        let mut ready = 0;
        for dot in due {
            let mark = self.marks.get(&dot);
            let attempted = reader.attempts.get(&dot).map(|live| live.attempt.place);
            let keyed = match dot {
                Dot::Keyed(key) => self.identities.get(key).map(|identity| (identity.hlc, dot)),
                Dot::Minted { .. } | Dot::Derived { .. } => None,
            };
            let marked = mark.map(|mark| (mark.hlc, dot));
            let aside = reader.aside.get(&dot).map(|(_, place)| *place);
            let Some(place) = attempted.or(marked).or(keyed).or(aside) else { continue };
            let standing = reader.standing(place, mark, now_ms);
            if standing == Standing::Leased {
                continue;
            }
            let payload = reader.unseat(place);
            ready += usize::from(reader.seat(place, payload, mark, now_ms));
            // A new replica may have learnt of a death while a lease still ran [R49].
            let head = match standing {
                Standing::Dead => reader.leave_group(place, mark),
                _ => reader.comes_back(place, mark),
            };
            if let Some(head) = head {
                ready += usize::from(reader.seat(head, None, self.marks.get(&head.1), now_ms));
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
            && let Some((place, payload)) = reader.window.take()
        {
            let mark = self.marks.get(&place.1);
            if reader.standing(place, mark, now_ms) == Standing::Ready {
                picked.push((place, payload));
            } else {
                // The settings have changed since it was put there.
                reader.seat(place, payload, mark, now_ms);
            }
        }
        picked
    }

    /// Takes up to `max` dead messages that no other request has picked, the oldest first. They stay among
    /// the dead, but no other request gets them until they are granted or put back.
    pub fn pick_dead(&mut self, id: SubscriptionId, max: usize) -> Vec<PickedMessage> {
        let Some(reader) = self.readers.get_mut(&id) else { return Vec::new() };
        let free = reader.dead.difference(&reader.picked_dead).take(max).copied();
        let places: Vec<Place> = free.collect();
        reader.picked_dead.extend(&places);
        places.into_iter().map(|place| (place, None)).collect()
    }

    /// Puts a picked message back, unless it was settled or leased meanwhile.
    pub fn unpick(&mut self, id: SubscriptionId, place: Place, payload: Option<Kept>, now_ms: u64) {
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.picked_dead.remove(&place);
            reader.seat(place, payload, self.marks.get(&place.1), now_ms);
            reader.window.hurry(place);
        }
    }

    /// Marks a picked message as expired: the broker drops it instead of handing it out.
    pub fn doom(&mut self, id: SubscriptionId, place: Place, now_ms: u64) {
        if let Some(reader) = self.readers.get_mut(&id)
            && !matches!(
                reader.standing(place, self.marks.get(&place.1), now_ms),
                Standing::Settled | Standing::Leased
            )
        {
            reader.unseat(place);
            reader.expired.insert(place);
        }
    }

    /// Messages that the broker has to drop or to bury, and which of the two.
    #[must_use]
    pub fn doomed(&self, id: SubscriptionId, max: usize) -> Vec<(Place, Purpose)> {
        let Some(reader) = self.readers.get(&id) else { return Vec::new() };
        let failed = reader.failed.iter().map(|place| (*place, Purpose::Bury));
        let expired = reader.expired.iter().map(|place| (*place, Purpose::Expire));
        failed.chain(expired).take(max).collect()
    }

    /// Judges messages anew that the broker could neither drop nor bury.
    pub fn reconsider(&mut self, id: SubscriptionId, places: &[Place], now_ms: u64) {
        for place in places {
            let mark = self.marks.get(&place.1);
            let Some(reader) = self.readers.get_mut(&id) else { return };
            if reader.failed.contains(place) || reader.expired.contains(place) {
                let payload = reader.unseat(*place);
                reader.seat(*place, payload, mark, now_ms);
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
    pub fn has_doomed(&self, id: SubscriptionId) -> bool {
        let is_doomed = |reader: &Reader| !reader.failed.is_empty() || !reader.expired.is_empty();
        self.readers.get(&id).is_some_and(is_doomed)
    }

    /// Up to `max` dead messages after a place, rising.
    #[must_use]
    pub fn dead(&self, id: SubscriptionId, after: Option<Place>, max: usize) -> Vec<Place> {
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

    /// Takes in what a scan of the disk found after [`Stream::unread_after`]. `to`: how far it
    /// went, `None` when it met the end. Returns how many messages are ready.
    pub fn refill(
        &mut self,
        id: SubscriptionId,
        places: &[Place],
        to: Option<Place>,
        now_ms: u64,
    ) -> usize {
        let Some(reader) = self.readers.get_mut(&id) else { return 0 };
        let missed = reader.window.scanned_to(to);
        let mut ready = 0;
        for place in places.iter().chain(&missed) {
            let mark = self.marks.get(&place.1);
            if reader.standing(*place, mark, now_ms) == Standing::Ready {
                reader.window.put_back(*place, None);
                ready += 1;
            }
        }
        ready
    }

    /// Notes that another replica refuses counters up to this one.
    pub fn raise(&mut self, id: SubscriptionId, above: u64) {
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.top = reader.top.max(above);
        }
    }

    /// Notes that another replica counted more failures. It would refuse the message for ever, and only a
    /// replica that counts as many asks to bury it. Failures from before the last redrive do not count.
    pub fn raise_failures(&mut self, id: SubscriptionId, dot: Dot, (redrives, count): Failures) {
        let reader = self.readers.get_mut(&id);
        if let Some(live) = reader.and_then(|reader| reader.attempts.get_mut(&dot))
            && live.attempt.redrives == redrives
        {
            live.attempt.failure_count = live.attempt.failure_count.max(count);
        }
    }

    /// A counter above every one granted here [R24].
    #[must_use]
    pub fn next_counter(&self, id: SubscriptionId) -> u64 {
        self.readers.get(&id).map_or(1, |reader| reader.top.max(reader.floor) + 1)
    }

    /// Uses up a counter of `at_least` or more for a ballot of this node. Without that, a request whose ballot
    /// this replica refused would draw it again, and lose its new lease to the old ballot's withdrawal [R23].
    pub fn draw_counter(&mut self, id: SubscriptionId, at_least: u64) -> u64 {
        let counter = self.next_counter(id).max(at_least);
        if rule_on(Rule::FencesAreDrawnOnce) {
            self.raise(id, counter);
        }
        counter
    }

    /// Votes on a lease and remembers what it granted.
    ///
    /// # Errors
    /// [`ReplicaRefusal::Sealed`] when the stream is being deleted; [`ReplicaRefusal::NoReader`].
    pub fn lease(
        &mut self,
        op: &LeaseOp,
        now_ms: u64,
        wall_ms: u64,
    ) -> Result<(Vec<LeaseVote>, Vec<Change>), ReplicaRefusal> {
        self.open_for(Closes::All, op.header.record_version)?;
        if !self.has_reader(op.reader) {
            return Err(ReplicaRefusal::NoReader);
        }
        let mut changes = Vec::new();
        let mut votes = Vec::with_capacity(op.dots.len());
        let mut granted = Vec::with_capacity(op.dots.len());
        for (i, wanted) in op.dots.iter().enumerate() {
            if let Some(envelope) = &wanted.envelope {
                self.keep_brought(
                    (envelope, &wanted.open),
                    wanted.retained_from_ms,
                    now_ms,
                    &mut changes,
                );
            }
            let place = self.own_place(wanted.place);
            let told = op.failures.get(i).copied().unwrap_or_default();
            let has_rival = |it: &Arc<Envelope>| {
                !self.is_known(place.1) && self.key_taken(&it.header).is_some()
            };
            let vote = match wanted.envelope.as_ref().is_some_and(has_rival) {
                true => LeaseVote::OtherContent,
                false => self.judge(place, op, told, now_ms),
            };
            if let LeaseVote::Granted { receive_count, failure_count } = vote {
                let counts = (receive_count, failure_count);
                granted.push(self.attempt_of(place, op, counts, now_ms, wall_ms));
            }
            votes.push(vote);
        }
        // A repeated ballot keeps the end of its first lease: asking twice does not lengthen it.
        granted.retain(|a| !self.is_same_ballot(op.reader, a));
        if !granted.is_empty() {
            self.remember(op, granted, now_ms, &mut changes);
        }
        Ok((votes, changes))
    }

    fn attempt_of(
        &self,
        place: Place,
        op: &LeaseOp,
        (receive_count, failure_count): (u32, u32),
        now_ms: u64,
        wall_ms: u64,
    ) -> Attempt {
        let last = self.attempt(op.reader, place.1);
        let died = |reason| Some(Death { reason, died_ms: wall_ms });
        let (death, hold) = match op.purpose {
            Purpose::Bury => (died(DeathReason::MaxFailures), Hold::Dead),
            Purpose::BuryExpired => (died(DeathReason::Expired), Hold::Dead),
            Purpose::Deliver | Purpose::DeliverDead | Purpose::Expire | Purpose::Move => {
                let until_ms = now_ms.saturating_add(held_ms(op.duration_ms));
                (last.and_then(|last| last.death), Hold::Leased { until_ms })
            }
        };
        let next = Attempt {
            receive_count,
            failure_count,
            death,
            is_move: op.purpose == Purpose::Move,
            ..Attempt::new(place, op.requester, op.counter, hold).following(last)
        };
        self.readers.get(&op.reader).map_or(next, |reader| reader.dated(next, now_ms))
    }

    fn judge(&self, place: Place, op: &LeaseOp, told: Failures, now_ms: u64) -> LeaseVote {
        let dot = place.1;
        // A grant implies the payload [R27]: a hole has none.
        let lacks = !self.is_known(dot) || self.is_hole(place);
        if lacks && rule_on(Rule::GrantsNeedPayload) {
            return LeaseVote::NeedsPayload;
        }
        let last = self.attempt(op.reader, dot);
        let told = if told.0 < last.map_or(0, |last| last.redrives) { 0 } else { told.1 };
        let floor = self.readers.get(&op.reader).map_or(0, |reader| reader.floor);
        if self.is_withdrawn(op.reader, op.requester) {
            return LeaseVote::LowBallot { above: op.counter };
        }
        let same = last.is_some_and(|a| {
            a.requester == op.requester
                && (a.counter == op.counter || !rule_on(Rule::NoGrantOverOwnLease))
        });
        let standing = match self.standing(op.reader, place, now_ms) {
            _ if lacks => Standing::Ready,
            standing => standing,
        };
        let may_take = !rule_on(Rule::BrokerLeasesToo) && matches!(op.purpose, Purpose::Expire);
        let fits = match (op.purpose, standing) {
            (_, Standing::Settled) => return LeaseVote::Settled,
            (_, Standing::Leased) if !same && !may_take => return LeaseVote::Held,
            (Purpose::Deliver, Standing::Blocked) if !same => return LeaseVote::Blocked,
            (Purpose::Deliver, Standing::Failed) if !same => {
                return LeaseVote::Exhausted { failures: self.failures(op.reader, dot, now_ms) };
            }
            // The requester has read the message itself: its marks do not show that its retention is over.
            (Purpose::Expire, _) => true,
            (Purpose::Move, standing) => same || standing != Standing::Expired,
            (Purpose::BuryExpired, standing) => same || standing != Standing::Dead,
            (Purpose::Deliver, Standing::Ready)
            | (Purpose::DeliverDead, Standing::Dead)
            | (Purpose::Bury, Standing::Failed) => true,
            // The requester may know of failures that this replica missed.
            (Purpose::Bury, Standing::Ready | Standing::Delayed | Standing::Blocked) => {
                same || self.readers[&op.reader].rules.is_too_many(told)
            }
            (Purpose::Deliver, Standing::Delayed) if !rule_on(Rule::MajorityOfClocksDecides) => {
                true
            }
            _ => same,
        };
        if !fits {
            let reader = self.readers.get(&op.reader).filter(|_| standing == Standing::Delayed);
            let due_ms = reader.map_or(0, |reader| reader.due_ms(dot, self.marks.get(&dot)));
            return LeaseVote::NotFit { due_in_ms: due_ms.saturating_sub(now_ms) };
        }
        let last = last.filter(|_| !may_take);
        match judge_lease(last, floor, op.requester, op.counter, now_ms) {
            // To bury or to drop a message is no delivery, and is not counted as one.
            LeaseVote::Granted { receive_count, failure_count }
                if !same && !matches!(op.purpose, Purpose::Deliver | Purpose::DeliverDead) =>
            {
                let failure_count = failure_count.max(told);
                LeaseVote::Granted { receive_count: receive_count - 1, failure_count }
            }
            vote => vote,
        }
    }

    fn is_same_ballot(&self, reader: SubscriptionId, attempt: &Attempt) -> bool {
        self.attempt(reader, attempt.place.1).is_some_and(|last| {
            last.counter == attempt.counter && last.requester == attempt.requester
        })
    }

    /// Writes one row per request. It replaces the row of the request's earlier ballots, with the messages
    /// that were granted by them and are still in it.
    fn remember(
        &mut self,
        op: &LeaseOp,
        granted: Vec<Attempt>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let open = granted.len();
        for attempt in &granted {
            self.begin(op.reader, *attempt, Some(op.requester), now_ms, changes);
        }
        let Some(reader) = self.readers.get_mut(&op.reader) else { return };
        reader.top = reader.top.max(op.counter);
        let is_repeated = reader.grants.contains_key(&op.requester);
        let attempts = if is_repeated { reader.granted(op.requester) } else { granted };
        let counter = op.counter;
        let new = || OpenGrant {
            counter,
            open: 0,
            holder: op.holder.as_str().into(),
            unchecked_since_ms: Some(now_ms),
        };
        let grant = reader.grants.entry(op.requester).or_insert_with(new);
        // A keyed receive asks again with higher counters.
        grant.counter = grant.counter.max(counter);
        grant.open += open;
        let row = reader.grant_row(op.requester, attempts);
        changes.extend(row.map(|row| Change::PutGrant(op.reader, op.requester, row)));
    }

    /// A lease begins: the message leaves its place and whatever attempt it was in.
    pub(super) fn begin(
        &mut self,
        id: SubscriptionId,
        attempt: Attempt,
        grant: Option<RequesterId>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let (place, dot) = (attempt.place, attempt.place.1);
        let Some(reader) = self.readers.get_mut(&id) else { return };
        let has_payload = reader.open.contains(dot) || !rule_on(Rule::GrantsNeedPayload);
        invariant!(has_payload, "R27", "a grant of {dot} without its payload");
        reader.unseat(place);
        let old = reader.attempts.get(&dot);
        let has_reason = old.is_some_and(|old| old.has_reason);
        let displaced = old.filter(|_| grant.is_some()).map(|old| Box::new(old.attempt));
        let has_row = grant.is_none();
        let live = Live { attempt, has_row, is_extended: has_row, has_reason, grant, displaced };
        if let Some(old) = reader.attempts.insert(dot, live) {
            let rises = !rule_on(Rule::FencesRise) || old.attempt.counter < attempt.counter;
            invariant!(rises, "R24", "the fence of {dot} falls");
            if old.has_row && grant.is_some() {
                changes.push(Change::DeleteAttempt(id, dot));
            }
            reader.leave_grant(old.grant, changes);
        }
        if grant.is_none() {
            changes.push(Change::PutAttempt(id, dot, attempt));
        }
        reader.goes_out(&attempt, self.marks.get(&dot), now_ms);
        self.reseat(id, place, now_ms);
    }

    /// Puts a message whose attempt has changed where it belongs now. If it died, the next message of its
    /// group becomes free.
    pub(super) fn reseat(&mut self, id: SubscriptionId, place: Place, now_ms: u64) {
        let mark = self.marks.get(&place.1);
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.seat(place, None, mark, now_ms);
        let standing = reader.standing(place, mark, now_ms);
        if standing != Standing::Leased
            && let Some(head) = reader.comes_back(place, mark)
        {
            reader.seat(head, None, self.marks.get(&head.1), now_ms);
        }
        if standing == Standing::Dead
            && let Some(next) = reader.leave_group(place, mark)
        {
            reader.seat(next, None, self.marks.get(&next.1), now_ms);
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
        let held = reader.attempts.values().map(|live| live.attempt);
        held.filter(|a| a.requester.is_try_of(requester) && a.is_held(now_ms)).collect()
    }
}
