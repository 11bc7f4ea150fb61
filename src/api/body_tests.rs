#![allow(clippy::unwrap_used)]
use super::*;
use crate::dto::messages::{ReceiveRequest, SendRequest};
use crate::dto::queues::QueueConfig;
use crate::dto::sessions::SessionRequest;
use crate::dto::settlements::{SettlementAction, SettlementRequest};
use crate::dto::subscriptions::SubscriptionConfig;
use tertulia_broker as broker;

/// Code and first field of the problem with a body; `None` when it is valid.
fn wrong<T: DeserializeOwned + Validate>(body: &[u8]) -> Option<(String, String)> {
    let problem = decode::<T>(body).err()?;
    let field = problem.errors.map(|errors| errors[0].field.clone());
    Some((problem.code, field.unwrap_or_default()))
}

fn assert_wrong<T: DeserializeOwned + Validate>(body: &str, code: &str, field: &str) {
    assert_eq!(wrong::<T>(body.as_bytes()), Some((code.into(), field.into())), "{body}");
}

#[test]
fn what_is_not_json_is_malformed() {
    for body in ["", "{", "{]", "nul", "{\"messages\": []} x", "{\"messages\": [\"\\x\"]}"] {
        assert_wrong::<SendRequest>(body, "malformed", "");
    }
    assert_eq!(wrong::<SendRequest>(b"{\"messages\": \"\xff\"}").unwrap().0, "malformed");
    assert_wrong::<SendRequest>(&"[".repeat(10_000), "malformed", "");
    // A lone surrogate is JSON, but no text.
    let body = r#"{"messages": [{"body": "\ud800"}]}"#;
    assert_wrong::<SendRequest>(body, "validation", "messages[0].body");
    // A field is wrong, but the rest is no JSON either.
    assert_wrong::<SendRequest>(r#"{"messages": 5, "#, "malformed", "");
}

#[test]
fn a_wrong_shape_names_its_field() {
    let cases = [
        ("[]", ""),
        ("5", ""),
        ("null", ""),
        ("{}", "messages"),
        (r#"{"messages": null}"#, "messages"),
        (r#"{"messages": {}}"#, "messages"),
        (r#"{"mesages": []}"#, "mesages"),
        (r#"{"messages": [], "messages": []}"#, "messages"),
        (r#"{"messages": [{"body": "a"}, {"body": 5}]}"#, "messages[1].body"),
        (r#"{"messages": [{"body": null}]}"#, "messages[0].body"),
        (r#"{"messages": [{"bodi": "a"}]}"#, "messages[0].bodi"),
        (r#"{"messages": [{"body_base64": "a_b"}]}"#, "messages[0].body_base64"),
        (r#"{"messages": [{"body": "a", "attributes": {"k": 1}}]}"#, "messages[0].attributes.k"),
    ];
    for (body, field) in cases {
        assert_wrong::<SendRequest>(body, "validation", field);
    }
    assert_wrong::<SessionRequest>(r#"{"username": "a"}"#, "validation", "password");
    assert_wrong::<ReceiveRequest>(r#"{"max_messages": 1.5}"#, "validation", "max_messages");
    assert_wrong::<ReceiveRequest>(r#"{"max_messages": 4294967297}"#, "validation", "max_messages");
    assert_wrong::<ReceiveRequest>(r#"{"auto_ack": "yes"}"#, "validation", "auto_ack");
    assert_wrong::<QueueConfig>(r#"{"delay": 1}"#, "validation", "delay");
    assert_wrong::<QueueConfig>(r#"{"ordering": "fifo"}"#, "validation", "ordering");
    let repeated = r#"{"paused": true, "paused": false}"#;
    assert_wrong::<QueueConfig>(repeated, "validation", "paused");
    assert_wrong::<SubscriptionConfig>(repeated, "validation", "paused");
    assert_wrong::<SubscriptionConfig>(
        r#"{"start": "new", "start": "new"}"#,
        "validation",
        "start",
    );
    assert_wrong::<SubscriptionConfig>(r#"{"filter": {"key": "a"}}"#, "validation", "filter.key");
    assert_wrong::<SubscriptionConfig>(r#"{"replicas": 1}"#, "validation", "replicas");
    assert_wrong::<QueueConfig>(r#"{"lease_seconds": 4294967297}"#, "validation", "lease_seconds");
    assert_wrong::<QueueConfig>(r#"{"paused": 1}"#, "validation", "paused");
    assert_wrong::<QueueConfig>(r#"{"max_bytes": 1e-3}"#, "validation", "max_bytes");
}

#[test]
fn messages_have_one_body_and_bounded_attributes() {
    let of = |message: &str| format!(r#"{{"messages": [{{"body": ""}}, {message}]}}"#);
    assert_wrong::<SendRequest>(&of("{}"), "validation", "messages[1].body");
    let both = of(r#"{"body": "a", "body_base64": "YQ=="}"#);
    assert_wrong::<SendRequest>(&both, "validation", "messages[1].body_base64");
    let key = of(r#"{"body": "a", "attributes": {"a b": ""}}"#);
    assert_wrong::<SendRequest>(&key, "validation", "messages[1].attributes");
    let value = format!(r#"{{"body": "a", "attributes": {{"k": "{}"}}}}"#, "é".repeat(513));
    assert_wrong::<SendRequest>(&of(&value), "validation", "messages[1].attributes.k");
    let fine = format!(r#"{{"body_base64": "", "attributes": {{"k": "{}"}}}}"#, "é".repeat(512));
    assert_eq!(wrong::<SendRequest>(of(&fine).as_bytes()), None);
}

#[test]
fn a_message_is_due_by_a_delay_or_at_a_time() {
    use tertulia_broker::messages::send::Due;
    let of = |times: &str| format!(r#"{{"messages": [{{"body": "a"{times}}}]}}"#);
    let both = of(r#", "delay_seconds": 5, "deliver_at": "2026-01-02T03:04:05Z""#);
    assert_wrong::<SendRequest>(&both, "validation", "messages[0].deliver_at");
    let soon = of(r#", "deliver_at": "soon""#);
    assert_wrong::<SendRequest>(&soon, "validation", "messages[0].deliver_at");
    let at = r#", "deliver_at": "2026-01-02T04:04:05.678+01:00""#;
    for (times, due) in [
        ("", Due::Default),
        (r#", "delay_seconds": 0"#, Due::After(0)),
        (at, Due::At(1_767_323_045_678)),
    ] {
        let mut request = decode::<SendRequest>(of(times).as_bytes()).unwrap();
        let message = request.messages.pop().unwrap();
        assert_eq!(broker::OutgoingMessage::from(message).due, due, "{times}");
    }
}

#[test]
fn bodies_reach_the_broker_as_they_were_sent() {
    let body = r#"{"messages": [{"body": "é"}, {"body_base64": "AP8="}]}"#;
    let request = decode::<SendRequest>(body.as_bytes()).unwrap();
    let bodies: Vec<_> = request
        .messages
        .into_iter()
        .map(|m| broker::OutgoingMessage::from(m).content.body)
        .collect();
    let binary = broker::Body::Binary(bytes::Bytes::from_static(&[0, 255]));
    assert_eq!(bodies, [broker::Body::Text("é".into()), binary]);
}

#[test]
fn no_body_means_an_empty_one_where_every_field_is_optional() {
    assert_eq!(wrong::<ReceiveRequest>(b""), None);
    assert_eq!(wrong::<QueueConfig>(b""), None);
    assert_eq!(wrong::<QueueConfig>(b" null\n"), None);
    assert_wrong::<SettlementRequest>("", "validation", "ack");
    assert_wrong::<SessionRequest>("", "malformed", "");
}

#[test]
fn settlements_keep_their_order_and_may_name_a_receipt_twice() {
    let body = r#"{"release": [{"receipt": "c"}], "extend": [{"receipt": "b", "lease_seconds": 5}],
        "ack": ["a"]}"#;
    let (places, settlements) = decode::<SettlementRequest>(body.as_bytes()).unwrap().split();
    let actions: Vec<_> = places.iter().map(|place| place.action).collect();
    use SettlementAction::{Ack, Extend, Release};
    assert_eq!(actions, [Ack, Extend, Release]);
    for (place, settlement) in places.iter().zip(&settlements) {
        assert_eq!(place.receipt, settlement.receipt);
    }
    let twice = r#"{"ack": ["a", "b"], "release": [{"receipt": "x"}, {"receipt": "b"}]}"#;
    assert_eq!(decode::<SettlementRequest>(twice.as_bytes()).unwrap().split().1.len(), 4);
    let many =
        |n| serde_json::json!({ "ack": (0..n).map(|i| format!("r{i}")).collect::<Vec<_>>() });
    assert_eq!(wrong::<SettlementRequest>(many(1_000).to_string().as_bytes()), None);
    assert_wrong::<SettlementRequest>(&many(1_001).to_string(), "validation", "ack");
    let item = r#"{"extend": [{"receipt": "b", "lease_seconds": 0}]}"#;
    assert_wrong::<SettlementRequest>(item, "validation", "extend[0].lease_seconds");
}

#[test]
fn content_types_are_json_in_utf_8() {
    for fine in [
        "application/json",
        "Application/JSON; charset=UTF-8",
        "application/json;charset=\"utf-8\"",
    ] {
        assert!(is_json(fine), "{fine}");
    }
    for other in ["", "text/plain", "application/jsonx", "application/json; charset=latin1"] {
        assert!(!is_json(other), "{other}");
    }
}

#[tokio::test]
async fn answers_leave_absent_fields_out() {
    use crate::dto::messages::{ReceiveResponse, ReceivedMessage};
    let message = |body, receipt: Option<&str>| broker::ReceivedMessage {
        id: "m".into(),
        receipt: receipt.map(str::to_owned),
        content: broker::Content {
            body,
            content_type: "text/plain".into(),
            attributes: std::collections::BTreeMap::new(),
            routing_key: None,
            group: None,
            topic: None,
            died: None,
            traceparent: None,
        },
        sender: "alice".into(),
        sent_ms: 1_767_323_045_678,
        receive_count: 1,
        failure_count: 0,
        fence: 1,
        memory: None,
        lease_expires_ms: receipt.map(|_| 0),
        lease_remaining_ms: receipt.map(|_| 5),
    };
    let bytes = broker::Body::Binary(bytes::Bytes::from_static(&[0, 255]));
    let messages = vec![message(broker::Body::Text("é".into()), Some("r")), message(bytes, None)];
    let messages = messages.into_iter().map(ReceivedMessage::from).collect();
    let mut response = JsonResponse::ok(ReceiveResponse { messages }).etag("abc").into_response();
    assert_eq!((response.status(), response.content_type()), (StatusCode::OK, Some(JSON)));
    assert_eq!(response.header("etag"), Some("\"abc\""));
    let body = response.take_body().into_string().await.unwrap();
    let value: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert!(!body.contains("null"));
    let (first, second) = (&value["messages"][0], &value["messages"][1]);
    assert_eq!((&first["body"], first.get("body_base64")), (&"é".into(), None));
    assert_eq!(first["sent_at"], "2026-01-02T03:04:05.678Z");
    assert_eq!((&second["body_base64"], second.get("receipt")), (&"AP8=".into(), None));
    assert_eq!(Empty::begun().into_response().status(), StatusCode::ACCEPTED);
}
