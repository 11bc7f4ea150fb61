//! Topics.

use super::grants::{Permission, sorted_permissions};
use super::page;
use super::scalars::Time;
use super::settings::Settings;
use super::validate::{Validate, Violations};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use tertulia_broker::{self as broker, Broker, Caller, Entry, TopicChange};
use tertulia_protocol::record::Topic;

/// The settings of a topic. Every field is optional in a request; a response has all that are set.
#[derive(Clone, Debug, Object, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TopicConfig {
    /// The fields. `spec` adds their schemas to the document.
    #[oai(skip)]
    pub settings: Settings<TopicChange>,
}

impl Validate for TopicConfig {
    const MAY_BE_ABSENT: bool = true;

    fn validate(&self, violations: &mut Violations) {
        self.settings.validate(violations);
    }
}

/// A topic.
#[derive(Debug, Object, Serialize)]
pub struct TopicView {
    /// The name.
    pub name: String,
    /// Who may delete it.
    pub owner: String,
    /// When it was created.
    pub created_at: Time,
    /// When its settings or grants last changed.
    pub updated_at: Time,
    /// Names this version of the topic, for `If-Match`.
    pub etag: String,
    /// What you may do with it.
    pub my_permissions: Vec<Permission>,
    /// Its settings, every field present: may be sent back as they are.
    pub config: TopicConfig,
    /// How many subscriptions it has, also those that you may not see.
    pub subscription_count: i32,
    /// What it keeps; in lists only when asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats: Option<TopicStats>,
}

/// What a topic keeps.
#[derive(Debug, Object, Serialize)]
pub struct TopicStats {
    /// Messages that some subscription has not settled, each counted once.
    pub messages: i64,
    /// Bytes of all of them, as kept.
    pub bytes: i64,
    /// Whether these are estimates: a purge is still being carried out.
    pub approximate: bool,
}

impl From<broker::messages::stats::TopicStats> for TopicStats {
    fn from(stats: broker::messages::stats::TopicStats) -> Self {
        let broker::messages::stats::TopicStats { messages, bytes, approximate } = stats;
        Self { messages, bytes, approximate }
    }
}

impl TopicView {
    /// A topic as its caller may see it.
    #[must_use]
    pub fn new(broker: &Broker, caller: &Caller, entry: Entry<Topic>) -> Self {
        let topic = &entry.value;
        let count = broker.objects.count_subscriptions(&entry.record);
        Self {
            // An owner who is gone while his topics are being deleted has no name any more.
            owner: broker.access.user_name(topic.owner).unwrap_or_default(),
            created_at: Time(topic.created_ms),
            updated_at: Time(topic.updated_ms),
            etag: broker::etag(&entry.record),
            my_permissions: sorted_permissions(broker.access.permissions_on(caller, topic)),
            config: TopicConfig { settings: Settings::from_config(&topic.config) },
            subscription_count: i32::try_from(count).unwrap_or(i32::MAX),
            name: entry.name,
            stats: None,
        }
    }
}

page!(
    /// Topics, by name.
    TopicPage of TopicView
);

/// What else a list of topics shall show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum TopicInclude {
    /// What each keeps.
    Stats,
}

/// Whether a topic goes that still has messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum TopicDeletionMode {
    /// What its subscriptions had not settled is gone at once and for good.
    Discard,
    /// The topic is deleted only if no message is left.
    IfEmpty,
}
