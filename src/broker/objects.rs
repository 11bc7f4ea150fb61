//! Creates, lists, updates and deletes queues, topics and subscriptions, and manages their grants.

pub mod deletions;
pub mod grants;
pub(super) mod idle;
pub(super) mod ownership;
mod pattern_grants;
pub mod queues;
pub mod subscriptions;
pub mod tags;
pub mod topics;

use super::access::Access;
use super::access::users::parse_user_name;
use super::cursors::{Paginator, page_limit};
use super::object::Object;
use super::records::{Records, Step};
use super::{
    BrokerDeps, BrokerError, BrokerResult, Caller, Difference, Entry, FieldViolation, Page,
};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::slice::from_ref;
use std::sync::Arc;
use tertulia_base::env::{Clock, Rng};
use tertulia_base::ids::{Generation, UserId};
use tertulia_metadata::{Catalog, Draft, Registers};
use tertulia_protocol::record::{Kind, Permission, Record, RecordKey, RecordState, Value};
use tertulia_replication::operations::Operations;
use tertulia_replication::quorum::coordinator::{Coordinator, StreamRef};
use tertulia_replication::repair::Repairer;
use tertulia_security::Keys;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Returns the record and its object, or a not-found error if the record is not live.
pub(super) fn require_live<T: Object>(
    latest: Option<&Arc<Record>>,
) -> BrokerResult<(&Arc<Record>, &T)> {
    let latest = latest.filter(|record| record.state == RecordState::Live).ok_or(T::NOT_FOUND)?;
    Ok((latest, T::from_value(&latest.value).ok_or(T::NOT_FOUND)?))
}

/// Builds the named entry for a live object.
pub(super) fn to_entry<T: Object>(key: &RecordKey, record: Arc<Record>) -> BrokerResult<Entry<T>> {
    let value = require_live::<T>(Some(&record))?.1.clone();
    Ok(Entry { name: record_name(key), record, value })
}

/// Returns the name part of a record key.
pub(super) fn record_name(key: &RecordKey) -> String {
    String::from_utf8_lossy(&key.name).into_owned()
}

/// Borrows the name of a queue, topic or subscription from its record key.
pub(super) fn key_name(key: &RecordKey) -> &str {
    std::str::from_utf8(&key.name).unwrap_or_default()
}

/// Returns the record key for a name from the request path, if the caller's credential covers it.
fn covered_key<T: Object>(caller: &Caller, name: &str) -> BrokerResult<RecordKey> {
    let key = T::key(name)?;
    caller.require_name(T::KIND, name).map(|()| key)
}

/// Returns the record key of the queue named in a setting. An empty name means no queue.
fn optional_queue_key(name: Option<&str>) -> Option<RecordKey> {
    name.filter(|name| !name.is_empty()).map(|name| RecordKey::new(Kind::Queue, name))
}

/// Creates, updates and deletes queues, topics and subscriptions.
pub struct Objects {
    records: Arc<Records>,
    access: Arc<Access>,
    catalog: Arc<Catalog>,
    registers: Arc<Registers>,
    coordinator: Arc<Coordinator>,
    operations: Arc<Operations>,
    repairer: Arc<Repairer>,
    keys: Arc<Keys>,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    stopping: CancellationToken,
    /// Wakes the deletion task when it has work.
    pub(super) deletion_signal: Notify,
    /// Deleted streams whose rows have yet to be removed from this node's disk.
    pending_drops: Mutex<BTreeSet<Generation>>,
    renewals: idle::Renewals,
}

impl Objects {
    pub(super) fn new(deps: &BrokerDeps, records: &Arc<Records>, access: &Arc<Access>) -> Self {
        Self {
            records: records.clone(),
            access: access.clone(),
            catalog: deps.registers.catalog().clone(),
            registers: deps.registers.clone(),
            coordinator: deps.replication.coordinator.clone(),
            operations: deps.replication.operations.clone(),
            repairer: deps.replication.repairer.clone(),
            keys: deps.keys.clone(),
            clock: deps.clock.clone(),
            rng: deps.rng.clone(),
            stopping: deps.stopping.clone(),
            deletion_signal: Notify::new(),
            pending_drops: Mutex::default(),
            renewals: idle::Renewals::default(),
        }
    }

