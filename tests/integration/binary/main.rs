//! The real binary, as people and programs use it: over HTTPS, on the command line, and killed.
#![allow(clippy::unwrap_used)]

mod audit;
mod bench;
mod command_line;
#[path = "../../common/mod.rs"]
mod common;
mod kill;
mod processes;
mod push;
mod rights;
