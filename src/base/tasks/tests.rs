#![allow(clippy::unwrap_used)]

use super::{OnStop, PANIC_REPORT_TIME, Panicked, Step, Task, TaskRunner, Wake, fail_if_poisoned};
use crate::ids::Generation;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Reports the number of each step, which takes a second. The third one panics.
struct Counter {
    count: u32,
    steps: mpsc::UnboundedSender<u32>,
}

impl Task for Counter {
    const MOVES_MESSAGES: bool = true;

    async fn step(&mut self) -> Step {
        self.count += 1;
        assert!(self.count < 3, "overflow");
        sleep(SECOND).await;
        self.steps.send(self.count).unwrap();
        Step::next(Wake::NOW)
    }
}

fn start_counter(tasks: &Arc<TaskRunner>) -> mpsc::UnboundedReceiver<u32> {
    let (steps, receiver) = mpsc::unbounded_channel();
    tasks.start("counter", move || Counter { count: 0, steps: steps.clone() });
    receiver
}

#[tokio::test(start_paused = true)]
async fn task_restarts_with_new_state_after_a_panic() {
    let tasks = TaskRunner::system();
    let mut steps = start_counter(&tasks);
    for (count, is_failing) in [(1, false), (2, true), (1, false)] {
        assert_eq!(steps.recv().await, Some(count));
        assert_eq!(tasks.states()[0].1.is_failing, is_failing);
    }
    assert_eq!(tasks.states()[0].1.last_error.as_deref(), Some("panicked: overflow"));
    sleep(600 * SECOND).await;
    assert!((10..30).contains(&tasks.states()[0].1.panics), "the backoff grows to its ceiling");
    assert!(tasks.has_recent_panic() && !tasks.failed().is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn panic_on_one_object_delays_only_that_object() {
    let tasks = TaskRunner::system();
    let bad = Generation([1; 16]);
    assert_eq!(tasks.isolate("task", bad, async { panic!("bad") }).await, Err::<(), _>(Panicked));
    assert_eq!(tasks.isolate_sync("task", bad, || ()), Err(Panicked));
    assert_eq!(tasks.isolate_sync("task", Generation([2; 16]), || ()), Ok(()));
    sleep(SECOND).await;
    assert_eq!(tasks.isolate_sync("task", bad, || ()), Ok(()));
    assert!(tasks.has_recent_panic());
    sleep(PANIC_REPORT_TIME).await;
    assert!(!tasks.has_recent_panic());
}

#[tokio::test(start_paused = true)]
async fn transient_error_is_reported_when_it_repeats() {
    let tasks = TaskRunner::system();
    let step = |()| async { Step::next(Wake::after(2 * SECOND)).transient_error(Some("busy")) };
    tasks.start_fn("task", Wake::NOW, (), step);
    sleep(SECOND).await;
    assert!(!tasks.states()[0].1.is_failing);
    sleep(2 * SECOND).await;
    assert!(tasks.states()[0].1.is_failing);
}

#[tokio::test(start_paused = true)]
async fn stop_lets_transfers_finish_until_the_deadline() {
    let tasks = TaskRunner::system();
    let mut steps = start_counter(&tasks);
    let short = tasks.spawn_to_completion(sleep(3 * SECOND));
    let long = tasks.spawn_to_completion(sleep(60 * SECOND));
    sleep(SECOND / 2).await;
    let deadline = Instant::now() + 10 * SECOND;
    tasks.drain(deadline).await;
    tasks.cancel().await;
    assert_eq!(Instant::now(), deadline);
    assert_eq!([steps.recv().await, steps.recv().await], [Some(1), None]);
    assert!(short.await.is_ok() && long.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn poisoned_shared_state_is_not_exposed_and_fails_the_node() {
    let tasks = TaskRunner::system();
    let state = Arc::new(Mutex::new(0));
    tasks.start_fn("task", Wake::NOW, state.clone(), |state| async move {
        let mut state = state.lock().unwrap_or_else(fail_if_poisoned);
        *state += 1;
        panic!("half done");
    });
    tasks.failed().cancelled().await;
    assert_eq!(*state.lock().unwrap_err().into_inner(), 1);
}

#[tokio::test]
async fn panic_in_essential_work_fails_the_node() {
    let tasks = TaskRunner::system();
    tasks.spawn_essential(OnStop::Cancel, Box::pin(async { panic!("listener") }));
    tasks.failed().cancelled().await;
}