    /// Looks up a live object by its name in the request path, and checks the request with
    /// `authorize`.
    pub(super) async fn find_object<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        authorize: impl Fn(&Record, &T) -> BrokerResult<()> + Sync,
    ) -> BrokerResult<(RecordKey, Arc<Record>)> {
        let key = covered_key::<T>(caller, name)?;
        let check = || {
            let record = self.catalog.live(&key).ok_or(T::NOT_FOUND)?;
            authorize(&record, T::from_value(&record.value).ok_or(T::NOT_FOUND)?).map(|()| record)
        };
        let record = self.records.look_up(from_ref(&key), check).await?;
        Ok((key, record))
    }

    /// Returns a queue or topic if the caller has any permission on it.
    async fn get_object<T: Object>(&self, caller: &Caller, name: &str) -> BrokerResult<Entry<T>> {
        let authorize =
            |_: &Record, object: &T| self.access.require_any_permission(caller, name, object);
        let (key, record) = self.find_object(caller, name, authorize).await?;
        to_entry(&key, record)
    }

    /// Creates an object from `draft`, which may read the records in `related`. If the object
    /// already exists and the caller may manage it, this checks its settings with `compare`
    /// instead. `settings` is for the audit log. Returns whether the object was created.
    async fn put_object<T: Object>(
        &self,
        caller: &Caller,
        key: &RecordKey,
        related: &[RecordKey],
        settings: &str,
        compare: impl Fn(&T) -> BrokerResult<Vec<Difference>> + Sync,
        draft: impl Fn(Option<&Arc<Record>>) -> BrokerResult<Draft> + Sync,
    ) -> BrokerResult<(bool, Entry<T>)> {
        let name = key_name(key);
        caller.require_name(T::KIND, name)?;
        let mut is_created = false;
        let rule = |latest: Option<&Arc<Record>>| {
            is_created = latest.is_none_or(|latest| latest.state == RecordState::Free);
            if is_created {
                let draft = draft(latest)?;
                let event = if T::KIND == Kind::Topic { "create_topic" } else { "create_queue" };
                caller.audit(event, (T::KIND_NAME, &record_name(key)), settings);
                return Ok(Step::Write(draft));
            }
            idle::require_not_expiring(latest)?;
            // An object that is being deleted keeps its name until its record is freed.
            let managed = require_live::<T>(latest)
                .ok()
                .filter(|it| self.access.require(caller, name, it.1, Permission::Manage).is_ok());
            let (latest, object) =
                managed.ok_or(BrokerError::AlreadyExists { kind: T::KIND_NAME })?;
            match compare(object)? {
                differences if differences.is_empty() => Ok(Step::Keep(Arc::clone(latest))),
                differences => Err(caller.config_conflict(differences)),
            }
        };
        let guard = match self.access.has_queue_quota(caller.user) {
            true => Some(self.access.lock_creations(caller).await),
            false => None,
        };
        let record = self.records.update_audited(caller, key, related, rule).await?;
        drop(guard);
        if is_created && self.catalog.user_by_id(caller.user).is_none() {
            // The owner was deleted concurrently, and that deletion missed the new object.
            self.delete_owned_object::<T>(key, &record).await?;
            return Err(BrokerError::Unauthenticated);
        }
        if !is_created {
            self.record_declaration(key, &record).await?;
        }
        Ok((is_created, to_entry(key, record)?))
    }

    /// Returns the stream reference used for operations on a queue or topic.
    pub(super) fn stream_ref<T: Object>(
        &self,
        record: &Record,
        object: &T,
    ) -> BrokerResult<StreamRef> {
        let replicas = usize::try_from(object.replicas()).unwrap_or(1);
        let generation = record.generation;
        let version = record.version;
        let stream = self.coordinator.stream(generation, version, object.data_key(), replicas);
        stream.ok_or_else(|| {
            tracing::error!(stream = %generation, kind = T::KIND_NAME, "failed to decrypt the data key of a queue or topic");
            BrokerError::Internal
        })
    }

    /// Returns the stream of a live queue or topic.
    pub(super) fn live_stream(&self, record: &Record) -> Option<StreamRef> {
        if record.state != RecordState::Live {
            return None;
        }
        let stream = match &record.value {
            Value::Queue(queue) => self.stream_ref(record, queue),
            Value::Topic(topic) => self.stream_ref(record, topic),
            _ => return None,
        };
        stream.ok()
    }

    /// Drafts the next version of a live object and sets its modification time.
    pub(super) fn next_version_draft<T: Object>(&self, latest: &Record, next: T) -> Draft {
        let value = next.with_updated_ms(self.clock.wall_ms()).into_value();
        Draft { generation: latest.generation, state: RecordState::Live, value }
    }

    /// Lists the objects on which the caller has any permission, sorted by name. `owner` (a
    /// username or `me`) restricts the list to one owner; an unknown owner yields an empty list.
    pub(super) fn list_objects<T: Object>(
        &self,
        caller: &Caller,
        owner: Option<&str>,
        prefix: &str,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<Entry<T>>> {
        let limit = page_limit(limit)?;
        let owner_id = match owner {
            Some(owner) => Some(self.resolve_owner(caller, owner)?),
            None => None,
        };
        // The cursor is bound to whether an owner was given, and to the owner's id because `me`
        // depends on the caller.
        let filter = owner_id.flatten().map_or([0; 16], |id| id.0);
        let list_name = format!("{}s", T::KIND_NAME);
        let parts: [&[u8]; 4] =
            [list_name.as_bytes(), &[u8::from(owner.is_some())], &filter, prefix.as_bytes()];
        let paginator = Paginator::new(&parts);
        let after = paginator.decode_cursor(&self.keys, cursor)?;
        let entries = match owner_id {
            None => self.list_visible_objects::<T>(caller, prefix, after.as_deref(), limit + 1),
            Some(Some(id)) => {
                self.list_visible_owned_by::<T>(caller, id, prefix, after.as_deref(), limit + 1)
            }
            Some(None) => Vec::new(),
        };
        let sort_key = |entry: &Entry<T>| entry.name.clone().into_bytes();
        Ok(paginator.page(&self.keys, entries, limit, sort_key))
    }

    fn resolve_owner(&self, caller: &Caller, owner: &str) -> BrokerResult<Option<UserId>> {
        if owner == "me" {
            return Ok(Some(caller.user));
        }
        let name = parse_user_name(owner).map_err(|error| match error {
            BrokerError::Invalid(violations) => BrokerError::Invalid(
                violations
                    .into_iter()
                    .map(|it| FieldViolation { field: "query.owner".into(), ..it })
                    .collect(),
            ),
            other => other,
        })?;
        Ok(self.catalog.user(&name).and_then(|record| record.user().map(|user| user.id)))
    }

    fn list_visible_objects<T: Object>(
        &self,
        caller: &Caller,
        prefix: &str,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Vec<Entry<T>> {
        let has_permission = self.access.access_filter::<T>(caller);
        let is_visible = |key: &RecordKey, record: &Record| {
            T::from_value(&record.value).is_some_and(|object| has_permission(key_name(key), object))
        };
        let records = self.catalog.page(T::KIND, prefix.as_bytes(), after, limit, &is_visible);
        records.into_iter().filter_map(|(key, record)| to_entry(&key, record).ok()).collect()
    }

    fn list_visible_owned_by<T: Object>(
        &self,
        caller: &Caller,
        owner: UserId,
        prefix: &str,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Vec<Entry<T>> {
        let is_in_range = |key: &RecordKey| {
            key.name.starts_with(prefix.as_bytes())
                && after.is_none_or(|after| key.name.as_slice() > after)
        };
        let owned =
            T::owned_by(&self.catalog, owner).into_iter().filter(|(key, _)| is_in_range(key));
        let entries = owned.filter_map(|(key, record)| to_entry::<T>(&key, record).ok());
        let has_permission = self.access.access_filter::<T>(caller);
        entries.filter(|entry| has_permission(&entry.name, &entry.value)).take(limit).collect()
    }
}
