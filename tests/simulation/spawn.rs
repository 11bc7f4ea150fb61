//! Tasks in the simulation: all run on the host's one thread, in an order that the seed decides.

use crate::disk::Tempo;
use futures_util::future::BoxFuture;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tertulia_base::seams::Spawn;
use tokio::time::Sleep;

/// Blocking work runs at once. What has its own thread in production is a task as slow as the disk.
pub struct SimSpawn(pub Arc<Tempo>);

impl Spawn for SimSpawn {
    fn task(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn dedicated(&self, _: &'static str, task: BoxFuture<'static, ()>) {
        tokio::spawn(Slow { task, tempo: self.0.clone(), wait: None });
    }
}

/// Makes the store's writer and its checkpoints as slow as the disk. It cannot wait within a commit without blocking the only
/// thread, so it waits before each one: what is submitted meanwhile goes into that commit.
struct Slow {
    task: BoxFuture<'static, ()>,
    tempo: Arc<Tempo>,
    wait: Option<Pin<Box<Sleep>>>,
}

impl Future for Slow {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let slow = &mut *self;
        let tempo = slow.tempo.clone();
        let wait = slow.wait.get_or_insert_with(|| Box::pin(tokio::time::sleep(tempo.next())));
        if wait.as_mut().poll(context).is_pending() {
            return Poll::Pending;
        }
        slow.wait = None;
        slow.task.as_mut().poll(context)
    }
}
