//! `tertulia cluster`: shows the nodes and changes the membership.

use super::broker::{RemoteBroker, format_error};
use super::parsers::id;
use super::request::CliRequest;
use super::table::{Column, escape, format_table, to_json};
use super::units::{format_rounded_duration, format_rounded_size};
use crate::exit::CliError;
use anyhow::anyhow;
use clap::{Args, Subcommand};
use serde_json::Value;
use tertulia_api_types::layout::{LayoutChange, LayoutChangeKind, LayoutChangeRequest};
use tertulia_api_types::ok_to_stop::StopCheck;
use tertulia_api_types::operations::{ClusterView, MemberView, UpgradeResult};
use tertulia_base::limits::WEIGHT_MAX;
use tertulia_client::{Method, Request, Response};

const MEMBER_COLUMNS: &[Column] = &[
    ("NODE", "/node"),
    ("ADDRESS", "/address"),
    ("ZONE", "/zone"),
    ("STATE", "/state"),
    ("ROLE", "/role"),
    ("VERSION", "/version"),
    ("REPLICAS", "/replica_count"),
    ("LAGGING", "/under_replicated"),
    ("UPTIME", "/uptime"),
    ("MEMORY", "/memory"),
    ("DISK USED", "/disk_used"),
    ("DISK FREE", "/disk_free"),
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
    #[command(aliases = ["show", "info", "describe", "list", "ls"])]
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
    #[command(after_help = "\
Stop the node once `tertulia cluster status` shows its role as non_member. For a member that is
permanently lost, use `remove` instead. For a node that is still joining, this cancels the join.

Example:
  tertulia cluster drain 5f0c1d2e3a4b5c6d")]
    Drain(LeaveFlags),
    /// Remove a lost member and re-replicate its data from the remaining members
    #[command(after_help = "\
For a running member, use `drain` instead. For a node that is still joining, this cancels the join.

Example:
  tertulia cluster remove 5f0c1d2e3a4b5c6d")]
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
            Self::Replace(ReplaceFlags { node, new_node, options }) => LayoutChangeRequest {
                new_node: Some(new_node),
                ..options.change(LayoutChangeKind::Replace, node)
            },
            Self::Join(JoinFlags { node, weight, dry_run }) => LayoutChangeRequest {
                weight: Some(weight.into()),
                ..change(LayoutChangeKind::Join, node, dry_run)
            },
            Self::Drain(flags) => flags.options.change(LayoutChangeKind::Drain, flags.node),
            Self::Remove(flags) => flags.options.change(LayoutChangeKind::Remove, flags.node),
            Self::SetWeight(SetWeightFlags { node, weight, dry_run }) => LayoutChangeRequest {
                weight: Some(weight.into()),
                ..change(LayoutChangeKind::SetWeight, node, dry_run)
            },
            Self::Exclude(flags) => change(LayoutChangeKind::Exclude, flags.node, flags.dry_run),
        };

        let path = "/v1/cluster/layout/changes".to_owned();
        let is_dry_run = body.dry_run == Some(true);
        let format = move |response: &Response| Ok(format_change(&response.json()?, is_dry_run));
        CliRequest::new(Method::POST, path, format).with_body(&body).retryable(true)
    }
}

fn change(kind: LayoutChangeKind, node: String, dry_run: bool) -> LayoutChangeRequest {
    LayoutChangeRequest {
        kind,
        node,
        new_node: None,
        weight: None,
        accept_loss: None,
        dry_run: Some(dry_run),
    }
}

impl LeaveOptions {
    fn change(self, kind: LayoutChangeKind, node: String) -> LayoutChangeRequest {
        LayoutChangeRequest {
            accept_loss: Some(self.accept_loss),
            ..change(kind, node, self.dry_run)
        }
    }
}

/// Formats a layout change and its progress.
fn format_change(change: &LayoutChange, is_dry_run: bool) -> String {
    let LayoutChange { kind, node, phase, at_risk_count, .. } = change;
    let mut lines = vec![match (kind.known(), &change.new_node) {
        (Some(LayoutChangeKind::Replace), Some(new)) => {
            format!("replace {node} with {new}: {phase}")
        }
        _ => format!("{kind} {node}: {phase}"),
    }];

    if *at_risk_count > 0 {
        let subject =
            if *at_risk_count == 1 { "queue or topic is" } else { "queues or topics are" };
        lines.push(format!(
            "{at_risk_count} {subject} at risk if the leaving members are lost: {}",
            change.at_risk.join(", ")
        ));
    }

    lines.extend(change.waiting_for.iter().map(|reason| format!("waiting: {reason}")));

    if is_dry_run {
        lines.push("dry run: nothing was changed".to_owned());
    } else if phase != "done" {
        lines.push(
            "this continues in the background; follow it with `tertulia cluster status`".into(),
        );
    }

    lines.iter().map(|line| escape(line) + "\n").collect()
}

