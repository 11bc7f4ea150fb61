//! What a request comes to: an answer, a problem, or no answer; and whether it may be made again.

use bytes::Bytes;
use rustls::CertificateError;
use serde::Deserialize;
use std::borrow::Cow;
use std::io;
use std::time::Duration;

/// The longest pause between two tries, whatever `Retry-After` says.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The pause after what failed without saying when to come back.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why there is no connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The host's name has no address.
    #[error("no such host")]
    UnknownHost,
    /// The system says no.
    #[error("{0}")]
    Io(io::ErrorKind),
    /// There was no connection within [`super::CONNECT_TIMEOUT`].
    #[error("connection timed out")]
    Timeout,
    /// Nobody who is trusted vouches for its certificate.
    #[error("the server's certificate is not trusted")]
    UntrustedCertificate,
    /// The certificate is another host's.
    #[error("the server's certificate does not match the hostname")]
    HostnameMismatch,
    /// What answers speaks something else.
    #[error("protocol error; the server is not a Tertulia broker")]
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

/// What a request came to that has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// There was no connection, so nothing was asked.
    #[error("{0}")]
    Connect(ConnectError),
    /// The connection ended before the answer: the request may have had its effect.
    #[error("connection closed before the response arrived")]
    Disconnected,
    /// There was no answer in time: the request may have had its effect.
    #[error("request timed out")]
    Timeout,
}

impl TransportError {
    /// Its word in reports.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connect(_) => "connect",
            Self::Disconnected => "broken",
            Self::Timeout => "timeout",
        }
    }
}

/// An answer.
#[derive(Clone, Debug)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// `Retry-After`, in seconds.
    pub retry_after_seconds: Option<u64>,
    /// The body.
    pub body: Bytes,
}

impl Response {
    /// How long to wait where the broker says "later"; `None` where it says anything else.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        let requested = self.retry_after_seconds.map_or(RETRY_DELAY, Duration::from_secs);
        matches!(self.status, 429 | 503).then(|| requested.clamp(RETRY_DELAY, RETRY_DELAY_MAX))
    }
}

/// The fields of a problem that decide what to do next, or that people are told.
#[derive(Debug, Default, Deserialize)]
pub struct Problem<'a> {
    /// The word to branch on.
    #[serde(borrow, default)]
    pub code: Cow<'a, str>,
    /// What happened.
    #[serde(borrow, default)]
    pub detail: Cow<'a, str>,
    /// Names the request in the node's log.
    #[serde(borrow, default)]
    pub request_id: Cow<'a, str>,
    /// The fields, headers and parameters at fault.
    #[serde(borrow, default)]
    pub errors: Vec<FieldError<'a>>,
    #[serde(borrow, default)]
    outcome: Cow<'a, str>,
}

/// A field, header or parameter at fault.
#[derive(Debug, Deserialize)]
pub struct FieldError<'a> {
    /// Its place, like `messages[3].body`.
    #[serde(borrow)]
    pub field: Cow<'a, str>,
    /// What is wrong with it.
    #[serde(borrow)]
    pub message: Cow<'a, str>,
    /// The same as a word.
    #[serde(borrow, default)]
    pub code: Cow<'a, str>,
}

impl<'a> Problem<'a> {
    /// The problem of an answer that is no success; an empty one if it has none.
    #[must_use]
    pub fn parse(response: &'a Response) -> Self {
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    /// The request may have had its effect.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        self.outcome == "unknown"
    }
}

/// How long to wait before a request is made again; `None` if it is not to be. One that may have
/// had its effect is made again only if it is `is_retryable`: twice is then as good as once.
#[must_use]
pub fn retry_delay(
    result: &Result<Response, TransportError>,
    is_retryable: bool,
) -> Option<Duration> {
    match result {
        Ok(response) => response
            .retry_after()
            .filter(|_| is_retryable || !Problem::parse(response).is_unknown()),
        Err(TransportError::Connect(_)) => Some(RETRY_DELAY),
        Err(TransportError::Disconnected | TransportError::Timeout) => {
            is_retryable.then_some(RETRY_DELAY)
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
        assert_eq!(delay(&response(503, None, "{}")), Some(RETRY_DELAY));
        assert_eq!(delay(&Err(TransportError::Connect(ConnectError::Timeout))), Some(RETRY_DELAY));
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
