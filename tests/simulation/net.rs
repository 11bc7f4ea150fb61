//! The simulated network that nodes use.

use crate::stall::{Gate, PartialFailures};
use futures_util::future::BoxFuture;
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tertulia_base::env::{ByteStream, DatagramSocket, Listener, Net};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::{TcpListener, TcpStream, UdpSocket};

/// How much a thin link transfers at once.
const PACKET_BYTES: usize = 1_400;

/// Implements `Net` for one node with turmoil's TCP and UDP.
#[derive(Clone, Debug)]
pub struct SimNet {
    pub node: usize,
    pub failures: PartialFailures,
}

/// Returns the index of the machine with this address.
fn node_at(address: SocketAddr) -> usize {
    let index = |host: String| host.strip_prefix('n')?.parse::<usize>().ok();
    turmoil::reverse_lookup(address.ip()).and_then(index).unwrap_or(usize::MAX)
}

/// The dialing end of a connection, which applies partial failures to both directions. Blocked data
/// arrives when the fault ends, as if it had been retransmitted.
struct DialedStream {
    tcp: TcpStream,
    net: SimNet,
    peer: usize,
    read_gate: Gate,
    write_gate: Gate,
}

impl DialedStream {
    /// Returns whether the connection is blocked, and its bandwidth if that is limited.
    fn limits(&self) -> (bool, Option<u64>) {
        let SimNet { node, failures } = &self.net;
        (failures.blocks_tcp(*node, self.peer), failures.bandwidth(*node, self.peer))
    }
}

fn transfer_time(bytes: usize, bytes_per_second: u64) -> Duration {
    Duration::from_micros(bytes as u64 * 1_000_000 / bytes_per_second)
}

impl AsyncRead for DialedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (is_blocked, bandwidth) = self.limits();
        ready!(self.read_gate.poll_open(context, is_blocked));
        let Some(bandwidth) = bandwidth else {
            return Pin::new(&mut self.tcp).poll_read(context, buffer);
        };
        let mut bytes = [0; PACKET_BYTES];
        let mut packet = ReadBuf::new(&mut bytes[..buffer.remaining().min(PACKET_BYTES)]);
        ready!(Pin::new(&mut self.tcp).poll_read(context, &mut packet))?;
        buffer.put_slice(packet.filled());
        self.read_gate.close_for(transfer_time(packet.filled().len(), bandwidth));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for DialedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let (is_blocked, bandwidth) = self.limits();
        ready!(self.write_gate.poll_open(context, is_blocked));
        let Some(bandwidth) = bandwidth else {
            return Pin::new(&mut self.tcp).poll_write(context, bytes);
        };
        let packet = &bytes[..bytes.len().min(PACKET_BYTES)];
        let written = ready!(Pin::new(&mut self.tcp).poll_write(context, packet))?;
        self.write_gate.close_for(transfer_time(written, bandwidth));
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}

struct SimSocket(UdpSocket, SimNet);

impl DatagramSocket for SimSocket {
    fn send<'a>(&'a self, bytes: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            if !self.1.failures.blocks_udp(self.1.node, node_at(to)) {
                self.0.send_to(bytes, to).await?;
            }
            Ok(())
        })
    }

    fn receive<'a>(
        &'a self,
        buffer: &'a mut [u8],
    ) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(self.0.recv_from(buffer))
    }

    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}

struct SimListener {
    inner: TcpListener,
    local: SocketAddr,
}

impl Listener for SimListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>> {
        Box::pin(async {
            let (tcp, peer) = self.inner.accept().await?;
            Ok((Box::new(tcp) as Box<dyn ByteStream>, peer))
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

impl Net for SimNet {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn ByteStream>>> {
        Box::pin(async move {
            let peer = node_at(to);
            let mut gate = Gate::default();
            poll_fn(|context| gate.poll_open(context, self.failures.blocks_tcp(self.node, peer)))
                .await;
            let tcp = TcpStream::connect(to).await?;
            let net = self.clone();
            let read_gate = Default::default();
            let write_gate = Default::default();
            Ok(Box::new(DialedStream { tcp, net, peer, read_gate, write_gate })
                as Box<dyn ByteStream>)
        })
    }

    fn bind_datagrams(
        &self,
        addr: SocketAddr,
    ) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async move {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, addr.port())).await?;
            Ok(Box::new(SimSocket(socket, self.clone())) as Box<dyn DatagramSocket>)
        })
    }

    fn bind(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let inner = TcpListener::bind((Ipv4Addr::UNSPECIFIED, addr.port())).await?;
            let local = inner.local_addr()?;
            Ok(Box::new(SimListener { inner, local }) as Box<dyn Listener>)
        })
    }
}
