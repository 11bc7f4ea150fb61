//! Sends messages: checks permissions and limits against the catalog, then stores the batch in one
//! operation.

pub mod publish;

use super::counters::Counters;
use super::replica_errors::ErrorTranslator;
use crate::access::Context;
use crate::access::permissions::parse_queue_name;
use crate::links::Links;
use crate::objects::lookup::Lookup;
use crate::usage::UsageTracker;
use crate::{Address, BrokerDeps, BrokerError, BrokerResult, Caller, FieldViolation};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use tertulia_base::env::run_cpu_bound;
use tertulia_base::ids::{NodeId, UserId};
use tertulia_base::inline::InlineBytes;
use tertulia_base::names::TopicName;
use tertulia_base::{boxed, limits};
use tertulia_protocol::admission::Ingress;
use tertulia_protocol::crdt::dot::{DedupKey, SendKey};
use tertulia_protocol::message::envelope::{Body, Content};
use tertulia_protocol::op;
use tertulia_protocol::record::{DeletionState, Permission, Queue, Record, Topic};
use tertulia_protocol::settings::{DedupScope, TopicConfig};
use tertulia_replication::operations::send::{
    Dedup, NewMessage, Sender, Sends, Sent, StoreOutcome,
};
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_security::encryption::conceal_dedup_key;

const UNKNOWN_OUTCOME_MESSAGE: &str = "the message may or may not be delivered because a disk is \
    slow, the broker is overloaded or, in a cluster, too many nodes are down; send it again, which \
    may create a duplicate unless both sends use the same Idempotency-Key or dedup_id";

/// A message to send or publish.
#[derive(Clone, Debug)]
pub struct OutgoingMessage {
    pub content: Content,
    /// The sender's deduplication id. A message that is resent with the same id is stored only
    /// once.
    pub dedup_id: Option<String>,
    /// Whether other content under a known `dedup_id` is a duplicate instead of an error, as it
    /// always is if the id is shared by all senders or derived from the body.
    pub ignores_mismatch: bool,
    pub due: Due,
    /// The time to live. With `None`, only the queue's retention applies.
    pub ttl_seconds: Option<i32>,
}

/// When a message becomes available for delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Due {
    /// After the queue's default delay.
    #[default]
    Default,
    /// This many seconds after the message is stored.
    After(i32),
    /// At this wall-clock time, in ms.
    At(u64),
}

impl OutgoingMessage {
    /// Creates a message with only a body.
    pub fn from_body(body: Body) -> Self {
        Self {
            content: Content::new(body),
            dedup_id: None,
            ignores_mismatch: false,
            due: Due::Default,
            ttl_seconds: None,
        }
    }
}

/// How many replicas a send waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Waits until a majority has the message on disk.
    Quorum,
    /// Waits up to 5 s longer for the remaining replicas.
    All,
}

/// The result of sending one message.
#[derive(Clone, Debug)]
pub struct SendResult {
    pub status: SendStatus,
    /// The node to which the request was forwarded, if it was. A client can save a hop by going there.
    pub forwarded_to: Option<NodeId>,
}

/// The outcome of sending one message.
#[derive(Clone, Debug)]
pub enum SendStatus {
    /// The message is durable.
    Stored {
        id: String,
        /// The id that the message keeps when it is dead-lettered, moved or redriven.
        uuid: [u8; 16],
        /// A number that increases with the order of the messages in a group.
        sequence_number: u128,
        /// The number of replicas that had the message on disk at response time.
        replicas: i32,
        /// Whether an earlier send with the same key had already stored the message.
        is_duplicate: bool,
    },
    /// The message will never be delivered.
    Failed(BrokerError),
    /// The message may or may not have been stored, but it was not duplicated.
    Unknown(String),
}

/// The queue or topic of a send, with the settings that apply to incoming messages.
pub(crate) struct SendTarget {
    pub(crate) address: Address,
    pub(crate) stream: StreamRef,
    /// The user whose quotas the messages count against.
    pub(crate) owner: UserId,
    pub(crate) config: TopicConfig,
    pub(crate) delay_seconds: i32,
    pub(crate) purges: u64,
    pub(crate) content_dedup: bool,
    pub(crate) dedup_scope: DedupScope,
}

