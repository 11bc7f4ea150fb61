//! The layout: which node replicates what, and how an operator changes it.

use super::ClusterControl;
use super::layout_changes::AMEND_TRIES;
use crate::refusal::Outcome;
use crate::{BrokerResult, Caller, Refusal};
use std::collections::BTreeSet;
use std::time::Duration;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::HOMES;
use tertulia_metadata::layouts::InForce;
use tertulia_metadata::{ChangeError, Draft};
use tertulia_net::membership::Members;
use tertulia_protocol::layout::changes::{
    ChangeKind, ChangePhase, LayoutOrder, LayoutTransition, Unfit,
};
use tertulia_protocol::layout::placement::Placement;
use tertulia_protocol::layout::seats::Seats;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::quorum::covers;
use tertulia_protocol::record::{Kind as RecordKind, RecordKey, RecordState, Value};

/// How long it may take until this node hears of one that was just started.
const HEARSAY_TIME: Duration = Duration::from_secs(8);

/// Queues and topics at risk that an answer names.
pub const AT_RISK_NAMED: usize = 100;

/// The generation of the layout's record, which is created only once.
pub(crate) const ONCE: Generation = Generation([0; 16]);

/// An order, and how it is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ordered {
    /// What is to be done.
    pub order: LayoutOrder,
    /// Data that only the leaving node has may be given up.
    pub accepts_loss: bool,
    /// Only report what would happen.
    pub is_dry: bool,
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
    /// The first of them by name, like `queues/orders`: at most [`AT_RISK_NAMED`].
    pub names: Vec<String>,
}

impl AtRisk {
    fn new(mut names: Vec<String>) -> Self {
        names.sort_unstable();
        let count = names.len() as u64;
        names.truncate(AT_RISK_NAMED);
        Self { count, names }
    }
}

/// The layout as a node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutState {
    /// The version in force.
    pub seats: Seats,
    /// The change under way.
    pub change: Option<ChangeState>,
}

impl ClusterControl {
    /// The layout in force, for administrators.
    ///
    /// # Errors
    /// `Forbidden`.
    pub async fn layout(&self, by: &Caller) -> BrokerResult<LayoutState> {
        self.access.confirm_admin(by).await?;
        let now = self.coordinator.layouts().now();
        let change = now.seats.change.as_ref();
        let layout = (&now.seats, &*now.placement);
        let change = change.map(|change| self.state_of_change(layout, change, change.order));
        Ok(LayoutState { seats: now.seats.clone(), change })
    }

    /// Orders a change of the layout, for administrators. Nodes that have to keep more than before copy it
    /// by themselves; once all have, the layout is as ordered. Doing it again changes nothing.
    ///
    /// # Errors
    /// `Forbidden`, `Invalid`, `LayoutChanged`, `WouldLoseData`, `NotEnoughReplicas`.
    pub async fn change_layout(&self, by: &Caller, ordered: Ordered) -> BrokerResult<ChangeState> {
        self.access.confirm_admin(by).await?;
        let (state, is_new) = self.order_layout(ordered).await?;
        let Ordered { order, accepts_loss, .. } = ordered;
        if is_new {
            let mut detail = format!("{:?}", order.kind()).to_lowercase();
            if let LayoutOrder::Replace { new, .. } = order {
                detail += &format!(" by {new}");
            }
            if accepts_loss {
                detail += ", what only it had is given up";
            }
            by.note("change_layout", ("node", &order.node().to_string()), &detail);
        }
        Ok(state)
    }

    /// Orders a change of the layout without checking rights. Returns also whether something has changed.
    pub(crate) async fn order_layout(&self, ordered: Ordered) -> BrokerResult<(ChangeState, bool)> {
        for _ in 0..AMEND_TRIES {
            if let Some(done) = self.try_to_order(ordered).await? {
                return Ok(done);
            }
        }
        Err(Refusal::LayoutChanged)
    }

