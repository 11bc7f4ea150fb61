//! Push consumers, which deliver messages to a client as they arrive.
//!
//! A consumer prefetches messages from its source while it has capacity, and delivers them one at a
//! time. The `close` module decides what happens to its unsettled messages when it closes.
//! Prefetched messages that were never delivered are withdrawn as if they had never been leased.
//! The caller's permissions and connection are checked on every delivery
//! (LongPollsAreReauthorized).
//!
//! The leases of unsettled messages are renewed while the consumer is open; see `renewal`.
//!
//! A settlement through this node frees capacity immediately. To detect settlements through other
//! nodes, the consumer checks the local replica whenever it is at capacity, and before it treats a
//! lease as expired. On a node without a replica it queries a majority instead, but rarely until it
//! has found such a settlement. If it releases an already settled message, the replicas ignore the
//! release.

use super::receipts::Receipt;
use super::receive::{ReceiveMode, ReceiveRequest, ReceivedMessage, Receiver};
use super::sources::{SourceInfo, SourceName, Sources};
use super::{account, saturating_i32};
use crate::access::Context;
use crate::objects::deletions::Deletions;
use crate::objects::idle::IdleExpiry;
use crate::objects::lookup::Lookup;
use crate::{BrokerDeps, BrokerError, BrokerResult, Caller};
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tertulia_base::backoff::Backoff;
use tertulia_base::ids::RequesterId;
use tertulia_base::memory::Reservation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::tasks::OnStop;
use tertulia_base::{boxed, limits};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_protocol::record::Permission;
use tertulia_replication::operations::admin::active_leases::ActiveLeases;
use tertulia_replication::operations::admin::consumers::ConsumerRouter;
use tertulia_replication::operations::admin::workers::{Activity, Job};
use tertulia_replication::operations::settle::{SettleOutcome, Settlements};
use tertulia_replication::quorum::coordinator::Coordinator;
use tertulia_security::ReceiptCipher;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

mod close;
mod leases;
mod options;
mod registry;
mod renewal;

pub use options::{CloseMode, ConsumerOptions, FlowControl, StopReason};
pub(super) use registry::OpenConsumers;

/// The pauses after transient errors.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The age from which a named worker's job is reported as still running.
const LONG_JOB_MS: u64 = 5_000;

/// Identifies a lease. Both parts are needed: the leases in one batch have the same requester, and
/// successive leases on one message have the same dot.
type LeaseKey = (RequesterId, Dot);

fn lease_key(receipt: &Receipt) -> LeaseKey {
    (receipt.requester, receipt.position.1)
}

/// Indexes this node's consumers by lease, so that they can be notified of settlements.
#[derive(Default)]
pub(crate) struct LeaseHolders(Mutex<BTreeMap<LeaseKey, Weak<ConsumerState>>>);

impl LeaseHolders {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<LeaseKey, Weak<ConsumerState>>> {
        self.0.lock()
    }
}

/// A push consumer. If it is dropped without [`Consumer::close`], it closes as
/// [`CloseMode::Disconnected`].
pub struct Consumer(Arc<ConsumerState>);

/// A handle to a consumer, for tasks that do not own it.
#[derive(Clone)]
pub struct Handle(Arc<ConsumerState>);

struct ConsumerState {
    /// Identifies the consumer on this node.
    number: u64,
    consumers: Arc<Consumers>,
    caller: Caller,
    source: SourceName,
    lease_seconds: Option<i32>,
    flow_control: FlowControl,
    state: Mutex<DeliveryState>,
    /// Notified when capacity may have become available.
    capacity_freed: Notify,
    /// Notified when a message is delivered and when the consumer is dropped.
    wake_renewal: Arc<Notify>,
    /// Cancelled when delivery stops. `DeliveryState::stop_reason` holds the reason.
    stop_token: CancellationToken,
    _memory: Reservation,
}

/// How a client announced that it is leaving.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Departure {
    /// It unsubscribed on its own connection.
    Unsubscribed,
    /// It called [`Consumers::cancel_consumer`], so the stream ends once its messages are settled.
    Draining,
}

#[derive(Default)]
struct DeliveryState {
    /// The number of messages that may still be delivered under [`FlowControl::Credit`].
    credit: usize,
    /// Messages that are leased but not yet delivered.
    prefetched: VecDeque<PrefetchedMessage>,
    /// The leases of delivered messages.
    unsettled: BTreeMap<LeaseKey, PushedLease>,
    stop_reason: Option<StopReason>,
    /// Set if the client has announced its departure, so that a disconnect is not a crash.
    departure: Option<Departure>,
    /// Whether a lease has ended without a settlement through this node.
    settles_elsewhere: bool,
}

