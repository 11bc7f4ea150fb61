//! Subscriptions: named readers of a topic.
//!
//! A subscription is created in three steps: its record is written as `Starting`; it joins the topic's set
//! of readers, which the topic's replicas put into force; its record becomes `Active`. It is deleted in
//! three: its record is sealed, it leaves the set, its record is freed. Any node that finds an unfinished
//! step completes it.

use super::Objects;
use super::{Object, live, name_of, named_queue};
use crate::access::rights::{queue_name, require_scope};
use crate::cursors::{List, page_limit};
use crate::records::{Step, free_draft};
use crate::refusal::CHANGED;
use crate::{BrokerResult, Caller, Difference, Entry, Fault, Page, Refusal, check_if_match};
use std::sync::Arc;
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::limits::SUBSCRIPTIONS_PER_TOPIC_MAX;
use tertulia_base::names::{QueueName, SubscriptionName};
use tertulia_metadata::Draft;
use tertulia_protocol::record::{
    Ending, Filter, Kind, Phase, Record, RecordKey, RecordState, Right, Start, Subscription,
    Target, Topic, Value,
};
use tertulia_protocol::settings::Change as _;
use tertulia_replication::quorum::coordinator::StreamRef;

mod change;
mod life;
pub(crate) mod readers;
pub mod trial;

pub use change::SubscriptionChange;

/// A live subscription, its key, and the topic that it reads.
pub(crate) struct FoundSubscription {
    /// The topic's record.
    pub(crate) topic: Arc<Record>,
    /// The subscription's key.
    pub(crate) key: RecordKey,
    /// The subscription's record.
    pub(crate) record: Arc<Record>,
}

