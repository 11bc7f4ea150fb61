//! Stops a consumer and decides what happens to its unsettled messages.
//!
//! | Why the consumer closed | Its unsettled messages |
//! | --- | --- |
//! | The client left in an orderly way, or the broker rejected it or had an internal error | are requeued |
//! | The node is stopping | stay leased for one more lease duration, which may expire without a failure (DetachedLeasesAreNotFailures) |
//! | The connection broke, with one message | count a failure |
//! | The connection broke, with several | are returned, and are suspects the second time (SuspectsAreDeliveredAlone) |
//!
//! The broker cannot tell which of several messages crashed a worker. Suspects are therefore pushed
//! one at a time, so that the next crash identifies the culprit.

use super::{
    BACKOFF, CloseMode, ConsumerState, Consumers, DeliveryState, Departure, PrefetchedMessage,
    PushedLease, StopReason,
};
use crate::messages::receipts::Receipt;
use std::collections::BTreeMap;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_protocol::op::{self, ReleaseOutcome, SettleAction, SettleItem};
use tertulia_protocol::record::RecordState;
use tertulia_replication::operations::settle::SettleOutcome;
use tokio::sync::oneshot;

/// The maximum number of attempts to release leases.
const RELEASE_ATTEMPTS: u32 = 8;

impl ConsumerState {
    /// Stops delivery. Messages that were already delivered stay leased until the consumer closes.
    pub(super) fn cancel(&self) {
        self.stop(StopReason::Cancelled);
        let prefetched = std::mem::take(&mut self.lock().prefetched);
        drop(self.release(prefetched.into_iter().map(|it| self.withdrawal(it)).collect()));
    }

    /// Returns the settlement that gives up a message that was never delivered.
    fn withdrawal(&self, message: PrefetchedMessage) -> (Receipt, SettleAction) {
        if message.is_renewed && self.consumers.ctx.stopping.is_cancelled() {
            // A renewed lease cannot be withdrawn, and a requeue would cost the message its turn,
            // so detach it.
            (message.receipt, SettleAction::Detach { duration_ms: 0 })
        } else {
            message.into_release()
        }
    }

    /// If the consumer is draining, waits until it has no unsettled messages.
    pub(super) async fn wait_until_drained(&self) {
        let is_busy = |state: &DeliveryState| {
            state.departure == Some(Departure::Draining) && !state.unsettled.is_empty()
        };
        while is_busy(&self.lock()) {
            tokio::select! {
                biased;
                () = self.capacity_freed.notified() => {}
                () = self.poll_remotely() => {}
            }
        }
    }

    /// Stops the consumer and gives up all its leases.
    pub(super) fn close(&self, mode: CloseMode) -> oneshot::Receiver<()> {
        self.stop(StopReason::Cancelled);
        let now_ms = self.refresh_leases();

        let (prefetched, unsettled, is_excused) = {
            let mut state = self.lock();
            let is_excused = state.departure.is_some()
                || matches!(state.stop_reason, Some(StopReason::Rejected(_)));
            let prefetched = std::mem::take(&mut state.prefetched);
            (prefetched, std::mem::take(&mut state.unsettled), is_excused)
        };
        self.forget(unsettled.keys().copied());

        let active: Vec<PushedLease> =
            unsettled.into_values().filter(|lease| lease.expires_at_ms > now_ms).collect();
        let release = |outcome| SettleAction::Release { outcome, delay_ms: None };
        let is_stopping = self.consumers.ctx.stopping.is_cancelled();
        let action = |lease: &PushedLease| match mode {
            CloseMode::Requeue => release(ReleaseOutcome::Requeue),
            _ if is_stopping => SettleAction::Detach { duration_ms: lease.lease_ms },
            _ if is_excused => release(ReleaseOutcome::Requeue),
            _ if active.len() == 1 => release(ReleaseOutcome::Disconnected),
            CloseMode::Disconnected => SettleAction::Interrupt,
        };

        let releases = active.iter().map(|lease| (lease.receipt, action(lease)));
        let withdrawals = prefetched.into_iter().map(|it| self.withdrawal(it));
        self.release(releases.chain(withdrawals).collect())
    }

    /// Releases leases in a background task, which completes even if the caller does not wait. The
    /// returned channel resolves when the task finishes.
    pub(super) fn release(&self, leases: Vec<(Receipt, SettleAction)>) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();

        let mut readers: BTreeMap<(Generation, SubscriptionId), Vec<SettleItem>> = BTreeMap::new();
        for (receipt, action) in leases {
            readers
                .entry((receipt.generation, receipt.reader))
                .or_default()
                .push(receipt.to_settle_item(action));
        }
        if readers.is_empty() {
            let _ = sender.send(());
            return receiver;
        }

        let consumers = self.consumers.clone();
        self.consumers.spawn_consumer_task(async move {
            for ((generation, reader), items) in readers {
                consumers.release_with_retry(generation, reader, items).await;
            }
            let _ = sender.send(());
        });
        receiver
    }
}

impl Consumers {
    /// Releases leases of one reader. Failures are retried for a while, because the messages would
    /// otherwise stay invisible until their leases expire.
    async fn release_with_retry(
        &self,
        generation: Generation,
        reader: SubscriptionId,
        mut items: Vec<SettleItem>,
    ) {
        let mut backoff = BACKOFF;
        for _ in 0..RELEASE_ATTEMPTS {
            // Permissions are not checked, so that leases are released even if the caller lost
            // access. If the stream was deleted, there is nothing to release.
            let Some(record) = self.ctx.catalog.stream_record(generation) else { return };
            if record.state != RecordState::Live {
                return;
            }

            if let Some(stream) = self.lookup.live_stream(&record) {
                let is_late = false;
                let outcomes =
                    self.settlements.settle(&stream, reader, items.clone(), is_late).await;
                self.deletions.notify_if_drained(generation);
                let should_retry = |outcome: &SettleOutcome| match outcome {
                    // A deleted reader has no leases either.
                    SettleOutcome::Rejected(error) => *error != op::ReplicaError::NoReader,
                    SettleOutcome::Unknown => true,
                    SettleOutcome::Done | SettleOutcome::Lost => false,
                };
                let mut retry_flags = outcomes.iter().map(should_retry);
                items.retain(|_| retry_flags.next().unwrap_or(false));
            }

            if items.is_empty() {
                return;
            }
            tokio::time::sleep(backoff.next_without_jitter()).await;
        }
    }
}
