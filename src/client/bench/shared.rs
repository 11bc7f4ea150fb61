//! What the tasks of a run share, and a request with its retries.

use super::history::History;
use super::ledger::MessageLedger;
use super::pace::RunClock;
use super::plan::Plan;
use super::report::Latencies;
use crate::{Call, Client, Connection, Problem, Response, TransportError, retry_delay};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A refused request is made at most that often.
const ATTEMPTS_MAX: u32 = 10;
/// The pause after what failed for good, before the next is asked.
pub(super) const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// For how long after the end of sending a refused send is tried again, in ns.
const GRACE_NS: u64 = 5_000_000_000;

/// Counts and times that all tasks add to.
#[derive(Default)]
pub(super) struct Measurements {
    /// Time from when a send was due to its answer, for sends that stored something.
    pub send: Latencies,
    /// Time from when a message's send was due to its first receipt by a consumer.
    pub end_to_end: Latencies,
    /// Sends that stored something.
    pub requests: u64,
    /// Messages acknowledged to producers.
    pub stored: u64,
    /// Messages that came for the first time.
    pub received: u64,
    /// Messages that came again.
    pub duplicates: u64,
    /// Messages that nobody of this run sent.
    pub unexpected: u64,
    /// Messages whose acknowledgement was answered.
    pub acked: u64,
    /// Requests that failed for good, and refused items of a batch, by kind.
    pub errors: BTreeMap<String, u64>,
    /// Requests that were refused or found no connection and were made again, by kind.
    pub retries: BTreeMap<String, u64>,
    /// When the last send was answered that stored something, in ns.
    pub last_stored_ns: u64,
    /// When the last message came for the first time, in ns.
    pub last_received_ns: u64,
}

impl Measurements {
    /// Counts errors of a kind.
    pub fn record_error(&mut self, kind: impl Into<String>, count: u64) {
        *self.errors.entry(kind.into()).or_default() += count;
    }
}

/// What the tasks of a run share.
pub(super) struct Run {
    pub plan: Plan,
    /// Its name, part of every message.
    pub name: String,
    /// The queue's path.
    pub queue_path: String,
    pub client: Arc<Client>,
    pub clock: RunClock,
    pub ledger: MessageLedger,
    pub history: History,
    /// When sending ends. Moves only to earlier.
    pub end_ns: AtomicU64,
    pub stats: Mutex<Measurements>,
}

impl Run {
    pub fn stats(&self) -> MutexGuard<'_, Measurements> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn end_ns(&self) -> u64 {
        self.end_ns.load(Ordering::Relaxed)
    }
}

/// What a request is for, as far as its retries go.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// May be made again only if it had no effect.
    Send,
    /// Likewise; what a lost answer leased comes back by itself.
    Receive,
    /// May be made again whatever happened.
    Ack,
}

impl RequestKind {
    /// Its word in reports.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Receive => "receive",
            Self::Ack => "ack",
        }
    }
}

/// The kind of an error answer, like `send 503 overloaded`.
pub(super) fn error_label(
    request_kind: RequestKind,
    result: &Result<Response, TransportError>,
) -> String {
    let operation = request_kind.as_str();
    match result {
        Ok(response) => {
            format!("{operation} {} {}", response.status, Problem::parse(response).code)
        }
        Err(error) => format!("{operation} {}", error.as_str()),
    }
}

/// Makes a request until it is answered otherwise than by "later", within bounds.
pub(super) async fn call_with_retries(
    run: &Run,
    connection: &mut Connection,
    request_kind: RequestKind,
    call: Call<'_>,
    timeout: Duration,
) -> Result<Response, TransportError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let result = connection.call(&call, timeout).await;
        let Some(delay) = retry_delay(&result, request_kind == RequestKind::Ack) else {
            return result;
        };
        let is_late =
            request_kind == RequestKind::Send && run.clock.now_ns() > run.end_ns() + GRACE_NS;
        if attempts == ATTEMPTS_MAX || is_late {
            return result;
        }
        *run.stats().retries.entry(error_label(request_kind, &result)).or_default() += 1;
        tokio::time::sleep(delay).await;
    }
}
