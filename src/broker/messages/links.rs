//! Forwards messages over links, which are subscriptions that the broker itself consumes [F17].
//!
//! The coordinator of a publish forwards the messages as soon as they are durable, and the
//! maintenance task forwards any that remain. The permissions of the subscription's creator are
//! checked on every forward.

use super::Messaging;
use crate::object::Object;
use futures_util::future::join_all;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use tertulia_base::ids::{Generation, LinkId, SubscriptionId};
use tertulia_base::names::QueueName;
use tertulia_metadata::Catalog;
use tertulia_protocol::op;
use tertulia_protocol::record::{
    Permission, Phase, Queue, Record, RecordKey, RecordState, Topic, Value,
};
use tertulia_protocol::stream::MessageId;
use tertulia_replication::maintenance::links::{Link, Provenance};
use tertulia_replication::operations::send::StoreOutcome;
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::replica::settings;

/// The maximum number of messages moved in one batch.
const BATCH_SIZE: usize = 100;
/// The maximum number of consecutive batches without progress. When it is reached, the remaining
/// messages wait for a later run.
const STALLED_BATCHES_MAX: usize = 10;

/// The way from a queue or subscription to its dead-letter queue.
pub(crate) struct DeadLetterRoute {
    pub(crate) link: LinkId,
    /// The reader whose dead letters are moved.
    reader: SubscriptionId,
    /// The record of the dead-letter queue.
    pub(crate) target: Arc<Record>,
}

impl DeadLetterRoute {
    /// Returns the route of a queue or subscription, or `None` if it has no dead-letter queue.
    pub(crate) fn of(catalog: &Catalog, record: &Record) -> Option<Self> {
        let name = QueueName::parse(Self::target_name(record)?).ok()?;
        let (stream, reader, owner) = match &record.value {
            Value::Queue(queue) => (record.generation, SubscriptionId::QUEUE, queue.owner),
            Value::Subscription(sub) => {
                (sub.topic, SubscriptionId::from_generation(record.generation), sub.owner)
            }
            _ => return None,
        };
        // The queue may have been recreated by another owner.
        let has_same_owner = |it: &Arc<Record>| it.queue().is_some_and(|it| it.owner == owner);
        let target = catalog.queue(&name).filter(has_same_owner)?;
        let link = dead_letter_link(stream, reader, target.generation);
        Some(Self { link, reader, target })
    }

    /// Returns the `dead_letter_queue` setting of a queue or subscription.
    pub(crate) fn target_name(record: &Record) -> Option<&str> {
        match &record.value {
            Value::Queue(queue) => queue.config.dead_letter_queue.as_deref(),
            Value::Subscription(sub) => sub.config.dead_letter_queue.as_deref(),
            _ => None,
        }
    }

    /// Returns this route's entry in the dead-letter queue's counts by link.
    pub(crate) fn count_in(&self, by_link: &[(LinkId, u64)]) -> u64 {
        by_link.iter().find(|(link, _)| *link == self.link).map_or(0, |(_, count)| *count)
    }
}

impl Messaging {
    /// Returns the link of a subscription that delivers into a queue, or `None` if it cannot
    /// deliver now.
    fn subscription_link(
        &self,
        topic: (&Record, &Topic),
        key: &RecordKey,
        record: &Record,
    ) -> Option<Link> {
        let subscription = record.subscription()?;
        let target = subscription.deliver_to.as_ref()?;
        let (topic_name, _) = crate::objects::key_name(key).split_once('/')?;
        let is_inactive = subscription.phase != Phase::Active
            || subscription.config.paused
            || self.objects.suspension_reason(topic_name, topic.1, subscription).is_some();
        if is_inactive {
            return None;
        }
        let queue_record = self.catalog.stream_record(target.generation)?;
        let queue = Queue::from_value(&queue_record.value)
            .filter(|_| queue_record.state == RecordState::Live)?;
        Some(Link {
            id: LinkId(record.generation.0),
            source: self.objects.stream_ref(topic.0, topic.1).ok()?,
            reader: SubscriptionId::from_generation(record.generation),
            target: self.objects.stream_ref(&queue_record, queue).ok()?,
            provenance: Provenance::Topic(topic_name.to_owned()),
        })
    }

