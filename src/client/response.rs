//! Responses, transport errors and the retry policy.

use bytes::Bytes;
use rustls::CertificateError;
use serde::Deserialize;
use std::borrow::Cow;
use std::io;
use std::time::Duration;

/// The maximum delay between attempts, regardless of `Retry-After`.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The minimum delay between attempts, also used if there is no `Retry-After`.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);

/// An error in establishing a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The hostname could not be resolved.
    #[error("no such host")]
    UnknownHost,
    /// An I/O error, such as a refused connection.
    #[error("{0}")]
    Io(io::ErrorKind),
    /// No connection was established within [`super::CONNECT_TIMEOUT`].
    #[error("connection timed out")]
    Timeout,
    /// The certificate could not be verified against a trusted CA.
    #[error("the server's certificate is not trusted")]
    UntrustedCertificate,
    /// The certificate was issued for another hostname.
    #[error("the server's certificate does not match the hostname")]
    HostnameMismatch,
    /// The TLS or HTTP handshake failed, or the new connection closed before the request was sent.
    #[error("TLS or HTTP handshake failed; check the URL's scheme and port")]
    Protocol,
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match tls {
            Some(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Self::HostnameMismatch,
            Some(rustls::Error::InvalidCertificate(_)) => Self::UntrustedCertificate,
            Some(_) => Self::Protocol,
            None => Self::Io(error.kind()),
        }
    }
}

/// The error of a request that received no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The connection failed, so the request was not sent.
    #[error("{0}")]
    Connect(ConnectError),
    /// The connection closed before the response arrived. The request may have taken effect.
    #[error("connection closed before the response arrived")]
    Disconnected,
    /// The response did not arrive in time. The request may have taken effect.
    #[error("request timed out")]
    Timeout,
}

impl TransportError {
    /// Returns the label used in benchmark reports.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connect(_) => "connect",
            Self::Disconnected => "broken",
            Self::Timeout => "timeout",
        }
    }
}

/// An HTTP response with its complete body.
#[derive(Clone, Debug)]
pub struct Response {
    /// The HTTP status code.
    pub status: u16,
    /// The value of the `Retry-After` header.
    pub retry_after_seconds: Option<u64>,
    /// The raw response body.
    pub body: Bytes,
}

impl Response {
    /// Returns the delay before a retry for a 429 or 503, and `None` for any other status.
    pub fn retry_after(&self) -> Option<Duration> {
        let requested = self.retry_after_seconds.map_or(RETRY_DELAY_MIN, Duration::from_secs);
        matches!(self.status, 429 | 503).then(|| requested.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX))
    }
}

/// The parts of an error response that are displayed or that determine whether to retry.
#[derive(Debug, Default, Deserialize)]
pub struct Problem<'a> {
    /// The machine-readable error code.
    #[serde(borrow, default)]
    pub code: Cow<'a, str>,
    /// The human-readable description.
    #[serde(borrow, default)]
    pub detail: Cow<'a, str>,
    /// Identifies the request in the node's log.
    #[serde(borrow, default)]
    pub request_id: Cow<'a, str>,
    /// The invalid fields, headers and parameters.
    #[serde(borrow, default)]
    pub errors: Vec<FieldError<'a>>,
    #[serde(borrow, default)]
    outcome: Cow<'a, str>,
}

/// An invalid field, header or parameter.
#[derive(Debug, Deserialize)]
pub struct FieldError<'a> {
    /// The field's path, such as `messages[3].body`.
    #[serde(borrow)]
    pub field: Cow<'a, str>,
    /// The human-readable description.
    #[serde(borrow)]
    pub message: Cow<'a, str>,
    /// The machine-readable error code.
    #[serde(borrow, default)]
    pub code: Cow<'a, str>,
}

impl<'a> Problem<'a> {
    /// Parses an error response. Returns an empty `Problem` if the body cannot be parsed.
    pub fn parse(response: &'a Response) -> Self {
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    /// Returns whether the outcome is unknown, meaning that the request may have taken effect.
    pub fn is_outcome_unknown(&self) -> bool {
        self.outcome == "unknown"
    }
}

/// Returns the delay before a retry, or `None` if the request must not be retried. A request that
/// may have taken effect is retried only if `is_idempotent` is set.
pub fn retry_delay(
    result: &Result<Response, TransportError>,
    is_idempotent: bool,
) -> Option<Duration> {
    match result {
        Ok(response) => response
            .retry_after()
            .filter(|_| is_idempotent || !Problem::parse(response).is_outcome_unknown()),
        Err(TransportError::Connect(_)) => Some(RETRY_DELAY_MIN),
        Err(TransportError::Disconnected | TransportError::Timeout) => {
            is_idempotent.then_some(RETRY_DELAY_MIN)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn response(
        status: u16,
        retry_after: Option<u64>,
        body: &'static str,
    ) -> Result<Response, TransportError> {
        let body = Bytes::from_static(body.as_bytes());
        Ok(Response { status, retry_after_seconds: retry_after, body })
    }

    #[test]
    fn unknown_outcomes_are_retried_only_if_safe() {
        let delay = |result: &Result<Response, TransportError>| retry_delay(result, false);
        let second = Some(Duration::from_secs(1));
        assert_eq!(delay(&response(429, Some(1), "{}")), second);
        assert_eq!(delay(&response(503, Some(1), "{\"outcome\":\"not_stored\"}")), second);
        assert_eq!(delay(&response(503, Some(3600), "no JSON")), Some(RETRY_DELAY_MAX));
        assert_eq!(delay(&response(503, None, "{}")), Some(RETRY_DELAY_MIN));
        assert_eq!(
            delay(&Err(TransportError::Connect(ConnectError::Timeout))),
            Some(RETRY_DELAY_MIN)
        );
        let unknown = response(503, Some(1), "{\"outcome\":\"unknown\"}");
        for result in [&unknown, &Err(TransportError::Disconnected), &Err(TransportError::Timeout)]
        {
            assert_eq!(delay(result), None);
            assert!(retry_delay(result, true).is_some(), "the request is idempotent");
        }
        for result in [&response(201, None, "{}"), &response(403, None, "{}")] {
            assert_eq!(retry_delay(result, true), None);
        }
    }

    #[test]
    fn problem_is_parsed_with_field_errors() {
        let text = "{\"code\":\"validation-failed\",\"detail\":\"a \\\"b\\\"\",\"request_id\":\"r\",\
                    \"errors\":[{\"field\":\"messages\",\"message\":\"none\",\"code\":\"size\"}]}";
        let response = response(422, None, text).unwrap();
        let problem = Problem::parse(&response);
        assert_eq!((&*problem.code, &*problem.detail), ("validation-failed", "a \"b\""));
        assert_eq!((&*problem.errors[0].field, &*problem.errors[0].code), ("messages", "size"));
    }
}
