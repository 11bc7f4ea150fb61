//! The cluster clock: the median of the members' wall clocks.
//!
//! Sessions and API keys expire by wall time, and messages are ordered by it. If each node used its
//! own clock, a node that is hours off would expire all sessions or accept expired ones [F24].

use super::clock::Clock;
use super::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// The smallest offset that is reported as skew. Clocks synchronized by NTP differ by far less.
const SKEW_SECONDS_MIN: u64 = 5;
/// The start of 2026. A clock that shows an earlier time was never set, and is left out of the
/// median.
const VALID_WALL_MS_MIN: u64 = 1_767_225_600_000;

/// A [`Clock`] that replaces the local wall time with the cluster's.
///
/// Peer clocks are stored as offsets from the local boottime, which never jumps. A jump of the
/// local wall clock therefore affects only one input of the median.
pub struct ClusterClock {
    local: Arc<dyn Clock>,
    /// The wall clock of each other member minus the local boottime, in ms.
    peer_offsets: Mutex<BTreeMap<NodeId, i64>>,
    /// The median is the local wall clock's offset, clamped to `low..=high`.
    low: AtomicI64,
    high: AtomicI64,
    /// The median of the peer offsets, used when the local clock is left out. `i64::MAX` if there
    /// are none.
    peer_median: AtomicI64,
    /// Whether the other members include the local clock in their median.
    is_member: AtomicBool,
}

impl ClusterClock {
    /// Creates a clock that follows the local wall clock until a peer's clock is observed.
    #[must_use]
    pub fn new(local: Arc<dyn Clock>) -> Arc<Self> {
        let (low, high) = (AtomicI64::new(i64::MIN), AtomicI64::new(i64::MAX));
        let (peer_median, is_member) = (AtomicI64::new(i64::MAX), AtomicBool::new(true));
        Arc::new(Self { local, peer_offsets: Mutex::default(), low, high, peer_median, is_member })
    }

    /// Returns the local wall time, which is the value reported to other members.
    #[must_use]
    pub fn local_wall_ms(&self) -> u64 {
        self.local.wall_ms()
    }

    /// Records a member's wall time, which was read at some local boottime within `read_at` (in
    /// ms).
    ///
    /// The estimate of the member's clock moves only as far as needed to agree with the reading,
    /// because a slow response is imprecise.
    pub fn observe(&self, member: NodeId, wall_ms: u64, read_at: &RangeInclusive<u64>) {
        let (earliest, latest) = offset_bounds(wall_ms, read_at);
        self.update(|offsets| {
            if wall_ms < VALID_WALL_MS_MIN {
                offsets.remove(&member);
                return;
            }
            let offset = offsets.entry(member).or_insert(earliest.midpoint(latest));
            *offset = (*offset).clamp(earliest, latest);
        });
    }

    /// Records the wall time of an unreachable member as relayed by another member. The value is
    /// used until the member responds itself. Otherwise this node would take the median of fewer
    /// clocks than its peers do.
    pub fn observe_indirect(&self, member: NodeId, wall_ms: u64, read_at: &RangeInclusive<u64>) {
        let (earliest, latest) = offset_bounds(wall_ms, read_at);
        if wall_ms >= VALID_WALL_MS_MIN {
            self.update(|offsets| _ = offsets.entry(member).or_insert(earliest.midpoint(latest)));
        }
    }

    /// Returns the estimated current wall time, in ms, of each known member that matches `filter`.
    pub fn peer_times(&self, filter: impl Fn(NodeId) -> bool) -> Vec<(NodeId, u64)> {
        let boottime_ms = self.boottime_ms();
        let peer_offsets = self.peer_offsets.lock().unwrap_or_else(PoisonError::into_inner);
        let selected = peer_offsets.iter().filter(|(member, _)| filter(**member));
        selected
            .map(|(member, offset)| (*member, boottime_ms.saturating_add_signed(*offset)))
            .collect()
    }

    /// Forgets the clocks of all nodes that are not in `members`.
    pub fn retain_members(&self, members: &BTreeSet<NodeId>) {
        self.update(|offsets| offsets.retain(|member, _| members.contains(member)));
    }

