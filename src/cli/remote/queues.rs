//! `tertulia queue`.

use super::grants::GrantVerb;
use super::order::{CliRequest, Sure};
use super::settings::{DeliveryFlags, Keeping, Listed};
use super::table::Column;
use super::words::{body, name, seconds};
use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use serde::Serialize;

const COLUMNS: &[Column] = &[
    ("NAME", "/name"),
    ("OWNER", "/owner"),
    ("READY", "/stats/ready"),
    ("LEASED", "/stats/leased"),
    ("DELAYED", "/stats/delayed"),
    ("DEAD", "/stats/dead"),
];
const FIELDS: &[&str] = &[
    "name",
    "owner",
    "state",
    "created_at",
    "my_rights",
    "linked_from",
    "stats/ready",
    "stats/leased",
    "stats/delayed",
    "stats/dead",
    "stats/bytes",
    "stats/oldest_age_seconds",
    "stats/receivers_waiting",
    "config/*",
];

/// In which order messages come.
#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
enum Ordering {
    BestEffort,
    Group,
}

#[derive(Debug, Args, Serialize)]
pub(super) struct QueueSettings {
    #[command(flatten)]
    #[serde(flatten)]
    delivery: DeliveryFlags,
    /// How long a message waits before it may be received [default: 0s]
    #[arg(long = "delay", value_name = "TIME", value_parser = seconds)]
    delay_seconds: Option<i32>,
    /// Messages whose time is over become dead letters; --dead-letter-expired=false drops them
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    dead_letter_expired: Option<bool>,
    #[command(flatten)]
    #[serde(flatten)]
    keeping: Keeping,
}

/// What is fixed once the queue exists.
#[derive(Debug, Args, Serialize)]
pub(super) struct NewQueue {
    #[command(flatten)]
    #[serde(flatten)]
    settings: QueueSettings,
    /// Oldest first as far as nothing fails, or one message of a group at a time; fixed from then on
    /// [default: best-effort]
    #[arg(long, value_enum)]
    ordering: Option<Ordering>,
    /// Copies of each message, as far as there are nodes; fixed from then on [default: 3]
    #[arg(long, value_name = "N")]
    replicas: Option<i32>,
}

/// What becomes of the messages of a queue that is deleted.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Messages {
    /// They are gone at once and for good
    Discard,
    /// The queue takes no more, and is deleted when the last one is settled
    Drain,
    /// The queue is deleted only if it is empty
    Refuse,
}

#[derive(Debug, Subcommand)]
pub(super) enum QueueVerb {
    /// Create a queue, or find that it is there already
    Create {
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        settings: NewQueue,
    },
    /// List the queues that you may use, and how many messages they have
    List(Listed),
    /// Show a queue: its messages in numbers, its settings
    Show {
        #[arg(value_parser = name)]
        name: String,
    },
    /// Change settings; what is not said stays
    Update {
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        settings: QueueSettings,
    },
    /// Delete a queue with its messages
    Delete {
        #[arg(value_parser = name)]
        name: String,
        /// What becomes of its messages
        #[arg(long, value_enum, default_value = "discard")]
        messages: Messages,
        #[command(flatten)]
        sure: Sure,
    },
    #[command(flatten)]
    Grants(GrantVerb),
}

impl QueueVerb {
    pub(super) fn order(self) -> CliRequest {
        let at = |name: &str| format!("/v1/queues/{name}");
        match self {
            Self::Create { name, settings } => {
                CliRequest::create(at(&name), format!("the queue {name}"), body(&settings))
            }
            Self::List(listed) => listed.order("queues", COLUMNS),
            Self::Show { name } => CliRequest::show(at(&name), FIELDS),
            Self::Update { name, settings } => {
                let words = format!("the queue {name} is changed");
                CliRequest::done(Method::PATCH, at(&name), words).with(body(&settings))
            }
            Self::Delete { name, messages, sure } => {
                let (mode, words) = match messages {
                    Messages::Discard => ("discard", "is deleted"),
                    Messages::Drain => ("drain", "is deleted when its last message is settled"),
                    Messages::Refuse => ("refuse", "was empty and is deleted"),
                };
                let path = format!("{}?messages={mode}", at(&name));
                let order =
                    CliRequest::done(Method::DELETE, path, format!("the queue {name} {words}"));
                match messages {
                    Messages::Discard => {
                        order.asking(sure, format!("Delete the queue {name} with its messages?"))
                    }
                    Messages::Drain | Messages::Refuse => order,
                }
            }
            Self::Grants(verb) => verb.order("queues"),
        }
    }
}
