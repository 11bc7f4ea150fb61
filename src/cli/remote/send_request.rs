//! The HTTP request that sends messages, shared by single sends and line-by-line sends.

use super::asking::{Failed, RemoteBroker};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_client::Call;

/// Sends messages under a key. One that the user has not chosen is left out where the queue takes none.
pub(super) async fn post(
    broker: &mut RemoteBroker,
    path: &str,
    messages: &[&Value],
    (key, is_chosen): (&str, bool),
) -> Result<Value, Failed> {
    let body = Bytes::from(json!({ "messages": messages }).to_string());
    let keyed = Call { key: Some(key), ..Call::new(Method::POST, path, body) };
    let mut stored = broker.ask(&keyed, true, Duration::ZERO).await;
    if !is_chosen && stored.as_ref().is_err_and(Failed::wants_no_key) {
        // So a second try could store it twice.
        let bare = Call { key: None, ..keyed };
        stored = broker.ask(&bare, false, Duration::ZERO).await;
    }
    Ok(serde_json::from_slice(&stored?.body).unwrap_or_default())
}

/// A message that is this body: as text if it is text.
pub(super) fn body_of(bytes: Vec<u8>) -> Value {
    match String::from_utf8(bytes) {
        Ok(text) => json!({ "body": text }),
        Err(other) => json!({ "body_base64": STANDARD.encode(other.as_bytes()) }),
    }
}

/// A random idempotency key.
pub(super) fn fresh_key() -> String {
    URL_SAFE_NO_PAD.encode((&SystemRng as &dyn Rng).bytes::<16>())
}
