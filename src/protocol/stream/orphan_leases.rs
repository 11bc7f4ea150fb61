//! Grants without a holder: the requester died, or its answer was lost, before a majority granted. Such a
//! grant hides its messages at this replica until it runs out. An old one is checked with the other
//! replicas: each that has no lease of the request first durably refuses its ballot, and then reports that.
//! When so many refuse it that no majority can have it, the grant is dropped [F10].

use super::reader::{Live, OpenGrant, Reader};
use super::settle::Settling;
use super::{Place, Stream};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, Hold};
use crate::op::{Change, ReplicaRefusal, SettleAction, SettleItem};
use std::collections::BTreeSet;
use std::ops::Bound;
use tertulia_base::ids::{Boot, NodeId, RequesterId, SubscriptionId};
use tertulia_base::limits::{OPERATION_TIME, WITHDRAWN_MAX};
use tertulia_base::rules::{Rule, rule_on};

/// How long a withdrawn request is remembered: longer than any part of it can be under way [R54].
const REMEMBERED_MS: u64 = 2 * OPERATION_TIME.as_secs() * 1_000;

/// No dot is before it.
const FIRST: Dot = Dot::Minted { node: NodeId(0), boot: Boot(0), seq: 0 };

impl Stream {
    /// Grants from before a time that were not checked yet.
    #[must_use]
    pub fn unchecked_grants(
        &self,
        before_ms: u64,
        now_ms: u64,
        max: usize,
    ) -> Vec<(SubscriptionId, RequesterId, u64)> {
        let of_reader = |(id, reader): (&SubscriptionId, &Reader)| {
            let is_old = |grant: &OpenGrant| {
                grant.unchecked_since_ms.is_some_and(|since| since <= before_ms)
            };
            let mut old: Vec<_> = reader.grants.iter().filter(|(_, grant)| is_old(grant)).collect();
            if !old.is_empty() {
                // One walk over the attempts for all grants.
                let holders = reader.holders(now_ms);
                old.retain(|(requester, _)| holders.contains(requester));
            }
            let ballot =
                |(requester, grant): (&RequesterId, &OpenGrant)| (*id, *requester, grant.counter);
            old.into_iter().map(ballot).collect::<Vec<_>>()
        };
        self.readers.iter().flat_map(of_reader).take(max).collect()
    }

    /// Refuses a ballot for ever, unless a lease of that request runs here. Returns whether it is refused.
    pub fn disown(
        &mut self,
        id: SubscriptionId,
        (requester, counter): (RequesterId, u64),
        now_ms: u64,
    ) -> (bool, Vec<Change>) {
        let Some(reader) = self.readers.get_mut(&id) else { return (false, Vec::new()) };
        if reader.holds(requester, now_ms) {
            return (false, Vec::new());
        }
        if reader.floor >= counter {
            return (true, Vec::new());
        }
        if rule_on(Rule::DisownedBallotsAreRefused) {
            reader.floor = counter;
        }
        (true, vec![Change::PutReader(id)])
    }

