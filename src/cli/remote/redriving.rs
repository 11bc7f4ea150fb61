//! `tertulia redrive`: dead letters go back to where they died, batch after batch.

use super::asking::RemoteBroker;
use super::progress::progress_bar;
use super::words::{Source, id};
use crate::cli::exit::Ends;
use clap::Args;
use hyper::Method;
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// Messages of one request.
const BATCH: u64 = 100;

#[derive(Debug, Args)]
#[command(after_help = "\
Dead letters that are still in their queue become ready again. Those in a dead-letter queue go back
to the queue or subscription in which they died. No more are moved than there are at the beginning.

Examples:
  tertulia redrive orders
  tertulia redrive orders-dead --rate 50
  tertulia redrive orders-dead 01JEXAMPLE")]
pub(super) struct RedriveFlags {
    /// A queue, or a subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// Only these messages [default: all]
    #[arg(value_name = "ID", value_parser = id, conflicts_with_all = ["max", "rate"])]
    ids: Vec<String>,
    /// Messages at most, the oldest first [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Messages a second at most [default: as fast as it goes]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
}

/// `tertulia redrive`.
pub(super) async fn redrive(broker: &mut RemoteBroker, flags: RedriveFlags) -> Result<(), Ends> {
    let (path, bar, began) =
        (flags.source.path("redrives"), progress_bar(Some(u64::MAX)), Instant::now());
    let batch = flags.rate.map_or(BATCH, |rate| rate.div_ceil(10).min(BATCH));
    let (mut moved, mut whole) = (0, flags.max.unwrap_or(u64::MAX));
    let mut answer = loop {
        let wish = match flags.ids.as_slice() {
            [] => json!({ "max_messages": batch.min(whole - moved) }),
            ids => json!({ "message_ids": ids }),
        };
        // A message that is ready again is no dead letter: a second try leaves it alone.
        let asked = broker.ask_json(Method::POST, &path, Some(&wish), true).await;
        let (_, answer) = asked.map_err(|ends| match moved {
            0 => ends,
            _ => Ends { error: ends.error.context(format!("after {moved} messages")), ..ends },
        })?;
        let count = |field: &str| answer[field].as_u64().unwrap_or_default();
        moved += count("moved_count");
        // Messages that die again meanwhile must not keep this going for ever.
        whole = whole.min(moved + count("remaining_count"));
        bar.set_length(whole);
        bar.set_position(moved);
        bar.set_message(format!("{moved} of {whole}"));
        if moved >= whole || !flags.ids.is_empty() {
            break answer;
        }
        if let Some(rate) = flags.rate {
            tokio::time::sleep_until(began + Duration::from_millis(moved * 1_000 / rate)).await;
        }
    };
    drop(bar);
    answer["moved_count"] = json!(moved);
    broker.tell(&answer, |answer| {
        let skipped = match answer["skipped_count"].as_u64().unwrap_or_default() {
            0 => String::new(),
            count => format!("{count} stay: they are leased, are no dead letters, or have no queue that you may send them back to\n"),
        };
        format!("{moved} dead messages are ready again, {} are left\n{skipped}", answer["remaining_count"])
    })
}