impl Objects {
    /// Creates a subscription owned by the caller; or, if it exists and is the caller's, compares the given
    /// settings. Returns whether it was created.
    ///
    /// # Errors
    /// `Invalid`, `OutOfScope`, `TopicNotFound`, `QueueNotFound`, `Forbidden`, `NameTaken`,
    /// `ConfigDiffers`, `Draining`, `Quota`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn put_subscription(
        &self,
        by: &Caller,
        topic: &str,
        name: &str,
        given: &SubscriptionChange,
    ) -> BrokerResult<(bool, Entry<Subscription>)> {
        let [topic_key, key] = subscription_keys(topic, name)?;
        require_scope(by, Right::Subscribe)?;
        given.check()?;
        let mut related = vec![topic_key.clone()];
        related.extend(named_queue(given.deliver_to.as_deref()));
        related.extend(named_queue(given.delivery.dead_letter.as_deref()));
        // A subscription of another creation of the topic is replaced only if that creation is the older one.
        // So the topic is confirmed after the subscription was seen.
        let in_use = |it: &Arc<Record>| (it.state != RecordState::Free).then_some(it.generation);
        let seen = self.catalog.get(&key).as_ref().and_then(in_use);
        if seen.is_some() {
            self.records.confirm(&topic_key).await?;
        }
        let mut created = false;
        let rule = |latest: Option<&Arc<Record>>| {
            let topic_record = self.catalog.live(&topic_key);
            let (topic_record, topic) = live::<Topic>(topic_record.as_ref())?;
            match latest.filter(|latest| reads(latest, topic_record)) {
                Some(latest) => {
                    created = false;
                    self.compare_subscription(by, topic, latest, given)?;
                    Ok(Step::Keep(Arc::clone(latest)))
                }
                None if latest.and_then(in_use).is_some_and(|it| Some(it) != seen) => Err(CHANGED),
                None => {
                    created = true;
                    self.new_subscription(by, topic_record, topic, given).map(Step::Write)
                }
            }
        };
        let record = self.records.alter_with(&key, &related, rule).await?;
        if created {
            self.require_surroundings(&key, &record).await?;
        }
        let record = self.started(&key, record).await.map_err(|refusal| match refusal {
            // It was deleted before it became active: with its topic, or by another request.
            Refusal::SubscriptionNotFound if self.catalog.live(&topic_key).is_none() => {
                Refusal::TopicNotFound
            }
            Refusal::SubscriptionNotFound => CHANGED,
            other => other,
        })?;
        if created {
            by.note("create_subscription", ("subscription", &name_of(&key)), "");
        }
        Ok((created, entry(name, record)?))
    }

    /// A subscription, for its creator and the topic's owner.
    ///
    /// # Errors
    /// `Invalid`, `OutOfScope`, `TopicNotFound`, `SubscriptionNotFound`, `NotOwner`, `Overloaded`,
    /// `NotEnoughReplicas`.
    pub async fn get_subscription(
        &self,
        by: &Caller,
        topic: &str,
        name: &str,
    ) -> BrokerResult<Entry<Subscription>> {
        let found = self.subscription_named(topic, name, |it| self.require_seen(by, it)).await?;
        entry(name, self.started(&found.key, found.record).await?)
    }

    /// The subscriptions of a topic that the caller may see, in the order of names: all for the
    /// topic's owner, else the caller's own.
    ///
    /// # Errors
    /// `Invalid`, `TopicNotFound`.
    pub async fn list_subscriptions(
        &self,
        by: &Caller,
        topic: &str,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<Entry<Subscription>>> {
        let limit = page_limit(limit)?;
        let (_, topic_record) = self.object_named::<Topic>(topic, |_, _| Ok(())).await?;
        let parts: [&[u8]; 2] = [b"subscriptions", &topic_record.generation.0];
        let list = List::new(&parts);
        let after = list.after(&self.keys, cursor)?;
        let mut found = Vec::new();
        for (key, record) in self.subscriptions_seen(by, &topic_record) {
            let name = name_of(&key).split_off(topic.len() + 1);
            if after.as_ref().is_none_or(|after| name.as_bytes() > after.as_slice()) {
                found.push(entry(&name, record)?);
            }
            if found.len() > limit {
                break;
            }
        }
        let name = |entry: &Entry<Subscription>| entry.name.clone().into_bytes();
        Ok(list.page(&self.keys, found, limit, name))
    }

    /// The record of a queue or a subscription by its generation, live or sealed.
    pub(crate) fn reader_record(&self, of: Generation) -> Option<(RecordKey, Arc<Record>)> {
        self.catalog
            .stream_by_generation(of)
            .or_else(|| self.catalog.subscription_by_generation(of))
    }

    /// The live subscriptions of a topic that the caller may see, in the order of names.
    pub(crate) fn subscriptions_seen(
        &self,
        by: &Caller,
        topic: &Arc<Record>,
    ) -> Vec<(RecordKey, Arc<Record>)> {
        let all = self.catalog.subscriptions_of(topic.generation).into_iter();
        all.map(|(key, record)| FoundSubscription { topic: topic.clone(), key, record })
            .filter(|it| it.record.state == RecordState::Live && self.require_seen(by, it).is_ok())
            .map(|it| (it.key, it.record))
            .collect()
    }

    /// Changes settings that can be changed, for the creator only.
    ///
    /// # Errors
    /// `Invalid` (also for what is fixed and differs), `OutOfScope`, `TopicNotFound`,
    /// `SubscriptionNotFound`, `NotOwner`, `PreconditionFailed`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn update_subscription(
        &self,
        by: &Caller,
        topic: &str,
        name: &str,
        change: &SubscriptionChange,
        if_match: Option<&str>,
    ) -> BrokerResult<Entry<Subscription>> {
        change.check()?;
        let admit = |found: &FoundSubscription| {
            self.require_creator(by, &found.record)?;
            check_if_match(if_match, &found.record)
        };
        let found = self.subscription_named(topic, name, admit).await?;
        let generation = self.started(&found.key, found.record).await?.generation;
        let mut changed = false;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, subscription) = live_subscription(latest, generation)?;
            self.require_creator(by, latest)?;
            check_if_match(if_match, latest)?;
            change.check_fixed(subscription)?;
            let config = change.delivery.update(&subscription.config)?;
            changed = config != subscription.config;
            if !changed {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            if config.dead_letter != subscription.config.dead_letter {
                self.require_dead_letter(by, subscription.owner, config.dead_letter.as_deref())?;
            }
            let updated_ms = self.clock.wall_ms();
            let next = Subscription { config, updated_ms, ..subscription.clone() };
            Ok(Step::Write(draft(latest.generation, RecordState::Live, next)))
        };
        let related = named_queue(change.delivery.dead_letter.as_deref());
        let record = self.records.alter_with(&found.key, related.as_slice(), rule).await?;
        if changed {
            by.note("update_subscription", ("subscription", &name_of(&found.key)), "");
            let reader = SubscriptionId::of(record.generation);
            self.look_again(found.topic.generation, reader).await;
        }
        entry(name, record)
    }

    /// Deletes a subscription. Its unsettled messages are dropped for this subscription only.
    ///
    /// # Errors
    /// `Invalid`, `OutOfScope`, `TopicNotFound`, `SubscriptionNotFound`, `NotOwner`,
    /// `PreconditionFailed`, `Overloaded`; `NotEnoughReplicas` with an unknown outcome: the
    /// deletion has begun and will be completed.
    pub async fn delete_subscription(
        &self,
        by: &Caller,
        topic: &str,
        name: &str,
        if_match: Option<&str>,
    ) -> BrokerResult<()> {
        let admit = |found: &FoundSubscription| {
            self.require_seen(by, found)?;
            check_if_match(if_match, &found.record)
        };
        let found = self.subscription_named(topic, name, admit).await?;
        let generation = found.record.generation;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, subscription) = live_subscription(latest, generation)?;
            check_if_match(if_match, latest)?;
            Ok(Step::Write(draft(generation, RecordState::Sealed, subscription.clone())))
        };
        let sealed = self.records.alter(&found.key, rule).await?;
        self.stop_reading(&found.key, &sealed).await?;
        by.note("delete_subscription", ("subscription", &name_of(&found.key)), "");
        Ok(())
    }

    /// Why nothing is delivered for a subscription now, in words; `None`: it is active. Depends on the
    /// present rights of its creator, not on those at its creation.
    #[must_use]
    pub fn suspension(&self, topic: &Topic, subscription: &Subscription) -> Option<&'static str> {
        if !self.access.rights_of(subscription.owner, topic).contains(&Right::Subscribe) {
            return Some("its creator lacks the right `subscribe` on the topic");
        }
        let target = subscription.deliver_to.as_ref()?;
        let Some((_, record)) = self.catalog.stream_by_generation(target.generation) else {
            return Some("the queue that it delivers into is gone");
        };
        let Some(queue) = record.queue() else {
            return Some("the queue that it delivers into is being deleted");
        };
        let may_send = self.access.rights_of(subscription.owner, queue).contains(&Right::Send);
        (!may_send).then_some("its creator lacks the right `send` on the queue")
    }

    /// [`Self::suspension`] for callers that know only the topic's name.
    #[must_use]
    pub fn suspension_in(&self, topic: &str, subscription: &Subscription) -> Option<&'static str> {
        let record = Topic::key(topic).ok().and_then(|key| self.catalog.live(&key))?;
        self.suspension(record.topic()?, subscription)
    }

    /// The live subscriptions that deliver into a queue: their topics' names and their own.
    #[must_use]
    pub fn links_into(&self, queue: Generation) -> Vec<(String, String)> {
        let live = |(key, record): (RecordKey, Arc<Record>)| {
            record.subscription()?;
            let (topic, name) = name_of(&key).split_once('/').map(owned)?;
            Some((topic, name))
        };
        self.catalog.links_into(queue).into_iter().filter_map(live).collect()
    }

    /// The live subscription of these names in the path, if `admit` lets the request pass.
    async fn subscription_named(
        &self,
        topic: &str,
        name: &str,
        admit: impl Fn(&FoundSubscription) -> BrokerResult<()> + Sync,
    ) -> BrokerResult<FoundSubscription> {
        let keys = subscription_keys(topic, name)?;
        let judge = || self.known_subscription(&keys).and_then(|it| admit(&it).map(|()| it));
        self.records.look_up(&keys, judge).await
    }

    /// A live subscription by this node's copies of its topic's record and its own.
    pub(crate) fn known_subscription(
        &self,
        [topic, key]: &[RecordKey; 2],
    ) -> BrokerResult<FoundSubscription> {
        let topic = self.catalog.live(topic).ok_or(Refusal::TopicNotFound)?;
        let record = self.catalog.live(key).filter(|it| reads(it, &topic));
        let record = record.ok_or(Refusal::SubscriptionNotFound)?;
        Ok(FoundSubscription { topic, key: key.clone(), record })
    }

    /// Checks that an existing subscription has the settings that the caller asks for.
    fn compare_subscription(
        &self,
        by: &Caller,
        topic: &Topic,
        latest: &Record,
        given: &SubscriptionChange,
    ) -> BrokerResult<()> {
        let taken = Refusal::NameTaken { what: "subscription" };
        let Some(subscription) = latest.subscription() else { return Err(taken) };
        if !self.access.may_act_for(by, subscription.owner) {
            self.access.require(by, topic, Right::Subscribe)?;
            return Err(taken);
        }
        match given.differences(subscription) {
            differences if differences.is_empty() => Ok(()),
            differences => Err(Refusal::ConfigDiffers(differences)),
        }
    }

    fn new_subscription(
        &self,
        by: &Caller,
        topic_record: &Record,
        topic: &Topic,
        given: &SubscriptionChange,
    ) -> BrokerResult<Draft> {
        self.access.require(by, topic, Right::Subscribe)?;
        let deliver_to = match &given.deliver_to {
            Some(name) => Some(self.target(by, name)?),
            None => None,
        };
        let config = given.delivery.create()?;
        self.require_dead_letter(by, by.user, config.dead_letter.as_deref())?;
        let count = self.catalog.count_subscriptions_of(topic_record.generation);
        if count >= SUBSCRIPTIONS_PER_TOPIC_MAX {
            let limit = SUBSCRIPTIONS_PER_TOPIC_MAX;
            return Err(Refusal::Quota { what: "subscriptions of one topic", limit });
        }
        let now_ms = self.clock.wall_ms();
        let subscription = Subscription {
            topic: topic_record.generation,
            owner: by.user,
            config,
            filter: given.filter.clone().unwrap_or_default(),
            start: given.start.unwrap_or(Start::New),
            deliver_to,
            phase: Phase::Starting,
            created_ms: now_ms,
            updated_ms: now_ms,
        };
        Ok(draft(Generation::random(&*self.rng), RecordState::Live, subscription))
    }

    /// The queue that a new subscription delivers into. It is named by its generation, so a later queue of
    /// that name gets nothing [F17].
    fn target(&self, by: &Caller, name: &str) -> BrokerResult<Target> {
        let record = self.catalog.queue(&queue_name(name)?).ok_or(Refusal::QueueNotFound)?;
        let queue = record.queue().ok_or(Refusal::QueueNotFound)?;
        self.access.require(by, queue, Right::Send)?;
        if queue.ending != Ending::No {
            return Err(Refusal::Draining);
        }
        Ok(Target { name: name.to_owned(), generation: record.generation })
    }

    /// Checks that the dead-letter queue belongs to the subscription's creator, and that the caller may send
    /// there.
    fn require_dead_letter(
        &self,
        by: &Caller,
        owner: UserId,
        name: Option<&str>,
    ) -> BrokerResult<()> {
        let Some(name) = name else { return Ok(()) };
        let record = QueueName::parse(name).ok().and_then(|name| self.catalog.queue(&name));
        let queue = record.as_ref().and_then(|record| record.queue());
        if let Some(queue) = queue.filter(|queue| queue.owner == owner) {
            return self.access.require(by, queue, Right::Send);
        }
        let message = "it must name a queue that the subscription's creator owns";
        Err(Refusal::invalid("dead_letter", "unknown", message))
    }

    /// The creator may see and delete its own subscriptions, the topic's owner all of them. An API key
    /// needs the scope `subscribe` for the former and `manage` for the latter.
    fn require_seen(&self, by: &Caller, found: &FoundSubscription) -> BrokerResult<()> {
        let subscription = found.record.subscription().ok_or(Refusal::SubscriptionNotFound)?;
        let topic = found.topic.topic().ok_or(Refusal::TopicNotFound)?;
        if self.access.may_act_for(by, topic.owner) && require_scope(by, Right::Manage).is_ok() {
            return Ok(());
        }
        self.require_creator_of(by, subscription)
    }

    fn require_creator(&self, by: &Caller, record: &Record) -> BrokerResult<()> {
        let subscription = record.subscription().ok_or(Refusal::SubscriptionNotFound)?;
        self.require_creator_of(by, subscription)
    }

    pub(crate) fn require_creator_of(
        &self,
        by: &Caller,
        subscription: &Subscription,
    ) -> BrokerResult<()> {
        require_scope(by, Right::Subscribe)?;
        if self.access.may_act_for(by, subscription.owner) {
            return Ok(());
        }
        Err(Refusal::NotOwner { what: "subscription" })
    }
}

