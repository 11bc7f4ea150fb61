//! How many messages and bytes a user's queues and topics hold, for its quotas.
//!
//! They are counted at their replicas from time to time, and each node adds what it has accepted since. So a
//! quota may be exceeded by what other nodes accept between two counts, and by the last batch that a link
//! has moved.

use super::Messaging;
use crate::access::quotas::Limited;
use crate::{BrokerResult, Quota};
use futures_util::stream::{self, StreamExt as _};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use tertulia_base::ids::UserId;
use tertulia_base::limits::USAGE_TIME;
use tertulia_protocol::op::ReplicaRefusal;
use tertulia_replication::operations::send::Outgoing;
use tertulia_replication::quorum::coordinator::StreamRef;
use tokio::sync::watch;
use tokio::time::Instant;

/// Queues and topics that are counted at once.
const COUNTS_AT_ONCE: usize = 32;

/// What a user's queues and topics hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Messages, dead letters included.
    pub messages: u64,
    /// Bytes of these messages.
    pub bytes: u64,
    /// Queues and topics.
    pub queues: u64,
}

impl Usage {
    /// How much of a quota is used; `None`: the quota limits a rate.
    #[must_use]
    pub fn of(&self, quota: Quota) -> Option<u64> {
        match quota {
            Quota::Messages => Some(self.messages),
            Quota::Bytes => Some(self.bytes),
            Quota::Queues => Some(self.queues),
            Quota::RequestsPerSecond => None,
        }
    }
}

/// Messages and their bytes.
type Amount = (u64, u64);

/// The count of one user at this node.
#[derive(Default)]
struct Meter {
    /// The last count, with all that this node has accepted since it began.
    held: Amount,
    /// What this node has accepted since the latest count began, which may still run.
    accepted: Amount,
    /// Until when the last count is used; `None`: none has ended yet.
    good_until: Option<Instant>,
    /// From when on a count may be made early, because a send would be refused by the last one.
    rested_at: Option<Instant>,
    is_counting: bool,
}

impl Meter {
    fn accept(&mut self, more: Amount) {
        (self.held, self.accepted) = (plus(self.held, more), plus(self.accepted, more));
    }
}

/// Changes a meter without waking those that wait for the end of a count.
fn adjust(meter: &watch::Sender<Meter>, change: impl FnOnce(&mut Meter)) {
    meter.send_if_modified(|meter| {
        change(meter);
        false
    });
}

fn allow(owner: &Limited, (messages, bytes): Amount) -> BrokerResult<()> {
    owner.allow(Quota::Messages, messages).and(owner.allow(Quota::Bytes, bytes))
}

/// The counts of the users whose usage was asked for.
#[derive(Default)]
pub(super) struct Meters(Mutex<BTreeMap<UserId, Arc<watch::Sender<Meter>>>>);

fn plus(one: Amount, other: Amount) -> Amount {
    (one.0.saturating_add(other.0), one.1.saturating_add(other.1))
}

impl Messaging {
    /// What a user's queues and topics hold; the count may be a second old.
    pub async fn usage_of(&self, user: UserId) -> Usage {
        let (messages, bytes) = self.meter_of(user).await.borrow().held;
        Usage { messages, bytes, queues: self.access.count_owned(user) }
    }

    /// Counts messages against the quotas of the owner of their queue or topic.
    ///
    /// # Errors
    /// `UserQuota`, and none of them is counted.
    pub(super) async fn charge_owner(&self, owner: UserId, all: &[Outgoing]) -> BrokerResult<()> {
        let Some(owner) = self.metered(owner) else { return Ok(()) };
        let more = (all.len() as u64, all.iter().map(|it| it.content.size() as u64).sum());
        let mut allowed = Ok(());
        // Boxed: few sends get here, and all would carry the size of this future.
        adjust(&*Box::pin(self.meter_for(&owner, more)).await, |meter| {
            allowed = allow(&owner, plus(meter.held, more)).map(|()| meter.accept(more));
        });
        allowed
    }

    /// A user's quotas, if one of them limits messages or bytes.
    fn metered(&self, user: UserId) -> Option<Limited> {
        self.access.limited(user).filter(|it| it.quotas.messages > 0 || it.quotas.bytes > 0)
    }

    /// The quotas of a queue's owner, if one of them limits messages or bytes.
    pub(super) fn metered_owner(&self, queue: &StreamRef) -> Option<Limited> {
        let (_, record) = self.catalog.stream_by_generation(queue.generation)?;
        self.metered(record.queue()?.owner)
    }

