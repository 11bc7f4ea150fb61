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
use super::members::Layout;
use super::view::ViewId;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::NodeId;
use tertulia_base::names::Zone;

/// A place among the members. Persisted: never changes its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// The node that has the seat.
    pub node: NodeId,
    /// The layout version that called the node; 1: it is one of the founders.
    pub since: u64,
    /// The seat's share of the data, relative to the other seats: 1 to [`WEIGHT_MAX`].
    ///
    /// [`WEIGHT_MAX`]: tertulia_base::limits::WEIGHT_MAX
    pub weight: u8,
    /// Whether the node rests: it replicates no stream for now.
    pub rests: bool,
    /// The layout version since which the node returns from rest; 0: it does not. `rests` holds until it has
    /// copied what it is to keep.
    pub returns: u64,
    /// The zone of the node's machine; `None`: it names none.
    pub zone: Option<Zone>,
}

impl Seat {
    /// A seat of a node that replicates what the layout gives it.
    #[must_use]
    pub fn new(node: NodeId, since: u64, weight: u8, zone: Option<Zone>) -> Self {
        Self { node, since, weight, rests: false, returns: 0, zone }
    }
}

/// One version of the layout. Persisted and sent to every node: never changes its fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seats {
    /// Rises by one with every step of a change.
    pub version: u64,
    /// How many placement slots there are; fixed by the first version.
    pub slots: u16,
    /// The seats, by name.
    pub seats: BTreeMap<NodeId, Seat>,
    /// The change under way.
    pub change: Option<LayoutTransition>,
    /// Nodes that once had a seat. They never get one again, because their data is outdated [R15].
    pub past: BTreeSet<NodeId>,
    /// The last version in which members with lost disks were given up; 0: none were.
    pub gave_up: u64,
}

/// More lease counters than are ever drawn between two versions of the layout. A million times this number
/// still fits into the integers of JSON.
const COUNTERS: u64 = 1 << 32;

impl Seats {
    /// The first version, with which the cluster was founded.
    #[must_use]
    pub fn first(layout: &Layout) -> Self {
        let seat = |node: &NodeId| (*node, Seat::new(*node, 1, 1, None));
        Self {
            version: layout.version,
            slots: layout.slots,
            seats: layout.members.iter().map(seat).collect(),
            change: None,
            past: BTreeSet::new(),
            gave_up: 0,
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
            let members = self.members().collect();
            return Layout { version: 1, slots: self.slots, members }.id();
        }
        let mut named = self.clone();
        if let Some(change) = &mut named.change {
            change.copied.clear();
        }
        let bytes = postcard::to_stdvec(&named).expect("a layout always encodes");
        let hash: [u8; 32] = Sha256::digest(&bytes).into();
        let hash = u64::from_be_bytes(hash[..8].try_into().expect("eight of 32 bytes"));
        ViewId { version: self.version, hash }
    }

    /// The least counter (fencing token) that a lease may get. Members that were given up may have granted
    /// greater ones that no other replica knows, and fences only rise [R24].
    #[must_use]
    pub fn first_counter(&self) -> u64 {
        self.gave_up.saturating_mul(COUNTERS).max(1)
    }

    /// The nodes that have a seat: they vote on the next layout.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.seats.values().map(|seat| seat.node)
    }

    /// The number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        self.seats.len()
    }

    /// Whether there is no member, which is never so.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.seats.is_empty()
    }

    /// The seat of a node.
    #[must_use]
    pub fn seat_of(&self, node: NodeId) -> Option<&Seat> {
        self.seats.values().find(|seat| seat.node == node)
    }

    /// Whether a node has a seat.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.seat_of(node).is_some()
    }

    /// Whether no change is under way and no member rests.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.change.is_none() && !self.seats.values().any(|seat| seat.rests)
    }

    /// The members that rest: they replicate no stream for now.
    #[must_use]
    pub fn resting(&self) -> BTreeSet<NodeId> {
        self.seats.values().filter(|seat| seat.rests).map(|seat| seat.node).collect()
    }

    /// The resting member that is back, and still has to copy what it is to keep.
    #[must_use]
    pub fn returning(&self) -> Option<NodeId> {
        self.seats.values().find(|seat| seat.returns > 0).map(|seat| seat.node)
    }

    /// The seats after the change that is under way; without one, the current seats.
    #[must_use]
    pub fn goal(&self) -> &BTreeMap<NodeId, Seat> {
        self.change.as_ref().map_or(&self.seats, |change| &change.seats)
    }

    /// The nodes that are about to get a first seat.
    pub fn newcomers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.goal().values().map(|seat| seat.node).filter(|node| !self.has(*node))
    }

    /// Whether a node is about to get a first seat.
    #[must_use]
    pub fn comes(&self, node: NodeId) -> bool {
        self.newcomers().any(|newcomer| newcomer == node)
    }

    /// The members that are about to lose their seat.
    pub fn leavers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members().filter(|node| !self.stays(*node))
    }

    /// Whether a node will have a seat once the change under way is done.
    #[must_use]
    pub fn stays(&self, node: NodeId) -> bool {
        self.goal().values().any(|seat| seat.node == node)
    }

    /// Whether a node is a member or about to be one: such a node has to learn each layout that is decided.
    #[must_use]
    pub fn involves(&self, node: NodeId) -> bool {
        self.has(node) || self.stays(node)
    }

    /// Whether a member rests or is about to, and may order its return once it is back. A member that rests
    /// already has to wait for the end of any other change.
    #[must_use]
    pub fn is_put_to_rest(&self, node: NodeId) -> bool {
        let rests = |seats: &BTreeMap<NodeId, Seat>| {
            seats.values().any(|seat| seat.node == node && seat.rests)
        };
        match &self.change {
            Some(change) => {
                let is_back = self.returning() == Some(node);
                rests(&change.seats) && (is_back || !rests(&self.seats))
            }
            None => rests(&self.seats),
        }
    }

    /// The members and the nodes that are about to be members.
    #[must_use]
    pub fn involved(&self) -> BTreeSet<NodeId> {
        self.members().chain(self.newcomers()).collect()
    }
}
