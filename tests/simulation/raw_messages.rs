//! Clients describe every send as a batch, so that the checkers know only one form. This module
//! converts a batch of one message for the routes that take a raw body.

use serde_json::Value;

const RAW_ROUTE: &str = "/raw-messages";

/// Returns the end of the path for a single message. It alternates with `number`.
pub fn alternating_route(number: u64) -> &'static str {
    if number.is_multiple_of(2) { RAW_ROUTE } else { "/messages" }
}

/// The parts of an HTTP request that depend on the route.
pub struct Encoded {
    /// The path and query.
    pub target: String,
    pub content_type: Option<&'static str>,
    pub body: String,
}

/// Encodes any request. `body` is null if there is none.
pub fn encode(target: &str, body: &Value) -> Encoded {
    let mut target = target.to_owned();
    if body.is_null() {
        return Encoded { target, content_type: None, body: String::new() };
    }
    if !target.contains(RAW_ROUTE) {
        return Encoded { target, content_type: Some("application/json"), body: body.to_string() };
    }
    let mut message = body["messages"][0].as_object().unwrap().clone();
    let body = unquoted(&message.remove("body").unwrap());
    for pair in message.iter().flat_map(|(name, value)| query_pairs(name, value)) {
        let separator = if target.contains('?') { '&' } else { '?' };
        target.push(separator);
        target.push_str(&pair);
    }
    Encoded { target, content_type: None, body }
}

fn query_pairs(name: &str, value: &Value) -> Vec<String> {
    match value.as_object() {
        Some(entries) => {
            let singular = name.trim_end_matches('s');
            entries.iter().map(|(key, it)| format!("{singular}={key}={}", unquoted(it))).collect()
        }
        None => vec![format!("{name}={}", unquoted(value))],
    }
}

fn unquoted(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
