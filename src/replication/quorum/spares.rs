//! Spare replicas: replicas that a quorum does not need, and that may therefore defer their fsync.
//!
//! A spare receives and decides each request immediately, so its in-memory state is as current as
//! that of any other replica. Only its commit is deferred, to share an fsync with later commits,
//! and its response waits for that commit (FsyncPrecedesResponse). To the protocol, a spare is a
//! replica with a slow disk. The coordinator flushes it when the other replicas are late or
//! disagree.
//!
//! The spares of a replica set are the replicas that were slowest to respond. Once per second a
//! round runs without spares, to check whether they are still the slowest.

use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_protocol::op::Request;
use tokio::time::Instant;

/// How long a spare may defer its fsync.
pub const SPARE_SYNC_DELAY: Duration = Duration::from_millis(50);
/// How often the spares are reselected. Once this much time has passed since the last round without
/// spares, another such round runs to measure which replicas are slowest.
const RESELECTION_INTERVAL: Duration = Duration::from_secs(1);
/// The largest round whose fsync a spare may defer, in bytes. A larger one justifies its own fsync.
const ROUND_BYTES_MAX: usize = 16 << 10;
/// Maximum number of concurrent calls to a spare. Further calls are ordinary calls, whose fsync also
/// covers the deferred commits.
const CALLS_MAX: usize = 64;
/// Spares are flushed when a round takes this many times the average duration.
const FLUSH_LATENCY_FACTOR: u32 = 2;
/// Operations that would flush a spare within this time share one flush.
const SHARED_FLUSH_INTERVAL: Duration = Duration::from_millis(1);
/// The minimum time between two flushes by one operation.
const FLUSH_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// Some of the replicas of a stream.
pub(crate) type NodeList = SmallVec<[NodeId; 3]>;

/// Returns whether a spare may defer a round of this size, while `earlier_calls` await its response.
pub(super) fn may_defer(round_bytes: usize, earlier_calls: usize) -> bool {
    round_bytes <= ROUND_BYTES_MAX && earlier_calls < CALLS_MAX
}

/// Statistics from the recent rounds of one replica set.
struct RoundStats {
    /// The replicas that had not responded when the outcome became certain.
    slowest: NodeList,
    /// The moving average of the round duration.
    average: Duration,
    /// When the last round without spares ended.
    measured_at: Instant,
}

/// Selects the spares for one coordinator.
#[derive(Default)]
pub(super) struct Spares {
    /// Keyed by replica set. Adding an entry removes those that have had no recent round.
    stats: Mutex<BTreeMap<Vec<NodeId>, RoundStats>>,
    flushed_at: Mutex<BTreeMap<NodeId, Instant>>,
}

/// The state of the spares during one request to a replica set.
pub(super) struct SpareRound {
    started_at: Instant,
    /// When the next flush is due.
    pub(super) flush_at: Instant,
    /// The replicas that are eligible as spares.
    slowest: NodeList,
    /// The replicas that were called as spares and may still be deferring their fsync.
    spares: NodeList,
    had_spares: bool,
}

impl SpareRound {
    /// Makes the slowest replicas other than `local_node` the spares, and returns them.
    pub(super) fn assign(&mut self, local_node: NodeId) -> NodeList {
        self.spares = self.slowest.iter().copied().filter(|node| *node != local_node).collect();
        self.had_spares = self.has_spares();
        self.spares.clone()
    }

    /// Returns whether any replica may still be deferring its fsync.
    pub(super) fn has_spares(&self) -> bool {
        !self.spares.is_empty()
    }

    /// Returns whether all replicas that have not responded yet are spares.
    pub(super) fn needs_spares(&self, pending: &[NodeId]) -> bool {
        pending.iter().all(|node| self.spares.contains(node))
    }

    /// Returns the replicas to flush now, and schedules the next flush. A flush can overtake the
    /// request, so it is repeated at growing intervals until the spares have synced on their own.
    pub(super) fn next_flush(&mut self) -> Vec<NodeId> {
        let age = self.started_at.elapsed();
        self.flush_at = self.started_at + age + age.max(FLUSH_INTERVAL_MIN);
        if age < SPARE_SYNC_DELAY { self.spares.to_vec() } else { self.spares.drain(..).collect() }
    }
}

impl Spares {
    /// Returns whether a request is of a small, frequent kind whose cost is dominated by the fsync.
    pub(super) fn is_eligible(request: &Request) -> bool {
        request.can_share_round() && request.size_hint() <= ROUND_BYTES_MAX
    }

    /// Starts a round that needs only a majority of `replicas`.
    pub(super) fn start_round(&self, replicas: &[NodeId]) -> SpareRound {
        let started_at = Instant::now();
        let stats = self.stats.lock();
        let recent =
            stats.get(replicas).filter(|it| started_at < it.measured_at + RESELECTION_INTERVAL);
        let (slowest, average) =
            recent.map(|it| (it.slowest.clone(), it.average)).unwrap_or_default();
        let flush_at = started_at + average * FLUSH_LATENCY_FACTOR;
        SpareRound { started_at, flush_at, slowest, spares: NodeList::new(), had_spares: false }
    }

