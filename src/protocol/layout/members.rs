//! The members of the cluster under one version of the layout.

use super::view::ViewId;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;

/// One version of the layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialLayout {
    /// Starts at 1, rises by one with every change.
    pub version: u64,
    /// How many placement slots there are; fixed by the first version.
    pub slots: u16,
    /// The member nodes.
    pub members: BTreeSet<NodeId>,
}

impl InitialLayout {
    /// The first layout of a cluster of one node.
    #[must_use]
    pub fn single_node(node: NodeId) -> Self {
        Self::new(BTreeSet::from([node]))
    }

    /// The first layout of a cluster of these nodes.
    #[must_use]
    pub fn new(members: BTreeSet<NodeId>) -> Self {
        Self { version: 1, slots: limits::SLOTS, members }
    }

    /// The layout's name on the wire.
    #[must_use]
    pub fn id(&self) -> ViewId {
        let hash = self.hash();
        let hash = u64::from_be_bytes(
            hash[..8].try_into().expect("a SHA-256 digest has at least 8 bytes"),
        );
        ViewId { version: self.version, hash }
    }

    /// A hash over everything the layout says. Of version 1 it is the cluster's id.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        let bytes = postcard::to_stdvec(self).expect("a layout always encodes");
        Sha256::digest(&bytes).into()
    }
}
