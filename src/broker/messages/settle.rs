//! Settling: receipts are opened without a look-up, and settled in batches.

use super::Messaging;
use super::receipts::{Receipt, fingerprint};
use super::receive::saturating_i32;
use super::sources::{Source, SourceInfo};
use crate::{BrokerError, BrokerResult, Caller, FieldViolation};
use tertulia_base::limits;
use tertulia_protocol::message::envelope::Reason;
use tertulia_protocol::op::{self, Reasons, ReleaseOutcome, SettleAction, SettleItem};
use tertulia_protocol::record::Permission;
use tertulia_replication::operations::settle::SettleOutcome;
use tertulia_replication::replica::settings;

/// What to do with one receipt.
#[derive(Clone, Debug)]
pub struct Settlement {
    /// The proof of the lease.
    pub receipt: String,
    /// What to do.
    pub action: Action,
    /// Why the message failed, for a release: the detail of its dead letter, if it dies. Not kept for a
    /// hand-back, which is no failure.
    pub reason: Option<Reason>,
}

impl Settlement {
    /// What to do with a receipt, without a reason.
    #[must_use]
    pub fn new(receipt: String, action: Action) -> Self {
        Self { receipt, action, reason: None }
    }
}

/// What to do with one leased message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Done with it, for ever.
    Ack,
    /// The lease ends this long from now.
    Extend {
        /// In seconds.
        lease_seconds: i32,
    },
    /// Give it back.
    Release {
        /// What became of it.
        outcome: ReleaseOutcome,
        /// Seconds for which it is not due; none: at once, or the back-off after a failure.
        delay_seconds: Option<i32>,
    },
}

/// An extended lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtendedLease {
    /// Its end, wall time in ms.
    pub expires_ms: u64,
    /// What is left, in ms.
    pub remaining_ms: i32,
    /// The fencing token, which an extension does not change.
    pub fence: i64,
}

/// How the settlement of one receipt ended.
#[derive(Clone, Debug)]
pub enum SettleStatus {
    /// Durable on a majority.
    Done {
        /// The new end of an extended lease.
        lease: Option<ExtendedLease>,
    },
    /// The message is leased to another consumer by now, or was given back. Nothing was recorded.
    Lost,
    /// No receipt of this queue or subscription.
    Invalid,
    /// It may or may not be recorded; repeating it is safe.
    Unknown,
    /// Refused before any write.
    Rejected(BrokerError),
}

impl Messaging {
    /// Settles receipts of a queue. One verdict per receipt, in order.
    ///
    /// # Errors
    /// [`BrokerError`] when the request as a whole is refused; nothing is recorded then.
    pub async fn settle(
        &self,
        caller: &Caller,
        source: Source<'_>,
        settlements: Vec<Settlement>,
    ) -> BrokerResult<Vec<SettleStatus>> {
        self.settle_with_permission(Permission::Receive, caller, source, settlements).await
    }

