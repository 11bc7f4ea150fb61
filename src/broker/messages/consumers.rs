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
use super::receive::{ReceiveRequest, ReceivedMessage, clamp};
use crate::{Action, BrokerResult, Caller, Refusal};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::limits;
use tertulia_base::memory::Reservation;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{self, SettleAction, SettleItem};
use tertulia_protocol::record::RecordState as Stage;
use tertulia_replication::operations::settle::Settled;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

mod keeping;
mod renewal;
mod terms;

pub use terms::{ConsumerTerms, End, Farewell, FlowControl, SourceName};

/// The first pause after the source could not be asked; each next one is twice as long, up to
/// [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The first pause between two checks of the leases while there is no room for more messages; each next one
/// is twice as long, up to a second.
const GLANCE_MIN: Duration = Duration::from_millis(10);
/// Attempts to give leases back, with pauses that grow from [`PAUSE_MIN`] to [`PAUSE_MAX`].
const GIVE_BACK_TRIES: u32 = 8;

/// Identifies a lease. Leases of one batch differ in the message, leases of one message in the requester.
type LeaseKey = (RequesterId, Dot);

fn key_of(receipt: &Receipt) -> LeaseKey {
    (receipt.requester, receipt.place.1)
}

/// The consumers of this node by the leases they hold, to inform them of settlements.
#[derive(Default)]
pub(crate) struct LeaseHolders(Mutex<BTreeMap<LeaseKey, Weak<ConsumerState>>>);

impl LeaseHolders {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<LeaseKey, Weak<ConsumerState>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A consumer. Dropped without [`Consumer::end`], its messages count as failed.
pub struct Consumer(Arc<ConsumerState>);

/// A handle to a consumer, for tasks that do not own it.
#[derive(Clone)]
pub struct Handle(Arc<ConsumerState>);

struct ConsumerState {
    messaging: Arc<Messaging>,
    by: Caller,
    source: SourceName,
    lease_seconds: Option<i32>,
    window: FlowControl,
    state: Mutex<Holdings>,
    /// Notified when there may be room.
    room: Notify,
    /// Notified when a message is handed out, and when the consumer is gone.
    pushed: Arc<Notify>,
    /// Cancelled when nothing more comes; `State::ended` says why.
    over: CancellationToken,
    _memory: Reservation,
}

struct Holdings {
    /// Messages that may still be handed out, with [`FlowControl::Credit`].
    credit: usize,
    /// Leased in advance and not handed out yet.
    ahead: VecDeque<Ahead>,
    /// Handed out, by lease.
    unsettled: BTreeMap<LeaseKey, PushedLease>,
    ended: Option<End>,
}

/// A lease of a message that was handed out.
#[derive(Clone, Copy)]
struct PushedLease {
    receipt: Receipt,
    /// Its duration when it began or was last extended, in ms.
    lease_ms: u64,
    /// Its end as last known (boottime, ms).
    ends_ms: u64,
    /// When the message was handed out (boottime, ms).
    pushed_ms: u64,
}

struct Ahead {
    message: ReceivedMessage,
    receipt: Receipt,
    /// Boottime, in ms.
    since_ms: u64,
    ends_ms: u64,
}

impl Ahead {
    /// Whether it has waited for so long that another consumer should get it.
    fn is_stale(&self, now_ms: u64) -> bool {
        let time_ms = (self.ends_ms - self.since_ms) / 2;
        now_ms >= self.since_ms + time_ms.min(limits::CONSUMER_AHEAD_MS_MAX)
    }
}

impl Messaging {
    /// Begins a consumer.
    ///
    /// # Errors
    /// [`Refusal`], when the source is unknown, or the caller may not receive from it or has no memory left.
    pub async fn consume(
        self: &Arc<Self>,
        by: Caller,
        terms: ConsumerTerms,
    ) -> BrokerResult<Consumer> {
        let ConsumerTerms { source, lease_seconds, window } = terms;
        self.judge_receiver(&by, source.as_source()).await?;
        let credit = match window {
            FlowControl::Credit(credit) => credit,
            FlowControl::Unsettled(_) => 0,
        };
        let (ahead, unsettled) = (VecDeque::new(), BTreeMap::new());
        let shared = Arc::new(ConsumerState {
            _memory: self.account(&by).reserve(limits::REQUEST_BYTES)?,
            messaging: self.clone(),
            by,
            source,
            lease_seconds,
            window,
            state: Mutex::new(Holdings { credit, ahead, unsettled, ended: None }),
            room: Notify::new(),
            pushed: Arc::default(),
            over: CancellationToken::new(),
        });
        let watched = Arc::downgrade(&shared);
        let spawn = self.coordinator.replica().spawn();
        spawn.task(Box::pin(renewal::run(watched.clone(), shared.pushed.clone())));
        spawn.task(Box::pin(watch(watched)));
        Ok(Consumer(shared))
    }

