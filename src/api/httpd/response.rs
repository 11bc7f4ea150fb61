//! Response bodies. They are sent in chunks so that a client that stops reading is also detected
//! over HTTP/2, where one stream can stall while the socket stays active.

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use hyper::body::{Body, Frame, SizeHint};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tertulia_base::connections::RequestGuard;
use tertulia_base::limits::RESPONSE_CHUNK_BYTES;

/// A response body that keeps its request marked as in progress until the whole body has been sent.
pub(super) struct ResponseBody<G = RequestGuard> {
    body: BoxBody<Bytes, io::Error>,
    /// The unsent part of the last frame read from `body`.
    remaining: Bytes,
    _guard: G,
}

impl<G> ResponseBody<G> {
    pub(super) fn new(body: BoxBody<Bytes, io::Error>, guard: G) -> Self {
        Self { body, remaining: Bytes::new(), _guard: guard }
    }
}

impl<G: Unpin> Body for ResponseBody<G> {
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
