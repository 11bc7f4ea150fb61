//! The members of the cluster and their problems, as far as this node can see.

pub(super) mod exclusion;
pub mod layout;
pub(super) mod layout_changes;
pub(super) mod replacement;
pub(super) mod rollback;

use super::access::Access;
use super::{BrokerDeps, BrokerResult, Caller, Page};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::env::Rng;
use tertulia_base::ids::NodeId;
use tertulia_base::names::Zone;
use tertulia_base::tasks::{TaskRegistry, TaskState};
use tertulia_metadata::{Catalog, Registers};
use tertulia_net::membership::{Health, Member, Members};
use tertulia_protocol::layout::members::InitialLayout;
use tertulia_protocol::layout::versions::Layout;
use tertulia_replication::operations::Operations;
use tertulia_replication::operations::stats::NodeLag;
use tertulia_replication::quorum::coordinator::Coordinator;
use tertulia_replication::repair::Repairer;
use tokio::sync::watch;

/// What a broker knows of its cluster.
#[derive(Clone)]
pub struct ClusterDeps {
    /// This node.
    pub node: NodeId,
    /// The host and port where clients connect to it.
    pub address: String,
    /// The zone of its machine, if configured.
    pub zone: Option<Zone>,
    /// The cluster's first layout, which the cluster's id comes from.
    pub initial_layout: InitialLayout,
    /// The nodes that gossip knows of, and whether they seem alive.
    pub members: watch::Receiver<Members>,
}

/// The cluster as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterState {
    /// The cluster's id, which no other cluster has.
    pub cluster_id: String,
    /// The node whose view this is.
    pub node: NodeId,
    /// The version of the layout.
    pub layout_version: u64,
    /// The problems, in words; empty if there are none.
    pub problems: Vec<String>,
    /// The nodes, by id.
    pub members: Vec<NodeState>,
}

/// A node as another sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeState {
    /// Its id.
    pub node: NodeId,
    /// The host and port where clients connect; empty: not known.
    pub address: String,
    /// The zone of its machine; for a member, the zone in the layout. `None`: not known.
    pub zone: Option<Zone>,
    /// Whether it seems alive.
    pub liveness: NodeLiveness,
    /// Its role in the layout.
    pub role: NodeRole,
    /// Its release; empty: not known.
    pub version: String,
    /// Queues and topics that it keeps copies of.
    pub replica_count: u64,
    /// What it may lack of these queues and topics.
    pub lag: NodeLag,
    /// What is wrong with its disk and its clock.
    pub health: Health,
    /// The member whose damaged store it has set aside.
    pub replaces: Option<NodeId>,
}

/// A node's role in the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    /// It keeps replicas, and votes.
    Member,
    /// A member that leaves once other members have copied its data.
    Draining,
    /// It becomes an additional member once it has copied its share of the data.
    Joining,
    /// It replaces a member once it has copied that member's data.
    Learner,
    /// It is no member, and keeps no replicas.
    NonMember,
}

/// Whether a node seems alive. A hint, never the truth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeLiveness {
    /// It answers.
    Alive,
    /// Either gossip or calls say that it is gone, not both.
    Suspect,
    /// Neither gossip nor calls reach it.
    Dead,
}

/// Reports on the cluster's members, and orders and carries out changes of the layout.
pub struct ClusterControl {
    access: Arc<Access>,
    catalog: Arc<Catalog>,
    registers: Arc<Registers>,
    coordinator: Arc<Coordinator>,
    operations: Arc<Operations>,
    repairer: Arc<Repairer>,
    rng: Arc<dyn Rng>,
    tasks: Arc<TaskRegistry>,
    cluster: ClusterDeps,
}

impl ClusterControl {
    pub(super) fn new(deps: &BrokerDeps, access: &Arc<Access>) -> Self {
        Self {
            access: access.clone(),
            catalog: deps.registers.catalog().clone(),
            registers: deps.registers.clone(),
            coordinator: deps.replication.coordinator.clone(),
            operations: deps.replication.operations.clone(),
            repairer: deps.replication.repairer.clone(),
            rng: deps.rng.clone(),
            tasks: deps.tasks.clone(),
            cluster: deps.cluster.clone(),
        }
    }

