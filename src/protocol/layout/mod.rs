//! Which node replicates what.
//!
//! Knows: members, versions of the layout, slots, the placement of streams, how a cluster agrees on the first
//! version. Pure.
//! Must not know: which nodes seem alive (`membership`), how a layout is decided (`metadata`).
//! Way in: `protocol` and above. Way out: `base`.

pub mod bootstrap;
pub mod changes;
pub mod members;
pub mod placement;
pub mod starts;
pub mod versions;
pub mod view;