    /// Sets whether this node is a member or about to become one. A non-member leaves its own clock
    /// out of the median, as the members do. Otherwise they could consider the sessions that it
    /// creates expired.
    pub fn set_member(&self, is_member: bool) {
        self.is_member.store(is_member, Ordering::Relaxed);
    }

    /// Returns how far the local wall clock is ahead of the cluster clock, or 0 if they differ by
    /// less than five seconds.
    #[must_use]
    pub fn offset_seconds(&self) -> i64 {
        let offset = diff_ms(self.local_wall_ms(), self.wall_ms()) / 1_000;
        if offset.unsigned_abs() < SKEW_SECONDS_MIN { 0 } else { offset }
    }

    /// Applies `update` to the peer offsets and recomputes the median. With an even number of
    /// clocks the lower median is used, so in a two-member cluster a clock that is a day ahead
    /// expires no sessions.
    fn update(&self, update: impl FnOnce(&mut BTreeMap<NodeId, i64>)) {
        let mut peer_offsets = self.peer_offsets.lock().unwrap_or_else(PoisonError::into_inner);
        update(&mut peer_offsets);
        let mut sorted: Vec<i64> = peer_offsets.values().copied().collect();
        sorted.sort_unstable();
        let middle = sorted.len() / 2;
        let peer_median = sorted.get(sorted.len().saturating_sub(1) / 2);
        self.peer_median.store(peer_median.copied().unwrap_or(i64::MAX), Ordering::Relaxed);
        let low = middle.checked_sub(1).and_then(|below| sorted.get(below));
        self.low.store(low.copied().unwrap_or(i64::MIN), Ordering::Relaxed);
        self.high.store(sorted.get(middle).copied().unwrap_or(i64::MAX), Ordering::Relaxed);
    }
}

/// Returns the minimum and maximum possible offset of a wall clock from the local boottime.
fn offset_bounds(wall_ms: u64, read_at: &RangeInclusive<u64>) -> (i64, i64) {
    let earliest = diff_ms(wall_ms, *read_at.end());
    (earliest, diff_ms(wall_ms, *read_at.start()).max(earliest))
}

/// Returns `a - b` as a signed value.
fn diff_ms(a: u64, b: u64) -> i64 {
    a.cast_signed().saturating_sub(b.cast_signed())
}

impl Clock for ClusterClock {
    fn wall_ms(&self) -> u64 {
        let (boottime_ms, local_ms) = (self.boottime_ms(), self.local_wall_ms());
        if local_ms < VALID_WALL_MS_MIN || !self.is_member.load(Ordering::Relaxed) {
            return match self.peer_median.load(Ordering::Relaxed) {
                i64::MAX => local_ms,
                offset => boottime_ms.saturating_add_signed(offset),
            };
        }
        let local_offset = diff_ms(local_ms, boottime_ms);
        // `clamp` would panic if the bounds were out of order, which can happen while another
        // thread is updating them.
        let low = local_offset.max(self.low.load(Ordering::Relaxed));
        boottime_ms.saturating_add_signed(low.min(self.high.load(Ordering::Relaxed)))
    }

    fn boottime_ms(&self) -> u64 {
        self.local.boottime_ms()
    }

