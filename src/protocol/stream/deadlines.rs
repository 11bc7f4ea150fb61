//! When messages are due and when they expire [F11].

use super::Stream;
use super::reader::Reader;
use crate::crdt::dot::Dot;
use crate::lease::Attempt;
use crate::message::envelope::Kept;
use crate::time::{ClockOffset, Moment};
use tertulia_base::ids::SubscriptionId;

impl Stream {
    /// Takes in the current difference between the two clocks. If it has changed much, as after a step of the
    /// cluster clock, all timers are computed again.
    pub fn set_clock(&mut self, offset: ClockOffset, now_ms: u64) {
        self.offset = offset;
        if offset.is_close_to(self.timers_offset) {
            return;
        }
        self.timers_offset = offset;
        for reader in self.readers.values_mut() {
            reader.offset = offset;
            for (_, dot) in std::mem::take(&mut reader.ends) {
                self.marks.get(&dot).into_iter().for_each(|mark| reader.watch_ttl(dot, mark));
            }
            for dot in reader.waits.dots() {
                reader.waits.set(dot, reader.due_ms(dot, self.marks.get(&dot)));
            }
            for place in std::mem::take(&mut reader.expired) {
                let mark = self.marks.get(&place.1);
                mark.into_iter().for_each(|mark| reader.watch_ttl(place.1, mark));
                reader.seat(place, None, mark, now_ms);
            }
        }
    }

    /// When a message expires for a reader by its TTL or its retention, on the service clock, in ms. Retention
    /// counts from when the message is due, or from its latest death or redrive [R35].
    #[must_use]
    pub fn expires_ms(&self, id: SubscriptionId, kept: &Kept, retention_ms: u64) -> u64 {
        let header = &kept.envelope.header;
        let from_send =
            || kept.entered().elapsed_at_ms(retention_ms.saturating_add(header.delay_ms));
        let retained_ms =
            self.retained_until_ms(id, header.dot, retention_ms).unwrap_or_else(from_send);
        let has_died = self.attempt(id, header.dot).is_some_and(Attempt::has_died);
        match header.ttl_ms {
            ttl_ms if ttl_ms == 0 || has_died => retained_ms,
            ttl_ms => retained_ms.min(kept.entered().deadline_ms(ttl_ms, self.timers_offset)),
        }
    }

    /// See [`Moment::retained_from_ms`].
    #[must_use]
    pub fn retained_from_ms(&self, kept: &Kept) -> u64 {
        kept.entered().retained_from_ms(self.offset)
    }

    /// When the retention of a message ends that has died or was rescheduled, on the service clock, in ms.
    #[must_use]
    pub fn retained_until_ms(
        &self,
        id: SubscriptionId,
        dot: Dot,
        retention_ms: u64,
    ) -> Option<u64> {
        let attempt = self.attempt(id, dot)?;
        let delay_ms = attempt.schedule.filter(|_| !attempt.has_died()).map_or(0, |it| it.delay_ms);
        Some(attempt.changed()?.elapsed_at_ms(retention_ms.saturating_add(delay_ms)))
    }
}

/// Completes a merged attempt with the time of its latest change, from the attempt that has this change.
pub(super) fn dated_like(merged: Attempt, sources: [Option<Attempt>; 2]) -> Attempt {
    let wall_ms = merged.changed().map(|it| it.wall_ms);
    let mut changes = sources.iter().flatten().filter_map(Attempt::changed);
    let source = changes.find(|it| Some(it.wall_ms) == wall_ms);
    Attempt { changed_ms: source.map_or(merged.changed_ms, |it| it.service_ms), ..merged }
}

impl Reader {
    /// Completes the next attempt at a message with the time of its latest change on this replica's clock.
    pub(super) fn dated(&self, next: Attempt, now_ms: u64) -> Attempt {
        self.dated_from(next, 0, now_ms)
    }

    /// An attempt as other replicas get it: `changed_ms` is in cluster time.
    pub(super) fn exported(&self, attempt: Attempt) -> Attempt {
        let from_ms = attempt.changed().map_or(0, |it| it.retained_from_ms(self.offset));
        Attempt { changed_ms: from_ms.cast_signed(), ..attempt }
    }

    /// The inverse of [`Self::exported`].
    pub(super) fn imported(&self, theirs: Attempt, now_ms: u64) -> Attempt {
        self.dated_from(theirs, u64::try_from(theirs.changed_ms).unwrap_or(0), now_ms)
    }

    fn dated_from(&self, next: Attempt, theirs_ms: u64, now_ms: u64) -> Attempt {
        let Some(Moment { wall_ms, .. }) = next.changed() else { return next };
        let last = self.attempts.get(&next.place.1).and_then(|live| live.attempt.changed());
        let same = last.filter(|last| last.wall_ms == wall_ms);
        let changed =
            same.unwrap_or_else(|| Moment::copied(wall_ms, theirs_ms, now_ms, self.offset));
        Attempt { changed_ms: changed.service_ms, ..next }
    }
}
