//! Messages that peers have and this replica lacks: most are on their way, and not worth a second copy.

use std::collections::BTreeMap;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_protocol::crdt::context::DotSet;
use tokio::time::Instant;

/// A message that is missing for less than this is most likely on its way from its coordinator.
const ON_ITS_WAY_TIME: Duration = Duration::from_secs(1);

/// Messages that peers had and this replica lacked.
#[derive(Debug, Default)]
pub(crate) struct Missed {
    /// By peer, with the time of the comparison.
    seen: BTreeMap<NodeId, (Instant, DotSet)>,
    /// Messages that are being pulled, each from one peer.
    pub(crate) pulled: DotSet,
}

impl Missed {
    /// The messages that this replica lacked at an earlier comparison with a peer and still lacks. Under
    /// load some are always on their way to both.
    pub(crate) fn again(&mut self, peer: NodeId, missing: DotSet, now: Instant) -> DotSet {
        let again = match self.seen.get(&peer) {
            Some((seen, _)) if now.duration_since(*seen) < ON_ITS_WAY_TIME => return DotSet::new(),
            Some((_, before)) => before.intersection(&missing),
            None => DotSet::new(),
        };
        if missing.is_empty() {
            self.seen.remove(&peer);
        } else {
            self.seen.insert(peer, (now, missing));
        }
        again
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tertulia_base::ids::Boot;
    use tertulia_protocol::crdt::dot::Dot;

    fn dots(seqs: &[u64]) -> DotSet {
        seqs.iter().map(|seq| Dot::Minted { node: NodeId(1), boot: Boot(1), seq: *seq }).collect()
    }

    #[test]
    fn only_what_is_missing_twice_is_pulled() {
        let (mut missed, peer, began) = (Missed::default(), NodeId(2), Instant::now());
        let mut again =
            |seqs: &[u64], ms| missed.again(peer, dots(seqs), began + Duration::from_millis(ms));
        assert_eq!(again(&[1, 2, 3], 0), dots(&[]));
        assert_eq!(again(&[1, 2, 3], 100), dots(&[]), "it had no time to come");
        assert_eq!(again(&[2, 7, 8], 1_000), dots(&[2]), "the rest has come");
        assert_eq!(again(&[2, 8, 9], 2_000), dots(&[2, 8]));
        assert_eq!(again(&[], 3_000), dots(&[]));
        assert_eq!(again(&[9], 4_000), dots(&[]), "it was there meanwhile");
    }
}
