//! Consumers: messages are pushed to a client as they come.
//!
//! A consumer pulls messages from its source while it has room, and hands them out one by one. It remembers
//! which of them are unsettled; when it ends they are given back at once, counted as failures or not.
//! Messages that it leased in advance and did not hand out go back as if never leased. The caller's rights
//! and its connection are checked at each delivery [R45].
//!
//! While a consumer lives, the leases of its unsettled messages are renewed: see `renewal`.
//!
//! A settlement through this node makes room at once. Settlements through other nodes are read from this
//! node's replica, while there is no room and before a lease counts as over. A node without a replica makes
//! room when the lease, as last known here, ends; giving such a message back then does nothing, because the
//! replicas know that the lease is over.

use super::Messaging;
use super::receipts::Receipt;
use super::receive::{ReceiveRequest, ReceivedMessage, saturating_i32};
use crate::{Action, BrokerError, BrokerResult, Caller};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::limits;
use tertulia_base::memory::Reservation;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{self, SettleAction, SettleItem};
use tertulia_protocol::record::RecordState as Stage;
use tertulia_replication::operations::settle::SettleOutcome;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

mod leases;
mod options;
mod renewal;

pub use options::{CloseMode, ConsumerOptions, FlowControl, SourceName, StopReason};

/// The first pause after the source could not be asked; each next one is twice as long, up to
/// [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The first pause between two checks of the leases while there is no room for more messages; each next one
/// is twice as long, up to a second.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Attempts to give leases back, with pauses that grow from [`BACKOFF_MIN`] to [`BACKOFF_MAX`].
const RELEASE_ATTEMPTS: u32 = 8;

/// Identifies a lease. Leases of one batch differ in the message, leases of one message in the requester.
type LeaseKey = (RequesterId, Dot);

fn lease_key(receipt: &Receipt) -> LeaseKey {
    (receipt.requester, receipt.position.1)
}

/// The consumers of this node by the leases they hold, to inform them of settlements.
#[derive(Default)]
pub(crate) struct LeaseHolders(Mutex<BTreeMap<LeaseKey, Weak<ConsumerState>>>);

impl LeaseHolders {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<LeaseKey, Weak<ConsumerState>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A consumer. Dropped without [`Consumer::close`], its messages count as failed.
pub struct Consumer(Arc<ConsumerState>);

/// A handle to a consumer, for tasks that do not own it.
#[derive(Clone)]
pub struct Handle(Arc<ConsumerState>);

struct ConsumerState {
    messaging: Arc<Messaging>,
    caller: Caller,
    source: SourceName,
    lease_seconds: Option<i32>,
    flow_control: FlowControl,
    state: Mutex<DeliveryState>,
    /// Notified when there may be room.
    capacity_freed: Notify,
    /// Notified when a message is handed out, and when the consumer is gone.
    wake_renewal: Arc<Notify>,
    /// Cancelled when nothing more comes; `State::ended` says why.
    stop_token: CancellationToken,
    _memory: Reservation,
}

struct DeliveryState {
    /// Messages that may still be handed out, with [`FlowControl::Credit`].
    credit: usize,
    /// Leased in advance and not handed out yet.
    prefetched: VecDeque<PrefetchedMessage>,
    /// Handed out, by lease.
    unsettled: BTreeMap<LeaseKey, PushedLease>,
    stop_reason: Option<StopReason>,
}

/// A lease of a message that was handed out.
#[derive(Clone, Copy)]
struct PushedLease {
    receipt: Receipt,
    /// Its duration when it began or was last extended, in ms.
    lease_ms: u64,
    /// Its end as last known (boottime, ms).
    expires_at_ms: u64,
    /// When the message was handed out (boottime, ms).
    pushed_at_ms: u64,
}

struct PrefetchedMessage {
    message: ReceivedMessage,
    receipt: Receipt,
    /// Boottime, in ms.
    leased_at_ms: u64,
    expires_at_ms: u64,
}

impl PrefetchedMessage {
    /// Whether it has waited for so long that another consumer should get it.
    fn is_stale(&self, now_ms: u64) -> bool {
        let half_lease_ms = (self.expires_at_ms - self.leased_at_ms) / 2;
        now_ms >= self.leased_at_ms + half_lease_ms.min(limits::PREFETCH_AGE_MS_MAX)
    }
}

impl Messaging {
    /// Begins a consumer.
    ///
    /// # Errors
    /// [`BrokerError`], when the source is unknown, or the caller may not receive from it or has no memory left.
    pub async fn consume(
        self: &Arc<Self>,
        caller: Caller,
        options: ConsumerOptions,
    ) -> BrokerResult<Consumer> {
        let ConsumerOptions { source, lease_seconds, flow_control } = options;
        self.authorize_consumer(&caller, source.as_source()).await?;
        let credit = match flow_control {
            FlowControl::Credit(credit) => credit,
            FlowControl::Unsettled(_) => 0,
        };
        let (prefetched, unsettled) = (VecDeque::new(), BTreeMap::new());
        let shared = Arc::new(ConsumerState {
            _memory: self.account(&caller).reserve(limits::REQUEST_OVERHEAD_BYTES)?,
            messaging: self.clone(),
            caller,
            source,
            lease_seconds,
            flow_control,
            state: Mutex::new(DeliveryState { credit, prefetched, unsettled, stop_reason: None }),
            capacity_freed: Notify::new(),
            wake_renewal: Arc::default(),
            stop_token: CancellationToken::new(),
        });
        let weak = Arc::downgrade(&shared);
        let spawn = self.coordinator.replica().spawn();
        spawn.task(Box::pin(renewal::run(weak.clone(), shared.wake_renewal.clone())));
        spawn.task(Box::pin(monitor(weak)));
        Ok(Consumer(shared))
    }

