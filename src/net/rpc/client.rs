//! The client side of a connection.

use super::frame::FrameCodec;
use super::{Class, Frame, RpcClient, RpcError, write_frames};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{SplitSink, SplitStream};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::env::{ByteStream, Spawn};
use tertulia_base::limits;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::codec::Framed;
use tokio_util::sync::CancellationToken;

/// Maximum number of frames waiting to be written.
const OUTBOX_CAPACITY: usize = 256;

type Frames = Framed<Box<dyn ByteStream>, FrameCodec>;
type ReplySender = oneshot::Sender<Result<Bytes, RpcError>>;

/// The calls on a connection that are waiting for a response.
#[derive(Default)]
struct InFlightCalls {
    calls: BTreeMap<u64, ReplySender>,
    /// When the peer last sent a frame, or when the first call started waiting if that is later.
    /// Reset to `None` when a frame arrives and no call is waiting.
    silent_since: Option<Instant>,
}

impl InFlightCalls {
    fn is_silent(&self) -> bool {
        self.silent_since.is_some_and(|since| since.elapsed() >= limits::PEER_UNRESPONSIVE_AFTER)
    }
}

/// The shared table of in-flight calls. It is set to `None` when the connection closes, which fails
/// all of them.
#[derive(Clone)]
struct PendingCalls(Arc<Mutex<Option<InFlightCalls>>>);

impl PendingCalls {
    fn with<T>(&self, f: impl FnOnce(&mut Option<InFlightCalls>) -> T) -> T {
        f(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Makes calls over one connection. Once the connection closes, every call fails and a new client
/// is needed.
pub struct PeerClient {
    class: Class,
    /// Limits in-flight repair calls. Further calls wait for a permit.
    permits: Semaphore,
    outbox: mpsc::Sender<Frame>,
    pending: PendingCalls,
    next_id: AtomicU64,
    /// The clock reading in the peer's last heartbeat.
    heartbeat_ms: Arc<AtomicU64>,
    /// Cancelled when the connection closes. Cancelling it closes the connection.
    closed: CancellationToken,
}

/// Unregisters a call when its caller is dropped, and sends a cancellation to the peer.
struct CallGuard<'a> {
    id: u64,
    client: &'a PeerClient,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let remove_call =
            |state: &mut Option<InFlightCalls>| state.as_mut()?.calls.remove(&self.id);
        if self.client.pending.with(remove_call).is_some() {
            let _ = self.client.outbox.try_send(Frame::Cancel { id: self.id });
        }
    }
}

/// Closes the connection when the owning task exits for any reason.
struct ConnectionGuard {
    pending: PendingCalls,
    closed: CancellationToken,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.pending.with(Option::take);
        self.closed.cancel();
    }
}

impl PeerClient {
    /// Creates a client for one class of calls on a connected stream.
    #[must_use]
    pub fn new(stream: Box<dyn ByteStream>, class: Class, spawn: &dyn Spawn) -> Self {
        let (sink, frames) = Framed::new(stream, FrameCodec::new()).split();
        let (outbox, outbox_rx) = mpsc::channel::<Frame>(OUTBOX_CAPACITY);
        let pending = PendingCalls(Arc::new(Mutex::new(Some(InFlightCalls::default()))));
        let closed = CancellationToken::new();
        let guard = || ConnectionGuard { pending: pending.clone(), closed: closed.clone() };
        spawn.task(Box::pin(write_loop(sink, outbox_rx, guard())));
        let heartbeat_ms = Arc::new(AtomicU64::new(0));
        let heartbeats =
            HeartbeatEcho { heartbeat_ms: heartbeat_ms.clone(), outbox: outbox.downgrade() };
        spawn.task(Box::pin(read_loop(frames, heartbeats, guard())));
        let permits = Semaphore::new(class.calls_max());
        Self { class, permits, outbox, pending, next_id: AtomicU64::new(0), heartbeat_ms, closed }
    }

