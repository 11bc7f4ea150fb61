//! The layout and its changes: which node has which seat, now and after the change.
//!
//! Placement hashes seats, not nodes: a node that takes over a seat gets exactly the data of the node before
//! it, and nothing else moves. A seat is named after its first node.
//!
//! A change takes several versions of the layout, each decided by a majority [R50]. First the old replicas
//! decide alone while the new ones copy. Then every operation needs a majority of the old *and* of the new
//! replicas [R48]. The ordered layout follows once each new replica has all that any majority of the old ones
//! may have decided [R2].
//!
//! A member that is away for long rests: it keeps its seat and its vote on records, but replicates no stream.
//! Other members take over its copies, so no replica has to remember what it may have missed [F1]. When it
//! returns, it removes what the others may have forgotten since, and copies the rest. If the others are an
//! even number of replicas and fewer than wanted, it counts as a replica at once: a majority stays as large
//! as before, so each one with it includes another replica that knows what was decided without it.

use super::changes::LayoutTransition;
use super::members::InitialLayout;
use super::view::ViewId;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::NodeId;
use tertulia_base::names::Zone;

/// A place among the members. Persisted: never changes its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutMember {
    /// The node that has the seat.
    pub node: NodeId,
    /// The layout version that called the node; 1: it is one of the founders.
    pub since: u64,
    /// The seat's share of the data, relative to the other seats: 1 to [`WEIGHT_MAX`].
    ///
    /// [`WEIGHT_MAX`]: tertulia_base::limits::WEIGHT_MAX
    pub weight: u8,
    /// Whether the node rests: it replicates no stream for now.
    pub is_excluded: bool,
    /// The layout version since which the node returns from rest; 0: it does not. `is_excluded_in` holds until it has
    /// copied what it is to keep.
    pub rejoining_since: u64,
    /// The zone of the node's machine; `None`: it names none.
    pub zone: Option<Zone>,
}

impl LayoutMember {
    /// A seat of a node that replicates what the layout gives it.
    #[must_use]
    pub fn new(node: NodeId, since: u64, weight: u8, zone: Option<Zone>) -> Self {
        Self { node, since, weight, is_excluded: false, rejoining_since: 0, zone }
    }
}

/// One version of the layout. Persisted and sent to every node: never changes its fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Rises by one with every step of a change.
    pub version: u64,
    /// How many placement slots there are; fixed by the first version.
    pub slots: u16,
    /// The seats, by name.
    pub members: BTreeMap<NodeId, LayoutMember>,
    /// The change under way.
    pub change: Option<LayoutTransition>,
    /// Nodes that once had a seat. They never get one again, because their data is outdated [R15].
    pub former_members: BTreeSet<NodeId>,
    /// The last version in which members with lost disks were given up; 0: none were.
    pub last_loss_version: u64,
}

/// More lease counters than are ever drawn between two versions of the layout. A million times this number
/// still fits into the integers of JSON.
const COUNTERS_PER_VERSION: u64 = 1 << 32;

impl Layout {
    /// The first version, with which the cluster was founded.
    #[must_use]
    pub fn initial(layout: &InitialLayout) -> Self {
        let member = |node: &NodeId| (*node, LayoutMember::new(*node, 1, 1, None));
        Self {
            version: layout.version,
            slots: layout.slots,
            members: layout.members.iter().map(member).collect(),
            change: None,
            former_members: BTreeSet::new(),
            last_loss_version: 0,
        }
    }

    /// The layout's name on the wire. It does not depend on which nodes have copied so far.
    ///
    /// # Panics
    /// Never: a layout always encodes.
    #[must_use]
    pub fn id(&self) -> ViewId {
        if self.version == 1 {
            // The first version is named by the hash of its `Layout`.
            let members = self.member_ids().collect();
            return InitialLayout { version: 1, slots: self.slots, members }.id();
        }
        let mut normalized = self.clone();
        if let Some(change) = &mut normalized.change {
            change.copied.clear();
        }
        let bytes = postcard::to_stdvec(&normalized).expect("a layout always encodes");
        let hash: [u8; 32] = Sha256::digest(&bytes).into();
        let hash = u64::from_be_bytes(
            hash[..8].try_into().expect("a SHA-256 digest has at least 8 bytes"),
        );
        ViewId { version: self.version, hash }
    }

    /// The least counter (fencing token) that a lease may get. Members that were given up may have granted
    /// greater ones that no other replica knows, and fences only rise [R24].
    #[must_use]
    pub fn min_counter(&self) -> u64 {
        self.last_loss_version.saturating_mul(COUNTERS_PER_VERSION).max(1)
    }

    /// The nodes that have a seat: they vote on the next layout.
    pub fn member_ids(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.values().map(|member| member.node)
    }

    /// The number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether there is no member, which is never so.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// The seat of a node.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&LayoutMember> {
        self.members.values().find(|member| member.node == node)
    }

    /// Whether a node has a seat.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.member(node).is_some()
    }

    /// Whether no change is under way and no member rests.
    #[must_use]
    pub fn is_stable(&self) -> bool {
        self.change.is_none() && !self.members.values().any(|member| member.is_excluded)
    }

    /// The members that rest: they replicate no stream for now.
    #[must_use]
    pub fn excluded(&self) -> BTreeSet<NodeId> {
        self.members
            .values()
            .filter(|member| member.is_excluded)
            .map(|member| member.node)
            .collect()
    }

    /// The resting member that is back, and still has to copy what it is to keep.
    #[must_use]
    pub fn rejoining(&self) -> Option<NodeId> {
        self.members.values().find(|member| member.rejoining_since > 0).map(|member| member.node)
    }

    /// The seats after the change that is under way; without one, the current seats.
    #[must_use]
    pub fn target_members(&self) -> &BTreeMap<NodeId, LayoutMember> {
        self.change.as_ref().map_or(&self.members, |change| &change.members)
    }

    /// The nodes that are about to get a first seat.
    pub fn joining_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.target_members()
            .values()
            .map(|member| member.node)
            .filter(|node| !self.is_member(*node))
    }

    /// Whether a node is about to get a first seat.
    #[must_use]
    pub fn is_joining(&self, node: NodeId) -> bool {
        self.joining_nodes().any(|joining| joining == node)
    }

    /// The members that are about to lose their seat.
    pub fn leaving_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.member_ids().filter(|node| !self.is_target_member(*node))
    }

    /// Whether a node will have a seat once the change under way is done.
    #[must_use]
    pub fn is_target_member(&self, node: NodeId) -> bool {
        self.target_members().values().any(|member| member.node == node)
    }

    /// Whether a node is a member or about to be one: such a node has to learn each layout that is decided.
    #[must_use]
    pub fn is_participant(&self, node: NodeId) -> bool {
        self.is_member(node) || self.is_target_member(node)
    }

    /// Whether a member rests or is about to, and may order its return once it is back. A member that rests
    /// already has to wait for the end of any other change.
    #[must_use]
    pub fn may_rejoin(&self, node: NodeId) -> bool {
        let is_excluded_in = |members: &BTreeMap<NodeId, LayoutMember>| {
            members.values().any(|member| member.node == node && member.is_excluded)
        };
        match &self.change {
            Some(change) => {
                let is_rejoining = self.rejoining() == Some(node);
                is_excluded_in(&change.members) && (is_rejoining || !is_excluded_in(&self.members))
            }
            None => is_excluded_in(&self.members),
        }
    }

    /// The members and the nodes that are about to be members.
    #[must_use]
    pub fn participants(&self) -> BTreeSet<NodeId> {
        self.member_ids().chain(self.joining_nodes()).collect()
    }
}