    /// Returns when the broker is stopping.
    pub async fn stopping(&self) {
        self.stopping.cancelled().await;
    }

    /// Informs the consumer that holds a lease, if it is at this node, of what became of the lease.
    pub(crate) fn notify_consumer(
        &self,
        receipt: &Receipt,
        action: Action,
        outcome: SettleOutcome,
    ) {
        let key = lease_key(receipt);
        let consumer = self.consumers.lock().get(&key).and_then(Weak::upgrade);
        let Some(consumer) = consumer else { return };
        match (outcome, action) {
            (SettleOutcome::Done, Action::Extend { lease_seconds }) => {
                let ms = u64::try_from(lease_seconds).unwrap_or(0) * 1_000;
                consumer.record_extension(&key, ms);
            }
            (SettleOutcome::Done | SettleOutcome::Lost, _) => consumer.forget([key]),
            (SettleOutcome::Rejected(_) | SettleOutcome::Unknown, _) => {}
        }
    }

    /// Gives leases of a reader back, and tries again for a while if that is refused: the messages
    /// would stay hidden until their leases end.
    async fn release_with_retry(
        &self,
        target: (Generation, SubscriptionId),
        mut items: Vec<SettleItem>,
    ) {
        let (generation, reader) = target;
        let mut backoff = BACKOFF_MIN;
        for _ in 0..RELEASE_ATTEMPTS {
            // Rights are not checked: a caller that lost them gives back too. A deleted stream has no
            // leases.
            let Some((_, record)) = self.catalog.stream_by_generation(generation) else { return };
            if record.state != Stage::Live {
                return;
            }
            if let Some(stream) = self.objects.live_stream(&record) {
                let outcomes = self.operations.settle(&stream, reader, items.clone(), false).await;
                self.objects.notify_if_drained(generation);
                let should_retry = |outcomes: &SettleOutcome| match outcomes {
                    // A deleted reader has no leases either.
                    SettleOutcome::Rejected(error) => *error != op::ReplicaError::NoReader,
                    SettleOutcome::Unknown => true,
                    SettleOutcome::Done | SettleOutcome::Lost => false,
                };
                let mut should_retry = outcomes.iter().map(should_retry);
                items.retain(|_| should_retry.next().unwrap_or(false));
            }
            if items.is_empty() {
                return;
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }
}

/// Checks a consumer from time to time until it ends.
async fn monitor(consumer: Weak<ConsumerState>) {
    loop {
        tokio::time::sleep(limits::CONSUMER_CHECK_INTERVAL).await;
        let Some(consumer) = consumer.upgrade() else { return };
        consumer.maintain();
        if consumer.stop_token.is_cancelled() {
            return;
        }
    }
}

impl Drop for ConsumerState {
    fn drop(&mut self) {
        self.wake_renewal.notify_one();
    }
}

impl ConsumerState {
    fn lock(&self) -> MutexGuard<'_, DeliveryState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        self.messaging.clock.boottime_ms()
    }

    fn stop(&self, reason: StopReason) {
        self.lock().stop_reason.get_or_insert(reason);
        self.stop_token.cancel();
    }

    fn stop_reason(&self) -> Option<StopReason> {
        self.lock().stop_reason.clone()
    }

    /// How many messages may be leased now.
    fn capacity(&self) -> usize {
        let state = self.lock();
        let lease_count = state.unsettled.len() + state.prefetched.len();
        match self.flow_control {
            FlowControl::Unsettled(max) => max.saturating_sub(lease_count),
            FlowControl::Credit(_) => {
                let credit = state.credit.saturating_sub(state.prefetched.len());
                credit.min(limits::CONSUMER_UNSETTLED_MAX.saturating_sub(lease_count))
            }
        }
    }

    /// Leases messages, waiting for one.
    async fn prefetch(&self, max: usize, lease_seconds: i32) -> BrokerResult<()> {
        // Short leases are taken one at a time: others would run out before their messages are handed out.
        let max = if lease_seconds < 5 { 1 } else { max.min(limits::PREFETCH_MESSAGES_MAX) };
        let request = ReceiveRequest {
            max_messages: saturating_i32(max as u64),
            wait_seconds: limits::WAIT_SECONDS_MAX,
            lease_seconds: self.lease_seconds,
            ..ReceiveRequest::default()
        };
        let (caller, source) = (&self.caller, self.source.as_source());
        let bytes_max = limits::PREFETCH_BYTES_MAX;
        let messages =
            self.messaging.receive_with_limit(caller, source, request, bytes_max, || {}).await?;
        let now_ms = self.now_ms();
        let prefetched = messages.into_iter().filter_map(|message| {
            let receipt = self.messaging.decrypt_receipt(message.receipt.as_deref()?)?;
            let remaining_ms = u64::try_from(message.lease_remaining_ms?).unwrap_or(0);
            Some(PrefetchedMessage {
                message,
                receipt,
                leased_at_ms: now_ms,
                expires_at_ms: now_ms + remaining_ms,
            })
        });
        self.lock().prefetched.extend(prefetched);
        Ok(())
    }

    /// Hands the next message out. From here on it is unsettled.
    fn deliver(self: &Arc<Self>) -> Option<ReceivedMessage> {
        let now_ms = self.now_ms();
        let mut state = self.lock();
        while let Some(entry) = state.prefetched.pop_front() {
            let PrefetchedMessage { mut message, receipt, leased_at_ms, expires_at_ms } = entry;
            // A message whose lease ran out may be another consumer's by now.
            if expires_at_ms <= now_ms {
                continue;
            }
            message.lease_remaining_ms = Some(saturating_i32(expires_at_ms - now_ms));
            state.credit = state.credit.saturating_sub(1);
            let key = lease_key(&receipt);
            self.messaging.consumers.lock().insert(key, Arc::downgrade(self));
            let lease_ms = expires_at_ms - leased_at_ms;
            state.unsettled.insert(
                key,
                PushedLease { receipt, lease_ms, expires_at_ms, pushed_at_ms: now_ms },
            );
            self.wake_renewal.notify_one();
            metrics::counter!("tertulia_messages_pushed_total").increment(1);
            return Some(message);
        }
        None
    }
}

impl Consumer {
    /// The next message, waiting for it as long as it takes. Cancelling the wait loses no message.
    ///
    /// # Errors
    /// [`End`]: nothing more comes.
    pub async fn next(&mut self) -> Result<ReceivedMessage, StopReason> {
        let shared = &self.0;
        let (mut backoff, mut poll_interval) = (BACKOFF_MIN, POLL_INTERVAL_MIN);
        loop {
            let capacity_freed = shared.capacity_freed.notified();
            if let Some(reason) = shared.stop_reason() {
                return Err(reason);
            }
            let (caller, source) = (&shared.caller, shared.source.as_source());
            let info = match shared.messaging.authorize_consumer(caller, source).await {
                // No majority can confirm the caller's rights now: nothing is handed out until one does.
                Err(error) if is_transient(&error) => None,
                result => Some(result.map_err(StopReason::Rejected)?),
            };
            // Paused or suspended: what is leased ahead goes back when it is stale.
            if info.as_ref().is_some_and(|info| !info.is_paused)
                && let Some(message) = shared.deliver()
            {
                return Ok(message);
            }
            let capacity = shared.capacity();
            let wait = async {
                let Some(info) = &info else {
                    tokio::time::sleep(backoff).await;
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                    return Ok(());
                };
                let lease_seconds = shared.lease_seconds.unwrap_or(info.delivery.lease_seconds);
                if capacity == 0 {
                    tokio::pin!(capacity_freed);
                    while tokio::time::timeout(poll_interval, &mut capacity_freed).await.is_err() {
                        shared.refresh_leases();
                        poll_interval = (poll_interval * 2).min(limits::CONSUMER_CHECK_INTERVAL);
                    }
                    return Ok(());
                }
                match shared.prefetch(capacity, lease_seconds).await {
                    Err(error) if is_transient(&error) => {
                        tokio::time::sleep(backoff).await;
                        backoff = (backoff * 2).min(BACKOFF_MAX);
                        Ok(())
                    }
                    result => {
                        backoff = BACKOFF_MIN;
                        result
                    }
                }
            };
            tokio::select! {
                result = wait => result.map_err(StopReason::Rejected)?,
                () = shared.stop_token.cancelled() => {}
                () = shared.messaging.stopping.cancelled() => shared.stop(StopReason::Stopping),
            }
        }
    }

