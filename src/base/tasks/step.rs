//! What a task supplies to the runner.

use crate::backoff::Backoff;
use crate::env::Rng;
use futures_util::future::BoxFuture;
use std::fmt::Display;
use std::future::pending;
use std::time::Duration;
use tokio::sync::watch;

/// A background task. The value holds the task's private state, and is dropped if the task panics.
pub trait Task: Send + 'static {
    /// When the first step runs.
    const FIRST: Wake = Wake::NOW;
    /// If set, an orderly stop lets the current step finish, and starts no other. Other tasks run
    /// until they are canceled, because a transfer may depend on them.
    const MOVES_MESSAGES: bool = false;

    /// Does the work that is due.
    fn step(&mut self) -> impl Future<Output = Step> + Send;

    /// Waits until there may be new work. Must be cancel safe.
    fn event(&mut self) -> impl Future<Output = ()> + Send {
        pending()
    }
}

/// Waits for a change. Never returns once the sender is gone, so that a task does not spin.
#[inline]
pub async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        pending().await
    }
}

/// When a task's next step runs, measured from the end of the last one.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Wake {
    /// No event starts the step before this.
    earliest: Duration,
    /// The step starts after this, even without an event.
    latest: Option<Duration>,
    jitter: Duration,
    /// If set, `latest` doubles with each consecutive use, up to this.
    backoff_max: Option<Duration>,
}

impl Wake {
    /// Immediately.
    pub const NOW: Self = Self::after(Duration::ZERO);
    /// At the next [event](Task::event).
    pub const EVENT: Self =
        Self { earliest: Duration::ZERO, latest: None, jitter: Duration::ZERO, backoff_max: None };

    /// After a delay, regardless of events.
    pub const fn after(delay: Duration) -> Self {
        Self::event_or(delay).not_before(delay)
    }

    /// At the next event, or after a timeout.
    pub const fn event_or(timeout: Duration) -> Self {
        Self { latest: Some(timeout), ..Self::EVENT }
    }

    /// At the next event, or after an exponential backoff with jitter.
    pub const fn event_or_backoff(min: Duration, max: Duration) -> Self {
        Self { backoff_max: Some(max), ..Self::event_or(min) }
    }

    /// Sets a pause that no event shortens.
    pub const fn not_before(self, earliest: Duration) -> Self {
        Self { earliest, ..self }
    }

    /// Adds a random time of up to `jitter` to the pause and the timeout.
    pub const fn jitter(self, jitter: Duration) -> Self {
        Self { jitter, ..self }
    }

    /// Returns the pause and the timeout. `backoff` carries over between consecutive retries.
    pub(super) fn resolve(
        self,
        backoff: &mut Option<Backoff>,
        rng: &dyn Rng,
    ) -> (Duration, Option<Duration>) {
        if let Some((min, max)) = self.latest.zip(self.backoff_max) {
            let delay = backoff.get_or_insert(Backoff::new(min, max)).next_delay(rng);
            return (self.earliest, Some(delay));
        }
        *backoff = None;
        let jitter = rng.duration_below(self.jitter);
        let earliest = if self.earliest.is_zero() { self.earliest } else { self.earliest + jitter };
        (earliest, self.latest.map(|latest| latest + jitter))
    }
}

/// The outcome of a step.
#[derive(Debug)]
#[must_use]
pub struct Step {
    pub(super) next: Option<Wake>,
    pub(super) backlog: usize,
    pub(super) error: Option<String>,
    pub(super) is_transient: bool,
}

impl Step {
    /// The task has ended, and is no longer listed.
    pub const DONE: Self = Self { next: None, backlog: 0, error: None, is_transient: false };

    /// The task continues at `wake`.
    pub fn next(wake: Wake) -> Self {
        Self { next: Some(wake), ..Self::DONE }
    }

    /// Sets the amount of work that remains.
    pub fn backlog(self, backlog: usize) -> Self {
        Self { backlog, ..self }
    }

    /// Sets the step's error, if it had one.
    pub fn error(self, error: Option<impl Display>) -> Self {
        Self { error: error.map(|it| it.to_string()), ..self }
    }

    /// Sets an error that is normal under load or during a layout change. It is reported only if the
    /// previous step failed too.
    pub fn transient_error(self, error: Option<impl Display>) -> Self {
        Self { is_transient: true, ..self.error(error) }
    }
}

/// A [`Task`] of any type, so that the runner's loop is compiled only once.
pub(super) trait AnyTask: Send {
    fn moves_messages(&self) -> bool;
    fn step(&mut self) -> BoxFuture<'_, Step>;
    fn event(&mut self) -> BoxFuture<'_, ()>;
}

impl<T: Task> AnyTask for T {
    fn moves_messages(&self) -> bool {
        T::MOVES_MESSAGES
    }

    fn step(&mut self) -> BoxFuture<'_, Step> {
        Box::pin(Task::step(self))
    }

    fn event(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(Task::event(self))
    }
}

/// A task whose step is a function.
pub(super) struct Stateless<C, F> {
    pub(super) context: C,
    pub(super) step: fn(C) -> F,
}

impl<C, F> Task for Stateless<C, F>
where
    C: Clone + Send + 'static,
    F: Future<Output = Step> + Send + 'static,
{
    fn step(&mut self) -> impl Future<Output = Step> + Send {
        (self.step)(self.context.clone())
    }
}
