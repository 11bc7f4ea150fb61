//! Request and response types for sending messages.

use crate::non_null;
use crate::objects::{non_null_string_map, objects};
use crate::problem::Problem;
use crate::scalars::{Base64, Time, format_uuid};
use crate::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::limits;
use tertulia_broker::messages::send::Due;
use tertulia_broker::{self as broker, Body, SendStatus};
use tertulia_protocol::message::attributes::{DEFAULT_TYPE, check_type, is_attribute_key};
use tertulia_protocol::message::trace::is_traceparent;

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
    /// Key-value metadata that you define. A key consists of letters, digits, `.`, `_` and `-`, and
    /// can be up to 256 bytes long. The attributes count toward the size of the message.
    #[serde(default, deserialize_with = "non_null_string_map::<_, { limits::ATTRIBUTES_MAX }>")]
    pub attributes: Option<BTreeMap<String, String>>,
    /// The types of the attributes, by key: `String`, `Number` or `Binary`, optionally followed by
    /// a dot and a label that you define. A `Binary` value is given in standard, padded base64.
    /// Default: `String`.
    #[serde(default, deserialize_with = "non_null_string_map::<_, { limits::ATTRIBUTES_MAX }>")]
    pub attribute_types: Option<BTreeMap<String, String>>,
    /// The routing key that subscription filters match against: one or more segments separated by
    /// `.`.
    #[serde(default, deserialize_with = "non_null")]
    pub routing_key: Option<String>,
    /// The id of the message group. If `ordering` is `group`, messages in the same group are
    /// delivered in order, one at a time. If it is `fair`, the group is a tenant, and its backlog
    /// does not delay other groups.
    #[serde(default, deserialize_with = "non_null")]
    pub group_id: Option<String>,
    /// The priority, from 0 to 31. Ready messages with a higher priority are delivered first, but a
    /// message never overtakes an earlier one in an ordered group. Default: 0.
    #[serde(default, deserialize_with = "non_null")]
    pub priority: Option<i32>,
    /// A deduplication id. Messages sent with the same id within the queue's `dedup_window_seconds`
    /// are stored only once. It overrides the request's `Idempotency-Key` for this message. The
    /// queue's `dedup_scope` determines which messages are compared.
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
    /// The AWS X-Ray trace header of this message. Deduplication does not compare it.
    #[serde(default, deserialize_with = "non_null")]
    pub aws_trace_header: Option<String>,
}

impl Validate for OutgoingMessage {
    const BOUNDS: &'static [Bound] = &[
        bound("body_base64", Constraint::Base64),
        bound("content_type", Constraint::Printable(1, limits::CONTENT_TYPE_CHARS_MAX)),
        bound("attributes", Constraint::Map(limits::ATTRIBUTES_MAX, usize::MAX)),
        bound("routing_key", Constraint::RoutingKey(limits::ROUTING_KEY_CHARS_MAX)),
        bound("group_id", Constraint::Text(1, limits::KEY_CHARS_MAX)),
        bound("priority", Constraint::Number(0, limits::PRIORITY_MAX as i64)),
        bound("delay_seconds", Constraint::Number(0, limits::DELAY_SECONDS_MAX as i64)),
        bound("ttl_seconds", Constraint::Number(1, limits::DELAY_SECONDS_MAX as i64)),
        // The message of a schedule has all fields but these two.
        bound("dedup_id", Constraint::Text(1, limits::KEY_CHARS_MAX)),
        bound("aws_trace_header", Constraint::Printable(1, limits::AWS_TRACE_HEADER_CHARS_MAX)),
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
        for (key, type_name) in self.attribute_types.iter().flatten() {
            let message = match self.attributes.as_ref().and_then(|it| it.get(key)) {
                Some(value) => check_type(type_name, value).err().map(|error| error.to_string()),
                None => Some("is not in attributes; add it there, or remove its type".to_owned()),
            };
            if let Some(message) = message {
                let key: String = key.chars().take(40).collect();
                violations.add("attribute_types", format!("attribute {key:?} {message}"), "type");
            }
        }
        violations.check_text::<Self>("aws_trace_header", self.aws_trace_header.as_deref());
        violations.check_text::<Self>("routing_key", self.routing_key.as_deref());
        violations.check_text::<Self>("group_id", self.group_id.as_deref());
        violations.check_number::<Self>("priority", self.priority);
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
        let mut attribute_types = message.attribute_types.unwrap_or_default();
        attribute_types.retain(|_, type_name| type_name != DEFAULT_TYPE);
        let defaults = broker::Content::new(body);
        let content = broker::Content {
            content_type: message.content_type.unwrap_or(defaults.content_type),
            attributes: message.attributes.unwrap_or_default(),
            attribute_types,
            routing_key: message.routing_key,
            group: message.group_id,
            priority: message.priority.and_then(|it| u8::try_from(it).ok()).unwrap_or_default(),
            traceparent: message.traceparent.filter(|text| is_traceparent(text)),
            aws_trace_header: message.aws_trace_header,
            ..defaults
        };
        Self {
            content,
            dedup_id: message.dedup_id,
            ignores_mismatch: false,
            due,
            ttl_seconds: message.ttl_seconds,
        }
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
    /// The id that the message keeps when it is dead-lettered, moved or redriven. Present with `id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// A decimal number that increases with the order of the messages in a group. Present with `id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence_number: Option<String>,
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
    pub fn new(index: usize, status: SendStatus) -> (Self, Option<Problem>) {
        let (status_name, problem) = match status {
            SendStatus::Stored { id, uuid, sequence_number, replicas, is_duplicate } => {
                let status_name = if is_duplicate { "duplicate" } else { "stored" };
                let stored = Self {
                    id: Some(id),
                    uuid: Some(format_uuid(uuid)),
                    sequence_number: Some(sequence_number.to_string()),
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
            uuid: None,
            sequence_number: None,
            replicas: None,
            code: None,
            detail: None,
            retryable,
        }
    }
}
