//! Lets the links of a topic share the work of decrypting and parsing a message.

use crate::quorum::coordinator::StreamRef;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tertulia_base::limits::RECEIVE_BYTES_MAX;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::{Content, Envelope};
use tertulia_protocol::policy::{ParsedBody, TooExpensive};
use tertulia_protocol::settings::SubscriptionConfig;

/// Enough for one batch of a link: its ciphertexts, its contents, and typical parsed bodies.
const CACHE_BYTES_MAX: usize = 4 * RECEIVE_BYTES_MAX;

/// A message that a link has decrypted.
pub(super) struct Decrypted {
    pub(super) envelope: Arc<Envelope>,
    pub(super) content: Content,
    /// Set by the first filter policy that reads the body.
    parsed_body: OnceLock<Option<ParsedBody>>,
}

impl Decrypted {
    /// Returns the content, which is copied only if the cache has it too.
    pub(super) fn into_content(self: Arc<Self>) -> Content {
        Arc::try_unwrap(self).map_or_else(|shared| shared.content.clone(), |it| it.content)
    }
}

/// The messages of one stream that its links have decrypted for their current batches. Once it is
/// full, each link decrypts any further messages for itself. The default caches nothing.
#[derive(Default)]
pub struct MessageCache(Mutex<State>);

#[derive(Default)]
struct State {
    messages: BTreeMap<Dot, Arc<Decrypted>>,
    free_bytes: usize,
}

impl MessageCache {
    /// Creates a cache for `count` links. A single link has nothing to share.
    pub fn for_links(count: usize) -> Self {
        let free_bytes = if count > 1 { CACHE_BYTES_MAX } else { 0 };
        Self(Mutex::new(State { messages: BTreeMap::new(), free_bytes }))
    }

    /// Decrypts a message, unless another link has done so. Returns `None` if it is corrupt.
    pub(super) fn decrypt(
        &self,
        source: &StreamRef,
        envelope: &Arc<Envelope>,
    ) -> Option<Arc<Decrypted>> {
        // Repair can replace a message with another attempt of its send, so the dot is not enough.
        let dot = envelope.header.dot;
        let cached = self.0.lock().messages.get(&dot).cloned();
        if let Some(message) = cached.filter(|it| it.envelope == *envelope) {
            return Some(message);
        }

        metrics::counter!("tertulia_link_decryptions_total").increment(1);
        let content = source.decrypt(envelope)?;
        let bytes = envelope.ciphertext().len() + content.memory_size();
        let envelope = envelope.clone();
        let message = Arc::new(Decrypted { envelope, content, parsed_body: OnceLock::new() });

        let mut state = self.0.lock();
        if state.free_bytes > 0 {
            state.free_bytes = state.free_bytes.saturating_sub(bytes);
            state.messages.insert(dot, message.clone());
        }
        Some(message)
    }

    /// Returns whether a message matches a subscription's filter policy, or there is none.
    pub(super) fn accepts(
        &self,
        message: &Decrypted,
        settings: &SubscriptionConfig,
    ) -> Result<bool, TooExpensive> {
        if let Some(policy) = settings.body_policy()
            && let Some(body) = message.parsed_body.get_or_init(|| self.parse(&message.content))
        {
            return policy.matches_parsed(body, &message.content);
        }
        settings.accepts(&message.content)
    }

    /// Parses a body, if it is a JSON object and fits in the cache.
    fn parse(&self, content: &Content) -> Option<ParsedBody> {
        let free_bytes = self.0.lock().free_bytes;
        let body = ParsedBody::parse(&content.body, free_bytes)?;

        let mut state = self.0.lock();
        state.free_bytes = state.free_bytes.saturating_sub(body.memory_bytes());
        Some(body)
    }
}
