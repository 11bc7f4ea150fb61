//! Request and response types for recurring schedules.

use super::messages::OutgoingMessage;
use super::non_null;
use super::objects::{non_null_object, non_null_string_map};
use super::scalars::{Base64, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::Object;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::limits;
use tertulia_broker::messages::schedules::{ScheduleChange, ScheduleInfo, ScheduledMessage};
use tertulia_broker::{self as broker, Body};

/// The settings of a schedule. `cron` and `message` are required to create one.
#[derive(Debug, Default, Object, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleConfig {
    /// When to send the message: a cron expression with the five fields minute, hour, day of month,
    /// month and day of week, or one of `@hourly`, `@daily`, `@weekly`, `@monthly` and `@yearly`.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// The IANA name of the time zone in which `cron` is evaluated, such as `Europe/Madrid`.
    /// Default: `UTC`.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// The message to send at each tick. An update replaces it as a whole. It is omitted in lists,
    /// and if you may not send to the queue or topic.
    #[serde(default, deserialize_with = "non_null_object")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<ScheduleMessage>,
    /// How late a tick may be sent after an outage, in seconds. A tick is also skipped once the
    /// next one is due. Default: 300.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub catch_up_seconds: Option<i32>,
    /// Whether ticks are skipped. Default: false.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub paused: Option<bool>,
}

impl Validate for ScheduleConfig {
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("cron", Constraint::Printable(1, limits::CRON_CHARS_MAX)),
        bound("time_zone", Constraint::Printable(1, limits::TIME_ZONE_CHARS_MAX)),
        bound(
            "catch_up_seconds",
            Constraint::Number(
                limits::CATCH_UP_SECONDS_MIN as i64,
                limits::CATCH_UP_SECONDS_MAX as i64,
            ),
        ),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("cron", self.cron.as_deref());
        violations.check_text::<Self>("time_zone", self.time_zone.as_deref());
        violations.check_nested("message", self.message.as_ref());
        violations.check_number::<Self>("catch_up_seconds", self.catch_up_seconds);
    }
}

impl From<ScheduleConfig> for ScheduleChange {
    fn from(config: ScheduleConfig) -> Self {
        let ScheduleConfig { cron, time_zone, message, catch_up_seconds, paused } = config;
        let catch_up_seconds = catch_up_seconds.map(i32::unsigned_abs);
        Self { cron, time_zone, catch_up_seconds, paused, message: message.map(Into::into) }
    }
}

/// The message of a schedule. Specify exactly one of `body` and `body_base64`. The body, attributes
/// and content type can total 16 KiB.
#[derive(Clone, Debug, Object, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleMessage {
    /// The message body as text.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// The message body as binary data, in standard, padded base64.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub body_base64: Option<Base64>,
    /// The media type of the body. Default: as for a message that you send.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// Key-value metadata that you define.
    #[serde(default, deserialize_with = "non_null_string_map::<_, { limits::ATTRIBUTES_MAX }>")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attributes: Option<BTreeMap<String, String>>,
    /// The types of the attributes, by key. Default: `String`.
    #[serde(default, deserialize_with = "non_null_string_map::<_, { limits::ATTRIBUTES_MAX }>")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attribute_types: Option<BTreeMap<String, String>>,
    /// The routing key that subscription filters match against.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
    /// The id of the message group. With `ordering: group`, runs of the schedule do not overlap.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub group_id: Option<String>,
    /// The priority, from 0 to 31. Default: 0.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// The delay from the send until the message is ready, in seconds. Default: the queue's
    /// `delay_seconds`.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub delay_seconds: Option<i32>,
    /// The time to live, in seconds from the send. Default: the retention period.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<i32>,
}

impl Validate for ScheduleMessage {
    const BOUNDS: &'static [Bound] =
        OutgoingMessage::BOUNDS.split_last_chunk::<2>().expect("it has more bounds").0;

    fn validate(&self, violations: &mut Violations) {
        OutgoingMessage::from(self.clone()).validate(violations);
    }
}

