//! Routes the cancellation of a push consumer to the node that runs it.

use crate::operations::Context;
use crate::operations::forward::calls;
use std::sync::{Arc, OnceLock};
use tertulia_base::boxed;
use tertulia_base::ids::{NodeId, UserId};
use tertulia_protocol::record::NameLimits;

/// Cancels the consumer with this number if it belongs to the user and its source is within the
/// limits, if there are any. Returns whether it was cancelled.
pub type ConsumerCanceller = Box<dyn Fn(u64, UserId, Option<&NameLimits>) -> bool + Send + Sync>;

/// Cancels push consumers on any node.
pub struct ConsumerRouter {
    ctx: Context,
    consumer_canceller: OnceLock<ConsumerCanceller>,
}

impl ConsumerRouter {
    pub(crate) fn new(ctx: &Context) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone(), consumer_canceller: OnceLock::new() })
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
        if node == self.ctx.replica.node() {
            return Some(self.cancel_local_consumer(number, user, names));
        }
        // The id comes from a client, and a call to an unknown node would keep dialing it forever.
        let is_known = self.ctx.coordinator.layouts().peers().contains(&node)
            || self.ctx.coordinator.deps.members.borrow().contains_key(&node);
        if !is_known {
            return Some(false);
        }
        self.ctx
            .forwarder
            .call_node(node, calls::cancel_consumer(number, user, names.cloned()))
            .await
    }
}
