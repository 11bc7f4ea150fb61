//! `tertulia retry`: ends the backoff of failed messages.

use super::batches::{BatchFlags, BatchOperation};
use super::broker::RemoteBroker;
use super::parsers::{Source, id};
use crate::exit::CliError;
use clap::Args;

#[derive(Debug, Args)]
#[command(after_help = "\
The messages keep their IDs, their failure counts and their positions in the queue. The command
retries at most as many messages as were waiting when it started.

Examples:
  tertulia retry orders
  tertulia retry news/chess --rate 50
  tertulia retry orders 01JEXAMPLE")]
pub(super) struct RetryFlags {
    /// Queue name, or subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// IDs of the messages to retry [default: all]
    #[arg(value_name = "ID", value_parser = id, conflicts_with_all = ["max", "rate"])]
    ids: Vec<String>,
    #[command(flatten)]
    batch_flags: BatchFlags,
}

/// Runs `tertulia retry`.
pub(super) async fn retry(broker: &mut RemoteBroker, flags: RetryFlags) -> Result<(), CliError> {
    let operation = BatchOperation {
        path: flags.source.path("retries"),
        count_field: "retried_count",
        activity: "retrying",
        ids: Some(flags.ids).filter(|ids| !ids.is_empty()),
    };
    let totals = operation.run(broker, &flags.batch_flags).await?;
    broker.print(&totals, |totals| {
        let skipped = match totals["skipped_count"].as_u64().unwrap_or_default() {
            0 => String::new(),
            count => format!("{count} skipped because they are not waiting for a retry\n"),
        };
        let retried = &totals["retried_count"];
        let remaining = &totals["remaining_count"];
        format!("{retried} messages retried, {remaining} remaining\n{skipped}")
    })
}
