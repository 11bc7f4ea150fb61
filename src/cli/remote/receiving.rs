//! `tertulia receive`: once, or on and on.

use super::access::Output;
use super::asking::{Failed, RemoteBroker};
use super::last_received::LastReceived;
use super::output::{show, show_aside, unread};
use super::send_request::fresh_key;
use super::settling::{complaint, each, verdicts};
use super::table::{harmless, record};
use super::words::{Source, seconds};
use crate::cli::exit::{Ends, FAILURE, NOTHING};
use crate::cli::process::{print, shutdown_signal};
use anyhow::anyhow;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use std::io::IsTerminal as _;
use std::time::Duration;
use tertulia_base::limits;
use tertulia_client::Call;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Seconds that one request of `--follow` waits for a message.
const FOLLOW_WAIT: i32 = 20;
/// Seconds of a lease of `--follow`, which is extended as long as it goes on.
const FOLLOW_LEASE: i32 = 60;
/// Messages of one request of `--follow`.
const FOLLOW_MAX: i32 = 10;
/// The pause of `--follow` while no node answers.
const AWAY_PAUSE: Duration = Duration::from_secs(2);
/// How long a reader may take for what is being printed when `--follow` is told to end.
const LAST_WORDS_TIME: Duration = Duration::from_secs(1);

const FIELDS: &[&str] = &[
    "id",
    "sender",
    "sent_at",
    "topic",
    "routing_key",
    "group",
    "attributes",
    "failure_count",
    "dead_letter",
    "receipt",
];

#[derive(Debug, Args)]
#[command(after_help = "\
A message that is received is leased to you: acknowledge it in that time (`tertulia ack`), or it is
handed out again. Where there is no message the exit code is 5.

Examples:
  tertulia receive orders --wait 20s
  tertulia receive orders --ack --body >order.json
  tertulia receive orders --follow --ack
  tertulia receive news/sports --max 10 -o json | jq -r '.messages[].body'")]
pub(super) struct ReceiveFlags {
    /// A queue, or a subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// Messages at most [default: 1, with --follow 10 at a time]
    #[arg(long, value_name = "N")]
    max: Option<i32>,
    /// How long to wait for the first one, at most 30s [default: 0s]
    #[arg(long, value_name = "TIME", value_parser = seconds, conflicts_with = "follow")]
    wait: Option<i32>,
    /// How long they are yours [default: as the queue says]
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    lease: Option<i32>,
    /// Go on until Ctrl-C. What is shown stays yours until then, and is given back if you have not
    /// acknowledged it; with `-o json` each message is a line
    #[arg(long, short)]
    follow: bool,
    /// Acknowledge messages once they are printed; into a pipe, once its reader has taken them
    #[arg(long)]
    ack: bool,
    /// Print bodies alone, as they were sent; with --max or --follow a line feed after each
    #[arg(long, requires = "ack")]
    body: bool,
    /// Receive dead messages
    #[arg(long)]
    dead: bool,
}

/// `tertulia receive`.
pub(super) async fn receive(
    broker: &mut RemoteBroker,
    flags: ReceiveFlags,
    last: &LastReceived,
) -> Result<(), Ends> {
    last.forget();
    if flags.follow {
        return follow(broker, &flags).await;
    }
    let mut wish = json!({ "max_messages": flags.max.unwrap_or(1) });
    if let Some(wait) = flags.wait {
        wish["wait_seconds"] = json!(wait);
    }
    if let Some(lease) = flags.lease {
        wish["lease_seconds"] = json!(lease);
    }
    let answer = match lease(broker, &flags, wish).await {
        Ok(answer) => answer,
        Err(failed) => return Err(broker.explain(failed).await),
    };
    let messages = answer["messages"].as_array().map_or(&[][..], Vec::as_slice);
    let parts = match broker.output {
        Output::Json if !flags.body => vec![(format!("{answer}\n").into_bytes(), messages.len())],
        _ => messages.iter().map(|message| (flags.text(message), 1)).collect(),
    };
    hand_over(broker, &flags, &parts, &receipts(messages)).await?;
    if messages.is_empty() {
        return Err(Ends::with(NOTHING, anyhow!("{} has no message for you", flags.source)));
    }
    if !flags.ack {
        last.remember(&flags.source, receipts(messages));
    }
    Ok(())
}

