//! `tertulia send --lines` and `--json-lines`: each line is a message, and many go in one request.

use super::asking::RemoteBroker;
use super::progress::progress_bar;
use super::send_request::{body_of, fresh_key, post};
use crate::cli::exit::Ends;
use anyhow::{Context as _, anyhow};
use indicatif::ProgressBar;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;
use tertulia_base::limits::{BODY_BYTES_MAX, SEND_BATCH_MAX};
use tertulia_base::seams::{Spawn as _, SystemSpawn};
use tokio::sync::mpsc;

/// Bytes of lines after which a request takes no further one.
const BATCH_BYTES: usize = 512 << 10;
/// Failed lines that are named; the others are only counted.
const NAMED_MAX: u64 = 20;

/// How lines become messages.
pub(super) struct LineFormat {
    /// Each line is a message as the API takes it; else it is a body.
    pub is_json: bool,
    /// The fields that every message gets, unless its line has them.
    pub fields: Value,
    /// Names the input: line `n` is sent under this name and `n`.
    pub key: Option<String>,
}

/// A message, and the number of its line.
type Numbered = (u64, Value);

/// The lines that were sent so far.
struct LineSender<'a> {
    broker: &'a mut RemoteBroker,
    path: &'a str,
    bar: ProgressBar,
    stored: u64,
    failed: u64,
}

/// Sends the lines of a file, or of standard input. Empty lines are left out.
pub(super) async fn send(
    broker: &mut RemoteBroker,
    path: &str,
    file: Option<&Path>,
    format: LineFormat,
) -> Result<(), Ends> {
    let file = file
        .map(|path| File::open(path).with_context(|| path.display().to_string()))
        .transpose()?;
    let whole = file.as_ref().and_then(|file| file.metadata().ok()).map(|it| it.len());
    let mut lines = read_aside(file);
    let mut sender = LineSender {
        broker,
        path,
        bar: progress_bar(whole.filter(|bytes| *bytes > 0)),
        stored: 0,
        failed: 0,
    };
    let (mut number, mut read_bytes) = (0, 0);
    // A request takes the lines that are there: one that comes alone does not wait for others.
    while let Some(first) = lines.recv().await {
        let (mut batch, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some(line) = next {
            let line = line.context("the input")?;
            (number, bytes) = (number + 1, bytes + line.len());
            match format.message(number, line) {
                Ok(message) => batch.extend(message.map(|message| (number, message))),
                Err(why) => sender.fail(number, &why),
            }
            let has_room = batch.len() < SEND_BATCH_MAX && bytes < BATCH_BYTES;
            next = has_room.then(|| lines.try_recv().ok()).flatten();
        }
        sender.store(&batch).await?;
        read_bytes += bytes as u64;
        sender.bar.set_position(read_bytes);
        sender.bar.set_message(format!("{} stored", sender.stored));
    }
    let LineSender { broker, bar, stored, failed, .. } = sender;
    drop(bar);
    let counts = json!({ "stored_count": stored, "failed_count": failed });
    broker.tell(&counts, |_| format!("{stored} messages are stored\n"))?;
    if failed == 0 { Ok(()) } else { Err(anyhow!("{failed} lines were not stored").into()) }
}

/// Reads lines on a thread of its own, so that a slow writer holds nothing up.
fn read_aside(file: Option<File>) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (tell, lines) = mpsc::channel(SEND_BATCH_MAX);
    let reading = async move {
        let from: Box<dyn Read + Send> = match file {
            Some(file) => Box::new(file),
            None => Box::new(io::stdin()),
        };
        let mut from = BufReader::new(from);
        loop {
            let mut line = Vec::new();
            let read = match from.by_ref().take(BODY_BYTES_MAX as u64).read_until(b'\n', &mut line)
            {
                Ok(0) => return,
                Ok(BODY_BYTES_MAX) => Err(io::Error::other("a line is longer than any message")),
                read => read.map(|_| line),
            };
            if tell.send(read).await.is_err() {
                return;
            }
        }
    };
    SystemSpawn.dedicated("reader", Box::pin(reading));
    lines
}

impl LineFormat {
    /// The message of a line; `None`: the line is empty.
    fn message(&self, number: u64, line: Vec<u8>) -> Result<Option<Value>, String> {
        let line =
            line.strip_suffix(b"\n").map_or(&line[..], |it| it.strip_suffix(b"\r").unwrap_or(it));
        if line.is_empty() {
            return Ok(None);
        }
        let own = match self.is_json {
            true => serde_json::from_slice(line)
                .map_err(|error| format!("no JSON at column {}", error.column()))?,
            false => body_of(line.to_vec()),
        };
        let Value::Object(own) = own else {
            return Err(r#"no object like {"body": "…"}"#.to_owned());
        };
        let mut message = self.fields.clone();
        if let Some(key) = &self.key {
            message["dedup_id"] = json!(format!("{key}/{number}"));
        }
        own.into_iter().for_each(|(field, value)| message[field] = value);
        Ok(Some(message))
    }
}

impl LineSender<'_> {
    fn fail(&mut self, number: u64, why: &str) {
        self.failed += 1;
        if self.failed <= NAMED_MAX {
            self.bar.suspend(|| eprintln!("line {number}: {why}"));
        }
    }

    /// Stores a batch. One that is refused for a mistake in some line is split, until that line is alone.
    async fn store(&mut self, batch: &[Numbered]) -> Result<(), Ends> {
        let mut parts = vec![batch];
        while let Some(part) = parts.pop().filter(|part| !part.is_empty()) {
            let messages: Vec<&Value> = part.iter().map(|(_, message)| message).collect();
            match post(self.broker, self.path, &messages, (&fresh_key(), false)).await {
                Ok(answer) => self.count(part, &answer["results"]),
                Err(failed) if failed.is_about_a_message() && part.len() > 1 => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
                Err(failed) if failed.is_about_a_message() => {
                    self.fail(part[0].0, &failed.detail())
                }
                Err(failed) => {
                    let ends = self.broker.explain(failed).await;
                    let reached = format!(
                        "stopped at line {}, after {} stored messages",
                        part[0].0, self.stored
                    );
                    return Err(Ends { error: ends.error.context(reached), ..ends });
                }
            }
        }
        Ok(())
    }

    fn count(&mut self, part: &[Numbered], results: &Value) {
        for (at, (number, _)) in part.iter().enumerate() {
            match results[at]["status"].as_str() {
                Some("stored" | "duplicate") => self.stored += 1,
                _ => self.fail(*number, results[at]["detail"].as_str().unwrap_or_default()),
            }
        }
    }
}
