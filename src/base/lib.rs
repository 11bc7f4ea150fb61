//! Types and traits that every other crate uses: identifiers, validated names, limits, memory and
//! connection quotas, clocks, and the runner and scheduler of background work.
//!
//! This crate must not depend on the protocol, storage or the API. Any edit here rebuilds the whole
//! workspace, so something that only one crate needs belongs in that crate.
//!
//! Other crates access clocks, disks, sockets, tasks and entropy through the traits in [`mod@env`],
//! which lets the simulation replace them. Calls that differ between operating systems are in [`os`].
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub use tertulia_macros::boxed;

pub mod backoff;
pub mod build_info;
pub mod clock;
pub mod cluster_clock;
pub mod connections;
pub mod encode;
pub mod env;
pub mod files;
pub mod format;
pub mod hlc;
pub mod ids;
pub mod inline;
pub mod invariant;
pub mod limits;
pub mod memory;
pub mod names;
pub mod os;
pub mod pages;
pub mod repeats;
pub mod rng;
pub mod rules;
pub mod scheduler;
pub mod shares;
pub mod simd_base64;
#[cfg(any(test, feature = "checks"))]
pub mod sizes;
pub mod spliced;
pub mod tasks;
mod tcp;
pub mod wake;
pub mod workers;

#[cfg(test)]
mod tests;
