//! Writes run to their end: a client that goes away, or a deadline, must not leave half of one. A
//! receive is different: it is dropped with its client, and what it leased is handed back.

use super::context::Here;
use super::dispatch::Handling;
use crate::httpd::in_flight::SlotGuard;
use poem::Response;
use std::pin::Pin;
use std::task::{Context, Poll};
use tertulia_base::memory::Reservation;
use tertulia_base::seams::{Spawn, task_from_drop};

/// The operations that end with their client.
const END_WITH_CLIENT: [&str; 2] = ["receive_messages", "receive_subscription_messages"];

/// A handler at work, in the task of its request. If it writes and is dropped before its end, it goes on in a task
/// of its own: few do, so the others save that task.
pub(super) struct RunningHandler<'a> {
    /// With the request's slot and the charge of its body, which it keeps to its end.
    work: Option<(Handling, SlotGuard, Option<Reservation>)>,
    /// `None`: it ends with its client.
    goes_on: Option<&'a dyn Spawn>,
}

impl<'a> RunningHandler<'a> {
    pub(super) fn new(
        work: (Handling, SlotGuard, Option<Reservation>),
        here: &Here,
        spawn: &'a dyn Spawn,
    ) -> Self {
        let ends_with_client = here.operation.is_some_and(|row| END_WITH_CLIENT.contains(&row.id));
        Self { work: Some(work), goes_on: (here.writes() && !ends_with_client).then_some(spawn) }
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
        if let Some((spawn, (handling, slot, body))) = self.goes_on.zip(self.work.take()) {
            let rest = async move {
                let _held = (slot, body);
                let _ = handling.await;
            };
            task_from_drop(spawn, Box::pin(rest));
        }
    }
}