    /// Returns whether the connection is still open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.closed.is_cancelled()
    }

    /// Waits until the connection is closed.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// Returns whether the connection is closed, or calls have been waiting for
    /// [`limits::PEER_UNRESPONSIVE_AFTER`] without any frame being received.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.pending.with(|state| state.as_ref().is_none_or(InFlightCalls::is_silent))
    }

    /// Sends a call and waits up to `deadline` for the response.
    ///
    /// # Errors
    /// Returns [`RpcError`]. `NotSent` and `Rejected(Overloaded)` guarantee that the call was not
    /// executed.
    pub async fn call(
        &self,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RpcError> {
        let expires_at = Instant::now() + deadline;
        // Many consumers can trigger repairs concurrently, so these calls wait instead of failing.
        let _permit = match self.class {
            Class::Repair => {
                match tokio::time::timeout_at(expires_at, self.permits.acquire()).await {
                    Ok(Ok(permit)) => Some(permit),
                    _ => return Err(RpcError::NotSent),
                }
            }
            Class::Control | Class::Data => None,
        };
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (reply_tx, reply_rx) = oneshot::channel();
        self.pending.with(|state| {
            let state = state.as_mut().ok_or(RpcError::NotSent)?;
            if state.calls.len() >= self.class.calls_max() {
                return Err(RpcError::NotSent);
            }
            state.calls.insert(id, reply_tx);
            state.silent_since.get_or_insert_with(Instant::now);
            Ok(())
        })?;
        let _guard = CallGuard { id, client: self };
        let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
        // Read this before waiting for the outbox, so that the call's age is never
        // underestimated [R54].
        let heartbeat_ms = self.heartbeat_ms.load(Ordering::Relaxed);
        let frame = Frame::Call { id, kind, deadline_ms, heartbeat_ms, body };
        // A call that got no outbox slot was definitely not sent.
        match tokio::time::timeout_at(expires_at, self.outbox.reserve()).await {
            Ok(Ok(slot)) => slot.send(frame),
            Ok(Err(_)) => return Err(RpcError::NotSent),
            Err(_) => {
                self.close_if_silent();
                return Err(RpcError::NotSent);
            }
        }
        match tokio::time::timeout_at(expires_at, reply_rx).await {
            Ok(result) => result.unwrap_or(Err(RpcError::Lost)),
            Err(_) => {
                self.close_if_silent();
                Err(RpcError::Lost)
            }
        }
    }

    /// Closes the connection if the peer has gone silent, for example after a partition or power
    /// loss.
    fn close_if_silent(&self) {
        if self.is_silent() {
            self.closed.cancel();
            self.pending.with(Option::take);
        }
    }
}

impl Drop for PeerClient {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

impl RpcClient for PeerClient {
    fn call(
        &self,
        _class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, RpcError>> {
        Box::pin(self.call(kind, body, deadline))
    }

    fn is_up(&self) -> bool {
        self.is_open() && !self.is_silent()
    }
}

async fn write_loop(
    sink: SplitSink<Frames, Frame>,
    outbox_rx: mpsc::Receiver<Frame>,
    guard: ConnectionGuard,
) {
    tokio::select! {
        () = write_frames(sink, outbox_rx) => {}
        () = guard.closed.cancelled() => {}
    }
}

/// Records heartbeats and echoes them to the server.
struct HeartbeatEcho {
    heartbeat_ms: Arc<AtomicU64>,
    /// Weak, so that the read task alone does not keep the connection open.
    outbox: mpsc::WeakSender<Frame>,
}

impl HeartbeatEcho {
    fn receive(&self, at_ms: u64) {
        self.heartbeat_ms.fetch_max(at_ms, Ordering::Relaxed);
        if let Some(outbox) = self.outbox.upgrade() {
            // If the outbox is full, the queued frames already show that this side is alive.
            let _ = outbox.try_send(Frame::Heartbeat { at_ms });
        }
    }
}

async fn read_loop(
    mut frames: SplitStream<Frames>,
    heartbeats: HeartbeatEcho,
    guard: ConnectionGuard,
) {
    let receive_frames = async {
        let idle_timeout = limits::PEER_IDLE_TIMEOUT;
        while let Ok(Some(Ok(frame))) = tokio::time::timeout(idle_timeout, frames.next()).await {
            let response = match frame {
                Frame::Response { id, body } => Some((id, body)),
                Frame::Heartbeat { at_ms } => {
                    heartbeats.receive(at_ms);
                    None
                }
                _ => return,
            };
            let reply_tx = guard.pending.with(|state| {
                let state = state.as_mut()?;
                let reply_tx = response.as_ref().and_then(|(id, _)| state.calls.remove(id));
                let has_pending = !state.calls.is_empty();
                state.silent_since = has_pending.then(Instant::now);
                reply_tx
            });
            if let (Some(reply_tx), Some((_, body))) = (reply_tx, response) {
                let _ = reply_tx.send(body.map_err(RpcError::from));
            }
        }
    };
    tokio::select! {
        () = receive_frames => {}
        () = guard.closed.cancelled() => {}
    }
}
