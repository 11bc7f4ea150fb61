//! The steps of creating and deleting a subscription. Each can be repeated after an interruption.

pub(super) mod history;
pub(crate) mod readers;

use super::lookup::Lookup;
use crate::access::Context;
use crate::effects::{self, Savepoint};
use crate::records::{Step, free_draft};
use crate::{BrokerDeps, BrokerError, BrokerResult};
use futures_util::future::join_all;
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_metadata::Draft;
use tertulia_protocol::record::{
    DeletionState, Kind, Phase, Record, RecordKey, RecordState, Subscription, Value,
};
use tertulia_replication::operations::admin::subscribe::Subscriptions;

/// The number of subscriptions that are deleted concurrently. Concurrent deletions share commits.
pub(super) const DELETE_BATCH_SIZE: usize = 100;

/// Activates and removes subscriptions, and keeps each topic's subscription set in step.
pub(crate) struct SubscriptionLifecycle {
    ctx: Context,
    lookup: Arc<Lookup>,
    subscription_sets: Arc<Subscriptions>,
}

impl SubscriptionLifecycle {
    pub(crate) fn new(ctx: &Context, deps: &BrokerDeps, lookup: &Arc<Lookup>) -> Self {
        Self {
            ctx: ctx.clone(),
            lookup: lookup.clone(),
            subscription_sets: deps.replication.operations.subscriptions.clone(),
        }
    }

    /// Completes the creation of a subscription that is still `Starting`, for example after a
    /// crash. Any node would do so, so this does not count as a write of the running request.
    pub(crate) async fn ensure_active(
        &self,
        key: &RecordKey,
        record: Arc<Record>,
    ) -> BrokerResult<Arc<Record>> {
        match record.subscription() {
            Some(subscription) if subscription.phase == Phase::Starting => {
                effects::untracked(self.activate_subscription(key, &record)).await
            }
            _ => Ok(record),
        }
    }

    /// Deletes the subscriptions that read a sealed topic or deliver into a sealed queue. Runs
    /// before the name of that topic or queue is freed.
    pub(super) async fn delete_dependents(&self, stream: Generation) -> BrokerResult<()> {
        let mut subscriptions = self.ctx.catalog.subscriptions_of(stream);
        subscriptions.extend(self.ctx.catalog.links_into(stream));
        self.remove_subscriptions(subscriptions).await
    }

    /// Deletes the subscriptions of a user who is being deleted.
    pub(super) async fn delete_subscriptions_owned_by(&self, user: UserId) -> BrokerResult<()> {
        self.remove_subscriptions(self.ctx.catalog.subscriptions_owned_by(user)).await
    }

    async fn remove_subscriptions(
        &self,
        subscriptions: Vec<(RecordKey, Arc<Record>)>,
    ) -> BrokerResult<()> {
        for batch in subscriptions.chunks(DELETE_BATCH_SIZE) {
            let removals = batch.iter().map(|(key, record)| self.remove_subscription(key, record));
            join_all(removals).await.into_iter().collect::<BrokerResult<()>>()?;
        }
        Ok(())
    }

