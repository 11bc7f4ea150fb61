//! Types that describe failed deliveries.

use poem_openapi::Object;
use serde::Serialize;
use tertulia_broker::{self as broker, FailureKind};

/// The most recent failed delivery of a message.
#[derive(Debug, Object, Serialize)]
pub struct LastError {
    /// How the delivery failed. `released`: the message was released as `failed` or `poison`.
    /// `lease_expired`: its lease expired. `disconnected`: the consumer's event stream or WebSocket
    /// was lost. `unknown`: the responding replica was unreachable when the delivery failed. New
    /// values may be added.
    pub kind: String,
    /// The `reason` given in the release, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl From<broker::LastError> for LastError {
    fn from(error: broker::LastError) -> Self {
        let kind = match error.kind {
            FailureKind::Released => "released",
            FailureKind::LeaseExpired => "lease_expired",
            FailureKind::Disconnected => "disconnected",
            FailureKind::Unknown => "unknown",
        };
        Self { kind: kind.to_owned(), reason: error.reason.map(|reason| reason.0) }
    }
}
