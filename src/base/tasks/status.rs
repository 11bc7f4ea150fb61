//! The status and the metrics of one task.

use super::{Step, metric_label, panics};
use metrics::Counter;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The status of a background task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskState {
    /// Whether a step is in progress.
    pub is_busy: bool,
    /// Whether the last step failed, or the last work on some queue panicked.
    pub is_failing: bool,
    /// The amount of pending work. The unit depends on the task.
    pub backlog: u64,
    /// The wall time at which the last step finished, or `None` if no step has finished yet.
    pub last_run_ms: Option<u64>,
    /// The most recent error since the node started, even if the task has recovered.
    pub last_error: Option<String>,
    /// The number of panics since the node started.
    pub panics: u64,
}

pub(super) struct Status {
    pub(super) name: String,
    state: Mutex<TaskState>,
    /// Whether the last step had an error, even one that was not reported.
    had_error: AtomicBool,
    runs: Counter,
    errors: Counter,
    #[cfg(any(test, feature = "checks"))]
    pub(super) injected_panic: tokio::sync::Notify,
}

impl Status {
    pub(super) fn new(name: &str) -> Self {
        // An alert sees the first increase only if the series already exists, so create it now.
        panics::counter(name).increment(0);

        #[cfg(any(test, feature = "checks"))]
        let injected_panic = tokio::sync::Notify::new();
        // This also reaches the tasks that end before a test could find them.
        #[cfg(feature = "checks")]
        if std::env::var_os("TEST_TASK_PANICS").is_some() {
            injected_panic.notify_one();
        }

        Self {
            name: name.to_owned(),
            state: Mutex::default(),
            had_error: AtomicBool::new(false),
            runs: metrics::counter!("tertulia_task_runs_total", "task" => metric_label(name)),
            errors: metrics::counter!("tertulia_task_errors_total", "task" => metric_label(name)),
            #[cfg(any(test, feature = "checks"))]
            injected_panic,
        }
    }

    pub(super) fn state(&self) -> TaskState {
        self.state.lock().clone()
    }

    pub(super) fn start_step(&self) {
        self.state.lock().is_busy = true;
    }

    pub(super) fn finish_step(&self, step: Step, now_ms: u64) {
        let had_error = self.had_error.swap(step.error.is_some(), Relaxed);
        let error = step.error.filter(|_| had_error || !step.is_transient);
        self.runs.increment(1);
        self.errors.increment(error.is_some().into());
        let mut state = self.state.lock();
        state.is_busy = false;
        state.is_failing = error.is_some();
        state.backlog = step.backlog as u64;
        state.last_run_ms = Some(now_ms);
        state.last_error = error.or(state.last_error.take());
    }

    /// Records a panic. Unless it was isolated, it has ended the step.
    pub(super) fn record_panic(&self, error: String, is_isolated: bool) {
        let mut state = self.state.lock();
        state.panics += 1;
        state.last_error = Some(error);
        if !is_isolated {
            state.is_busy = false;
            state.is_failing = true;
        }
    }

    #[cfg(any(test, feature = "checks"))]
    pub(super) async fn with_injected_panic(&self, run: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.injected_panic.notified() => panics::inject(),
            () = run => {}
        }
    }
}
