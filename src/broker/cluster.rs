//! The members of the cluster and their problems, as far as this node can see.

pub mod layout;
pub(super) mod layout_changes;
pub(super) mod replacing;
pub(super) mod resting;
pub(super) mod stepping_back;

use super::access::Access;
use super::{BrokerParts, BrokerResult, Caller, Page};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_base::names::Zone;
use tertulia_base::roster::{Roster, WorkerState};
use tertulia_base::seams::Rng;
use tertulia_metadata::{Catalog, Registers};
use tertulia_net::membership::{Ailments, Member, Members};
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::layout::seats::Seats;
use tertulia_replication::operations::Operations;
use tertulia_replication::operations::stats::Lacking;
use tertulia_replication::quorum::coordinator::Coordinator;
use tertulia_replication::repair::Repairer;
use tokio::sync::watch;

/// What a broker knows of its cluster.
#[derive(Clone)]
pub struct ClusterParts {
    /// This node.
    pub node: NodeId,
    /// The host and port where clients connect to it.
    pub address: String,
    /// The zone of its machine, if configured.
    pub zone: Option<Zone>,
    /// The cluster's first layout, which the cluster's id comes from.
    pub layout: Layout,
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
    pub streams: u64,
    /// What it may lack of these queues and topics.
    pub lacking: Lacking,
    /// What is wrong with its disk and its clock.
    pub ailments: Ailments,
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
    Gateway,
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
    roster: Arc<Roster>,
    cluster: ClusterParts,
}

impl ClusterControl {
    pub(super) fn new(parts: &BrokerParts, access: &Arc<Access>) -> Self {
        Self {
            access: access.clone(),
            catalog: parts.registers.catalog().clone(),
            registers: parts.registers.clone(),
            coordinator: parts.replication.coordinator.clone(),
            operations: parts.replication.operations.clone(),
            repairer: parts.replication.repairer.clone(),
            rng: parts.rng.clone(),
            roster: parts.roster.clone(),
            cluster: parts.cluster.clone(),
        }
    }

    /// The workers of this node, by name, for administrators.
    ///
    /// # Errors
    /// `Forbidden`.
    pub async fn list_workers(&self, by: &Caller) -> BrokerResult<Page<(String, WorkerState)>> {
        self.access.confirm_admin(by).await?;
        Ok(Page { items: self.roster.all(), next: None })
    }

    /// The problems of this node that do not keep it from serving requests.
    #[must_use]
    pub fn own_problems(&self) -> Vec<String> {
        problems_of(self.coordinator.ailments())
    }

    /// The other members that do not answer.
    #[must_use]
    pub fn members_away(&self) -> Vec<NodeId> {
        let others = self.coordinator.layouts().others().into_iter();
        others.filter(|node| !self.coordinator.is_up(*node)).collect()
    }

    /// The cluster as this node sees it.
    ///
    /// Any user may read it, as it names no users, queues or topics.
    pub async fn state(&self) -> ClusterState {
        let parts = &self.cluster;
        let counted = self.operations.streams_by_member().await;
        let mut gossip = parts.members.borrow().clone();
        // A cluster that was recovered from this one, or that this one was recovered from, may have nodes at
        // the same addresses. Clients must not be sent to them.
        let first = parts.layout.id();
        gossip.retain(|_, member| member.layout.is_none_or(|theirs| theirs == first));
        let layout = self.coordinator.layouts().now();
        let mut nodes = layout.seats.involved();
        nodes.extend(gossip.keys());
        let members: Vec<NodeState> = nodes
            .into_iter()
            .map(|node| self.node_state(node, &layout.seats, &gossip, &counted))
            // A node that is no member and does not answer is left out.
            .filter(|node| node.role != NodeRole::Gateway || node.liveness != NodeLiveness::Dead)
            .collect();
        let mut problems: Vec<String> = members.iter().filter_map(problem_of).collect();
        for member in members.iter().filter(|member| member.liveness != NodeLiveness::Dead) {
            let of_it = problems_of(member.ailments);
            let name = name_of(member.node, &member.address);
            problems.extend(of_it.iter().map(|what| format!("{name}: {what}")));
            if member.ailments.streams_to_copy > 0 {
                let left = member.ailments.streams_to_copy;
                problems.push(format!("{name} still has to copy queues and topics: {left}"));
            }
        }
        if !self.registers.knows_layout() {
            problems.push("too few of the other members answer this node".to_owned());
        }
        ClusterState {
            cluster_id: format!("{:016x}", parts.layout.id().hash),
            node: parts.node,
            layout_version: layout.seats.version,
            problems,
            members,
        }
    }

