//! Closes gaps in the sequence numbers of forwarded messages [F16].
//!
//! A forwarded message keeps the sequence number of its original. A link that forwards only some of
//! a topic's messages, or only dead letters, therefore leaves gaps, and the target's context would
//! grow with each message. A gap is closed (counted as seen) when two conditions hold:
//!
//! - *Every* source replica has settled all messages up to it, so nothing more can be forwarded.
//! - *No* target replica has seen a message in it. A majority is not enough, because a replica that
//!   missed a forwarded message would count it as settled.

use super::Stream;
use crate::crdt::context::DotSet;
use crate::crdt::dot::Origin;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{Incarnation, NodeId, SubscriptionId};

/// A reader's progress through the messages sequenced by one node incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginProgress {
    /// The highest sequence number seen.
    pub max_seen: u64,
    /// The lowest sequence number that is pending for the reader.
    pub first_pending: Option<u64>,
}

/// A reader's progress for each incarnation of each node.
pub type ReaderProgress = BTreeMap<(NodeId, Incarnation), OriginProgress>;

/// Returns, for each origin, the sequence number up to which the reader has settled everything,
/// given the reports of all replicas. A number counts only after the node that allocated it has
/// reported it, because a later message may reach the other replicas and be settled before they
/// learn of an earlier one.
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
            // The node is no longer a replica, so it allocates no more sequence numbers.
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
    /// Returns a reader's progress, or `None` if the reader is unknown.
    #[must_use]
    pub fn reader_progress(&self, id: SubscriptionId) -> Option<ReaderProgress> {
        let reader = self.readers.get(&id)?;
        let sequenced = self.context.origins().filter(|origin| origin.route.is_none());
        let progress = |origin: Origin| {
            let max_seen = self.context.max_seq(origin.node, origin.incarnation);
            (
                (origin.node, origin.incarnation),
                OriginProgress { max_seen, first_pending: reader.pending.min_seq(origin) },
            )
        };
        Some(sequenced.map(progress).collect())
    }

    /// Returns the first `max` intervals of sequence numbers that this replica has not seen.
    /// `limits` gives the highest sequence number to consider for each origin.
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

    const NODE_1: NodeId = NodeId(1);
    const NODE_2: NodeId = NodeId(2);
    const REMOVED_NODE: NodeId = NodeId(9);

    fn report(entries: &[(NodeId, u64, Option<u64>)]) -> ReaderProgress {
        let entry = |(node, max_seen, first_pending): &(NodeId, u64, Option<u64>)| {
            (
                (*node, Incarnation(1)),
                OriginProgress { max_seen: *max_seen, first_pending: *first_pending },
            )
        };
        entries.iter().map(entry).collect()
    }

    fn watermarks(reports: &[(NodeId, ReaderProgress)]) -> Vec<(NodeId, u64)> {
        settled_watermarks(reports).into_iter().map(|((node, _), seq)| (node, seq)).collect()
    }

    #[test]
    fn f16_watermark_stops_below_first_pending_message() {
        let first = report(&[(NODE_1, 9, None), (REMOVED_NODE, 5, Some(3))]);
        // This replica missed the last messages.
        let second = report(&[(NODE_1, 7, Some(4)), (REMOVED_NODE, 8, None)]);
        assert_eq!(
            watermarks(&[(NODE_1, first.clone()), (NODE_2, second)]),
            [(NODE_1, 3), (REMOVED_NODE, 2)]
        );
        assert_eq!(
            watermarks(&[(NODE_1, first), (NODE_2, ReaderProgress::new())]),
            [(NODE_1, 9), (REMOVED_NODE, 2)]
        );
    }

    /// Message 12 overtook message 11, which had not been sent when its node reported 10 as the
    /// latest.
    #[test]
    fn f16_watermark_stops_at_sequence_reported_by_origin() {
        let reports =
            [(NODE_1, report(&[(NODE_1, 10, None)])), (NODE_2, report(&[(NODE_1, 12, None)]))];
        assert_eq!(watermarks(&reports), [(NODE_1, 10)]);
        // A node that has lost its own sequence numbers reports none until repair restores them.
        let reports = [
            (NODE_1, ReaderProgress::new()),
            (NODE_2, report(&[(NODE_1, 12, None), (REMOVED_NODE, 4, None)])),
        ];
        assert_eq!(watermarks(&reports), [(NODE_1, 0), (REMOVED_NODE, 4)]);
    }
}
