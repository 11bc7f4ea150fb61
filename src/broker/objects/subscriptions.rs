//! Subscriptions, the named readers of a topic.
//!
//! Creation has three steps: the record is written as `Starting`; the subscription joins the
//! topic's subscription set, which is activated on the topic's replicas; and the record becomes
//! `Active`. Deletion also has three: the record is sealed, the subscription leaves the
//! subscription set, and the record is freed. Any node that finds an unfinished step completes it.

use super::Objects;
use super::{Object, idle, optional_queue_key, record_name, require_live};
use crate::access::permissions::{parse_queue_name, require_scope};
use crate::audit::format_update;
use crate::cursors::{Paginator, page_limit};
use crate::error::CHANGED_CONCURRENTLY;
use crate::records::{Step, free_draft};
use crate::{
    BrokerError, BrokerResult, Caller, Difference, Entry, FieldViolation, Page, check_if_match,
};
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::names::{QueueName, SubscriptionName};
use tertulia_metadata::Draft;
use tertulia_protocol::record::{
    DeletionState, Filter, Kind, Permission, Phase, Record, RecordKey, RecordState, Start,
    Subscription, Target, Topic, Value,
};
use tertulia_protocol::settings::Change as _;
use tertulia_replication::quorum::coordinator::StreamRef;

mod authorization;
mod change;
pub mod filter_test;
mod history;
mod lifecycle;
mod limits;
pub(crate) mod readers;
mod suspension;

pub use change::SubscriptionChange;

/// A live subscription with its key and its topic.
pub(crate) struct ResolvedSubscription {
    pub(crate) topic: Arc<Record>,
    pub(crate) key: RecordKey,
    pub(crate) record: Arc<Record>,
}

impl Objects {
    /// Creates a subscription owned by the caller. If the caller already owns it, checks that the
    /// given settings match instead. Returns whether the subscription was created.
    ///
    /// # Errors
    /// `Invalid`, `OutOfScope`, `TopicNotFound`, `QueueNotFound`, `Forbidden`, `AlreadyExists`,
    /// `ConfigConflict`, `Draining`, `QuotaExceeded`, `Overloaded`, `NotEnoughReplicas`.
    #[boxed]
    pub async fn put_subscription(
        &self,
        caller: &Caller,
        topic: &str,
        name: &str,
        change: &SubscriptionChange,
    ) -> BrokerResult<(bool, Entry<Subscription>)> {
        caller.audit_attempt(&change.audit_detail());
        let [topic_key, key] = subscription_keys(topic, name)?;
        require_scope(caller, Permission::Subscribe)?;
        caller.require_name(Kind::Topic, topic)?;
        change.validate_for(caller)?;
        let mut related = vec![topic_key.clone()];
        related.extend(optional_queue_key(change.deliver_to.as_deref()));
        related.extend(optional_queue_key(change.delivery.dead_letter_queue.as_deref()));
        // A subscription from another generation of the topic might hold this name. That
        // subscription can be replaced only if its generation is older, so read it first and then
        // check that the topic record is current.
        let generation_in_use =
            |it: &Arc<Record>| (it.state != RecordState::Free).then_some(it.generation);
        let observed = self.catalog.get(&key).as_ref().and_then(generation_in_use);
        if observed.is_some() {
            self.records.confirm(&topic_key).await?;
        }
        let mut is_created = false;
        let rule = |latest: Option<&Arc<Record>>| {
            let topic_record = self.catalog.live(&topic_key);
            let (topic_record, value) = require_live::<Topic>(topic_record.as_ref())?;
            match latest.filter(|latest| belongs_to_topic(latest, topic_record)) {
                Some(latest) => {
                    is_created = false;
                    idle::require_not_expiring(Some(latest))?;
                    self.compare_subscription(caller, (topic, value), latest, change)?;
                    Ok(Step::Keep(Arc::clone(latest)))
                }
                None if latest
                    .and_then(generation_in_use)
                    .is_some_and(|it| Some(it) != observed) =>
                {
                    Err(CHANGED_CONCURRENTLY)
                }
                None => {
                    is_created = true;
                    let draft =
                        self.new_subscription_draft(caller, topic_record, (topic, value), change)?;
                    let name = record_name(&key);
                    let detail = change.audit_detail();
                    caller.audit("create_subscription", ("subscription", &name), &detail);
                    Ok(Step::Write(draft))
                }
            }
        };
        let guard = self.lock_subscription_limits(caller, &topic_key).await;
        let record = self.records.update_audited(caller, &key, &related, rule).await?;
        drop(guard);
        if is_created {
            self.require_dependencies(&key, &record).await?;
        } else {
            self.record_declaration(&key, &record).await?;
        }
        let record = self.ensure_active(&key, record).await.map_err(|error| match error {
            // The subscription was deleted before it became active, either along with its topic or
            // by another request.
            BrokerError::SubscriptionNotFound if self.catalog.live(&topic_key).is_none() => {
                BrokerError::TopicNotFound
            }
            BrokerError::SubscriptionNotFound => CHANGED_CONCURRENTLY,
            other => other,
        })?;
        Ok((is_created, subscription_entry(name, record)?))
    }