impl DeliveryState {
    /// Returns whether the next message must wait, because a suspect is delivered alone
    /// (SuspectsAreDeliveredAlone).
    fn is_isolating(&self) -> bool {
        let is_next_suspect = self.prefetched.front().is_some_and(|next| next.message.is_suspect);
        self.unsettled.values().next().is_some_and(|lease| lease.is_suspect || is_next_suspect)
            && rule_on(Rule::SuspectsAreDeliveredAlone)
    }
}

/// The lease on a delivered message.
#[derive(Clone, Copy)]
struct PushedLease {
    receipt: Receipt,
    /// The duration of the lease when it was granted or last extended.
    lease_ms: u64,
    /// The last known expiry time (boottime).
    expires_at_ms: u64,
    /// When the message was delivered (boottime).
    pushed_at_ms: u64,
    is_suspect: bool,
}

struct PrefetchedMessage {
    message: ReceivedMessage,
    receipt: Receipt,
    /// When the lease was granted or last renewed (boottime).
    leased_at_ms: u64,
    expires_at_ms: u64,
    /// Whether a renewal has been requested, after which the lease cannot be withdrawn.
    is_renewed: bool,
}

impl PrefetchedMessage {
    /// Returns how long the message may be buffered before another consumer should get it.
    fn age_ms_max(&self) -> u64 {
        ((self.expires_at_ms - self.leased_at_ms) / 2).min(limits::PREFETCH_AGE_MS_MAX)
    }

    fn is_stale(&self, now_ms: u64) -> bool {
        now_ms >= self.leased_at_ms + self.age_ms_max()
    }

    /// Returns the settlement that gives up the lease without a failure.
    fn into_release(self) -> (Receipt, SettleAction) {
        let requeue = SettleAction::Release { outcome: ReleaseOutcome::Requeue, delay_ms: None };
        (self.receipt, if self.is_renewed { requeue } else { SettleAction::Withdraw })
    }
}

/// Starts, tracks and closes this node's push consumers.
pub struct Consumers {
    ctx: Context,
    lookup: Arc<Lookup>,
    deletions: Arc<Deletions>,
    idle: Arc<IdleExpiry>,
    sources: Arc<Sources>,
    receiver: Arc<Receiver>,
    coordinator: Arc<Coordinator>,
    settlements: Arc<Settlements>,
    leases: Arc<ActiveLeases>,
    consumer_router: Arc<ConsumerRouter>,
    receipts: Arc<ReceiptCipher>,
    /// Maps the lease of each pushed message to its consumer, which is notified of the settlement.
    lease_holders: LeaseHolders,
    open_consumers: Arc<OpenConsumers>,
    /// When the next consumer may probe for settlements through other nodes (boottime). Consumers
    /// take turns by waiting for the lock.
    next_probe_ms: tokio::sync::Mutex<u64>,
}

