//! Message statistics of queues, subscriptions and topics.

use super::Messaging;
use super::browse::saturating_i64;
use super::sources::Address;
use crate::{BrokerError, BrokerResult, Entry};
use futures_util::future::{FutureExt as _, join_all};
use tertulia_base::ids::SubscriptionId;
use tertulia_base::names::QueueName;
use tertulia_protocol::record::{Queue, Subscription, Topic};
use tertulia_replication::operations::stats::QuorumStats;
pub use tertulia_replication::operations::stats::SyncState;
use tertulia_replication::quorum::coordinator::StreamRef;

/// The maximum number of queues whose stats are queried concurrently.
const STATS_CONCURRENCY: usize = 32;

/// The message counts of a queue or subscription, by state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueStats {
    /// Messages that are available for delivery, or blocked by an older message in their group.
    pub ready: i64,
    pub leased: i64,
    /// Messages that are not yet due.
    pub delayed: i64,
    pub dead: i64,
    /// The stored size of all messages.
    pub bytes: i64,
    /// The age of the oldest message, or 0 if there is none.
    pub oldest_age_seconds: i64,
    /// The number of consumers waiting on all nodes.
    pub consumers_waiting: i32,
    /// The node id and observed sync state of each replica.
    pub replicas: Vec<(String, SyncState)>,
    /// Whether the counts are approximate, because the replicas do not agree yet or one did not
    /// respond.
    pub approximate: bool,
}

/// The messages stored in a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicStats {
    /// The number of messages that at least one subscription has not settled.
    pub messages: i64,
    /// The stored size of these messages.
    pub bytes: i64,
    /// Whether the counts are approximate, because they include messages that a running purge has
    /// not removed yet.
    pub approximate: bool,
}

impl Messaging {
    /// Returns the stats of a queue. The caller must already be authorized.
    ///
    /// # Errors
    /// `QueueNotFound`, `Overloaded`.
    pub async fn queue_stats(&self, entry: &Entry<Queue>) -> BrokerResult<QueueStats> {
        let stream = self.objects.stream_ref(&entry.record, &entry.value)?;
        let query = self.operations.stats(&stream, SubscriptionId::QUEUE);
        match (query.await, QueueName::parse(&entry.name)) {
            (Ok(quorum_stats), _) => Ok(self.to_queue_stats(quorum_stats, &stream)),
            (Err(error), Ok(name)) => Err(self.translate_error(&Address::Queue(name), error).await),
            (Err(_), Err(_)) => Err(BrokerError::QueueNotFound),
        }
    }

    /// Returns [`Self::queue_stats`] for each queue, in order. The queries run concurrently, so
    /// that the timeouts of unresponsive replicas do not add up.
    pub async fn queue_stats_batch(
        &self,
        entries: &[Entry<Queue>],
    ) -> Vec<BrokerResult<QueueStats>> {
        let mut results = Vec::with_capacity(entries.len());
        for batch in entries.chunks(STATS_CONCURRENCY) {
            let queries = batch.iter().map(|entry| self.queue_stats(entry).boxed());
            results.extend(join_all(queries.collect::<Vec<_>>()).await);
        }
        results
    }

    /// Returns the stats of a subscription. The caller must already be authorized.
    ///
    /// # Errors
    /// `TopicNotFound`, `Overloaded`.
    pub async fn subscription_stats(
        &self,
        entry: &Entry<Subscription>,
    ) -> BrokerResult<QueueStats> {
        let (_, stream) =
            self.objects.topic_stream(&entry.record).ok_or(BrokerError::TopicNotFound)?;
        let reader = SubscriptionId::from_generation(entry.record.generation);
        let stats = self.operations.stats(&stream, reader).await;
        let stats = self.objects.map_topic_error(stream.generation, stats).await?;
        Ok(self.to_queue_stats(stats, &stream))
    }

    /// Returns the stats of a topic, counting each message once. The caller must already be
    /// authorized.
    ///
    /// # Errors
    /// `TopicNotFound`, `Overloaded`.
    pub async fn topic_stats(&self, entry: &Entry<Topic>) -> BrokerResult<TopicStats> {
        let stream = self.objects.stream_ref(&entry.record, &entry.value)?;
        let totals = self.operations.totals(&stream).await;
        let totals = self.objects.map_topic_error(stream.generation, totals).await?;
        let approximate = totals.is_being_purged;
        Ok(TopicStats {
            messages: saturating_i64(totals.messages),
            bytes: saturating_i64(totals.bytes),
            approximate,
        })
    }

    pub(super) fn to_queue_stats(
        &self,
        quorum_stats: QuorumStats,
        stream: &StreamRef,
    ) -> QueueStats {
        let QuorumStats { stats, is_estimate } = quorum_stats;
        let state = |node| self.operations.sync_state(node, stream.generation);
        let replicas = stream.view.replicas();
        QueueStats {
            ready: saturating_i64(stats.ready),
            leased: saturating_i64(stats.leased),
            delayed: saturating_i64(stats.delayed),
            dead: saturating_i64(stats.dead),
            bytes: saturating_i64(stats.bytes),
            oldest_age_seconds: saturating_i64(stats.oldest_age_ms / 1_000),
            consumers_waiting: i32::try_from(stats.waiting).unwrap_or(i32::MAX),
            replicas: replicas.into_iter().map(|node| (node.to_string(), state(node))).collect(),
            approximate: is_estimate,
        }
    }
}
