//! Tests the real binary over HTTPS and from the command line.
#![allow(clippy::unwrap_used)]

mod audit;
mod bench;
mod command_line;
#[path = "../../common/mod.rs"]
mod common;
mod error_details;
mod permissions;
mod processes;
mod push;
mod webhook_endpoint;
