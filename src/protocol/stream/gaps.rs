//! Closing gaps in the numbers of copies [F16].
//!
//! A copy has the number of its original, so a link that copies only some of a topic's messages, or only
//! the dead letters, leaves gaps between them: the context would grow with each copy. A gap is closed, that
//! is counted as seen, when no copy can arrive for it any more and none ever did. None can arrive below the
//! number up to which *every* replica of the source is done; none arrived that *no* replica of the target
//! has seen. A majority is not enough: a replica that missed a copy would then count it as settled.

use super::Stream;
use crate::crdt::context::DotSet;
use crate::crdt::dot::Origin;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{Boot, NodeId, SubscriptionId};

/// How far a reader is with the messages that one boot of a node has minted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkProgress {
    /// The greatest number seen.
    pub seen: u64,
    /// The smallest number that the reader is not done with.
    pub open: Option<u64>,
}

/// How far a reader is with the messages of all boots of all nodes.
pub type Journey = BTreeMap<(NodeId, Boot), LinkProgress>;

/// Up to which number the reader is done, by the reports of all replicas. A number counts only once the
/// node that draws it has reported it: the later of two messages may reach the other replicas first, and be
/// settled before they know of the earlier one.
#[must_use]
pub fn done_below(told: &[(NodeId, Journey)]) -> BTreeMap<(NodeId, Boot), u64> {
    let lives: BTreeSet<(NodeId, Boot)> =
        told.iter().flat_map(|(_, journey)| journey.keys().copied()).collect();
    let below = |life: (NodeId, Boot)| {
        let all = || told.iter().filter_map(|(_, journey)| journey.get(&life));
        let drawn = match told.iter().find(|(node, _)| *node == life.0) {
            Some((_, own)) => own.get(&life).map_or(0, |progress| progress.seen),
            // The node is no replica any more, and draws no numbers.
            None => all().map(|progress| progress.seen).max().unwrap_or(0),
        };
        let open = all().filter_map(|progress| progress.open).min();
        (life, drawn.min(open.map_or(u64::MAX, |open| open.saturating_sub(1))))
    };
    lives.into_iter().map(below).collect()
}

impl Stream {
    /// How far a reader is; `None`: there is no such reader here.
    #[must_use]
    pub fn journey(&self, id: SubscriptionId) -> Option<Journey> {
        let reader = self.readers.get(&id)?;
        let minted = self.context.origins().filter(|origin| origin.route.is_none());
        let progress = |origin: Origin| {
            let seen = self.context.high(origin.node, origin.boot);
            ((origin.node, origin.boot), LinkProgress { seen, open: reader.open.low(origin) })
        };
        Some(minted.map(progress).collect())
    }

    /// Numbers that this replica has not seen, up to a limit for each origin: the first `max` intervals of
    /// them.
    #[must_use]
    pub fn gaps(&self, below: &[(Origin, u64)], max: usize) -> DotSet {
        let of = |(origin, up_to): &(Origin, u64)| {
            let origin = *origin;
            self.context.gaps(origin, *up_to).map(move |gap| (origin, gap))
        };
        let mut gaps = DotSet::new();
        for (origin, (first, last)) in below.iter().flat_map(of).take(max) {
            gaps.insert_range(origin, first, last);
        }
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);
    const LEFT: NodeId = NodeId(9);

    fn journey(lives: &[(NodeId, u64, Option<u64>)]) -> Journey {
        let life = |(node, seen, open): &(NodeId, u64, Option<u64>)| {
            ((*node, Boot(1)), LinkProgress { seen: *seen, open: *open })
        };
        lives.iter().map(life).collect()
    }

    fn below(told: &[(NodeId, Journey)]) -> Vec<(NodeId, u64)> {
        done_below(told).into_iter().map(|((node, _), below)| (node, below)).collect()
    }

    #[test]
    fn f16_done_is_what_nobody_has_open() {
        let one = journey(&[(ONE, 9, None), (LEFT, 5, Some(3))]);
        // This replica missed the last messages.
        let two = journey(&[(ONE, 7, Some(4)), (LEFT, 8, None)]);
        assert_eq!(below(&[(ONE, one.clone()), (TWO, two)]), [(ONE, 3), (LEFT, 2)]);
        assert_eq!(below(&[(ONE, one), (TWO, Journey::new())]), [(ONE, 9), (LEFT, 2)]);
    }

    /// Message 12 overtook message 11, which was not yet sent when its node reported 10 as the last one.
    #[test]
    fn f16_what_its_node_has_not_told_of_is_not_done() {
        let told = [(ONE, journey(&[(ONE, 10, None)])), (TWO, journey(&[(ONE, 12, None)]))];
        assert_eq!(below(&told), [(ONE, 10)]);
        // A node that has forgotten its own numbers reports none, until repair brings them back.
        let told = [(ONE, Journey::new()), (TWO, journey(&[(ONE, 12, None), (LEFT, 4, None)]))];
        assert_eq!(below(&told), [(ONE, 0), (LEFT, 4)]);
    }
}
