//! The counts of every queue and subscription over the last hour, in bounded memory. No clock, no I/O.
//!
//! Time runs in steps. A series gets a point only in a step in which it changes, so an idle queue costs one point.
//! When there are too many points, neighbours are merged: curves get coarser, and sums of messages stay exact.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_replication::operations::census::ReaderCounts;

/// Steps that are kept.
pub(super) const STEPS: u64 = 360;
/// Points of all series together, of 80 bytes each, beside the first of each. A series can always keep five points.
const POINTS_MAX: usize = 60_000;
/// No count is believed beyond this, so that no sum overflows whatever a node says.
const COUNT_MAX: u64 = 1 << 42;

/// What one or more queues and subscriptions hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Level {
    /// Messages that are ready, leased, delayed and dead.
    pub messages: [u64; 4],
    /// Bytes of all of them, as kept.
    pub bytes: u64,
    /// When the oldest was sent that is ready or leased, wall time in ms; 0: there is none.
    pub oldest_sent_ms: u64,
}

impl Level {
    /// All messages.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.messages.iter().sum()
    }
}

/// A level, and how many messages came and went in some time before.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Sum {
    pub(super) level: Level,
    pub(super) arrived: f64,
    pub(super) left: f64,
}

impl Sum {
    pub(super) fn add(&mut self, other: &Self) {
        let (own, more) = (&mut self.level, &other.level);
        own.messages = std::array::from_fn(|at| own.messages[at] + more.messages[at]);
        own.bytes += more.bytes;
        let sent = [own.oldest_sent_ms, more.oldest_sent_ms];
        own.oldest_sent_ms = sent.into_iter().filter(|ms| *ms > 0).min().unwrap_or(0);
        self.arrived += other.arrived;
        self.left += other.left;
    }
}

/// The level at the end of the steps `first..=last`, and the messages that came and went in these steps.
#[derive(Clone, Copy, Debug)]
struct Point {
    first: u64,
    last: u64,
    sum: Sum,
}

impl Point {
    /// Takes in the point that follows.
    fn absorb(&mut self, next: &Self) {
        let (arrived, left) = (self.sum.arrived + next.sum.arrived, self.sum.left + next.sum.left);
        (self.last, self.sum) = (next.last, Sum { level: next.sum.level, arrived, left });
    }
}

/// The points of one queue or subscription, the oldest first, and what its dispatcher said last beside them.
#[derive(Debug, Default)]
pub(super) struct Series {
    points: Vec<Point>,
    pub(super) waiting: u64,
    pub(super) replicas_behind: u64,
    /// When it was counted last, in ms of the caller's clock.
    pub(super) counted_ms: u64,
}

impl Series {
    fn level(&self) -> Level {
        self.points.last().map(|point| point.sum.level).unwrap_or_default()
    }

    /// Notes a level. Whatever arrived or was there before, and is not there now, has left.
    fn note(&mut self, step: u64, level: Level, arrived: u64) {
        let before = self.level();
        if level == before && arrived == 0 {
            return;
        }
        let left = (before.total() + arrived).saturating_sub(level.total());
        let sum = Sum { level, arrived: arrived as f64, left: left as f64 };
        let point = Point { first: step, last: step, sum };
        match self.points.last_mut() {
            Some(last) if last.last == step => last.absorb(&point),
            _ => self.points.push(point),
        }
    }

    /// The present level, and the messages that came and went since the step before this one began.
    pub(super) fn recent(&self, step: u64) -> Sum {
        let mut sum = Sum { level: self.level(), ..Sum::default() };
        for point in self.points.iter().rev().take_while(|point| point.last + 1 >= step) {
            sum.add(&Sum { level: Level::default(), ..point.sum });
        }
        sum
    }

    /// Adds the series to the sums of the steps from `first` on, from its first point to its last.
    fn add_to(&self, first: u64, sums: &mut [Sum]) {
        let (Some(oldest), Some(newest)) = (self.points.first(), self.points.last()) else {
            return;
        };
        let (mut points, mut level) = (self.points.iter().peekable(), Level::default());
        let before = oldest.first.saturating_sub(first) as usize;
        for (step, sum) in (first..=newest.last).zip(sums).skip(before) {
            while let Some(past) = points.next_if(|point| point.last < step) {
                level = past.sum.level;
            }
            sum.add(&match points.peek().filter(|point| point.first <= step) {
                Some(Point { first, last, sum }) => {
                    let steps = (last - first + 1) as f64;
                    Sum { level: sum.level, arrived: sum.arrived / steps, left: sum.left / steps }
                }
                None => Sum { level, ..Sum::default() },
            });
        }
    }

