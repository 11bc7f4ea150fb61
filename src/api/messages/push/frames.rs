//! WebSocket frames. Request frames contain JSON and are validated like REST request bodies.
//! Response frames carry the same bodies and problems as REST responses.

use serde::de::{self, IgnoredAny, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;
use tertulia_api_common::dto::decode::decode;
use tertulia_api_common::dto::problem::Problem;
use tertulia_api_common::dto::validate::{Bound, Constraint, Validate, Violations, bound};
use tertulia_api_common::params::IdempotencyKey;
use tertulia_api_types::codes;
use tertulia_api_types::messages::{OutgoingMessage, ReceivedMessage, SendRequest};
use tertulia_api_types::objects::{non_null, objects};
use tertulia_api_types::scalars::Secret;
use tertulia_api_types::settlements::ReleaseOutcome;
use tertulia_base::limits;
use tertulia_base::names::{QueueName, SubscriptionName, TopicName};
use tertulia_broker::{SourceName, suggestions};

/// The maximum length of a string `ref`, in characters.
const REF_CHARS_MAX: usize = 128;

/// The `ref` of a request frame, which is echoed in the response.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Reference {
    Number(i64),
    Text(String),
}

/// Implemented manually because a derived untagged enum first buffers the whole value as a tree,
/// which can be many times the size of its text.
impl<'de> Deserialize<'de> for Reference {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ReferenceVisitor)
    }
}

struct ReferenceVisitor;

