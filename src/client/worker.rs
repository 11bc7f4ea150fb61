//! The state that the parts of a running consumer share, and its way from start to shutdown.

use crate::dispatcher::Dispatcher;
use crate::error::Error;
use crate::event::Event;
use crate::heartbeat::{self, Heartbeat};
use crate::isolation::Isolation;
use crate::liveness::LivenessFile;
use crate::message::{Failure, Message};
use crate::source::Source;
use crate::transport::Transport;
use futures_util::future::BoxFuture;
use std::convert::Infallible;
use std::future::pending;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) type Handler = dyn Fn(Message) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync;

/// What the methods of [`Consumer`](crate::Consumer) set.
pub(crate) struct Options {
    pub worker_name: Option<String>,
    pub handler: Arc<Handler>,
    pub concurrency: usize,
    pub max_processing: Duration,
    pub grace: Duration,
    pub cleanup_time: Duration,
    pub until_empty: bool,
    pub liveness_file: Option<PathBuf>,
    pub on_event: Box<dyn Fn(Event) + Send + Sync>,
    pub before_poll: Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
}

impl Options {
    /// Returns how long a handler may block a thread before the process counts as stuck.
    pub(crate) fn blocking_max(&self) -> Duration {
        self.max_processing.saturating_add(self.grace)
    }
}

/// A running consumer.
pub(crate) struct Worker {
    /// The application's runtime.
    pub host: Handle,
    pub transport: Arc<Transport>,
    pub isolation: Isolation,
    pub source: Source,
    pub heartbeat: Heartbeat,
    pub options: Options,
    /// One permit per message that may be leased. A message holds its permit until it is settled.
    pub slots: Arc<Semaphore>,
    /// Has a token for each settlement that an outage holds up. A poll could take its message.
    pub delayed_settlements: TaskTracker,
    /// The tasks that outlive the consumer, because their handlers do.
    pub background: TaskTracker,
    pub stopping: CancellationToken,
    pub grace_over: CancellationToken,
    /// The error for the first handler that did not stop.
    stuck: OnceLock<Error>,
}

impl Worker {
    /// Creates a worker whose handlers run on the current runtime.
    pub(crate) fn new(
        transport: &Transport,
        isolation: Isolation,
        source: &str,
        options: Options,
    ) -> Result<Self, Error> {
        let identity = heartbeat::identity(options.worker_name.clone())?;
        Ok(Self {
            host: Handle::current(),
            transport: Arc::new(transport.for_worker(&identity)),
            isolation,
            source: Source::parse(source)?,
            heartbeat: Heartbeat::default(),
            slots: Arc::new(Semaphore::new(options.concurrency)),
            options,
            delayed_settlements: closed_tracker(),
            background: closed_tracker(),
            stopping: CancellationToken::new(),
            grace_over: CancellationToken::new(),
            stuck: OnceLock::new(),
        })
    }

    pub(crate) fn report(&self, event: Event) {
        // Tasks that the callback spawns must outlive the consumer's runtime.
        let _context = self.host.enter();
        (self.options.on_event)(event);
    }

    /// Returns the number of messages that are not settled yet.
    pub(crate) fn in_flight(&self) -> usize {
        self.options.concurrency - self.slots.available_permits()
    }

    /// Shuts down, because the handler of `message` blocks its thread although it is canceled.
    pub(crate) fn stop_as_stuck(&self, message: &Message) {
        let queue = self.source.to_string();
        let _ = self.stuck.set(Error::HandlerStuck { queue, uuid: message.uuid().to_owned() });
        self.stopping.cancel();
    }

    /// Starts and ends the grace period when the application says so.
    pub(crate) async fn forward_signals(
        &self,
        start: BoxFuture<'_, ()>,
        end: BoxFuture<'_, ()>,
    ) -> Infallible {
        self.stopping.run_until_cancelled(start).await;
        self.stopping.cancel();

        end.await;
        self.grace_over.cancel();
        pending().await
    }

    /// Receives messages until the worker stops, then waits until all of them are settled.
    pub(crate) async fn run(self: Arc<Self>) -> Result<(), Error> {
        let liveness_file = match &self.options.liveness_file {
            Some(path) => Some(LivenessFile::create(path).await?),
            None => None,
        };

        let result = tokio::select! {
            biased;
            never = self.time_grace_period() => match never {},
            never = self.heartbeat.run(&self.transport, &self.source) => match never {},
            never = self.signal_liveness(liveness_file) => match never {},
            result = Dispatcher::new(&self).run() => result,
        };

        // Nothing times the grace period from here on, but background tasks need their deadline.
        self.grace_over.cancel();

        let Some(error) = self.stuck.get() else { return result };
        self.report(Event::Stuck(error.clone()));
        Err(error.clone())
    }

    async fn time_grace_period(&self) -> Infallible {
        self.stopping.cancelled().await;
        self.report(Event::ShuttingDown { in_flight: self.in_flight() });

        sleep(self.options.grace).await;
        self.grace_over.cancel();
        pending().await
    }

    async fn signal_liveness(&self, file: Option<LivenessFile>) -> Infallible {
        match file {
            Some(file) => file.keep_fresh(&self.host, self.options.blocking_max()).await,
            None => pending().await,
        }
    }
}

/// Returns a tracker whose `wait` returns whenever it is empty. It still accepts tasks.
fn closed_tracker() -> TaskTracker {
    let tracker = TaskTracker::new();
    tracker.close();
    tracker
}
