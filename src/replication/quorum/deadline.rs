//! The deadline of an operation: one time budget for all that it does [R54].
//!
//! It is set with the [`StreamRef`] that the operation works with, and holds for every round and call. It
//! travels to other nodes as a duration: each call has what is left. A node refuses a call that arrives later
//! than that ([`tertulia_net::rpc`] says how it can tell), so that nothing is stored or leased for an operation that
//! is long over.

use super::coordinator::StreamRef;
use std::time::Duration;
use tertulia_base::limits::OPERATION_TIMEOUT;
use tokio::time::Instant;

/// The part of an operation's time that is kept for its answer to reach the client.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);

/// How long an operation has.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    expires_at: Instant,
    is_forwarded: bool,
}

impl Deadline {
    /// The deadline of an operation that begins now.
    #[must_use]
    pub fn start() -> Self {
        Self {
            expires_at: Instant::now() + OPERATION_TIMEOUT - RESPONSE_MARGIN,
            is_forwarded: false,
        }
    }

    /// The deadline of an operation that another node handed on with this much time left.
    #[must_use]
    pub fn forwarded(time_left: Duration) -> Self {
        let full = Self::start();
        Self { expires_at: full.expires_at.min(Instant::now() + time_left), is_forwarded: true }
    }

    /// The time that is left; zero after the deadline.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.expires_at.saturating_duration_since(Instant::now())
    }

    /// Whether another node handed the operation on. Then it is not handed on again.
    #[must_use]
    pub fn is_forwarded(&self) -> bool {
        self.is_forwarded
    }
}

impl StreamRef {
    /// The stream with a fresh deadline, for the next operation of a worker or for background work.
    #[must_use]
    pub fn with_new_deadline(&self) -> Self {
        Self { deadline: Deadline::start(), ..self.clone() }
    }
}
