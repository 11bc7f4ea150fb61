//! Types for acknowledging, extending and releasing leases, individually or in batches.

use super::batch_item::{BatchItem, first_chars};
use super::non_null;
use super::objects::non_null_list;
use super::scalars::Time;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use crate::problem::Problem;
use poem_openapi::{Enum, Object};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tertulia_base::limits;
use tertulia_broker::error::{BrokerError, Outcome};
use tertulia_broker::{Action, ExtendedLease, Reason, SettleStatus, Settlement};

/// The valid range of a lease duration, in seconds.
const LEASE_SECONDS: Constraint = Constraint::Number(0, limits::LEASE_SECONDS_MAX as i64);
/// The valid length of a receipt, in characters.
const RECEIPT: Constraint = Constraint::Text(1, limits::RECEIPT_CHARS_MAX);

/// Parameters for extending a lease.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaseExtension {
    /// The new lease duration, in seconds from now. With 0, the lease expires at once.
    pub lease_seconds: i32,
}

impl Validate for LeaseExtension {
    const BOUNDS: &'static [Bound] = &[bound("lease_seconds", LEASE_SECONDS)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_number::<Self>("lease_seconds", Some(self.lease_seconds));
    }
}

/// An extended lease.
#[derive(Debug, Object, Serialize)]
pub struct LeaseView {
    /// The receipt. Extending a lease does not change it.
    pub receipt: String,
    /// The time at which the lease expires, according to the node's clock.
    pub lease_expires_at: Time,
    /// The time left on the lease when the response was sent, in milliseconds.
    pub lease_remaining_ms: i32,
    /// A number that increases with every lease of the message.
    pub fencing_token: i64,
}

impl LeaseView {
    /// Builds the view of an extended lease.
    pub fn new(receipt: String, lease: &ExtendedLease) -> Self {
        Self {
            receipt,
            lease_expires_at: Time(lease.expires_ms),
            lease_remaining_ms: lease.remaining_ms,
            fencing_token: lease.fence,
        }
    }
}

/// The outcome of processing a released message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ReleaseOutcome {
    /// The message was not processed. It is requeued behind the ready messages, and no failure is
    /// counted.
    #[default]
    Requeue,
    /// Processing failed. A failure is counted, and redelivery is delayed.
    Failed,
    /// Processing can never succeed. The message is dead-lettered immediately.
    Poison,
}

/// Options for releasing a message.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseRequest {
    /// The outcome of processing. `requeue` returns the message to the queue without counting a
    /// failure, `failed` counts a failure, and `poison` dead-letters the message immediately.
    /// Default: `requeue`.
    #[serde(default, deserialize_with = "non_null")]
    pub outcome: Option<ReleaseOutcome>,
    /// The delay before the message becomes ready again, in seconds. It is rounded up, and clamped
    /// to between 0 and the queue's retention period. Default: the queue's backoff for `failed`,
    /// otherwise 0.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<f64>,
    /// A human-readable reason, truncated to 1024 characters. For `failed` and `poison`, it is stored
    /// encrypted and returned as `last_error.reason` and `dead_letter.detail`.
    #[serde(default, deserialize_with = "non_null")]
    pub reason: Option<String>,
}

impl Validate for ReleaseRequest {
    const IS_BODY_OPTIONAL: bool = true;
    const REPAIRS_VALUES: bool = true;

    fn validate(&self, _violations: &mut Violations) {}
}

/// Builds the broker settlement that releases the lease identified by `receipt`.
pub fn release_settlement(
    receipt: String,
    outcome: Option<ReleaseOutcome>,
    delay_seconds: Option<f64>,
    reason: Option<String>,
) -> Settlement {
    let outcome = match outcome.unwrap_or_default() {
        ReleaseOutcome::Requeue => tertulia_broker::ReleaseOutcome::Requeue,
        ReleaseOutcome::Failed => tertulia_broker::ReleaseOutcome::Failed,
        ReleaseOutcome::Poison => tertulia_broker::ReleaseOutcome::Poison,
    };
    // The cast saturates, and the broker clamps the result to the retention period.
    let delay_seconds = delay_seconds.map(|seconds| seconds.ceil() as i32);
    let reason = reason.map(|text| Reason(first_chars(&text, limits::REASON_CHARS_MAX).to_owned()));
    let action = Action::Release { outcome, delay_seconds };
    Settlement { reason, ..Settlement::new(receipt, action) }
}

/// The maximum number of receipts in one list.
const BATCH_MAX: usize = limits::SETTLEMENT_BATCH_MAX;