    fn topic_links(&self, record: &Record, topic: &Topic) -> Vec<Link> {
        let subscriptions = self.catalog.subscriptions_of(record.generation);
        let to_link = |(key, sub): &(RecordKey, Arc<Record>)| {
            self.subscription_link((record, topic), key, sub)
        };
        subscriptions.iter().filter_map(to_link).collect()
    }

    /// Forwards newly published messages over all links of their topic. Messages that cannot be
    /// forwarded now are left to the maintenance task.
    pub(crate) async fn forward_published_messages(
        &self,
        record: &Record,
        topic: &Topic,
        outcomes: &[StoreOutcome],
    ) {
        let links = self.topic_links(record, topic);
        let Some(source) = links.first().map(|link| &link.source) else { return };
        let (mut ids, mut has_remaining): (Vec<MessageId>, _) = (Vec::new(), false);
        for outcome in outcomes {
            match outcome {
                StoreOutcome::Done { id, is_local: true, .. } => ids.push(*id),
                StoreOutcome::Done { .. } => has_remaining = true,
                _ => {}
            }
        }
        let Ok(positions) = self.operations.positions_of(source, &ids).await else { return };
        let forwards = links.iter().map(|link| {
            let future = self.maintenance.forward(link, positions.clone());
            (link, self.move_within_quotas(&link.target, future))
        });
        has_remaining |= self.run_moves(forwards.collect()).await.is_err();
        // On an ordered link, a message may be blocked by an older message in its group, so always
        // schedule a follow-up run.
        has_remaining |= links.iter().any(|link| {
            settings::reader_rules(&self.catalog, record.generation, link.reader).is_ordered()
        });
        if has_remaining {
            self.coordinator.replica().maintenance_queue().push(record.generation);
        }
    }

    /// Forwards the pending messages on a topic's links. An error on one link does not block the
    /// others. Returns the first error.
    pub(crate) async fn forward_pending_messages(
        &self,
        record: &Record,
        topic: &Topic,
    ) -> Result<(), op::ReplicaError> {
        let links = self.topic_links(record, topic);
        self.run_moves(links.iter().map(|link| (link, self.move_all(link))).collect()).await
    }

