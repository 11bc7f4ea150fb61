//! Links: subscriptions whose consumer is the broker itself [F17].
//!
//! The coordinator of a publish forwards at once, after the durable store; the upkeep worker moves what is
//! left. The rights of the subscription's creator are checked at each forward.

use super::Messaging;
use crate::object::Object;
use futures_util::future::join_all;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use tertulia_base::ids::{LinkId, SubscriptionId, UserId};
use tertulia_base::names::QueueName;
use tertulia_protocol::op;
use tertulia_protocol::record::{Phase, Queue, Record, RecordKey, RecordState, Topic, Value};
use tertulia_protocol::stream::MessageId;
use tertulia_replication::maintenance::links::{Link, Tells};
use tertulia_replication::operations::send::Stored;
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::replica::settings;

/// Messages moved in one batch.
const CHUNK: usize = 100;
/// After this many batches in a row of which nothing could be moved, the rest waits for a later run.
const IN_VAIN_MAX: usize = 10;

impl Messaging {
    /// The link of a subscription that delivers into a queue, if it may deliver now.
    fn link_of(&self, topic: (&Record, &Topic), key: &RecordKey, record: &Record) -> Option<Link> {
        let subscription = record.subscription()?;
        let target = subscription.deliver_to.as_ref()?;
        let is_idle = subscription.phase != Phase::Active
            || subscription.config.paused
            || self.objects.suspension(topic.1, subscription).is_some();
        if is_idle {
            return None;
        }
        let (_, queue_record) = self.catalog.stream_by_generation(target.generation)?;
        let queue =
            Queue::of(&queue_record.value).filter(|_| queue_record.state == RecordState::Live)?;
        let name = crate::objects::name_of(key);
        let (topic_name, _) = name.split_once('/')?;
        Some(Link {
            id: LinkId(record.generation.0),
            source: self.objects.stream_of(topic.0, topic.1).ok()?,
            reader: SubscriptionId::of(record.generation),
            target: self.objects.stream_of(&queue_record, queue).ok()?,
            tells: Tells::Topic(topic_name.to_owned()),
        })
    }

    fn links_of(&self, record: &Record, topic: &Topic) -> Vec<Link> {
        let subscriptions = self.catalog.subscriptions_of(record.generation);
        let link = |(key, it): &(RecordKey, Arc<Record>)| self.link_of((record, topic), key, it);
        subscriptions.iter().filter_map(link).collect()
    }

    /// Forwards what was just published along all links of its topic. What meets an obstacle is
    /// left to the worker.
    pub(crate) async fn forward_published(
        &self,
        record: &Record,
        topic: &Topic,
        stored: &[Stored],
    ) {
        let links = self.links_of(record, topic);
        let Some(source) = links.first().map(|link| &link.source) else { return };
        let (mut ids, mut is_some_left): (Vec<MessageId>, _) = (Vec::new(), false);
        for stored in stored {
            match stored {
                Stored::Done { id, is_here: true, .. } => ids.push(*id),
                Stored::Done { .. } => is_some_left = true,
                _ => {}
            }
        }
        let Ok(places) = self.operations.places_of(source, &ids).await else { return };
        let forwards = links.iter().map(|link| {
            let moving = Box::pin(self.maintenance.forward(link, places.clone()));
            (link, self.move_within_quotas(&link.target, moving))
        });
        is_some_left |= self.run_moves(forwards.collect()).await.is_err();
        // A message stays on an ordered link while an older one of its group is there.
        is_some_left |= links
            .iter()
            .any(|link| settings::reader(&self.catalog, record.generation, link.reader).is_grouped);
        if is_some_left {
            self.coordinator.replica().left_over().note(record.generation);
        }
    }

    /// Moves the messages that wait on the links of a topic. An obstacle on one link does not hold up the
    /// others; the first obstacle is returned.
    pub(crate) async fn forward_left(
        &self,
        record: &Record,
        topic: &Topic,
    ) -> Result<(), op::ReplicaRefusal> {
        let links = self.links_of(record, topic);
        self.run_moves(links.iter().map(|link| (link, self.move_all(link))).collect()).await
    }

    /// Runs the moves of links, and returns the first obstacle. Those that a quota limits run one after the
    /// other: at once, each would find the same room.
    async fn run_moves<T>(
        &self,
        moves: Vec<(&Link, impl Future<Output = Result<T, op::ReplicaRefusal>>)>,
    ) -> Result<(), op::ReplicaRefusal> {
        let (mut free, mut limited) = (Vec::new(), Vec::new());
        for (link, moving) in moves {
            match self.metered_owner(&link.target) {
                Some(_) => limited.push(Box::pin(moving)),
                None => free.push(moving),
            }
        }
        let mut results = join_all(free).await;
        for moving in limited {
            results.push(moving.await);
        }
        results.into_iter().try_for_each(|moved| moved.map(drop))
    }

