//! The workers of a node: what it does by itself, without being asked, and how that goes.

use crate::env::Clock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The state of a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskState {
    /// It works just now.
    pub is_busy: bool,
    /// Its last round met an obstacle.
    pub is_failing: bool,
    /// The length of its backlog; the unit depends on the worker.
    pub backlog: u64,
    /// When it ended its last round (wall clock, ms); `None`: not yet.
    pub last_run_ms: Option<u64>,
    /// The last obstacle since the node started, overcome or not.
    pub last_error: Option<String>,
}

/// All workers of a node, by name.
pub struct TaskRegistry {
    clock: Arc<dyn Clock>,
    tasks: Mutex<BTreeMap<String, Arc<Mutex<TaskState>>>>,
}

impl TaskRegistry {
    /// A roster without workers.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, tasks: Mutex::default() })
    }

    /// Adds a worker, which reports its state from now on. There are as many as the node has loops: names
    /// are no input.
    pub fn register(&self, name: impl Into<String>) -> Task {
        let state: Arc<Mutex<TaskState>> = Arc::default();
        lock(&self.tasks).insert(name.into(), state.clone());
        Task { clock: self.clock.clone(), state }
    }

    /// The state of each worker, by name.
    #[must_use]
    pub fn states(&self) -> Vec<(String, TaskState)> {
        let tasks = lock(&self.tasks);
        tasks.iter().map(|(name, state)| (name.clone(), lock(state).clone())).collect()
    }
}

/// A worker reports its state by this.
pub struct Task {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<TaskState>>,
}

impl Task {
    /// A round begins.
    pub fn start_run(&self) {
        lock(&self.state).is_busy = true;
    }

    /// A round is over: the backlog that is left, and the obstacle that it met, if any.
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
}
