//! `tertulia browse`, `purge` and `reschedule`: commands for inspecting and managing messages.

use super::parsers::{Source, id, name, seconds};
use super::receive::describe;
use super::request::{CliRequest, ConfirmFlags};
use super::table::{Column, format_table, format_value};
use clap::{Args, ValueEnum};
use hyper::Method;
use serde_json::{Value, json};

const MESSAGE_COLUMNS: &[Column] = &[
    ("ID", "/id"),
    ("STATE", "/state"),
    ("SENT", "/sent_at"),
    ("SENDER", "/sender"),
    ("FAILURES", "/failure_count"),
    ("BODY", "/body"),
];
/// Bodies in a table are truncated to this length.
const BODY_CHARS_MAX: usize = 60;

/// The state of a message.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum StateFlag {
    /// Available for delivery
    Ready,
    /// Leased to a consumer
    Leased,
    /// Not due yet
    Delayed,
    /// Failed, and waiting for its next attempt
    Retrying,
    /// Failed too often, or released as poison
    Dead,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tertulia browse orders
  tertulia browse orders --state dead
  tertulia browse orders 01JEXAMPLE     # show one message and explain its state")]
pub(super) struct BrowseFlags {
    /// Queue name, or subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// Show only the message with this ID
    #[arg(value_name = "ID", value_parser = id)]
    message: Option<String>,
    /// Filter by state
    #[arg(long, value_enum, conflicts_with = "message")]
    state: Option<StateFlag>,
    /// Maximum number of messages to list, in delivery order
    #[arg(long, value_name = "N", default_value_t = 20, conflicts_with = "message")]
    max: u32,
}

impl BrowseFlags {
    pub(super) fn into_request(self) -> CliRequest {
        if let Some(id) = self.message {
            let path = self.source.path(&format!("messages/{id}"));
            return CliRequest::new(Method::GET, path, |_, message| {
                format!("{}{}\n", describe(message, false), format_value(&message["explanation"]))
            });
        }
        let state = match self.state {
            None => "",
            Some(StateFlag::Ready) => "&state=ready",
            Some(StateFlag::Leased) => "&state=leased",
            Some(StateFlag::Delayed) => "&state=delayed",
            Some(StateFlag::Retrying) => "&state=retrying",
            Some(StateFlag::Dead) => "&state=dead",
        };
        let path = self.source.path(&format!("messages?include=body&limit={}{state}", self.max));
        CliRequest::new(Method::GET, path, |_, page| {
            let items = page["items"].as_array().map_or(&[][..], Vec::as_slice);
            let mut text =
                format_table(MESSAGE_COLUMNS, &items.iter().map(truncate_body).collect::<Vec<_>>());
            if !page["next_cursor"].is_null() {
                text += "more messages available; raise --max to list them\n";
            }
            text
        })
    }
}

/// Returns the message with its body shortened to fit a table row.
fn truncate_body(message: &Value) -> Value {
    let mut message = message.clone();
    message["body"] = match (message["body_base64"].as_str(), message["body"].as_str()) {
        (Some(_), _) => json!("(binary)"),
        (None, Some(text)) if text.chars().count() > BODY_CHARS_MAX => {
            json!(text.chars().take(BODY_CHARS_MAX).chain(['…']).collect::<String>())
        }
        (None, text) => json!(text),
    };
    message
}

#[derive(Debug, Args)]
pub(super) struct PurgeFlags {
    /// Queue name, or subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    #[command(flatten)]
    confirm_flags: ConfirmFlags,
}

impl PurgeFlags {
    pub(super) fn into_request(self) -> CliRequest {
        CliRequest::new(Method::DELETE, self.source.path("messages"), |_, response| {
            let about = if response["approximate"] == true { "about " } else { "" };
            format!("{about}{} messages deleted\n", response["purged_count"])
        })
        .with_confirmation(self.confirm_flags, format!("Delete all messages in {}?", self.source))
    }
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  tertulia reschedule orders 01JEXAMPLE --delay 0s")]
pub(super) struct RescheduleFlags {
    #[arg(value_parser = name)]
    queue: String,
    /// ID of the delayed message
    #[arg(value_parser = id)]
    id: String,
    /// New delay, counted from now
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    delay: i32,
}

impl RescheduleFlags {
    pub(super) fn into_request(self) -> CliRequest {
        let path = format!("/v1/queues/{}/messages/{}", self.queue, self.id);
        let format_text = |_, response: &Value| {
            format!("message rescheduled for {}\n", format_value(&response["ready_at"]))
        };
        CliRequest::new(Method::PATCH, path, format_text)
            .with_body(json!({ "delay_seconds": self.delay }))
    }
}
