//! A one-hour history of the stats of every queue and subscription, in bounded memory. This module
//! uses no clock and does no I/O.
//!
//! Time is divided into steps. A series gets a point only for steps in which it changes, so an idle
//! queue costs one point. When there are too many points, adjacent ones are merged: the resolution
//! drops, but message totals stay exact.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_replication::operations::cluster_stats::ReaderStats;

/// The number of steps retained, which amounts to one hour.
pub(super) const STEPS: u64 = 360;
/// The maximum number of points (80 bytes each) across all series, not counting the first point of
/// each. Downsampling may leave a series with up to five points, even if that exceeds the limit.
const POINTS_MAX: usize = 60_000;
/// Reported counts are clamped to this value, so that no report can make a sum overflow.
const COUNT_MAX: u64 = 1 << 42;

/// The depth of one or more queues and subscriptions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Level {
    /// The numbers of ready, leased, delayed and dead messages, in that order.
    pub messages: [u64; 4],
    /// The stored size of these messages, in bytes.
    pub bytes: u64,
    /// The wall-clock send time of the oldest ready or leased message in ms, or 0 if there is none.
    pub oldest_sent_ms: u64,
}

impl Level {
    /// Returns the number of messages in all states.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.messages.iter().sum()
    }
}

/// A level, and the numbers of messages added and removed during the preceding interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Sum {
    pub(super) level: Level,
    pub(super) messages_in: f64,
    pub(super) messages_out: f64,
}

impl Sum {
    pub(super) fn add(&mut self, other: &Self) {
        let (total, added) = (&mut self.level, &other.level);
        total.messages = std::array::from_fn(|index| total.messages[index] + added.messages[index]);
        total.bytes += added.bytes;
        let sent_times = [total.oldest_sent_ms, added.oldest_sent_ms];
        total.oldest_sent_ms = sent_times.into_iter().filter(|ms| *ms > 0).min().unwrap_or(0);
        self.messages_in += other.messages_in;
        self.messages_out += other.messages_out;
    }
}

/// The level at the end of steps `first..=last`, and the messages added and removed during those
/// steps.
#[derive(Clone, Copy, Debug)]
struct Point {
    first: u64,
    last: u64,
    sum: Sum,
}

impl Point {
    /// Merges the following point into this one.
    fn merge(&mut self, next: &Self) {
        let (messages_in, messages_out) = (
            self.sum.messages_in + next.sum.messages_in,
            self.sum.messages_out + next.sum.messages_out,
        );
        (self.last, self.sum) =
            (next.last, Sum { level: next.sum.level, messages_in, messages_out });
    }
}

/// The points of one queue or subscription, oldest first, and the latest gauges reported by its
/// dispatcher.
#[derive(Debug, Default)]
pub(super) struct Series {
    points: Vec<Point>,
    pub(super) consumers_waiting: u64,
    pub(super) replicas_behind: u64,
    /// The time of the last report, in ms on the caller's clock.
    pub(super) updated_ms: u64,
}

impl Series {
    pub(super) fn level(&self) -> Level {
        self.points.last().map(|point| point.sum.level).unwrap_or_default()
    }

    /// Records a level. The number of removed messages is derived: previous total plus arrivals,
    /// minus new total.
    fn record(&mut self, step: u64, level: Level, messages_in: u64) {
        let previous = self.level();
        if level == previous && messages_in == 0 {
            return;
        }
        let messages_out = (previous.total() + messages_in).saturating_sub(level.total());
        let sum = Sum { level, messages_in: messages_in as f64, messages_out: messages_out as f64 };
        let point = Point { first: step, last: step, sum };
        match self.points.last_mut() {
            Some(last) if last.last == step => last.merge(&point),
            _ => self.points.push(point),
        }
    }

    /// Returns the current level, and the messages added and removed since the start of the
    /// previous step.
    pub(super) fn recent(&self, step: u64) -> Sum {
        let mut sum = Sum { level: self.level(), ..Sum::default() };
        for point in self.points.iter().rev().take_while(|point| point.last + 1 >= step) {
            sum.add(&Sum { level: Level::default(), ..point.sum });
        }
        sum
    }

    /// Adds this series to `sums`, which has one entry per step, starting at step `first`. Only the
    /// steps between the series' first and last points are covered.
    fn add_to(&self, first: u64, sums: &mut [Sum]) {
        let (Some(oldest), Some(newest)) = (self.points.first(), self.points.last()) else {
            return;
        };
        let (mut points, mut level) = (self.points.iter().peekable(), Level::default());
        let skipped_steps = oldest.first.saturating_sub(first) as usize;
        for (step, sum) in (first..=newest.last).zip(sums).skip(skipped_steps) {
            while let Some(earlier) = points.next_if(|point| point.last < step) {
                level = earlier.sum.level;
            }
            sum.add(&match points.peek().filter(|point| point.first <= step) {
                Some(Point { first, last, sum }) => {
                    let steps = (last - first + 1) as f64;
                    Sum {
                        level: sum.level,
                        messages_in: sum.messages_in / steps,
                        messages_out: sum.messages_out / steps,
                    }
                }
                None => Sum { level, ..Sum::default() },
            });
        }
    }

