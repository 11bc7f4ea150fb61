//! Shared test support. Each test binary uses only part of it.
#![allow(dead_code, clippy::unwrap_used)]

pub mod check;
pub mod eventually;
pub mod fault_disk;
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
