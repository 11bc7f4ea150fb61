//! Retry policies for [`Client::call_with`](crate::Client::call_with).
//!
//! A policy decides only how long to keep trying. The client consults it if a retry is safe and
//! may succeed.

use crate::error::{Cause, ConnectError, RequestError, TransportError};
use crate::response::{RETRY_DELAY_MIN, Response};
use std::time::Duration;
use tertulia_base::backoff::Backoff;
use tertulia_base::rng::{Rng, SystemRng};

/// The number of rounds after which [`briefly`] gives up.
const BRIEF_ROUNDS: u32 = 3;
const BACKOFF: Backoff = Backoff::new(RETRY_DELAY_MIN, Duration::from_millis(2_500));

/// Returns the delay before the next round of attempts, or `None` to give up.
pub type Policy<'a> = dyn Fn(&RequestError) -> Option<Duration> + Sync + 'a;

/// Rides out a failover, but reports an outage or a rate limit immediately.
pub fn briefly(error: &RequestError) -> Option<Duration> {
    let is_running = match &error.cause {
        Cause::Rejected(response) => response.status == 503,
        Cause::Unreachable(errors) => {
            errors.iter().any(|(_, error)| !matches!(error, TransportError::Connect(_)))
        }
    };
    (is_running && error.rounds < BRIEF_ROUNDS).then(|| backoff(error))
}

/// Retries everything but a certificate error, which needs a change of configuration. That error
/// may be limited to one node, so the others are still retried [`briefly`].
pub(crate) fn unless_misconfigured(error: &RequestError) -> Option<Duration> {
    let is_misconfigured = error.has_connect_error(ConnectError::UntrustedCertificate)
        || error.has_connect_error(ConnectError::HostnameMismatch)
        || error.has_connect_error(ConnectError::ExpiredCertificate);
    if is_misconfigured { briefly(error) } else { Some(backoff(error)) }
}

/// Returns a delay that doubles with each round, from 100 ms to 2.5 s, or the broker's
/// `Retry-After` if that is longer. Jitter adds up to half as much again.
pub fn backoff(error: &RequestError) -> Duration {
    delay(error.rounds, error.response().and_then(Response::retry_after))
}

/// Like [`backoff`], after a number of failures of any kind.
pub(crate) fn delay(failures: u32, retry_after: Option<Duration>) -> Duration {
    let exponential = BACKOFF.after(failures.saturating_sub(1)).next_without_jitter();
    let delay = exponential.max(retry_after.unwrap_or_default());
    // Jitter only lengthens the delay, because `Retry-After` is a minimum.
    delay + (&SystemRng as &dyn Rng).duration_below(delay / 2)
}

/// Limits a delay to `ceiling`, without losing its jitter.
pub(crate) fn at_most(delay: Duration, ceiling: Duration) -> Duration {
    delay.min(ceiling - (&SystemRng as &dyn Rng).duration_below(ceiling / 2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Endpoint;

    #[test]
    fn delay_doubles_up_to_a_ceiling_and_honors_retry_after() {
        let long = Some(Duration::from_secs(4));
        for (failures, retry_after, ms) in
            [(1, None, 100), (3, None, 400), (u32::MAX, None, 2_500), (1, long, 4_000)]
        {
            assert!((ms..ms * 3 / 2).contains(&delay(failures, retry_after).as_millis()));
        }
    }

    #[test]
    fn one_bad_certificate_does_not_prevent_retries_on_other_nodes() {
        let endpoint = Endpoint::parse("https://a").expect("the URL is valid");
        let untrusted = TransportError::Connect(ConnectError::UntrustedCertificate);
        for (other, is_retried) in [(TransportError::Disconnected, true), (untrusted, false)] {
            let errors = vec![(endpoint.clone(), untrusted), (endpoint.clone(), other)];
            let cause = Cause::Unreachable(errors);
            let error =
                RequestError { path: String::new(), cause, rounds: 1, is_outcome_unknown: false };
            assert_eq!(unless_misconfigured(&error).is_some(), is_retried, "{other}");
        }
    }
}
