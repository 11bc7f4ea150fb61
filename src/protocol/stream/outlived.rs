//! What is remembered of attempts at messages that are settled.

use crate::crdt::dot::Dot;
use crate::lease::{Attempt, Hold};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits::DEATHS_REMEMBERED_MAX;

/// How long a dead letter that was taken out is remembered, in ms: an earlier holder may still acknowledge
/// it.
const DEATH_MS: u64 = 3_600_000;

/// Attempts at settled messages, of two kinds. Leases that still ran when another replica reported their
/// messages as settled: the holder may yet get the message, so until its lease ends this replica confirms
/// no other holder's acknowledgement [F4]. And dead letters that a consumer took out: the acknowledgement
/// of an earlier holder comes too late, as the message goes on elsewhere. In memory only.
#[derive(Debug, Default)]
pub(super) struct Outlived {
    by_end: BTreeSet<(u64, Dot)>,
    of: BTreeMap<Dot, (u64, Attempt)>,
}

impl Outlived {
    /// Remembers an attempt as long as it matters, and forgets those that no longer do.
    pub(super) fn keep(&mut self, attempt: Attempt, now_ms: u64) {
        while let Some((until_ms, dot)) = self.by_end.first().copied()
            && until_ms <= now_ms
        {
            self.by_end.pop_first();
            self.of.remove(&dot);
        }
        let until_ms = match (attempt.death, attempt.hold) {
            (Some(_), _) if self.of.len() >= DEATHS_REMEMBERED_MAX => return,
            (Some(_), _) => now_ms.saturating_add(DEATH_MS),
            (None, Hold::Leased { until_ms }) if until_ms > now_ms => until_ms,
            _ => return,
        };
        let dot = attempt.place.1;
        if let Some((was_ms, _)) = self.of.insert(dot, (until_ms, attempt)) {
            self.by_end.remove(&(was_ms, dot));
        }
        self.by_end.insert((until_ms, dot));
    }

    pub(super) fn get(&self, dot: Dot) -> Option<&Attempt> {
        self.of.get(&dot).map(|(_, attempt)| attempt)
    }
}
