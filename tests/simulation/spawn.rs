//! Task spawning in the simulation. All tasks run on the host's single thread, in an order
//! determined by the seed.

use crate::disk::DiskLatency;
use crate::stall::{Gate, PartialFailures};
use futures_util::future::BoxFuture;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::ready;
use tertulia_base::env::Spawn;

/// Runs blocking work inline. Work that has a dedicated thread in production becomes a task that is
/// delayed by the disk latency.
#[derive(Clone)]
pub struct SimSpawn {
    pub node: usize,
    pub latency: Arc<DiskLatency>,
    pub failures: PartialFailures,
}

impl Spawn for SimSpawn {
    fn task(&self, mut task: BoxFuture<'static, ()>) {
        let node = self.node;
        let failures = self.failures.clone();
        let mut gate = Gate::default();
        tokio::spawn(poll_fn(move |context| {
            ready!(gate.poll_open(context, failures.is_frozen(node)));
            task.as_mut().poll(context)
        }));
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    /// Applies the disk latency to the store's writer and checkpoints. Waiting inside a commit would
    /// block the only thread, so the task waits before each commit. Writes submitted during the wait
    /// join that commit.
    fn dedicated(&self, _: &'static str, mut task: BoxFuture<'static, ()>) {
        let Self { node, latency, failures } = self.clone();
        let mut gate = Gate::default();
        let mut is_waiting = false;
        self.task(Box::pin(poll_fn(move |context| {
            if !is_waiting {
                gate.close_for(failures.commit_time(node).unwrap_or_else(|| latency.sample()));
                is_waiting = true;
            }
            ready!(gate.poll_open(context, failures.is_disk_hung(node)));
            is_waiting = false;
            task.as_mut().poll(context)
        })));
    }
}