    /// Moves the messages that a link may move now. One that has to stay does not hold up those behind it.
    /// Returns whether nothing is left.
    async fn move_all(&self, link: &Link) -> Result<bool, op::ReplicaRefusal> {
        // Only the dispatcher does this. The other replicas would try again and again to move messages that
        // it has not finished yet.
        if !self.coordinator.dispatches(&link.source) {
            return Ok(true);
        }
        let (mut after, mut is_some_left, mut in_vain) = (None, false, 0);
        let mut is_again = false;
        loop {
            let (places, next) = self.maintenance.movable(link, after, CHUNK).await?;
            if !places.is_empty() {
                let count = places.len();
                let link = link.anew();
                let moving = Box::pin(self.maintenance.forward_left(&link, places));
                let moved = self.move_within_quotas(&link.target, moving).await?;
                // Messages that met an obstacle are tried once more before those behind them.
                if 0 < moved && moved < count && !is_again {
                    is_again = true;
                    continue;
                }
                // Messages that a majority has settled may still be open at this replica until its next
                // repair.
                is_some_left |= moved < count;
                in_vain = if moved == 0 { in_vain + 1 } else { 0 };
            }
            if next.is_none() || in_vain == IN_VAIN_MAX {
                return Ok(!is_some_left);
            }
            (after, is_again) = (next, false);
        }
    }

    /// The link that moves a reader's dead messages into another queue of the same owner.
    fn death_link(
        &self,
        source: StreamRef,
        reader: SubscriptionId,
        (at, owner): (String, UserId),
        target: &str,
    ) -> Option<Link> {
        let name = QueueName::parse(target).ok()?;
        let record = self.catalog.queue(&name)?;
        // The name may belong to another owner's queue by now.
        let queue = record.queue().filter(|queue| queue.owner == owner)?;
        let hash = Sha256::new()
            .chain_update(b"tertulia/1 dead")
            .chain_update(source.generation.0)
            .chain_update(reader.0)
            .chain_update(record.generation.0)
            .finalize();
        let id = LinkId::for_dead_letters(hash[..16].try_into().expect("16 of 32 bytes"));
        let target = self.objects.stream_of(&record, queue).ok()?;
        Some(Link { id, source, reader, target, tells: Tells::Death(at) })
    }

    /// The links that move a stream's dead messages to their dead-letter queues.
    fn death_links(&self, key: &RecordKey, record: &Record, source: &StreamRef) -> Vec<Link> {
        let name = crate::objects::name_of(key);
        match &record.value {
            Value::Queue(queue) => {
                let link = queue.config.dead_letter.as_ref().and_then(|target| {
                    let at = (name, queue.owner);
                    self.death_link(source.clone(), SubscriptionId::QUEUE, at, target)
                });
                link.into_iter().collect()
            }
            Value::Topic(_) => {
                let link = |(key, it): &(RecordKey, Arc<Record>)| {
                    let subscription = it.subscription()?;
                    let target = subscription.config.dead_letter.as_ref()?;
                    let at = (crate::objects::name_of(key), subscription.owner);
                    self.death_link(source.clone(), SubscriptionId::of(it.generation), at, target)
                };
                self.catalog.subscriptions_of(record.generation).iter().filter_map(link).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Moves dead messages to their dead-letter queues. Those that cannot be moved stay where they are
    /// [R33]. Returns whether there are any: the worker then pauses, as the attempt itself notifies it
    /// again at once.
    pub(crate) async fn move_dead(
        &self,
        key: &RecordKey,
        record: &Record,
        source: &StreamRef,
    ) -> bool {
        let mut is_some_left = false;
        for link in self.death_links(key, record, source) {
            let moved = self.move_all(&link).await;
            is_some_left |= !matches!(moved, Ok(true));
            if let Err(why) = moved {
                tracing::debug!(%why, stream = %source.generation, "the dead stay in place");
                metrics::counter!("tertulia_dead_letters_stuck_total").increment(1);
            }
        }
        is_some_left
    }

    /// Notes every topic with links for the worker, which finds what a crash left between two streams.
    pub(crate) fn note_links(&self) {
        for (_, record) in self.catalog.linked() {
            if let Some(subscription) = record.subscription() {
                self.coordinator.replica().left_over().note(subscription.topic);
            }
        }
    }

    /// Whether the broker moves messages of a stream by itself. Such streams are checked from time to time,
    /// as their messages may have waited for a right or for space.
    pub(crate) fn has_links(&self, record: &Record) -> bool {
        let moves = |(_, it): &(RecordKey, Arc<Record>)| {
            it.subscription().is_some_and(|subscription| {
                subscription.deliver_to.is_some() || subscription.config.dead_letter.is_some()
            })
        };
        match &record.value {
            Value::Queue(queue) => queue.config.dead_letter.is_some(),
            Value::Topic(_) => self.catalog.subscriptions_of(record.generation).iter().any(moves),
            _ => false,
        }
    }
}
