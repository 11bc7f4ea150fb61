//! The catalog's records and their indexes. All indexes are derived from the records in one place
//! (`apply`), so they cannot diverge.

// Every node applies every record, and does so again at startup. A record that caused a panic here
// would put the whole cluster into a crash loop.
#![deny(
    clippy::arithmetic_side_effects,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::string_slice,
    clippy::unreachable
)]

use super::digests::Buckets;
use super::memory::{RECORD_BYTES, memory_charge};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::limits::TOMBSTONE_TTL_MS;
use tertulia_base::names::{QueueName, TopicName, UserName};
use tertulia_base::shares::Ledger;
use tertulia_protocol::crdt::versioned::{VersionConflict, Versioned};
use tertulia_protocol::record::{Kind, Phase, Record, RecordKey, RecordState, Subscription, Value};

/// Is charged for a tombstone if this process never saw an owner of the record.
const UNKNOWN_OWNER: UserId = UserId([0; 16]);

/// Keys by user, then by creation time, oldest first.
pub(super) type KeysByUser = BTreeMap<UserId, BTreeSet<(u64, RecordKey)>>;

/// Record keys, grouped by a value that the records refer to.
type KeysBy<T> = BTreeMap<T, BTreeSet<RecordKey>>;

#[derive(Default)]
pub(super) struct Index {
    pub(super) records: BTreeMap<RecordKey, Versioned<Arc<Record>>>,
    /// The record keys and digests that are used to compare catalogs with other nodes.
    pub(super) buckets: Buckets,
    /// Live users. Every request reads its user several times, so this holds the record itself.
    pub(super) users: BTreeMap<UserId, (UserName, Arc<Record>)>,
    /// Live users that are administrators and not disabled.
    pub(super) admins: BTreeSet<UserId>,
    /// Live and sealed queues and topics. A sealed one still has data until its name is free.
    pub(super) streams: BTreeMap<Generation, RecordKey>,
    pub(super) owned_queues: BTreeMap<UserId, BTreeSet<QueueName>>,
    /// Live queues with a running move task.
    pub(super) moving_queues: BTreeSet<RecordKey>,
    /// Live queues and subscriptions with an unfinished purge.
    pub(super) purging_sources: BTreeSet<RecordKey>,
    /// Live queues and subscriptions with `idle_seconds`.
    pub(super) temporary_sources: BTreeSet<RecordKey>,
    pub(super) owned_topics: BTreeMap<UserId, BTreeSet<TopicName>>,
    /// Live and sealed subscriptions, by their own generation.
    pub(super) subscriptions_by_generation: BTreeMap<Generation, RecordKey>,
    /// Live and sealed subscriptions, by the generation of their topic.
    pub(super) subscriptions_by_topic: KeysBy<Generation>,
    /// Those of `subscriptions_by_topic` that deliver into a queue or have a dead-letter queue.
    pub(super) forwarding_by_topic: KeysBy<Generation>,
    /// Live and sealed subscriptions, by the generation of the queue that they deliver into.
    pub(super) subscriptions_by_target: KeysBy<Generation>,
    /// Live and sealed subscriptions, by the user who created them.
    pub(super) subscriptions_by_owner: KeysBy<UserId>,
    /// The memory that each user's records and tombstones take.
    pub(super) record_bytes: Ledger<UserId>,
    /// Live subscriptions that are not yet in their topic's subscription set.
    pub(super) starting_subscriptions: BTreeSet<RecordKey>,
    /// Live subscriptions whose topic or target queue is deleted or not known yet.
    pub(super) orphans: BTreeSet<RecordKey>,
    /// Live schedules, by the generation of their queue or topic.
    pub(super) schedules_by_stream: KeysBy<Generation>,
    pub(super) schedules_by_sender: KeysBy<UserId>,
    /// Live queues and subscriptions that have a webhook.
    pub(super) webhook_sources: BTreeSet<RecordKey>,
    pub(super) sessions: KeysByUser,
    pub(super) api_keys: KeysByUser,
    pub(super) sealed_records: BTreeSet<RecordKey>,
    /// Sessions and API keys by expiry time, in ms of wall time. The time is 0 if the user no
    /// longer exists.
    pub(super) expirations: BTreeSet<(u64, RecordKey)>,
    /// Tombstones of sessions and API keys, by their original expiry time. Without a tombstone, a
    /// node that missed the deletion could resurrect the credential.
    pub(super) credential_tombstones: BTreeSet<(u64, RecordKey)>,
    /// Tombstones of deleted records. They are kept until the members agree to garbage-collect
    /// them, and are charged to the record's last owner.
    pub(super) tombstones: BTreeMap<RecordKey, UserId>,
    /// The number of those that each user's sessions and API keys have left.
    pub(super) deleted_credentials: Ledger<UserId>,
    /// Deleted queues and topics whose data a background task has yet to delete.
    pub(super) deleted_streams: Vec<Generation>,
}

