//! Maintains a topic's subscription set, which lists its readers. The set has its own register, so
//! each version identifies exactly one set, whichever node proposes it [R36]. A set is first
//! committed and then activated on the topic's replicas. Both steps are repeated if the creation or
//! deletion of a subscription was interrupted.

use super::*;
use crate::Outcome;
use tertulia_base::limits::SUBSCRIPTIONS_PER_TOPIC_MAX;
use tertulia_protocol::op;
use tertulia_protocol::stream::SubscriptionSet;
use tertulia_replication::operations::admin::subscribe::Backfill;

const STILL_BACKFILLING: BrokerError = BrokerError::Overloaded {
    reason: "the subscription is still starting: adding earlier messages to it takes time and needs \
             every replica of the topic; it continues in the background, so retry later",
};

/// Returns the record key of a topic's subscription set.
pub(crate) fn subscription_set_key(topic: Generation) -> RecordKey {
    RecordKey::new(Kind::SubscriptionSet, topic.0)
}

impl Objects {
    /// Returns the record and stream of a subscription's topic, or `None` if the topic is deleted
    /// or being deleted.
    pub(crate) fn topic_stream(&self, subscription: &Record) -> Option<(Arc<Record>, StreamRef)> {
        let Value::Subscription(value) = &subscription.value else { return None };
        let record = self.catalog.stream_record(value.topic)?;
        let topic =
            Topic::from_value(&record.value).filter(|_| record.state == RecordState::Live)?;
        let stream = self.stream_ref(&record, topic).ok()?;
        Some((record, stream))
    }

    /// Makes a new subscription a reader of its topic. It receives messages published from now on
    /// and the stored ones that its start selects. Safe to repeat until the subscription is active.
    pub(super) async fn attach_reader(&self, starting: &Record) -> BrokerResult<()> {
        let Value::Subscription(value) = &starting.value else { return Ok(()) };
        let (_, stream) = self.topic_stream(starting).ok_or(BrokerError::TopicNotFound)?;
        let id = SubscriptionId::from_generation(starting.generation);
        let needs_backfill = self.add_to_subscription_set(&stream, id, value).await?;
        if value.start != Start::New {
            // Another node may have finished the backfill but failed to activate the new
            // subscription set on all replicas. Assume that there is a backlog unless this call
            // finds otherwise.
            let mut has_backlog = true;
            if needs_backfill {
                let replay_from_ms = if let Start::At(ms) = value.start { Some(ms) } else { None };
                let backfill =
                    Backfill { reader: id, filter: value.filter.clone(), replay_from_ms };
                has_backlog =
                    match self.operations.subscriptions.backfill_reader(&stream, &backfill).await {
                        Err(op::ReplicaError::Overloaded) => return Err(STILL_BACKFILLING),
                        result => self.map_topic_error(value.topic, result).await?,
                    };
            }
            self.finish_backfill(value.topic, &stream, id, has_backlog).await?;
        }
        Ok(())
    }

