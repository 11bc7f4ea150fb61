//! The background task that returns unused disk space to the file system.

use std::time::Duration;
use tertulia_base::tasks::Task;
use tertulia_store::Store;

/// Interval between runs. A message that is settled within it is rarely copied.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(10);
/// Pause after each evacuated segment, which leaves the disk to commits.
const RECLAIM_PAUSE: Duration = Duration::from_millis(50);

/// Periodically releases the space of removed messages.
pub(super) async fn run_reclaim(store: Store, task: Task) {
    loop {
        tokio::time::sleep(RECLAIM_INTERVAL).await;
        task.start_run();
        let result = store.reclaim(RECLAIM_PAUSE).await;
        task.finish_run(0, result.err().map(|error| error.to_string()));
    }
}
