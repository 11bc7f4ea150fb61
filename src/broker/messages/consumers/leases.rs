//! Updates, checks and releases the leases that a consumer holds.

use super::{CloseMode, ConsumerState, LeaseKey, PushedLease};
use crate::messages::consumers::StopReason;
use crate::messages::receipts::Receipt;
use std::collections::BTreeMap;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_protocol::op::{SettleAction, SettleItem};
use tertulia_protocol::stream::replica_lease_ms;
use tokio::sync::oneshot;

impl ConsumerState {
    /// Records that a lease was extended and expires `lease_ms` from now.
    pub(super) fn record_extension(&self, key: &LeaseKey, lease_ms: u64) {
        let expires_at_ms = self.now_ms() + lease_ms;
        if let Some(lease) = self.lock().unsettled.get_mut(key) {
            *lease = PushedLease { lease_ms, expires_at_ms, ..*lease };
        }
    }

    /// Refreshes the tracked leases from the local replica, because other nodes may have changed
    /// them. Drops leases that are no longer active and updates extended ones. Returns the time of
    /// the check (boottime, ms).
    pub(super) fn refresh_leases(&self) -> u64 {
        let leases: Vec<(LeaseKey, PushedLease)> =
            self.lock().unsettled.iter().map(|(key, lease)| (*key, *lease)).collect();
        let source =
            |(_, lease): &(LeaseKey, PushedLease)| (lease.receipt.generation, lease.receipt.reader);
        let (now_ms, mut inactive) = (self.now_ms(), Vec::new());
        for batch in leases.chunk_by(|a, b| source(a) == source(b)) {
            let items: Vec<SettleItem> = batch
                .iter()
                .map(|(_, lease)| lease.receipt.to_settle_item(SettleAction::Ack))
                .collect();
            let remaining = self.messaging.operations.remaining_lease_ms(source(&batch[0]), &items);
            for ((key, lease), remaining_ms) in batch.iter().zip(remaining) {
                // A lease lasts slightly longer on the replicas than for its holder [R20].
                let margin_ms = replica_lease_ms(lease.lease_ms) - lease.lease_ms + 1_000;
                match remaining_ms {
                    Some(0) => inactive.push(*key),
                    Some(remaining_ms)
                        if lease.expires_at_ms <= now_ms && remaining_ms > margin_ms =>
                    {
                        self.record_extension(key, remaining_ms);
                    }
                    _ => {}
                }
            }
        }
        if !inactive.is_empty() {
            self.forget(inactive);
        }
        now_ms
    }

    /// Stops tracking the given leases, which frees capacity.
    pub(super) fn forget(&self, keys: impl IntoIterator<Item = LeaseKey>) {
        for key in keys {
            self.lock().unsettled.remove(&key);
            self.messaging.consumers.lock().remove(&key);
        }
        self.capacity_freed.notify_one();
    }

    /// Drops expired leases, withdraws stale prefetched messages, and rechecks authorization.
    pub(super) fn maintain(&self) {
        let now_ms = self.refresh_leases();
        let (expired, stale) = {
            let mut state = self.lock();
            let overdue = state.unsettled.iter().filter(|(_, lease)| lease.expires_at_ms <= now_ms);
            let expired: Vec<LeaseKey> = overdue.map(|(key, _)| *key).collect();
            // The buffer is in lease order, so no stale message follows a fresh one.
            let stale = state.prefetched.iter().take_while(|entry| entry.is_stale(now_ms)).count();
            (expired, state.prefetched.drain(..stale).collect::<Vec<_>>())
        };
        if !expired.is_empty() {
            self.forget(expired);
        }
        if !stale.is_empty() {
            self.capacity_freed.notify_one();
        }
        let stale = stale.iter().map(|entry| (entry.receipt, SettleAction::Withdraw)).collect();
        drop(self.release(stale));
        if let Err(error) = self.messaging.recheck_consumer(&self.caller, self.source.as_source()) {
            self.stop(StopReason::Rejected(error));
        }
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
        let messaging = self.messaging.clone();
        self.messaging.coordinator.replica().spawn().task(Box::pin(async move {
            for (reader, items) in readers {
                messaging.release_with_retry(reader, items).await;
            }
            let _ = sender.send(());
        }));
        receiver
    }

    /// Stops the consumer and releases all its leases.
    pub(super) fn close(&self, mode: CloseMode) -> oneshot::Receiver<()> {
        self.stop(StopReason::Cancelled);
        let now_ms = self.refresh_leases();
        let (prefetched, unsettled) = {
            let mut state = self.lock();
            (std::mem::take(&mut state.prefetched), std::mem::take(&mut state.unsettled))
        };
        self.forget(unsettled.keys().copied());
        let release = SettleAction::Release { outcome: mode.outcome(), delay_ms: None };
        let active = unsettled.into_values().filter(|lease| lease.expires_at_ms > now_ms);
        let releases = active.map(|lease| (lease.receipt, release));
        let withdrawals =
            prefetched.into_iter().map(|entry| (entry.receipt, SettleAction::Withdraw));
        self.release(releases.chain(withdrawals).collect())
    }
}
