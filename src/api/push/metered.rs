//! A WebSocket's bytes, charged to its client's account while they are read.

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tertulia_base::limits;
use tertulia_base::memory::{Account, MemoryFull, Reservation};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};

/// Bytes of a client's ping or pong before its payload: the header and the mask (RFC 6455, section 5.2).
const CONTROL_HEADER_BYTES: usize = 6;

/// Bytes that a socket of a known caller reads at once.
const BUFFER_BYTES: usize = 16 << 10;

/// The connection's bytes, and the memory that they take.
pub(super) struct MeteredStream<S> {
    inner: S,
    account: Account,
    /// The connection and its read buffer, which stays as large as the largest frame was.
    buffer: Reservation,
    /// Bytes that were read of the current message.
    message_bytes: usize,
    /// If not, each read yields a single byte.
    can_read_ahead: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> MeteredStream<S> {
    /// Nothing is read yet. `reservation`: what the connection itself is charged to the account.
    pub(super) fn new(inner: S, account: Account, reservation: Reservation) -> Self {
        Self { inner, account, buffer: reservation, message_bytes: 0, can_read_ahead: true }
    }

    /// The stream, for a socket that is charged to another account.
    pub(super) fn into_inner(self) -> S {
        self.inner
    }

    /// A socket for the `hello` of a client without credentials: it takes small messages only. The limit of a
    /// socket cannot be raised, so another one takes over after the `hello`. This one therefore never reads
    /// beyond the end of a message: its buffer is dropped with it.
    pub(super) async fn anonymous(self) -> WebSocketStream<Self> {
        Self { can_read_ahead: false, ..self }.into_socket(limits::PUBLIC_BODY_BYTES_MAX, 128).await
    }

    /// A socket for a known caller, with messages of up to `max_message_bytes` bytes.
    pub(super) async fn authenticated(self, max_message_bytes: usize) -> WebSocketStream<Self> {
        Self { can_read_ahead: true, ..self }.into_socket(max_message_bytes, BUFFER_BYTES).await
    }

    async fn into_socket(
        self,
        max_message_bytes: usize,
        buffer_bytes: usize,
    ) -> WebSocketStream<Self> {
        let config = WebSocketConfig::default()
            .max_message_size(Some(max_message_bytes))
            .max_frame_size(Some(max_message_bytes))
            .read_buffer_size(buffer_bytes)
            .write_buffer_size(0);
        WebSocketStream::from_raw_socket(self, Role::Server, Some(config)).await
    }

    /// Whether a message has begun to arrive and is not complete.
    pub(super) fn is_mid_message(&self) -> bool {
        self.message_bytes > 0
    }

    /// Takes a message that was read out of the count, and charges what is parsed from it.
    fn finish_message(&mut self, message: &Message) -> Result<Reservation, MemoryFull> {
        if let Message::Ping(payload) | Message::Pong(payload) = message {
            // It may have come between the fragments of another message, which stay in memory.
            self.message_bytes =
                self.message_bytes.saturating_sub(CONTROL_HEADER_BYTES + payload.len());
            return Ok(self.account.empty());
        }
        self.message_bytes = 0;
        self.account.reserve(limits::RESPONSE_OVERHEAD_BYTES + message.len())
    }
}

/// Charges a connection to an account.
///
/// # Errors
/// [`MemoryFull`].
pub(super) fn reserve(account: &Account) -> Result<Reservation, MemoryFull> {
    account.reserve(limits::REQUEST_OVERHEAD_BYTES + BUFFER_BYTES)
}

/// Writes a text, a long one in fragments: the write buffer stays as large as the largest frame was.
pub(super) async fn write<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut WebSocketStream<MeteredStream<S>>,
    message: Message,
) -> Result<(), tungstenite::Error> {
    if message.len() <= limits::RESPONSE_CHUNK_BYTES {
        return socket.send(message).await;
    }
    let (mut remaining, mut opcode): (Bytes, _) = (message.into_data(), Data::Text);
    while !remaining.is_empty() {
        let chunk = remaining.split_to(remaining.len().min(limits::RESPONSE_CHUNK_BYTES));
        socket
            .send(Message::Frame(Frame::message(chunk, OpCode::Data(opcode), remaining.is_empty())))
            .await?;
        opcode = Data::Continue;
    }
    Ok(())
}

