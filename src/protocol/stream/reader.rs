//! A reader: the messages that it is not done with, and the state of each.

use super::outlived::{Moved, Outlived};
use super::waits::Waits;
use super::window::Window;
use super::{Counts, Place, push_once};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, GrantRow, Hold, Rules};
use crate::message::envelope::{GroupHash, Kept};
use crate::op::Change;
use crate::time::{ClockOffset, Moment};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};

/// A message's times and group, for those that have some.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Its stamp: with the dot, its place.
    pub hlc: Hlc,
    /// When it entered the stream [F11].
    pub entered: Moment,
    /// It is due this long after that, in ms.
    pub delay_ms: u64,
    /// It expires this long after that, in ms; 0: by retention only.
    pub ttl_ms: u64,
    /// Its group.
    pub group: Option<GroupHash>,
}

impl Mark {
    /// The mark of a stored message; `None`: it has no delay, TTL or group.
    #[must_use]
    pub fn of(kept: &Kept) -> Option<Self> {
        let header = &kept.envelope.header;
        let is_plain = header.delay_ms == 0 && header.ttl_ms == 0 && header.group.is_none();
        (!is_plain).then(|| Self {
            hlc: header.hlc,
            entered: kept.entered(),
            delay_ms: header.delay_ms,
            ttl_ms: header.ttl_ms,
            group: header.group,
        })
    }

    /// When its TTL ends, on the service clock, in ms.
    pub(super) fn ends_ms(&self, offset: ClockOffset) -> Option<u64> {
        (self.ttl_ms > 0).then(|| self.entered.deadline_ms(self.ttl_ms, offset))
    }
}

/// The state of a message for a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// The reader is done with it, or never got it.
    Settled,
    /// Under a running lease.
    Leased,
    /// Not due yet.
    Delayed,
    /// Dead.
    Dead,
    /// Its time is over: it is about to be dropped.
    Expired,
    /// It failed too often: it is about to be dead.
    Failed,
    /// An older message of its group comes first.
    Blocked,
    /// Free to be leased.
    Ready,
}

/// What a replica remembers of one leased, unsettled message.
#[derive(Debug)]
pub(super) struct Live {
    pub(super) attempt: Attempt,
    /// It has a row of its own, which overrides the grant's row.
    pub(super) has_row: bool,
    /// Its lease was extended, so a consumer has it for certain.
    pub(super) is_extended: bool,
    /// Its last failure has a reason, in a row of its own.
    pub(super) has_reason: bool,
    /// The grant whose row carries it.
    pub(super) grant: Option<RequesterId>,
    /// The attempt that this grant displaced: it had ended here, but may still run at other replicas.
    pub(super) displaced: Option<Box<Attempt>>,
}

/// A grant row on disk and how many messages still need it.
#[derive(Clone, Debug)]
pub(super) struct OpenGrant {
    pub(super) counter: u64,
    pub(super) open: usize,
    pub(super) holder: Arc<str>,
    /// Since when it is to be checked whether other replicas have the grant, too, on the service clock in
    /// ms; `None`: they do [F10].
    pub(super) unchecked_since_ms: Option<u64>,
}

