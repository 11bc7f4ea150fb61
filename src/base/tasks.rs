//! A registry of a node's background tasks and their status.

use crate::env::Clock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The status of a background task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskState {
    /// Whether a run is in progress.
    pub is_busy: bool,
    /// Whether the last run failed.
    pub is_failing: bool,
    /// The amount of pending work. The unit depends on the task.
    pub backlog: u64,
    /// The wall time at which the last run finished, or `None` if no run has finished yet.
    pub last_run_ms: Option<u64>,
    /// The most recent error since the node started, even if the task has recovered.
    pub last_error: Option<String>,
}

/// All background tasks of a node, by name.
pub struct TaskRegistry {
    clock: Arc<dyn Clock>,
    tasks: Mutex<BTreeMap<String, Arc<Mutex<TaskState>>>>,
}

impl TaskRegistry {
    /// Creates an empty registry.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, tasks: Mutex::default() })
    }

    /// Registers a task and returns its handle. Names never come from user input, so the number of
    /// entries is bounded by the node's background loops.
    pub fn register(&self, name: impl Into<String>) -> Task {
        let state: Arc<Mutex<TaskState>> = Arc::default();
        lock(&self.tasks).insert(name.into(), state.clone());
        Task { clock: self.clock.clone(), state }
    }

    /// Removes a task that has ended, so that its last error is no longer reported.
    pub fn unregister(&self, task: &Task) {
        lock(&self.tasks).retain(|_, state| !Arc::ptr_eq(state, &task.state));
    }

    /// Returns the state of each task, sorted by name.
    #[must_use]
    pub fn states(&self) -> Vec<(String, TaskState)> {
        let tasks = lock(&self.tasks);
        tasks.iter().map(|(name, state)| (name.clone(), lock(state).clone())).collect()
    }
}

/// The handle through which a background task reports its state.
pub struct Task {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<TaskState>>,
}

impl Task {
    /// Records the start of a run.
    pub fn start_run(&self) {
        lock(&self.state).is_busy = true;
    }

    /// Records the end of a run, with the remaining backlog and the error, if any.
    pub fn finish_run(&self, backlog: usize, error: Option<String>) {
        let now_ms = self.clock.wall_ms();
        let mut state = lock(&self.state);
        state.is_busy = false;
        state.is_failing = error.is_some();
        state.backlog = backlog as u64;
        state.last_run_ms = Some(now_ms);
        state.last_error = error.or(state.last_error.take());
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;

    #[test]
    fn last_error_is_retained_after_recovery() {
        let registry = TaskRegistry::new(Arc::new(SystemClock));
        let task = registry.register("repair");
        let state = || registry.states().remove(0).1;
        assert_eq!(state(), TaskState::default());
        task.start_run();
        assert!(state().is_busy);
        task.finish_run(3, Some("no response".to_owned()));
        let failing = state();
        assert!(failing.is_failing && !failing.is_busy && failing.last_run_ms.is_some());
        assert_eq!((failing.backlog, failing.last_error.as_deref()), (3, Some("no response")));
        task.start_run();
        assert!(state().is_failing, "the task is failing until a run succeeds");
        task.finish_run(0, None);
        let recovered = state();
        assert_eq!((recovered.is_failing, recovered.backlog), (false, 0));
        assert_eq!(recovered.last_error.as_deref(), Some("no response"));
    }

    #[test]
    fn unregistering_a_task_keeps_its_successor() {
        let registry = TaskRegistry::new(Arc::new(SystemClock));
        let (old, new) = (registry.register("repair"), registry.register("repair"));
        registry.unregister(&old);
        assert_eq!(registry.states().len(), 1);
        registry.unregister(&new);
        assert!(registry.states().is_empty());
    }
}
