//! HTTP/2 connections and their requests, on the crate `h2`. hyper's server lies on that crate too, but it cannot
//! answer `Expect: 100-continue`, and does not tell when a client has no room for an answer.

use super::connection::{ClientStream, ListenerState};
use super::response::ResponseBody;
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
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Bytes of one request's body that may be under way.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// A connection. Polling it moves its bytes, and starts a task for each request.
pub(super) struct Http2Connection<'a, A> {
    state: &'a ListenerState,
    connection: Connection<ClientStream, Bytes>,
    /// Makes the answer to a request.
    handler: A,
    /// A request or a part of a body has come since the last look.
    is_active: Arc<AtomicBool>,
}

impl<'a, A> Http2Connection<'a, A> {
    /// Exchanges the prefaces. The future beside the connection ends when the client answers no ping.
    pub(super) async fn handshake(
        state: &'a ListenerState,
        stream: ClientStream,
        handler: A,
    ) -> Result<(Self, impl Future<Output = ()> + use<A>), h2::Error> {
        // Up to twice the bound there is an answer with a body, above it a bare one.
        let header_bytes_max = state.options.header_bytes_max.saturating_mul(2);
        let mut connection = Builder::new()
            .max_concurrent_streams(state.options.http2_streams_max)
            .max_header_list_size(u32::try_from(header_bytes_max).unwrap_or(u32::MAX))
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .handshake(stream)
            .await?;
        let is_active = Arc::<AtomicBool>::default();
        let pings = connection.ping_pong().expect("ping_pong is called only once");
        let ping_timeout = wait_for_ping_timeout(pings, is_active.clone());
        Ok((Self { state, connection, handler, is_active }, ping_timeout))
    }

    /// Tells the client to begin no more requests. The connection ends after the last answer.
    pub(super) fn graceful_shutdown(self: Pin<&mut Self>)
    where
        A: Unpin,
    {
        self.get_mut().connection.graceful_shutdown();
    }
}

impl<A, F> Future for Http2Connection<'_, A>
where
    A: Fn(Request<Body>) -> F + Unpin,
    F: Future<Output = Response<ResponseBody>> + Send + 'static,
{
    type Output = Result<(), h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        while let Some((request, respond)) = ready!(self.connection.poll_accept(cx)?) {
            self.is_active.store(true, Ordering::Relaxed);
            let expects_continue = request.headers().get(EXPECT);
            let expects_continue = expects_continue
                .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
            let (body_read_tx, body_read_rx) = expects_continue.then(oneshot::channel).unzip();
            let request = request.map(|body| request_body(body, body_read_tx, &self.is_active));
            // Each future that takes the answer over would otherwise hold a copy of it.
            let response = Box::pin((self.handler)(request));
            let exchange = serve(response, respond, body_read_rx, self.state.options.stall_timeout);
            let abort = self.state.abort.clone();
            let task = async move {
                if let Some(Err(error)) = abort.run_until_cancelled(exchange).await {
                    tracing::debug!(%error, "request failed");
                }
            };
            self.state.spawn.task(Box::pin(self.state.tasks.track_future(task)));
        }
        Poll::Ready(Ok(()))
    }
}

async fn wait_for_ping_timeout(mut pings: PingPong, is_active: Arc<AtomicBool>) {
    loop {
        sleep(PING_INTERVAL).await;
        if !is_active.swap(false, Ordering::Relaxed)
            && timeout(PING_INTERVAL, pings.ping(Ping::opaque())).await.is_err()
        {
            return;
        }
    }
}

/// The body of a request. `body_read_tx` is told when somebody begins to read it.
fn request_body(
    mut body: RecvStream,
    mut body_read_tx: Option<oneshot::Sender<()>>,
    is_active: &Arc<AtomicBool>,
) -> Body {
    if body.is_end_stream() {
        return Body::empty();
    }
    let is_active = is_active.clone();
    Body::from_bytes_stream(futures_util::stream::poll_fn(move |cx| {
        if let Some(body_read_tx) = body_read_tx.take() {
            // The answer may have left already.
            let _ = body_read_tx.send(());
        }
        let chunk = ready!(body.poll_data(cx)).map(|chunk| {
            let chunk = chunk?;
            is_active.store(true, Ordering::Relaxed);
            body.flow_control().release_capacity(chunk.len()).map(|()| chunk)
        });
        Poll::Ready(chunk.map(|chunk| chunk.map_err(io::Error::other)))
    }))
}

/// Answers one request. A client that resets its stream ends the work; so does one that takes nothing of the answer
/// for `stall_timeout`. The connection stays open.
async fn serve(
    mut response_future: impl Future<Output = Response<ResponseBody>> + Unpin,
    mut respond: SendResponse<Bytes>,
    mut body_read_rx: Option<oneshot::Receiver<()>>,
    stall_timeout: Duration,
) -> Result<(), h2::Error> {
    let result = poll_fn(|cx| {
        if let Poll::Ready(response) = Pin::new(&mut response_future).poll(cx) {
            return Poll::Ready(Ok(response));
        }
        if body_read_rx.as_mut().is_some_and(|receiver| Pin::new(receiver).poll(cx).is_ready()) {
            body_read_rx = None;
            let mut interim = Response::new(());
            *interim.status_mut() = StatusCode::CONTINUE;
            respond.send_informational(interim)?;
        }
        Poll::Ready(Err(h2::Error::from(ready!(respond.poll_reset(cx))?)))
    });
    let (mut head, body) = result.await?.into_parts();
    drop(response_future);
    head.headers.remove(CONNECTION);
    head.headers.remove(TRANSFER_ENCODING);
    #[allow(
        clippy::disallowed_methods,
        reason = "hyper uses this clock for the HTTP/1.1 Date header"
    )]
    head.headers.typed_insert(Date::from(SystemTime::now()));
    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
        head.headers.insert(CONTENT_LENGTH, length.into());
    }
    let stream = respond.send_response(Response::from_parts(head, ()), body.is_end_stream())?;
    send_body(body, stream, stall_timeout).await
}

/// Sends a body slice by slice, each when the client has room for a part of it. A stream that is dropped before its end
/// is reset.
async fn send_body(
    mut body: ResponseBody,
    mut stream: SendStream<Bytes>,
    stall_timeout: Duration,
) -> Result<(), h2::Error> {
    while !body.is_end_stream() {
        let next = poll_fn(|cx| match stream.poll_reset(cx)? {
            Poll::Ready(reason) => Poll::Ready(Err(h2::Error::from(reason))),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Ok),
        });
        let Some(frame) = next.await? else { return stream.send_data(Bytes::new(), true) };
        let chunk = frame.map_err(|_| Reason::INTERNAL_ERROR)?.into_data().unwrap_or_default();
        // Only now: room that a waiting stream reserves is missing for the others.
        stream.reserve_capacity(chunk.len().min(1));
        while !chunk.is_empty() && stream.capacity() == 0 {
            let capacity = timeout(stall_timeout, poll_fn(|cx| stream.poll_capacity(cx))).await;
            capacity.ok().flatten().ok_or(Reason::CANCEL)??;
        }
        stream.send_data(chunk, body.is_end_stream())?;
    }
    Ok(())
}
