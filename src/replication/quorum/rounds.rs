//! Groups the sends, leases and settlements for a set of replicas into rounds.
//!
//! A call and a commit cost several times as much as the requests in them. So a node has one open
//! round for each replica set, which all queues and topics of that set share. It starts as soon as
//! fewer than two earlier rounds are waiting for a majority. At light load that is at once, and the
//! more requests arrive, the more of them share a round.
//!
//! A round takes these steps:
//!
//! 1. Small requests [wait in it](Rounds::submit). Those of one kind and stream form a [`batch`].
//! 2. When it starts, each batch makes one decision on the local replica, and
//!    [adds a call](Rounds::add_call) for the other replicas. Any other operation may add one too.
//!    A batch that has to wait, for example for a disk read, continues alone and joins a later round.
//! 3. [`calls`] encodes the calls once, and sends those bytes to every replica. Each replica commits
//!    once and responds once, and each vote goes to the operation that awaits it.
//!
//! No request waits for more than one round: a round that is full starts at once, and one that is
//! slow stops counting after [`ROUND_WAIT_MAX`].

mod backlogs;
pub(crate) mod batch;
pub(crate) mod calls;

use super::coordinator::StreamRef;
use super::spares::NodeList;
use batch::{Batches, Combine, Waiting};
use calls::{Call, Caller, Calls, LocalVote};
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{DEFERRED_ACK_DELAY, ROUND_BYTES_MAX};
use tertulia_base::tasks::fail_if_poisoned;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

/// Maximum number of rounds that wait for a majority: one that the replicas are committing, and one
/// behind it.
const IN_FLIGHT_MAX: usize = 2;
/// Maximum time for which they hold up the next round. Waiting longer would hardly save more.
const ROUND_WAIT_MAX: Duration = Duration::from_millis(5);
/// A larger call travels alone, because it would delay the others of its round.
const CALL_BYTES_MAX: usize = ROUND_BYTES_MAX / 4;
/// The number of messages for which a round starts although all of them are deferred.
const DEFERRED_MESSAGES_MAX: usize = 32;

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

/// The round that has not been sent yet. A task runs it.
struct OpenRound {
    batches: Batches,
    calls: Calls,
    /// Set while all of its requests are deferred.
    deferred_until: Option<Instant>,
    /// Tells the task that the round may start sooner than it expects.
    is_due: Arc<Notify>,
}

/// The rounds of one destination.
#[derive(Default)]
struct Pipeline {
    open: Option<OpenRound>,
    /// When each of the rounds in flight started, by its number.
    in_flight: BTreeMap<u64, Instant>,
    started: u64,
}

impl Pipeline {
    /// Returns until when the next round has to wait, or `None` if it may start.
    fn blocked_until(&self) -> Option<Instant> {
        let earlier_round = self.in_flight.values().nth_back(IN_FLIGHT_MAX - 1);
        let mut until = earlier_round.map(|started_at| *started_at + ROUND_WAIT_MAX);

        if let Some(OpenRound { batches, deferred_until, .. }) = &self.open {
            if batches.is_full() {
                return None;
            }
            until =
                until.max(deferred_until.filter(|_| batches.messages() < DEFERRED_MESSAGES_MAX));
        }
        until.filter(|until| *until > Instant::now())
    }

    fn wake_if_due(&self) {
        if let Some(open) = self.open.as_ref().filter(|_| self.blocked_until().is_none()) {
            open.is_due.notify_one();
        }
    }
}

/// Counts a round as in flight until it is dropped.
struct InFlight {
    rounds: Arc<Rounds>,
    destination: Destination,
    number: u64,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut pipelines = self.rounds.lock();
        let Some(pipeline) = pipelines.get_mut(&self.destination) else { return };
        pipeline.in_flight.remove(&self.number);
        pipeline.wake_if_due();

        if pipeline.open.is_none() && pipeline.in_flight.is_empty() {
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
            let _in_flight = self.count_if_forwarded(&destination);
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
        let round = pipeline.open.get_or_insert_with(|| OpenRound {
            batches: Batches::default(),
            calls: Calls::default(),
            deferred_until: (!is_awaited).then(|| Instant::now() + DEFERRED_ACK_DELAY),
            is_due: Arc::default(),
        });

        if round.deferred_until.take_if(|_| is_awaited).is_some() {
            round.is_due.notify_one();
        }
        add(round);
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
            self.caller.send(replicas, calls, || drop(in_flight)).await;
        }
    }

    fn blocked_until(&self, destination: &Destination) -> Option<(Instant, Arc<Notify>)> {
        let pipelines = self.lock();
        let pipeline = pipelines.get(destination)?;
        Some((pipeline.blocked_until()?, pipeline.open.as_ref()?.is_due.clone()))
    }

    /// Starts the batches of the open round, and returns whether there were any.
    fn start_batches(self: &Arc<Self>, destination: &Destination) -> bool {
        let take_batches = |it: &mut Pipeline| Some(take(&mut it.open.as_mut()?.batches));
        let batches = self.lock().get_mut(destination).and_then(take_batches).unwrap_or_default();

        let has_batches = !batches.is_empty();
        for work in batches.into_work() {
            let in_flight = self.count_if_forwarded(destination);
            batch::start(&**self.caller.spawner(), async move {
                work.await;
                drop(in_flight);
            });
        }
        has_batches
    }

    /// Closes the open round, and returns its calls if it has any. Requests that came too late for
    /// it stay in the next one.
    fn close(self: &Arc<Self>, destination: &Destination) -> Option<(Calls, InFlight)> {
        let mut pipelines = self.lock();
        let pipeline = pipelines.get_mut(destination)?;
        let calls = take(&mut pipeline.open.as_mut()?.calls);

        let has_next = pipeline.open.take_if(|round| round.batches.is_empty()).is_none();
        let in_flight = (!calls.is_empty()).then(|| self.count(destination, pipeline));
        if !has_next && pipeline.in_flight.is_empty() {
            pipelines.remove(destination);
        }
        drop(pipelines);

        if has_next {
            self.spawn(destination);
        }
        Some((calls, in_flight?))
    }

    /// A forwarded batch adds no call to a round, so it counts as a round itself.
    fn count_if_forwarded(self: &Arc<Self>, destination: &Destination) -> Option<InFlight> {
        if matches!(destination, Destination::Replicas(_)) {
            return None;
        }
        Some(self.count(destination, self.lock().entry(destination.clone()).or_default()))
    }

    fn count(self: &Arc<Self>, destination: &Destination, pipeline: &mut Pipeline) -> InFlight {
        pipeline.started += 1;
        pipeline.in_flight.insert(pipeline.started, Instant::now());
        InFlight {
            rounds: self.clone(),
            destination: destination.clone(),
            number: pipeline.started,
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Destination, Pipeline>> {
        self.pipelines.lock().unwrap_or_else(fail_if_poisoned)
    }
}

#[cfg(test)]
mod tests;
