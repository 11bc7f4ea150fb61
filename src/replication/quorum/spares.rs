//! Spare replicas: those that a quorum does not need may put off their fsync.
//!
//! A spare gets each request at once and decides on it at once, so its memory is as recent as that of the others. Only
//! its commit waits, to share an fsync with later ones, and its answer waits for that commit [R6]. To the protocol
//! it is a replica with a slow disk. The coordinator hurries it when the others are late or disagree.
//!
//! The spares of a set of replicas are those that were last to answer. Once a second no replica is a spare, which
//! shows whether they still are the slowest.

use super::batching::PeerCall;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_protocol::op::Request;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// How long a spare may put off its fsync.
pub const SPARE_TIME: Duration = Duration::from_millis(50);
/// For how long a round without spares decides which replicas are the spares.
const CHOICE_TIME: Duration = Duration::from_secs(1);
/// The largest request that may wait at a spare, in bytes. A larger one is worth an fsync of its own.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Calls to spares under way at once. The next call is an ordinary one, and its fsync covers them.
const CALLS_MAX: usize = 64;
/// Spares are hurried when a round takes so many times longer than usual.
const PATIENCE: u32 = 2;
/// The least time between two hurries.
const REPEAT_TIME_MIN: Duration = Duration::from_millis(5);

/// What the last rounds have shown about one set of replicas.
struct Experience {
    /// The replicas that had not answered when the outcome was certain.
    slowest: Vec<NodeId>,
    /// The moving average of the rounds' durations.
    usual: Duration,
    /// When the last round without spares ended.
    compared_at: Instant,
}

/// The spares of one coordinator.
pub(super) struct Spares {
    /// By the set of replicas. Sets without a recent round are removed when a new one comes.
    known: Mutex<BTreeMap<Vec<NodeId>, Experience>>,
    calls: Arc<Semaphore>,
}

/// One request to a set of replicas.
pub(super) struct SpareRound {
    began: Instant,
    /// When the spares are to be hurried.
    pub(super) hurry_at: Instant,
    /// The replicas that may be asked as spares.
    slowest: Vec<NodeId>,
    /// The replicas that were asked as spares, and may still be putting off their fsync.
    spares: Vec<NodeId>,
    had_spares: bool,
}

impl SpareRound {
    /// Whether a replica may be putting off its fsync.
    pub(super) fn has_spares(&self) -> bool {
        !self.spares.is_empty()
    }

    /// Whether only spares are left among the replicas that have not answered.
    pub(super) fn needs_spares(&self, open: &[NodeId]) -> bool {
        open.iter().all(|node| self.spares.contains(node))
    }

    /// The replicas to hurry now. A hurry may overtake the request, so it is due again at growing intervals, until
    /// the spares have synced by themselves.
    pub(super) fn hurry(&mut self) -> Vec<NodeId> {
        let age = self.began.elapsed();
        self.hurry_at = self.began + age + age.max(REPEAT_TIME_MIN);
        if age < SPARE_TIME { self.spares.clone() } else { std::mem::take(&mut self.spares) }
    }
}

impl Default for Spares {
    fn default() -> Self {
        Self { known: Mutex::default(), calls: Arc::new(Semaphore::new(CALLS_MAX)) }
    }
}