    /// [`Self::settle`] for a caller who needs this right.
    pub(super) async fn settle_with_permission(
        &self,
        permission: Permission,
        caller: &Caller,
        source: Source<'_>,
        settlements: Vec<Settlement>,
    ) -> BrokerResult<Vec<SettleStatus>> {
        let mut info = self.resolve_source(caller, source, permission).await?;
        check_batch(&settlements)?;
        let mut receipts = self.check_receipts(&info, &settlements);
        let is_stale = |it: &Result<Receipt, SettleStatus>| matches!(it, Err(SettleStatus::Lost));
        if receipts.iter().any(is_stale) {
            match self.records.confirm_all(&source.keys()?).await {
                Ok(()) => {
                    info = self.resolve_source(caller, source, permission).await?;
                    receipts = self.check_receipts(&info, &settlements);
                }
                // Without the homes these stay unknown. The other receipts are settled all the same.
                Err(_) => receipts.iter_mut().filter(|it| is_stale(it)).for_each(|it| {
                    *it = Err(SettleStatus::Unknown);
                }),
            }
        }
        check_delays(&settlements, info.retention_ms)?;
        let started_ms = self.clock.boottime_ms();
        let now_ms = self.clock.wall_ms();
        let (mut on_time, mut late) = (Vec::new(), Vec::new());
        for (i, receipt) in receipts.iter().enumerate() {
            if let Ok(receipt) = receipt {
                let item = to_settle_item(receipt, settlements[i].action);
                let group = if receipt.expires_ms > now_ms { &mut on_time } else { &mut late };
                group.push((i, item));
            }
        }
        let mut results = vec![None; settlements.len()];
        for (group, is_late) in [(on_time, false), (late, true)] {
            let items = group.iter().map(|(_, item)| *item).collect();
            let reasons = self.encrypt_reasons(&info, &settlements, &group);
            let (stream, reader) = (&info.stream, info.reader);
            let request =
                self.operations.settle_with_reasons(stream, reader, items, is_late, reasons);
            let outcomes = request.await;
            for ((i, _), outcome) in group.into_iter().zip(outcomes) {
                results[i] = Some(outcome);
            }
        }
        self.objects.notify_if_drained(info.stream.generation);
        let is_sealed = results.contains(&Some(SettleOutcome::Rejected(op::ReplicaError::Sealed)));
        let translate = self.error_translator(&info.address, is_sealed).await;
        let elapsed_ms = self.clock.boottime_ms().saturating_sub(started_ms);
        let to_status = |(i, receipts): (usize, Result<Receipt, SettleStatus>)| match receipts {
            Err(to_status) => to_status,
            Ok(receipt) => {
                let action = settlements[i].action;
                let outcome = results[i].unwrap_or(SettleOutcome::Unknown);
                record_metric(action, outcome);
                self.notify_consumer(&receipt, action, outcome);
                match outcome {
                    SettleOutcome::Done => self.success_status(&receipt, action, elapsed_ms),
                    SettleOutcome::Lost => SettleStatus::Lost,
                    SettleOutcome::Unknown => SettleStatus::Unknown,
                    SettleOutcome::Rejected(error) => SettleStatus::Rejected(translate(error)),
                }
            }
        };
        Ok(receipts.into_iter().enumerate().map(to_status).collect())
    }

    /// Seals the reasons of failures, which the replicas need not read.
    fn encrypt_reasons(
        &self,
        info: &SourceInfo,
        settlements: &[Settlement],
        items: &[(usize, SettleItem)],
    ) -> Reasons {
        let encrypt = |(i, item): &(usize, SettleItem)| {
            let reason = settlements[*i].reason.as_ref().filter(|reason| !reason.0.is_empty())?;
            let SettleAction::Release { outcome, .. } = item.action else { return None };
            let (dot, operations) = (item.position.1, &self.operations);
            (outcome != ReleaseOutcome::Requeue).then(|| {
                let ciphertext = operations.encrypt_reason(&info.stream, info.reader, dot, reason);
                ((dot, item.counter), ciphertext)
            })
        };
        items.iter().filter_map(encrypt).collect()
    }

    fn check_receipts(
        &self,
        info: &SourceInfo,
        settlements: &[Settlement],
    ) -> Vec<Result<Receipt, SettleStatus>> {
        settlements.iter().map(|it| self.check_receipt(info, &it.receipt)).collect()
    }

    fn check_receipt(&self, info: &SourceInfo, text: &str) -> Result<Receipt, SettleStatus> {
        let receipt = self.decrypt_receipt(text).ok_or(SettleStatus::Invalid)?;
        if receipt.generation == info.stream.generation && receipt.reader == info.reader {
            return Ok(receipt);
        }
        // A receipt of an earlier queue or subscription of this name is lost with its messages. Any other
        // is invalid.
        let is_same_name = receipt.address == fingerprint(&info.address);
        Err(if is_same_name { SettleStatus::Lost } else { SettleStatus::Invalid })
    }

