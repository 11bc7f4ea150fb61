//! Where bodies and frames are parsed. A large one takes tenths of a second, so it must not occupy a thread
//! of the runtime: every other request on that thread would wait.

use std::sync::Arc;
use tertulia_base::env::{Spawn, blocking};
use tertulia_base::limits::{INLINE_WORK_BYTES_MAX, LARGE_PARSE_CONCURRENCY};
use tokio::sync::Semaphore;

/// The threads that parse large inputs.
pub struct ParserPool {
    spawn: Arc<dyn Spawn>,
    permits: Arc<Semaphore>,
}

impl ParserPool {
    pub(super) fn new(spawn: Arc<dyn Spawn>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            spawn,
            permits: Arc::new(Semaphore::new((cores / 2).clamp(1, LARGE_PARSE_CONCURRENCY))),
        }
    }

    /// Runs `parse` over an input of so many bytes: a small one at once, a large one on another thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        bytes: usize,
        parse: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if bytes <= INLINE_WORK_BYTES_MAX {
            return parse();
        }
        let permit = self.permits.clone().acquire_owned().await;
        let work = move || {
            // With the work, which goes on when its client leaves.
            let _permit = permit;
            parse()
        };
        blocking(&*self.spawn, work).await
    }
}
