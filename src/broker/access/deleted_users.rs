//! Tells users that were deleted from users that this node does not know yet [R40].
//!
//! A node that has just joined, or was away, lacks the records of some users. Sessions, grants and whatever
//! else ends with its user must not be deleted because of that.

use super::Access;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use tertulia_base::ids::UserId;

/// How long a user's record must be missing, at a node that is up to date with the other members, before the
/// user counts as deleted, in ms: longer than it takes to receive what the node has missed.
pub(crate) const MISSING_GRACE_MS: u64 = 10_000;
/// How long a node remembers that a user's record is missing, in ms.
const MISSING_TTL_MS: u64 = 600_000;

/// Users that other records name but that have no record here, and since when, on the boot-time clock in ms.
#[derive(Default)]
pub(crate) struct MissingUsers(Mutex<BTreeMap<UserId, u64>>);

impl Access {
    /// Whether a user was deleted for certain. `false` may become `true` later, so callers ask again.
    pub(crate) fn is_deleted(&self, user: UserId) -> bool {
        if self.catalog.user_by_id(user).is_some() || self.catalog.is_partial() {
            return false;
        }
        let now_ms = self.clock.boottime_ms();
        let mut missing = self.missing_users.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.registers.is_fresh() {
            missing.clear();
            return false;
        }
        missing.retain(|_, since_ms| now_ms.saturating_sub(*since_ms) < MISSING_TTL_MS);
        now_ms.saturating_sub(*missing.entry(user).or_insert(now_ms)) >= MISSING_GRACE_MS
    }
}

#[cfg(test)]
impl Access {
    /// Makes a user's record count as missing for long enough.
    pub(crate) fn skip_missing_grace(&self, user: UserId) {
        let since_ms = self.clock.boottime_ms().saturating_sub(MISSING_GRACE_MS);
        self.missing_users.0.lock().unwrap_or_else(PoisonError::into_inner).insert(user, since_ms);
    }
}
