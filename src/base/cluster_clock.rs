//! The cluster clock: the median of the members' wall clocks.
//!
//! Sessions and API keys expire by wall time, and messages are ordered by it. If each node used its
//! own clock, a node that is hours off would expire all sessions or accept expired ones [F24].

use super::clock::Clock;
use super::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// The smallest offset that is reported as skew. Clocks synchronized by NTP differ by far less.
const SKEW_SECONDS_MIN: u64 = 5;
/// The earliest plausible wall time, the start of 2026. A clock that shows an earlier time was
/// never set, and is left out of the median.
const VALID_WALL_MS_MIN: u64 = 1_767_225_600_000;

/// How long this node keeps voting for its previous time after the local clock jumps away from the
/// cluster time. Members read each other's clocks every second, so this leaves time for fresh
/// readings.
const STEP_DELAY_MS: u64 = 3_000;
/// Marks an offset or a time that is not set.
const UNSET: i64 = i64::MAX;

/// A [`Clock`] that replaces the local wall time with the cluster's.
///
/// Peer clocks are stored as offsets from the local boottime, which never jumps. A jump of the
/// local wall clock therefore affects only one input of the median.
pub struct ClusterClock {
    local: Arc<dyn Clock>,
    /// The wall clock of each other member minus the local boottime, in ms.
    peer_offsets: Mutex<BTreeMap<NodeId, i64>>,
    /// `low` and `high` are the peer offsets on either side of the median. Clamping the local
    /// clock's offset to `low..=high` yields the median of all clocks.
    low: AtomicI64,
    high: AtomicI64,
    /// The median of the peer offsets, used when the local clock is left out.
    peer_median: AtomicI64,
    /// Whether the other members include the local clock in their median.
    is_member: AtomicBool,
    /// This node's input to the median: its wall clock minus its boottime, in ms.
    vote: AtomicI64,
    /// The boottime at which a step of the local clock was detected, while its vote is delayed.
    stepped_at_ms: AtomicI64,
    /// The number of other members, whether or not their clocks are known.
    peer_count: AtomicUsize,
    /// A lower bound of the cluster time, as an offset. See [`Self::set_lower_bound`].
    floor: AtomicI64,
    /// Used to break a tie between the two middle clocks. Clamping the local clock's offset to
    /// `high..=tie_high` yields the later one. It is `i64::MIN` unless an even number of clocks is
    /// known and at least one is missing.
    tie_high: AtomicI64,
}