    /// Returns a subscription. It is visible to its creator and the topic's owner.
    ///
    /// # Errors
    /// `Invalid`, `OutOfScope`, `TopicNotFound`, `SubscriptionNotFound`, `NotOwner`, `Overloaded`,
    /// `NotEnoughReplicas`.
    #[boxed]
    pub async fn get_subscription(
        &self,
        caller: &Caller,
        topic: &str,
        name: &str,
    ) -> BrokerResult<Entry<Subscription>> {
        let resolved = self
            .find_subscription(caller, topic, name, |it| self.require_visible(caller, it))
            .await?;
        subscription_entry(name, self.ensure_active(&resolved.key, resolved.record).await?)
    }

    /// Lists a topic's subscriptions, sorted by name. The topic's owner sees all of them; other
    /// callers see only their own.
    ///
    /// # Errors
    /// `Invalid`, `TopicNotFound`.
    #[boxed]
    pub async fn list_subscriptions(
        &self,
        caller: &Caller,
        topic: &str,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<Entry<Subscription>>> {
        let limit = page_limit(limit)?;
        let (_, topic_record) = self.find_object::<Topic>(caller, topic, |_, _| Ok(())).await?;
        let parts: [&[u8]; 2] = [b"subscriptions", &topic_record.generation.0];
        let paginator = Paginator::new(&parts);
        let after = paginator.decode_cursor(&self.keys, cursor)?;
        let mut entries = Vec::new();
        for (key, record) in self.visible_subscriptions(caller, &topic_record) {
            let name = record_name(&key).split_off(topic.len() + 1);
            if after.as_ref().is_none_or(|after| name.as_bytes() > after.as_slice()) {
                entries.push(subscription_entry(&name, record)?);
            }
            if entries.len() > limit {
                break;
            }
        }
        let sort_key = |entry: &Entry<Subscription>| entry.name.clone().into_bytes();
        Ok(paginator.page(&self.keys, entries, limit, sort_key))
    }

    /// Returns the live or sealed record of the queue or subscription with this generation.
    pub(crate) fn reader_record(&self, generation: Generation) -> Option<(RecordKey, Arc<Record>)> {
        self.catalog
            .stream_by_generation(generation)
            .or_else(|| self.catalog.subscription_by_generation(generation))
    }

    /// Returns the topic's live subscriptions that are visible to the caller, sorted by name.
    pub(crate) fn visible_subscriptions(
        &self,
        caller: &Caller,
        topic: &Arc<Record>,
    ) -> Vec<(RecordKey, Arc<Record>)> {
        let subscriptions = self.catalog.subscriptions_of(topic.generation).into_iter();
        subscriptions
            .map(|(key, record)| ResolvedSubscription { topic: topic.clone(), key, record })
            .filter(|it| {
                it.record.state == RecordState::Live && self.require_visible(caller, it).is_ok()
            })
            .map(|it| (it.key, it.record))
            .collect()
    }

    /// Updates a subscription's mutable settings. The caller must be its creator or an
    /// administrator.
    ///
    /// # Errors
    /// `Invalid` (also when changing an immutable setting), `OutOfScope`, `TopicNotFound`,
    /// `SubscriptionNotFound`, `NotOwner`, `PreconditionFailed`, `Overloaded`, `NotEnoughReplicas`.
    #[boxed]
    pub async fn update_subscription(
        &self,
        caller: &Caller,
        topic: &str,
        name: &str,
        change: &SubscriptionChange,
        if_match: Option<&str>,
    ) -> BrokerResult<Entry<Subscription>> {
        caller.audit_attempt(&change.audit_detail());
        change.validate_for(caller)?;
        let authorize = |resolved: &ResolvedSubscription| {
            self.require_creator(caller, topic, &resolved.record)?;
            check_if_match(if_match, &resolved.record)
        };
        let resolved = self.find_subscription(caller, topic, name, authorize).await?;
        let generation = self.ensure_active(&resolved.key, resolved.record).await?.generation;
        let mut is_changed = false;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, subscription) = live_subscription(latest, generation)?;
            self.require_creator(caller, topic, latest)?;
            check_if_match(if_match, latest)?;
            change.check_immutable(subscription)?;
            change.check_idle(subscription.deliver_to.is_some())?;
            let config = change.delivery.update(&subscription.config)?;
            is_changed = config != subscription.config;
            if !is_changed {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            if config.dead_letter_queue != subscription.config.dead_letter_queue {
                self.require_dead_letter_queue(
                    caller,
                    subscription.owner,
                    config.dead_letter_queue.as_deref(),
                )?;
            }
            let updated_ms = self.clock.wall_ms();
            let next = Subscription { config, updated_ms, ..subscription.clone() };
            if next.config.dead_letter_queue != subscription.config.dead_letter_queue {
                self.require_stored_grants(topic, &next)?;
            }
            let detail = format_update(&change.delivery, &subscription.config);
            let name = record_name(&resolved.key);
            caller.audit("update_subscription", ("subscription", &name), &detail);
            Ok(Step::Write(subscription_draft(latest.generation, RecordState::Live, next)))
        };
        let related = optional_queue_key(change.delivery.dead_letter_queue.as_deref());
        let record =
            self.records.update_audited(caller, &resolved.key, related.as_slice(), rule).await?;
        if is_changed {
            let reader = SubscriptionId::from_generation(record.generation);
            self.wake_consumers(resolved.topic.generation, reader).await;
        }
        subscription_entry(name, record)
    }

