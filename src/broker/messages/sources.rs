//! The queues and subscriptions that messages are received from, and the settings that apply there.

use super::Messaging;
use crate::access::permissions::{parse_queue_name, permission_name};
use crate::object::Object as _;
use crate::objects::subscriptions::subscription_keys;
use crate::{BrokerError, BrokerResult, Caller};
use tertulia_base::ids::{SubscriptionId, UserId};
use tertulia_base::names::{QueueName, TopicName};
use tertulia_protocol::lease::DeadLetterRecord;
use tertulia_protocol::message::envelope::{DeadLetterInfo, Reason};
use tertulia_protocol::record::{Permission, Phase, Queue, RecordKey};
use tertulia_protocol::settings::SubscriptionConfig;
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::replica::settings;

/// What a client names to receive from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source<'a> {
    /// A queue.
    Queue(&'a str),
    /// A subscription.
    Subscription {
        /// Its topic.
        topic: &'a str,
        /// Its name there.
        name: &'a str,
    },
}

impl Source<'_> {
    /// The keys of the records that describe it.
    pub(super) fn keys(self) -> BrokerResult<Vec<RecordKey>> {
        match self {
            Self::Queue(name) => Ok(vec![Queue::key(name)?]),
            Self::Subscription { topic, name } => subscription_keys(topic, name).map(Vec::from),
        }
    }
}

/// What a request was addressed to, by its parsed name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A queue.
    Queue(QueueName),
    /// A topic, to publish to.
    Topic(TopicName),
    /// A subscription, by its topic's name, a slash and its own.
    Subscription(String),
}

impl Address {
    /// The kind of what it names, as the audit log writes it.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Queue(_) => "queue",
            Self::Topic(_) => "topic",
            Self::Subscription(_) => "subscription",
        }
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Queue(name) => f.write_str(name.as_str()),
            Self::Topic(name) => f.write_str(name.as_str()),
            Self::Subscription(name) => f.write_str(name),
        }
    }
}

/// A reader with its present settings. The caller's rights are checked.
#[derive(Clone)]
pub struct SourceInfo {
    /// Its name.
    pub address: Address,
    /// The owner of the queue, or the creator of the subscription.
    pub owner: UserId,
    /// Its stream.
    pub stream: StreamRef,
    /// Which reader of the stream it is.
    pub reader: SubscriptionId,
    /// The delivery settings of the queue or subscription.
    pub delivery: SubscriptionConfig,
    /// How long messages are kept, in ms.
    pub retention_ms: u64,
    /// Receives find nothing.
    pub is_paused: bool,
    /// Its creator lost the right to subscribe: its messages cannot be browsed either.
    pub is_suspended: bool,
    /// How often the queue was purged [R34]; 0 for a subscription.
    pub purges: u64,
}

impl SourceInfo {
    /// Whether it is a queue, and no subscription.
    pub(super) fn is_queue(&self) -> bool {
        self.reader == SubscriptionId::QUEUE
    }

    /// Where and why a message died that is dead for this reader.
    pub(crate) fn dead_letter_info(
        &self,
        record: DeadLetterRecord,
        detail: Option<Reason>,
    ) -> DeadLetterInfo {
        let DeadLetterRecord { reason, dead_lettered_ms } = record;
        DeadLetterInfo { source: self.address.to_string(), reason, dead_lettered_ms, detail }
    }
}

impl Messaging {
    /// The reader that a client names, if the caller has the right. Browsing is refused to a creator that lost
    /// the right to subscribe.
    ///
    /// # Errors
    /// `Invalid`, `QueueNotFound`, `Forbidden`, `NotEnoughReplicas`.
    pub(crate) async fn resolve_source(
        &self,
        caller: &Caller,
        source: Source<'_>,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        self.records
            .look_up(&source.keys()?, || self.resolve_locally(caller, source, permission))
            .await
    }

