//! This node's full copy of the decided records. Reads are local and never wait.

mod iter;

use super::index::{Index, KeysByUser};
use super::recovery::for_each_row;
use super::registers::RegistersOpenError;
use super::rows;
use super::wire::KeyVersion;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock, RwLockReadGuard};
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::limits::{CREDENTIAL_GC_BATCH_MAX, TOMBSTONE_TTL_MS};
use tertulia_base::names::{QueueName, SubscriptionName, TopicName, UserName};
use tertulia_base::shares::Ledger;
use tertulia_base::tasks::fail_if_poisoned;
use tertulia_protocol::crdt::versioned::Versioned;
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState, Value};
use tertulia_store::{ReadError, Row, ScannedRow, Table};
use tokio::sync::{Notify, watch};

/// Reads a limited number of rows from a table, in key order.
pub trait Scan:
    Fn(Table, Bound<&[u8]>, Bound<&[u8]>, usize) -> Result<Vec<ScannedRow>, ReadError>
{
}
impl<T> Scan for T where
    T: Fn(Table, Bound<&[u8]>, Bound<&[u8]>, usize) -> Result<Vec<ScannedRow>, ReadError>
{
}

/// The decided records and their indexes. Only `Registers` writes to it.
pub struct Catalog {
    index: RwLock<Index>,
    change_count: watch::Sender<u64>,
    /// Notified when the data of a queue or topic must be deleted.
    stream_deleted: Notify,
    /// Keys whose rows were unreadable at startup.
    corrupt_keys: Vec<RecordKey>,
    /// Whether records may be permanently missing. If so, a name that is not found may still exist.
    pub(super) is_partial: AtomicBool,
}

impl Catalog {
    fn new() -> Self {
        Self {
            index: RwLock::default(),
            change_count: watch::Sender::new(0),
            stream_deleted: Notify::new(),
            corrupt_keys: Vec::new(),
            is_partial: AtomicBool::new(false),
        }
    }

    /// Builds the catalog from a store's rows, which `scan` reads like [`Store::scan`]. A record
    /// with a corrupt row is skipped, and other nodes send it again.
    ///
    /// # Errors
    /// Returns [`RegistersOpenError`] if the rows cannot be read, or if the layout's row is
    /// corrupt, because the node must not fall back to an earlier layout.
    ///
    /// [`Store::scan`]: tertulia_store::Store::scan
    pub fn open(scan: impl Scan) -> Result<Arc<Self>, RegistersOpenError> {
        let mut catalog = Self::new();
        let mut result = Ok(());
        for_each_row(&scan, Table::Records, |row_key, row| {
            if result.is_ok() {
                result = catalog.load_row(&row_key, row);
            }
        })?;
        result?;

        if let Some(layout) = rows::read_layout(&scan)? {
            catalog.publish(&RecordKey::layout(), Arc::new(layout));
        }

        Ok(Arc::new(catalog))
    }

    /// Adds a stored record, or notes that its row is corrupt if `row` is `None`.
    fn load_row(&mut self, row_key: &[u8], row: Option<Row>) -> Result<(), RegistersOpenError> {
        *self.is_partial.get_mut() |= row.is_none();

        // The key of a corrupt row may be corrupt too, in which case the row is skipped.
        let key = match (rows::record_key(row_key), &row) {
            (Err(_), None) => return Ok(()),
            (key, _) => key?,
        };

        match row {
            Some(row) => self.publish(&key, Arc::new(rows::decode(key.kind, &row)?)),
            None => self.corrupt_keys.push(key),
        }
        Ok(())
    }

    /// Returns whether records may be permanently missing because no other node has them.
    pub fn is_partial(&self) -> bool {
        self.is_partial.load(Ordering::Relaxed)
    }

    /// Returns the keys whose rows were unreadable at startup.
    pub fn corrupt_keys(&self) -> &[RecordKey] {
        &self.corrupt_keys
    }

    fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().unwrap_or_else(fail_if_poisoned)
    }

    /// Applies a decided record. The higher version wins, regardless of arrival order
    /// (VersionsNeverRestart).
    pub(super) fn publish(&self, key: &RecordKey, record: Arc<Record>) {
        let mut index = self.index.write().unwrap_or_else(fail_if_poisoned);
        let applied = index.apply(key, record);
        let has_deleted_streams = !index.deleted_streams.is_empty();
        drop(index);

        if has_deleted_streams {
            self.stream_deleted.notify_one();
        }

        match applied {
            Ok(true) => self.change_count.send_modify(|count| *count += 1),
            Ok(false) => {}
            Err(conflict) => {
                metrics::counter!("tertulia_invariant_violations_total", "kind" => "record_conflict").increment(1);
                tracing::error!(kind = ?key.kind, %conflict, "invariant violated: two different values were decided for the same version of a metadata record");
            }
        }
    }

    /// Returns the record for a key, in any state.
    pub fn get(&self, key: &RecordKey) -> Option<Arc<Record>> {
        self.read().records.get(key).map(|entry| Arc::clone(entry.value()))
    }

    /// Returns the record for a key if it is live.
    pub fn live(&self, key: &RecordKey) -> Option<Arc<Record>> {
        self.get(key).filter(|record| record.state == RecordState::Live)
    }

    /// Looks up a live user by name.
    pub fn user(&self, name: &UserName) -> Option<Arc<Record>> {
        self.live(&RecordKey::new(Kind::User, name.as_str()))
    }

    /// Looks up a live user by id.
    pub fn user_by_id(&self, id: UserId) -> Option<(UserName, Arc<Record>)> {
        self.read().users.get(&id).cloned()
    }

    /// Looks up the live user with the lowest id that starts with `prefix`.
    pub fn user_by_id_prefix(&self, prefix: &[u8]) -> Option<(UserName, Arc<Record>)> {
        let lowest = UserId(std::array::from_fn(|at| prefix.get(at).copied().unwrap_or(0)));
        let id = self.read().users.range(lowest..).next().map(|(id, _)| *id)?;
        self.user_by_id(id).filter(|_| id.0.starts_with(prefix))
    }

    /// Looks up a live queue by name.
    pub fn queue(&self, name: &QueueName) -> Option<Arc<Record>> {
        self.live(&RecordKey::new(Kind::Queue, name.as_str()))
    }

    /// Looks up a live topic by name.
    pub fn topic(&self, name: &TopicName) -> Option<Arc<Record>> {
        self.live(&RecordKey::new(Kind::Topic, name.as_str()))
    }

    /// Looks up a live subscription of a live topic by name. Subscriptions of an earlier topic with
    /// the same name are ignored.
    pub fn subscription(&self, topic: &TopicName, name: &SubscriptionName) -> Option<Arc<Record>> {
        let topic_record = self.topic(topic)?;
        let record = self.live(&RecordKey::subscription(topic.as_str(), name.as_str()))?;
        (record.subscription()?.topic == topic_record.generation).then_some(record)
    }

    /// Looks up a live or sealed queue or topic by its generation.
    pub fn stream_by_generation(&self, generation: Generation) -> Option<(RecordKey, Arc<Record>)> {
        let index = self.read();
        let key = index.streams.get(&generation)?;
        Some((key.clone(), Arc::clone(index.records.get(key)?.value())))
    }

    /// Like [`Self::stream_by_generation`], but without the key, so it does not allocate.
    pub fn stream_record(&self, generation: Generation) -> Option<Arc<Record>> {
        let index = self.read();
        Some(Arc::clone(index.records.get(index.streams.get(&generation)?)?.value()))
    }

    /// Returns whether the catalog can be discarded safely: it has no user, queue or topic, and no
    /// layout that other nodes use.
    pub fn is_unused(&self) -> bool {
        let index = self.read();
        let has_layout = index.records.contains_key(&RecordKey::layout());
        index.users.is_empty() && index.streams.is_empty() && !has_layout
    }

    /// Returns all records, in any state.
    pub fn all_records(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        let entries = index.records.iter();
        entries.map(|(key, entry)| (key.clone(), Arc::clone(entry.value()))).collect()
    }

    /// Returns a single digest of all records. Equal digests imply equal records.
    pub fn digest(&self) -> u64 {
        self.digests().into_iter().fold(0, |digest, bucket| digest ^ bucket)
    }

    /// Returns one digest per bucket.
    pub(super) fn digests(&self) -> Vec<u64> {
        self.read().buckets.digests()
    }

    /// Returns the versions of the records in a bucket.
    pub(super) fn versions(&self, bucket: u8) -> Vec<(RecordKey, u64)> {
        let index = self.read();
        let version = |key: &RecordKey| Some((key.clone(), index.records.get(key)?.version()));
        index.buckets.keys(bucket).filter_map(version).collect()
    }

    /// Returns up to 500 tombstones of sessions and API keys that are old enough to
    /// garbage-collect.
    pub(super) fn old_credential_tombstones(&self, now_ms: u64) -> Vec<RecordKey> {
        let index = self.read();
        let expired = index.credential_tombstones.iter().take_while(|(expires_at_ms, _)| {
            expires_at_ms.saturating_add(TOMBSTONE_TTL_MS) < now_ms
        });
        expired.take(CREDENTIAL_GC_BATCH_MAX).map(|(_, key)| key.clone()).collect()
    }

    /// Returns the keys and versions of up to `max` tombstones in key order, starting after the key
    /// `after`.
    pub(super) fn list_tombstones(&self, after: Option<&RecordKey>, max: usize) -> Vec<KeyVersion> {
        let index = self.read();
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let keys = index.tombstones.range((from, Bound::Unbounded)).map(|(key, _)| key).take(max);
        keys.filter_map(|key| Some((key.clone(), index.records.get(key)?.version()))).collect()
    }

    /// Returns the deleted queues and topics that still have a tombstone.
    pub fn freed_streams(&self) -> BTreeSet<Generation> {
        let index = self.read();
        let keys =
            index.tombstones.keys().filter(|key| matches!(key.kind, Kind::Queue | Kind::Topic));
        keys.filter_map(|key| Some(index.records.get(key)?.value().generation)).collect()
    }

    /// Returns whether a name is free at exactly this version.
    pub(super) fn is_free_at(&self, key: &RecordKey, version: u64) -> bool {
        self.get(key).is_some_and(|it| (it.state, it.version) == (RecordState::Free, version))
    }

    /// Removes the tombstone of a free name, unless the record has changed.
    pub(super) fn remove_tombstone(&self, key: &RecordKey, version: u64) {
        let mut index = self.index.write().unwrap_or_else(fail_if_poisoned);
        let is_match = |entry: &Versioned<Arc<Record>>| {
            entry.version() == version && entry.value().state == RecordState::Free
        };
        if index.records.get(key).is_some_and(is_match) {
            index.remove_record(key);
        }
    }

    /// Waits until a queue or topic has been deleted since the last call.
    #[boxed]
    pub async fn wait_for_deleted_stream(&self) {
        self.stream_deleted.notified().await;
    }

    /// Returns the queues and topics deleted since the last call. The caller must delete their
    /// local data.
    pub fn take_deleted_streams(&self) -> Vec<Generation> {
        let mut index = self.index.write().unwrap_or_else(fail_if_poisoned);
        std::mem::take(&mut index.deleted_streams)
    }

    /// Removes a session or API key, in any state.
    pub(super) fn remove(&self, key: &RecordKey) {
        let mut index = self.index.write().unwrap_or_else(fail_if_poisoned);
        index.remove_record(key);
        drop(index);
        self.change_count.send_modify(|count| *count += 1);
    }

    /// Returns all queues and topics that have data, live or sealed.
    pub fn streams(&self) -> Vec<Generation> {
        self.read().streams.keys().copied().collect()
    }

    /// Returns all queues and topics that have data, each with its configured number of replicas.
    pub fn replication_factors(&self) -> Vec<(Generation, usize)> {
        let index = self.read();
        let replication_factor = |(generation, key): (&Generation, &RecordKey)| {
            let replicas = match &index.records.get(key)?.value().value {
                Value::Queue(queue) => queue.config.replicas,
                Value::Topic(topic) => topic.config.replicas,
                _ => return None,
            };
            Some((*generation, usize::try_from(replicas).unwrap_or(1)))
        };
        index.streams.iter().filter_map(replication_factor).collect()
    }

    /// Looks up a live or sealed subscription by its own generation.
    pub fn subscription_by_generation(
        &self,
        generation: Generation,
    ) -> Option<(RecordKey, Arc<Record>)> {
        let index = self.read();
        let key = index.subscriptions_by_generation.get(&generation)?;
        Some((key.clone(), Arc::clone(index.records.get(key)?.value())))
    }

    /// Returns the live and sealed subscriptions of a topic generation, in name order. The limit
    /// per topic bounds the result to about 1,000.
    pub fn subscriptions_of(&self, topic: Generation) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, index.subscriptions_by_topic.get(&topic))
    }

    /// Returns those of [`Self::subscriptions_of`] that deliver into a queue or have a dead-letter
    /// queue.
    pub fn forwarding_subscriptions_of(&self, topic: Generation) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, index.forwarding_by_topic.get(&topic))
    }

    /// Returns whether a topic has any [`Self::forwarding_subscriptions_of`].
    pub fn has_forwarding_subscriptions(&self, topic: Generation) -> bool {
        self.read().forwarding_by_topic.contains_key(&topic)
    }

    /// Counts the subscriptions of a topic generation, including sealed ones.
    pub fn count_subscriptions_of(&self, topic: Generation) -> usize {
        self.read().subscriptions_by_topic.get(&topic).map_or(0, BTreeSet::len)
    }

    /// Returns the live and sealed subscriptions that deliver into any queue.
    pub fn linked_subscriptions(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        index
            .subscriptions_by_target
            .values()
            .flat_map(|keys| records_of(&index, Some(keys)))
            .collect()
    }

    /// Returns the live and sealed subscriptions that deliver into a queue generation.
    pub fn links_into(&self, queue: Generation) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, index.subscriptions_by_target.get(&queue))
    }

    /// Returns the live and sealed subscriptions that a user created.
    pub fn subscriptions_owned_by(&self, user: UserId) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, index.subscriptions_by_owner.get(&user))
    }

    /// Counts the live and sealed subscriptions that a user created.
    pub fn count_subscriptions_owned_by(&self, user: UserId) -> usize {
        self.read().subscriptions_by_owner.get(&user).map_or(0, BTreeSet::len)
    }

    /// Returns the number of a user's deleted sessions and API keys that still have a tombstone.
    pub fn count_deleted_credentials(&self, user: UserId) -> usize {
        self.read().deleted_credentials.allocated(user)
    }

    /// Calls `read` with the memory that each user's records take, while the catalog is locked.
    pub fn with_record_bytes<T>(&self, read: impl FnOnce(&Ledger<UserId>) -> T) -> T {
        read(&self.read().record_bytes)
    }

    /// Returns the live subscriptions that are not yet in their topic's subscription set.
    pub fn starting_subscriptions(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, Some(&index.starting_subscriptions))
    }

    /// Returns up to 500 live subscriptions whose topic or target queue no longer exists.
    pub fn orphaned_subscriptions(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        let get_record =
            |key: &RecordKey| Some((key.clone(), Arc::clone(index.records.get(key)?.value())));
        index.orphans.iter().take(CREDENTIAL_GC_BATCH_MAX).filter_map(get_record).collect()
    }

    /// Returns a user's sessions, oldest first. The limit per user bounds the result to about 100.
    pub fn sessions_of(&self, user: UserId) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of_user(&index, &index.sessions, user)
    }

    /// Returns a user's API keys, oldest first.
    pub fn api_keys_of(&self, user: UserId) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of_user(&index, &index.api_keys, user)
    }

    /// Returns the live queues that a user owns, in name order.
    pub fn queues_of(&self, user: UserId) -> Vec<(QueueName, Arc<Record>)> {
        let index = self.read();
        let names = index.owned_queues.get(&user).into_iter().flatten();
        let get_record = |name: &QueueName| {
            let entry = index.records.get(&RecordKey::new(Kind::Queue, name.as_str()))?;
            Some((name.clone(), Arc::clone(entry.value())))
        };
        names.filter_map(get_record).collect()
    }

    /// Counts the live queues that a user owns.
    pub fn count_queues_of(&self, user: UserId) -> usize {
        self.read().owned_queues.get(&user).map_or(0, BTreeSet::len)
    }

    /// Returns the live topics that a user owns, in name order.
    pub fn topics_of(&self, user: UserId) -> Vec<(TopicName, Arc<Record>)> {
        let index = self.read();
        let names = index.owned_topics.get(&user).into_iter().flatten();
        let get_record = |name: &TopicName| {
            let entry = index.records.get(&RecordKey::new(Kind::Topic, name.as_str()))?;
            Some((name.clone(), Arc::clone(entry.value())))
        };
        names.filter_map(get_record).collect()
    }

    /// Counts the live topics that a user owns.
    pub fn count_topics_of(&self, user: UserId) -> usize {
        self.read().owned_topics.get(&user).map_or(0, BTreeSet::len)
    }

    /// Returns whether anyone but `user` owns a live queue or topic.
    pub fn has_other_owners(&self, user: UserId) -> bool {
        let index = self.read();
        index.owned_queues.keys().chain(index.owned_topics.keys()).any(|owner| *owner != user)
    }

    /// Counts the live users.
    pub fn count_users(&self) -> usize {
        self.read().users.len()
    }

    /// Counts the live administrators that are not disabled.
    pub fn count_admins(&self) -> usize {
        self.read().admins.len()
    }

    /// Returns the names of the live administrators that are not disabled.
    pub fn admins(&self) -> Vec<UserName> {
        let index = self.read();
        index.admins.iter().filter_map(|id| Some(index.users.get(id)?.0.clone())).collect()
    }

    /// Returns the records that are being deleted.
    pub fn sealed_records(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, Some(&index.sealed_records))
    }

    /// Returns up to 500 sessions and API keys that have expired by wall time `now_ms`, or whose
    /// user no longer exists.
    pub fn expired_credentials(&self, now_ms: u64) -> Vec<RecordKey> {
        let index = self.read();
        let expired =
            index.expirations.iter().take_while(|(expires_at_ms, _)| *expires_at_ms <= now_ms);
        expired.take(CREDENTIAL_GC_BATCH_MAX).map(|(_, key)| key.clone()).collect()
    }

    /// Subscribes to a counter of published changes. Tasks that depend on records use it to wake
    /// up.
    pub fn watch_changes(&self) -> watch::Receiver<u64> {
        self.change_count.subscribe()
    }

    /// Returns the queues and topics that have schedules. Some may be deleted or not known yet.
    pub fn scheduled_streams(&self) -> Vec<Generation> {
        self.read().schedules_by_stream.keys().copied().collect()
    }

    /// Returns the live schedules of a queue or topic, in name order.
    pub fn schedules_of(&self, stream: Generation) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, index.schedules_by_stream.get(&stream))
    }

    /// Counts the live schedules whose sender is `user`.
    pub fn count_schedules_sent_by(&self, user: UserId) -> usize {
        self.read().schedules_by_sender.get(&user).map_or(0, BTreeSet::len)
    }

    /// Returns the live queues and subscriptions that have a webhook.
    pub fn webhook_sources(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, Some(&index.webhook_sources))
    }
}

fn records_of_user(
    index: &Index,
    keys: &KeysByUser,
    user: UserId,
) -> Vec<(RecordKey, Arc<Record>)> {
    let keys = keys.get(&user).into_iter().flatten();
    let get_record = |(_, key): &(u64, RecordKey)| {
        Some((key.clone(), Arc::clone(index.records.get(key)?.value())))
    };
    keys.filter_map(get_record).collect()
}

fn records_of(index: &Index, keys: Option<&BTreeSet<RecordKey>>) -> Vec<(RecordKey, Arc<Record>)> {
    let get_record =
        |key: &RecordKey| Some((key.clone(), Arc::clone(index.records.get(key)?.value())));
    keys.into_iter().flatten().filter_map(get_record).collect()
}
