//! The workers of a node: what it does by itself, without being asked, and how that goes.

use crate::seams::Clock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The state of a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerState {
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
pub struct Roster {
    clock: Arc<dyn Clock>,
    workers: Mutex<BTreeMap<String, Arc<Mutex<WorkerState>>>>,
}

impl Roster {
    /// A roster without workers.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, workers: Mutex::default() })
    }

    /// Adds a worker, which reports its state from now on. There are as many as the node has loops: names
    /// are no input.
    pub fn enter(&self, name: impl Into<String>) -> Worker {
        let standing: Arc<Mutex<WorkerState>> = Arc::default();
        held(&self.workers).insert(name.into(), standing.clone());
        Worker { clock: self.clock.clone(), standing }
    }

    /// The state of each worker, by name.
    #[must_use]
    pub fn all(&self) -> Vec<(String, WorkerState)> {
        let workers = held(&self.workers);
        workers.iter().map(|(name, standing)| (name.clone(), held(standing).clone())).collect()
    }
}

/// A worker reports its state by this.
pub struct Worker {
    clock: Arc<dyn Clock>,
    standing: Arc<Mutex<WorkerState>>,
}

impl Worker {
    /// A round begins.
    pub fn begins(&self) {
        held(&self.standing).is_busy = true;
    }

    /// A round is over: the backlog that is left, and the obstacle that it met, if any.
    pub fn rests(&self, backlog: usize, obstacle: Option<String>) {
        let now_ms = self.clock.wall_ms();
        let mut standing = held(&self.standing);
        standing.is_busy = false;
        standing.is_failing = obstacle.is_some();
        standing.backlog = backlog as u64;
        standing.last_run_ms = Some(now_ms);
        standing.last_error = obstacle.or(standing.last_error.take());
    }
}

fn held<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;

    #[test]
    fn an_obstacle_is_remembered_after_it_is_overcome() {
        let roster = Roster::new(Arc::new(SystemClock));
        let worker = roster.enter("repair");
        let standing = || roster.all().remove(0).1;
        assert_eq!(standing(), WorkerState::default());
        worker.begins();
        assert!(standing().is_busy);
        worker.rests(3, Some("nobody answers".to_owned()));
        let failing = standing();
        assert!(failing.is_failing && !failing.is_busy && failing.last_run_ms.is_some());
        assert_eq!((failing.backlog, failing.last_error.as_deref()), (3, Some("nobody answers")));
        worker.begins();
        assert!(standing().is_failing, "until a round went well");
        worker.rests(0, None);
        let well = standing();
        assert_eq!((well.is_failing, well.backlog), (false, 0));
        assert_eq!(well.last_error.as_deref(), Some("nobody answers"));
    }
}
