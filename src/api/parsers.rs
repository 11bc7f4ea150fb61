//! Where bodies and frames are parsed. A large one takes tenths of a second, so it must not occupy a thread
//! of the runtime: every other request on that thread would wait.

use std::sync::Arc;
use tertulia_base::limits::{LARGE_PARSES_AT_ONCE, SHORT_WORK_BYTES_MAX};
use tertulia_base::seams::{Spawn, blocking};
use tokio::sync::Semaphore;

/// The threads that parse large inputs.
pub struct Parsers {
    spawn: Arc<dyn Spawn>,
    turns: Arc<Semaphore>,
}

impl Parsers {
    pub(super) fn new(spawn: Arc<dyn Spawn>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { spawn, turns: Arc::new(Semaphore::new((cores / 2).clamp(1, LARGE_PARSES_AT_ONCE))) }
    }

    /// Runs `parse` over an input of so many bytes: a small one at once, a large one on another thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        bytes: usize,
        parse: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if bytes <= SHORT_WORK_BYTES_MAX {
            return parse();
        }
        let turn = self.turns.clone().acquire_owned().await;
        let work = move || {
            // With the work, which goes on when its client leaves.
            let _turn = turn;
            parse()
        };
        blocking(&*self.spawn, work).await
    }
}
