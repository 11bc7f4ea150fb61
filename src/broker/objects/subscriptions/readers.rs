//! The readers of a topic. They have a register of their own, so that each version is one set, whichever
//! node proposes it [R36]. A set is decided first and then put into force at the topic's replicas. Both are
//! repeated for a subscription that was left half-way.

use super::*;
use crate::Outcome;
use tertulia_base::limits::SUBSCRIPTIONS_PER_TOPIC_MAX;
use tertulia_protocol::op;
use tertulia_protocol::stream::SubscriptionSet;

/// The key of a topic's readers.
pub(crate) fn readers_key(topic: Generation) -> RecordKey {
    RecordKey::new(Kind::Readers, topic.0)
}

impl Objects {
    /// A subscription's topic, as operations on its messages see it; `None` when the topic is gone
    /// or being deleted.
    pub(crate) fn topic_stream(&self, subscription: &Record) -> Option<(Arc<Record>, StreamRef)> {
        let Value::Subscription(value) = &subscription.value else { return None };
        let (_, record) = self.catalog.stream_by_generation(value.topic)?;
        let topic =
            Topic::from_value(&record.value).filter(|_| record.state == RecordState::Live)?;
        let stream = self.stream_ref(&record, topic).ok()?;
        Some((record, stream))
    }

    /// A new subscription becomes a reader: it gets what is published from now on and, if it asks
    /// for it, what is still kept for others. Safe to repeat until it is active.
    pub(super) async fn attach_reader(&self, starting: &Record) -> BrokerResult<()> {
        let Value::Subscription(value) = &starting.value else { return Ok(()) };
        let (_, stream) = self.topic_stream(starting).ok_or(BrokerError::TopicNotFound)?;
        let id = SubscriptionId::from_generation(starting.generation);
        let needs_backfill = self.join_readers(&stream, id, value).await?;
        if value.start == Start::Earliest {
            // Another node may have given it the kept messages without reaching all replicas afterwards.
            let mut has_backlog = true;
            if needs_backfill {
                let result = self.operations.adopt_backlog(&stream, id, &value.filter).await;
                has_backlog = self.map_topic_error(value.topic, result).await?;
            }
            self.finish_backfill(value.topic, &stream, id, has_backlog).await?;
        }
        Ok(())
    }

