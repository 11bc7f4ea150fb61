//! Types for the cluster layout and for changes to it.

use super::non_null;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use tertulia_base::ids::NodeId;
use tertulia_base::limits::WEIGHT_MAX;
use tertulia_broker::cluster::layout::{ChangeRequest, ChangeState, LayoutState};
use tertulia_protocol::layout::changes::{ChangeKind, ChangePhase, LayoutCommand};
use tertulia_protocol::layout::versions::LayoutMember;

/// The cluster layout: the nodes that are members and store replicas.
#[derive(Debug, Object, Serialize)]
pub struct LayoutView {
    /// The layout version. It is 1 when the cluster bootstraps and increases with each step of a
    /// layout change.
    pub version: i64,
    /// The number of members that store each item of cluster metadata. In a smaller cluster, every
    /// member stores it. Queues and topics have their own `replicas` setting.
    pub replicas: i32,
    /// The number of slots that data is partitioned into. Each slot ranks the members in its own
    /// order, which determines where its replicas are placed.
    pub slots: i32,
    /// The members of the cluster.
    pub members: Vec<LayoutMemberView>,
    /// The layout change in progress, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<LayoutChange>,
}

/// A member of the layout.
#[derive(Debug, Object, Serialize)]
pub struct LayoutMemberView {
    /// The node id.
    pub node: String,
    /// The node's zone (`cluster.zone`), or an empty string if none is set. Replicas are spread
    /// across zones.
    pub zone: String,
    /// The member's relative share of the data. A member with weight 2 stores twice as much as a
    /// member with weight 1.
    pub weight: i32,
    /// Whether the member is excluded from placement because it was offline for too long. The
    /// remaining members store all replicas. When the member returns, it stays excluded until it
    /// has copied its share of the data.
    pub excluded: bool,
}

/// The type of a layout change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum LayoutChangeKind {
    /// Replaces `node` with `new_node`.
    Replace,
    /// Adds `node` as a member. Cancels a pending departure of `node`.
    Join,
    /// Moves all data off `node`, then removes it. Cancels a pending join of `node`.
    Drain,
    /// Removes a lost `node` without a replacement. The remaining members re-replicate its data.
    Remove,
    /// Sets the `weight` of `node`, and applies any change to its `cluster.zone`.
    SetWeight,
    /// Excludes an offline `node` from placement until it returns and catches up. This happens
    /// automatically after 15 minutes.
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

/// A request to change the layout. If a change is already in progress, the request is merged into
/// it, or rejected if it cannot be merged.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LayoutChangeRequest {
    /// The type of change.
    pub kind: LayoutChangeKind,
    /// The id of the node to add, replace, drain, remove, exclude or reweight.
    pub node: String,
    /// The id of the replacement node, which must be running and must not be a member. Required for
    /// `replace` and not allowed otherwise.
    #[serde(default, deserialize_with = "non_null")]
    pub new_node: Option<String>,
    /// The node's relative share of the data. Required for `set_weight`, optional for `join`
    /// (default: 1) and not allowed otherwise.
    #[serde(default, deserialize_with = "non_null")]
    pub weight: Option<i32>,
    /// Whether to accept the loss of messages that are stored only on `node` and on other lost
    /// members that are leaving. Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub accept_loss: Option<bool>,
    /// Whether to preview the change without applying it. Default: false.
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
    /// Converts the request to the broker's type. The node ids must already be validated.
    pub fn to_change_request(&self) -> ChangeRequest {
        let parse_id = |text| NodeId::parse(text).unwrap_or(NodeId(0));
        let node = parse_id(&self.node);
        let new_id = self.new_node.as_deref().map_or(NodeId(0), parse_id);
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

/// The status of a layout change.
#[derive(Debug, Object, Serialize)]
pub struct LayoutChange {
    /// The layout version at which the change starts.
    pub version: i64,
    /// The type of the most recent request in this change.
    pub kind: LayoutChangeKind,
    /// The id of the node in the most recent request.
    pub node: String,
    /// The id of the replacement node. Present only for `replace`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_node: Option<String>,
    /// The ids of all nodes that this change adds.
    pub joining: Vec<String>,
    /// The ids of all members that this change removes.
    pub leaving: Vec<String>,
    /// The current phase. `copy`: nodes copy their newly assigned data while the previous members
    /// keep serving requests. `joint`: for a few seconds, each operation needs a majority of both
    /// the old and the new replicas. `done`: the change is complete. New values may be added.
    pub phase: String,
    /// The number of slots that have been fully copied.
    pub slots_done: i32,
    /// The number of slots that this change reassigns.
    pub slots_total: i32,
    /// Human-readable descriptions of the nodes that the change is waiting for, including how many
    /// queues and topics each node still has to copy.
    pub waiting_for: Vec<String>,
    /// The number of queues and topics with a majority of their replicas on leaving or excluded
    /// members. If those members are lost, the most recent messages may be lost.
    pub at_risk_count: i64,
    /// The first 100 at-risk resources in name order, such as `queues/orders`. The entry
    /// `metadata` represents the cluster metadata.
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
