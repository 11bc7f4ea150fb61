//! `tertulia queue`.

use super::grants::GrantVerb;
use super::order::{CliRequest, Sure};
use super::settings::{Listed, SettingFlags};
use super::table::Column;
use super::words::name;
use clap::{Subcommand, ValueEnum};
use hyper::Method;
use tertulia_protocol::settings::QueueChange;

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
        settings: SettingFlags<QueueChange, true>,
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
        settings: SettingFlags<QueueChange, false>,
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
                CliRequest::create(at(&name), format!("the queue {name}"), settings.body())
            }
            Self::List(listed) => listed.order("queues", COLUMNS),
            Self::Show { name } => CliRequest::show(at(&name), FIELDS),
            Self::Update { name, settings } => {
                let words = format!("the queue {name} is changed");
                CliRequest::done(Method::PATCH, at(&name), words).with(settings.body())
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
