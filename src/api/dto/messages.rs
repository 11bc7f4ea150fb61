//! Request and response types for sending and receiving messages.

use super::non_null;
use super::objects::objects;
use super::scalars::{Base64, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use crate::problem::Problem;
use crate::trace::is_traceparent;
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::limits;
use tertulia_broker::messages::send::Due;
use tertulia_broker::{self as broker, Body, DeadLetterReason, SendStatus};
use tertulia_protocol::message::envelope::is_attribute_key;

/// A batch of 1 to 100 messages to send.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SendRequest {
    /// The messages to send. Each message is stored or rejected independently.
    #[serde(deserialize_with = "objects::<_, _, { limits::SEND_BATCH_MAX }>")]
    pub messages: Vec<OutgoingMessage>,
}

impl Validate for SendRequest {
    const BOUNDS: &'static [Bound] =
        &[bound("messages", Constraint::Items(1, limits::SEND_BATCH_MAX))];

    fn validate(&self, violations: &mut Violations) {
        violations.check_count::<Self>("messages", self.messages.len());
        if self.messages.len() <= limits::SEND_BATCH_MAX {
            violations.check_each("messages", &self.messages);
        }
    }
}

/// A message to send. Specify exactly one of `body` and `body_base64`.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OutgoingMessage {
    /// The message body as text. It can be an empty string.
    #[serde(default, deserialize_with = "non_null")]
    pub body: Option<String>,
    /// The message body as binary data, in standard, padded base64.
    #[serde(default, deserialize_with = "non_null")]
    pub body_base64: Option<Base64>,
    /// The media type of the body. Default: `text/plain;charset=utf-8` for `body` and
    /// `application/octet-stream` for `body_base64`.
    #[serde(default, deserialize_with = "non_null")]
    pub content_type: Option<String>,
    /// Key-value metadata that you define. Keys must match `[A-Za-z0-9._-]{1,128}`, and values can
    /// be up to 1024 bytes long.
    #[serde(
        default,
        deserialize_with = "super::objects::non_null_string_map::<_, { limits::ATTRIBUTES_MAX }>"
    )]
    pub attributes: Option<BTreeMap<String, String>>,
    /// The routing key that subscription filters match against: one or more segments separated by
    /// `.`.
    #[serde(default, deserialize_with = "non_null")]
    pub routing_key: Option<String>,
    /// The id of the message group. If `ordering` is `group`, messages in the same group are
    /// delivered in order, one at a time.
    #[serde(default, deserialize_with = "non_null")]
    pub group_id: Option<String>,
    /// A deduplication id. Messages sent with the same id within the queue's `dedup_window_seconds`
    /// are stored only once. It overrides the request's `Idempotency-Key` for this message.
    #[serde(default, deserialize_with = "non_null")]
    pub dedup_id: Option<String>,
    /// The delay before the message becomes ready, in seconds. It cannot exceed the queue's
    /// retention period. Default: the queue's `delay_seconds`.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<i32>,
    /// The time at which the message becomes ready. It cannot be combined with `delay_seconds`. A
    /// retry with the same `dedup_id` or `Idempotency-Key` must specify the same time.
    #[serde(default, deserialize_with = "non_null")]
    pub deliver_at: Option<Time>,
    /// The time to live, in seconds from now. It must be longer than the delay and cannot exceed
    /// the queue's retention period. Default: the retention period, counted from the time the
    /// message becomes ready.
    #[serde(default, deserialize_with = "non_null")]
    pub ttl_seconds: Option<i32>,
    /// The W3C Trace Context of this message. It overrides the request's `traceparent` header, and
    /// is ignored if it is malformed. Deduplication does not compare it, so a retry may have a
    /// different one.
    #[serde(default, deserialize_with = "non_null")]
    pub traceparent: Option<String>,
}

