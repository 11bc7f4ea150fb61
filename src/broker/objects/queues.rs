//! Queues: their names, owners and settings.

use super::Objects;
use super::{entry, live, named_queue};
use crate::access::rights::{queue_name, require_scope};
use crate::records::Step;
use crate::{BrokerResult, Caller, Entry, Page, Refusal, check_if_match};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::limits::{LINK_HOPS_MAX, QUEUES_PER_USER_MAX};
use tertulia_base::names::QueueName;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::Draft;
use tertulia_protocol::record::{
    Ending, Kind, Queue, Record, RecordKey, RecordState, Right, Value,
};
use tertulia_protocol::settings::{Change as _, QueueChange};
use tertulia_replication::replica::stream_cell::Side;
use tertulia_security::DataKey;

impl Objects {
    /// Creates a queue owned by the caller; or, if it exists and the caller may manage it, compares the
    /// given settings. Returns whether it was created.
    ///
    /// # Errors
    /// `Invalid`, `OutOfScope`, `NameTaken`, `ConfigDiffers`, `Draining`, `Quota`, `Overloaded`,
    /// `NotEnoughReplicas`.
    pub async fn put_queue(
        &self,
        by: &Caller,
        name: &str,
        given: QueueChange,
    ) -> BrokerResult<(bool, Entry<Queue>)> {
        let name = queue_name(name)?;
        require_scope(by, Right::Manage)?;
        given.validate()?;
        let dead_letter = given.dead_letter.as_deref();
        let compare = |queue: &Queue| match queue.ending {
            Ending::No => Ok(given.differences(&queue.config)),
            _ => Err(Refusal::Draining),
        };
        let draft = |before: Option<&Arc<Record>>| {
            self.check_dead_letter_queue(&name, by.user, dead_letter)?;
            self.require_send(by, dead_letter)?;
            self.new_queue(by, &given, before)
        };
        let (key, related) = (queue_key(&name), named_queue(dead_letter));
        self.put_object(by, &key, related.as_slice(), compare, draft).await
    }

    /// A queue, for callers with any right on it.
    ///
    /// # Errors
    /// `Invalid`, `QueueNotFound`, `Forbidden`.
    pub async fn get_queue(&self, by: &Caller, name: &str) -> BrokerResult<Entry<Queue>> {
        self.get_object(by, name).await
    }