/// Asks for messages. A lost answer is asked for again, under the same key, and costs no lease.
async fn lease(
    broker: &mut RemoteBroker,
    flags: &ReceiveFlags,
    mut wish: Value,
) -> Result<Value, Failed> {
    if flags.dead {
        wish["from"] = json!("dead");
    }
    let wait = wish["wait_seconds"].as_u64().unwrap_or_default();
    let path = flags.source.path("leases");
    let key = fresh_key();
    let call = Call::new(Method::POST, &path, Bytes::from(wish.to_string()));
    let call = Call { key: Some(&key), ..call };
    // A longer wait is refused at once.
    let wait = Duration::from_secs(wait.min(limits::WAIT_SECONDS_MAX.unsigned_abs().into()));
    let answer = broker.ask(&call, true, wait).await?;
    Ok(serde_json::from_slice(&answer.body).unwrap_or_default())
}

fn receipts(messages: &[Value]) -> Vec<String> {
    let receipt = |message: &Value| message["receipt"].as_str().map(str::to_owned);
    messages.iter().filter_map(receipt).collect()
}

/// Prints texts, each of so many messages, and acknowledges those if that is wanted. Messages that nobody has
/// read are given back.
async fn hand_over(
    broker: &mut RemoteBroker,
    flags: &ReceiveFlags,
    parts: &[(Vec<u8>, usize)],
    receipts: &[String],
) -> Result<(), Ends> {
    let mut count = 0;
    let shown = parts.iter().try_for_each(|(text, messages)| {
        if flags.ack { show(text) } else { print(text) }.map(|()| count += messages)
    });
    let (read, unread) = receipts.split_at(count.min(receipts.len()));
    give_back(broker, &flags.source, unread).await?;
    if flags.ack
        && !read.is_empty()
        && let Some(error) = acknowledge(broker, &flags.source, read).await
    {
        return Err(error.into());
    }
    shown
}

/// Acknowledges what was printed; returns why not all of it is.
async fn acknowledge(
    broker: &mut RemoteBroker,
    source: &Source,
    receipts: &[String],
) -> Option<anyhow::Error> {
    let error = match verdicts(broker, source, &json!({ "ack": receipts })).await {
        Ok(answer) => complaint(answer["results"].as_array().map_or(&[][..], Vec::as_slice)),
        Err(ends) => Some(ends.error),
    };
    error.map(|error| error.context("printed, but not acknowledged: it may come again"))
}

/// Gives messages back as if they had never been handed out. Those that were settled meanwhile are
/// no matter.
async fn give_back(
    broker: &mut RemoteBroker,
    source: &Source,
    receipts: &[String],
) -> Result<(), Ends> {
    for some in receipts.chunks(limits::SETTLEMENT_BATCH_MAX) {
        let wish = json!({ "release": each(some, &json!({ "outcome": "handed_back" })) });
        verdicts(broker, source, &wish).await?;
    }
    Ok(())
}

/// Receives until it is told to end.
async fn follow(broker: &mut RemoteBroker, flags: &ReceiveFlags) -> Result<(), Ends> {
    let fails = |error: std::io::Error| Ends::with(FAILURE, error);
    let mut terminate = signal(SignalKind::terminate()).map_err(fails)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(fails)?;
    let stop = CancellationToken::new();
    let following = async {
        let (mut held, began) = (OpenLeases::new(flags), Instant::now());
        let ended = held.go_on(broker, flags, &stop).await;
        let given = give_back(broker, &flags.source, &held.receipts).await;
        if std::io::stderr().is_terminal() {
            eprintln!("\nmessages received: {}, in {:.1?}", held.shown, began.elapsed());
        }
        ended.and(given)
    };
    let unread = unread();
    tokio::pin!(following, unread);
    loop {
        tokio::select! {
            ended = &mut following => return ended,
            () = &mut unread, if !stop.is_cancelled() => stop.cancel(),
            () = shutdown_signal(&mut terminate, &mut interrupt) => {
                if stop.is_cancelled() {
                    return Err(anyhow!("told twice: ended at once").into());
                }
                stop.cancel();
            }
        }
    }
}

