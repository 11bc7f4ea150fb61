//! `tertulia backup restore`.
//!
//! Every step is idempotent, so an interrupted restore starts over. An empty queue marks the cluster
//! as being restored from this backup, which allows that although the cluster is no longer empty.

use super::catalog::{Catalog, Kind};
use super::file::{Backup, Chunk, verify};
use super::{CONCURRENCY, post, post_json};
use crate::broker::RemoteBroker;
use crate::exit::CliError;
use crate::process::print_stderr;
use anyhow::anyhow;
use bytes::Bytes;
use futures_util::future::try_join_all;
use hyper::Method;
use serde::Serialize;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;
use tertulia_client::Call;
use tertulia_protocol::backup::Message;
use tertulia_protocol::stream::StreamKind;

const MARKER_PREFIX: &str = "tertulia-restore-";

/// A request with messages of this queue or topic exceeded the node's limit, so a retry cannot help.
#[derive(Debug)]
struct TooLarge(String);

impl fmt::Display for TooLarge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the messages of {} exceed the node's `http.max_body_bytes`; raise that setting, restart \
             the node and repeat the restore",
            self.0
        )
    }
}

/// Returns the queues that mark incomplete restores. Any user can create a queue with such a name,
/// so only those of administrators count.
pub(super) fn markers(catalog: &Catalog) -> impl Iterator<Item = &str> {
    let is_marker = |(name, queue): &(&str, &Value)| {
        let owner = queue["owner"].as_str().and_then(|it| catalog.get(Kind::User, it));
        name.starts_with(MARKER_PREFIX) && owner.is_some_and(|it| it["admin"] == true)
    };
    catalog.of(Kind::Queue).filter(is_marker).map(|(name, _)| name)
}

async fn delete_marker(broker: &mut RemoteBroker, marker: &str) -> Result<(), CliError> {
    let path = format!("/v1/queues/{marker}");
    match broker.call(&Call::new(Method::DELETE, &path, Bytes::new()), true, Duration::ZERO).await {
        // A concurrent restore of the same backup may have finished first.
        Err(error) if error.code() != "queue-not-found" => Err(broker.explain(error).await),
        _ => Ok(()),
    }
}

/// Restores a backup. Returns the report as JSON and as text.
pub(super) async fn restore(
    broker: &mut RemoteBroker,
    path: &Path,
    passphrase: &str,
) -> Result<(Value, String), CliError> {
    if path.as_os_str() == "-" || path.metadata().is_ok_and(|it| !it.is_file()) {
        let reason = "a restore reads the backup twice, so it needs a regular file; save it to one";
        return Err(anyhow!("cannot read {}: {reason}", path.display()).into());
    }
    // Fail for a missing role before the file is read, which can take minutes.
    let request = json!({ "definitions": {}, "dry_run": true });
    post_json(broker, "/v1/definitions/imports", &request).await?;
    let summary = verify(path, passphrase)?;
    let (existing, _) = Catalog::fetch(broker, true).await?;
    let marker = format!("{MARKER_PREFIX}{}", summary.manifest.id);
    let mut streams = existing.of(Kind::Queue).chain(existing.of(Kind::Topic));
    if let Some((name, _)) = streams.next().filter(|_| markers(&existing).all(|it| it != marker)) {
        return Err(anyhow!(
            "the cluster already has queues or topics, such as {name}; nothing was changed\n  \
             restore into a new cluster, or delete them first"
        )
        .into());
    }
    let backup = Backup::open(path, passphrase, "restoring")?;
    if backup.manifest.id != summary.manifest.id {
        return Err(anyhow!("{} was replaced; nothing was changed", path.display()).into());
    }
    let mut catalog = summary.catalog.clone();
    for warning in keep_existing_users(&mut catalog, &existing) {
        print_stderr(&format!("warning: {warning}"));
    }
    let paused = pause_callers(&mut catalog);
    let request = json!({ "definitions": { "queues": [{ "name": marker }] } });
    post_json(broker, "/v1/definitions/imports", &request).await?;
    let result = async {
        while_loading(&catalog).import(broker).await?;
        load_messages(broker, backup, &catalog).await?;
        catalog.import(broker).await?;
        delete_marker(broker, &marker).await
    };
    if let Err(CliError { code, error }) = result.await {
        let context = match error.is::<TooLarge>() {
            true => "the restore is incomplete",
            false => "the restore is incomplete; run the same command again to complete it",
        };
        return Err(CliError::new(code, error.context(context)));
    }
    let mut text = format!("restored {summary}\n");
    if !paused.is_empty() {
        text += "webhooks and schedules were restored paused; to resume them, run:\n";
        text.extend(paused.iter().map(|command| format!("  {command}\n")));
    }
    let mut report = summary.to_json();
    report["resume_commands"] = json!(paused);
    Ok((report, text))
}

