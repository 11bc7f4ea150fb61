//! The queues and subscriptions that messages are received from, and the settings that apply there.

use super::Messaging;
use crate::access::rights::{queue_name, right_name};
use crate::object::Object as _;
use crate::objects::subscriptions::subscription_keys;
use crate::{BrokerResult, Caller, Refusal};
use tertulia_base::ids::{SubscriptionId, UserId};
use tertulia_base::names::{QueueName, TopicName};
use tertulia_protocol::lease::Death;
use tertulia_protocol::message::envelope::{Died, Reason};
use tertulia_protocol::record::{Phase, Queue, RecordKey, Right};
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
pub struct Reading {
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

impl Reading {
    /// Whether it is a queue, and no subscription.
    pub(super) fn is_queue(&self) -> bool {
        self.reader == SubscriptionId::QUEUE
    }

    /// Where and why a message died that is dead for this reader.
    pub(crate) fn died(&self, death: Death, detail: Option<Reason>) -> Died {
        let Death { reason, died_ms } = death;
        Died { place: self.address.to_string(), reason, died_ms, detail }
    }
}

impl Messaging {
    /// The reader that a client names, if the caller has the right. Browsing is refused to a creator that lost
    /// the right to subscribe.
    ///
    /// # Errors
    /// `Invalid`, `QueueNotFound`, `Forbidden`, `NotEnoughReplicas`.
    pub(crate) async fn reading(
        &self,
        by: &Caller,
        source: Source<'_>,
        right: Right,
    ) -> BrokerResult<Reading> {
        self.records.look_up(&source.keys()?, || self.known_reading(by, source, right)).await
    }

    /// The reader for a receive, if the caller's credential and right still hold [R45].
    pub(super) async fn judge_receiver(
        &self,
        by: &Caller,
        source: Source<'_>,
    ) -> BrokerResult<Reading> {
        self.access.refresh_credential(by).await?;
        // Credential and right are judged together, after the last wait.
        self.records.look_up(&source.keys()?, || self.recheck_receiver(by, source)).await
    }

    /// [`Self::judge_receiver`] by this node's copies alone, for a caller that has passed it before: a refusal
    /// then comes from a later record, and needs no confirmation.
    pub(super) fn recheck_receiver(
        &self,
        by: &Caller,
        source: Source<'_>,
    ) -> BrokerResult<Reading> {
        if !self.access.is_current(by) {
            return Err(Refusal::Unauthenticated);
        }
        self.known_reading(by, source, Right::Receive)
    }

    fn known_reading(
        &self,
        by: &Caller,
        source: Source<'_>,
        right: Right,
    ) -> BrokerResult<Reading> {
        let reading = match source {
            Source::Queue(name) => self.reading_queue(by, name, right)?,
            Source::Subscription { topic, name } => self.reading_subscription(by, topic, name)?,
        };
        if right == Right::Browse {
            self.require_visible(by, &reading)?;
        }
        Ok(reading)
    }

    /// Refuses when the messages are hidden from the caller, as the creator lost the right to subscribe.
    /// Administrators see them.
    pub(super) fn require_visible(&self, by: &Caller, reading: &Reading) -> BrokerResult<()> {
        match reading.is_suspended && !self.access.is_admin(by) {
            true => Err(Refusal::Forbidden { needs: right_name(Right::Subscribe) }),
            false => Ok(()),
        }
    }

    /// Subscriptions have no grants: the caller must be the creator or an administrator.
    fn reading_subscription(&self, by: &Caller, topic: &str, name: &str) -> BrokerResult<Reading> {
        let found = self.objects.known_subscription(&subscription_keys(topic, name)?)?;
        let subscription = found.record.subscription().ok_or(Refusal::SubscriptionNotFound)?;
        self.objects.require_creator_of(by, subscription)?;
        if subscription.deliver_to.is_some() {
            return Err(Refusal::DeliversToQueue);
        }
        let record = &found.topic;
        let topic = record.topic().ok_or(Refusal::TopicNotFound)?;
        // Suspended, or not yet in the set: nothing is delivered.
        let is_active = subscription.phase == Phase::Active;
        let is_suspended = self.objects.suspension(topic, subscription).is_some();
        let config = &subscription.config;
        Ok(Reading {
            stream: self.objects.stream_of(record, topic)?,
            address: Address::Subscription(crate::objects::name_of(&found.key)),
            owner: subscription.owner,
            reader: SubscriptionId::of(found.record.generation),
            delivery: config.clone(),
            retention_ms: settings::of_subscription(config, &topic.config).retention_ms,
            is_paused: config.paused || !is_active || is_suspended,
            is_suspended,
            purges: 0,
        })
    }

    fn reading_queue(&self, by: &Caller, name: &str, right: Right) -> BrokerResult<Reading> {
        let name = queue_name(name)?;
        let record = self.catalog.queue(&name).ok_or(Refusal::QueueNotFound)?;
        let queue = record.queue().ok_or(Refusal::QueueNotFound)?;
        self.access.require(by, queue, right)?;
        Ok(Reading {
            stream: self.objects.stream_of(&record, queue)?,
            address: Address::Queue(name),
            owner: queue.owner,
            reader: SubscriptionId::QUEUE,
            delivery: queue.config.delivery(),
            retention_ms: settings::of_queue(&queue.config).retention_ms,
            is_paused: queue.config.paused,
            is_suspended: false,
            purges: queue.purges,
        })
    }
}
