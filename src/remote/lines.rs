//! `tertulia send --lines` and `--json-lines`: sends each input line as a message, in batches.

use super::broker::RemoteBroker;
use super::progress::progress_bar;
use super::table::to_json;
use crate::exit::CliError;
use crate::process::print_stderr;
use anyhow::{Context as _, anyhow};
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::Value;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;
use tertulia_base::env::{Spawn as _, SystemSpawn};
use tertulia_base::limits::{BODY_BYTES_MAX, SEND_BATCH_MAX};
use tertulia_client::{Request, RequestError, random_key};
use tertulia_types::messages::{OutgoingMessage, SendResponse};
use tokio::sync::mpsc;

/// The size in bytes at which a batch is sent without adding more lines.
const BATCH_BYTES: usize = 512 << 10;
/// The maximum number of failed lines that are reported individually. The rest are only counted.
const REPORTED_FAILURES_MAX: u64 = 20;

/// Describes how lines are converted to messages.
pub(super) struct LineFormat {
    /// Whether each line is a JSON message in the API's format rather than a plain body.
    pub is_json: bool,
    /// Default fields for every message. A JSON line can override them.
    pub fields: OutgoingMessage,
    /// The idempotency key of the input. Line `n` gets the `dedup_id` `{key}/{n}`.
    pub key: Option<String>,
}

/// A message and the number of the line that it came from.
type NumberedMessage = (u64, Value);

/// A send request whose messages are raw JSON, so that the broker validates what the user wrote.
#[derive(Serialize)]
struct RawSendRequest<'a> {
    messages: Vec<&'a Value>,
}

/// The JSON output.
#[derive(Serialize)]
struct Report {
    stored_count: u64,
    failed_count: u64,
}

/// Sends batches and counts the results.
struct LineSender<'a> {
    broker: &'a RemoteBroker,
    path: &'a str,
    bar: ProgressBar,
    stored: u64,
    failed: u64,
}

/// Sends the lines of a file or of standard input. Empty lines are skipped.
pub(super) async fn send(
    broker: &RemoteBroker,
    path: &str,
    file: Option<&Path>,
    format: LineFormat,
) -> Result<(), CliError> {
    let file = file
        .map(|path| File::open(path).with_context(|| path.display().to_string()))
        .transpose()?;
    let total_bytes = file.as_ref().and_then(|file| file.metadata().ok()).map(|it| it.len());
    let mut lines = spawn_reader(file);
    let mut sender = LineSender {
        broker,
        path,
        bar: progress_bar(total_bytes.filter(|bytes| *bytes > 0)),
        stored: 0,
        failed: 0,
    };
    let mut line_number = 0;
    let mut read_bytes = 0;
    // Batch only the lines that are already available, so that slow input is not delayed.
    while let Some(first) = lines.recv().await {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(line) = next {
            let line = line.context("cannot read the input")?;
            line_number += 1;
            bytes += line.len();
            match format.to_message(line_number, line) {
                Ok(message) => batch.extend(message.map(|message| (line_number, message))),
                Err(reason) => sender.record_failure(line_number, &reason),
            }
            let has_capacity = batch.len() < SEND_BATCH_MAX && bytes < BATCH_BYTES;
            next = has_capacity.then(|| lines.try_recv().ok()).flatten();
        }
        sender.send_batch(&batch).await?;
        read_bytes += bytes as u64;
        sender.bar.set_position(read_bytes);
        sender.bar.set_message(format!("{} stored", sender.stored));
    }
    let LineSender { broker, bar, stored, failed, .. } = sender;
    drop(bar);
    let report = Report { stored_count: stored, failed_count: failed };
    broker.output.print(&report, &format!("{stored} messages stored\n"))?;
    if failed == 0 { Ok(()) } else { Err(anyhow!("{failed} lines were not stored").into()) }
}

