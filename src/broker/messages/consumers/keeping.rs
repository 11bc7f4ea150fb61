//! The leases that a consumer holds: how they are updated, checked and given back.

use super::{ConsumerState, Farewell, LeaseKey, PushedLease};
use crate::messages::consumers::End;
use crate::messages::receipts::Receipt;
use std::collections::BTreeMap;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_protocol::op::{SettleAction, SettleItem};
use tertulia_protocol::stream::held_ms;
use tokio::sync::oneshot;

impl ConsumerState {
    /// Notes that a lease was extended and ends that long from now.
    pub(super) fn extended(&self, key: &LeaseKey, lease_ms: u64) {
        let ends_ms = self.now_ms() + lease_ms;
        if let Some(held) = self.lock().unsettled.get_mut(key) {
            *held = PushedLease { lease_ms, ends_ms, ..*held };
        }
    }

    /// Reads from this node's replica what became of leases through other nodes: drops those that are over,
    /// and updates those that were extended. Returns the time of the check (boottime, ms).
    pub(super) fn glance(&self) -> u64 {
        let held: Vec<(LeaseKey, PushedLease)> =
            self.lock().unsettled.iter().map(|(key, held)| (*key, *held)).collect();
        let source =
            |(_, held): &(LeaseKey, PushedLease)| (held.receipt.generation, held.receipt.reader);
        let (now_ms, mut over) = (self.now_ms(), Vec::new());
        for some in held.chunk_by(|a, b| source(a) == source(b)) {
            let items: Vec<SettleItem> =
                some.iter().map(|(_, held)| held.receipt.item(SettleAction::Ack)).collect();
            let left = self.messaging.operations.leases_left(source(&some[0]), &items);
            for ((key, held), left_ms) in some.iter().zip(left) {
                // Replicas hold a lease somewhat longer than its holder believes [R20].
                let margin_ms = held_ms(held.lease_ms) - held.lease_ms + 1_000;
                match left_ms {
                    Some(0) => over.push(*key),
                    Some(left_ms) if held.ends_ms <= now_ms && left_ms > margin_ms => {
                        self.extended(key, left_ms);
                    }
                    _ => {}
                }
            }
        }
        if !over.is_empty() {
            self.forget(over);
        }
        now_ms
    }

    /// Drops leases that are over, which makes room.
    pub(super) fn forget(&self, keys: impl IntoIterator<Item = LeaseKey>) {
        for key in keys {
            self.lock().unsettled.remove(&key);
            self.messaging.consumers.lock().remove(&key);
        }
        self.room.notify_one();
    }

    pub(super) fn look_after(&self) {
        let now_ms = self.glance();
        let (lapsed, stale) = {
            let mut state = self.lock();
            let over = state.unsettled.iter().filter(|(_, held)| held.ends_ms <= now_ms);
            let lapsed: Vec<LeaseKey> = over.map(|(key, _)| *key).collect();
            // They are in the order in which they were leased: behind a fresh one all are fresh.
            let stale = state.ahead.iter().take_while(|ahead| ahead.is_stale(now_ms)).count();
            (lapsed, state.ahead.drain(..stale).collect::<Vec<_>>())
        };
        if !lapsed.is_empty() {
            self.forget(lapsed);
        }
        if !stale.is_empty() {
            self.room.notify_one();
        }
        let stale = stale.iter().map(|ahead| (ahead.receipt, SettleAction::Withdraw)).collect();
        drop(self.release(stale));
        if let Err(refusal) = self.messaging.recheck_receiver(&self.by, self.source.as_source()) {
            self.finish(End::Refused(refusal));
        }
    }

    /// Releases leases in a task that runs to its end even if the caller does not wait. The returned
    /// receiver resolves when it ends.
    pub(super) fn release(&self, leases: Vec<(Receipt, SettleAction)>) -> oneshot::Receiver<()> {
        let (done, released) = oneshot::channel();
        let mut readers: BTreeMap<(Generation, SubscriptionId), Vec<SettleItem>> = BTreeMap::new();
        for (receipt, action) in leases {
            readers
                .entry((receipt.generation, receipt.reader))
                .or_default()
                .push(receipt.item(action));
        }
        if readers.is_empty() {
            let _ = done.send(());
            return released;
        }
        let messaging = self.messaging.clone();
        self.messaging.coordinator.replica().spawn().task(Box::pin(async move {
            for (reader, items) in readers {
                messaging.give_back(reader, items).await;
            }
            let _ = done.send(());
        }));
        released
    }

    /// Ends the consumer and gives all its leases back.
    pub(super) fn leave(&self, farewell: Farewell) -> oneshot::Receiver<()> {
        self.finish(End::Cancelled);
        let now_ms = self.glance();
        let (ahead, unsettled) = {
            let mut state = self.lock();
            (std::mem::take(&mut state.ahead), std::mem::take(&mut state.unsettled))
        };
        self.forget(unsettled.keys().copied());
        let release = SettleAction::Release { outcome: farewell.outcome(), delay_ms: None };
        let open = unsettled.into_values().filter(|held| held.ends_ms > now_ms);
        let held = open.map(|held| (held.receipt, release));
        let ahead = ahead.into_iter().map(|ahead| (ahead.receipt, SettleAction::Withdraw));
        self.release(held.chain(ahead).collect())
    }
}
