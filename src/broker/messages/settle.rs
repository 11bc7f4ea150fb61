//! Settling: receipts are opened without a look-up, and settled in batches.

use super::Messaging;
use super::receipts::{Receipt, fingerprint};
use super::receive::clamp;
use super::sources::{Reading, Source};
use crate::{BrokerResult, Caller, Fault, Refusal};
use tertulia_base::limits;
use tertulia_protocol::message::envelope::Reason;
use tertulia_protocol::op::{self, Reasons, ReleaseOutcome, SettleAction, SettleItem};
use tertulia_protocol::record::Right;
use tertulia_replication::operations::settle::Settled;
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
pub enum Verdict {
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
    Refused(Refusal),
}

impl Messaging {
    /// Settles receipts of a queue. One verdict per receipt, in order.
    ///
    /// # Errors
    /// [`Refusal`] when the request as a whole is refused; nothing is recorded then.
    pub async fn settle(
        &self,
        by: &Caller,
        source: Source<'_>,
        settlements: Vec<Settlement>,
    ) -> BrokerResult<Vec<Verdict>> {
        self.settle_with(Right::Receive, by, source, settlements).await
    }

    /// [`Self::settle`] for a caller who needs this right.
    pub(super) async fn settle_with(
        &self,
        right: Right,
        by: &Caller,
        source: Source<'_>,
        settlements: Vec<Settlement>,
    ) -> BrokerResult<Vec<Verdict>> {
        let mut reading = self.reading(by, source, right).await?;
        check_batch(&settlements)?;
        let mut opened = self.judge_receipts(&reading, &settlements);
        let is_stale = |it: &Result<Receipt, Verdict>| matches!(it, Err(Verdict::Lost));
        if opened.iter().any(is_stale) {
            match self.records.confirm_all(&source.keys()?).await {
                Ok(()) => {
                    reading = self.reading(by, source, right).await?;
                    opened = self.judge_receipts(&reading, &settlements);
                }
                // Without the homes these stay unknown. The other receipts are settled all the same.
                Err(_) => opened.iter_mut().filter(|it| is_stale(it)).for_each(|it| {
                    *it = Err(Verdict::Unknown);
                }),
            }
        }
        check_delays(&settlements, reading.retention_ms)?;
        let began_ms = self.clock.boottime_ms();
        let now_ms = self.clock.wall_ms();
        let (mut in_time, mut late) = (Vec::new(), Vec::new());
        for (i, receipt) in opened.iter().enumerate() {
            if let Ok(receipt) = receipt {
                let item = item_of(receipt, settlements[i].action);
                let group = if receipt.expires_ms > now_ms { &mut in_time } else { &mut late };
                group.push((i, item));
            }
        }
        let mut settled = vec![None; settlements.len()];
        for (group, is_late) in [(in_time, false), (late, true)] {
            let items = group.iter().map(|(_, item)| *item).collect();
            let reasons = self.seal_reasons(&reading, &settlements, &group);
            let (stream, reader) = (&reading.stream, reading.reader);
            let settling = self.operations.settle_because(stream, reader, items, is_late, reasons);
            let outcomes = settling.await;
            for ((i, _), outcome) in group.into_iter().zip(outcomes) {
                settled[i] = Some(outcome);
            }
        }
        self.objects.after_settling(reading.stream.generation);
        let is_sealed = settled.contains(&Some(Settled::Refused(op::ReplicaRefusal::Sealed)));
        let refusal_of = self.refusals_of(&reading.address, is_sealed).await;
        let elapsed_ms = self.clock.boottime_ms().saturating_sub(began_ms);
        let verdict = |(i, opened): (usize, Result<Receipt, Verdict>)| match opened {
            Err(verdict) => verdict,
            Ok(receipt) => {
                let action = settlements[i].action;
                let outcome = settled[i].unwrap_or(Settled::Unknown);
                count(action, outcome);
                self.tell_consumer(&receipt, action, outcome);
                match outcome {
                    Settled::Done => self.done(&receipt, action, elapsed_ms),
                    Settled::Lost => Verdict::Lost,
                    Settled::Unknown => Verdict::Unknown,
                    Settled::Refused(why) => Verdict::Refused(refusal_of(why)),
                }
            }
        };
        Ok(opened.into_iter().enumerate().map(verdict).collect())
    }

