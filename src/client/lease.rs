//! Extends and settles the lease of one message.

use crate::error::Error;
use crate::message::{Failure, Outcome};
use crate::settler::{OnOutage, Settler};
use std::fmt;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api_types::messages::ReceivedMessage;
use tertulia_api_types::settlements::{
    ExtendItem, ReleaseOutcome, ReleaseRequest, SettlementRequest,
};
use tertulia_base::boxed;
use tertulia_base::limits::{LEASE_SECONDS_MAX, REASON_CHARS_MAX};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// How long [`Lease::ack`] and [`Lease::release`] retry, unless the lease is longer.
const SETTLEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The exclusive right to process a message. A lease that is dropped expires, which counts as a
/// failed delivery.
pub struct Lease {
    /// Shared with the other leases of the consumer, or of the receive.
    settler: Arc<Settler>,
    receipt: String,
    /// The duration by which the lease is extended, in whole seconds.
    pub(crate) duration: Duration,
    expiry: Instant,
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
        settler: Arc<Settler>,
        message: &ReceivedMessage,
        duration_min: Duration,
    ) -> Self {
        let remaining_ms = message.lease_remaining_ms.unwrap_or_default();
        let seconds = (remaining_ms.saturating_add(999) / 1_000).clamp(1, LEASE_SECONDS_MAX);

        Self {
            settler,
            receipt: message.receipt.clone().unwrap_or_default(),
            duration: millis(seconds * 1_000).max(duration_min),
            expiry: Instant::now() + millis(remaining_ms),
            fails_on_expiry: true,
        }
    }

    /// Extends the lease each time a third of it has passed. Returns only when the lease is lost or
    /// has expired, so run it in a `select!` with the work. Cancel safe.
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
                () = sleep(remaining.saturating_sub(self.duration * 2 / 3)) => {}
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
        let item = self.extension(self.duration, self.fails_on_expiry);
        let result = self.settler.extend(item).await?;
        self.expiry = Instant::now() + result.lease_remaining_ms.map_or(self.duration, millis);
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
        self.settler.settle(&body, self.duration, on_outage).await
    }

    fn release_request(&self, failure: &Failure) -> SettlementRequest {
        let outcome = match failure.outcome {
            Outcome::Fail => ReleaseOutcome::Failed,
            Outcome::Reject => ReleaseOutcome::Poison,
            Outcome::Requeue => ReleaseOutcome::Requeue,
            Outcome::Return => {
                let item = self.extension(failure.delay.unwrap_or_default(), false);
                let extend = Some(vec![item.into()]);
                return SettlementRequest { extend, ..SettlementRequest::default() };
            }
        };

        let options = ReleaseRequest {
            outcome: Some(outcome),
            delay_seconds: failure.delay.map(|delay| delay.as_secs_f64()),
            // A huge error text must not push the request over the size limit.
            reason: failure.reason().map(|text| text.chars().take(REASON_CHARS_MAX).collect()),
        };
        SettlementRequest::release([self.receipt.clone()], &options)
    }

    fn extension(&self, duration: Duration, fails_on_expiry: bool) -> ExtendItem {
        let seconds = duration.as_millis().div_ceil(1_000).try_into().unwrap_or(i32::MAX);
        ExtendItem {
            receipt: self.receipt.clone(),
            lease_seconds: seconds.min(LEASE_SECONDS_MAX),
            fail_on_expiry: (!fails_on_expiry).then_some(false),
        }
    }
}
