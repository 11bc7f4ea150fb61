//! `tertulia receive`: receives messages once, or continuously with `--follow`.

use super::access::Output;
use super::broker::{RemoteBroker, format_error};
use super::last_received::LastReceived;
use super::output::{print_and_drain, spawn_printer, stdout_closed};
use super::settle::summarize_failures;
use super::table::{escape_controls, format_record, json_line};
use super::units::seconds;
use crate::exit::{CliError, FAILURE, NO_MESSAGES};
use crate::process::{StopSignals, print, print_stderr};
use anyhow::anyhow;
use clap::Args;
use serde::Deserialize;
use serde_json::Value;
use std::io::IsTerminal as _;
use std::time::Duration;
use tertulia_api_types::messages::{ReceiveFrom, ReceiveRequest, ReceivedMessage};
use tertulia_api_types::settlements::{
    ReleaseRequest, SettlementRequest, SettlementResponse, SettlementResult,
};
use tertulia_base::limits;
use tertulia_client::{InvalidResponse, Request, Response, Source};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The long-poll time of `--follow`.
const FOLLOW_WAIT_SECONDS: i32 = 20;
/// The default lease of `--follow`. Leases are extended for as long as the command runs.
const FOLLOW_LEASE_SECONDS: i32 = 60;
/// The default number of messages per request of `--follow`.
const FOLLOW_BATCH_SIZE: i32 = 10;
/// How long `--follow` waits before retrying while the broker is unavailable.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);
/// How long the reader has to consume pending output after `--follow` is interrupted.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(1);

const FIELDS: &[&str] = &[
    "id",
    "sender",
    "sent_at",
    "scheduled_at",
    "topic",
    "subject",
    "routing_key",
    "group_id",
    "priority",
    "attributes",
    "attribute_types",
    "failure_count",
    "last_error",
    "dead_letter",
    "receipt",
];

#[derive(Debug, Args)]
#[command(after_help = "\
A received message is leased to you. If you do not acknowledge it with `tertulia ack` before the
lease expires, it is redelivered. Exits with 5 if no message is available.

Examples:
  tertulia receive orders --wait 20s
  tertulia receive orders --ack --body >order.json
  tertulia receive orders --follow --ack
  tertulia receive news/sports --max 10 -o json | jq -r '.messages[].body'")]
pub(super) struct ReceiveFlags {
    /// Queue name, or subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// Maximum number of messages [default: 1, or 10 per request with --follow]
    #[arg(long, alias = "max-messages", value_name = "N")]
    max: Option<i32>,
    /// Maximum number of consecutive messages of one group, if the queue is ordered [default: 1]
    #[arg(long, value_name = "N")]
    max_per_group: Option<i32>,
    /// How long to wait for the first message, up to 30s [default: 0s]
    #[arg(long, value_name = "DURATION", value_parser = seconds, conflicts_with = "follow")]
    wait: Option<i32>,
    /// Lease duration; with 0s, the lease expires on delivery [default: the queue's setting]
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    lease: Option<i32>,
    /// Keep receiving until Ctrl-C. Printed messages stay leased while the command runs; on exit,
    /// unacknowledged ones are released. With `-o json`, prints one message per line
    #[arg(long, short)]
    follow: bool,
    /// Acknowledge each message once it is printed or, with a pipe, once it has been read
    #[arg(long)]
    ack: bool,
    /// Print only the raw message bodies; with --max or --follow, each is followed by a newline
    #[arg(long, requires = "ack")]
    body: bool,
    /// Receive dead letters
    #[arg(long)]
    dead: bool,
}

/// Runs `tertulia receive`.
pub(super) async fn receive(
    broker: &RemoteBroker,
    flags: ReceiveFlags,
    last_received: &LastReceived,
) -> Result<(), CliError> {
    last_received.clear();
    if flags.follow {
        return follow(broker, &flags).await;
    }

    // Without `--wait`, the command returns immediately, whatever the queue's setting is.
    let request = flags.request(flags.max.unwrap_or(1), flags.wait.unwrap_or(0), flags.lease);
    let response = broker.call(&request).await?;
    let messages = &parse_messages(&response)?;

    let chunks = match broker.output {
        Output::Json if !flags.body => {
            vec![(json_line(&response.json::<Value>()?).into_bytes(), messages.len())]
        }
        output => {
            messages.iter().map(|message| (flags.format_message(message, output), 1)).collect()
        }
    };
    print_and_settle(broker, &flags, &chunks, &receipts(messages)).await?;

    if messages.is_empty() {
        return Err(CliError::new(
            NO_MESSAGES,
            anyhow!("no messages available in {}", flags.source),
        ));
    }
    if !flags.ack {
        last_received.save(&flags.source, receipts(messages));
    }
    Ok(())
}

