//! Runs a handler for each message.
//!
//! One loop polls for as many messages as there are free slots. Each message then gets a task that
//! extends and settles its lease, and another that runs the handler, so a panic ends only that one.

use crate::error::{Error, RequestError};
use crate::lease::Lease;
use crate::message::{Cancellation, Failure, Message};
use crate::request::{Request, random_key};
use crate::retry;
use crate::source::Source;
use crate::transport::Transport;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::limits::RECEIVE_BATCH_MAX;
use tertulia_types::messages::{ReceiveRequest, ReceiveResponse, ReceivedMessage};
use tertulia_types::settlements::ReleaseOutcome;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const POLL_SECONDS: i32 = 20;
/// How long a shutdown tries to find out what an aborted poll has leased.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a settlement may still take once the grace period is over.
const FINAL_SETTLEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a handler to be dropped, which cannot happen while it blocks its thread.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

type Handler = dyn Fn(Message) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync;

/// Something that a consumer deals with by itself, but that an operator may want to know.
#[derive(Debug)]
pub enum Event {
    /// A poll failed, and is retried.
    PollFailed(Error),
    /// A lease could not be extended, so its handler is canceled.
    LeaseLost(Message, Error),
    /// A handler failed, and the broker has counted that.
    Failed(Message, Failure),
    /// A handler rejected a message, and the broker has dead-lettered it.
    Rejected(Message, Failure),
    /// A settlement failed, so the message may be delivered again.
    Unsettled(Message, Error),
    /// The grace period has begun.
    ShuttingDown {
        /// The number of messages that are not settled yet.
        in_flight: usize,
    },
}

fn log(event: Event) {
    match event {
        Event::PollFailed(error) => tracing::warn!(%error, "cannot receive messages; retrying"),
        Event::LeaseLost(message, error) => tracing::warn!(id = message.id(), %error, "lease lost"),
        Event::Failed(message, failure) | Event::Rejected(message, failure) => {
            tracing::warn!(id = message.id(), error = failure.summary(), "handler failed");
        }
        Event::Unsettled(message, error) => {
            tracing::warn!(id = message.id(), %error, "message may be delivered again");
        }
        Event::ShuttingDown { in_flight } => tracing::info!(in_flight, "consumer shutting down"),
    }
}

struct Options {
    handler: Arc<Handler>,
    concurrency: usize,
    max_processing: Duration,
    grace: Duration,
    cleanup_time: Duration,
    on_event: Box<dyn Fn(Event) + Send + Sync>,
    before_poll: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
}

/// A worker that [`Client::consume`](crate::Client::consume) has created. Await it to run it.
///
/// It keeps polling through outages, and returns `Ok` after a [shutdown](Self::shutdown_on). After
/// an error that a retry cannot fix, such as a deleted queue or a revoked key, it shuts down in the
/// same way and returns the error. Dropping the future drops the handlers, and their leases expire.
///
/// A wrong address or CA counts as an outage, and shows only as [`Event::PollFailed`].
#[must_use = "a consumer does nothing until it is awaited"]
pub struct Consumer {
    transport: Arc<Transport>,
    source: String,
    options: Options,
    shutdown: BoxFuture<'static, ()>,
    end_grace: BoxFuture<'static, ()>,
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Consumer({})", self.source)
    }
}

impl Consumer {
    pub(crate) fn new(transport: Arc<Transport>, source: &str, handler: Arc<Handler>) -> Self {
        let options = Options {
            handler,
            concurrency: 1,
            max_processing: Duration::from_mins(30),
            grace: Duration::from_secs(25),
            cleanup_time: Duration::ZERO,
            on_event: Box::new(log),
            before_poll: Box::new(|| Box::pin(async {})),
        };
        Self {
            transport,
            source: source.to_owned(),
            options,
            shutdown: Box::pin(pending()),
            end_grace: Box::pin(pending()),
        }
    }

    /// Sets how many messages are leased and handled at once, at least 1. Default: 1.
    pub fn concurrency(mut self, concurrency: usize) -> Self {
        self.options.concurrency = concurrency.clamp(1, Semaphore::MAX_PERMITS);
        self
    }

    /// Cancels a handler that runs for longer, and counts a failure. Default: 30 minutes.
    pub fn max_processing(mut self, duration: Duration) -> Self {
        self.options.max_processing = duration;
        self
    }

    /// Shuts down when `signal` completes. The consumer stops polling and waits for its handlers.
    /// After the [grace period](Self::grace), it cancels them and requeues their messages without
    /// counting a failure.
    pub fn shutdown_on(self, signal: impl Future + Send + 'static) -> Self {
        Self { shutdown: Box::pin(signal.map(drop)), ..self }
    }

