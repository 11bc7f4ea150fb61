//! A pool of RPC clients, one per peer, each created on first use.

use super::RpcClient;
use crate::health::HealthTracker;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::NodeId;

type ClientFactory = Box<dyn Fn(NodeId) -> Arc<dyn RpcClient> + Send + Sync>;

/// RPC clients for other nodes, shared by all callers.
#[derive(Clone)]
pub struct ClientPool(Arc<PoolInner>);

struct PoolInner {
    factory: ClientFactory,
    health: HealthTracker,
    clients: RwLock<BTreeMap<NodeId, Arc<dyn RpcClient>>>,
}

impl ClientPool {
    /// Creates an empty pool. `factory` creates a node's client on first use.
    pub fn new(factory: impl Fn(NodeId) -> Arc<dyn RpcClient> + Send + Sync + 'static) -> Self {
        Self::with_health(HealthTracker::default(), factory)
    }

    /// Like [`Self::new`], for clients that record what they observe in `health`.
    pub fn with_health(
        health: HealthTracker,
        factory: impl Fn(NodeId) -> Arc<dyn RpcClient> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(PoolInner { factory: Box::new(factory), health, clients: RwLock::default() }))
    }

    /// Returns the health of this node and its peers.
    pub fn health(&self) -> &HealthTracker {
        &self.0.health
    }

    /// Ends the reconnect backoff of a node's client, if it has one.
    pub fn reconnect_now(&self, node: NodeId) {
        let clients = self.0.clients.read();
        if let Some(client) = clients.get(&node) {
            client.reconnect_now();
        }
    }

    /// Returns the client for a node, creating it if necessary.
    pub fn get(&self, node: NodeId) -> Arc<dyn RpcClient> {
        let clients = self.0.clients.read();
        if let Some(client) = clients.get(&node) {
            return client.clone();
        }
        drop(clients);
        let mut clients = self.0.clients.write();
        clients.entry(node).or_insert_with(|| (self.0.factory)(node)).clone()
    }
}