    /// The workers of this node, by name, for administrators.
    ///
    /// # Errors
    /// `Forbidden`.
    pub async fn list_tasks(&self, caller: &Caller) -> BrokerResult<Page<(String, TaskState)>> {
        self.access.confirm_admin(caller).await?;
        Ok(Page { items: self.tasks.states(), next: None })
    }

    /// The problems of this node that do not keep it from serving requests.
    #[must_use]
    pub fn local_problems(&self) -> Vec<String> {
        health_problems(self.coordinator.health())
    }

    /// The other members that do not answer.
    #[must_use]
    pub fn offline_peers(&self) -> Vec<NodeId> {
        let peers = self.coordinator.layouts().peers().into_iter();
        peers.filter(|node| !self.coordinator.is_up(*node)).collect()
    }

    /// The cluster as this node sees it.
    ///
    /// Any user may read it, as it names no users, queues or topics.
    pub async fn state(&self) -> ClusterState {
        let deps = &self.cluster;
        let replica_counts = self.operations.streams_by_member().await;
        let mut gossip = deps.members.borrow().clone();
        // A cluster that was recovered from this one, or that this one was recovered from, may have nodes at
        // the same addresses. Clients must not be sent to them.
        let initial_id = deps.initial_layout.id();
        gossip.retain(|_, member| member.layout.is_none_or(|id| id == initial_id));
        let active = self.coordinator.layouts().current();
        let mut nodes = active.layout.participants();
        nodes.extend(gossip.keys());
        let members: Vec<NodeState> = nodes
            .into_iter()
            .map(|node| self.node_state(node, &active.layout, &gossip, &replica_counts))
            // A node that is no member and does not answer is left out.
            .filter(|node| node.role != NodeRole::NonMember || node.liveness != NodeLiveness::Dead)
            .collect();
        let mut problems: Vec<String> = members.iter().filter_map(node_problem).collect();
        for member in members.iter().filter(|member| member.liveness != NodeLiveness::Dead) {
            let issues = health_problems(member.health);
            let name = node_label(member.node, &member.address);
            problems.extend(issues.iter().map(|problem| format!("{name}: {problem}")));
            if member.health.replicas_pending > 0 {
                let pending = member.health.replicas_pending;
                problems.push(format!(
                    "{name} is still copying queues and topics: {pending} remaining"
                ));
            }
        }
        if !self.registers.knows_layout() {
            problems.push("this node cannot reach enough members; check the network and start any offline nodes".to_owned());
        }
        ClusterState {
            cluster_id: format!("{:016x}", deps.initial_layout.id().hash),
            node: deps.node,
            layout_version: active.layout.version,
            problems,
            members,
        }
    }

    fn node_state(
        &self,
        node: NodeId,
        layout: &Layout,
        gossip: &Members,
        replica_counts: &BTreeMap<NodeId, u64>,
    ) -> NodeState {
        let deps = &self.cluster;
        let is_local = node == deps.node;
        let gossiped: Option<&Member> = gossip.get(&node);
        // A seat is named after the node that had it first.
        let has_own_placement_id =
            layout.target_members().get(&node).is_some_and(|member| member.node == node);
        let role = match (layout.is_member(node), layout.is_target_member(node)) {
            (true, false) => NodeRole::Draining,
            (true, true) => NodeRole::Member,
            (false, true) if has_own_placement_id => NodeRole::Joining,
            (false, true) => NodeRole::Learner,
            (false, false) => NodeRole::NonMember,
        };
        let is_member = role != NodeRole::NonMember;
        let is_rpc_up = is_local || self.coordinator.is_up(node);
        let is_gossip_up = is_local || gossiped.is_some_and(|member| member.is_alive);
        // Only members are called: whether another node is alive is known from gossip alone.
        let liveness = match (is_gossip_up, is_rpc_up || !is_member) {
            (true, true) => NodeLiveness::Alive,
            (false, true) if !is_member => NodeLiveness::Dead,
            (false, false) => NodeLiveness::Dead,
            _ => NodeLiveness::Suspect,
        };
        let if_local = |text: &str| if is_local { text.to_owned() } else { String::new() };
        NodeState {
            node,
            address: gossiped.map_or_else(|| if_local(&deps.address), |member| member.http.clone()),
            zone: match layout.member(node) {
                Some(member) => member.zone,
                None => gossiped.and_then(|member| member.zone),
            },
            liveness,
            role,
            version: gossiped.map_or_else(
                || if_local(env!("CARGO_PKG_VERSION")),
                |member| member.version.clone(),
            ),
            replica_count: replica_counts.get(&node).copied().unwrap_or(0),
            lag: if is_local { NodeLag::default() } else { self.operations.lag_of(node) },
            replaces: gossiped
                .and_then(|member| member.replaces)
                .filter(|old| layout.is_member(*old)),
            health: match is_local {
                true => self.coordinator.health(),
                false => gossiped.map(|member| member.health).unwrap_or_default(),
            },
        }
    }
}