    /// Deletes a subscription and drops its unsettled messages. Other subscriptions are not
    /// affected.
    ///
    /// # Errors
    /// `Invalid`, `OutOfScope`, `TopicNotFound`, `SubscriptionNotFound`, `NotOwner`,
    /// `PreconditionFailed`, `Overloaded`. `NotEnoughReplicas` with an unknown outcome means that
    /// the deletion has started and will be completed.
    #[boxed]
    pub async fn delete_subscription(
        &self,
        caller: &Caller,
        topic: &str,
        name: &str,
        if_match: Option<&str>,
    ) -> BrokerResult<()> {
        let authorize = |resolved: &ResolvedSubscription| {
            self.require_visible(caller, resolved)?;
            check_if_match(if_match, &resolved.record)
        };
        let resolved = self.find_subscription(caller, topic, name, authorize).await?;
        let generation = resolved.record.generation;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, subscription) = live_subscription(latest, generation)?;
            check_if_match(if_match, latest)?;
            Ok(Step::Write(subscription_draft(
                generation,
                RecordState::Sealed,
                subscription.clone(),
            )))
        };
        let sealed = self.records.update(&resolved.key, rule).await?;
        self.finish_subscription_removal(&resolved.key, &sealed).await?;
        caller.audit("delete_subscription", ("subscription", &record_name(&resolved.key)), "");
        Ok(())
    }

    /// Returns the topic and subscription names of the live subscriptions that deliver into a
    /// queue.
    pub fn links_into(&self, queue: Generation) -> Vec<(String, String)> {
        let to_names = |(key, record): (RecordKey, Arc<Record>)| {
            record.subscription()?;
            let (topic, name) = record_name(&key).split_once('/').map(to_owned_pair)?;
            Some((topic, name))
        };
        self.catalog.links_into(queue).into_iter().filter_map(to_names).collect()
    }

    /// Looks up a live subscription by the names in the request path, and checks the request with
    /// `authorize`.
    async fn find_subscription(
        &self,
        caller: &Caller,
        topic: &str,
        name: &str,
        authorize: impl Fn(&ResolvedSubscription) -> BrokerResult<()> + Sync,
    ) -> BrokerResult<ResolvedSubscription> {
        let keys = subscription_keys(topic, name)?;
        caller.require_name(Kind::Topic, topic)?;
        let check =
            || self.local_subscription(caller, &keys).and_then(|it| authorize(&it).map(|()| it));
        self.records.look_up(&keys, check).await
    }

    /// Looks up a live subscription and its topic in this node's catalog only. A caller without any
    /// permission on the topic gets the same error for every name, except for its own subscriptions.
    pub(crate) fn local_subscription(
        &self,
        caller: &Caller,
        [topic, key]: &[RecordKey; 2],
    ) -> BrokerResult<ResolvedSubscription> {
        let name = &topic.name;
        let topic = self.catalog.live(topic).ok_or(BrokerError::TopicNotFound)?;
        let record = self.catalog.live(key).filter(|it| belongs_to_topic(it, &topic));
        let owner = record.as_ref().and_then(|it| Some(it.subscription()?.owner));
        let has_access = |topic: &Topic| {
            self.access
                .require_any_permission(caller, &String::from_utf8_lossy(name), topic)
                .is_ok()
        };
        if owner != Some(caller.user) && !topic.topic().is_some_and(has_access) {
            require_scope(caller, Permission::Subscribe)?;
            return Err(BrokerError::NotOwner { kind: "subscription" });
        }
        let record = record.ok_or(BrokerError::SubscriptionNotFound)?;
        Ok(ResolvedSubscription { topic, key: key.clone(), record })
    }

    /// Checks that an existing subscription has the requested settings.
    fn compare_subscription(
        &self,
        caller: &Caller,
        (topic_name, topic): (&str, &Topic),
        latest: &Record,
        change: &SubscriptionChange,
    ) -> BrokerResult<()> {
        let is_own = |it: &&Subscription| {
            self.access.may_act_for(caller, (Kind::Topic, topic_name), it.owner)
        };
        let Some(subscription) = latest.subscription().filter(is_own) else {
            self.access.require(caller, topic_name, topic, Permission::Subscribe)?;
            return Err(BrokerError::AlreadyExists { kind: "subscription" });
        };
        match change.differences(subscription) {
            differences if differences.is_empty() => Ok(()),
            differences => Err(caller.config_conflict(differences)),
        }
    }

    fn new_subscription_draft(
        &self,
        caller: &Caller,
        topic_record: &Record,
        (topic_name, topic): (&str, &Topic),
        change: &SubscriptionChange,
    ) -> BrokerResult<Draft> {
        self.access.require(caller, topic_name, topic, Permission::Subscribe)?;
        let deliver_to = match &change.deliver_to {
            Some(name) => Some(self.resolve_target(caller, name)?),
            None => None,
        };
        let config = change.delivery.create()?;
        self.require_dead_letter_queue(caller, caller.user, config.dead_letter_queue.as_deref())?;
        self.check_subscription_limits(caller, topic_record.generation, topic)?;
        let now_ms = self.clock.wall_ms();
        history::check_start(change.start, topic, now_ms)?;
        let subscription = Subscription {
            topic: topic_record.generation,
            owner: caller.user,
            config,
            filter: change.filter.clone().unwrap_or_default(),
            start: change.start.unwrap_or(Start::New),
            deliver_to,
            phase: Phase::Starting,
            renewals: 0,
            created_ms: now_ms,
            updated_ms: now_ms,
            webhook: None,
        };
        self.require_stored_grants(topic_name, &subscription)?;
        Ok(subscription_draft(Generation::random(&*self.rng), RecordState::Live, subscription))
    }

    /// Resolves the queue that a new subscription delivers into. The queue is identified by
    /// generation, so a later queue with the same name receives nothing [F17].
    fn resolve_target(&self, caller: &Caller, name: &str) -> BrokerResult<Target> {
        let record =
            self.catalog.queue(&parse_queue_name(name)?).ok_or(BrokerError::QueueNotFound)?;
        let queue = record.queue().ok_or(BrokerError::QueueNotFound)?;
        self.access.require(caller, name, queue, Permission::Send)?;
        if queue.deletion != DeletionState::NotRequested {
            return Err(BrokerError::Draining);
        }
        Ok(Target { name: name.to_owned(), generation: record.generation })
    }

    /// Checks that the dead-letter queue belongs to the subscription's creator and that the caller
    /// may send to it.
    fn require_dead_letter_queue(
        &self,
        caller: &Caller,
        owner: UserId,
        name: Option<&str>,
    ) -> BrokerResult<()> {
        let Some(name) = name else { return Ok(()) };
        let record = QueueName::parse(name).ok().and_then(|name| self.catalog.queue(&name));
        let queue = record.as_ref().and_then(|record| record.queue());
        if let Some(queue) = queue.filter(|queue| queue.owner == owner) {
            return self.access.require(caller, name, queue, Permission::Send);
        }
        let message = format!(
            "dead-letter queue `{name}` does not exist or is not owned by the subscription's \
             creator; create it first, or choose a queue that the creator owns"
        );
        Err(BrokerError::invalid("dead_letter_queue", "unknown", message))
    }
}

