//! Spawns work that runs once. Its panics are reported, but it is not restarted.

use super::{Panicked, TaskRunner};
use crate::env::Spawn;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// What happens to spawned work when the node stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnStop {
    /// Nothing. The work ends by itself, or with the process.
    Ignore,
    /// It is canceled along with the background tasks.
    Cancel,
    /// It may finish until the shutdown deadline, and is canceled then.
    Finish,
}

/// Work that runs once, with the runner that reports its panic and cancels it.
pub struct WatchedTask {
    work: BoxFuture<'static, ()>,
    runner: Arc<TaskRunner>,
    /// Set if an orderly stop lets the work finish.
    _unfinished: Option<TaskTrackerToken>,
    /// Set if a stop cancels the work.
    running: Option<TaskTrackerToken>,
}

impl WatchedTask {
    pub(crate) async fn run(mut self) {
        let work = self.runner.catch(&mut self.work);
        if self.running.is_some() {
            self.runner.canceled.run_until_cancelled(work).await;
        } else {
            _ = work.await;
        }
    }
}

impl TaskRunner {
    /// Spawns work that runs once.
    pub fn spawn(self: &Arc<Self>, on_stop: OnStop, work: BoxFuture<'static, ()>) {
        self.spawn.watched_task(WatchedTask {
            work,
            runner: self.clone(),
            _unfinished: (on_stop == OnStop::Finish).then(|| self.unfinished.token()),
            running: (on_stop != OnStop::Ignore).then(|| self.running.token()),
        });
    }

    /// Spawns work that must not be left half done. It continues if the receiver is dropped, and an
    /// orderly stop waits for it. The receiver fails if the work panics or is canceled.
    pub fn spawn_to_completion<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.spawn(OnStop::Finish, Box::pin(work.map(|result| _ = sender.send(result))));
        receiver
    }

    /// Spawns work that the node can neither do without nor restart, such as a listener. If it
    /// panics, the runner [fails](Self::failed).
    pub fn spawn_essential(self: &Arc<Self>, on_stop: OnStop, work: BoxFuture<'static, ()>) {
        let runner = self.clone();
        let watched = async move {
            if runner.catch(work).await.is_err() {
                runner.failed.cancel();
            }
        };
        self.spawn(on_stop, Box::pin(watched));
    }

    /// Runs work that belongs to no registered task.
    ///
    /// # Errors
    /// Returns [`Panicked`] if it panics.
    pub fn catch<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = Result<T, Panicked>> {
        AssertUnwindSafe(work).catch_unwind().map(|result| {
            result.inspect_err(|panic| self.report_panic(&**panic)).map_err(|_| Panicked)
        })
    }

    /// Returns a spawner that passes its tasks to [`Self::spawn`].
    pub fn spawner(self: &Arc<Self>, on_stop: OnStop) -> Arc<dyn Spawn> {
        Arc::new(Spawner { runner: self.clone(), on_stop })
    }
}

struct Spawner {
    runner: Arc<TaskRunner>,
    on_stop: OnStop,
}

impl Spawn for Spawner {
    fn task(&self, task: BoxFuture<'static, ()>) {
        self.runner.spawn(self.on_stop, task);
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.runner.spawn.blocking(work);
    }

    fn dedicated(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let runner = self.runner.clone();
        self.runner.spawn.dedicated(name, Box::pin(async move { _ = runner.catch(task).await }));
    }
}
