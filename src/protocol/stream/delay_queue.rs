//! Messages that are not due yet, ordered by due time.

use super::Position;
use crate::crdt::dot::Dot;
use std::collections::{BTreeMap, BTreeSet};

/// A ready message that the dispatcher skips for a while, because other replicas would not lease it.
#[derive(Clone, Copy, Debug)]
pub struct Deferral {
    pub position: Position,
    /// The end of the deferral, in ms on the service clock.
    pub until_ms: u64,
    /// Whether the cause is a lease that this replica does not have, on the message or in its
    /// group. The message then counts as in flight in place of that lease
    /// [SkippedMessagesCountAsInFlight].
    pub is_in_flight: bool,
}

/// One timer per dot. Invariant: `by_time` and `by_dot` contain the same pairs.
#[derive(Debug, Default)]
pub(super) struct DelayQueue {
    by_time: BTreeSet<(u64, Dot)>,
    by_dot: BTreeMap<Dot, u64>,
}

impl DelayQueue {
    pub(super) fn len(&self) -> usize {
        self.by_dot.len()
    }

    pub(super) fn contains(&self, dot: Dot) -> bool {
        self.by_dot.contains_key(&dot)
    }

    pub(super) fn dots(&self) -> Vec<Dot> {
        self.by_dot.keys().copied().collect()
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.by_time.first().map(|(due_ms, _)| *due_ms)
    }

    pub(super) fn set(&mut self, dot: Dot, at_ms: u64) {
        self.remove(dot);
        self.by_time.insert((at_ms, dot));
        self.by_dot.insert(dot, at_ms);
    }

    pub(super) fn remove(&mut self, dot: Dot) {
        if let Some(at_ms) = self.by_dot.remove(&dot) {
            self.by_time.remove(&(at_ms, dot));
        }
    }

    /// Removes and returns the earliest dot, if it is due.
    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<Dot> {
        let (_, dot) = self.by_time.first().copied().filter(|(due_ms, _)| *due_ms <= now_ms)?;
        self.remove(dot);
        Some(dot)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(Dot) -> bool) {
        let removed: Vec<Dot> = self.by_dot.keys().copied().filter(|dot| !keep(*dot)).collect();
        for dot in removed {
            self.remove(dot);
        }
    }
}
