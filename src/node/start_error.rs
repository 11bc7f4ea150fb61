//! Why a node does not start, in words that say what to do.

use super::certificate::CertificateError;
use super::identity::CorruptIdentity;
use crate::config::SettingsError;
use std::net::SocketAddr;
use tertulia_base::ids::NodeId;
use tertulia_broker::BrokerError;
use tertulia_metadata::RegistersOpenError;
use tertulia_net::membership::GossipError;
use tertulia_security::TlsError;
use tertulia_store::{OpenError, ReadError};

/// What to do if most members are lost.
pub(super) const RECOVERY_HINT: &str = "If a majority of members is permanently lost, stop this node and run \
`tertulia cluster recover` to turn its data into a new single-node cluster";

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store does not open.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The store cannot be read or written.
    #[error("cannot use the store in the data directory: {0}")]
    Unusable(String),
    /// A row that a start needs is damaged.
    #[error(
        "the store is corrupt ({0}); restore a backup, or move it aside and start with an empty store"
    )]
    Unreadable(ReadError),
    /// The data is sealed under another secret or cluster name.
    #[error(
        "the data was created with a different {setting}; use the original value, or choose another data_dir"
    )]
    WrongSecret {
        /// What differs.
        setting: &'static str,
    },
    /// The node does not know its own id.
    #[error(transparent)]
    Identity(#[from] CorruptIdentity),
    /// Records cannot be read.
    #[error("cannot read metadata records: {0}")]
    Records(String),
    /// Another version of the program wrote a record.
    #[error("{0}; start the version that wrote it")]
    UnknownRecord(RegistersOpenError),
    /// The certificate cannot be used.
    #[error("certificate error: {0}")]
    Certificate(#[from] CertificateError),
    /// The address cannot be listened at.
    #[error(
        "cannot bind http.listen {addr}: {error}; choose another address or stop the process that is using it"
    )]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// What the operating system says.
        error: std::io::Error,
    },
    /// The address for other nodes cannot be listened at.
    #[error(
        "cannot bind cluster.listen {addr}: {error}; choose another address or stop the process that is using it"
    )]
    ListenPeers {
        /// The address.
        addr: SocketAddr,
        /// What the operating system says.
        error: std::io::Error,
    },
    /// Other nodes cannot be told where this one is.
    #[error(
        "cannot resolve cluster.advertise {host_port}: {error}; use an IP address or a name that resolves on this machine"
    )]
    Advertise {
        /// What is to be told.
        host_port: String,
        /// What the operating system says.
        error: std::io::Error,
    },
    /// Without gossip, other nodes would not know that this one is alive.
    #[error(transparent)]
    Gossip(#[from] GossipError),
    /// The settings do not fit a node that has no cluster yet.
    #[error(transparent)]
    BootstrapSettings(#[from] SettingsError),
    /// The node has voted for a cluster with others, and the settings name none.
    #[error(
        "this node has already voted to bootstrap a cluster with other nodes; restore the previous \
         cluster.seeds and cluster.bootstrap_expect, or choose another data_dir"
    )]
    SeedsMissing,
    /// The node was started before, but has no user and no queue.
    #[error("{reason}, and this node has no users or queues")]
    Unused {
        /// Why it is of no use as it is.
        reason: &'static str,
    },
    /// Others remember more of the node than its folder does, or a part of that is damaged.
    #[error(
        "the data of node {node} is an older copy, or has a corrupt journal entry or metadata page, \
         so acknowledged writes are missing; the data was left in place. If a majority of members \
         is available, move the `store` directory aside, restart the node, and run `tertulia \
         cluster replace OLD NEW` (`tertulia cluster status` shows both ids). Otherwise, run \
         `tertulia cluster recover` on the most recent copy to create a new single-node cluster"
    )]
    StaleData {
        /// The node.
        node: NodeId,
    },
    /// Another node has its place by now.
    #[error("node {node} has been replaced by another node, and its data is outdated")]
    Replaced {
        /// The node.
        node: NodeId,
    },
    /// Other nodes cannot be talked to.
    #[error("cannot set up peer TLS: {0}")]
    PeerTls(#[from] TlsError),
    /// The first administrator cannot be made.
    #[error(
        "cannot create auth.admin_username: {0}; if the user already exists, \
         auth.admin_password_file must contain that user's password"
    )]
    Admin(BrokerError),
    /// The start was given up; see [`super::Node::start_with_cancel`].
    #[error("shutdown was requested before startup completed")]
    Cancelled,
}

impl From<ReadError> for StartError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Closed => Self::Unusable(error.to_string()),
            _ => Self::Unreadable(error),
        }
    }
}

impl From<RegistersOpenError> for StartError {
    fn from(error: RegistersOpenError) -> Self {
        match error {
            RegistersOpenError::UnknownFormat { .. } | RegistersOpenError::UnknownKind { .. } => {
                Self::UnknownRecord(error)
            }
            _ => Self::Records(error.to_string()),
        }
    }
}

impl StartError {
    /// Whether the store has lost something that only other members can supply.
    #[must_use]
    pub fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Store(OpenError::Corrupt(_) | OpenError::Incomplete(_) | OpenError::NotAStore(_))
                | Self::Unreadable(_)
                | Self::Records(_)
                | Self::StaleData { .. }
        )
    }

    /// What is wrong, without the advice on what to do about it.
    #[must_use]
    pub fn cause(&self) -> String {
        let text = self.to_string();
        text.split(';').next().unwrap_or(&text).to_owned()
    }
}
