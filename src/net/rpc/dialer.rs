//! Reaching another node: address, connection, TLS, greeting.

use super::handshake::{Handshake, HandshakeError, LocalIdentity};
use super::{Class, PeerClient};
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tertulia_base::env::{ByteStream, Net, Spawn};
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_base::limits;
use tertulia_security::{PeerTls, node_id_of};
use tokio::sync::watch;

/// Why a node was not reached.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Its address is not known.
    #[error("the node's address is unknown")]
    NoAddress,
    /// No connection, or no TLS over it.
    #[error("{addr}: {error}")]
    Unreachable {
        /// Where it should be.
        addr: SocketAddr,
        /// What is wrong.
        error: io::Error,
    },
    /// The greeting failed: another node may answer there.
    #[error("{addr}: {error}")]
    Handshake {
        /// Where it should be.
        addr: SocketAddr,
        /// What is wrong.
        error: HandshakeError,
    },
}

/// A node's address, and its last start: a node that was started again is dialed at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// Where other nodes connect.
    pub addr: SocketAddr,
    /// Its last start that is known of; 0: none.
    pub incarnation: Incarnation,
}

/// Makes connections to other nodes.
pub trait Dial: Send + Sync {
    /// One attempt; ends in bounded time.
    fn dial(&self, node: NodeId, class: Class) -> BoxFuture<'_, Result<PeerClient, DialError>>;
    /// Where nodes are; attempts are made anew when it changes.
    fn addresses(&self) -> watch::Receiver<BTreeMap<NodeId, PeerAddress>>;
}

/// Dials over the network.
pub struct Dialer {
    /// The network.
    pub net: Arc<dyn Net>,
    /// Runs the connections.
    pub spawn: Arc<dyn Spawn>,
    /// Where nodes are.
    pub addresses: watch::Receiver<BTreeMap<NodeId, PeerAddress>>,
    /// TLS; `None` in a simulation.
    pub tls: Option<PeerTls>,
    /// What this node says of itself.
    pub local: LocalIdentity,
}

impl Dialer {
    /// Connects; answers also which node its certificate shows (`None` without TLS).
    async fn connect(&self, addr: SocketAddr) -> io::Result<(Box<dyn ByteStream>, Option<NodeId>)> {
        let stream = self.net.connect(addr).await?;
        let Some(tls) = &self.tls else { return Ok((stream, None)) };
        let connector = tokio_rustls::TlsConnector::from(tls.client_config());
        let stream = connector.connect(PeerTls::host(), stream).await?;
        let cert = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let no_node_id = || io::Error::other("the peer certificate contains no node id");
        let cert = cert.and_then(node_id_of).ok_or_else(no_node_id)?;
        Ok((Box::new(stream), Some(cert)))
    }

    /// Connects to an address and greets; `expected` is the node that it has to be, if that is known.
    async fn establish(
        &self,
        addr: SocketAddr,
        class: Class,
        expected: Option<NodeId>,
    ) -> Result<(PeerClient, Handshake), DialError> {
        let unreachable = |error| DialError::Unreachable { addr, error };
        let (mut stream, cert_node) =
            tokio::time::timeout(limits::PEER_CONNECT_TIMEOUT, self.connect(addr))
                .await
                .map_err(|elapsed| unreachable(elapsed.into()))?
                .map_err(unreachable)?;
        if let (Some(cert_node), Some(expected)) = (cert_node, expected)
            && cert_node != expected
        {
            return Err(unreachable(io::Error::other(
                "the peer certificate belongs to a different node",
            )));
        }
        let handshake =
            self.local.initiate_handshake(&mut stream, class, expected.or(cert_node)).await;
        let peer = handshake.map_err(|error| DialError::Handshake { addr, error })?;
        tracing::debug!(node = %peer.node, boot = peer.incarnation.0, ?class, %addr, "connected to peer");
        Ok((PeerClient::new(stream, class, &*self.spawn), peer))
    }

    /// Finds out which node is at an address; ends in bounded time.
    ///
    /// # Errors
    /// [`DialError`].
    pub async fn probe(&self, addr: SocketAddr) -> Result<(PeerClient, Handshake), DialError> {
        self.establish(addr, Class::Control, None).await
    }
}

impl Dial for Dialer {
    fn dial(&self, node: NodeId, class: Class) -> BoxFuture<'_, Result<PeerClient, DialError>> {
        Box::pin(async move {
            let address =
                self.addresses.borrow().get(&node).copied().ok_or(DialError::NoAddress)?;
            let (client, _) = self.establish(address.addr, class, Some(node)).await?;
            Ok(client)
        })
    }

    fn addresses(&self) -> watch::Receiver<BTreeMap<NodeId, PeerAddress>> {
        self.addresses.clone()
    }
}
