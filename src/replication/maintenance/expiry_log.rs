//! Summarizes expiries in the log, so that none is silent and many do not flood it.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum time between two summaries.
const INTERVAL: Duration = Duration::from_secs(15);
/// The maximum number of queues and subscriptions that a summary names.
const NAMES_MAX: usize = 20;

/// Numbers of expired messages.
#[derive(Clone, Copy, Default)]
pub(super) struct Expired {
    pub(super) dropped: u64,
    pub(super) dead_lettered: u64,
}

#[derive(Default)]
struct Summary {
    total: Expired,
    by_name: BTreeMap<String, u64>,
    logged_at: Option<Instant>,
}

impl Summary {
    fn flush(&mut self) {
        if self.by_name.is_empty() {
            return;
        }
        let Expired { dropped, dead_lettered } = std::mem::take(&mut self.total);
        let counts = std::mem::take(&mut self.by_name).into_iter();
        let sources: Vec<_> = counts.map(|(name, count)| format!("{name}: {count}")).collect();
        tracing::warn!(
            dropped,
            dead_lettered,
            sources = sources.join(", "),
            "messages expired before they were acknowledged"
        );
        self.logged_at = Some(Instant::now());
    }
}

impl Drop for Summary {
    fn drop(&mut self) {
        self.flush();
    }
}

/// The expiries that have not been logged yet.
#[derive(Default)]
pub(super) struct ExpiryLog(Mutex<Summary>);

impl ExpiryLog {
    pub(super) fn record(&self, name: impl FnOnce() -> String, expired: Expired) {
        let count = expired.dropped + expired.dead_lettered;
        if count == 0 {
            return;
        }
        let mut name = name();
        let mut summary = self.0.lock();
        if summary.by_name.len() >= NAMES_MAX && !summary.by_name.contains_key(&name) {
            name = "all others".to_owned();
        }
        *summary.by_name.entry(name).or_default() += count;
        summary.total.dropped += expired.dropped;
        summary.total.dead_lettered += expired.dead_lettered;
    }

    pub(super) fn flush_if_due(&self) {
        let mut summary = self.0.lock();
        if summary.logged_at.is_none_or(|at| at.elapsed() >= INTERVAL) {
            summary.flush();
        }
    }
}