    /// Merges the points before `end` that lie in one block of `grain` steps.
    fn coarsen(&mut self, grain: u64, end: u64) {
        self.points.dedup_by(|next, point| {
            let is_merged = next.last < end && next.last / grain == point.last / grain;
            if is_merged {
                point.absorb(next);
            }
            is_merged
        });
    }
}

/// The sum of some series in each of some steps. A series that does not change costs one addition, not one per step.
pub(super) fn sums<'a>(
    series: impl Iterator<Item = &'a Series>,
    steps: RangeInclusive<u64>,
) -> Vec<Sum> {
    let first = *steps.start();
    let mut sums = vec![Sum::default(); steps.count()];
    // For each step, the levels of the series whose last point was in the step before.
    let mut ended = sums.clone();
    for series in series {
        series.add_to(first, &mut sums);
        let after = series.points.last().map_or(0, |point| point.last + 1);
        if let Some(sum) = ended.get_mut(after.saturating_sub(first) as usize) {
            sum.add(&Sum { level: series.level(), ..Sum::default() });
        }
    }
    let mut lasting = Sum::default();
    for (sum, ended) in sums.iter_mut().zip(&ended) {
        lasting.add(ended);
        sum.add(&lasting);
    }
    sums
}

/// The series of all queues and subscriptions, by the generations of their records.
#[derive(Debug, Default)]
pub(super) struct CountHistory {
    pub(super) series: BTreeMap<Generation, Series>,
    /// The counters of arrivals in each node's last answer; those at zero are left out.
    arrivals: BTreeMap<NodeId, BTreeMap<Generation, u64>>,
}

impl CountHistory {
    /// Notes a node's answer. Its first answer adds no arrivals: they may have come at any time.
    pub(super) fn note(&mut self, node: NodeId, all: &[ReaderCounts], step: u64, now_ms: u64) {
        let counters = all.iter().filter(|it| it.arrivals > 0).map(|it| (it.of, it.arrivals));
        let before = self.arrivals.insert(node, counters.collect());
        for counts in all {
            let since = |before: &BTreeMap<Generation, u64>| {
                let before = before.get(&counts.of).copied().unwrap_or(0);
                // A counter that fell has begun anew.
                counts.arrivals.checked_sub(before).unwrap_or(counts.arrivals)
            };
            let oldest_sent_ms = counts.oldest_sent_ms.unwrap_or(0);
            let messages = counts.messages.map(|count| count.min(COUNT_MAX / 4));
            let level = Level { messages, bytes: counts.bytes.min(COUNT_MAX), oldest_sent_ms };
            let series = self.series.entry(counts.of).or_default();
            series.note(step, level, before.as_ref().map_or(0, since).min(COUNT_MAX));
            (series.waiting, series.replicas_behind) =
                (counts.waiting.min(COUNT_MAX), counts.replicas_behind);
            series.counted_ms = now_ms;
        }
    }

    /// Forgets the counters of nodes that are no members any more.
    pub(super) fn keep_nodes(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.arrivals.retain(|node, _| is_member(*node));
    }

    /// Drops points that are too old, and keeps the rest within its bound. A queue that was deleted falls to zero, and
    /// stays a part of the totals until its points are too old or room is short.
    pub(super) fn trim(&mut self, step: u64, exists: impl Fn(Generation) -> bool) {
        let is_crowded = self.series.len() > POINTS_MAX / 4;
        self.series.retain(|of, series| {
            let old = series.points.partition_point(|point| point.last + STEPS < step);
            let has_recent_points = old < series.points.len();
            series.points.drain(..old.saturating_sub(1));
            series.points.shrink_to(series.points.len() * 3 / 2);
            if exists(*of) {
                return true;
            }
            let is_kept = !is_crowded && (has_recent_points || series.level().total() > 0);
            series.note(step, Level::default(), 0);
            is_kept
        });
        let mut grain = 1;
        while self.points() > POINTS_MAX && grain < STEPS {
            grain *= 2;
            // The last two steps stay apart: they make the present rates.
            let end = step.saturating_sub(1);
            self.series.values_mut().for_each(|series| series.coarsen(grain, end));
        }
    }

