//! The background task that returns unused disk space to the file system.

use std::sync::Arc;
use std::time::Duration;
use tertulia_base::tasks::{Step, TaskRunner, Wake};
use tertulia_store::Store;

/// Interval between runs. A message that is settled within it is rarely copied.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(10);
/// Pause after each evacuated segment, which leaves the disk to commits.
const RECLAIM_PAUSE: Duration = Duration::from_millis(50);

/// Starts releasing the space of removed messages periodically.
pub(super) fn start_reclaim(tasks: &Arc<TaskRunner>, store: Store) {
    tasks.start_fn("disk_space", Wake::after(RECLAIM_INTERVAL), store, |store| async move {
        let result = store.reclaim(RECLAIM_PAUSE).await;
        Step::next(Wake::after(RECLAIM_INTERVAL)).error(result.err())
    });
}
