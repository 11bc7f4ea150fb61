//! A consumer's main loop, which fills its free slots and starts a job for each message.

use crate::error::Error;
use crate::event::Event;
use crate::isolation::Permit;
use crate::job::{Job, Start};
use crate::lease::Lease;
use crate::message::Message;
use crate::poller::Poller;
use crate::settler::Settler;
use crate::worker::Worker;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api_types::messages::ReceivedMessage;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

pub(crate) struct Dispatcher<'a> {
    worker: &'a Arc<Worker>,
    poller: Poller<'a>,
    settler: Arc<Settler>,
    jobs: JoinSet<()>,
    /// A repeated poll returns leases that are partly used, so a single lease can understate the
    /// queue's setting.
    longest_lease: Duration,
    /// Whether the last poll brought a suspect.
    expects_suspect: bool,
}

impl<'a> Dispatcher<'a> {
    pub(crate) fn new(worker: &'a Arc<Worker>) -> Self {
        Self {
            worker,
            poller: Poller::new(worker),
            settler: Arc::new(Settler::new(worker.transport.clone(), worker.source.clone())),
            jobs: JoinSet::new(),
            longest_lease: Duration::ZERO,
            expects_suspect: false,
        }
    }

    /// Starts jobs until the worker has to stop, and then waits for them.
    pub(crate) async fn run(mut self) -> Result<(), Error> {
        let result = self.dispatch().await;

        self.worker.stopping.cancel();
        while self.jobs.join_next().await.is_some() {}
        result
    }

    async fn dispatch(&mut self) -> Result<(), Error> {
        let worker = self.worker;
        while let Some(shared) = worker.stopping.run_until_cancelled(self.wait_to_poll()).await {
            while self.jobs.try_join_next().is_some() {}

            // Suspects come in runs, and all but one of a batch would have to be returned.
            let count = if self.expects_suspect { 1 } else { worker.slots.available_permits() };
            // A job that ends during the poll may yet send a message, or return its own.
            let was_idle = worker.in_flight() == 0;
            let Some(batch) = self.poller.next_batch(count).await? else { continue };

            let may_be_done = worker.options.until_empty && was_idle && batch.has_waited_in_vain;
            self.start_jobs(batch.messages, shared).await;
            if may_be_done && self.poller.is_source_empty().await? {
                break;
            }
        }
        Ok(())
    }

    /// Waits until the worker can take a message, and returns the permit for a poll and its leases.
    async fn wait_to_poll(&self) -> Permit {
        let worker = self.worker;
        let _ = worker.slots.acquire().await;

        // This also keeps the worker from polling while the application's runtime is blocked.
        let before_poll = worker.options.before_poll.clone();
        let ready = AbortOnDropHandle::new(worker.host.spawn(async move { before_poll().await }));
        if let Err(error) = ready.await {
            match error.try_into_panic() {
                Ok(payload) => resume_unwind(payload),
                // The application's runtime is shutting down.
                Err(_) => worker.stopping.cancel(),
            }
        }

        // After an outage, a poll would race the acknowledgments for their own messages.
        worker.delayed_settlements.wait().await;
        worker.isolation.share().await
    }

    /// Starts a job for each message. If the client has a suspect, the other jobs return theirs.
    async fn start_jobs(&mut self, messages: Vec<ReceivedMessage>, shared: Permit) {
        let isolation = &self.worker.isolation;
        let is_suspect = |fields: &ReceivedMessage| fields.suspect == Some(true);
        self.expects_suspect = messages.iter().any(is_suspect);
        let mut exclusive = self.expects_suspect.then(|| isolation.try_exclude()).flatten();
        let must_yield = self.expects_suspect || isolation.has_suspect();
        let shared = Arc::new(shared);

        for fields in messages {
            let lease = Lease::new(self.settler.clone(), &fields, self.longest_lease);
            self.longest_lease = lease.duration;

            let (start, permit) = match exclusive.take_if(|_| is_suspect(&fields)) {
                Some(permit) => (Start::Alone, Arc::new(permit)),
                None if must_yield => (Start::Never, shared.clone()),
                None => (Start::Now, shared.clone()),
            };
            self.start_job(fields.into(), lease, start, permit).await;
        }
    }

    async fn start_job(
        &mut self,
        message: Message,
        lease: Lease,
        start: Start,
        permit: Arc<Permit>,
    ) {
        if start == Start::Alone && !self.worker.stopping.is_cancelled() {
            self.worker.report(Event::Isolating(message.clone()));
        }

        let slot = self.worker.slots.clone().acquire_owned().await;
        let job = Job::new(self.worker.clone(), message);
        self.jobs.spawn(async move {
            job.run(lease, start).await;
            drop((slot, permit));
        });
    }
}
