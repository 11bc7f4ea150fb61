//! Types for acknowledging, extending and releasing leases, individually or in batches.

use super::non_null;
use super::objects::{non_null_list, non_null_objects};
use super::scalars::Time;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use crate::problem::Problem;
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use tertulia_base::limits;
use tertulia_broker::error::{BrokerError, Outcome};
use tertulia_broker::{Action, ExtendedLease, Reason, SettleStatus, Settlement};

/// The valid range of a lease duration, in seconds.
const LEASE_SECONDS: Constraint = Constraint::Number(1, limits::LEASE_SECONDS_MAX as i64);
/// The valid range of the redelivery delay after a release, in seconds.
const DELAY_SECONDS: Constraint = Constraint::Number(0, limits::DELAY_SECONDS_MAX as i64);
/// The valid length of a release reason, in characters.
pub(crate) const REASON: Constraint = Constraint::Text(0, limits::REASON_CHARS_MAX);
/// The valid length of a receipt, in characters.
const RECEIPT: Constraint = Constraint::Text(1, limits::RECEIPT_CHARS_MAX);

/// Parameters for extending a lease.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaseExtension {
    /// The new lease duration, in seconds from now.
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
    #[must_use]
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
    /// The delay before the message becomes ready again, in seconds. It cannot exceed the queue's
    /// retention period. Default: the queue's backoff for `failed`, otherwise 0.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<i32>,
    /// A human-readable reason of up to 1024 characters. For `failed` and `poison`, it is stored
    /// encrypted and returned as `dead_letter.detail` if the message is dead-lettered.
    #[serde(default, deserialize_with = "non_null")]
    pub reason: Option<String>,
}

impl Validate for ReleaseRequest {
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] =
        &[bound("delay_seconds", DELAY_SECONDS), bound("reason", REASON)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_number::<Self>("delay_seconds", self.delay_seconds);
        violations.check_text::<Self>("reason", self.reason.as_deref());
    }
}

/// Builds the broker settlement that releases the lease identified by `receipt`.
#[must_use]
pub fn release_settlement(
    receipt: String,
    outcome: Option<ReleaseOutcome>,
    delay_seconds: Option<i32>,
    reason: Option<String>,
) -> Settlement {
    let outcome = match outcome.unwrap_or_default() {
        ReleaseOutcome::Requeue => tertulia_broker::ReleaseOutcome::Requeue,
        ReleaseOutcome::Failed => tertulia_broker::ReleaseOutcome::Failed,
        ReleaseOutcome::Poison => tertulia_broker::ReleaseOutcome::Poison,
    };
    let action = Action::Release { outcome, delay_seconds };
    Settlement { reason: reason.map(Reason), ..Settlement::new(receipt, action) }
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
    pub ack: Option<Vec<String>>,
    /// The leases to extend.
    #[serde(default, deserialize_with = "non_null_objects::<_, _, BATCH_MAX>")]
    pub extend: Option<Vec<ExtendItem>>,
    /// The leases to release.
    #[serde(default, deserialize_with = "non_null_objects::<_, _, BATCH_MAX>")]
    pub release: Option<Vec<ReleaseItem>>,
}

/// A lease to extend.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExtendItem {
    /// The receipt of the lease.
    pub receipt: String,
    /// The new lease duration, in seconds from now.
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
    /// The delay before the message becomes ready again, in seconds. It cannot exceed the queue's
    /// retention period. Default: the queue's backoff for `failed`, otherwise 0.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<i32>,
    /// A human-readable reason of up to 1024 characters. For `failed` and `poison`, it is stored
    /// encrypted and returned as `dead_letter.detail` if the message is dead-lettered.
    #[serde(default, deserialize_with = "non_null")]
    pub reason: Option<String>,
}

