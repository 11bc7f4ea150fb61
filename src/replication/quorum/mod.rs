//! Asking replicas, and counting until a majority has answered.
//!
//! [`coordinator`] asks the replicas of one stream; [`routing`] says which node runs an operation;
//! [`batching`] puts many calls to one node into one; [`spares`] lets the replicas beyond a majority put off
//! their fsync. Above the replica, below everything that decides what to ask.

pub(super) mod batching;
pub mod coordinator;
pub mod deadline;
pub mod peers;
pub(super) mod responses;
pub mod routing;
pub mod spares;
