//! An HTTPS client for the REST API, and the load generator behind `tertulia bench`
//! ([`bench`](mod@bench)).
//!
//! This crate must not depend on the broker's internals: it uses the public API like any other
//! client. The HTTP client treats all routes alike, and leaves their meaning to the caller.
//!
//! A caller builds a [`Client`] for an [`Endpoint`] and sends each request with
//! [`Connection::call`]. Error responses are parsed into a [`Problem`].
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod bench;
mod endpoint;
mod http;
mod response;

pub use endpoint::{Endpoint, InvalidEndpoint};
pub use http::{Authorization, Call, Client, ClientError, Connection};
pub use response::{ConnectError, FieldError, Problem, Response, TransportError, retry_delay};

use std::time::Duration;

/// The request timeout, excluding long-poll time. It is longer than the broker's own deadline for a
/// request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for connecting, including the TLS handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
