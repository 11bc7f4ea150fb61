//! The calling end.

use super::frame::FrameCodec;
use super::{CallingNode, Class, Frame, RpcError, write_frames};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{SplitSink, SplitStream};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::limits;
use tertulia_base::seams::{ByteStream, Spawn};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::codec::Framed;
use tokio_util::sync::CancellationToken;

/// Frames waiting to be written.
const OUTBOX: usize = 256;

type Frames = Framed<Box<dyn ByteStream>, FrameCodec>;
type ReplySender = oneshot::Sender<Result<Bytes, RpcError>>;

/// What a connection is waiting for.
#[derive(Default)]
struct OpenCalls {
    calls: BTreeMap<u64, ReplySender>,
    /// Since when calls wait and nothing at all was read.
    silent_since: Option<Instant>,
}

impl OpenCalls {
    fn is_silent(&self) -> bool {
        self.silent_since.is_some_and(|since| since.elapsed() >= limits::PEER_SILENCE_TIME)
    }
}

/// `None` once the connection is gone: what still waits is lost.
#[derive(Clone)]
struct PendingCalls(Arc<Mutex<Option<OpenCalls>>>);

impl PendingCalls {
    fn with<T>(&self, look: impl FnOnce(&mut Option<OpenCalls>) -> T) -> T {
        look(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Calls over one connection. When it is gone every call fails; a new client takes over.
pub struct PeerClient {
    class: Class,
    /// Bounds the repair calls under way; further ones wait for their turn.
    turns: Semaphore,
    outbox: mpsc::Sender<Frame>,
    pending: PendingCalls,
    next: AtomicU64,
    /// The far end's last beat.
    heard_ms: Arc<AtomicU64>,
    /// Cancelled when the connection is gone; cancelling it ends the connection.
    gone: CancellationToken,
}

/// Takes the call off the list when its caller goes away, and tells the far end.
struct CallGuard<'a> {
    id: u64,
    client: &'a PeerClient,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let waited = |w: &mut Option<OpenCalls>| w.as_mut()?.calls.remove(&self.id);
        if self.client.pending.with(waited).is_some() {
            let _ = self.client.outbox.try_send(Frame::Cancel { id: self.id });
        }
    }
}

/// Ends the connection with the task that has this, however it ends.
struct ConnectionGuard {
    pending: PendingCalls,
    gone: CancellationToken,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.pending.with(Option::take);
        self.gone.cancel();
    }
}

impl PeerClient {
    /// A client on a connected stream, for calls of one class.
    #[must_use]
    pub fn new(stream: Box<dyn ByteStream>, class: Class, spawn: &dyn Spawn) -> Self {
        let (sink, frames) = Framed::new(stream, FrameCodec::new()).split();
        let (outbox, inbox) = mpsc::channel::<Frame>(OUTBOX);
        let pending = PendingCalls(Arc::new(Mutex::new(Some(OpenCalls::default()))));
        let gone = CancellationToken::new();
        let ends = || ConnectionGuard { pending: pending.clone(), gone: gone.clone() };
        spawn.task(Box::pin(write(sink, inbox, ends())));
        let heard_ms = Arc::new(AtomicU64::new(0));
        let beats = Beats { heard_ms: heard_ms.clone(), outbox: outbox.downgrade() };
        spawn.task(Box::pin(read(frames, beats, ends())));
        let turns = Semaphore::new(class.calls_max());
        Self { class, turns, outbox, pending, next: AtomicU64::new(0), heard_ms, gone }
    }

