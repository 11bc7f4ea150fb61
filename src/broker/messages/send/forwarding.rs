//! Tells a client where its sends are forwarded, so that it can go there directly. This is only a
//! hint, and no decision depends on it.

use super::{OutgoingMessage, Producer};
use tertulia_base::ids::NodeId;
use tertulia_protocol::record::{Kind, RecordKey};

impl Producer {
    /// Returns the node to which this one would forward a send with the idempotency `key`, if any.
    /// Checks no permission, so reveal the result only if the send succeeds.
    pub fn forwards_send_to(
        &self,
        queue: &str,
        messages: &[OutgoingMessage],
        key: Option<&str>,
    ) -> Option<NodeId> {
        let record = self.ctx.catalog.live(&RecordKey::new(Kind::Queue, queue))?;
        let has_keys = key.is_some() || record.queue()?.config.content_dedup;
        self.lookup.forwards_to(&record, has_keys || messages.iter().any(needs_dispatcher))
    }

    /// Like [`Self::forwards_send_to`], for a publish.
    pub fn forwards_publish_to(
        &self,
        topic: &str,
        messages: &[OutgoingMessage],
        key: Option<&str>,
    ) -> Option<NodeId> {
        let record = self.ctx.catalog.live(&RecordKey::new(Kind::Topic, topic))?;
        let has_keys = key.is_some() || record.topic()?.config.content_dedup;
        self.lookup.forwards_to(&record, has_keys || messages.iter().any(needs_dispatcher))
    }
}

/// Predicts the result of `NewMessage::needs_dispatcher`, which routes the send.
fn needs_dispatcher(message: &OutgoingMessage) -> bool {
    message.dedup_id.is_some() || message.content.group.is_some() || message.content.priority > 0
}
