//! Extends and settles the lease of one message.

use crate::error::{Error, RequestError};
use crate::message::Failure;
use crate::request::{ATTEMPT_TIMEOUT, Request};
use crate::retry;
use crate::source::Source;
use crate::transport::Transport;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::limits::{LEASE_SECONDS_MAX, REASON_CHARS_MAX};
use tertulia_types::messages::ReceivedMessage;
use tertulia_types::settlements::{
    ReleaseRequest, SettlementRequest, SettlementResponse, SettlementResult,
};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// How long a settlement is retried, unless the lease is longer.
const SETTLEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The exclusive right to process a message. A lease that is dropped expires, which counts as a
/// failed delivery.
pub struct Lease {
    transport: Arc<Transport>,
    source: Source,
    receipt: String,
    /// The duration by which the lease is extended, in whole seconds.
    pub(crate) duration: Duration,
    expiry: Instant,
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("expiry", &self.expiry).finish_non_exhaustive()
    }
}

fn millis(ms: i32) -> Duration {
    Duration::from_millis(ms.try_into().unwrap_or_default())
}

impl Lease {
    /// Returns the lease of a message that has just been received. Its extensions are as long as
    /// the time that remains of it, but at least `duration_min`.
    pub(crate) fn new(
        transport: Arc<Transport>,
        source: Source,
        message: &ReceivedMessage,
        duration_min: Duration,
    ) -> Self {
        let remaining_ms = message.lease_remaining_ms.unwrap_or_default();
        let seconds = (remaining_ms.saturating_add(999) / 1_000).clamp(1, LEASE_SECONDS_MAX);
        Self {
            transport,
            source,
            receipt: message.receipt.clone().unwrap_or_default(),
            duration: millis(seconds * 1_000).max(duration_min),
            expiry: Instant::now() + millis(remaining_ms),
        }
    }

    /// Extends the lease each time a third of it has passed. Returns only when the lease is lost or
    /// has expired, so run it in a `select!` with the work. Cancel safe.
    #[boxed]
    pub async fn keep_alive(&mut self) -> Error {
        let lease_seconds = self.duration.as_secs().try_into().unwrap_or(LEASE_SECONDS_MAX);
        let body = SettlementRequest::extend([self.receipt.clone()], lease_seconds);
        loop {
            let remaining = self.expiry.saturating_duration_since(Instant::now());
            sleep(remaining.saturating_sub(self.duration * 2 / 3)).await;
            match self.post_until(self.expiry, &body).await {
                Ok(result) => {
                    let remaining = result.lease_remaining_ms.map_or(self.duration, millis);
                    self.expiry = Instant::now() + remaining;
                }
                Err(Error::LeaseLost) => return Error::LeaseLost,
                Err(error) => {
                    sleep_until(self.expiry).await;
                    return error;
                }
            }
        }
    }

    /// Acknowledges the message, so that it is never delivered again. Retries for 30 s, or for the
    /// duration of the lease if that is longer.
    ///
    /// # Errors
    /// After any error, such as [`Error::LeaseLost`], the message may be delivered again.
    #[boxed]
    pub async fn ack(self) -> Result<(), Error> {
        self.settle(&SettlementRequest::ack([self.receipt.clone()])).await
    }

    /// Gives the message up, to be retried or dead-lettered as `failure` specifies.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack).
    #[boxed]
    pub async fn release(self, failure: &Failure) -> Result<(), Error> {
        let options = ReleaseRequest {
            outcome: Some(failure.outcome),
            delay_seconds: failure.delay.map(|delay| delay.as_secs_f64()),
            // A huge error text must not push the request over the size limit.
            reason: failure.reason().map(|text| text.chars().take(REASON_CHARS_MAX).collect()),
        };
        self.settle(&SettlementRequest::release([self.receipt.clone()], &options)).await
    }

    async fn settle(&self, body: &SettlementRequest) -> Result<(), Error> {
        let deadline = Instant::now() + SETTLEMENT_TIMEOUT.max(self.duration);
        self.post_until(deadline, body).await.map(drop)
    }

    /// Repeats a settlement request for this lease until it has a definite result.
    async fn post_until(
        &self,
        deadline: Instant,
        body: &SettlementRequest,
    ) -> Result<SettlementResult, Error> {
        // Leave time to try a third node if two hang.
        let attempt_timeout = (self.duration / 4).clamp(Duration::from_secs(1), ATTEMPT_TIMEOUT);
        let request =
            Request::settle(&self.source, body).attempt_timeout(attempt_timeout).persistent(true);
        // A long pause would let the lease expire although the outage is over.
        let policy = |error: &RequestError| Some(retry::backoff(error).min(self.duration / 8));
        let repeat = async {
            let mut failures = 0;
            loop {
                let response = self.transport.call(&request, &policy, None).await?;
                let response = response.json::<SettlementResponse>().ok();
                match response.and_then(|mut it| it.results.pop()) {
                    Some(result) if result.is_done() => return Ok(result),
                    Some(result) if result.is_lost() => return Err(Error::LeaseLost),
                    Some(result) if result.status != "unknown" => {
                        return Err(Error::Refused(result.detail.unwrap_or(result.status)));
                    }
                    _ => failures += 1,
                }
                sleep(retry::delay(failures, None)).await;
            }
        };
        timeout_at(deadline, repeat).await.unwrap_or(Err(Error::Unconfirmed))
    }
}
