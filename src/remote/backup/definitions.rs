//! `tertulia definitions`: exports and imports everything but messages, as declarative JSON.

use super::catalog::{Catalog, Kind};
use super::post_json;
use crate::broker::RemoteBroker;
use crate::exit::CliError;
use crate::process::{print, print_stderr};
use crate::table::escape_controls;
use anyhow::{Context as _, ensure};
use clap::Subcommand;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The version of the file format.
const VERSION: u64 = 1;

#[derive(Debug, Subcommand)]
pub(crate) enum DefinitionsCommand {
    /// Print the users, grants, queues, topics, subscriptions and schedules as JSON
    Export {
        /// Also print password hashes, API keys and webhooks, unencrypted
        #[arg(long)]
        with_credentials: bool,
    },
    /// Create and update what a file defines; nothing is deleted
    Import {
        /// The file, or `-` for standard input
        file: PathBuf,
        /// Only validate the file and print the changes
        #[arg(long)]
        dry_run: bool,
    },
}

impl DefinitionsCommand {
    pub(crate) async fn run(self, broker: &mut RemoteBroker) -> Result<(), CliError> {
        match self {
            Self::Export { with_credentials } => {
                let mut document = Catalog::fetch(broker, with_credentials).await?.0.to_lists();
                document["version"] = json!(VERSION);
                print(format!("{document:#}\n"))
            }
            Self::Import { file, dry_run } => {
                let context = || format!("cannot import {}", file.display());
                import(broker, read_file(&file).with_context(context)?, dry_run).await
            }
        }
    }
}

fn read_file(path: &Path) -> anyhow::Result<Catalog> {
    let text = match path.as_os_str() == "-" {
        true => std::io::read_to_string(std::io::stdin())?,
        false => std::fs::read_to_string(path)?,
    };
    let mut document: Value = serde_json::from_str(&text).context("it is not valid JSON")?;
    let version = document.as_object_mut().and_then(|it| it.remove("version"));
    ensure!(
        version.as_ref().and_then(Value::as_u64) <= Some(VERSION),
        "it has a newer format than version {VERSION}; upgrade Tertulia"
    );
    ensure!(
        version.is_some_and(|it| it == VERSION),
        "it must be an object with \"version\": {VERSION}"
    );
    let mut catalog = Catalog::default();
    catalog.extend(document).map(|()| catalog)
}

async fn import(broker: &mut RemoteBroker, wanted: Catalog, dry_run: bool) -> Result<(), CliError> {
    let has_credentials =
        wanted.0.iter().any(|((kind, _), it)| *kind == Kind::ApiKey || !it["webhook"].is_null());
    let (current, _) = Catalog::fetch(broker, has_credentials).await?;
    let mut changed = Catalog::default();
    let mut changes = Vec::new();
    for ((kind, name), definition) in &wanted.0 {
        let target = definition["settings"]["dead_letter_queue"].as_str().unwrap_or_default();
        if !target.is_empty()
            && [&wanted, &current].iter().all(|it| it.get(Kind::Queue, target).is_none())
        {
            let warning =
                format!("warning: the dead-letter queue of {name}, {target}, does not exist");
            print_stderr(&escape_controls(&warning, &[]));
        }
        let (action, fields) = match current.get(*kind, name) {
            None => ("create", Vec::new()),
            Some(_) if *kind == Kind::ApiKey => continue,
            Some(existing) => ("update", differences("", existing, definition)),
        };
        if action == "create" || !fields.is_empty() {
            changed.0.insert((*kind, name.clone()), definition.clone());
            changes.push(
                json!({ "action": action, "kind": kind.name(), "name": name, "fields": fields }),
            );
        }
    }
    let request = json!({ "definitions": changed.to_lists(), "dry_run": true });
    post_json(broker, "/v1/definitions/imports", &request).await?;
    if !dry_run && let Err(CliError { code, error }) = changed.import(broker).await {
        let context = "the import is incomplete; run the same command again to complete it";
        return Err(CliError::new(code, error.context(context)));
    }
    let unchanged = wanted.0.len() - changes.len();
    let report = json!({ "changes": changes, "unchanged_count": unchanged, "dry_run": dry_run });
    broker.print(&report, |_| {
        let verb = if dry_run { "would change" } else { "changed" };
        let lines: String = changes.iter().map(format_change).collect();
        format!("{lines}{} {verb}, {unchanged} unchanged\n", changes.len())
    })
}

fn format_change(change: &Value) -> String {
    let [action, kind, name] =
        ["action", "kind", "name"].map(|it| change[it].as_str().unwrap_or(""));
    let fields = change["fields"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let fields: String = fields.map(|it| format!("  {}\n", escape_controls(it, &[]))).collect();
    format!("{action} {kind} {name}\n{fields}")
}

fn is_same_but_for_creator(current: &Value, wanted: &Value) -> bool {
    wanted["creator"].is_null() && differences("", current, wanted).is_empty()
}

/// Describes the fields that an import would change, without revealing credentials or messages.
fn differences(prefix: &str, current: &Value, wanted: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for (field, value) in wanted.as_object().into_iter().flatten() {
        let path = format!("{prefix}{field}");
        let before = &current[field];
        match path.as_str() {
            // An existing user keeps these.
            "password_hash" | "oidc_subject" => {}
            _ if before == value => {}
            // A webhook that is otherwise unchanged keeps its creator.
            "webhook" if is_same_but_for_creator(before, value) => {}
            "webhook" | "message" => lines.push(format!("{path}: replaced")),
            "settings" | "grants" | "tags" | "quotas" => {
                lines.extend(differences(&format!("{path}."), before, value));
            }
            _ => lines.push(format!("{path}: {before} -> {value}")),
        }
    }
    lines
}
