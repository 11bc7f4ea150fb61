//! Tasks in the simulation: all run on the host's one thread, in an order that the seed decides.

use crate::disk::DiskLatency;
use futures_util::future::BoxFuture;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tertulia_base::env::Spawn;
use tokio::time::Sleep;

/// Blocking work runs at once. What has its own thread in production is a task as slow as the disk.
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

/// Makes the store's writer and its checkpoints as slow as the disk. It cannot wait within a commit without blocking the only
/// thread, so it waits before each one: what is submitted meanwhile goes into that commit.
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
