//! Coalesces concurrent requests on one stream into a single decision and quorum round.
//!
//! A request runs immediately and alone if a permit is free. While two batches are in flight,
//! further requests queue up, and run as one batch when either finishes. `quorum::batching` does
//! the same for RPC calls, one layer down.

use crate::quorum::coordinator::StreamRef;
use futures_util::future::BoxFuture;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_base::env::{Spawn, spawn_from_drop};
use tertulia_base::limits::{COALESCE_WAIT_MAX, COALESCED_MESSAGES_MAX, INLINE_WORK_BYTES_MAX};
use tokio::sync::oneshot;

/// Maximum number of batches in flight per lane: one being committed and one waiting for the disks.
const IN_FLIGHT_MAX: usize = 2;

/// A request and the channel for its outcome.
pub(super) type QueuedRequest<R> = (R, oneshot::Sender<<R as Coalesce>::Outcome>);

/// A request that can be coalesced with others.
pub(super) trait Coalesce: Sized + Send + 'static {
    /// Only requests in the same lane share a batch.
    type Lane: Ord + Clone + Send;
    type Outcome: Send;

    fn lane(&self) -> Self::Lane;
    fn stream(&mut self) -> &mut StreamRef;
    /// Returns the request's size in messages and in bytes.
    fn size(&self) -> (usize, usize);
    /// Returns the outcome for a request whose deadline passed before it started.
    fn timeout_outcome(&self) -> Self::Outcome;
    /// Runs a batch under the view and deadline of its first request, and sends each request its
    /// outcome.
    fn run(batch: Vec<QueuedRequest<Self>>) -> BoxFuture<'static, ()>;
}

struct LaneState<R: Coalesce> {
    in_flight: usize,
    /// Bounded by the node's limit on concurrent requests.
    queue: VecDeque<QueuedRequest<R>>,
}

/// Tracks the lanes that have a batch in flight.
pub(super) struct Coalescer<R: Coalesce> {
    lanes: Mutex<BTreeMap<R::Lane, LaneState<R>>>,
    spawn: Arc<dyn Spawn>,
}

impl<R: Coalesce> Coalescer<R> {
    pub(super) fn new(spawn: Arc<dyn Spawn>) -> Arc<Self> {
        Arc::new(Self { lanes: Mutex::default(), spawn })
    }

    fn lanes(&self) -> MutexGuard<'_, BTreeMap<R::Lane, LaneState<R>>> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a request, alone or in a batch. Returns `None` if the node is stopping, in which case
    /// the outcome is unknown.
    pub(super) async fn submit(self: &Arc<Self>, request: R) -> Option<R::Outcome> {
        let ((reply, outcome), key) = (oneshot::channel(), request.lane());
        let immediate = {
            let mut lanes = self.lanes();
            let new = || LaneState { in_flight: 0, queue: VecDeque::new() };
            let lane = lanes.entry(key.clone()).or_insert_with(new);
            if lane.in_flight < IN_FLIGHT_MAX {
                lane.in_flight += 1;
                Some(vec![(request, reply)])
            } else {
                lane.queue.push_back((request, reply));
                None
            }
        };
        if let Some(batch) = immediate {
            LanePermit { coalescer: self.clone(), key }.run(batch).await;
        }
        outcome.await.ok()
    }

    /// Takes a lane's next batch. If the batch is empty, releases the permit.
    fn next_batch(&self, key: &R::Lane) -> Vec<QueuedRequest<R>> {
        let (mut lanes, mut batch) = (self.lanes(), Vec::<QueuedRequest<R>>::new());
        let Some(lane) = lanes.get_mut(key) else { return batch };
        let (mut messages, mut bytes) = (0, 0);
        while let Some((mut request, reply)) = lane.queue.pop_front() {
            if request.stream().deadline.remaining().is_zero() {
                let _ = reply.send(request.timeout_outcome());
                continue;
            }
            let (count, size) = request.size();
            (messages, bytes) = (messages + count, bytes + size);
            let fits = messages <= COALESCED_MESSAGES_MAX && bytes <= INLINE_WORK_BYTES_MAX;
            if let Some((first, _)) = batch.first_mut()
                && !(fits && try_join(first.stream(), request.stream()))
            {
                lane.queue.push_front((request, reply));
                break;
            }
            batch.push((request, reply));
        }
        lane.in_flight -= usize::from(batch.is_empty());
        if lane.in_flight == 0 {
            lanes.remove(key);
        }
        batch
    }
}

/// Returns whether a request can join a batch. Both must have the same catalog record and
/// view [F20, R3], and their remaining times must be within a factor of two. If the request joins,
/// the batch takes the earlier deadline [R54].
fn try_join(batch: &mut StreamRef, next: &StreamRef) -> bool {
    let (batch_remaining, next_remaining) = (batch.deadline.remaining(), next.deadline.remaining());
    let fits = batch.header() == next.header()
        && batch_remaining.min(next_remaining) >= batch_remaining.max(next_remaining) / 2;
    if fits && next_remaining < batch_remaining {
        batch.deadline = next.deadline;
    }
    fits
}

/// A permit to have one batch in flight. On drop, it passes to the queued requests.
struct LanePermit<R: Coalesce> {
    coalescer: Arc<Coalescer<R>>,
    key: R::Lane,
}