/// A reader's state. Every open message whose place the window has come to is in exactly one of
/// `leases`, `waits`, `dead`, `failed`, `expired`, `window` or picked, or behind the head of its
/// group.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) id: SubscriptionId,
    pub(super) rules: Rules,
    /// The offset with which `waits` and `ends` were computed.
    pub(super) offset: ClockOffset,
    /// What it is not done with. For a queue these are the messages that are here [F29].
    pub(super) open: DotSet,
    /// How many these are: to count the set itself takes a walk over its intervals.
    pub(super) open_count: u64,
    pub(super) bytes: u64,
    /// Messages that were stored for it, for rates. In memory only; see [`super::Stream::arrivals`].
    pub(super) arrivals: u64,
    pub(super) floor: u64,
    /// The highest counter ever granted or refused here.
    pub(super) top: u64,
    pub(super) attempts: BTreeMap<Dot, Live>,
    pub(super) grants: BTreeMap<RequesterId, OpenGrant>,
    pub(super) outlived: Outlived,
    pub(super) moved: Moved,
    /// Running leases by their end on the service clock.
    pub(super) leases: BTreeSet<(u64, Dot)>,
    /// The last lease of which other replicas were asked whether it is over.
    pub(super) asked: Option<(u64, Dot)>,
    pub(super) waits: Waits,
    /// Ends of messages with a time to live.
    pub(super) ends: BTreeSet<(u64, Dot)>,
    pub(super) dead: BTreeSet<Place>,
    /// Dead messages that a request has picked: no other one gets them until they are granted or put back.
    pub(super) picked_dead: BTreeSet<Place>,
    /// Failed too often: never handed out, left to the broker to bury.
    pub(super) failed: BTreeSet<Place>,
    /// Their time is over: never handed out, left to the broker to drop.
    pub(super) expired: BTreeSet<Place>,
    /// The places of each group's messages, without the dead ones, for a reader that keeps groups in order.
    pub(super) groups: BTreeMap<GroupHash, BTreeSet<Place>>,
    /// The message of each group that was leased last, unless it is dead: while its lease runs, no other
    /// one of the group is handed out, not even an older one that was redriven [F25].
    pub(super) out: BTreeMap<GroupHash, Dot>,
    pub(super) window: Window,
    /// Ready messages that are not handed out until then, on the service clock in ms: requests for them
    /// fail until the replicas agree on their content, or while other replicas have them under lease. In
    /// memory only.
    pub(super) aside: BTreeMap<Dot, (u64, Place)>,
    /// Messages that a purge has settled, and whose rows are still being removed.
    pub(super) purged: DotSet,
    /// Requests that are granted nothing more, until then on the service clock in ms: all that is still
    /// under way for them has expired by then [R54]. In memory only: a restart breaks the connections, and
    /// so ends what is under way.
    pub(super) withdrawn: BTreeMap<RequesterId, u64>,
}

impl Reader {
    pub(super) fn new(id: SubscriptionId, rules: Rules, offset: ClockOffset) -> Self {
        Self {
            id,
            rules,
            offset,
            moved: Moved::default(),
            open: DotSet::new(),
            open_count: 0,
            bytes: 0,
            arrivals: 0,
            floor: 0,
            top: 0,
            attempts: BTreeMap::new(),
            grants: BTreeMap::new(),
            outlived: Outlived::default(),
            leases: BTreeSet::new(),
            asked: None,
            waits: Waits::default(),
            ends: BTreeSet::new(),
            dead: BTreeSet::new(),
            picked_dead: BTreeSet::new(),
            failed: BTreeSet::new(),
            expired: BTreeSet::new(),
            groups: BTreeMap::new(),
            out: BTreeMap::new(),
            window: Window::default(),
            aside: BTreeMap::new(),
            purged: DotSet::new(),

            withdrawn: BTreeMap::new(),
        }
    }

    /// Opens a message for the reader; returns whether it was not open before.
    pub(super) fn open(&mut self, dot: Dot, bytes: u64) -> bool {
        let is_new = self.open.insert(dot);
        if is_new {
            self.open_count += 1;
            self.bytes += bytes;
        }
        is_new
    }

    /// Closes a message for the reader; returns whether it was open.
    pub(super) fn close(&mut self, dot: Dot, bytes: u64) -> bool {
        let was = self.open.remove(dot);
        if was {
            self.open_count -= 1;
            self.bytes -= bytes;
        }
        was
    }

    pub(super) fn counts(&self) -> Counts {
        let (leased, delayed) = (self.leases.len() as u64, self.waits.len() as u64);
        let (dead, failed) = (self.dead.len() as u64, self.failed.len() as u64);
        let elsewhere = leased + delayed + dead + failed + self.expired.len() as u64;
        let ready = self.open_count.saturating_sub(elsewhere);
        Counts { ready, leased, delayed, dead, failed, bytes: self.bytes }
    }

    pub(super) fn next_wake_ms(&self) -> Option<u64> {
        let lease = self.leases.first().map(|(at, _)| *at);
        let end = self.ends.first().map(|(at, _)| *at);
        [lease, end, self.waits.first_ms()].into_iter().flatten().min()
    }

