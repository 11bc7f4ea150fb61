//! What a new replica of a stream takes over of the leases that other replicas remember. Repair does not
//! copy grants, as a majority has them; but a replica that replaces another one must refuse every request
//! that the old one would have refused [R49].

use super::deadlines::dated_like;
use super::reader::Reader;
use super::{Place, Stream, SubscriptionSet, Summary};
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, Hold, copied};
use crate::op::Change;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::ids::SubscriptionId;

/// What a replica knows of a stream in which nothing is open: all that a new replica has to take over. Sent
/// as postcard: never changes its fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idle {
    /// What was seen.
    pub summary: Summary,
    /// For each reader that has one: the highest counter that was granted or refused, and the highest under which a
    /// message was moved away [R58].
    pub tops: BTreeMap<SubscriptionId, (u64, u64)>,
}

impl Idle {
    /// Whether nothing ever was in the stream.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        let Summary { context, seal, set, .. } = &self.summary;
        let is_empty = context.is_empty() && self.tops.is_empty();
        is_empty && seal.is_none() && *set == SubscriptionSet::default().mark()
    }
}

/// What a replica remembers of a reader's attempts. Sent as postcard: never changes its fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leases {
    /// The highest counter that it ever granted or refused.
    pub top: u64,
    /// The highest counter under which a message was moved away [R58].
    pub moved: u64,
    /// Its service clock when it answered, in ms: only the differences to it count [R22].
    pub now_ms: u64,
    /// Its attempts, in the order of dots; fewer than asked for: there are no more.
    pub attempts: Vec<Attempt>,
}

impl Stream {
    /// Whether no message is here and no key is remembered.
    fn is_idle(&self) -> bool {
        let is_done = |reader: &Reader| reader.open.is_empty() && reader.attempts.is_empty();
        let is_empty = self.sizes.len() == 0 && self.identities.len() == 0 && self.holes.is_empty();
        is_empty && self.readers.values().all(is_done)
    }

    /// All there is to take over of the stream, if nothing is open in it.
    #[must_use]
    pub fn idle(&self, now_ms: u64) -> Option<Idle> {
        let top = |(id, reader): (&SubscriptionId, &Reader)| {
            (*id, (reader.top.max(reader.floor), reader.moved.highest()))
        };
        let tops = self.readers.iter().map(top).filter(|(_, (top, _))| *top > 0);
        self.is_idle().then(|| Idle { summary: self.summary(now_ms), tops: tops.collect() })
    }

    /// Takes over what another replica knows of a stream in which it has nothing open. `None`: this replica
    /// has something of the stream, or another set of readers.
    pub fn merge_idle(&mut self, theirs: &Idle, now_ms: u64) -> Option<Vec<Change>> {
        if !self.is_idle() || theirs.summary.set != self.set.mark() {
            return None;
        }
        let mut changes = self.merge_settled(&theirs.summary, now_ms);
        for (id, (top, moved)) in &theirs.tops {
            if let Some(reader) = self.readers.get_mut(id) {
                reader.refuse_up_to(*top, &mut changes);
                reader.forget_moves_up_to(*moved, &mut changes);
            }
        }
        Some(changes)
    }

    /// Up to `max` remembered attempts, after the one at the given dot.
    #[must_use]
    pub fn leases(
        &self,
        id: SubscriptionId,
        after: Option<Dot>,
        max: usize,
        now_ms: u64,
    ) -> Leases {
        use std::ops::Bound::{Excluded, Unbounded};
        let Some(reader) = self.readers.get(&id) else { return Leases::default() };
        let from = after.map_or(Unbounded, Excluded);
        let attempts = reader.attempts.range((from, Unbounded)).take(max);
        let attempts = attempts.map(|(_, live)| reader.exported(live.attempt)).collect();
        Leases {
            top: reader.top.max(reader.floor),
            moved: reader.moved.highest(),
            now_ms,
            attempts,
        }
    }

    /// Takes over the leases that another replica remembers. If two leases of a message run, the one that
    /// is already here stays until both have ended: so no requester gets a message that any replica would
    /// refuse it. Every later lease has a greater counter than any before [R24].
    pub fn merge_leases(
        &mut self,
        id: SubscriptionId,
        theirs: &Leases,
        now_ms: u64,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        let Some(reader) = self.readers.get_mut(&id) else { return changes };
        reader.refuse_up_to(theirs.top, &mut changes);
        reader.forget_moves_up_to(theirs.moved, &mut changes);
        for told in &theirs.attempts {
            let told = Attempt { place: self.own_place(told.place), ..theirs.here(told, now_ms) };
            let Some(reader) = self.readers.get(&id) else { break };
            if !reader.open.contains(told.place.1) {
                continue;
            }
            let own = reader.attempts.get(&told.place.1).map(|live| live.attempt);
            let told = reader.imported(told, now_ms);
            let next = copied(own, told, now_ms).map(|next| dated_like(next, [Some(told), own]));
            let is_other = |own: Attempt| {
                let is_same = (own.requester, own.counter) == (told.requester, told.counter);
                own.is_held(now_ms) && told.is_held(now_ms) && !is_same
            };
            if own.is_some_and(is_other) {
                self.keep_behind(id, told, next, now_ms, &mut changes);
                continue;
            }
            let Some(next) = next else { continue };
            let mark = self.marks.get(&told.place.1).copied();
            self.put_fate(id, next, now_ms, &mut changes);
            if let Some(reader) = self.readers.get_mut(&id) {
                reader.goes_out(&told, mark.as_ref(), now_ms);
            }
        }
        changes
    }

