//! Layer 9: a running node.
//!
//! Knows: all other layers. It makes the parts, wires handlers, watches and workers, and takes them down in
//! order.
//! Must not know: the rules themselves; each lives in its own module.
//! Way in: `cli`. Way out: all layers below.

mod birth;
mod certificate;
mod entrance;
pub mod folder;
pub mod identity;
mod links;
pub mod merging;
mod opening;
pub mod parts;
mod ports;
pub mod recovery;
mod running;
mod seeds;
mod start_error;
mod starts;
mod wiring;

pub use certificate::CertificateError;
pub use parts::Parts;
pub use running::Node;
pub use start_error::StartError;
pub use wiring::uncertified;
