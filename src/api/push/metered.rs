//! A WebSocket's bytes, counted against the memory of request bodies while they are read.

use crate::base::limits;
use crate::httpd::body::{BodyMemory, Reservation};
use futures_util::StreamExt as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};

/// Bytes of a client's ping or pong before its payload: the header and the mask (RFC 6455, section 5.2).
const CONTROL_HEADER_BYTES: usize = 6;

/// The connection's bytes: what it has read of a message counts as the memory of bodies.
pub(super) struct Metered<S> {
    inner: S,
    memory: BodyMemory,
    held: Reservation,
    bytes: usize,
    /// If not, each read yields a single byte.
    reads_ahead: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Metered<S> {
    /// Nothing is read yet.
    pub(super) fn new(inner: S, memory: BodyMemory) -> Self {
        Self { inner, held: memory.hold(), memory, bytes: 0, reads_ahead: true }
    }

    /// A socket for the `hello` of a client without credentials: it takes small messages only. The limit of a
    /// socket cannot be raised, so another one takes over after the `hello`. This one therefore never reads
    /// beyond the end of a message: its buffer is dropped with it.
    pub(super) async fn anonymous(self) -> WebSocketStream<Self> {
        Self { reads_ahead: false, ..self }.socket(limits::PUBLIC_BODY_BYTES_MAX, 128).await
    }

    /// A socket for a known caller, with messages of up to `max` bytes.
    pub(super) async fn authenticated(self, max: usize) -> WebSocketStream<Self> {
        Self { reads_ahead: true, ..self }.socket(max, 16 << 10).await
    }

    async fn socket(self, max: usize, buffer_bytes: usize) -> WebSocketStream<Self> {
        let config = WebSocketConfig::default()
            .max_message_size(Some(max))
            .max_frame_size(Some(max))
            .read_buffer_size(buffer_bytes)
            .write_buffer_size(0);
        WebSocketStream::from_raw_socket(self, Role::Server, Some(config)).await
    }

    /// Whether a message has begun to arrive and is not complete.
    pub(super) fn is_mid_message(&self) -> bool {
        self.bytes > 0
    }

    /// Takes a message that was read out of the count, and returns its memory.
    fn count_out(&mut self, message: &Message) -> Reservation {
        if let Message::Ping(payload) | Message::Pong(payload) = message {
            // It may have come between the fragments of another message, which stay in memory.
            self.bytes = self.bytes.saturating_sub(CONTROL_HEADER_BYTES + payload.len());
            self.held.shrink_to(self.bytes);
            return self.memory.hold();
        }
        self.bytes = 0;
        std::mem::replace(&mut self.held, self.memory.hold())
    }
}

/// A message with the memory that it takes; `None`: the connection has ended.
pub(super) type Incoming = Option<Result<(Message, Reservation), tungstenite::Error>>;

/// Reads the next message. Nothing is lost if the future is dropped.
pub(super) async fn next<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut WebSocketStream<Metered<S>>,
) -> Incoming {
    let read = socket.next().await?;
    Some(read.map(|message| {
        let held = socket.get_mut().count_out(&message);
        (message, held)
    }))
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        let most = if self.reads_ahead { u64::MAX } else { 1 };
        let poll = Pin::new(&mut (&mut self.inner).take(most)).poll_read(cx, out);
        self.bytes += out.filled().len() - before;
        let bytes = self.bytes;
        match self.held.grow_to(bytes) {
            Ok(()) => poll,
            Err(full) => Poll::Ready(Err(io::Error::other(full))),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures_util::SinkExt as _;
    use tokio::io::{DuplexStream, duplex};
    use tungstenite::protocol::frame::Frame;
    use tungstenite::protocol::frame::coding::{Data, OpCode};

    const MAX: usize = 1 << 20;

    /// A client, the node's end of its connection, and the node's memory of `MAX` bytes.
    async fn connected() -> (WebSocketStream<DuplexStream>, Metered<DuplexStream>, BodyMemory) {
        let ((near, far), memory) = (duplex(MAX), BodyMemory::of_kib(MAX >> 10));
        let client = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
        (client, Metered::new(far, memory.clone()), memory)
    }

    fn large() -> Message {
        Message::text("x".repeat(limits::PUBLIC_BODY_BYTES_MAX + 1))
    }

    #[tokio::test]
    async fn a_large_message_is_refused_before_the_caller_is_known() {
        let (mut client, stream, _) = connected().await;
        client.send(large()).await.unwrap();
        let read = next(&mut stream.anonymous().await).await;
        assert!(matches!(read, Some(Err(tungstenite::Error::Capacity(_)))));
    }

    #[tokio::test]
    async fn a_large_message_right_behind_the_hello_arrives_whole() {
        let (mut client, stream, _) = connected().await;
        client.send(Message::text("hello")).await.unwrap();
        client.send(large()).await.unwrap();
        drop(client);
        let mut socket = stream.anonymous().await;
        assert_eq!(next(&mut socket).await.unwrap().unwrap().0, Message::text("hello"));
        let mut socket = socket.into_inner().authenticated(MAX).await;
        assert_eq!(next(&mut socket).await.unwrap().unwrap().0, large());
    }

    #[tokio::test]
    async fn fragments_stay_counted_across_a_ping_and_the_ping_does_not() {
        let (mut client, stream, memory) = connected().await;
        let mut socket = stream.authenticated(MAX).await;
        for (data, is_final) in [(Data::Text, false), (Data::Continue, true)] {
            let fragment = Frame::message(vec![b'x'; MAX / 4], OpCode::Data(data), is_final);
            client.send(Message::Frame(fragment)).await.unwrap();
            if is_final {
                assert_eq!(next(&mut socket).await.unwrap().unwrap().0.len(), MAX / 2);
            }
            client.send(Message::Ping("ping".into())).await.unwrap();
            assert!(next(&mut socket).await.unwrap().unwrap().0.is_ping());
            assert_eq!(memory.hold().grow_to(MAX / 4 * 3).is_ok(), is_final);
            assert_eq!(socket.get_ref().is_mid_message(), !is_final);
        }
        assert_eq!(memory.hold().grow_to(MAX), Ok(()));
    }
}