    fn kernel_boot_id(&self) -> u64 {
        self.local.kernel_boot_id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU64;

    const NOW: u64 = 1_780_000_000_000;
    const DAY: u64 = 86_400_000;

    /// A wall clock that the test sets. Its boottime is fixed at one second.
    struct ManualClock(AtomicU64);
    impl Clock for ManualClock {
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

    /// Returns the cluster time on a member whose clock shows `walls[0]` and that has observed the
    /// remaining values on its peers.
    fn median(walls: &[u64]) -> u64 {
        let clock = ClusterClock::new(Arc::new(ManualClock(AtomicU64::new(walls[0]))));
        for (index, wall_ms) in walls.iter().enumerate().skip(1) {
            clock.observe(NodeId(index as u64), *wall_ms, &(1_000..=1_000));
        }
        clock.wall_ms()
    }

    #[test]
    fn members_agree_despite_minority_of_wrong_clocks() {
        for (walls, expected) in [
            (vec![NOW + DAY], NOW + DAY),
            (vec![NOW, NOW + DAY], NOW),
            (vec![NOW + 1, NOW, NOW - DAY], NOW),
            (vec![NOW + 1, NOW, NOW + DAY], NOW + 1),
            (vec![NOW, NOW + 1, NOW - DAY, NOW + DAY], NOW),
            (vec![NOW, NOW + 2, NOW + 1, NOW - DAY, NOW - 2 * DAY], NOW),
            // A clock that was never set is ignored, and its node follows the other clocks.
            (vec![0], 0),
            (vec![0, NOW + DAY], NOW + DAY),
            (vec![0, NOW, NOW + DAY], NOW),
            (vec![0, 1, NOW + 2, NOW, NOW + 1], NOW + 1),
        ] {
            for first in 0..walls.len() {
                let mut rotated = walls.clone();
                rotated.rotate_left(first);
                assert_eq!(median(&rotated), expected, "{rotated:?}");
            }
        }
    }

    #[test]
    fn f24_non_member_uses_member_clocks_only() {
        let walls = [NOW - DAY, NOW, NOW + 1];
        let clock = ClusterClock::new(Arc::new(ManualClock(AtomicU64::new(NOW - DAY))));
        for (member, wall_ms) in (1..).zip(walls) {
            clock.observe(NodeId(member), wall_ms, &(1_000..=1_000));
        }
        assert_eq!(clock.wall_ms(), NOW - DAY);
        clock.set_member(false);
        assert_eq!(clock.wall_ms(), median(&walls));
    }

    #[test]
    fn local_clock_jump_is_outvoted_and_reported() {
        let local = Arc::new(ManualClock(AtomicU64::new(NOW)));
        let clock = ClusterClock::new(local.clone());
        clock.observe(NodeId(1), NOW - 3, &(1_000..=1_000));
        clock.observe(NodeId(2), NOW + 3, &(1_000..=1_000));
        assert_eq!((clock.wall_ms(), clock.offset_seconds()), (NOW, 0));
        local.0.store(NOW - DAY, Ordering::Relaxed);
        assert_eq!((clock.wall_ms(), clock.offset_seconds()), (NOW - 3, -86_399));
        local.0.store(NOW + DAY, Ordering::Relaxed);
        assert_eq!((clock.wall_ms(), clock.local_wall_ms()), (NOW + 3, NOW + DAY));
        clock.retain_members(&BTreeSet::new());
        assert_eq!(clock.wall_ms(), NOW + DAY, "removed members are left out of the median");
    }

    #[test]
    fn slow_response_adjusts_estimate_minimally() {
        let clock = ClusterClock::new(Arc::new(ManualClock(AtomicU64::new(NOW + DAY))));
        clock.observe(NodeId(1), NOW, &(0..=2_000));
        assert_eq!(clock.wall_ms(), NOW, "the estimate starts at the midpoint of the range");
        clock.observe(NodeId(1), NOW + 500, &(0..=2_000));
        assert_eq!(clock.wall_ms(), NOW, "the reading is consistent with the estimate");
        clock.observe(NodeId(1), NOW + 7, &(1_000..=1_000));
        assert_eq!(clock.wall_ms(), NOW + 7);
        clock.observe(NodeId(1), NOW + 5_000, &(0..=2_000));
        assert_eq!(clock.wall_ms(), NOW + 4_000, "the estimate follows a clock jump");
    }

    /// Otherwise a node that starts while a member is offline would follow its own clock, which is
    /// a day behind, and reject every timestamp from the third member.
    #[test]
    fn f24_offline_member_clock_is_learned_from_peers() {
        let (correct, behind) = (NOW, NOW - DAY);
        let first = ClusterClock::new(Arc::new(ManualClock(AtomicU64::new(correct))));
        first.observe(NodeId(2), behind, &(1_000..=1_000));
        first.observe(NodeId(3), correct, &(1_000..=1_000));
        let second = ClusterClock::new(Arc::new(ManualClock(AtomicU64::new(behind))));
        second.observe(NodeId(1), correct, &(1_000..=1_000));
        assert_eq!((first.wall_ms(), second.wall_ms()), (correct, behind));
        for (member, wall_ms) in first.peer_times(|member| member == NodeId(3)) {
            second.observe_indirect(member, wall_ms, &(1_000..=1_000));
        }
        assert_eq!(second.wall_ms(), correct);
    }
}
