//! The exported form of messages. Backup files contain these types as JSON, so a field must never be
//! renamed or removed, and a new one must be optional.

use super::definitions::exported;
use crate::failure::{FailureKind, LastError};
use crate::message::attributes::check_type;
use crate::message::envelope::{self, Body, DeadLetterInfo, DeadLetterReason, Reason};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{MESSAGE_BYTES_MAX, PRIORITY_MAX};
use tertulia_base::names::SubscriptionName;

/// The value in the exported form, or the reason why it is invalid.
pub type Parsed<T> = Result<T, String>;

/// The latest time that can be imported, in ms: the end of the year 9999.
const TIME_MS_MAX: u64 = 253_402_300_799_999;
const DEAD_LETTER_REASONS: [DeadLetterReason; 3] =
    [DeadLetterReason::MaxFailures, DeadLetterReason::Poison, DeadLetterReason::Expired];
const FAILURE_KINDS: [FailureKind; 4] = [
    FailureKind::Released,
    FailureKind::LeaseExpired,
    FailureKind::Disconnected,
    FailureKind::Unknown,
];

exported! {
    /// An unsettled or kept message. All times are in ms since the Unix epoch.
    pub struct Message {
        /// The time and the counter that order the message. Ties keep the order of the backup.
        order: (u64, u32),
        sender: String,
        sent_at_ms: u64,
        content: Content,
        ..
        /// When a link put the message into its queue.
        queued_at_ms: Option<u64>,
        due_at_ms: Option<u64>,
        /// The end of the message's TTL.
        expires_at_ms: Option<u64>,
        /// Whether a topic keeps the message for replay.
        kept: bool,
        /// In a topic, one for each subscription that has not settled the message. In a queue, one
        /// if the message has been leased.
        deliveries: Vec<Delivery>,
        /// Identifies a message that may have been moved here. An import ignores it.
        moved_id: Option<String>,
    }

    pub struct Delivery {
        ..
        subscription: Option<String>,
        receive_count: u32,
        failure_count: u32,
        /// The end of the backoff in a subscription. In a queue, that is the message's due time.
        retry_at_ms: Option<u64>,
        /// Set if the message is dead.
        dead_reason: Option<String>,
        last_error: Option<Failure>,
    }

    /// Has either `body` or `body_base64`.
    pub struct Content {
        ..
        body: Option<String>,
        body_base64: Option<String>,
        /// Whether `body_base64` holds a text body, which would be much longer as a JSON string.
        is_text: bool,
        content_type: Option<String>,
        attributes: BTreeMap<String, String>,
        attribute_types: BTreeMap<String, String>,
        routing_key: Option<String>,
        group_id: Option<String>,
        priority: u8,
        dedup_id: Option<String>,
        /// In hexadecimal.
        uuid: Option<String>,
        scheduled_at_ms: Option<u64>,
        topic: Option<String>,
        /// Set if the message was moved to its queue as a dead letter.
        dead_letter: Option<DeadLetter>,
        traceparent: Option<String>,
        aws_trace_header: Option<String>,
        subject: Option<String>,
        /// Set if the SQS API delivers the message in an SNS envelope.
        notification: Option<Notification>,
    }

    /// Describes the publish that a link has copied.
    pub struct Notification {
        subscription: String,
        /// In hexadecimal.
        uuid: String,
        order: (u64, u32),
        published_at_ms: u64,
        ..
    }

    pub struct DeadLetter {
        source: String,
        reason: String,
        dead_lettered_at_ms: u64,
        receive_count: u32,
        ..
        first_received_at_ms: Option<u64>,
        last_error: Option<Failure>,
    }

    pub struct Failure {
        kind: String,
        ..
        reason: Option<String>,
    }
}

/// Returns the exported name of a dead-letter reason.
pub fn reason_name(reason: DeadLetterReason) -> &'static str {
    match reason {
        DeadLetterReason::MaxFailures => "max_failures",
        DeadLetterReason::Poison => "poison",
        DeadLetterReason::Expired => "expired",
    }
}