/// A batch of leases to settle, with 1 to 1000 receipts in total. A receipt that appears more than
/// once is processed each time, in the order `ack`, `extend`, `release`.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SettlementRequest {
    /// The receipts of the messages to acknowledge.
    #[serde(default, deserialize_with = "non_null_list::<_, _, BATCH_MAX>")]
    pub ack: Option<Vec<BatchItem<String>>>,
    /// The leases to extend.
    #[serde(default, deserialize_with = "non_null_list::<_, _, BATCH_MAX>")]
    pub extend: Option<Vec<BatchItem<ExtendItem>>>,
    /// The leases to release.
    #[serde(default, deserialize_with = "non_null_list::<_, _, BATCH_MAX>")]
    pub release: Option<Vec<BatchItem<ReleaseItem>>>,
}

/// A lease to extend.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExtendItem {
    /// The receipt of the lease.
    pub receipt: String,
    /// The new lease duration, in seconds from now. With 0, the lease expires at once.
    pub lease_seconds: i32,
}

impl Validate for ExtendItem {
    const BOUNDS: &'static [Bound] =
        &[bound("receipt", RECEIPT), bound("lease_seconds", LEASE_SECONDS)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("receipt", Some(&self.receipt));
        violations.check_number::<Self>("lease_seconds", Some(self.lease_seconds));
    }
}

/// A lease to release.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseItem {
    /// The receipt of the lease.
    pub receipt: String,
    /// The outcome of processing. `requeue` returns the message to the queue without counting a
    /// failure, `failed` counts a failure, and `poison` dead-letters the message immediately.
    /// Default: `requeue`.
    #[serde(default, deserialize_with = "non_null")]
    pub outcome: Option<ReleaseOutcome>,
    /// The delay before the message becomes ready again, in seconds. It is rounded up, and clamped
    /// to between 0 and the queue's retention period. Default: the queue's backoff for `failed`,
    /// otherwise 0.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<f64>,
    /// A human-readable reason, truncated to 1024 characters. For `failed` and `poison`, it is stored
    /// encrypted and returned as `last_error.reason` and `dead_letter.detail`.
    #[serde(default, deserialize_with = "non_null")]
    pub reason: Option<String>,
}

impl Validate for ReleaseItem {
    const BOUNDS: &'static [Bound] = &[bound("receipt", RECEIPT)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("receipt", Some(&self.receipt));
    }
}

const BATCH_SIZE: Constraint = Constraint::Items(0, limits::SETTLEMENT_BATCH_MAX);

impl Validate for SettlementRequest {
    const IS_BODY_OPTIONAL: bool = true;
    const REPAIRS_VALUES: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("ack", Constraint::TextList(limits::SETTLEMENT_BATCH_MAX, limits::RECEIPT_CHARS_MAX)),
        bound("extend", BATCH_SIZE),
        bound("release", BATCH_SIZE),
    ];

    /// Checks only the number of items. [`Self::into_items`] validates each of them.
    fn validate(&self, violations: &mut Violations) {
        let count = self.ack.as_ref().map_or(0, Vec::len)
            + self.extend.as_ref().map_or(0, Vec::len)
            + self.release.as_ref().map_or(0, Vec::len);
        if !(1..=limits::SETTLEMENT_BATCH_MAX).contains(&count) {
            let message = format!(
                "the request must contain 1 to {} receipts in total, but it has {count}",
                limits::SETTLEMENT_BATCH_MAX
            );
            let field = if self.ack.is_some() || count == 0 { "ack" } else { "extend" };
            violations.add(field, message, "length");
        }
    }
}

impl SettlementRequest {
    /// Returns the position of each item, and its settlement or the reason why it is invalid: acks
    /// first, then extensions, then releases. Errors name each field after `prefix`.
    pub fn into_items(self, prefix: &str) -> Vec<(ReceiptPosition, Result<Settlement, Problem>)> {
        let mut items = Vec::with_capacity(self.ack.as_ref().map_or(0, Vec::len));
        for (index, item) in self.ack.into_iter().flatten().enumerate() {
            let parsed = item.into_string(format_args!("{prefix}ack[{index}]"));
            let receipt = parsed.as_ref().ok().cloned().unwrap_or_default();
            let position = ReceiptPosition { action: SettlementAction::Ack, index, receipt };
            items.push((position, parsed.map(|receipt| Settlement::new(receipt, Action::Ack))));
        }
        items.extend(parse_objects((prefix, SettlementAction::Extend), self.extend, |item| {
            Settlement::new(item.receipt, Action::Extend { lease_seconds: item.lease_seconds })
        }));
        items.extend(parse_objects((prefix, SettlementAction::Release), self.release, |item| {
            release_settlement(item.receipt, item.outcome, item.delay_seconds, item.reason)
        }));
        items
    }
}

