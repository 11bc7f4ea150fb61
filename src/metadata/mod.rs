//! Layer 5: what the cluster agrees on about named things, and this node's copy of it.
//!
//! Knows: how a record changes (`registers`: compare-and-swap, durable before it is answered), which nodes
//! decide it (`homes`, `proposer`, `acceptor`; `sole_home` where there is only one), how the other nodes
//! learn it (`broadcast`, `changelog`, `learner`), how it is stored (`rows`), and where decided records are
//! found fast (`catalog`).
//! The layout, which is the cluster's configuration, is a record, too (`layouts`). A node that becomes a
//! home of a record copies what the earlier homes may have promised (`handoff`).
//! Names that are free for good are forgotten everywhere (`forget_names`, `version_floor`).
//! Where the majority is lost, one home becomes the only one (`recovering`). A home that cannot read what
//! it has promised votes again after a ballot of its own (`healing`).
//! Must not know: access rights, passwords, HTTP, messages.
//! Way in: `broker` reads the catalog and changes registers; `node` opens them, and hands other nodes'
//! questions to `server`.
//! Way out: the store's tables `Records` and `Acceptors`, calls to the other nodes, and a `watch` that
//! counts the published changes.
//!
//! # How a change goes
//! `change` waits until no other change of the record runs at this node, draws a ballot, and has a majority
//! of the name's homes promise it and accept the next version (`proposer`). The decided record is written
//! here and pushed to all members (`broadcast`). A member that missed the push learns of it within a
//! second, as each one asks all others for their latest changes. As a last resort gossip carries a digest
//! of all records, and members whose digests differ for a while compare them. Before a request is denied,
//! for instance as "not found", a majority of the homes confirms it [R41], so a name made through one node
//! is there at once through any other.
//!
//! # Why a revoked right stops working everywhere [R42, F3]
//! A change that takes a right away is answered once every member knows it, or once a majority of the homes
//! knows it and [`crate::base::limits::REVOKE_TIME`] is over. A node trusts its own copy of a record for
//! [`crate::base::limits::FRESH_TIME`] after it has heard from so many of the homes that one of them is in
//! every majority. After that it asks a majority, and answers 503 if there is none.

mod acceptor;
mod broadcast;
pub mod catalog;
mod changelog;
mod digests;
mod forget_names;
mod handoff;
mod healing;
mod homes;
mod index;
mod key_lock;
pub mod layouts;
mod learner;
mod notices;
mod proposer;
pub mod recovering;
pub mod registers;
mod rows;
mod server;
mod sole_home;
#[cfg(test)]
pub(crate) mod testing;
mod version_floor;
mod wire;

pub use catalog::Catalog;
pub use forget_names::Forgetting;
pub use homes::HomesParts;
pub(crate) use key_lock::KeyLocks;
pub use layouts::Layouts;
pub use registers::{ChangeError, Draft, Registers, RegistersOpenError};
pub use wire::RECORDS_CALL;