impl Visitor<'_> for ReferenceVisitor {
    type Value = Reference;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an integer or a string of at most {REF_CHARS_MAX} characters")
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<Reference, E> {
        Ok(Reference::Number(number))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Reference, E> {
        let too_large = |_| E::invalid_value(Unexpected::Unsigned(number), &self);
        i64::try_from(number).map(Reference::Number).map_err(too_large)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Reference, E> {
        match text.chars().count() {
            0..=REF_CHARS_MAX => Ok(Reference::Text(text.to_owned())),
            chars => Err(E::invalid_length(chars, &self)),
        }
    }
}

/// The fields that every request frame has.
#[derive(Deserialize)]
struct Envelope {
    #[serde(default, deserialize_with = "non_null")]
    op: Option<String>,
    #[serde(rename = "ref")]
    reference: Reference,
}

impl Validate for Envelope {
    fn validate(&self, _violations: &mut Violations) {}
}

/// An operation requested by a client.
pub(super) enum Op {
    Hello(Hello),
    Send(Send),
    Publish(Publish),
    Subscribe(Subscribe),
    Credit(Credit),
    Unsubscribe(Unsubscribe),
    Ack(Ack),
    Extend(Extend),
    Release(Release),
}

impl Op {
    /// Returns the messages that the operation sends or publishes.
    pub(super) fn messages(&self) -> &[OutgoingMessage] {
        match self {
            Self::Send(it) => &it.messages,
            Self::Publish(it) => &it.messages,
            _ => &[],
        }
    }
}

/// The values of `op` that [`parse`] accepts.
const OP_NAMES: &[&str] =
    &["hello", "send", "publish", "subscribe", "credit", "unsubscribe", "ack", "extend", "release"];

/// Parses a frame. Returns its `ref`, if it has a valid one, and the operation.
pub(super) fn parse(text: &str) -> (Option<Reference>, Result<Op, Problem>) {
    let envelope = match decode::<Envelope>(text.as_bytes()) {
        Ok(envelope) => envelope,
        Err(problem) => return (None, Err(problem)),
    };

    let op = match envelope.op.as_deref() {
        Some("hello") => decode_op(text, Op::Hello),
        Some("send") => decode_op(text, Op::Send),
        Some("publish") => decode_op(text, Op::Publish),
        Some("subscribe") => decode_op(text, Op::Subscribe),
        Some("credit") => decode_op(text, Op::Credit),
        Some("unsubscribe") => decode_op(text, Op::Unsubscribe),
        Some("ack") => decode_op(text, Op::Ack),
        Some("extend") => decode_op(text, Op::Extend),
        Some("release") => decode_op(text, Op::Release),
        Some(unknown) => {
            let message = format!("unknown operation; {}", suggestions::remedy(unknown, OP_NAMES));
            Err(Problem::invalid("op", message, "unknown"))
        }
        None => Err(Problem::invalid("op", "this field is required", "required")),
    };
    (Some(envelope.reference), op)
}

fn decode_op<T: Validate>(text: &str, op: impl Fn(T) -> Op) -> Result<Op, Problem> {
    decode(text.as_bytes()).map(op)
}

/// Defines a frame type with the given fields in addition to `op` and `ref`.
macro_rules! frame {
    ($name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty),* $(,)? }
        [$($bound:expr),*] |$this:ident, $violations:ident| $check:block
        $(repairs_values: $repairs:literal)?) => {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(super) struct $name {
            #[serde(rename = "op")]
            _op: IgnoredAny,
            #[serde(rename = "ref")]
            _ref: IgnoredAny,
            $($(#[$attribute])* pub(super) $field: $type,)*
        }

        impl Validate for $name {
            $(const REPAIRS_VALUES: bool = $repairs;)?
            const BOUNDS: &'static [Bound] = &[$($bound),*];

            fn validate(&self, $violations: &mut Violations) {
                let $this = self;
                $check
            }
        }
    };
}

const RECEIPT: Bound = bound("receipt", Constraint::Text(1, limits::RECEIPT_CHARS_MAX));
const CREDIT: Bound = bound("credit", Constraint::Number(1, limits::CREDIT_MAX as i64));
const LEASE_SECONDS: Bound =
    bound("lease_seconds", Constraint::Number(1, limits::LEASE_SECONDS_MAX as i64));
const EXTENSION_SECONDS: Bound =
    bound("lease_seconds", Constraint::Number(0, limits::LEASE_SECONDS_MAX as i64));

fn validate_queue(violations: &mut Violations, name: &str) {
    if let Err(error) = QueueName::parse(name) {
        violations.add("queue", error.to_string(), "name");
    }
}

fn validate_topic(violations: &mut Violations, name: &str) {
    if let Err(error) = TopicName::parse(name) {
        violations.add("topic", error.to_string(), "name");
    }
}

fn validate_batch(violations: &mut Violations, messages: &[OutgoingMessage]) {
    violations.check_count::<SendRequest>("messages", messages.len());
    if messages.len() <= limits::SEND_BATCH_MAX {
        violations.check_each("messages", messages);
    }
}

/// Validates the frame's equivalent of the `Idempotency-Key` header.
fn validate_key(violations: &mut Violations, key: Option<&str>) {
    if key.is_some_and(|key| !IdempotencyKey::is_valid(key.as_bytes())) {
        violations.add("idempotency_key", IdempotencyKey::error_message(), "pattern");
    }
}

/// Checks that the frame specifies either a queue, or a topic and a subscription.
fn validate_source(violations: &mut Violations, frame: &Subscribe) {
    let invalid_field = match (&frame.queue, &frame.topic, &frame.subscription) {
        (Some(_), None, None) | (None, Some(_), Some(_)) => None,
        (None, Some(_), None) => Some("subscription"),
        (None, None, Some(_)) => Some("topic"),
        (None, None, None) | (Some(_), _, _) => Some("queue"),
    };
    if let Some(field) = invalid_field {
        let message = "specify either `queue`, or both `topic` and `subscription`";
        violations.add(field, message.to_owned(), "required");
    }

    if let Some(name) = &frame.queue {
        validate_queue(violations, name);
    }
    if let Some(name) = &frame.topic {
        validate_topic(violations, name);
    }
    if let Some(Err(error)) = frame.subscription.as_deref().map(SubscriptionName::parse) {
        violations.add("subscription", error.to_string(), "name");
    }
}

impl Subscribe {
    /// Returns the message source. This is never `None` for a validated frame.
    pub(super) fn source(&self) -> Option<SourceName> {
        match (self.queue.clone(), self.topic.clone(), self.subscription.clone()) {
            (Some(name), None, None) => Some(SourceName::Queue(name)),
            (None, Some(topic), Some(name)) => Some(SourceName::Subscription { topic, name }),
            _ => None,
        }
    }
}

frame! {
    Hello { token: Secret } [] |_it, _violations| {}
}
frame! {
    Send {
        queue: String,
        #[serde(deserialize_with = "objects::<_, _, { limits::SEND_BATCH_MAX }>")]
        messages: Vec<OutgoingMessage>,
        #[serde(default, deserialize_with = "non_null")]
        idempotency_key: Option<String>,
    } [] |it, violations| {
        validate_queue(violations, &it.queue);
        validate_batch(violations, &it.messages);
        validate_key(violations, it.idempotency_key.as_deref());
    }
}
frame! {
    Publish {
        topic: String,
        #[serde(deserialize_with = "objects::<_, _, { limits::SEND_BATCH_MAX }>")]
        messages: Vec<OutgoingMessage>,
        #[serde(default, deserialize_with = "non_null")]
        idempotency_key: Option<String>,
    } [] |it, violations| {
        validate_topic(violations, &it.topic);
        validate_batch(violations, &it.messages);
        validate_key(violations, it.idempotency_key.as_deref());
    }
}
frame! {
    Subscribe {
        #[serde(default, deserialize_with = "non_null")]
        queue: Option<String>,
        #[serde(default, deserialize_with = "non_null")]
        topic: Option<String>,
        #[serde(default, deserialize_with = "non_null")]
        subscription: Option<String>,
        credit: i32,
        #[serde(default, deserialize_with = "non_null")]
        lease_seconds: Option<i32>,
    } [CREDIT, LEASE_SECONDS] |it, violations| {
        validate_source(violations, it);
        violations.check_number::<Self>("credit", Some(it.credit));
        violations.check_number::<Self>("lease_seconds", it.lease_seconds);
    }
}
frame! {
    Credit { consumer: String, credit: i32 } [CREDIT] |it, violations| {
        violations.check_number::<Self>("credit", Some(it.credit));
    }
}
frame! {
    Unsubscribe { consumer: String } [] |_it, _violations| {}
}
frame! {
    Ack {
        receipt: String,
        /// Whether the client goes on without the response, which may then come later.
        #[serde(default)]
        defer: bool,
    } [RECEIPT] |it, violations| {
        violations.check_text::<Self>("receipt", Some(&it.receipt));
    }
}
frame! {
    Extend { receipt: String, lease_seconds: i32 } [RECEIPT, EXTENSION_SECONDS] |it, violations| {
        violations.check_text::<Self>("receipt", Some(&it.receipt));
        violations.check_number::<Self>("lease_seconds", Some(it.lease_seconds));
    }
}
frame! {
    Release {
        receipt: String,
        #[serde(default, deserialize_with = "non_null")]
        outcome: Option<ReleaseOutcome>,
        #[serde(default, deserialize_with = "non_null")]
        delay_seconds: Option<f64>,
        #[serde(default, deserialize_with = "non_null")]
        reason: Option<String>,
    } [RECEIPT] |it, violations| {
        violations.check_text::<Self>("receipt", Some(&it.receipt));
    }
    repairs_values: true
}

/// The response to a request frame.
#[derive(Serialize)]
struct ResponseFrame<'a, T> {
    #[serde(rename = "ref", skip_serializing_if = "Option::is_none")]
    reference: Option<&'a Reference>,
    status: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a T>,
}

