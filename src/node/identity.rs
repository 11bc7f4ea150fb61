//! What a data directory remembers of its node: its id, and how far it came.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tertulia_base::clock::ServiceStamp;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_protocol::layout::bootstrap::BootstrapState;
use tertulia_protocol::layout::starts::{NodeStart, StartHistory};
use tertulia_store::{Row, RowOp, Table};

const TAG: u8 = 1;
const IDENTITY: &[u8] = b"identity";
const STAMP: &[u8] = b"stamp";

/// Minted with the directory: an empty disk is a new node [R1].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The node.
    pub node: NodeId,
    /// Names the cluster secret its data is sealed under.
    pub secret_id: u32,
    /// The cluster's name when the directory was made: it salts every key.
    pub cluster_name: String,
}

/// Written with every commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// How often the node was started.
    pub incarnation: Incarnation,
    /// Commits so far [R4].
    pub commit: u64,
    /// The service clock [F11].
    pub service: ServiceStamp,
    /// The hybrid clock.
    pub hlc: Hlc,
}

/// A row of this file is damaged: the node does not know its own id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the node identity in the data directory is corrupt; move the directory aside and start with an empty one"
)]
pub struct CorruptIdentity;

impl NodeIdentity {
    /// Where it is stored.
    pub const KEY: &'static [u8] = IDENTITY;

    /// The write that stores it.
    #[must_use]
    pub fn put(&self) -> RowOp {
        put(IDENTITY, self)
    }

    /// Reads it back.
    ///
    /// # Errors
    /// [`CorruptIdentity`].
    pub fn read(row: &Row) -> Result<Self, CorruptIdentity> {
        postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
    }
}

impl Stamp {
    /// Where it is stored.
    pub const KEY: &'static [u8] = STAMP;

    /// The write that stores it.
    #[must_use]
    pub fn put(&self) -> RowOp {
        put(STAMP, self)
    }

    /// Reads it back.
    ///
    /// # Errors
    /// [`CorruptIdentity`].
    pub fn read(row: &Row) -> Result<Self, CorruptIdentity> {
        postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
    }
}

/// Where it is stored how far the node has come with founding or joining its cluster.
pub const BOOTSTRAP_STATE_KEY: &[u8] = b"standing";

/// The write that stores how far the node has come with its cluster.
#[must_use]
pub fn put_bootstrap_state(state: &BootstrapState) -> RowOp {
    put(BOOTSTRAP_STATE_KEY, state)
}

/// Reads how far the node has come with its cluster.
///
/// # Errors
/// [`CorruptIdentity`].
pub fn read_bootstrap_state(row: &Row) -> Result<BootstrapState, CorruptIdentity> {
    postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
}

/// Where the node's own starts are stored.
pub const STARTS_KEY: &[u8] = b"starts";

/// The write that stores the node's own starts.
#[must_use]
pub fn put_starts(starts: &StartHistory) -> RowOp {
    put(STARTS_KEY, starts)
}

/// Reads the node's own starts.
///
/// # Errors
/// [`CorruptIdentity`].
pub fn read_starts(row: Option<Row>) -> Result<StartHistory, CorruptIdentity> {
    let Some(row) = &row else { return Ok(StartHistory::default()) };
    postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
}

/// Where the last start of another node is stored.
#[must_use]
pub fn start_key(node: NodeId) -> Vec<u8> {
    [b"start/".as_slice(), &node.0.to_be_bytes()].concat()
}

/// The write that stores the last start of another node.
#[must_use]
pub fn put_start(node: NodeId, start: &NodeStart) -> RowOp {
    put(&start_key(node), start)
}

/// Reads the last start of another node.
///
/// # Errors
/// [`CorruptIdentity`].
pub fn read_start(row: &Row) -> Result<NodeStart, CorruptIdentity> {
    postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
}

/// Where the addresses of the other members are stored.
pub const ADDRESSES_KEY: &[u8] = b"addresses";

/// The write that stores the addresses of the other members.
#[must_use]
pub fn put_addresses(addresses: &BTreeMap<NodeId, SocketAddr>) -> RowOp {
    put(ADDRESSES_KEY, addresses)
}

/// Reads the addresses of the other members.
///
/// # Errors
/// [`CorruptIdentity`].
pub fn read_addresses(row: Option<Row>) -> Result<BTreeMap<NodeId, SocketAddr>, CorruptIdentity> {
    let Some(row) = &row else { return Ok(BTreeMap::new()) };
    postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
}

fn put(key: &[u8], row: &impl Serialize) -> RowOp {
    let bytes = postcard::to_stdvec(row).expect("serializing a row cannot fail");
    RowOp::Put { table: Table::Node, key: key.to_vec(), tag: TAG, bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_identity_and_stamp() {
        let identity = NodeIdentity { node: NodeId(1), secret_id: 2, cluster_name: "t".into() };
        let RowOp::Put { bytes, .. } = identity.put() else { panic!("expected a put") };
        assert_eq!(bytes, [1, 2, 1, b't']);
        let service = ServiceStamp { service_ms: 3, boottime_ms: 4, kernel_boot_id: 5 };
        let hlc = Hlc { wall_ms: 6, logical: 7, node: NodeId(1) };
        let stamp = Stamp { incarnation: Incarnation(1), commit: 2, service, hlc };
        let RowOp::Put { bytes, .. } = stamp.put() else { panic!("expected a put") };
        assert_eq!(bytes, [1, 2, 3, 4, 5, 6, 7, 1]);
    }
}
