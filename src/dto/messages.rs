//! Request and response types for sending and receiving messages.

mod send;

pub use send::{Durability, OutgoingMessage, SendRequest, SendResponse, SendResult};

use super::non_null;
use super::objects::non_null_object;
use super::scalars::{Base64, Time, format_uuid};
use super::settlements::{SettlementRequest, SettlementResponse};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::limits;
use tertulia_broker::{self as broker, Body, DeadLetterReason};

/// Options for receiving messages.
#[derive(Debug, Default, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReceiveRequest {
    /// The maximum number of messages to return. The response may contain fewer. Default: 1.
    #[serde(default, deserialize_with = "non_null")]
    pub max_messages: Option<i32>,
    /// With `ordering: group`, the maximum number of consecutive messages of one group. Process
    /// them in the order returned. Later messages wait until all their leases have ended. It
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
    /// Leases to settle before receiving, which saves a request. Such a receive does not wait, so
    /// `wait_seconds` must be 0 or absent. If it fails with the outcome `unknown`, the settlements
    /// may have been recorded, and it is safe to send them again.
    #[serde(default, deserialize_with = "non_null_object")]
    pub settlements: Option<SettlementRequest>,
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
    const REPAIRS_VALUES: bool = true;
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
        violations.check_nested("settlements", self.settlements.as_ref());
        if self.settlements.is_some() && self.wait_seconds.is_some_and(|it| it > 0) {
            let message = "must be 0 or absent with settlements, because their results cannot \
                           wait; poll in a separate request";
            violations.add("wait_seconds", message, "conflict");
        }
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
    /// The results of the request's `settlements`. Present only if it had any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settlements: Option<SettlementResponse>,
}

/// A received message. It has either `body` or `body_base64`, depending on how it was sent.
#[derive(Debug, Object, Serialize)]
pub struct ReceivedMessage {
    /// The unique id of the message.
    pub id: String,
    /// The id that the message keeps when it is dead-lettered, moved or redriven.
    pub uuid: String,
    /// A decimal number that increases with the order of the messages in a group. It can exceed 64
    /// bits.
    pub sequence_number: String,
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
    /// The types of the attributes that are not plain strings. A `Binary` value is in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attribute_types: Option<BTreeMap<String, String>>,
    /// The routing key that subscription filters match against.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
    /// The id of the message group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_id: Option<String>,
    /// The priority of the message. Omitted if it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// The deduplication id that the sender specified, or that `content_dedup` derived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedup_id: Option<String>,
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
    /// The AWS X-Ray trace header that the message was sent with, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aws_trace_header: Option<String>,
    /// The time of the tick, if a schedule sent the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled_at: Option<Time>,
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
            uuid: format_uuid(message.uuid),
            sequence_number: message.sequence_number.to_string(),
            receipt: message.receipt,
            body,
            body_base64,
            content_type: content.content_type,
            attributes: content.attributes,
            attribute_types: Some(content.attribute_types).filter(|types| !types.is_empty()),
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
            priority: (content.priority > 0).then_some(i32::from(content.priority)),
            dedup_id: content.dedup_id,
            topic: content.topic,
            traceparent: content.traceparent,
            aws_trace_header: content.aws_trace_header,
            scheduled_at: content.scheduled_ms.map(Time),
            dead_letter: content.dead_letter.map(DeadLetterInfo::from),
        }
    }
}
