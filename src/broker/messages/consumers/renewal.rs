//! Renews the leases of pushed messages, which wait in the socket while their worker does earlier ones.
//!
//! A consumer ends with its connection, so the renewals do too. They also end after the source's
//! `max_renewal_seconds`: a worker that hangs on a live connection must not keep a message for ever.

use super::{ConsumerState, LeaseKey, PushedLease};
use crate::messages::sources::SourceInfo;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tertulia_base::limits::{CONSUMER_CHECK_INTERVAL, SETTLEMENT_BATCH_MAX};
use tertulia_protocol::op::SettleAction;
use tertulia_replication::operations::settle::SettleOutcome;
use tokio::sync::Notify;

/// The shortest pause between two checks of a consumer's leases.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Renews a consumer's leases until the consumer is gone. Sleeps while it has none.
pub(super) async fn run(consumer: Weak<ConsumerState>, wake: Arc<Notify>) {
    while let Some(shortest_ms) = consumer.upgrade().map(|it| it.shortest_lease_ms()) {
        let Some(shortest_ms) = shortest_ms else {
            wake.notified().await;
            continue;
        };
        let interval = Duration::from_millis(shortest_ms / 8)
            .clamp(CHECK_INTERVAL_MIN, CONSUMER_CHECK_INTERVAL);
        tokio::time::sleep(interval).await;
        if let Some(consumer) = consumer.upgrade() {
            // Boxed: an idle consumer would carry the size of this future.
            Box::pin(consumer.renew()).await;
        }
    }
}

impl PushedLease {
    /// Whether the lease runs, and at most so many quarters of it are left.
    fn expires_within(&self, quarters: u64, now_ms: u64) -> bool {
        now_ms < self.expires_at_ms && self.expires_at_ms - now_ms <= self.lease_ms * quarters / 4
    }

    /// For how long the lease may be renewed now, in ms; `None`: that would not lengthen it.
    fn renewal_ms(&self, info: &SourceInfo, now_ms: u64) -> Option<u64> {
        let max_renewal_ms = u64::try_from(info.delivery.max_renewal_seconds).unwrap_or(0) * 1_000;
        let expires_at_ms = (now_ms + self.lease_ms).min(self.pushed_at_ms + max_renewal_ms);
        let source = (self.receipt.generation, self.receipt.reader);
        let is_due =
            source == (info.stream.generation, info.reader) && self.expires_within(3, now_ms);
        (is_due && expires_at_ms > self.expires_at_ms).then(|| expires_at_ms - now_ms)
    }
}

impl ConsumerState {
    fn shortest_lease_ms(&self) -> Option<u64> {
        self.lock().unsettled.values().map(|lease| lease.lease_ms).min()
    }

    /// Once half of a lease is over, renews it together with all of which a quarter is over.
    async fn renew(&self) {
        let now_ms = self.now_ms();
        if !self.lock().unsettled.values().any(|lease| lease.expires_within(2, now_ms)) {
            return;
        }
        // A caller that lost its right keeps nothing. If the right cannot be confirmed, the next check asks again.
        let result = self.messaging.authorize_consumer(&self.caller, self.source.as_source()).await;
        let Some(info) = result.ok().filter(|info| !info.is_suspended) else { return };
        let started_ms = self.refresh_leases();
        let renewals = |(key, lease): (&LeaseKey, &PushedLease)| {
            let duration_ms = lease.renewal_ms(&info, started_ms)?;
            Some((
                *key,
                started_ms + duration_ms,
                lease.receipt.to_settle_item(SettleAction::Renew { duration_ms }),
            ))
        };
        let renewals: Vec<_> = self.lock().unsettled.iter().filter_map(renewals).collect();
        for batch in renewals.chunks(SETTLEMENT_BATCH_MAX) {
            let items = batch.iter().map(|(_, _, item)| *item).collect();
            let request = self.messaging.operations.settle(&info.stream, info.reader, items, false);
            for ((key, expires_at_ms, _), outcome) in batch.iter().zip(request.await) {
                match outcome {
                    SettleOutcome::Done => self.record_renewal(key, *expires_at_ms),
                    SettleOutcome::Lost => self.forget([*key]),
                    SettleOutcome::Rejected(_) | SettleOutcome::Unknown => {}
                }
            }
        }
    }

    fn record_renewal(&self, key: &LeaseKey, expires_at_ms: u64) {
        metrics::counter!("tertulia_leases_renewed_total").increment(1);
        if let Some(lease) = self.lock().unsettled.get_mut(key) {
            lease.expires_at_ms = lease.expires_at_ms.max(expires_at_ms);
        }
    }
}
