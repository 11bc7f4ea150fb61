//! Extends and settles the lease of one message.

use crate::error::{Error, RequestError};
use crate::message::{Failure, Outcome};
use crate::request::{ATTEMPT_TIMEOUT, Request};
use crate::response::Response;
use crate::retry;
use crate::source::Source;
use crate::transport::Transport;
use std::fmt;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api_types::messages::ReceivedMessage;
use tertulia_api_types::settlements::{
    ExtendItem, ReleaseOutcome, ReleaseRequest, SettlementRequest, SettlementResponse,
    SettlementResult,
};
use tertulia_base::boxed;
use tertulia_base::limits::{LEASE_SECONDS_MAX, REASON_CHARS_MAX};
use tertulia_base::rng::{Rng, SystemRng};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// How long [`Lease::ack`] and [`Lease::release`] retry, unless the lease is longer.
const SETTLEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// The number of responses without a definite result that counts as an outage.
const INDEFINITE_RESULTS_MAX: u32 = 3;
/// The codes with which the broker rejects a settlement that may succeed later.
const TRANSIENT_CODES: [&str; 5] =
    ["overloaded", "not-enough-replicas", "rate-limited", "quota-exceeded", "internal"];

/// Called whenever a request has failed on every node, before it is retried.
type OnOutage<'a> = dyn Fn(Error) + Sync + 'a;

/// The exclusive right to process a message. A lease that is dropped expires, which counts as a
/// failed delivery.
pub struct Lease {
    transport: Arc<Transport>,
    source: Source,
    receipt: String,
    /// The duration by which the lease is extended, in whole seconds.
    pub(crate) duration: Duration,
    expiry: Instant,
    /// How early the first extension is sent. Without this, the leases of one receive would all be
    /// extended at once, and each would open a connection.
    jitter: Duration,
    /// Whether an expiry after the next extension counts as a failure.
    fails_on_expiry: bool,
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
        let duration = millis(seconds * 1_000).max(duration_min);

