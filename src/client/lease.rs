//! The requests of a worker: polls, lease extensions and settlements.

use crate::broker::RemoteBroker;
use crate::parsers::Source;
use bytes::Bytes;
use hyper::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tertulia_base::limits;
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_client::{Call, REQUEST_TIMEOUT};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

const POLL_SECONDS: u64 = 20;
/// How long a shutdown tries to find out what an aborted poll has leased.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a settlement is retried, unless the lease is longer.
const SETTLEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The first and the longest delay between attempts. Jitter adds up to as much again.
const BACKOFF_RANGE_MS: (u64, u64) = (100, 2_500);

pub(super) struct Lease {
    receipt: String,
    /// The duration by which the lease is extended.
    duration: Duration,
    /// When the lease expires if it is never extended.
    first_expiry: Instant,
}

pub(super) enum Settlement {
    Ack,
    Requeue,
    /// `cause` is for the worker's log, which already has the command's output.
    Fail {
        cause: String,
        reason: String,
    },
    Reject {
        reason: String,
    },
}

pub(super) enum LeaseError {
    Transient { detail: String, retry_after: Duration },
    Permanent(String),
    Lost,
    Unconfirmed,
}

impl fmt::Display for LeaseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Transient { detail, .. } | Self::Permanent(detail) => detail,
            Self::Lost => "the lease is no longer held",
            Self::Unconfirmed => "the broker did not confirm the lease or its settlement in time",
        })
    }
}

/// Exponential backoff with jitter.
#[derive(Default)]
pub(super) struct Backoff {
    last_ms: u64,
}

impl Backoff {
    pub(super) async fn wait(&mut self, at_least: Duration) {
        self.last_ms = (2 * self.last_ms).clamp(BACKOFF_RANGE_MS.0, BACKOFF_RANGE_MS.1);
        let jitter = Duration::from_millis((&SystemRng as &dyn Rng).below(self.last_ms));
        sleep(Duration::from_millis(self.last_ms).max(at_least) + jitter).await;
    }
}

/// Sends concurrent requests, each on its own connection, so that none waits behind a long poll.
pub(super) struct LeaseClient {
    source: Source,
    /// Idle connections to the node that was used last. Never empty.
    idle: Mutex<Vec<RemoteBroker>>,
    /// The longest lease so far. A repeated poll returns leases that are partly used, so a single
    /// lease can understate the queue's setting.
    lease_seconds: AtomicU64,
}

impl LeaseClient {
    pub(super) fn new(broker: RemoteBroker, source: Source) -> Self {
        Self { source, idle: Mutex::new(vec![broker]), lease_seconds: AtomicU64::new(1) }
    }

    /// Waits for up to `count` messages.
    pub(super) async fn poll(&self, key: &str, count: usize) -> Result<Vec<Value>, LeaseError> {
        self.receive(key, count, POLL_SECONDS, REQUEST_TIMEOUT).await
    }

