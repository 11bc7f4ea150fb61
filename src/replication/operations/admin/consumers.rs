//! Routes the cancellation of a push consumer to the node that runs it.

use crate::operations::forward::{Forwarder, calls};
use crate::quorum::coordinator::Coordinator;
use crate::replica::Replica;
use std::sync::{Arc, OnceLock};
use tertulia_base::boxed;
use tertulia_base::ids::{NodeId, UserId};
use tertulia_protocol::record::NameLimits;

/// Cancels the consumer with this number if it belongs to the user and its source is within the
/// limits, if there are any. Returns whether it was cancelled.
pub type ConsumerCanceller = Box<dyn Fn(u64, UserId, Option<&NameLimits>) -> bool + Send + Sync>;

/// Cancels push consumers on any node.
pub struct ConsumerRouter {
    coordinator: Arc<Coordinator>,
    replica: Arc<Replica>,
    forwarder: Arc<Forwarder>,
    consumer_canceller: OnceLock<ConsumerCanceller>,
}

impl ConsumerRouter {
    pub(crate) fn new(coordinator: &Arc<Coordinator>, forwarder: &Arc<Forwarder>) -> Arc<Self> {
        Arc::new(Self {
            coordinator: coordinator.clone(),
            replica: coordinator.replica().clone(),
            forwarder: forwarder.clone(),
            consumer_canceller: OnceLock::new(),
        })
    }

    /// Sets the function that cancels this node's consumers. Only the first call has an effect.
    pub fn set_consumer_canceller(&self, canceller: ConsumerCanceller) {
        self.consumer_canceller.get_or_init(|| canceller);
    }

    pub(crate) fn cancel_local_consumer(
        &self,
        number: u64,
        user: UserId,
        names: Option<&NameLimits>,
    ) -> bool {
        self.consumer_canceller.get().is_some_and(|cancel| cancel(number, user, names))
    }

    /// Cancels a user's consumer on `node`. Returns whether it exists, or `None` if the node does
    /// not respond.
    #[boxed]
    pub async fn cancel_consumer(
        &self,
        node: NodeId,
        number: u64,
        user: UserId,
        names: Option<&NameLimits>,
    ) -> Option<bool> {
        if node == self.replica.node() {
            return Some(self.cancel_local_consumer(number, user, names));
        }
        // The id comes from a client, and a call to an unknown node would keep dialing it forever.
        let is_known = self.coordinator.layouts().peers().contains(&node)
            || self.coordinator.deps.members.borrow().contains_key(&node);
        if !is_known {
            return Some(false);
        }
        self.forwarder.call_node(node, calls::cancel_consumer(number, user, names.cloned())).await
    }
}
