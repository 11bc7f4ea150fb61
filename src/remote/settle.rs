//! `tertulia ack`, `release` and `extend`: settle received messages or extend their leases.
//!
//! All three use the batch route, which takes the receipts in the body. That keeps receipts out of
//! URLs, which proxies log.

use super::broker::RemoteBroker;
use super::last_received::LastReceived;
use super::parsers::{Source, id, seconds};
use crate::exit::{CliError, USAGE};
use anyhow::{Context as _, anyhow};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

#[derive(Debug, Args)]
pub(super) struct Receipts {
    /// Queue name, or subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// Receipts from `receive`; `-` reads them from standard input, one per line [default: all that
    /// the last `receive` printed on this terminal]
    #[arg(value_name = "RECEIPT")]
    receipts: Vec<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tertulia ack orders
  tertulia ack orders AQ9hc3Nlc…
  tertulia receive orders --max 10 -o json | jq -r '.messages[].receipt' | tertulia ack orders -")]
pub(super) struct AckFlags {
    #[command(flatten)]
    receipts: Receipts,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tertulia release orders AQ9hc3Nlc…
  tertulia release orders AQ9hc3Nlc… --failed --reason 'out of milk'
  tertulia release orders --id AAEC… --failed")]
pub(super) struct ReleaseFlags {
    #[command(flatten)]
    receipts: Receipts,
    /// Force-release the message with this ID, regardless of its lease holder; requires the
    /// `manage` permission
    #[arg(long, value_name = "ID", conflicts_with = "receipts", allow_hyphen_values = true, value_parser = id)]
    id: Option<String>,
    /// Count the delivery as a failure toward the queue's --max-failures
    #[arg(long, conflicts_with = "poison")]
    failed: bool,
    /// Dead-letter the message immediately
    #[arg(long)]
    poison: bool,
    /// Reason for the failure, shown as the message's last error
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Delay before the message is redelivered
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    delay: Option<i32>,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  tertulia extend orders AQ9hc3Nlc… --lease 10m")]
pub(super) struct ExtendFlags {
    #[command(flatten)]
    receipts: Receipts,
    /// New lease duration, counted from now
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    lease: i32,
}

/// Runs `tertulia ack`.
pub(super) async fn ack(
    broker: &mut RemoteBroker,
    flags: AckFlags,
    last_received: &LastReceived,
) -> Result<(), CliError> {
    let (source, receipts) = flags.receipts.read(last_received)?;
    settle(broker, &source, json!({ "ack": receipts }), "acknowledged").await
}

/// Runs `tertulia release`.
pub(super) async fn release(
    broker: &mut RemoteBroker,
    flags: ReleaseFlags,
    last_received: &LastReceived,
) -> Result<(), CliError> {
    let outcome = match (flags.poison, flags.failed) {
        (true, _) => "poison",
        (false, true) => "failed",
        (false, false) => "requeue",
    };
    let mut release = json!({ "outcome": outcome });
    if let Some(reason) = flags.reason {
        release["reason"] = json!(reason);
    }
    if let Some(delay) = flags.delay {
        release["delay_seconds"] = json!(delay);
    }
    if let Some(id) = flags.id {
        let path = flags.receipts.source.path(&format!("messages/{id}/releases"));
        // Not retryable: a retry could release the lease of the next consumer.
        broker.call_json(Method::POST, &path, Some(&release), false).await?;
        return broker.print(&json!({ "id": id }), |_| "1 message released\n".to_owned());
    }
    let (source, receipts) = flags.receipts.read(last_received)?;
    settle(broker, &source, json!({ "release": per_receipt(&receipts, &release) }), "released")
        .await
}

/// Runs `tertulia extend`.
pub(super) async fn extend(
    broker: &mut RemoteBroker,
    flags: ExtendFlags,
    last_received: &LastReceived,
) -> Result<(), CliError> {
    let (source, receipts) = flags.receipts.read(last_received)?;
    let lease = json!({ "lease_seconds": flags.lease });
    settle(broker, &source, json!({ "extend": per_receipt(&receipts, &lease) }), "extended").await
}

/// Returns one copy of `template` per receipt, with its `receipt` field set.
pub(super) fn per_receipt(receipts: &[String], template: &Value) -> Vec<Value> {
    let request = |receipt: &String| {
        let mut request = template.clone();
        request["receipt"] = json!(receipt);
        request
    };
    receipts.iter().map(request).collect()
}

impl Receipts {
    fn read(self, last_received: &LastReceived) -> Result<(Source, Vec<String>), CliError> {
        if self.receipts.is_empty() {
            let source = self.source;
            let missing = || {
                anyhow!(
                    "a receipt is required: the last `receive` on this terminal printed no message from {source}"
                )
            };
            let receipts =
                last_received.receipts(&source).ok_or_else(|| CliError::new(USAGE, missing()))?;
            return Ok((source, receipts));
        }
        if self.receipts != ["-"] {
            return Ok((self.source, self.receipts));
        }
        let text = std::io::read_to_string(std::io::stdin());
        let text = text.context("cannot read receipts from standard input")?;
        let receipts: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        if receipts.is_empty() {
            return Err(anyhow!("no receipts on standard input").into());
        }
        Ok((self.source, receipts))
    }
}

/// Sends the settlements and prints how many succeeded. Fails if any status is not `done`.
async fn settle(
    broker: &mut RemoteBroker,
    source: &Source,
    body: Value,
    action: &'static str,
) -> Result<(), CliError> {
    let response = post_settlements(broker, source, &body).await?;
    let results = response["results"].as_array().map_or(&[][..], Vec::as_slice);
    let count = results.iter().filter(|result| result["status"] == "done").count();
    broker.print(&response, |_| match count {
        0 => String::new(),
        1 => format!("1 message {action}\n"),
        _ => format!("{count} messages {action}\n"),
    })?;
    summarize_failures(results).map_or(Ok(()), |error| Err(error.into()))
}

/// Sends a batch of settlements and returns the response, which has one result per receipt. The
/// request is idempotent.
pub(super) async fn post_settlements(
    broker: &mut RemoteBroker,
    source: &Source,
    body: &Value,
) -> Result<Value, CliError> {
    let path = source.path("settlements");
    Ok(broker.call_json(Method::POST, &path, Some(body), true).await?.1)
}

/// Returns an error with the number of results that are not `done` and the reason for the first, or
/// `None` if all succeeded.
pub(super) fn summarize_failures(results: &[Value]) -> Option<anyhow::Error> {
    let mut failures = results.iter().filter(|result| result["status"] != "done");
    let first = failures.next()?;
    let count = 1 + failures.count();
    let total = results.len();
    let reason = first["detail"].as_str().or(first["status"].as_str()).unwrap_or_default();
    Some(anyhow!("{count} of {total} failed: {reason}"))
}
