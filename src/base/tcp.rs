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
//! length of the silence through `sock_diag(7)`.

use super::limits::{BODY_TIMEOUT, TCP_SILENCE_TIMEOUT};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, sockopt};
use std::io;
use std::net::{IpAddr, SocketAddr};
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
        Ok(Self { tcp, silence_timeout, next_check: Box::pin(tokio::time::sleep(silence_timeout)) })
    }

    fn check_peer(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.next_check.as_mut().poll(cx).is_ready() {
            let silence = peer_silence(&self.tcp).inspect_err(warn_once).unwrap_or_default();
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
        let _ = sockopt::set_tcp_user_timeout(&self.tcp, BODY_TIMEOUT.as_millis() as u32);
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
    if error.kind() != io::ErrorKind::NotConnected {
        WARNING.call_once(|| {
            tracing::warn!(
                %error,
                "failed to query a TCP connection, so detecting a vanished client may take up to \
                 30 minutes; allow AF_NETLINK sockets and load the tcp_diag kernel module"
            );
        });
    }
}

// Constants and layouts from <linux/netlink.h>, <linux/inet_diag.h> and <linux/tcp.h>.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const INET_DIAG_INFO: u16 = 2;
/// The size of `nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The size of `nlmsghdr` and `inet_diag_msg`, which the attributes follow.
const RESPONSE_BYTES: usize = 88;
/// The offsets of `tcpi_last_data_recv` and `tcpi_last_ack_recv` in `tcp_info`.
const LAST_RECEIVED_OFFSETS: [usize; 2] = [52, 56];

/// Returns the time since the last segment arrived from the peer. This never blocks, because the
/// kernel queues its response before `send` returns.
fn peer_silence(tcp: &TcpStream) -> io::Result<Duration> {
    let request = encode_request(tcp.local_addr()?, tcp.peer_addr()?);
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::net::send(&socket, &request, SendFlags::empty())?;
    let mut response = [0_u8; 2_048];
    let (length, _) = rustix::net::recv(&socket, &mut response[..], RecvFlags::empty())?;
    decode_silence(&response[..length]).ok_or_else(|| {
        // An error response has a negated error number after its header.
        let errno = field(&response, HEADER_BYTES).map_or(0, i32::from_ne_bytes);
        io::Error::from_raw_os_error(errno.saturating_neg())
    })
}

/// Encodes a request for the `tcp_info` of one connection.
fn encode_request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    let (family, interface) = match peer {
        SocketAddr::V4(_) => (AddressFamily::INET, 0),
        SocketAddr::V6(peer) => (AddressFamily::INET6, peer.scope_id()),
    };
    let mut request = REQUEST_BYTES.to_ne_bytes().to_vec();
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    // The sequence number and the port id.
    request.extend([0_u8; 8]);
    request.extend([family.as_raw() as u8, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0]);
    // Match any state.
    request.extend(u32::MAX.to_ne_bytes());
    request.extend(local.port().to_be_bytes());
    request.extend(peer.port().to_be_bytes());
    for address in [local.ip(), peer.ip()] {
        match address {
            IpAddr::V4(address) => request.extend(address.octets().into_iter().chain([0; 12])),
            IpAddr::V6(address) => request.extend(address.octets()),
        }
    }
    request.extend(interface.to_ne_bytes());
    // Match any socket cookie.
    request.extend(u64::MAX.to_ne_bytes());
    request
}

fn decode_silence(response: &[u8]) -> Option<Duration> {
    if u16::from_ne_bytes(field(response, 4)?) != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    // Each attribute starts with its length and its type, and is padded to four bytes.
    let mut offset = RESPONSE_BYTES;
    while u16::from_ne_bytes(field(response, offset + 2)?) != INET_DIAG_INFO {
        let length = usize::from(u16::from_ne_bytes(field(response, offset)?));
        offset += length.max(4).next_multiple_of(4);
    }
    let [data_ms, ack_ms] =
        LAST_RECEIVED_OFFSETS.map(|at| field(response, offset + 4 + at).map(u32::from_ne_bytes));
    Some(Duration::from_millis(u64::from(data_ms?.min(ack_ms?))))
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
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
        let (ipv4, dual_stack) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("[::]:0").await);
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
        assert_eq!(
            sockopt::tcp_user_timeout(&server.tcp).unwrap(),
            0,
            "a user timeout would disconnect a peer whose window is closed"
        );
    }
}
