//! The writer's queue. A command can be queued without waking the writer, in which case it shares
//! the fsync of a later command.

use super::StoreClosed;
use super::writer::WriterCommand;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// When a submission is written and synced. This affects neither its commit order nor the meaning
/// of its ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flush {
    /// As soon as the writer is idle.
    Now,
    /// With the next commit, or when [`super::Store::flush`] is called. If neither happens within
    /// this delay, [`super::Store::wait_durable`] triggers a commit.
    Within(Duration),
}

/// Resolves to the commit number once the submission is durable.
#[must_use]
#[derive(Debug)]
pub struct Ticket(pub(super) oneshot::Receiver<u64>);

impl Ticket {
    /// Returns a ticket that fails, for a write that was never submitted.
    pub fn failed() -> Self {
        Self(oneshot::channel().1)
    }
}

impl Future for Ticket {
    type Output = Result<u64, StoreClosed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|number| number.map_err(|_| StoreClosed))
    }
}

/// The sending half. When the last clone is dropped, the writer commits the remaining commands and
/// exits.
#[derive(Clone)]
pub(super) struct QueueSender {
    commands: mpsc::UnboundedSender<WriterCommand>,
    wakeup: mpsc::Sender<()>,
}

/// The receiving half, owned by the writer.
pub(super) struct QueueReceiver {
    commands: mpsc::UnboundedReceiver<WriterCommand>,
    wakeup: mpsc::Receiver<()>,
    /// The next command, if [`Self::wait`] has already dequeued it.
    peeked: Option<WriterCommand>,
}

pub(super) fn queue() -> (QueueSender, QueueReceiver) {
    let (sender, commands) = mpsc::unbounded_channel();
    let (wakeup_tx, wakeup) = mpsc::channel(1);
    (
        QueueSender { commands: sender, wakeup: wakeup_tx },
        QueueReceiver { commands, wakeup, peeked: None },
    )
}

impl QueueSender {
    pub(super) fn send(&self, command: WriterCommand, flush: Flush) -> Result<(), StoreClosed> {
        self.commands.send(command).map_err(|_| StoreClosed)?;
        if flush == Flush::Now {
            self.wake();
        }
        Ok(())
    }

    pub(super) fn wake(&self) {
        // An error means that a wakeup is already pending, or that the writer is closing and drains
        // the queue anyway.
        let _ = self.wakeup.try_send(());
    }

    /// Waits for the commit of a write that was queued without waking the writer. If `max_delay`
    /// elapses or the future is dropped first, wakes the writer to force the commit.
    pub(super) async fn await_deferred_commit<F: Future + Unpin>(
        &self,
        max_delay: Duration,
        mut commit: F,
    ) -> F::Output {
        let mut guard = WakeOnDrop(Some(self));
        if let Ok(outcome) = tokio::time::timeout(max_delay, &mut commit).await {
            guard.0 = None;
            return outcome;
        }
        drop(guard);
        commit.await
    }
}

struct WakeOnDrop<'a>(Option<&'a QueueSender>);

impl Drop for WakeOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(queue) = self.0 {
            queue.wake();
        }
    }
}

impl QueueReceiver {
    /// Waits for a wakeup, after which the writer must [take](Self::take) all commands before it
    /// waits again. Returns `None` if the queue is closed and empty.
    pub(super) async fn wait(&mut self) -> Option<()> {
        if self.wakeup.recv().await.is_none() {
            // This also waits for a command that is being sent concurrently.
            self.peeked = Some(self.commands.recv().await?);
        }
        Some(())
    }

    /// Returns the next command without waiting.
    pub(super) fn take(&mut self) -> Option<WriterCommand> {
        self.peeked.take().or_else(|| self.commands.try_recv().ok())
    }

    /// Returns whether the writer has nothing urgent to do, because the queue is empty or no wakeup
    /// is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.wakeup.is_empty() || self.commands.is_empty()
    }

    /// Rejects further commands. Those already queued can still be received.
    pub(super) fn close(&mut self) {
        self.commands.close();
        self.wakeup.close();
    }

    /// Drops all commands, including any being sent concurrently, so that no ticket waits forever.
    pub(super) async fn discard(&mut self) {
        self.close();
        while self.commands.recv().await.is_some() {}
    }
}
