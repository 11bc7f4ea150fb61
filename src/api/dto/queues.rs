//! Queues.

use super::browse::QueueStats;
use super::grants::{Permission, sorted_permissions};
use super::page;
use super::scalars::Time;
use super::settings::Settings;
use super::validate::{Validate, Violations};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use tertulia_broker::{self as broker, Broker, Caller, Entry, QueueChange};
use tertulia_protocol::record::{self, Queue};

/// The settings of a queue. Every field is optional in a request; a response has all that are set.
#[derive(Clone, Debug, Object, Serialize, Deserialize)]
#[serde(transparent)]
pub struct QueueConfig {
    /// The fields. `spec` adds their schemas to the document.
    #[oai(skip)]
    pub settings: Settings<QueueChange>,
}

impl Validate for QueueConfig {
    const MAY_BE_ABSENT: bool = true;

    fn validate(&self, violations: &mut Violations) {
        self.settings.validate(violations);
    }
}

/// A queue.
#[derive(Debug, Object, Serialize)]
pub struct QueueView {
    /// The name.
    pub name: String,
    /// Who may delete it.
    pub owner: String,
    /// `live`, or `draining`: it takes no messages and is deleted when the last one is settled.
    /// More may come.
    pub state: String,
    /// When it was created.
    pub created_at: Time,
    /// When its settings or grants last changed.
    pub updated_at: Time,
    /// Names this version of the queue, for `If-Match`.
    pub etag: String,
    /// What you may do with it.
    pub my_permissions: Vec<Permission>,
    /// Its settings, every field present: may be sent back as they are.
    pub config: QueueConfig,
    /// How many messages it has; in lists only when asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats: Option<QueueStats>,
    /// The subscriptions that deliver into it; absent when there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_subscriptions: Option<Vec<LinkView>>,
}

/// A subscription that delivers into the queue.
#[derive(Debug, Object, Serialize)]
pub struct LinkView {
    /// The topic that it reads.
    pub topic: String,
    /// Its name.
    pub subscription: String,
}

impl QueueView {
    /// A queue as its caller may see it.
    #[must_use]
    pub fn new(broker: &Broker, caller: &Caller, entry: Entry<Queue>) -> Self {
        let queue = &entry.value;
        let links = broker.objects.links_into(entry.record.generation).into_iter();
        let links: Vec<_> =
            links.map(|(topic, subscription)| LinkView { topic, subscription }).collect();
        Self {
            source_subscriptions: (!links.is_empty()).then_some(links),
            // An owner who is gone while his queues are being deleted has no name any more.
            owner: broker.access.user_name(queue.owner).unwrap_or_default(),
            state: if queue.deletion == record::DeletionState::Drain { "draining" } else { "live" }
                .to_owned(),
            created_at: Time(queue.created_ms),
            updated_at: Time(queue.updated_ms),
            etag: broker::etag(&entry.record),
            my_permissions: sorted_permissions(broker.access.permissions_on(caller, queue)),
            config: QueueConfig { settings: Settings::from_config(&queue.config) },
            name: entry.name,
            stats: None,
        }
    }
}

page!(
    /// Queues, by name.
    QueuePage of QueueView
);

/// What else a list of queues shall show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum QueueInclude {
    /// How many messages each has.
    Stats,
}

/// What becomes of the messages of a queue that is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum DeletionMode {
    /// They are gone at once and for good.
    Discard,
    /// Sends are refused; the queue is deleted when the last message is settled.
    Drain,
    /// The queue is deleted only if it is empty, leased messages counted.
    IfEmpty,
}