    /// Sets how long a shutdown waits for running handlers. Default: 25 s.
    pub fn grace(mut self, duration: Duration) -> Self {
        self.options.grace = duration;
        self
    }

    /// Ends the grace period early when `signal` completes. It is first polled when that begins.
    pub fn end_grace_on(self, signal: impl Future + Send + 'static) -> Self {
        Self { end_grace: Box::pin(signal.map(drop)), ..self }
    }

    /// Sets how long a canceled handler may keep running before its future is dropped. Default: 0.
    ///
    /// A handler that has to clean up waits for [`Message::cancelled`]. If it returns in time, its
    /// result settles the message, so it should give up with [`Failure::requeue`].
    pub fn cleanup_time(mut self, duration: Duration) -> Self {
        self.options.cleanup_time = duration;
        self
    }

    /// Passes events to `callback`, which must not block. By default, they are logged with
    /// `tracing`.
    pub fn on_event(mut self, callback: impl Fn(Event) + Send + Sync + 'static) -> Self {
        self.options.on_event = Box::new(callback);
        self
    }

    /// Awaits `ready()` before each poll, so that the application can apply backpressure.
    pub fn before_poll<F>(mut self, ready: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.options.before_poll = Box::new(move || Box::pin(ready()));
        self
    }
}

impl IntoFuture for Consumer {
    type Output = Result<(), Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { transport, source, options, shutdown, end_grace } = self;
        Box::pin(async move {
            let worker = Arc::new(Worker {
                transport,
                source: Source::parse(&source)?,
                slots: Arc::new(Semaphore::new(options.concurrency)),
                stopping: CancellationToken::new(),
                grace_over: CancellationToken::new(),
                options,
            });
            tokio::select! {
                biased;
                never = worker.time_grace_period(shutdown, end_grace) => match never {},
                result = worker.run() => result,
            }
        })
    }
}

/// A running consumer.
struct Worker {
    transport: Arc<Transport>,
    source: Source,
    options: Options,
    /// One permit per message that may be leased. A message holds its permit until it is settled.
    slots: Arc<Semaphore>,
    stopping: CancellationToken,
    grace_over: CancellationToken,
}

impl Worker {
    fn report(&self, event: Event) {
        (self.options.on_event)(event);
    }

    async fn time_grace_period(
        &self,
        start: BoxFuture<'_, ()>,
        end: BoxFuture<'_, ()>,
    ) -> Infallible {
        self.stopping.run_until_cancelled(start).await;
        self.stopping.cancel();
        let in_flight = self.options.concurrency - self.slots.available_permits();
        self.report(Event::ShuttingDown { in_flight });
        let _ = timeout(self.options.grace, end).await;
        self.grace_over.cancel();
        pending().await
    }

    /// Receives messages until the worker stops, then waits until all of them are settled.
    async fn run(self: &Arc<Self>) -> Result<(), Error> {
        let mut tasks = JoinSet::new();
        let result = self.dispatch(&mut tasks).await;
        self.stopping.cancel();
        while tasks.join_next().await.is_some() {}
        result
    }

    async fn dispatch(self: &Arc<Self>, tasks: &mut JoinSet<()>) -> Result<(), Error> {
        // A repeated poll returns leases that are partly used, so a single lease can understate the
        // queue's setting.
        let mut longest = Duration::ZERO;
        while self.stopping.run_until_cancelled(self.wait_for_capacity()).await.is_some() {
            while tasks.try_join_next().is_some() {}
            let key = random_key();
            let count = self.slots.available_permits();
            let messages = match self.stopping.run_until_cancelled(self.poll(&key, count)).await {
                Some(result) => result?,
                // The aborted poll may have leased messages. Their tasks requeue them.
                None => self.recover(&key, count).await.unwrap_or_default(),
            };
            for fields in messages {
                let lease =
                    Lease::new(self.transport.clone(), self.source.clone(), &fields, longest);
                longest = lease.duration;
                let slot = self.slots.clone().acquire_owned().await;
                let worker = self.clone();
                tasks.spawn(async move {
                    worker.process(fields.into(), lease).await;
                    drop(slot);
                });
            }
        }
        Ok(())
    }

    async fn wait_for_capacity(&self) {
        let _ = self.slots.acquire().await;
        (self.options.before_poll)().await;
    }

