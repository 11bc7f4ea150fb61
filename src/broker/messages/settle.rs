//! Settlement: decrypts receipts without a lookup and settles them in batches.

use super::consumers::Consumers;
use super::counters::Counters;
use super::receipts::{Receipt, fingerprint};
use super::receive::{ReceiveMode, ReceiveRequest, ReceivedMessage, Receiver};
use super::replica_errors::ErrorTranslator;
use super::saturating_i32;
use super::send::DELAY_MS_MAX;
use super::sources::{Source, SourceInfo, SourceName, Sources};
use crate::access::Context;
use crate::object::record_name;
use crate::objects::deletions::Deletions;
use crate::{BrokerDeps, BrokerError, BrokerResult, Caller, Outcome};
use std::mem::take;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::limits::{self, PROPOSAL_TIMEOUT};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::message::envelope::Reason;
use tertulia_protocol::op::{self, Reasons, ReleaseOutcome, SettleAction, SettleItem};
use tertulia_protocol::record::Permission;
use tertulia_protocol::settings::Ordering;
use tertulia_protocol::stream::{MessageId, MessageState};
use tertulia_replication::operations::PerMessage;
use tertulia_replication::operations::admin::browse::Browser;
use tertulia_replication::operations::admin::purge::Purger;
use tertulia_replication::operations::admin::workers::{Activity, WorkerHandle};
use tertulia_replication::operations::receive::carried_acks::CarriedAcks;
use tertulia_replication::operations::settle::{SettleOutcome, Settlements, Timing};
use tertulia_replication::quorum::coordinator::Coordinator;
use tertulia_replication::replica::settings;
use tertulia_security::ReceiptCipher;

#[cfg(test)]
mod tests;

/// The lowest `max_in_flight` with which acks are deferred. They count toward that limit meanwhile.
const DEFERRED_IN_FLIGHT_MIN: i32 = 1_000;
/// An ack is not deferred if its lease expires within this time, in ms.
const DEFERRED_LEASE_MS_MIN: u64 = 1_000;

/// A request to ack, extend or release one lease.
#[derive(Clone, Debug)]
pub struct Settlement {
    pub receipt: String,
    pub action: Action,
    /// The failure reason of a release, which becomes the dead-letter detail if the message is
    /// dead-lettered. Ignored for a requeue, which is not a failure.
    pub reason: Option<Reason>,
    /// If the client does not wait for the outcome, an ack may wait for a commit to share.
    pub is_awaited: bool,
}

impl Settlement {
    /// Creates a settlement without a reason.
    pub fn new(receipt: String, action: Action) -> Self {
        Self { receipt, action, reason: None, is_awaited: true }
    }
}

/// The action to apply to a leased message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Removes the message permanently.
    Ack,
    /// Sets the lease to expire `lease_seconds` from now.
    Extend { lease_seconds: i32 },
    /// Like [`Self::Extend`], but the expiry does not count as a failure. With 0 seconds, the
    /// message is returned, so that no extension that is still in flight can revive the lease.
    Detach { lease_seconds: i32 },
    /// Gives up the lease.
    Release {
        outcome: ReleaseOutcome,
        /// The delay before redelivery. `None` means no delay, or the backoff after a failure. It is
        /// clamped to between 0 and ten years.
        delay_seconds: Option<i32>,
    },
}

impl Action {
    /// Returns the extension that the API's fields describe.
    pub fn extension(lease_seconds: i32, fail_on_expiry: Option<bool>) -> Self {
        if fail_on_expiry == Some(false) {
            Self::Detach { lease_seconds }
        } else {
            Self::Extend { lease_seconds }
        }
    }

    /// Returns the new duration of the lease, if the lease outlives this action.
    fn extension_ms(self) -> Option<u64> {
        match self {
            Self::Extend { lease_seconds }
            | Self::Detach { lease_seconds: lease_seconds @ 1.. } => Some(to_ms(lease_seconds)),
            Self::Ack | Self::Detach { .. } | Self::Release { .. } => None,
        }
    }
}