    /// The state of a message at this time, whether or not [`super::Stream::wake`] has run since it
    /// changed.
    pub(super) fn standing(&self, place: Place, mark: Option<&Mark>, now_ms: u64) -> Standing {
        let dot = place.1;
        if !self.open.contains(dot) {
            return Standing::Settled;
        }
        let attempt = self.attempts.get(&dot).map(|live| &live.attempt);
        if attempt.is_some_and(|it| it.is_held(now_ms)) {
            return Standing::Leased;
        }
        let ends_ms = mark.and_then(|mark| mark.ends_ms(self.offset));
        if ends_ms.is_some_and(|ends_ms| ends_ms <= now_ms)
            && !attempt.is_some_and(Attempt::has_died)
        {
            return Standing::Expired;
        }
        if attempt.is_some_and(|it| it.is_dead(now_ms)) {
            return Standing::Dead;
        }
        if attempt.is_some_and(|it| self.rules.is_too_many(it.failures(now_ms))) {
            return Standing::Failed;
        }
        if self.due_ms(dot, mark) > now_ms {
            return Standing::Delayed;
        }
        if self.is_blocked(place, mark, now_ms) { Standing::Blocked } else { Standing::Ready }
    }

    /// From when on a message is due, on the service clock; 0: from the beginning.
    pub(super) fn due_ms(&self, dot: Dot, mark: Option<&Mark>) -> u64 {
        let attempt = self.attempts.get(&dot).map(|live| &live.attempt);
        let delay = match attempt.and_then(|it| Some((it, it.changed()?, it.schedule?))) {
            Some((attempt, ..)) if attempt.has_died() => None,
            Some((_, rescheduled, schedule)) => Some((rescheduled, schedule.delay_ms)),
            None => mark.map(|mark| (mark.entered, mark.delay_ms)),
        };
        let delay = delay.filter(|(_, delay_ms)| *delay_ms > 0);
        let delayed = delay.map_or(0, |(from, delay_ms)| from.deadline_ms(delay_ms, self.offset));
        delayed.max(attempt.map_or(0, |it| it.due_ms(&self.rules)))
    }

    /// Starts the timer of a message's TTL, if it has one.
    pub(super) fn watch_ttl(&mut self, dot: Dot, mark: &Mark) {
        self.ends.extend(mark.ends_ms(self.offset).map(|ends_ms| (ends_ms, dot)));
    }

    /// Whether an older message of its group goes first, or another one of it is under lease.
    pub(super) fn is_blocked(&self, place: Place, mark: Option<&Mark>, now_ms: u64) -> bool {
        let is_grouped = self.rules.is_grouped && rule_on(Rule::OldestOfGroupFirst);
        let Some(group) = mark.and_then(|mark| mark.group).filter(|_| is_grouped) else {
            return false;
        };
        let head = self.groups.get(&group).and_then(BTreeSet::first);
        let out = self.out.get(&group).filter(|out| **out != place.1);
        let held = |out: &Dot| self.attempts.get(out).is_some_and(|it| it.attempt.is_held(now_ms));
        head.is_some_and(|head| *head < place) || out.is_some_and(held)
    }

    /// Notes that a message is leased and blocks its group. Dead messages have no group. A lease by which
    /// the broker drops a message does not take the place of another one that runs.
    pub(super) fn goes_out(&mut self, attempt: &Attempt, mark: Option<&Mark>, now_ms: u64) {
        let group = mark.and_then(|mark| mark.group).filter(|_| self.rules.is_grouped);
        if let (Some(group), Hold::Leased { .. }, None) = (group, attempt.hold, attempt.death) {
            let out = self.out.get(&group).and_then(|out| self.attempts.get(out));
            if out.is_some_and(|it| it.attempt.is_held(now_ms)) {
                return;
            }
            self.out.insert(group, attempt.place.1);
        }
    }

    /// Notes that a message is not under lease any more. Returns the head of its group if it waited for
    /// this: the caller seats it.
    pub(super) fn comes_back(&mut self, place: Place, mark: Option<&Mark>) -> Option<Place> {
        let group = mark?.group?;
        if self.out.get(&group) != Some(&place.1) {
            return None;
        }
        self.out.remove(&group);
        let head = self.groups.get(&group)?.first().copied();
        head.filter(|head| *head != place)
    }

