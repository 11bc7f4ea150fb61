//! A load generator. It sends to a queue of a running broker and receives from it over HTTPS, and
//! verifies that every acknowledged message is delivered.
//!
//! It uses only the public REST API through `tertulia-client`, and must not depend on the server's
//! crates. The entry point is [`run`], which takes a [`Plan`].
//!
//! The generator often shares a two-core machine with the broker, so it has to be cheap: request
//! bodies are built once, responses are parsed without copying, and each message takes three bits
//! to track. HTTP/1.1 allows one request at a time per connection, so `in_flight` is the number of
//! sending connections.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod body;
mod builds;
mod consumer;
pub mod history;
pub mod ledger;
pub mod pace;
mod plan;
mod producer;
pub mod report;
mod runner;
mod setup;
mod shared;

pub use plan::{BenchLogin, Plan};
pub use report::Report;
pub use runner::{BenchDeps, BenchOutput, BenchProgress, run};
pub use setup::BenchError;