impl ClusterClock {
    /// Creates a clock that follows the local wall clock until a peer's clock is observed.
    #[must_use]
    pub fn new(local: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            local,
            peer_offsets: Mutex::default(),
            low: AtomicI64::new(i64::MIN),
            high: AtomicI64::new(i64::MAX),
            peer_median: AtomicI64::new(UNSET),
            is_member: AtomicBool::new(true),
            vote: AtomicI64::new(UNSET),
            stepped_at_ms: AtomicI64::new(UNSET),
            peer_count: AtomicUsize::new(0),
            floor: AtomicI64::new(i64::MIN),
            tie_high: AtomicI64::new(i64::MIN),
        })
    }

    /// Returns the local clock's vote, in ms. This is the value reported to other members.
    #[must_use]
    pub fn local_wall_ms(&self) -> u64 {
        self.local_vote_ms(self.boottime_ms())
    }

    /// Returns the local wall time, except that a step away from the cluster time takes effect only
    /// after [`STEP_DELAY_MS`]. Otherwise it could form a majority with an outdated reading of
    /// another clock that has just been corrected [F24].
    fn local_vote_ms(&self, boottime_ms: u64) -> u64 {
        let wall_ms = self.local.wall_ms();
        let (offset, vote) = (diff_ms(wall_ms, boottime_ms), self.vote.load(Ordering::Relaxed));
        let has_peers = self.peer_median.load(Ordering::Relaxed) != UNSET;
        if has_peers
            && vote != UNSET
            && is_skewed(offset, vote)
            && !is_skewed(vote, self.median(vote))
        {
            let now_ms = boottime_ms.cast_signed();
            let stepped_at_ms = self.stepped_at_ms.fetch_min(now_ms, Ordering::Relaxed).min(now_ms);
            if now_ms.abs_diff(stepped_at_ms) < STEP_DELAY_MS {
                return boottime_ms.saturating_add_signed(vote);
            }
        }
        self.vote.store(offset, Ordering::Relaxed);
        self.stepped_at_ms.store(UNSET, Ordering::Relaxed);
        wall_ms
    }

    /// Sets a lower bound for the cluster time, in ms: the time that this node stored before it
    /// restarted.
    ///
    /// A restarted node may know only two of three clocks, and one of them may be wrong. It
    /// normally uses the earlier clock, but switches to the later one if only the earlier one is
    /// below the bound [F24].
    pub fn set_lower_bound(&self, wall_ms: u64) {
        self.floor.store(diff_ms(wall_ms, self.boottime_ms()), Ordering::Relaxed);
    }

    /// Returns the median of the peers' offsets and the given local one.
    fn median(&self, local_offset: i64) -> i64 {
        // `clamp` would panic if the bounds were out of order, which can happen while another
        // thread is updating them.
        let high = self.high.load(Ordering::Relaxed);
        let lower = local_offset.max(self.low.load(Ordering::Relaxed)).min(high);
        let upper = local_offset.max(high).min(self.tie_high.load(Ordering::Relaxed));
        let floor = self.floor.load(Ordering::Relaxed);
        let is_too_early = |offset| offset < floor && is_skewed(offset, floor);
        if is_too_early(lower) && !is_too_early(upper) { upper } else { lower }
    }

    /// Records a member's wall time. `read_at` is the range of local boottimes, in ms, within which
    /// the member read its clock.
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
        self.peer_count.store(members.len(), Ordering::Relaxed);
        self.update(|offsets| offsets.retain(|member, _| members.contains(member)));
    }

    /// Sets whether this node is a member or about to become one. A non-member leaves its own clock
    /// out of the median, as the members do. Otherwise the members could treat this node's new
    /// sessions as already expired.
    pub fn set_member(&self, is_member: bool) {
        self.is_member.store(is_member, Ordering::Relaxed);
    }

    /// Returns how far the local wall clock is ahead of the cluster clock, or 0 if they differ by
    /// less than five seconds.
    #[must_use]
    pub fn offset_seconds(&self) -> i64 {
        let offset = diff_ms(self.local.wall_ms(), self.wall_ms()) / 1_000;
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
        self.peer_median.store(peer_median.copied().unwrap_or(UNSET), Ordering::Relaxed);
        let low = middle.checked_sub(1).and_then(|below| sorted.get(below));
        self.low.store(low.copied().unwrap_or(i64::MIN), Ordering::Relaxed);
        self.high.store(sorted.get(middle).copied().unwrap_or(i64::MAX), Ordering::Relaxed);
        let is_tied =
            sorted.len() % 2 == 1 && sorted.len() < self.peer_count.load(Ordering::Relaxed);
        let next_offset = sorted.get(middle + 1).copied().unwrap_or(i64::MAX);
        self.tie_high.store(if is_tied { next_offset } else { i64::MIN }, Ordering::Relaxed);
    }
}

/// Returns the minimum and maximum possible offset of a wall clock from the local boottime.
fn offset_bounds(wall_ms: u64, read_at: &RangeInclusive<u64>) -> (i64, i64) {
    let earliest = diff_ms(wall_ms, *read_at.end());
    (earliest, diff_ms(wall_ms, *read_at.start()).max(earliest))
}

/// Returns whether two offsets differ by enough to count as skew.
fn is_skewed(a: i64, b: i64) -> bool {
    a.abs_diff(b) >= SKEW_SECONDS_MIN * 1_000
}

/// Returns `a - b` as a signed value.
fn diff_ms(a: u64, b: u64) -> i64 {
    a.cast_signed().saturating_sub(b.cast_signed())
}

