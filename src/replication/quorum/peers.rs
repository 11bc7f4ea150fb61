//! The coordinator's interface to the replicas on other nodes.

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::encode::encode_sharing;
use tertulia_base::ids::NodeId;
use tertulia_base::spliced::{SHARED_BYTES_MIN, Spliced};
use tertulia_net::health::HealthTracker;
use tertulia_net::rpc::{CallRejection as RpcRejection, Class, ClientPool, RpcClient, RpcError};
use tertulia_protocol::op::{Request, Round, RoundResponse};

/// The RPC kind of rounds.
pub const REPLICA_CALL: u16 = 1;
/// The RPC kind of repair requests.
pub const REPAIR_CALL: u16 = 2;
/// The RPC kind of rounds for spare replicas, which may defer their fsync.
pub const SPARE_CALL: u16 = 5;

/// The reason why a call to a replica returned no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request was not sent, or was rejected before it was processed. Nothing was written.
    #[error("the request did not reach the replica or was rejected unprocessed")]
    NotSent,
    /// The replica may or may not have processed the request.
    #[error("the replica did not respond")]
    Lost,
}

impl CallError {
    fn from_rpc(error: RpcError) -> Self {
        match error {
            RpcError::NotSent
            | RpcError::Rejected(RpcRejection::Overloaded | RpcRejection::Late) => Self::NotSent,
            _ => Self::Lost,
        }
    }
}

/// A [`Round`] in the encoding that all replicas get. Clones share the bytes.
#[derive(Clone)]
pub struct EncodedRound(Spliced<Bytes>);

impl EncodedRound {
    /// Encodes a round. It shares large messages instead of copying them.
    pub fn new(round: &Round) -> Self {
        let requests = round.items.iter().map(|item| &*item.request);
        let capacity = requests.clone().map(Request::size_hint).sum();

        let stores =
            requests.filter_map(|it| if let Request::Store(op) = it { Some(op) } else { None });
        let messages = stores.flat_map(|op| &op.envelopes).map(|envelope| envelope.encoded());
        let large: Vec<&Bytes> = messages.filter(|it| it.len() >= SHARED_BYTES_MIN).collect();

        Self(encode_sharing(round, capacity, &large).freeze())
    }

    /// Returns the length in bytes.
    pub fn size(&self) -> usize {
        self.0.size()
    }

    #[cfg(test)]
    pub(super) fn decode(&self) -> Round {
        postcard::from_bytes(&self.0.to_vec()).expect("the encoding is valid")
    }
}

/// What a round expects of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It commits at once.
    Needed,
    /// It may defer its fsync, and therefore its response. See [`super::spares`].
    Spare,
}

/// A replica on another node.
pub trait Peer: Send + Sync {
    /// Sends a round and waits up to `timeout` for the response.
    fn call(
        &self,
        round: EncodedRound,
        role: Role,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<RoundResponse, CallError>>;

    /// Makes the replica sync all deferred commits.
    fn flush(&self, _timeout: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Returns whether the peer appears to be up. This affects the choice of dispatcher, but never
    /// safety.
    fn is_up(&self) -> bool {
        true
    }

    /// Sends an encoded request of another RPC kind. The default implementation, for peers that
    /// only vote, always fails.
    fn call_raw(
        &self,
        _kind: u16,
        _body: Bytes,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        Box::pin(async { Err(CallError::NotSent) })
    }
}

/// The replicas on other nodes. Empty in a single-node cluster.
#[derive(Clone, Default)]
pub struct Peers {
    cache: Arc<RwLock<BTreeMap<NodeId, Arc<dyn Peer>>>>,
    /// Provides clients for nodes that are not in `cache` yet.
    clients: Option<ClientPool>,
    health: HealthTracker,
}

impl Peers {
    /// Creates an empty set of peers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a set that contains every node reachable through `clients`.
    pub fn with_clients(clients: ClientPool) -> Self {
        Self { cache: Arc::default(), health: clients.health().clone(), clients: Some(clients) }
    }

    /// Creates an empty set of peers whose health is tracked in `health`.
    pub fn with_health(health: HealthTracker) -> Self {
        Self { health, ..Self::default() }
    }

    /// Returns the health of this node and its peers.
    pub fn health(&self) -> &HealthTracker {
        &self.health
    }

    /// Adds a peer.
    pub fn insert(&mut self, node: NodeId, peer: Arc<dyn Peer>) {
        self.cache.write().insert(node, peer);
    }

    /// Returns the replica on a node, creating its peer on first use.
    pub fn get(&self, node: NodeId) -> Option<Arc<dyn Peer>> {
        let cache = self.cache.read();
        if let Some(peer) = cache.get(&node) {
            return Some(peer.clone());
        }
        drop(cache);
        let client = self.clients.as_ref()?.get(node);
        let mut cache = self.cache.write();
        Some(cache.entry(node).or_insert_with(|| Arc::new(RemotePeer::from_arc(client))).clone())
    }

    /// Returns whether a node appears to be up. Used to choose among the nodes that can run an
    /// operation.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|peer| peer.is_up())
    }
}

/// A replica reached over RPC, through a connection or a link that connects on demand.
pub struct RemotePeer {
    client: Arc<dyn RpcClient>,
}

impl RemotePeer {
    /// Creates a peer that sends its requests through `client`.
    pub fn new(client: impl RpcClient + 'static) -> Self {
        Self::from_arc(Arc::new(client))
    }

    /// Creates a peer from a client that is shared with other components.
    pub fn from_arc(client: Arc<dyn RpcClient>) -> Self {
        Self { client }
    }
}

impl Peer for RemotePeer {
    fn call(
        &self,
        EncodedRound(body): EncodedRound,
        role: Role,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<RoundResponse, CallError>> {
        let client = self.client.clone();
        let kind = if role == Role::Spare { SPARE_CALL } else { REPLICA_CALL };
        Box::pin(async move {
            match client.call_spliced(Class::Data, kind, body, timeout).await {
                Ok(bytes) => postcard::from_bytes(&bytes).map_err(|_| CallError::Lost),
                Err(error) => Err(CallError::from_rpc(error)),
            }
        })
    }

    fn flush(&self, timeout: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.call(EncodedRound::new(&Round::default()), Role::Needed, timeout).map(drop))
    }

    fn call_raw(
        &self,
        kind: u16,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let client = self.client.clone();
        // Repair must not delay client requests.
        let class = if kind == REPAIR_CALL { Class::Repair } else { Class::Data };
        Box::pin(async move {
            client.call(class, kind, body, timeout).await.map_err(CallError::from_rpc)
        })
    }

    fn is_up(&self) -> bool {
        self.client.is_up()
    }
}
