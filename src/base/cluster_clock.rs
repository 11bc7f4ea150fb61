//! The wall time of the cluster: the median of its members' wall clocks.
//!
//! Sessions and API keys end at a wall time, and messages are ordered by one. If each node went by its own
//! clock, one that is hours off would end all sessions, or accept some that are over [F24].

use super::clock::Clock;
use super::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// By how many seconds a clock has to be off to count as wrong: far more than two clocks differ that a time
/// service keeps.
const OFF_SECONDS_MIN: u64 = 5;
/// The beginning of 2026, in ms: a clock that shows an earlier time was never set, and has no vote.
const EARLIEST_MS: u64 = 1_767_225_600_000;

/// The machine's clocks, but with the wall time of the cluster.
///
/// All times of others are kept less this machine's boottime, which never steps: so a step of the own wall
/// clock moves nothing but that clock's vote.
pub struct ClusterClock {
    machine: Arc<dyn Clock>,
    /// The other members' wall clocks, in ms less this machine's boottime.
    others: Mutex<BTreeMap<NodeId, i64>>,
    /// The median is this machine's wall clock, unless that is below `low` or above `high`.
    low: AtomicI64,
    high: AtomicI64,
    /// The median of the others' clocks alone, for a machine whose own has no vote.
    without_own: AtomicI64,
    /// Whether the other members count this machine's clock.
    is_member: AtomicBool,
}

impl ClusterClock {
    /// Goes by the machine's own wall clock until others are heard.
    #[must_use]
    pub fn new(machine: Arc<dyn Clock>) -> Arc<Self> {
        let (low, high) = (AtomicI64::new(i64::MIN), AtomicI64::new(i64::MAX));
        let (without_own, is_member) = (AtomicI64::new(i64::MAX), AtomicBool::new(true));
        Arc::new(Self { machine, others: Mutex::default(), low, high, without_own, is_member })
    }

    /// What the machine's own wall clock shows, in ms: what other members are told.
    #[must_use]
    pub fn own_wall_ms(&self) -> u64 {
        self.machine.wall_ms()
    }

    /// A member has read its wall clock while this machine's boottime was in that range (in ms).
    ///
    /// What is known of the member's clock changes only as far as the reading contradicts it: a slow
    /// answer says little.
    pub fn hear(&self, member: NodeId, wall_ms: u64, read_at: &RangeInclusive<u64>) {
        let (earliest, latest) = bounds(wall_ms, read_at);
        self.change(|others| {
            if wall_ms < EARLIEST_MS {
                others.remove(&member);
                return;
            }
            let known = others.entry(member).or_insert(earliest.midpoint(latest));
            *known = (*known).clamp(earliest, latest);
        });
    }

    /// Another member tells what the clock of this one shows, which it cannot reach. That counts until the
    /// member answers itself: else this node would go by fewer clocks than the others do.
    pub fn hear_of(&self, member: NodeId, wall_ms: u64, read_at: &RangeInclusive<u64>) {
        let (earliest, latest) = bounds(wall_ms, read_at);
        if wall_ms >= EARLIEST_MS {
            self.change(|others| _ = others.entry(member).or_insert(earliest.midpoint(latest)));
        }
    }

    /// What the clocks of these members show now, as far as that is known, in ms.
    pub fn known(&self, members: impl Fn(NodeId) -> bool) -> Vec<(NodeId, u64)> {
        let boottime_ms = self.boottime_ms();
        let others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        let those = others.iter().filter(|(member, _)| members(**member));
        those.map(|(member, ahead)| (*member, boottime_ms.saturating_add_signed(*ahead))).collect()
    }

    /// From now on the median is taken of these members' clocks and this machine's.
    pub fn keep(&self, members: &BTreeSet<NodeId>) {
        self.change(|others| others.retain(|member, _| members.contains(member)));
    }

    /// Sets whether this node is a member, or about to be one. If not, its own clock has no vote: the members
    /// do not count it, and would find the sessions that begin here expired.
    pub fn set_member(&self, is_member: bool) {
        self.is_member.store(is_member, Ordering::Relaxed);
    }

