//! Gathering: requests about one stream that come at once become one decision and one quorum.
//!
//! A request that finds a turn free runs at once, by itself. While two batches are under way further requests wait,
//! and leave together when one of the two has ended. `quorum::batching` does the same a step later, for calls.

use crate::quorum::coordinator::StreamRef;
use futures_util::future::BoxFuture;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_base::limits::{GATHERED_MESSAGES_MAX, GATHERING_TIME, SHORT_WORK_BYTES_MAX};
use tertulia_base::seams::{Spawn, task_from_drop};
use tokio::sync::oneshot;

/// Batches under way at once in a lane: one that the disks commit, one that waits for them.
const TURNS: usize = 2;

/// A request, and where its outcome goes.
pub(super) type Waiting<R> = (R, oneshot::Sender<<R as Gathered>::Outcome>);

/// A request that may be decided together with others.
pub(super) trait Gathered: Sized + Send + 'static {
    /// Only requests of one lane share a batch.
    type Lane: Ord + Clone + Send;
    type Outcome: Send;

    fn lane(&self) -> Self::Lane;
    fn stream(&mut self) -> &mut StreamRef;
    /// How many messages it is about, and how many bytes it carries.
    fn size(&self) -> (usize, usize);
    /// Its outcome when its time is over before it has begun.
    fn too_late(&self) -> Self::Outcome;
    /// Decides requests under the view and the deadline of the first, and tells each its own outcome.
    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()>;
}

struct GatheringLane<R: Gathered> {
    turns: usize,
    /// Bounded by the requests that a node works on at once.
    waiting: VecDeque<Waiting<R>>,
}

/// The lanes in which a batch is under way.
pub(super) struct Gatherer<R: Gathered> {
    lanes: Mutex<BTreeMap<R::Lane, GatheringLane<R>>>,
    spawn: Arc<dyn Spawn>,
}

impl<R: Gathered> Gatherer<R> {
    pub(super) fn new(spawn: Arc<dyn Spawn>) -> Arc<Self> {
        Arc::new(Self { lanes: Mutex::default(), spawn })
    }

    fn lanes(&self) -> MutexGuard<'_, BTreeMap<R::Lane, GatheringLane<R>>> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Decides a request, by itself or in a batch. `None`: the node stops, and the outcome is unknown.
    pub(super) async fn decide(self: &Arc<Self>, request: R) -> Option<R::Outcome> {
        let ((tell, outcome), key) = (oneshot::channel(), request.lane());
        let alone = {
            let mut lanes = self.lanes();
            let new = || GatheringLane { turns: 0, waiting: VecDeque::new() };
            let lane = lanes.entry(key.clone()).or_insert_with(new);
            if lane.turns < TURNS {
                lane.turns += 1;
                Some(vec![(request, tell)])
            } else {
                lane.waiting.push_back((request, tell));
                None
            }
        };
        if let Some(batch) = alone {
            LaneTurn { gatherer: self.clone(), key }.run(batch).await;
        }
        outcome.await.ok()
    }

    /// The next batch of a lane. If it is empty, the turn is free again.
    fn next_batch(&self, key: &R::Lane) -> Vec<Waiting<R>> {
        let (mut lanes, mut batch) = (self.lanes(), Vec::<Waiting<R>>::new());
        let Some(lane) = lanes.get_mut(key) else { return batch };
        let (mut messages, mut bytes) = (0, 0);
        while let Some((mut request, tell)) = lane.waiting.pop_front() {
            if request.stream().deadline.left().is_zero() {
                let _ = tell.send(request.too_late());
                continue;
            }
            let (more, weight) = request.size();
            (messages, bytes) = (messages + more, bytes + weight);
            let has_room = messages <= GATHERED_MESSAGES_MAX && bytes <= SHORT_WORK_BYTES_MAX;
            if let Some((first, _)) = batch.first_mut()
                && !(has_room && joins(first.stream(), request.stream()))
            {
                lane.waiting.push_front((request, tell));
                break;
            }
            batch.push((request, tell));
        }
        lane.turns -= usize::from(batch.is_empty());
        if lane.turns == 0 {
            lanes.remove(key);
        }
        batch
    }
}

/// Whether a request may be decided under the stream of a batch's first: on the same record and view [F20, R3], and
/// with half of its time at least. If so, the batch ends by the earlier of the two deadlines [R54].
fn joins(batch: &mut StreamRef, next: &StreamRef) -> bool {
    let (own, its) = (batch.deadline.left(), next.deadline.left());
    let fits = batch.header() == next.header() && own.min(its) >= own.max(its) / 2;
    if fits && its < own {
        batch.deadline = next.deadline;
    }
    fits
}

/// The right to have a batch under way. When it is dropped, the requests that wait get it.
struct LaneTurn<R: Gathered> {
    gatherer: Arc<Gatherer<R>>,
    key: R::Lane,
}

