//! `tertulia redrive`: returns dead letters to their source, in batches.

use super::broker::RemoteBroker;
use super::parsers::{Source, id};
use super::progress::progress_bar;
use crate::cli::exit::CliError;
use clap::Args;
use hyper::Method;
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of messages per request.
const BATCH_MAX: u64 = 100;

#[derive(Debug, Args)]
#[command(after_help = "\
Dead letters that are still in their original queue become ready again. Those in a dead-letter queue
return to their source queue or subscription. The command moves at most as many messages as there
were when it started.

Examples:
  tertulia redrive orders
  tertulia redrive orders-dead --rate 50
  tertulia redrive orders-dead 01JEXAMPLE")]
pub(super) struct RedriveFlags {
    /// Queue name, or subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// IDs of the messages to redrive [default: all]
    #[arg(value_name = "ID", value_parser = id, conflicts_with_all = ["max", "rate"])]
    ids: Vec<String>,
    /// Maximum number of messages, oldest first [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Maximum messages per second [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
}

/// Runs `tertulia redrive`.
pub(super) async fn redrive(
    broker: &mut RemoteBroker,
    flags: RedriveFlags,
) -> Result<(), CliError> {
    let (path, bar, started_at) =
        (flags.source.path("redrives"), progress_bar(Some(u64::MAX)), Instant::now());
    let batch = flags.rate.map_or(BATCH_MAX, |rate| rate.div_ceil(10).min(BATCH_MAX));
    let (mut moved, mut total) = (0, flags.max.unwrap_or(u64::MAX));
    let mut response = loop {
        let body = match flags.ids.as_slice() {
            [] => json!({ "max_messages": batch.min(total - moved) }),
            ids => json!({ "message_ids": ids }),
        };
        // A retry is safe: a redriven message is no longer a dead letter, so it is skipped.
        let result = broker.call_json(Method::POST, &path, Some(&body), true).await;
        let (_, response) = result.map_err(|failure| match moved {
            0 => failure,
            _ => CliError {
                error: failure.error.context(format!("stopped after redriving {moved} messages")),
                ..failure
            },
        })?;
        let count = |field: &str| response[field].as_u64().unwrap_or_default();
        moved += count("moved_count");
        // Never raise the total, or messages that are dead-lettered again would keep the loop
        // running.
        total = total.min(moved + count("remaining_count"));
        bar.set_length(total);
        bar.set_position(moved);
        bar.set_message(format!("{moved} of {total}"));
        if moved >= total || !flags.ids.is_empty() {
            break response;
        }
        if let Some(rate) = flags.rate {
            tokio::time::sleep_until(started_at + Duration::from_millis(moved * 1_000 / rate))
                .await;
        }
    };
    drop(bar);
    response["moved_count"] = json!(moved);
    broker.print(&response, |response| {
        let skipped = match response["skipped_count"].as_u64().unwrap_or_default() {
            0 => String::new(),
            count => format!("{count} skipped because they are leased, are not dead letters, or have no source you can send to\n"),
        };
        format!("{moved} dead letters redriven, {} remaining\n{skipped}", response["remaining_count"])
    })
}