impl SendTarget {
    pub(crate) fn for_queue(name: &str, stream: StreamRef, queue: &Queue) -> BrokerResult<Self> {
        Ok(Self {
            address: Address::Queue(parse_queue_name(name)?),
            stream,
            owner: queue.owner,
            config: queue.config.retention(),
            delay_seconds: queue.config.delay_seconds,
            purges: queue.purges,
            content_dedup: queue.config.content_dedup && queue.config.dedup_window_seconds > 0,
            dedup_scope: queue.config.dedup_scope,
        })
    }

    pub(crate) fn for_topic(name: &str, stream: StreamRef, topic: &Topic) -> BrokerResult<Self> {
        let name = TopicName::parse(name).map_err(|_| BrokerError::TopicNotFound)?;
        Ok(Self {
            address: Address::Topic(name),
            stream,
            owner: topic.owner,
            config: topic.config.clone(),
            delay_seconds: 0,
            purges: 0,
            content_dedup: topic.config.content_dedup && topic.config.dedup_window_seconds > 0,
            dedup_scope: topic.config.dedup_scope,
        })
    }

    /// Completes a message according to the deduplication settings.
    fn apply_dedup_settings(&self, message: &mut OutgoingMessage) {
        if message.dedup_id.is_some() {
            message.ignores_mismatch |= self.dedup_scope != DedupScope::Sender;
        } else if self.content_dedup {
            message.dedup_id = Some(body_hash(&message.content.body));
            message.ignores_mismatch = true;
        }
    }
}

/// The result of validating one message of a batch.
pub(crate) enum Validation {
    Accepted { dedup_id: Option<String> },
    Rejected(BrokerError),
}

/// Sends messages to queues, and publishes them to topics.
pub struct Producer {
    ctx: Context,
    lookup: Arc<Lookup>,
    usage: Arc<UsageTracker>,
    links: Arc<Links>,
    errors: ErrorTranslator,
    sends: Arc<Sends>,
    counters: Counters,
}