    /// Runs the moves of several links and returns the first error. Moves that are subject to a
    /// quota run sequentially, because concurrent moves would each see the same free capacity.
    async fn run_moves<T>(
        &self,
        moves: Vec<(&Link, impl Future<Output = Result<T, op::ReplicaError>>)>,
    ) -> Result<(), op::ReplicaError> {
        let (mut concurrent_moves, mut sequential_moves) = (Vec::new(), Vec::new());
        for (link, future) in moves {
            match self.owner_storage_quotas(&link.target) {
                Some(_) => sequential_moves.push(Box::pin(future)),
                None => concurrent_moves.push(future),
            }
        }
        let mut results = join_all(concurrent_moves).await;
        for future in sequential_moves {
            results.push(future.await);
        }
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Moves all messages that a link can move now. A stuck message does not block later ones.
    /// Returns `true` if no messages remain.
    async fn move_all(&self, link: &Link) -> Result<bool, op::ReplicaError> {
        let (mut after, mut has_remaining, mut stalled_batches) = (None, false, 0);
        let mut is_retry = false;
        loop {
            if self.stopping.is_cancelled() {
                return Ok(false);
            }
            let (positions, next) =
                self.maintenance.scan_movable_messages(link, after, BATCH_SIZE).await?;
            if !positions.is_empty() {
                let count = positions.len();
                let link = link.with_new_deadline();
                let future = self.maintenance.forward_leftovers(&link, positions);
                let moved_count = self.move_within_quotas(&link.target, future).await?;
                // Retry a partly moved batch once before continuing with later messages.
                if 0 < moved_count && moved_count < count && !is_retry {
                    is_retry = true;
                    continue;
                }
                // Messages that a majority has settled may stay pending on this replica until its
                // next repair.
                has_remaining |= moved_count < count;
                stalled_batches = if moved_count == 0 { stalled_batches + 1 } else { 0 };
            }
            if next.is_none() || stalled_batches == STALLED_BATCHES_MAX {
                return Ok(!has_remaining);
            }
            (after, is_retry) = (next, false);
        }
    }

    /// Returns the links that move a stream's dead letters to their dead-letter queues.
    fn dead_letter_links(&self, key: &RecordKey, record: &Record, source: &StreamRef) -> Vec<Link> {
        let to_link = |key: &RecordKey, record: &Record| {
            let DeadLetterRoute { link, reader, target } =
                DeadLetterRoute::of(&self.catalog, record)?;
            let target = self.objects.stream_ref(&target, target.queue()?).ok()?;
            let provenance = Provenance::DeadLetter(crate::objects::record_name(key));
            Some(Link { id: link, source: source.clone(), reader, target, provenance })
        };
        let Some(topic) = record.topic() else {
            return to_link(key, record).into_iter().collect();
        };
        let name = crate::objects::record_name(key);
        let mut subscriptions = self.catalog.subscriptions_of(record.generation);
        // A creator who lost the subscribe permission must not get messages as dead letters either.
        subscriptions.retain(|(_, record)| {
            record.subscription().is_some_and(|it| {
                self.access.user_has(it.owner, &name, topic, Permission::Subscribe)
            })
        });
        subscriptions.iter().filter_map(|(key, record)| to_link(key, record)).collect()
    }

    /// Moves dead letters to their dead-letter queues. Those that cannot be moved stay in
    /// place [R33]. Returns whether any remain. If so, the maintenance task must back off, because
    /// each attempt notifies it again.
    pub(crate) async fn move_dead_letters(
        &self,
        key: &RecordKey,
        record: &Record,
        source: &StreamRef,
    ) -> bool {
        let mut has_remaining = false;
        for link in self.dead_letter_links(key, record, source) {
            let result = self.move_all(&link).await;
            has_remaining |= !matches!(result, Ok(true));
            if let Err(error) = result {
                tracing::debug!(%error, stream = %source.generation, "failed to move dead letters");
                metrics::counter!("tertulia_dead_letters_stuck_total").increment(1);
            }
        }
        has_remaining
    }

    /// Schedules maintenance for every topic with links, to finish moves that a crash interrupted.
    pub(crate) fn schedule_linked_topics(&self) {
        for (_, record) in self.catalog.linked_subscriptions() {
            if let Some(subscription) = record.subscription() {
                self.coordinator.replica().maintenance_queue().push(subscription.topic);
            }
        }
    }

    /// Returns whether a stream has links. Such streams are checked periodically, because their
    /// messages may be blocked by a missing permission or a full target.
    pub(crate) fn has_links(&self, record: &Record) -> bool {
        let has_link = |(_, sub): &(RecordKey, Arc<Record>)| {
            sub.subscription().is_some_and(|subscription| {
                subscription.deliver_to.is_some() || subscription.config.dead_letter_queue.is_some()
            })
        };
        match &record.value {
            Value::Queue(queue) => queue.config.dead_letter_queue.is_some(),
            Value::Topic(_) => {
                self.catalog.subscriptions_of(record.generation).iter().any(has_link)
            }
            _ => false,
        }
    }
}

/// Derives the id of the link to a dead-letter queue. Every node derives the same id [F17].
pub(crate) fn dead_letter_link(
    stream: Generation,
    reader: SubscriptionId,
    target: Generation,
) -> LinkId {
    let hash = Sha256::new()
        .chain_update(b"tertulia/1 dead")
        .chain_update(stream.0)
        .chain_update(reader.0)
        .chain_update(target.0)
        .finalize();
    LinkId::for_dead_letters(hash[..16].try_into().expect("the slice has 16 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_letter_link_matches_golden_value() {
        let link =
            dead_letter_link(Generation([1; 16]), SubscriptionId([2; 16]), Generation([3; 16]));
        let hash = 0x88df099a5647f52c6f04aac9b66214de_u128.to_be_bytes();
        assert_eq!(link, LinkId::for_dead_letters(hash));
    }
}
