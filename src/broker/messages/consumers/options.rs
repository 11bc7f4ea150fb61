//! The terms of a consumer, and how it ends.

use crate::BrokerError;
use crate::messages::sources::Source;
use tertulia_protocol::op::ReleaseOutcome;

/// The name of a source of messages: an owned [`Source`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceName {
    /// A queue.
    Queue(String),
    /// A subscription.
    Subscription {
        /// Its topic.
        topic: String,
        /// Its name there.
        name: String,
    },
}

impl SourceName {
    /// What it names.
    #[must_use]
    pub fn as_source(&self) -> Source<'_> {
        match self {
            Self::Queue(name) => Source::Queue(name),
            Self::Subscription { topic, name } => Source::Subscription { topic, name },
        }
    }
}

/// How many messages may come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowControl {
    /// At most so many unsettled at a time; each settled one makes room.
    Unsettled(usize),
    /// So many, and more as credit is added.
    Credit(usize),
}

/// What a consumer wants.
#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    /// Where from.
    pub source: SourceName,
    /// Seconds of each lease; the source's where absent.
    pub lease_seconds: Option<i32>,
    /// How many.
    pub flow_control: FlowControl,
}

/// Why a consumer gets nothing more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The node stops.
    Stopping,
    /// The consumer was cancelled.
    Cancelled,
    /// The caller may not (or no longer), or the source is gone.
    Rejected(BrokerError),
}

/// What becomes of the unsettled messages of a consumer that ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseMode {
    /// They are given back without a failure.
    Requeue,
    /// Each counts a failure.
    Failed,
}

impl CloseMode {
    pub(super) fn outcome(self) -> ReleaseOutcome {
        match self {
            Self::Requeue => ReleaseOutcome::Requeue,
            Self::Failed => ReleaseOutcome::Failed,
        }
    }
}
