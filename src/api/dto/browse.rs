//! Messages that are looked at, and what people do about many at once.

use super::messages::{DeadLetterInfo, split_body};
use super::objects::non_null_list;
use super::scalars::{Base64, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use super::{non_null, page};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::limits;
use tertulia_broker::messages::browse;
use tertulia_broker::messages::redrive::{RedriveReport, Selection};
use tertulia_broker::messages::send::Due;
use tertulia_broker::messages::stats::{self, SyncState};

/// What a message is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum MessageState {
    /// It waits to be received, or for an older one of its group.
    Ready,
    /// Somebody has it.
    Leased,
    /// It is not due yet.
    Delayed,
    /// It is a dead letter.
    Dead,
}

impl From<MessageState> for browse::MessageStatus {
    fn from(state: MessageState) -> Self {
        match state {
            MessageState::Ready => Self::Ready,
            MessageState::Leased => Self::Leased,
            MessageState::Delayed => Self::Delayed,
            MessageState::Dead => Self::Dead,
        }
    }
}

/// What else a list of messages shall show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum MessageInclude {
    /// The bodies.
    Body,
}

/// A message that was looked at; nothing about it has changed.
#[derive(Debug, Object, Serialize)]
pub struct BrowsedMessage {
    /// Names the message.
    pub id: String,
    /// The body, if it was sent as text and is asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// The body, if it was sent as bytes and is asked for: standard base64 with padding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_base64: Option<Base64>,
    /// What the body is.
    pub content_type: String,
    /// The sender's words about it.
    pub attributes: BTreeMap<String, String>,
    /// Words by which filters choose.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
    /// Its group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_id: Option<String>,
    /// Who sent it: the authenticated name.
    pub sender: String,
    /// When it was sent.
    pub sent_at: Time,
    /// Leases so far.
    pub receive_count: i32,
    /// Leases that expired or were released as failed.
    pub failure_count: i32,
    /// `ready`, `leased`, `delayed` or `dead`. More may come.
    pub state: String,
    /// When a delayed one is due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_at: Option<Time>,
    /// Who has a leased one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leased_by: Option<String>,
    /// When the lease of a leased one ends, by the node's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_expires_at: Option<Time>,
    /// The topic that it was published to, when it came by a link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// Where and why it died, if it did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter: Option<DeadLetterInfo>,
    /// The header `traceparent` of the request that sent it, if that had one (W3C Trace Context).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// Why it is or is not handed out, for people.
    pub explanation: String,
}

impl BrowsedMessage {
    /// A message, with its body if that is asked for.
    #[must_use]
    pub fn new(message: browse::BrowsedMessage, include_body: bool) -> Self {
        let content = message.content;
        let (body, body_base64) =
            if include_body { split_body(content.body) } else { (None, None) };
        let state = match message.state {
            browse::MessageStatus::Ready => "ready",
            browse::MessageStatus::Leased => "leased",
            browse::MessageStatus::Delayed => "delayed",
            browse::MessageStatus::Dead => "dead",
        };
        Self {
            id: message.id,
            body,
            body_base64,
            content_type: content.content_type,
            attributes: content.attributes,
            routing_key: content.routing_key,
            group_id: content.group,
            sender: message.sender,
            sent_at: Time(message.sent_ms),
            receive_count: message.receive_count,
            failure_count: message.failure_count,
            state: state.to_owned(),
            ready_at: message.ready_ms.map(Time),
            leased_by: message.leased_by,
            lease_expires_at: message.lease_expires_ms.map(Time),
            topic: content.topic,
            traceparent: content.traceparent,
            dead_letter: content.dead_letter.map(DeadLetterInfo::from),
            explanation: message.explanation,
        }
    }
}

page!(
    /// Messages, in dispatch order.
    MessagePage of BrowsedMessage
);

/// What a purge has done.
#[derive(Debug, Object, Serialize)]
pub struct PurgeResult {
    /// Messages that were taken out.
    pub purged_count: i64,
    /// Whether that is an estimate.
    pub approximate: bool,
}

/// A wish to have dead letters ready again.
#[derive(Debug, Default, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedriveRequest {
    /// Messages at most, the oldest first. Default: 100.
    #[serde(default, deserialize_with = "non_null")]
    pub max_messages: Option<i32>,
    /// Only these messages, instead of the oldest.
    #[serde(default, deserialize_with = "non_null_list::<_, _, MESSAGE_MESSAGE_IDS_MAX>")]
    pub message_ids: Option<Vec<String>>,
}

/// Messages that one redrive may name.
const MESSAGE_IDS_MAX: usize = 100;

impl Validate for RedriveRequest {
    const MAY_BE_ABSENT: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("max_messages", Constraint::Number(1, limits::REDRIVE_BATCH_MAX as i64)),
        bound("message_ids", Constraint::Distinct(1, MESSAGE_IDS_MAX)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_number::<Self>("max_messages", self.max_messages);
        if let Some(ids) = &self.message_ids {
            violations.check_distinct::<Self>("message_ids", ids);
        }
    }
}

impl From<RedriveRequest> for Selection {
    fn from(RedriveRequest { max_messages, message_ids }: RedriveRequest) -> Self {
        let Some(mut ids) = message_ids else {
            return Self::Oldest(max_messages.unwrap_or(limits::REDRIVE_BATCH_DEFAULT));
        };
        ids.truncate(max_messages.map_or(MESSAGE_IDS_MAX, |max| max.unsigned_abs() as usize));
        Self::Ids(ids)
    }
}

