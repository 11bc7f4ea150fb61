//! How many messages there are: of a queue, of a subscription, of a topic.

use super::Messaging;
use super::browse::whole;
use super::sources::Address;
use crate::{BrokerResult, Entry, Refusal};
use futures_util::future::{FutureExt as _, join_all};
use tertulia_base::ids::SubscriptionId;
use tertulia_base::names::QueueName;
use tertulia_protocol::record::{Queue, Subscription, Topic};
pub use tertulia_replication::operations::stats::CopyState;
use tertulia_replication::operations::stats::Counted;
use tertulia_replication::quorum::coordinator::StreamRef;

/// Queues of one page that are counted at once.
const COUNTS_AT_ONCE: usize = 32;

/// How many messages of a queue, or of a subscription, are in which state.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// Receivers that wait, at any node.
    pub receivers_waiting: i32,
    /// The replicas, and the apparent state of each one's copy.
    pub replicas: Vec<(String, CopyState)>,
    /// The replicas do not agree yet, or one did not answer.
    pub approximate: bool,
}

/// What a topic keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicStats {
    /// Messages that some subscription has not settled.
    pub messages: i64,
    /// Bytes of all of them, as kept.
    pub bytes: i64,
    /// A purge is still being carried out: some of these are gone already.
    pub approximate: bool,
}

impl Messaging {
    /// Counts the messages of a queue that the caller was given.
    ///
    /// # Errors
    /// `QueueNotFound`, `Overloaded`.
    pub async fn queue_stats(&self, entry: &Entry<Queue>) -> BrokerResult<QueueStats> {
        let stream = self.objects.stream_of(&entry.record, &entry.value)?;
        let counting = self.operations.stats(&stream, SubscriptionId::QUEUE);
        match (counting.await, QueueName::parse(&entry.name)) {
            (Ok(counted), _) => Ok(self.shown(counted, &stream)),
            (Err(why), Ok(name)) => Err(self.refusal_of(&Address::Queue(name), why).await),
            (Err(_), Err(_)) => Err(Refusal::QueueNotFound),
        }
    }

    /// [`Self::queue_stats`] of many queues, in their order. They are counted concurrently, so that
    /// timeouts of silent replicas do not add up.
    pub async fn queues_stats(&self, entries: &[Entry<Queue>]) -> Vec<BrokerResult<QueueStats>> {
        let mut counted = Vec::with_capacity(entries.len());
        for some in entries.chunks(COUNTS_AT_ONCE) {
            let counting = some.iter().map(|entry| self.queue_stats(entry).boxed());
            counted.extend(join_all(counting.collect::<Vec<_>>()).await);
        }
        counted
    }

    /// Counts the messages of a subscription that the caller was given.
    ///
    /// # Errors
    /// `TopicNotFound`, `Overloaded`.
    pub async fn subscription_stats(
        &self,
        entry: &Entry<Subscription>,
    ) -> BrokerResult<QueueStats> {
        let (_, stream) = self.objects.topic_of(&entry.record).ok_or(Refusal::TopicNotFound)?;
        let reader = SubscriptionId::of(entry.record.generation);
        let counted = self.operations.stats(&stream, reader).await;
        let counted = self.objects.or_refusal_of_topic(stream.generation, counted).await?;
        Ok(self.shown(counted, &stream))
    }

    /// Counts what a topic that the caller was given keeps, each message once.
    ///
    /// # Errors
    /// `TopicNotFound`, `Overloaded`.
    pub async fn topic_stats(&self, entry: &Entry<Topic>) -> BrokerResult<TopicStats> {
        let stream = self.objects.stream_of(&entry.record, &entry.value)?;
        let kept = self.operations.kept(&stream).await;
        let kept = self.objects.or_refusal_of_topic(stream.generation, kept).await?;
        let approximate = kept.is_being_purged;
        Ok(TopicStats { messages: whole(kept.messages), bytes: whole(kept.bytes), approximate })
    }

    pub(super) fn shown(&self, counted: Counted, stream: &StreamRef) -> QueueStats {
        let Counted { stats, is_estimate } = counted;
        let state = |node| self.operations.copy_state(node, stream.generation);
        let replicas = stream.view.replicas();
        QueueStats {
            ready: whole(stats.ready),
            leased: whole(stats.leased),
            delayed: whole(stats.delayed),
            dead: whole(stats.dead),
            bytes: whole(stats.bytes),
            oldest_age_seconds: whole(stats.oldest_age_ms / 1_000),
            receivers_waiting: i32::try_from(stats.waiting).unwrap_or(i32::MAX),
            replicas: replicas.into_iter().map(|node| (node.to_string(), state(node))).collect(),
            approximate: is_estimate,
        }
    }
}
