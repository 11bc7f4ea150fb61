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
use tertulia_base::ids::{Incarnation, LinkId, NodeId};

/// The link and hop by which copies came; `None`: minted messages, which are no copies.
pub type CopyPath = Option<(LinkId, u8)>;

/// What a replica remembers of one node's boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationRange {
    /// The first boot whose numbers are still remembered.
    pub first: Incarnation,
    /// The last boot seen.
    pub last: Incarnation,
    /// The first boot with an open message.
    pub first_pending: Option<Incarnation>,
}

/// What a replica remembers of the boots of all nodes, for one [`CopyPath`].
pub type IncarnationRanges = BTreeMap<NodeId, IncarnationRange>;

/// The last boot of each node that can be forgotten, as no message of it is left or can arrive. `reports`: the
/// reports of all replicas.
#[must_use]
pub fn retirable_incarnations(reports: &[IncarnationRanges]) -> BTreeMap<NodeId, Incarnation> {
    let nodes: BTreeSet<NodeId> =
        reports.iter().flat_map(|ranges| ranges.keys().copied()).collect();
    let last_retirable = |node: NodeId| {
        let node_ranges: Option<Vec<&IncarnationRange>> =
            reports.iter().map(|ranges| ranges.get(&node)).collect();
        let bounds = node_ranges?
            .into_iter()
            .map(|it| it.first_pending.map_or(it.last, |first_pending| first_pending.min(it.last)));
        Some((node, previous(bounds.min()?)?))
    };
    nodes.into_iter().filter_map(last_retirable).collect()
}

/// The last boot of each node whose copies the target of a link can forget. `ended`: the boots that ended
/// in the link's source, which sends no more copies of their messages.
#[must_use]
pub fn retirable_copy_incarnations(
    retired: &BTreeMap<NodeId, Incarnation>,
    reports: &[IncarnationRanges],
) -> BTreeMap<NodeId, Incarnation> {
    let last_retirable = |(node, incarnation): (&NodeId, &Incarnation)| {
        let first_pending =
            reports.iter().filter_map(|ranges| ranges.get(node)?.first_pending).min();
        let last_retirable = first_pending.map_or(Some(*incarnation), |first_pending| {
            Some(previous(first_pending)?.min(*incarnation))
        })?;
        Some((*node, last_retirable))
    };
    retired.iter().filter_map(last_retirable).collect()
}

fn previous(incarnation: Incarnation) -> Option<Incarnation> {
    incarnation.0.checked_sub(1).filter(|incarnation| *incarnation > 0).map(Incarnation)
}

/// The ended boots that the replicas are to forget: those of which some replica still remembers numbers.
#[must_use]
pub fn incarnations_to_forget(
    route: CopyPath,
    retired: &BTreeMap<NodeId, Incarnation>,
    reports: &[IncarnationRanges],
) -> DotSet {
    let mut retired_dots = DotSet::new();
    for (node, incarnation) in retired {
        if reports.iter().any(|ranges| ranges.get(node).is_some_and(|it| it.first <= *incarnation))
        {
            retired_dots.retire(Origin { route, node: *node, incarnation: *incarnation });
        }
    }
    retired_dots
}

impl Stream {
    /// What this replica remembers of the nodes' boots.
    #[must_use]
    pub fn incarnation_ranges(&self, route: CopyPath) -> IncarnationRanges {
        let mut ranges = IncarnationRanges::new();
        for Origin { node, incarnation, .. } in
            self.context.origins().filter(|it| it.route == route)
        {
            // Rising by node and boot.
            let initial =
                IncarnationRange { first: incarnation, last: incarnation, first_pending: None };
            ranges.entry(node).or_insert(initial).last = incarnation;
        }
        for reader in self.readers.values() {
            for Origin { node, incarnation, .. } in
                reader.pending.origins().filter(|it| it.route == route)
            {
                if let Some(range) = ranges.get_mut(&node) {
                    range.first_pending = Some(
                        range
                            .first_pending
                            .map_or(incarnation, |first_pending| first_pending.min(incarnation)),
                    );
                }
            }
        }
        ranges
    }

    /// Whether any boot was ended.
    #[must_use]
    pub fn has_retired_incarnations(&self) -> bool {
        self.context.has_retired()
    }

    /// How many boots could be ended, as far as this replica can tell.
    #[must_use]
    pub fn count_retirable_incarnations(&self) -> usize {
        let sequenced = || self.context.origins().filter(|origin| origin.route.is_none());
        // Usually only one boot of each node is remembered, and none can be ended.
        if sequenced().count() <= sequenced().map(|it| it.node).collect::<BTreeSet<_>>().len() {
            return 0;
        }
        let retirable = retirable_incarnations(&[self.incarnation_ranges(None)]);
        sequenced()
            .filter(|it| retirable.get(&it.node).is_some_and(|last| it.incarnation <= *last))
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(first: u64, last: u64, first_pending: Option<u64>) -> IncarnationRanges {
        let range = IncarnationRange {
            first: Incarnation(first),
            last: Incarnation(last),
            first_pending: first_pending.map(Incarnation),
        };
        BTreeMap::from([(NodeId(1), range)])
    }

    fn number(incarnations: &BTreeMap<NodeId, Incarnation>) -> Option<u64> {
        incarnations.get(&NodeId(1)).map(|incarnation| incarnation.0)
    }

    #[test]
    fn f16_incarnation_retires_when_superseded_and_settled_everywhere() {
        let (current, lagging) = (ranges(1, 9, None), ranges(3, 7, None));
        assert_eq!(number(&retirable_incarnations(&[current.clone(), lagging.clone()])), Some(6));
        assert_eq!(
            number(&retirable_incarnations(&[
                current.clone(),
                ranges(1, 9, Some(4)),
                lagging.clone()
            ])),
            Some(3)
        );
        assert_eq!(
            number(&retirable_incarnations(&[current.clone(), ranges(1, 9, Some(1))])),
            None
        );
        // A replica that has not seen the node would accept late messages of it.
        assert_eq!(
            number(&retirable_incarnations(&[current.clone(), IncarnationRanges::new()])),
            None
        );
        assert_eq!(number(&retirable_incarnations(&[ranges(1, 1, None)])), None);
        let reports = [lagging, current];
        let retired_dots =
            incarnations_to_forget(None, &retirable_incarnations(&reports), &reports);
        assert!(retired_dots.is_retired(Origin {
            route: None,
            node: NodeId(1),
            incarnation: Incarnation(6)
        }));
        // All replicas have forgotten these boots.
        let reports = [ranges(7, 9, None), ranges(7, 8, None)];
        assert_eq!(number(&retirable_incarnations(&reports)), Some(7));
        assert!(
            incarnations_to_forget(None, &BTreeMap::from([(NodeId(1), Incarnation(6))]), &reports)
                .is_empty()
        );
    }

    #[test]
    fn f16_copies_retire_when_source_is_retired_and_none_is_pending() {
        let source = BTreeMap::from([(NodeId(1), Incarnation(6))]);
        assert_eq!(
            number(&retirable_copy_incarnations(&source, &[IncarnationRanges::new()])),
            Some(6)
        );
        assert_eq!(
            number(&retirable_copy_incarnations(
                &source,
                &[ranges(1, 9, Some(8)), IncarnationRanges::new()]
            )),
            Some(6)
        );
        assert_eq!(
            number(&retirable_copy_incarnations(
                &source,
                &[ranges(1, 9, None), ranges(2, 9, Some(4))]
            )),
            Some(3)
        );
        assert_eq!(number(&retirable_copy_incarnations(&source, &[ranges(1, 2, Some(1))])), None);
    }
}
