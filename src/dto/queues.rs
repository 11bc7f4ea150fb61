//! Request and response types for queues.

use super::browse::QueueStats;
use super::grants::{Permission, sorted_permissions};
use super::objects::{non_null_list, non_null_string_map};
use super::page;
use super::scalars::Time;
use super::settings::Settings;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::limits::TAGS_MAX;
use tertulia_broker::{self as broker, Broker, Caller, Entry, QueueChange};
use tertulia_protocol::record::{self, Kind, Queue};

/// The settings of a queue. All fields are optional in requests. Responses include every setting
/// that has a value.
#[derive(Clone, Debug, Object, Serialize, Deserialize)]
#[serde(transparent)]
pub struct QueueConfig {
    /// The settings. The `spec` module adds their schemas to the OpenAPI document.
    #[oai(skip)]
    pub settings: Settings<QueueChange>,
}

impl Validate for QueueConfig {
    const IS_BODY_OPTIONAL: bool = true;

    fn validate(&self, violations: &mut Violations) {
        self.settings.validate(violations);
    }
}

/// A change to some tags of a queue. The others stay as they are.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TagChange {
    /// The tags to add or overwrite. A key has 1 to 128 characters and a value up to 256, without
    /// control characters. A queue can have 50 tags with a total size of 20 KiB.
    #[serde(default, deserialize_with = "non_null_string_map::<_, TAGS_MAX>")]
    pub set: Option<BTreeMap<String, String>>,
    /// The keys of the tags to remove. Keys that do not exist or are also in `set` are ignored.
    #[serde(default, deserialize_with = "non_null_list::<_, _, TAGS_MAX>")]
    pub remove: Option<Vec<String>>,
}

impl Validate for TagChange {
    // The broker validates `set`, because the limits also depend on the existing tags.
    const BOUNDS: &'static [Bound] = &[bound("remove", Constraint::Items(0, TAGS_MAX))];

    fn validate(&self, violations: &mut Violations) {
        violations.check_count::<Self>("remove", self.remove.as_ref().map_or(0, Vec::len));
    }
}

/// A queue.
#[derive(Debug, Object, Serialize)]
pub struct QueueView {
    /// The name of the queue.
    pub name: String,
    /// The username of the queue's owner.
    pub owner: String,
    /// The state of the queue: `live` or `draining`. A draining queue rejects new messages and is
    /// deleted when its last message is settled. New values may be added.
    pub state: String,
    /// A human-readable explanation of why the queue's dead letters cannot be moved to its
    /// dead-letter queue. Only `get_queue` includes this field, and only while that is the case.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status_detail: Option<String>,
    /// The time at which the queue was created.
    pub created_at: Time,
    /// The time at which the queue's settings, tags or grants last changed.
    pub updated_at: Time,
    /// The current version of the queue. Pass it in `If-Match` to make a request conditional.
    pub etag: String,
    /// Your permissions on the queue.
    pub my_permissions: Vec<Permission>,
    /// The complete settings of the queue. You can send this object back unchanged in a request.
    pub config: QueueConfig,
    /// Key-value metadata that you define. Omitted if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<BTreeMap<String, String>>,
    /// Whether a webhook receives the messages. Omitted if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_webhook: Option<bool>,
    /// Message counts and replica status. Lists include this field only with `include=stats`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats: Option<QueueStats>,
    /// The subscriptions that deliver to this queue. Omitted if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_subscriptions: Option<Vec<LinkView>>,
}

/// A subscription that delivers to a queue.
#[derive(Debug, Object, Serialize)]
pub struct LinkView {
    /// The name of the subscription's topic.
    pub topic: String,
    /// The name of the subscription.
    pub subscription: String,
}

impl QueueView {
    /// Builds the view of a queue for `caller`, without statistics.
    pub fn new(broker: &Broker, caller: &Caller, entry: Entry<Queue>) -> Self {
        let queue = &entry.value;
        let links = broker.objects.links_into(entry.record.generation).into_iter();
        let links = links.filter(|(topic, _)| caller.covers(Kind::Topic, topic));
        let links: Vec<_> =
            links.map(|(topic, subscription)| LinkView { topic, subscription }).collect();
        let mut config = queue.config.clone();
        config.dead_letter_queue.take_if(|name| !caller.covers(Kind::Queue, name));
        Self {
            source_subscriptions: (!links.is_empty()).then_some(links),
            // The name is empty if the owner was deleted and their queues are still being removed.
            owner: broker.access.user_name(queue.owner).unwrap_or_default(),
            state: if queue.deletion == record::DeletionState::Drain { "draining" } else { "live" }
                .to_owned(),
            created_at: Time(queue.created_ms),
            updated_at: Time(queue.updated_ms),
            etag: broker::etag(&entry.record),
            my_permissions: sorted_permissions(broker.access.permissions_on(
                caller,
                &entry.name,
                queue,
            )),
            config: QueueConfig { settings: Settings::from_config(&config) },
            tags: (!queue.tags.is_empty()).then(|| queue.tags.clone()),
            has_webhook: queue.webhook.is_some().then_some(true),
            name: entry.name,
            status_detail: None,
            stats: None,
        }
    }
}

page!(
    /// A page of queues, sorted by name.
    QueuePage of QueueView
);

/// Optional data to include when listing queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum QueueInclude {
    /// The statistics of each queue.
    Stats,
}

/// How to handle remaining messages when deleting a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum DeletionMode {
    /// Deletes the messages immediately and permanently.
    Discard,
    /// Rejects new messages and deletes the queue when its last message is settled.
    Drain,
    /// Deletes the queue only if it has no messages, including leased ones.
    IfEmpty,
}