    /// Notes that a grant was checked. `again_ms`: it counts as unchecked since then, as some replica did
    /// not answer.
    pub fn checked(&mut self, id: SubscriptionId, requester: RequesterId, again_ms: Option<u64>) {
        let reader = self.readers.get_mut(&id);
        if let Some(grant) = reader.and_then(|reader| reader.grants.get_mut(&requester)) {
            grant.unchecked_since_ms = again_ms;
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
        self.undo_grants(id, now_ms, |live| {
            let attempt = &live.attempt;
            attempt.requester == requester && attempt.counter <= counter && !live.has_row
        })
    }

    /// Up to `max` messages under leases that end after a given time. Each call returns the next ones, and
    /// begins anew after the last.
    pub fn long_leases(&mut self, id: SubscriptionId, beyond_ms: u64, max: usize) -> DotSet {
        let Some(reader) = self.readers.get_mut(&id) else { return DotSet::new() };
        let last = reader.asked.filter(|last| last.0 > beyond_ms);
        let from = last.map_or(Bound::Included((beyond_ms, FIRST)), Bound::Excluded);
        let next = reader.leases.range((from, Bound::Unbounded)).take(max);
        let next: Vec<(u64, Dot)> = next.copied().collect();
        reader.asked = next.last().filter(|_| next.len() == max).copied();
        next.into_iter().map(|(_, dot)| dot).collect()
    }

    /// Ends leases that were released at another replica, or by which their messages died there. Their
    /// holders have given them up, whether or not a majority knows it [R29].
    pub fn merge_ends(&mut self, id: SubscriptionId, told: &[Attempt], now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        for told in told {
            let place = self.own_place(told.place);
            let is_its = |own: &&Attempt| {
                (own.requester, own.counter) == (told.requester, told.counter)
                    && own.is_held(now_ms)
            };
            if self.attempt(id, place.1).filter(is_its).is_none() {
                continue;
            }
            // Other replicas may have it paused: their votes on the next lease say for how long [F11].
            let hold = match told.hold {
                Hold::Leased { .. } => continue,
                Hold::Released { .. } => Hold::Released { ready_ms: now_ms },
                Hold::Dead => Hold::Dead,
            };
            let Attempt { requester, counter, receive_count, failure_count, .. } = *told;
            let action = SettleAction::Withdraw;
            let item =
                SettleItem { place, requester, counter, receive_count, failure_count, action };
            let counts = (receive_count, failure_count);
            let mut settling = Settling::of_repair(id, now_ms, &mut changes);
            self.overwrite(&item, hold, counts, told.death, &mut settling);
        }
        changes
    }

    fn undo_grants(
        &mut self,
        id: SubscriptionId,
        now_ms: u64,
        is_undone: impl Fn(&Live) -> bool,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        let Some(reader) = self.readers.get(&id) else { return changes };
        let held = reader.attempts.values().filter(|live| live.attempt.is_held(now_ms));
        let undone: Vec<Place> =
            held.filter(|live| is_undone(live)).map(|live| live.attempt.place).collect();
        for place in undone {
            self.undo_grant(id, place, now_ms, &mut changes);
        }
        changes
    }

    /// Undoes all grants of a request whose answer was lost, as if they had never been made, and grants it
    /// nothing more [R25].
    ///
    /// # Errors
    /// [`ReplicaRefusal::Overloaded`] when too many are remembered.
    pub fn withdraw_request(
        &mut self,
        id: SubscriptionId,
        requester: RequesterId,
        now_ms: u64,
    ) -> Result<Vec<Change>, ReplicaRefusal> {
        let Some(reader) = self.readers.get_mut(&id) else { return Ok(Vec::new()) };
        reader.withdrawn.retain(|_, until_ms| *until_ms > now_ms);
        if reader.withdrawn.len() >= WITHDRAWN_MAX {
            return Err(ReplicaRefusal::Overloaded);
        }
        reader.withdrawn.insert(requester, now_ms.saturating_add(REMEMBERED_MS));
        Ok(self.undo_grants(id, now_ms, |live| live.attempt.requester == requester))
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
        place: Place,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.unseat(place);
        let Some(live) = reader.attempts.get_mut(&place.1) else { return };
        let undone = live.attempt;
        live.attempt = stands_again(undone, live.displaced.take(), now_ms);
        live.attempt.failure_count += u32::from(!rule_on(Rule::OnlyWonLeasesCount));
        (live.has_row, live.is_extended) = (true, false);
        changes.push(Change::PutAttempt(id, place.1, live.attempt));
        let grant = live.grant.take();
        reader.leave_grant(grant, changes);
        reader.refuse_up_to(undone.counter, changes);
        self.reseat(id, place, now_ms);
    }
}

/// The attempt that is left of a message when its last grant is undone. It keeps failures that were counted
/// meanwhile.
fn stands_again(undone: Attempt, displaced: Option<Box<Attempt>>, now_ms: u64) -> Attempt {
    match displaced {
        Some(before) => {
            // A lapse was counted when the undone grant began; from now on `Attempt::failures` adds it
            // again [F19].
            let lapse = u32::from(before.is_lapsed(now_ms));
            Attempt { failure_count: undone.failure_count.saturating_sub(lapse), ..*before }
        }
        None => Attempt {
            counter: 0,
            requester: RequesterId([0; 16]),
            receive_count: 0,
            hold: Hold::Released { ready_ms: 0 },
            is_move: false,
            ..undone
        },
    }
}

impl Reader {
    fn holders(&self, now_ms: u64) -> BTreeSet<RequesterId> {
        let held = self.attempts.values().filter(|live| live.attempt.is_held(now_ms));
        held.map(|live| live.attempt.requester).collect()
    }

    fn holds(&self, requester: RequesterId, now_ms: u64) -> bool {
        let of_request =
            |attempt: &Attempt| attempt.requester == requester && attempt.is_held(now_ms);
        self.attempts.values().any(|live| of_request(&live.attempt))
    }
}
