//! The node's state.

use super::page;
use super::scalars::Time;
use poem_openapi::Object;
use serde::Serialize;
use tertulia_base::tasks::TaskState;
use tertulia_broker::cluster;

/// The node runs.
#[derive(Debug, Object, Serialize)]
pub struct Liveness {
    /// `live`; more may come.
    pub status: String,
}

/// The node takes requests.
#[derive(Debug, Object, Serialize)]
pub struct Readiness {
    /// Always true: a node that is not ready answers 503.
    pub ready: bool,
    /// Problems of the node's disk, in words. The node takes requests all the same. Absent: there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problems: Option<Vec<String>>,
}

/// The cluster, as the node sees it that answers.
#[derive(Debug, Object, Serialize)]
pub struct ClusterView {
    /// Names the cluster.
    pub cluster_id: String,
    /// The node that answers.
    pub node: String,
    /// Its release.
    pub version: String,
    /// The version of the layout: which nodes are members.
    pub layout_version: i64,
    /// Whether there are no problems.
    pub healthy: bool,
    /// What is wrong, in words.
    pub problems: Vec<String>,
    /// The nodes, by id.
    pub members: Vec<MemberView>,
}

/// A node of the cluster.
#[derive(Debug, Object, Serialize)]
pub struct MemberView {
    /// Its id.
    pub node: String,
    /// The host and port where clients connect to it; empty while that is not known.
    pub address: String,
    /// Where its machine stands (`cluster.zone`); empty if it does not say.
    pub zone: String,
    /// `alive`; `suspect`: gossip and calls disagree about it; `dead`: it does not answer. More may
    /// come.
    pub state: String,
    /// `member`: keeps copies and votes; `draining`: is about to leave, alive or not; `joining`: is
    /// about to be a member, and copies its share; `learner`: is about to take a member's place, and
    /// copies what that one had; `gateway`: serves clients, or would, but keeps no copies. More may come.
    pub role: String,
    /// Its release; empty while that is not known.
    pub version: String,
    /// Queues and topics of which it keeps copies.
    pub replica_count: i32,
    /// Queues and topics of which it may lack what the node that answers has.
    pub under_replicated: i32,
    /// For how many seconds that is so of the oldest of these.
    pub under_replicated_seconds: i64,
    /// `ok`; `low`: its disk will be full soon; `full`: it stores nothing that is sent. More may come.
    pub disk: String,
    /// Queues and topics that it has to keep by the last change of the layout, and has not copied yet.
    pub replicas_pending: i32,
    /// How far its clock is ahead of the cluster's; below 0: behind. Small differences are 0.
    pub clock_offset_seconds: i64,
    /// Whether damage was found on its disk; its log says what is damaged.
    pub corrupt: bool,
    /// Queues and topics that its scrubber has yet to read in the current pass; 0 between passes.
    pub scrub_remaining: i32,
    /// When its scrubber last finished reading all its data; absent before the first pass.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrubbed_at: Option<Time>,
}

impl From<cluster::ClusterState> for ClusterView {
    fn from(state: cluster::ClusterState) -> Self {
        Self {
            cluster_id: state.cluster_id,
            node: state.node.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            layout_version: i64::try_from(state.layout_version).unwrap_or(i64::MAX),
            healthy: state.problems.is_empty(),
            problems: state.problems,
            members: state.members.into_iter().map(Into::into).collect(),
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
        let to_i32 = |value| i32::try_from(value).unwrap_or(i32::MAX);
        Self {
            node: state.node.to_string(),
            address: state.address,
            zone: state.zone.map(|zone| zone.to_string()).unwrap_or_default(),
            state: liveness.to_owned(),
            role: role.to_owned(),
            version: state.version,
            replica_count: to_i32(state.replica_count),
            under_replicated: to_i32(state.lag.streams),
            under_replicated_seconds: i64::try_from(state.lag.oldest.as_secs()).unwrap_or(i64::MAX),
            disk: disk.to_owned(),
            replicas_pending: to_i32(health.replicas_pending),
            clock_offset_seconds: health.clock_offset_seconds,
            scrub_remaining: to_i32(health.scrub_remaining),
            scrubbed_at: (health.last_scrub_ms > 0).then_some(Time(health.last_scrub_ms)),
            corrupt: state.replaces.is_some()
                || health.had_corrupt_metadata
                || health.corrupt_streams > 0
                || health.corrupt_messages > 0,
        }
    }
}

/// What the node does by itself, again and again, and how that goes.
#[derive(Debug, Object, Serialize)]
pub struct TaskView {
    /// What it is for. More may come.
    pub name: String,
    /// `idle`; `busy`; `failing`: its last round met an obstacle, and it goes on trying. More may
    /// come.
    pub state: String,
    /// How much is left to do, as far as it counts that.
    pub backlog: i64,
    /// When it ended its last round; absent before the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_run_at: Option<Time>,
    /// The last obstacle since the node started, overcome or not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

page! {
    /// The workers of the node that answers.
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
        }
    }
}