fn owned((topic, name): (&str, &str)) -> (String, String) {
    (topic.to_owned(), name.to_owned())
}

/// Whether a record, live or sealed, is a subscription of this generation of the topic.
fn reads(record: &Record, topic: &Record) -> bool {
    matches!(&record.value, Value::Subscription(it) if it.topic == topic.generation)
}

fn draft(generation: Generation, state: RecordState, subscription: Subscription) -> Draft {
    Draft { generation, state, value: Value::Subscription(subscription) }
}

/// The live subscription, if it is still of that generation.
fn live_subscription(
    latest: Option<&Arc<Record>>,
    generation: Generation,
) -> BrokerResult<(&Arc<Record>, &Subscription)> {
    let latest = latest.filter(|it| it.generation == generation);
    let latest = latest.ok_or(Refusal::SubscriptionNotFound)?;
    Ok((latest, latest.subscription().ok_or(Refusal::SubscriptionNotFound)?))
}

/// The keys of a topic and of its subscription, from their names in the path.
pub(crate) fn subscription_keys(topic: &str, name: &str) -> BrokerResult<[RecordKey; 2]> {
    let topic_key = Topic::key(topic)?;
    SubscriptionName::parse(name)
        .map_err(|e| Refusal::invalid("path.subscription", "name", e.to_string()))?;
    Ok([topic_key, RecordKey::subscription(topic, name)])
}

fn entry(name: &str, record: Arc<Record>) -> BrokerResult<Entry<Subscription>> {
    let value = record.subscription().ok_or(Refusal::SubscriptionNotFound)?.clone();
    Ok(Entry { name: name.to_owned(), record, value })
}

#[cfg(test)]
mod tests;
