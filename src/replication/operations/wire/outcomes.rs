//! The last outcome of a schedule or webhook.

use serde::{Deserialize, Serialize};

/// How a tick or a delivery ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutcomeKind {
    /// There has been no tick or delivery.
    NotRun,
    Unknown,
    /// The attempt failed, and may be retried.
    Failed,
    /// The message of a tick is stored.
    Sent,
    /// A tick failed until its deadline.
    Skipped,
    /// The endpoint processed the message.
    Processed,
    /// The endpoint will settle the message itself.
    Accepted,
    /// The endpoint asked for the message again later.
    Deferred,
}

impl OutcomeKind {
    /// Returns the name in the API and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotRun => "none",
            Self::Unknown => "unknown",
            Self::Failed => "failed",
            Self::Sent => "sent",
            Self::Skipped => "skipped",
            Self::Processed => "processed",
            Self::Accepted => "accepted",
            Self::Deferred => "deferred",
        }
    }
}

/// What is known about the last tick of a schedule, or the last delivery of a webhook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastOutcome {
    pub kind: OutcomeKind,
    /// When the tick was due, the delivery ended or the failover happened, in wall-clock ms.
    pub at_ms: Option<u64>,
    /// Why it did not succeed, or is unknown. It quotes neither a message nor a URL.
    pub detail: Option<String>,
}

impl LastOutcome {
    pub const NOT_RUN: Self = Self { kind: OutcomeKind::NotRun, at_ms: None, detail: None };

    pub fn new(kind: OutcomeKind, at_ms: u64, detail: Option<&str>) -> Self {
        Self { kind, at_ms: Some(at_ms), detail: detail.map(str::to_owned) }
    }

    /// Returns the outcome on a node that took over at `at_ms`.
    pub fn after_failover(at_ms: u64) -> Self {
        Self::new(OutcomeKind::Unknown, at_ms, Some("unknown since a failover or restart"))
    }

    /// Returns the outcome to show while the dispatcher reports none.
    pub fn unreported() -> Self {
        let detail = "the node that runs it is unavailable, or is taking over after a failover";
        Self { kind: OutcomeKind::Unknown, at_ms: None, detail: Some(detail.to_owned()) }
    }
}
