//! Why links are blocked. Only the dispatcher of their source knows, and other nodes query it.

use crate::operations::Operations;
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use serde::{Deserialize, Serialize};
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::limits::COUNT_TIMEOUT;

/// A link that cannot move its messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedLink {
    pub reader: SubscriptionId,
    /// Whether the link leads to the reader's dead-letter queue.
    pub moves_dead_letters: bool,
    /// The cause and the remedy. It contains no names, which the caller may not be allowed to see.
    pub reason: String,
}

/// Returns the blocked links of a stream that this node dispatches.
pub type LinkProbe = Box<dyn Fn(Generation) -> Vec<BlockedLink> + Send + Sync>;

impl Operations {
    /// Sets the source of [`Self::blocked_links`]. Only the first call has an effect.
    pub fn set_link_probe(&self, probe: LinkProbe) {
        let _ = self.link_probe.set(probe);
    }

    /// Returns the blocked links of a stream, or none if its dispatcher does not respond. Version
    /// 0.2 rejects the request without harm, so it needs no format level.
    #[boxed]
    pub async fn blocked_links(&self, stream: &StreamRef) -> Vec<BlockedLink> {
        let Route::Remote(nodes) = self.coordinator.route_to_dispatcher(stream) else {
            return self.local_blocked_links(stream.generation);
        };
        let request = ForwardRequest::BlockedLinks(stream.generation);
        match self.forward(nodes[0], request, COUNT_TIMEOUT).await {
            Ok(ForwardResult::BlockedLinks(links)) => links,
            _ => Vec::new(),
        }
    }

    pub(crate) fn local_blocked_links(&self, stream: Generation) -> Vec<BlockedLink> {
        self.link_probe.get().map(|probe| probe(stream)).unwrap_or_default()
    }
}
