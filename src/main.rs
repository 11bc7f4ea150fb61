//! The `tertulia` command: runs a node, and is a client of a running cluster.
//!
//! This package must contain only argument parsing and output. `docs/architecture.md` describes the library
//! crates in the directories next to this file.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod cli;

use std::process::ExitCode;

/// Each request allocates and frees some hundred times, often on another thread than it began on.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    ExitCode::from(cli::run())
}
