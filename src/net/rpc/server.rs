//! The server side of a connection.

use super::frame::FrameCodec;
use super::{CallRejection, Class, Frame, write_frames};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::env::{ByteStream, Spawn};
use tertulia_base::limits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::codec::Framed;
use tokio_util::sync::CancellationToken;

/// Handles one kind of call. Takes the request body and the remaining time, and returns the
/// response body, or `None` if it failed partway. The future is dropped when the time expires.
pub type Handler = Arc<dyn Fn(Bytes, Duration) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

type RunningCalls = Arc<Mutex<BTreeMap<u64, CancellationToken>>>;

/// Serves one connection until it closes, dispatching calls to `handlers` by kind. Dropping the
/// future cancels all running calls.
pub async fn serve(
    stream: Box<dyn ByteStream>,
    class: Class,
    handlers: Arc<BTreeMap<u16, Handler>>,
    spawn: Arc<dyn Spawn>,
) {
    let (sink, mut frames) = Framed::new(stream, FrameCodec::new()).split();
    let (outbox, outbox_rx) = mpsc::channel::<Frame>(class.calls_max());
    let jobs = Jobs::new(class);
    let cancel = jobs.cancel.clone();
    let write_task = cancel.run_until_cancelled_owned(write_frames(sink, outbox_rx));
    spawn.task(Box::pin(write_task.map(drop)));
    let started = Instant::now();
    let mut heartbeats = tokio::time::interval(limits::PEER_HEARTBEAT_INTERVAL);
    heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut idle_deadline = started + limits::PEER_IDLE_TIMEOUT;
    loop {
        let frame = tokio::select! {
            biased;
            _ = heartbeats.tick() => {
                // Skip the heartbeat if the outbox is full. This is safe, because a missed
                // heartbeat can only make calls look older than they are.
                let _ = outbox.try_send(Frame::Heartbeat { at_ms: millis(started.elapsed()) });
                continue;
            }
            read = tokio::time::timeout_at(idle_deadline, frames.next()) => match read {
                Ok(Some(Ok(frame))) => frame,
                // The peer closed the connection, sent a malformed frame or timed out [R54].
                _ => break,
            },
        };
        idle_deadline = Instant::now() + limits::PEER_IDLE_TIMEOUT;
        match frame {
            // Calls with duplicate ids would bypass the concurrency limit.
            Frame::Call { id, .. } if jobs.is_running(id) => break,
            Frame::Call { id, kind, deadline_ms, heartbeat_ms, body } => {
                let remaining = remaining_time(started.elapsed(), heartbeat_ms, deadline_ms);
                let admitted = match (handlers.get(&kind), remaining) {
                    (None, _) => Err(CallRejection::UnknownKind),
                    (_, None) => {
                        metrics::counter!("tertulia_peer_calls_late_total").increment(1);
                        Err(CallRejection::Late)
                    }
                    (Some(_), _) if is_full(&jobs.running, class) => Err(CallRejection::Overloaded),
                    (Some(handler), Some(remaining)) => Ok((handler, remaining)),
                };
                match admitted {
                    Err(error) => {
                        let _ = outbox.send(Frame::Response { id, body: Err(error) }).await;
                    }
                    Ok((handler, remaining)) => {
                        let job = jobs.register(id, outbox.clone()).await;
                        spawn.task(Box::pin(job.run(handler(body, remaining), remaining)));
                    }
                }
            }
            Frame::Cancel { id } => {
                // Free the slot now, because the next call may follow immediately.
                let mut running = jobs.running.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some(cancel) = running.remove(&id) {
                    cancel.cancel();
                }
            }
            // The echo of our own heartbeat, which shows that the peer is alive.
            Frame::Heartbeat { .. } => {}
            // Any other frame is a protocol violation.
            Frame::Response { .. } => break,
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the time remaining for a call, or `None` if it arrived too late [R54]. `heartbeat_ms` is
/// the last reading of the server's clock that the caller had received when it sent the call.
fn remaining_time(now: Duration, heartbeat_ms: u64, deadline_ms: u32) -> Option<Duration> {
    let age = now.saturating_sub(Duration::from_millis(heartbeat_ms));
    let budget = Duration::from_millis(u64::from(deadline_ms)) + limits::CALL_DEADLINE_SLACK;
    budget.checked_sub(age).filter(|remaining| !remaining.is_zero())
}

/// The running calls of one connection. Dropping this cancels them and the task that writes
/// responses.
struct Jobs {
    running: RunningCalls,
    cancel: CancellationToken,
    /// One permit per handler that exists, including canceled ones that have not stopped yet.
    permits: Arc<Semaphore>,
}

impl Jobs {
    fn new(class: Class) -> Self {
        let permits = Arc::new(Semaphore::new(class.calls_max()));
        Self { running: RunningCalls::default(), cancel: CancellationToken::new(), permits }
    }

    /// Registers a call before it is spawned, so that a burst of calls cannot bypass the
    /// concurrency limit. If canceled calls still hold the remaining permits, waits for one of them
    /// to stop, which it does when its task is next polled.
    async fn register(&self, id: u64, outbox: mpsc::Sender<Frame>) -> Job {
        let permit = match self.permits.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => self.permits.clone().acquire_owned().await.expect("the semaphore stays open"),
        };
        let (running, cancel) = (self.running.clone(), self.cancel.child_token());
        running.lock().unwrap_or_else(PoisonError::into_inner).insert(id, cancel.clone());
        Job { id, running, cancel, outbox, permit }
    }

    fn is_running(&self, id: u64) -> bool {
        self.running.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&id)
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

fn is_full(running: &RunningCalls, class: Class) -> bool {
    running.lock().unwrap_or_else(PoisonError::into_inner).len() >= class.calls_max()
}

struct Job {
    id: u64,
    running: RunningCalls,
    cancel: CancellationToken,
    outbox: mpsc::Sender<Frame>,
    permit: OwnedSemaphorePermit,
}

impl Job {
    async fn run(self, work: BoxFuture<'static, Option<Bytes>>, deadline: Duration) {
        let response = tokio::select! {
            response = tokio::time::timeout(deadline, work) => response.ok().flatten(),
            () = self.cancel.cancelled() => None,
        };
        drop(self.permit);
        {
            // A canceled call is already unregistered, and its id may belong to a new call.
            let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
            if !self.cancel.is_cancelled() {
                running.remove(&self.id);
            }
        }
        let body = response.ok_or(CallRejection::Failed);
        let _ = self.outbox.send(Frame::Response { id: self.id, body }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r54_call_age_is_measured_from_the_last_heartbeat() {
        let remaining = |now_ms, heartbeat_ms| {
            remaining_time(Duration::from_millis(now_ms), heartbeat_ms, 2_000)
        };
        let slack = limits::CALL_DEADLINE_SLACK;
        let deadline = Duration::from_secs(2);
        assert_eq!(remaining(9_000, 9_000), Some(deadline + slack));
        assert_eq!(remaining(9_000, 8_000), Some(deadline + slack - Duration::from_secs(1)));
        let age = u64::try_from((deadline + slack).as_millis()).unwrap_or_default();
        assert_eq!(remaining(age + 10, 10), None, "the deadline passed in transit");
        assert_eq!(remaining(age + 9, 10), Some(Duration::from_millis(1)));
        // Before the first heartbeat, a call counts as being as old as the connection.
        assert_eq!(remaining(3_000, 0), None);
    }
}
