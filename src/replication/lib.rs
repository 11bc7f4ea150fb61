//! Replication of messages: quorum writes, leases, repair and background maintenance.
//!
//! This crate must not know about users, permissions, names or HTTP. It only reads the metadata
//! catalog.
//!
//! Every operation takes the same path, even with a single replica. The broker calls
//! [`operations`], which sends the request to all replicas through [`quorum::coordinator`]. Each
//! [`replica`] decides by the rules of the protocol crate and commits to its store, and the
//! coordinator counts the votes.
//!
//! Each module uses only those listed before it:
//!
//! - [`replica`]: the local replica of each stream. It decides under a lock and replies after the
//!   fsync.
//! - [`quorum`]: calls the replicas of a stream, counts their votes, and picks the node that runs
//!   an operation.
//! - [`repair`]: compares streams with other replicas and pulls what is missing (anti-entropy).
//! - [`operations`]: client operations: send, receive, settle and administration.
//! - [`maintenance`]: background work: expiry, dead-lettering, links and garbage collection.
//! - [`server`]: handles calls from other nodes.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod maintenance;
pub mod operations;
pub mod quorum;
pub mod repair;
pub mod replica;
pub mod server;

use maintenance::Maintenance;
use operations::{Context, Operations};
use quorum::coordinator::{Coordinator, CoordinatorDeps};
use repair::Repairer;
use std::sync::Arc;

/// The replication components of one node.
#[derive(Clone)]
pub struct Replication {
    /// Sends requests to replicas and counts their votes.
    pub coordinator: Arc<Coordinator>,
    /// Pulls missing data from other replicas.
    pub repairer: Arc<Repairer>,
    /// Runs client operations.
    pub operations: Arc<Operations>,
    /// Runs background work on messages.
    pub maintenance: Arc<Maintenance>,
}

impl Replication {
    /// Creates the components in dependency order.
    pub fn new(deps: CoordinatorDeps) -> Self {
        let coordinator = Coordinator::new(deps);
        let repairer = Repairer::new(&coordinator);

        let ctx = Context::new(&coordinator, &repairer);
        let operations = Operations::new(&ctx);
        let maintenance = Maintenance::new(&ctx, &operations);

        Self { coordinator, repairer, operations, maintenance }
    }
}