impl Consumers {
    pub(crate) fn new(
        ctx: &Context,
        deps: &BrokerDeps,
        lookup: &Arc<Lookup>,
        deletions: &Arc<Deletions>,
        idle: &Arc<IdleExpiry>,
        sources: &Arc<Sources>,
        receiver: &Arc<Receiver>,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            lookup: lookup.clone(),
            deletions: deletions.clone(),
            idle: idle.clone(),
            sources: sources.clone(),
            receiver: receiver.clone(),
            coordinator: deps.replication.coordinator.clone(),
            settlements: deps.replication.operations.settlements.clone(),
            leases: deps.replication.operations.leases.clone(),
            consumer_router: deps.replication.operations.consumers.clone(),
            receipts: deps.receipts.clone(),
            lease_holders: LeaseHolders::default(),
            next_probe_ms: tokio::sync::Mutex::default(),
            open_consumers: OpenConsumers::new(&deps.replication.operations.consumers),
        }
    }

    /// Starts a consumer.
    ///
    /// # Errors
    /// Fails if the source does not exist, or if the caller may not receive from it or has reached
    /// its memory limit.
    #[boxed]
    pub async fn consume(
        self: &Arc<Self>,
        caller: Caller,
        options: ConsumerOptions,
    ) -> BrokerResult<Consumer> {
        let ConsumerOptions { source, lease_seconds, flow_control } = options;
        self.sources.authorize_consumer(&caller, source.as_source()).await?;

        let credit = match flow_control {
            FlowControl::Credit(credit) => credit,
            FlowControl::Unsettled(_) => 0,
        };
        let consumer = Arc::new(ConsumerState {
            _memory: account(&self.ctx.memory, &caller).reserve(limits::REQUEST_OVERHEAD_BYTES)?,
            number: self.ctx.rng.u64(),
            consumers: self.clone(),
            caller,
            source,
            lease_seconds,
            flow_control,
            state: Mutex::new(DeliveryState { credit, ..DeliveryState::default() }),
            capacity_freed: Notify::new(),
            wake_renewal: Arc::default(),
            stop_token: CancellationToken::new(),
        });

        self.open_consumers.insert(&consumer);

        // The tasks get weak references, so that they do not keep a dropped consumer alive.
        let weak = Arc::downgrade(&consumer);
        consumer.spawn(Box::pin(renewal::run(weak.clone(), consumer.wake_renewal.clone())));
        consumer.spawn(Box::pin(run_maintenance(weak)));
        Ok(Consumer(consumer))
    }

    /// Waits until the broker starts shutting down.
    #[inline]
    pub async fn stopping(&self) {
        self.ctx.stopping.cancelled().await;
    }

    /// Reports the outcome of a settlement to the consumer that holds the lease, if it runs on this
    /// node. `extension_ms` is the new duration of the lease, if the settlement extends it.
    pub(super) fn notify_consumer(
        &self,
        receipt: &Receipt,
        extension_ms: Option<u64>,
        outcome: SettleOutcome,
    ) {
        let key = lease_key(receipt);
        let consumer = self.lease_holders.lock().get(&key).and_then(Weak::upgrade);
        let Some(consumer) = consumer else { return };
        match (outcome, extension_ms) {
            (SettleOutcome::Done, Some(ms @ 1..)) => consumer.record_extension(&key, ms),
            (SettleOutcome::Done | SettleOutcome::Lost, _) => consumer.forget([key]),
            (SettleOutcome::Rejected(_) | SettleOutcome::Unknown, _) => {}
        }
    }
}

/// Runs periodic maintenance on a consumer until it is dropped.
async fn run_maintenance(consumer: Weak<ConsumerState>) {
    loop {
        tokio::time::sleep(limits::CONSUMER_CHECK_INTERVAL).await;
        let Some(consumer) = consumer.upgrade() else { return };
        consumer.maintain();
        consumer.record_heartbeat();
    }
}

impl Drop for ConsumerState {
    fn drop(&mut self) {
        self.consumers.open_consumers.remove(self.number);
        self.wake_renewal.notify_one();
    }
}

impl ConsumerState {
    /// Spawns work that the consumer depends on. If it panics, the consumer stops, so that its client
    /// opens a new one.
    fn spawn(self: &Arc<Self>, work: BoxFuture<'static, ()>) {
        let tasks = self.consumers.ctx.tasks.clone();
        let consumer = Arc::downgrade(self);
        let watched = async move {
            if tasks.catch(work).await.is_err()
                && let Some(consumer) = consumer.upgrade()
            {
                consumer.stop_after_internal_error();
            }
        };
        self.consumers.ctx.tasks.spawn(OnStop::Ignore, Box::pin(watched));
    }