    /// Has a link move messages into a queue, and counts them against the quotas of its owner. An empty queue
    /// takes them in any case: its owner could otherwise never make room.
    ///
    /// # Errors
    /// `Overloaded` if a quota is used up, and `moving` is not begun; those of `moving`.
    pub(super) async fn move_within_quotas(
        &self,
        queue: &StreamRef,
        moving: impl Future<Output = Result<usize, ReplicaRefusal>>,
    ) -> Result<usize, ReplicaRefusal> {
        let Some(owner) = self.metered_owner(queue) else { return moving.await };
        let meter = self.meter_for(&owner, (1, 1)).await;
        let is_full = allow(&owner, plus(meter.borrow().held, (1, 1))).is_err();
        let before = self.operations.kept(queue).await?;
        if is_full && before.messages > 0 {
            return Err(ReplicaRefusal::Overloaded);
        }
        let moved = moving.await?;
        let bytes = self.operations.kept(queue).await.map_or(before.bytes, |it| it.bytes);
        adjust(&meter, |meter| meter.accept((moved as u64, bytes.saturating_sub(before.bytes))));
        Ok(moved)
    }

    /// A user's meter, counted anew if it has no room for `more`: acknowledgements show only in a count.
    async fn meter_for(&self, owner: &Limited, more: Amount) -> Arc<watch::Sender<Meter>> {
        adjust(&self.meter(owner.id), |meter| {
            if allow(owner, plus(meter.held, more)).is_err() {
                meter.good_until = meter.rested_at;
            }
        });
        self.meter_of(owner.id).await
    }

    fn meter(&self, user: UserId) -> Arc<watch::Sender<Meter>> {
        let mut meters = self.meters.0.lock().unwrap_or_else(PoisonError::into_inner);
        meters.entry(user).or_default().clone()
    }

    /// A user's meter. If its count is too old, this call has it renewed and waits for that a little; other
    /// calls go by the old count meanwhile, if there is one.
    async fn meter_of(&self, user: UserId) -> Arc<watch::Sender<Meter>> {
        let meter = self.meter(user);
        let is_due = meter.send_if_modified(|meter| {
            let is_due =
                !meter.is_counting && meter.good_until.is_none_or(|at| at <= Instant::now());
            if is_due {
                (meter.is_counting, meter.accepted) = (true, (0, 0));
            }
            is_due
        });
        if is_due {
            self.count_anew(user, meter.clone());
        }
        let mut watched = meter.subscribe();
        let is_usable = |it: &Meter| !it.is_counting || (!is_due && it.good_until.is_some());
        let _ = tokio::time::timeout(USAGE_TIME, watched.wait_for(is_usable)).await;
        meter
    }