/// The problems with its disk and its clock that a node reports, in words.
#[must_use]
pub fn health_problems(health: Health) -> Vec<String> {
    let Health { is_disk_full, corrupt_streams: streams, corrupt_messages, .. } = health;
    let clock = clock_problem(health.clock_offset_seconds);
    let disk = match (is_disk_full, health.is_disk_low) {
        (true, _) => Some("the disk is full, so sends are rejected; free up or add disk space"),
        (false, true) => {
            Some("the disk is nearly full; free up or add disk space before sends are rejected")
        }
        (false, false) => None,
    };
    let streams = match streams {
        0 => None,
        1 => {
            Some("a queue or topic is corrupt on disk; see the node's log for its name".to_owned())
        }
        _ => Some(format!(
            "{streams} queues or topics are corrupt on disk; see the node's log for their names"
        )),
    };
    let messages = match corrupt_messages {
        0 => None,
        count => {
            Some(format!("messages are corrupt on disk: {count}; see the node's log for details"))
        }
    };
    let metadata = health.had_corrupt_metadata.then(|| {
        "the node has found corrupt metadata since it started; check its log and its disk"
            .to_owned()
    });
    [disk.map(str::to_owned), metadata, streams, messages, clock].into_iter().flatten().collect()
}

fn clock_problem(offset_seconds: i64) -> Option<String> {
    let direction = match offset_seconds {
        0 => return None,
        1.. => "ahead of",
        _ => "behind",
    };
    let seconds = offset_seconds.unsigned_abs();
    Some(format!(
        "the clock is {seconds} s {direction} the cluster clock; compare the members' clocks and correct \
         the wrong one"
    ))
}

fn node_label(node: NodeId, address: &str) -> String {
    if address.is_empty() { node.to_string() } else { format!("{node} ({address})") }
}

/// What is wrong with a node, if anything is.
fn node_problem(state: &NodeState) -> Option<String> {
    let node = node_label(state.node, &state.address);
    let lag = match state.lag.streams {
        0 => String::new(),
        streams => {
            let seconds = state.lag.oldest.as_secs();
            format!("may have been lagging on {streams} of its queues and topics for {seconds} s")
        }
    };
    if let Some(old) = state.replaces {
        return Some(match state.role {
            NodeRole::NonMember => format!(
                "{node} has set aside the corrupt store of member {old} and is waiting to replace it; if this \
                 persists, run `tertulia cluster replace {old} {} --dry-run` to see why",
                state.node
            ),
            _ => format!(
                "{node} has set aside the corrupt store of member {old} and is copying its data from other members"
            ),
        });
    }
    match (state.liveness, lag.as_str()) {
        (_, _) if state.role == NodeRole::NonMember => Some(format!(
            "{node} is not a member and stores no replicas; add it with `tertulia cluster join`"
        )),
        (NodeLiveness::Alive, _) if state.role == NodeRole::Learner => {
            Some(format!("{node} is not a member yet and is still copying data"))
        }
        (NodeLiveness::Alive, "") => None,
        (NodeLiveness::Alive, lag) => Some(format!("{node} {lag}")),
        (NodeLiveness::Suspect, "") => Some(format!("{node} is only partly reachable")),
        (NodeLiveness::Suspect, lag) => Some(format!("{node} is only partly reachable and {lag}")),
        (NodeLiveness::Dead, "") => Some(format!("{node} is unreachable")),
        (NodeLiveness::Dead, lag) => Some(format!("{node} is unreachable and {lag}")),
    }
}