    /// The reader for a receive, if the caller's credential and right still hold [R45].
    pub(super) async fn authorize_consumer(
        &self,
        caller: &Caller,
        source: Source<'_>,
    ) -> BrokerResult<SourceInfo> {
        self.access.refresh_credential(caller).await?;
        // Credential and right are judged together, after the last wait.
        self.records.look_up(&source.keys()?, || self.recheck_consumer(caller, source)).await
    }

    /// [`Self::authorize_consumer`] by this node's copies alone, for a caller that has passed it before: a refusal
    /// then comes from a later record, and needs no confirmation.
    pub(super) fn recheck_consumer(
        &self,
        caller: &Caller,
        source: Source<'_>,
    ) -> BrokerResult<SourceInfo> {
        if !self.access.is_credential_valid(caller) {
            return Err(BrokerError::Unauthenticated);
        }
        self.resolve_locally(caller, source, Permission::Receive)
    }

    fn resolve_locally(
        &self,
        caller: &Caller,
        source: Source<'_>,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        let info = match source {
            Source::Queue(name) => self.resolve_queue(caller, name, permission)?,
            Source::Subscription { topic, name } => {
                self.resolve_subscription(caller, topic, name)?
            }
        };
        if permission == Permission::Browse {
            self.require_visible(caller, &info)?;
        }
        Ok(info)
    }

    /// Refuses when the messages are hidden from the caller, as the creator lost the right to subscribe.
    /// Administrators see them.
    pub(super) fn require_visible(&self, caller: &Caller, info: &SourceInfo) -> BrokerResult<()> {
        match info.is_suspended && !self.access.is_admin(caller) {
            true => {
                Err(BrokerError::Forbidden { required: permission_name(Permission::Subscribe) })
            }
            false => Ok(()),
        }
    }

    /// Subscriptions have no grants: the caller must be the creator or an administrator.
    fn resolve_subscription(
        &self,
        caller: &Caller,
        topic: &str,
        name: &str,
    ) -> BrokerResult<SourceInfo> {
        let entry = self.objects.local_subscription(&subscription_keys(topic, name)?)?;
        let subscription = entry.record.subscription().ok_or(BrokerError::SubscriptionNotFound)?;
        self.objects.require_creator_of(caller, subscription)?;
        if subscription.deliver_to.is_some() {
            return Err(BrokerError::DeliversToQueue);
        }
        let record = &entry.topic;
        let topic = record.topic().ok_or(BrokerError::TopicNotFound)?;
        // Suspended, or not yet in the set: nothing is delivered.
        let is_active = subscription.phase == Phase::Active;
        let is_suspended = self.objects.suspension_reason(topic, subscription).is_some();
        let config = &subscription.config;
        Ok(SourceInfo {
            stream: self.objects.stream_ref(record, topic)?,
            address: Address::Subscription(crate::objects::record_name(&entry.key)),
            owner: subscription.owner,
            reader: SubscriptionId::from_generation(entry.record.generation),
            delivery: config.clone(),
            retention_ms: settings::subscription_rules(config, &topic.config).retention_ms,
            is_paused: config.paused || !is_active || is_suspended,
            is_suspended,
            purges: 0,
        })
    }

    fn resolve_queue(
        &self,
        caller: &Caller,
        name: &str,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        let name = parse_queue_name(name)?;
        let record = self.catalog.queue(&name).ok_or(BrokerError::QueueNotFound)?;
        let queue = record.queue().ok_or(BrokerError::QueueNotFound)?;
        self.access.require(caller, queue, permission)?;
        Ok(SourceInfo {
            stream: self.objects.stream_ref(&record, queue)?,
            address: Address::Queue(name),
            owner: queue.owner,
            reader: SubscriptionId::QUEUE,
            delivery: queue.config.delivery(),
            retention_ms: settings::queue_rules(&queue.config).retention_ms,
            is_paused: queue.config.paused,
            is_suspended: false,
            purges: queue.purges,
        })
    }
}
