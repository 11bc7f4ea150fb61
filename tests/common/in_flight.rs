//! Tracks the requests that are still in flight after an operation returns.
//!
//! An operation returns as soon as a majority has responded, possibly before its request to the
//! last replica is even sent. If the test continued immediately, that request could cross a link
//! that has since been restored, or be lost on one that has since been cut.

use futures_util::future::BoxFuture;
use tertulia_base::env::{Spawn, SystemSpawn};
use tokio_util::task::TaskTracker;

/// Counts calls to replicas. It also counts tasks that have not started yet or are being polled,
/// because they may be about to make a call. A task that waits for anything else, such as a retry
/// backoff, does not count.
#[derive(Clone)]
pub struct InFlight(TaskTracker);

impl Default for InFlight {
    fn default() -> Self {
        let tracker = TaskTracker::new();
        // A closed tracker keeps counting, and wakes its waiters whenever it is empty.
        tracker.close();
        Self(tracker)
    }
}

impl InFlight {
    /// Counts a call as in flight until it completes.
    pub async fn track<T>(&self, call: BoxFuture<'static, T>) -> T {
        let _token = self.0.token();
        call.await
    }

    /// Waits until nothing is in flight.
    pub async fn wait_idle(&self) {
        self.0.wait().await;

        // A round yields twice before it calls the replicas, and is not counted meanwhile.
        for _ in 0..3 {
            tokio::task::yield_now().await;
            self.0.wait().await;
        }
    }
}

impl Spawn for InFlight {
    fn task(&self, mut task: BoxFuture<'static, ()>) {
        let tracker = self.0.clone();
        let mut start_token = Some(self.0.token());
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