    fn lock(&self) -> MutexGuard<'_, DeliveryState> {
        self.state.lock()
    }

    fn now_ms(&self) -> u64 {
        self.consumers.ctx.clock.boottime_ms()
    }

    /// Keeps a named worker online while it is connected, even if it has no capacity.
    fn record_heartbeat(&self) {
        if self.caller.origin.worker.is_none() {
            return;
        }

        let Consumers { ctx, sources, .. } = &*self.consumers;
        let source = self.source.as_source();
        let Ok(info) = sources.authorize_locally(&self.caller, source, Permission::Receive) else {
            return;
        };
        let Some(worker) = sources.worker(&self.caller, &info) else { return };

        let now_ms = self.now_ms();
        let wall_ms = ctx.clock.wall_ms();
        let to_job = |lease: &PushedLease| {
            let age_ms = now_ms.saturating_sub(lease.pushed_at_ms);
            let job = Job { started_ms: wall_ms.saturating_sub(age_ms), ..lease.receipt.to_job() };
            (age_ms >= LONG_JOB_MS && lease.receipt.belongs_to(&info)).then_some(job)
        };
        let jobs: Vec<Job> = self
            .lock()
            .unsettled
            .values()
            .filter_map(to_job)
            .take(limits::SETTLEMENT_BATCH_MAX)
            .collect();
        worker.record(Activity::Running(&jobs));
    }

    fn stop(&self, reason: StopReason) {
        self.lock().stop_reason.get_or_insert_with(|| {
            if let StopReason::Rejected(error) = &reason {
                self.source.as_source().log_denial(&self.caller, "reauthorize", error);
            }
            reason
        });
        self.stop_token.cancel();
    }

    /// Stops delivery because of `error`, and returns the reason to report.
    fn reject(&self, error: BrokerError) -> StopReason {
        let reason = StopReason::Rejected(error);
        self.stop(reason.clone());
        reason
    }

    /// Stops delivery after a panic or a lost index page, for which the client is not to blame.
    fn stop_after_internal_error(&self) {
        let reason = "an internal error stopped the consumer; reconnect";
        self.reject(BrokerError::Overloaded { reason });
    }

    fn stop_reason(&self) -> Option<StopReason> {
        self.lock().stop_reason.clone()
    }

    /// Returns how many more messages may be leased now.
    fn capacity(&self) -> usize {
        let state = self.lock();
        let lease_count = state.unsettled.len() + state.prefetched.len();
        match self.flow_control {
            _ if state.is_isolating() => 0,
            FlowControl::Unsettled(max) => max.saturating_sub(lease_count),
            FlowControl::Credit(_) => {
                let credit = state.credit.saturating_sub(state.prefetched.len());
                credit.min(limits::CONSUMER_UNSETTLED_MAX.saturating_sub(lease_count))
            }
        }
    }

    /// Long-polls for messages and adds them to the prefetch buffer.
    async fn prefetch(&self, max: usize, lease_seconds: i32) -> BrokerResult<()> {
        // Short leases are taken one at a time, because they could expire in the buffer.
        let max = if lease_seconds < 5 { 1 } else { max.min(limits::PREFETCH_MESSAGES_MAX) };
        let request = ReceiveRequest {
            max_messages: saturating_i32(max as u64),
            wait_seconds: limits::WAIT_SECONDS_MAX,
            lease_seconds: self.lease_seconds,
            ..ReceiveRequest::default()
        };
        let caller = &self.caller;
        let source = self.source.as_source();
        let messages = self
            .consumers
            .receiver
            .receive_in_mode(caller, source, request, ReceiveMode::Push, &mut || {})
            .await?;

        let now_ms = self.now_ms();
        let prefetched = messages.into_iter().filter_map(|message| {
            let receipt = Receipt::decrypt(&self.consumers.receipts, message.receipt.as_deref()?)?;
            let remaining_ms = u64::try_from(message.lease_remaining_ms?).unwrap_or(0);
            Some(PrefetchedMessage {
                message,
                receipt,
                leased_at_ms: now_ms,
                expires_at_ms: now_ms + remaining_ms,
                is_renewed: false,
            })
        });
        self.lock().prefetched.extend(prefetched);
        Ok(())
    }

    /// Waits until a delivery may be possible: prefetches up to `capacity` messages, or waits for
    /// capacity. Backs off after a transient error, which is also what a missing `info` means.
    async fn wait_for_messages(
        &self,
        info: Option<&SourceInfo>,
        capacity: usize,
        backoff: &mut Backoff,
    ) -> BrokerResult<()> {
        let Some(info) = info else {
            tokio::time::sleep(backoff.next_without_jitter()).await;
            return Ok(());
        };

        let lease_seconds = info.lease_seconds(self.lease_seconds);
        if capacity == 0 {
            self.wait_for_capacity(lease_seconds).await;
            return Ok(());
        }

        match self.prefetch(capacity, lease_seconds).await {
            Err(error) if is_transient(&error) => {
                tokio::time::sleep(backoff.next_without_jitter()).await;
                Ok(())
            }
            result => {
                backoff.reset();
                result
            }
        }
    }

    /// Takes the next prefetched message and tracks it as unsettled.
    fn deliver(self: &Arc<Self>) -> Option<ReceivedMessage> {
        let now_ms = self.now_ms();
        let mut state = self.lock();
        while !state.is_isolating()
            && let Some(entry) = state.prefetched.pop_front()
        {
            let PrefetchedMessage { mut message, receipt, leased_at_ms, expires_at_ms, .. } = entry;
            // The lease expired, so another consumer may have the message by now. Skip it.
            if expires_at_ms <= now_ms {
                continue;
            }

            message.lease_remaining_ms = Some(saturating_i32(expires_at_ms - now_ms));
            state.credit = state.credit.saturating_sub(1);

            let key = lease_key(&receipt);
            self.consumers.lease_holders.lock().insert(key, Arc::downgrade(self));
            let lease_ms = expires_at_ms - leased_at_ms;
            let is_suspect = message.is_suspect;
            state.unsettled.insert(
                key,
                PushedLease { receipt, lease_ms, expires_at_ms, pushed_at_ms: now_ms, is_suspect },
            );

            self.wake_renewal.notify_one();
            metrics::counter!("tertulia_messages_pushed_total").increment(1);
            return Some(message);
        }
        None
    }
}