impl Clock for ClusterClock {
    fn wall_ms(&self) -> u64 {
        let boottime_ms = self.boottime_ms();
        let local_ms = self.local_vote_ms(boottime_ms);
        if local_ms < VALID_WALL_MS_MIN || !self.is_member.load(Ordering::Relaxed) {
            return match self.peer_median.load(Ordering::Relaxed) {
                UNSET => local_ms,
                offset => boottime_ms.saturating_add_signed(offset),
            };
        }
        boottime_ms.saturating_add_signed(self.median(diff_ms(local_ms, boottime_ms)))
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

    /// A wall clock that the test sets. Its boottime starts at one second.
    struct ManualClock {
        wall_ms: AtomicU64,
        boottime_ms: AtomicU64,
    }

    impl ManualClock {
        fn new(wall_ms: u64) -> Arc<Self> {
            Arc::new(Self { wall_ms: wall_ms.into(), boottime_ms: 1_000.into() })
        }

        fn advance(&self, ms: u64) {
            self.wall_ms.fetch_add(ms, Ordering::Relaxed);
            self.boottime_ms.fetch_add(ms, Ordering::Relaxed);
        }
    }

    impl Clock for ManualClock {
        fn wall_ms(&self) -> u64 {
            self.wall_ms.load(Ordering::Relaxed)
        }
        fn boottime_ms(&self) -> u64 {
            self.boottime_ms.load(Ordering::Relaxed)
        }
        fn kernel_boot_id(&self) -> u64 {
            0
        }
    }

    /// Returns the cluster time on a member whose own clock shows `walls[0]` and whose peers'
    /// clocks show the remaining values.
    fn cluster_time(walls: &[u64]) -> u64 {
        let clock = ClusterClock::new(ManualClock::new(walls[0]));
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
                assert_eq!(cluster_time(&rotated), expected, "{rotated:?}");
            }
        }
    }

    #[test]
    fn f24_non_member_uses_member_clocks_only() {
        let walls = [NOW - DAY, NOW, NOW + 1];
        let clock = ClusterClock::new(ManualClock::new(NOW - DAY));
        for (member, wall_ms) in (1..).zip(walls) {
            clock.observe(NodeId(member), wall_ms, &(1_000..=1_000));
        }
        assert_eq!(clock.wall_ms(), NOW - DAY);
        clock.set_member(false);
        assert_eq!(clock.wall_ms(), cluster_time(&walls));
    }

    #[test]
    fn local_clock_jump_is_outvoted_and_reported() {
        let local = ManualClock::new(NOW);
        let clock = ClusterClock::new(local.clone());
        clock.observe(NodeId(1), NOW - 3, &(1_000..=1_000));
        clock.observe(NodeId(2), NOW + 3, &(1_000..=1_000));
        assert_eq!((clock.wall_ms(), clock.offset_seconds()), (NOW, 0));
        local.wall_ms.store(NOW - DAY, Ordering::Relaxed);
        assert_eq!((clock.wall_ms(), clock.offset_seconds()), (NOW, -86_400));
        local.advance(STEP_DELAY_MS);
        let now = NOW + STEP_DELAY_MS;
        assert_eq!((clock.wall_ms(), clock.offset_seconds()), (now - 3, -86_399));
        local.wall_ms.store(now + DAY, Ordering::Relaxed);
        assert_eq!((clock.wall_ms(), clock.local_wall_ms()), (now + 3, now + DAY));
        clock.retain_members(&BTreeSet::new());
        assert_eq!(clock.wall_ms(), now + DAY, "removed members are left out of the median");
    }

    /// Only one clock is wrong at any time, but this node has not yet seen the peer's correction.
    #[test]
    fn f24_local_clock_step_and_stale_peer_reading_do_not_form_majority() {
        let local = ManualClock::new(NOW);
        let clock = ClusterClock::new(local.clone());
        clock.observe(NodeId(1), NOW, &(1_000..=1_000));
        clock.observe(NodeId(2), NOW + DAY, &(1_000..=1_000));
        assert_eq!(clock.wall_ms(), NOW);
        local.wall_ms.store(NOW + 2 * DAY, Ordering::Relaxed);
        assert_eq!((clock.wall_ms(), clock.local_wall_ms()), (NOW, NOW));
        local.advance(1_000);
        clock.observe(NodeId(2), NOW + 1_000, &(2_000..=2_000));
        local.advance(STEP_DELAY_MS);
        assert_eq!(clock.wall_ms(), NOW + 1_000 + STEP_DELAY_MS);
        assert_eq!(clock.local_wall_ms(), clock.wall_ms() + 2 * DAY);
    }

    #[test]
    fn f24_stored_time_breaks_tie_while_a_clock_is_missing() {
        for (walls, floor, peer_count, expected) in [
            ([NOW, NOW - DAY], NOW - 60_000, 2, NOW),
            ([NOW, NOW + DAY], NOW - 60_000, 2, NOW),
            // The stored time is ahead of both clocks.
            ([NOW, NOW + DAY], NOW + 2 * DAY, 2, NOW),
            // No clock is missing, so both members must take the same one.
            ([NOW, NOW + DAY], NOW + DAY, 1, NOW),
        ] {
            for (local, peer) in [(walls[0], walls[1]), (walls[1], walls[0])] {
                let clock = ClusterClock::new(ManualClock::new(local));
                clock.set_lower_bound(floor);
                clock.retain_members(&(1..=peer_count).map(NodeId).collect());
                clock.observe(NodeId(1), peer, &(1_000..=1_000));
                assert_eq!(clock.wall_ms(), expected, "local {local}, peer {peer}, floor {floor}");
            }
        }
    }

    #[test]
    fn imprecise_reading_adjusts_estimate_only_as_far_as_needed() {
        let clock = ClusterClock::new(ManualClock::new(NOW + DAY));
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
        let first = ClusterClock::new(ManualClock::new(correct));
        first.observe(NodeId(2), behind, &(1_000..=1_000));
        first.observe(NodeId(3), correct, &(1_000..=1_000));
        let second = ClusterClock::new(ManualClock::new(behind));
        second.observe(NodeId(1), correct, &(1_000..=1_000));
        assert_eq!((first.wall_ms(), second.wall_ms()), (correct, behind));
        for (member, wall_ms) in first.peer_times(|member| member == NodeId(3)) {
            second.observe_indirect(member, wall_ms, &(1_000..=1_000));
        }
        assert_eq!(second.wall_ms(), correct);
    }
}