    /// `None`: the layout changed meanwhile, for example because a member has finished copying. The order
    /// has to be checked again by the new layout.
    async fn try_to_order(&self, ordered: Ordered) -> BrokerResult<Option<(ChangeState, bool)>> {
        let Ordered { order, accepts_loss, is_dry } = ordered;
        let key = RecordKey::layout();
        self.registers.confirm(&key).await.map_err(|error| refused(&error))?;
        // Read before the layout, so that any later change of the layout makes this order a conflict.
        let version = self.catalog.get(&key).map_or(0, |record| record.version);
        let now = self.coordinator.layouts().now();
        let order = self.located(order);
        // With `accepts_loss`, data that the node had only together with other leaving members that do not
        // answer is given up. Data that one of those had alone needs an order about that member.
        let has_all = |node| self.at_risk(&now.placement, &[node].into()).is_empty();
        let is_gone = |node| !self.coordinator.is_up(node) && has_all(node);
        let is_lost = |node| accepts_loss && (node == order.node() || is_gone(node));
        let next = now.seats.ordered(order, is_lost).map_err(|why| unfit(order, why))?;
        let placement = Placement::new(&next);
        let state = match &next.change {
            Some(change) => self.state_of_change((&next, &placement), change, order),
            None => done(&next, order),
        };
        if next.version == now.seats.version {
            return Ok(Some((state, false)));
        }
        self.check_nodes(&now.seats, order).await?;
        if self.located(order) != order {
            // The newcomer's zone became known only now.
            return Ok(None);
        }
        self.check_loss(&now, (&next, &placement), order)?;
        if is_dry {
            return Ok(Some((state, false)));
        }
        let draft =
            Draft { generation: ONCE, state: RecordState::Live, value: Value::Layout(next) };
        match self.registers.change(key, version, draft).await {
            Ok(_) => Ok(Some((state, true))),
            Err(ChangeError::Conflict(_)) => Ok(None),
            Err(error) => Err(refused(&error)),
        }
    }

    /// The order with the zone of the newcomer, if that has announced one.
    fn located(&self, order: LayoutOrder) -> LayoutOrder {
        let members = self.cluster.members.borrow();
        let of = |node: NodeId| members.get(&node).and_then(|member| member.zone);
        match order {
            LayoutOrder::Replace { old, new, .. } => {
                LayoutOrder::Replace { old, new, zone: of(new) }
            }
            LayoutOrder::Join { node, weight, .. } => {
                LayoutOrder::Join { node, weight, zone: of(node) }
            }
            _ => order,
        }
    }

    /// Refuses an order that would lose data, unless the loss is accepted.
    fn check_loss(
        &self,
        now: &InForce,
        (next, placement): (&Seats, &Placement),
        order: LayoutOrder,
    ) -> BrokerResult<()> {
        let Some(change) = &next.change else { return Ok(()) };
        let is_away = |node: &NodeId| !self.coordinator.is_up(*node);
        let risked_by = |gone: BTreeSet<NodeId>| self.at_risk(placement, &gone);
        let mut at_risk = risked_by(next.leavers().filter(is_away).collect());
        // What earlier orders put at risk does not count here, nor what is given up already.
        let known = risked_by(now.seats.leavers().filter(is_away).collect());
        let given_up = risked_by(change.lost.clone());
        at_risk.retain(|stream| !known.contains(stream) && !given_up.contains(stream));
        if !at_risk.is_empty() {
            return Err(Refusal::WouldLoseData(AtRisk::new(at_risk.into_iter().collect())));
        }
        let rest = |node: &NodeId| next.is_put_to_rest(*node);
        if order.kind() == ChangeKind::Rest
            && !self.at_risk(placement, &next.members().filter(rest).collect()).is_empty()
        {
            let why =
                "the other replicas may lack messages that only this node has; it cannot rest";
            return Err(Refusal::invalid("node", "only_copies", why));
        }
        Ok(())
    }