/// The inverse of [`reason_name`].
pub fn parse_reason(name: &str) -> Parsed<DeadLetterReason> {
    let found = DEAD_LETTER_REASONS.into_iter().find(|it| reason_name(*it) == name);
    found.ok_or_else(|| "a dead-letter reason must be max_failures, poison or expired".to_owned())
}

fn kind_name(kind: FailureKind) -> &'static str {
    match kind {
        FailureKind::Released => "released",
        FailureKind::LeaseExpired => "lease_expired",
        FailureKind::Disconnected => "disconnected",
        FailureKind::Unknown => "unknown",
    }
}

/// Decodes exactly `N` bytes. The error names `field`.
pub fn parse_hex<const N: usize>(field: &str, text: &str) -> Parsed<[u8; N]> {
    let bytes = base16ct::lower::decode_vec(text).ok().and_then(|it| it.try_into().ok());
    bytes.ok_or_else(|| format!("`{field}` must be {} lowercase hexadecimal digits", 2 * N))
}

/// Rejects times, in ms since the Unix epoch, that are after the year 9999.
pub fn check_times(times: impl IntoIterator<Item = Option<u64>>) -> Parsed<()> {
    if times.into_iter().flatten().all(|ms| ms <= TIME_MS_MAX) {
        Ok(())
    } else {
        Err("a time is after the year 9999; give it in ms since 1970".to_owned())
    }
}

/// Returns by how many bytes escapes lengthen text in a JSON string.
pub fn escape_bytes(text: &str) -> usize {
    let added = |byte: u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
        0..0x20 => 5,
        _ => 0,
    };
    text.bytes().map(added).sum()
}

/// Returns whether text is shorter in base64 than as a JSON string.
fn prefers_base64(text: &str) -> bool {
    text.len() > 1_024 && escape_bytes(text) > text.len() / 3
}

impl From<LastError> for Failure {
    fn from(LastError { kind, reason }: LastError) -> Self {
        Self { kind: kind_name(kind).to_owned(), reason: reason.map(|it| it.0) }
    }
}

impl From<Failure> for LastError {
    fn from(Failure { kind, reason }: Failure) -> Self {
        let kind = FAILURE_KINDS.into_iter().find(|it| kind_name(*it) == kind);
        Self { kind: kind.unwrap_or(FailureKind::Unknown), reason: reason.map(Reason) }
    }
}

impl From<DeadLetterInfo> for DeadLetter {
    fn from(info: DeadLetterInfo) -> Self {
        let DeadLetterInfo {
            source,
            reason,
            dead_lettered_ms,
            last_error,
            receive_count,
            first_received_ms,
        } = info;
        Self {
            source,
            reason: reason_name(reason).to_owned(),
            dead_lettered_at_ms: dead_lettered_ms,
            receive_count,
            first_received_at_ms: first_received_ms,
            last_error: last_error.map(Failure::from),
        }
    }
}

impl DeadLetter {
    fn parse(self) -> Parsed<DeadLetterInfo> {
        check_times([Some(self.dead_lettered_at_ms), self.first_received_at_ms])?;
        Ok(DeadLetterInfo {
            source: self.source,
            reason: parse_reason(&self.reason)?,
            dead_lettered_ms: self.dead_lettered_at_ms,
            last_error: self.last_error.map(LastError::from),
            receive_count: self.receive_count,
            first_received_ms: self.first_received_at_ms,
        })
    }
}

impl From<envelope::Notification> for Notification {
    fn from(notification: envelope::Notification) -> Self {
        let envelope::Notification { subscription, uuid, hlc, published_ms } = notification;
        Self {
            subscription,
            uuid: base16ct::lower::encode_string(&uuid),
            order: (hlc.wall_ms, hlc.logical),
            published_at_ms: published_ms,
        }
    }
}

