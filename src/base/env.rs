//! The seams between a node and the world: network, disk, clock, entropy, tasks. Production hands
//! in the operating system; a simulation hands in its own. `node::Parts` bundles them.

pub use super::clock::Clock;
pub use super::rng::Rng;

use futures_util::future::BoxFuture;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};

/// A byte stream between two ends.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Accepts byte streams.
pub trait Listener: Send + Sync {
    /// The next stream and its far end's address.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>>;
    /// Where it listens.
    fn local_addr(&self) -> SocketAddr;
}

/// Sends and receives datagrams.
pub trait DatagramSocket: Send + Sync {
    /// Sends one; it may be lost without notice.
    fn send<'a>(&'a self, bytes: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<()>>;
    /// Waits for the next one and puts it into the buffer; answers its length and its sender.
    /// Nothing is lost when the wait is given up.
    fn receive<'a>(
        &'a self,
        buffer: &'a mut [u8],
    ) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>>;
    /// Where it receives.
    fn local_addr(&self) -> SocketAddr;
}

/// The network: connects and listens. TLS goes on top.
pub trait Net: Send + Sync {
    /// The addresses of a host and port. A network without names knows addresses only.
    fn resolve<'a>(&'a self, host_port: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let unsupported = || {
            io::Error::new(io::ErrorKind::NotFound, "this network does not support name resolution")
        };
        Box::pin(async move {
            let address = host_port.parse().map_err(|_| unsupported())?;
            Ok(vec![address])
        })
    }
    /// Opens a socket for datagrams. Not every network has them.
    fn bind_datagrams(
        &self,
        _address: SocketAddr,
    ) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
    /// The address of this machine from which it reaches another one. Sends nothing. Not every network can
    /// tell.
    fn local_ip_for(&self, _remote: SocketAddr) -> Option<IpAddr> {
        None
    }
    /// Opens a byte stream to an address.
    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn ByteStream>>>;
    /// Listens at an address.
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;
}

/// The files under a store. The tables and the journal are one thing: neither is of use without the other.
pub trait Disk: Send + Sync + std::fmt::Debug {
    /// The file of the tables.
    fn tables(&self) -> Arc<dyn BlockFile>;
    /// The file of the journal.
    fn journal(&self) -> Arc<dyn BlockFile>;
    /// The file that keeps room for the other two.
    fn ballast(&self) -> Arc<dyn BallastFile>;
}

/// A file without contents that occupies room on a disk, so that other programs cannot.
pub trait BallastFile: Send + Sync + std::fmt::Debug {
    /// Bytes that it occupies.
    ///
    /// # Errors
    /// As the disk says.
    fn bytes(&self) -> io::Result<u64>;
    /// Takes room from the disk, or gives room back, until it occupies so many bytes.
    ///
    /// # Errors
    /// As the disk says; not every file system can do it. It may have taken a part then.
    fn resize(&self, bytes: u64) -> io::Result<()>;
}

