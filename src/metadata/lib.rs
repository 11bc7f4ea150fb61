//! Replicated metadata: the records that the cluster agrees on (users, queues, topics, the layout),
//! and this node's [`Catalog`] of them.
//!
//! This crate must not know about permissions, passwords, messages or HTTP. The broker reads the
//! catalog and changes records through [`Registers`], by compare-and-swap.
//!
//! # How a record changes
//! `change` waits until no other change of the record is running on this node, picks a ballot, and
//! has a majority of the record's acceptors promise it and accept the next version (CASPaxos, in
//! `proposer` and `acceptor`). The decided record is stored locally and pushed to all members
//! (`broadcast`). A member that missed the push catches up within a second, because each member
//! polls the others for recent changes (`changelog`, `learner`). As a last resort, gossip carries a
//! digest of all records, and members whose digests keep differing compare their records. Before a
//! request is denied, for example with "not found", a majority of the acceptors confirms the denial
//! (NotFoundRequiresQuorum), so a name created through one node is immediately visible through any
//! other.
//!
//! # Why a revoked permission stops working everywhere
//! A revocation completes once every member knows of it, or once a majority of the acceptors does
//! and [`tertulia_base::limits::REVOCATION_TIMEOUT`] has passed (RevocationsReachAllNodes). A node
//! trusts its copy of a record for [`tertulia_base::limits::RECORD_CACHE_TTL`] after syncing with
//! enough acceptors to intersect every majority (CachedRecordsExpire). After that it queries a
//! majority, and responds with 503 if none is reachable.
//!
//! # Membership changes and recovery
//! A node that becomes an acceptor of a record copies what the previous acceptors may have promised
//! (`handoff`). If the majority is lost, one acceptor becomes the only one (`recovery`). An
//! acceptor that cannot read its promises votes again only after running a ballot of its own
//! (`vote_repair`). The tombstones of deleted names are eventually removed from all nodes
//! (`tombstone_gc`, `version_floor`). That does not wait for an excluded member, which therefore
//! checks its records when it returns, as a new member does (ExcludedMembersCheckRecords).
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod acceptor;
mod broadcast;
pub mod catalog;
mod changelog;
mod client;
mod digests;
pub mod effects;
mod handoff;
mod index;
mod key_lock;
pub mod layouts;
mod learner;
mod memory;
mod notices;
mod proposer;
pub mod recovery;
pub mod registers;
mod rows;
mod server;
mod single_node;
mod start_reports;
#[cfg(any(test, feature = "checks"))]
pub mod testing;
mod tombstone_gc;
mod undecided;
mod version_floor;
mod vote_repair;
mod wire;

pub use catalog::Catalog;
pub use client::RegistersDeps;
pub use key_lock::{KeyLock, KeyLocks};
pub use layouts::Layouts;
pub use memory::memory_charge;
pub use registers::{ChangeError, Draft, Registers, RegistersOpenError};
pub use rows::has_initial_layout;
pub use start_reports::{StartReport, StartReports};
pub use tombstone_gc::TombstoneGcCursor;
pub use wire::RECORDS_CALL;