impl Validate for OutgoingMessage {
    const BOUNDS: &'static [Bound] = &[
        bound("body_base64", Constraint::Base64),
        bound("content_type", Constraint::Printable(1, limits::CONTENT_TYPE_CHARS_MAX)),
        bound(
            "attributes",
            Constraint::Map(limits::ATTRIBUTES_MAX, limits::ATTRIBUTE_VALUE_BYTES_MAX),
        ),
        bound("routing_key", Constraint::RoutingKey(limits::ROUTING_KEY_CHARS_MAX)),
        bound("group_id", Constraint::Text(1, limits::KEY_CHARS_MAX)),
        bound("dedup_id", Constraint::Text(1, limits::KEY_CHARS_MAX)),
        bound("delay_seconds", Constraint::Number(0, limits::DELAY_SECONDS_MAX as i64)),
        bound("ttl_seconds", Constraint::Number(1, limits::DELAY_SECONDS_MAX as i64)),
    ];

    fn validate(&self, violations: &mut Violations) {
        match (&self.body, &self.body_base64) {
            (Some(_), None) | (None, Some(_)) => {}
            (None, None) => {
                violations.add("body", "either body or body_base64 is required", "required")
            }
            (Some(_), Some(_)) => {
                violations.add(
                    "body_base64",
                    "specify either body or body_base64, not both",
                    "conflict",
                );
            }
        }
        violations.check_text::<Self>("content_type", self.content_type.as_deref());
        violations.check_map::<Self>("attributes", self.attributes.as_ref(), is_attribute_key);
        violations.check_text::<Self>("routing_key", self.routing_key.as_deref());
        violations.check_text::<Self>("group_id", self.group_id.as_deref());
        violations.check_text::<Self>("dedup_id", self.dedup_id.as_deref());
        violations.check_number::<Self>("delay_seconds", self.delay_seconds);
        violations.check_number::<Self>("ttl_seconds", self.ttl_seconds);
        if self.delay_seconds.is_some() && self.deliver_at.is_some() {
            violations.add(
                "deliver_at",
                "specify either delay_seconds or deliver_at, not both",
                "conflict",
            );
        }
    }
}

impl From<OutgoingMessage> for broker::OutgoingMessage {
    fn from(message: OutgoingMessage) -> Self {
        let body = match (message.body_base64, message.body) {
            (Some(bytes), _) => Body::Binary(bytes.0),
            (None, text) => Body::Text(text.unwrap_or_default()),
        };
        let due = match (message.deliver_at, message.delay_seconds) {
            (Some(at), _) => Due::At(at.0),
            (None, Some(seconds)) => Due::After(seconds),
            (None, None) => Due::Default,
        };
        let defaults = broker::Content::new(body);
        let content = broker::Content {
            content_type: message.content_type.unwrap_or(defaults.content_type),
            attributes: message.attributes.unwrap_or_default(),
            routing_key: message.routing_key,
            group: message.group_id,
            traceparent: message.traceparent.filter(|text| is_traceparent(text)),
            ..defaults
        };
        Self { content, dedup_id: message.dedup_id, due, ttl_seconds: message.ttl_seconds }
    }
}

/// How many replicas must persist a message before the send returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// A majority of the replicas.
    Quorum,
    /// A majority of the replicas. The send then waits up to 5 seconds for the remaining ones.
    All,
}

impl From<Durability> for broker::Durability {
    fn from(durability: Durability) -> Self {
        match durability {
            Durability::Quorum => Self::Quorum,
            Durability::All => Self::All,
        }
    }
}

/// The result of a send in which at least one message was stored.
#[derive(Debug, Object, Serialize)]
pub struct SendResponse {
    /// One result per message, in request order.
    pub results: Vec<SendResult>,
    /// The number of messages whose status is `failed` or `unknown`.
    pub failed_count: i32,
}

/// The result of sending one message.
#[derive(Debug, Object, Serialize)]
pub struct SendResult {
    /// The zero-based index of the message in the request.
    pub index: i32,
    /// The outcome. `stored`: the message is durably stored. `duplicate`: an earlier send with the
    /// same `dedup_id` or `Idempotency-Key` already stored it. `failed`: it will never be
    /// delivered. `unknown`: it may or may not be delivered. New values may be added.
    pub status: String,
    /// The id of the message. Present if the status is `stored` or `duplicate`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The number of replicas that had persisted the message when the response was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<i32>,
    /// The error code. Present if the status is `failed` or `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// A human-readable description of the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Whether sending the message again may succeed.
    pub retryable: bool,
}

