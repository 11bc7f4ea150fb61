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
pub(super) struct Metered<S> {
    inner: S,
    account: Account,
    /// The connection and its read buffer, which stays as large as the largest frame was.
    buffer: Reservation,
    /// Bytes that were read of the current message.
    bytes: usize,
    /// If not, each read yields a single byte.
    reads_ahead: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Metered<S> {
    /// Nothing is read yet. `held`: what the connection itself is charged to the account.
    pub(super) fn new(inner: S, account: Account, held: Reservation) -> Self {
        Self { inner, account, buffer: held, bytes: 0, reads_ahead: true }
    }

    /// The stream, for a socket that is charged to another account.
    pub(super) fn into_inner(self) -> S {
        self.inner
    }

    /// A socket for the `hello` of a client without credentials: it takes small messages only. The limit of a
    /// socket cannot be raised, so another one takes over after the `hello`. This one therefore never reads
    /// beyond the end of a message: its buffer is dropped with it.
    pub(super) async fn anonymous(self) -> WebSocketStream<Self> {
        Self { reads_ahead: false, ..self }.socket(limits::PUBLIC_BODY_BYTES_MAX, 128).await
    }

    /// A socket for a known caller, with messages of up to `max` bytes.
    pub(super) async fn authenticated(self, max: usize) -> WebSocketStream<Self> {
        Self { reads_ahead: true, ..self }.socket(max, BUFFER_BYTES).await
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

    /// Takes a message that was read out of the count, and charges what is parsed from it.
    fn count_out(&mut self, message: &Message) -> Result<Reservation, MemoryFull> {
        if let Message::Ping(payload) | Message::Pong(payload) = message {
            // It may have come between the fragments of another message, which stay in memory.
            self.bytes = self.bytes.saturating_sub(CONTROL_HEADER_BYTES + payload.len());
            return Ok(self.account.empty());
        }
        self.bytes = 0;
        self.account.reserve(limits::ANSWER_BYTES + message.len())
    }
}

/// Charges a connection to an account.
///
/// # Errors
/// [`MemoryFull`].
pub(super) fn reserve(account: &Account) -> Result<Reservation, MemoryFull> {
    account.reserve(limits::REQUEST_BYTES + BUFFER_BYTES)
}

/// Writes a text, a long one in fragments: the write buffer stays as large as the largest frame was.
pub(super) async fn write<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut WebSocketStream<Metered<S>>,
    message: Message,
) -> Result<(), tungstenite::Error> {
    if message.len() <= limits::ANSWER_SLICE_BYTES {
        return socket.send(message).await;
    }
    let (mut rest, mut data): (Bytes, _) = (message.into_data(), Data::Text);
    while !rest.is_empty() {
        let slice = rest.split_to(rest.len().min(limits::ANSWER_SLICE_BYTES));
        socket
            .send(Message::Frame(Frame::message(slice, OpCode::Data(data), rest.is_empty())))
            .await?;
        data = Data::Continue;
    }
    Ok(())
}

/// A message with the memory that it takes; `None`: the connection has ended.
pub(super) type Incoming = Option<Result<(Message, Reservation), tungstenite::Error>>;

/// Reads the next message. Nothing is lost if the future is dropped.
pub(super) async fn next<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut WebSocketStream<Metered<S>>,
) -> Incoming {
    let read = socket.next().await?;
    Some(read.and_then(|message| {
        let held = socket.get_mut().count_out(&message).map_err(io::Error::other)?;
        Ok((message, held))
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
        let bytes = limits::REQUEST_BYTES + self.bytes;
        match self.buffer.grow_to(bytes) {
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
    use tertulia_base::memory::Memory;
    use tokio::io::{DuplexStream, duplex};

    const MAX: usize = 1 << 20;

    /// A client, the node's end of its connection, and the node's memory.
    async fn connected() -> (WebSocketStream<DuplexStream>, Metered<DuplexStream>, Memory) {
        let ((near, far), memory) = (duplex(MAX), Memory::default());
        let client = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
        let account = memory.of_stranger([192, 0, 2, 1].into());
        let held = reserve(&account).unwrap();
        (client, Metered::new(far, account, held), memory)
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
            let quarters = if is_final { 2 } else { 1 };
            assert_eq!(memory.taken() / (MAX / 4), quarters, "the buffer stays charged");
            assert_eq!(socket.get_ref().is_mid_message(), !is_final);
        }
        drop(socket);
        assert_eq!(memory.taken(), 0);
    }

    #[tokio::test]
    async fn a_long_text_that_is_written_in_fragments_arrives_whole() {
        let (mut client, stream, _) = connected().await;
        // Fragments end in the midst of these characters.
        let text = Message::text("€".repeat(limits::ANSWER_SLICE_BYTES));
        write(&mut stream.authenticated(MAX).await, text.clone()).await.unwrap();
        assert!(client.next().await.unwrap().unwrap() == text);
    }
}