impl<R: Coalesce> LanePermit<R> {
    async fn run(self, batch: Vec<QueuedRequest<R>>) {
        metrics::counter!("tertulia_requests_coalesced_total").increment(batch.len() as u64 - 1);
        let mut running = R::run(batch);
        // A batch that waits for an unresponsive replica must not block batches that do not need
        // that replica.
        if tokio::time::timeout(COALESCE_WAIT_MAX, &mut running).await.is_err() {
            drop(self);
            running.await;
        }
    }
}

impl<R: Coalesce> Drop for LanePermit<R> {
    fn drop(&mut self) {
        let batch = self.coalescer.next_batch(&self.key);
        if !batch.is_empty() {
            let next = Self { coalescer: self.coalescer.clone(), key: self.key.clone() };
            spawn_from_drop(&*self.coalescer.spawn, Box::pin(next.run(batch)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::deadline::Deadline;
    use futures_util::future::join_all;
    use std::time::Duration;
    use tertulia_base::env::SystemSpawn;
    use tertulia_base::ids::{Generation, NodeId};
    use tertulia_base::rng::SystemRng;
    use tertulia_protocol::layout::view::{View, ViewId};
    use tertulia_security::keys::DataKey;
    use tokio::time::Instant;

    /// A request with a run time. A batch takes as long as its first request.
    struct TimedRequest(StreamRef, Duration);

    /// The size of the request's batch and the seconds left until its deadline, or `None` if the
    /// request timed out.
    type BatchInfo = Option<(usize, u64)>;

    impl Coalesce for TimedRequest {
        type Lane = ();
        type Outcome = BatchInfo;

        fn lane(&self) {}

        fn stream(&mut self) -> &mut StreamRef {
            &mut self.0
        }

        fn size(&self) -> (usize, usize) {
            (1, 0)
        }

        fn timeout_outcome(&self) -> BatchInfo {
            None
        }

        fn run(batch: Vec<QueuedRequest<Self>>) -> BoxFuture<'static, ()> {
            Box::pin(async move {
                let info = Some((batch.len(), batch[0].0.0.deadline.remaining().as_secs()));
                tokio::time::sleep(batch[0].0.1).await;
                for (_, reply) in batch {
                    let _ = reply.send(info);
                }
            })
        }
    }

    fn request(record_version: u64, left_ms: u64, duration_ms: u64) -> TimedRequest {
        let stream = StreamRef {
            generation: Generation([1; 16]),
            record_version,
            key: DataKey::generate(&SystemRng),
            view: View::new(ViewId::NONE, vec![vec![NodeId(1)]]),
            deadline: Deadline::forwarded(Duration::from_millis(left_ms)),
        };
        TimedRequest(stream, Duration::from_millis(duration_ms))
    }

    async fn run_all(requests: Vec<TimedRequest>) -> Vec<BatchInfo> {
        let coalescer = Coalescer::new(Arc::new(SystemSpawn));
        let outcomes =
            join_all(requests.into_iter().map(|request| coalescer.submit(request))).await;
        tokio::task::yield_now().await;
        assert!(coalescer.lanes().is_empty());
        outcomes
            .into_iter()
            .map(|outcome| outcome.expect("the node does not stop in this test"))
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn two_requests_run_immediately_and_the_rest_in_bounded_batches() {
        let count = 2 + COALESCED_MESSAGES_MAX + 3;
        let sizes = run_all((0..count).map(|_| request(1, 8_500, 5)).collect()).await;
        let expected =
            [vec![1; 2], vec![COALESCED_MESSAGES_MAX; COALESCED_MESSAGES_MAX], vec![3; 3]];
        assert!(sizes.into_iter().eq(expected.concat().into_iter().map(|size| Some((size, 8)))));
    }

    #[tokio::test(start_paused = true)]
    async fn f20_r54_batch_has_one_record_and_the_earliest_deadline() {
        let cases =
            [(1, 8_500), (1, 8_500), (1, 3), (1, 8_500), (1, 6_500), (2, 8_500), (2, 2_500)];
        let outcomes =
            run_all(cases.map(|(version, left_ms)| request(version, left_ms, 5)).into()).await;
        assert_eq!(outcomes[2..], [None, Some((2, 6)), Some((2, 6)), Some((1, 8)), Some((1, 2))]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_or_dropped_batch_releases_its_permit() {
        let coalescer = Coalescer::new(Arc::new(SystemSpawn));
        for is_dropped in [false, true] {
            let mut slow =
                Box::pin(join_all([(); 2].map(|()| coalescer.submit(request(1, 8_500, 5_000)))));
            let (started_at, mut quick) =
                (Instant::now(), Box::pin(coalescer.submit(request(1, 8_500, 0))));
            assert!(futures_util::poll!(&mut slow).is_pending());
            assert!(futures_util::poll!(&mut quick).is_pending());
            if is_dropped {
                drop(slow);
                quick.await;
            } else {
                futures_util::future::select(slow, quick).await;
            }
            assert_eq!(
                started_at.elapsed(),
                if is_dropped { Duration::ZERO } else { COALESCE_WAIT_MAX }
            );
        }
    }
}
