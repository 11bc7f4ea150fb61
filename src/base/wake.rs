//! Avoids polling a future that has not been woken.
//!
//! A task polls all its pending futures whenever any of them is woken. A connection's task runs
//! several times per request, while it also waits for rare events such as a shutdown. Polling those
//! is not free: a cancellation token, for one, takes two locks that all connections share.

use futures_util::task::AtomicWaker;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Gives a future a waker of its own, to know whether it needs to be polled.
pub(crate) struct WakeFilter {
    signal: Arc<Signal>,
    /// Wakes `signal`.
    waker: Waker,
}

struct Signal {
    needs_poll: AtomicBool,
    /// The task that most recently polled the filter.
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.needs_poll.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl WakeFilter {
    pub(crate) fn new() -> Self {
        let signal = Signal { needs_poll: AtomicBool::new(true), task: AtomicWaker::new() };
        let signal = Arc::new(signal);
        Self { waker: Waker::from(signal.clone()), signal }
    }

    /// Polls `future`, unless it was pending and has not been woken since. Every call must pass the
    /// same future, which may be reset once it is ready.
    pub(crate) fn poll<F: Future>(&self, cx: &Context<'_>, future: Pin<&mut F>) -> Poll<F::Output> {
        // Register first, so that a wake-up right after the check reaches this task.
        self.signal.task.register(cx.waker());
        if !self.signal.needs_poll.swap(false, Ordering::Acquire) {
            return Poll::Pending;
        }

        let poll = future.poll(&mut Context::from_waker(&self.waker));
        if poll.is_ready() {
            self.signal.needs_poll.store(true, Ordering::Release);
        }
        poll
    }
}

/// Awaits `future`, but polls it again only after it has been woken. This costs one allocation.
#[inline]
pub async fn poll_when_woken<F: Future>(future: F) -> F::Output {
    let filter = WakeFilter::new();
    let mut future = pin!(future);
    poll_fn(|cx| filter.poll(cx, future.as_mut())).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::cell::Cell;
    use tokio::sync::oneshot;

    /// A task that records whether it was woken.
    #[derive(Default)]
    struct Task(AtomicBool);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn future_is_polled_only_when_woken_and_wakes_the_latest_task() {
        let (sender, mut receiver) = oneshot::channel::<u8>();
        let polls = Cell::new(0);
        let counted = poll_fn(|cx| {
            polls.set(polls.get() + 1);
            Pin::new(&mut receiver).poll(cx)
        });
        let mut future = pin!(poll_when_woken(counted));

        let task = Arc::new(Task::default());
        let waker = Waker::from(task.clone());
        assert!(future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(polls.get(), 1);

        sender.send(7).unwrap();
        assert!(task.0.load(Ordering::Relaxed));
        assert_eq!(future.as_mut().poll(&mut Context::from_waker(&waker)), Poll::Ready(Ok(7)));
    }

    #[test]
    fn future_that_was_ready_is_polled_again() {
        let filter = WakeFilter::new();
        let cx = Context::from_waker(Waker::noop());
        let mut future = pin!(poll_fn(|_| Poll::Ready(())));
        for _ in 0..2 {
            assert!(filter.poll(&cx, future.as_mut()).is_ready());
        }
    }
}
