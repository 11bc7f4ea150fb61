//! W3C Trace Context: the `traceparent` header of a send or publish request is stored with its
//! messages.

use super::dto::messages::OutgoingMessage;
use poem::Request;
use tertulia_broker as broker;

/// Returns the request's `traceparent` header. A malformed header is ignored, as the standard
/// requires.
pub(super) fn parse_traceparent(request: &Request) -> Option<String> {
    let text = request.headers().get("traceparent")?.to_str().ok()?;
    let is_hex = |part: &str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let lengths = text.split('-').map(|part| if is_hex(part) { part.len() } else { 0 });
    lengths.eq([2, 32, 16, 2]).then(|| text.to_owned())
}

/// Converts messages to the broker's type and attaches the request's trace context to each.
pub(super) fn with_traceparent(
    messages: Vec<OutgoingMessage>,
    parent: Option<&String>,
) -> Vec<broker::OutgoingMessage> {
    let convert = |message: OutgoingMessage| {
        let mut message = broker::OutgoingMessage::from(message);
        message.content.traceparent = parent.cloned();
        message
    };
    messages.into_iter().map(convert).collect()
}
