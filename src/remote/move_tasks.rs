//! `tertulia move-task`: starts, lists and cancels the background moves of a queue.

use super::parsers::{id, name};
use super::request::CliRequest;
use super::table::{Column, format_table, format_value};
use clap::Subcommand;
use hyper::Method;
use serde_json::{Value, json};

const COLUMNS: &[Column] = &[
    ("ID", "/task_id"),
    ("STATE", "/state"),
    ("TO", "/to"),
    ("MOVED", "/moved_count"),
    ("SKIPPED", "/skipped_count"),
    ("TOTAL", "/total_count"),
    ("STARTED", "/started_at"),
    ("REASON", "/failure_reason"),
];

#[derive(Debug, Subcommand)]
pub(super) enum MoveTaskCommand {
    /// Start moving the messages that are now in a queue
    Start {
        /// Source queue
        #[arg(value_parser = name)]
        queue: String,
        /// Destination queue [default: the source of each dead letter]
        #[arg(long, value_name = "QUEUE", value_parser = name)]
        to: Option<String>,
        /// Maximum messages per second [default: unlimited]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        rate: Option<u32>,
    },
    /// List the ten most recent tasks of a queue
    List {
        /// Source queue
        #[arg(value_parser = name)]
        queue: String,
    },
    /// Cancel a running task
    Cancel {
        /// Source queue
        #[arg(value_parser = name)]
        queue: String,
        /// ID, as shown by `list`
        #[arg(value_parser = id, allow_hyphen_values = true)]
        id: String,
    },
}

impl MoveTaskCommand {
    pub(super) fn into_request(self) -> CliRequest {
        let path = |queue: &str| format!("/v1/queues/{queue}/move-tasks");
        match self {
            Self::Start { queue, to, rate } => {
                let mut body = json!({});
                if let Some(to) = to {
                    body["to"] = json!(to);
                }
                if let Some(rate) = rate {
                    body["max_messages_per_second"] = json!(rate);
                }
                CliRequest::new(Method::POST, path(&queue), format_task).with_body(body)
            }
            Self::List { queue } => CliRequest::new(Method::GET, path(&queue), format_tasks),
            // Ids are never reused, so a retry cannot cancel another task.
            Self::Cancel { queue, id } => {
                CliRequest::new(Method::DELETE, format!("{}/{id}", path(&queue)), format_task)
                    .retryable(true)
            }
        }
    }
}

fn format_task(_status: u16, task: &Value) -> String {
    let [id, state, moved, total] =
        ["task_id", "state", "moved_count", "total_count"].map(|field| format_value(&task[field]));
    format!("move task {id} {state}: {moved} of {total} messages moved\n")
}

fn format_tasks(_status: u16, list: &Value) -> String {
    format_table(COLUMNS, list["items"].as_array().map_or(&[][..], Vec::as_slice))
}