/// Removes the users that the cluster already has. Returns warnings for those that differ.
fn keep_existing_users(catalog: &mut Catalog, existing: &Catalog) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, current) in existing.of(Kind::User) {
        let removed = catalog.0.remove(&(Kind::User, name.to_owned()));
        let Some(user) = removed.filter(|user| user != current) else { continue };
        let mut warning = format!(
            "user {name} already exists and keeps its password, role and quotas; it gets the queues, \
             topics and grants of the backup's user {name}"
        );
        // The keys would allow more than they did.
        if (current["admin"] == true && user["admin"] != true) || user["disabled"] == true {
            catalog.0.retain(|(kind, _), key| *kind != Kind::ApiKey || key["user"] != name);
            warning += ", but not the API keys, because that user had less access";
        }
        warnings.push(warning);
    }
    warnings
}

/// Pauses every schedule, and every queue and subscription that has a webhook. Returns the commands
/// that undo that.
fn pause_callers(catalog: &mut Catalog) -> Vec<String> {
    let mut commands = Vec::new();
    for ((kind, _), definition) in &mut catalog.0 {
        let text = |field: &str| definition[field].as_str().unwrap_or_default();
        let name = text("name");
        let has_webhook = !definition["webhook"].is_null();
        let command = match kind {
            Kind::Queue if has_webhook => format!("queue update {name} --paused=false"),
            Kind::Subscription if has_webhook => {
                format!("subscription update {} {name} --paused=false", text("topic"))
            }
            Kind::Schedule if text("topic").is_empty() => {
                format!("schedule resume {} {name}", text("queue"))
            }
            Kind::Schedule => format!("schedule resume {} {name} --topic", text("topic")),
            _ => continue,
        };
        let settings = if has_webhook { &mut definition["settings"] } else { definition };
        if std::mem::replace(&mut settings["paused"], json!(true)) != true {
            commands.push(format!("tertulia {command}"));
        }
    }
    commands
}

/// Returns the definitions that apply while messages are loaded. Nothing is delivered, expires as
/// idle or is full, and applications cannot connect with their API keys yet.
fn while_loading(catalog: &Catalog) -> Catalog {
    let mut catalog = catalog.clone();
    catalog.0.retain(|(kind, _), _| !matches!(kind, Kind::ApiKey | Kind::Schedule));
    for ((kind, _), definition) in &mut catalog.0 {
        if matches!(kind, Kind::Queue | Kind::Subscription) {
            definition["settings"]["paused"] = json!(true);
        }
        if matches!(kind, Kind::Queue | Kind::Topic) {
            definition["settings"]["max_bytes"] = json!(0);
        }
    }
    catalog
}

/// The body of `POST /v1/backup/imports`.
#[derive(Serialize)]
struct ImportRequest {
    kind: StreamKind,
    name: String,
    restore_id: String,
    first_index: i64,
    messages: Vec<Message>,
}

/// Sends the messages. Their timestamps order them, so requests can be concurrent.
async fn load_messages(
    broker: &RemoteBroker,
    mut backup: Backup,
    catalog: &Catalog,
) -> Result<(), CliError> {
    let mut counts: BTreeMap<(StreamKind, String), i64> = BTreeMap::new();
    let read = RefCell::new(|| -> anyhow::Result<Option<ImportRequest>> {
        while let Some(chunk) = backup.read()? {
            let Chunk::Messages { kind, name, mut messages } = chunk else { continue };
            // A subscription may have been created and deleted during the backup.
            let exists =
                |it: &String| catalog.get(Kind::Subscription, &format!("{name}/{it}")).is_some();
            for message in &mut messages {
                message.deliveries.retain(|it| it.subscription.as_ref().is_none_or(exists));
            }
            let count = counts.entry((kind, name.clone())).or_default();
            let first_index = *count;
            let restore_id = backup.manifest.id.clone();
            *count += messages.len() as i64;
            return Ok(Some(ImportRequest { kind, name, restore_id, first_index, messages }));
        }
        Ok(None)
    });
    let next = &|| read.borrow_mut()();
    let workers = (0..CONCURRENCY).map(|_| async move {
        let mut broker = broker.fork();
        while let Some(request) = next()? {
            let Err(error) = post(&mut broker, "/v1/backup/imports", &request).await else {
                continue;
            };
            if error.code() == "too-large" {
                return Err(anyhow::Error::msg(TooLarge(request.name)).into());
            }
            let CliError { code, error } = broker.explain(error).await;
            return Err(CliError::new(
                code,
                error.context(format!("cannot load {}", request.name)),
            ));
        }
        Ok::<_, CliError>(())
    });
    try_join_all(workers).await.map(drop)
}