    /// The queues that the caller has a right on, in the order of names; of one owner (a name or `me`) if
    /// given. An unknown owner has none.
    ///
    /// # Errors
    /// `Invalid`.
    pub async fn list_queues(
        &self,
        by: &Caller,
        owner: Option<&str>,
        prefix: &str,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<Entry<Queue>>> {
        self.list_objects(by, owner, prefix, cursor, limit)
    }

    /// Changes settings that can be changed.
    ///
    /// # Errors
    /// `Invalid` (also for `ordering` and `replicas` that differ), `QueueNotFound`, `Forbidden`,
    /// `PreconditionFailed`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn update_queue(
        &self,
        by: &Caller,
        name: &str,
        change: QueueChange,
        if_match: Option<&str>,
    ) -> BrokerResult<Entry<Queue>> {
        let name = queue_name(name)?;
        change.validate()?;
        let (key, related) = (queue_key(&name), named_queue(change.dead_letter.as_deref()));
        let mut changed = false;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, queue) = live::<Queue>(latest)?;
            self.access.require(by, queue, Right::Manage)?;
            check_if_match(if_match, latest)?;
            let config = change.update(&queue.config)?;
            self.check_dead_letter_queue(&name, queue.owner, change.dead_letter.as_deref())?;
            if config.dead_letter != queue.config.dead_letter {
                self.require_send(by, config.dead_letter.as_deref())?;
            }
            changed = config != queue.config;
            if !changed {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            let next = Queue { config, ..queue.clone() };
            Ok(Step::Write(self.changed(latest, next)))
        };
        let record = self.records.alter_with(&key, related.as_slice(), rule).await?;
        if changed {
            by.note("update_queue", ("queue", name.as_str()), "");
            self.look_again(record.generation, SubscriptionId::QUEUE).await;
        }
        entry(&key, record)
    }

    /// Frees all keys of a queue for its purge, and waits until no node names messages as before [R34].
    pub(crate) async fn count_purge(&self, by: &Caller, name: &str) -> BrokerResult<()> {
        let key = queue_key(&queue_name(name)?);
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, queue) = live::<Queue>(latest)?;
            self.access.require(by, queue, Right::Manage)?;
            let value = Value::Queue(Queue { purges: queue.purges + 1, ..queue.clone() });
            Ok(Step::Write(Draft {
                generation: latest.generation,
                state: RecordState::Live,
                value,
            }))
        };
        self.records.alter(&key, rule).await?;
        self.records.await_known(&key).await
    }

    /// Checks that a queue may take the dead letters of `of`: both have one owner, and its own dead letters
    /// do not lead back to `of`.
    fn check_dead_letter_queue(
        &self,
        of: &QueueName,
        owner: UserId,
        target: Option<&str>,
    ) -> BrokerResult<()> {
        let Some(target) = target.filter(|name| !name.is_empty()) else { return Ok(()) };
        let refuse = |message: &str| Err(Refusal::invalid("dead_letter", "unfit", message));
        let mut next = Some(target.to_owned());
        for hop in 0..=LINK_HOPS_MAX {
            let Some(name) = next else { return Ok(()) };
            if name == of.as_str() {
                return refuse("dead letters would come back to this queue");
            }
            let record = QueueName::parse(&name).ok().and_then(|name| self.catalog.queue(&name));
            let queue = record.as_ref().and_then(|record| record.queue());
            if hop == 0 && queue.is_none_or(|queue| queue.owner != owner) {
                return refuse("it must name a queue of the same owner: create that queue first");
            }
            next = queue.and_then(|queue| queue.config.dead_letter.clone());
        }
        refuse("dead letters would go on from queue to queue too often")
    }

    /// Refuses a caller that names a queue for dead letters and may not send there: it could send by letting
    /// messages die [G6].
    pub(super) fn require_send(&self, by: &Caller, dead_letter: Option<&str>) -> BrokerResult<()> {
        let name = dead_letter.and_then(|name| QueueName::parse(name).ok());
        let record = name.and_then(|name| self.catalog.queue(&name));
        let queue = record.as_ref().and_then(|record| record.queue());
        queue.map_or(Ok(()), |queue| self.access.require(by, queue, Right::Send))
    }

    /// Wakes the receivers that wait at this node, and the upkeep worker: new settings may release
    /// messages.
    pub(crate) async fn look_again(&self, stream: Generation, reader: SubscriptionId) {
        // No receiver waits at a stream that cannot be read.
        if let Ok(cell) = self.coordinator.replica().cell(stream).await {
            cell.ring(reader, Side::Ready, usize::MAX);
            cell.note_left_over();
        }
    }

    fn new_queue(
        &self,
        by: &Caller,
        given: &QueueChange,
        before: Option<&Arc<Record>>,
    ) -> BrokerResult<Draft> {
        if self.catalog.count_queues_of(by.user) >= QUEUES_PER_USER_MAX {
            return Err(Refusal::Quota { what: "queues", limit: QUEUES_PER_USER_MAX });
        }
        self.access.allow_another_queue(by.user)?;
        let config = given.create()?;
        let rng = &*self.rng;
        let generation = match before {
            Some(before) if !rule_on(Rule::DataIsKeyedByGeneration) => before.generation,
            _ => Generation::random(rng),
        };
        let now_ms = self.clock.wall_ms();
        let queue = Queue {
            owner: by.user,
            config,
            ending: Ending::No,
            data_key: self.keys.wrap(generation, &DataKey::generate(rng), rng),
            grants: BTreeMap::new(),
            created_ms: now_ms,
            updated_ms: now_ms,
            purges: 0,
        };
        Ok(Draft { generation, state: RecordState::Live, value: Value::Queue(queue) })
    }
}

/// The key of a queue's record.
pub(crate) fn queue_key(name: &QueueName) -> RecordKey {
    RecordKey::new(Kind::Queue, name.as_str())
}

#[cfg(test)]
mod tests;