    /// The queues and topics of which some majority is entirely among these nodes: only they may have the
    /// latest data.
    fn at_risk(&self, placement: &Placement, gone: &BTreeSet<NodeId>) -> BTreeSet<String> {
        if gone.is_empty() {
            return BTreeSet::new();
        }
        let is_at_risk = |(stream, wanted): &(Generation, usize)| {
            let before = placement.view_of(*stream, *wanted).before();
            let left = before.replicas().into_iter().filter(|node| !gone.contains(node)).collect();
            !covers(&before, &left)
        };
        let all = self.catalog.copies_wanted().into_iter().filter(is_at_risk);
        let name = |(stream, _)| {
            let (key, _) = self.catalog.stream_by_generation(stream)?;
            let kind = if key.kind == RecordKind::Topic { "topics" } else { "queues" };
            Some(format!("{kind}/{}", String::from_utf8_lossy(&key.name)))
        };
        let mut at_risk: BTreeSet<String> = all.filter_map(name).collect();
        let is_lacking = |view: View| {
            let homes = view.before();
            let left = homes.replicas().into_iter().filter(|node| !gone.contains(node)).collect();
            !covers(&homes, &left)
        };
        if placement.homes().any(is_lacking) {
            at_risk.insert("users and names".to_owned());
        }
        at_risk
    }

    /// Refuses a newcomer that this node does not hear of within [`HEARSAY_TIME`], as its id is probably
    /// wrong. Refuses to drain a node that does not answer, and to put one to rest that does.
    async fn check_nodes(&self, seats: &Seats, order: LayoutOrder) -> BrokerResult<()> {
        if let LayoutOrder::Drain(node) = order
            && seats.has(node)
            && !self.coordinator.is_up(node)
        {
            let why =
                "the node does not answer, and cannot hand anything over; `remove` gives it up";
            return Err(Refusal::invalid("node", "away", why));
        }
        if let LayoutOrder::Rest(node) = order
            && !self.is_away(node)
        {
            let why = "the node answers: it would only copy everything anew";
            return Err(Refusal::invalid("node", "there", why));
        }
        let newcomer = order.newcomer().filter(|node| !seats.involves(*node));
        let Some(new) = newcomer else { return Ok(()) };
        let mut gossip = self.cluster.members.clone();
        let is_there = |members: &Members| members.get(&new).is_some_and(|it| it.is_alive);
        let heard = tokio::time::timeout(HEARSAY_TIME, gossip.wait_for(is_there)).await;
        let field = field_of_newcomer(order);
        let first = self.cluster.layout.id();
        let is_elsewhere = |members: &Members| {
            members.get(&new).and_then(|it| it.layout).is_some_and(|theirs| theirs != first)
        };
        match heard {
            Ok(Ok(members)) if is_elsewhere(&members) => Err(Refusal::invalid(
                field,
                "elsewhere",
                "the node is of a cluster of its own; start it again with an empty data folder and with \
                 cluster.seeds that name this one",
            )),
            Ok(Ok(_)) => Ok(()),
            _ => Err(Refusal::invalid(
                field,
                "unknown",
                "no such node is in the cluster; start it, and see GET /v1/cluster for its id",
            )),
        }
    }

    /// How many streams a node still has to copy, as it last reported.
    fn streams_to_copy(&self, node: NodeId) -> u64 {
        if node == self.cluster.node {
            return self.coordinator.ailments().streams_to_copy;
        }
        self.cluster.members.borrow().get(&node).map_or(0, |it| it.ailments.streams_to_copy)
    }

    /// The leaving members that hold a change up: they do not answer, the others may lack their data, and that
    /// loss was not accepted. They may have seemed alive when they were ordered to leave.
    fn awaited_leavers(&self, seats: &Seats, placement: &Placement) -> Vec<NodeId> {
        let Some(change) = &seats.change else { return Vec::new() };
        let away: BTreeSet<NodeId> =
            seats.leavers().filter(|node| !self.coordinator.is_up(*node)).collect();
        let is_accepted =
            self.at_risk(placement, &away).is_subset(&self.at_risk(placement, &change.lost));
        away.difference(&change.lost).copied().filter(|_| !is_accepted).collect()
    }

