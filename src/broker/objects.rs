//! Queues, topics and subscriptions: made, listed, changed, granted, deleted.

pub mod deletions;
pub mod grants;
pub(super) mod ownership;
pub mod queues;
pub mod subscriptions;
pub mod topics;

use super::access::Access;
use super::access::users::user_in_path;
use super::cursors::{List, page_limit};
use super::object::Object;
use super::records::{Records, Step};
use super::{BrokerParts, BrokerResult, Caller, Difference, Entry, Fault, Page, Refusal};
use std::collections::BTreeSet;
use std::slice::from_ref;
use std::sync::{Arc, Mutex};
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::seams::{Clock, Rng};
use tertulia_metadata::{Catalog, Draft, Registers};
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState, Right, Value};
use tertulia_replication::operations::Operations;
use tertulia_replication::quorum::coordinator::{Coordinator, StreamRef};
use tertulia_replication::repair::Repairer;
use tertulia_security::Keys;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The object of a live record.
pub(super) fn live<T: Object>(latest: Option<&Arc<Record>>) -> BrokerResult<(&Arc<Record>, &T)> {
    let latest = latest.filter(|record| record.state == RecordState::Live).ok_or(T::NOT_FOUND)?;
    Ok((latest, T::of(&latest.value).ok_or(T::NOT_FOUND)?))
}

/// A live object with its name.
pub(super) fn entry<T: Object>(key: &RecordKey, record: Arc<Record>) -> BrokerResult<Entry<T>> {
    let value = live::<T>(Some(&record))?.1.clone();
    Ok(Entry { name: name_of(key), record, value })
}

/// The name in a record's key.
pub(super) fn name_of(key: &RecordKey) -> String {
    String::from_utf8_lossy(&key.name).into_owned()
}

/// The key of the queue that a setting names; the empty name stands for none.
fn named_queue(name: Option<&str>) -> Option<RecordKey> {
    name.filter(|name| !name.is_empty()).map(|name| RecordKey::new(Kind::Queue, name))
}

/// Creates, changes and deletes queues, topics and subscriptions.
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
    /// Wakes the deletion worker when there is something to delete.
    pub(super) deletions: Notify,
    /// Deleted streams whose rows are still to be dropped from this node's disk.
    dropped: Mutex<BTreeSet<Generation>>,
}

impl Objects {
    pub(super) fn new(parts: &BrokerParts, records: &Arc<Records>, access: &Arc<Access>) -> Self {
        Self {
            records: records.clone(),
            access: access.clone(),
            catalog: parts.registers.catalog().clone(),
            registers: parts.registers.clone(),
            coordinator: parts.replication.coordinator.clone(),
            operations: parts.replication.operations.clone(),
            repairer: parts.replication.repairer.clone(),
            keys: parts.keys.clone(),
            clock: parts.clock.clone(),
            rng: parts.rng.clone(),
            stopping: parts.stopping.clone(),
            deletions: Notify::new(),
            dropped: Mutex::default(),
        }
    }

    /// The live object of that name in the path, if `admit` lets the request pass.
    pub(super) async fn object_named<T: Object>(
        &self,
        name: &str,
        admit: impl Fn(&Record, &T) -> BrokerResult<()> + Sync,
    ) -> BrokerResult<(RecordKey, Arc<Record>)> {
        let key = T::key(name)?;
        let judge = || {
            let record = self.catalog.live(&key).ok_or(T::NOT_FOUND)?;
            admit(&record, T::of(&record.value).ok_or(T::NOT_FOUND)?).map(|()| record)
        };
        let record = self.records.look_up(from_ref(&key), judge).await?;
        Ok((key, record))
    }

    /// A queue or a topic, for callers with any right on it.
    async fn get_object<T: Object>(&self, by: &Caller, name: &str) -> BrokerResult<Entry<T>> {
        let admit = |_: &Record, object: &T| self.access.require_any(by, object);
        let (key, record) = self.object_named(name, admit).await?;
        entry(&key, record)
    }

    /// Creates an object as `draft` makes it; or, if it exists and the caller may manage it, has `compare`
    /// check its settings. `draft` may read the records under `related`. Returns whether it was created.
    async fn put_object<T: Object>(
        &self,
        by: &Caller,
        key: &RecordKey,
        related: &[RecordKey],
        compare: impl Fn(&T) -> BrokerResult<Vec<Difference>> + Sync,
        draft: impl Fn(Option<&Arc<Record>>) -> BrokerResult<Draft> + Sync,
    ) -> BrokerResult<(bool, Entry<T>)> {
        let mut created = false;
        let rule = |latest: Option<&Arc<Record>>| {
            created = latest.is_none_or(|latest| latest.state == RecordState::Free);
            if created {
                return draft(latest).map(Step::Write);
            }
            // The name of an object that is being deleted stays taken until its record is free.
            let own = live::<T>(latest)
                .ok()
                .filter(|it| self.access.require(by, it.1, Right::Manage).is_ok());
            let (latest, object) = own.ok_or(Refusal::NameTaken { what: T::WORD })?;
            match compare(object)? {
                differences if differences.is_empty() => Ok(Step::Keep(Arc::clone(latest))),
                differences => Err(Refusal::ConfigDiffers(differences)),
            }
        };
        let record = self.records.alter_with(key, related, rule).await?;
        if created && self.catalog.user_by_id(by.user).is_none() {
            // The owner was deleted meanwhile, and that deletion did not see the new object.
            self.delete_owned::<T>(key, &record).await?;
            return Err(Refusal::Unauthenticated);
        }
        if created {
            let event = if T::KIND == Kind::Topic { "create_topic" } else { "create_queue" };
            by.note(event, (T::WORD, &name_of(key)), "");
        }
        Ok((created, entry(key, record)?))
    }