impl Producer {
    pub(crate) fn new(
        ctx: &Context,
        deps: &BrokerDeps,
        lookup: &Arc<Lookup>,
        usage: &Arc<UsageTracker>,
        links: &Arc<Links>,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            lookup: lookup.clone(),
            usage: usage.clone(),
            links: links.clone(),
            errors: ErrorTranslator::new(&ctx.records),
            sends: deps.replication.operations.sends.clone(),
            counters: Counters::default(),
        }
    }

    /// Sends messages to a queue and returns one result per message, in order. With an idempotency
    /// `key`, each message is deduplicated by caller, key and batch index for the duration of the
    /// queue's deduplication window.
    ///
    /// # Errors
    /// Returns a [`BrokerError`] if the whole request is rejected, in which case nothing is stored.
    #[boxed]
    pub async fn send(
        &self,
        caller: &Caller,
        queue: &str,
        messages: Vec<OutgoingMessage>,
        durability: Durability,
        key: Option<&str>,
    ) -> BrokerResult<Vec<SendResult>> {
        let target = self.authorize_send(caller, queue).await?;
        let (accepted, validations) = self.prepare_batch(caller, &target, messages, key)?;

        self.usage.charge_owner(target.owner, &accepted).await?;
        let sent = self.replicate(caller, &target, accepted, durability).await;
        let results = self.build_send_results(&target, sent, validations, key).await;

        let count =
            results.iter().filter(|r| matches!(r.status, SendStatus::Stored { .. })).count();
        self.counters.messages_sent.increment(count as u64);
        Ok(results)
    }

    /// Sends one message to the queue or topic in `record`. The caller must already be authorized.
    pub(crate) async fn send_authorized(
        &self,
        caller: &Caller,
        record: &Arc<Record>,
        target: &SendTarget,
        message: OutgoingMessage,
        key: Option<&str>,
    ) -> BrokerResult<SendStatus> {
        let (accepted, validations) = self.prepare_batch(caller, target, vec![message], key)?;

        self.usage.charge_owner(target.owner, &accepted).await?;
        let sent = self.replicate(caller, target, accepted, Durability::Quorum).await;
        if let Some(topic) = record.topic() {
            self.links.forward_published_messages(record, topic, &sent.outcomes, None).await;
        }

        let mut results = self.build_send_results(target, sent, validations, key).await;
        results.pop().map(|it| it.status).ok_or(BrokerError::Internal)
    }

    /// Looks up a queue that the caller may send to.
    async fn authorize_send(&self, caller: &Caller, name: &str) -> BrokerResult<SendTarget> {
        let authorize = |_: &Record, queue: &Queue| {
            self.ctx.access.require(caller, name, queue, Permission::Send)?;
            if queue.deletion == DeletionState::Drain { Err(BrokerError::Draining) } else { Ok(()) }
        };
        let (_, record) = self.lookup.find_object(caller, name, authorize).await?;
        let queue = record.queue().ok_or(BrokerError::QueueNotFound)?;
        SendTarget::for_queue(name, self.lookup.stream_ref(&record, queue)?, queue)
    }

    /// Validates a batch. Returns the accepted messages, and the result for each input message.
    fn prepare_batch(
        &self,
        caller: &Caller,
        target: &SendTarget,
        mut messages: Vec<OutgoingMessage>,
        key: Option<&str>,
    ) -> BrokerResult<(Vec<NewMessage>, Vec<Validation>)> {
        check_batch(messages.len())?;
        if target.config.dedup_window_seconds == 0 {
            reject_dedup_keys(&messages, key)?;
        }
        check_delays_and_ttls(&messages, target, self.ctx.clock.wall_ms())?;
        messages.iter_mut().for_each(|message| target.apply_dedup_settings(message));
        check_unique_dedup_ids(&messages)?;

        let limit = target.config.max_message_bytes;
        let max = Ingress::Send.policy().message_bytes_max(limit);
        let mut accepted = Vec::with_capacity(messages.len());
        let mut validations = Vec::with_capacity(messages.len());
        for (index, message) in (0u32..).zip(messages) {
            let dedup_id = message.dedup_id.clone();
            let new_message = self.to_new_message(caller.user, target, message, key, index);
            let size = new_message.content.size();
            if size > max {
                validations.push(Validation::Rejected(BrokerError::TooLarge { size, limit }));
            } else {
                validations.push(Validation::Accepted { dedup_id });
                accepted.push(new_message);
            }
        }
        Ok((accepted, validations))
    }

    /// Converts a message to the form that is replicated. `key` is the idempotency key of the
    /// request, and `index` is the position of the message in that request.
    pub(crate) fn to_new_message(
        &self,
        sender: UserId,
        target: &SendTarget,
        message: OutgoingMessage,
        key: Option<&str>,
        index: u32,
    ) -> NewMessage {
        let ms = |seconds: i32| u64::try_from(seconds).unwrap_or(0) * 1_000;
        let delay_ms = match message.due {
            Due::Default => Ingress::Send.policy().default_delay_ms(target.delay_seconds),
            Due::After(seconds) => ms(seconds),
            Due::At(at_ms) => at_ms.saturating_sub(self.ctx.clock.wall_ms()),
        };
        let ttl_ms = message.ttl_seconds.map_or(0, ms);

        let send_key = match (&message.dedup_id, key) {
            // A message's own `dedup_id` takes precedence over the request's key.
            (Some(id), _) => Some(match target.dedup_scope {
                DedupScope::Sender => SendKey::Dedup(id),
                DedupScope::Queue => SendKey::Shared(id, None),
                DedupScope::Group => SendKey::Shared(id, message.content.group.as_deref()),
            }),
            (None, Some(key)) => Some(SendKey::Item(key, index)),
            (None, None) => None,
        };

        let dedup_key =
            send_key.map(|key| DedupKey::new(target.stream.generation, target.purges, sender, key));
        NewMessage {
            dedup: dedup_key.map(|key| Dedup::Key(conceal_dedup_key(&target.stream.key, key))),
            ignores_mismatch: message.ignores_mismatch && message.dedup_id.is_some(),
            only_subscription: None,
            requires_route: false,
            delay_ms,
            ttl_ms,
            requested_times: encode_requested_times(message.due, ttl_ms),
            content: Content { dedup_id: message.dedup_id, ..message.content },
        }
    }

    /// Writes the accepted messages to the target's replicas.
    async fn replicate(
        &self,
        caller: &Caller,
        target: &SendTarget,
        accepted: Vec<NewMessage>,
        durability: Durability,
    ) -> Sent {
        if accepted.is_empty() {
            return Sent::default();
        }

        let sender = Sender { id: caller.user, name: caller.name.as_str().into() };
        let wait_for_all = durability == Durability::All;
        self.sends.send(&target.stream, &sender, accepted, wait_for_all).await
    }

    /// Merges the outcomes of the accepted messages with the rejections, in the request's order.
    async fn build_send_results(
        &self,
        target: &SendTarget,
        Sent { outcomes, forwarded_to }: Sent,
        validations: Vec<Validation>,
        key: Option<&str>,
    ) -> Vec<SendResult> {
        let is_sealed = |outcome: &StoreOutcome| {
            matches!(outcome, StoreOutcome::NotStored(op::ReplicaError::Sealed))
        };
        let translate =
            self.errors.for_request(&target.address, outcomes.iter().any(is_sealed)).await;

        let mut outcomes = outcomes.into_iter();
        let to_status = |validation: Validation| match validation {
            Validation::Rejected(error) => SendStatus::Failed(error),
            Validation::Accepted { dedup_id } => {
                send_status(target, outcomes.next(), dedup_id, key, &translate)
            }
        };
        let statuses = validations.into_iter().map(to_status);
        let results: Vec<_> = statuses.map(|status| SendResult { status, forwarded_to }).collect();

        count_send(&self.counters, &results);
        results
    }
}

