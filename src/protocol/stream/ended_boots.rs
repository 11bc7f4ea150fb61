//! Forgetting the earlier boots of nodes [F16].
//!
//! Each boot of a node that sends to a stream begins numbers of its own, and a stream that exists for years
//! would remember every boot. A boot can be forgotten when none of its messages can arrive any more and
//! none is left: *every* replica has seen a later boot, and so refuses messages of this one [R17]; and
//! *none* has one open. A replica that gets one by repair after it was asked gets it from a replica that
//! had it open, and that settled it before it reported to have none.

use super::Stream;
use crate::crdt::context::DotSet;
use crate::crdt::dot::Origin;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{Boot, LinkId, NodeId};

/// The link and hop by which copies came; `None`: minted messages, which are no copies.
pub type CopyPath = Option<(LinkId, u8)>;

/// What a replica remembers of one node's boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remembered {
    /// The first boot whose numbers are still remembered.
    pub first: Boot,
    /// The last boot seen.
    pub last: Boot,
    /// The first boot with an open message.
    pub open: Option<Boot>,
}

/// What a replica remembers of the boots of all nodes, for one [`CopyPath`].
pub type Lives = BTreeMap<NodeId, Remembered>;

/// The last boot of each node that can be forgotten, as no message of it is left or can arrive. `told`: the
/// reports of all replicas.
#[must_use]
pub fn ended(told: &[Lives]) -> BTreeMap<NodeId, Boot> {
    let nodes: BTreeSet<NodeId> = told.iter().flat_map(|lives| lives.keys().copied()).collect();
    let last = |node: NodeId| {
        let all: Option<Vec<&Remembered>> = told.iter().map(|lives| lives.get(&node)).collect();
        let next = all?.into_iter().map(|it| it.open.map_or(it.last, |open| open.min(it.last)));
        Some((node, before(next.min()?)?))
    };
    nodes.into_iter().filter_map(last).collect()
}

/// The last boot of each node whose copies the target of a link can forget. `ended`: the boots that ended
/// in the link's source, which sends no more copies of their messages.
#[must_use]
pub fn ended_copies(ended: &BTreeMap<NodeId, Boot>, told: &[Lives]) -> BTreeMap<NodeId, Boot> {
    let last = |(node, boot): (&NodeId, &Boot)| {
        let open = told.iter().filter_map(|lives| lives.get(node)?.open).min();
        let last = open.map_or(Some(*boot), |open| Some(before(open)?.min(*boot)))?;
        Some((*node, last))
    };
    ended.iter().filter_map(last).collect()
}

fn before(boot: Boot) -> Option<Boot> {
    boot.0.checked_sub(1).filter(|boot| *boot > 0).map(Boot)
}

/// The ended boots that the replicas are to forget: those of which some replica still remembers numbers.
#[must_use]
pub fn farewell(route: CopyPath, ended: &BTreeMap<NodeId, Boot>, told: &[Lives]) -> DotSet {
    let mut over = DotSet::new();
    for (node, boot) in ended {
        if told.iter().any(|lives| lives.get(node).is_some_and(|it| it.first <= *boot)) {
            over.end(Origin { route, node: *node, boot: *boot });
        }
    }
    over
}

impl Stream {
    /// What this replica remembers of the nodes' boots.
    #[must_use]
    pub fn lives(&self, route: CopyPath) -> Lives {
        let mut lives = Lives::new();
        for Origin { node, boot, .. } in self.context.origins().filter(|it| it.route == route) {
            // Rising by node and boot.
            let new = Remembered { first: boot, last: boot, open: None };
            lives.entry(node).or_insert(new).last = boot;
        }
        for reader in self.readers.values() {
            for Origin { node, boot, .. } in reader.open.origins().filter(|it| it.route == route) {
                if let Some(known) = lives.get_mut(&node) {
                    known.open = Some(known.open.map_or(boot, |open| open.min(boot)));
                }
            }
        }
        lives
    }

    /// Whether any boot was ended.
    #[must_use]
    pub fn has_ended_lives(&self) -> bool {
        self.context.has_ended()
    }

    /// How many boots could be ended, as far as this replica can tell.
    #[must_use]
    pub fn count_ended_lives(&self) -> usize {
        let minted = || self.context.origins().filter(|origin| origin.route.is_none());
        // Usually only one boot of each node is remembered, and none can be ended.
        if minted().count() <= minted().map(|it| it.node).collect::<BTreeSet<_>>().len() {
            return 0;
        }
        let ended = ended(&[self.lives(None)]);
        minted().filter(|it| ended.get(&it.node).is_some_and(|last| it.boot <= *last)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lives(first: u64, last: u64, open: Option<u64>) -> Lives {
        let known = Remembered { first: Boot(first), last: Boot(last), open: open.map(Boot) };
        BTreeMap::from([(NodeId(1), known)])
    }

    fn last(of: &BTreeMap<NodeId, Boot>) -> Option<u64> {
        of.get(&NodeId(1)).map(|boot| boot.0)
    }

    #[test]
    fn f16_a_life_is_over_when_all_have_met_a_later_one_and_none_has_anything_open() {
        let (whole, slow) = (lives(1, 9, None), lives(3, 7, None));
        assert_eq!(last(&ended(&[whole.clone(), slow.clone()])), Some(6));
        assert_eq!(last(&ended(&[whole.clone(), lives(1, 9, Some(4)), slow.clone()])), Some(3));
        assert_eq!(last(&ended(&[whole.clone(), lives(1, 9, Some(1))])), None);
        // A replica that has not seen the node would accept late messages of it.
        assert_eq!(last(&ended(&[whole.clone(), Lives::new()])), None);
        assert_eq!(last(&ended(&[lives(1, 1, None)])), None);
        let told = [slow, whole];
        let over = farewell(None, &ended(&told), &told);
        assert!(over.is_over(Origin { route: None, node: NodeId(1), boot: Boot(6) }));
        // All replicas have forgotten these boots.
        let told = [lives(7, 9, None), lives(7, 8, None)];
        assert_eq!(last(&ended(&told)), Some(7));
        assert!(farewell(None, &BTreeMap::from([(NodeId(1), Boot(6))]), &told).is_empty());
    }

    #[test]
    fn f16_copies_are_over_when_their_source_is_and_none_is_open() {
        let source = BTreeMap::from([(NodeId(1), Boot(6))]);
        assert_eq!(last(&ended_copies(&source, &[Lives::new()])), Some(6));
        assert_eq!(last(&ended_copies(&source, &[lives(1, 9, Some(8)), Lives::new()])), Some(6));
        assert_eq!(
            last(&ended_copies(&source, &[lives(1, 9, None), lives(2, 9, Some(4))])),
            Some(3)
        );
        assert_eq!(last(&ended_copies(&source, &[lives(1, 2, Some(1))])), None);
    }
}