    /// Returns when the broker is stopping.
    pub async fn stopping(&self) {
        self.stopping.cancelled().await;
    }

    /// Informs the consumer that holds a lease, if it is at this node, of what became of the lease.
    pub(crate) fn tell_consumer(&self, receipt: &Receipt, action: Action, outcome: Settled) {
        let key = key_of(receipt);
        let consumer = self.consumers.lock().get(&key).and_then(Weak::upgrade);
        let Some(consumer) = consumer else { return };
        match (outcome, action) {
            (Settled::Done, Action::Extend { lease_seconds }) => {
                let ms = u64::try_from(lease_seconds).unwrap_or(0) * 1_000;
                consumer.extended(&key, ms);
            }
            (Settled::Done | Settled::Lost, _) => consumer.forget([key]),
            (Settled::Refused(_) | Settled::Unknown, _) => {}
        }
    }

    /// Gives leases of a reader back, and tries again for a while if that is refused: the messages
    /// would stay hidden until their leases end.
    async fn give_back(&self, of: (Generation, SubscriptionId), mut items: Vec<SettleItem>) {
        let (generation, reader) = of;
        let mut pause = PAUSE_MIN;
        for _ in 0..GIVE_BACK_TRIES {
            // Rights are not checked: a caller that lost them gives back too. A deleted stream has no
            // leases.
            let Some((_, record)) = self.catalog.stream_by_generation(generation) else { return };
            if record.state != Stage::Live {
                return;
            }
            if let Some(stream) = self.objects.live_stream(&record) {
                let settled = self.operations.settle(&stream, reader, items.clone(), false).await;
                self.objects.after_settling(generation);
                let open = |settled: &Settled| match settled {
                    // A deleted reader has no leases either.
                    Settled::Refused(why) => *why != op::ReplicaRefusal::NoReader,
                    Settled::Unknown => true,
                    Settled::Done | Settled::Lost => false,
                };
                let mut open = settled.iter().map(open);
                items.retain(|_| open.next().unwrap_or(false));
            }
            if items.is_empty() {
                return;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

/// Checks a consumer from time to time until it ends.
async fn watch(consumer: Weak<ConsumerState>) {
    loop {
        tokio::time::sleep(limits::CONSUMER_PERIOD).await;
        let Some(consumer) = consumer.upgrade() else { return };
        consumer.look_after();
        if consumer.over.is_cancelled() {
            return;
        }
    }
}

impl Drop for ConsumerState {
    fn drop(&mut self) {
        self.pushed.notify_one();
    }
}

impl ConsumerState {
    fn lock(&self) -> MutexGuard<'_, Holdings> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        self.messaging.clock.boottime_ms()
    }

    fn finish(&self, end: End) {
        self.lock().ended.get_or_insert(end);
        self.over.cancel();
    }

    fn ended(&self) -> Option<End> {
        self.lock().ended.clone()
    }

    /// How many messages may be leased now.
    fn vacancies(&self) -> usize {
        let state = self.lock();
        let held = state.unsettled.len() + state.ahead.len();
        match self.window {
            FlowControl::Unsettled(max) => max.saturating_sub(held),
            FlowControl::Credit(_) => {
                let credit = state.credit.saturating_sub(state.ahead.len());
                credit.min(limits::CONSUMER_UNSETTLED_MAX.saturating_sub(held))
            }
        }
    }

    /// Leases messages, waiting for one.
    async fn pull(&self, max: usize, lease_seconds: i32) -> BrokerResult<()> {
        // Short leases are taken one at a time: others would run out before their messages are handed out.
        let max = if lease_seconds < 5 { 1 } else { max.min(limits::CONSUMER_AHEAD_MAX) };
        let request = ReceiveRequest {
            max_messages: clamp(max as u64),
            wait_seconds: limits::WAIT_SECONDS_MAX,
            lease_seconds: self.lease_seconds,
            ..ReceiveRequest::default()
        };
        let (by, source) = (&self.by, self.source.as_source());
        let bytes_max = limits::CONSUMER_AHEAD_BYTES_MAX;
        let messages = self.messaging.receive_within(by, source, request, bytes_max, || {}).await?;
        let now_ms = self.now_ms();
        let ahead = messages.into_iter().filter_map(|message| {
            let receipt = self.messaging.open_receipt(message.receipt.as_deref()?)?;
            let left_ms = u64::try_from(message.lease_remaining_ms?).unwrap_or(0);
            Some(Ahead { message, receipt, since_ms: now_ms, ends_ms: now_ms + left_ms })
        });
        self.lock().ahead.extend(ahead);
        Ok(())
    }

    /// Hands the next message out. From here on it is unsettled.
    fn deliver(self: &Arc<Self>) -> Option<ReceivedMessage> {
        let now_ms = self.now_ms();
        let mut state = self.lock();
        while let Some(ahead) = state.ahead.pop_front() {
            let Ahead { mut message, receipt, since_ms, ends_ms } = ahead;
            // A message whose lease ran out may be another consumer's by now.
            if ends_ms <= now_ms {
                continue;
            }
            message.lease_remaining_ms = Some(clamp(ends_ms - now_ms));
            state.credit = state.credit.saturating_sub(1);
            let key = key_of(&receipt);
            self.messaging.consumers.lock().insert(key, Arc::downgrade(self));
            let lease_ms = ends_ms - since_ms;
            state
                .unsettled
                .insert(key, PushedLease { receipt, lease_ms, ends_ms, pushed_ms: now_ms });
            self.pushed.notify_one();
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
    pub async fn next(&mut self) -> Result<ReceivedMessage, End> {
        let shared = &self.0;
        let (mut pause, mut glance) = (PAUSE_MIN, GLANCE_MIN);
        loop {
            let room = shared.room.notified();
            if let Some(end) = shared.ended() {
                return Err(end);
            }
            let (by, source) = (&shared.by, shared.source.as_source());
            let reading = match shared.messaging.judge_receiver(by, source).await {
                // No majority can confirm the caller's rights now: nothing is handed out until one does.
                Err(refusal) if is_passing(&refusal) => None,
                judged => Some(judged.map_err(End::Refused)?),
            };
            // Paused or suspended: what is leased ahead goes back when it is stale.
            if reading.as_ref().is_some_and(|reading| !reading.is_paused)
                && let Some(message) = shared.deliver()
            {
                return Ok(message);
            }
            let vacancies = shared.vacancies();
            let wait = async {
                let Some(reading) = &reading else {
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                    return Ok(());
                };
                let lease_seconds = shared.lease_seconds.unwrap_or(reading.delivery.lease_seconds);
                if vacancies == 0 {
                    tokio::pin!(room);
                    while tokio::time::timeout(glance, &mut room).await.is_err() {
                        shared.glance();
                        glance = (glance * 2).min(limits::CONSUMER_PERIOD);
                    }
                    return Ok(());
                }
                match shared.pull(vacancies, lease_seconds).await {
                    Err(refusal) if is_passing(&refusal) => {
                        tokio::time::sleep(pause).await;
                        pause = (pause * 2).min(PAUSE_MAX);
                        Ok(())
                    }
                    pulled => {
                        pause = PAUSE_MIN;
                        pulled
                    }
                }
            };
            tokio::select! {
                waited = wait => waited.map_err(End::Refused)?,
                () = shared.over.cancelled() => {}
                () = shared.messaging.stopping.cancelled() => shared.finish(End::Stopping),
            }
        }
    }

    /// A handle to this consumer.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle(self.0.clone())
    }

    /// Takes back a message that was handed out but did not reach the client: it counts as never leased.
    pub fn take_back(&self, message: &ReceivedMessage) {
        let receipt = message.receipt.as_deref().and_then(|it| self.0.messaging.open_receipt(it));
        if let Some(receipt) = receipt {
            self.0.forget([key_of(&receipt)]);
            drop(self.0.release(vec![(receipt, SettleAction::Withdraw)]));
        }
    }

    /// Ends it, and returns when its messages are given back.
    pub async fn end(self, farewell: Farewell) {
        let _ = self.0.leave(farewell).await;
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        drop(self.0.leave(Farewell::Failed));
    }
}

impl Handle {
    /// Lets that many more messages come.
    ///
    /// # Errors
    /// `Invalid`, when that is more than a consumer may have.
    pub fn add_credit(&self, more: usize) -> BrokerResult<()> {
        let max = usize::try_from(limits::CREDIT_MAX).unwrap_or(0);
        {
            let mut state = self.0.lock();
            if state.credit + more > max {
                let message = format!("{} are left; together at most {max}", state.credit);
                return Err(Refusal::invalid("credit", "range", message));
            }
            state.credit += more;
        }
        self.0.room.notify_one();
        Ok(())
    }

    /// Lets nothing more come. Messages that were handed out stay leased until the consumer ends.
    pub fn cancel(&self) {
        self.0.finish(End::Cancelled);
        let ahead = std::mem::take(&mut self.0.lock().ahead);
        let ahead = ahead.into_iter().map(|ahead| (ahead.receipt, SettleAction::Withdraw));
        drop(self.0.release(ahead.collect()));
    }

    /// How many messages are unsettled, as far as this node knows.
    #[must_use]
    pub fn unsettled(&self) -> usize {
        self.0.lock().unsettled.len()
    }
}

/// Whether a retry may succeed.
fn is_passing(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::InFlightLimit | Refusal::Overloaded { .. } | Refusal::NotEnoughReplicas { .. }
    )
}

#[cfg(test)]
#[path = "consumers_tests.rs"]
mod tests;