/// A message with the memory that it takes; `None`: the connection has ended.
pub(super) type Incoming = Option<Result<(Message, Reservation), tungstenite::Error>>;

/// Reads the next message. Nothing is lost if the future is dropped.
pub(super) async fn next<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut WebSocketStream<MeteredStream<S>>,
) -> Incoming {
    let result = socket.next().await?;
    Some(result.and_then(|message| {
        let reservation = socket.get_mut().finish_message(&message).map_err(io::Error::other)?;
        Ok((message, reservation))
    }))
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        let read_limit = if self.can_read_ahead { u64::MAX } else { 1 };
        let poll = Pin::new(&mut (&mut self.inner).take(read_limit)).poll_read(cx, out);
        self.message_bytes += out.filled().len() - before;
        let bytes = limits::REQUEST_OVERHEAD_BYTES + self.message_bytes;
        match self.buffer.grow_to(bytes) {
            Ok(()) => poll,
            Err(error) => Poll::Ready(Err(io::Error::other(error))),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredStream<S> {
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
    use tertulia_base::memory::Memory;
    use tokio::io::{DuplexStream, duplex};

    const MAX: usize = 1 << 20;

    /// A client, the node's end of its connection, and the node's memory.
    async fn connect() -> (WebSocketStream<DuplexStream>, MeteredStream<DuplexStream>, Memory) {
        let ((client_io, server_io), memory) = (duplex(MAX), Memory::default());
        let client = WebSocketStream::from_raw_socket(client_io, Role::Client, None).await;
        let account = memory.anonymous_account([192, 0, 2, 1].into());
        let reservation = reserve(&account).unwrap();
        (client, MeteredStream::new(server_io, account, reservation), memory)
    }

    fn large_message() -> Message {
        Message::text("x".repeat(limits::PUBLIC_BODY_BYTES_MAX + 1))
    }

    #[tokio::test]
    async fn large_message_is_rejected_before_authentication() {
        let (mut client, stream, _) = connect().await;
        client.send(large_message()).await.unwrap();
        let result = next(&mut stream.anonymous().await).await;
        assert!(matches!(result, Some(Err(tungstenite::Error::Capacity(_)))));
    }

    #[tokio::test]
    async fn large_message_right_after_hello_arrives_intact() {
        let (mut client, stream, _) = connect().await;
        client.send(Message::text("hello")).await.unwrap();
        client.send(large_message()).await.unwrap();
        drop(client);
        let mut socket = stream.anonymous().await;
        assert_eq!(next(&mut socket).await.unwrap().unwrap().0, Message::text("hello"));
        let mut socket = socket.into_inner().authenticated(MAX).await;
        assert_eq!(next(&mut socket).await.unwrap().unwrap().0, large_message());
    }

    #[tokio::test]
    async fn ping_between_fragments_does_not_affect_accounting() {
        let (mut client, stream, memory) = connect().await;
        let mut socket = stream.authenticated(MAX).await;
        for (opcode, is_final) in [(Data::Text, false), (Data::Continue, true)] {
            let fragment = Frame::message(vec![b'x'; MAX / 4], OpCode::Data(opcode), is_final);
            client.send(Message::Frame(fragment)).await.unwrap();
            if is_final {
                assert_eq!(next(&mut socket).await.unwrap().unwrap().0.len(), MAX / 2);
            }
            client.send(Message::Ping("ping".into())).await.unwrap();
            assert!(next(&mut socket).await.unwrap().unwrap().0.is_ping());
            let quarters = if is_final { 2 } else { 1 };
            assert_eq!(memory.used_bytes() / (MAX / 4), quarters, "the buffer stays charged");
            assert_eq!(socket.get_ref().is_mid_message(), !is_final);
        }
        drop(socket);
        assert_eq!(memory.used_bytes(), 0);
    }

    #[tokio::test]
    async fn fragmented_text_arrives_intact() {
        let (mut client, stream, _) = connect().await;
        // Fragments end in the midst of these characters.
        let text = Message::text("€".repeat(limits::RESPONSE_CHUNK_BYTES));
        write(&mut stream.authenticated(MAX).await, text.clone()).await.unwrap();
        assert!(client.next().await.unwrap().unwrap() == text);
    }
}