fn to_owned_pair((topic, name): (&str, &str)) -> (String, String) {
    (topic.to_owned(), name.to_owned())
}

/// Returns whether a live or sealed record is a subscription of this generation of the topic.
fn belongs_to_topic(record: &Record, topic: &Record) -> bool {
    matches!(&record.value, Value::Subscription(it) if it.topic == topic.generation)
}

fn subscription_draft(
    generation: Generation,
    state: RecordState,
    subscription: Subscription,
) -> Draft {
    Draft { generation, state, value: Value::Subscription(subscription) }
}

/// Returns the record and its subscription if the record is still live and has the given
/// generation.
fn live_subscription(
    latest: Option<&Arc<Record>>,
    generation: Generation,
) -> BrokerResult<(&Arc<Record>, &Subscription)> {
    let latest = latest.filter(|it| it.generation == generation);
    let latest = latest.ok_or(BrokerError::SubscriptionNotFound)?;
    Ok((latest, latest.subscription().ok_or(BrokerError::SubscriptionNotFound)?))
}

/// Returns the record keys of a topic and its subscription, given their names from the request
/// path.
pub(crate) fn subscription_keys(topic: &str, name: &str) -> BrokerResult<[RecordKey; 2]> {
    let topic_key = Topic::key(topic)?;
    SubscriptionName::parse(name)
        .map_err(|e| BrokerError::invalid("path.subscription", "name", e.to_string()))?;
    Ok([topic_key, RecordKey::subscription(topic, name)])
}

fn subscription_entry(name: &str, record: Arc<Record>) -> BrokerResult<Entry<Subscription>> {
    let value = record.subscription().ok_or(BrokerError::SubscriptionNotFound)?.clone();
    Ok(Entry { name: name.to_owned(), record, value })
}

#[cfg(test)]
mod tests;