/// Returns whether names of this kind are random and therefore never reused. Their tombstones are
/// safe to garbage-collect, and keeping them would leak one row per login
/// (RecordTombstonesAreCollected).
pub(super) fn is_single_use(kind: Kind) -> bool {
    matches!(kind, Kind::Session | Kind::ApiKey)
}

/// Returns the expiry time of a session or API key, in ms of wall time. Returns `None` if it never
/// expires, and for other records.
fn expires_ms(record: &Record) -> Option<u64> {
    match &record.value {
        Value::Session(session) => Some(session.expires_ms),
        Value::ApiKey(key) => key.expires_ms,
        _ => None,
    }
}

/// Returns whether a record is a session or API key that expired so long ago that no node needs to
/// keep it (RecordTombstonesAreCollected).
pub(super) fn is_long_expired(record: &Record, now_ms: u64) -> bool {
    expires_ms(record).is_some_and(|expiry_ms| expiry_ms.saturating_add(TOMBSTONE_TTL_MS) < now_ms)
}

impl Index {
    /// Applies a record, and returns whether it was newer than the existing one.
    pub(super) fn apply(
        &mut self,
        key: &RecordKey,
        record: Arc<Record>,
    ) -> Result<bool, VersionConflict> {
        let next = Versioned::new(record.version, Arc::clone(&record));
        let old = match self.records.get_mut(key) {
            Some(entry) => {
                let old = Arc::clone(entry.value());
                if !entry.join(next)? {
                    return Ok(false);
                }
                Some(old)
            }
            None => {
                self.records.insert(key.clone(), next);
                None
            }
        };

        self.buckets.update(key, old.as_ref().map(|old| old.version), Some(record.version));
        if let Some(old) = &old {
            self.remove_from_indexes(key, old);
        }
        if is_stream(key.kind) {
            self.deleted_streams.extend(deleted_generation(old.as_deref(), &record));
        }

        self.add_to_indexes(key, &record);
        if record.state == RecordState::Free {
            let charge = old.as_ref().and_then(|old| memory_charge(old.state, &old.value));
            self.add_tombstone(key, charge.map_or(UNKNOWN_OWNER, |(user, _)| user));
        }

        if let Some(user) = old.as_deref().and_then(Record::user) {
            self.expire_orphaned_credentials(user.id);
        }
        self.recheck_dependents(key, old.as_deref(), &record);
        if record.state == RecordState::Free
            && let Some(expiry_ms) = expires_ms(&record)
        {
            self.credential_tombstones.insert((expiry_ms, key.clone()));
        }

        Ok(true)
    }

    /// Removes a record, in any state.
    pub(super) fn remove_record(&mut self, key: &RecordKey) {
        let Some(entry) = self.records.remove(key) else { return };
        let record = Arc::clone(entry.value());
        self.buckets.update(key, Some(record.version), None);
        self.remove_from_indexes(key, &record);
        if let Some(expiry_ms) = expires_ms(&record) {
            self.credential_tombstones.remove(&(expiry_ms, key.clone()));
        }
    }