/// The messages that `--follow` has shown and nobody has settled: their leases are extended, so that
/// each is shown once. At most as many as one request can extend.
struct OpenLeases {
    receipts: Vec<String>,
    /// How many messages were shown in all.
    shown: usize,
    lease_seconds: i32,
    /// When their leases are extended next: a third of the time is over then.
    due: Instant,
}

impl OpenLeases {
    fn new(flags: &ReceiveFlags) -> Self {
        let lease_seconds = flags.lease.unwrap_or(FOLLOW_LEASE);
        let mut held = Self { receipts: Vec::new(), shown: 0, lease_seconds, due: Instant::now() };
        held.due += held.period();
        held
    }

    fn period(&self) -> Duration {
        Duration::from_secs(u64::from((self.lease_seconds / 3).max(1).unsigned_abs()))
    }

    async fn go_on(
        &mut self,
        broker: &mut RemoteBroker,
        flags: &ReceiveFlags,
        stop: &CancellationToken,
    ) -> Result<(), Ends> {
        let wait = (self.lease_seconds / 3).clamp(1, FOLLOW_WAIT);
        let mut was_there = false;
        loop {
            if Instant::now() >= self.due {
                self.extend(broker, flags).await;
            }
            let room = limits::SETTLEMENT_BATCH_MAX - self.receipts.len();
            let room = i32::try_from(room).unwrap_or(i32::MAX);
            let wish = json!({
                "max_messages": flags.max.unwrap_or(FOLLOW_MAX).min(room),
                "wait_seconds": wait,
                "lease_seconds": self.lease_seconds,
            });
            let asking = async {
                if room > 0 {
                    return lease(broker, flags, wish).await;
                }
                tokio::time::sleep_until(self.due).await;
                Ok(Value::Null)
            };
            // What is here already is shown; a request that still waits is closed, and leases nothing.
            let answer = tokio::select! {
                biased;
                answer = asking => answer,
                () = stop.cancelled() => return Ok(()),
            };
            match answer {
                Ok(answer) => {
                    was_there = true;
                    self.take(broker, flags, &answer, stop).await?;
                }
                Err(failed) if was_there && failed.is_passing() => {
                    eprintln!("tertulia: {failed}\n  trying again");
                    tokio::select! {
                        () = stop.cancelled() => return Ok(()),
                        () = tokio::time::sleep(AWAY_PAUSE) => {}
                    }
                }
                Err(failed) => return Err(broker.explain(failed).await),
            }
        }
    }

    /// Shows messages. Whoever reads them may be slow: they stay ours meanwhile.
    async fn take(
        &mut self,
        broker: &mut RemoteBroker,
        flags: &ReceiveFlags,
        answer: &Value,
        stop: &CancellationToken,
    ) -> Result<(), Ends> {
        let messages = answer["messages"].as_array().map_or(&[][..], Vec::as_slice);
        if messages.is_empty() {
            return Ok(());
        }
        let text = |message: &Value| match broker.output {
            Output::Json if !flags.body => format!("{message}\n").into_bytes(),
            _ => flags.text(message),
        };
        let mut shown = show_aside(messages.iter().map(text).collect());
        let mut receipts = receipts(messages);
        self.receipts.extend(receipts.iter().cloned());
        let (mut count, mut ended) = (0, Ok(()));
        let told_to_stop = async {
            stop.cancelled().await;
            tokio::time::sleep(LAST_WORDS_TIME).await;
        };
        tokio::pin!(told_to_stop);
        loop {
            tokio::select! {
                biased;
                next = shown.recv() => match next {
                    Some(Ok(())) => count += 1,
                    Some(Err(ends)) => ended = Err(ends),
                    None => break,
                },
                // Those that nobody has read to the end are given back.
                () = &mut told_to_stop => break,
                () = tokio::time::sleep_until(self.due) => self.extend(broker, flags).await,
            }
        }
        receipts.truncate(count);
        self.shown += count;
        if flags.ack && count > 0 {
            self.receipts.retain(|receipt| !receipts.contains(receipt));
            if let Some(error) = acknowledge(broker, &flags.source, &receipts).await {
                eprintln!("tertulia: {error:#}");
            }
        }
        ended
    }

