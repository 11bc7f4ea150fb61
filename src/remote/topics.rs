//! `tertulia topic` and `tertulia subscription`.

use super::broker::RemoteBroker;
use super::grants::GrantCommand;
use super::parsers::{Choices, if_given, name, one_of, pair, query};
use super::request::{CliRequest, ConfirmFlags};
use super::retry_period;
use super::settings::{ListFlags, SettingFlags, TagFlags};
use super::table::Column;
use crate::exit::CliError;
use clap::{Args, Subcommand};
use serde::Serialize;
use tertulia_client::Method;
use tertulia_protocol::settings::{DeliveryChange, TopicChange};
use tertulia_types::enums::Open;
use tertulia_types::subscriptions::{SubscriptionConfig, SubscriptionFilter, SubscriptionStart};
use tertulia_types::topics::TopicConfig;

const TOPIC_COLUMNS: &[Column] = &[
    ("NAME", "/name"),
    ("OWNER", "/owner"),
    ("SUBSCRIPTIONS", "/subscription_count"),
    ("MESSAGES", "/stats/messages"),
];
const TOPIC_FIELDS: &[&str] = &[
    "name",
    "owner",
    "created_at",
    "my_permissions",
    "tags",
    "subscription_count",
    "stats/messages",
    "stats/bytes",
    "stats/kept_messages",
    "stats/kept_bytes",
    "config/*",
];
const SUBSCRIPTION_COLUMNS: &[Column] = &[
    ("NAME", "/name"),
    ("OWNER", "/owner"),
    ("STATUS", "/status"),
    ("ROUTING KEY", "/config/filter/routing_key"),
    ("ATTRIBUTES", "/config/filter/attributes"),
    ("DELIVERS TO", "/config/deliver_to"),
    // Last, because it can be long.
    ("FILTER POLICY", "/config/filter_policy"),
];
const SUBSCRIPTION_FIELDS: &[&str] = &[
    "topic",
    "name",
    "owner",
    "status",
    "status_detail",
    "created_at",
    "has_webhook",
    retry_period::FIELD,
    "stats/ready",
    "stats/blocked",
    "stats/leased",
    "stats/delayed",
    "stats/retrying",
    "stats/dead",
    "stats/in_dead_letter_queue",
    "stats/bytes",
    "stats/oldest_age_seconds",
    "stats/failures_per_second",
    "config/*",
];

#[derive(Debug, Subcommand)]
pub(super) enum TopicCommand {
    /// Create a topic; succeeds if an identical one exists
    Create {
        #[arg(value_parser = name)]
        name: String,
        /// The user who must own the topic; another user's topic must already exist
        #[arg(long, value_name = "USER", value_parser = name)]
        owner: Option<String>,
        #[command(flatten)]
        settings: SettingFlags<TopicChange, true>,
    },
    /// List the topics you can access
    List(ListFlags),
    /// Show a topic's stats and settings
    Show {
        #[arg(value_parser = name)]
        name: String,
    },
    /// Update a topic's settings; omitted settings are unchanged
    Update {
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        settings: SettingFlags<TopicChange, false>,
    },
    /// Set or remove a topic's tags; other tags are unchanged
    Tag(TagFlags),
    /// Delete a topic, its subscriptions and their unsettled messages
    Delete {
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        confirm_flags: ConfirmFlags,
    },
    #[command(flatten)]
    Grants(GrantCommand),
}

impl TopicCommand {
    pub(super) async fn run(self, broker: &RemoteBroker) -> Result<(), CliError> {
        let topic_path = |name: &str| format!("/v1/topics/{name}");
        let request = match self {
            Self::Create { name, owner, settings } => CliRequest::create(
                topic_path(&name) + &query(&[("owner", owner.as_deref())]),
                format!("topic {name}"),
                &TopicConfig { settings: settings.into_settings() },
            ),
            Self::List(flags) => flags.to_request("topics", TOPIC_COLUMNS),
            Self::Show { name } => CliRequest::get(topic_path(&name), TOPIC_FIELDS),
            Self::Update { name, settings } => {
                let message = format!("topic {name} updated");
                CliRequest::with_message(Method::PATCH, topic_path(&name), message)
                    .with_body(&TopicConfig { settings: settings.into_settings() })
            }
            Self::Tag(flags) => flags.into_request("topic"),
            Self::Delete { name, confirm_flags } => CliRequest::with_message(
                Method::DELETE,
                topic_path(&name),
                format!("topic {name} deleted"),
            )
            .with_confirmation(
                confirm_flags,
                format!("Delete topic {name} and all its subscriptions?"),
            ),
            Self::Grants(command) => command.into_request("topic", broker).await?,
        };
        request.execute(broker).await
    }
}