/// The result of a successful operation, which determines the response's status and body type.
pub(super) enum FrameResult {
    NoContent,
    Sent(tertulia_api_types::messages::SendResponse),
    Published(tertulia_api_types::publish::PublishResponse),
    Consumer(SubscribeResponse),
    Lease(tertulia_api_types::settlements::LeaseView),
}

/// The response body for `subscribe`.
#[derive(Serialize)]
pub(super) struct SubscribeResponse {
    pub(super) consumer: String,
}

/// Encodes a response frame.
pub(super) fn encode_response(
    reference: Option<&Reference>,
    result: &Result<FrameResult, Problem>,
) -> String {
    match result {
        Ok(FrameResult::NoContent) => {
            to_json(&ResponseFrame::<()> { reference, status: 204, body: None })
        }
        Ok(FrameResult::Sent(body)) => {
            to_json(&ResponseFrame { reference, status: 201, body: Some(body) })
        }
        Ok(FrameResult::Published(body)) => {
            to_json(&ResponseFrame { reference, status: 201, body: Some(body) })
        }
        Ok(FrameResult::Consumer(body)) => {
            to_json(&ResponseFrame { reference, status: 200, body: Some(body) })
        }
        Ok(FrameResult::Lease(body)) => {
            to_json(&ResponseFrame { reference, status: 200, body: Some(body) })
        }
        Err(problem) => {
            to_json(&ResponseFrame { reference, status: problem.body.status, body: Some(problem) })
        }
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("frames are always serializable")
}

/// Encodes a frame that delivers a message.
pub(super) fn encode_message(consumer: &str, message: &ReceivedMessage) -> String {
    #[derive(Serialize)]
    struct MessageFrame<'a> {
        event: &'static str,
        consumer: &'a str,
        message: &'a ReceivedMessage,
    }
    to_json(&MessageFrame { event: "message", consumer, message })
}