    /// Merges the points before `end` that fall in the same block of `block_steps` steps.
    fn downsample(&mut self, block_steps: u64, end: u64) {
        self.points.dedup_by(|next, point| {
            let is_merged = next.last < end && next.last / block_steps == point.last / block_steps;
            if is_merged {
                point.merge(next);
            }
            is_merged
        });
    }
}

/// Returns the sum of the given series for each step. An idle series costs one addition rather than
/// one per step.
pub(super) fn sums<'a>(
    series: impl Iterator<Item = &'a Series>,
    steps: RangeInclusive<u64>,
) -> Vec<Sum> {
    let first = *steps.start();
    let mut sums = vec![Sum::default(); steps.count()];
    // For each step, the total level of the series whose last point is in the previous step.
    let mut final_levels = sums.clone();
    for item in series {
        item.add_to(first, &mut sums);
        let next_step = item.points.last().map_or(0, |point| point.last + 1);
        if let Some(sum) = final_levels.get_mut(next_step.saturating_sub(first) as usize) {
            sum.add(&Sum { level: item.level(), ..Sum::default() });
        }
    }
    let mut carried_level = Sum::default();
    for (sum, final_level) in sums.iter_mut().zip(&final_levels) {
        carried_level.add(final_level);
        sum.add(&carried_level);
    }
    sums
}

/// The series of all queues and subscriptions, keyed by record generation.
#[derive(Debug, Default)]
pub(super) struct StatsHistory {
    pub(super) series: BTreeMap<Generation, Series>,
    /// The nonzero arrival counters from each node's last response.
    arrivals: BTreeMap<NodeId, BTreeMap<Generation, u64>>,
}

impl StatsHistory {
    /// Records a node's response. The first response from a node adds no arrivals, because it is
    /// unknown when the messages in its counters arrived.
    pub(super) fn record(
        &mut self,
        node: NodeId,
        reader_stats: &[ReaderStats],
        step: u64,
        now_ms: u64,
    ) {
        let counters =
            reader_stats.iter().filter(|it| it.arrivals > 0).map(|it| (it.generation, it.arrivals));
        let previous = self.arrivals.insert(node, counters.collect());
        for stats in reader_stats {
            let new_arrivals = |previous: &BTreeMap<Generation, u64>| {
                let previous = previous.get(&stats.generation).copied().unwrap_or(0);
                // A counter that decreased was reset.
                stats.arrivals.checked_sub(previous).unwrap_or(stats.arrivals)
            };
            let oldest_sent_ms = stats.oldest_sent_ms.unwrap_or(0);
            let messages = stats.messages.map(|count| count.min(COUNT_MAX / 4));
            let level = Level { messages, bytes: stats.bytes.min(COUNT_MAX), oldest_sent_ms };
            let series = self.series.entry(stats.generation).or_default();
            series.record(step, level, previous.as_ref().map_or(0, new_arrivals).min(COUNT_MAX));
            (series.consumers_waiting, series.replicas_behind) =
                (stats.waiting.min(COUNT_MAX), stats.replicas_behind);
            series.updated_ms = now_ms;
        }
    }

    /// Drops the counters of nodes that are no longer members.
    pub(super) fn retain_nodes(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.arrivals.retain(|node, _| is_member(*node));
    }

    /// Drops expired points and downsamples the rest to stay within `POINTS_MAX`. A deleted queue's
    /// level is set to zero. Its earlier points still count toward the totals until they expire or
    /// there are too many series.
    pub(super) fn trim(&mut self, step: u64, exists: impl Fn(Generation) -> bool) {
        let is_full = self.series.len() > POINTS_MAX / 4;
        self.series.retain(|generation, series| {
            let expired_count = series.points.partition_point(|point| point.last + STEPS < step);
            let has_recent_points = expired_count < series.points.len();
            series.points.drain(..expired_count.saturating_sub(1));
            series.points.shrink_to(series.points.len() * 3 / 2);
            if exists(*generation) {
                return true;
            }
            let is_retained = !is_full && (has_recent_points || series.level().total() > 0);
            series.record(step, Level::default(), 0);
            is_retained
        });
        let mut block_steps = 1;
        while self.point_count() > POINTS_MAX && block_steps < STEPS {
            block_steps *= 2;
            // The last two steps are never merged, because the current rates are computed from
            // them.
            let end = step.saturating_sub(1);
            self.series.values_mut().for_each(|series| series.downsample(block_steps, end));
        }
    }

