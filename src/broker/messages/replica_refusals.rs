//! What the refusals of replicas mean to a client.

use super::Messaging;
use crate::refusal::CHANGED;
use crate::{Address, BrokerResult, Outcome, Refusal};
use tertulia_base::limits;
use tertulia_base::names::{SubscriptionName, TopicName};
use tertulia_protocol::op;
use tertulia_protocol::record::{Ending, Kind, RecordKey};

impl Messaging {
    /// What a replica's refusal means to a client.
    pub(crate) async fn refusal_of(&self, address: &Address, why: op::ReplicaRefusal) -> Refusal {
        self.refusals_of(address, why == op::ReplicaRefusal::Sealed).await(why)
    }

    /// The result of asking replicas, with a refusal translated for the client.
    ///
    /// # Errors
    /// What their refusal means.
    pub(crate) async fn or_refusal<T>(
        &self,
        address: &Address,
        told: Result<T, op::ReplicaRefusal>,
    ) -> BrokerResult<T> {
        match told {
            Ok(told) => Ok(told),
            Err(why) => Err(self.refusal_of(address, why).await),
        }
    }

    /// What refusals of one request mean to its client; `has_sealed`: one of them is that the stream is
    /// sealed.
    pub(crate) async fn refusals_of<'a>(
        &'a self,
        address: &'a Address,
        has_sealed: bool,
    ) -> impl Fn(op::ReplicaRefusal) -> Refusal + 'a {
        let sealed = if has_sealed { self.refusal_of_sealed(address).await } else { CHANGED };
        move |why| match why {
            op::ReplicaRefusal::Sealed => sealed.clone(),
            why => self.refusal_of_others(address, why),
        }
    }

    fn refusal_of_others(&self, address: &Address, refusal: op::ReplicaRefusal) -> Refusal {
        match refusal {
            op::ReplicaRefusal::DiskFull => {
                Refusal::Overloaded { why: "the disk is full up to its reserve" }
            }
            op::ReplicaRefusal::Overloaded => {
                Refusal::Overloaded { why: "too many writes are waiting" }
            }
            op::ReplicaRefusal::OtherContent => Refusal::IdempotencyMismatch,
            op::ReplicaRefusal::Full => {
                let limit = usize::try_from(self.bytes_max(address)).unwrap_or(0);
                Refusal::Quota { what: "bytes (max_bytes)", limit }
            }
            op::ReplicaRefusal::TooManyKeys => {
                Refusal::Quota { what: "remembered keys", limit: limits::IDENTITIES_MAX }
            }
            op::ReplicaRefusal::TooManyMarks => Refusal::Overloaded {
                why: "the owner has its share of the messages that wait with a time or a group",
            },
            op::ReplicaRefusal::StaleSet => {
                Refusal::Overloaded { why: "the subscriptions keep changing" }
            }
            // A replica that was down may not have the subscription yet.
            op::ReplicaRefusal::NoReader if self.has_subscription(address) => CHANGED,
            op::ReplicaRefusal::NoReader => Refusal::SubscriptionNotFound,
            op::ReplicaRefusal::Behind => Refusal::Overloaded { why: "a replica is catching up" },
            op::ReplicaRefusal::Damaged => Refusal::Overloaded {
                why: "the queue or topic is damaged on the disk of this node, and no other replica answers",
            },
            op::ReplicaRefusal::Stopping => Refusal::Overloaded { why: "the node is stopping" },
            op::ReplicaRefusal::Sealed => CHANGED,
            op::ReplicaRefusal::ViewChanged
            | op::ReplicaRefusal::NotMember
            | op::ReplicaRefusal::StaleBoot
            | op::ReplicaRefusal::ClockAhead => {
                tracing::error!(%refusal, "a replica refused an operation of this node");
                Refusal::NotEnoughReplicas { outcome: Outcome::NotStored }
            }
        }
    }

    fn has_subscription(&self, address: &Address) -> bool {
        let Address::Subscription(name) = address else { return false };
        let (topic, name) = name.split_once('/').unwrap_or_default();
        match (TopicName::parse(topic), SubscriptionName::parse(name)) {
            (Ok(topic), Ok(name)) => self.catalog.subscription(&topic, &name).is_some(),
            _ => false,
        }
    }

    fn bytes_max(&self, address: &Address) -> i64 {
        let bytes = match address {
            Address::Queue(name) => {
                self.catalog.queue(name).and_then(|record| Some(record.queue()?.config.max_bytes))
            }
            Address::Topic(name) => {
                self.catalog.topic(name).and_then(|record| Some(record.topic()?.config.max_bytes))
            }
            Address::Subscription(_) => None,
        };
        bytes.unwrap_or(0)
    }

    /// The name is gone, or stands for a new queue, topic or subscription. This node may know of the
    /// deletion and not yet of the new creation, so the homes are asked before the answer is "not found"
    /// [R41].
    async fn refusal_of_sealed(&self, address: &Address) -> Refusal {
        let is_there = match address {
            Address::Queue(name) => {
                if self.records.confirm(&RecordKey::new(Kind::Queue, name.as_str())).await.is_err()
                {
                    return CHANGED;
                }
                match self.catalog.queue(name).and_then(|r| r.queue().map(|q| q.ending)) {
                    Some(Ending::Drain) => return Refusal::Draining,
                    ending => ending.is_some(),
                }
            }
            Address::Topic(name) => {
                self.records.confirm(&RecordKey::new(Kind::Topic, name.as_str())).await.is_err()
                    || self.catalog.topic(name).is_some()
            }
            Address::Subscription(name) => {
                let (topic, name) = name.split_once('/').unwrap_or_default();
                self.records.confirm(&RecordKey::new(Kind::Topic, topic)).await.is_err()
                    || self.records.confirm(&RecordKey::subscription(topic, name)).await.is_err()
                    || self.has_subscription(address)
            }
        };
        match address {
            _ if is_there => CHANGED,
            Address::Queue(_) => Refusal::QueueNotFound,
            Address::Topic(_) => Refusal::TopicNotFound,
            Address::Subscription(_) => Refusal::SubscriptionNotFound,
        }
    }
}