    fn add_to_indexes(&mut self, key: &RecordKey, record: &Arc<Record>) {
        if let Some((user, bytes)) = memory_charge(record.state, &record.value) {
            self.record_bytes.resize(user, 0, bytes);
        }
        self.webhook_sources.extend(record.webhook().map(|_| key.clone()));

        match record.state {
            RecordState::Live => self.add_live_record(key, record),
            RecordState::Sealed => {
                self.sealed_records.insert(key.clone());
                if is_stream(key.kind) {
                    self.streams.insert(record.generation, key.clone());
                }
                if let Value::Subscription(subscription) = &record.value {
                    self.subscriptions_by_generation.insert(record.generation, key.clone());
                    self.add_subscription(key, subscription);
                }
            }
            RecordState::Free => {}
        }
    }

    fn add_tombstone(&mut self, key: &RecordKey, owner: UserId) {
        self.tombstones.insert(key.clone(), owner);
        self.record_bytes.resize(owner, 0, RECORD_BYTES);
        self.deleted_credentials.resize(owner, 0, is_single_use(key.kind).into());
    }

    fn remove_tombstone(&mut self, key: &RecordKey) {
        let Some(owner) = self.tombstones.remove(key) else { return };
        self.record_bytes.resize(owner, RECORD_BYTES, 0);
        self.deleted_credentials.resize(owner, is_single_use(key.kind).into(), 0);
    }

    fn add_live_record(&mut self, key: &RecordKey, record: &Arc<Record>) {
        if record.idle_seconds().is_some() {
            self.temporary_sources.insert(key.clone());
        }
        if record.unfinished_purge().is_some() {
            self.purging_sources.insert(key.clone());
        }

        match &record.value {
            Value::User(user) => {
                if let Some(name) = user_name(key) {
                    self.users.insert(user.id, (name, Arc::clone(record)));
                }
                self.restore_credential_expiry(user.id);
                if user.admin && !user.disabled {
                    self.admins.insert(user.id);
                }
            }
            Value::Session(session) => {
                insert_by_user(&mut self.sessions, session.user, session.created_ms, key);
                let expiry_ms = self.effective_expiry(session.user, Some(session.expires_ms));
                self.expirations.extend(expiry_ms.map(|expiry_ms| (expiry_ms, key.clone())));
            }
            Value::ApiKey(api_key) => {
                insert_by_user(&mut self.api_keys, api_key.user, api_key.created_ms, key);
                let expiry_ms = self.effective_expiry(api_key.user, api_key.expires_ms);
                self.expirations.extend(expiry_ms.map(|expiry_ms| (expiry_ms, key.clone())));
            }

            Value::Queue(queue) => {
                self.streams.insert(record.generation, key.clone());
                if let Some(name) = queue_name(key) {
                    self.owned_queues.entry(queue.owner).or_default().insert(name);
                }
                if queue.move_tasks.running().is_some() {
                    self.moving_queues.insert(key.clone());
                }
            }
            Value::Topic(topic) => {
                self.streams.insert(record.generation, key.clone());
                if let Some(name) = topic_name(key) {
                    self.owned_topics.entry(topic.owner).or_default().insert(name);
                }
            }

            Value::Subscription(subscription) => {
                self.subscriptions_by_generation.insert(record.generation, key.clone());
                self.add_subscription(key, subscription);
                if subscription.phase == Phase::Starting {
                    self.starting_subscriptions.insert(key.clone());
                }
            }

            Value::Schedule(schedule) => {
                self.schedules_by_stream.entry(schedule.stream).or_default().insert(key.clone());
                self.schedules_by_sender.entry(schedule.sender).or_default().insert(key.clone());
            }

            Value::Empty
            | Value::FirstAdmin(_)
            | Value::NamePolicy(_)
            | Value::SubscriptionSet(_)
            | Value::Layout(_) => {}
        }
    }

