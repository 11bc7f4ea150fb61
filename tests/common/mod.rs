//! Shared parts of the tests. Each test binary uses some of them.
#![allow(dead_code, clippy::unwrap_used)]

pub mod check;
pub mod eventually;
pub mod fault_disk;
pub mod gate;
pub mod memory_net;
pub mod one;
pub mod process;
pub mod reply;
pub mod rows;
pub mod served;
pub mod three;
pub mod under_way;
pub mod whole;