/// Where a subscription starts.
const STARTS: Choices<SubscriptionStart> = &[
    (SubscriptionStart::New, "Start with messages published from now on"),
    (SubscriptionStart::Earliest, "Start with messages that the topic still stores"),
];

/// The options of a new subscription, including the immutable ones.
#[derive(Debug, Args)]
pub(super) struct NewSubscription {
    /// Filter by routing key; '*' matches one segment, '#' any number of segments
    #[arg(long, value_name = "PATTERN")]
    filter: Option<String>,
    /// Filter by attribute; can be repeated, and all must match
    #[arg(long = "attribute", value_name = "KEY=VALUE", value_parser = pair)]
    attributes: Vec<(String, String)>,
    /// Deliver messages to this queue [default: receive them from TOPIC/NAME]
    #[arg(long, value_name = "QUEUE", value_parser = name)]
    deliver_to: Option<String>,
    /// Where the subscription starts [default: new]
    #[arg(long, value_parser = one_of(STARTS))]
    start: Option<SubscriptionStart>,
    /// Replay the messages that the topic has kept since this time, such as 2026-01-02T03:04:05Z
    #[arg(long, value_name = "TIME", conflicts_with = "start")]
    start_at: Option<String>,
    #[command(flatten)]
    settings: SettingFlags<DeliveryChange, true>,
}

#[derive(Debug, Subcommand)]
pub(super) enum SubscriptionCommand {
    /// Create a subscription; succeeds if an identical one exists
    Create {
        #[arg(value_parser = name)]
        topic: String,
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        new: Box<NewSubscription>,
    },
    /// List the subscriptions of a topic that you can access
    List {
        #[arg(value_parser = name)]
        topic: String,
    },
    /// Show a subscription's stats and settings
    Show {
        #[arg(value_parser = name)]
        topic: String,
        #[arg(value_parser = name)]
        name: String,
    },
    /// Update a subscription's settings; omitted settings are unchanged
    Update {
        #[arg(value_parser = name)]
        topic: String,
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        settings: SettingFlags<DeliveryChange, false>,
    },
    /// Delete a subscription and its unsettled messages
    Delete {
        #[arg(value_parser = name)]
        topic: String,
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        confirm_flags: ConfirmFlags,
    },
}

impl SubscriptionCommand {
    pub(super) fn into_request(self) -> CliRequest {
        let path = |topic: &str, name: &str| format!("/v1/topics/{topic}/subscriptions/{name}");
        let label = |topic: &str, name: &str| format!("subscription {topic}/{name}");
        match self {
            Self::Create { topic, name, new } => {
                CliRequest::create(path(&topic, &name), label(&topic, &name), &new.body())
            }
            Self::List { topic } => {
                CliRequest::list(&format!("/v1/topics/{topic}/subscriptions"), SUBSCRIPTION_COLUMNS)
            }
            Self::Show { topic, name } => {
                retry_period::show_source(path(&topic, &name), SUBSCRIPTION_FIELDS)
            }
            Self::Update { topic, name, settings } => {
                let message = format!("{} updated", label(&topic, &name));
                CliRequest::with_message(Method::PATCH, path(&topic, &name), message)
                    .with_body(&settings.into_settings())
            }
            Self::Delete { topic, name, confirm_flags } => {
                let message = format!("{} deleted", label(&topic, &name));
                CliRequest::with_message(Method::DELETE, path(&topic, &name), message)
                    .with_confirmation(
                        confirm_flags,
                        format!("Delete {} and all its messages?", label(&topic, &name)),
                    )
            }
        }
    }
}

/// The body that creates a subscription.
#[derive(Serialize)]
struct NewSubscriptionBody {
    #[serde(flatten)]
    config: SubscriptionConfig,
    /// Passed on as it was typed, so that the broker validates it like every other setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    start_at: Option<String>,
}

impl NewSubscription {
    fn body(self) -> NewSubscriptionBody {
        let has_filter = self.filter.is_some() || !self.attributes.is_empty();
        let filter =
            SubscriptionFilter { routing_key: self.filter, attributes: if_given(self.attributes) };
        let config = SubscriptionConfig {
            filter: has_filter.then_some(filter),
            start: self.start.map(Open::Known),
            start_at: None,
            deliver_to: self.deliver_to,
            settings: self.settings.into_settings(),
        };
        NewSubscriptionBody { config, start_at: self.start_at }
    }
}