/// Which messages go into which other queue.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveRequest {
    /// Another queue of the same owner.
    pub to: String,
    /// Messages at most, the oldest first. Default: 100.
    #[serde(default, deserialize_with = "non_null")]
    pub max_messages: Option<i32>,
    /// Only these messages, instead of the oldest.
    #[serde(default, deserialize_with = "non_null_list::<_, _, MESSAGE_MESSAGE_IDS_MAX>")]
    pub message_ids: Option<Vec<String>>,
}

impl Validate for MoveRequest {
    const BOUNDS: &'static [Bound] = &[
        bound("to", Constraint::QueueName),
        bound("max_messages", Constraint::Number(1, limits::REDRIVE_BATCH_MAX as i64)),
        bound("message_ids", Constraint::Distinct(1, MESSAGE_IDS_MAX)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("to", Some(&self.to));
        violations.check_number::<Self>("max_messages", self.max_messages);
        if let Some(ids) = &self.message_ids {
            violations.check_distinct::<Self>("message_ids", ids);
        }
    }
}

/// What a redrive or a move has done.
#[derive(Debug, Object, Serialize)]
pub struct RedriveResult {
    /// Messages that were brought back or moved.
    pub moved_count: i64,
    /// Messages that are left to move: repeat until it is 0.
    pub remaining_count: i64,
    /// Dead letters that stay, because they are leased, the queue or subscription in which they died is
    /// gone, or you may not send there; and named messages that are no dead letters.
    pub skipped_count: i64,
}

impl From<RedriveReport> for RedriveResult {
    fn from(RedriveReport { moved, remaining, skipped }: RedriveReport) -> Self {
        Self { moved_count: moved, remaining_count: remaining, skipped_count: skipped }
    }
}

/// Another time for a delayed message: either `delay_seconds` or `deliver_at`.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RescheduleRequest {
    /// Seconds from now until it is due; at most the queue's retention.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<i32>,
    /// When it is due.
    #[serde(default, deserialize_with = "non_null")]
    pub deliver_at: Option<Time>,
}

impl Validate for RescheduleRequest {
    const BOUNDS: &'static [Bound] =
        &[bound("delay_seconds", Constraint::Number(0, limits::DELAY_SECONDS_MAX as i64))];

    fn validate(&self, violations: &mut Violations) {
        violations.check_number::<Self>("delay_seconds", self.delay_seconds);
        match (self.delay_seconds, self.deliver_at) {
            (None, None) => violations.add(
                "delay_seconds",
                "either delay_seconds or deliver_at is required",
                "required",
            ),
            (Some(_), Some(_)) => violations.add(
                "deliver_at",
                "specify either delay_seconds or deliver_at, not both",
                "conflict",
            ),
            _ => {}
        }
    }
}

impl From<RescheduleRequest> for Due {
    fn from(request: RescheduleRequest) -> Self {
        request
            .deliver_at
            .map_or(Self::After(request.delay_seconds.unwrap_or(0)), |at| Self::At(at.0))
    }
}

/// A delayed message with its new time.
#[derive(Debug, Object, Serialize)]
pub struct RescheduleResult {
    /// Its id, which has not changed.
    pub id: String,
    /// When it is due.
    pub ready_at: Time,
}

/// How many messages a queue, or a subscription, has, and who keeps them.
#[derive(Debug, Object, Serialize)]
pub struct QueueStats {
    /// Waiting to be received, or for an older one of their group.
    pub ready: i64,
    /// Under a running lease.
    pub leased: i64,
    /// Not due yet.
    pub delayed: i64,
    /// Dead letters.
    pub dead: i64,
    /// Bytes of all of them, as kept.
    pub bytes: i64,
    /// Age of the oldest, in seconds; 0: there is none.
    pub oldest_age_seconds: i64,
    /// Receivers that wait for a message.
    pub consumers_waiting: i32,
    /// The nodes that keep a copy.
    pub replicas: Vec<ReplicaView>,
    /// Whether the replicas do not agree yet, or one did not answer: then each number is the middle
    /// of what they say.
    pub approximate: bool,
}

/// A node that keeps a copy of a queue, or of a subscription's topic.
#[derive(Debug, Object, Serialize)]
pub struct ReplicaView {
    /// The node.
    pub node: String,
    /// `in_sync`: it has what the others have; `behind`: for a few seconds that could not be seen;
    /// `unreachable`: it does not answer the node that you asked. More may come.
    pub state: String,
}

impl From<stats::QueueStats> for QueueStats {
    fn from(stats: stats::QueueStats) -> Self {
        let state = |state| match state {
            SyncState::InSync => "in_sync",
            SyncState::Behind => "behind",
            SyncState::Unreachable => "unreachable",
        };
        let replica =
            |(node, sync_state)| ReplicaView { node, state: state(sync_state).to_owned() };
        Self {
            ready: stats.ready,
            leased: stats.leased,
            delayed: stats.delayed,
            dead: stats.dead,
            bytes: stats.bytes,
            oldest_age_seconds: stats.oldest_age_seconds,
            consumers_waiting: stats.consumers_waiting,
            replicas: stats.replicas.into_iter().map(replica).collect(),
            approximate: stats.approximate,
        }
    }
}