    /// The stream of a queue or a topic, as operations see it.
    pub(super) fn stream_of<T: Object>(
        &self,
        record: &Record,
        object: &T,
    ) -> BrokerResult<StreamRef> {
        let replicas = usize::try_from(object.replicas()).unwrap_or(1);
        let (generation, version) = (record.generation, record.version);
        let stream = self.coordinator.stream(generation, version, object.data_key(), replicas);
        stream.ok_or_else(|| {
            tracing::error!(stream = %generation, kind = T::WORD, "a data key does not unwrap");
            Refusal::Internal
        })
    }

    /// The stream of a live queue or topic.
    pub(super) fn live_stream(&self, record: &Record) -> Option<StreamRef> {
        if record.state != RecordState::Live {
            return None;
        }
        let stream = match &record.value {
            Value::Queue(queue) => self.stream_of(record, queue),
            Value::Topic(topic) => self.stream_of(record, topic),
            _ => return None,
        };
        stream.ok()
    }

    /// The next version of a live object.
    pub(super) fn changed<T: Object>(&self, latest: &Record, next: T) -> Draft {
        let value = next.updated(self.clock.wall_ms()).into_value();
        Draft { generation: latest.generation, state: RecordState::Live, value }
    }

    /// Transfers an object to another owner. Does nothing if it is gone, or `from` no longer owns it.
    pub(super) async fn transfer<T: Object>(
        &self,
        key: &RecordKey,
        from: UserId,
        to: UserId,
    ) -> BrokerResult<()> {
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, object) = live::<T>(latest)?;
            if object.owner() != from {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            Ok(Step::Write(self.changed(latest, object.clone().with_owner(to))))
        };
        match self.records.alter(key, rule).await {
            Err(refusal) if refusal != T::NOT_FOUND => Err(refusal),
            _ => Ok(()),
        }
    }

    /// The objects that the caller has a right on, in the order of names; only those of one owner (a name or
    /// `me`) if given. An unknown owner has none.
    pub(super) fn list_objects<T: Object>(
        &self,
        by: &Caller,
        owner: Option<&str>,
        prefix: &str,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<Entry<T>>> {
        let limit = page_limit(limit)?;
        let owner_id = match owner {
            Some(owner) => Some(self.owner_named(by, owner)?),
            None => None,
        };
        // A cursor is bound to the owner's id, as `me` differs by caller, and to whether an owner was given.
        let filter = owner_id.flatten().map_or([0; 16], |id| id.0);
        let list_name = format!("{}s", T::WORD);
        let parts: [&[u8]; 4] =
            [list_name.as_bytes(), &[u8::from(owner.is_some())], &filter, prefix.as_bytes()];
        let list = List::new(&parts);
        let after = list.after(&self.keys, cursor)?;
        let found = match owner_id {
            None => self.visible::<T>(by, prefix, after.as_deref(), limit + 1),
            Some(Some(id)) => self.visible_of::<T>(by, id, prefix, after.as_deref(), limit + 1),
            Some(None) => Vec::new(),
        };
        let name = |entry: &Entry<T>| entry.name.clone().into_bytes();
        Ok(list.page(&self.keys, found, limit, name))
    }

    fn owner_named(&self, by: &Caller, owner: &str) -> BrokerResult<Option<UserId>> {
        if owner == "me" {
            return Ok(Some(by.user));
        }
        let name = user_in_path(owner).map_err(|refusal| match refusal {
            Refusal::Invalid(faults) => Refusal::Invalid(
                faults.into_iter().map(|it| Fault { field: "query.owner".into(), ..it }).collect(),
            ),
            other => other,
        })?;
        Ok(self.catalog.user(&name).and_then(|record| record.user().map(|user| user.id)))
    }

    fn visible<T: Object>(
        &self,
        by: &Caller,
        prefix: &str,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Vec<Entry<T>> {
        let may_see = |_: &RecordKey, record: &Record| {
            T::of(&record.value).is_some_and(|object| !self.access.rights_on(by, object).is_empty())
        };
        let found = self.catalog.page(T::KIND, prefix.as_bytes(), after, limit, &may_see);
        found.into_iter().filter_map(|(key, record)| entry(&key, record).ok()).collect()
    }

    fn visible_of<T: Object>(
        &self,
        by: &Caller,
        owner: UserId,
        prefix: &str,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Vec<Entry<T>> {
        let wanted = |key: &RecordKey| {
            key.name.starts_with(prefix.as_bytes())
                && after.is_none_or(|after| key.name.as_slice() > after)
        };
        let owned = T::owned_by(&self.catalog, owner).into_iter().filter(|(key, _)| wanted(key));
        let entries = owned.filter_map(|(key, record)| entry::<T>(&key, record).ok());
        let visible = entries.filter(|entry| !self.access.rights_on(by, &entry.value).is_empty());
        visible.take(limit).collect()
    }
}