    /// Returns whether to flush `node` now, which is not the case if another operation just has.
    pub(super) fn claim_flush(&self, node: NodeId) -> bool {
        let mut flushed_at = self.flushed_at.lock();
        let is_due = flushed_at.get(&node).is_none_or(|at| at.elapsed() >= SHARED_FLUSH_INTERVAL);
        if is_due {
            flushed_at.insert(node, Instant::now());
        }
        is_due
    }

    /// Returns when a read that starts now should turn to `node`, or `None` if it is not a spare.
    pub(super) fn read_at(&self, replicas: &[NodeId], node: NodeId) -> Option<Instant> {
        let round = self.start_round(replicas);
        round.slowest.contains(&node).then_some(round.flush_at)
    }

    /// Records a round whose outcome became certain before the `pending` replicas had responded.
    pub(super) fn finish_round(&self, round: &SpareRound, replicas: &[NodeId], pending: &[NodeId]) {
        let now = Instant::now();
        let mut stats = self.stats.lock();
        let elapsed = (now - round.started_at).min(SPARE_SYNC_DELAY);
        let slowest = if 2 * pending.len() < replicas.len() {
            NodeList::from_slice(pending)
        } else {
            NodeList::new()
        };

        let Some(entry) = stats.get_mut(replicas) else {
            stats.retain(|_, it| now < it.measured_at + 2 * RESELECTION_INTERVAL);
            stats.insert(
                replicas.to_vec(),
                RoundStats { slowest, average: elapsed, measured_at: now },
            );
            return;
        };

        entry.slowest = slowest;
        entry.average = (entry.average * 7 + elapsed) / 8;
        if !round.had_spares {
            entry.measured_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    const ROUND_TIME: Duration = Duration::from_millis(4);

    /// Runs a round that finishes without the `pending` replicas, and returns its spares.
    async fn run_round(spares: &Spares, pending: &[NodeId]) -> Vec<NodeId> {
        let mut round = spares.start_round(&NODES);
        round.assign(NODES[0]);
        advance(ROUND_TIME).await;
        spares.finish_round(&round, &NODES, pending);
        round.next_flush()
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_spare_is_flushed_with_backoff() {
        let spares = Spares::default();
        run_round(&spares, &NODES[2..]).await;
        let mut round = spares.start_round(&NODES);
        let mut flushed_at_ms = Vec::new();
        round.assign(NODES[0]);
        while round.has_spares() {
            advance(round.flush_at - Instant::now()).await;
            assert_eq!(round.next_flush(), NODES[2..]);
            flushed_at_ms.push(round.started_at.elapsed().as_millis());
        }
        assert_eq!(flushed_at_ms, [8, 16, 32, 64]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_first_round_does_not_inflate_flush_delay() {
        let spares = Spares::default();
        let first = spares.start_round(&NODES);
        advance(20 * SPARE_SYNC_DELAY).await;
        spares.finish_round(&first, &NODES, &NODES[2..]);
        assert_eq!(
            spares.start_round(&NODES).flush_at,
            Instant::now() + FLUSH_LATENCY_FACTOR * SPARE_SYNC_DELAY
        );
    }

    #[tokio::test(start_paused = true)]
    async fn slowest_replica_is_the_spare_and_is_reselected_each_second() {
        let spares = Spares::default();
        let [_, second, third] = NODES;
        assert_eq!(run_round(&spares, &[third]).await, []);
        assert_eq!(spares.start_round(&NODES).flush_at, Instant::now() + 2 * ROUND_TIME);
        assert_eq!(run_round(&spares, &[second]).await, [third]);
        advance(RESELECTION_INTERVAL - 2 * ROUND_TIME).await;
        assert_eq!(run_round(&spares, &[second]).await, [second]);
        assert_eq!(run_round(&spares, &[second]).await, []);
        assert_eq!(run_round(&spares, &[second, third]).await, [second]);
        assert_eq!(run_round(&spares, &[]).await, [], "spares must be a minority");
    }

    /// Covers G20.
    #[tokio::test(start_paused = true)]
    async fn spare_calls_and_tracked_sets_are_bounded() {
        let spares = Spares::default();
        run_round(&spares, &NODES[2..]).await;
        assert!(may_defer(1, CALLS_MAX - 1) && !may_defer(1, CALLS_MAX));
        assert!(spares.claim_flush(NODES[2]) && !spares.claim_flush(NODES[2]));

        advance(2 * RESELECTION_INTERVAL).await;
        spares.finish_round(&spares.start_round(&NODES[1..]), &NODES[1..], &[]);
        assert_eq!(spares.stats.lock().len(), 1);
    }
}