        Self {
            transport,
            source,
            receipt: message.receipt.clone().unwrap_or_default(),
            duration,
            expiry: Instant::now() + millis(remaining_ms),
            jitter: (&SystemRng as &dyn Rng).duration_below(duration / 6),
            fails_on_expiry: true,
        }
    }

    /// Extends the lease each time a third of it has passed, or up to a sixth of it sooner for the
    /// first time. Returns only when the lease is lost or has expired, so run it in a `select!` with
    /// the work. Cancel safe.
    #[boxed]
    pub async fn keep_alive(&mut self) -> Error {
        match self.keep_alive_until(pending()).await {
            Ok(()) => pending().await,
            Err(error) => error,
        }
    }

    /// Like [`keep_alive`](Self::keep_alive), but also returns when `stop` has completed and no
    /// extension is in flight.
    pub(crate) async fn keep_alive_until(
        &mut self,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let mut stop = pin!(stop);
        loop {
            let remaining = self.expiry.saturating_duration_since(Instant::now());
            tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                () = sleep(remaining.saturating_sub(self.duration * 2 / 3 + self.jitter)) => {}
            }

            match timeout_at(self.expiry, self.extend()).await {
                Ok(Ok(())) => {}
                Ok(Err(Error::LeaseLost)) => return Err(Error::LeaseLost),
                Ok(Err(error)) => {
                    sleep_until(self.expiry).await;
                    return Err(error);
                }
                Err(_) => return Err(Error::Unconfirmed),
            }
        }
    }

    /// Returns whether the last confirmed extension has run out.
    pub(crate) fn has_expired(&self) -> bool {
        self.expiry <= Instant::now()
    }

    /// Extends the lease by `duration` from now on, and such that its expiry counts no failure.
    pub(crate) async fn waive_expiry(&mut self, duration: Duration) -> Result<(), Error> {
        self.duration = duration;
        self.fails_on_expiry = false;
        self.extend().await
    }

    async fn extend(&mut self) -> Result<(), Error> {
        let body = self.extension(self.duration, self.fails_on_expiry);
        let result = self.post(&body, &drop).await?;
        self.expiry = Instant::now() + result.lease_remaining_ms.map_or(self.duration, millis);
        self.jitter = Duration::ZERO;
        Ok(())
    }

    /// Acknowledges the message, so that it is never delivered again. Retries for 30 s, or for the
    /// duration of the lease if that is longer.
    ///
    /// # Errors
    /// After any error, such as [`Error::LeaseLost`], the message may be delivered again.
    #[boxed]
    pub async fn ack(self) -> Result<(), Error> {
        self.settle_in_time(None).await
    }

    /// Gives the message up, to be retried or dead-lettered as `failure` specifies.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack).
    #[boxed]
    pub async fn release(self, failure: &Failure) -> Result<(), Error> {
        self.settle_in_time(Some(failure)).await
    }

    async fn settle_in_time(&self, failure: Option<&Failure>) -> Result<(), Error> {
        let settled = timeout(SETTLEMENT_TIMEOUT.max(self.duration), self.settle(failure, &drop));
        settled.await.unwrap_or(Err(Error::Unconfirmed))
    }

    /// Acknowledges the message, or gives it up as `failure` specifies. The caller sets the deadline.
    pub(crate) async fn settle(
        &self,
        failure: Option<&Failure>,
        on_outage: &OnOutage<'_>,
    ) -> Result<(), Error> {
        let body = match failure {
            None => SettlementRequest::ack([self.receipt.clone()]),
            Some(failure) => self.release_request(failure),
        };
        self.post(&body, on_outage).await.map(drop)
    }

    fn release_request(&self, failure: &Failure) -> SettlementRequest {
        let outcome = match failure.outcome {
            Outcome::Fail => ReleaseOutcome::Failed,
            Outcome::Reject => ReleaseOutcome::Poison,
            Outcome::Requeue => ReleaseOutcome::Requeue,
            Outcome::Return => return self.extension(failure.delay.unwrap_or_default(), false),
        };

        let options = ReleaseRequest {
            outcome: Some(outcome),
            delay_seconds: failure.delay.map(|delay| delay.as_secs_f64()),
            // A huge error text must not push the request over the size limit.
            reason: failure.reason().map(|text| text.chars().take(REASON_CHARS_MAX).collect()),
        };
        SettlementRequest::release([self.receipt.clone()], &options)
    }

    fn extension(&self, duration: Duration, fails_on_expiry: bool) -> SettlementRequest {
        let seconds = duration.as_millis().div_ceil(1_000).try_into().unwrap_or(i32::MAX);
        let item = ExtendItem {
            receipt: self.receipt.clone(),
            lease_seconds: seconds.min(LEASE_SECONDS_MAX),
            fail_on_expiry: (!fails_on_expiry).then_some(false),
        };
        SettlementRequest { extend: Some(vec![item.into()]), ..SettlementRequest::default() }
    }

    /// Repeats a settlement request for this lease until it has a definite result.
    async fn post(
        &self,
        body: &SettlementRequest,
        on_outage: &OnOutage<'_>,
    ) -> Result<SettlementResult, Error> {
        // Leave time to try a third node if two hang.
        let attempt_timeout = (self.duration / 4).clamp(Duration::from_secs(1), ATTEMPT_TIMEOUT);
        let request =
            Request::settle(&self.source, body).attempt_timeout(attempt_timeout).persistent(true);

        // A long pause would let the lease expire although the outage is over.
        let delay_max = RETRY_DELAY_MAX.min(self.duration / 8);
        let policy = |error: &RequestError| {
            if self.transport.is_outage(error) {
                on_outage(error.clone().into());
            }
            Some(retry::at_most(retry::backoff(error), delay_max))
        };

        let mut failures: u32 = 0;
        loop {
            let route = self.transport.route();
            let response = self.transport.call(&request, &policy, None).await?;
            if let Some(result) = definite_result(&response) {
                return result;
            }

            // A node that is cut off from the others would give this response forever.
            failures = failures.saturating_add(1);
            if failures > 1 {
                self.transport.move_on(route);
            }
            if failures >= INDEFINITE_RESULTS_MAX {
                on_outage(Error::Unconfirmed);
            }
            sleep(retry::at_most(retry::delay(failures, None), delay_max)).await;
        }
    }
}

/// Returns the result of a settlement, or `None` if it has to be repeated.
fn definite_result(response: &Response) -> Option<Result<SettlementResult, Error>> {
    let result = response.json::<SettlementResponse>().ok()?.results.pop()?;
    let is_transient = result.code.as_deref().is_some_and(|it| TRANSIENT_CODES.contains(&it));

    if result.is_done() {
        Some(Ok(result))
    } else if result.is_lost() {
        Some(Err(Error::LeaseLost))
    } else if result.status == "unknown" || is_transient {
        None
    } else {
        Some(Err(Error::Refused(result.detail.unwrap_or(result.status))))
    }
}
