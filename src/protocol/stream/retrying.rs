//! Finds the messages that have failed and are waiting for their next delivery.

use super::{Position, Stream};
use crate::crdt::dot::Dot;
use crate::lease::Attempt;
use tertulia_base::ids::SubscriptionId;

impl Stream {
    /// Returns up to `max` messages that are waiting for a retry, and the total number of them. If
    /// `dots` is given, only those messages are considered.
    ///
    /// Each message comes with the fencing token of its last lease, and the lowest tokens come
    /// first. A message that is retried and fails again therefore goes behind all the others.
    pub fn list_retrying(
        &self,
        id: SubscriptionId,
        dots: Option<&[Dot]>,
        max: usize,
        now_ms: u64,
    ) -> (Vec<(u64, Position)>, u64) {
        let Some(reader) = self.readers.get(&id) else { return (Vec::new(), 0) };
        let if_retrying = |attempt: &Attempt| {
            let failures = attempt.failures(now_ms);
            let dot = attempt.position.1;
            let is_retrying = failures > 0
                && !reader.rules.is_exhausted(failures)
                && !attempt.is_leased(now_ms)
                && attempt.dead_letter.is_none()
                && reader.due_ms(dot, self.delivery_meta.get(&dot)) > now_ms;
            is_retrying.then_some((attempt.counter, attempt.position))
        };
        let look_up = |dot: Dot| if_retrying(self.attempt(id, dot)?);
        let Some(dots) = dots else {
            let retrying = &reader.tally.retrying;
            let found: Vec<_> =
                retrying.iter().take(max).filter_map(|(_, dot)| look_up(dot)).collect();
            let total = found.len() + retrying.len().saturating_sub(max);
            return (found, total as u64);
        };
        let mut found: Vec<_> = dots.iter().copied().filter_map(look_up).collect();
        let total = found.len() as u64;
        found.sort_unstable();
        found.truncate(max);
        (found, total)
    }
}
