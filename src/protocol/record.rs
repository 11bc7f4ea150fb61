//! A record: what the cluster agrees on about one name. It changes only by compare-and-swap on its version,
//! and spreads by merge: the greater version wins [F8].

mod identity;

pub use identity::{ApiKey, Quotas, Session, User};

use crate::layout::versions::Layout;
use crate::settings::{QueueConfig, SubscriptionConfig, TopicConfig};
use crate::stream::SubscriptionSet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{Generation, UserId};

/// What is named. Only appended to: the numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Kind {
    /// A user, by name.
    User,
    /// A session, by the keyed hash of its token.
    Session,
    /// An API key, by the keyed hash of its secret.
    ApiKey,
    /// A queue, by name.
    Queue,
    /// The cluster's first administrator: one register, so that two nodes make one.
    FirstAdmin,
    /// A topic, by name.
    Topic,
    /// A subscription, by its topic's name, a slash and its own.
    Subscription,
    /// The set of a topic's subscriptions, by the topic's generation.
    Readers,
    /// The layout, once it has changed since the cluster was founded: one register.
    Layout,
}

/// Names one record: its kind, and the name's bytes (for sessions and API keys: the 32 bytes of
/// the keyed hash; for the first administrator: nothing).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RecordKey {
    /// The kind.
    pub kind: Kind,
    /// The name.
    pub name: Vec<u8>,
}

impl RecordKey {
    /// The key of a topic's subscription.
    #[must_use]
    pub fn subscription(topic: &str, name: &str) -> Self {
        Self::new(Kind::Subscription, format!("{topic}/{name}"))
    }

    /// The key of the layout.
    #[must_use]
    pub fn layout() -> Self {
        Self::new(Kind::Layout, "")
    }

    /// A key from its parts.
    #[must_use]
    pub fn new(kind: Kind, name: impl Into<Vec<u8>>) -> Self {
        Self { kind, name: name.into() }
    }
}

/// Where a record stands between creation and deletion [F5].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordState {
    /// In use.
    Live,
    /// Being deleted: any node that reads the record completes the deletion.
    Sealed,
    /// The name may be taken again; the version runs on [F8].
    Free,
}

/// One version of a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// This creation of the name [R39].
    pub generation: Generation,
    /// Starts at 1 and never restarts, not even by deletion and re-creation [F8].
    pub version: u64,
    /// Live, sealed or free.
    pub state: RecordState,
    /// What it says.
    pub value: Value,
}

impl Record {
    /// The user it describes, if it is in use and describes one.
    #[must_use]
    pub fn user(&self) -> Option<&User> {
        match (self.state, &self.value) {
            (RecordState::Live, Value::User(user)) => Some(user),
            _ => None,
        }
    }

    /// The session it describes, if it is in use and describes one.
    #[must_use]
    pub fn session(&self) -> Option<&Session> {
        match (self.state, &self.value) {
            (RecordState::Live, Value::Session(session)) => Some(session),
            _ => None,
        }
    }

    /// The API key it describes, if it is in use and describes one.
    #[must_use]
    pub fn api_key(&self) -> Option<&ApiKey> {
        match (self.state, &self.value) {
            (RecordState::Live, Value::ApiKey(key)) => Some(key),
            _ => None,
        }
    }

    /// The topic it describes, if it is in use and describes one.
    #[must_use]
    pub fn topic(&self) -> Option<&Topic> {
        match (self.state, &self.value) {
            (RecordState::Live, Value::Topic(topic)) => Some(topic),
            _ => None,
        }
    }

    /// The subscription it describes, if it is in use and describes one.
    #[must_use]
    pub fn subscription(&self) -> Option<&Subscription> {
        match (self.state, &self.value) {
            (RecordState::Live, Value::Subscription(subscription)) => Some(subscription),
            _ => None,
        }
    }

    /// The queue it describes, if it is in use and describes one.
    #[must_use]
    pub fn queue(&self) -> Option<&Queue> {
        match (self.state, &self.value) {
            (RecordState::Live, Value::Queue(queue)) => Some(queue),
            _ => None,
        }
    }
}

/// What a record says, by kind. Only appended to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Value {
    /// Nothing: the name is free.
    Empty,
    /// A user.
    User(User),
    /// A session.
    Session(Session),
    /// An API key.
    ApiKey(ApiKey),
    /// A queue.
    Queue(Queue),
    /// The first administrator.
    FirstAdmin(UserId),
    /// A topic.
    Topic(Topic),
    /// A subscription.
    Subscription(Subscription),
    /// The set of a topic's subscriptions: one set per version [R36].
    Readers(SubscriptionSet),
    /// The layout.
    Layout(Layout),
}

