//! Schedules sends at a fixed rate that is independent of response times.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The pacer's shortest sleep. Requests that become due during a sleep are released together.
const SLEEP_MIN: Duration = Duration::from_micros(50);
/// The pacer's longest sleep, which bounds how quickly it notices an interrupt.
const SLEEP_MAX: Duration = Duration::from_millis(50);
/// The maximum time by which a request is released early. Threads wake up late on an idle machine,
/// and that delay would count as broker latency. A request is therefore released early, and its
/// producer spins until the request is due.
const LEAD_NS_MAX: u64 = 400_000;
/// The request interval divided by this number is a further limit on the lead time. The limit
/// exists because spinning takes CPU time away from the broker.
const LEAD_DIVISOR: u64 = 25;

/// The scheduled times of requests, in nanoseconds since the start of the run.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// Messages per second across all producers.
    pub rate: u64,
    /// Messages per request.
    pub batch: u64,
    /// The duration of the send phase, in seconds.
    pub seconds: u64,
}

impl Schedule {
    /// Returns the time at which request `n` is due. Requests are numbered from 0.
    pub fn due_ns(&self, n: u64) -> u64 {
        let ns = u128::from(n) * u128::from(self.batch) * 1_000_000_000 / u128::from(self.rate);
        u64::try_from(ns).unwrap_or(u64::MAX)
    }

    /// Returns how long before its due time a request is released.
    fn lead_ns(&self) -> u64 {
        LEAD_NS_MAX.min(self.due_ns(1) / LEAD_DIVISOR)
    }

    /// Returns how many requests of the run are due at or before `now_ns`.
    pub fn count_due(&self, now_ns: u64) -> u64 {
        let end_ns = self.seconds.saturating_mul(1_000_000_000);
        if end_ns == 0 {
            return 0;
        }
        // Request n is due at floor(n * batch / rate): the last one due is the last n with
        // n * batch * 1e9 < (now + 1) * rate.
        let last_ns = u128::from(now_ns.min(end_ns - 1));
        let bound = (last_ns + 1) * u128::from(self.rate) - 1;
        let last = bound / (u128::from(self.batch) * 1_000_000_000);
        u64::try_from(last + 1).unwrap_or(u64::MAX)
    }
}

/// A clock that counts nanoseconds since the start of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunClock(Instant);

impl RunClock {
    /// Starts the clock.
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Returns the nanoseconds since the start.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Converts a clock reading to an instant.
    pub fn instant_at(&self, ns: u64) -> Instant {
        self.0 + Duration::from_nanos(ns)
    }
}

/// Releases requests at a fixed rate. It runs on its own thread, because the millisecond resolution
/// of the runtime's timer would distort every latency.
pub struct Pacer {
    schedule: Schedule,
    /// One permit for each request that is released but not yet taken.
    due: Semaphore,
    /// The number of requests released so far.
    released: AtomicU64,
    /// The number of requests that producers have taken.
    taken: AtomicU64,
}

impl Pacer {
    /// Creates a pacer, which releases nothing until [`Pacer::drive`] runs.
    pub fn new(schedule: Schedule) -> Self {
        Self {
            schedule,
            due: Semaphore::new(0),
            released: AtomicU64::new(0),
            taken: AtomicU64::new(0),
        }
    }

    /// Waits until the next request is due, and returns its scheduled time in ns. Returns `None`
    /// once the run is over.
    pub(crate) async fn next(&self, clock: RunClock) -> Option<u64> {
        self.due.acquire().await.ok()?.forget();
        let due_ns = self.schedule.due_ns(self.taken.fetch_add(1, Ordering::Relaxed));
        while clock.now_ns() < due_ns {
            std::hint::spin_loop();
        }
        Some(due_ns)
    }

    /// Returns the number of requests that were due but never sent.
    pub fn unsent(&self) -> u64 {
        let taken = self.taken.load(Ordering::Relaxed);
        self.released.load(Ordering::Relaxed).saturating_sub(taken)
    }

    /// Releases requests as they become due. Blocks until the run is over.
    pub fn drive(&self, clock: RunClock, end_ns: &AtomicU64) {
        let lead_ns = self.schedule.lead_ns();
        loop {
            let now_ns = clock.now_ns() + lead_ns;
            let end_ns = end_ns.load(Ordering::Relaxed);
            let released = self.released.load(Ordering::Relaxed);
            let due = self.schedule.count_due(now_ns.min(end_ns)).max(released);
            self.due.add_permits(usize::try_from(due - released).unwrap_or(0));
            self.released.store(due, Ordering::Relaxed);

            if now_ns >= end_ns {
                self.due.close();
                return;
            }

            let next_ns = self.schedule.due_ns(due).min(end_ns);
            let delay = Duration::from_nanos(next_ns.saturating_sub(now_ns));
            std::thread::sleep(delay.clamp(SLEEP_MIN, SLEEP_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn due_request_count_agrees_with_due_times(
            rate in 1..2_000_000u64, batch in 1..=100u64, seconds in 1..100u64, now_ns in 0..200_000_000_000u64,
        ) {
            let schedule = Schedule { rate, batch, seconds };
            let due = schedule.count_due(now_ns);
            let now_ns = now_ns.min(seconds * 1_000_000_000 - 1);
            prop_assert!(due >= 1, "the first request is due immediately");
            prop_assert!(schedule.due_ns(due - 1) <= now_ns);
            prop_assert!(schedule.due_ns(due) > now_ns);
        }

        #[test]
        fn the_rate_holds_over_the_whole_run(
            rate in 1..2_000_000u64, batch in 1..=100u64, seconds in 1..100u64,
        ) {
            let schedule = Schedule { rate, batch, seconds };
            let messages = schedule.count_due(u64::MAX) * batch;
            prop_assert!(messages >= rate * seconds && messages < rate * seconds + batch);
        }
    }

    #[tokio::test]
    async fn next_returns_at_the_scheduled_time() {
        let schedule = Schedule { rate: 1_000, batch: 1, seconds: 1 };
        let pacer = Pacer::new(schedule);
        pacer.due.add_permits(3);
        pacer.released.store(3, Ordering::Relaxed);
        let clock = RunClock::start();
        assert_eq!(pacer.next(clock).await, Some(0));
        assert_eq!(pacer.next(clock).await, Some(1_000_000));
        assert!(clock.now_ns() >= 1_000_000, "nothing is sent before it is due");
        // Once the run is over, the pacer is closed and the remaining requests count as unsent.
        pacer.drive(RunClock::start(), &AtomicU64::new(0));
        assert_eq!(pacer.next(clock).await, None);
        assert_eq!(pacer.unsent(), 1);
    }

    #[test]
    fn empty_run_has_no_requests() {
        assert_eq!(Schedule { rate: 5, batch: 1, seconds: 0 }.count_due(7), 0);
    }
}
