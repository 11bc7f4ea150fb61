//! State shared by the tasks of a run, and the retry policy for requests.

use super::history::History;
use super::ledger::MessageLedger;
use super::pace::RunClock;
use super::plan::Plan;
use super::report::Latencies;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tertulia_client::{Cause, Client, Request, RequestError, Response, TransportError};

/// The maximum number of attempts per request.
const ATTEMPTS_MAX: u32 = 10;
/// The delay before the next request after a failure, unless the broker asks for another.
pub(super) const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// How long after the end of the send phase a rejected send is still retried.
const RETRY_GRACE_NS: u64 = 5_000_000_000;

/// Counters and latencies that all tasks update.
#[derive(Default)]
pub(super) struct Measurements {
    /// The latency from a send's scheduled time to its response, for sends that stored a message.
    pub send: Latencies,
    /// The latency from a message's scheduled send time to its first delivery.
    pub end_to_end: Latencies,
    /// Send requests that stored at least one message.
    pub requests: u64,
    /// Messages acknowledged to producers.
    pub stored: u64,
    /// First deliveries.
    pub received: u64,
    /// Redeliveries.
    pub duplicates: u64,
    /// Deliveries of messages that this run did not send.
    pub unexpected: u64,
    /// Acknowledgments that the broker confirmed.
    pub acked: u64,
    /// Permanently failed requests and rejected batch items, by kind.
    pub errors: BTreeMap<String, u64>,
    /// Retried requests, by kind of error.
    pub retries: BTreeMap<String, u64>,
    /// When the last successful send completed.
    pub last_stored_ns: u64,
    /// When the last distinct message was received.
    pub last_received_ns: u64,
}

impl Measurements {
    /// Adds `count` errors of the given kind.
    pub fn record_error(&mut self, kind: impl Into<String>, count: u64) {
        *self.errors.entry(kind.into()).or_default() += count;
    }
}

/// The state shared by the tasks of a run.
pub(super) struct Run {
    pub plan: Plan,
    /// The run's name, which is part of every message body.
    pub name: String,
    /// The URL path of the queue.
    pub queue_path: String,
    pub client: Client,
    pub clock: RunClock,
    pub ledger: MessageLedger,
    pub history: History,
    /// When the send phase is over. The value only ever decreases.
    pub end_ns: AtomicU64,
    pub stats: Mutex<Measurements>,
}

impl Run {
    pub fn stats(&self) -> MutexGuard<'_, Measurements> {
        self.stats.lock()
    }

    pub fn end_ns(&self) -> u64 {
        self.end_ns.load(Ordering::Relaxed)
    }
}

/// The operation of a request, which determines its retry policy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// Retried only if it had no effect.
    Send,
    /// Retried only if it had no effect. Messages in a lost response are redelivered when their
    /// leases expire.
    Receive,
    /// Always safe to retry.
    Ack,
}

impl RequestKind {
    /// Returns the label used in reports.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Receive => "receive",
            Self::Ack => "ack",
        }
    }
}

/// Returns the label of an error in reports, such as `send 503 overloaded`.
pub(super) fn error_label(
    request_kind: RequestKind,
    result: &Result<Response, RequestError>,
) -> String {
    let operation = request_kind.as_str();
    match result {
        Ok(response) => format!("{operation} {} ", response.status),
        Err(error) => format!("{operation} {}", cause_label(error)),
    }
}

fn cause_label(error: &RequestError) -> String {
    match &error.cause {
        Cause::Rejected(response) => format!("{} {}", response.status, error.code()),
        Cause::Unreachable(errors) => match errors[0].1 {
            TransportError::Connect(_) => "connect".to_owned(),
            TransportError::Disconnected => "broken".to_owned(),
            TransportError::Timeout => "timeout".to_owned(),
        },
    }
}

/// Sends a request on a pinned client, and counts its retries. The delay between them does not
/// grow, or it would inflate the pause that a run measures for a failover.
pub(super) async fn call(
    run: &Run,
    client: &Client,
    request_kind: RequestKind,
    request: Request<'_>,
) -> Result<Response, RequestError> {
    let policy = |error: &RequestError| decide_retry(run, request_kind, error);
    client.call_with(&request.idempotent(request_kind == RequestKind::Ack), &policy).await
}

/// Returns the delay before a failed request is retried, and counts that retry. `None` gives up.
fn decide_retry(run: &Run, request_kind: RequestKind, error: &RequestError) -> Option<Duration> {
    let delay = error.response().map_or(Some(ERROR_BACKOFF), Response::retry_after)?;
    let is_late =
        request_kind == RequestKind::Send && run.clock.now_ns() > run.end_ns() + RETRY_GRACE_NS;
    if error.rounds == ATTEMPTS_MAX || is_late {
        return None;
    }

    let label = format!("{} {}", request_kind.as_str(), cause_label(error));
    *run.stats().retries.entry(label).or_default() += 1;
    Some(delay)
}
