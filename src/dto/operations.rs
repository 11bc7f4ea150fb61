//! Response types for health checks, cluster status and background tasks.

use super::page;
use super::scalars::Time;
use poem_openapi::Object;
use serde::Serialize;
use tertulia_base::tasks::TaskState;
use tertulia_broker::cluster::rotation::{Rotation, RotationPhase};
use tertulia_broker::cluster::upgrade::Upgrade;
use tertulia_broker::cluster::{self, HealthIssue};

/// The result of a successful liveness check.
#[derive(Debug, Object, Serialize)]
pub struct Liveness {
    /// Currently always `live`. New values may be added.
    pub status: String,
    /// True if the node is a development build, whose performance is not representative. Omitted
    /// otherwise, and while the node is starting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unoptimized: Option<bool>,
}

/// The result of a successful readiness check.
#[derive(Debug, Object, Serialize)]
pub struct Readiness {
    /// Always true. A node that is not ready responds with 503 instead.
    pub ready: bool,
    /// Human-readable descriptions of problems that do not prevent the node from accepting
    /// requests. Omitted if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problems: Option<Vec<String>>,
}

/// The status of the cluster, as seen by the responding node.
#[derive(Debug, Object, Serialize)]
pub struct ClusterView {
    /// The unique id of the cluster.
    pub cluster_id: String,
    /// The id of the responding node.
    pub node: String,
    /// The Tertulia version of the responding node.
    pub version: String,
    /// The version of the current layout, which defines the cluster membership.
    pub layout_version: i64,
    /// The format in which the nodes store and exchange data, such as `0.2`. It is also the oldest
    /// Tertulia version that can run in this cluster.
    pub format_level: String,
    /// A higher format level that at least one member supports. Omitted if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending_upgrade: Option<PendingUpgrade>,
    /// Whether the cluster is healthy, which means that `problems` is empty.
    pub healthy: bool,
    /// Human-readable descriptions of the current problems.
    pub problems: Vec<String>,
    /// The nodes in the cluster, sorted by id.
    pub members: Vec<MemberView>,
    /// The progress of a rotation of the cluster secret. Omitted if the reachable nodes have only
    /// one secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_rotation: Option<SecretRotation>,
}

/// A format level that the cluster has not been raised to yet.
#[derive(Debug, Object, Serialize)]
pub struct PendingUpgrade {
    /// The highest format level that any member supports.
    pub format_level: String,
    /// The ids of the members that are offline or run an older version. Once the list is empty,
    /// `POST /v1/cluster/upgrade` can raise the level.
    pub waiting_for: Vec<String>,
}

/// The result of raising the format level.
#[derive(Debug, Object, Serialize)]
pub struct UpgradeResult {
    /// The format level that every member has now stored.
    pub format_level: String,
    /// The level before the request. It equals `format_level` if there was nothing to do.
    pub previous_format_level: String,
}

impl From<Upgrade> for UpgradeResult {
    fn from(Upgrade { previous, level }: Upgrade) -> Self {
        Self { format_level: level.to_string(), previous_format_level: previous.to_string() }
    }
}

/// The progress of a rotation of the cluster secret.
#[derive(Debug, Object, Serialize)]
pub struct SecretRotation {
    /// The current phase. `adding`: only some nodes list the new secret. `added`: all nodes list
    /// it, but none has it first. `switching`: the nodes have different first secrets.
    /// `rewrapping`: records are being checked and rewrapped with the first secret. `removing`: it
    /// is safe to remove the old secret. `waiting`: a member is unreachable. New values may be
    /// added.
    pub phase: String,
    /// The highest `old_secret_records` of any reachable node.
    pub old_secret_records: i64,
    /// A human-readable description of what the operator should do next.
    pub next_step: String,
}

impl From<Rotation> for SecretRotation {
    fn from(rotation: Rotation) -> Self {
        let phase = match rotation.phase {
            RotationPhase::Waiting => "waiting",
            RotationPhase::Adding => "adding",
            RotationPhase::Added => "added",
            RotationPhase::Switching => "switching",
            RotationPhase::Rewrapping => "rewrapping",
            RotationPhase::Removing => "removing",
        };
        Self {
            phase: phase.to_owned(),
            old_secret_records: i64::try_from(rotation.old_records).unwrap_or(i64::MAX),
            next_step: rotation.next_step,
        }
    }
}