/// A right on an object. Only appended to: the numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Permission {
    /// Send into it.
    Send,
    /// Receive from it and settle.
    Receive,
    /// Change its settings.
    Manage,
    /// Look at its messages and take none.
    Browse,
    /// Publish on it.
    Publish,
    /// Subscribe to it.
    Subscribe,
}

impl Permission {
    /// All there are, of all kinds of objects.
    pub const ALL: [Self; 6] =
        [Self::Send, Self::Receive, Self::Browse, Self::Publish, Self::Subscribe, Self::Manage];
}

/// The holder of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Grantee {
    /// Every user, written `*`.
    Everyone,
    /// One user, by id.
    User(UserId),
}

/// Rights given to a grantee; part of the object's record, changed by its version [R43].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// What may be done.
    pub permissions: BTreeSet<Permission>,
    /// The name of the user who gave it.
    pub granted_by: String,
    /// Wall time, in ms.
    pub granted_ms: u64,
    /// The grantee's name when it was given (`*` for everyone).
    pub grantee_name: String,
}

/// A topic: a stream with any number of readers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topic {
    /// The user who may delete it.
    pub owner: UserId,
    /// Its settings.
    pub config: TopicConfig,
    /// Whether and how it ends; topics do not drain.
    pub deletion: DeletionState,
    /// The key of its messages, wrapped by the store key.
    pub data_key: Vec<u8>,
    /// The rights of other users.
    pub grants: BTreeMap<Grantee, Grant>,
    /// Wall time of the creation, in ms.
    pub created_ms: u64,
    /// Wall time of the last change, in ms.
    pub updated_ms: u64,
}

impl std::fmt::Debug for Topic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // No key, not even a wrapped one, in logs.
        f.debug_struct("Topic").field("owner", &self.owner).field("config", &self.config).finish()
    }
}

/// The conditions for messages that a subscription gets: all must hold. Fixed for the generation of the
/// subscription [F17].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Words joined by `.`; `*` stands for one word, `#` for any number. None: every key.
    pub routing_key: Option<String>,
    /// Attributes that a message must have, with these values.
    pub attributes: BTreeMap<String, String>,
}

/// Where a subscription begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// With what is published from now on.
    New,
    /// With what is still kept for another subscription.
    Earliest,
}

/// The queue into which the broker moves what a subscription matches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// Its name.
    pub name: String,
    /// The generation that was meant: a queue that is created later under that name gets nothing [F17].
    pub generation: Generation,
}

/// How far a subscription has come into being.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Not yet in the set of its topic's subscriptions: any node that reads the record completes that.
    Starting,
    /// In the set of its topic's subscriptions.
    Active,
}

/// A subscription: a named reader of a topic. The generation of its record is its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// The generation of the topic that it reads. A topic created later under that name lacks it.
    pub topic: Generation,
    /// The user who made it, and the only one who receives from it.
    pub owner: UserId,
    /// Its settings.
    pub config: SubscriptionConfig,
    /// What it wants.
    pub filter: Filter,
    /// Where it begins.
    pub start: Start,
    /// Where the broker moves its messages; none: they are received from the subscription.
    pub deliver_to: Option<Target>,
    /// How far it has come.
    pub phase: Phase,
    /// Wall time of the creation, in ms.
    pub created_ms: u64,
    /// Wall time of the last change, in ms.
    pub updated_ms: u64,
}

/// Whether and how a queue ends. In a sealed record it tells any node how to complete the deletion [F5].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeletionState {
    /// It does not.
    NotRequested,
    /// Sends are refused; it is deleted when its last message is settled.
    Drain,
    /// It is deleted if no message is left, else it lives on.
    IfEmpty,
    /// It is deleted with all its messages.
    Discard,
}

/// A queue.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// The user who may delete it.
    pub owner: UserId,
    /// Its settings.
    pub config: QueueConfig,
    /// Whether and how it ends.
    pub deletion: DeletionState,
    /// The key of its messages, wrapped by the store key.
    pub data_key: Vec<u8>,
    /// The rights of other users.
    pub grants: BTreeMap<Grantee, Grant>,
    /// Wall time of the creation, in ms.
    pub created_ms: u64,
    /// Wall time of the last change, in ms.
    pub updated_ms: u64,
    /// How many purges have begun. It is part of the names of keyed messages, so each purge frees all keys.
    pub purges: u64,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // No key, not even a wrapped one, in logs.
        f.debug_struct("Queue").field("owner", &self.owner).field("config", &self.config).finish()
    }
}
