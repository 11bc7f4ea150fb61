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
use tertulia_base::ids::{Incarnation, NodeId, SubscriptionId};

/// How far a reader is with the messages that one boot of a node has minted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkProgress {
    /// The greatest number seen.
    pub max_seen: u64,
    /// The smallest number that the reader is not done with.
    pub first_pending: Option<u64>,
}

/// How far a reader is with the messages of all boots of all nodes.
pub type ReaderProgress = BTreeMap<(NodeId, Incarnation), LinkProgress>;

/// Up to which number the reader is done, by the reports of all replicas. A number counts only once the
/// node that draws it has reported it: the later of two messages may reach the other replicas first, and be
/// settled before they know of the earlier one.
#[must_use]
pub fn settled_watermarks(
    reports: &[(NodeId, ReaderProgress)],
) -> BTreeMap<(NodeId, Incarnation), u64> {
    let origins: BTreeSet<(NodeId, Incarnation)> =
        reports.iter().flat_map(|(_, report)| report.keys().copied()).collect();
    let watermark = |origin: (NodeId, Incarnation)| {
        let reported = || reports.iter().filter_map(|(_, report)| report.get(&origin));
        let allocated = match reports.iter().find(|(node, _)| *node == origin.0) {
            Some((_, report)) => report.get(&origin).map_or(0, |progress| progress.max_seen),
            // The node is no replica any more, and draws no numbers.
            None => reported().map(|progress| progress.max_seen).max().unwrap_or(0),
        };
        let first_pending = reported().filter_map(|progress| progress.first_pending).min();
        (
            origin,
            allocated.min(
                first_pending.map_or(u64::MAX, |first_pending| first_pending.saturating_sub(1)),
            ),
        )
    };
    origins.into_iter().map(watermark).collect()
}

impl Stream {
    /// How far a reader is; `None`: there is no such reader here.
    #[must_use]
    pub fn reader_progress(&self, id: SubscriptionId) -> Option<ReaderProgress> {
        let reader = self.readers.get(&id)?;
        let sequenced = self.context.origins().filter(|origin| origin.route.is_none());
        let progress = |origin: Origin| {
            let max_seen = self.context.max_seq(origin.node, origin.incarnation);
            (
                (origin.node, origin.incarnation),
                LinkProgress { max_seen, first_pending: reader.pending.min_seq(origin) },
            )
        };
        Some(sequenced.map(progress).collect())
    }

    /// Numbers that this replica has not seen, up to a limit for each origin: the first `max` intervals of
    /// them.
    #[must_use]
    pub fn gaps(&self, limits: &[(Origin, u64)], max: usize) -> DotSet {
        let origin_gaps = |(origin, up_to): &(Origin, u64)| {
            let origin = *origin;
            self.context.gaps(origin, *up_to).map(move |gap| (origin, gap))
        };
        let mut gaps = DotSet::new();
        for (origin, (first, last)) in limits.iter().flat_map(origin_gaps).take(max) {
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
    const REMOVED: NodeId = NodeId(9);

    fn report(entries: &[(NodeId, u64, Option<u64>)]) -> ReaderProgress {
        let entry = |(node, max_seen, first_pending): &(NodeId, u64, Option<u64>)| {
            (
                (*node, Incarnation(1)),
                LinkProgress { max_seen: *max_seen, first_pending: *first_pending },
            )
        };
        entries.iter().map(entry).collect()
    }

    fn watermarks(reports: &[(NodeId, ReaderProgress)]) -> Vec<(NodeId, u64)> {
        settled_watermarks(reports).into_iter().map(|((node, _), seq)| (node, seq)).collect()
    }

    #[test]
    fn f16_watermark_stops_below_first_pending_message() {
        let first = report(&[(ONE, 9, None), (REMOVED, 5, Some(3))]);
        // This replica missed the last messages.
        let second = report(&[(ONE, 7, Some(4)), (REMOVED, 8, None)]);
        assert_eq!(watermarks(&[(ONE, first.clone()), (TWO, second)]), [(ONE, 3), (REMOVED, 2)]);
        assert_eq!(
            watermarks(&[(ONE, first), (TWO, ReaderProgress::new())]),
            [(ONE, 9), (REMOVED, 2)]
        );
    }

    /// Message 12 overtook message 11, which was not yet sent when its node reported 10 as the last one.
    #[test]
    fn f16_watermark_stops_at_sequence_reported_by_origin() {
        let reports = [(ONE, report(&[(ONE, 10, None)])), (TWO, report(&[(ONE, 12, None)]))];
        assert_eq!(watermarks(&reports), [(ONE, 10)]);
        // A node that has forgotten its own numbers reports none, until repair brings them back.
        let reports =
            [(ONE, ReaderProgress::new()), (TWO, report(&[(ONE, 12, None), (REMOVED, 4, None)]))];
        assert_eq!(watermarks(&reports), [(ONE, 0), (REMOVED, 4)]);
    }
}
