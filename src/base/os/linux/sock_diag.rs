//! Queries the state of a TCP connection through `sock_diag(7)`.

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::TcpStream;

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
pub(super) fn peer_silence(tcp: &TcpStream) -> io::Result<Duration> {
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
