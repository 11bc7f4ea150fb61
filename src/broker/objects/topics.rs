//! Topics: their names, owners and settings.

use super::Objects;
use super::{Object, entry, live};
use crate::access::rights::require_scope;
use crate::records::Step;
use crate::{BrokerResult, Caller, Entry, Messages, Page, Refusal, check_if_match};
use std::sync::Arc;
use tertulia_base::ids::Generation;
use tertulia_base::limits::TOPICS_PER_USER_MAX;
use tertulia_metadata::Draft;
use tertulia_protocol::record::{Ending, Grant, Grantee, Record, RecordState, Right, Topic, Value};
use tertulia_protocol::settings::{Change as _, TopicChange};
use tertulia_security::DataKey;

impl Objects {
    /// Creates a topic owned by the caller; or, if it exists and the caller may manage it, compares the
    /// given settings. Returns whether it was created.
    ///
    /// # Errors
    /// `Invalid`, `OutOfScope`, `NameTaken`, `ConfigDiffers`, `Quota`, `Overloaded`,
    /// `NotEnoughReplicas`.
    pub async fn put_topic(
        &self,
        by: &Caller,
        name: &str,
        given: TopicChange,
    ) -> BrokerResult<(bool, Entry<Topic>)> {
        self.put_open_topic(by, name, given, &[]).await
    }

    /// [`Self::put_topic`]; a topic that is created grants these rights to every user from its beginning.
    ///
    /// # Errors
    /// As [`Self::put_topic`]; `OutOfScope` also for a right that the caller's API key lacks.
    pub async fn put_open_topic(
        &self,
        by: &Caller,
        name: &str,
        given: TopicChange,
        open: &[Right],
    ) -> BrokerResult<(bool, Entry<Topic>)> {
        open.iter().try_for_each(|right| require_scope(by, *right))?;
        let key = Topic::key(name)?;
        require_scope(by, Right::Manage)?;
        given.validate()?;
        let compare = |topic: &Topic| Ok(given.differences(&topic.config));
        self.put_object(by, &key, &[], compare, |_| self.new_topic(by, &given, open)).await
    }

    /// A topic, for callers with any right on it.
    ///
    /// # Errors
    /// `Invalid`, `TopicNotFound`, `Forbidden`.
    pub async fn get_topic(&self, by: &Caller, name: &str) -> BrokerResult<Entry<Topic>> {
        self.get_object(by, name).await
    }

    /// The topics that the caller has a right on, in the order of names; of one owner (a name or `me`) if
    /// given. An unknown owner has none.
    ///
    /// # Errors
    /// `Invalid`.
    pub async fn list_topics(
        &self,
        by: &Caller,
        owner: Option<&str>,
        prefix: &str,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<Entry<Topic>>> {
        self.list_objects(by, owner, prefix, cursor, limit)
    }

    /// Changes settings that can be changed.
    ///
    /// # Errors
    /// `Invalid` (also for `replicas` that differ), `TopicNotFound`, `Forbidden`,
    /// `PreconditionFailed`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn update_topic(
        &self,
        by: &Caller,
        name: &str,
        change: TopicChange,
        if_match: Option<&str>,
    ) -> BrokerResult<Entry<Topic>> {
        let key = Topic::key(name)?;
        change.validate()?;
        let mut changed = false;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, topic) = live::<Topic>(latest)?;
            self.access.require(by, topic, Right::Manage)?;
            check_if_match(if_match, latest)?;
            let config = change.update(&topic.config)?;
            changed = config != topic.config;
            if !changed {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            Ok(Step::Write(self.changed(latest, Topic { config, ..topic.clone() })))
        };
        let record = self.records.alter(&key, rule).await?;
        if changed {
            by.note("update_topic", ("topic", name), "");
        }
        entry(&key, record)
    }

    /// Deletes a topic with its subscriptions and what they had not settled; if `only_empty`, then
    /// only if no message is left.
    ///
    /// # Errors
    /// [`Refusal`]; `NotEnoughReplicas` with an unknown outcome: the deletion has begun and will
    /// be completed.
    pub async fn delete_topic(
        &self,
        by: &Caller,
        name: &str,
        only_empty: bool,
        if_match: Option<&str>,
    ) -> BrokerResult<()> {
        let messages = if only_empty { Messages::Refuse } else { Messages::Discard };
        self.delete_object::<Topic>(by, name, messages, if_match).await.map(|_| ())
    }

    /// How many subscriptions a topic has.
    #[must_use]
    pub fn count_subscriptions(&self, topic: &Record) -> usize {
        let all = self.catalog.subscriptions_of(topic.generation);
        all.iter().filter(|(_, record)| record.state == RecordState::Live).count()
    }

    fn new_topic(&self, by: &Caller, given: &TopicChange, open: &[Right]) -> BrokerResult<Draft> {
        if self.catalog.count_topics_of(by.user) >= TOPICS_PER_USER_MAX {
            return Err(Refusal::Quota { what: "topics", limit: TOPICS_PER_USER_MAX });
        }
        self.access.allow_another_queue(by.user)?;
        let rng = &*self.rng;
        let (generation, now_ms) = (Generation::random(rng), self.clock.wall_ms());
        let everyone = (!open.is_empty()).then(|| Grant {
            rights: open.iter().copied().collect(),
            granted_by: by.name.to_string(),
            granted_ms: now_ms,
            grantee_name: "*".to_owned(),
        });
        let topic = Topic {
            owner: by.user,
            config: given.create()?,
            ending: Ending::No,
            data_key: self.keys.wrap(generation, &DataKey::generate(rng), rng),
            grants: everyone.into_iter().map(|grant| (Grantee::Everyone, grant)).collect(),
            created_ms: now_ms,
            updated_ms: now_ms,
        };
        Ok(Draft { generation, state: RecordState::Live, value: Value::Topic(topic) })
    }
}

#[cfg(test)]
mod tests;
