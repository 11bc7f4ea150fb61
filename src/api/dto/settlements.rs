//! The end of a lease: acknowledged, extended, released; one by one or many at once.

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

/// Seconds of a lease.
const LEASE_SECONDS: Constraint = Constraint::Number(1, limits::LEASE_SECONDS_MAX as i64);
/// Seconds for which a message that was given back is not due.
const DELAY_SECONDS: Constraint = Constraint::Number(0, limits::DELAY_SECONDS_MAX as i64);
/// Characters of a reason.
pub(crate) const REASON: Constraint = Constraint::Text(0, limits::REASON_CHARS_MAX);
/// Characters of a receipt.
const RECEIPT: Constraint = Constraint::Text(1, limits::RECEIPT_CHARS_MAX);

/// A longer lease.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaseExtension {
    /// Seconds from now until the lease ends.
    pub lease_seconds: i32,
}

impl Validate for LeaseExtension {
    const BOUNDS: &'static [Bound] = &[bound("lease_seconds", LEASE_SECONDS)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_number::<Self>("lease_seconds", Some(self.lease_seconds));
    }
}

/// A lease, extended.
#[derive(Debug, Object, Serialize)]
pub struct LeaseView {
    /// The receipt: it stays the same.
    pub receipt: String,
    /// When the lease ends, by the node's clock.
    pub lease_expires_at: Time,
    /// The same in milliseconds from the answer.
    pub lease_remaining_ms: i32,
    /// Rises with every lease of the message.
    pub fencing_token: i64,
}

impl LeaseView {
    /// A lease and its receipt.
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

/// How a lease was given back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ReleaseOutcome {
    /// Nothing was tried: it goes behind the messages that are ready, and no failure is counted.
    #[default]
    Requeue,
    /// It was tried and failed: a failure is counted, and it pauses.
    Failed,
    /// It will never succeed: it is a dead letter at once.
    Poison,
}

/// A lease to give back.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseRequest {
    /// How it went. Default: `handed_back`.
    #[serde(default, deserialize_with = "non_null")]
    pub outcome: Option<ReleaseOutcome>,
    /// Seconds until it is due again; at most the queue's retention. Default: 0; after `failed`
    /// the queue's back-off.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<i32>,
    /// Why, for people: at most 1024 characters. After `failed` and `poison` it is kept, sealed, and
    /// shown as `detail` of the dead letter, if the message dies.
    #[serde(default, deserialize_with = "non_null")]
    pub reason: Option<String>,
}

impl Validate for ReleaseRequest {
    const MAY_BE_ABSENT: bool = true;
    const BOUNDS: &'static [Bound] =
        &[bound("delay_seconds", DELAY_SECONDS), bound("reason", REASON)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_number::<Self>("delay_seconds", self.delay_seconds);
        violations.check_text::<Self>("reason", self.reason.as_deref());
    }
}

/// A release, as the broker is asked for it.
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

/// Receipts in one list.
const BATCH_MAX: usize = limits::SETTLEMENT_BATCH_MAX;

/// Many leases to settle: 1 to 1000 receipts. One that is named twice is judged twice, in the order
/// `ack`, `extend`, `release`.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SettlementRequest {
    /// Receipts to acknowledge.
    #[serde(default, deserialize_with = "non_null_list::<_, _, BATCH_MAX>")]
    pub ack: Option<Vec<String>>,
    /// Leases to extend.
    #[serde(default, deserialize_with = "non_null_objects::<_, _, BATCH_MAX>")]
    pub extend: Option<Vec<ExtendItem>>,
    /// Leases to give back.
    #[serde(default, deserialize_with = "non_null_objects::<_, _, BATCH_MAX>")]
    pub release: Option<Vec<ReleaseItem>>,
}

/// A lease to extend.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExtendItem {
    /// Its receipt.
    pub receipt: String,
    /// Seconds from now until the lease ends.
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

/// A lease to give back.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseItem {
    /// Its receipt.
    pub receipt: String,
    /// How it went. Default: `handed_back`.
    #[serde(default, deserialize_with = "non_null")]
    pub outcome: Option<ReleaseOutcome>,
    /// Seconds until it is due again; at most the queue's retention. Default: 0; after `failed`
    /// the queue's back-off.
    #[serde(default, deserialize_with = "non_null")]
    pub delay_seconds: Option<i32>,
    /// Why, for people: at most 1024 characters. After `failed` and `poison` it is kept, sealed, and
    /// shown as `detail` of the dead letter, if the message dies.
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