/// Reads lines on a dedicated thread, so that slow input does not block the runtime.
fn spawn_reader(file: Option<File>) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, lines) = mpsc::channel(SEND_BATCH_MAX);
    let read_loop = async move {
        let input: Box<dyn Read + Send> = match file {
            Some(file) => Box::new(file),
            None => Box::new(io::stdin()),
        };
        let mut input = BufReader::new(input);
        loop {
            let mut line = Vec::new();
            let read = match input.by_ref().take(BODY_BYTES_MAX as u64).read_until(b'\n', &mut line)
            {
                Ok(0) => return,
                Ok(BODY_BYTES_MAX) => Err(io::Error::other(format!(
                    "a line exceeds the request size limit of {BODY_BYTES_MAX} bytes"
                ))),
                read => read.map(|_| line),
            };
            if sender.send(read).await.is_err() {
                return;
            }
        }
    };
    SystemSpawn.dedicated("reader", Box::pin(read_loop));
    lines
}

impl LineFormat {
    /// Converts a line to a message. Returns `None` for an empty line.
    fn to_message(&self, number: u64, line: Vec<u8>) -> Result<Option<Value>, String> {
        let line =
            line.strip_suffix(b"\n").map_or(&line[..], |it| it.strip_suffix(b"\r").unwrap_or(it));
        if line.is_empty() {
            return Ok(None);
        }
        let dedup_id = self.key.as_ref().map(|key| format!("{key}/{number}"));
        let defaults = OutgoingMessage { dedup_id, ..self.fields.clone() };
        if !self.is_json {
            return Ok(Some(to_json(&defaults.with_body(line.to_vec()))));
        }
        let line = serde_json::from_slice(line)
            .map_err(|error| format!("invalid JSON at column {}", error.column()))?;
        match (to_json(&defaults), line) {
            (Value::Object(defaults), Value::Object(fields)) => {
                Ok(Some(defaults.into_iter().chain(fields).collect()))
            }
            _ => Err(r#"expected an object such as {"body": "…"}"#.to_owned()),
        }
    }
}

/// Returns whether one of the messages was invalid or too large. A retry would fail the same way.
fn is_invalid_message(error: &RequestError) -> bool {
    error.response().is_some_and(|response| matches!(response.status, 413 | 422))
}

impl LineSender<'_> {
    fn record_failure(&mut self, line_number: u64, reason: &str) {
        self.failed += 1;
        if self.failed <= REPORTED_FAILURES_MAX {
            self.bar.suspend(|| print_stderr(&format!("line {line_number}: {reason}")));
        }
    }

    /// Sends a batch. If it is rejected because of an invalid message, it is bisected to isolate
    /// that line.
    async fn send_batch(&mut self, batch: &[NumberedMessage]) -> Result<(), CliError> {
        let mut chunks = vec![batch];
        while let Some(chunk) = chunks.pop().filter(|chunk| !chunk.is_empty()) {
            let messages: Vec<&Value> = chunk.iter().map(|(_, message)| message).collect();
            let request = Request::post(self.path).json(&RawSendRequest { messages });
            match self.broker.client.call_deduplicated(&request, &random_key()).await {
                // The response to a publish has the required fields of a send response.
                Ok(response) => self.record_results(chunk, &response.json()?),
                Err(error) if is_invalid_message(&error) && chunk.len() > 1 => {
                    let (first, second) = chunk.split_at(chunk.len() / 2);
                    chunks.extend([second, first]);
                }
                Err(error) if is_invalid_message(&error) => {
                    let detail = error.problem().detail.replace("messages[0].", "");
                    self.record_failure(chunk[0].0, &detail);
                }
                Err(error) => {
                    let failure = self.broker.explain(error).await;
                    let position = format!(
                        "stopped at line {} after storing {} messages",
                        chunk[0].0, self.stored
                    );
                    return Err(CliError { error: failure.error.context(position), ..failure });
                }
            }
        }
        Ok(())
    }

    fn record_results(&mut self, chunk: &[NumberedMessage], response: &SendResponse) {
        for (index, (number, _)) in chunk.iter().enumerate() {
            match response.results.get(index) {
                Some(result) if matches!(&*result.status, "stored" | "duplicate") => {
                    self.stored += 1
                }
                result => {
                    let detail = result.and_then(|it| it.detail.as_deref());
                    self.record_failure(*number, detail.unwrap_or_default());
                }
            }
        }
    }
}
