//! A running node: loads the [`config`], sets up [`telemetry`], opens the data directory, connects the other
//! crates, and shuts them down in order.
//!
//! It must not contain protocol or product rules, and it must not know about the command line.
//!
//! Requests do not pass through this crate. [`Node::start`] binds the listeners, and registers the API as the HTTP
//! endpoint and the metadata and replication servers as RPC handlers.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod birth;
mod certificate;
pub mod config;
mod entrance;
pub mod folder;
pub mod identity;
mod links;
pub mod member_file;
pub mod merging;
mod opening;
pub mod parts;
mod ports;
pub mod recovery;
mod running;
mod seeds;
mod start_error;
mod starts;
pub mod telemetry;
mod wiring;

pub use certificate::CertificateError;
pub use parts::Parts;
pub use running::{MemberState, Node};
pub use start_error::StartError;
pub use tertulia_protocol::layout::birth::replacement_hint;
pub use wiring::uncertified;