/// Returns the request of `tertulia cluster upgrade`.
pub(super) fn upgrade_request() -> CliRequest {
    let request = CliRequest::new(Method::POST, "/v1/cluster/upgrade".to_owned(), |response| {
        let result: UpgradeResult = response.json()?;
        let level = escape(&result.format_level);
        Ok(match escape(&result.previous_format_level) {
            previous if previous == level => format!("the format level is already {level}\n"),
            previous => format!("raised the format level from {previous} to {level}\n"),
        })
    });
    request.retryable(true)
}

/// Returns the request of `tertulia cluster clear-losses`.
pub(super) fn clear_losses_request() -> CliRequest {
    let message = "cleared the reports of data loss".to_owned();
    CliRequest::with_message(Method::DELETE, "/v1/cluster/losses".to_owned(), message)
}

/// Fetches a report on the cluster. If that fails, the error starts with the reason why the node is
/// not ready, because `/readyz` still works when authentication is unavailable.
async fn fetch_report(broker: &RemoteBroker, path: &str) -> Result<Response, CliError> {
    let mut failure = match broker.call(&Request::get(path)).await {
        Ok(response) => return Ok(response),
        Err(failure) => failure,
    };
    if let Err(error) = broker.client.call(&Request::get("/readyz")).await
        && error.code() == "not-ready"
    {
        failure.error = anyhow!("{}\n{:#}", format_error(&error), failure.error);
    }
    Err(failure)
}

/// Runs `tertulia cluster ok-to-stop`.
pub(super) async fn ok_to_stop(
    broker: &RemoteBroker,
    OkToStopFlags { node }: &OkToStopFlags,
) -> Result<(), CliError> {
    let response = fetch_report(broker, &format!("/v1/cluster/nodes/{node}/ok-to-stop")).await?;
    let check: StopCheck = response.json()?;
    broker.print_response(&response, &|_| Ok(format_stop_check(&check)))?;
    if check.ok_to_stop {
        return Ok(());
    }

    let reason = match &check.problems[..] {
        [] => "too few other replicas exist; staying available takes at least three".to_owned(),
        problems => escape(&problems.join("; ")),
    };
    Err(anyhow!("node {node} is not ok to stop: {reason}").into())
}

/// Formats what would be unavailable while a node is stopped.
fn format_stop_check(check: &StopCheck) -> String {
    let node = escape(&check.node);
    if check.ok_to_stop {
        return format!("node {node} is ok to stop\n");
    }
    let mut text = format!("unavailable while node {node} is stopped:\n");
    text.extend(check.unavailable.iter().map(|name| format!("  {}\n", escape(name))));
    match check.unavailable_count - check.unavailable.len() as i64 {
        ..=0 => text,
        omitted => format!("{text}  and {omitted} more\n"),
    }
}

/// Runs `tertulia cluster status`.
pub(super) async fn status(broker: &RemoteBroker) -> Result<(), CliError> {
    let response = fetch_report(broker, "/v1/cluster").await?;
    let cluster: ClusterView = response.json()?;
    broker.print_response(&response, &|_| Ok(format_status(&cluster)))?;
    if cluster.healthy {
        return Ok(());
    }
    Err(anyhow!("the cluster is unhealthy: {}", escape(&cluster.problems.join("; "))).into())
}

/// Formats the members, the format level, and any rotation of the cluster secret.
fn format_status(cluster: &ClusterView) -> String {
    let members: Vec<_> = cluster.members.iter().map(member_row).collect();
    let mut text = format_table(MEMBER_COLUMNS, &members);
    text += &format!("\nFormat level: {}\n", escape(&describe_format_level(cluster)));
    if let Some(rotation) = &cluster.secret_rotation {
        text += &format!("\nSecret rotation: {}\n", escape(&rotation.phase));
        text += &format_table(SECRET_COLUMNS, &members);
        text += &format!("Next step: {}\n", escape(&rotation.next_step));
    }
    text
}

/// Returns the values for a node's row in the status.
fn member_row(member: &MemberView) -> Value {
    let mut row = to_json(member);

    // A dead node scrubs nothing, whatever it last reported.
    if member.state == "dead" {
        row["scrub_remaining"] = Value::Null;
    }

    if let Some(usage) = &member.usage {
        let size = |bytes: i64| format_rounded_size(bytes.unsigned_abs());
        row["uptime"] = format_rounded_duration(usage.uptime_seconds.unsigned_abs()).into();
        row["memory"] = usage.memory_bytes.map(size).into();
        row["disk_used"] = usage.disk_used_bytes.map(size).into();
        row["disk_free"] = usage.disk_free_bytes.map(size).into();
    }
    row
}

/// Describes the cluster's format level, and what it takes to raise it.
fn describe_format_level(cluster: &ClusterView) -> String {
    let level = &cluster.format_level;
    let Some(pending) = &cluster.pending_upgrade else { return level.clone() };
    let next = &pending.format_level;
    match &pending.waiting_for[..] {
        [] => format!("{level}; run `tertulia cluster upgrade` to raise it to {next}"),
        nodes => {
            format!("{level}; waiting for {} to run Tertulia {next} or later", nodes.join(", "))
        }
    }
}
