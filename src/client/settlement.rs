//! What all requests that extend or settle leases have in common: their timeouts, their retry delays,
//! and which of their results are final.

use crate::error::Error;
use crate::request::{ATTEMPT_TIMEOUT, Request};
use crate::response::Response;
use crate::retry;
use crate::source::Source;
use std::time::Duration;
use tertulia_api_types::settlements::{SettlementRequest, SettlementResponse, SettlementResult};

const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// The codes with which the broker rejects a settlement that may succeed later.
const TRANSIENT_CODES: [&str; 5] =
    ["overloaded", "not-enough-replicas", "rate-limited", "quota-exceeded", "internal"];

/// Returns a request for leases that last `lease` or longer. Its timeout leaves time to try a third
/// node if two hang.
pub(crate) fn request(
    source: &Source,
    body: &SettlementRequest,
    lease: Duration,
) -> Request<'static> {
    let attempt_timeout = (lease / 4).clamp(Duration::from_secs(1), ATTEMPT_TIMEOUT);
    Request::settle(source, body).attempt_timeout(attempt_timeout).persistent(true)
}

/// Shortens the delay before a retry, so that a `lease` does not expire after an outage is over.
pub(crate) fn limit_delay(delay: Duration, lease: Duration) -> Duration {
    retry::at_most(delay, RETRY_DELAY_MAX.min(lease / 8))
}

/// Returns the result of each item of a request, in order. An item has to be repeated if its result
/// is `None` or missing.
pub(crate) fn definite_results(
    response: &Response,
) -> impl Iterator<Item = Option<Result<SettlementResult, Error>>> + use<> {
    let results = response.json::<SettlementResponse>().map(|body| body.results);
    results.unwrap_or_default().into_iter().map(definite_result)
}

fn definite_result(result: SettlementResult) -> Option<Result<SettlementResult, Error>> {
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
