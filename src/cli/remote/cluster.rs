//! `tertulia cluster …`: which nodes there are, and which of them are members.

use super::broker::RemoteBroker;
use super::parsers::id;
use super::request::CliRequest;
use super::table::{Column, format_table, format_value};
use crate::cli::exit::CliError;
use crate::cli::recover::RecoverFlags;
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
    ("SCRUBBING", "/scrub_remaining"),
    ("SCRUBBED", "/scrubbed_at"),
];

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Show the nodes as the one that answers sees them, and what is wrong; then the exit code is 1
    Status,
    #[command(flatten)]
    Change(ChangeCommand),
    /// Make one member's copy a cluster of its own, when most of the others are lost for good
    Recover(Box<RecoverFlags>),
}

#[derive(Debug, Subcommand)]
pub(super) enum ChangeCommand {
    /// Put a new node in the place of a member, as when a disk is lost
    Replace(ReplaceFlags),
    /// Make a new node one more member
    Join(JoinFlags),
    /// Have a member hand over all it has, and leave
    Drain(LeaveFlags),
    /// Give a lost member up; the others copy from each other what it had
    Remove(LeaveFlags),
    /// Have a member keep more or less than the others
    SetWeight(SetWeightFlags),
    /// Have the others keep all copies while a member is away
    Exclude(ExcludeFlags),
}

/// How a member may leave.
#[derive(Debug, Args)]
struct LeaveOptions {
    /// Give up messages that only the leaving node had, or it and other lost members that leave
    #[arg(long)]
    accept_loss: bool,
    /// Only tell what would happen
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
    /// The id of the member that leaves, alive or not
    #[arg(value_parser = id)]
    node: String,
    /// The id of the node that takes its place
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
    /// The id of the new node
    #[arg(value_parser = id)]
    node: String,
    /// How much it keeps, beside the others
    #[arg(long, default_value_t = 1, value_parser = parse_weight)]
    weight: u8,
    /// Only tell what would happen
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
    /// The id of the member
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
    /// The id of the member
    #[arg(value_parser = id)]
    node: String,
    /// How much it keeps, beside the others
    #[arg(value_parser = parse_weight)]
    weight: u8,
    /// Only tell what would happen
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
    /// The id of the member
    #[arg(value_parser = id)]
    node: String,
    /// Only tell what would happen
    #[arg(long)]
    dry_run: bool,
}

fn parse_weight(text: &str) -> Result<u8, String> {
    let weight = text.parse().ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
    weight.ok_or_else(|| format!("must be a number from 1 to {WEIGHT_MAX}"))
}

impl ChangeCommand {
    /// The request.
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

/// A change, in words.
fn format_change(change: &Value) -> String {
    let (node, phase) = (format_value(&change["node"]), format_value(&change["phase"]));
    let mut text = match change["kind"].as_str() {
        Some("replace") => {
            format!("replace {node} with {}: {phase}\n", format_value(&change["new_node"]))
        }
        kind => format!("{} {node}: {phase}\n", kind.unwrap_or("change")),
    };
    if let Some(count) = change["at_risk_count"].as_u64().filter(|count| *count > 0) {
        let names = change["at_risk"].as_array().map_or(&[][..], Vec::as_slice);
        let names: Vec<String> = names.iter().map(format_value).collect();
        text += &format!("{count} at risk if the leaving members are lost: {}\n", names.join(", "));
    }
    let waiting = change["waiting_for"].as_array().map_or(&[][..], Vec::as_slice);
    waiting.iter().for_each(|reason| text += &format!("waiting: {}\n", format_value(reason)));
    text
}

/// Where nobody can be logged in any more, a node still says why it is not ready.
async fn add_readiness_error(broker: &mut RemoteBroker, original: CliError) -> CliError {
    let call = Call::new(Method::GET, "/readyz", Bytes::new());
    match broker.call(&call, true, Duration::ZERO).await {
        Err(error) if error.code() == "not-ready" => {
            CliError { error: anyhow!("{error}\n{:#}", original.error), ..original }
        }
        _ => original,
    }
}

/// `tertulia cluster status`.
pub(super) async fn status(broker: &mut RemoteBroker) -> Result<(), CliError> {
    let request = CliRequest::new(Method::GET, "/v1/cluster".to_owned(), |_, cluster| {
        let members = cluster["members"].as_array().map_or(&[][..], Vec::as_slice);
        format_table(MEMBER_COLUMNS, members)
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
