//! The simulated network that nodes use.

use futures_util::future::BoxFuture;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use tertulia_base::env::{ByteStream, DatagramSocket, Listener, Net};
use turmoil::net::{TcpListener, TcpStream, UdpSocket};

/// Implements `Net` with turmoil's TCP and UDP.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimNet;

struct SimSocket(UdpSocket);

impl DatagramSocket for SimSocket {
    fn send<'a>(&'a self, bytes: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move { self.0.send_to(bytes, to).await.map(|_| ()) })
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
            let tcp = TcpStream::connect(to).await?;
            Ok(Box::new(tcp) as Box<dyn ByteStream>)
        })
    }

    fn bind_datagrams(
        &self,
        addr: SocketAddr,
    ) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async move {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, addr.port())).await?;
            Ok(Box::new(SimSocket(socket)) as Box<dyn DatagramSocket>)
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
