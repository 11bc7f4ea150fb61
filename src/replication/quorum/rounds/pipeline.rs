//! Decides when the open round of a destination starts.
//!
//! - It waits while two rounds are in flight, or one that several requests share.
//! - Clients that got their responses together send their next requests almost together. After a
//!   shared round, the next one therefore waits for as many requests, but no longer than that round
//!   took. Otherwise the first to arrive would take a round of their own.
//! - If all of its requests are deferred, it waits for one that is not.
//!
//! A round that is full starts at once, and one in flight stops counting after [`ROUND_WAIT_MAX`].

use super::batch::Batches;
use super::calls::Calls;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::limits::DEFERRED_ACK_DELAY;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum time for which a round holds up the next one. Waiting longer would hardly save more.
pub(super) const ROUND_WAIT_MAX: Duration = Duration::from_millis(5);
/// The smallest round whose clients the next one waits for. At light load, a round has at most a send
/// and the receive that it woke.
const GATHERED_REQUESTS_MIN: usize = 3;
/// The number of requests beyond which waiting for more saves little.
const GATHERED_REQUESTS_MAX: usize = 64;
/// The number of messages for which a round starts although all of them are deferred.
pub(super) const DEFERRED_MESSAGES_MAX: usize = 32;

/// The round that has not been sent yet. A task runs it.
#[derive(Default)]
pub(super) struct OpenRound {
    pub(super) batches: Batches,
    pub(super) calls: Calls,
    /// Tells the task that the round may start sooner than it expects.
    pub(super) is_due: Arc<Notify>,
    /// The number of requests in the batches that have started.
    started_requests: usize,
    /// Set while all of its requests are deferred.
    deferred_until: Option<Instant>,
    gathering: Option<Gathering>,
}

/// The wait for the clients of an earlier round.
#[derive(Clone, Copy)]
pub(super) struct Gathering {
    until: Instant,
    /// The number of requests that ends the wait sooner.
    requests: usize,
}

impl OpenRound {
    /// Waits for more requests than it already has.
    pub(super) fn gather(&mut self, Gathering { until, requests }: Gathering) {
        let requests = (self.batches.requests() + requests).min(GATHERED_REQUESTS_MAX);

        // A later round must not prolong the wait.
        self.gathering.get_or_insert(Gathering { until, requests });
    }

    /// Returns until when it waits for more requests, if it does.
    fn waits_until(&self) -> Option<Instant> {
        let gathering = self.gathering.filter(|it| self.batches.requests() < it.requests);
        let deferred_until =
            self.deferred_until.filter(|_| self.batches.messages() < DEFERRED_MESSAGES_MAX);
        gathering.map(|it| it.until).max(deferred_until)
    }
}

/// A round that waits for a majority.
struct SentRound {
    started_at: Instant,
    /// The number of requests that had waited for it.
    requests: usize,
}

/// The rounds of one destination.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) open: Option<OpenRound>,
    /// The rounds in flight, by their numbers.
    in_flight: BTreeMap<u64, SentRound>,
    last_number: u64,
}

impl Pipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_none() && self.in_flight.is_empty()
    }

    /// Returns the open round for another request, and opens one if there is none.
    pub(super) fn open_round(&mut self, is_awaited: bool) -> &mut OpenRound {
        let round = self.open.get_or_insert_with(|| OpenRound {
            deferred_until: (!is_awaited).then(|| Instant::now() + DEFERRED_ACK_DELAY),
            ..OpenRound::default()
        });

        if round.deferred_until.take_if(|_| is_awaited).is_some() {
            round.is_due.notify_one();
        }
        round
    }

    /// Returns until when the next round has to wait, or `None` if it may start.
    pub(super) fn blocked_until(&self) -> Option<Instant> {
        if self.open.as_ref().is_some_and(|round| round.batches.is_full()) {
            return None;
        }

        let mut newest_first = self.in_flight.values().rev();
        let shared = newest_first.next().filter(|round| round.requests > 1);
        let blocking = shared.or_else(|| newest_first.next());

        let until = blocking.map(|round| round.started_at + ROUND_WAIT_MAX);
        let until = until.max(self.open.as_ref().and_then(OpenRound::waits_until));
        until.filter(|until| *until > Instant::now())
    }

    pub(super) fn wake_if_due(&self) {
        if let Some(open) = self.open.as_ref().filter(|_| self.blocked_until().is_none()) {
            open.is_due.notify_one();
        }
    }

    /// Takes the batches of the open round, which is starting.
    pub(super) fn take_batches(&mut self) -> Option<Batches> {
        let round = self.open.as_mut()?;
        round.gathering = None;
        round.started_requests += round.batches.requests();
        Some(take(&mut round.batches))
    }

    /// Takes the calls of the open round, along with the number of requests that had waited for it.
    /// The round stays open only for batches that have not started.
    pub(super) fn close(&mut self) -> Option<(Calls, usize)> {
        let round = self.open.as_mut()?;
        let closed = (take(&mut round.calls), take(&mut round.started_requests));

        self.open.take_if(|round| round.batches.is_empty());
        Some(closed)
    }

    /// Counts a round as in flight, and returns its number.
    pub(super) fn start(&mut self, requests: usize) -> u64 {
        self.last_number += 1;
        self.in_flight.insert(self.last_number, SentRound { started_at: Instant::now(), requests });
        self.last_number
    }

    /// Returns how the next round should wait for the clients of one that ends now, if at all.
    pub(super) fn gathering_after(&self, number: u64) -> Option<Gathering> {
        let SentRound { started_at, requests } = *self.in_flight.get(&number)?;
        let now = Instant::now();
        let until = now + (now - started_at).min(ROUND_WAIT_MAX);
        (requests >= GATHERED_REQUESTS_MIN).then_some(Gathering { until, requests })
    }

    /// Stops counting a round as in flight.
    pub(super) fn end(&mut self, number: u64) {
        self.in_flight.remove(&number);

        // The wait may have become shorter even if it is not over.
        if let Some(open) = &self.open {
            open.is_due.notify_one();
        }
    }
}