    /// Deletes a subscription, unless it has been transferred since `record` was read. If its topic
    /// or target queue is gone, the deletion task then finds it again.
    pub(super) async fn remove_subscription(
        &self,
        key: &RecordKey,
        record: &Record,
    ) -> BrokerResult<()> {
        let rule = |latest: Option<&Arc<Record>>| seal_unless_transferred(record, latest);
        match self.ctx.records.update(key, rule).await {
            Ok(sealed) => self.finish_subscription_removal(key, &sealed).await,
            Err(BrokerError::SubscriptionNotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn activate_subscription(
        &self,
        key: &RecordKey,
        starting: &Arc<Record>,
    ) -> BrokerResult<Arc<Record>> {
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, subscription) = live_subscription(latest, starting.generation)?;
            if subscription.phase == Phase::Active {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            let active = Subscription { phase: Phase::Active, ..subscription.clone() };
            Ok(Step::Write(subscription_draft(latest.generation, RecordState::Live, active)))
        };
        let result = match self.attach_reader(key, starting).await {
            Ok(()) => self.ctx.records.update(key, rule).await,
            Err(error) => Err(error),
        };

        if result.is_err() {
            // A concurrent deletion may have tried to remove the subscription from the subscription
            // set before it was added. If the subscription is gone, remove it from the set now.
            self.ctx.records.confirm(key).await?;
            let is_same_generation = |it: &Arc<Record>| it.generation == starting.generation;
            if !self.ctx.catalog.live(key).as_ref().is_some_and(is_same_generation) {
                self.detach_reader(key, starting).await?;
            }
        }
        result
    }

    pub(super) async fn finish_subscription_removal(
        &self,
        key: &RecordKey,
        sealed: &Arc<Record>,
    ) -> BrokerResult<()> {
        self.detach_reader(key, sealed).await?;

        let is_still_sealed = |latest: &Record| {
            latest.generation == sealed.generation && latest.state == RecordState::Sealed
        };
        let rule = |latest: Option<&Arc<Record>>| match latest {
            Some(latest) if is_still_sealed(latest) => Ok(Step::Write(free_draft(latest))),
            _ => Ok(Step::Keep(Arc::clone(sealed))),
        };
        self.ctx.records.update(key, rule).await.map(|_| ())
    }

    /// Checks that a new subscription's creator, topic and target queue still exist. A concurrent
    /// deletion of any of them may have missed the subscription, so in that case this deletes it
    /// and fails. `savepoint` precedes its creation.
    pub(super) async fn require_dependencies(
        &self,
        key: &RecordKey,
        record: &Arc<Record>,
        savepoint: Savepoint,
    ) -> BrokerResult<()> {
        let Some(subscription) = record.subscription() else { return Ok(()) };
        let is_live = |generation| {
            let stream = self.ctx.catalog.stream_by_generation(generation);
            stream.is_some_and(|(_, record)| record.state == RecordState::Live)
        };

        let target = subscription.deliver_to.as_ref();
        if let Some(target) = target {
            // A deletion that must keep messages relies on this read to be current, so confirm it.
            let queue_key = RecordKey::new(Kind::Queue, &*target.name);
            self.ctx.records.confirm(&queue_key).await?;
        }

        let queue = target.and_then(|it| self.ctx.catalog.stream_record(it.generation));
        let deletion = queue.and_then(|it| Some(it.queue()?.deletion));
        let error = if self.ctx.catalog.user_by_id(subscription.owner).is_none() {
            BrokerError::Unauthenticated
        } else if !is_live(subscription.topic) {
            BrokerError::TopicNotFound
        } else if target.is_some_and(|target| !is_live(target.generation)) {
            BrokerError::QueueNotFound
        } else if deletion == Some(DeletionState::Drain) {
            BrokerError::Draining
        } else {
            return Ok(());
        };

        self.remove_subscription(key, record).await?;
        savepoint.mark_rolled_back();
        Err(error)
    }
}

/// Returns the step that seals a subscription, if it still has the generation and the owner of
/// `observed`.
fn seal_unless_transferred(observed: &Record, latest: Option<&Arc<Record>>) -> BrokerResult<Step> {
    let latest = latest
        .filter(|it| it.generation == observed.generation)
        .ok_or(BrokerError::SubscriptionNotFound)?;
    let Some(live) = latest.subscription() else { return Ok(Step::Keep(Arc::clone(latest))) };

    if observed.subscription().is_some_and(|it| it.owner != live.owner) {
        return Err(BrokerError::SubscriptionNotFound);
    }
    Ok(Step::Write(subscription_draft(latest.generation, RecordState::Sealed, live.clone())))
}

pub(super) fn subscription_draft(
    generation: Generation,
    state: RecordState,
    subscription: Subscription,
) -> Draft {
    Draft { generation, state, value: Value::Subscription(subscription) }
}

/// Returns the record and its subscription if the record is still live and has the given
/// generation.
pub(super) fn live_subscription(
    latest: Option<&Arc<Record>>,
    generation: Generation,
) -> BrokerResult<(&Arc<Record>, &Subscription)> {
    let latest =
        latest.filter(|it| it.generation == generation).ok_or(BrokerError::SubscriptionNotFound)?;
    Ok((latest, latest.subscription().ok_or(BrokerError::SubscriptionNotFound)?))
}
