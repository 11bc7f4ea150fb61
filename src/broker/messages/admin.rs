//! What the `manage` permission allows on messages in place: reschedule, delete, retry and release
//! by force.

use super::moves::{RedriveReport, Selection, UNKNOWN_OUTCOME};
use super::receipts::{Receipt, fingerprint};
use super::replica_errors::ErrorTranslator;
use super::saturating_i64;
use super::send::{DELAY_MS_MAX, DELAY_TOO_LONG, Due};
use super::settle::{SettleStatus, Settlement, Settler};
use super::sources::{Source, SourceInfo, Sources};
use crate::access::Context;
use crate::objects::deletions::Deletions;
use crate::{Action, BrokerDeps, BrokerError, BrokerResult, Caller, Outcome, ReleaseOutcome};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::limits::REDRIVE_BATCH_MAX;
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::record::Permission;
use tertulia_protocol::stream::MessageState;
use tertulia_replication::operations::admin::active_leases::ActiveLeases;
use tertulia_replication::operations::admin::browse::{Browser, MessageSnapshot};
use tertulia_replication::operations::admin::moves::{self, Mover};
use tertulia_replication::operations::admin::purge::Purger;
use tertulia_replication::operations::admin::retry::Retrier;
use tertulia_replication::operations::settle::SettleOutcome;
use tertulia_security::ReceiptCipher;

/// The maximum number of attempts to lease a message that another request has leased.
const RESCHEDULE_ATTEMPTS: u32 = 20;
const RESCHEDULE_BACKOFF_MAX: Duration = Duration::from_millis(100);

/// A delayed message with its new delivery time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RescheduledMessage {
    /// The message id, which does not change.
    pub id: String,
    /// When the message is due (wall clock, ms).
    pub ready_ms: u64,
}

/// Changes or deletes messages for a caller who manages their source and holds no receipt.
pub struct MessageAdmin {
    ctx: Context,
    deletions: Arc<Deletions>,
    errors: ErrorTranslator,
    sources: Arc<Sources>,
    settler: Arc<Settler>,
    leases: Arc<ActiveLeases>,
    browser: Arc<Browser>,
    purger: Arc<Purger>,
    mover: Arc<Mover>,
    retrier: Arc<Retrier>,
    receipts: Arc<ReceiptCipher>,
}