/// Returns the status of a message that passed validation. A mismatch names the message's
/// `dedup_id`, or else the request's idempotency `key`.
fn send_status(
    target: &SendTarget,
    outcome: Option<StoreOutcome>,
    dedup_id: Option<String>,
    key: Option<&str>,
    translate: impl Fn(op::ReplicaError) -> BrokerError,
) -> SendStatus {
    match outcome {
        Some(StoreOutcome::Done { id, hlc, copies, is_duplicate, .. }) => SendStatus::Stored {
            id: id.to_text(target.stream.generation),
            uuid: id.dot().uuid(target.stream.generation),
            sequence_number: hlc.sequence_number(),
            replicas: i32::try_from(copies).unwrap_or(i32::MAX),
            is_duplicate,
        },
        Some(StoreOutcome::NotStored(op::ReplicaError::ContentConflict)) => {
            let key = dedup_id.or_else(|| key.map(str::to_owned));
            SendStatus::Failed(BrokerError::IdempotencyMismatch { key })
        }
        Some(StoreOutcome::NotStored(error)) => SendStatus::Failed(translate(error)),
        Some(StoreOutcome::Unknown) | None => {
            SendStatus::Unknown(UNKNOWN_OUTCOME_MESSAGE.to_owned())
        }
    }
}

/// Counts a request by the best outcome among its messages.
fn count_send(counters: &Counters, results: &[SendResult]) {
    if results.iter().any(|it| matches!(it.status, SendStatus::Stored { .. })) {
        counters.stored_sends.increment(1);
    } else if results.iter().any(|it| matches!(it.status, SendStatus::Unknown(_))) {
        metrics::counter!("tertulia_sends_total", "outcome" => "unknown").increment(1);
    } else {
        metrics::counter!("tertulia_sends_total", "outcome" => "failed").increment(1);
    }
}

fn check_batch(count: usize) -> BrokerResult<()> {
    if (1..=limits::SEND_BATCH_MAX).contains(&count) {
        return Ok(());
    }
    let message = format!(
        "the batch has {count} messages; send between 1 and {} per request",
        limits::SEND_BATCH_MAX
    );
    Err(BrokerError::Invalid(vec![FieldViolation {
        field: "messages".into(),
        message,
        code: "size",
    }]))
}

/// Rejects idempotency keys and deduplication ids. Called when the stream has no deduplication
/// window, so that clients do not assume that retries are safe.
fn reject_dedup_keys(messages: &[OutgoingMessage], key: Option<&str>) -> BrokerResult<()> {
    let field = match (key, messages.iter().position(|m| m.dedup_id.is_some())) {
        (Some(_), _) => "header.Idempotency-Key".to_owned(),
        (None, Some(index)) => format!("messages[{index}].dedup_id"),
        (None, None) => return Ok(()),
    };
    let message = "deduplication is disabled on this queue or topic; \
                   omit the Idempotency-Key and dedup_id, or set dedup_window_seconds above 0"
        .to_owned();
    Err(BrokerError::Invalid(vec![FieldViolation { field, message, code: "no-dedup" }]))
}

