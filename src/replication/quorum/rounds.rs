//! Groups the sends, leases and settlements for a set of replicas into rounds.
//!
//! A call and a commit cost several times as much as the requests in them. So a node has one open
//! round for each replica set, which all queues and topics of that set share. At light load it starts
//! at once, and the more requests arrive, the more of them share a round. [`pipeline`] decides when.
//!
//! A round takes these steps:
//!
//! 1. Small requests [wait in it](Rounds::submit). Those of one kind and stream form a [`batch`].
//! 2. When it starts, each batch makes one decision on the local replica, and
//!    [adds a call](Rounds::add_call) for the other replicas. Any other operation may add one too.
//!    A batch that has to wait, for example for a disk read, continues alone and joins a later round.
//! 3. [`calls`] encodes the calls once, and sends those bytes to every replica. Each replica commits
//!    once and responds once, and each vote goes to the operation that awaits it.

mod backlogs;
pub(crate) mod batch;
pub(crate) mod calls;
mod pipeline;

use super::coordinator::StreamRef;
use super::spares::NodeList;
use batch::{Combine, Waiting};
use calls::{Call, Caller, Calls, LocalVote};
use pipeline::{OpenRound, Pipeline};
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard};
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::ROUND_BYTES_MAX;
use tertulia_base::tasks::fail_if_poisoned;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

/// A larger call travels alone, because it would delay the others of its round.
const CALL_BYTES_MAX: usize = ROUND_BYTES_MAX / 4;

/// Where a request goes next. Each destination has its own rounds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    /// The replicas that vote on it, in ascending order.
    Replicas(NodeList),
    /// The node to which the sends for a stream are forwarded.
    Sends(NodeId, Generation),
    /// The dispatcher to which the receives of a reader are forwarded.
    Receives(Generation, SubscriptionId),
}

impl Destination {
    pub(crate) fn replicas_of(stream: &StreamRef) -> Self {
        Self::Replicas(sorted_replicas(stream))
    }
}

fn sorted_replicas(stream: &StreamRef) -> NodeList {
    let mut replicas = NodeList::from_slice(&stream.view.borrowed_replicas());
    replicas.sort_unstable();
    replicas
}

/// Counts a round as in flight until it is dropped.
struct InFlight {
    rounds: Arc<Rounds>,
    destination: Destination,
    number: u64,
}

impl InFlight {
    /// Ends a round whose clients are getting their responses, so that the next may wait for them.
    fn finish(self) {
        let Self { rounds, destination, number } = &self;
        let gathering = rounds.lock().get(destination).and_then(|it| it.gathering_after(*number));
        if let Some(gathering) = gathering {
            // This adds no request, so it must not end the wait of deferred ones.
            let is_awaited = false;
            rounds.join(destination, is_awaited, |round| round.gather(gathering));
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut pipelines = self.rounds.lock();
        let Some(pipeline) = pipelines.get_mut(&self.destination) else { return };

        pipeline.end(self.number);
        if pipeline.is_empty() {
            pipelines.remove(&self.destination);
        }
    }
}

/// This node's rounds.
pub(crate) struct Rounds {
    /// Has only the destinations with a round that is open or in flight.
    pipelines: Mutex<BTreeMap<Destination, Pipeline>>,
    caller: Arc<Caller>,
}

impl Rounds {
    pub(super) fn new(caller: Arc<Caller>) -> Arc<Self> {
        Arc::new(Self { pipelines: Mutex::default(), caller })
    }

    /// Runs a request, together with the others that wait for the same round. Returns `None` if it
    /// was interrupted, in which case the outcome is unknown.
    pub(crate) async fn submit<R: Combine>(
        self: &Arc<Self>,
        destination: Destination,
        request: R,
    ) -> Option<R::Outcome> {
        let (reply, outcome) = oneshot::channel();
        if let Some(alone) = self.wait_for_round(&destination, (request, reply)) {
            let _in_flight = self.count_if_forwarded(&destination, 1);
            R::run(vec![alone]).await;
        }
        outcome.await.ok()
    }

    /// Puts a request into the open round. Gives it back if there is nothing to wait for.
    fn wait_for_round<R: Combine>(
        self: &Arc<Self>,
        destination: &Destination,
        waiting: Waiting<R>,
    ) -> Option<Waiting<R>> {
        let is_awaited = waiting.0.is_awaited();
        let is_idle = |it: &Pipeline| it.open.is_none() && it.blocked_until().is_none();
        if is_awaited && self.lock().get(destination).is_none_or(is_idle) {
            return Some(waiting);
        }

        self.join(destination, is_awaited, |round| round.batches.push(waiting));
        None
    }