    fn success_status(&self, receipt: &Receipt, action: Action, elapsed_ms: u64) -> SettleStatus {
        let lease = match action {
            Action::Extend { lease_seconds } => {
                let duration_ms = u64::try_from(lease_seconds).unwrap_or(0) * 1_000;
                let remaining_ms = duration_ms.saturating_sub(elapsed_ms);
                Some(ExtendedLease {
                    expires_ms: self.clock.wall_ms() + remaining_ms,
                    remaining_ms: saturating_i32(remaining_ms),
                    fence: i64::try_from(receipt.counter).unwrap_or(i64::MAX),
                })
            }
            Action::Release { outcome, .. } => {
                metrics::counter!("tertulia_messages_dead_lettered_total")
                    .increment(self.causes_dead_letter(receipt, outcome).into());
                None
            }
            Action::Ack => None,
        };
        SettleStatus::Done { lease }
    }

    /// Whether a release makes its message a dead letter, for the metrics.
    fn causes_dead_letter(&self, receipt: &Receipt, outcome: ReleaseOutcome) -> bool {
        let rules = || settings::reader_rules(&self.catalog, receipt.generation, receipt.reader);
        outcome == ReleaseOutcome::Poison
            || (outcome == ReleaseOutcome::Failed
                && rules().is_exhausted(receipt.failure_count + 1))
    }
}

fn to_settle_item(receipt: &Receipt, action: Action) -> SettleItem {
    let action = match action {
        Action::Ack => SettleAction::Ack,
        Action::Extend { lease_seconds } => {
            SettleAction::Extend { duration_ms: u64::try_from(lease_seconds).unwrap_or(0) * 1_000 }
        }
        Action::Release { outcome, delay_seconds } => {
            let ms = |seconds: i32| u64::try_from(seconds).unwrap_or(0) * 1_000;
            SettleAction::Release { outcome, delay_ms: delay_seconds.map(ms) }
        }
    };
    receipt.to_settle_item(action)
}

/// Checks the size of a batch. A receipt may be in it twice: replicas judge the items in their order.
fn check_batch(settlements: &[Settlement]) -> BrokerResult<()> {
    let max = limits::SETTLEMENT_BATCH_MAX;
    if (1..=max).contains(&settlements.len()) {
        return Ok(());
    }
    Err(BrokerError::invalid(
        "receipts",
        "size",
        format!(
            "the request has too few or too many receipts; \
             send between 1 and {max} across all lists"
        ),
    ))
}

/// Refuses delays that exceed the retention. A fault names `settlements[i]`, which the caller maps to its
/// own field.
fn check_delays(settlements: &[Settlement], retention_ms: u64) -> BrokerResult<()> {
    let seconds = i32::try_from(retention_ms / 1_000).unwrap_or(i32::MAX);
    let is_too_long = |s: &Settlement| matches!(s.action, Action::Release { delay_seconds: Some(delay), .. } if delay > seconds);
    let violations =
        settlements.iter().enumerate().filter(|(_, s)| is_too_long(s)).map(|(i, _)| {
            let message = format!(
                "the delay exceeds the queue's or topic's retention of {seconds} s; \
             lower delay_seconds, or raise retention_seconds"
            );
            FieldViolation::new(&format!("settlements[{i}].delay_seconds"), "range", message)
        });
    match violations.collect::<Vec<_>>() {
        violations if violations.is_empty() => Ok(()),
        violations => Err(BrokerError::Invalid(violations)),
    }
}

fn record_metric(action: Action, outcome: SettleOutcome) {
    let action = match action {
        Action::Ack => "ack",
        Action::Extend { .. } => "extend",
        Action::Release { .. } => "release",
    };
    let outcome = match outcome {
        SettleOutcome::Done => "done",
        SettleOutcome::Lost => "lost",
        SettleOutcome::Rejected(_) => "rejected",
        SettleOutcome::Unknown => "unknown",
    };
    metrics::counter!("tertulia_settlements_total", "action" => action, "outcome" => outcome)
        .increment(1);
}
