//! Whole nodes and replicas in one process, over real stores and real connections.
#![allow(clippy::unwrap_used)]

mod birth;
#[path = "../../common/mod.rs"]
mod common;
mod names;
mod slow_start;
mod three_in_process;
mod three_nodes;