    /// Extends all leases, and forgets those that are over.
    async fn extend(&mut self, broker: &mut RemoteBroker, flags: &ReceiveFlags) {
        self.due = Instant::now() + self.period();
        if self.receipts.is_empty() {
            return;
        }
        let lease = json!({ "lease_seconds": self.lease_seconds });
        let wish = json!({ "extend": each(&self.receipts, &lease) });
        match verdicts(broker, &flags.source, &wish).await {
            Ok(answer) => {
                // The others were settled meanwhile, or are somebody else's now.
                let results = answer["results"].as_array().map_or(&[][..], Vec::as_slice);
                let is_over =
                    |it: &&Value| matches!(it["status"].as_str(), Some("lost" | "invalid"));
                let kept = results.iter().filter(|result| !is_over(result)).cloned();
                self.receipts = receipts(&kept.collect::<Vec<_>>());
            }
            Err(ends) => eprintln!("tertulia: leases could not be extended: {:#}", ends.error),
        }
    }
}

impl ReceiveFlags {
    /// A message for people, or its body alone.
    fn text(&self, message: &Value) -> Vec<u8> {
        if !self.body {
            return described(message, !self.ack).into_bytes();
        }
        let mut text = body(message);
        if self.max.is_some() || self.follow {
            text.push(b'\n');
        }
        text
    }
}

/// A message's body as it was sent.
fn body(message: &Value) -> Vec<u8> {
    match message["body_base64"].as_str() {
        Some(bytes) => STANDARD.decode(bytes).unwrap_or_default(),
        None => message["body"].as_str().unwrap_or_default().as_bytes().to_vec(),
    }
}

/// A message for people: its body, then what else is known of it.
pub(super) fn described(message: &Value, with_receipt: bool) -> String {
    let mut text = match message["body"].as_str() {
        Some(text) => harmless(text, &['\n', '\t']),
        None => format!("({} bytes that are no text; --body writes them)", body(message).len()),
    };
    if !text.ends_with('\n') {
        text.push('\n');
    }
    let shown = |name: &&&str| match **name {
        "receipt" => with_receipt,
        "failure_count" => message["failure_count"] != 0,
        _ => true,
    };
    let fields: Vec<&str> = FIELDS.iter().filter(shown).copied().collect();
    for line in record(&fields, message).lines() {
        text += &format!("  {line}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_told_body_first() {
        let message = json!({
            "id": "x", "receipt": "r", "body": "two\ncoffees\u{7}", "attributes": { "table": "4" },
            "sender": "alice", "failure_count": 0,
        });
        let expected = "two\ncoffees\\u{7}\n  id          x\n  sender      alice\n  \
                        attributes  table=4\n  receipt     r\n";
        assert_eq!(described(&message, true), expected);
        let bytes = json!({ "id": "x", "body_base64": "/wA=", "failure_count": 2 });
        assert_eq!(body(&bytes), [0xff, 0]);
        let expected = "(2 bytes that are no text; --body writes them)\n  id             x\n  \
                        failure_count  2\n";
        assert_eq!(described(&bytes, true), expected);
    }
}
