//! Types for browsing, purging, redriving, moving and rescheduling messages, and for queue
//! statistics.

use super::failures::LastError;
use super::messages::{DeadLetterInfo, split_body};
use super::objects::non_null_list;
use super::scalars::{Base64, Time, format_uuid};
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

/// The delivery state of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum MessageState {
    /// Waiting to be received, or blocked by an earlier message in its group.
    Ready,
    /// Leased to a consumer.
    Leased,
    /// Waiting for its delay to elapse.
    Delayed,
    /// Has failed, and is waiting for its next attempt.
    Retrying,
    /// Dead-lettered, or moved to this queue as a dead letter.
    Dead,
}

impl From<MessageState> for browse::MessageStatus {
    fn from(state: MessageState) -> Self {
        match state {
            MessageState::Ready => Self::Ready,
            MessageState::Leased => Self::Leased,
            MessageState::Delayed => Self::Delayed,
            MessageState::Retrying => Self::Retrying,
            MessageState::Dead => Self::Dead,
        }
    }
}

/// Optional data to include when listing messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum MessageInclude {
    /// The message bodies.
    Body,
}

/// A message returned by browsing. Browsing does not lease or modify the message.
#[derive(Debug, Object, Serialize)]
pub struct BrowsedMessage {
    /// The unique id of the message.
    pub id: String,
    /// The id that the message keeps when it is dead-lettered, moved or redriven.
    pub uuid: String,
    /// The message body. Present if it was sent as text and bodies were requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// The message body in standard, padded base64. Present if it was sent as binary data and
    /// bodies were requested.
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
    /// The number of times the message has been leased.
    pub receive_count: i32,
    /// The number of leases that expired or were released as `failed`.
    pub failure_count: i32,
    /// The most recent failure. Present if the message has failed since it was sent or redriven. A
    /// dead letter keeps it when it moves to a dead-letter queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<LastError>,
    /// The first line of `last_error.reason`, with every word that contains a digit replaced by
    /// `#`. Messages that failed for the same cause usually have the same value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_group: Option<String>,
    /// The delivery state: `ready`, `leased`, `delayed`, `retrying` or `dead`. New values may be
    /// added.
    pub state: String,
    /// The time at which the message becomes ready. Present only for delayed and retrying messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_at: Option<Time>,
    /// The username of the lease holder. Present only for leased messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leased_by: Option<String>,
    /// The time at which the lease expires, according to the node's clock. Present only for leased
    /// messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_expires_at: Option<Time>,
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
    /// A human-readable explanation of why the message can or cannot be delivered.
    pub explanation: String,
}

impl BrowsedMessage {
    /// Converts a message from the broker, omitting the body unless `include_body` is set.
    pub fn new(message: browse::BrowsedMessage, include_body: bool) -> Self {
        let content = message.content;
        let (body, body_base64) =
            if include_body { split_body(content.body) } else { (None, None) };
        let reason = message.last_error.as_ref().and_then(|error| error.reason.as_ref());
        let error_group = reason.map(tertulia_broker::Reason::error_group);
        Self {
            id: message.id,
            uuid: format_uuid(message.uuid),
            body,
            body_base64,
            content_type: content.content_type,
            attributes: content.attributes,
            attribute_types: Some(content.attribute_types).filter(|types| !types.is_empty()),
            routing_key: content.routing_key,
            group_id: content.group,
            priority: (content.priority > 0).then_some(i32::from(content.priority)),
            dedup_id: content.dedup_id,
            sender: message.sender,
            sent_at: Time(message.sent_ms),
            receive_count: message.receive_count,
            failure_count: message.failure_count,
            last_error: message.last_error.map(LastError::from),
            error_group,
            state: message.state.as_str().to_owned(),
            ready_at: message.ready_ms.map(Time),
            leased_by: message.leased_by,
            lease_expires_at: message.lease_expires_ms.map(Time),
            topic: content.topic,
            traceparent: content.traceparent,
            aws_trace_header: content.aws_trace_header,
            scheduled_at: content.scheduled_ms.map(Time),
            dead_letter: content.dead_letter.map(DeadLetterInfo::from),
            explanation: message.explanation,
        }
    }
}

page!(
    /// A page of messages, in dispatch order.
    MessagePage of BrowsedMessage
);

/// The result of a purge.
#[derive(Debug, Object, Serialize)]
pub struct PurgeResult {
    /// The number of messages removed.
    pub purged_count: i64,
    /// Whether `purged_count` is an estimate.
    pub approximate: bool,
}

/// Selects the dead letters to redrive.
#[derive(Debug, Default, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedriveRequest {
    /// The maximum number of messages to redrive, oldest first. Default: 100.
    #[serde(default, deserialize_with = "non_null")]
    pub max_messages: Option<i32>,
    /// The ids of the messages to redrive. Default: the oldest dead letters.
    #[serde(default, deserialize_with = "non_null_list::<_, _, MESSAGE_IDS_MAX>")]
    pub message_ids: Option<Vec<String>>,
}

