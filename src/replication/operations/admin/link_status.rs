//! Why links are blocked. Only the dispatcher of their source knows, and other nodes query it.

use crate::operations::Context;
use crate::operations::forward::calls;
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use std::sync::{Arc, OnceLock};
use tertulia_base::boxed;
use tertulia_base::ids::Generation;

pub use crate::operations::wire::admin::BlockedLink;

/// Returns the blocked links of a stream that this node dispatches.
pub type LinkProbe = Box<dyn Fn(Generation) -> Vec<BlockedLink> + Send + Sync>;

/// Reports the blocked links of a stream.
pub struct LinkStatus {
    ctx: Context,
    link_probe: OnceLock<LinkProbe>,
}

impl LinkStatus {
    pub(crate) fn new(ctx: &Context) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone(), link_probe: OnceLock::new() })
    }

    /// Sets the source of [`Self::blocked_links`]. Only the first call has an effect.
    pub fn set_link_probe(&self, probe: LinkProbe) {
        let _ = self.link_probe.set(probe);
    }

    /// Returns the blocked links of a stream, or none if its dispatcher does not respond.
    #[boxed]
    pub async fn blocked_links(&self, stream: &StreamRef) -> Vec<BlockedLink> {
        let Route::Remote(nodes) = self.ctx.coordinator.route_to_dispatcher(stream) else {
            return self.local_blocked_links(stream.generation);
        };
        let call = calls::blocked_links(stream.generation);
        self.ctx.forwarder.call_node(nodes[0], call).await.unwrap_or_default()
    }

    pub(crate) fn local_blocked_links(&self, stream: Generation) -> Vec<BlockedLink> {
        self.link_probe.get().map(|probe| probe(stream)).unwrap_or_default()
    }
}
