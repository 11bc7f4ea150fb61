//! The real binary, as people and programs use it: over HTTPS and on the command line.
#![allow(clippy::unwrap_used)]

mod audit;
mod bench;
mod command_line;
#[path = "../../common/mod.rs"]
mod common;
mod permissions;
mod processes;
mod push;
