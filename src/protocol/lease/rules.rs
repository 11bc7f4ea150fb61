//! The settings of a queue or subscription, in the form in which replicas apply them.

use super::Attempt;
use crate::settings::Ordering;

/// The reader settings that affect leases. They may change at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryRules {
    /// The number of failures after which a message is dead-lettered, or 0 for no limit.
    pub max_failures: u32,
    /// Whether a message that reaches `max_failures` because its lease expires is dead-lettered by
    /// the next receive instead of by maintenance.
    pub dead_letter_on_receive: bool,
    /// The backoff after the first failure, in ms. It doubles with each further failure.
    pub backoff_min_ms: u64,
    /// The maximum backoff, in ms.
    pub backoff_max_ms: u64,
    /// How long a message is retained, in ms.
    pub retention_ms: u64,
    /// Whether dead letters are bound for another queue.
    pub has_dead_letter_queue: bool,
    pub ordering: Ordering,
    /// The maximum number of leases per group with [`Ordering::Fair`], or `usize::MAX` for no limit.
    pub group_limit: usize,
    pub rate_limit: Option<RateLimit>,
}

/// A number of deliveries per period. Neither value is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    pub messages: u64,
    pub period_ms: u64,
}

impl DeliveryRules {
    /// Rules without limits or backoff, under which no message is dead-lettered or expires.
    pub const UNLIMITED: Self = Self {
        max_failures: 0,
        dead_letter_on_receive: false,
        backoff_min_ms: 0,
        backoff_max_ms: 0,
        retention_ms: u64::MAX,
        has_dead_letter_queue: false,
        ordering: Ordering::BestEffort,
        group_limit: usize::MAX,
        rate_limit: None,
    };

    /// Returns whether the messages of a group are delivered in order, to one receive at a time.
    pub fn is_ordered(&self) -> bool {
        self.ordering == Ordering::Group
    }

    /// Returns the backoff after the given number of failures, in ms. It is never shorter than
    /// configured, and jitter adds up to 10% so that messages that failed together are not
    /// redelivered together. The jitter is derived from `attempt`, so all replicas compute the same
    /// value.
    pub fn backoff_ms(&self, failures: u32, attempt: &Attempt) -> u64 {
        if self.backoff_min_ms == 0 || failures == 0 {
            return 0;
        }
        let doublings = (failures - 1).min(40);
        let backoff_ms =
            self.backoff_min_ms.saturating_mul(1 << doublings).min(self.backoff_max_ms);
        let (hlc, _) = attempt.position;
        let seed = hlc.wall_ms.wrapping_mul(31).wrapping_add(u64::from(hlc.logical));
        let seed = seed.wrapping_add(attempt.counter).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        backoff_ms + backoff_ms / 10 * (seed >> 54) / 1_024
    }

    /// Returns whether `failures` has reached the limit.
    pub fn is_exhausted(&self, failures: u32) -> bool {
        self.max_failures > 0 && failures >= self.max_failures
    }
}