    /// The state of a change. It may combine several orders; `order` is the one that was asked for.
    fn state_of_change(
        &self,
        (seats, placement): (&Seats, &Placement),
        change: &LayoutTransition,
        order: LayoutOrder,
    ) -> ChangeState {
        let copiers = placement.copiers();
        let is_up = |node: &NodeId| self.coordinator.is_up(*node);
        let goes = |node: &NodeId| !seats.stays(*node) || seats.is_put_to_rest(*node);
        let going: BTreeSet<NodeId> = seats.members().filter(goes).collect();
        let involved = seats.involved().into_iter().filter(|node| !going.contains(node));
        let waiting_for = involved.filter_map(|node| match is_up(&node) {
            false => Some(format!("node {node} does not answer")),
            true if copiers.contains(&node) && !change.copied.contains(&node) => {
                let what = match change.phase {
                    ChangePhase::Copy => "what it is to keep",
                    ChangePhase::Joint => "what came meanwhile",
                };
                let left = match self.streams_to_copy(node) {
                    0 => String::new(),
                    1 => ": one queue or topic is left".to_owned(),
                    left => format!(": {left} queues and topics are left"),
                };
                Some(format!("node {node} copies {what}{left}"))
            }
            true => None,
        });
        let leavers = self.awaited_leavers(seats, placement).into_iter().map(|node| {
            format!(
                "node {node} does not answer, and the others may lack its data: start it again, or \
                 remove it with accept_loss"
            )
        });
        let moves = |view: &View| {
            view.sets().len() > 1 || view.replicas().iter().any(|node| view.has_to_copy(*node))
        };
        let moving: Vec<_> = placement.views(HOMES).filter(moves).collect();
        let is_copied = |view: &&tertulia_protocol::layout::view::View| {
            let mut copiers = view.replicas().into_iter().filter(|node| view.has_to_copy(*node));
            change.phase == ChangePhase::Joint || copiers.all(|node| change.copied.contains(&node))
        };
        ChangeState {
            version: seats.version,
            phase: Some(change.phase),
            joining: seats.newcomers().collect(),
            leaving: seats.leavers().collect(),
            slots: (moving.iter().filter(is_copied).count(), moving.len()),
            waiting_for: leavers.chain(waiting_for).collect(),
            at_risk: AtRisk::new(self.at_risk(placement, &going).into_iter().collect()),
            ..done(seats, order)
        }
    }
}

/// The state of an order of which nothing is left to do.
fn done(seats: &Seats, order: LayoutOrder) -> ChangeState {
    ChangeState {
        version: seats.version,
        kind: order.kind(),
        node: order.node(),
        new_node: order.newcomer().filter(|node| *node != order.node()),
        joining: Vec::new(),
        leaving: Vec::new(),
        phase: None,
        slots: (0, 0),
        waiting_for: Vec::new(),
        at_risk: AtRisk::default(),
    }
}

fn field_of_newcomer(order: LayoutOrder) -> &'static str {
    if let LayoutOrder::Replace { .. } = order { "new_node" } else { "node" }
}

fn unfit(order: LayoutOrder, why: Unfit) -> Refusal {
    let field = match why {
        Unfit::UnderWay => return Refusal::LayoutChanged,
        Unfit::NoMember | Unfit::Last => "node",
        Unfit::Member | Unfit::Past => field_of_newcomer(order),
    };
    Refusal::invalid(field, "unfit", why.to_string())
}

fn refused(error: &ChangeError) -> Refusal {
    let outcome = match error {
        ChangeError::Conflict(_) => return Refusal::LayoutChanged,
        ChangeError::NotStored(why) => return Refusal::Overloaded { why },
        ChangeError::NoQuorum => Outcome::NotStored,
        ChangeError::Unknown | ChangeError::Overtaken => Outcome::Unknown,
    };
    Refusal::NotEnoughReplicas { outcome }
}
