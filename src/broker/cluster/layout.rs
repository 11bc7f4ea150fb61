//! The layout: which node replicates what, and how an operator changes it.

use super::ClusterControl;
use super::layout_changes::UPDATE_ATTEMPTS_MAX;
use crate::error::Outcome;
use crate::{BrokerError, BrokerResult, Caller};
use std::collections::BTreeSet;
use std::time::Duration;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::ACCEPTORS;
use tertulia_metadata::layouts::ActiveLayout;
use tertulia_metadata::{ChangeError, Draft};
use tertulia_net::membership::Members;
use tertulia_protocol::layout::changes::{
    ChangeKind, ChangePhase, InvalidChange, LayoutCommand, LayoutTransition,
};
use tertulia_protocol::layout::placement::Placement;
use tertulia_protocol::layout::versions::Layout;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::quorum::is_read_quorum;
use tertulia_protocol::record::{Kind as RecordKind, RecordKey, RecordState, Value};

/// How long it may take until this node hears of one that was just started.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(8);

/// Queues and topics at risk that an answer names.
pub const AT_RISK_NAMES_MAX: usize = 100;

/// The generation of the layout's record, which is created only once.
pub(crate) const LAYOUT_GENERATION: Generation = Generation([0; 16]);

/// An order, and how it is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeRequest {
    /// What is to be done.
    pub command: LayoutCommand,
    /// Data that only the leaving node has may be given up.
    pub accept_loss: bool,
    /// Only report what would happen.
    pub is_dry_run: bool,
}

/// A change of the layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeState {
    /// The version that it begins with, or ended with.
    pub version: u64,
    /// What it is for.
    pub kind: ChangeKind,
    /// The node that it is about; of a replacement, the node that leaves.
    pub node: NodeId,
    /// The node that takes its place, of a replacement.
    pub new_node: Option<NodeId>,
    /// All nodes that come by this change.
    pub joining: Vec<NodeId>,
    /// All members that leave by it.
    pub leaving: Vec<NodeId>,
    /// How far it has come; `None`: nothing is left to do.
    pub phase: Option<ChangePhase>,
    /// Placement slots whose replicas change: those with everything copied, and all.
    pub slots: (usize, usize),
    /// What it waits for, in words.
    pub waiting_for: Vec<String>,
    /// Queues and topics whose latest data may be only on nodes that leave or rest.
    pub at_risk: AtRisk,
}

/// Queues and topics of which so many replicas are gone, or will be, that the others may lack the latest
/// messages or settlements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AtRisk {
    /// How many.
    pub count: u64,
    /// The first of them by name, like `queues/orders`: at most [`AT_RISK_NAMES_MAX`].
    pub names: Vec<String>,
}

impl AtRisk {
    fn new(mut names: Vec<String>) -> Self {
        names.sort_unstable();
        let count = names.len() as u64;
        names.truncate(AT_RISK_NAMES_MAX);
        Self { count, names }
    }
}

/// The layout as a node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutState {
    /// The version in force.
    pub layout: Layout,
    /// The change under way.
    pub change: Option<ChangeState>,
}

impl ClusterControl {
    /// The layout in force, for administrators.
    ///
    /// # Errors
    /// `Forbidden`.
    pub async fn layout(&self, caller: &Caller) -> BrokerResult<LayoutState> {
        self.access.confirm_admin(caller).await?;
        let active = self.coordinator.layouts().current();
        let change = active.layout.change.as_ref();
        let current = (&active.layout, &*active.placement);
        let change = change.map(|change| self.change_state(current, change, change.command));
        Ok(LayoutState { layout: active.layout.clone(), change })
    }

    /// Orders a change of the layout, for administrators. Nodes that have to keep more than before copy it
    /// by themselves; once all have, the layout is as ordered. Doing it again changes nothing.
    ///
    /// # Errors
    /// `Forbidden`, `Invalid`, `LayoutChangeInProgress`, `WouldLoseData`, `NotEnoughReplicas`.
    pub async fn change_layout(
        &self,
        caller: &Caller,
        request: ChangeRequest,
    ) -> BrokerResult<ChangeState> {
        self.access.confirm_admin(caller).await?;
        let (state, is_new) = self.submit_change(request).await?;
        let ChangeRequest { command, accept_loss, .. } = request;
        if is_new {
            let mut detail = format!("{:?}", command.kind()).to_lowercase();
            if let LayoutCommand::Replace { new, .. } = command {
                detail += &format!(" by {new}");
            }
            if accept_loss {
                detail += ", data loss accepted";
            }
            caller.audit("change_layout", ("node", &command.node().to_string()), &detail);
        }
        Ok(state)
    }

