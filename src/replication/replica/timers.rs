//! The task that wakes consumers when a lease expires, a backoff ends or a delayed message becomes
//! due. The node has a single timer, so an idle queue costs nothing and a busy queue costs one
//! entry.

use super::stream_cell::{MaintenanceQueue, StreamCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tertulia_base::clock::ServiceClock;
use tertulia_base::ids::Generation;
use tertulia_base::tasks::{Step, Task, TaskRunner, Wake, fail_if_poisoned};
use tokio::sync::Notify;

const TASK: &str = "timers";
/// How long a timer is postponed if its stream is skipped after a panic.
const RETRY_DELAY_MS: u64 = 1_000;

#[derive(Default)]
struct Schedule {
    /// Streams ordered by their next due time, in ms on the service clock.
    order: BTreeSet<(u64, Generation)>,
    /// The entry of each stream in `order`.
    streams: BTreeMap<Generation, Timer>,
}

struct Timer {
    at_ms: u64,
    cell: Weak<StreamCell>,
    maintenance_queue: Arc<MaintenanceQueue>,
}

/// Tracks the streams with a pending lease expiry, backoff or delay.
pub struct Timers {
    service_clock: Arc<ServiceClock>,
    schedule: Mutex<Schedule>,
    wakeup: Notify,
}

impl Timers {
    /// Creates an empty set of timers.
    pub fn new(service_clock: Arc<ServiceClock>) -> Arc<Self> {
        Arc::new(Self { service_clock, schedule: Mutex::default(), wakeup: Notify::new() })
    }

    /// Schedules a wakeup of the stream at `due_ms`, unless an earlier one is already scheduled.
    pub fn set(&self, cell: &Arc<StreamCell>, due_ms: u64) {
        let mut schedule = self.schedule.lock().unwrap_or_else(fail_if_poisoned);
        if let Some(entry) = schedule.streams.get(&cell.generation) {
            // The entry may belong to an evicted cell. It can be replaced, because the new cell has
            // all the state of the old one.
            let is_same_cell = std::ptr::eq(entry.cell.as_ptr(), Arc::as_ptr(cell));
            let at_ms = entry.at_ms;
            if is_same_cell && at_ms <= due_ms {
                return;
            }
            schedule.order.remove(&(at_ms, cell.generation));
        }

        let maintenance_queue = cell.maintenance_queue().clone();
        let entry = Timer { at_ms: due_ms, cell: Arc::downgrade(cell), maintenance_queue };
        schedule.streams.insert(cell.generation, entry);
        schedule.order.insert((due_ms, cell.generation));

        if schedule.order.first() == Some(&(due_ms, cell.generation)) {
            self.wakeup.notify_one();
        }
    }

    fn next_due_ms(&self) -> Option<u64> {
        let schedule = self.schedule.lock().unwrap_or_else(fail_if_poisoned);
        schedule.order.first().map(|(at_ms, _)| *at_ms)
    }

    fn take_due(&self, now_ms: u64) -> Vec<Arc<StreamCell>> {
        let mut schedule = self.schedule.lock().unwrap_or_else(fail_if_poisoned);
        let mut due = Vec::new();
        while let Some((at_ms, generation)) = schedule.order.first().copied()
            && at_ms <= now_ms
        {
            schedule.order.pop_first();
            if let Some(Timer { cell, maintenance_queue, .. }) =
                schedule.streams.remove(&generation)
            {
                match cell.upgrade().filter(|cell| !cell.is_poisoned()) {
                    Some(cell) => due.push(cell),
                    // The stream was evicted. The maintenance task reloads it, which wakes it.
                    None => maintenance_queue.push(generation),
                }
            }
        }
        due
    }

    /// Starts the task that fires timers as they become due.
    pub fn start(self: Arc<Self>, tasks: &Arc<TaskRunner>) {
        let runner = tasks.clone();
        tasks.start(TASK, move || FireTimers { timers: self.clone(), tasks: runner.clone() });
    }
}

struct FireTimers {
    timers: Arc<Timers>,
    tasks: Arc<TaskRunner>,
}

impl Task for FireTimers {
    async fn step(&mut self) -> Step {
        let timers = &self.timers;
        let now_ms = timers.service_clock.now_ms();
        for cell in timers.take_due(now_ms) {
            let result = self.tasks.isolate_sync(TASK, cell.generation, || cell.wake(now_ms));
            if let Some(at_ms) = result.unwrap_or(Some(now_ms + RETRY_DELAY_MS))
                && !cell.is_poisoned()
            {
                timers.set(&cell, at_ms);
            }
        }
        let wait_ms =
            timers.next_due_ms().map(|at_ms| at_ms.saturating_sub(timers.service_clock.now_ms()));
        Step::next(wait_ms.map(Duration::from_millis).map_or(Wake::EVENT, Wake::event_or))
    }

    async fn event(&mut self) {
        self.timers.wakeup.notified().await;
    }
}
