//! Who replicates what, and how that changes.

use super::non_null;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use tertulia_base::ids::NodeId;
use tertulia_base::limits::WEIGHT_MAX;
use tertulia_broker::cluster::layout::{ChangeRequest, ChangeState, LayoutState};
use tertulia_protocol::layout::changes::{ChangeKind, ChangePhase, LayoutCommand};
use tertulia_protocol::layout::versions::LayoutMember;

/// The layout: which nodes are members, and keep copies.
#[derive(Debug, Object, Serialize)]
pub struct LayoutView {
    /// Rises with each step of each change; 1: as the cluster was born.
    pub version: i64,
    /// Copies of everything named, where there are as many members. Queues and topics have their own
    /// number of `replicas`.
    pub replicas: i32,
    /// Parts into which everything is divided; each has its own order of members.
    pub slots: i32,
    /// The members.
    pub members: Vec<LayoutMemberView>,
    /// The change under way; absent: there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<LayoutChange>,
}

/// A member of the layout.
#[derive(Debug, Object, Serialize)]
pub struct LayoutMemberView {
    /// Its id.
    pub node: String,
    /// Where its machine stands (`cluster.zone`); empty if it does not say. Copies are spread over zones.
    pub zone: String,
    /// How much of everything it keeps, beside the others: with 2 twice as much as with 1.
    pub weight: i32,
    /// Whether it was away for so long that the others keep all copies. Once it is back it copies its
    /// share anew, and rests until that is done.
    pub excluded: bool,
}

/// A kind of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum LayoutChangeKind {
    /// `new_node` takes the place of `node`.
    Replace,
    /// `node` becomes one more member. If it is about to leave, it stays.
    Join,
    /// `node` hands over all it has, and leaves. If it is only about to be a member, it does not come.
    Drain,
    /// `node` is lost, and nobody takes its place: the others copy from each other what it had.
    Remove,
    /// `node` gets more or less of everything (`weight`), or its `cluster.zone` has changed.
    SetWeight,
    /// `node` is away: the others keep all copies until it is back, and copies its share anew. After 15
    /// minutes that happens by itself.
    Exclude,
}

impl From<ChangeKind> for LayoutChangeKind {
    fn from(kind: ChangeKind) -> Self {
        match kind {
            ChangeKind::Replace => Self::Replace,
            ChangeKind::Join => Self::Join,
            ChangeKind::Drain => Self::Drain,
            ChangeKind::Remove => Self::Remove,
            ChangeKind::SetWeight => Self::SetWeight,
            ChangeKind::Exclude => Self::Exclude,
        }
    }
}

/// An order to change the layout. During a change it becomes part of that change, or is refused if it has to wait.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LayoutChangeRequest {
    /// The kind of change.
    pub kind: LayoutChangeKind,
    /// The id of the node that comes or leaves, or gets another weight.
    pub node: String,
    /// With `replace`: the id of the node that takes the place of `node`: one that runs and is no member.
    #[serde(default, deserialize_with = "non_null")]
    pub new_node: Option<String>,
    /// With `weights`, and with `join` if it is not 1: how much of everything `node` keeps, beside the
    /// others.
    #[serde(default, deserialize_with = "non_null")]
    pub weight: Option<i32>,
    /// Whether messages may be given up that only `node` had, or it and other lost members that leave.
    /// Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub accept_loss: Option<bool>,
    /// Only tell what would happen. Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub dry_run: Option<bool>,
}

impl Validate for LayoutChangeRequest {
    const BOUNDS: &'static [Bound] = &[
        bound("node", Constraint::NodeId),
        bound("new_node", Constraint::NodeId),
        bound("weight", Constraint::Number(1, WEIGHT_MAX as i64)),
    ];

    fn validate(&self, violations: &mut Violations) {
        use LayoutChangeKind::{Join, Replace, SetWeight};
        violations.check_text::<Self>("node", Some(&self.node));
        violations.check_text::<Self>("new_node", self.new_node.as_deref());
        violations.check_number::<Self>("weight", self.weight);
        match (self.kind == Replace, self.new_node.is_some()) {
            (true, false) => {
                violations.add("new_node", "required when kind is `replace`", "missing");
            }
            (false, true) => {
                violations.add("new_node", "allowed only when kind is `replace`", "unexpected")
            }
            _ => {}
        }
        match (self.kind, self.weight) {
            (SetWeight, None) => {
                violations.add("weight", "required when kind is `set_weight`", "missing")
            }
            (SetWeight | Join, _) | (_, None) => {}
            _ => violations.add(
                "weight",
                "allowed only when kind is `set_weight` or `join`",
                "unexpected",
            ),
        }
    }
}

