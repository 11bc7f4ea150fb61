//! Layer 0: what every other module may use.
//!
//! Knows: identifiers, validated names, bounds and shares, the two clocks, entropy, the seams to the outside.
//! Must not know: anything of Tertulia's protocol, storage or API.
//! Way in: every module. Way out: none; `base` depends on no other layer.

pub mod clock;
pub mod cluster_clock;
pub mod connections;
pub mod container;
pub mod encode;
pub mod hlc;
pub mod ids;
pub mod invariant;
pub mod limits;
pub mod memory;
pub mod names;
pub mod rng;
pub mod rules;
pub mod seams;
pub mod shares;
#[cfg(test)]
pub(crate) mod sizes;