    /// Seals the reasons of failures, which the replicas need not read.
    fn seal_reasons(
        &self,
        reading: &Reading,
        settlements: &[Settlement],
        items: &[(usize, SettleItem)],
    ) -> Reasons {
        let seal = |(i, item): &(usize, SettleItem)| {
            let reason = settlements[*i].reason.as_ref().filter(|reason| !reason.0.is_empty())?;
            let SettleAction::Release { outcome, .. } = item.action else { return None };
            let (dot, operations) = (item.place.1, &self.operations);
            (outcome != ReleaseOutcome::HandedBack).then(|| {
                let sealed = operations.seal_reason(&reading.stream, reading.reader, dot, reason);
                ((dot, item.counter), sealed)
            })
        };
        items.iter().filter_map(seal).collect()
    }

    fn judge_receipts(
        &self,
        reading: &Reading,
        settlements: &[Settlement],
    ) -> Vec<Result<Receipt, Verdict>> {
        settlements.iter().map(|it| self.judge_receipt(reading, &it.receipt)).collect()
    }

    fn judge_receipt(&self, reading: &Reading, text: &str) -> Result<Receipt, Verdict> {
        let receipt = self.open_receipt(text).ok_or(Verdict::Invalid)?;
        if receipt.generation == reading.stream.generation && receipt.reader == reading.reader {
            return Ok(receipt);
        }
        // A receipt of an earlier queue or subscription of this name is lost with its messages. Any other
        // is invalid.
        let earlier = receipt.address == fingerprint(&reading.address);
        Err(if earlier { Verdict::Lost } else { Verdict::Invalid })
    }

    fn done(&self, receipt: &Receipt, action: Action, elapsed_ms: u64) -> Verdict {
        let lease = match action {
            Action::Extend { lease_seconds } => {
                let duration_ms = u64::try_from(lease_seconds).unwrap_or(0) * 1_000;
                let remaining_ms = duration_ms.saturating_sub(elapsed_ms);
                Some(ExtendedLease {
                    expires_ms: self.clock.wall_ms() + remaining_ms,
                    remaining_ms: clamp(remaining_ms),
                    fence: i64::try_from(receipt.counter).unwrap_or(i64::MAX),
                })
            }
            Action::Release { outcome, .. } => {
                metrics::counter!("tertulia_messages_dead_total")
                    .increment(self.is_fatal(receipt, outcome).into());
                None
            }
            Action::Ack => None,
        };
        Verdict::Done { lease }
    }

    /// Whether a release makes its message a dead letter, for the metrics.
    fn is_fatal(&self, receipt: &Receipt, outcome: ReleaseOutcome) -> bool {
        let rules = || settings::reader(&self.catalog, receipt.generation, receipt.reader);
        outcome == ReleaseOutcome::Poison
            || (outcome == ReleaseOutcome::Failed && rules().is_too_many(receipt.failure_count + 1))
    }
}

fn item_of(receipt: &Receipt, action: Action) -> SettleItem {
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
    receipt.item(action)
}

/// Checks the size of a batch. A receipt may be in it twice: replicas judge the items in their order.
fn check_batch(settlements: &[Settlement]) -> BrokerResult<()> {
    let max = limits::SETTLEMENT_BATCH_MAX;
    if (1..=max).contains(&settlements.len()) {
        return Ok(());
    }
    Err(Refusal::invalid(
        "receipts",
        "size",
        format!("between 1 and {max} receipts in all lists together"),
    ))
}

/// Refuses delays that exceed the retention. A fault names `settlements[i]`, which the caller maps to its
/// own field.
fn check_delays(settlements: &[Settlement], retention_ms: u64) -> BrokerResult<()> {
    let seconds = i32::try_from(retention_ms / 1_000).unwrap_or(i32::MAX);
    let is_long = |s: &Settlement| matches!(s.action, Action::Release { delay_seconds: Some(delay), .. } if delay > seconds);
    let faults = settlements.iter().enumerate().filter(|(_, s)| is_long(s)).map(|(i, _)| {
        let message = format!("more than the retention of {seconds} s");
        Fault::new(&format!("settlements[{i}].delay_seconds"), "range", message)
    });
    match faults.collect::<Vec<_>>() {
        faults if faults.is_empty() => Ok(()),
        faults => Err(Refusal::Invalid(faults)),
    }
}

fn count(action: Action, outcome: Settled) {
    let action = match action {
        Action::Ack => "ack",
        Action::Extend { .. } => "extend",
        Action::Release { .. } => "release",
    };
    let outcome = match outcome {
        Settled::Done => "done",
        Settled::Lost => "lost",
        Settled::Refused(_) => "refused",
        Settled::Unknown => "unknown",
    };
    metrics::counter!("tertulia_settles_total", "action" => action, "outcome" => outcome)
        .increment(1);
}
