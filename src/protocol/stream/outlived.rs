//! What a reader remembers of messages that are settled.

use super::push_once;
use super::reader::Reader;
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, Hold};
use crate::op::{Change, SettleItem};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tertulia_base::limits::MOVES_REMEMBERED_MAX;
use tertulia_base::rules::{Rule, rule_on};

/// How long a move is remembered, in ms.
const MOVE_MS: u64 = 3_600_000;

/// Leases that still ran when another replica reported their messages as settled. The holder may yet get the
/// message, so until its lease ends this replica confirms no other holder's acknowledgement [F4]. In memory only.
#[derive(Debug, Default)]
pub(super) struct Outlived {
    by_end: BTreeSet<(u64, Dot)>,
    of: BTreeMap<Dot, (u64, Attempt)>,
}

impl Outlived {
    /// Remembers a lease while it runs, and forgets those that have ended.
    pub(super) fn keep(&mut self, attempt: Attempt, now_ms: u64) {
        while let Some((until_ms, dot)) = self.by_end.first().copied()
            && until_ms <= now_ms
        {
            self.by_end.pop_first();
            self.of.remove(&dot);
        }
        let until_ms = match attempt.hold {
            Hold::Leased { until_ms } if until_ms > now_ms => until_ms,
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

/// Tombstones of settled messages that may live on in another queue. The acknowledgement of an earlier lease is
/// rejected, because 204 would promise that the message is gone [R58]. A tombstone is the row of the last attempt.
#[derive(Debug, Default)]
pub(super) struct Moved {
    /// The counter of the lease under which each message left.
    fences: BTreeMap<Dot, u64>,
    /// The same messages, oldest first, with the time when each may be forgotten.
    order: VecDeque<(u64, Dot)>,
    /// The greatest fence among tombstones that were forgotten, or that only a former replica had.
    pub(super) forgotten: u64,
}

impl Moved {
    pub(super) fn insert(&mut self, attempt: &Attempt, now_ms: u64) {
        if self.fences.insert(attempt.place.1, attempt.counter).is_none() {
            self.order.push_back((now_ms.saturating_add(MOVE_MS), attempt.place.1));
        }
    }

    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.fences.keys().copied()
    }

    /// The greatest fence under which any message left.
    pub(super) fn highest(&self) -> u64 {
        self.fences.values().copied().fold(self.forgotten, u64::max)
    }
}

impl Reader {
    /// Writes the tombstone of a message that is settled under this attempt, and drops old ones.
    pub(super) fn note_moved(&mut self, attempt: Attempt, now_ms: u64, changes: &mut Vec<Change>) {
        while let Some((until_ms, dot)) = self.moved.order.front().copied()
            && (until_ms <= now_ms || self.moved.order.len() >= MOVES_REMEMBERED_MAX)
        {
            self.moved.order.pop_front();
            let fence = self.moved.fences.remove(&dot).unwrap_or(0);
            self.forget_moves_up_to(fence, changes);
            if !self.attempts.contains_key(&dot) {
                changes.push(Change::DeleteAttempt(self.id, dot));
            }
        }
        self.moved.insert(&attempt, now_ms);
        changes.push(Change::PutAttempt(self.id, attempt.place.1, attempt));
    }

    /// Notes that messages without a tombstone here may have left under fences up to this one.
    pub(super) fn forget_moves_up_to(&mut self, fence: u64, changes: &mut Vec<Change>) {
        if fence > self.moved.forgotten {
            self.moved.forgotten = fence;
            push_once(changes, Change::PutReader(self.id));
        }
    }

    /// Whether a settled message may have left for another queue after this lease.
    pub(super) fn may_have_moved_after(&self, lease: &SettleItem) -> bool {
        let dot = lease.place.1;
        let is_last = self.outlived.get(dot).is_some_and(|it| it.is_of(lease));
        let fence = self.moved.fences.get(&dot).copied().unwrap_or(self.moved.forgotten);
        rule_on(Rule::MovesEndEarlierLeases) && !is_last && lease.counter < fence
    }
}
