//! Renews the leases of pushed messages, which wait in the socket while their worker does earlier ones.
//!
//! A consumer ends with its connection, so the renewals do too. They also end after the source's
//! `max_renewal_seconds`: a worker that hangs on a live connection must not keep a message for ever.

use super::{ConsumerState, LeaseKey, PushedLease};
use crate::messages::sources::Reading;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tertulia_base::limits::{CONSUMER_PERIOD, SETTLEMENT_BATCH_MAX};
use tertulia_protocol::op::SettleAction;
use tertulia_replication::operations::settle::Settled;
use tokio::sync::Notify;

/// The shortest pause between two checks of a consumer's leases.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Renews a consumer's leases until the consumer is gone. Sleeps while it has none.
pub(super) async fn run(consumer: Weak<ConsumerState>, pushed: Arc<Notify>) {
    while let Some(shortest_ms) = consumer.upgrade().map(|it| it.shortest_lease_ms()) {
        let Some(shortest_ms) = shortest_ms else {
            pushed.notified().await;
            continue;
        };
        let pause = Duration::from_millis(shortest_ms / 8).clamp(PAUSE_MIN, CONSUMER_PERIOD);
        tokio::time::sleep(pause).await;
        if let Some(consumer) = consumer.upgrade() {
            // Boxed: an idle consumer would carry the size of this future.
            Box::pin(consumer.renew()).await;
        }
    }
}

impl PushedLease {
    /// Whether the lease runs, and at most so many quarters of it are left.
    fn has_left(&self, quarters: u64, now_ms: u64) -> bool {
        now_ms < self.ends_ms && self.ends_ms - now_ms <= self.lease_ms * quarters / 4
    }

    /// For how long the lease may be renewed now, in ms; `None`: that would not lengthen it.
    fn renewal_ms(&self, reading: &Reading, now_ms: u64) -> Option<u64> {
        let most_ms = u64::try_from(reading.delivery.max_renewal_seconds).unwrap_or(0) * 1_000;
        let ends_ms = (now_ms + self.lease_ms).min(self.pushed_ms + most_ms);
        let source = (self.receipt.generation, self.receipt.reader);
        let is_due =
            source == (reading.stream.generation, reading.reader) && self.has_left(3, now_ms);
        (is_due && ends_ms > self.ends_ms).then(|| ends_ms - now_ms)
    }
}

impl ConsumerState {
    fn shortest_lease_ms(&self) -> Option<u64> {
        self.lock().unsettled.values().map(|held| held.lease_ms).min()
    }

    /// Once half of a lease is over, renews it together with all of which a quarter is over.
    async fn renew(&self) {
        let now_ms = self.now_ms();
        if !self.lock().unsettled.values().any(|held| held.has_left(2, now_ms)) {
            return;
        }
        // A caller that lost its right keeps nothing. If the right cannot be confirmed, the next check asks again.
        let judged = self.messaging.judge_receiver(&self.by, self.source.as_source()).await;
        let Some(reading) = judged.ok().filter(|reading| !reading.is_suspended) else { return };
        let began_ms = self.glance();
        let due = |(key, held): (&LeaseKey, &PushedLease)| {
            let duration_ms = held.renewal_ms(&reading, began_ms)?;
            Some((
                *key,
                began_ms + duration_ms,
                held.receipt.item(SettleAction::Renew { duration_ms }),
            ))
        };
        let due: Vec<_> = self.lock().unsettled.iter().filter_map(due).collect();
        for some in due.chunks(SETTLEMENT_BATCH_MAX) {
            let items = some.iter().map(|(_, _, item)| *item).collect();
            let settling =
                self.messaging.operations.settle(&reading.stream, reading.reader, items, false);
            for ((key, ends_ms, _), settled) in some.iter().zip(settling.await) {
                match settled {
                    Settled::Done => self.renewed(key, *ends_ms),
                    Settled::Lost => self.forget([*key]),
                    Settled::Refused(_) | Settled::Unknown => {}
                }
            }
        }
    }

    fn renewed(&self, key: &LeaseKey, ends_ms: u64) {
        metrics::counter!("tertulia_leases_renewed_total").increment(1);
        if let Some(held) = self.lock().unsettled.get_mut(key) {
            held.ends_ms = held.ends_ms.max(ends_ms);
        }
    }
}
