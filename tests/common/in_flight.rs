//! Knows when the requests that an operation has left behind are answered.
//!
//! An operation returns as soon as a majority has answered. Its request to the last replica may not even have
//! left by then. If the test went on at once, that request could cross a link that was mended since, or be
//! lost on one that was cut since.

use futures_util::future::BoxFuture;
use tertulia_base::env::{Spawn, SystemSpawn};
use tokio_util::task::TaskTracker;

/// Counts calls to replicas, and the tasks that may be about to make one: those that have not begun, or run
/// right now. A task that waits for anything else does not count, such as one that pauses before it retries.
#[derive(Clone)]
pub struct InFlight(TaskTracker);

impl Default for InFlight {
    fn default() -> Self {
        let tracker = TaskTracker::new();
        // A closed tracker goes on counting, and wakes its waiters whenever it is empty.
        tracker.close();
        Self(tracker)
    }
}

impl InFlight {
    /// Counts a call until it is answered.
    pub async fn track<T>(&self, call: BoxFuture<'static, T>) -> T {
        let _token = self.0.token();
        call.await
    }

    /// Waits until nothing is under way.
    pub async fn wait_idle(&self) {
        self.0.wait().await;
    }
}

impl Spawn for InFlight {
    fn task(&self, mut task: BoxFuture<'static, ()>) {
        let (tracker, mut start_token) = (self.0.clone(), Some(self.0.token()));
        SystemSpawn.task(Box::pin(std::future::poll_fn(move |context| {
            let _token = start_token.take().unwrap_or_else(|| tracker.token());
            task.as_mut().poll(context)
        })));
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        SystemSpawn.blocking(work);
    }

    fn dedicated(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        SystemSpawn.dedicated(name, task);
    }
}
