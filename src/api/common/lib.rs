//! What the middleware and all handlers share: the route tables, the request context, the
//! extractors, and the validation and conversion of bodies.
//!
//! This crate must not know about any handler, so that the crates with handlers build in parallel.
//!
//! The middleware looks a request up in [`routes`] and attaches a [`context`] to it. The handler
//! then runs as a [`running_handler`], and extracts its caller with [`auth`], its [`params`] and
//! its [`body`], which [`dto`] validates and converts for the broker. Finally, [`audit`] describes
//! the outcome.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
// A problem is built only once per failed request, so boxing it would gain nothing.
#![allow(clippy::result_large_err)]

pub mod audit;
pub mod auth;
pub mod aws;
pub mod body;
pub mod client_address;
pub mod connection_cache;
pub mod context;
pub mod dto;
pub mod legacy;
pub mod memory;
pub mod operations;
pub mod params;
pub mod parsers;
pub mod push_slots;
pub mod raw_message;
pub mod readiness;
pub mod routes;
pub mod running_handler;
pub mod site;
pub mod state;
pub mod trace;
pub mod worker;