/// Encodes a frame that reports that the broker stopped a consumer.
pub(super) fn encode_ended(consumer: &str, problem: &Problem) -> String {
    #[derive(Serialize)]
    struct EndedFrame<'a> {
        event: &'static str,
        consumer: &'a str,
        problem: &'a Problem,
    }
    to_json(&EndedFrame { event: "ended", consumer, problem })
}

/// The frame that is sent when the node shuts down.
pub(super) const CLOSING: &str = r#"{"event":"closing"}"#;

/// Returns the problem for an operation that timed out and may or may not have taken effect.
pub(super) fn timeout_problem() -> Problem {
    Problem::not_enough_replicas(Some(tertulia_broker::error::Outcome::Unknown))
}

/// Returns the problem for a consumer name that does not exist on this connection.
pub(super) fn unknown_consumer() -> Problem {
    Problem::invalid(
        "consumer",
        "no such consumer on this connection; use the name returned by `subscribe`",
        "unknown",
    )
}

/// Returns the problem for an internal error.
pub(super) fn internal_error() -> Problem {
    Problem::new(codes::INTERNAL, "internal error")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the response to an otherwise valid frame with the given `ref`.
    fn response_to(reference: &str) -> String {
        let (reference, op) = parse(&format!(r#"{{"op":"hello","token":"t","ref":{reference}}}"#));
        encode_response(reference.as_ref(), &op.map(|_| FrameResult::NoContent))
    }

    #[test]
    fn ref_must_be_integer_or_short_string() {
        let text = |chars| format!(r#""{}""#, "ñ".repeat(chars));
        for valid in ["7", "-7", &text(REF_CHARS_MAX)] {
            assert_eq!(response_to(valid), format!(r#"{{"ref":{valid},"status":204}}"#));
        }
        for invalid in ["null", "1.5", "9223372036854775808", "{}", &text(REF_CHARS_MAX + 1)] {
            let response = response_to(invalid);
            assert!(response.starts_with(r#"{"status":422"#), "{response}");
            assert!(response.contains(r#""field":"ref""#), "{response}");
        }
    }

    #[test]
    fn release_accepts_huge_delay_and_truncated_reason() {
        let (_, op) = parse(
            r#"{"op":"release","ref":1,"receipt":"r","delay_seconds":1e999,"reason":"\ud83d"}"#,
        );
        let Ok(Op::Release(release)) = op else { panic!("the frame should be a valid release") };
        assert!(release.delay_seconds > Some(1e300));
        assert_eq!(release.reason.as_deref(), Some("\u{fffd}"));
    }

    /// A parser that built the array would fail on the out-of-range number and report `ref[0]`.
    #[test]
    fn array_ref_is_rejected_before_items_are_parsed() {
        let response = response_to("[1e999]");
        assert!(response.contains(r#""field":"ref""#), "{response}");
    }
}