impl MessageAdmin {
    pub(crate) fn new(
        ctx: &Context,
        deps: &BrokerDeps,
        deletions: &Arc<Deletions>,
        sources: &Arc<Sources>,
        settler: &Arc<Settler>,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            deletions: deletions.clone(),
            errors: ErrorTranslator::new(&ctx.records),
            sources: sources.clone(),
            settler: settler.clone(),
            leases: deps.replication.operations.leases.clone(),
            browser: deps.replication.operations.browser.clone(),
            purger: deps.replication.operations.purger.clone(),
            mover: deps.replication.operations.mover.clone(),
            retrier: deps.replication.operations.retrier.clone(),
            receipts: deps.receipts.clone(),
        }
    }

    /// Changes the delivery time of a message that is not due yet. The message keeps its id, its
    /// failure count and its position in its group.
    #[boxed]
    pub async fn reschedule(
        &self,
        caller: &Caller,
        queue: &str,
        id: &str,
        due: Due,
    ) -> BrokerResult<RescheduledMessage> {
        let (info, parsed_id) = self
            .sources
            .resolve_message(caller, Source::Queue(queue), Permission::Manage, id)
            .await?;
        let SourceInfo { stream, reader, address, retention_ms, .. } = &info;

        for _ in 0..RESCHEDULE_ATTEMPTS {
            let found = self.browser.find(stream, *reader, parsed_id, *retention_ms).await;
            let snapshot = self
                .errors
                .translate_result(address, found)
                .await?
                .ok_or(BrokerError::MessageNotFound)?;

            let was_received = snapshot.receive_count > 0;
            // If a never-received message is leased, another request is rescheduling or moving it.
            // It may still be delayed, so it is not rejected here.
            let is_busy = snapshot.state == MessageState::Leased && !was_received;
            if snapshot.due_in_ms.is_none() && !is_busy {
                return Err(BrokerError::NotDelayed);
            }

            let now_ms = self.ctx.clock.wall_ms();
            let delay_ms = new_delay_ms(&snapshot, due, now_ms)?;
            if delay_ms > 0 {
                self.sources.authorize_delay(caller, Source::Queue(queue)).await?;
            }

            let result = self
                .mover
                .reschedule(stream, snapshot.position, now_ms, delay_ms, was_received)
                .await;
            match self.errors.translate_result(address, result).await? {
                moves::RescheduleOutcome::Done => {
                    caller.audit("reschedule", "queue", queue, "");
                    return Ok(RescheduledMessage {
                        id: id.to_owned(),
                        ready_ms: now_ms + delay_ms,
                    });
                }
                moves::RescheduleOutcome::Delivered => return Err(BrokerError::NotDelayed),
                moves::RescheduleOutcome::Unknown => return Err(UNKNOWN_OUTCOME),
                moves::RescheduleOutcome::Busy => {}
            }

            tokio::time::sleep(self.ctx.rng.duration_below(RESCHEDULE_BACKOFF_MAX)).await;
        }
        Err(BrokerError::Overloaded {
            reason: "another request is moving or rescheduling the message; retry later",
        })
    }

    /// Deletes one message, even if it is leased. Deleting a message that no longer exists
    /// succeeds.
    ///
    /// # Errors
    /// Returns `MessageNotFound` if `id` is not valid for this source.
    #[boxed]
    pub async fn delete_message(
        &self,
        caller: &Caller,
        source: Source<'_>,
        id: &str,
    ) -> BrokerResult<()> {
        let (info, parsed_id) =
            self.sources.resolve_message(caller, source, Permission::Manage, id).await?;
        match self.purger.remove(&info.stream, info.reader, parsed_id).await {
            SettleOutcome::Done | SettleOutcome::Lost => {}
            SettleOutcome::Rejected(error) => {
                return Err(self.errors.translate_error(&info.address, error).await);
            }
            SettleOutcome::Unknown => {
                return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown });
            }
        }

        caller.audit("delete_message", info.address.kind(), &info.address.to_string(), "");
        self.deletions.notify_if_drained(info.stream.generation);
        Ok(())
    }

    /// Ends the backoff of failed messages. They keep their ids, their failure counts and their
    /// positions. A selected message that is not retrying is skipped.
    ///
    /// # Errors
    /// Returns `MessageNotFound` if an id is not valid for this source.
    #[boxed]
    pub async fn retry(
        &self,
        caller: &Caller,
        source: Source<'_>,
        selection: Selection,
    ) -> BrokerResult<RedriveReport> {
        let mut info = self.sources.resolve_source(caller, source, Permission::Manage).await?;

        let (dots, max) = match &selection {
            Selection::Oldest(max) => {
                (None, usize::try_from(*max).unwrap_or(0).clamp(1, REDRIVE_BATCH_MAX))
            }
            Selection::Ids(ids) => {
                let mut dots = Vec::with_capacity(ids.len());
                for text in ids {
                    let (current, id) = self
                        .sources
                        .resolve_message(caller, source, Permission::Manage, text)
                        .await?;
                    info = current;
                    dots.push(id.dot());
                }
                (Some(dots), ids.len())
            }
        };

        let now_ms = self.ctx.clock.wall_ms();
        let result = self.retrier.retry(&info.stream, info.reader, dots, max, now_ms).await;
        let result = self.errors.translate_result(&info.address, result).await?;

        // `result` does not count selected ids that are not retrying, so derive the skipped ones
        // from the number of ids, which is `max`.
        let skipped = match selection {
            Selection::Oldest(_) => result.skipped,
            Selection::Ids(_) => (max as u64).saturating_sub(result.retried + result.remaining),
        };
        let mut report = RedriveReport {
            moved: saturating_i64(result.retried),
            remaining: saturating_i64(result.remaining),
            skipped: saturating_i64(skipped),
        };
        report.finalize(Ok(()))?;

        let detail = format!("messages={}", report.moved);
        caller.audit("retry", info.address.kind(), &info.address.to_string(), &detail);
        Ok(report)
    }

    /// Releases a message regardless of who holds the lease. `release` supplies the outcome; its
    /// receipt is ignored.
    ///
    /// The consumer's receipt is reconstructed, so the replicas validate and record this like any
    /// other release (ForceReleaseRequiresMajority).
    ///
    /// # Errors
    /// Returns `MessageNotFound` if `id` is not valid for this source.
    #[boxed]
    pub async fn force_release(
        &self,
        caller: &Caller,
        source: Source<'_>,
        id: &str,
        release: Settlement,
    ) -> BrokerResult<()> {
        let Action::Release { outcome, delay_seconds } = release.action else {
            return Err(BrokerError::Internal);
        };
        let (info, parsed_id) =
            self.sources.resolve_message(caller, source, Permission::Manage, id).await?;

        // A failure can move the message to the dead-letter queue, where the caller may read it, so
        // it also requires `receive`.
        if outcome != ReleaseOutcome::Requeue && info.delivery.dead_letter_queue.is_some() {
            self.sources.resolve_source(caller, source, Permission::Receive).await?;
        }
        if delay_seconds.is_some_and(|seconds| seconds > 0) {
            self.sources.authorize_delay(caller, source).await?;
        }

        let address = &info.address;
        let leases =
            match self.leases.active_leases(&info.stream, info.reader, parsed_id.dot()).await {
                Ok(leases) => leases,
                Err(Some(error)) => return Err(self.errors.translate_error(address, error).await),
                // No majority responded, and no replica rejected the request.
                Err(None) => {
                    return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored });
                }
            };

        // Try each reported lease until one turns out to be the current one.
        for lease in leases {
            let receipt = reconstruct_receipt(&info, &lease).encrypt(&self.receipts);
            let settlement = Settlement { receipt, ..release.clone() };
            let mut statuses = self
                .settler
                .settle_with_permission(Permission::Manage, caller, source, vec![settlement])
                .await?;

            match statuses.pop() {
                Some(SettleStatus::Done { .. }) => {
                    let detail = format!("failed={}", outcome != ReleaseOutcome::Requeue);
                    caller.audit("force_release", address.kind(), &address.to_string(), &detail);
                    return Ok(());
                }
                Some(SettleStatus::Lost | SettleStatus::Invalid) => {}
                Some(SettleStatus::Rejected(error)) => return Err(error),
                Some(SettleStatus::Unknown) | None => {
                    return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown });
                }
            }
        }
        Err(BrokerError::NotLeased)
    }
}

