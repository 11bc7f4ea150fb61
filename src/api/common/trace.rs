//! W3C Trace Context: each message is stored with its own `traceparent`, or else with the header of
//! the request that sent it.

use crate::dto::convert::IntoBroker;
use poem::Request;
use poem::http::HeaderName;
use tertulia_api_types::messages::OutgoingMessage;
use tertulia_broker as broker;
use tertulia_protocol::message::trace::is_traceparent;

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Returns the request's `traceparent` header, if it is well-formed.
pub fn parse_traceparent(request: &Request) -> Option<String> {
    let text = request.headers().get(TRACEPARENT)?.to_str().ok()?;
    is_traceparent(text).then(|| text.to_owned())
}

/// Converts messages to the broker's type. Those without a trace context get the request's.
pub fn with_traceparent(
    messages: Vec<OutgoingMessage>,
    parent: Option<&String>,
) -> Vec<broker::OutgoingMessage> {
    let convert = |message: OutgoingMessage| {
        let mut message = message.into_broker();
        message.content.traceparent = message.content.traceparent.or_else(|| parent.cloned());
        message
    };
    messages.into_iter().map(convert).collect()
}
