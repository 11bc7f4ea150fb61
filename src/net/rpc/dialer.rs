//! Outbound connections to other nodes: address lookup, connection, TLS and the RPC handshake.

use super::dial_failures::{is_secret_mismatch, secret_hint};
use super::handshake::{Handshake, HandshakeError, LocalIdentity, connection_format};
use super::{Class, PeerClient, buffered};
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::env::{ByteStream, Net, Spawn};
use tertulia_base::format::FormatTracker;
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_base::limits;
use tertulia_security::{PeerTls, node_id_of};
use tokio::sync::watch;

/// The ways in which connecting to a node can fail.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("the peer's address is not known yet")]
    NoAddress,
    /// The connection or the TLS handshake failed.
    #[error("{addr}: {error}{}", secret_hint(self.is_secret_mismatch()))]
    Unreachable { addr: SocketAddr, error: io::Error },
    /// The RPC handshake failed. A different node may be listening at the address.
    #[error("{addr}: {error}{}", secret_hint(self.is_secret_mismatch()))]
    Handshake { addr: SocketAddr, error: HandshakeError },
}

impl DialError {
    /// Returns whether one of the two nodes does not list the other's first secret.
    pub fn is_secret_mismatch(&self) -> bool {
        match self {
            // With TLS 1.3, the server rejects a client's certificate after the TLS handshake.
            Self::Unreachable { error, .. }
            | Self::Handshake { error: HandshakeError::Io(error), .. } => is_secret_mismatch(error),
            _ => false,
        }
    }
}

/// A node's address and incarnation. A change of incarnation means that the node restarted, and
/// triggers an immediate redial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The address that other nodes connect to.
    pub addr: SocketAddr,
    /// The latest known incarnation, or 0 if none is known.
    pub incarnation: Incarnation,
}

/// Opens connections to other nodes.
pub trait Dial: Send + Sync {
    /// Makes one connection attempt, which finishes in bounded time.
    fn dial(&self, node: NodeId, class: Class) -> BoxFuture<'_, Result<PeerClient, DialError>>;
    /// Returns the known node addresses. A change triggers a new connection attempt.
    fn addresses(&self) -> watch::Receiver<BTreeMap<NodeId, PeerAddress>>;
}

/// Dials over the network.
pub struct Dialer {
    pub net: Arc<dyn Net>,
    /// Runs the connection tasks.
    pub spawn: Arc<dyn Spawn>,
    /// The known node addresses.
    pub addresses: watch::Receiver<BTreeMap<NodeId, PeerAddress>>,
    /// The TLS configuration, or `None` in a simulation.
    pub tls: Option<PeerTls>,
    /// The identity that this node sends in handshakes.
    pub local: LocalIdentity,
    /// This node's format level.
    pub format: FormatTracker,
}

impl Dialer {
    /// Connects to `addr`. Also returns the node id in the peer's certificate, or `None` without
    /// TLS.
    async fn connect(&self, addr: SocketAddr) -> io::Result<(Box<dyn ByteStream>, Option<NodeId>)> {
        let stream = self.net.connect(addr).await?;
        let Some(tls) = &self.tls else { return Ok((stream, None)) };
        let connector = tokio_rustls::TlsConnector::from(tls.client_config());
        let stream = connector.connect(PeerTls::host(), buffered(stream)).await?;
        let cert = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let no_node_id = || io::Error::other("the peer certificate contains no node id");
        let cert_node = cert.and_then(node_id_of).ok_or_else(no_node_id)?;
        Ok((Box::new(stream), Some(cert_node)))
    }

    /// Connects and performs the handshake. If `expected` is set, the peer must be that node.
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

        let peer = self
            .local
            .initiate_handshake(&mut stream, class, expected.or(cert_node))
            .await
            .map_err(|error| DialError::Handshake { addr, error })?;
        tracing::debug!(node = %peer.node, incarnation = peer.incarnation.0, ?class, %addr, "connected to peer");

        let format = connection_format(self.local.cluster, &self.format);
        Ok((PeerClient::new(stream, class, format, &*self.spawn), peer))
    }

    /// Connects to `addr` to find out which node is listening there. Finishes in bounded time.
    ///
    /// # Errors
    /// Returns [`DialError`] if the connection or the handshake fails.
    #[boxed]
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
