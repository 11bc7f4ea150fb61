//! `tertulia browse`, `purge` and `reschedule`: what an operator looks at and mends.

use super::order::{CliRequest, Sure};
use super::receiving::described;
use super::table::{Column, plain, table};
use super::words::{Source, id, name, seconds};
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
/// Characters of a body in a table.
const BODY_CHARS: usize = 60;

/// What a message is up to.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum StateFlag {
    /// It may be received
    Ready,
    /// Somebody has received it
    Leased,
    /// It is not due yet
    Delayed,
    /// It failed too often, or was released as poison
    Dead,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tertulia browse orders
  tertulia browse orders --state dead
  tertulia browse orders 01JEXAMPLE     (one message, and why it is or is not delivered)")]
pub(super) struct BrowseFlags {
    /// A queue, or a subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// One message, by its id
    #[arg(value_name = "ID", value_parser = id)]
    message: Option<String>,
    /// Only these
    #[arg(long, value_enum, conflicts_with = "message")]
    state: Option<StateFlag>,
    /// Messages at most, the next to be received first
    #[arg(long, value_name = "N", default_value_t = 20, conflicts_with = "message")]
    max: u32,
}

impl BrowseFlags {
    pub(super) fn order(self) -> CliRequest {
        if let Some(id) = self.message {
            let path = self.source.path(&format!("messages/{id}"));
            return CliRequest::new(Method::GET, path, |_, message| {
                format!("{}{}\n", described(message, false), plain(&message["explanation"]))
            });
        }
        let state = match self.state {
            None => "",
            Some(StateFlag::Ready) => "&state=ready",
            Some(StateFlag::Leased) => "&state=leased",
            Some(StateFlag::Delayed) => "&state=delayed",
            Some(StateFlag::Dead) => "&state=dead",
        };
        let path = self.source.path(&format!("messages?include=body&limit={}{state}", self.max));
        CliRequest::new(Method::GET, path, |_, page| {
            let items = page["items"].as_array().map_or(&[][..], Vec::as_slice);
            let mut text = table(MESSAGE_COLUMNS, &items.iter().map(brief).collect::<Vec<_>>());
            if !page["next_cursor"].is_null() {
                text += "and more; see --max\n";
            }
            text
        })
    }
}

/// The message with a body that fits into a line.
fn brief(message: &Value) -> Value {
    let mut message = message.clone();
    message["body"] = match (message["body_base64"].as_str(), message["body"].as_str()) {
        (Some(_), _) => json!("(no text)"),
        (None, Some(text)) if text.chars().count() > BODY_CHARS => {
            json!(text.chars().take(BODY_CHARS).chain(['…']).collect::<String>())
        }
        (None, text) => json!(text),
    };
    message
}

#[derive(Debug, Args)]
pub(super) struct PurgeFlags {
    /// A queue, or a subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    #[command(flatten)]
    sure: Sure,
}

impl PurgeFlags {
    pub(super) fn order(self) -> CliRequest {
        CliRequest::new(Method::DELETE, self.source.path("messages"), |_, purged| {
            let about = if purged["approximate"] == true { "about " } else { "" };
            format!("deleted {about}{} messages\n", purged["purged_count"])
        })
        .asking(self.sure, format!("Delete all messages of {}?", self.source))
    }
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  tertulia reschedule orders 01JEXAMPLE --delay 0s")]
pub(super) struct RescheduleFlags {
    #[arg(value_parser = name)]
    queue: String,
    /// A delayed message, by its id
    #[arg(value_parser = id)]
    id: String,
    /// It is due so long from now
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    delay: i32,
}

impl RescheduleFlags {
    pub(super) fn order(self) -> CliRequest {
        let path = format!("/v1/queues/{}/messages/{}", self.queue, self.id);
        let show = |_, moved: &Value| format!("it is due at {}\n", plain(&moved["ready_at"]));
        CliRequest::new(Method::PATCH, path, show).with(json!({ "delay_seconds": self.delay }))
    }
}
