//! Answers on their way out. They leave in slices, so that a client which stops reading is noticed in HTTP/2
//! too, where the socket goes on while one stream stands still.

use super::io::ResponseGuard;
use crate::base::connections::Busy;
use crate::base::limits::ANSWER_SLICE_BYTES;
use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use hyper::body::{Body, Frame, SizeHint};
use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

tokio::task_local! {
    /// When the answer of this task handed hyper a slice; `None` while hyper waits for the answer. hyper asks
    /// for the next slice only when the client has room for the last one.
    static HANDED_AT: Cell<Option<Instant>>;
}

/// The body of an answer: its request is in progress until all of it is handed over.
pub(super) struct AnswerBody {
    body: BoxBody<Bytes, io::Error>,
    /// What is left of the last frame of `body`.
    rest: Bytes,
    _in_progress: (Busy, Option<Arc<ResponseGuard>>),
}

impl AnswerBody {
    pub(super) fn new(
        body: BoxBody<Bytes, io::Error>,
        in_progress: (Busy, Option<Arc<ResponseGuard>>),
    ) -> Self {
        Self { body, rest: Bytes::new(), _in_progress: in_progress }
    }

    fn poll_slice(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else {
                return Poll::Ready(None);
            };
            match frame.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let slice = self.rest.split_to(self.rest.len().min(ANSWER_SLICE_BYTES));
        Poll::Ready(Some(Ok(Frame::data(slice))))
    }
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let poll = self.poll_slice(cx);
        // HTTP/1.1 has no such task: there the socket itself stands still.
        let _ = HANDED_AT.try_with(|at| at.set(poll.is_ready().then(Instant::now)));
        poll
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::new, |left| SizeHint::with_exact(left + self.rest.len() as u64))
    }
}

/// Runs an HTTP/2 request until it ends, or until its client has taken nothing of the answer for
/// `stall_time`. Then the request is dropped, which resets its stream and leaves the connection open.
pub(super) async fn until_stalled(request: impl Future<Output = ()>, stall_time: Duration) {
    let mut request = pin!(request);
    let mut stalled: Option<Pin<Box<Sleep>>> = None;
    let watched = poll_fn(|cx| {
        if request.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        let Some(due) = HANDED_AT.with(Cell::get).map(|at| at + stall_time) else {
            return Poll::Pending;
        };
        let sleep = stalled.get_or_insert_with(|| Box::pin(sleep_until(due)));
        if sleep.deadline() != due {
            sleep.as_mut().reset(due);
        }
        sleep.as_mut().poll(cx)
    });
    HANDED_AT.scope(Cell::new(None), watched).await;
}