impl SendResult {
    /// Returns the result for the message at `index`, and the error if the message is not known to
    /// be stored.
    #[must_use]
    pub fn new(index: usize, status: SendStatus) -> (Self, Option<Problem>) {
        let (status_name, problem) = match status {
            SendStatus::Stored { id, replicas, is_duplicate } => {
                let status_name = if is_duplicate { "duplicate" } else { "stored" };
                let stored = Self {
                    id: Some(id),
                    replicas: Some(replicas),
                    ..Self::with_status(index, status_name, false)
                };
                return (stored, None);
            }
            SendStatus::Failed(error) => ("failed", Problem::from(error)),
            SendStatus::Unknown(detail) => {
                let outcome = Some(broker::error::Outcome::Unknown);
                ("unknown", Problem { detail, ..Problem::not_enough_replicas(outcome) })
            }
        };
        let result = Self {
            code: Some(problem.code.clone()),
            detail: Some(problem.detail.clone()),
            ..Self::with_status(index, status_name, problem.retryable)
        };
        (result, Some(problem))
    }

    fn with_status(index: usize, status: &str, retryable: bool) -> Self {
        Self {
            index: i32::try_from(index).unwrap_or(i32::MAX),
            status: status.to_owned(),
            id: None,
            replicas: None,
            code: None,
            detail: None,
            retryable,
        }
    }
}

/// Options for receiving messages.
#[derive(Debug, Default, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReceiveRequest {
    /// The maximum number of messages to return. The response may contain fewer. Default: 1.
    #[serde(default, deserialize_with = "non_null")]
    pub max_messages: Option<i32>,
    /// With `ordering: group`, the maximum number of consecutive messages of one group. Process
    /// them in the order returned. The group is blocked until all their leases have ended. It
    /// cannot exceed 1 with `auto_ack`. Default: 1.
    #[serde(default, deserialize_with = "non_null")]
    pub max_per_group: Option<i32>,
    /// How long to wait for the first message (long polling), in seconds. Default: the queue's
    /// `wait_seconds`, or 0 for a subscription.
    #[serde(default, deserialize_with = "non_null")]
    pub wait_seconds: Option<i32>,
    /// The lease duration, in seconds. With 0, the lease expires on delivery, and its receipt works
    /// until the message is leased again. Default: the queue's `lease_seconds`.
    #[serde(default, deserialize_with = "non_null")]
    pub lease_seconds: Option<i32>,
    /// Whether to acknowledge the messages before returning them. They are then delivered at most
    /// once and have no receipt. Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub auto_ack: Option<bool>,
    /// The messages to receive: `ready` for ready messages, or `dead` for dead letters. Default:
    /// `ready`.
    #[serde(default, deserialize_with = "non_null")]
    pub from: Option<ReceiveFrom>,
}

/// The kind of messages to receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ReceiveFrom {
    /// Messages that are waiting to be received.
    Ready,
    /// Dead letters.
    Dead,
}

impl Validate for ReceiveRequest {
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("max_messages", Constraint::Number(1, limits::RECEIVE_BATCH_MAX as i64)),
        bound("max_per_group", Constraint::Number(1, limits::RECEIVE_BATCH_MAX as i64)),
        bound("wait_seconds", Constraint::Number(0, limits::WAIT_SECONDS_MAX as i64)),
        bound("lease_seconds", Constraint::Number(0, limits::LEASE_SECONDS_MAX as i64)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_number::<Self>("max_messages", self.max_messages);
        violations.check_number::<Self>("max_per_group", self.max_per_group);
        violations.check_number::<Self>("wait_seconds", self.wait_seconds);
        violations.check_number::<Self>("lease_seconds", self.lease_seconds);
    }
}

impl From<ReceiveRequest> for broker::ReceiveRequest {
    fn from(request: ReceiveRequest) -> Self {
        Self {
            max_messages: request.max_messages.unwrap_or(1),
            max_per_group: request.max_per_group.unwrap_or(1),
            wait_seconds: request.wait_seconds.unwrap_or(0),
            lease_seconds: request.lease_seconds,
            auto_ack: request.auto_ack.unwrap_or(false),
            from_dead: request.from == Some(ReceiveFrom::Dead),
            key: None,
        }
    }
}

/// The result of a receive request.
#[derive(Debug, Object, Serialize)]
pub struct ReceiveResponse {
    /// The received messages. Empty if no message was available.
    pub messages: Vec<ReceivedMessage>,
}