    fn node_state(
        &self,
        node: NodeId,
        seats: &Seats,
        gossip: &Members,
        counted: &BTreeMap<NodeId, u64>,
    ) -> NodeState {
        let parts = &self.cluster;
        let is_me = node == parts.node;
        let heard: Option<&Member> = gossip.get(&node);
        // A seat is named after the node that had it first.
        let has_own_seat = seats.goal().get(&node).is_some_and(|seat| seat.node == node);
        let role = match (seats.has(node), seats.stays(node)) {
            (true, false) => NodeRole::Draining,
            (true, true) => NodeRole::Member,
            (false, true) if has_own_seat => NodeRole::Joining,
            (false, true) => NodeRole::Learner,
            (false, false) => NodeRole::Gateway,
        };
        let is_member = role != NodeRole::Gateway;
        let calls = is_me || self.coordinator.is_up(node);
        let gossips = is_me || heard.is_some_and(|member| member.is_alive);
        // Only members are called: whether another node is alive is known from gossip alone.
        let liveness = match (gossips, calls || !is_member) {
            (true, true) => NodeLiveness::Alive,
            (false, true) if !is_member => NodeLiveness::Dead,
            (false, false) => NodeLiveness::Dead,
            _ => NodeLiveness::Suspect,
        };
        let own = |text: &str| if is_me { text.to_owned() } else { String::new() };
        NodeState {
            node,
            address: heard.map_or_else(|| own(&parts.address), |member| member.http.clone()),
            zone: match seats.seat_of(node) {
                Some(seat) => seat.zone,
                None => heard.and_then(|member| member.zone),
            },
            liveness,
            role,
            version: heard
                .map_or_else(|| own(env!("CARGO_PKG_VERSION")), |member| member.version.clone()),
            streams: counted.get(&node).copied().unwrap_or(0),
            lacking: if is_me { Lacking::default() } else { self.operations.lacking(node) },
            replaces: heard.and_then(|member| member.replaces).filter(|old| seats.has(*old)),
            ailments: match is_me {
                true => self.coordinator.ailments(),
                false => heard.map(|member| member.ailments).unwrap_or_default(),
            },
        }
    }
}

/// The problems with its disk and its clock that a node reports, in words.
#[must_use]
pub fn problems_of(ailments: Ailments) -> Vec<String> {
    let Ailments { is_disk_full, damaged_streams: damaged, damaged_messages, .. } = ailments;
    let clock = problem_of_clock(ailments.seconds_ahead);
    let room = match (is_disk_full, ailments.is_disk_low) {
        (true, _) => Some("its disk is full up to the reserve: it stores nothing that is sent"),
        (false, true) => {
            Some("its disk is nearly full: make room, or it soon stores nothing that is sent")
        }
        (false, false) => None,
    };
    let damaged = match damaged {
        0 => None,
        1 => Some("a queue or topic is damaged on its disk; its log names it".to_owned()),
        _ => {
            Some(format!("{damaged} queues and topics are damaged on its disk; its log names them"))
        }
    };
    let messages = match damaged_messages {
        0 => None,
        count => Some(format!("messages are damaged on its disk: {count}; its log names them")),
    };
    let metadata = ailments.had_damaged_metadata.then(|| {
        "its tables were found damaged since it started: check its log and its disk".to_owned()
    });
    [room.map(str::to_owned), metadata, damaged, messages, clock].into_iter().flatten().collect()
}

fn problem_of_clock(seconds_ahead: i64) -> Option<String> {
    let way = match seconds_ahead {
        0 => return None,
        1.. => "ahead of",
        _ => "behind",
    };
    let seconds = seconds_ahead.unsigned_abs();
    Some(format!(
        "its clock is {seconds} s {way} the time that the cluster goes by: compare the members' clocks, and set \
         the wrong one right"
    ))
}

fn name_of(node: NodeId, address: &str) -> String {
    if address.is_empty() { node.to_string() } else { format!("{node} ({address})") }
}

/// What is wrong with a node, if anything is.
fn problem_of(state: &NodeState) -> Option<String> {
    let node = name_of(state.node, &state.address);
    let lacks = match state.lacking.streams {
        0 => String::new(),
        streams => {
            let seconds = state.lacking.oldest.as_secs();
            format!("may lack what is new in {streams} of its queues and topics, for {seconds} s")
        }
    };
    if let Some(old) = state.replaces {
        return Some(match state.role {
            NodeRole::Gateway => format!(
                "{node} has set the damaged store of member {old} aside, and waits to replace it; if that lasts, \
                 `tertulia cluster replace {old} {} --dry-run` shows why",
                state.node
            ),
            _ => format!(
                "{node} has set the damaged store of member {old} aside, and copies its data from the others"
            ),
        });
    }
    match (state.liveness, lacks.as_str()) {
        (_, _) if state.role == NodeRole::Gateway => {
            Some(format!("{node} is no member: it keeps no copies"))
        }
        (NodeLiveness::Alive, _) if state.role == NodeRole::Learner => {
            Some(format!("{node} is no member yet: it copies what it has to know"))
        }
        (NodeLiveness::Alive, "") => None,
        (NodeLiveness::Alive, lacks) => Some(format!("{node} {lacks}")),
        (NodeLiveness::Suspect, "") => Some(format!("{node} can hardly be reached")),
        (NodeLiveness::Suspect, lacks) => Some(format!("{node} can hardly be reached and {lacks}")),
        (NodeLiveness::Dead, "") => Some(format!("{node} does not answer")),
        (NodeLiveness::Dead, lacks) => Some(format!("{node} does not answer and {lacks}")),
    }
}
