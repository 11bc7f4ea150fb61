//! W3C Trace Context: the header `traceparent` of a send or a publish is kept with its messages.

use super::dto::messages::OutgoingMessage;
use poem::Request;
use tertulia_broker as broker;

/// The request's `traceparent`. One that is not of the standard's form is ignored, as the standard says.
pub(super) fn parse_traceparent(request: &Request) -> Option<String> {
    let text = request.headers().get("traceparent")?.to_str().ok()?;
    let is_hex = |part: &str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let lengths = text.split('-').map(|part| if is_hex(part) { part.len() } else { 0 });
    lengths.eq([2, 32, 16, 2]).then(|| text.to_owned())
}

/// Messages for the broker, each with the trace context of their request.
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
