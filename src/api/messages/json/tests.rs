#![allow(clippy::unwrap_used)]

use super::encode;
use proptest::prelude::*;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tertulia_api_types::messages::{ReceiveResponse, SendResponse};
use tertulia_api_types::publish::PublishResponse;

fn assert_same_as_serde_json(value: &impl Serialize) {
    let mut out = Vec::new();
    encode(value, &mut out).unwrap();
    assert_eq!(String::from_utf8(out).unwrap(), serde_json::to_string(value).unwrap());
}

/// Runs of plain text, so that some blocks need no escapes, between characters of all kinds.
fn any_text() -> impl Strategy<Value = String> {
    r#"([a-z]{0,70}([\x00-\x20"\\,/\x7f]{0,40}|\PC)){0,4}"#
}

fn any_value() -> impl Strategy<Value = Value> {
    let scalar = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        any_text().prop_map(Value::from),
    ];

    scalar.prop_recursive(3, 20, 4, |item| {
        prop_oneof![
            prop::collection::vec(item.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map(any_text(), item, 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #[test]
    fn strings_equal_those_of_serde_json(text in any_text()) {
        assert_same_as_serde_json(&text);
    }

    #[test]
    fn values_equal_those_of_serde_json(value in any_value()) {
        assert_same_as_serde_json(&value);
    }
}

#[test]
fn every_character_is_escaped_at_every_offset() {
    for character in ('\0'..='\u{100}').chain(['\u{2028}', char::MAX]) {
        for offset in 0..70 {
            let padding = "x".repeat(offset);
            assert_same_as_serde_json(&format!("{padding}{character}"));
            assert_same_as_serde_json(&format!("{character}{padding}"));
        }
        assert_same_as_serde_json(&character.to_string().repeat(70));
    }
}

#[test]
fn responses_equal_those_of_serde_json() {
    let time = "2026-01-02T03:04:05.678Z";
    let dead_letter = json!({
        "source_queue": "q", "reason": "poison", "dead_lettered_at": time, "receive_count": 1
    });
    let message = json!({
        "id": "a", "uuid": "b", "sequence_number": "1", "body": "{\"a\":1}", "body_base64": "AP8=",
        "content_type": "", "attributes": {}, "attribute_types": { "a": "Number", "b": "Binary" },
        "sender": "alice", "sent_at": time, "first_received_at": time, "receive_count": 1,
        "failure_count": 0, "suspect": true, "fencing_token": 1, "dead_letter": dead_letter
    });
    let settled = json!({ "action": "ack", "index": 0, "receipt": "r", "status": "done" });
    let settlements = json!({ "results": [settled], "failed_count": 0 });
    let received = json!({ "messages": [message, message], "settlements": settlements });
    assert_same_as_serde_json(&serde_json::from_value::<ReceiveResponse>(received).unwrap());

    let stored = json!({
        "index": 0, "status": "stored", "id": "a", "retryable": false, "matched_subscriptions": 1
    });
    let sent = json!({ "results": [stored], "failed_count": 0 });
    assert_same_as_serde_json(&serde_json::from_value::<SendResponse>(sent.clone()).unwrap());
    assert_same_as_serde_json(&serde_json::from_value::<PublishResponse>(sent).unwrap());
}

#[test]
fn unsupported_values_are_rejected() {
    assert!(encode(&(1, 2), &mut Vec::new()).is_err());
    assert!(encode(&Ok::<u8, u8>(1), &mut Vec::new()).is_err());
    assert!(encode(&BTreeMap::from([(1, 2)]), &mut Vec::new()).is_err());
}
