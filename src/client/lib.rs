//! An HTTPS client for the REST API, and the load generator behind `tertulia bench` ([`bench`](mod@bench)).
//!
//! It must not know the broker's internals: it uses the public API like any other client. It does not know what a
//! route means either; that is up to the command line.
//!
//! A caller builds a [`Client`] for an [`Endpoint`] and sends each request with [`Connection::call`]. Error
//! responses are parsed into a [`Problem`].
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod answer;
pub mod bench;
mod endpoint;
mod http;

pub use answer::{ClientAnswer, Failure, FieldFault, NoConnection, Problem, pause};
pub use endpoint::{BadEndpoint, Endpoint};
pub use http::{Authorization, Call, Client, ClientError, Connection};

use std::time::Duration;

/// Time for a request, waits for messages apart: longer than the broker takes for any.
pub const REQUEST_TIME: Duration = Duration::from_secs(15);
/// Time to reach a broker and shake hands with it.
pub const CONNECT_TIME: Duration = Duration::from_secs(5);