/// The maximum number of message ids in one redrive, move or retry request.
pub(super) const MESSAGE_IDS_MAX: usize = 100;

impl Validate for RedriveRequest {
    const IS_BODY_OPTIONAL: bool = true;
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

/// Selects the messages to move and the destination queue.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveRequest {
    /// The name of the destination queue. It must be a different queue with the same owner.
    pub to: String,
    /// The maximum number of messages to move, oldest first. Default: 100.
    #[serde(default, deserialize_with = "non_null")]
    pub max_messages: Option<i32>,
    /// The ids of the messages to move. Default: the oldest messages.
    #[serde(default, deserialize_with = "non_null_list::<_, _, MESSAGE_IDS_MAX>")]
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

/// The result of a redrive or a move.
#[derive(Debug, Object, Serialize)]
pub struct RedriveResult {
    /// The number of messages redriven or moved. It counts only confirmed changes, so it can be
    /// too low after a node failure.
    pub moved_count: i64,
    /// The number of messages left to process. Repeat the request until this is 0. It may include
    /// skipped messages, but drops to 0 once only those are left. If an error interrupted the
    /// request, it is only a lower bound.
    pub remaining_count: i64,
    /// The number of messages skipped. A redrive skips a dead letter if it is leased, if its source
    /// queue or subscription no longer exists, or if you lack permission to send to the source. It
    /// also skips entries of `message_ids` that are not dead letters.
    pub skipped_count: i64,
}

impl From<RedriveReport> for RedriveResult {
    fn from(RedriveReport { moved, remaining, skipped }: RedriveReport) -> Self {
        Self { moved_count: moved, remaining_count: remaining, skipped_count: skipped }
    }
}

/// The new delivery time of a delayed or retrying message. Specify exactly one of `delay_seconds`
/// and `deliver_at`.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RescheduleRequest {
    /// The new delay, in seconds from now. It cannot exceed the queue's retention period.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<i32>,
    /// The time at which the message becomes ready.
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

/// A rescheduled message.
#[derive(Debug, Object, Serialize)]
pub struct RescheduleResult {
    /// The id of the message. Rescheduling does not change it.
    pub id: String,
    /// The time at which the message becomes ready.
    pub ready_at: Time,
}

/// Message counts and replica status of a queue or subscription.
#[derive(Debug, Object, Serialize)]
pub struct QueueStats {
    /// The number of messages waiting to be received, including those blocked by an earlier message
    /// in their group.
    pub ready: i64,
    /// The number of ready messages that are blocked by an earlier message in their group.
    pub blocked: i64,
    /// The number of messages currently leased to consumers.
    pub leased: i64,
    /// The number of messages whose delay has not elapsed yet, except retrying ones.
    pub delayed: i64,
    /// The number of messages that have failed and are waiting for their next attempt.
    pub retrying: i64,
    /// The number of dead letters. In a dead-letter queue, those that were moved there count as dead
    /// rather than ready.
    pub dead: i64,
    /// The number of dead letters that were moved from here to the `dead_letter_queue` and are still
    /// in it. They are not included in `dead`. Omitted if there is no dead-letter queue, or if none
    /// of its replicas responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_dead_letter_queue: Option<i64>,
    /// The total stored size of all messages, in bytes.
    pub bytes: i64,
    /// The time since the oldest unsettled message first became due, in seconds, or 0 if there is
    /// none. It covers ready, blocked, leased and retrying messages, but not dead letters.
    pub oldest_age_seconds: i64,
    /// Leases that expired or were released as `failed` or `poison`, per second, averaged over the
    /// last 10 to 20 seconds.
    pub failures_per_second: f64,
    /// The number of consumers waiting for messages.
    pub consumers_waiting: i32,
    /// The nodes that store a replica.
    pub replicas: Vec<ReplicaView>,
    /// Whether the counts are estimates. This is the case if the replicas have not converged or one
    /// of them did not respond. Each count is then the median of the values that the replicas
    /// reported.
    pub approximate: bool,
}

/// A replica of a queue, or of a subscription's topic.
#[derive(Debug, Object, Serialize)]
pub struct ReplicaView {
    /// The id of the node that stores the replica.
    pub node: String,
    /// The replication state. `in_sync`: the replica is keeping up with its peers. `behind`: it
    /// lacks data that the responding node had ten seconds ago. `unreachable`: the responding node
    /// cannot reach it. New values may be added.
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
            blocked: stats.blocked,
            leased: stats.leased,
            delayed: stats.delayed,
            retrying: stats.retrying,
            dead: stats.dead,
            in_dead_letter_queue: stats.in_dead_letter_queue,
            bytes: stats.bytes,
            oldest_age_seconds: stats.oldest_age_seconds,
            failures_per_second: stats.failures_per_second,
            consumers_waiting: stats.consumers_waiting,
            replicas: stats.replicas.into_iter().map(replica).collect(),
            approximate: stats.approximate,
        }
    }
}