    /// Counts in a task of its own. A queue of which no replica answers counts as empty.
    fn count_anew(&self, user: UserId, meter: Arc<watch::Sender<Meter>>) {
        let queues = self.catalog.queues_of(user).into_iter().map(|(_, it)| it.generation);
        let topics = self.catalog.topics_of(user).into_iter().map(|(_, it)| it.generation);
        let streams: Vec<_> = queues.chain(topics).collect();
        let (coordinator, operations) = (self.coordinator.clone(), self.operations.clone());
        let count = move |generation| {
            let (stream, operations) = (coordinator.stream_of(generation), operations.clone());
            async move { operations.kept(&stream?).await.ok().map(|it| (it.messages, it.bytes)) }
        };
        self.coordinator.replica().spawn().task(Box::pin(async move {
            let began = Instant::now();
            let mut counts = stream::iter(streams).map(count).buffer_unordered(COUNTS_AT_ONCE);
            let mut held = (0, 0);
            while let Some(count) = counts.next().await {
                held = plus(held, count.unwrap_or_default());
            }
            meter.send_modify(|meter| {
                meter.held = plus(held, meter.accepted);
                let (now, rest) = (Instant::now(), 10 * began.elapsed());
                meter.rested_at = Some(now + rest);
                meter.good_until = Some(now + USAGE_TIME.max(rest));
                meter.is_counting = false;
            });
        }));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{broker, broker_and_clock, user};
    use crate::{
        Body, Broker, Caller, Durability, Messages, OutgoingMessage, QueueChange, QuotaChange,
        Refusal, SubscriptionChange, TopicChange, UserPatch,
    };

    async fn limit(broker: &Broker, by: &Caller, quota: Quota, value: u64) -> BrokerResult<()> {
        let quotas = Some(QuotaChange(Quota::ALL.map(|it| (it == quota).then_some(value))));
        let patch = UserPatch { quotas, ..UserPatch::default() };
        broker.access.update_user(by, "ana", patch, None).await.map(drop)
    }

    async fn send(broker: &Broker, by: &Caller, queue: &str, bytes: usize) -> BrokerResult<()> {
        let message = OutgoingMessage::of(Body::Text("x".repeat(bytes)));
        broker.messages.send(by, queue, vec![message], Durability::Quorum, None).await.map(drop)
    }

    fn used_up(quota: Quota, limit: u64) -> BrokerResult<()> {
        Err(Refusal::UserQuota { user: "ana".to_owned(), quota, limit })
    }

    #[tokio::test]
    async fn the_messages_of_all_queues_and_topics_count_against_their_owner() {
        let broker = broker();
        let (root, ana) = (user(&broker, "root").await, user(&broker, "ana").await);
        for name in ["a", "b"] {
            broker.objects.put_queue(&ana, name, QueueChange::default()).await.unwrap();
            send(&broker, &ana, name, 1).await.unwrap();
        }
        broker.objects.put_topic(&ana, "t", TopicChange::default()).await.unwrap();
        limit(&broker, &root, Quota::Messages, 3).await.unwrap();
        send(&broker, &ana, "a", 1).await.unwrap();
        assert_eq!(send(&broker, &root, "b", 1).await, used_up(Quota::Messages, 3));
        let message = vec![OutgoingMessage::of(Body::Text("x".into()))];
        let published =
            broker.messages.publish(&ana, "t", message, Durability::Quorum, false, None);
        assert_eq!(published.await.map(drop), used_up(Quota::Messages, 3));
        let Usage { messages, queues, .. } = broker.messages.usage_of(ana.user).await;
        assert_eq!((messages, queues), (3, 3));
        broker.objects.delete_queue(&ana, "a", Messages::Discard, None).await.unwrap();
        let meter = broker.messages.meter_of(ana.user).await;
        let now = Instant::now();
        let late = now + 100 * USAGE_TIME;
        meter.send_modify(|meter| (meter.rested_at, meter.good_until) = (Some(now), Some(late)));
        assert_eq!(send(&broker, &ana, "b", 1).await, Ok(()), "it counts anew before it refuses");
        limit(&broker, &root, Quota::Bytes, 1_000).await.unwrap();
        assert_eq!(send(&broker, &ana, "b", 1_000).await, used_up(Quota::Bytes, 1_000));
        limit(&broker, &root, Quota::Bytes, 0).await.unwrap();
        assert_eq!(send(&broker, &ana, "b", 1_000).await, Ok(()));
    }

    #[tokio::test]
    async fn only_an_administrator_sets_quotas_of_queues_and_requests() {
        let (broker, clock) = broker_and_clock();
        let (root, ana) = (user(&broker, "root").await, user(&broker, "ana").await);
        let own = limit(&broker, &ana, Quota::Queues, 0).await;
        assert_eq!(own, Err(Refusal::Forbidden { needs: "admin" }));
        limit(&broker, &root, Quota::Queues, 1).await.unwrap();
        let put = async |name| {
            broker.objects.put_queue(&ana, name, QueueChange::default()).await.map(drop)
        };
        assert_eq!(
            [put("a").await, put("a").await, put("b").await],
            [Ok(()), Ok(()), used_up(Quota::Queues, 1)]
        );
        let topic = broker.objects.put_topic(&ana, "t", TopicChange::default()).await;
        assert_eq!(topic.map(drop), used_up(Quota::Queues, 1));
        limit(&broker, &root, Quota::RequestsPerSecond, 2).await.unwrap();
        for _ in 0..2 {
            let three = [(); 3].map(|()| broker.access.count_request(&ana));
            assert_eq!(three, [Ok(()), Ok(()), used_up(Quota::RequestsPerSecond, 2)]);
            assert_eq!(broker.access.count_request(&root), Ok(()));
            clock.advance_ms(1_000);
        }
        assert_eq!(
            (broker.access.all_limited(&root).len(), broker.access.all_limited(&ana).len()),
            (1, 0)
        );
    }

    #[tokio::test]
    async fn links_stop_at_the_quota_but_never_at_an_empty_queue() {
        let broker = broker();
        let (root, ana) = (user(&broker, "root").await, user(&broker, "ana").await);
        broker.objects.put_topic(&ana, "t", TopicChange::default()).await.unwrap();
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let link = SubscriptionChange { deliver_to: Some("q".into()), ..Default::default() };
        for n in 0..10 {
            broker.objects.put_subscription(&ana, "t", &format!("s{n}"), &link).await.unwrap();
        }
        limit(&broker, &root, Quota::Messages, 1).await.unwrap();
        let message = vec![OutgoingMessage::of(Body::Text("x".into()))];
        broker.messages.publish(&ana, "t", message, Durability::Quorum, false, None).await.unwrap();
        let queue = broker.messages.catalog.queues_of(ana.user).remove(0).1;
        let queue = broker.messages.coordinator.stream_of(queue.generation).unwrap();
        assert_eq!(broker.messages.operations.kept(&queue).await.unwrap().messages, 1);
    }
}
