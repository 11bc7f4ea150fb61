//! Communication between nodes: [`rpc`] carries calls over mutual TLS, and [`membership`] tracks by gossip which
//! nodes appear to be alive.
//!
//! It must not know what a call means. A call is a kind and opaque bytes; the wire types belong to the crate that
//! sends them. Gossip is only a hint about which node to call first, never an input to a decision.
//!
//! The metadata and replication crates send calls through [`rpc`]. On the remote node, the server dispatches each
//! call to the [`rpc::Handler`] that the node crate registered for its kind.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod membership;
pub mod rpc;