/// The status of a node in the cluster.
#[derive(Debug, Object, Serialize)]
pub struct MemberView {
    /// The node id.
    pub node: String,
    /// The host and port that clients connect to, or an empty string if not known yet.
    pub address: String,
    /// The node's zone (`cluster.zone`), or an empty string if none is set.
    pub zone: String,
    /// The node's liveness. `alive`: it is reachable. `suspect`: gossip and direct requests
    /// disagree on whether it is reachable. `dead`: it is not responding. New values may be added.
    pub state: String,
    /// The node's role. `member`: it stores replicas and votes. `draining`: it is leaving the
    /// cluster, and may be offline. `joining`: it is copying its share of the data to become a
    /// member. `learner`: it is copying the data of a member that it will replace. `non_member`: it
    /// can serve clients but stores no replicas. New values may be added.
    pub role: String,
    /// Whether the node was drained, removed or replaced, and can be stopped.
    pub former_member: bool,
    /// The node's Tertulia version, or an empty string if not known yet.
    pub version: String,
    /// The number of queues and topics that have a replica on this node.
    pub replica_count: i32,
    /// The number of queues and topics whose replica on this node is unreachable, or lags behind
    /// the responding node's replica.
    pub under_replicated: i32,
    /// The longest time that any of those queues and topics has been lagging, in seconds.
    pub under_replicated_seconds: i64,
    /// The disk space status. `ok`: there is enough free space. `low`: the disk is almost full.
    /// `full`: the node stores no new messages. New values may be added.
    pub disk: String,
    /// The disk I/O status. `ok`: no problem is known. `slow`: reads or writes take more than a
    /// second, so other nodes take over this node's work. `stalled`: a read or write takes more than
    /// five seconds, and the node is not ready. New values may be added.
    pub disk_io: String,
    /// The ids of the members that this node reports it cannot reach over TCP.
    pub unreachable_nodes: Vec<String>,
    /// The number of queues and topics that this node still has to copy for the latest layout
    /// change.
    pub replicas_pending: i32,
    /// The offset of the node's clock from the cluster clock, in seconds. It is positive if the
    /// node is ahead and negative if it is behind. Small offsets are reported as 0.
    pub clock_offset_seconds: i64,
    /// Whether the node has corrupt data that awaits repair, or reports a loss. The node's log has
    /// the details.
    pub corrupt: bool,
    /// The number of reports of data loss on the node that no administrator has cleared yet. There
    /// is one for each affected queue or topic.
    pub loss_reports: i32,
    /// The number of messages that are known to be lost, according to those reports.
    pub lost_messages: i64,
    /// The number of queues and topics that the node's scrubber has yet to verify in the current
    /// pass, or 0 between passes.
    pub scrub_remaining: i32,
    /// The time at which the node's scrubber last completed a full pass. Omitted until the first
    /// pass completes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrubbed_at: Option<Time>,
    /// The ids of the node's cluster secrets, as 8 hex digits each, or an empty list if not known
    /// yet. The first secret encrypts and signs. An id does not reveal its secret.
    pub secret_ids: Vec<String>,
    /// The number of records on this node, such as those of queues and topics, that need a secret
    /// other than its first.
    pub old_secret_records: i64,
}

impl From<cluster::ClusterState> for ClusterView {
    fn from(state: cluster::ClusterState) -> Self {
        Self {
            cluster_id: state.cluster_id,
            node: state.node.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            layout_version: i64::try_from(state.layout_version).unwrap_or(i64::MAX),
            format_level: state.format_level.to_string(),
            pending_upgrade: state.pending_upgrade.map(|upgrade| PendingUpgrade {
                format_level: upgrade.level.to_string(),
                waiting_for: upgrade.waiting_for.iter().map(ToString::to_string).collect(),
            }),
            healthy: state.problems.is_empty(),
            problems: state.problems,
            members: state.members.into_iter().map(Into::into).collect(),
            secret_rotation: state.rotation.map(Into::into),
        }
    }
}

