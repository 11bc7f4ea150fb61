//! Answers on their way out. They leave in slices, so that a client which stops reading is noticed in HTTP/2
//! too, where the socket goes on while one stream stands still.

use super::io::ResponseGuard;
use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use hyper::body::{Body, Frame, SizeHint};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tertulia_base::connections::RequestGuard;
use tertulia_base::limits::RESPONSE_CHUNK_BYTES;

/// The body of an answer: its request is in progress until all of it is handed over.
pub(super) struct ResponseBody {
    body: BoxBody<Bytes, io::Error>,
    /// What is left of the last frame of `body`.
    remaining: Bytes,
    _guards: (RequestGuard, Option<Arc<ResponseGuard>>),
}

impl ResponseBody {
    pub(super) fn new(
        body: BoxBody<Bytes, io::Error>,
        guards: (RequestGuard, Option<Arc<ResponseGuard>>),
    ) -> Self {
        Self { body, remaining: Bytes::new(), _guards: guards }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.remaining.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else {
                return Poll::Ready(None);
            };
            match frame.into_data() {
                Ok(data) => self.remaining = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let length = self.remaining.len().min(RESPONSE_CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.remaining.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::new, |unread| {
            SizeHint::with_exact(unread + self.remaining.len() as u64)
        })
    }
}