    /// Whether calls can still be made.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.gone.is_cancelled()
    }

    /// Returns when the connection is gone.
    pub async fn closed(&self) {
        self.gone.cancelled().await;
    }

    /// Whether calls wait and nothing at all was read for [`limits::PEER_SILENCE_TIME`].
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.pending.with(|waiting| waiting.as_ref().is_none_or(OpenCalls::is_silent))
    }

    /// Calls the far end.
    ///
    /// # Errors
    /// [`RpcError`]; `NotSent` and `Refused(Overloaded)` mean that nothing was done.
    pub async fn call(
        &self,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RpcError> {
        let ends = Instant::now() + deadline;
        // Many receivers may cause comparisons at once: their calls wait here instead of failing.
        let _turn = match self.class {
            Class::Repair => match tokio::time::timeout_at(ends, self.turns.acquire()).await {
                Ok(Ok(turn)) => Some(turn),
                _ => return Err(RpcError::NotSent),
            },
            Class::Control | Class::Data => None,
        };
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (answer, answered) = oneshot::channel();
        self.pending.with(|waiting| {
            let waiting = waiting.as_mut().ok_or(RpcError::NotSent)?;
            if waiting.calls.len() >= self.class.calls_max() {
                return Err(RpcError::NotSent);
            }
            waiting.calls.insert(id, answer);
            waiting.silent_since.get_or_insert_with(Instant::now);
            Ok(())
        })?;
        let _waits = CallGuard { id, client: self };
        let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
        // Read before the call waits for the outbox, so that its age is never underrated [R54].
        let heard_ms = self.heard_ms.load(Ordering::Relaxed);
        let frame = Frame::Call { id, kind, deadline_ms, heard_ms, body };
        // A call that found no place in the outbox has certainly not left.
        match tokio::time::timeout_at(ends, self.outbox.reserve()).await {
            Ok(Ok(place)) => place.send(frame),
            Ok(Err(_)) => return Err(RpcError::NotSent),
            Err(_) => {
                self.end_if_silent();
                return Err(RpcError::NotSent);
            }
        }
        match tokio::time::timeout_at(ends, answered).await {
            Ok(answer) => answer.unwrap_or(Err(RpcError::Lost)),
            Err(_) => {
                self.end_if_silent();
                Err(RpcError::Lost)
            }
        }
    }

    /// Drops the connection to a far end that went silent, by a partition or a power cut.
    fn end_if_silent(&self) {
        if self.is_silent() {
            self.gone.cancel();
            self.pending.with(Option::take);
        }
    }
}

impl Drop for PeerClient {
    fn drop(&mut self) {
        self.gone.cancel();
    }
}

impl CallingNode for PeerClient {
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

async fn write(
    sink: SplitSink<Frames, Frame>,
    inbox: mpsc::Receiver<Frame>,
    ends: ConnectionGuard,
) {
    tokio::select! {
        () = write_frames(sink, inbox) => {}
        () = ends.gone.cancelled() => {}
    }
}

/// Receives beats, and sends them back.
struct Beats {
    heard_ms: Arc<AtomicU64>,
    /// Weak: the reading task alone does not keep the connection.
    outbox: mpsc::WeakSender<Frame>,
}

impl Beats {
    fn hear(&self, at_ms: u64) {
        self.heard_ms.fetch_max(at_ms, Ordering::Relaxed);
        if let Some(outbox) = self.outbox.upgrade() {
            // With a full outbox other frames show that this end is alive.
            let _ = outbox.try_send(Frame::Beat { at_ms });
        }
    }
}

async fn read(mut frames: SplitStream<Frames>, beats: Beats, ends: ConnectionGuard) {
    let reading = async {
        let quiet = limits::PEER_QUIET_TIME;
        while let Ok(Some(Ok(frame))) = tokio::time::timeout(quiet, frames.next()).await {
            let answer = match frame {
                Frame::Answer { id, body } => Some((id, body)),
                Frame::Beat { at_ms } => {
                    beats.hear(at_ms);
                    None
                }
                _ => return,
            };
            let waits = ends.pending.with(|waiting| {
                let waiting = waiting.as_mut()?;
                let waits = answer.as_ref().and_then(|(id, _)| waiting.calls.remove(id));
                let asked = !waiting.calls.is_empty();
                waiting.silent_since = asked.then(Instant::now);
                waits
            });
            if let (Some(waits), Some((_, body))) = (waits, answer) {
                let _ = waits.send(body.map_err(RpcError::from));
            }
        }
    };
    tokio::select! {
        () = reading => {}
        () = ends.gone.cancelled() => {}
    }
}
