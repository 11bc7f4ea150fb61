//! HTTP/1.1 connections to webhook endpoints, and the pool of idle ones.

use bytes::Bytes;
use futures_util::future::{Fuse, FutureExt as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::http::response::Parts;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::time::Duration;
use tertulia_base::env::ByteStream;
use tertulia_base::tasks::{Step, Wake};
use tokio::time::{Instant, timeout};

/// The maximum number of idle connections, across all endpoints.
const IDLE_CONNECTIONS_MAX: usize = 128;
/// How long an idle connection is reused. Many servers close theirs after five seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The limit on a response's head, and on its body.
const RESPONSE_BYTES_MAX: usize = 32 << 10;
/// How long to wait for the body of a response. Without it, the connection is not reused.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

type Driver = http1::Connection<TokioIo<Box<dyn ByteStream>>, Full<Bytes>>;

/// A connection without a task of its own, so that dropping it always closes the socket.
pub(super) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    driver: Pin<Box<Fuse<Driver>>>,
}

impl Connection {
    pub(super) async fn new(stream: Box<dyn ByteStream>) -> hyper::Result<Self> {
        let mut builder = http1::Builder::new();
        let handshake = builder.max_buf_size(RESPONSE_BYTES_MAX).handshake(TokioIo::new(stream));
        let (sender, driver) = handshake.await?;
        Ok(Self { sender, driver: Box::pin(driver.fuse()) })
    }

    /// Sends a request and waits for the head of the response.
    pub(super) async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<Response<hyper::body::Incoming>> {
        let sender = &mut self.sender;
        let exchange = async {
            sender.ready().await?;
            sender.send_request(request).await
        };
        drive(self.driver.as_mut(), exchange).await
    }

    /// Reads the body of a response. Returns `None` for one that is too large or too slow.
    pub(super) async fn read(
        &mut self,
        response: Response<hyper::body::Incoming>,
    ) -> (Parts, Option<Bytes>) {
        let (head, body) = response.into_parts();
        let body = timeout(BODY_TIMEOUT, Limited::new(body, RESPONSE_BYTES_MAX).collect());
        let body = drive(self.driver.as_mut(), body).await;
        (head, body.ok().and_then(Result::ok).map(|it| it.to_bytes()))
    }
}

/// Performs a connection's I/O until `future` completes. A driver that ends is dropped, which fails
/// whatever still waits for it.
async fn drive<T>(driver: Pin<&mut Fuse<Driver>>, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    tokio::select! {
        biased;
        output = &mut future => output,
        _ = driver => future.await,
    }
}

struct Idle {
    host_port: String,
    since: Instant,
    connection: Connection,
}

/// The idle connections, oldest first.
#[derive(Default)]
pub(super) struct Pool(Mutex<VecDeque<Idle>>);

impl Pool {
    /// Locks the pool and closes its expired connections.
    fn lock(&self) -> MutexGuard<'_, VecDeque<Idle>> {
        let mut idle = self.0.lock();
        let expired = idle.partition_point(|it| it.since.elapsed() >= IDLE_TIMEOUT);
        idle.drain(..expired);
        idle
    }

    pub(super) fn take(&self, host_port: &str) -> Option<Connection> {
        let mut idle = self.lock();
        let index = idle.iter().rposition(|it| it.host_port == host_port)?;
        idle.remove(index).map(|it| it.connection)
    }

    pub(super) fn put(&self, host_port: String, connection: Connection) {
        if connection.sender.is_closed() {
            return;
        }
        let mut idle = self.lock();
        if idle.len() == IDLE_CONNECTIONS_MAX {
            idle.pop_front();
        }
        idle.push_back(Idle { host_port, since: Instant::now(), connection });
    }

    /// Closes expired connections, also while no webhook sends anything.
    pub(super) fn close_expired(&self) -> Step {
        drop(self.lock());
        Step::next(Wake::after(IDLE_TIMEOUT))
    }
}
