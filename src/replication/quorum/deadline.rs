//! The deadline of an operation: one time budget for all that it does [R54].
//!
//! It is set with the [`StreamRef`] that the operation works with, and holds for every round and call. It
//! travels to other nodes as a duration: each call has what is left. A node refuses a call that arrives later
//! than that ([`tertulia_net::rpc`] says how it can tell), so that nothing is stored or leased for an operation that
//! is long over.

use super::coordinator::StreamRef;
use std::time::Duration;
use tertulia_base::limits::OPERATION_TIME;
use tokio::time::Instant;

/// The part of an operation's time that is kept for its answer to reach the client.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// How long an operation has.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    ends: Instant,
    is_handed_on: bool,
}

impl Deadline {
    /// The deadline of an operation that begins now.
    #[must_use]
    pub fn begin() -> Self {
        Self { ends: Instant::now() + OPERATION_TIME - ANSWER_TIME, is_handed_on: false }
    }

    /// The deadline of an operation that another node handed on with this much time left.
    #[must_use]
    pub fn handed_on(left: Duration) -> Self {
        let whole = Self::begin();
        Self { ends: whole.ends.min(Instant::now() + left), is_handed_on: true }
    }

    /// The time that is left; zero after the deadline.
    #[must_use]
    pub fn left(&self) -> Duration {
        self.ends.saturating_duration_since(Instant::now())
    }

    /// Whether another node handed the operation on. Then it is not handed on again.
    #[must_use]
    pub fn is_handed_on(&self) -> bool {
        self.is_handed_on
    }
}

impl StreamRef {
    /// The stream with a fresh deadline, for the next operation of a worker or for background work.
    #[must_use]
    pub fn anew(&self) -> Self {
        Self { deadline: Deadline::begin(), ..self.clone() }
    }
}
