//! The HTTP request that sends messages, shared by single sends and line-by-line sends.

use super::broker::{RemoteBroker, RequestError};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_client::Call;

/// Sends messages with an idempotency key. If the queue has deduplication turned off and the user
/// did not supply the key, sends the messages again without it.
pub(super) async fn post(
    broker: &mut RemoteBroker,
    path: &str,
    messages: &[&Value],
    (key, is_explicit): (&str, bool),
) -> Result<Value, RequestError> {
    let body = Bytes::from(json!({ "messages": messages }).to_string());
    let keyed = Call { idempotency_key: Some(key), ..Call::new(Method::POST, path, body) };
    let mut result = broker.call(&keyed, true, Duration::ZERO).await;
    if !is_explicit && result.as_ref().is_err_and(RequestError::is_dedup_disabled) {
        // This call is not retried: without a key, a retry could store the messages twice.
        let unkeyed = Call { idempotency_key: None, ..keyed };
        result = broker.call(&unkeyed, false, Duration::ZERO).await;
    }
    Ok(serde_json::from_slice(&result?.body).unwrap_or_default())
}

/// Builds a message with `body` if the bytes are valid UTF-8, and with `body_base64` otherwise.
pub(super) fn message_from_bytes(bytes: Vec<u8>) -> Value {
    match String::from_utf8(bytes) {
        Ok(text) => json!({ "body": text }),
        Err(error) => json!({ "body_base64": STANDARD.encode(error.as_bytes()) }),
    }
}

/// Returns a random idempotency key.
pub(super) fn random_key() -> String {
    URL_SAFE_NO_PAD.encode((&SystemRng as &dyn Rng).bytes::<16>())
}
