//! Combines the small requests of one kind and stream that wait for a round, so that every replica
//! makes a single decision for them.

use crate::quorum::coordinator::StreamRef;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use std::any::Any;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use tertulia_base::env::Spawn;
use tertulia_base::ids::Generation;
use tertulia_base::limits::{COMBINED_MESSAGES_MAX, INLINE_WORK_BYTES_MAX};
use tokio::sync::oneshot;
use tokio::task::coop::unconstrained;

/// The limits of a small request. A larger one makes its own decision.
pub(crate) const SMALL_MESSAGES_MAX: usize = 16;
pub(crate) const SMALL_BYTES_MAX: usize = 64 << 10;

/// A request and the channel for its outcome.
pub(crate) type Waiting<R> = (R, oneshot::Sender<<R as Combine>::Outcome>);

/// A request that can be combined with others.
pub(crate) trait Combine: Sized + Send + 'static {
    type Outcome: Send;

    fn stream(&mut self) -> &mut StreamRef;
    /// Returns the request's size in messages and in bytes.
    fn size(&self) -> (usize, usize);
    /// Returns whether two requests for the same stream may be in one batch.
    fn is_like(&self, other: &Self) -> bool;
    /// Returns the outcome for a request whose deadline passed before it started.
    fn timeout_outcome(&self) -> Self::Outcome;
    /// Runs a batch, and sends each request its outcome. The first request has the view and the
    /// deadline of the batch.
    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()>;

    /// A request that is not awaited may wait for a round that another request starts.
    fn is_awaited(&self) -> bool {
        true
    }

    /// Returns whether the request is small enough to be combined.
    fn is_small(&self) -> bool {
        let (messages, bytes) = self.size();
        (1..=SMALL_MESSAGES_MAX).contains(&messages) && bytes <= SMALL_BYTES_MAX
    }
}

/// Requests that run together.
struct Batch<R: Combine> {
    requests: Vec<Waiting<R>>,
    messages: usize,
    bytes: usize,
}

/// A [`Batch`] of any kind of request.
trait AnyBatch: Any + Send {
    fn into_work(self: Box<Self>) -> Option<BoxFuture<'static, ()>>;
}

impl<R: Combine> AnyBatch for Batch<R> {
    fn into_work(mut self: Box<Self>) -> Option<BoxFuture<'static, ()>> {
        // The first request has the earliest deadline.
        if self.requests.first_mut()?.0.stream().deadline.remaining().is_zero() {
            for (request, reply) in self.requests {
                _ = reply.send(request.timeout_outcome());
            }
            return None;
        }

        let combined = self.requests.len() as u64 - 1;
        metrics::counter!("tertulia_requests_coalesced_total").increment(combined);
        Some(R::run(self.requests))
    }
}

/// The batches of one round, in the order of their first requests.
#[derive(Default)]
pub(super) struct Batches {
    batches: Vec<(Generation, Box<dyn AnyBatch>)>,
    requests: usize,
    messages: usize,
    bytes: usize,
}

impl Batches {
    /// Adds a request to the last batch that is like it, or to a new one.
    pub(super) fn push<R: Combine>(&mut self, waiting: Waiting<R>) {
        let (mut request, reply) = waiting;
        let (messages, bytes) = request.size();
        self.requests += 1;
        self.messages += messages;
        self.bytes += bytes;

        let stream = request.stream().generation;
        if let Some(batch) = self.last_like(stream, &request)
            && batch.messages + messages <= COMBINED_MESSAGES_MAX
            && batch.bytes + bytes <= INLINE_WORK_BYTES_MAX
            && try_join(batch.requests[0].0.stream(), request.stream())
        {
            batch.requests.push((request, reply));
            batch.messages += messages;
            batch.bytes += bytes;
            return;
        }

        let batch = Batch::<R> { requests: vec![(request, reply)], messages, bytes };
        self.batches.push((stream, Box::new(batch)));
    }

