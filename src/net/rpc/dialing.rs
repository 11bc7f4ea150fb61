//! Reaching another node: address, connection, TLS, greeting.

use super::greeting::{Greeting, Myself, Unwelcome};
use super::{Class, PeerClient};
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::limits;
use tertulia_base::seams::{ByteStream, Net, Spawn};
use tertulia_security::{PeerTls, node_of};
use tokio::sync::watch;

/// Why a node was not reached.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Its address is not known.
    #[error("no address is known")]
    NoAddress,
    /// No connection, or no TLS over it.
    #[error("{at}: {error}")]
    Unreachable {
        /// Where it should be.
        at: SocketAddr,
        /// What is wrong.
        error: io::Error,
    },
    /// The greeting failed: another node may answer there.
    #[error("{at}: {error}")]
    Unwelcome {
        /// Where it should be.
        at: SocketAddr,
        /// What is wrong.
        error: Unwelcome,
    },
}

/// A node's address, and its last start: a node that was started again is dialed at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Whereabouts {
    /// Where other nodes connect.
    pub at: SocketAddr,
    /// Its last start that is known of; 0: none.
    pub boot: Boot,
}

/// Makes connections to other nodes.
pub trait Dial: Send + Sync {
    /// One attempt; ends in bounded time.
    fn dial(&self, node: NodeId, class: Class) -> BoxFuture<'_, Result<PeerClient, DialError>>;
    /// Where nodes are; attempts are made anew when it changes.
    fn addresses(&self) -> watch::Receiver<BTreeMap<NodeId, Whereabouts>>;
}

/// Dials over the network.
pub struct Dialer {
    /// The network.
    pub net: Arc<dyn Net>,
    /// Runs the connections.
    pub spawn: Arc<dyn Spawn>,
    /// Where nodes are.
    pub addresses: watch::Receiver<BTreeMap<NodeId, Whereabouts>>,
    /// TLS; `None` in a simulation.
    pub tls: Option<PeerTls>,
    /// What this node says of itself.
    pub me: Myself,
}

impl Dialer {
    /// Connects; answers also which node its certificate shows (`None` without TLS).
    async fn connect(&self, at: SocketAddr) -> io::Result<(Box<dyn ByteStream>, Option<NodeId>)> {
        let stream = self.net.connect(at).await?;
        let Some(tls) = &self.tls else { return Ok((stream, None)) };
        let connector = tokio_rustls::TlsConnector::from(tls.client_config());
        let stream = connector.connect(PeerTls::host(), stream).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let nobody = || io::Error::other("its certificate names no node");
        let shown = shown.and_then(node_of).ok_or_else(nobody)?;
        Ok((Box::new(stream), Some(shown)))
    }

    /// Connects to an address and greets; `is` is the node that it has to be, if that is known.
    async fn meet(
        &self,
        at: SocketAddr,
        class: Class,
        is: Option<NodeId>,
    ) -> Result<(PeerClient, Greeting), DialError> {
        let unreachable = |error| DialError::Unreachable { at, error };
        let (mut stream, shown) = tokio::time::timeout(limits::PEER_CONNECT_TIME, self.connect(at))
            .await
            .map_err(|slow| unreachable(slow.into()))?
            .map_err(unreachable)?;
        if let (Some(shown), Some(is)) = (shown, is)
            && shown != is
        {
            return Err(unreachable(io::Error::other("its certificate is another node's")));
        }
        let greeting = self.me.greet(&mut stream, class, is.or(shown)).await;
        let far = greeting.map_err(|error| DialError::Unwelcome { at, error })?;
        tracing::debug!(node = %far.node, boot = far.boot.0, ?class, %at, "connected");
        Ok((PeerClient::new(stream, class, &*self.spawn), far))
    }

    /// Finds out which node is at an address; ends in bounded time.
    ///
    /// # Errors
    /// [`DialError`].
    pub async fn knock(&self, at: SocketAddr) -> Result<(PeerClient, Greeting), DialError> {
        self.meet(at, Class::Control, None).await
    }
}

impl Dial for Dialer {
    fn dial(&self, node: NodeId, class: Class) -> BoxFuture<'_, Result<PeerClient, DialError>> {
        Box::pin(async move {
            let known = self.addresses.borrow().get(&node).copied().ok_or(DialError::NoAddress)?;
            let (client, _) = self.meet(known.at, class, Some(node)).await?;
            Ok(client)
        })
    }

    fn addresses(&self) -> watch::Receiver<BTreeMap<NodeId, Whereabouts>> {
        self.addresses.clone()
    }
}