impl Spares {
    /// Whether a request is short and frequent, so that an fsync is much of its cost.
    pub(super) fn suit(request: &Request) -> bool {
        PeerCall::may_be_batched(request) && request.weight() <= REQUEST_BYTES_MAX
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<Vec<NodeId>, Experience>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a round that needs only a majority of these replicas.
    pub(super) fn begin(&self, replicas: &[NodeId]) -> SpareRound {
        let (began, known) = (Instant::now(), self.known());
        let recent = known.get(replicas).filter(|it| began < it.compared_at + CHOICE_TIME);
        let (slowest, usual) = recent.map(|it| (it.slowest.clone(), it.usual)).unwrap_or_default();
        let hurry_at = began + usual * PATIENCE;
        SpareRound { began, hurry_at, slowest, spares: Vec::new(), had_spares: false }
    }

    /// Makes another node's replica a spare of the round, if it may be one. The call has to keep the permit.
    pub(super) fn appoint(
        &self,
        round: &mut SpareRound,
        node: NodeId,
    ) -> Option<OwnedSemaphorePermit> {
        if !round.slowest.contains(&node) {
            return None;
        }
        let permit = self.calls.clone().try_acquire_owned().ok()?;
        round.spares.push(node);
        round.had_spares = true;
        Some(permit)
    }

    /// Learns from a round whose outcome became certain while the replicas in `open` had not answered.
    pub(super) fn end(&self, round: &SpareRound, replicas: &[NodeId], open: Vec<NodeId>) {
        let (now, mut known) = (Instant::now(), self.known());
        let took = (now - round.began).min(SPARE_TIME);
        let slowest = if 2 * open.len() < replicas.len() { open } else { Vec::new() };
        let Some(experience) = known.get_mut(replicas) else {
            known.retain(|_, it| now < it.compared_at + 2 * CHOICE_TIME);
            known.insert(replicas.to_vec(), Experience { slowest, usual: took, compared_at: now });
            return;
        };
        experience.slowest = slowest;
        experience.usual = (experience.usual * 7 + took) / 8;
        if !round.had_spares {
            experience.compared_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    const TOOK: Duration = Duration::from_millis(4);

    /// Runs a round that ends without the `open` replicas; returns its spares.
    async fn round(spares: &Spares, open: &[NodeId]) -> Vec<NodeId> {
        let mut round = spares.begin(&NODES);
        NODES.into_iter().for_each(|node| drop(spares.appoint(&mut round, node)));
        advance(TOOK).await;
        spares.end(&round, &NODES, open.to_vec());
        round.hurry()
    }

    #[tokio::test(start_paused = true)]
    async fn a_spare_that_does_not_answer_is_hurried_again_a_few_times() {
        let spares = Spares::default();
        round(&spares, &NODES[2..]).await;
        let (mut round, mut hurried_at_ms) = (spares.begin(&NODES), Vec::new());
        let _call = spares.appoint(&mut round, NODES[2]);
        while round.has_spares() {
            advance(round.hurry_at - Instant::now()).await;
            assert_eq!(round.hurry(), NODES[2..]);
            hurried_at_ms.push(round.began.elapsed().as_millis());
        }
        assert_eq!(hurried_at_ms, [8, 16, 32, 64]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_first_round_counts_no_more_than_a_later_one() {
        let spares = Spares::default();
        let first = spares.begin(&NODES);
        advance(20 * SPARE_TIME).await;
        spares.end(&first, &NODES, NODES[2..].to_vec());
        assert_eq!(spares.begin(&NODES).hurry_at, Instant::now() + PATIENCE * SPARE_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn the_spare_is_the_last_replica_to_answer_and_is_chosen_anew_each_second() {
        let (spares, [_, second, third]) = (Spares::default(), NODES);
        assert_eq!(round(&spares, &[third]).await, []);
        assert_eq!(spares.begin(&NODES).hurry_at, Instant::now() + 2 * TOOK);
        assert_eq!(round(&spares, &[second]).await, [third]);
        advance(CHOICE_TIME - 2 * TOOK).await;
        assert_eq!(round(&spares, &[second]).await, [second]);
        assert_eq!(round(&spares, &[second]).await, []);
        assert_eq!(round(&spares, &[second, third]).await, [second]);
        assert_eq!(round(&spares, &[]).await, [], "a majority is never spare");
    }

    #[tokio::test(start_paused = true)]
    async fn g20_calls_to_spares_and_remembered_sets_are_bounded() {
        let spares = Spares::default();
        round(&spares, &NODES[2..]).await;
        let appoint = |_| spares.appoint(&mut spares.begin(&NODES), NODES[2]);
        let permits: Vec<_> = (0..2 * CALLS_MAX).filter_map(appoint).collect();
        assert_eq!(permits.len(), CALLS_MAX);
        advance(2 * CHOICE_TIME).await;
        spares.end(&spares.begin(&NODES[1..]), &NODES[1..], Vec::new());
        assert_eq!(spares.known().len(), 1);
    }
}