    fn last_like<R: Combine>(&mut self, stream: Generation, request: &R) -> Option<&mut Batch<R>> {
        let of_stream = self.batches.iter_mut().rev().filter(|(it, _)| *it == stream);
        of_stream
            .filter_map(|(_, batch)| (&mut **batch as &mut dyn Any).downcast_mut::<Batch<R>>())
            .find(|batch| batch.requests[0].0.is_like(request))
    }

    pub(super) fn requests(&self) -> usize {
        self.requests
    }

    pub(super) fn messages(&self) -> usize {
        self.messages
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Returns whether waiting for more requests would gain nothing.
    pub(super) fn is_full(&self) -> bool {
        self.messages >= COMBINED_MESSAGES_MAX || self.bytes >= INLINE_WORK_BYTES_MAX
    }

    /// Returns the work of each batch that still has time.
    pub(super) fn into_work(self) -> impl Iterator<Item = BoxFuture<'static, ()>> {
        self.batches.into_iter().filter_map(|(_, batch)| batch.into_work())
    }
}

/// Returns whether a request can join a batch. Both must have the same catalog record and view
/// (StaleRecordsAreNotUsed, VotesBelongToOneView), and their remaining times must be within a
/// factor of two. If the request joins, the batch takes the earlier deadline
/// (OperationsHaveDeadlines).
fn try_join(batch: &mut StreamRef, next: &StreamRef) -> bool {
    let batch_remaining = batch.deadline.remaining();
    let next_remaining = next.deadline.remaining();
    let fits = batch.header() == next.header()
        && batch_remaining.min(next_remaining) >= batch_remaining.max(next_remaining) / 2;

    if fits && next_remaining < batch_remaining {
        batch.deadline = next.deadline;
    }
    fits
}

/// Runs `work` until it first has to wait, which is normally for the votes on its call. The rest runs
/// in a task of its own, and so does a panic, which must not end the round.
pub(super) fn start(spawn: &dyn Spawn, work: impl Future<Output = ()> + Send + 'static) {
    let mut work = Box::pin(work);
    match catch_unwind(AssertUnwindSafe(|| unconstrained(&mut work).now_or_never())) {
        Ok(Some(())) => {}
        Ok(None) => spawn.task(work),
        Err(panic) => spawn.task(Box::pin(async move { resume_unwind(panic) })),
    }
}

/// Called during a round with a function that returns the outcome of a message by index, if it is
/// already final.
pub(crate) type EarlyOutcomes<'a, T> = dyn FnMut(&dyn Fn(usize) -> Option<T>) + Send + 'a;

/// The requests in a batch that still await a response.
pub(crate) struct PendingRequests<T>(SmallVec<[PendingRequest<T>; 1]>);

/// A request that has no response yet.
pub(crate) struct PendingRequest<T> {
    /// The request's index in its batch.
    pub(crate) index: usize,
    /// The indexes of its messages among all those of the batch.
    pub(crate) messages: Range<usize>,
    pub(crate) reply: oneshot::Sender<Vec<T>>,
}

impl<T> PendingRequests<T> {
    /// Takes each request's message count and response channel, in batch order.
    pub(crate) fn new(requests: impl Iterator<Item = (usize, oneshot::Sender<Vec<T>>)>) -> Self {
        let mut end = 0;
        let to_pending = |(index, (count, reply))| {
            end += count;
            PendingRequest { index, messages: end - count..end, reply }
        };
        Self(requests.enumerate().map(to_pending).collect())
    }

    /// Responds to each request whose messages all have a final outcome.
    pub(crate) fn respond(&mut self, outcome_at: &dyn Fn(usize) -> Option<T>) {
        for request in std::mem::take(&mut self.0) {
            match request.messages.clone().map(outcome_at).collect() {
                Some(outcomes) => drop(request.reply.send(outcomes)),
                None => self.0.push(request),
            }
        }
    }

    /// Returns the requests that have no response yet, in batch order.
    pub(crate) fn into_unanswered(self) -> impl Iterator<Item = PendingRequest<T>> {
        self.0.into_iter()
    }
}
