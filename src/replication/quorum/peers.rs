//! The replicas of other nodes, as the coordinator sees them.

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tertulia_base::encode::encode;
use tertulia_base::ids::NodeId;
use tertulia_net::rpc::{CallRejection as RpcRejection, Class, ClientPool, RpcClient, RpcError};
use tertulia_protocol::op::{Request, VoterResponse};

/// The RPC kind of requests to replicas.
pub const REPLICA_CALL: u16 = 1;
/// The RPC kind of repair requests.
pub const REPAIR_CALL: u16 = 2;
/// The RPC kind of requests to replicas that may put off their fsync.
pub const SPARE_CALL: u16 = 5;

/// Why a replica gave no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// It was certainly not asked, or refused before it looked: nothing was written.
    #[error("the request was not delivered to the replica")]
    NotSent,
    /// It may or may not have done it.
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

/// A replica on another node.
pub trait Peer: Send + Sync {
    /// Asks it, within a deadline.
    fn call(
        &self,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<VoterResponse, CallError>>;

    /// Like [`Self::call`], but the replica may put off its fsync, and its answer with it.
    fn call_as_spare(
        &self,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<VoterResponse, CallError>> {
        self.call(request, deadline)
    }

    /// Has the replica sync all that it has put off, within a deadline.
    fn flush(&self, _deadline: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Whether it seems alive. The choice of the dispatcher depends on it, safety never does.
    fn is_up(&self) -> bool {
        true
    }

    /// Sends a request of another RPC kind, within a deadline. A peer that only votes takes none.
    fn call_raw(
        &self,
        _kind: u16,
        _body: Bytes,
        _deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        Box::pin(async { Err(CallError::NotSent) })
    }
}

/// The replicas of other nodes. Empty in a cluster of one.
#[derive(Clone, Default)]
pub struct Peers {
    cache: Arc<RwLock<BTreeMap<NodeId, Arc<dyn Peer>>>>,
    /// Calls nodes that are not in `cache` yet.
    callers: Option<ClientPool>,
}

impl Peers {
    /// No peers.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// All nodes that these callers reach.
    #[must_use]
    pub fn with_callers(callers: ClientPool) -> Self {
        Self { cache: Arc::default(), callers: Some(callers) }
    }

    /// Adds a peer.
    pub fn insert(&mut self, node: NodeId, peer: Arc<dyn Peer>) {
        self.cache.write().unwrap_or_else(PoisonError::into_inner).insert(node, peer);
    }

    /// The replica of a node.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<Arc<dyn Peer>> {
        let cache = self.cache.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(peer) = cache.get(&node) {
            return Some(peer.clone());
        }
        drop(cache);
        let caller = self.callers.as_ref()?.get(node);
        let mut cache = self.cache.write().unwrap_or_else(PoisonError::into_inner);
        Some(cache.entry(node).or_insert_with(|| Arc::new(RemotePeer::from_arc(caller))).clone())
    }

    /// Whether that node seems alive. Used to choose between nodes that can do the work.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|peer| peer.is_up())
    }
}

/// A replica behind a connection, or behind a link that makes its own.
pub struct RemotePeer {
    caller: Arc<dyn RpcClient>,
}

impl RemotePeer {
    /// A peer that is called over this.
    #[must_use]
    pub fn new(caller: impl RpcClient + 'static) -> Self {
        Self::from_arc(Arc::new(caller))
    }

    /// A peer over a caller that other parts use too.
    #[must_use]
    pub fn from_arc(caller: Arc<dyn RpcClient>) -> Self {
        Self { caller }
    }

    fn vote(
        &self,
        kind: u16,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<VoterResponse, CallError>> {
        let caller = self.caller.clone();
        Box::pin(async move {
            let body = encode(&*request, request.size_hint());
            match caller.call(Class::Data, kind, body.into(), deadline).await {
                Ok(bytes) => postcard::from_bytes(&bytes).map_err(|_| CallError::Lost),
                Err(error) => Err(CallError::from_rpc(error)),
            }
        })
    }
}

impl Peer for RemotePeer {
    fn call(
        &self,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<VoterResponse, CallError>> {
        self.vote(REPLICA_CALL, request, deadline)
    }

    fn call_as_spare(
        &self,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<VoterResponse, CallError>> {
        self.vote(SPARE_CALL, request, deadline)
    }

    fn flush(&self, deadline: Duration) -> BoxFuture<'static, ()> {
        // A bundle is answered when all commits before it are durable, even an empty one.
        Box::pin(self.call(Arc::new(Request::Batch(Vec::new())), deadline).map(drop))
    }

    fn call_raw(
        &self,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let caller = self.caller.clone();
        // Repair must not delay the requests of clients.
        let class = if kind == REPAIR_CALL { Class::Repair } else { Class::Data };
        Box::pin(async move {
            caller.call(class, kind, body, deadline).await.map_err(CallError::from_rpc)
        })
    }

    fn is_up(&self) -> bool {
        self.caller.is_up()
    }
}
