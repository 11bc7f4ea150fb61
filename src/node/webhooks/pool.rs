//! The pool of idle connections to webhook endpoints.

use crate::outbound::Connection;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::time::Duration;
use tertulia_base::tasks::{Step, Wake};
use tokio::time::Instant;

/// The maximum number of idle connections, across all endpoints.
const IDLE_CONNECTIONS_MAX: usize = 128;
/// How long an idle connection is reused. Many servers close theirs after five seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

struct Idle {
    host_port: String,
    since: Instant,
    connection: Connection,
}

/// The idle connections, oldest first.
#[derive(Default)]
pub(super) struct Pool(Mutex<VecDeque<Idle>>);

impl Pool {
    /// Locks the pool and closes its expired connections.
    fn lock(&self) -> MutexGuard<'_, VecDeque<Idle>> {
        let mut idle = self.0.lock();
        let expired = idle.partition_point(|it| it.since.elapsed() >= IDLE_TIMEOUT);
        idle.drain(..expired);
        idle
    }

    pub(super) fn take(&self, host_port: &str) -> Option<Connection> {
        let mut idle = self.lock();
        let index = idle.iter().rposition(|it| it.host_port == host_port)?;
        idle.remove(index).map(|it| it.connection)
    }

    pub(super) fn put(&self, host_port: String, connection: Connection) {
        if connection.is_closed() {
            return;
        }
        let mut idle = self.lock();
        if idle.len() == IDLE_CONNECTIONS_MAX {
            idle.pop_front();
        }
        idle.push_back(Idle { host_port, since: Instant::now(), connection });
    }

    /// Closes expired connections, also while no webhook sends anything.
    pub(super) fn close_expired(&self) -> Step {
        drop(self.lock());
        Step::next(Wake::after(IDLE_TIMEOUT))
    }
}
