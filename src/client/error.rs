//! The errors of connections, requests and message operations.

use crate::endpoint::Endpoint;
use crate::response::{InvalidResponse, Problem, Response};
use rustls::CertificateError;
use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};
use tertulia_base::names::NameError;
use tertulia_base::workers::InvalidWorkerName;

/// An error in sending, receiving or settling a message.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The name of a consumer, or `TERTULIA_WORKER_NAME`, is malformed.
    #[error("the worker name {0}")]
    InvalidWorkerName(#[from] InvalidWorkerName),
    /// The broker rejected the request, or could not be reached.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// Nothing was sent, because no queue, topic or subscription can have that name.
    #[error(transparent)]
    InvalidName(#[from] NameError),
    /// The request may have taken effect, but its response could not be parsed.
    #[error(transparent)]
    InvalidResponse(#[from] InvalidResponse),
    /// The message was settled, or its lease has ended. Another consumer may have it now.
    #[error("the lease is no longer held")]
    LeaseLost,
    /// A settlement or an extension had no definite result by its deadline.
    #[error("the broker did not confirm the lease or its settlement in time")]
    Unconfirmed,
    /// The broker refused a settlement or an extension, for this reason.
    #[error("{0}")]
    Refused(String),
    /// A canceled handler still blocks its thread, so the consumer has shut down. Call
    /// [`std::process::exit`], because dropping the runtime would wait for that thread.
    #[error(
        "the handler of message {uuid} from {queue} did not stop when it was canceled; \
         restart the process"
    )]
    HandlerStuck {
        /// The queue, or the subscription as `TOPIC/NAME`.
        queue: String,
        /// The message's [`uuid`](crate::Message::uuid).
        uuid: String,
    },
    /// The operating system did not provide a thread or a file descriptor for a consumer.
    #[error("cannot start the consumer: {0}; check the limits on threads and open files")]
    Start(Arc<io::Error>),
    /// The [liveness file](crate::Consumer::liveness_file) at this path could not be written.
    #[error("cannot write the liveness file {0}: {1}; choose a path in a writable directory")]
    LivenessFile(PathBuf, Arc<io::Error>),
}

impl Error {
    /// Returns whether the operation may have taken effect despite the error.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Request(error) => error.is_outcome_unknown,
            Self::InvalidResponse(_) | Self::Unconfirmed | Self::HandlerStuck { .. } => true,
            Self::InvalidName(_)
            | Self::InvalidWorkerName(_)
            | Self::LeaseLost
            | Self::Refused(_)
            | Self::Start(_)
            | Self::LivenessFile(..) => false,
        }
    }
}

/// A request that has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub struct RequestError {
    /// The path of the request, including its query string.
    pub path: String,
    /// Why the last round failed.
    pub cause: Cause,
    /// The number of rounds so far, at least 1. A round tries each node at most once.
    pub rounds: u32,
    /// Whether any of the attempts may have taken effect.
    pub is_outcome_unknown: bool,
}

/// Why a round of attempts failed.
#[derive(Clone, Debug)]
pub enum Cause {
    /// No node responded. Holds the error of each node that was tried, and is never empty.
    Unreachable(Vec<(Endpoint, TransportError)>),
    /// The broker, or a proxy in front of it, returned an error response.
    Rejected(Response),
}

impl RequestError {
    /// Returns the error response, or `None` if no node responded.
    pub fn response(&self) -> Option<&Response> {
        match &self.cause {
            Cause::Unreachable(_) => None,
            Cause::Rejected(response) => Some(response),
        }
    }

    /// Returns the broker's description of the error, which is empty if it sent none.
    pub fn problem(&self) -> Problem<'_> {
        self.response().map(Problem::parse).unwrap_or_default()
    }

    /// Returns the error code, such as `queue-not-found`, or an empty string if there is none.
    pub fn code(&self) -> Cow<'_, str> {
        self.problem().code
    }

    /// Returns whether no node responded, or the broker asked for a retry with a 429 or a 503.
    pub fn is_unavailable(&self) -> bool {
        self.response().is_none_or(|response| response.retry_after().is_some())
    }

    /// Returns whether no node responded, and connecting to one of them failed with `wanted`.
    pub fn has_connect_error(&self, wanted: ConnectError) -> bool {
        matches!(&self.cause, Cause::Unreachable(errors)
            if errors.iter().any(|(_, error)| *error == TransportError::Connect(wanted)))
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cause)?;
        if self.is_outcome_unknown && !self.problem().is_outcome_unknown() {
            write!(f, "; the request may have taken effect")?;
        }
        Ok(())
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(errors) => {
                for (index, (endpoint, error)) in errors.iter().enumerate() {
                    write!(f, "{}{endpoint}: {error}", if index == 0 { "" } else { "; " })?;
                }
                Ok(())
            }
            Self::Rejected(response) => {
                let Problem { code, detail, request_id, .. } = Problem::parse(response);
                if code.is_empty() {
                    let status = response.status;
                    write!(f, "the broker returned status {status} without an error description")
                } else {
                    write!(f, "{detail} ({code}, request {request_id})")
                }
            }
        }
    }
}

/// An error in establishing a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The hostname could not be resolved.
    #[error("no such host")]
    UnknownHost,
    /// An I/O error, such as a refused connection.
    #[error("{0}")]
    Io(io::ErrorKind),
    /// No connection was established within five seconds, or before another node responded.
    #[error("connection timed out")]
    Timeout,
    /// The certificate could not be verified against a trusted CA.
    #[error("the server's certificate is not trusted")]
    UntrustedCertificate,
    /// The certificate was issued for another hostname.
    #[error("the server's certificate does not match the hostname")]
    HostnameMismatch,
    /// The certificate has expired, or is not valid yet.
    #[error("the server's certificate has expired or is not valid yet")]
    ExpiredCertificate,
    /// The TLS or HTTP handshake failed, or the new connection closed before the request was sent.
    #[error("TLS or HTTP handshake failed; check the URL's scheme and port")]
    Protocol,
    /// The token file or function failed. The cause is logged with `tracing`.
    #[error("cannot load the token; check its file or function")]
    NoToken,
}

impl ConnectError {
    /// Classifies the error of a TLS handshake.
    pub(crate) fn from_handshake(error: &io::Error) -> Self {
        use CertificateError::{
            Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet,
            NotValidYetContext,
        };

        // A server that does not speak TLS often just closes the connection.
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        let Some(rustls::Error::InvalidCertificate(error)) = tls else { return Self::Protocol };

        match error {
            NotValidForName | NotValidForNameContext { .. } => Self::HostnameMismatch,
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
                Self::ExpiredCertificate
            }
            _ => Self::UntrustedCertificate,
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
