//! Consumer options, stop reasons and close modes.

use crate::BrokerError;
use crate::messages::sources::Source;
use tertulia_protocol::op::ReleaseOutcome;

/// An owned [`Source`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceName {
    Queue(String),
    Subscription { topic: String, name: String },
}

impl SourceName {
    #[must_use]
    pub fn as_source(&self) -> Source<'_> {
        match self {
            Self::Queue(name) => Source::Queue(name),
            Self::Subscription { topic, name } => Source::Subscription { topic, name },
        }
    }
}

/// Limits how many messages are pushed to a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowControl {
    /// Allows at most this many unsettled messages at a time.
    Unsettled(usize),
    /// Sets the initial credit. Each message uses one credit, and the client can add more.
    Credit(usize),
}

#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    pub source: SourceName,
    /// The duration of each lease. `None` uses the source's setting.
    pub lease_seconds: Option<i32>,
    pub flow_control: FlowControl,
}

/// The reason why delivery to a consumer stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The node is shutting down.
    Stopping,
    Cancelled,
    /// The caller is not authorized, or the source no longer exists.
    Rejected(BrokerError),
}

/// Determines how a closing consumer releases its unsettled messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseMode {
    /// The messages are requeued without counting a failure.
    Requeue,
    /// Each message counts as a failed delivery.
    Failed,
}

impl CloseMode {
    pub(super) fn outcome(self) -> ReleaseOutcome {
        match self {
            Self::Requeue => ReleaseOutcome::Requeue,
            Self::Failed => ReleaseOutcome::Disconnected,
        }
    }
}