impl Consumer {
    /// Waits for the next message, without a timeout. Cancelling the future does not lose a
    /// message.
    ///
    /// # Errors
    /// Returns the [`StopReason`] once delivery has stopped. After
    /// [`Consumers::cancel_consumer`], it first waits until all messages are settled.
    #[boxed]
    pub async fn next(&mut self) -> Result<ReceivedMessage, StopReason> {
        let shared = &self.0;
        let mut backoff = BACKOFF;
        loop {
            if let Some(reason) = shared.stop_reason() {
                shared.wait_until_drained().await;
                return Err(reason);
            }

            let caller = &shared.caller;
            let source = shared.source.as_source();
            let info = match shared.consumers.sources.authorize_consumer(caller, source).await {
                // Delivery pauses until a majority can confirm the caller's permissions.
                Err(error) if is_transient(&error) => None,
                result => Some(result.map_err(|error| shared.reject(error))?),
            };

            // While the source is paused or suspended, prefetched messages are released once they
            // are stale.
            let is_active = info.as_ref().is_some_and(|info| !info.is_paused);
            if is_active && let Some(message) = shared.deliver() {
                return Ok(message);
            }

            // A prefetched message that waits for its turn must not also wait for a long poll.
            let is_waiting = is_active && !shared.lock().prefetched.is_empty();
            let capacity = if is_waiting { 0 } else { shared.capacity() };
            let wait = shared.wait_for_messages(info.as_ref(), capacity, &mut backoff);
            tokio::select! {
                result = wait => result.map_err(|error| shared.reject(error))?,
                () = shared.stop_token.cancelled() => {}
                () = shared.consumers.ctx.stopping.cancelled() => shared.stop(StopReason::Stopping),
            }
        }
    }

    /// Returns the id that [`Consumers::cancel_consumer`] accepts on any node.
    pub fn id(&self) -> String {
        registry::format_id(self.0.consumers.coordinator.replica().node(), self.0.number)
    }

    pub fn handle(&self) -> Handle {
        Handle(self.0.clone())
    }

    /// Withdraws a message that was delivered but never reached the client, as if it had never been
    /// leased.
    pub fn withdraw(&self, message: &ReceivedMessage) {
        self.handle().withdraw(message.receipt.as_deref().unwrap_or_default());
    }

    /// Closes the consumer and waits until its messages are released.
    #[boxed]
    pub async fn close(self, mode: CloseMode) {
        let _ = self.0.close(mode).await;
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        // A panic is excused like a lost index page. It is a bug in the broker, which raises an
        // alert, and counting it would dead-letter healthy messages of every queue on the connection.
        if std::thread::panicking() {
            self.0.stop_after_internal_error();
        }

        drop(self.0.close(CloseMode::Disconnected));
    }
}

impl Handle {
    /// Allows `amount` more messages to be delivered.
    ///
    /// # Errors
    /// `Invalid` if the total credit would exceed the limit.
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

    /// Stops delivery. Messages that were already delivered stay leased until the consumer closes.
    pub fn cancel(&self) {
        self.0.cancel();
    }

    /// Like [`Self::cancel`], but at the client's request. Its unsettled messages are then requeued
    /// without a failure, however the connection ends.
    pub fn unsubscribe(&self) {
        self.0.lock().departure.get_or_insert(Departure::Unsubscribed);
        self.0.cancel();
    }

    /// Returns the number of unsettled messages known to this node.
    pub fn unsettled(&self) -> usize {
        self.0.lock().unsettled.len()
    }
}

/// Returns whether a retry may succeed.
fn is_transient(error: &BrokerError) -> bool {
    matches!(error, BrokerError::Overloaded { .. } | BrokerError::NotEnoughReplicas { .. })
}

#[cfg(test)]
mod tests;