/// The longest delay. It is independent of the retention, which starts when a message is due.
pub(super) const DELAY_MS_MAX: u64 = limits::DELAY_SECONDS_MAX as u64 * 1_000;
pub(super) const DELAY_TOO_LONG: &str = "the delay exceeds ten years; choose an earlier time";

/// Rejects excessive delays, and TTLs that end before the message is due or after its retention.
pub(crate) fn check_delays_and_ttls(
    messages: &[OutgoingMessage],
    target: &SendTarget,
    now_ms: u64,
) -> BrokerResult<()> {
    let retention_seconds = target.config.retention_seconds;
    let ms = |seconds: i32| u64::try_from(seconds).unwrap_or(0) * 1_000;

    let mut violations = Vec::new();
    for (index, message) in messages.iter().enumerate() {
        let due_in_ms = match message.due {
            Due::Default => ms(target.delay_seconds),
            Due::After(seconds) => ms(seconds),
            Due::At(at_ms) => at_ms.saturating_sub(now_ms),
        };

        if due_in_ms > DELAY_MS_MAX {
            let name =
                if matches!(message.due, Due::At(_)) { "deliver_at" } else { "delay_seconds" };
            let field = format!("messages[{index}].{name}");
            violations.push(FieldViolation {
                field,
                message: DELAY_TOO_LONG.to_owned(),
                code: "range",
            });
        } else if message.ttl_seconds.is_some_and(|ttl| ms(ttl) > due_in_ms + ms(retention_seconds))
        {
            let field = format!("messages[{index}].ttl_seconds");
            let message = format!(
                "ttl_seconds exceeds the queue's or topic's retention of {retention_seconds} s \
                 plus the delay; lower it, or raise retention_seconds"
            );
            violations.push(FieldViolation { field, message, code: "range" });
        }

        if message.ttl_seconds.is_some_and(|ttl| due_in_ms > 0 && ms(ttl) <= due_in_ms) {
            let field = format!("messages[{index}].ttl_seconds");
            let due_in = due_in_ms.div_ceil(1_000);
            let message = format!(
                "the message would expire before it is due in {due_in} s; \
                 increase ttl_seconds, or shorten the delay"
            );
            violations.push(FieldViolation { field, message, code: "range" });
        }
    }

    if violations.is_empty() { Ok(()) } else { Err(BrokerError::Invalid(violations)) }
}

/// Returns the SHA-256 hash of a body in lowercase hexadecimal.
fn body_hash(body: &Body) -> String {
    let bytes: &[u8] = match body {
        Body::Text(text) => text.as_bytes(),
        Body::Binary(bytes) => bytes,
    };
    let hash = run_cpu_bound(bytes.len(), || Sha256::digest(bytes));
    base16ct::lower::encode_string(&hash)
}

/// Rejects a request in which two messages have the same `dedup_id`, unless the second is then a
/// duplicate regardless of its content.
fn check_unique_dedup_ids(messages: &[OutgoingMessage]) -> BrokerResult<()> {
    let mut dedup_ids = std::collections::BTreeSet::new();
    for (index, message) in messages.iter().enumerate() {
        if let Some(id) = &message.dedup_id
            && !dedup_ids.insert(id)
            && !message.ignores_mismatch
        {
            let field = format!("messages[{index}].dedup_id");
            let message = "an earlier message in this request has the same dedup_id; \
                           give each message a unique dedup_id"
                .to_owned();
            return Err(BrokerError::Invalid(vec![FieldViolation {
                field,
                message,
                code: "repeated",
            }]));
        }
    }
    Ok(())
}

/// Encodes the delay and TTL of a send for its content hash. The bytes must not change, or a retry
/// would conflict with its original.
fn encode_requested_times(due: Due, ttl_ms: u64) -> InlineBytes {
    let (kind, due_ms): (u8, u64) = match due {
        Due::Default => (0, 0),
        Due::After(seconds) => (1, u64::try_from(seconds).unwrap_or(0) * 1_000),
        Due::At(at_ms) => (2, at_ms),
    };
    let mut buffer = [0; 21];
    let encoded = postcard::to_slice(&(kind, due_ms, ttl_ms), &mut buffer);
    InlineBytes::from(&*encoded.expect("a varint has at most 10 bytes"))
}

#[cfg(test)]
mod tests;