/// Builds the receipt that the holder of a lease has.
fn reconstruct_receipt(info: &SourceInfo, lease: &Attempt) -> Receipt {
    Receipt {
        generation: info.stream.generation,
        reader: info.reader,
        address: fingerprint(&info.address),
        position: lease.position,
        requester: lease.requester,
        counter: lease.counter,
        receive_count: lease.receive_count,
        failure_count: lease.failure_count,
        // Treat the lease as expired, so that a majority is queried before any write
        // (AckRequiresCurrentLease).
        expires_ms: 0,
        started_ms: 0,
    }
}

fn new_delay_ms(snapshot: &MessageSnapshot, due: Due, now_ms: u64) -> BrokerResult<u64> {
    let (field, delay_ms) = match due {
        Due::At(at_ms) => ("deliver_at", at_ms.saturating_sub(now_ms)),
        Due::After(seconds) => ("delay_seconds", u64::try_from(seconds).unwrap_or(0) * 1_000),
        Due::Default => ("delay_seconds", 0),
    };

    if snapshot.was_dead_lettered && delay_ms > 0 {
        let message = "a redriven message cannot be postponed; \
                       set delay_seconds to 0 to deliver it now";
        return Err(BrokerError::invalid(field, "range", message.to_owned()));
    }
    if delay_ms > DELAY_MS_MAX {
        return Err(BrokerError::invalid(field, "range", DELAY_TOO_LONG));
    }

    let ttl_ms = snapshot.expires_in_ms.max(1);
    if snapshot.header.ttl_ms > 0 && ttl_ms <= delay_ms {
        let message = format!(
            "the message expires in {} s, before it would be due; choose an earlier time",
            ttl_ms / 1_000
        );
        return Err(BrokerError::invalid(field, "range", message));
    }
    Ok(delay_ms)
}
