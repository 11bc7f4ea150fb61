//! The replicas of other nodes, as the coordinator sees them.

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tertulia_base::encode::encode;
use tertulia_base::ids::NodeId;
use tertulia_net::rpc::{CallRefusal as RpcRefusal, Callers, CallingNode, Class, RpcError};
use tertulia_protocol::op::{Reply, Request};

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
    #[error("the replica was not asked")]
    NotAsked,
    /// It may or may not have done it.
    #[error("the replica did not answer")]
    Lost,
}

impl CallError {
    fn of(error: RpcError) -> Self {
        match error {
            RpcError::NotSent | RpcError::Refused(RpcRefusal::Overloaded | RpcRefusal::Late) => {
                Self::NotAsked
            }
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
    ) -> BoxFuture<'static, Result<Reply, CallError>>;

    /// Like [`Self::call`], but the replica may put off its fsync, and its answer with it.
    fn call_as_spare(
        &self,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, CallError>> {
        self.call(request, deadline)
    }

    /// Has the replica sync all that it has put off, within a deadline.
    fn hurry(&self, _deadline: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Whether it seems alive. The choice of the dispatcher depends on it, safety never does.
    fn is_up(&self) -> bool {
        true
    }

    /// Sends a request of another RPC kind, within a deadline. A peer that only votes takes none.
    fn ask(
        &self,
        _kind: u16,
        _body: Bytes,
        _deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        Box::pin(async { Err(CallError::NotAsked) })
    }
}

/// The replicas of other nodes. Empty in a cluster of one.
#[derive(Clone, Default)]
pub struct Peers {
    known: Arc<RwLock<BTreeMap<NodeId, Arc<dyn Peer>>>>,
    /// Calls nodes that are not in `known` yet.
    callers: Option<Callers>,
}

impl Peers {
    /// No peers.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// All nodes that these callers reach.
    #[must_use]
    pub fn over(callers: Callers) -> Self {
        Self { known: Arc::default(), callers: Some(callers) }
    }

    /// Adds a peer.
    pub fn insert(&mut self, node: NodeId, peer: Arc<dyn Peer>) {
        self.known.write().unwrap_or_else(PoisonError::into_inner).insert(node, peer);
    }

    /// The replica of a node.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<Arc<dyn Peer>> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(peer) = known.get(&node) {
            return Some(peer.clone());
        }
        drop(known);
        let caller = self.callers.as_ref()?.get(node);
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        Some(known.entry(node).or_insert_with(|| Arc::new(RemotePeer::over(caller))).clone())
    }

    /// Whether that node seems alive. Used to choose between nodes that can do the work.
    #[must_use]
    pub fn alive(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|peer| peer.is_up())
    }
}

/// A replica behind a connection, or behind a link that makes its own.
pub struct RemotePeer {
    caller: Arc<dyn CallingNode>,
}

impl RemotePeer {
    /// A peer that is called over this.
    #[must_use]
    pub fn new(caller: impl CallingNode + 'static) -> Self {
        Self::over(Arc::new(caller))
    }

    /// A peer over a caller that other parts use too.
    #[must_use]
    pub fn over(caller: Arc<dyn CallingNode>) -> Self {
        Self { caller }
    }

    fn vote(
        &self,
        kind: u16,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, CallError>> {
        let caller = self.caller.clone();
        Box::pin(async move {
            let body = encode(&*request, request.weight());
            match caller.call(Class::Data, kind, body.into(), deadline).await {
                Ok(bytes) => postcard::from_bytes(&bytes).map_err(|_| CallError::Lost),
                Err(error) => Err(CallError::of(error)),
            }
        })
    }
}

impl Peer for RemotePeer {
    fn call(
        &self,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, CallError>> {
        self.vote(REPLICA_CALL, request, deadline)
    }

    fn call_as_spare(
        &self,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, CallError>> {
        self.vote(SPARE_CALL, request, deadline)
    }

    fn hurry(&self, deadline: Duration) -> BoxFuture<'static, ()> {
        // A bundle is answered when all commits before it are durable, even an empty one.
        Box::pin(self.call(Arc::new(Request::Bundle(Vec::new())), deadline).map(drop))
    }

    fn ask(
        &self,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let caller = self.caller.clone();
        // Repair must not delay the requests of clients.
        let class = if kind == REPAIR_CALL { Class::Repair } else { Class::Data };
        Box::pin(
            async move { caller.call(class, kind, body, deadline).await.map_err(CallError::of) },
        )
    }

    fn is_up(&self) -> bool {
        self.caller.is_up()
    }
}