fn to_ms(seconds: i32) -> u64 {
    u64::try_from(seconds).unwrap_or(0) * 1_000
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtendedLease {
    /// The new expiry time (wall clock, ms).
    pub expires_ms: u64,
    pub remaining_ms: i32,
    /// The fencing token, which an extension does not change.
    pub fence: i64,
}

/// The outcome of settling one receipt.
#[derive(Clone, Debug)]
pub enum SettleStatus {
    /// The settlement is durable on a majority.
    Done {
        /// The updated lease, if the action was an extension.
        lease: Option<ExtendedLease>,
    },
    /// The message was released or is now leased to another consumer. Nothing was recorded.
    Lost,
    /// The receipt does not belong to this queue or subscription.
    Invalid,
    /// The settlement may or may not have been recorded. Retrying is safe.
    Unknown,
    /// The settlement was rejected before any write.
    Rejected(BrokerError),
}

/// The settlements of one request, after their receipts have been checked.
struct PendingSettlements {
    info: SourceInfo,
    settlements: Vec<Settlement>,
    /// For each settlement, its receipt, or its status if the receipt is unusable.
    receipts: Vec<Result<Receipt, SettleStatus>>,
    /// The items that still have to be sent, each with the index of its settlement. A late item
    /// [needs a check](Settler::needs_check).
    on_time: Vec<(usize, SettleItem)>,
    late: Vec<(usize, SettleItem)>,
    results: PerMessage<Option<SettleOutcome>>,
    started_ms: u64,
    /// Set if the caller is a named worker.
    worker: Option<WorkerHandle>,
}

impl PendingSettlements {
    fn record(
        &mut self,
        indexes: PerMessage<usize>,
        outcomes: impl IntoIterator<Item = SettleOutcome>,
    ) {
        for (i, outcome) in indexes.into_iter().zip(outcomes) {
            self.results[i] = Some(outcome);
        }
    }

    /// Returns whether the settlements delay neither their client, nor a consumer that an order or a
    /// limit holds back.
    fn may_be_deferred(&self, now_ms: impl Fn() -> u64) -> bool {
        let delivery = &self.info.delivery;
        let has_time = |receipt: &Receipt| receipt.expires_ms > now_ms() + DEFERRED_LEASE_MS_MIN;

        self.settlements.iter().all(|it| !it.is_awaited && it.action == Action::Ack)
            && self.receipts.iter().flatten().all(has_time)
            && delivery.ordering != Ordering::Group
            && delivery.max_in_flight_per_group == 0
            && delivery.max_in_flight >= DEFERRED_IN_FLIGHT_MIN
    }

    /// Returns whether a message of an ordered source may be delivered again although this node has
    /// recorded its acknowledgment. The next message of its group then has to wait
    /// (AcksPrecedeTheNextLease).
    fn may_block_a_group(&self) -> bool {
        let is_in_doubt = |(settlement, result): (&Settlement, &Option<SettleOutcome>)| {
            settlement.action == Action::Ack && *result == Some(SettleOutcome::Unknown)
        };
        self.info.delivery.ordering == Ordering::Group
            && self.settlements.iter().zip(&self.results).any(is_in_doubt)
            && rule_on(Rule::AcksPrecedeTheNextLease)
    }
}

/// Acknowledges, extends and releases leases by their receipts.
pub struct Settler {
    ctx: Context,
    deletions: Arc<Deletions>,
    errors: ErrorTranslator,
    sources: Arc<Sources>,
    receiver: Arc<Receiver>,
    consumers: Arc<Consumers>,
    coordinator: Arc<Coordinator>,
    settlements: Arc<Settlements>,
    browser: Arc<Browser>,
    purger: Arc<Purger>,
    receipts: Arc<ReceiptCipher>,
    counters: Counters,
}

impl Settler {
    pub(crate) fn new(
        ctx: &Context,
        deps: &BrokerDeps,
        deletions: &Arc<Deletions>,
        sources: &Arc<Sources>,
        receiver: &Arc<Receiver>,
        consumers: &Arc<Consumers>,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            deletions: deletions.clone(),
            errors: ErrorTranslator::new(&ctx.records),
            sources: sources.clone(),
            receiver: receiver.clone(),
            consumers: consumers.clone(),
            coordinator: deps.replication.coordinator.clone(),
            settlements: deps.replication.operations.settlements.clone(),
            browser: deps.replication.operations.browser.clone(),
            purger: deps.replication.operations.purger.clone(),
            receipts: deps.receipts.clone(),
            counters: Counters::default(),
        }
    }

    /// Settles receipts of one source. Returns one status per receipt, in order.
    ///
    /// # Errors
    /// Returns a [`BrokerError`] if the whole request is rejected, in which case nothing is
    /// recorded.
    #[boxed]
    pub async fn settle(
        &self,
        caller: &Caller,
        source: Source<'_>,
        settlements: Vec<Settlement>,
    ) -> BrokerResult<Vec<SettleStatus>> {
        self.settle_with_permission(Permission::Receive, caller, source, settlements).await
    }

    /// Like [`Self::settle`], but requires `permission` from the caller.
    pub(super) async fn settle_with_permission(
        &self,
        permission: Permission,
        caller: &Caller,
        source: Source<'_>,
        settlements: Vec<Settlement>,
    ) -> BrokerResult<Vec<SettleStatus>> {
        let mut pending = self.prepare_settlements(permission, caller, source, settlements).await?;
        self.run_settlements(&mut pending).await;
        Ok(self.finish_settlements(pending).await)
    }

    /// Settles receipts and then receives without waiting. Acknowledgments of active leases share
    /// the receive's quorum round, if there are no other settlements.
    ///
    /// # Errors
    /// Returns a [`BrokerError`] if the whole request is rejected, in which case nothing is
    /// recorded. Otherwise the settlements have their statuses even if the receive failed.
    #[boxed]
    pub async fn settle_and_receive(
        &self,
        caller: &Caller,
        source: Source<'_>,
        settlements: Vec<Settlement>,
        request: ReceiveRequest,
    ) -> BrokerResult<(Vec<SettleStatus>, BrokerResult<Vec<ReceivedMessage>>)> {
        self.ctx.access.refresh_credential(caller).await?;
        if !self.ctx.access.is_credential_valid(caller) {
            return Err(BrokerError::Unauthenticated);
        }
        request.check_auto_ack()?;
        let permission = Permission::Receive;
        let mut pending = self.prepare_settlements(permission, caller, source, settlements).await?;

        let is_ack = |(_, item): &(usize, SettleItem)| item.action == SettleAction::Ack;
        // While a replica is unreachable, a separate round can catch up and try again, so the acks
        // get one.
        let can_share_round = pending.late.is_empty()
            && pending.on_time.iter().all(is_ack)
            && !self.coordinator.is_missing_a_replica(&pending.info.stream);
        if !can_share_round {
            Box::pin(self.run_settlements(&mut pending)).await;
            let is_blocked = pending.may_block_a_group();
            let statuses = self.finish_settlements(pending).await;

            // An ack has an unknown outcome, so do not lease the next message of its group
            // (AcksPrecedeTheNextLease).
            if is_blocked {
                return Ok((
                    statuses,
                    Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }),
                ));
            }

            let request = ReceiveRequest { wait_seconds: 0, ..request };
            return Ok((statuses, self.receiver.receive(caller, source, request, || ()).await));
        }

        self.counters.receives.increment(1);
        let (indexes, items): (PerMessage<_>, Vec<_>) = pending.on_time.drain(..).unzip();
        let info = pending.info.clone();
        let mut acks = CarriedAcks::new(items);
        let leased =
            self.receiver.try_lease(caller, &info, &request, ReceiveMode::Pull, &mut acks).await;
        pending.record(indexes, acks.into_outcomes());
        let statuses = self.finish_settlements(pending).await;

        let received = match leased {
            Ok(batch) if batch.deliveries.is_empty() => Ok(Vec::new()),
            Ok(batch) => {
                let handover = request.handover(&info, ReceiveMode::Pull);
                self.receiver
                    .deliver(caller, source, &info, batch, handover, request.added_bytes)
                    .await
            }
            Err(error) => Err(error),
        };
        Ok((statuses, received))
    }

    /// Authorizes the caller and checks the receipts.
    async fn prepare_settlements(
        &self,
        permission: Permission,
        caller: &Caller,
        source: Source<'_>,
        settlements: Vec<Settlement>,
    ) -> BrokerResult<PendingSettlements> {
        let mut info = self.sources.resolve_for_use(caller, source, permission).await?;
        check_batch(&settlements)?;

        // A receipt may seem stale only because this node has missed that the source was recreated,
        // so confirm its records before reporting a lost lease.
        let mut receipts = self.check_receipts(&info, &settlements);
        let is_stale =
            |receipt: &Result<Receipt, SettleStatus>| matches!(receipt, Err(SettleStatus::Lost));
        if receipts.iter().any(is_stale) {
            match self.ctx.records.confirm_all(&source.keys()?).await {
                Ok(()) => {
                    info = self.sources.resolve_source(caller, source, permission).await?;
                    receipts = self.check_receipts(&info, &settlements);
                }
                // The acceptors are unreachable, so the outcome for stale receipts is unknown. The
                // other receipts are still settled.
                Err(_) => {
                    for receipt in receipts.iter_mut().filter(|it| is_stale(it)) {
                        *receipt = Err(SettleStatus::Unknown);
                    }
                }
            }
        }
        if receipts.iter().any(|it| matches!(it, Err(SettleStatus::Invalid))) {
            caller.origin.audit.deny_for(&BrokerError::InvalidReceipt);
        }

        let started_ms = self.ctx.clock.boottime_ms();
        let now_ms = self.ctx.clock.wall_ms();
        let needs_check = self.needs_check(&info, &settlements, now_ms);
        let mut on_time = Vec::with_capacity(receipts.len());
        let mut late = Vec::new();
        for (i, receipt) in receipts.iter().enumerate() {
            if let Ok(receipt) = receipt {
                let item = to_settle_item(receipt, settlements[i].action);
                let batch = if needs_check(receipt) { &mut late } else { &mut on_time };
                batch.push((i, item));
            }
        }

        let results = PerMessage::from_elem(None, settlements.len());
        // A forced release, which requires `manage` instead, is not the activity of a worker.
        let worker =
            self.sources.worker(caller, &info).filter(|_| permission == Permission::Receive);
        Ok(PendingSettlements {
            info,
            settlements,
            receipts,
            on_time,
            late,
            results,
            started_ms,
            worker,
        })
    }

    /// Returns a test of whether a majority must confirm a lease before any replica records its
    /// settlement (AckRequiresCurrentLease).
    fn needs_check(
        &self,
        info: &SourceInfo,
        settlements: &[Settlement],
        now_ms: u64,
    ) -> impl Fn(&Receipt) -> bool + use<> {
        // A silent replica may record what the others reject, so only a check can report a lost
        // lease (G7). Acks are too frequent for that, and rarely rejected.
        let has_silent_replica = settlements.iter().any(|it| it.action != Action::Ack)
            && self.coordinator.is_missing_a_replica(&info.stream);

        // A replica may have missed the end of an older lease (OldLeasesAreCheckedFirst).
        let stable_since_ms = if rule_on(Rule::OldLeasesAreCheckedFirst) {
            now_ms.saturating_sub(self.coordinator.replicas_stable_ms(&info.stream))
        } else {
            0
        };

        move |receipt| {
            has_silent_replica
                || receipt.expires_ms <= now_ms
                || receipt.started_ms < stable_since_ms
        }
    }

    async fn run_settlements(&self, pending: &mut PendingSettlements) {
        let may_be_deferred = pending.may_be_deferred(|| self.ctx.clock.wall_ms());
        let timing = if may_be_deferred { Timing::Deferred } else { Timing::OnTime };
        for (batch, timing) in
            [(take(&mut pending.on_time), timing), (take(&mut pending.late), Timing::Late)]
        {
            if batch.is_empty() {
                continue;
            }

            let reasons = self.encrypt_reasons(&pending.info, &pending.settlements, &batch);
            let (indexes, items): (PerMessage<_>, Vec<_>) = batch.into_iter().unzip();
            let stream = &pending.info.stream;
            let reader = pending.info.reader;
            let outcomes =
                self.settlements.settle_with_reasons(stream, reader, items, timing, reasons).await;
            pending.record(indexes, outcomes);
        }
    }

    /// Passes the outcomes on to consumers and metrics, and returns one status per receipt.
    async fn finish_settlements(&self, pending: PendingSettlements) -> Vec<SettleStatus> {
        self.update_jobs(&pending);
        let PendingSettlements { info, settlements, receipts, results, started_ms, .. } = pending;
        self.deletions.notify_if_drained(info.stream.generation);

        let has_sealed = results.contains(&Some(SettleOutcome::Rejected(op::ReplicaError::Sealed)));
        let translate = self.errors.for_request(&info.address, has_sealed).await;
        let elapsed_ms = self.ctx.clock.boottime_ms().saturating_sub(started_ms);

        let to_status = |(i, receipt): (usize, Result<Receipt, SettleStatus>)| match receipt {
            Err(status) => status,
            Ok(receipt) => {
                let outcome = results[i].unwrap_or(SettleOutcome::Unknown);
                self.finish_one(&receipt, settlements[i].action, outcome, elapsed_ms, &translate)
            }
        };
        receipts.into_iter().enumerate().map(to_status).collect()
    }

    /// Passes one outcome on to its consumer and the metrics, and returns its status.
    fn finish_one(
        &self,
        receipt: &Receipt,
        action: Action,
        outcome: SettleOutcome,
        elapsed_ms: u64,
        translate: impl Fn(op::ReplicaError) -> BrokerError,
    ) -> SettleStatus {
        count_settlement(&self.counters, action, outcome);
        self.consumers.notify_consumer(receipt, action.extension_ms(), outcome);

        match outcome {
            SettleOutcome::Done => self.success_status(receipt, action, elapsed_ms),
            SettleOutcome::Lost => SettleStatus::Lost,
            SettleOutcome::Unknown => SettleStatus::Unknown,
            SettleOutcome::Rejected(error) => SettleStatus::Rejected(translate(error)),
        }
    }

    /// Records which jobs of a named worker have ended, and which are still running.
    fn update_jobs(&self, pending: &PendingSettlements) {
        let Some(worker) = &pending.worker else { return };

        let mut running = Vec::new();
        let mut ended = Vec::new();
        for (i, Settlement { action, .. }) in pending.settlements.iter().enumerate() {
            let Ok(receipt) = &pending.receipts[i] else { continue };
            match (pending.results[i], action.extension_ms()) {
                (Some(SettleOutcome::Done), Some(1..)) => running.push(receipt.to_job()),
                (Some(SettleOutcome::Done | SettleOutcome::Lost), _) => {
                    // The item only identifies the lease, so its action does not matter.
                    ended.push(receipt.to_settle_item(SettleAction::Ack));
                }
                _ => {}
            }
        }

        if !running.is_empty() {
            worker.record(Activity::Running(&running));
        }
        worker.record(Activity::Settled(&ended));
    }

    /// Encrypts the failure reasons, which the replicas do not need to read.
    fn encrypt_reasons(
        &self,
        info: &SourceInfo,
        settlements: &[Settlement],
        items: &[(usize, SettleItem)],
    ) -> Reasons {
        let encrypt = |(i, item): &(usize, SettleItem)| {
            let reason = failure_reason(&settlements[*i], item)?;
            let (_, dot) = item.position;
            let ciphertext =
                self.settlements.encrypt_reason(&info.stream, info.reader, dot, reason);
            Some(((dot, item.counter), ciphertext))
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
        let receipt = Receipt::decrypt(&self.receipts, text).ok_or(SettleStatus::Invalid)?;
        if receipt.belongs_to(info) {
            return Ok(receipt);
        }
        // If the receipt is for a deleted source with the same name, its lease is lost, because the
        // messages were deleted too. Any other receipt is invalid.
        let is_same_name = receipt.address == fingerprint(&info.address);
        Err(if is_same_name { SettleStatus::Lost } else { SettleStatus::Invalid })
    }

    fn success_status(&self, receipt: &Receipt, action: Action, elapsed_ms: u64) -> SettleStatus {
        let lease = match action {
            Action::Extend { lease_seconds } | Action::Detach { lease_seconds } => {
                let remaining_ms = to_ms(lease_seconds).saturating_sub(elapsed_ms);
                Some(ExtendedLease {
                    expires_ms: self.ctx.clock.wall_ms() + remaining_ms,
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

    /// Returns whether a release dead-letters its message. Used for metrics.
    fn causes_dead_letter(&self, receipt: &Receipt, outcome: ReleaseOutcome) -> bool {
        let rules =
            || settings::reader_rules(&self.ctx.catalog, receipt.generation, receipt.reader);
        outcome == ReleaseOutcome::Poison
            || (outcome == ReleaseOutcome::Failed
                && rules().is_exhausted(receipt.failure_count + 1))
    }

    /// Deletes messages from a queue, as Amazon SQS does. Returns one status per receipt, in order,
    /// which says whether the message is gone, not whether the caller still held its lease.
    ///
    /// Any receipt of a message deletes it, except with `ordering: group`. There an outdated one is
    /// `Lost`, because the group must stay blocked while another consumer has the message (G23).
    ///
    /// # Errors
    /// The same as [`Self::settle`].
    #[boxed]
    pub async fn delete_received(
        &self,
        caller: &Caller,
        queue: &str,
        receipts: Vec<String>,
    ) -> BrokerResult<Vec<SettleStatus>> {
        let acks = receipts.into_iter().map(|it| Settlement::new(it, Action::Ack)).collect();
        let source = Source::Queue(queue);
        let mut pending =
            self.prepare_settlements(Permission::Receive, caller, source, acks).await?;

        if pending.info.delivery.ordering != Ordering::Group {
            // A removal ignores leases, so it cannot be late.
            pending.on_time.append(&mut pending.late);
            pending.on_time.iter_mut().for_each(|(_, item)| item.action = SettleAction::Remove);
        }
        self.run_settlements(&mut pending).await;

        let PendingSettlements { info, receipts, results, .. } = &mut pending;
        for (receipt, result) in receipts.iter_mut().zip(results) {
            match (receipt, result) {
                // The message was deleted along with an earlier queue of this name.
                (Err(status @ SettleStatus::Lost), _) => {
                    *status = SettleStatus::Done { lease: None }
                }
                (Ok(receipt), Some(outcome @ (SettleOutcome::Lost | SettleOutcome::Unknown))) => {
                    let id = MessageId::from_position(receipt.position);
                    *outcome = self.resolve_failed_delete(info, id, *outcome).await;
                }
                _ => {}
            }
        }

        Ok(self.finish_settlements(pending).await)
    }

    /// Completes a deletion that failed because its message is dead or has left the queue. Replicas
    /// reject the receipt of a moved message (MovesInvalidateOldLeases), and abstain on one whose
    /// key they have forgotten (KeyGcRequiresAllReplicas). Returns `outcome` if the message can
    /// still be delivered.
    async fn resolve_failed_delete(
        &self,
        info: &SourceInfo,
        id: MessageId,
        outcome: SettleOutcome,
    ) -> SettleOutcome {
        let is_gone = |state| {
            matches!(state, MessageState::Dead | MessageState::Expired | MessageState::Settled)
        };
        match self.browser.find(&info.stream, info.reader, id, u64::MAX).await {
            // A dead letter is leased while it is moved to its dead-letter queue.
            Ok(Some(message)) if message.dead_letter.is_none() && !is_gone(message.state) => {
                outcome
            }
            Ok(_) => match self.purger.remove(&info.stream, info.reader, id).await {
                SettleOutcome::Done => SettleOutcome::Done,
                _ => SettleOutcome::Unknown,
            },
            Err(_) => SettleOutcome::Unknown,
        }
    }

    /// Returns the queue or subscription that a receipt belongs to.
    ///
    /// # Errors
    /// Returns `InvalidReceipt` if the string is not a receipt.
    #[boxed]
    pub async fn receipt_source(&self, receipt: &str) -> BrokerResult<SourceName> {
        let receipt =
            Receipt::decrypt(&self.receipts, receipt).ok_or(BrokerError::InvalidReceipt)?;
        if let Ok(source) = self.find_source_locally(&receipt) {
            return Ok(source);
        }

        // The acceptors are queried by name, and a receipt contains no name. Sync with all members
        // instead, and then look again (NotFoundRequiresQuorum).
        if !self.ctx.registers.wait_for_sync(PROPOSAL_TIMEOUT).await {
            return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored });
        }
        self.find_source_locally(&receipt)
    }

    fn find_source_locally(&self, receipt: &Receipt) -> BrokerResult<SourceName> {
        if receipt.reader == SubscriptionId::QUEUE {
            let entry = self.ctx.catalog.stream_by_generation(receipt.generation);
            let (key, _) = entry.ok_or(BrokerError::QueueNotFound)?;
            return Ok(SourceName::Queue(record_name(&key)));
        }

        let entry = self.ctx.catalog.subscription_by_generation(Generation(receipt.reader.0));
        let full_name = entry.map(|(key, _)| record_name(&key));
        let names = full_name.as_deref().and_then(|name| name.split_once('/'));
        let (topic, name) = names.ok_or(BrokerError::SubscriptionNotFound)?;
        Ok(SourceName::Subscription { topic: topic.to_owned(), name: name.to_owned() })
    }
}

/// Returns the reason to store with an item, if it is a release that counts as a failure.
fn failure_reason<'a>(settlement: &'a Settlement, item: &SettleItem) -> Option<&'a Reason> {
    let reason = settlement.reason.as_ref().filter(|reason| !reason.0.is_empty())?;
    let SettleAction::Release { outcome, .. } = item.action else { return None };
    (outcome != ReleaseOutcome::Requeue).then_some(reason)
}

fn to_settle_item(receipt: &Receipt, action: Action) -> SettleItem {
    let action = match action {
        Action::Ack => SettleAction::Ack,
        Action::Extend { lease_seconds } => {
            SettleAction::Extend { duration_ms: to_ms(lease_seconds) }
        }
        Action::Detach { lease_seconds: ..=0 } => SettleAction::Return,
        Action::Detach { lease_seconds } => {
            SettleAction::ExtendDetached { duration_ms: to_ms(lease_seconds) }
        }
        Action::Release { outcome, delay_seconds } => {
            let delay_ms = delay_seconds.map(|seconds| to_ms(seconds).min(DELAY_MS_MAX));
            SettleAction::Release { outcome, delay_ms }
        }
    };
    receipt.to_settle_item(action)
}

/// Checks the batch size. Duplicate receipts are allowed, because replicas process the items in
/// order.
fn check_batch(settlements: &[Settlement]) -> BrokerResult<()> {
    let max = limits::SETTLEMENT_BATCH_MAX;
    if (1..=max).contains(&settlements.len()) {
        return Ok(());
    }
    Err(BrokerError::invalid(
        "receipts",
        "size",
        format!(
            "the request has {} receipts; \
             send between 1 and {max} in total",
            settlements.len()
        ),
    ))
}

fn count_settlement(counters: &Counters, action: Action, outcome: SettleOutcome) {
    if (action, outcome) == (Action::Ack, SettleOutcome::Done) {
        return counters.completed_acks.increment(1);
    }

    let action = match action {
        Action::Ack => "ack",
        Action::Extend { .. } | Action::Detach { .. } => "extend",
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