    /// Orders a change of the layout without checking rights. Returns also whether something has changed.
    pub(crate) async fn submit_change(
        &self,
        request: ChangeRequest,
    ) -> BrokerResult<(ChangeState, bool)> {
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            if let Some(outcome) = self.try_submit_change(request).await? {
                return Ok(outcome);
            }
        }
        Err(BrokerError::LayoutChangeInProgress)
    }

    /// `None`: the layout changed meanwhile, for example because a member has finished copying. The order
    /// has to be checked again by the new layout.
    async fn try_submit_change(
        &self,
        request: ChangeRequest,
    ) -> BrokerResult<Option<(ChangeState, bool)>> {
        let ChangeRequest { command, accept_loss, is_dry_run } = request;
        let key = RecordKey::layout();
        self.registers.confirm(&key).await.map_err(|error| map_layout_error(&error))?;
        // Read before the layout, so that any later change of the layout makes this order a conflict.
        let version = self.catalog.get(&key).map_or(0, |record| record.version);
        let active = self.coordinator.layouts().current();
        let command = self.with_zone(command);
        // With `accept_loss`, data that the node had only together with other leaving members that do not
        // answer is given up. Data that one of those had alone needs an order about that member.
        let is_redundant = |node| self.at_risk(&active.placement, &[node].into()).is_empty();
        let is_expendable = |node| !self.coordinator.is_up(node) && is_redundant(node);
        let is_lost = |node| accept_loss && (node == command.node() || is_expendable(node));
        let next = active
            .layout
            .apply(command, is_lost)
            .map_err(|error| map_invalid_change(command, error))?;
        let placement = Placement::new(&next);
        let state = match &next.change {
            Some(change) => self.change_state((&next, &placement), change, command),
            None => completed_state(&next, command),
        };
        if next.version == active.layout.version {
            return Ok(Some((state, false)));
        }
        self.check_nodes(&active.layout, command).await?;
        if self.with_zone(command) != command {
            // The newcomer's zone became known only now.
            return Ok(None);
        }
        self.check_loss(&active, (&next, &placement), command)?;
        if is_dry_run {
            return Ok(Some((state, false)));
        }
        let draft = Draft {
            generation: LAYOUT_GENERATION,
            state: RecordState::Live,
            value: Value::Layout(next),
        };
        match self.registers.change(key, version, draft).await {
            Ok(_) => Ok(Some((state, true))),
            Err(ChangeError::Conflict(_)) => Ok(None),
            Err(error) => Err(map_layout_error(&error)),
        }
    }

    /// The order with the zone of the newcomer, if that has announced one.
    fn with_zone(&self, command: LayoutCommand) -> LayoutCommand {
        let members = self.cluster.members.borrow();
        let zone_of = |node: NodeId| members.get(&node).and_then(|member| member.zone);
        match command {
            LayoutCommand::Replace { old, new, .. } => {
                LayoutCommand::Replace { old, new, zone: zone_of(new) }
            }
            LayoutCommand::Join { node, weight, .. } => {
                LayoutCommand::Join { node, weight, zone: zone_of(node) }
            }
            _ => command,
        }
    }

    /// Refuses an order that would lose data, unless the loss is accepted.
    fn check_loss(
        &self,
        active: &ActiveLayout,
        (next, placement): (&Layout, &Placement),
        command: LayoutCommand,
    ) -> BrokerResult<()> {
        let Some(change) = &next.change else { return Ok(()) };
        let is_offline = |node: &NodeId| !self.coordinator.is_up(*node);
        let at_risk_without = |lost_nodes: BTreeSet<NodeId>| self.at_risk(placement, &lost_nodes);
        let mut at_risk = at_risk_without(next.leaving_nodes().filter(is_offline).collect());
        // What earlier orders put at risk does not count here, nor what is given up already.
        let already_at_risk =
            at_risk_without(active.layout.leaving_nodes().filter(is_offline).collect());
        let accepted = at_risk_without(change.lost.clone());
        at_risk.retain(|stream| !already_at_risk.contains(stream) && !accepted.contains(stream));
        if !at_risk.is_empty() {
            return Err(BrokerError::WouldLoseData(AtRisk::new(at_risk.into_iter().collect())));
        }
        let is_excluded = |node: &NodeId| next.may_rejoin(*node);
        if command.kind() == ChangeKind::Exclude
            && !self.at_risk(placement, &next.member_ids().filter(is_excluded).collect()).is_empty()
        {
            let message = "the node cannot be excluded because other replicas may lack its messages; restart it instead";
            return Err(BrokerError::invalid("node", "only_copies", message));
        }
        Ok(())
    }

    /// The queues and topics of which some majority is entirely among these nodes: only they may have the
    /// latest data.
    fn at_risk(&self, placement: &Placement, lost_nodes: &BTreeSet<NodeId>) -> BTreeSet<String> {
        if lost_nodes.is_empty() {
            return BTreeSet::new();
        }
        let is_at_risk = |(stream, factor): &(Generation, usize)| {
            let old_view = placement.view_of(*stream, *factor).old_set_only();
            let remaining =
                old_view.replicas().into_iter().filter(|node| !lost_nodes.contains(node)).collect();
            !is_read_quorum(&old_view, &remaining)
        };
        let streams = self.catalog.replication_factors().into_iter().filter(is_at_risk);
        let name = |(stream, _)| {
            let (key, _) = self.catalog.stream_by_generation(stream)?;
            let kind = if key.kind == RecordKind::Topic { "topics" } else { "queues" };
            Some(format!("{kind}/{}", String::from_utf8_lossy(&key.name)))
        };
        let mut at_risk: BTreeSet<String> = streams.filter_map(name).collect();
        let lacks_quorum = |view: View| {
            let acceptors = view.old_set_only();
            let remaining = acceptors
                .replicas()
                .into_iter()
                .filter(|node| !lost_nodes.contains(node))
                .collect();
            !is_read_quorum(&acceptors, &remaining)
        };
        if placement.acceptors().any(lacks_quorum) {
            at_risk.insert("users and names".to_owned());
        }
        at_risk
    }

    /// Refuses a newcomer that this node does not hear of within [`DISCOVERY_TIMEOUT`], as its id is probably
    /// wrong. Refuses to drain a node that does not answer, and to put one to rest that does.
    async fn check_nodes(&self, layout: &Layout, command: LayoutCommand) -> BrokerResult<()> {
        if let LayoutCommand::Drain(node) = command
            && layout.is_member(node)
            && !self.coordinator.is_up(node)
        {
            let message = "the node is unreachable and cannot be drained; restart it, or use `remove` if it is lost";
            return Err(BrokerError::invalid("node", "node-unreachable", message));
        }
        if let LayoutCommand::Exclude(node) = command
            && !self.is_offline(node)
        {
            let message =
                "the node is reachable and would rejoin immediately; stop it before excluding it";
            return Err(BrokerError::invalid("node", "node-reachable", message));
        }
        let new_node = command.joining_node().filter(|node| !layout.is_participant(*node));
        let Some(node_id) = new_node else { return Ok(()) };
        let mut gossip = self.cluster.members.clone();
        let is_alive = |members: &Members| members.get(&node_id).is_some_and(|it| it.is_alive);
        let discovered = tokio::time::timeout(DISCOVERY_TIMEOUT, gossip.wait_for(is_alive)).await;
        let field = new_node_field(command);
        let initial_id = self.cluster.initial_layout.id();
        let is_foreign = |members: &Members| {
            members.get(&node_id).and_then(|it| it.layout).is_some_and(|id| id != initial_id)
        };
        match discovered {
            Ok(Ok(members)) if is_foreign(&members) => Err(BrokerError::invalid(
                field,
                "elsewhere",
                "the node belongs to another cluster; restart it with an empty data directory and with \
                 `cluster.seeds` pointing to this cluster",
            )),
            Ok(Ok(_)) => Ok(()),
            _ => Err(BrokerError::invalid(
                field,
                "unknown",
                "the node was not found in the cluster; start it and check its id with GET /v1/cluster",
            )),
        }
    }

    /// How many streams a node still has to copy, as it last reported.
    fn replicas_pending(&self, node: NodeId) -> u64 {
        if node == self.cluster.node {
            return self.coordinator.health().replicas_pending;
        }
        self.cluster.members.borrow().get(&node).map_or(0, |it| it.health.replicas_pending)
    }

    /// The leaving members that hold a change up: they do not answer, the others may lack their data, and that
    /// loss was not accepted. They may have seemed alive when they were ordered to leave.
    fn blocking_leavers(&self, layout: &Layout, placement: &Placement) -> Vec<NodeId> {
        let Some(change) = &layout.change else { return Vec::new() };
        let offline: BTreeSet<NodeId> =
            layout.leaving_nodes().filter(|node| !self.coordinator.is_up(*node)).collect();
        let is_accepted =
            self.at_risk(placement, &offline).is_subset(&self.at_risk(placement, &change.lost));
        offline.difference(&change.lost).copied().filter(|_| !is_accepted).collect()
    }

    /// The state of a change. It may combine several orders; `command` is the one that was asked for.
    fn change_state(
        &self,
        (layout, placement): (&Layout, &Placement),
        change: &LayoutTransition,
        command: LayoutCommand,
    ) -> ChangeState {
        let copiers = placement.copiers();
        let is_up = |node: &NodeId| self.coordinator.is_up(*node);
        let is_departing =
            |node: &NodeId| !layout.is_target_member(*node) || layout.may_rejoin(*node);
        let departing: BTreeSet<NodeId> = layout.member_ids().filter(is_departing).collect();
        let participants =
            layout.participants().into_iter().filter(|node| !departing.contains(node));
        let waiting_for = participants.filter_map(|node| match is_up(&node) {
            false => Some(format!("node {node} is unreachable")),
            true if copiers.contains(&node) && !change.copied.contains(&node) => {
                let data = match change.phase {
                    ChangePhase::Copy => "its new replicas",
                    ChangePhase::Joint => "recent changes",
                };
                let remaining = match self.replicas_pending(node) {
                    0 => String::new(),
                    1 => ": 1 queue or topic remaining".to_owned(),
                    remaining => format!(": {remaining} queues and topics remaining"),
                };
                Some(format!("node {node} is copying {data}{remaining}"))
            }
            true => None,
        });
        let leavers = self.blocking_leavers(layout, placement).into_iter().map(|node| {
            format!(
                "node {node} is unreachable and other replicas may lack its data; restart it, or \
                 remove it with accept_loss"
            )
        });
        let is_moving = |view: &View| {
            view.sets().len() > 1 || view.replicas().iter().any(|node| view.must_copy(*node))
        };
        let moving: Vec<_> = placement.views(ACCEPTORS).filter(is_moving).collect();
        let is_copied = |view: &&tertulia_protocol::layout::view::View| {
            let mut copiers = view.replicas().into_iter().filter(|node| view.must_copy(*node));
            change.phase == ChangePhase::Joint || copiers.all(|node| change.copied.contains(&node))
        };
        ChangeState {
            version: layout.version,
            phase: Some(change.phase),
            joining: layout.joining_nodes().collect(),
            leaving: layout.leaving_nodes().collect(),
            slots: (moving.iter().filter(is_copied).count(), moving.len()),
            waiting_for: leavers.chain(waiting_for).collect(),
            at_risk: AtRisk::new(self.at_risk(placement, &departing).into_iter().collect()),
            ..completed_state(layout, command)
        }
    }
}

