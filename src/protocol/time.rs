//! The moments from which delays, TTLs and retention count [F11].
//!
//! A moment travels between replicas as cluster time. Each replica also notes it on its own service clock, which
//! never steps and never runs ahead, but stands still while the machine is off.

use serde::{Deserialize, Serialize};

/// How much of an age by the cluster clock is ignored, in ms. Nodes agree on that clock only to within a round
/// trip, and a delayed message may come late but never early.
pub const SKEW_MS: i64 = 500;

/// The cluster clock minus a replica's service clock, in ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset(i64);

impl ClockOffset {
    /// The offset between two simultaneous readings, in ms.
    #[must_use]
    pub fn between(service_ms: u64, wall_ms: u64) -> Self {
        Self(wall_ms.cast_signed().saturating_sub(service_ms.cast_signed()))
    }

    /// The cluster time at a reading of the service clock, in ms.
    #[must_use]
    pub fn wall_ms(self, service_ms: u64) -> u64 {
        service_ms.saturating_add_signed(self.0)
    }

    /// Whether deadlines that were computed with `other` are still accurate enough.
    #[must_use]
    pub fn is_close_to(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= SKEW_MS.unsigned_abs() / 2
    }

    /// The latest reading of the service clock that a cluster time can stand for.
    fn service_ms(self, wall_ms: u64) -> i64 {
        wall_ms.cast_signed().saturating_sub(self.0).saturating_add(SKEW_MS)
    }
}

/// A moment on both clocks of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// On the cluster clock, in ms since 1970.
    pub wall_ms: u64,
    /// On this replica's service clock, in ms. Negative if the moment is older than the node.
    pub service_ms: i64,
}

impl Moment {
    /// A moment that this replica witnesses.
    #[must_use]
    pub fn now(wall_ms: u64, now_ms: u64) -> Self {
        Self { wall_ms, service_ms: now_ms.cast_signed() }
    }

    /// A moment that this replica learns of afterwards.
    #[must_use]
    pub fn from_past(wall_ms: u64, now_ms: u64, offset: ClockOffset) -> Self {
        Self { wall_ms, service_ms: offset.service_ms(wall_ms).min(now_ms.cast_signed()) }
    }

    /// The moment at another replica: `retained_from_ms` is its [`Self::retained_from_ms`] at the replica that sent it.
    #[must_use]
    pub fn from_replica(
        wall_ms: u64,
        retained_from_ms: u64,
        now_ms: u64,
        offset: ClockOffset,
    ) -> Self {
        Self { wall_ms, ..Self::from_past(wall_ms.max(retained_from_ms), now_ms, offset) }
    }

    /// The cluster time from which this replica counts retention. It is later than [`Self::wall_ms`] if the clock
    /// has stepped forward since, and copies must not expire because of that.
    #[must_use]
    pub fn retained_from_ms(self, offset: ClockOffset) -> u64 {
        let from_ms = self.service_ms.saturating_add(offset.0).saturating_sub(SKEW_MS);
        self.wall_ms.max(u64::try_from(from_ms).unwrap_or(0))
    }

    /// The reading of the service clock at which either clock shows that `duration_ms` has passed. Downtime
    /// counts, and a wall clock that is set back postpones nothing. For delays and TTLs.
    #[must_use]
    pub fn deadline_ms(self, duration_ms: u64, offset: ClockOffset) -> u64 {
        let service_ms = self.service_ms.min(offset.service_ms(self.wall_ms));
        duration_ms.saturating_add_signed(service_ms)
    }

    /// The reading of the service clock at which `duration_ms` has certainly passed, whatever any wall clock does.
    /// For retention.
    #[must_use]
    pub fn elapsed_at_ms(self, duration_ms: u64) -> u64 {
        duration_ms.saturating_add_signed(self.service_ms)
    }
}