/// A received message. It has either `body` or `body_base64`, depending on how it was sent.
#[derive(Debug, Object, Serialize)]
pub struct ReceivedMessage {
    /// The unique id of the message.
    pub id: String,
    /// The receipt that you need to acknowledge the message, release it or extend its lease.
    /// Omitted only with `auto_ack`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipt: Option<String>,
    /// The message body, if it was sent as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// The message body in standard, padded base64, if it was sent as binary data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_base64: Option<Base64>,
    /// The media type of the body.
    pub content_type: String,
    /// Key-value metadata set by the sender.
    pub attributes: BTreeMap<String, String>,
    /// The routing key that subscription filters match against.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
    /// The id of the message group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_id: Option<String>,
    /// The username of the authenticated sender.
    pub sender: String,
    /// The time at which the message was sent.
    pub sent_at: Time,
    /// The approximate time at which the message was first received from this queue or
    /// subscription.
    pub first_received_at: Time,
    /// The number of times the message has been leased. If it is greater than 1, a consumer may
    /// already have processed the message.
    pub receive_count: i32,
    /// The number of leases that expired or were released as `failed`.
    pub failure_count: i32,
    /// A number that increases with every lease of the message. Store it with your result and
    /// reject writes that carry a lower token.
    pub fencing_token: i64,
    /// The time at which the lease expires, according to the node's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_expires_at: Option<Time>,
    /// The time left on the lease when the response was sent, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_remaining_ms: Option<i32>,
    /// The topic that the message was published to, if a subscription delivered it to this queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// Where and why the message was dead-lettered. Present only for dead letters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter: Option<DeadLetterInfo>,
    /// The W3C Trace Context `traceparent` that the message was sent with, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
}

/// Where and why a message was dead-lettered.
#[derive(Debug, Object, Serialize)]
pub struct DeadLetterInfo {
    /// The queue in which the message was dead-lettered. Empty if the request uses an API key that
    /// is limited to other names.
    pub source_queue: String,
    /// The cause. `max_failures`: the message reached the queue's failure limit. `poison`: a
    /// consumer released it as `poison`. `expired`: its time to live or retention period elapsed.
    /// New values may be added.
    pub reason: String,
    /// The `reason` that the consumer gave for the message's last failure, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The time at which the message was dead-lettered.
    pub dead_lettered_at: Time,
    /// The number of times the message had been received until then, including in any queue that
    /// dead-lettered it before.
    pub receive_count: i32,
    /// The approximate time of the first of those receives, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_received_at: Option<Time>,
}

impl From<broker::DeadLetterInfo> for DeadLetterInfo {
    fn from(info: broker::DeadLetterInfo) -> Self {
        let reason = match info.reason {
            DeadLetterReason::MaxFailures => "max_failures",
            DeadLetterReason::Poison => "poison",
            DeadLetterReason::Expired => "expired",
        };
        Self {
            source_queue: info.source,
            reason: reason.to_owned(),
            detail: info.last_error.and_then(|error| error.reason).map(|reason| reason.0),
            dead_lettered_at: Time(info.dead_lettered_ms),
            receive_count: i32::try_from(info.receive_count).unwrap_or(i32::MAX),
            first_received_at: info.first_received_ms.map(Time),
        }
    }
}

/// Splits a body into the `body` and `body_base64` fields. Exactly one of them is `Some`.
pub(super) fn split_body(body: Body) -> (Option<String>, Option<Base64>) {
    match body {
        Body::Text(text) => (Some(text), None),
        Body::Binary(bytes) => (None, Some(Base64(bytes))),
    }
}

impl From<broker::ReceivedMessage> for ReceivedMessage {
    fn from(message: broker::ReceivedMessage) -> Self {
        let content = message.content;
        let (body, body_base64) = split_body(content.body);
        Self {
            id: message.id,
            receipt: message.receipt,
            body,
            body_base64,
            content_type: content.content_type,
            attributes: content.attributes,
            sender: message.sender,
            sent_at: Time(message.sent_ms),
            first_received_at: Time(message.first_received_ms),
            receive_count: message.receive_count,
            failure_count: message.failure_count,
            fencing_token: message.fence,
            lease_expires_at: message.lease_expires_ms.map(Time),
            lease_remaining_ms: message.lease_remaining_ms,
            routing_key: content.routing_key,
            group_id: content.group,
            topic: content.topic,
            traceparent: content.traceparent,
            dead_letter: content.dead_letter.map(DeadLetterInfo::from),
        }
    }
}