impl From<cluster::NodeState> for MemberView {
    fn from(state: cluster::NodeState) -> Self {
        let liveness = match state.liveness {
            cluster::NodeLiveness::Alive => "alive",
            cluster::NodeLiveness::Suspect => "suspect",
            cluster::NodeLiveness::Dead => "dead",
        };
        let role = match state.role {
            cluster::NodeRole::Member => "member",
            cluster::NodeRole::Draining => "draining",
            cluster::NodeRole::Joining => "joining",
            cluster::NodeRole::Learner => "learner",
            cluster::NodeRole::NonMember => "non_member",
        };
        let health = state.health;
        let disk = match (health.is_disk_full, health.is_disk_low) {
            (true, _) => "full",
            (false, true) => "low",
            (false, false) => "ok",
        };
        let has = |issue| state.issues.contains(&issue);
        let disk_io = match (has(HealthIssue::StalledDisk), has(HealthIssue::SlowDisk)) {
            (true, _) => "stalled",
            (false, true) => "slow",
            (false, false) => "ok",
        };
        let unreachable = |issue: &HealthIssue| match issue {
            HealthIssue::Unreachable(node) => Some(node.to_string()),
            _ => None,
        };
        let to_i32 = |value| i32::try_from(value).unwrap_or(i32::MAX);
        Self {
            node: state.node.to_string(),
            address: state.address,
            zone: state.zone.map(|zone| zone.to_string()).unwrap_or_default(),
            state: liveness.to_owned(),
            former_member: state.is_former_member,
            role: role.to_owned(),
            version: state.version,
            replica_count: to_i32(state.replica_count),
            under_replicated: to_i32(state.under_replicated),
            under_replicated_seconds: i64::try_from(state.lag.oldest.as_secs()).unwrap_or(i64::MAX),
            disk: disk.to_owned(),
            disk_io: disk_io.to_owned(),
            unreachable_nodes: state.issues.iter().filter_map(unreachable).collect(),
            replicas_pending: to_i32(health.replicas_pending),
            clock_offset_seconds: health.clock_offset_seconds,
            scrub_remaining: to_i32(health.scrub_remaining),
            scrubbed_at: (health.last_scrub_ms > 0).then_some(Time(health.last_scrub_ms)),
            secret_ids: state.secrets.ids.iter().map(ToString::to_string).collect(),
            old_secret_records: i64::try_from(state.secrets.old_records).unwrap_or(i64::MAX),
            loss_reports: to_i32(health.loss_reports),
            lost_messages: i64::try_from(health.lost_messages).unwrap_or(i64::MAX),
            corrupt: state.replaces.is_some()
                || health.has_corrupt_metadata
                || health.loss_reports > 0
                || health.corrupt_streams > 0
                || health.corrupt_messages > 0,
        }
    }
}

/// The status of a recurring background task.
#[derive(Debug, Object, Serialize)]
pub struct TaskView {
    /// The name of the task. New values may be added.
    pub name: String,
    /// The state of the task: `idle`, `busy` or `failing`. A `failing` task hit an error in its
    /// last run and keeps retrying. New values may be added.
    pub state: String,
    /// The amount of pending work, if the task tracks it.
    pub backlog: i64,
    /// The time at which the last run finished. Omitted until the first run finishes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_run_at: Option<Time>,
    /// The most recent error since the node started, even if the task has since recovered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// The number of times that the task has panicked since the node started. It resumes after each.
    pub panics: i64,
}

page! {
    /// The background tasks of the responding node.
    TaskPage of TaskView
}

impl From<(String, TaskState)> for TaskView {
    fn from((name, task): (String, TaskState)) -> Self {
        let state = match (task.is_failing, task.is_busy) {
            (true, _) => "failing",
            (false, true) => "busy",
            (false, false) => "idle",
        };
        Self {
            name,
            state: state.to_owned(),
            backlog: i64::try_from(task.backlog).unwrap_or(i64::MAX),
            last_run_at: task.last_run_ms.map(Time),
            last_error: task.last_error,
            panics: i64::try_from(task.panics).unwrap_or(i64::MAX),
        }
    }
}
