//! `tertulia queue`.

use super::grants::GrantCommand;
use super::parsers::name;
use super::request::{CliRequest, ConfirmFlags};
use super::settings::{ListFlags, SettingFlags};
use super::table::Column;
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
    "my_permissions",
    "source_subscriptions",
    "stats/ready",
    "stats/leased",
    "stats/delayed",
    "stats/dead",
    "stats/bytes",
    "stats/oldest_age_seconds",
    "stats/consumers_waiting",
    "config/*",
];

/// What becomes of the messages of a queue that is deleted.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum DeleteMode {
    /// They are gone at once and for good
    Discard,
    /// The queue takes no more, and is deleted when the last one is settled
    Drain,
    /// The queue is deleted only if it is empty
    IfEmpty,
}

#[derive(Debug, Subcommand)]
pub(super) enum QueueCommand {
    /// Create a queue, or find that it is there already
    Create {
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        settings: SettingFlags<QueueChange, true>,
    },
    /// List the queues that you may use, and how many messages they have
    List(ListFlags),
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
        messages: DeleteMode,
        #[command(flatten)]
        confirm_flags: ConfirmFlags,
    },
    #[command(flatten)]
    Grants(GrantCommand),
}

impl QueueCommand {
    pub(super) fn into_request(self) -> CliRequest {
        let queue_path = |name: &str| format!("/v1/queues/{name}");
        match self {
            Self::Create { name, settings } => {
                CliRequest::create(queue_path(&name), format!("queue {name}"), settings.body())
            }
            Self::List(flags) => flags.to_request("queues", COLUMNS),
            Self::Show { name } => CliRequest::get(queue_path(&name), FIELDS),
            Self::Update { name, settings } => {
                let message = format!("queue {name} updated");
                CliRequest::with_message(Method::PATCH, queue_path(&name), message)
                    .with_body(settings.body())
            }
            Self::Delete { name, messages, confirm_flags } => {
                let (mode, message) = match messages {
                    DeleteMode::Discard => ("discard", "deleted"),
                    DeleteMode::Drain => {
                        ("drain", "will be deleted once its last message is settled")
                    }
                    DeleteMode::IfEmpty => ("if_empty", "deleted"),
                };
                let path = format!("{}?messages={mode}", queue_path(&name));
                let request = CliRequest::with_message(
                    Method::DELETE,
                    path,
                    format!("queue {name} {message}"),
                );
                match messages {
                    DeleteMode::Discard => request.with_confirmation(
                        confirm_flags,
                        format!("Delete queue {name} and all its messages?"),
                    ),
                    DeleteMode::Drain | DeleteMode::IfEmpty => request,
                }
            }
            Self::Grants(command) => command.into_request("queues"),
        }
    }
}
