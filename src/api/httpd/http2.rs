//! HTTP/2 connections and their requests, on the crate `h2`. hyper's server lies on that crate too, but it cannot
//! answer `Expect: 100-continue`, and does not tell when a client has no room for an answer.

use super::answers::AnswerBody;
use super::connection::{ClientStream, Door};
use bytes::Bytes;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use hyper::body::Body as _;
use hyper::header::{CONNECTION, CONTENT_LENGTH, EXPECT, TRANSFER_ENCODING};
use hyper::{Request, Response, StatusCode};
use poem::Body;
use poem::web::headers::{Date, HeaderMapExt as _};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};
use tertulia_base::limits::HTTP2_WINDOW_BYTES;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// A client that has sent nothing during one such period is pinged, and has this time to answer.
const PING_TIME: Duration = Duration::from_secs(10);
/// Bytes of one request's body that may be under way.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// A connection. Polling it moves its bytes, and starts a task for each request.
pub(super) struct Http2Connection<'a, A> {
    door: &'a Door,
    connection: Connection<ClientStream, Bytes>,
    /// Makes the answer to a request.
    answer: A,
    /// A request or a part of a body has come since the last look.
    is_heard: Arc<AtomicBool>,
}

impl<'a, A> Http2Connection<'a, A> {
    /// Exchanges the prefaces. The future beside the connection ends when the client answers no ping.
    pub(super) async fn open(
        door: &'a Door,
        stream: ClientStream,
        answer: A,
    ) -> Result<(Self, impl Future<Output = ()> + use<A>), h2::Error> {
        // Up to twice the bound there is an answer with a body, above it a bare one.
        let header_bytes_max = door.options.header_bytes_max.saturating_mul(2);
        let mut connection = Builder::new()
            .max_concurrent_streams(door.options.http2_streams_max)
            .max_header_list_size(u32::try_from(header_bytes_max).unwrap_or(u32::MAX))
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .handshake(stream)
            .await?;
        let is_heard = Arc::<AtomicBool>::default();
        let pings = connection.ping_pong().expect("nobody has taken it before");
        let silence = until_silent(pings, is_heard.clone());
        Ok((Self { door, connection, answer, is_heard }, silence))
    }

    /// Tells the client to begin no more requests. The connection ends after the last answer.
    pub(super) fn end_gracefully(self: Pin<&mut Self>)
    where
        A: Unpin,
    {
        self.get_mut().connection.graceful_shutdown();
    }
}

impl<A, F> Future for Http2Connection<'_, A>
where
    A: Fn(Request<Body>) -> F + Unpin,
    F: Future<Output = Response<AnswerBody>> + Send + 'static,
{
    type Output = Result<(), h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        while let Some((request, respond)) = ready!(self.connection.poll_accept(cx)?) {
            self.is_heard.store(true, Ordering::Relaxed);
            let expects = request.headers().get(EXPECT);
            let expects =
                expects.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
            let (wants_body, body_wanted) = expects.then(oneshot::channel).unzip();
            let request = request.map(|body| body_of(body, wants_body, &self.is_heard));
            // Each future that takes the answer over would otherwise hold a copy of it.
            let answer = Box::pin((self.answer)(request));
            let serving = serve(answer, respond, body_wanted, self.door.options.stall_time);
            let cut = self.door.cut.clone();
            let task = async move {
                if let Some(Err(error)) = cut.run_until_cancelled(serving).await {
                    tracing::debug!(%error, "a request broke off");
                }
            };
            self.door.spawn.task(Box::pin(self.door.tasks.track_future(task)));
        }
        Poll::Ready(Ok(()))
    }
}

async fn until_silent(mut pings: PingPong, is_heard: Arc<AtomicBool>) {
    loop {
        sleep(PING_TIME).await;
        if !is_heard.swap(false, Ordering::Relaxed)
            && timeout(PING_TIME, pings.ping(Ping::opaque())).await.is_err()
        {
            return;
        }
    }
}

/// The body of a request. `wants_body` is told when somebody begins to read it.
fn body_of(
    mut body: RecvStream,
    mut wants_body: Option<oneshot::Sender<()>>,
    is_heard: &Arc<AtomicBool>,
) -> Body {
    if body.is_end_stream() {
        return Body::empty();
    }
    let is_heard = is_heard.clone();
    Body::from_bytes_stream(futures_util::stream::poll_fn(move |cx| {
        if let Some(wants_body) = wants_body.take() {
            // The answer may have left already.
            let _ = wants_body.send(());
        }
        let part = ready!(body.poll_data(cx)).map(|part| {
            let part = part?;
            is_heard.store(true, Ordering::Relaxed);
            body.flow_control().release_capacity(part.len()).map(|()| part)
        });
        Poll::Ready(part.map(|part| part.map_err(io::Error::other)))
    }))
}

/// Answers one request. A client that resets its stream ends the work; so does one that takes nothing of the answer
/// for `stall_time`. The connection stays open.
async fn serve(
    mut answer: impl Future<Output = Response<AnswerBody>> + Unpin,
    mut respond: SendResponse<Bytes>,
    mut body_wanted: Option<oneshot::Receiver<()>>,
    stall_time: Duration,
) -> Result<(), h2::Error> {
    let answered = poll_fn(|cx| {
        if let Poll::Ready(response) = Pin::new(&mut answer).poll(cx) {
            return Poll::Ready(Ok(response));
        }
        if body_wanted.as_mut().is_some_and(|wanted| Pin::new(wanted).poll(cx).is_ready()) {
            body_wanted = None;
            let mut go_on = Response::new(());
            *go_on.status_mut() = StatusCode::CONTINUE;
            respond.send_informational(go_on)?;
        }
        Poll::Ready(Err(h2::Error::from(ready!(respond.poll_reset(cx))?)))
    });
    let (mut head, body) = answered.await?.into_parts();
    drop(answer);
    head.headers.remove(CONNECTION);
    head.headers.remove(TRANSFER_ENCODING);
    #[allow(clippy::disallowed_methods, reason = "hyper dates HTTP/1.1 by this clock too")]
    head.headers.typed_insert(Date::from(SystemTime::now()));
    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
        head.headers.insert(CONTENT_LENGTH, length.into());
    }
    let stream = respond.send_response(Response::from_parts(head, ()), body.is_end_stream())?;
    send_body(body, stream, stall_time).await
}

/// Sends a body slice by slice, each when the client has room for a part of it. A stream that is dropped before its end
/// is reset.
async fn send_body(
    mut body: AnswerBody,
    mut stream: SendStream<Bytes>,
    stall_time: Duration,
) -> Result<(), h2::Error> {
    while !body.is_end_stream() {
        let next = poll_fn(|cx| match stream.poll_reset(cx)? {
            Poll::Ready(reason) => Poll::Ready(Err(h2::Error::from(reason))),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Ok),
        });
        let Some(frame) = next.await? else { return stream.send_data(Bytes::new(), true) };
        let slice = frame.map_err(|_| Reason::INTERNAL_ERROR)?.into_data().unwrap_or_default();
        // Only now: room that a waiting stream reserves is missing for the others.
        stream.reserve_capacity(slice.len().min(1));
        while !slice.is_empty() && stream.capacity() == 0 {
            let room = timeout(stall_time, poll_fn(|cx| stream.poll_capacity(cx))).await;
            room.ok().flatten().ok_or(Reason::CANCEL)??;
        }
        stream.send_data(slice, body.is_end_stream())?;
    }
    Ok(())
}
