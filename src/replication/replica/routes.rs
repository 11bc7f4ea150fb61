//! Matches messages against the subscription filters of a topic.

use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::filter::{KeyCache, Matcher};
use tertulia_protocol::message::envelope::Content;
use tertulia_protocol::stream::ActiveSet;

/// Maximum number of filters that are matched without yielding. With more filters, matching yields
/// to other tasks after each message.
const FILTERS_WITHOUT_YIELD_MAX: usize = 100;

/// A subscription set with its filters compiled.
pub struct Routes {
    set: Arc<ActiveSet>,
    /// The readers in the order of the matcher's filters.
    readers: Vec<SubscriptionId>,
    matcher: Matcher,
}

impl Routes {
    /// Compiles the filters of a subscription set.
    pub fn compile(set: Arc<ActiveSet>) -> Self {
        let readers = set.filters.keys().copied();
        let matcher = Matcher::new(set.filters.values());
        Self { readers: readers.collect(), matcher, set }
    }

    /// Returns the subscription set from which the filters were compiled.
    pub fn subscriptions(&self) -> &Arc<ActiveSet> {
        &self.set
    }

    /// Returns the matching readers for each message.
    pub(crate) async fn match_readers(&self, messages: Vec<&Content>) -> Vec<Vec<SubscriptionId>> {
        let mut matched = Vec::with_capacity(messages.len());
        let mut key_cache = KeyCache::new();
        for Content { routing_key, attributes, .. } in messages {
            let indexes = self.matcher.matches(routing_key.as_deref(), attributes, &mut key_cache);
            matched.push(indexes.into_iter().map(|index| self.readers[index]).collect());
            if self.readers.len() > FILTERS_WITHOUT_YIELD_MAX {
                tokio::task::yield_now().await;
            }
        }
        matched
    }
}
