//! Lets concurrent callers share a read that brings this replica up to date.

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// Runs one read at a time, which serves all callers that were waiting when it started.
#[derive(Debug, Default)]
pub(crate) struct SharedRead {
    /// When the last successful read started. Locked while a read runs.
    last_success: Mutex<Option<Instant>>,
}

impl SharedRead {
    /// Returns whether a read that started no earlier than `since` has succeeded, and runs `read` if
    /// there is none yet. Waits for other callers' reads until `deadline`.
    pub(crate) async fn run<F: Future<Output = bool>>(
        &self,
        since: Instant,
        deadline: Instant,
        read: impl FnOnce() -> F,
    ) -> bool {
        let Ok(mut last_success) = timeout_at(deadline, self.last_success.lock()).await else {
            return false;
        };
        if last_success.is_some_and(|started_at| started_at >= since) {
            return true;
        }
        let started_at = Instant::now();
        let has_succeeded = read().await;
        if has_succeeded {
            *last_success = Some(started_at);
        }
        has_succeeded
    }

    /// Forgets earlier reads, after the state that they updated was replaced.
    pub(super) async fn reset(&self) {
        *self.last_success.lock().await = None;
    }
}
