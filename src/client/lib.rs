//! The Rust client for Tertulia. It fails over between nodes, retries requests when that is safe,
//! and extends the leases of the messages that it handles. It runs on Tokio.
//!
//! ```no_run
//! use tertulia_client::{Client, Message};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::from_env()?;
//!     client.send("orders", "two coffees").await?;
//!
//!     let handler = |message: Message| async move {
//!         println!("preparing {}", message.text()?);
//!         Ok(())
//!     };
//!     let consumer = client.consume("orders", handler).shutdown_on(tokio::signal::ctrl_c());
//!     if let Err(error) = consumer.await {
//!         eprintln!("{error}");
//!         // Returning from `main` would wait for a handler that is stuck.
//!         std::process::exit(1);
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Start with [`Client::send`], [`Client::publish`] and [`Client::consume`]. [`Client::call`] sends
//! a [`Request`] to any other route, with the bodies in [`types`].
//!
//! This crate must not depend on the server's crates, and never prints, handles signals or exits
//! the process. A request passes from `client` through `transport`, which picks a node and retries,
//! to `connection`.
#![forbid(unsafe_code)]
#![deny(missing_docs)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr, clippy::exit))]

mod client;
mod config;
mod connection;
mod consumer;
mod dispatcher;
mod endpoint;
pub mod env;
mod error;
mod event;
mod handler;
mod heartbeat;
mod isolation;
mod job;
mod lease;
mod liveness;
mod message;
mod poller;
mod profile;
mod request;
mod response;
pub mod retry;
mod settlement;
mod settler;
mod silence;
mod source;
mod token;
mod transport;
pub mod trust;
mod worker;

pub use client::{Client, ClientBuilder, SentMessage};
pub use config::ConfigError;
pub use consumer::Consumer;
pub use endpoint::{Endpoint, InvalidEndpoint};
pub use error::{Cause, ConnectError, Error, RequestError, TransportError};
pub use event::Event;
pub use hyper::Method;
pub use lease::Lease;
pub use message::{Cancellation, Failure, Message};
pub use profile::{Profile, ProfileError};
pub use request::{Request, random_key};
pub use response::{FieldError, InvalidResponse, Problem, Response};
pub use source::Source;
pub use tertulia_api_types as types;
pub use tertulia_api_types::messages::{OutgoingMessage, ReceiveRequest};
pub use tertulia_base::names::NameError;
