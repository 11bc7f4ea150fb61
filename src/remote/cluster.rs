//! `tertulia cluster`: shows the nodes and changes the membership.

use super::broker::RemoteBroker;
use super::parsers::id;
use super::request::CliRequest;
use super::table::{Column, format_table, format_value};
use crate::exit::CliError;
use anyhow::anyhow;
use bytes::Bytes;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tertulia_base::limits::WEIGHT_MAX;
use tertulia_client::Call;

const MEMBER_COLUMNS: &[Column] = &[
    ("NODE", "/node"),
    ("ADDRESS", "/address"),
    ("ZONE", "/zone"),
    ("STATE", "/state"),
    ("ROLE", "/role"),
    ("VERSION", "/version"),
    ("REPLICAS", "/replica_count"),
    ("LAGGING", "/under_replicated"),
    ("DISK IO", "/disk_io"),
    ("CANNOT REACH", "/unreachable_nodes"),
    ("SCRUBBING", "/scrub_remaining"),
    ("SCRUBBED", "/scrubbed_at"),
];

const SECRET_COLUMNS: &[Column] = &[
    ("NODE", "/node"),
    ("SECRETS", "/secret_ids"),
    ("RECORDS THAT NEED AN OLD SECRET", "/old_secret_records"),
];

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Show the nodes and any health issues; exits with 1 if the cluster is unhealthy
    Status,
    /// Check whether a node can be stopped now; exits with 1 if anything would be unavailable
    OkToStop(OkToStopFlags),
    /// Raise the format level once all members run a new version; this cannot be undone
    Upgrade,
    /// Clear the reports of data loss that the status shows; this restores nothing
    ClearLosses,
    #[command(flatten)]
    Change(ChangeCommand),
}