impl Validate for ReleaseItem {
    const BOUNDS: &'static [Bound] = &[
        bound("receipt", RECEIPT),
        bound("delay_seconds", DELAY_SECONDS),
        bound("reason", REASON),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("receipt", Some(&self.receipt));
        violations.check_number::<Self>("delay_seconds", self.delay_seconds);
        violations.check_text::<Self>("reason", self.reason.as_deref());
    }
}

const BATCH_SIZE: Constraint = Constraint::Items(0, limits::SETTLEMENT_BATCH_MAX);

impl Validate for SettlementRequest {
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("ack", Constraint::TextList(limits::SETTLEMENT_BATCH_MAX, limits::RECEIPT_CHARS_MAX)),
        bound("extend", BATCH_SIZE),
        bound("release", BATCH_SIZE),
    ];

    fn validate(&self, violations: &mut Violations) {
        let count = self.receipts().count();
        if !(1..=limits::SETTLEMENT_BATCH_MAX).contains(&count) {
            let message = format!(
                "the request must contain 1 to {} receipts in total, but it has {count}",
                limits::SETTLEMENT_BATCH_MAX
            );
            let field = if self.ack.is_some() || count == 0 { "ack" } else { "extend" };
            return violations.add(field, message, "length");
        }
        for (index, receipt) in self.ack.iter().flatten().enumerate() {
            if !(1..=limits::RECEIPT_CHARS_MAX).contains(&receipt.len()) {
                let message = format!("must be 1 to {} characters long", limits::RECEIPT_CHARS_MAX);
                violations.add(&format!("ack[{index}]"), message, "length");
            }
        }
        violations.check_each("extend", self.extend.as_deref().unwrap_or_default());
        violations.check_each("release", self.release.as_deref().unwrap_or_default());
    }
}

impl SettlementRequest {
    /// Returns each receipt with its list and index: acks first, then extensions, then releases.
    fn receipts(&self) -> impl Iterator<Item = (SettlementAction, usize, &str)> {
        let acks = self.ack.iter().flatten().enumerate();
        let extends = self.extend.iter().flatten().enumerate();
        let releases = self.release.iter().flatten().enumerate();
        acks.map(|(i, receipt)| (SettlementAction::Ack, i, receipt.as_str()))
            .chain(extends.map(|(i, item)| (SettlementAction::Extend, i, item.receipt.as_str())))
            .chain(releases.map(|(i, item)| (SettlementAction::Release, i, item.receipt.as_str())))
    }

    /// Returns the position of each receipt and the settlements to submit to the broker, in the
    /// same order.
    #[must_use]
    pub fn into_parts(self) -> (Vec<ReceiptPosition>, Vec<Settlement>) {
        let positions = self
            .receipts()
            .map(|(action, index, receipt)| ReceiptPosition {
                action,
                index,
                receipt: receipt.to_owned(),
            })
            .collect();
        let acks = self.ack.into_iter().flatten();
        let acks = acks.map(|receipt| Settlement::new(receipt, Action::Ack));
        let extends = self.extend.into_iter().flatten();
        let extends = extends.map(|item| {
            Settlement::new(item.receipt, Action::Extend { lease_seconds: item.lease_seconds })
        });
        let releases = self.release.into_iter().flatten();
        let releases = releases.map(|item| {
            release_settlement(item.receipt, item.outcome, item.delay_seconds, item.reason)
        });
        (positions, acks.chain(extends).chain(releases).collect())
    }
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
    #[must_use]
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
    /// The receipt from the request.
    pub receipt: String,
    /// The outcome. `done`: the action succeeded. `lost`: the lease is no longer held. `invalid`:
    /// the receipt is not valid for this queue. `unknown`: a majority of the replicas did not
    /// confirm the action in time, so retry it. `rejected`: see `code`. New values may be added.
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
    /// succeed.
    #[must_use]
    pub fn new(position: ReceiptPosition, outcome: SettleStatus) -> (Self, Option<Problem>) {
        let (status, lease, problem) = match to_settle_result(outcome) {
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
