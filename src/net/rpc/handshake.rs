//! The greeting at the start of each connection: the node, its cluster, and the protocols that it speaks.
//! The connecting end sends its greeting first.

use super::Class;
use serde::{Deserialize, Serialize};
use std::io;
use tertulia_base::env::ByteStream;
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_base::limits;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The oldest and the newest protocol that this release speaks.
const PROTOCOL_VERSIONS: (u16, u16) = (13, 13);
/// What a greeting begins with.
const MAGIC: [u8; 4] = *b"TTLA";
/// Stands for the cluster of a node that is in none yet. Such a node may only ask, on a connection of the
/// class `Control`, what others know of the founding of the cluster.
pub const NO_CLUSTER: [u8; 32] = [0; 32];

/// What each end says of itself. Only appended to: an older release skips what it does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handshake {
    /// The oldest protocol that it speaks.
    pub min_version: u16,
    /// The newest.
    pub max_version: u16,
    /// The hash of the cluster's first layout, or [`NO_CLUSTER`].
    pub cluster: [u8; 32],
    /// The node.
    pub node: NodeId,
    /// Its boot.
    pub incarnation: Incarnation,
    /// What the connection is for; the connecting end decides.
    pub class: Class,
    /// The node that the connecting end looks for, if it looks for one. So the accepting end can refuse a
    /// connection that is meant for another node, before it replaces a good one.
    pub target: Option<NodeId>,
}

/// What a node says of itself on all its connections.
#[derive(Clone, Copy, Debug)]
pub struct LocalIdentity {
    /// The hash of the cluster's first layout, or [`NO_CLUSTER`].
    pub cluster: [u8; 32],
    /// This node.
    pub node: NodeId,
    /// Its boot.
    pub incarnation: Incarnation,
}

/// Why a connection is refused at the greeting.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// It went away.
    #[error("connection lost during the handshake: {0}")]
    Io(#[from] io::Error),
    /// It took too long.
    #[error("the handshake timed out")]
    Timeout,
    /// It does not speak this protocol at all.
    #[error("the peer sent a malformed handshake")]
    Malformed,
    /// It speaks other versions of the protocol.
    #[error(
        "the peer supports protocol versions {min_version} to {max_version}, but this node supports none of them"
    )]
    VersionMismatch {
        /// The oldest that it speaks.
        min_version: u16,
        /// The newest.
        max_version: u16,
    },
    /// It is in no cluster yet.
    #[error("the peer has not joined a cluster yet")]
    NoCluster,
    /// It is of another cluster.
    #[error("the peer belongs to another cluster")]
    ClusterMismatch,
    /// It says that it is another node than its certificate shows, or than was looked for.
    #[error("peer identity mismatch: expected node {expected}, got {actual}")]
    IdentityMismatch {
        /// What it says.
        actual: NodeId,
        /// What it has to be.
        expected: NodeId,
    },
    /// It looks for another node: this one has begun anew at that node's address.
    #[error("the peer tried to reach node {target}, which is not at this address")]
    WrongTarget {
        /// The node that it looks for.
        target: NodeId,
    },
    /// It is this node itself, or has its identity.
    #[error("the peer has the same node id as this node")]
    DuplicateIdentity,
}

impl LocalIdentity {
    fn handshake(&self, class: Class, target: Option<NodeId>) -> Handshake {
        let Self { cluster, node, incarnation } = *self;
        let (min_version, max_version) = PROTOCOL_VERSIONS;
        Handshake { min_version, max_version, cluster, node, incarnation, class, target }
    }

    /// Greets as the connecting end. `expected` is the node that the far end has to be, if that is known.
    ///
    /// # Errors
    /// [`HandshakeError`].
    pub async fn initiate_handshake(
        &self,
        stream: &mut dyn ByteStream,
        class: Class,
        expected: Option<NodeId>,
    ) -> Result<Handshake, HandshakeError> {
        let exchange = async {
            write(stream, &self.handshake(class, expected)).await?;
            read(stream).await
        };
        let peer = with_timeout(exchange).await?;
        self.validate(&peer, expected)?;
        // A node that is in no cluster yet only asks which nodes there are, so any answer is fine.
        if self.cluster == NO_CLUSTER {
            return Ok(peer);
        }
        match peer.cluster {
            NO_CLUSTER => Err(HandshakeError::NoCluster),
            cluster if cluster != self.cluster => Err(HandshakeError::ClusterMismatch),
            _ => Ok(peer),
        }
    }

    /// Greets as the accepting end. `cert_node` is the node that the far end's certificate names; `None`
    /// without TLS.
    ///
    /// # Errors
    /// [`HandshakeError`].
    pub async fn accept_handshake(
        &self,
        stream: &mut dyn ByteStream,
        cert_node: Option<NodeId>,
    ) -> Result<Handshake, HandshakeError> {
        // It is answered whatever it said, so that both ends know what is wrong.
        let exchange = async {
            let peer = read(stream).await?;
            write(stream, &self.handshake(peer.class, None)).await?;
            Ok(peer)
        };
        let peer = with_timeout(exchange).await?;
        self.validate(&peer, cert_node)?;
        if let Some(target) = peer.target.filter(|target| *target != self.node) {
            return Err(HandshakeError::WrongTarget { target });
        }
        match peer.cluster {
            NO_CLUSTER if peer.class == Class::Control => Ok(peer),
            NO_CLUSTER => Err(HandshakeError::NoCluster),
            cluster if cluster != self.cluster => Err(HandshakeError::ClusterMismatch),
            _ => Ok(peer),
        }
    }

    fn validate(&self, peer: &Handshake, expected: Option<NodeId>) -> Result<(), HandshakeError> {
        let Handshake { min_version, max_version, node: actual, .. } = *peer;
        if min_version > PROTOCOL_VERSIONS.1 || max_version < PROTOCOL_VERSIONS.0 {
            return Err(HandshakeError::VersionMismatch { min_version, max_version });
        }
        if let Some(expected) = expected
            && expected != actual
        {
            return Err(HandshakeError::IdentityMismatch { actual, expected });
        }
        if actual == self.node {
            return Err(HandshakeError::DuplicateIdentity);
        }
        Ok(())
    }
}

async fn with_timeout(
    exchange: impl Future<Output = Result<Handshake, HandshakeError>>,
) -> Result<Handshake, HandshakeError> {
    tokio::time::timeout(limits::PEER_HANDSHAKE_TIMEOUT, exchange)
        .await
        .map_err(|_| HandshakeError::Timeout)?
}

async fn write(stream: &mut dyn ByteStream, handshake: &Handshake) -> Result<(), HandshakeError> {
    stream.write_all(&encode(handshake)).await?;
    stream.flush().await?;
    Ok(())
}

fn encode(handshake: &Handshake) -> Vec<u8> {
    let body = postcard::to_stdvec(handshake).expect("encoding a handshake cannot fail");
    let length = u32::try_from(body.len()).expect("a handshake's length fits in u32");
    [&MAGIC[..], &length.to_be_bytes(), &body].concat()
}

async fn read(stream: &mut dyn ByteStream) -> Result<Handshake, HandshakeError> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    let length = stream.read_u32().await? as usize;
    if magic != MAGIC || length > limits::PEER_HANDSHAKE_BYTES_MAX {
        return Err(HandshakeError::Malformed);
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    let (handshake, _unknown_fields) =
        postcard::take_from_bytes(&body).map_err(|_| HandshakeError::Malformed)?;
    Ok(handshake)
}

#[cfg(test)]
#[path = "handshake_tests.rs"]
mod tests;
