//! `tertulia topic` and `tertulia subscription`.

use super::broker::RemoteBroker;
use super::grants::GrantCommand;
use super::parsers::{name, pair};
use super::request::{CliRequest, ConfirmFlags};
use super::settings::{ListFlags, SettingFlags};
use super::table::Column;
use crate::exit::CliError;
use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use tertulia_protocol::settings::{DeliveryChange, TopicChange};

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
];
const SUBSCRIPTION_FIELDS: &[&str] = &[
    "topic",
    "name",
    "owner",
    "status",
    "status_detail",
    "created_at",
    "has_webhook",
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
    pub(super) async fn run(self, broker: &mut RemoteBroker) -> Result<(), CliError> {
        let topic_path = |name: &str| format!("/v1/topics/{name}");
        let request = match self {
            Self::Create { name, settings } => {
                CliRequest::create(topic_path(&name), format!("topic {name}"), settings.body())
            }
            Self::List(flags) => flags.to_request("topics", TOPIC_COLUMNS),
            Self::Show { name } => CliRequest::get(topic_path(&name), TOPIC_FIELDS),
            Self::Update { name, settings } => {
                let message = format!("topic {name} updated");
                CliRequest::with_message(Method::PATCH, topic_path(&name), message)
                    .with_body(settings.body())
            }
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
        request.execute(broker).await.map(drop)
    }
}

/// Where a subscription starts.
#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
enum Start {
    /// Start with messages published from now on
    New,
    /// Start with messages that the topic still stores
    Earliest,
}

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
    #[arg(long, value_enum)]
    start: Option<Start>,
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
                CliRequest::create(path(&topic, &name), label(&topic, &name), new.body())
            }
            Self::List { topic } => {
                CliRequest::list(&format!("/v1/topics/{topic}/subscriptions"), SUBSCRIPTION_COLUMNS)
            }
            Self::Show { topic, name } => CliRequest::get(path(&topic, &name), SUBSCRIPTION_FIELDS),
            Self::Update { topic, name, settings } => {
                let message = format!("{} updated", label(&topic, &name));
                CliRequest::with_message(Method::PATCH, path(&topic, &name), message)
                    .with_body(settings.body())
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

impl NewSubscription {
    fn body(self) -> serde_json::Value {
        let mut filter = json!({});
        if let Some(pattern) = self.filter {
            filter["routing_key"] = json!(pattern);
        }
        if !self.attributes.is_empty() {
            filter["attributes"] = json!(BTreeMap::from_iter(self.attributes));
        }
        let mut body = self.settings.body();
        if filter.as_object().is_some_and(|filter| !filter.is_empty()) {
            body["filter"] = filter;
        }
        if let Some(queue) = self.deliver_to {
            body["deliver_to"] = json!(queue);
        }
        if let Some(start) = self.start {
            body["start"] = json!(start);
        }
        if let Some(time) = self.start_at {
            body["start_at"] = json!(time);
        }
        body
    }
}
