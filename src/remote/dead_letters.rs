//! `tertulia dead-letters`: counts dead letters by the shape of their last error.

use super::broker::RemoteBroker;
use super::browse::failure_label;
use super::parsers::Source;
use super::table::{Column, format_table, format_value};
use crate::exit::CliError;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tertulia_base::limits::PAGE_SIZE_MAX;

const GROUP_COLUMNS: &[Column] =
    &[("COUNT", "/count"), ("OLDEST", "/oldest_id"), ("ERROR", "/error_group")];

#[derive(Debug, Args)]
#[command(after_help = "\
An error group is the first line of an error, with every word that contains a digit replaced by #.

Examples:
  tertulia dead-letters orders
  tertulia redrive orders --error 'KeyError: customer # not found'")]
pub(super) struct DeadLettersFlags {
    /// Queue name, or subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
}

/// Runs `tertulia dead-letters`.
pub(super) async fn list(
    broker: &mut RemoteBroker,
    flags: DeadLettersFlags,
) -> Result<(), CliError> {
    let mut groups: Vec<_> = load_groups(broker, &flags.source).await?.into_iter().collect();
    groups.sort_by_key(|(_, ids)| Reverse(ids.len()));
    let items: Vec<Value> = groups
        .iter()
        .map(
            |(group, ids)| json!({ "error_group": group, "count": ids.len(), "oldest_id": ids[0] }),
        )
        .collect();
    let path = flags.source.path("");
    let (_, view) = broker.call_json(Method::GET, path.trim_end_matches('/'), None, true).await?;
    let note = match format_value(&view["config"]["dead_letter_queue"]).as_str() {
        "" => String::new(),
        queue => format!("dead letters of {} are moved to the queue {queue}\n", flags.source),
    };
    broker.print(&json!({ "items": items }), |_| format_table(GROUP_COLUMNS, &items) + &note)
}

/// Returns the ids of a source's dead letters by error group, oldest first.
pub(super) async fn load_groups(
    broker: &mut RemoteBroker,
    source: &Source,
) -> Result<BTreeMap<String, Vec<String>>, CliError> {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let first_page = source.path(&format!("messages?state=dead&limit={PAGE_SIZE_MAX}"));
    let mut path = first_page.clone();
    loop {
        let (_, page) = broker.call_json(Method::GET, &path, None, true).await?;
        for message in page["items"].as_array().into_iter().flatten() {
            groups.entry(group_of(message)).or_default().push(format_value(&message["id"]));
        }
        let Some(cursor) = page["next_cursor"].as_str() else { return Ok(groups) };
        path = format!("{first_page}&cursor={cursor}");
    }
}

/// Returns a dead letter's group as it is printed, so that it can be passed to `--error`.
fn group_of(message: &Value) -> String {
    if message["dead_letter"]["reason"] == "expired" && message["last_error"].is_null() {
        return "(message expired)".to_owned();
    }
    match format_value(&message["error_group"]) {
        group if group.is_empty() => failure_label(message).unwrap_or("(unknown)").to_owned(),
        group => group,
    }
}