impl<R: Gathered> LaneTurn<R> {
    async fn run(self, batch: Vec<Waiting<R>>) {
        metrics::counter!("tertulia_gathered_requests_total").increment(batch.len() as u64 - 1);
        let mut running = R::run(batch);
        // A batch that waits for a silent replica must not hold up those that need only the others.
        if tokio::time::timeout(GATHERING_TIME, &mut running).await.is_err() {
            drop(self);
            running.await;
        }
    }
}

impl<R: Gathered> Drop for LaneTurn<R> {
    fn drop(&mut self) {
        let batch = self.gatherer.next_batch(&self.key);
        if !batch.is_empty() {
            let next = Self { gatherer: self.gatherer.clone(), key: self.key.clone() };
            task_from_drop(&*self.gatherer.spawn, Box::pin(next.run(batch)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::deadline::Deadline;
    use futures_util::future::join_all;
    use std::time::Duration;
    use tertulia_base::ids::{Generation, NodeId};
    use tertulia_base::rng::SystemRng;
    use tertulia_base::seams::SystemSpawn;
    use tertulia_protocol::layout::view::{View, ViewId};
    use tertulia_security::keys::DataKey;
    use tokio::time::Instant;

    /// A request whose batch takes as long as its first one says.
    struct Timed(StreamRef, Duration);

    /// How many requests its batch had, and how many seconds the batch had left; `None`: it was too late.
    type Decided = Option<(usize, u64)>;

    impl Gathered for Timed {
        type Lane = ();
        type Outcome = Decided;

        fn lane(&self) {}

        fn stream(&mut self) -> &mut StreamRef {
            &mut self.0
        }

        fn size(&self) -> (usize, usize) {
            (1, 0)
        }

        fn too_late(&self) -> Decided {
            None
        }

        fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
            Box::pin(async move {
                let decided = Some((batch.len(), batch[0].0.0.deadline.left().as_secs()));
                tokio::time::sleep(batch[0].0.1).await;
                for (_, tell) in batch {
                    let _ = tell.send(decided);
                }
            })
        }
    }

    fn request(record_version: u64, left_ms: u64, takes_ms: u64) -> Timed {
        let stream = StreamRef {
            generation: Generation([1; 16]),
            record_version,
            key: DataKey::generate(&SystemRng),
            view: View::new(ViewId::NONE, vec![vec![NodeId(1)]]),
            deadline: Deadline::handed_on(Duration::from_millis(left_ms)),
        };
        Timed(stream, Duration::from_millis(takes_ms))
    }

    async fn decided(requests: Vec<Timed>) -> Vec<Decided> {
        let gatherer = Gatherer::new(Arc::new(SystemSpawn));
        let all = join_all(requests.into_iter().map(|request| gatherer.decide(request))).await;
        tokio::task::yield_now().await;
        assert!(gatherer.lanes().is_empty());
        all.into_iter().map(|outcome| outcome.expect("nothing stops")).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn two_requests_leave_at_once_and_those_behind_them_together_up_to_a_bound() {
        let count = 2 + GATHERED_MESSAGES_MAX + 3;
        let sizes = decided((0..count).map(|_| request(1, 8_500, 5)).collect()).await;
        let wanted = [vec![1; 2], vec![GATHERED_MESSAGES_MAX; GATHERED_MESSAGES_MAX], vec![3; 3]];
        assert!(sizes.into_iter().eq(wanted.concat().into_iter().map(|size| Some((size, 8)))));
    }

    #[tokio::test(start_paused = true)]
    async fn f20_r54_a_batch_has_one_record_and_the_earliest_deadline() {
        let all = [(1, 8_500), (1, 8_500), (1, 3), (1, 8_500), (1, 6_500), (2, 8_500), (2, 2_500)];
        let found =
            decided(all.map(|(version, left_ms)| request(version, left_ms, 5)).into()).await;
        assert_eq!(found[2..], [None, Some((2, 6)), Some((2, 6)), Some((1, 8)), Some((1, 2))]);
    }

    #[tokio::test(start_paused = true)]
    async fn neither_a_slow_batch_nor_a_dropped_one_keeps_its_turn() {
        let gatherer = Gatherer::new(Arc::new(SystemSpawn));
        for is_dropped in [false, true] {
            let mut slow =
                Box::pin(join_all([(); 2].map(|()| gatherer.decide(request(1, 8_500, 5_000)))));
            let (began, mut quick) =
                (Instant::now(), Box::pin(gatherer.decide(request(1, 8_500, 0))));
            assert!(futures_util::poll!(&mut slow).is_pending());
            assert!(futures_util::poll!(&mut quick).is_pending());
            if is_dropped {
                drop(slow);
                quick.await;
            } else {
                futures_util::future::select(slow, quick).await;
            }
            assert_eq!(began.elapsed(), if is_dropped { Duration::ZERO } else { GATHERING_TIME });
        }
    }
}