const BATCH: Constraint = Constraint::Items(0, limits::SETTLEMENT_BATCH_MAX);

impl Validate for SettlementRequest {
    const MAY_BE_ABSENT: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("ack", Constraint::TextList(limits::SETTLEMENT_BATCH_MAX, limits::RECEIPT_CHARS_MAX)),
        bound("extend", BATCH),
        bound("release", BATCH),
    ];

    fn validate(&self, violations: &mut Violations) {
        let count = self.receipts().count();
        if !(1..=limits::SETTLEMENT_BATCH_MAX).contains(&count) {
            let message = format!(
                "the request must have 1 to {} receipts in total",
                limits::SETTLEMENT_BATCH_MAX
            );
            let field = if self.ack.is_some() || count == 0 { "ack" } else { "extend" };
            return violations.add(field, message, "length");
        }
        for (index, receipt) in self.ack.iter().flatten().enumerate() {
            if !(1..=limits::RECEIPT_CHARS_MAX).contains(&receipt.len()) {
                let message = format!("must have 1 to {} characters", limits::RECEIPT_CHARS_MAX);
                violations.add(&format!("ack[{index}]"), message, "length");
            }
        }
        violations.check_each("extend", self.extend.as_deref().unwrap_or_default());
        violations.check_each("release", self.release.as_deref().unwrap_or_default());
    }
}

impl SettlementRequest {
    /// All receipts: acks, then extends, then releases, each with its place.
    fn receipts(&self) -> impl Iterator<Item = (SettlementAction, usize, &str)> {
        let acks = self.ack.iter().flatten().enumerate();
        let extends = self.extend.iter().flatten().enumerate();
        let releases = self.release.iter().flatten().enumerate();
        acks.map(|(i, receipt)| (SettlementAction::Ack, i, receipt.as_str()))
            .chain(extends.map(|(i, item)| (SettlementAction::Extend, i, item.receipt.as_str())))
            .chain(releases.map(|(i, item)| (SettlementAction::Release, i, item.receipt.as_str())))
    }

    /// The places of the verdicts to come, and what to ask of the broker, in the same order.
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

/// Which receipt of a request a verdict is about.
pub struct ReceiptPosition {
    /// The list.
    pub action: SettlementAction,
    /// The place in it.
    pub index: usize,
    /// The receipt.
    pub receipt: String,
}

/// What was asked for a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum SettlementAction {
    /// Acknowledge it.
    Ack,
    /// Extend its lease.
    Extend,
    /// Give it back.
    Release,
}

impl SettlementAction {
    /// The list's name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ack => "ack",
            Self::Extend => "extend",
            Self::Release => "release",
        }
    }
}

/// The verdicts on all receipts.
#[derive(Debug, Object, Serialize)]
pub struct SettlementResponse {
    /// One per receipt: acks, then extends, then releases, each in request order.
    pub results: Vec<SettlementResult>,
    /// How many are not `done`.
    pub failed_count: i32,
}

/// The verdict on one receipt.
#[derive(Debug, Object, Serialize)]
pub struct SettlementResult {
    /// What was asked.
    pub action: SettlementAction,
    /// Its place in that list, from 0.
    pub index: i32,
    /// The receipt.
    pub receipt: String,
    /// `done`; `lost`: the lease has ended; `invalid`: no receipt of this queue; `unknown`: no
    /// majority confirmed it in time, repeat it; `refused`: see `code`. More may come.
    pub status: String,
    /// When an extended lease ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_expires_at: Option<Time>,
    /// The same in milliseconds from the answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_remaining_ms: Option<i32>,
    /// Why it is not done: a problem's code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The same for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// A verdict as its word, with the lease when it is done and the problem when it is not.
///
/// # Errors
/// The word and the problem of a verdict that is not `done`.
pub fn classify(outcome: SettleStatus) -> Result<Option<ExtendedLease>, (&'static str, Problem)> {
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
    /// The verdict on the receipt at a place, and the problem when it is not done.
    #[must_use]
    pub fn new(position: ReceiptPosition, outcome: SettleStatus) -> (Self, Option<Problem>) {
        let (status, lease, problem) = match classify(outcome) {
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