    /// Sends a call to the replicas of a stream with the next round, or alone if it cannot share one.
    pub(super) fn add_call(
        self: &Arc<Self>,
        stream: &StreamRef,
        call: Call,
        local_vote: Option<LocalVote>,
    ) {
        let replicas = sorted_replicas(stream);
        let bytes = call.bytes();
        if bytes > CALL_BYTES_MAX || !call.request.can_share_round() {
            return self.caller.spawn(replicas, Calls::of(call, local_vote));
        }

        let mut full = None;
        self.join(&Destination::Replicas(replicas.clone()), true, |round| {
            full = (round.calls.bytes + bytes > ROUND_BYTES_MAX).then(|| take(&mut round.calls));
            round.calls.push(call, local_vote);
        });
        if let Some(calls) = full {
            self.caller.spawn(replicas, calls);
        }
    }

    /// Adds something to the open round, which it opens if there is none.
    fn join(
        self: &Arc<Self>,
        destination: &Destination,
        is_awaited: bool,
        add: impl FnOnce(&mut OpenRound),
    ) {
        let mut pipelines = self.lock();
        let pipeline = pipelines.entry(destination.clone()).or_default();
        let is_new = pipeline.open.is_none();

        add(pipeline.open_round(is_awaited));
        if !is_new {
            return pipeline.wake_if_due();
        }

        drop(pipelines);
        self.spawn(destination);
    }

    fn spawn(self: &Arc<Self>, destination: &Destination) {
        self.caller.spawner().task(Box::pin(self.clone().run(destination.clone())));
    }

    /// Runs the open round of a destination.
    async fn run(self: Arc<Self>, destination: Destination) {
        while let Some((until, is_due)) = self.blocked_until(&destination) {
            _ = timeout_at(until, is_due.notified()).await;
        }

        // Yielding lets the requests join that are about to arrive. Among them is the receive of a
        // consumer that a send of this round has woken, whose lease then travels with the message.
        yield_now().await;
        if self.start_batches(&destination) {
            yield_now().await;
            self.start_batches(&destination);
        }

        if let Some((calls, in_flight)) = self.close(&destination)
            && let Destination::Replicas(replicas) = &destination
        {
            self.caller.send(replicas, calls, || in_flight.finish()).await;
        }
    }

    fn blocked_until(&self, destination: &Destination) -> Option<(Instant, Arc<Notify>)> {
        let pipelines = self.lock();
        let pipeline = pipelines.get(destination)?;
        Some((pipeline.blocked_until()?, pipeline.open.as_ref()?.is_due.clone()))
    }

    /// Starts the batches of the open round, and returns whether there were any.
    fn start_batches(self: &Arc<Self>, destination: &Destination) -> bool {
        let batches = self.lock().get_mut(destination).and_then(Pipeline::take_batches);
        let Some(batches) = batches.filter(|it| !it.is_empty()) else { return false };

        let requests = batches.requests();
        for work in batches.into_work() {
            let in_flight = self.count_if_forwarded(destination, requests);
            batch::start(&**self.caller.spawner(), async move {
                work.await;
                if let Some(in_flight) = in_flight {
                    in_flight.finish();
                }
            });
        }
        true
    }

    /// Closes the open round, and returns its calls if it has any. Requests that came too late for
    /// it stay in the next one.
    fn close(self: &Arc<Self>, destination: &Destination) -> Option<(Calls, InFlight)> {
        let mut pipelines = self.lock();
        let pipeline = pipelines.get_mut(destination)?;
        let (calls, requests) = pipeline.close()?;

        let in_flight = (!calls.is_empty()).then(|| self.count(destination, pipeline, requests));
        let has_next = pipeline.open.is_some();
        if pipeline.is_empty() {
            pipelines.remove(destination);
        }
        drop(pipelines);

        if has_next {
            self.spawn(destination);
        }
        Some((calls, in_flight?))
    }

    /// A forwarded batch adds no call to a round, so it counts as a round itself.
    fn count_if_forwarded(
        self: &Arc<Self>,
        destination: &Destination,
        requests: usize,
    ) -> Option<InFlight> {
        if matches!(destination, Destination::Replicas(_)) {
            return None;
        }
        Some(self.count(destination, self.lock().entry(destination.clone()).or_default(), requests))
    }

    fn count(
        self: &Arc<Self>,
        destination: &Destination,
        pipeline: &mut Pipeline,
        requests: usize,
    ) -> InFlight {
        let number = pipeline.start(requests);
        InFlight { rounds: self.clone(), destination: destination.clone(), number }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Destination, Pipeline>> {
        self.pipelines.lock().unwrap_or_else(fail_if_poisoned)
    }
}

#[cfg(test)]
mod tests;