/// A received message, and the broker's JSON for it.
struct Delivery {
    fields: ReceivedMessage,
    json: Value,
}

fn parse_messages(response: &Response) -> Result<Vec<Delivery>, InvalidResponse> {
    #[derive(Deserialize)]
    struct RawResponse {
        messages: Vec<Value>,
    }

    let parse = |json| {
        let fields = ReceivedMessage::deserialize(&json).map_err(|_| InvalidResponse)?;
        Ok(Delivery { fields, json })
    };
    response.json::<RawResponse>()?.messages.into_iter().map(parse).collect()
}

fn receipts(messages: &[Delivery]) -> Vec<String> {
    messages.iter().filter_map(|message| message.fields.receipt.clone()).collect()
}

/// Sends a batch of settlements, and returns one result per receipt.
async fn settle(
    broker: &RemoteBroker,
    source: &Source,
    body: &SettlementRequest,
) -> Result<Vec<SettlementResult>, CliError> {
    Ok(broker.call(&Request::settle(source, body)).await?.json::<SettlementResponse>()?.results)
}

/// Prints `chunks`, which are pairs of a text and the number of messages in it. With `--ack`,
/// acknowledges the printed messages. Messages that were not read are requeued.
async fn print_and_settle(
    broker: &RemoteBroker,
    flags: &ReceiveFlags,
    chunks: &[(Vec<u8>, usize)],
    receipts: &[String],
) -> Result<(), CliError> {
    let mut count = 0;
    let result = chunks.iter().try_for_each(|(text, messages)| {
        if flags.ack { print_and_drain(text) } else { print(text) }.map(|()| count += messages)
    });

    let (read, unread) = receipts.split_at(count.min(receipts.len()));
    requeue(broker, &flags.source, unread).await?;
    if flags.ack
        && !read.is_empty()
        && let Some(error) = acknowledge(broker, &flags.source, read).await
    {
        return Err(error.into());
    }
    result
}

/// Acknowledges printed messages. Returns an error if any of them could not be acknowledged.
async fn acknowledge(
    broker: &RemoteBroker,
    source: &Source,
    receipts: &[String],
) -> Option<anyhow::Error> {
    let error = match settle(broker, source, &SettlementRequest::ack(receipts.to_vec())).await {
        Ok(results) => summarize_failures(&results),
        Err(failure) => Some(failure.error),
    };
    error.map(|error| {
        error.context("messages were printed but not acknowledged, and may be redelivered")
    })
}

/// Releases messages without counting a failure. Messages that are already settled are ignored.
async fn requeue(
    broker: &RemoteBroker,
    source: &Source,
    receipts: &[String],
) -> Result<(), CliError> {
    for chunk in receipts.chunks(limits::SETTLEMENT_BATCH_MAX) {
        let body = SettlementRequest::release(chunk.to_vec(), &ReleaseRequest::default());
        settle(broker, source, &body).await?;
    }
    Ok(())
}

/// Receives messages until a signal arrives or standard output is closed.
async fn follow(broker: &RemoteBroker, flags: &ReceiveFlags) -> Result<(), CliError> {
    let mut signals = StopSignals::listen().map_err(|error| CliError::new(FAILURE, error))?;
    let stop = CancellationToken::new();
    let follow_loop = follow_until(broker, flags, &stop);
    let closed = stdout_closed();
    tokio::pin!(follow_loop, closed);

    loop {
        tokio::select! {
            result = &mut follow_loop => return result,
            () = &mut closed, if !stop.is_cancelled() => stop.cancel(),
            () = signals.next(stop.is_cancelled()) => {
                if stop.is_cancelled() {
                    return Err(anyhow!("received a second signal; exiting immediately").into());
                }
                stop.cancel();
            }
        }
    }
}