    /// Handles two running leases of a message. The one that is here stays, as `next` or unchanged, and the
    /// other one returns if it is withdrawn: then the one here never had a majority, and the other one's
    /// holder may be working on the message.
    fn keep_behind(
        &mut self,
        id: SubscriptionId,
        told: Attempt,
        next: Option<Attempt>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let (place, dot) = (told.place, told.place.1);
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.unseat(place);

        let Some(live) = reader.attempts.get_mut(&dot) else { return };
        live.attempt = next.unwrap_or(live.attempt);
        let end = |it: &Attempt| if let Hold::Leased { until_ms } = it.hold { until_ms } else { 0 };
        if live.displaced.as_ref().is_none_or(|before| end(before) < end(&told)) {
            live.displaced = Some(Box::new(told));
        }
        let (attempt, has_row, grant) = (live.attempt, live.has_row, live.grant);
        if let Some(requester) = grant
            && let Some(row) = reader.grant_row(requester, reader.granted(requester))
        {
            changes.push(Change::PutGrant(id, requester, row));
        }
        if has_row {
            changes.push(Change::PutAttempt(id, dot, attempt));
        }
        self.reseat(id, place, now_ms);
    }

    /// Sets messages aside that another replica has under lease, or paused, until they are due or
    /// `until_ms`: requests for them would fail, and never reach the messages behind them. Records no
    /// leases: a grant that only one replica has would seem to be held by two, and would not be dropped
    /// [F10].
    pub fn leave_to_others(
        &mut self,
        id: SubscriptionId,
        theirs: &Leases,
        until_ms: u64,
        now_ms: u64,
    ) {
        let Some(rules) = self.readers.get(&id).map(|reader| reader.rules) else { return };
        let waits = |told: &Attempt| told.due_ms(&rules).saturating_sub(theirs.now_ms);
        let held = theirs.attempts.iter().filter(|told| waits(told) > 0);
        let held: Vec<(Place, u64)> = held
            .map(|told| {
                (self.own_place(told.place), until_ms.min(now_ms.saturating_add(waits(told))))
            })
            .collect();
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.tidy_aside(now_ms);
        for (place, until_ms) in held {
            if let Some(payload) = reader.window.remove(place) {
                reader.aside.insert(place.1, (until_ms, place));
                reader.seat(place, payload, self.marks.get(&place.1), now_ms);
            }
        }
    }
}

impl Leases {
    /// An attempt with its times on the clock of this replica.
    fn here(&self, told: &Attempt, now_ms: u64) -> Attempt {
        let shift = |at_ms: u64| match at_ms.checked_sub(self.now_ms) {
            Some(left_ms) => now_ms.saturating_add(left_ms),
            None => now_ms.saturating_sub(self.now_ms - at_ms),
        };
        let hold = match told.hold {
            Hold::Leased { until_ms } => Hold::Leased { until_ms: shift(until_ms) },
            Hold::Released { ready_ms } => Hold::Released { ready_ms: shift(ready_ms) },
            Hold::Dead => Hold::Dead,
        };
        Attempt { hold, ..*told }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Boot, NodeId, RequesterId};

    fn attempt(requester: u8, counter: u64, hold: Hold) -> Attempt {
        let dot = Dot::Minted { node: NodeId(1), boot: Boot(1), seq: 1 };
        Attempt {
            place: (Hlc { wall_ms: 1, logical: 0, node: NodeId(1) }, dot),
            counter,
            requester: RequesterId([requester; 16]),
            receive_count: 1,
            failure_count: 0,
            hold,
            death: None,
            redrives: 0,
            redriven_ms: 0,
            schedule: None,
            changed_ms: 0,
            is_move: false,
        }
    }

    #[test]
    fn r22_times_travel_as_what_is_left_of_them() {
        let told = Leases { top: 0, moved: 0, now_ms: 1_000, attempts: Vec::new() };
        let until = |until_ms| Hold::Leased { until_ms };
        assert_eq!(told.here(&attempt(1, 1, until(1_500)), 7_000).hold, until(7_500));
        assert_eq!(told.here(&attempt(1, 1, until(400)), 7_000).hold, until(6_400));
        let never = Hold::Released { ready_ms: u64::MAX };
        assert_eq!(told.here(&attempt(1, 1, never), 7_000).hold, never);
    }
}
