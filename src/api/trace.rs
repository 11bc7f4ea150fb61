//! W3C Trace Context: each message is stored with its own `traceparent`, or else with the header of
//! the request that sent it.

use super::dto::messages::OutgoingMessage;
use poem::Request;
use tertulia_broker as broker;

/// Returns whether `text` is a well-formed `traceparent`. The standard requires that a malformed
/// one is ignored.
#[must_use]
pub fn is_traceparent(text: &str) -> bool {
    let is_hex = |part: &str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let lengths = text.split('-').map(|part| if is_hex(part) { part.len() } else { 0 });
    lengths.eq([2, 32, 16, 2])
}

/// Returns the request's `traceparent` header, if it is well-formed.
pub(super) fn parse_traceparent(request: &Request) -> Option<String> {
    let text = request.headers().get("traceparent")?.to_str().ok()?;
    is_traceparent(text).then(|| text.to_owned())
}

/// Converts messages to the broker's type. Those without a trace context get the request's.
pub(super) fn with_traceparent(
    messages: Vec<OutgoingMessage>,
    parent: Option<&String>,
) -> Vec<broker::OutgoingMessage> {
    let convert = |message: OutgoingMessage| {
        let mut message = broker::OutgoingMessage::from(message);
        message.content.traceparent = message.content.traceparent.or_else(|| parent.cloned());
        message
    };
    messages.into_iter().map(convert).collect()
}
