//! Runs a redrive or a retry as a series of requests, with a progress bar.

use super::broker::RemoteBroker;
use super::progress::progress_bar;
use crate::exit::CliError;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of messages per request.
const BATCH_MAX: u64 = 100;

#[derive(Debug, Args)]
pub(super) struct BatchFlags {
    /// Maximum number of messages, oldest first [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Maximum messages per second [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
}

/// An operation that skips the messages that it has already processed, and is safe to repeat.
pub(super) struct BatchOperation {
    pub(super) path: String,
    /// The response field that counts the processed messages.
    pub(super) count_field: &'static str,
    /// The operation's name in error messages, such as "redriving".
    pub(super) activity: &'static str,
    /// The messages to process, or `None` for all.
    pub(super) ids: Option<Vec<String>>,
}

impl BatchOperation {
    /// Sends the requests, and returns a response with the totals.
    pub(super) async fn run(
        self,
        broker: &mut RemoteBroker,
        flags: &BatchFlags,
    ) -> Result<Value, CliError> {
        let bar = progress_bar(Some(u64::MAX));
        let started_at = Instant::now();
        let batch = flags.rate.map_or(BATCH_MAX, |rate| rate.div_ceil(10).min(BATCH_MAX));
        let id_count = self.ids.as_ref().map(|ids| ids.len() as u64);
        let mut total = flags.max.unwrap_or(u64::MAX).min(id_count.unwrap_or(u64::MAX));
        let mut position = 0;
        let mut done = 0;
        let mut skipped = 0;
        let mut remaining = 0;
        while position < total {
            if let Some(rate) = flags.rate {
                let delay = Duration::from_millis(done * 1_000 / rate);
                tokio::time::sleep_until(started_at + delay).await;
            }
            let size = batch.min(total - position);
            let body = match &self.ids {
                Some(ids) => json!({ "message_ids": &ids[position as usize..][..size as usize] }),
                None => json!({ "max_messages": size }),
            };
            let result = broker.call_json(Method::POST, &self.path, Some(&body), true).await;
            let (_, response) = result.map_err(|failure| self.add_progress(failure, done))?;
            let count = |field: &str| response[field].as_u64().unwrap_or_default();
            done += count(self.count_field);
            if let Some(id_count) = id_count {
                position += size;
                skipped += count("skipped_count");
                remaining = id_count.saturating_sub(done + skipped);
            } else {
                position = done;
                skipped = count("skipped_count");
                remaining = count("remaining_count");
                // A request that an error interrupts reports 1, however many messages remain.
                let was_interrupted = remaining == 1 && count(self.count_field) < size;
                // Never raise the total, or messages that fail again would keep the loop running.
                if !was_interrupted {
                    total = total.min(done + remaining);
                }
            }
            let length = if total == u64::MAX { position + remaining } else { total };
            bar.set_length(length);
            bar.set_position(position);
            bar.set_message(format!("{position} of {length}"));
        }
        let mut totals = json!({ "remaining_count": remaining, "skipped_count": skipped });
        totals[self.count_field] = json!(done);
        Ok(totals)
    }

    fn add_progress(&self, failure: CliError, done: u64) -> CliError {
        if done == 0 {
            return failure;
        }
        let context = format!("stopped after {} {done} messages", self.activity);
        CliError { error: failure.error.context(context), ..failure }
    }
}