    /// Puts a message into the collection for its state; returns whether that is the window.
    pub(super) fn seat(
        &mut self,
        place: Place,
        payload: Option<Kept>,
        mark: Option<&Mark>,
        now_ms: u64,
    ) -> bool {
        let dot = place.1;
        match self.standing(place, mark, now_ms) {
            Standing::Settled | Standing::Blocked => false,
            Standing::Leased => {
                if let Some(Hold::Leased { until_ms }) =
                    self.attempts.get(&dot).map(|live| live.attempt.hold)
                {
                    self.leases.insert((until_ms, dot));
                }
                false
            }
            Standing::Delayed => {
                let due_ms = self.due_ms(dot, mark);
                self.waits.set(dot, due_ms);
                false
            }
            Standing::Dead => {
                self.dead.insert(place);
                false
            }
            Standing::Failed => {
                self.failed.insert(place);
                false
            }
            Standing::Expired => {
                self.expired.insert(place);
                false
            }
            Standing::Ready => {
                if let Some((until_ms, _)) = self.aside.get(&dot).filter(|it| it.0 > now_ms) {
                    self.waits.set(dot, *until_ms);
                    return false;
                }
                // In a group a message keeps its place: the others of the group wait for it.
                let is_grouped = self.rules.is_grouped && mark.is_some_and(|it| it.group.is_some());
                match self.attempts.get(&dot).is_some_and(|it| it.attempt.receive_count > 0)
                    && !is_grouped
                {
                    true => self.window.put_behind(place, self.counts().ready.saturating_sub(1)),
                    false => self.window.put_back(place, payload),
                }
                true
            }
        }
    }

    /// Removes a message from the collection that holds it, before its state changes.
    pub(super) fn unseat(&mut self, place: Place) -> Option<Kept> {
        let dot = place.1;
        if let Some(live) = self.attempts.get(&dot)
            && let Hold::Leased { until_ms } = live.attempt.hold
        {
            self.leases.remove(&(until_ms, dot));
        }
        self.waits.remove(dot);
        self.dead.remove(&place);
        self.picked_dead.remove(&place);
        self.failed.remove(&place);
        self.expired.remove(&place);
        self.window.remove(place).flatten()
    }

    /// Forgets messages that are not set aside any more, but for those in `waits`, whose places are needed.
    pub(super) fn tidy_aside(&mut self, now_ms: u64) {
        let waits = &self.waits;
        self.aside.retain(|dot, (until_ms, _)| *until_ms > now_ms || waits.has(*dot));
    }

    pub(super) fn join_group(&mut self, place: Place, mark: &Mark) {
        if let Some(group) = mark.group.filter(|_| self.rules.is_grouped) {
            self.groups.entry(group).or_default().insert(place);
        }
    }

    /// Removes a message that is settled or dead from its group. Returns the place of the next one if it
    /// waited for this: the caller seats it.
    pub(super) fn leave_group(&mut self, place: Place, mark: Option<&Mark>) -> Option<Place> {
        let back = self.comes_back(place, mark);
        let group = mark?.group?;
        let places = self.groups.get_mut(&group)?;
        let was_head = places.first() == Some(&place);
        places.remove(&place);
        let next = places.first().copied();
        if next.is_none() {
            self.groups.remove(&group);
        }
        next.filter(|_| was_head || back.is_some())
    }

    /// Removes a message from its grant's row. A row without messages is deleted, and its counter stays as
    /// the floor [R24].
    pub(super) fn leave_grant(&mut self, grant: Option<RequesterId>, changes: &mut Vec<Change>) {
        let Some(requester) = grant else { return };
        let Some(open) = self.grants.get_mut(&requester) else { return };
        open.open = open.open.saturating_sub(1);
        if open.open == 0 {
            let counter = open.counter;
            self.grants.remove(&requester);
            changes.push(Change::DeleteGrant(self.id, requester));
            self.refuse_up_to(counter, changes);
        }
    }

    /// The messages that a grant's row carries.
    pub(super) fn granted(&self, requester: RequesterId) -> Vec<Attempt> {
        let of_request = |live: &&Live| live.grant == Some(requester);
        self.attempts.values().filter(of_request).map(|live| live.attempt).collect()
    }

    /// A grant's row with these attempts, and with those that they displaced.
    pub(super) fn grant_row(
        &self,
        requester: RequesterId,
        attempts: Vec<Attempt>,
    ) -> Option<GrantRow> {
        let grant = self.grants.get(&requester)?;
        let displaced =
            |attempt: &Attempt| self.attempts.get(&attempt.place.1)?.displaced.as_deref().copied();
        let displaced = attempts.iter().filter_map(displaced).collect();
        let (counter, holder) = (grant.counter, grant.holder.to_string());
        Some(GrantRow { counter, holder, attempts, displaced })
    }

    /// No counter up to this one is granted any more [R24].
    pub(super) fn refuse_up_to(&mut self, counter: u64, changes: &mut Vec<Change>) {
        if counter > self.floor {
            self.floor = counter;
            push_once(changes, Change::PutReader(self.id));
        }
    }
}
