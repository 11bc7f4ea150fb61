//! Quorum requests: sends a request to the replicas and counts responses until a majority is
//! reached.
//!
//! [`coordinator`] calls the replicas of one stream. [`routing`] picks the node that runs an
//! operation. `rounds` lets concurrent requests share calls and commits. [`spares`] lets the replicas beyond a
//! majority defer their fsync. This layer sits between the replica and the code that builds the
//! requests.

mod collect;
pub mod coordinator;
pub mod deadline;
pub(super) mod layout_retry;
pub mod peers;
pub(super) mod responses;
pub(super) mod rounds;
pub mod routing;
pub mod spares;
pub(super) mod tallies;
