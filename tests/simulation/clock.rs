//! A machine's simulated clocks. Boottime follows simulated time at its own rate. Wall time does
//! too, but can also step.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::clock::Clock;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// With the default, the first full minute is 40 s into the run.
static WALL_START_MS: AtomicI64 = AtomicI64::new(1_780_000_000_000);

/// The start of 2026. The broker takes a clock that shows an earlier time for one that was never set.
const VALID_WALL_MS_MIN: u64 = 1_767_225_600_000;

/// Shifts all clocks so that a full minute, at which schedules tick, is `ms` into the run. Call it
/// once per process, before any clock is created.
pub fn set_first_full_minute(ms: u64) {
    WALL_START_MS.fetch_add(40_000 - ms as i64, Ordering::Relaxed);
}

/// Returns the time of an accurate clock.
pub fn wall_ms() -> u64 {
    SimClock::new(1, true).wall_ms()
}

#[derive(Debug)]
struct State {
    /// The simulated time of the last rate change or reboot.
    rebased_at_ms: u64,
    /// The boottime at `rebased_at_ms`.
    boottime_ms: u64,
    /// The drift in parts per million. Positive values make the clock run fast.
    fast_ppm: i64,
    /// Wall time minus boottime.
    wall_offset_ms: i64,
    kernel_boot_id: u64,
}

/// The clocks of one machine.
#[derive(Debug)]
pub struct SimClock(Mutex<State>);

/// Returns the simulated time since the start of the run.
pub fn sim_now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// Converts a timestamp in a response to ms since the Unix epoch.
pub fn parse_ms(timestamp: &serde_json::Value) -> u64 {
    let time = OffsetDateTime::parse(timestamp.as_str().unwrap(), &Rfc3339).unwrap();
    (time.unix_timestamp_nanos() / 1_000_000) as u64
}

fn now_ms() -> Option<u64> {
    turmoil::sim_elapsed().map(|now| now.as_millis() as u64)
}

impl State {
    fn boottime_at(&self, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.rebased_at_ms);
        let drift_ms = elapsed_ms as i64 * self.fast_ppm / 1_000_000;
        self.boottime_ms + elapsed_ms.saturating_add_signed(drift_ms)
    }

    fn rebase(&mut self, now_ms: u64) {
        self.boottime_ms = self.boottime_at(now_ms);
        self.rebased_at_ms = now_ms;
    }

    fn boottime(&self) -> u64 {
        now_ms().map_or(self.boottime_ms, |now| self.boottime_at(now))
    }
}

impl SimClock {
    /// Creates a machine's clocks. The wall clocks of consecutive machines start 7 ms apart if
    /// `is_accurate` is set, and more than a minute apart otherwise.
    ///
    /// Boottime starts 77,777 ms later on each machine than on the previous one, and wall time is
    /// boottime plus an offset. For accurate clocks, the offset therefore cancels that difference.
    pub fn new(machine: u64, is_accurate: bool) -> Self {
        let offset_per_machine_ms = if is_accurate { 7 - 77_777 } else { 333 };
        Self(Mutex::new(State {
            rebased_at_ms: 0,
            boottime_ms: 1_000_000 + machine * 77_777,
            fast_ppm: 0,
            wall_offset_ms: WALL_START_MS.load(Ordering::Relaxed)
                + machine as i64 * offset_per_machine_ms,
            kernel_boot_id: machine << 32,
        }))
    }

    fn apply(&self, update: impl FnOnce(&mut State)) {
        update(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Steps the wall clock.
    pub fn step(&self, by_ms: i64) {
        self.apply(|state| state.wall_offset_ms += by_ms);
    }

    /// Returns whether the wall clock would count toward the cluster time after a step.
    pub fn is_valid_after(&self, step_ms: i64) -> bool {
        self.wall_ms().saturating_add_signed(step_ms) >= VALID_WALL_MS_MIN
    }

    /// Sets the drift in parts per million, starting at simulated time `now_ms`.
    pub fn set_rate(&self, now_ms: u64, fast_ppm: i64) {
        self.apply(|state| {
            state.rebase(now_ms);
            state.fast_ppm = fast_ppm;
        });
    }

    /// Simulates a reboot: boottime restarts at zero, while wall time continues.
    pub fn reboot(&self, now_ms: u64) {
        self.apply(|state| {
            state.rebase(now_ms);
            state.wall_offset_ms += state.boottime_ms as i64;
            state.boottime_ms = 0;
            state.kernel_boot_id += 1;
        });
    }
}

impl Clock for SimClock {
    fn wall_ms(&self) -> u64 {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        u64::try_from(state.boottime() as i64 + state.wall_offset_ms).unwrap_or(0)
    }

    fn boottime_ms(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).boottime()
    }

    fn kernel_boot_id(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).kernel_boot_id
    }
}
