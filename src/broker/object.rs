//! What queues and topics have in common: a name, an owner, grants, and messages under a key.

use super::{BrokerError, BrokerResult};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::UserId;
use tertulia_base::names::{QueueName, TopicName};
use tertulia_metadata::Catalog;
use tertulia_protocol::record::{
    DeletionState, Grant, Grantee, Kind, Permission, Queue, Record, RecordKey, Topic, Value,
};

/// A queue or a topic.
pub trait Object: Clone + Send + Sync {
    /// The kind of its record.
    const KIND: Kind;
    /// The kind as a word: `queue` or `topic`.
    const KIND_NAME: &'static str;
    /// All rights on it: what its owner holds, and what a grant may give.
    const PERMISSIONS: &'static [Permission];
    /// [`Self::PERMISSIONS`] in words, for refusals.
    const ANY_PERMISSION: &'static str;
    /// The refusal when no object has that name.
    const NOT_FOUND: BrokerError;

    /// The object that a value describes, whatever its record's state.
    fn from_value(value: &Value) -> Option<&Self>;
    /// The value that describes it.
    fn into_value(self) -> Value;
    /// The key of its record, from a name in the path.
    ///
    /// # Errors
    /// `Invalid`: it is no name.
    fn key(name: &str) -> BrokerResult<RecordKey>;
    /// The record keys and records of a user's live queues or topics, in the order of names.
    fn owned_by(catalog: &Catalog, user: UserId) -> Vec<(RecordKey, Arc<Record>)>;

    /// The user that owns it, and may delete it.
    fn owner(&self) -> UserId;
    /// The rights of other users.
    fn grants(&self) -> &BTreeMap<Grantee, Grant>;
    /// The rights of other users, to be changed.
    fn grants_mut(&mut self) -> &mut BTreeMap<Grantee, Grant>;
    /// Whether it is being deleted, and how.
    fn deletion(&self) -> DeletionState;
    /// The key that its messages are encrypted with, wrapped.
    fn data_key(&self) -> &[u8];
    /// How many replicas it shall have.
    fn replicas(&self) -> i32;
    /// This object with another owner.
    #[must_use]
    fn with_owner(self, owner: UserId) -> Self;
    /// This object with another ending.
    #[must_use]
    fn with_deletion(self, deletion: DeletionState) -> Self;
    /// This object, marked as changed at that wall time in ms.
    #[must_use]
    fn with_updated_ms(self, now_ms: u64) -> Self;
}

macro_rules! object {
    ($type:ident, $name:ident, $kind_name:literal, $field:literal, $any_permission:literal, $not_found:ident,
        $owned:ident, [$($permission:ident),*]) => {
        impl Object for $type {
            const KIND: Kind = Kind::$type;
            const KIND_NAME: &'static str = $kind_name;
            const PERMISSIONS: &'static [Permission] = &[$(Permission::$permission),*];
            const ANY_PERMISSION: &'static str = $any_permission;
            const NOT_FOUND: BrokerError = BrokerError::$not_found;

            fn from_value(value: &Value) -> Option<&Self> {
                match value {
                    Value::$type(object) => Some(object),
                    _ => None,
                }
            }
            fn into_value(self) -> Value {
                Value::$type(self)
            }
            fn key(name: &str) -> BrokerResult<RecordKey> {
                let name = $name::parse(name);
                let name = name.map_err(|e| BrokerError::invalid($field, "name", e.to_string()))?;
                Ok(RecordKey::new(Kind::$type, name.as_str()))
            }
            fn owned_by(catalog: &Catalog, user: UserId) -> Vec<(RecordKey, Arc<Record>)> {
                let owned = catalog.$owned(user).into_iter();
                let keyed = |(name, record): ($name, Arc<Record>)| {
                    (RecordKey::new(Kind::$type, name.as_str()), record)
                };
                owned.map(keyed).collect()
            }
            fn owner(&self) -> UserId {
                self.owner
            }
            fn grants(&self) -> &BTreeMap<Grantee, Grant> {
                &self.grants
            }
            fn grants_mut(&mut self) -> &mut BTreeMap<Grantee, Grant> {
                &mut self.grants
            }
            fn deletion(&self) -> DeletionState {
                self.deletion
            }
            fn data_key(&self) -> &[u8] {
                &self.data_key
            }
            fn replicas(&self) -> i32 {
                self.config.replicas
            }
            fn with_owner(self, owner: UserId) -> Self {
                Self { owner, ..self }
            }
            fn with_deletion(self, deletion: DeletionState) -> Self {
                Self { deletion, ..self }
            }
            fn with_updated_ms(self, now_ms: u64) -> Self {
                Self { updated_ms: now_ms, ..self }
            }
        }
    };
}

object!(
    Queue,
    QueueName,
    "queue",
    "path.queue",
    "send, receive, browse or manage",
    QueueNotFound,
    queues_of,
    [Send, Receive, Browse, Manage]
);
object!(
    Topic,
    TopicName,
    "topic",
    "path.topic",
    "publish, subscribe or manage",
    TopicNotFound,
    topics_of,
    [Publish, Subscribe, Manage]
);