impl From<ScheduleMessage> for OutgoingMessage {
    fn from(message: ScheduleMessage) -> Self {
        Self {
            body: message.body,
            body_base64: message.body_base64,
            content_type: message.content_type,
            attributes: message.attributes,
            attribute_types: message.attribute_types,
            routing_key: message.routing_key,
            group_id: message.group_id,
            priority: message.priority,
            delay_seconds: message.delay_seconds,
            ttl_seconds: message.ttl_seconds,
            dedup_id: None,
            deliver_at: None,
            traceparent: None,
            aws_trace_header: None,
        }
    }
}

impl From<ScheduleMessage> for ScheduledMessage {
    fn from(message: ScheduleMessage) -> Self {
        let delay_seconds = message.delay_seconds;
        let ttl_seconds = message.ttl_seconds;
        let content = broker::OutgoingMessage::from(OutgoingMessage::from(message)).content;
        Self { content, delay_seconds, ttl_seconds }
    }
}

impl From<ScheduledMessage> for ScheduleMessage {
    fn from(ScheduledMessage { content, delay_seconds, ttl_seconds }: ScheduledMessage) -> Self {
        let is_default_type = content.content_type == content.body.default_content_type();
        let (body, body_base64) = match content.body {
            Body::Text(text) => (Some(text), None),
            Body::Binary(bytes) => (None, Some(Base64(bytes))),
        };
        let non_empty = |map: BTreeMap<String, String>| (!map.is_empty()).then_some(map);
        Self {
            body,
            body_base64,
            content_type: (!is_default_type).then_some(content.content_type),
            attributes: non_empty(content.attributes),
            attribute_types: non_empty(content.attribute_types),
            routing_key: content.routing_key,
            group_id: content.group,
            priority: (content.priority > 0).then_some(content.priority.into()),
            delay_seconds,
            ttl_seconds,
        }
    }
}

/// A recurring schedule.
#[derive(Debug, Object, Serialize)]
pub struct ScheduleView {
    /// The name of the schedule, unique within its queue or topic.
    pub name: String,
    /// The user in whose name the messages are sent: the last one who set anything but `paused`.
    pub sender: String,
    /// The status: `active`, `paused` or `suspended`. A schedule is suspended, and sends nothing,
    /// while its sender lacks a permission or its message would be rejected. New values may be added.
    pub status: String,
    /// A human-readable explanation of why the schedule is suspended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status_detail: Option<String>,
    /// The time of the next tick. Omitted while the schedule is paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_at: Option<Time>,
    /// The time at which the schedule was created.
    pub created_at: Time,
    /// The time at which the schedule last changed.
    pub updated_at: Time,
    /// The current version of the schedule. Pass it in `If-Match` to make a request conditional.
    pub etag: String,
    /// The settings. You can send this object back unchanged in a request.
    pub config: ScheduleConfig,
}

impl From<ScheduleInfo> for ScheduleView {
    fn from(ScheduleInfo { entry, message, suspension, next_ms }: ScheduleInfo) -> Self {
        let schedule = &entry.value;
        let paused = entry.value.timing.paused;
        let (status, status_detail) = match suspension {
            _ if paused => ("paused", None),
            Some(reason) => ("suspended", Some(reason)),
            None => ("active", None),
        };
        Self {
            name: entry.name,
            sender: schedule.sender_name.clone(),
            status: status.to_owned(),
            status_detail,
            next_at: next_ms.map(Time),
            created_at: Time(schedule.created_ms),
            updated_at: Time(schedule.updated_ms),
            etag: broker::etag(&entry.record),
            config: ScheduleConfig {
                cron: Some(schedule.timing.cron.clone()),
                time_zone: Some(schedule.timing.time_zone.clone()),
                message: message.map(Into::into),
                catch_up_seconds: schedule.timing.catch_up_seconds.try_into().ok(),
                paused: Some(paused),
            },
        }
    }
}

/// The schedules of a queue or topic.
#[derive(Debug, Object, Serialize)]
pub struct ScheduleList {
    /// All schedules, sorted by name, without their messages.
    pub items: Vec<ScheduleView>,
}
