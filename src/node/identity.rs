//! The rows that a node stores about itself: its identity, bootstrap state, start history, and the
//! addresses of the members.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tertulia_base::clock::ServiceStamp;
use tertulia_base::encode::encode_row;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_protocol::layout::bootstrap::BootstrapState;
use tertulia_protocol::layout::starts::{NodeStart, StartHistory};
use tertulia_security::{Keys, SecretId};
use tertulia_store::{ReadError, Row, RowOp, Table};

const FORMAT: u8 = 1;
const IDENTITY_KEY: &[u8] = b"identity";
const STAMP_KEY: &[u8] = b"stamp";
const PEER_START_PREFIX: &[u8] = b"start/";
const ADDRESS_PREFIX: &[u8] = b"address/";

/// A node's identity. It is generated along with the data directory, so an empty disk always yields
/// a new node (OnlyReplicasVote).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub node: NodeId,
    /// The secrets that were listed at the last start, in the order in which they were added.
    pub secret_ids: Vec<SecretId>,
    /// The cluster name at the time the directory was created. It is the salt from which all
    /// cryptographic keys are derived.
    pub cluster_name: String,
}

/// Counters and clock values that are written with every commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// Increases with every start of the node.
    pub incarnation: Incarnation,
    /// The number of commits so far. Peers record it to detect a restore from an older backup
    /// (RestoredNodesDoNotVote).
    pub commit: u64,
    /// The service clock, from which leases and retention resume after a restart
    /// (DeadlinesUseDurableClocks).
    pub service: ServiceStamp,
    /// The hybrid logical clock.
    pub hlc: Hlc,
}

/// One of the rows defined in this module is corrupt, so the node cannot trust its identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the node identity in the data directory is corrupt; move the directory aside and start with an empty one"
)]
pub struct CorruptIdentity;

impl NodeIdentity {
    /// The row key.
    pub const KEY: &'static [u8] = IDENTITY_KEY;

    /// Creates the identity for a new data directory.
    pub fn new(node: NodeId, keys: &Keys, cluster_name: &str) -> Self {
        Self { node, secret_ids: keys.ids(), cluster_name: cluster_name.to_owned() }
    }

    /// Returns whether a secret of the last start is still listed.
    pub fn shares_secret(&self, keys: &Keys) -> bool {
        keys.ids().iter().any(|id| self.secret_ids.contains(id))
    }

    /// Removes the secrets that are no longer listed, and appends the new ones.
    pub fn update_secrets(&mut self, keys: &Keys) {
        let mut listed = keys.ids();
        self.secret_ids.retain(|id| listed.contains(id));
        listed.retain(|id| !self.secret_ids.contains(id));
        self.secret_ids.append(&mut listed);
    }

    /// Returns the write that stores this identity.
    pub fn put(&self) -> RowOp {
        put(IDENTITY_KEY, self)
    }

    /// Decodes an identity row.
    ///
    /// # Errors
    /// Returns [`CorruptIdentity`] if the row is malformed.
    pub fn read(row: &Row) -> Result<Self, CorruptIdentity> {
        postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
    }
}

impl Stamp {
    /// The row key.
    pub const KEY: &'static [u8] = STAMP_KEY;

    /// Returns the write that stores this stamp.
    pub fn put(&self) -> RowOp {
        put(STAMP_KEY, self)
    }

    /// Decodes a stamp row.
    ///
    /// # Errors
    /// Returns [`CorruptIdentity`] if the row is malformed.
    pub fn read(row: &Row) -> Result<Self, CorruptIdentity> {
        postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
    }
}

/// Row key of the node's bootstrap state.
pub const BOOTSTRAP_STATE_KEY: &[u8] = b"bootstrap";

/// Returns the write that stores the bootstrap state.
pub fn put_bootstrap_state(state: &BootstrapState) -> RowOp {
    put(BOOTSTRAP_STATE_KEY, state)
}

/// Decodes the bootstrap state.
///
/// # Errors
/// Returns [`CorruptIdentity`] if the row is malformed.
pub fn read_bootstrap_state(row: &Row) -> Result<BootstrapState, CorruptIdentity> {
    postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
}

/// Row key of this node's start history.
pub const STARTS_KEY: &[u8] = b"starts";

/// Returns the write that stores this node's start history.
pub fn put_start_history(starts: &StartHistory) -> RowOp {
    put(STARTS_KEY, starts)
}

/// Decodes this node's start history, which is empty if there is no row.
///
/// # Errors
/// Returns [`CorruptIdentity`] if the row is malformed.
pub fn read_start_history(row: Option<Row>) -> Result<StartHistory, CorruptIdentity> {
    let Some(row) = &row else { return Ok(StartHistory::default()) };
    postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
}

/// Returns the row key of a peer's last start.
pub fn peer_start_key(node: NodeId) -> Vec<u8> {
    [PEER_START_PREFIX, &node.0.to_be_bytes()].concat()
}

/// Returns the write that stores a peer's last start.
pub fn put_peer_start(node: NodeId, start: &NodeStart) -> RowOp {
    put(&peer_start_key(node), start)
}

/// Decodes a peer's last start.
///
/// # Errors
/// Returns [`CorruptIdentity`] if the row is malformed.
pub fn read_peer_start(row: &Row) -> Result<NodeStart, CorruptIdentity> {
    postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
}

/// Returns the row key of the address that a member, which may be this node, advertises.
pub fn address_key(node: NodeId) -> Vec<u8> {
    [ADDRESS_PREFIX, &node.0.to_be_bytes()].concat()
}

/// Returns the write that stores a member's `host:port`.
pub fn put_address(node: NodeId, address: &str) -> RowOp {
    put(&address_key(node), &address)
}

/// Decodes a member's `host:port`.
///
/// # Errors
/// Returns [`CorruptIdentity`] if the row is malformed.
pub fn read_address(row: &Row) -> Result<String, CorruptIdentity> {
    postcard::from_bytes(&row.bytes).map_err(|_| CorruptIdentity)
}

/// Key of a row that exists if the original of this data directory was found running. The directory
/// is then not the latest copy, and cannot move the member to another address.
pub(super) const COPY_KEY: &[u8] = b"copy";

/// Row key of the time at which the service clock resumed after the last reboot.
pub(super) const CLOCK_RESUMED_KEY: &[u8] = b"clock_resumed";

/// Decodes a row that the node can start without. Returns `None` if it is missing or unreadable.
pub(super) fn read_optional<T: DeserializeOwned>(row: Result<Option<Row>, ReadError>) -> Option<T> {
    postcard::from_bytes(&row.ok()??.bytes).ok()
}

pub(super) fn put(key: &[u8], row: &impl Serialize) -> RowOp {
    let bytes = encode_row(row);
    RowOp::Put { table: Table::Node, key: key.into(), tag: FORMAT, bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_identity_and_stamp() {
        let identity = NodeIdentity {
            node: NodeId(1),
            secret_ids: vec![SecretId(2)],
            cluster_name: "t".into(),
        };
        let RowOp::Put { bytes, .. } = identity.put() else { panic!("expected a put") };
        assert_eq!(*bytes, [1, 1, 2, 1, b't']);
        let service = ServiceStamp { service_ms: 3, boottime_ms: 4, kernel_boot_id: 5 };
        let hlc = Hlc { wall_ms: 6, logical: 7, node: NodeId(1) };
        let stamp = Stamp { incarnation: Incarnation(1), commit: 2, service, hlc };
        let RowOp::Put { bytes, .. } = stamp.put() else { panic!("expected a put") };
        assert_eq!(*bytes, [1, 2, 3, 4, 5, 6, 7, 1]);
    }
}
