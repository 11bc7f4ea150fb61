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
    ("LAST ERROR", "/last_error"),
];
/// Bodies and errors in a table are truncated to this length.
const CELL_CHARS_MAX: usize = 60;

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
                format_table(MESSAGE_COLUMNS, &items.iter().map(to_row).collect::<Vec<_>>());
            if !page["next_cursor"].is_null() {
                text += "more messages available; raise --max to list them\n";
            }
            text
        })
    }
}

/// Returns the message with its body and last error shortened to fit a table row.
fn to_row(message: &Value) -> Value {
    let mut row = message.clone();
    row["body"] = match message["body_base64"].as_str() {
        Some(_) => json!("(binary)"),
        None => json!(message["body"].as_str().map(truncate)),
    };
    let reason = message["last_error"]["reason"].as_str().and_then(|it| it.trim().lines().next());
    row["last_error"] = json!(reason.or(failure_label(message)).map(truncate));
    row
}

fn truncate(text: &str) -> String {
    let ellipsis = (text.chars().count() > CELL_CHARS_MAX).then_some('…');
    text.chars().take(CELL_CHARS_MAX).chain(ellipsis).collect()
}

/// Describes a last error that has no reason. Returns `None` if the message has not failed.
pub(super) fn failure_label(message: &Value) -> Option<&'static str> {
    Some(match message["last_error"]["kind"].as_str()? {
        "released" => "(no reason given)",
        "lease_expired" => "(lease expired)",
        "disconnected" => "(consumer disconnected)",
        _ => "(unknown)",
    })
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
    /// ID of the delayed or retrying message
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