    /// Returns the number of points that count against the limit.
    fn point_count(&self) -> usize {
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

    fn stats(number: u32, ready: u64, arrivals: u64) -> ReaderStats {
        ReaderStats {
            generation: queue(number),
            messages: [ready, 0, 0, 0],
            bytes: ready,
            oldest_sent_ms: None,
            arrivals,
            waiting: 0,
            replicas_behind: 0,
            is_dispatcher: true,
        }
    }

    /// Returns the ready, added and removed messages of all series for each step.
    fn totals(history: &StatsHistory, steps: RangeInclusive<u64>) -> Vec<(u64, f64, f64)> {
        let sums = sums(history.series.values(), steps);
        sums.iter().map(|sum| (sum.level.messages[0], sum.messages_in, sum.messages_out)).collect()
    }

    #[test]
    fn depth_carries_forward_and_traffic_is_recorded_per_step() {
        let mut history = StatsHistory::default();
        for (step, ready, arrivals) in
            [(0, 5, 900), (1, 5, 900), (2, 8, 904), (2, 7, 910), (4, 0, 910)]
        {
            history.record(A, &[stats(1, ready, arrivals)], step, 0);
        }
        let expected =
            [(5, 0., 0.), (5, 0., 0.), (7, 10., 8.), (7, 0., 0.), (0, 0., 7.), (0, 0., 0.)];
        assert_eq!(totals(&history, 0..=5), expected);
        assert_eq!(totals(&history, 1..=3), expected[1..=3]);
        assert_eq!(history.point_count(), 2);
        let recent = |step| history.series[&queue(1)].recent(step).messages_out;
        assert_eq!([recent(4), recent(5), recent(6)], [7., 7., 0.]);
    }

    #[test]
    fn series_contributes_from_its_first_point_onward() {
        let mut history = StatsHistory::default();
        for (step, number, ready) in [(0, 1, 1), (2, 2, 10), (4, 2, 20), (5, 3, 100)] {
            history.record(A, &[stats(number, ready, 0)], step, 0);
        }
        let ready: Vec<u64> = totals(&history, 1..=6).iter().map(|it| it.0).collect();
        assert_eq!(ready, [1, 11, 11, 21, 121, 121]);
    }

    #[test]
    fn restart_or_second_dispatcher_does_not_double_count() {
        let mut history = StatsHistory::default();
        history.record(A, &[stats(1, 0, 1_000)], 0, 0);
        history.record(B, &[], 0, 0);
        for (step, arrivals_at_b) in [(1, 2), (2, 5)] {
            history.record(A, &[stats(1, 0, 1_000)], step, 0);
            history.record(B, &[stats(1, 0, arrivals_at_b)], step, 0);
        }
        history.record(A, &[stats(1, 0, 4)], 3, 0);
        let messages_in: Vec<f64> = totals(&history, 0..=3).iter().map(|it| it.1).collect();
        assert_eq!(messages_in, [0., 2., 3., 4.]);
    }

    #[test]
    fn downsampling_bounds_points_and_preserves_totals() {
        let (mut history, queues) = (StatsHistory::default(), 2_000);
        for step in 0..=STEPS {
            let reader_stats: Vec<_> =
                (0..queues).map(|number| stats(number, step, 3 * step)).collect();
            history.record(A, &reader_stats, step, 0);
            history.trim(step, |_| true);
            assert!(
                history.point_count() <= POINTS_MAX,
                "{} points at {step}",
                history.point_count()
            );
        }
        let samples = totals(&history, 0..=STEPS);
        let messages_in: f64 = samples.iter().map(|it| it.1).sum();
        assert_eq!(messages_in.round(), f64::from(queues) * 3. * STEPS as f64);
        let levels: std::collections::BTreeSet<u64> = samples.iter().map(|it| it.0).collect();
        assert!(levels.len() > 20, "only {} distinct levels remain", levels.len());
    }

    #[test]
    fn trim_keeps_idle_queue_and_drops_deleted_queue() {
        let mut history = StatsHistory::default();
        history.record(A, &[stats(1, 1, 0), stats(2, 10, 0)], 0, 0);
        history.record(A, &[stats(1, 2, 0)], 1, 0);
        history.trim(1, |generation| generation == queue(1));
        assert_eq!(totals(&history, 0..=1), [(11, 0., 0.), (2, 0., 10.)]);
        history.trim(STEPS + 2, |generation| generation == queue(1));
        assert_eq!((history.series.len(), history.point_count()), (1, 0));
        assert_eq!(totals(&history, STEPS..=STEPS), [(2, 0., 0.)]);
    }
}