    fn remove_from_indexes(&mut self, key: &RecordKey, record: &Record) {
        if let Some((user, bytes)) = memory_charge(record.state, &record.value) {
            self.record_bytes.resize(user, bytes, 0);
        }

        self.webhook_sources.remove(key);
        self.sealed_records.remove(key);
        self.temporary_sources.remove(key);
        self.purging_sources.remove(key);
        self.remove_tombstone(key);

        if is_stream(key.kind) {
            self.streams.remove(&record.generation);
        }
        if let Value::Subscription(subscription) = &record.value {
            self.subscriptions_by_generation.remove(&record.generation);
            self.remove_subscription(key, subscription);
        }

        if record.state == RecordState::Live {
            self.remove_live_record(key, record);
        }
    }

    /// Removes a live record from the indexes for its kind.
    fn remove_live_record(&mut self, key: &RecordKey, record: &Record) {
        match &record.value {
            Value::User(user) => {
                self.users.remove(&user.id);
                self.admins.remove(&user.id);
            }
            Value::Session(session) => {
                remove_by_user(&mut self.sessions, session.user, session.created_ms, key);
                self.expirations.remove(&(session.expires_ms, key.clone()));
                // A credential whose user is unknown is listed under the expiry time 0.
                self.expirations.remove(&(0, key.clone()));
            }
            Value::ApiKey(api_key) => {
                remove_by_user(&mut self.api_keys, api_key.user, api_key.created_ms, key);
                self.expirations.remove(&(api_key.expires_ms.unwrap_or(0), key.clone()));
                self.expirations.remove(&(0, key.clone()));
            }

            Value::Queue(queue) => {
                if let Some(name) = queue_name(key) {
                    remove_from_set(&mut self.owned_queues, &queue.owner, &name);
                }
                self.moving_queues.remove(key);
            }
            Value::Topic(topic) => {
                if let Some(name) = topic_name(key) {
                    remove_from_set(&mut self.owned_topics, &topic.owner, &name);
                }
            }

            Value::Schedule(schedule) => {
                remove_from_set(&mut self.schedules_by_stream, &schedule.stream, key);
                remove_from_set(&mut self.schedules_by_sender, &schedule.sender, key);
            }

            Value::Empty
            | Value::FirstAdmin(_)
            | Value::NamePolicy(_)
            | Value::Subscription(_)
            | Value::SubscriptionSet(_)
            | Value::Layout(_) => {}
        }
    }

    fn add_subscription(&mut self, key: &RecordKey, subscription: &Subscription) {
        self.subscriptions_by_topic.entry(subscription.topic).or_default().insert(key.clone());
        if subscription.deliver_to.is_some() || subscription.config.dead_letter_queue.is_some() {
            self.forwarding_by_topic.entry(subscription.topic).or_default().insert(key.clone());
        }
        self.subscriptions_by_owner.entry(subscription.owner).or_default().insert(key.clone());
        if let Some(target) = &subscription.deliver_to {
            self.subscriptions_by_target.entry(target.generation).or_default().insert(key.clone());
        }
    }

    fn remove_subscription(&mut self, key: &RecordKey, subscription: &Subscription) {
        remove_from_set(&mut self.subscriptions_by_topic, &subscription.topic, key);
        remove_from_set(&mut self.forwarding_by_topic, &subscription.topic, key);
        remove_from_set(&mut self.subscriptions_by_owner, &subscription.owner, key);
        if let Some(target) = &subscription.deliver_to {
            remove_from_set(&mut self.subscriptions_by_target, &target.generation, key);
        }
        self.starting_subscriptions.remove(key);
        self.orphans.remove(key);
    }

    /// Updates the orphan status of the subscriptions that refer to a changed queue or topic.
    /// The status can change either way, because records arrive in any order.
    fn recheck_dependents(&mut self, key: &RecordKey, old: Option<&Record>, new: &Record) {
        let mut keys: BTreeSet<RecordKey> = BTreeSet::new();
        for record in old.into_iter().chain([new]) {
            let dependents = match &record.value {
                Value::Queue(_) => self.subscriptions_by_target.get(&record.generation),
                Value::Topic(_) => self.subscriptions_by_topic.get(&record.generation),
                _ => None,
            };
            keys.extend(dependents.into_iter().flatten().cloned());
        }

        if key.kind == Kind::Subscription {
            keys.insert(key.clone());
        }

        for key in keys {
            self.update_orphan_status(key);
        }
    }

