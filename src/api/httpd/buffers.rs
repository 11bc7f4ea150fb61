//! Charges the buffers that TLS and HTTP keep for a connection. Neither library tells their size, so it is
//! inferred at the socket: read buffers grow with what arrives in one go and stay so large, write buffers are full
//! while the socket takes nothing.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tertulia_base::connections::Admitted;
use tertulia_base::limits::{CONNECTION_BUFFER_BYTES_MAX, CONNECTION_BYTES};
use tertulia_base::memory::Account;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Read buffers are charged in steps of so many bytes. Less than one step is within [`CONNECTION_BYTES`].
const STEP_BYTES: usize = 8 << 10;

/// A client's socket. Reads and writes fail when its address has no memory left for the buffers above it.
pub(super) struct ChargedSocket<S> {
    socket: S,
    place: Arc<Admitted>,
    account: Account,
    /// Bytes that were read since the last write.
    burst: usize,
    /// What the read buffers are charged.
    read_bytes: usize,
    /// The socket has not taken all that was written since the last flush.
    is_blocked: bool,
}

impl<S> ChargedSocket<S> {
    /// # Errors
    /// The account has no room for one more connection.
    pub(super) fn new(socket: S, place: Arc<Admitted>, account: Account) -> io::Result<Self> {
        let socket = Self { socket, place, account, burst: 0, read_bytes: 0, is_blocked: false };
        socket.charge().map(|()| socket)
    }

    fn charge(&self) -> io::Result<()> {
        let unwritten = if self.is_blocked { CONNECTION_BUFFER_BYTES_MAX } else { 0 };
        let bytes = CONNECTION_BYTES + self.read_bytes + unwritten;
        self.place.charge(&self.account, bytes).map_err(|full| {
            metrics::counter!("tertulia_http_refused_total", "reason" => "memory_full")
                .increment(1);
            io::Error::other(full)
        })
    }

    fn set_blocked(&mut self, is_blocked: bool) -> io::Result<()> {
        let was_blocked = std::mem::replace(&mut self.is_blocked, is_blocked);
        if was_blocked == is_blocked { Ok(()) } else { self.charge() }
    }

    fn see_write(&mut self, poll: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match poll {
            Poll::Pending => self.set_blocked(true)?,
            Poll::Ready(_) => self.burst = 0,
        }
        poll
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ChargedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, out))?;
        self.burst = (self.burst + out.filled().len() - before).min(CONNECTION_BUFFER_BYTES_MAX);
        // Twice: a buffer that is full doubles.
        let needed = (self.burst / STEP_BYTES * STEP_BYTES * 2).min(CONNECTION_BUFFER_BYTES_MAX);
        if needed > self.read_bytes {
            self.read_bytes = needed;
            // A read that fails must bring no bytes.
            self.charge().inspect_err(|_| out.set_filled(before))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ChargedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.see_write(poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.socket).poll_write_vectored(cx, slices);
        self.see_write(poll)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    /// The layers above flush the socket only after it has taken all that they had.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
        Poll::Ready(self.set_blocked(false))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::connections::Connections;
    use tertulia_base::memory::Memory;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn the_charge_follows_what_arrives_in_one_go_and_what_cannot_leave() {
        let (memory, address) = (Memory::default(), [192, 0, 2, 1].into());
        let place = Arc::new(Connections::new(2).admit(address, false).unwrap());
        let (mut far, near) = tokio::io::duplex(32 << 10);
        let mut near =
            ChargedSocket::new(near, place, memory.of_connections(address, false)).unwrap();
        for (bytes, more) in [(2_000, 0), (7_000, 0), (20_000, 32 << 10), (10, 32 << 10)] {
            far.write_all(&vec![0; bytes]).await.unwrap();
            near.read_exact(&mut vec![0; bytes]).await.unwrap();
            near.write_all(b"!").await.unwrap();
            assert_eq!(memory.taken(), CONNECTION_BYTES + more, "after {bytes} bytes");
        }
        let before = memory.taken();
        assert!(futures_util::poll!(Box::pin(near.write_all(&[0; 40_000]))).is_pending());
        assert_eq!(memory.taken(), before + CONNECTION_BUFFER_BYTES_MAX);
        near.flush().await.unwrap();
        assert_eq!(memory.taken(), before);
        drop(near);
        assert_eq!(memory.taken(), 0);
    }
}
