//! Measures CPU utilization, which decides whether sends are throttled.

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;
use tertulia_base::os::{self, CpuTicks};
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
    /// The machine's CPU time, or zeros if the system does not report it.
    host_ticks: CpuTicks,
}

impl CpuUsage {
    /// Returns the recent utilization, from 0 to 1.
    pub(crate) fn utilization(&self) -> f64 {
        let mut state = self.0.lock();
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
        let host_ticks = os::current().cpu_ticks().unwrap_or_default();
        Self { at: Instant::now(), cpus, process_time, host_ticks }
    }

    /// Returns the higher of the machine's and the process's utilization. A container can reach its
    /// CPU limit on an idle machine.
    fn utilization_since(&self, earlier: &Self) -> f64 {
        let busy = self.host_ticks.busy.saturating_sub(earlier.host_ticks.busy);
        let total = self.host_ticks.total.saturating_sub(earlier.host_ticks.total).max(1);
        let process_time = self.process_time.saturating_sub(earlier.process_time);
        let process = process_time.div_duration_f64(self.at - earlier.at) / self.cpus as f64;
        (busy as f64 / total as f64).max(process).min(1.0)
    }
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
            host_ticks: CpuTicks::default(),
        };
        let ticks = CpuTicks { busy: 25, total: 100 };
        for (host_ticks, process_ms, expected) in
            [(ticks, 100, 0.25), (ticks, 1_500, 0.75), (CpuTicks::default(), 100, 0.05)]
        {
            let end = Sample {
                at: start.at + Duration::from_secs(1),
                process_time: Duration::from_millis(process_ms),
                host_ticks,
                ..start
            };
            assert!((end.utilization_since(&start) - expected).abs() < 1e-9, "expected {expected}");
        }
    }
}