/// Receives messages until `stop` is canceled, and then releases the ones that are still leased.
async fn follow_until(
    broker: &RemoteBroker,
    flags: &ReceiveFlags,
    stop: &CancellationToken,
) -> Result<(), CliError> {
    let mut leases = ActiveLeases::new(flags);
    let started_at = Instant::now();
    let result = leases.run(broker, flags, stop).await;
    let release_result = requeue(broker, &flags.source, &leases.receipts).await;

    if std::io::stderr().is_terminal() {
        print_stderr(&format!(
            "\nmessages received: {}, elapsed: {:.1?}",
            leases.printed_count,
            started_at.elapsed()
        ));
    }
    result.and(release_result)
}

/// The leases of messages that `--follow` has printed and that are still unsettled. They are
/// extended so that each message is printed only once. Their number is capped so that one request
/// can extend them all.
struct ActiveLeases {
    receipts: Vec<String>,
    printed_count: usize,
    lease_seconds: i32,
    /// When the leases are next extended. This happens each time a third of the lease duration has
    /// passed.
    extend_at: Instant,
}

impl ActiveLeases {
    fn new(flags: &ReceiveFlags) -> Self {
        // Without a lease, the same messages would be printed over and over, so 0 means the
        // default.
        let lease_seconds = flags.lease.filter(|it| *it != 0).unwrap_or(FOLLOW_LEASE_SECONDS);
        let mut leases = Self {
            receipts: Vec::new(),
            printed_count: 0,
            lease_seconds,
            extend_at: Instant::now(),
        };
        leases.extend_at += leases.extend_interval();
        leases
    }

    fn extend_interval(&self) -> Duration {
        Duration::from_secs(u64::from((self.lease_seconds / 3).max(1).unsigned_abs()))
    }

    async fn run(
        &mut self,
        broker: &RemoteBroker,
        flags: &ReceiveFlags,
        stop: &CancellationToken,
    ) -> Result<(), CliError> {
        // Leases are not extended during a poll, so it must not outlast the extension interval.
        let wait = (self.lease_seconds / 3).clamp(1, FOLLOW_WAIT_SECONDS);
        let mut has_connected = false;
        loop {
            if Instant::now() >= self.extend_at {
                self.extend(broker, flags).await;
            }

            // Hold no more leases than one request can extend. At that limit, stop polling.
            let capacity = i32::try_from(limits::SETTLEMENT_BATCH_MAX - self.receipts.len())
                .unwrap_or(i32::MAX);
            let count = flags.max.unwrap_or(FOLLOW_BATCH_SIZE).min(capacity);
            let request = flags.request(count, wait, Some(self.lease_seconds));

            let poll = async {
                if capacity > 0 {
                    return broker.client.call(&request).await.map(Some);
                }
                tokio::time::sleep_until(self.extend_at).await;
                Ok(None)
            };
            // On stop, still take a response that has already arrived. A long poll that is still
            // pending is canceled and leases nothing.
            let response = tokio::select! {
                biased;
                response = poll => response,
                () = stop.cancelled() => return Ok(()),
            };

            match response {
                Ok(None) => {}
                Ok(Some(response)) => {
                    has_connected = true;
                    self.print_batch(broker, flags, &parse_messages(&response)?, stop).await?;
                }
                Err(error) if has_connected && error.is_unavailable() => {
                    print_stderr(&format!("tertulia: {}\n  retrying", format_error(&error)));
                    tokio::select! {
                        () = stop.cancelled() => return Ok(()),
                        () = tokio::time::sleep(RECONNECT_DELAY) => {}
                    }
                }
                Err(error) => return Err(broker.explain(error).await),
            }
        }
    }

