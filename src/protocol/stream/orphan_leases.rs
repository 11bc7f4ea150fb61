//! Grants without a holder: the requester died, or its answer was lost, before a majority granted. Such a
//! grant hides its messages at this replica until it runs out. An old one is checked with the other
//! replicas: each that has no lease of the request first durably refuses its ballot, and then reports that.
//! When so many refuse it that no majority can have it, the grant is dropped [F10].

use super::reader::{AttemptEntry, GrantEntry, Reader};
use super::settle::SettleContext;
use super::{Position, Stream};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, LeaseState};
use crate::op::{Change, ReplicaError, SettleAction, SettleItem};
use std::collections::BTreeSet;
use std::ops::Bound;
use tertulia_base::ids::{Incarnation, NodeId, RequesterId, SubscriptionId};
use tertulia_base::limits::{OPERATION_TIMEOUT, WITHDRAWN_REQUESTS_MAX};
use tertulia_base::rules::{Rule, rule_on};

/// How long a withdrawn request is remembered: longer than any part of it can be under way [R54].
const WITHDRAWN_TTL_MS: u64 = 2 * OPERATION_TIMEOUT.as_secs() * 1_000;

/// No dot is before it.
const MIN_DOT: Dot = Dot::Sequenced { node: NodeId(0), incarnation: Incarnation(0), seq: 0 };

impl Stream {
    /// Grants from before a time that were not checked yet.
    #[must_use]
    pub fn unchecked_grants(
        &self,
        before_ms: u64,
        now_ms: u64,
        max: usize,
    ) -> Vec<(SubscriptionId, RequesterId, u64)> {
        let reader_grants = |(id, reader): (&SubscriptionId, &Reader)| {
            let is_old = |grant: &GrantEntry| {
                grant.unchecked_since_ms.is_some_and(|since| since <= before_ms)
            };
            let mut old: Vec<_> = reader.grants.iter().filter(|(_, grant)| is_old(grant)).collect();
            if !old.is_empty() {
                // One walk over the attempts for all grants.
                let holders = reader.lease_holders(now_ms);
                old.retain(|(requester, _)| holders.contains(requester));
            }
            let ballot =
                |(requester, grant): (&RequesterId, &GrantEntry)| (*id, *requester, grant.counter);
            old.into_iter().map(ballot).collect::<Vec<_>>()
        };
        self.readers.iter().flat_map(reader_grants).take(max).collect()
    }

    /// Refuses a ballot for ever, unless a lease of that request runs here. Returns whether it is refused.
    pub fn reject_ballot(
        &mut self,
        id: SubscriptionId,
        (requester, counter): (RequesterId, u64),
        now_ms: u64,
    ) -> (bool, Vec<Change>) {
        let Some(reader) = self.readers.get_mut(&id) else { return (false, Vec::new()) };
        if reader.has_lease(requester, now_ms) {
            return (false, Vec::new());
        }
        if reader.floor >= counter {
            return (true, Vec::new());
        }
        if rule_on(Rule::RejectAbandonedBallots) {
            reader.floor = counter;
        }
        (true, vec![Change::PutReader(id)])
    }

    /// Notes that a grant was checked. `unchecked_since_ms`: it counts as unchecked since then, as some replica did
    /// not answer.
    pub fn mark_grant_checked(
        &mut self,
        id: SubscriptionId,
        requester: RequesterId,
        unchecked_since_ms: Option<u64>,
    ) {
        let reader = self.readers.get_mut(&id);
        if let Some(grant) = reader.and_then(|reader| reader.grants.get_mut(&requester)) {
            grant.unchecked_since_ms = unchecked_since_ms;
        }
    }

    /// Drops a grant that no majority can have: its messages are free again. Keeps those whose lease was
    /// extended since the check: a majority has counted that, so a consumer holds them [G3].
    pub fn drop_grant(
        &mut self,
        id: SubscriptionId,
        (requester, counter): (RequesterId, u64),
        now_ms: u64,
    ) -> Vec<Change> {
        self.undo_grants(id, now_ms, |entry| {
            let attempt = &entry.attempt;
            attempt.requester == requester && attempt.counter <= counter && !entry.has_row
        })
    }

    /// Up to `max` messages under leases that end after a given time. Each call returns the next ones, and
    /// begins anew after the last.
    pub fn next_long_leases(&mut self, id: SubscriptionId, beyond_ms: u64, max: usize) -> DotSet {
        let Some(reader) = self.readers.get_mut(&id) else { return DotSet::new() };
        let last = reader.lease_check_cursor.filter(|last| last.0 > beyond_ms);
        let from = last.map_or(Bound::Included((beyond_ms, MIN_DOT)), Bound::Excluded);
        let next = reader.leases.range((from, Bound::Unbounded)).take(max);
        let next: Vec<(u64, Dot)> = next.copied().collect();
        reader.lease_check_cursor = next.last().filter(|_| next.len() == max).copied();
        next.into_iter().map(|(_, dot)| dot).collect()
    }

