//! The initial layout of a cluster.

use super::view::ViewId;
use crate::fixed::{encode, fixed_struct};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;

/// The first version of the layout, which the initial members agree on during bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialLayout {
    /// The layout version. It starts at 1 and increases by one with every change.
    pub version: u64,
    /// The number of placement slots, which is fixed by the first version.
    pub slots: u16,
    pub members: BTreeSet<NodeId>,
}

fixed_struct!(Encode for InitialLayout { version, slots, members });

impl InitialLayout {
    /// Creates the initial layout of a single-node cluster.
    pub fn single_node(node: NodeId) -> Self {
        Self::new(BTreeSet::from([node]))
    }

    /// Creates the initial layout of a cluster with these members.
    pub fn new(members: BTreeSet<NodeId>) -> Self {
        Self { version: 1, slots: limits::SLOTS, members }
    }

    /// Returns the id that identifies this layout on the wire.
    pub fn id(&self) -> ViewId {
        let hash = self.hash();
        let hash = u64::from_be_bytes(
            hash[..8].try_into().expect("a SHA-256 digest has at least 8 bytes"),
        );
        ViewId { version: self.version, hash }
    }

    /// Returns a hash of the entire layout. The hash of version 1 is the cluster id.
    pub fn hash(&self) -> [u8; 32] {
        Sha256::digest(encode(&[self], 64)).into()
    }
}