/// The state of an order of which nothing is left to do.
fn completed_state(layout: &Layout, command: LayoutCommand) -> ChangeState {
    ChangeState {
        version: layout.version,
        kind: command.kind(),
        node: command.node(),
        new_node: command.joining_node().filter(|node| *node != command.node()),
        joining: Vec::new(),
        leaving: Vec::new(),
        phase: None,
        slots: (0, 0),
        waiting_for: Vec::new(),
        at_risk: AtRisk::default(),
    }
}

fn new_node_field(command: LayoutCommand) -> &'static str {
    if let LayoutCommand::Replace { .. } = command { "new_node" } else { "node" }
}

fn map_invalid_change(command: LayoutCommand, error: InvalidChange) -> BrokerError {
    let field = match error {
        InvalidChange::InProgress => return BrokerError::LayoutChangeInProgress,
        InvalidChange::NotMember | InvalidChange::LastMember => "node",
        InvalidChange::AlreadyMember | InvalidChange::FormerMember => new_node_field(command),
    };
    BrokerError::invalid(field, "invalid", error.to_string())
}

fn map_layout_error(error: &ChangeError) -> BrokerError {
    let outcome = match error {
        ChangeError::Conflict(_) => return BrokerError::LayoutChangeInProgress,
        ChangeError::NotStored(reason) => return BrokerError::Overloaded { reason },
        ChangeError::NoQuorum => Outcome::NotStored,
        ChangeError::Unknown | ChangeError::Superseded => Outcome::Unknown,
    };
    BrokerError::NotEnoughReplicas { outcome }
}