    /// Ends leases that were released at another replica, or by which their messages died there. Their
    /// holders have given them up, whether or not a majority knows it [R29].
    pub fn merge_releases(
        &mut self,
        id: SubscriptionId,
        remote: &[Attempt],
        now_ms: u64,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        for remote in remote {
            let position = self.local_position(remote.position);
            let is_same_lease = |local: &&Attempt| {
                (local.requester, local.counter) == (remote.requester, remote.counter)
                    && local.is_leased(now_ms)
            };
            if self.attempt(id, position.1).filter(is_same_lease).is_none() {
                continue;
            }
            // Other replicas may have it paused: their votes on the next lease say for how long [F11].
            let hold = match remote.state {
                LeaseState::Leased { .. } => continue,
                LeaseState::Released { .. } => LeaseState::Released { ready_ms: now_ms },
                LeaseState::Dead => LeaseState::Dead,
            };
            let Attempt { requester, counter, receive_count, failure_count, .. } = *remote;
            let action = SettleAction::Withdraw;
            let item =
                SettleItem { position, requester, counter, receive_count, failure_count, action };
            let counts = (receive_count, failure_count);
            let mut ctx = SettleContext::for_repair(id, now_ms, &mut changes);
            self.update_attempt(&item, hold, counts, remote.dead_letter, &mut ctx);
        }
        changes
    }

    fn undo_grants(
        &mut self,
        id: SubscriptionId,
        now_ms: u64,
        should_undo: impl Fn(&AttemptEntry) -> bool,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        let Some(reader) = self.readers.get(&id) else { return changes };
        let leased = reader.attempts.values().filter(|entry| entry.attempt.is_leased(now_ms));
        let undone: Vec<Position> =
            leased.filter(|entry| should_undo(entry)).map(|entry| entry.attempt.position).collect();
        for position in undone {
            self.undo_grant(id, position, now_ms, &mut changes);
        }
        changes
    }

    /// Undoes all grants of a request whose answer was lost, as if they had never been made, and grants it
    /// nothing more [R25].
    ///
    /// # Errors
    /// [`ReplicaError::Overloaded`] when too many are remembered.
    pub fn withdraw_request(
        &mut self,
        id: SubscriptionId,
        requester: RequesterId,
        now_ms: u64,
    ) -> Result<Vec<Change>, ReplicaError> {
        let Some(reader) = self.readers.get_mut(&id) else { return Ok(Vec::new()) };
        reader.withdrawn.retain(|_, until_ms| *until_ms > now_ms);
        if reader.withdrawn.len() >= WITHDRAWN_REQUESTS_MAX {
            return Err(ReplicaError::Overloaded);
        }
        reader.withdrawn.insert(requester, now_ms.saturating_add(WITHDRAWN_TTL_MS));
        Ok(self.undo_grants(id, now_ms, |entry| entry.attempt.requester == requester))
    }

    pub(super) fn is_withdrawn(&self, id: SubscriptionId, requester: RequesterId) -> bool {
        self.readers.get(&id).is_some_and(|reader| reader.withdrawn.contains_key(&requester))
    }

    /// Undoes a grant by which no consumer ever had the message. Its ballot is refused from now on, and the
    /// attempt that it displaced counts again. The holder of a lease that was extended elsewhere, or that
    /// this replica missed, can settle the message here as before [F4].
    pub(super) fn undo_grant(
        &mut self,
        id: SubscriptionId,
        position: Position,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.unindex(position);
        let Some(entry) = reader.attempts.get_mut(&position.1) else { return };
        let undone = entry.attempt;
        entry.attempt = restore_attempt(undone, entry.displaced.take(), now_ms);
        entry.attempt.failure_count += u32::from(!rule_on(Rule::OnlyQuorumLeasesCount));
        (entry.has_row, entry.is_extended) = (true, false);
        changes.push(Change::PutAttempt(id, position.1, entry.attempt));
        let grant = entry.grant.take();
        reader.leave_grant(grant, changes);
        reader.raise_floor(undone.counter, changes);
        self.reindex(id, position, now_ms);
    }
}

/// The attempt that is left of a message when its last grant is undone. It keeps failures that were counted
/// meanwhile.
fn restore_attempt(undone: Attempt, displaced: Option<Box<Attempt>>, now_ms: u64) -> Attempt {
    match displaced {
        Some(previous) => {
            // A lapse was counted when the undone grant began; from now on `Attempt::failures` adds it
            // again [F19].
            let lapse = u32::from(previous.is_lease_expired(now_ms));
            Attempt { failure_count: undone.failure_count.saturating_sub(lapse), ..*previous }
        }
        None => Attempt {
            counter: 0,
            requester: RequesterId([0; 16]),
            receive_count: 0,
            state: LeaseState::Released { ready_ms: 0 },
            is_move: false,
            ..undone
        },
    }
}

impl Reader {
    fn lease_holders(&self, now_ms: u64) -> BTreeSet<RequesterId> {
        let leased = self.attempts.values().filter(|entry| entry.attempt.is_leased(now_ms));
        leased.map(|entry| entry.attempt.requester).collect()
    }

    fn has_lease(&self, requester: RequesterId, now_ms: u64) -> bool {
        let is_match =
            |attempt: &Attempt| attempt.requester == requester && attempt.is_leased(now_ms);
        self.attempts.values().any(|entry| is_match(&entry.attempt))
    }
}