    fn receive_request(&self, key: &str, count: usize, wait_seconds: i32) -> Request<'static> {
        let body = ReceiveRequest {
            max_messages: Some(count.try_into().unwrap_or(i32::MAX).min(RECEIVE_BATCH_MAX)),
            wait_seconds: Some(wait_seconds),
            ..ReceiveRequest::default()
        };
        Request::receive(&self.source, &body).idempotency_key(key)
    }

    /// Waits for up to `count` messages, however long an outage lasts. Every attempt has the same
    /// idempotency key, so a lost response loses no lease.
    async fn poll(&self, key: &str, count: usize) -> Result<Vec<ReceivedMessage>, Error> {
        let policy = |error: &RequestError| {
            retry::briefly(error).or_else(|| {
                self.report(Event::PollFailed(error.clone().into()));
                Some(retry::backoff(error))
            })
        };
        let request = self.receive_request(key, count, POLL_SECONDS);
        let mut failures: u32 = 0;
        loop {
            let started_at = Instant::now();
            match self.transport.call(&request, &policy, None).await?.json() {
                Ok(ReceiveResponse { messages, .. }) => {
                    // A node that is shutting down ends long polls immediately.
                    if messages.is_empty() && started_at.elapsed() < Duration::from_secs(1) {
                        sleep(retry::delay(1, None)).await;
                    }
                    return Ok(messages);
                }
                // A proxy may serve a maintenance page with the status 200.
                Err(error) => self.report(Event::PollFailed(error.into())),
            }
            failures = failures.saturating_add(1);
            sleep(retry::delay(failures, None)).await;
        }
    }

    /// Repeats an aborted poll without waiting. If that fails, any leases of the poll expire.
    async fn recover(&self, key: &str, count: usize) -> Result<Vec<ReceivedMessage>, Error> {
        let request = self.receive_request(key, count, 0).attempt_timeout(RECOVERY_TIMEOUT / 2);
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let response = self.transport.call(&request, &retry::briefly, Some(deadline)).await?;
        Ok(response.json::<ReceiveResponse>()?.messages)
    }

    /// Runs the handler for one message while extending its lease, and settles it.
    async fn process(&self, message: Message, mut lease: Lease) {
        let keep_alive = async {
            let error = lease.keep_alive().await;
            message.cancel(Cancellation::LeaseLost);
            self.report(Event::LeaseLost(message.clone(), error));
            pending().await
        };
        let result: Result<(), Failure> = tokio::select! {
            biased;
            result = self.run_handler(&message) => result,
            never = keep_alive => never,
        };
        let is_lost = message.cancellation() == Some(Cancellation::LeaseLost);
        let settlement = match &result {
            Ok(()) => lease.ack(),
            Err(failure) if is_lost && failure.outcome == ReleaseOutcome::Requeue => return,
            Err(failure) => lease.release(failure),
        };
        let give_up = async {
            self.grace_over.cancelled().await;
            sleep(FINAL_SETTLEMENT_TIMEOUT).await;
        };
        let settled = tokio::select! {
            settled = settlement => settled,
            () = give_up => Err(Error::Unconfirmed),
        };
        match (settled, result) {
            (Err(error), _) => self.report(Event::Unsettled(message, error)),
            (Ok(()), Ok(())) => {}
            (Ok(()), Err(failure)) => match failure.outcome {
                ReleaseOutcome::Requeue => {}
                ReleaseOutcome::Failed => self.report(Event::Failed(message, failure)),
                ReleaseOutcome::Poison => self.report(Event::Rejected(message, failure)),
            },
        }
    }

    /// Runs the handler until it returns, panics or is canceled.
    async fn run_handler(&self, message: &Message) -> Result<(), Failure> {
        if self.stopping.is_cancelled() {
            return Err(Failure::requeue());
        }
        let Options { max_processing, cleanup_time, .. } = self.options;
        let handler = self.options.handler.clone();
        let argument = message.clone();
        #[allow(clippy::disallowed_methods, reason = "the simulation does not run the client")]
        let mut task = AbortOnDropHandle::new(tokio::spawn(async move { handler(argument).await }));
        tokio::select! {
            biased;
            joined = &mut task => return joined.map_err(panic_failure)?,
            () = message.cancelled() => {}
            () = sleep(max_processing) => message.cancel(Cancellation::TimedOut),
            () = self.grace_over.cancelled() => message.cancel(Cancellation::Shutdown),
        }
        if let Ok(joined) = timeout(cleanup_time, &mut task).await {
            return joined.map_err(panic_failure)?;
        }
        task.abort();
        match timeout(ABORT_TIMEOUT, task).await {
            Ok(Ok(result)) => result,
            _ if message.cancellation() == Some(Cancellation::TimedOut) => {
                Err(format!("the handler exceeded max_processing ({max_processing:?})").into())
            }
            _ => Err(Failure::requeue()),
        }
    }
}

fn panic_failure(error: JoinError) -> Failure {
    // Otherwise the runtime is shutting down, which is not the message's fault.
    let Ok(payload) = error.try_into_panic() else { return Failure::requeue() };
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let text = formatted.or(payload.downcast_ref::<&str>().copied());
    format!("the handler panicked: {}", text.unwrap_or("no message")).into()
}