    /// A handle to this consumer.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle(self.0.clone())
    }

    /// Takes back a message that was handed out but did not reach the client: it counts as never leased.
    pub fn withdraw(&self, message: &ReceivedMessage) {
        let receipt =
            message.receipt.as_deref().and_then(|it| self.0.messaging.decrypt_receipt(it));
        if let Some(receipt) = receipt {
            self.0.forget([lease_key(&receipt)]);
            drop(self.0.release(vec![(receipt, SettleAction::Withdraw)]));
        }
    }

    /// Ends it, and returns when its messages are given back.
    pub async fn close(self, mode: CloseMode) {
        let _ = self.0.close(mode).await;
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        drop(self.0.close(CloseMode::Failed));
    }
}

impl Handle {
    /// Lets that many more messages come.
    ///
    /// # Errors
    /// `Invalid`, when that is more than a consumer may have.
    pub fn add_credit(&self, amount: usize) -> BrokerResult<()> {
        let max = usize::try_from(limits::CREDIT_MAX).unwrap_or(0);
        {
            let mut state = self.0.lock();
            if state.credit + amount > max {
                let message = format!(
                    "the consumer's credit is {}, and adding {amount} would exceed the limit of \
                     {max}; add less credit",
                    state.credit
                );
                return Err(BrokerError::invalid("credit", "range", message));
            }
            state.credit += amount;
        }
        self.0.capacity_freed.notify_one();
        Ok(())
    }

    /// Lets nothing more come. Messages that were handed out stay leased until the consumer ends.
    pub fn cancel(&self) {
        self.0.stop(StopReason::Cancelled);
        let prefetched = std::mem::take(&mut self.0.lock().prefetched);
        let prefetched =
            prefetched.into_iter().map(|prefetched| (prefetched.receipt, SettleAction::Withdraw));
        drop(self.0.release(prefetched.collect()));
    }

    /// How many messages are unsettled, as far as this node knows.
    #[must_use]
    pub fn unsettled(&self) -> usize {
        self.0.lock().unsettled.len()
    }
}

/// Whether a retry may succeed.
fn is_transient(error: &BrokerError) -> bool {
    matches!(
        error,
        BrokerError::InFlightLimit
            | BrokerError::Overloaded { .. }
            | BrokerError::NotEnoughReplicas { .. }
    )
}

#[cfg(test)]
#[path = "consumers_tests.rs"]
mod tests;
