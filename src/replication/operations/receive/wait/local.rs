//! Waits on this node's replica.

use crate::operations::wire::wait::WatchTarget;
use crate::replica::stream_cell::{Notifier, StreamCell};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// One of the waiters that a replica wakes in turn: a consumer on this node, or the watch that all
/// consumers on another node share.
pub(super) struct LocalWaiter {
    pub(super) cell: Arc<StreamCell>,
    pub(super) notifier: Arc<Notifier>,
    target: WatchTarget,
    consumers: usize,
}

impl LocalWaiter {
    pub(super) fn new(cell: Arc<StreamCell>, target: WatchTarget, consumers: usize) -> Self {
        let notifier = cell.notifier(target.reader, target.side);
        notifier.waiters.fetch_add(1, Relaxed);
        notifier.consumers.fetch_add(consumers, Relaxed);
        // Lock the state without changing it. This marks the cell as active, so that maintenance
        // sees the waiting consumer.
        cell.try_decide(|_| ());
        Self { cell, notifier, target, consumers }
    }

    /// Sets the number of consumers that this waiter stands for.
    pub(super) fn set_consumers(&mut self, consumers: usize) {
        // The addition wraps around if the number falls.
        self.notifier.consumers.fetch_add(consumers.wrapping_sub(self.consumers), Relaxed);
        self.consumers = consumers;
    }
}

impl Drop for LocalWaiter {
    fn drop(&mut self) {
        self.set_consumers(0);
        let WatchTarget { reader, side, .. } = self.target;
        let has_others = self.notifier.waiters.fetch_sub(1, Relaxed) > 1;
        // This waiter may have taken a notification without acting on it.
        if has_others && self.cell.try_decide(|it| side.may_have_messages(it, reader)) == Some(true)
        {
            self.notifier.notify(1);
        }
    }
}