impl LayoutChangeRequest {
    /// The order. Ids were checked before.
    #[must_use]
    pub fn to_change_request(&self) -> ChangeRequest {
        let parse_id = |text| NodeId::parse(text).unwrap_or(NodeId(0));
        let (node, new_id) =
            (parse_id(&self.node), self.new_node.as_deref().map_or(NodeId(0), parse_id));
        let weight = self.weight.and_then(|weight| u8::try_from(weight).ok()).unwrap_or(1);
        let command = match self.kind {
            LayoutChangeKind::Replace => {
                LayoutCommand::Replace { old: node, new: new_id, zone: None }
            }
            LayoutChangeKind::Join => LayoutCommand::Join { node, weight, zone: None },
            LayoutChangeKind::Drain => LayoutCommand::Drain(node),
            LayoutChangeKind::Remove => LayoutCommand::Remove(node),
            LayoutChangeKind::SetWeight => LayoutCommand::SetWeight { node, weight },
            LayoutChangeKind::Exclude => LayoutCommand::Exclude(node),
        };
        ChangeRequest {
            command,
            accept_loss: self.accept_loss.unwrap_or(false),
            is_dry_run: self.dry_run.unwrap_or(false),
        }
    }
}

/// A change of the layout.
#[derive(Debug, Object, Serialize)]
pub struct LayoutChange {
    /// The version of the layout that it begins with.
    pub version: i64,
    /// What was ordered last.
    pub kind: LayoutChangeKind,
    /// The node that the last order named.
    pub node: String,
    /// With `replace`: who comes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_node: Option<String>,
    /// All nodes that come by this change.
    pub joining: Vec<String>,
    /// All members that leave by it.
    pub leaving: Vec<String>,
    /// `copy`: whoever is to keep more copies that, and the members as they were go on by themselves;
    /// `switch`: for some seconds the members before and after decide together; `done`: the layout is as
    /// ordered. More may come.
    pub phase: String,
    /// Slots of which everything is copied.
    pub slots_done: i32,
    /// Slots that others are to keep.
    pub slots_total: i32,
    /// Who is in the way, in words, and how many queues and topics that node still has to copy.
    pub waiting_for: Vec<String>,
    /// How many queues and topics have most of their copies on members that leave or rest. If these members are
    /// lost, the latest messages may be lost.
    pub at_risk_count: i64,
    /// The first 100 of these by name, like `queues/orders`; `users and names` stands for all else.
    pub at_risk: Vec<String>,
}

impl From<ChangeState> for LayoutChange {
    fn from(state: ChangeState) -> Self {
        let to_i32 = |count| i32::try_from(count).unwrap_or(i32::MAX);
        let ids = |nodes: Vec<NodeId>| nodes.iter().map(NodeId::to_string).collect();
        Self {
            version: i64::try_from(state.version).unwrap_or(i64::MAX),
            kind: state.kind.into(),
            node: state.node.to_string(),
            new_node: state.new_node.map(|node| node.to_string()),
            joining: ids(state.joining),
            leaving: ids(state.leaving),
            phase: match state.phase {
                Some(ChangePhase::Copy) => "copy",
                Some(ChangePhase::Joint) => "joint",
                None => "done",
            }
            .to_owned(),
            slots_done: to_i32(state.slots.0),
            slots_total: to_i32(state.slots.1),
            waiting_for: state.waiting_for,
            at_risk_count: i64::try_from(state.at_risk.count).unwrap_or(i64::MAX),
            at_risk: state.at_risk.names,
        }
    }
}

impl From<LayoutState> for LayoutView {
    fn from(state: LayoutState) -> Self {
        let member_view = |member: &LayoutMember| LayoutMemberView {
            node: member.node.to_string(),
            zone: member.zone.map(|zone| zone.to_string()).unwrap_or_default(),
            weight: member.weight.into(),
            excluded: member.is_excluded,
        };
        Self {
            version: i64::try_from(state.layout.version).unwrap_or(i64::MAX),
            replicas: i32::try_from(tertulia_base::limits::ACCEPTORS).unwrap_or(i32::MAX),
            slots: i32::from(state.layout.slots),
            members: state.layout.members.values().map(member_view).collect(),
            change: state.change.map(Into::into),
        }
    }
}