    /// Repeats an aborted poll without waiting. If that fails, any leases of the poll expire.
    pub(super) async fn recover(&self, key: &str, count: usize) -> Vec<Value> {
        let receive = self.receive(key, count, 0, RECOVERY_TIMEOUT / 2);
        timeout(RECOVERY_TIMEOUT, receive).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    async fn receive(
        &self,
        key: &str,
        count: usize,
        wait_seconds: u64,
        attempt_timeout: Duration,
    ) -> Result<Vec<Value>, LeaseError> {
        let count = count.min(limits::RECEIVE_BATCH_MAX.unsigned_abs() as usize);
        let body = json!({ "max_messages": count, "wait_seconds": wait_seconds });
        let attempt_timeout = attempt_timeout + Duration::from_secs(wait_seconds);
        let mut response = self.post("leases", &body, Some(key), attempt_timeout).await?;
        let messages = response.get_mut("messages").and_then(Value::as_array_mut);
        Ok(messages.map(std::mem::take).unwrap_or_default())
    }

    /// Returns the lease of a message that has just been received.
    pub(super) fn lease(&self, message: &Value) -> Lease {
        let remaining_ms = message["lease_remaining_ms"].as_u64().unwrap_or_default();
        let seconds_max = limits::LEASE_SECONDS_MAX.unsigned_abs().into();
        let seconds = remaining_ms.div_ceil(1_000).min(seconds_max);
        let seconds = seconds.max(self.lease_seconds.fetch_max(seconds, Ordering::Relaxed));
        Lease {
            receipt: message["receipt"].as_str().unwrap_or_default().to_owned(),
            duration: Duration::from_secs(seconds),
            first_expiry: Instant::now() + Duration::from_millis(remaining_ms),
        }
    }

    /// Extends a lease each time a third of it has passed. Returns when it is lost or has expired.
    pub(super) async fn keep(&self, lease: &Lease) -> LeaseError {
        let item = json!({ "receipt": lease.receipt, "lease_seconds": lease.duration.as_secs() });
        let body = json!({ "extend": [item] });
        let mut expiry = lease.first_expiry;
        loop {
            let remaining = expiry.saturating_duration_since(Instant::now());
            sleep(remaining.saturating_sub(lease.duration * 2 / 3)).await;
            match self.post_until(expiry, lease, &body).await {
                Ok(result) => {
                    let remaining_ms = result["lease_remaining_ms"].as_u64();
                    expiry =
                        Instant::now() + remaining_ms.map_or(lease.duration, Duration::from_millis);
                }
                Err(LeaseError::Lost) => return LeaseError::Lost,
                Err(error) => {
                    sleep_until(expiry).await;
                    return error;
                }
            }
        }
    }

    /// Acknowledges or releases a message.
    pub(super) async fn settle(
        &self,
        lease: &Lease,
        settlement: &Settlement,
    ) -> Result<(), LeaseError> {
        let receipt = &lease.receipt;
        let release = |outcome: &str, reason: &str| {
            let item = json!({ "receipt": receipt, "outcome": outcome, "reason": reason });
            json!({ "release": [item] })
        };
        let body = match settlement {
            Settlement::Ack => json!({ "ack": [receipt] }),
            Settlement::Requeue => json!({ "release": [{ "receipt": receipt }] }),
            Settlement::Fail { reason, .. } => release("failed", reason),
            Settlement::Reject { reason } => release("poison", reason),
        };
        let deadline = Instant::now() + SETTLEMENT_TIMEOUT.max(lease.duration);
        self.post_until(deadline, lease, &body).await.map(drop)
    }

    /// Retries a settlement request for one lease until it has a definite result, and returns that.
    async fn post_until(
        &self,
        deadline: Instant,
        lease: &Lease,
        body: &Value,
    ) -> Result<Value, LeaseError> {
        // Leave time to try another node if this one hangs.
        let attempt_timeout = (lease.duration / 3).clamp(Duration::from_secs(1), REQUEST_TIMEOUT);
        let retry = async {
            let mut backoff = Backoff::default();
            loop {
                let result = match self.post("settlements", body, None, attempt_timeout).await {
                    Ok(response) => response["results"][0].clone(),
                    Err(LeaseError::Transient { retry_after, .. }) => {
                        backoff.wait(retry_after).await;
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                match result["status"].as_str() {
                    Some("done") => return Ok(result),
                    Some("lost" | "invalid") => return Err(LeaseError::Lost),
                    Some("unknown") | None => backoff.wait(Duration::ZERO).await,
                    Some(status) => {
                        let detail = result["detail"].as_str().unwrap_or(status);
                        return Err(LeaseError::Permanent(detail.to_owned()));
                    }
                }
            }
        };
        timeout_at(deadline, retry).await.unwrap_or(Err(LeaseError::Unconfirmed))
    }

    /// Sends an idempotent request, failing over between nodes.
    async fn post(
        &self,
        resource: &str,
        body: &Value,
        idempotency_key: Option<&str>,
        attempt_timeout: Duration,
    ) -> Result<Value, LeaseError> {
        let path = self.source.path(resource);
        let call = Call::new(Method::POST, &path, Bytes::from(body.to_string()));
        let call = Call { idempotency_key, ..call };
        let mut broker = self.take_connection();
        broker.request_timeout = attempt_timeout;
        let result = match broker.call(&call, true, Duration::ZERO).await {
            Ok(response) => Ok(serde_json::from_slice(&response.body).unwrap_or_default()),
            Err(error) => match error.response().map(|it| (it.status, it.retry_after())) {
                Some((status, None)) if status < 500 && status != 408 => {
                    Err(LeaseError::Permanent(format!("{:#}", broker.explain(error).await.error)))
                }
                rejection => {
                    // `call` does not fail over after an internal error or a proxy's 502 or 504.
                    if !error.is_transient() {
                        broker.switch_to_next_endpoint();
                    }
                    let retry_after = rejection.and_then(|(_, delay)| delay).unwrap_or_default();
                    Err(LeaseError::Transient { detail: error.to_string(), retry_after })
                }
            },
        };
        self.return_connection(broker);
        result
    }

    fn take_connection(&self) -> RemoteBroker {
        let mut idle = self.idle.lock();
        let last = idle.len() - 1;
        if last == 0 {
            let spare = idle[0].fork();
            idle.push(spare);
        }
        idle.swap_remove(last)
    }

    fn return_connection(&self, broker: RemoteBroker) {
        let mut idle = self.idle.lock();
        // After a failover, later requests skip the failed node too.
        idle.retain(|other| other.endpoint() == broker.endpoint());
        idle.push(broker);
    }
}
