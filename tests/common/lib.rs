//! Support code for the integration tests, the simulation and the fault tests.
#![allow(clippy::unwrap_used)]
// These lints are about the conventions of a published API.
#![allow(clippy::len_without_is_empty, clippy::should_implement_trait)]

pub mod check;
pub mod eventually;
pub mod fault_disk;
pub mod fault_scratch;
pub mod gate;
pub mod in_flight;
pub mod memory_net;
pub mod node_cluster;
pub mod process;
pub mod replica_cluster;
pub mod reply;
pub mod rows;
pub mod server;
pub mod single_node;
