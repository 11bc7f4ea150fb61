//! Tests the real binary over HTTPS and from the command line.
#![allow(clippy::unwrap_used)]

mod audit;
mod bench;
mod command_line;
mod error_details;
mod permissions;
mod processes;
mod push;
mod rust_client;
mod webhook_endpoint;
