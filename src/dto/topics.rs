//! Request and response types for topics.

use super::grants::{Permission, sorted_permissions};
use super::page;
use super::scalars::Time;
use super::settings::Settings;
use super::validate::{Validate, Violations};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use tertulia_broker::{self as broker, Broker, Caller, Entry, TopicChange};
use tertulia_protocol::record::Topic;

/// The settings of a topic. All fields are optional in requests. Responses include every setting
/// that has a value.
#[derive(Clone, Debug, Object, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TopicConfig {
    /// The settings. The `spec` module adds their schemas to the OpenAPI document.
    #[oai(skip)]
    pub settings: Settings<TopicChange>,
}

impl Validate for TopicConfig {
    const IS_BODY_OPTIONAL: bool = true;

    fn validate(&self, violations: &mut Violations) {
        self.settings.validate(violations);
    }
}

/// A topic.
#[derive(Debug, Object, Serialize)]
pub struct TopicView {
    /// The name of the topic.
    pub name: String,
    /// The username of the topic's owner.
    pub owner: String,
    /// The time at which the topic was created.
    pub created_at: Time,
    /// The time at which the topic's settings or grants last changed.
    pub updated_at: Time,
    /// The current version of the topic. Pass it in `If-Match` to make a request conditional.
    pub etag: String,
    /// Your permissions on the topic.
    pub my_permissions: Vec<Permission>,
    /// The complete settings of the topic. You can send this object back unchanged in a request.
    pub config: TopicConfig,
    /// The number of subscriptions, including those that you cannot access.
    pub subscription_count: i32,
    /// Storage statistics. Lists include this field only with `include=stats`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats: Option<TopicStats>,
}

/// Storage statistics of a topic.
#[derive(Debug, Object, Serialize)]
pub struct TopicStats {
    /// The number of messages that at least one subscription has not settled, or that are kept for
    /// replay. Each message is counted once.
    pub messages: i64,
    /// The total stored size of these messages, in bytes.
    pub bytes: i64,
    /// The number of messages that are kept for replay.
    pub kept_messages: i64,
    /// The total stored size of the kept messages, in bytes.
    pub kept_bytes: i64,
    /// Whether the values are estimates because a purge is in progress.
    pub approximate: bool,
}

impl From<broker::messages::stats::TopicStats> for TopicStats {
    fn from(stats: broker::messages::stats::TopicStats) -> Self {
        let broker::messages::stats::TopicStats {
            messages,
            bytes,
            kept_messages,
            kept_bytes,
            approximate,
        } = stats;
        Self { messages, bytes, kept_messages, kept_bytes, approximate }
    }
}

impl TopicView {
    /// Builds the view of a topic for `caller`, without statistics.
    pub fn new(broker: &Broker, caller: &Caller, entry: Entry<Topic>) -> Self {
        let topic = &entry.value;
        let count = broker.objects.count_subscriptions(&entry.record);
        Self {
            // The name is empty if the owner was deleted and their topics are still being removed.
            owner: broker.access.user_name(topic.owner).unwrap_or_default(),
            created_at: Time(topic.created_ms),
            updated_at: Time(topic.updated_ms),
            etag: broker::etag(&entry.record),
            my_permissions: sorted_permissions(broker.access.permissions_on(
                caller,
                &entry.name,
                topic,
            )),
            config: TopicConfig { settings: Settings::from_config(&topic.config) },
            subscription_count: i32::try_from(count).unwrap_or(i32::MAX),
            name: entry.name,
            stats: None,
        }
    }
}

page!(
    /// A page of topics, sorted by name.
    TopicPage of TopicView
);

/// Optional data to include when listing topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum TopicInclude {
    /// The statistics of each topic.
    Stats,
}

/// How to handle remaining messages when deleting a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum TopicDeletionMode {
    /// Deletes all unsettled messages immediately and permanently.
    Discard,
    /// Deletes the topic only if it has no messages, not even kept ones.
    IfEmpty,
}
