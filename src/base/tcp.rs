//! Detects that the host at the other end of an accepted TCP connection has vanished.
//!
//! By default, Linux gives up on such a connection after 15 minutes, or after 30 if the peer's
//! receive window is closed. `TCP_USER_TIMEOUT` is no remedy, because it also expires when a live
//! peer keeps its window closed, as a worker does while it processes a message. Keepalive alone is
//! not enough either, because it is suspended while there is data to send.
//!
//! Between keepalive, retransmissions and zero-window probes, however, the kernel sends the peer
//! something at least every two minutes, and a live host responds even if its application does not
//! read. So a host has vanished if it has been silent for longer than that. The kernel reports the
//! length of the silence through `sock_diag(7)`. Other systems rely on keepalive alone.

use super::limits::{BODY_TIMEOUT, TCP_SILENCE_TIMEOUT};
use super::os;
use super::wake::WakeFilter;
use rustix::net::sockopt;
use std::io;
use std::pin::Pin;
use std::sync::Once;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

/// How long a connection is idle before the first keepalive probe, and the interval between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// The number of unanswered keepalive probes after which the kernel closes an idle connection.
const KEEPALIVE_PROBES: u32 = 5;

/// A TCP stream whose reads and writes fail with `TimedOut` once the peer's host has vanished.
pub(crate) struct MonitoredStream {
    tcp: TcpStream,
    silence_timeout: Duration,
    /// Expires at the earliest time at which the silence can reach the timeout.
    next_check: Pin<Box<Sleep>>,
    /// Keeps reads and writes from polling `next_check` before it expires.
    wake_filter: WakeFilter,
}

impl MonitoredStream {
    pub(crate) fn new(tcp: TcpStream) -> io::Result<Self> {
        Self::with_timeout(tcp, TCP_SILENCE_TIMEOUT)
    }

    fn with_timeout(tcp: TcpStream, silence_timeout: Duration) -> io::Result<Self> {
        sockopt::set_tcp_keepidle(&tcp, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&tcp, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepcnt(&tcp, KEEPALIVE_PROBES)?;
        sockopt::set_socket_keepalive(&tcp, true)?;

        let next_check = Box::pin(tokio::time::sleep(silence_timeout));
        Ok(Self { tcp, silence_timeout, next_check, wake_filter: WakeFilter::new() })
    }

    fn check_peer(&mut self, cx: &Context<'_>) -> io::Result<()> {
        while self.wake_filter.poll(cx, self.next_check.as_mut()).is_ready() {
            let silence =
                os::current().peer_silence(&self.tcp).inspect_err(warn_once).unwrap_or_default();
            if silence >= self.silence_timeout {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the host stopped responding"));
            }
            self.next_check.as_mut().reset(Instant::now() + (self.silence_timeout - silence));
        }
        Ok(())
    }
}

impl Drop for MonitoredStream {
    fn drop(&mut self) {
        // Limit how long the kernel keeps unsent data for a peer that does not read.
        let _ = os::current().set_send_timeout(&self.tcp, BODY_TIMEOUT);
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_peer(cx)?;
        Pin::new(&mut self.tcp).poll_read(cx, out)
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_peer(cx)?;
        Pin::new(&mut self.tcp).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_peer(cx)?;
        Pin::new(&mut self.tcp).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}

fn warn_once(error: &io::Error) {
    static WARNING: Once = Once::new();
    if os::is_linux() && error.kind() != io::ErrorKind::NotConnected {
        WARNING.call_once(|| {
            tracing::warn!(
                %error,
                "failed to query a TCP connection, so detecting a vanished client may take up to \
                 30 minutes; allow AF_NETLINK sockets and load the tcp_diag kernel module"
            );
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    /// Returns the client's and the server's end of a connection over IPv4.
    async fn connect(listener: TcpListener) -> (TcpStream, TcpStream) {
        let port = listener.local_addr().unwrap().port();
        let client = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    /// The timeout is shorter than the keepalive interval, so an idle peer looks like a vanished one.
    #[tokio::test]
    async fn silent_peer_times_out() {
        if !os::is_linux() {
            return;
        }
        let ipv4 = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dual_stack = TcpListener::bind("[::]:0").await;
        for listener in std::iter::once(ipv4).chain(dual_stack) {
            let (_client, server) = connect(listener).await;
            let mut server =
                MonitoredStream::with_timeout(server, Duration::from_millis(100)).unwrap();
            let read = tokio::time::timeout(KEEPALIVE_INTERVAL, server.read_u8()).await;
            assert_eq!(read.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }

    #[tokio::test]
    async fn check_is_postponed_if_peer_has_responded() {
        let (_client, server) = connect(TcpListener::bind("127.0.0.1:0").await.unwrap()).await;
        let mut server = MonitoredStream::new(server).unwrap();
        server.next_check.as_mut().reset(Instant::now());
        server.next_check.as_mut().await;
        std::future::poll_fn(|cx| Poll::Ready(server.check_peer(cx))).await.unwrap();
        assert!(!server.next_check.is_elapsed());
        assert!(sockopt::socket_keepalive(&server.tcp).unwrap());
        #[cfg(target_os = "linux")]
        assert_eq!(
            sockopt::tcp_user_timeout(&server.tcp).unwrap(),
            0,
            "a user timeout would disconnect a peer whose window is closed"
        );
    }
}
