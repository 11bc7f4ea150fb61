//! Exponential backoff and jitter for retries.

use crate::rng::Rng;
use std::time::Duration;

/// A delay that doubles with each use, up to a ceiling.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `min` and never exceeds `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min }
    }

    /// Advances by `retries` delays, for a caller that keeps its own count.
    pub fn after(self, retries: u32) -> Self {
        Self { next: self.next.saturating_mul(2_u32.saturating_pow(retries)), ..self }
    }

    /// Returns the delay before the next retry, [with jitter](jittered).
    pub fn next_delay(&mut self, rng: &dyn Rng) -> Duration {
        jittered(self.next_without_jitter(), rng)
    }

    /// Returns the full delay before the next retry.
    pub fn next_without_jitter(&mut self) -> Duration {
        let delay = self.next.min(self.max);
        self.next = delay.saturating_mul(2);
        delay
    }

    /// Starts over from the minimum delay.
    pub fn reset(&mut self) {
        self.next = self.min;
    }
}

/// Shortens `delay` by a random amount, up to half, so that nodes do not retry in lockstep.
pub fn jittered(delay: Duration, rng: &dyn Rng) -> Duration {
    let half = delay / 2;
    half + rng.duration_below(half)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::SystemRng;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delay_doubles_up_to_the_ceiling_until_it_is_reset() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        for seconds in [1, 2, 4, 5, 5] {
            assert_eq!(backoff.next_without_jitter(), seconds * SECOND);
        }
        backoff.reset();
        assert_eq!(backoff.next_without_jitter(), SECOND);
        assert_eq!(backoff.clone().after(1).next_without_jitter(), 4 * SECOND);
        assert_eq!(backoff.after(u32::MAX).next_without_jitter(), 5 * SECOND);
    }

    #[test]
    fn jitter_shortens_a_delay_by_up_to_half() {
        let mut backoff = Backoff::new(SECOND, SECOND);
        let delays: Vec<_> = (0..100).map(|_| backoff.next_delay(&SystemRng)).collect();
        assert!(delays.iter().all(|it| (SECOND / 2..SECOND).contains(it)));
        assert!(delays.iter().any(|it| *it != delays[0]));
        assert_eq!(jittered(Duration::ZERO, &SystemRng), Duration::ZERO);
    }
}