#[derive(Debug, Subcommand)]
pub(super) enum ChangeCommand {
    /// Replace a member with a new node, for example after a disk failure
    Replace(ReplaceFlags),
    /// Add a new node as a member
    Join(JoinFlags),
    /// Move all data off a member and remove it from the cluster
    Drain(LeaveFlags),
    /// Remove a lost member and re-replicate its data from the remaining members
    Remove(LeaveFlags),
    /// Set a member's weight, which determines its share of the data
    SetWeight(SetWeightFlags),
    /// Exclude an offline member and re-replicate its data to the remaining members
    Exclude(ExcludeFlags),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Lists what the node replicates and has no working majority without it. The check reserves nothing,
so stop only one node at a time.

Example:
  tertulia cluster ok-to-stop 5f0c1d2e3a4b5c6d && systemctl restart tertulia")]
pub(super) struct OkToStopFlags {
    /// ID of the node, as shown by `tertulia cluster status`
    #[arg(value_parser = id)]
    node: String,
}

/// Options for changes that remove a member.
#[derive(Debug, Args)]
struct LeaveOptions {
    /// Accept the loss of messages whose only replicas are on this node, or on other lost members
    /// that are also being removed
    #[arg(long)]
    accept_loss: bool,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Start the new node with an empty data directory and the cluster's configuration.
`tertulia cluster status` shows the ids of both nodes. The new node becomes a member once it has
copied its data.

Examples:
  tertulia cluster replace 5f0c1d2e3a4b5c6d 8a1b2c3d4e5f6071
  tertulia cluster replace 5f0c1d2e3a4b5c6d 8a1b2c3d4e5f6071 --dry-run")]
pub(super) struct ReplaceFlags {
    /// ID of the member to replace, whether online or offline
    #[arg(value_parser = id)]
    node: String,
    /// ID of the replacement node
    #[arg(value_parser = id)]
    new_node: String,
    #[command(flatten)]
    options: LeaveOptions,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Start the new node with an empty data directory and the cluster's configuration.
`tertulia cluster status` shows its id. The node becomes a member once it has copied its share of
the data. For a member that is leaving, this command cancels the removal.

Example:
  tertulia cluster join 8a1b2c3d4e5f6071")]
pub(super) struct JoinFlags {
    /// ID of the new node
    #[arg(value_parser = id)]
    node: String,
    /// Share of the data, relative to the other members
    #[arg(long, default_value_t = 1, value_parser = parse_weight)]
    weight: u8,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Use `drain` for a running member and `remove` for one that is permanently lost. Stop the node once
`tertulia cluster status` shows its role as non_member. For a node that is still joining, either
command cancels the join.

Example:
  tertulia cluster drain 5f0c1d2e3a4b5c6d")]
pub(super) struct LeaveFlags {
    /// ID of the member
    #[arg(value_parser = id)]
    node: String,
    #[command(flatten)]
    options: LeaveOptions,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  tertulia cluster set-weight 5f0c1d2e3a4b5c6d 2")]
pub(super) struct SetWeightFlags {
    /// ID of the member
    #[arg(value_parser = id)]
    node: String,
    /// Share of the data, relative to the other members
    #[arg(value_parser = parse_weight)]
    weight: u8,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
An offline member is excluded automatically after 15 minutes. The command fails while another
layout change is in progress. When the member returns, it copies its share of the data again.

Example:
  tertulia cluster exclude 5f0c1d2e3a4b5c6d")]
pub(super) struct ExcludeFlags {
    /// ID of the member
    #[arg(value_parser = id)]
    node: String,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
}

fn parse_weight(text: &str) -> Result<u8, String> {
    let weight = text.parse().ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
    weight.ok_or_else(|| format!("must be a number from 1 to {WEIGHT_MAX}"))
}

impl ChangeCommand {
    pub(super) fn into_request(self) -> CliRequest {
        let body = match self {
            Self::Replace(ReplaceFlags { node, new_node, options }) => json!({
                "kind": "replace", "node": node, "new_node": new_node,
                "accept_loss": options.accept_loss, "dry_run": options.dry_run }),
            Self::Join(JoinFlags { node, weight, dry_run }) => {
                json!({ "kind": "join", "node": node, "weight": weight, "dry_run": dry_run })
            }
            Self::Drain(flags) => flags.body("drain"),
            Self::Remove(flags) => flags.body("remove"),
            Self::SetWeight(SetWeightFlags { node, weight, dry_run }) => {
                json!({ "kind": "set_weight", "node": node, "weight": weight, "dry_run": dry_run })
            }
            Self::Exclude(ExcludeFlags { node, dry_run }) => {
                json!({ "kind": "exclude", "node": node, "dry_run": dry_run })
            }
        };
        let path = "/v1/cluster/layout/changes".to_owned();
        CliRequest::new(Method::POST, path, |_, change| format_change(change))
            .with_body(body)
            .retryable(true)
    }
}

impl LeaveFlags {
    fn body(self, kind: &str) -> Value {
        let Self { node, options: LeaveOptions { accept_loss, dry_run } } = self;
        json!({ "kind": kind, "node": node, "accept_loss": accept_loss, "dry_run": dry_run })
    }
}

/// Formats a layout change and its progress.
fn format_change(change: &Value) -> String {
    let node = format_value(&change["node"]);
    let phase = format_value(&change["phase"]);
    let mut text = match change["kind"].as_str() {
        Some("replace") => {
            format!("replace {node} with {}: {phase}\n", format_value(&change["new_node"]))
        }
        kind => format!("{} {node}: {phase}\n", kind.unwrap_or("change")),
    };
    if let Some(count) = change["at_risk_count"].as_u64().filter(|count| *count > 0) {
        let names = change["at_risk"].as_array().map_or(&[][..], Vec::as_slice);
        let names: Vec<String> = names.iter().map(format_value).collect();
        text += &format!(
            "{count} queues or topics are at risk if the leaving members are lost: {}\n",
            names.join(", ")
        );
    }
    let waiting = change["waiting_for"].as_array().map_or(&[][..], Vec::as_slice);
    waiting.iter().for_each(|reason| text += &format!("waiting: {}\n", format_value(reason)));
    text
}

/// Returns the request of `tertulia cluster upgrade`.
pub(super) fn upgrade_request() -> CliRequest {
    let request = CliRequest::new(Method::POST, "/v1/cluster/upgrade".to_owned(), |_, result| {
        let level = format_value(&result["format_level"]);
        match format_value(&result["previous_format_level"]) {
            previous if previous == level => format!("the format level is already {level}\n"),
            previous => format!("raised the format level from {previous} to {level}\n"),
        }
    });
    request.retryable(true)
}

/// Returns the request of `tertulia cluster clear-losses`.
pub(super) fn clear_losses_request() -> CliRequest {
    let message = "cleared the reports of data loss".to_owned();
    CliRequest::with_message(Method::DELETE, "/v1/cluster/losses".to_owned(), message)
}

/// Describes the cluster's format level, and what it takes to raise it.
fn describe_format_level(cluster: &Value) -> String {
    let pending = &cluster["pending_upgrade"];
    let next = format_value(&pending["format_level"]);
    let remark = match pending["waiting_for"].as_array().map(Vec::as_slice) {
        None => String::new(),
        Some([]) => format!("; run `tertulia cluster upgrade` to raise it to {next}"),
        Some(nodes) => {
            let nodes: Vec<String> = nodes.iter().map(format_value).collect();
            format!("; waiting for {} to run Tertulia {next} or later", nodes.join(", "))
        }
    };
    format!("\nFormat level: {}{remark}\n", format_value(&cluster["format_level"]))
}

/// Prepends the node's readiness error to `original`. `/readyz` still works when authentication is
/// unavailable.
async fn add_readiness_error(broker: &mut RemoteBroker, original: CliError) -> CliError {
    let call = Call::new(Method::GET, "/readyz", Bytes::new());
    match broker.call(&call, true, Duration::ZERO).await {
        Err(error) if error.code() == "not-ready" => {
            CliError { error: anyhow!("{error}\n{:#}", original.error), ..original }
        }
        _ => original,
    }
}

/// Runs `tertulia cluster ok-to-stop`.
pub(super) async fn ok_to_stop(
    broker: &mut RemoteBroker,
    OkToStopFlags { node }: &OkToStopFlags,
) -> Result<(), CliError> {
    let path = format!("/v1/cluster/nodes/{node}/ok-to-stop");
    let request = CliRequest::new(Method::GET, path, |_, check| format_stop_check(check));
    let check = match request.execute(broker).await {
        Ok(check) => check,
        Err(error) => return Err(add_readiness_error(broker, error).await),
    };
    if check["ok_to_stop"] == true {
        return Ok(());
    }
    let problems = check["problems"].as_array().map_or(&[][..], Vec::as_slice);
    let reason = match problems {
        [] => "too few other replicas exist; staying available takes at least three".to_owned(),
        _ => problems.iter().map(format_value).collect::<Vec<_>>().join("; "),
    };
    Err(anyhow!("node {node} is not ok to stop: {reason}").into())
}

/// Formats what would be unavailable while a node is stopped.
fn format_stop_check(check: &Value) -> String {
    let node = format_value(&check["node"]);
    if check["ok_to_stop"] == true {
        return format!("node {node} is ok to stop\n");
    }
    let names = check["unavailable"].as_array().map_or(&[][..], Vec::as_slice);
    let mut text = format!("unavailable while node {node} is stopped:\n");
    names.iter().for_each(|name| text += &format!("  {}\n", format_value(name)));
    match check["unavailable_count"].as_u64().unwrap_or(0).saturating_sub(names.len() as u64) {
        0 => text,
        omitted => format!("{text}  and {omitted} more\n"),
    }
}

/// Formats the progress of a rotation of the cluster secret, if one is under way.
fn format_rotation(rotation: &Value, members: &[Value]) -> String {
    if rotation.is_null() {
        return String::new();
    }
    let phase = format_value(&rotation["phase"]);
    let step = format_value(&rotation["next_step"]);
    let table = format_table(SECRET_COLUMNS, members);
    format!("\nSecret rotation: {phase}\n{table}Next step: {step}\n")
}

/// Runs `tertulia cluster status`.
pub(super) async fn status(broker: &mut RemoteBroker) -> Result<(), CliError> {
    let request = CliRequest::new(Method::GET, "/v1/cluster".to_owned(), |_, cluster| {
        let members = cluster["members"].as_array().map_or(&[][..], Vec::as_slice);
        format_table(MEMBER_COLUMNS, members)
            + &describe_format_level(cluster)
            + &format_rotation(&cluster["secret_rotation"], members)
    });
    let cluster = match request.execute(broker).await {
        Ok(cluster) => cluster,
        Err(error) => return Err(add_readiness_error(broker, error).await),
    };
    if cluster["healthy"] == true {
        return Ok(());
    }
    let problems = cluster["problems"].as_array().map_or(&[][..], Vec::as_slice);
    let problems: Vec<String> = problems.iter().map(format_value).collect();
    Err(anyhow!("the cluster is unhealthy: {}", problems.join("; ")).into())
}