    /// Removes a subscription that ends from its topic's readers. If the topic is gone, so are its readers.
    pub(super) async fn detach_reader(&self, key: &RecordKey, sealed: &Record) -> BrokerResult<()> {
        let Value::Subscription(value) = &sealed.value else { return Ok(()) };
        let name = record_name(key);
        let topic_key = RecordKey::new(Kind::Topic, name.split_once('/').map_or("", |it| it.0));
        if self.catalog.stream_by_generation(value.topic).is_none() {
            self.records.confirm(&topic_key).await?;
        }
        if let Some((_, stream)) = self.topic_stream(sealed) {
            let id = SubscriptionId::from_generation(sealed.generation);
            match self.leave_readers(value.topic, &stream, id).await {
                Err(BrokerError::TopicNotFound) => self.records.confirm(&topic_key).await?,
                result => return result,
            }
        }
        // A topic that is deleted only if it is empty may stay. Until that is decided the subscription stays
        // sealed, and the deletion worker tries again.
        let record = self.catalog.stream_by_generation(value.topic);
        match record.as_ref().and_then(|(_, record)| Topic::from_value(&record.value)) {
            Some(topic) if topic.deletion != DeletionState::Discard => {
                Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown })
            }
            _ => Ok(()),
        }
    }

    /// Adds a subscription to its topic's readers, in force at a majority when it returns. Returns whether
    /// the subscription has yet to be given the older messages that are still kept.
    async fn join_readers(
        &self,
        stream: &StreamRef,
        id: SubscriptionId,
        subscription: &Subscription,
    ) -> BrokerResult<bool> {
        let Subscription { topic, filter, start, .. } = subscription;
        let add = |set: &mut SubscriptionSet| {
            let is_new = set.filters.insert(id, filter.clone()).is_none();
            if is_new && *start == Start::Earliest {
                set.backfilling.insert(id);
            }
            is_new
        };
        let set = self.update_readers(*topic, add).await?;
        let result = self.operations.activate_set(stream, &set).await;
        self.map_topic_error(*topic, result).await?;
        Ok(set.backfilling.contains(&id))
    }

    /// Notes that a subscription has been given the older messages: from now on replicas tell each other
    /// which of them it has settled. If there were any, this must be in force at every replica.
    async fn finish_backfill(
        &self,
        topic: Generation,
        stream: &StreamRef,
        id: SubscriptionId,
        has_backlog: bool,
    ) -> BrokerResult<()> {
        let set = self.update_readers(topic, |set| set.backfilling.remove(&id)).await?;
        let result = match has_backlog {
            true => self.operations.activate_set_on_all(stream, &set).await,
            false => self.operations.activate_set(stream, &set).await,
        };
        self.map_topic_error(topic, result).await
    }

    /// Removes a subscription from its topic's readers. Its unsettled messages are dropped for it.
    async fn leave_readers(
        &self,
        topic: Generation,
        stream: &StreamRef,
        id: SubscriptionId,
    ) -> BrokerResult<()> {
        let remove = |set: &mut SubscriptionSet| {
            set.backfilling.remove(&id);
            set.filters.remove(&id).is_some()
        };
        let set = self.update_readers(topic, remove).await?;
        let result = self.operations.activate_set(stream, &set).await;
        self.map_topic_error(topic, result).await
    }

    /// Decides the next version of the set, unless nothing changes. Returns the set as decided.
    async fn update_readers(
        &self,
        topic: Generation,
        change: impl Fn(&mut SubscriptionSet) -> bool + Send + Sync,
    ) -> BrokerResult<SubscriptionSet> {
        let rule = |latest: Option<&Arc<Record>>| {
            let mut set = match latest.map(|latest| &latest.value) {
                Some(Value::Readers(set)) => set.clone(),
                // The register was freed with its topic.
                Some(_) => return Err(BrokerError::TopicNotFound),
                // The register was freed with its topic, and forgotten [F28].
                None if self.catalog.stream_by_generation(topic).is_none() => {
                    return Err(BrokerError::TopicNotFound);
                }
                None => SubscriptionSet::default(),
            };
            if !change(&mut set)
                && let Some(latest) = latest
            {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            if set.filters.len() > SUBSCRIPTIONS_PER_TOPIC_MAX {
                let limit = SUBSCRIPTIONS_PER_TOPIC_MAX;
                return Err(BrokerError::QuotaExceeded {
                    resource: "subscriptions per topic",
                    limit,
                });
            }
            set.version += 1;
            let value = Value::Readers(set);
            Ok(Step::Write(Draft { generation: topic, state: RecordState::Live, value }))
        };
        let record = self.records.update(&readers_key(topic), rule).await?;
        let Value::Readers(set) = &record.value else { return Err(BrokerError::Internal) };
        Ok(set.clone())
    }

    /// Frees the readers' register of a deleted topic.
    pub(crate) async fn free_readers(&self, topic: Generation) -> BrokerResult<()> {
        self.records.free(&readers_key(topic)).await.map(|_| ())
    }

    /// The result of asking replicas about a topic as a whole, with a refusal translated for the client.
    pub(crate) async fn map_topic_error<T>(
        &self,
        topic: Generation,
        result: Result<T, op::ReplicaError>,
    ) -> BrokerResult<T> {
        match result {
            Ok(result) => Ok(result),
            Err(op::ReplicaError::Sealed) => Err(self.sealed_topic_error(topic).await),
            Err(
                op::ReplicaError::DiskFull
                | op::ReplicaError::Overloaded
                | op::ReplicaError::Stopping
                | op::ReplicaError::Corrupt,
            ) => Err(BrokerError::Overloaded {
                reason: "the topic's replicas cannot accept changes right now; retry later",
            }),
            Err(_) => Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }),
        }
    }

    /// A replica refuses a topic that it does not know yet like one that is being deleted, so the homes are
    /// asked.
    async fn sealed_topic_error(&self, topic: Generation) -> BrokerError {
        let Some((key, _)) = self.catalog.stream_by_generation(topic) else {
            return BrokerError::TopicNotFound;
        };
        let is_unconfirmed = self.records.confirm(&key).await.is_err();
        match is_unconfirmed || self.catalog.live(&key).is_some_and(|it| it.generation == topic) {
            true => CHANGED_CONCURRENTLY,
            false => BrokerError::TopicNotFound,
        }
    }
}