    /// Removes a subscription that is being deleted from its topic's subscription set. Does nothing
    /// if the topic has been deleted.
    pub(super) async fn detach_reader(&self, key: &RecordKey, sealed: &Record) -> BrokerResult<()> {
        let Value::Subscription(value) = &sealed.value else { return Ok(()) };
        let name = record_name(key);
        let topic_key = RecordKey::new(Kind::Topic, name.split_once('/').map_or("", |it| it.0));
        if self.catalog.stream_record(value.topic).is_none() {
            self.records.confirm(&topic_key).await?;
        }
        if let Some((_, stream)) = self.topic_stream(sealed) {
            let id = SubscriptionId::from_generation(sealed.generation);
            match self.remove_from_subscription_set(value.topic, &stream, id).await {
                Err(BrokerError::TopicNotFound) => self.records.confirm(&topic_key).await?,
                result => return result,
            }
        }
        // An `IfEmpty` deletion of the topic may still be canceled. Until that is decided, the
        // subscription stays sealed and the deletion task retries.
        let record = self.catalog.stream_by_generation(value.topic);
        match record.as_ref().and_then(|(_, record)| Topic::from_value(&record.value)) {
            Some(topic) if topic.deletion != DeletionState::Discard => {
                Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown })
            }
            _ => Ok(()),
        }
    }

    /// Adds a subscription to its topic's subscription set and activates the set on a majority of
    /// replicas. Returns whether the subscription still needs a backfill of older messages.
    async fn add_to_subscription_set(
        &self,
        stream: &StreamRef,
        id: SubscriptionId,
        subscription: &Subscription,
    ) -> BrokerResult<bool> {
        let Subscription { topic, filter, start, .. } = subscription;
        let add = |set: &mut SubscriptionSet| {
            let is_new = set.filters.insert(id, filter.clone()).is_none();
            if is_new && *start != Start::New {
                set.backfilling.insert(id);
            }
            is_new
        };
        let set = self.update_subscription_set(*topic, add).await?;
        let result = self.operations.subscriptions.activate_subscriptions(stream, &set).await;
        self.map_topic_error(*topic, result).await?;
        Ok(set.backfilling.contains(&id))
    }

    /// Marks a subscription's backfill as complete. From then on, the replicas synchronize which
    /// backfilled messages it has settled. If any messages were backfilled (`has_backlog`), the new
    /// subscription set must be activated on every replica, not just on a majority.
    async fn finish_backfill(
        &self,
        topic: Generation,
        stream: &StreamRef,
        id: SubscriptionId,
        has_backlog: bool,
    ) -> BrokerResult<()> {
        let set = self.update_subscription_set(topic, |set| set.backfilling.remove(&id)).await?;
        let result = match has_backlog {
            true => self.operations.subscriptions.activate_subscriptions_on_all(stream, &set).await,
            false => self.operations.subscriptions.activate_subscriptions(stream, &set).await,
        };
        self.map_topic_error(topic, result).await
    }

    /// Removes a subscription from its topic's subscription set, which drops its unsettled
    /// messages.
    async fn remove_from_subscription_set(
        &self,
        topic: Generation,
        stream: &StreamRef,
        id: SubscriptionId,
    ) -> BrokerResult<()> {
        let remove = |set: &mut SubscriptionSet| {
            set.backfilling.remove(&id);
            set.filters.remove(&id).is_some()
        };
        let set = self.update_subscription_set(topic, remove).await?;
        let result = self.operations.subscriptions.activate_subscriptions(stream, &set).await;
        self.map_topic_error(topic, result).await
    }

    /// Commits the next version of the subscription set, unless `change` leaves it unchanged.
    /// Returns the committed set.
    pub(super) async fn update_subscription_set(
        &self,
        topic: Generation,
        change: impl Fn(&mut SubscriptionSet) -> bool + Send + Sync,
    ) -> BrokerResult<SubscriptionSet> {
        let rule = |latest: Option<&Arc<Record>>| {
            let mut set = match latest.map(|latest| &latest.value) {
                Some(Value::SubscriptionSet(set)) => set.clone(),
                // The register was freed with its topic.
                Some(_) => return Err(BrokerError::TopicNotFound),
                // The register was freed with its topic, and its tombstone was
                // garbage-collected [F28].
                None if self.catalog.stream_record(topic).is_none() => {
                    return Err(BrokerError::TopicNotFound);
                }
                None => SubscriptionSet::default(),
            };
            if !change(&mut set)
                && let Some(latest) = latest
            {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            let has_history = set.filters.contains_key(&SubscriptionId::HISTORY);
            if set.filters.len() - usize::from(has_history) > SUBSCRIPTIONS_PER_TOPIC_MAX {
                let limit = SUBSCRIPTIONS_PER_TOPIC_MAX;
                return Err(BrokerError::QuotaExceeded {
                    resource: "subscriptions per topic",
                    limit,
                });
            }
            set.version += 1;
            let value = Value::SubscriptionSet(set);
            Ok(Step::Write(Draft { generation: topic, state: RecordState::Live, value }))
        };
        let record = self.records.update(&subscription_set_key(topic), rule).await?;
        let Value::SubscriptionSet(set) = &record.value else { return Err(BrokerError::Internal) };
        Ok(set.clone())
    }

    /// Frees the register that holds a deleted topic's subscription set.
    pub(crate) async fn free_subscription_set(&self, topic: Generation) -> BrokerResult<()> {
        self.records.free(&subscription_set_key(topic)).await.map(|_| ())
    }

    /// Converts the replica error of a topic-wide operation into an error for the client.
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
                reason: "a replica of the topic is overloaded, out of disk space, corrupt or shutting down; retry later",
            }),
            Err(_) => Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }),
        }
    }

    /// Queries the acceptors to classify a `Sealed` error, which replicas return both for a topic
    /// that is being deleted and for one that they do not know yet.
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