    /// Prints messages, and keeps extending their leases while a slow reader consumes them.
    async fn print_batch(
        &mut self,
        broker: &RemoteBroker,
        flags: &ReceiveFlags,
        messages: &[Delivery],
        stop: &CancellationToken,
    ) -> Result<(), CliError> {
        if messages.is_empty() {
            return Ok(());
        }

        let text = |message| flags.format_message(message, broker.output);
        let mut print_results = spawn_printer(messages.iter().map(text).collect());
        let mut receipts = receipts(messages);
        self.receipts.extend(receipts.iter().cloned());

        let mut count = 0;
        let mut result = Ok(());
        let stop_deadline = async {
            stop.cancelled().await;
            tokio::time::sleep(STOP_GRACE_PERIOD).await;
        };
        tokio::pin!(stop_deadline);
        loop {
            tokio::select! {
                biased;
                next = print_results.recv() => match next {
                    Some(Ok(())) => count += 1,
                    Some(Err(failure)) => result = Err(failure),
                    None => break,
                },
                // Messages that were not fully read are requeued later.
                () = &mut stop_deadline => break,
                () = tokio::time::sleep_until(self.extend_at) => self.extend(broker, flags).await,
            }
        }

        receipts.truncate(count);
        self.printed_count += count;
        if flags.ack && count > 0 {
            self.receipts.retain(|receipt| !receipts.contains(receipt));
            if let Some(error) = acknowledge(broker, &flags.source, &receipts).await {
                print_stderr(&format!("tertulia: {error:#}"));
            }
        }
        result
    }

    /// Extends all leases and drops the ones that are no longer valid.
    async fn extend(&mut self, broker: &RemoteBroker, flags: &ReceiveFlags) {
        self.extend_at = Instant::now() + self.extend_interval();
        if self.receipts.is_empty() {
            return;
        }

        let body = SettlementRequest::extend(self.receipts.clone(), self.lease_seconds);
        match settle(broker, &flags.source, &body).await {
            Ok(results) => {
                // A lost lease means that the message was settled or leased to another consumer.
                let active = results.into_iter().filter(|result| !result.is_lost());
                self.receipts = active.map(|result| result.receipt).collect();
            }
            Err(failure) => {
                print_stderr(&format!("tertulia: failed to extend leases: {:#}", failure.error));
            }
        }
    }
}

impl ReceiveFlags {
    fn request(
        &self,
        count: i32,
        wait_seconds: i32,
        lease_seconds: Option<i32>,
    ) -> Request<'static> {
        let body = ReceiveRequest {
            max_messages: Some(count),
            max_per_group: self.max_per_group,
            wait_seconds: Some(wait_seconds),
            lease_seconds,
            from: self.dead.then_some(ReceiveFrom::Dead),
            ..ReceiveRequest::default()
        };
        Request::receive(&self.source, &body)
    }

    /// Formats a message for display, or returns only its body with `--body`.
    fn format_message(&self, message: &Delivery, output: Output) -> Vec<u8> {
        if !self.body {
            return match output {
                Output::Json => json_line(&message.json).into_bytes(),
                Output::Table => describe(&message.json, !self.ack).into_bytes(),
            };
        }
        let mut text = message.fields.body_bytes().to_vec();
        if self.max.is_some() || self.follow {
            text.push(b'\n');
        }
        text
    }
}

/// Formats a received or browsed message for display: the body, followed by the metadata.
pub(super) fn describe(message: &Value, with_receipt: bool) -> String {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Content {
        body: Option<String>,
        body_base64: String,
        failure_count: i32,
    }

    let Content { body, body_base64, failure_count } =
        Content::deserialize(message).unwrap_or_default();
    let body = body.unwrap_or_else(|| format!("(binary data in base64) {body_base64}"));
    let mut text = escape_controls(&body, &['\n', '\t']);
    if !text.ends_with('\n') {
        text.push('\n');
    }

    let is_shown = |name: &&&str| match **name {
        "receipt" => with_receipt,
        "failure_count" => failure_count != 0,
        _ => true,
    };
    let fields: Vec<&str> = FIELDS.iter().filter(is_shown).copied().collect();
    for line in format_record(&fields, message).lines() {
        text += &format!("  {line}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn printed_message_starts_with_its_body() {
        let message = json!({
            "id": "x", "receipt": "r", "body": "two\ncoffees\u{7}", "attributes": { "table": "4" },
            "sender": "alice", "failure_count": 0,
        });
        let expected = "two\ncoffees\\u{7}\n  id          x\n  sender      alice\n  \
                        attributes  table=4\n  receipt     r\n";
        assert_eq!(describe(&message, true), expected);
        let bytes = json!({ "id": "x", "body_base64": "/wA=", "failure_count": 2 });
        let expected = "(binary data in base64) /wA=\n  id             x\n  \
                        failure_count  2\n";
        assert_eq!(describe(&bytes, true), expected);
    }
}
