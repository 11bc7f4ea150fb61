//! Measures CPU utilization, which decides whether sends are throttled.

use rustix::time::{ClockId, clock_gettime};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The minimum time between samples. The kernel counts CPU time in ticks of 10 ms.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The time constant of the moving average.
const SMOOTHING: Duration = Duration::from_millis(150);

/// Samples the CPU time on demand, so an idle node does no work.
#[derive(Default)]
pub(crate) struct CpuUsage(Mutex<Option<(Sample, f64)>>);

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    /// The number of CPUs that the process may use.
    cpus: usize,
    process_time: Duration,
    /// The machine's busy and total ticks, or zeros without `/proc`.
    host_ticks: (u64, u64),
}

impl CpuUsage {
    /// Returns the recent utilization, from 0 to 1.
    pub(crate) fn utilization(&self) -> f64 {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cpus = || std::thread::available_parallelism().map_or(1, usize::from);
        let (last, average) = state.get_or_insert_with(|| (Sample::take(cpus()), 0.0));
        let elapsed = last.at.elapsed();
        if elapsed >= SAMPLE_INTERVAL {
            let sample = Sample::take(last.cpus);
            let weight = 1.0 - (-elapsed.div_duration_f64(SMOOTHING)).exp();
            *average += weight * (sample.utilization_since(last) - *average);
            *last = sample;
        }
        *average
    }
}

impl Sample {
    fn take(cpus: usize) -> Self {
        let process_time = clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default();
        let host_ticks = parse_ticks(&std::fs::read_to_string("/proc/stat").unwrap_or_default());
        Self { at: Instant::now(), cpus, process_time, host_ticks }
    }

    /// Returns the higher of the machine's and the process's utilization. A container can reach its
    /// CPU limit on an idle machine.
    fn utilization_since(&self, earlier: &Self) -> f64 {
        let busy = self.host_ticks.0.saturating_sub(earlier.host_ticks.0);
        let total = self.host_ticks.1.saturating_sub(earlier.host_ticks.1).max(1);
        let process_time = self.process_time.saturating_sub(earlier.process_time);
        let process = process_time.div_duration_f64(self.at - earlier.at) / self.cpus as f64;
        (busy as f64 / total as f64).max(process).min(1.0)
    }
}

/// Returns the busy and total ticks in `/proc/stat`. The fourth and fifth columns are idle time and
/// I/O wait, and those after the eighth repeat a part of the user time.
fn parse_ticks(stat: &str) -> (u64, u64) {
    let ticks = || stat.split_whitespace().skip(1).take(8).map_while(|it| it.parse::<u64>().ok());
    let total: u64 = ticks().sum();
    (total - ticks().skip(3).take(2).sum::<u64>(), total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utilization_is_the_higher_of_machine_and_process() {
        let start = Sample {
            at: Instant::now(),
            cpus: 2,
            process_time: Duration::ZERO,
            host_ticks: (0, 0),
        };
        let stat = "cpu  10 0 10 60 15 0 5 0 7 0\ncpu0 1 2 3";
        for (stat, process_ms, expected) in
            [(stat, 100, 0.25), (stat, 1_500, 0.75), ("", 100, 0.05)]
        {
            let end = Sample {
                at: start.at + Duration::from_secs(1),
                process_time: Duration::from_millis(process_ms),
                host_ticks: parse_ticks(stat),
                ..start
            };
            assert!((end.utilization_since(&start) - expected).abs() < 1e-9, "expected {expected}");
        }
    }
}
