//! Which readers of a topic want a message.

use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::filter::{KeyCache, Matcher};
use tertulia_protocol::message::envelope::Content;
use tertulia_protocol::stream::SubscriptionSet;

/// Filters up to which all messages of a publish are matched without letting other tasks run.
const FILTERS_WITHOUT_YIELD_MAX: usize = 100;

/// A set of subscriptions with its filters compiled.
pub struct Routes {
    set: Arc<SubscriptionSet>,
    /// The readers in the order of the matcher's filters.
    readers: Vec<SubscriptionId>,
    matcher: Matcher,
}

impl Routes {
    /// Compiles the filters of a set.
    #[must_use]
    pub fn compile(set: Arc<SubscriptionSet>) -> Self {
        let (readers, matcher) = (set.filters.keys().copied(), Matcher::new(set.filters.values()));
        Self { readers: readers.collect(), matcher, set }
    }

    /// The set that they were compiled from.
    #[must_use]
    pub fn set(&self) -> &Arc<SubscriptionSet> {
        &self.set
    }

    /// For each message, the readers that want it.
    pub async fn match_readers(&self, messages: Vec<&Content>) -> Vec<Vec<SubscriptionId>> {
        let (mut matched, mut known_keys) = (Vec::with_capacity(messages.len()), KeyCache::new());
        for Content { routing_key, attributes, .. } in messages {
            let indexes = self.matcher.matches(routing_key.as_deref(), attributes, &mut known_keys);
            matched.push(indexes.into_iter().map(|index| self.readers[index]).collect());
            if self.readers.len() > FILTERS_WITHOUT_YIELD_MAX {
                tokio::task::yield_now().await;
            }
        }
        matched
    }
}