impl Notification {
    fn parse(self) -> Parsed<envelope::Notification> {
        let (wall_ms, logical) = self.order;
        check_times([Some(wall_ms), Some(self.published_at_ms)])?;
        SubscriptionName::parse(&self.subscription)
            .map_err(|error| format!("`notification.subscription` is invalid: {error}"))?;
        Ok(envelope::Notification {
            subscription: self.subscription,
            uuid: parse_hex("notification.uuid", &self.uuid)?,
            hlc: Hlc { wall_ms, logical, node: NodeId(0) },
            published_ms: self.published_at_ms,
        })
    }
}

impl From<envelope::Content> for Content {
    fn from(content: envelope::Content) -> Self {
        let envelope::Content {
            body,
            content_type,
            attributes,
            attribute_types,
            routing_key,
            group,
            priority,
            dedup_id,
            first_id,
            scheduled_ms,
            topic,
            dead_letter,
            traceparent,
            aws_trace_header,
            subject,
            notification,
        } = content;

        let content_type = Some(content_type).filter(|it| it != body.default_content_type());
        let (body, body_base64, is_text) = match body {
            Body::Text(text) if prefers_base64(&text) => (None, Some(STANDARD.encode(text)), true),
            Body::Text(text) => (Some(text), None, false),
            Body::Binary(bytes) => (None, Some(STANDARD.encode(bytes)), false),
        };

        Self {
            body,
            body_base64,
            is_text,
            content_type,
            attributes,
            attribute_types,
            routing_key,
            group_id: group,
            priority,
            dedup_id,
            uuid: first_id.map(|id| base16ct::lower::encode_string(&id)),
            scheduled_at_ms: scheduled_ms,
            topic,
            dead_letter: dead_letter.map(DeadLetter::from),
            traceparent,
            aws_trace_header,
            subject,
            notification: notification.map(|it| Notification::from(*it)),
        }
    }
}

impl Content {
    /// Checks only what the broker relies on. No setting applies, because it may have changed since
    /// the message was sent.
    pub fn parse(self) -> Parsed<envelope::Content> {
        let body = match (self.body, self.body_base64.map(|it| STANDARD.decode(it))) {
            (Some(text), None) => Body::Text(text),
            (None, Some(Ok(bytes))) if self.is_text => {
                Body::Text(String::from_utf8(bytes).map_err(|_| "the text body must be UTF-8")?)
            }
            (None, Some(Ok(bytes))) => Body::Binary(bytes.into()),
            _ => return Err("either body or body_base64 is required, in padded base64".to_owned()),
        };

        for (key, type_name) in &self.attribute_types {
            let value = self.attributes.get(key).map_or("", String::as_str);
            check_type(type_name, value).map_err(|error| format!("an attribute {error}"))?;
        }
        check_times([self.scheduled_at_ms])?;

        let content = envelope::Content {
            content_type: self.content_type.unwrap_or_else(|| body.default_content_type().into()),
            body,
            attributes: self.attributes,
            attribute_types: self.attribute_types,
            routing_key: self.routing_key,
            group: self.group_id,
            priority: self.priority,
            dedup_id: self.dedup_id,
            first_id: self.uuid.map(|it| parse_hex("uuid", &it)).transpose()?,
            scheduled_ms: self.scheduled_at_ms,
            topic: self.topic,
            dead_letter: self.dead_letter.map(DeadLetter::parse).transpose()?,
            traceparent: self.traceparent,
            aws_trace_header: self.aws_trace_header,
            subject: self.subject,
            notification: self.notification.map(Notification::parse).transpose()?.map(Box::new),
        };

        if content.priority > PRIORITY_MAX || content.size() > MESSAGE_BYTES_MAX as usize {
            return Err(format!(
                "a message must have a priority of at most {PRIORITY_MAX}, \
                 and at most {MESSAGE_BYTES_MAX} bytes"
            ));
        }
        Ok(content)
    }
}
