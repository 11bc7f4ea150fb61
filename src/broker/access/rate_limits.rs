//! Fixed-window rate limiting.

use crate::{BrokerError, BrokerResult};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits::RATE_LIMIT_ENTRIES_MAX;

const MINUTE_MS: u64 = 60_000;

/// Counts attempts per key. A key's window starts with its first attempt. Times are in ms on a
/// monotonic clock.
pub(crate) struct RateLimiter<K> {
    limit: u32,
    windows: Mutex<Windows<K>>,
}

/// Tracks at most `RATE_LIMIT_ENTRIES_MAX` keys. Beyond that, a new key evicts the oldest.
struct Windows<K> {
    window_ms: u64,
    /// The start of each key's window and the number of attempts in it.
    by_key: BTreeMap<K, (u64, u32)>,
    /// The keys, ordered by the start of their window.
    by_age: BTreeSet<(u64, K)>,
}

impl<K: Ord + Clone> RateLimiter<K> {
    /// Creates a limiter that allows `limit` attempts per minute.
    pub(crate) fn per_minute(limit: u32) -> Self {
        Self::new(MINUTE_MS, limit)
    }

    /// Creates a limiter that allows `limit` attempts per `window_ms`.
    pub(crate) fn new(window_ms: u64, limit: u32) -> Self {
        let windows = Windows { window_ms, by_key: BTreeMap::new(), by_age: BTreeSet::new() };
        Self { limit, windows: Mutex::new(windows) }
    }

    fn lock(&self) -> MutexGuard<'_, Windows<K>> {
        self.windows.lock()
    }

    /// Fails if the key has reached its limit.
    pub(crate) fn check(&self, key: &K, now_ms: u64) -> BrokerResult<()> {
        self.lock().check(key, now_ms, self.limit)
    }

    /// Like [`Self::check`], but also fails if `pending` more attempts would reach the limit. Their
    /// results are due soon, so the client is then told to retry after one second.
    pub(crate) fn check_pending(&self, key: &K, pending: usize, now_ms: u64) -> BrokerResult<()> {
        let windows = self.lock();
        windows.check(key, now_ms, self.limit)?;
        let remaining = self.limit.saturating_sub(u32::try_from(pending).unwrap_or(u32::MAX));
        if remaining == 0 || windows.check(key, now_ms, remaining).is_err() {
            return Err(BrokerError::RateLimited { retry_after_seconds: 1 });
        }
        Ok(())
    }

    /// Counts an attempt, or rejects it without counting it.
    pub(crate) fn acquire(&self, key: &K, now_ms: u64) -> BrokerResult<()> {
        self.acquire_with_limit(key, self.limit, now_ms)
    }

    /// Like [`Self::acquire`], but uses `limit` instead of the limiter's default.
    pub(crate) fn acquire_with_limit(&self, key: &K, limit: u32, now_ms: u64) -> BrokerResult<()> {
        let mut windows = self.lock();
        windows.check(key, now_ms, limit)?;
        windows.record_attempt(key, now_ms);
        Ok(())
    }
}

impl<K: Ord + Clone> Windows<K> {
    fn check(&self, key: &K, now_ms: u64, limit: u32) -> BrokerResult<()> {
        let Some((start_ms, attempts)) = self.by_key.get(key) else { return Ok(()) };
        let remaining_ms = (start_ms + self.window_ms).saturating_sub(now_ms);
        if *attempts < limit || remaining_ms == 0 {
            return Ok(());
        }
        let retry_after_seconds = i32::try_from(remaining_ms.div_ceil(1_000)).unwrap_or(i32::MAX);
        Err(BrokerError::RateLimited { retry_after_seconds })
    }

    fn record_attempt(&mut self, key: &K, now_ms: u64) {
        while let Some((start_ms, _)) = self.by_age.first()
            && start_ms + self.window_ms <= now_ms
        {
            self.evict_oldest();
        }

        if let Some((_, attempts)) = self.by_key.get_mut(key) {
            *attempts = attempts.saturating_add(1);
            return;
        }

        if self.by_key.len() >= RATE_LIMIT_ENTRIES_MAX {
            self.evict_oldest();
        }
        self.by_key.insert(key.clone(), (now_ms, 1));
        self.by_age.insert((now_ms, key.clone()));
    }

    fn evict_oldest(&mut self) {
        if let Some((_, key)) = self.by_age.pop_first() {
            self.by_key.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_resets_after_window() {
        let limiter = RateLimiter::per_minute(3);
        for n in 0..3 {
            assert_eq!(limiter.acquire(&"ana", 1_000 + n), Ok(()));
        }
        let rate_limited = |seconds| Err(BrokerError::RateLimited { retry_after_seconds: seconds });
        assert_eq!(limiter.acquire(&"ana", 1_500), rate_limited(60));
        assert_eq!(limiter.check(&"ana", 60_001), rate_limited(1));
        assert_eq!(limiter.check(&"ana", 60_999), rate_limited(1));
        assert_eq!(limiter.acquire(&"eva", 1_500), Ok(()));
        assert_eq!(limiter.acquire(&"ana", 61_000), Ok(()));
        assert_eq!(limiter.acquire(&"ana", 61_000), Ok(()));
    }

    #[test]
    fn oldest_and_expired_windows_are_evicted() {
        let limiter = RateLimiter::per_minute(1);
        for n in 0..=RATE_LIMIT_ENTRIES_MAX {
            limiter.lock().record_attempt(&n, 5);
        }
        assert_eq!(limiter.lock().by_key.len(), RATE_LIMIT_ENTRIES_MAX);
        assert_eq!(limiter.check(&0, 6), Ok(()));
        assert!(limiter.check(&1, 6).is_err());
        limiter.lock().record_attempt(&7, 60_005);
        assert_eq!(limiter.lock().by_key.len(), 1);
        assert_eq!(limiter.lock().by_age.len(), 1);
    }
}