    fn update_orphan_status(&mut self, key: RecordKey) {
        let Some(entry) = self.records.get(&key) else { return };
        let is_orphan = entry.value().subscription().is_some_and(|subscription| {
            let target = subscription.deliver_to.as_ref();
            !self.streams.contains_key(&subscription.topic)
                || target.is_some_and(|target| !self.streams.contains_key(&target.generation))
        });
        if is_orphan {
            self.orphans.insert(key);
        } else {
            self.orphans.remove(&key);
        }
    }

    /// Returns a credential's expiry time. The credential expires immediately if its user is
    /// deleted or not known yet.
    fn effective_expiry(&self, user: UserId, expires_ms: Option<u64>) -> Option<u64> {
        if self.users.contains_key(&user) { expires_ms } else { Some(0) }
    }

    /// Restores the expiry time of credentials that arrived before their user's record.
    fn restore_credential_expiry(&mut self, user: UserId) {
        let sessions = self.sessions.get(&user).into_iter().flatten();
        let api_keys = self.api_keys.get(&user).into_iter().flatten();
        for (_, key) in sessions.chain(api_keys) {
            if self.expirations.remove(&(0, key.clone())) {
                let record = self.records.get(key).map(Versioned::value);
                let expiry_ms = record.and_then(|record| expires_ms(record));
                self.expirations.extend(expiry_ms.map(|expiry_ms| (expiry_ms, key.clone())));
            }
        }
    }

    /// Expires any credentials of a deleted user that a crash left behind, so that the sweep
    /// removes them.
    fn expire_orphaned_credentials(&mut self, user: UserId) {
        if self.users.contains_key(&user) {
            return;
        }
        let sessions = self.sessions.get(&user).into_iter().flatten();
        let api_keys = self.api_keys.get(&user).into_iter().flatten();
        self.expirations.extend(sessions.chain(api_keys).map(|(_, key)| (0, key.clone())));
    }
}

fn insert_by_user(index: &mut KeysByUser, user: UserId, created_ms: u64, key: &RecordKey) {
    index.entry(user).or_default().insert((created_ms, key.clone()));
}

fn remove_by_user(index: &mut KeysByUser, user: UserId, created_ms: u64, key: &RecordKey) {
    if let Some(keys) = index.get_mut(&user) {
        keys.remove(&(created_ms, key.clone()));
        if keys.is_empty() {
            index.remove(&user);
        }
    }
}

fn remove_from_set<K: Ord, T: Ord>(index: &mut BTreeMap<K, BTreeSet<T>>, key: &K, item: &T) {
    if let Some(items) = index.get_mut(key) {
        items.remove(item);
        if items.is_empty() {
            index.remove(key);
        }
    }
}

/// Returns the generation whose data must be deleted when `new` replaces the record of a stream.
fn deleted_generation(old: Option<&Record>, new: &Record) -> Option<Generation> {
    let is_free = new.state == RecordState::Free;
    let Some(old) = old else {
        // The previous record may have been lost to corruption on this node. Its data may still
        // exist, so schedule it for deletion.
        return is_free.then_some(new.generation);
    };

    let still_exists = !is_free && new.generation == old.generation;
    (old.state != RecordState::Free && !still_exists).then_some(old.generation)
}

/// Returns whether records of this kind have message data, which is stored under their generation.
fn is_stream(kind: Kind) -> bool {
    matches!(kind, Kind::Queue | Kind::Topic)
}

pub(super) fn user_name(key: &RecordKey) -> Option<UserName> {
    UserName::parse(std::str::from_utf8(&key.name).ok()?).ok()
}

pub(super) fn queue_name(key: &RecordKey) -> Option<QueueName> {
    QueueName::parse(std::str::from_utf8(&key.name).ok()?).ok()
}

pub(super) fn topic_name(key: &RecordKey) -> Option<TopicName> {
    TopicName::parse(std::str::from_utf8(&key.name).ok()?).ok()
}
