//! A view: the replicas of a slot under the layout in force; during a change, the old and the new set.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::ids::NodeId;

/// Names a view on the wire: every vote carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ViewId {
    /// The newest layout version in it.
    pub version: u64,
    /// The first 64 bits of that layout's hash: two layouts of one version never mix [R50].
    pub hash: u64,
}

impl ViewId {
    /// The view of a node that may not vote. No layout has version 0.
    pub const NONE: Self = Self { version: 0, hash: 0 };
}

/// The replicas of a stream: during a change of the layout, the old set and the new one. Requests go to all
/// of them; a quorum needs a majority of each set that decides [R48].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    id: ViewId,
    /// The replica sets, each in preference order; none is empty. Shared, as every operation has the view.
    sets: Arc<[Vec<NodeId>]>,
    /// How many of the sets decide, from the first on: at least one.
    deciding_count: usize,
    /// A replica that returns from rest, and whether it is to stay: if so, it still has to copy what the
    /// other replicas have.
    rejoining: Option<(NodeId, bool)>,
}

impl View {
    /// A view of the given replica sets, all of which decide.
    ///
    /// # Panics
    /// When there is no set, or a set without replicas.
    #[must_use]
    pub fn new(id: ViewId, sets: Vec<Vec<NodeId>>) -> Self {
        assert!(
            !sets.is_empty() && sets.iter().all(|s| !s.is_empty()),
            "a view must have replicas"
        );
        Self { id, deciding_count: sets.len(), sets: sets.into(), rejoining: None }
    }

    /// The view with a replica that returns from rest. `will_stay`: it still has to copy from the others.
    #[must_use]
    pub fn with_rejoining(self, node: NodeId, will_stay: bool) -> Self {
        Self { rejoining: Some((node, will_stay)), ..self }
    }

    /// The view in which the old set decides alone. The new replicas are asked too, but no quorum needs them.
    #[must_use]
    pub fn decided_by_old_set(self) -> Self {
        Self { deciding_count: 1, ..self }
    }

    /// The view where all sets decide.
    #[must_use]
    pub fn decided_by_all(self) -> Self {
        Self { deciding_count: self.sets.len(), ..self }
    }

    /// The view's name on the wire.
    #[must_use]
    pub fn id(&self) -> ViewId {
        self.id
    }

    /// The replica sets: the current one and, during a change, the next one if it differs.
    #[must_use]
    pub fn sets(&self) -> &[Vec<NodeId>] {
        &self.sets
    }

    /// The sets of which a quorum needs a majority each.
    #[must_use]
    pub fn deciding_sets(&self) -> &[Vec<NodeId>] {
        &self.sets[..self.deciding_count]
    }

    /// All replicas once, in preference order: the current ones first.
    #[must_use]
    pub fn replicas(&self) -> Vec<NodeId> {
        let mut replicas = self.sets[0].clone();
        for node in self.sets[1..].iter().flatten() {
            if !replicas.contains(node) {
                replicas.push(*node);
            }
        }
        replicas
    }

    /// The view with the old set alone: a read quorum of it knows all that was decided before the change.
    #[must_use]
    pub fn old_set_only(&self) -> Self {
        Self { sets: Arc::new([self.sets[0].clone()]), deciding_count: 1, ..self.clone() }
    }

    /// Whether a node is a replica, in the old set or in the new one.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.sets.iter().any(|set| set.contains(&node))
    }

    /// Whether a node becomes a replica only by the change that is under way.
    #[must_use]
    pub fn is_new(&self, node: NodeId) -> bool {
        !self.sets[0].contains(&node) && self.contains(node)
    }

    /// Whether a node is a replica that returns from rest.
    #[must_use]
    pub fn is_rejoining(&self, node: NodeId) -> bool {
        self.rejoining.is_some_and(|(rejoining, _)| rejoining == node)
    }

    /// Whether a node has to copy something before the change that is under way can end: it is new, or
    /// returns from rest, or the number of replicas shrinks. In the last case a message may be left with a
    /// single copy, because its other copies were on the leaving replicas.
    #[must_use]
    pub fn must_copy(&self, node: NodeId) -> bool {
        let next = self.sets.last().filter(|_| self.sets.len() > 1);
        let shrinks = |next: &Vec<NodeId>| next.len() < self.sets[0].len() && next.contains(&node);
        self.is_new(node) || self.rejoining == Some((node, true)) || next.is_some_and(shrinks)
    }
}