    /// How far this machine's wall clock is ahead of the cluster's, in seconds; 0 if it is less than five.
    #[must_use]
    pub fn seconds_ahead(&self) -> i64 {
        let ahead = less(self.own_wall_ms(), self.wall_ms()) / 1_000;
        if ahead.unsigned_abs() < OFF_SECONDS_MIN { 0 } else { ahead }
    }

    /// Changes what is known of the other clocks, and takes the median anew. Of an even number of clocks
    /// the earlier one in the middle counts: with two members, one that is a day ahead ends no session.
    fn change(&self, change: impl FnOnce(&mut BTreeMap<NodeId, i64>)) {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut others);
        let mut sorted: Vec<i64> = others.values().copied().collect();
        sorted.sort_unstable();
        let middle = sorted.len() / 2;
        let without_own = sorted.get(sorted.len().saturating_sub(1) / 2);
        self.without_own.store(without_own.copied().unwrap_or(i64::MAX), Ordering::Relaxed);
        let low = middle.checked_sub(1).and_then(|below| sorted.get(below));
        self.low.store(low.copied().unwrap_or(i64::MIN), Ordering::Relaxed);
        self.high.store(sorted.get(middle).copied().unwrap_or(i64::MAX), Ordering::Relaxed);
    }
}

/// By how much a clock is ahead of this machine's boottime, at least and at most.
fn bounds(wall_ms: u64, read_at: &RangeInclusive<u64>) -> (i64, i64) {
    let earliest = less(wall_ms, *read_at.end());
    (earliest, less(wall_ms, *read_at.start()).max(earliest))
}

/// The difference of two times in ms.
fn less(a: u64, b: u64) -> i64 {
    a.cast_signed().saturating_sub(b.cast_signed())
}

impl Clock for ClusterClock {
    fn wall_ms(&self) -> u64 {
        let (boottime_ms, own_ms) = (self.boottime_ms(), self.own_wall_ms());
        if own_ms < EARLIEST_MS || !self.is_member.load(Ordering::Relaxed) {
            return match self.without_own.load(Ordering::Relaxed) {
                i64::MAX => own_ms,
                ahead => boottime_ms.saturating_add_signed(ahead),
            };
        }
        let own = less(own_ms, boottime_ms);
        // Another thread may have stored only one of the two: not `clamp`, which needs them in order.
        let low = own.max(self.low.load(Ordering::Relaxed));
        boottime_ms.saturating_add_signed(low.min(self.high.load(Ordering::Relaxed)))
    }

    fn boottime_ms(&self) -> u64 {
        self.machine.boottime_ms()
    }