/// A file of bytes that loses what was not synced when the power goes.
pub trait BlockFile: Send + Sync + std::fmt::Debug {
    /// Its length in bytes.
    ///
    /// # Errors
    /// As the disk says.
    fn len(&self) -> io::Result<u64>;
    /// Whether it is empty.
    ///
    /// # Errors
    /// As the disk says.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Fills the buffer from an offset.
    ///
    /// # Errors
    /// As the disk says; reading past the end is `UnexpectedEof`.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Writes at an offset.
    ///
    /// # Errors
    /// As the disk says.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Grows (with zeros) or cuts.
    ///
    /// # Errors
    /// As the disk says.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Gives the blocks of a range back to the disk; they read as zeros then, and the file keeps its length.
    ///
    /// # Errors
    /// As the disk says; not every file system can do it.
    fn discard(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Returns when all that was written is durable.
    ///
    /// # Errors
    /// As the disk says. After one, nothing written since the last success may be believed [R7].
    fn sync(&self) -> io::Result<()>;
    /// Makes the next reads of a synced range come from the disk itself, and not from the operating system's cache.
    ///
    /// # Errors
    /// As the disk says.
    fn drop_cache(&self, range: Range<u64>) -> io::Result<()>;
    /// Bytes that can still be written to the disk it lies on.
    ///
    /// # Errors
    /// As the disk says.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// Runs work beside the caller.
pub trait Spawn: Send + Sync {
    /// Runs a task until it ends.
    fn task(&self, task: BoxFuture<'static, ()>);
    /// Runs work that may block on a disk or burn a core, on a thread made for such.
    fn blocking(&self, work: Box<dyn FnOnce() + Send>);
    /// Runs a task on a thread of its own: it may block there as it likes.
    fn dedicated(&self, name: &'static str, task: BoxFuture<'static, ()>);
}

/// Runs `work` where it may block, and waits for what it returns.
///
/// # Panics
/// When the work panicked.
pub async fn blocking<T: Send + 'static>(
    spawn: &dyn Spawn,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (sender, result) = tokio::sync::oneshot::channel();
    spawn.blocking(Box::new(move || {
        let _ = sender.send(work());
    }));
    result.await.expect("blocking task panicked or was dropped")
}

/// Starts a task from a destructor, which may run after the runtime has ended: the task is dropped then.
pub fn spawn_from_drop(spawn: &dyn Spawn, task: BoxFuture<'static, ()>) {
    if tokio::runtime::Handle::try_current().is_ok() {
        spawn.task(task);
    }
}

/// Runs `work` over so many bytes. If they are many, another thread takes over the runtime's other tasks
/// meanwhile. A runtime of one thread, such as a simulation's, just runs it.
pub fn run_cpu_bound<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    let is_multi_thread = |runtime: Handle| runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
    if bytes > super::limits::INLINE_WORK_BYTES_MAX
        && Handle::try_current().is_ok_and(is_multi_thread)
    {
        return tokio::task::block_in_place(work);
    }
    work()
}

/// The operating system's TCP.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemNet;

struct SystemListener {
    inner: tokio::net::TcpListener,
    local: SocketAddr,
}

impl Listener for SystemListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>> {
        Box::pin(async {
            let (tcp, remote) = self.inner.accept().await?;
            tcp.set_nodelay(true)?;
            // A client whose machine is gone would else seem to take bytes for a quarter of an hour, and the
            // leases of its event stream would be renewed for as long.
            let unacknowledged_ms = super::limits::BODY_TIMEOUT.as_millis() as u32;
            rustix::net::sockopt::set_tcp_user_timeout(&tcp, unacknowledged_ms)?;
            Ok((Box::new(tcp) as Box<dyn ByteStream>, remote))
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

impl DatagramSocket for tokio::net::UdpSocket {
    fn send<'a>(&'a self, bytes: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move { self.send_to(bytes, to).await.map(|_| ()) })
    }

    fn receive<'a>(
        &'a self,
        buffer: &'a mut [u8],
    ) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(self.recv_from(buffer))
    }

    fn local_addr(&self) -> SocketAddr {
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 0));
        tokio::net::UdpSocket::local_addr(self).unwrap_or(unspecified)
    }
}

impl Net for SystemNet {
    fn resolve<'a>(&'a self, host_port: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { Ok(tokio::net::lookup_host(host_port).await?.collect()) })
    }

    fn bind_datagrams(
        &self,
        address: SocketAddr,
    ) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async move {
            let socket = tokio::net::UdpSocket::bind(address).await?;
            Ok(Box::new(socket) as Box<dyn DatagramSocket>)
        })
    }

    fn local_ip_for(&self, remote: SocketAddr) -> Option<IpAddr> {
        let unspecified: IpAddr = match remote {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = std::net::UdpSocket::bind((unspecified, 0)).ok()?;
        socket.connect(remote).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn ByteStream>>> {
        Box::pin(async move {
            let tcp = tokio::net::TcpStream::connect(to).await?;
            tcp.set_nodelay(true)?;
            Ok(Box::new(tcp) as Box<dyn ByteStream>)
        })
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let inner = tokio::net::TcpListener::bind(address).await?;
            let local = inner.local_addr()?;
            Ok(Box::new(SystemListener { inner, local }) as Box<dyn Listener>)
        })
    }
}

/// Tokio's tasks and the operating system's threads.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemSpawn;

#[expect(clippy::disallowed_methods, reason = "wraps task and thread spawning")]
impl Spawn for SystemSpawn {
    fn task(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn dedicated(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let runtime = tokio::runtime::Handle::current();
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || runtime.block_on(task))
            .expect("failed to spawn a thread");
    }
}
