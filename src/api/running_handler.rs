//! Writes run to their end: a client that goes away, or a deadline, must not leave half of one. A
//! receive is different: it is dropped with its client, and what it leased is handed back.

use super::context::RequestContext;
use super::dispatch::HandlerFuture;
use crate::httpd::in_flight::SlotGuard;
use poem::Response;
use std::pin::Pin;
use std::task::{Context, Poll};
use tertulia_base::env::{Spawn, spawn_from_drop};
use tertulia_base::memory::Reservation;

/// The operations that end with their client.
const CANCEL_ON_DISCONNECT: [&str; 2] = ["receive_messages", "receive_subscription_messages"];

/// A handler at work, in the task of its request. If it writes and is dropped before its end, it goes on in a task
/// of its own: few do, so the others save that task.
pub(super) struct RunningHandler<'a> {
    /// With the request's slot and the charge of its body, which it keeps to its end.
    work: Option<(HandlerFuture, SlotGuard, Option<Reservation>)>,
    /// `None`: it ends with its client.
    spawn_on_drop: Option<&'a dyn Spawn>,
}

impl<'a> RunningHandler<'a> {
    pub(super) fn new(
        work: (HandlerFuture, SlotGuard, Option<Reservation>),
        ctx: &RequestContext,
        spawn: &'a dyn Spawn,
    ) -> Self {
        let is_cancelable = ctx.operation.is_some_and(|op| CANCEL_ON_DISCONNECT.contains(&op.id));
        Self {
            work: Some(work),
            spawn_on_drop: (ctx.is_write() && !is_cancelable).then_some(spawn),
        }
    }
}

impl Future for RunningHandler<'_> {
    type Output = poem::Result<Response>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // Taken out meanwhile: a handler that panics must not be polled again.
        let Some(mut work) = self.work.take() else { return Poll::Pending };
        let poll = work.0.as_mut().poll(cx);
        self.work = poll.is_pending().then_some(work);
        poll
    }
}

impl Drop for RunningHandler<'_> {
    fn drop(&mut self) {
        if let Some((spawn, (future, slot, body))) = self.spawn_on_drop.zip(self.work.take()) {
            let task = async move {
                let _guards = (slot, body);
                let _ = future.await;
            };
            spawn_from_drop(spawn, Box::pin(task));
        }
    }
}