fn parse_objects<T: DeserializeOwned + Validate>(
    (prefix, action): (&str, SettlementAction),
    items: Option<Vec<BatchItem<T>>>,
    to_settlement: fn(T) -> Settlement,
) -> impl Iterator<Item = (ReceiptPosition, Result<Settlement, Problem>)> {
    items.into_iter().flatten().enumerate().map(move |(index, item)| {
        let parsed =
            item.parse(format_args!("{prefix}{}[{index}]", action.as_str())).map(to_settlement);
        let receipt = match &parsed {
            Ok(settlement) => settlement.receipt.clone(),
            Err(_) => item.string_field("receipt").unwrap_or_default(),
        };
        (ReceiptPosition { action, index, receipt }, parsed)
    })
}

/// The position of a receipt in a [`SettlementRequest`].
pub struct ReceiptPosition {
    /// The list that contains the receipt.
    pub action: SettlementAction,
    /// The zero-based index in that list.
    pub index: usize,
    /// The receipt.
    pub receipt: String,
}

/// The action requested for a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum SettlementAction {
    /// Acknowledges the message.
    Ack,
    /// Extends the lease.
    Extend,
    /// Releases the message.
    Release,
}

impl SettlementAction {
    /// Returns the name of the request field that holds this action's list.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ack => "ack",
            Self::Extend => "extend",
            Self::Release => "release",
        }
    }
}

/// The results of a batch settlement.
#[derive(Debug, Object, Serialize)]
pub struct SettlementResponse {
    /// One result per receipt: first `ack`, then `extend`, then `release`, each in request order.
    pub results: Vec<SettlementResult>,
    /// The number of results whose status is not `done`.
    pub failed_count: i32,
}

/// The result for one receipt.
#[derive(Debug, Object, Serialize)]
pub struct SettlementResult {
    /// The requested action.
    pub action: SettlementAction,
    /// The zero-based index of the receipt in the request's list for that action.
    pub index: i32,
    /// The receipt from the request, or an empty string if the item has none.
    pub receipt: String,
    /// The outcome. `done`: the action succeeded. `lost`: the lease is no longer held. `invalid`:
    /// the receipt is not valid for this queue, or a field of the item is invalid. `unknown`: a
    /// majority of the replicas did not confirm the action in time, so retry it. `rejected`: see
    /// `code`. New values may be added.
    pub status: String,
    /// The time at which the lease expires. Present only for an extended lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_expires_at: Option<Time>,
    /// The time left on an extended lease when the response was sent, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_remaining_ms: Option<i32>,
    /// The error code. Present if the status is not `done`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// A human-readable description of the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// Converts a settlement outcome to a `Result` that holds the extended lease, if any.
///
/// # Errors
/// Returns the status string and the error for any outcome other than `done`.
pub fn to_settle_result(
    outcome: SettleStatus,
) -> Result<Option<ExtendedLease>, (&'static str, Problem)> {
    match outcome {
        SettleStatus::Done { lease } => Ok(lease),
        SettleStatus::Lost => Err(("lost", BrokerError::LeaseLost.into())),
        SettleStatus::Invalid => Err(("invalid", BrokerError::InvalidReceipt.into())),
        SettleStatus::Unknown => {
            Err(("unknown", Problem::not_enough_replicas(Some(Outcome::Unknown))))
        }
        SettleStatus::Rejected(error) => Err(("rejected", error.into())),
    }
}

impl SettlementResult {
    /// Returns the result for the receipt at `position`, and the error if the action did not
    /// succeed. `outcome` is an error if the item failed validation.
    pub fn new(
        position: ReceiptPosition,
        outcome: Result<SettleStatus, Problem>,
    ) -> (Self, Option<Problem>) {
        let outcome = outcome.map_err(|problem| ("invalid", problem)).and_then(to_settle_result);
        let (status, lease, problem) = match outcome {
            Ok(lease) => ("done", lease, None),
            Err((status, problem)) => (status, None, Some(problem)),
        };
        let result = Self {
            action: position.action,
            index: i32::try_from(position.index).unwrap_or(i32::MAX),
            receipt: position.receipt,
            status: status.to_owned(),
            lease_expires_at: lease.as_ref().map(|lease| Time(lease.expires_ms)),
            lease_remaining_ms: lease.as_ref().map(|lease| lease.remaining_ms),
            code: problem.as_ref().map(|problem| problem.code.clone()),
            detail: problem.as_ref().map(|problem| problem.detail.clone()),
        };
        (result, problem)
    }
}
