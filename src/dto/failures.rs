//! Types for inspecting and retrying failed deliveries.

use super::browse::{MESSAGE_IDS_MAX, RedriveRequest};
use super::non_null;
use super::objects::non_null_list;
use super::validate::{Bound, Validate, Violations};
use poem_openapi::Object;
use serde::{Deserialize, Serialize};
use tertulia_base::limits::REDRIVE_BATCH_MAX;
use tertulia_broker::messages::redrive::{RedriveReport, Selection};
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

/// Selects the messages to retry.
#[derive(Debug, Default, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetryRequest {
    /// The maximum number of messages to retry. Those that were delivered longest ago come first.
    /// Default: 1000.
    #[serde(default, deserialize_with = "non_null")]
    pub max_messages: Option<i32>,
    /// The ids of the messages to retry. Default: all retrying messages.
    #[serde(default, deserialize_with = "non_null_list::<_, _, MESSAGE_IDS_MAX>")]
    pub message_ids: Option<Vec<String>>,
}

impl Validate for RetryRequest {
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] = RedriveRequest::BOUNDS;

    fn validate(&self, violations: &mut Violations) {
        violations.check_number::<Self>("max_messages", self.max_messages);
        if let Some(ids) = &self.message_ids {
            violations.check_distinct::<Self>("message_ids", ids);
        }
    }
}

impl From<RetryRequest> for Selection {
    fn from(RetryRequest { max_messages, message_ids }: RetryRequest) -> Self {
        let max_messages = max_messages.or(i32::try_from(REDRIVE_BATCH_MAX).ok());
        RedriveRequest { max_messages, message_ids }.into()
    }
}

/// The result of a retry.
#[derive(Debug, Object, Serialize)]
pub struct RetryResult {
    /// The number of messages that were made due.
    pub retried_count: i64,
    /// The number of retrying messages that are left. It includes messages that have failed again
    /// since an earlier request, so it may never reach 0 while consumers keep failing.
    pub remaining_count: i64,
    /// The number of messages skipped because they are leased, or because they are listed in
    /// `message_ids` and are not retrying.
    pub skipped_count: i64,
}

impl From<RedriveReport> for RetryResult {
    fn from(RedriveReport { moved, remaining, skipped }: RedriveReport) -> Self {
        Self { retried_count: moved, remaining_count: remaining, skipped_count: skipped }
    }
}
