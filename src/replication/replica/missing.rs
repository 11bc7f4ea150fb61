//! Tracks messages that peers have and this replica lacks. Most are still in flight, so pulling
//! them would be wasted work.

use std::collections::BTreeMap;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_protocol::crdt::context::DotSet;
use tokio::time::Instant;

/// How long a message may be missing before it is pulled. Until then, it is probably still in
/// flight from its coordinator.
const IN_FLIGHT_TIME: Duration = Duration::from_secs(1);

/// Messages that peers had and this replica lacked.
#[derive(Debug, Default)]
pub(crate) struct MissingMessages {
    /// The time of the last comparison with each peer, and the messages that were missing then.
    by_peer: BTreeMap<NodeId, (Instant, DotSet)>,
    /// Messages that are currently being pulled, each from a single peer.
    pub(crate) being_pulled: DotSet,
}

impl MissingMessages {
    /// Records the messages that are `missing` compared with `peer`. Returns those that were also
    /// missing at the previous comparison and should therefore be pulled. A single comparison is
    /// not enough, because under load some messages are always in flight.
    pub(crate) fn record_comparison(
        &mut self,
        peer: NodeId,
        missing: DotSet,
        now: Instant,
    ) -> DotSet {
        let still_missing = match self.by_peer.get(&peer) {
            Some((compared_at, _)) if now.duration_since(*compared_at) < IN_FLIGHT_TIME => {
                return DotSet::new();
            }
            Some((_, before)) => before.intersection(&missing),
            None => DotSet::new(),
        };
        if missing.is_empty() {
            self.by_peer.remove(&peer);
        } else {
            self.by_peer.insert(peer, (now, missing));
        }
        still_missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tertulia_base::ids::Incarnation;
    use tertulia_protocol::crdt::dot::Dot;

    fn dots(seqs: &[u64]) -> DotSet {
        seqs.iter()
            .map(|seq| Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(1), seq: *seq })
            .collect()
    }

    #[test]
    fn only_messages_missing_in_two_consecutive_comparisons_are_pulled() {
        let mut tracker = MissingMessages::default();
        let peer = NodeId(2);
        let start = Instant::now();
        let mut compare = |seqs: &[u64], ms| {
            tracker.record_comparison(peer, dots(seqs), start + Duration::from_millis(ms))
        };
        assert_eq!(compare(&[1, 2, 3], 0), dots(&[]));
        assert_eq!(compare(&[1, 2, 3], 100), dots(&[]), "the messages may still be in flight");
        assert_eq!(compare(&[2, 7, 8], 1_000), dots(&[2]), "messages 1 and 3 have arrived");
        assert_eq!(compare(&[2, 8, 9], 2_000), dots(&[2, 8]));
        assert_eq!(compare(&[], 3_000), dots(&[]));
        assert_eq!(
            compare(&[9], 4_000),
            dots(&[]),
            "message 9 was not missing at the previous comparison"
        );
    }
}
