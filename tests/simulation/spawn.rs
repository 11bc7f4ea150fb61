//! Task spawning in the simulation. All tasks run on the host's single thread, in an order
//! determined by the seed.

use crate::disk::DiskLatency;
use futures_util::future::BoxFuture;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tertulia_base::env::Spawn;
use tokio::time::Sleep;

/// Runs blocking work inline. Work that has a dedicated thread in production becomes a task that is
/// delayed by the disk latency.
pub struct SimSpawn(pub Arc<DiskLatency>);

impl Spawn for SimSpawn {
    fn task(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn dedicated(&self, _: &'static str, task: BoxFuture<'static, ()>) {
        tokio::spawn(DelayedTask { task, latency: self.0.clone(), delay: None });
    }
}

/// Applies the disk latency to the store's writer and checkpoints. Waiting inside a commit would
/// block the only thread, so the task waits before each commit. Writes submitted during the wait
/// join that commit.
struct DelayedTask {
    task: BoxFuture<'static, ()>,
    latency: Arc<DiskLatency>,
    delay: Option<Pin<Box<Sleep>>>,
}

impl Future for DelayedTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let latency = this.latency.clone();
        let delay =
            this.delay.get_or_insert_with(|| Box::pin(tokio::time::sleep(latency.sample())));
        if delay.as_mut().poll(context).is_pending() {
            return Poll::Pending;
        }
        this.delay = None;
        this.task.as_mut().poll(context)
    }
}
