//! An in-memory network.

use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;
use tertulia_base::env::{ByteStream, Listener, Net};
use tokio::io::duplex;
use tokio::sync::mpsc;

/// An in-memory network that connects clients to the listener bound to an address.
#[derive(Default)]
pub struct MemoryNet {
    listeners: Mutex<BTreeMap<SocketAddr, mpsc::UnboundedSender<Box<dyn ByteStream>>>>,
}

struct MemoryListener {
    incoming: tokio::sync::Mutex<mpsc::UnboundedReceiver<Box<dyn ByteStream>>>,
    addr: SocketAddr,
}

impl Listener for MemoryListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>> {
        Box::pin(async {
            let stream = self.incoming.lock().await.recv().await;
            let aborted = || io::Error::from(io::ErrorKind::ConnectionAborted);
            Ok((stream.ok_or_else(aborted)?, self.addr))
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Net for MemoryNet {
    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn ByteStream>>> {
        Box::pin(async move {
            let (client, server) = duplex(1 << 16);
            let listeners = self.listeners.lock().unwrap();
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            let listener = listeners.get(&addr).ok_or_else(refused)?;
            listener.send(Box::new(server)).map_err(|_| refused())?;
            Ok(Box::new(client) as Box<dyn ByteStream>)
        })
    }

    fn bind(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let (sender, incoming) = mpsc::unbounded_channel();
            self.listeners.lock().unwrap().insert(addr, sender);
            let incoming = tokio::sync::Mutex::new(incoming);
            Ok(Box::new(MemoryListener { incoming, addr }) as Box<dyn Listener>)
        })
    }
}