    fn kernel_boot_id(&self) -> u64 {
        self.machine.kernel_boot_id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU64;

    const NOW: u64 = 1_780_000_000_000;
    const DAY: u64 = 86_400_000;

    /// A wall clock that the test sets; its machine has run for a second.
    struct Hand(AtomicU64);
    impl Clock for Hand {
        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
        fn boottime_ms(&self) -> u64 {
            1_000
        }
        fn kernel_boot_id(&self) -> u64 {
            0
        }
    }

    /// The cluster's time at a member whose own clock shows the first of these times, and that has heard
    /// the others.
    fn median(walls: &[u64]) -> u64 {
        let clock = ClusterClock::new(Arc::new(Hand(AtomicU64::new(walls[0]))));
        for (at, wall_ms) in walls.iter().enumerate().skip(1) {
            clock.hear(NodeId(at as u64), *wall_ms, &(1_000..=1_000));
        }
        clock.wall_ms()
    }

    #[test]
    fn every_member_goes_by_the_same_time_and_a_minority_of_wrong_clocks_does_not_move_it() {
        for (walls, agreed) in [
            (vec![NOW + DAY], NOW + DAY),
            (vec![NOW, NOW + DAY], NOW),
            (vec![NOW + 1, NOW, NOW - DAY], NOW),
            (vec![NOW + 1, NOW, NOW + DAY], NOW + 1),
            (vec![NOW, NOW + 1, NOW - DAY, NOW + DAY], NOW),
            (vec![NOW, NOW + 2, NOW + 1, NOW - DAY, NOW - 2 * DAY], NOW),
            // A clock that was never set has no vote, and goes by the others.
            (vec![0], 0),
            (vec![0, NOW + DAY], NOW + DAY),
            (vec![0, NOW, NOW + DAY], NOW),
            (vec![0, 1, NOW + 2, NOW, NOW + 1], NOW + 1),
        ] {
            for first in 0..walls.len() {
                let mut seen = walls.clone();
                seen.rotate_left(first);
                assert_eq!(median(&seen), agreed, "{seen:?}");
            }
        }
    }

    #[test]
    fn f24_a_node_that_is_no_member_goes_by_the_time_of_the_members() {
        let walls = [NOW - DAY, NOW, NOW + 1];
        let clock = ClusterClock::new(Arc::new(Hand(AtomicU64::new(NOW - DAY))));
        for (member, wall_ms) in (1..).zip(walls) {
            clock.hear(NodeId(member), wall_ms, &(1_000..=1_000));
        }
        assert_eq!(clock.wall_ms(), NOW - DAY);
        clock.set_member(false);
        assert_eq!(clock.wall_ms(), median(&walls));
    }

    #[test]
    fn a_step_of_the_own_clock_moves_nothing_and_is_told() {
        let hand = Arc::new(Hand(AtomicU64::new(NOW)));
        let clock = ClusterClock::new(hand.clone());
        clock.hear(NodeId(1), NOW - 3, &(1_000..=1_000));
        clock.hear(NodeId(2), NOW + 3, &(1_000..=1_000));
        assert_eq!((clock.wall_ms(), clock.seconds_ahead()), (NOW, 0));
        hand.0.store(NOW - DAY, Ordering::Relaxed);
        assert_eq!((clock.wall_ms(), clock.seconds_ahead()), (NOW - 3, -86_399));
        hand.0.store(NOW + DAY, Ordering::Relaxed);
        assert_eq!((clock.wall_ms(), clock.own_wall_ms()), (NOW + 3, NOW + DAY));
        clock.keep(&BTreeSet::new());
        assert_eq!(clock.wall_ms(), NOW + DAY, "whoever has left has no vote");
    }

    #[test]
    fn a_slow_answer_changes_what_is_known_only_as_far_as_it_contradicts_it() {
        let clock = ClusterClock::new(Arc::new(Hand(AtomicU64::new(NOW + DAY))));
        clock.hear(NodeId(1), NOW, &(0..=2_000));
        assert_eq!(clock.wall_ms(), NOW, "the middle of what it can be");
        clock.hear(NodeId(1), NOW + 500, &(0..=2_000));
        assert_eq!(clock.wall_ms(), NOW, "it may have been read half a second later");
        clock.hear(NodeId(1), NOW + 7, &(1_000..=1_000));
        assert_eq!(clock.wall_ms(), NOW + 7);
        clock.hear(NodeId(1), NOW + 5_000, &(0..=2_000));
        assert_eq!(clock.wall_ms(), NOW + 4_000, "the clock was set");
    }

    /// Else a node that was started while a member is away would go by its own clock, which is a day behind,
    /// and refuse whatever the third one stamps.
    #[test]
    fn f24_the_clock_of_a_member_that_is_away_counts_as_others_tell_it() {
        let (right, behind) = (NOW, NOW - DAY);
        let first = ClusterClock::new(Arc::new(Hand(AtomicU64::new(right))));
        first.hear(NodeId(2), behind, &(1_000..=1_000));
        first.hear(NodeId(3), right, &(1_000..=1_000));
        let second = ClusterClock::new(Arc::new(Hand(AtomicU64::new(behind))));
        second.hear(NodeId(1), right, &(1_000..=1_000));
        assert_eq!((first.wall_ms(), second.wall_ms()), (right, behind));
        for (member, wall_ms) in first.known(|member| member == NodeId(3)) {
            second.hear_of(member, wall_ms, &(1_000..=1_000));
        }
        assert_eq!(second.wall_ms(), right);
    }
}
