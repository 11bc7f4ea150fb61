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
pub(super) const RECOVERY_HINT: &str = "If most members are lost for good, stop the node and run `tertulia cluster recover`: \
                               it makes what this one has a cluster of its own";

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store does not open.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The store cannot be read or written.
    #[error("the data folder's store cannot be used: {0}")]
    Unusable(String),
    /// A row that a start needs is damaged.
    #[error(
        "the store is damaged ({0}); restore a copy, or move it away and start with an empty one"
    )]
    Unreadable(ReadError),
    /// The data is sealed under another secret or cluster name.
    #[error(
        "the data was made with another {setting}; start it with that one, or choose another data_dir"
    )]
    WrongSecret {
        /// What differs.
        setting: &'static str,
    },
    /// The node does not know its own id.
    #[error(transparent)]
    Identity(#[from] CorruptIdentity),
    /// Records cannot be read.
    #[error("the records cannot be read: {0}")]
    Records(String),
    /// Another version of the program wrote a record.
    #[error("{0}; start the version that wrote it")]
    UnknownRecord(RegistersOpenError),
    /// The certificate cannot be used.
    #[error("the certificate: {0}")]
    Certificate(#[from] CertificateError),
    /// The address cannot be listened at.
    #[error("http.listen {addr}: {error}; choose another address or stop what listens there")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// What the operating system says.
        error: std::io::Error,
    },
    /// The address for other nodes cannot be listened at.
    #[error("cluster.listen {addr}: {error}; choose another address or stop what listens there")]
    ListenPeers {
        /// The address.
        addr: SocketAddr,
        /// What the operating system says.
        error: std::io::Error,
    },
    /// Other nodes cannot be told where this one is.
    #[error("cluster.advertise {host_port}: {error}; give an address or a name that is known here")]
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
        "the node is about to be born with others; set cluster.seeds and cluster.bootstrap_expect \
         as they were, or choose another data_dir"
    )]
    SeedsMissing,
    /// The node was started before, but has no user and no queue.
    #[error("{reason}, and this node holds no user and no queue of its own")]
    Unused {
        /// Why it is of no use as it is.
        reason: &'static str,
    },
    /// Others remember more of the node than its folder does, or a part of that is damaged.
    #[error(
        "the data is an older copy of what node {node} had, or a write in its journal or a page of its metadata is damaged: something that it \
         has answered for is gone; so it does not start, and keeps the data. If most of the members are there, \
         move the folder `store` away, start the node again, and put it in its own old place with `tertulia cluster \
         replace OLD NEW` (`tertulia cluster status` shows both ids); if not, `tertulia cluster recover` makes the best copy a cluster of its own"
    )]
    StaleData {
        /// The node.
        node: NodeId,
    },
    /// Another node has its place by now.
    #[error("another node has taken the place of node {node}, and what its data says is old")]
    Replaced {
        /// The node.
        node: NodeId,
    },
    /// Other nodes cannot be talked to.
    #[error("TLS between nodes: {0}")]
    PeerTls(#[from] TlsError),
    /// The first administrator cannot be made.
    #[error(
        "auth.admin_username: {0}; if the user exists, auth.admin_password_file must hold its \
         password"
    )]
    Admin(BrokerError),
    /// The start was given up; see [`super::Node::start_with_cancel`].
    #[error("the node was told to end before it served")]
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