    /// The points that count against the bound.
    fn points(&self) -> usize {
        self.series.values().map(|series| series.points.len().saturating_sub(1)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn queue(number: u32) -> Generation {
        Generation(u128::from(number).to_be_bytes())
    }

    fn counts(number: u32, ready: u64, arrivals: u64) -> ReaderCounts {
        ReaderCounts {
            of: queue(number),
            messages: [ready, 0, 0, 0],
            bytes: ready,
            oldest_sent_ms: None,
            arrivals,
            waiting: 0,
            replicas_behind: 0,
            is_dispatcher: true,
        }
    }

    /// Ready, arrived and left messages of all series, for each step.
    fn curve(history: &CountHistory, steps: RangeInclusive<u64>) -> Vec<(u64, f64, f64)> {
        let sums = sums(history.series.values(), steps);
        sums.iter().map(|sum| (sum.level.messages[0], sum.arrived, sum.left)).collect()
    }

    #[test]
    fn a_level_lasts_until_it_changes_and_messages_count_in_their_step() {
        let mut history = CountHistory::default();
        for (step, ready, arrivals) in
            [(0, 5, 900), (1, 5, 900), (2, 8, 904), (2, 7, 910), (4, 0, 910)]
        {
            history.note(A, &[counts(1, ready, arrivals)], step, 0);
        }
        let expected =
            [(5, 0., 0.), (5, 0., 0.), (7, 10., 8.), (7, 0., 0.), (0, 0., 7.), (0, 0., 0.)];
        assert_eq!(curve(&history, 0..=5), expected);
        assert_eq!(curve(&history, 1..=3), expected[1..=3]);
        assert_eq!(history.points(), 2);
        let recent = |step| history.series[&queue(1)].recent(step).left;
        assert_eq!([recent(4), recent(5), recent(6)], [7., 7., 0.]);
    }

    #[test]
    fn a_series_counts_from_its_first_point_on_and_beyond_its_last() {
        let mut history = CountHistory::default();
        for (step, number, ready) in [(0, 1, 1), (2, 2, 10), (4, 2, 20), (5, 3, 100)] {
            history.note(A, &[counts(number, ready, 0)], step, 0);
        }
        let ready: Vec<u64> = curve(&history, 1..=6).iter().map(|it| it.0).collect();
        assert_eq!(ready, [1, 11, 11, 21, 121, 121]);
    }

    #[test]
    fn neither_a_restart_nor_two_dispatchers_count_the_past_again() {
        let mut history = CountHistory::default();
        history.note(A, &[counts(1, 0, 1_000)], 0, 0);
        history.note(B, &[], 0, 0);
        for (step, at_b) in [(1, 2), (2, 5)] {
            history.note(A, &[counts(1, 0, 1_000)], step, 0);
            history.note(B, &[counts(1, 0, at_b)], step, 0);
        }
        history.note(A, &[counts(1, 0, 4)], 3, 0);
        let arrived: Vec<f64> = curve(&history, 0..=3).iter().map(|it| it.1).collect();
        assert_eq!(arrived, [0., 2., 3., 4.]);
    }

    #[test]
    fn busy_queues_stay_within_the_bound_and_lose_no_message_from_the_sums() {
        let (mut history, queues) = (CountHistory::default(), 2_000);
        for step in 0..=STEPS {
            let all: Vec<_> = (0..queues).map(|number| counts(number, step, 3 * step)).collect();
            history.note(A, &all, step, 0);
            history.trim(step, |_| true);
            assert!(history.points() <= POINTS_MAX, "{} points at {step}", history.points());
        }
        let curve = curve(&history, 0..=STEPS);
        let arrived: f64 = curve.iter().map(|it| it.1).sum();
        assert_eq!(arrived.round(), f64::from(queues) * 3. * STEPS as f64);
        let levels: std::collections::BTreeSet<u64> = curve.iter().map(|it| it.0).collect();
        assert!(levels.len() > 20, "the curve still has {} levels", levels.len());
    }

    #[test]
    fn an_hour_later_an_idle_queue_has_its_level_and_a_deleted_one_is_forgotten() {
        let mut history = CountHistory::default();
        history.note(A, &[counts(1, 1, 0), counts(2, 10, 0)], 0, 0);
        history.note(A, &[counts(1, 2, 0)], 1, 0);
        history.trim(1, |of| of == queue(1));
        assert_eq!(curve(&history, 0..=1), [(11, 0., 0.), (2, 0., 10.)]);
        history.trim(STEPS + 2, |of| of == queue(1));
        assert_eq!((history.series.len(), history.points()), (1, 0));
        assert_eq!(curve(&history, STEPS..=STEPS), [(2, 0., 0.)]);
    }
}
