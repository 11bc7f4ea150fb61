//! How many messages there are: of a queue, of a subscription, of a topic.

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

/// Queues of one page that are counted at once.
const STATS_CONCURRENCY: usize = 32;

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
    pub consumers_waiting: i32,
    /// The replicas, and the apparent state of each one's copy.
    pub replicas: Vec<(String, SyncState)>,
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
        let stream = self.objects.stream_ref(&entry.record, &entry.value)?;
        let query = self.operations.stats(&stream, SubscriptionId::QUEUE);
        match (query.await, QueueName::parse(&entry.name)) {
            (Ok(quorum_stats), _) => Ok(self.to_queue_stats(quorum_stats, &stream)),
            (Err(error), Ok(name)) => Err(self.translate_error(&Address::Queue(name), error).await),
            (Err(_), Err(_)) => Err(BrokerError::QueueNotFound),
        }
    }

    /// [`Self::queue_stats`] of many queues, in their order. They are counted concurrently, so that
    /// timeouts of silent replicas do not add up.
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

    /// Counts the messages of a subscription that the caller was given.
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

    /// Counts what a topic that the caller was given keeps, each message once.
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
