//! One stream in memory: its state behind a short lock, and the receivers that wait for its messages.

use super::compaction::CompactionSchedule;
use super::missing::MissingMessages;
use super::routes::Routes;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::limits::{self, OPERATION_TIMEOUT};
use tertulia_base::shares::Ledger;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::stream::{Position, Stream};
use tokio::sync::Notify;

/// What all streams together keep in memory, to bound and to measure it.
#[derive(Debug)]
pub struct MemoryBudget {
    payload_bytes: AtomicUsize,
    /// By the owners of the streams.
    delivery_meta: Mutex<Ledger<UserId>>,
    corrupt_messages: AtomicUsize,
    keys: AtomicUsize,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        let [payload_bytes, corrupt_messages, keys] = Default::default();
        Self {
            payload_bytes,
            delivery_meta: Mutex::new(Ledger::new(limits::DELIVERY_META_ENTRIES_MAX)),
            corrupt_messages,
            keys,
        }
    }
}

/// The share of one stream: bytes of payloads, marks, holes, and remembered keys.
type MemoryUse = (usize, usize, usize, usize);

fn memory_use(stream: &Stream) -> MemoryUse {
    (
        stream.payload_bytes(),
        stream.delivery_meta_count(),
        stream.corrupt_count(),
        stream.dedup_key_count(),
    )
}

impl MemoryBudget {
    /// Whether another payload may be kept.
    #[must_use]
    pub fn can_cache_payloads(&self) -> bool {
        self.payload_bytes.load(Relaxed) < limits::PAYLOAD_CACHE_BYTES_MAX
    }

    fn delivery_meta(&self) -> MutexGuard<'_, Ledger<UserId>> {
        self.delivery_meta.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Messages that are here and do not open.
    pub(crate) fn corrupt_messages(&self) -> usize {
        self.corrupt_messages.load(Relaxed)
    }

    fn account(&self, owner: UserId, before: MemoryUse, after: MemoryUse) {
        if let Some(total) = adjust_total(&self.payload_bytes, before.0, after.0) {
            metrics::gauge!("tertulia_payload_cache_bytes").set(total);
        }
        if before.1 != after.1 {
            let mut delivery_meta = self.delivery_meta();
            delivery_meta.resize(owner, before.1, after.1);
            metrics::gauge!("tertulia_delivery_metadata_entries").set(delivery_meta.total() as f64);
        }
        if let Some(total) = adjust_total(&self.corrupt_messages, before.2, after.2) {
            metrics::gauge!("tertulia_corrupt_messages").set(total);
        }
        if let Some(total) = adjust_total(&self.keys, before.3, after.3) {
            metrics::gauge!("tertulia_dedup_keys").set(total);
        }
    }
}

/// Moves a sum along with one of its parts; returns the sum when it changed.
#[allow(clippy::cast_precision_loss, reason = "only used for a gauge")]
fn adjust_total(total: &AtomicUsize, before: usize, after: usize) -> Option<f64> {
    match after.cmp(&before) {
        Ordering::Equal => None,
        Ordering::Greater => {
            Some((total.fetch_add(after - before, Relaxed) + (after - before)) as f64)
        }
        Ordering::Less => {
            Some((total.fetch_sub(before - after, Relaxed) - (before - after)) as f64)
        }
    }
}

/// Streams in which the broker has work left: messages to drop or to move to the dead letters, rows of a
/// purge to remove. Bounded by the streams there are.
#[derive(Debug, Default)]
pub struct MaintenanceQueue {
    streams: Mutex<BTreeSet<Generation>>,
    /// Notified when a stream is noted.
    pub signal: Notify,
}

impl MaintenanceQueue {
    /// Notes a stream.
    pub fn push(&self, stream: Generation) {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        if streams.insert(stream) {
            self.signal.notify_one();
        }
    }

    /// How many streams are noted.
    #[must_use]
    pub fn len(&self) -> usize {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Whether no stream is noted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Takes all streams that were noted.
    #[must_use]
    pub fn take(&self) -> BTreeSet<Generation> {
        std::mem::take(&mut *self.streams.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The cells that have made a decision since background work last found nothing to do in them. The others cost a
/// node at rest nothing. Bounded by the cells there are.
#[derive(Debug, Default)]
pub struct ActiveCells {
    cells: Mutex<BTreeSet<CellId>>,
    next_id: AtomicU64,
}

/// A stream, and a number that tells its cells apart: one that was dropped from memory may still be held.
type CellId = (Generation, u64);

impl ActiveCells {
    fn cells(&self) -> MutexGuard<'_, BTreeSet<CellId>> {
        self.cells.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Their streams.
    pub(super) fn streams(&self) -> BTreeSet<Generation> {
        self.cells().iter().map(|(stream, _)| *stream).collect()
    }
}

/// Which of a reader's messages a receiver asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Side {
    /// Messages that can be leased.
    Ready,
    /// Dead messages.
    Dead,
}

impl Side {
    /// Both.
    pub const ALL: [Self; 2] = [Self::Ready, Self::Dead];
}

/// Wakes the receivers that wait for a reader's messages of one side.
#[derive(Debug, Default)]
pub struct Notifier {
    /// Notified once per message that came to be on this side.
    pub signal: Notify,
    /// Receivers that may be waiting.
    pub waiters: AtomicUsize,
    /// Held while one receiver reads messages from the disk; the others wait for what it finds.
    pub refill_lock: tokio::sync::Mutex<()>,
}

impl Notifier {
    fn notify(&self, messages: usize) {
        for _ in 0..messages.min(self.waiters.load(Relaxed)) {
            self.signal.notify_one();
        }
    }
}

/// A loaded stream.
pub struct StreamCell {
    /// The stream.
    pub generation: Generation,
    /// The stream's owner when it was loaded: its marks count against that user's share.
    owner: UserId,
    /// Held for the time of one decision and never over an await; commits are queued under it, so
    /// their order is the order of the decisions.
    state: Mutex<Stream>,
    /// Whether the cell is listed in `used`. Both change only under the lock of `state`.
    is_active: AtomicBool,
    active: Arc<ActiveCells>,
    id: CellId,
    budget: Arc<MemoryBudget>,
    maintenance_queue: Arc<MaintenanceQueue>,
    notifiers: Mutex<BTreeMap<(SubscriptionId, Side), Arc<Notifier>>>,
    /// When the last successful comparison with a read quorum of the replicas began; held while one runs.
    pub(crate) confirmed_at: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// When a read quorum was last asked for its subscription sets; held while one is asked.
    pub(crate) set_confirmed_at: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// When another replica was last asked for its leases; held while one is asked.
    pub(crate) leases_fetched_at: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// Held while messages move to the dead letters: two rounds at once would deny each other the leases.
    pub(crate) dead_letter_lock: tokio::sync::Mutex<()>,
    /// For each new subscription, up to where this node has given it the messages that are older than it.
    backfill_cursors: Mutex<BTreeMap<SubscriptionId, Position>>,
    /// The filters of the subscription set that the last publish was matched against.
    routes: Mutex<Option<Arc<Routes>>>,
    /// Messages that were missing here at the last comparisons.
    pub(crate) missing: Mutex<MissingMessages>,
    /// When its context was last made smaller.
    pub(crate) compaction: CompactionSchedule,
    /// The holes when `persistently_corrupt` last looked, and when that was.
    last_corrupt: Mutex<Option<(tokio::time::Instant, DotSet)>>,
}

impl StreamCell {
    /// For each new subscription, up to where this node has given it the messages that are older than it.
    pub(crate) fn backfill_cursors(&self) -> MutexGuard<'_, BTreeMap<SubscriptionId, Position>> {
        self.backfill_cursors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A cell around a loaded stream.
    #[must_use]
    pub fn new(
        generation: Generation,
        owner: UserId,
        stream: Stream,
        budget: Arc<MemoryBudget>,
        maintenance_queue: Arc<MaintenanceQueue>,
        active: Arc<ActiveCells>,
    ) -> Self {
        budget.account(owner, MemoryUse::default(), memory_use(&stream));
        let id = (generation, active.next_id.fetch_add(1, Relaxed));
        active.cells().insert(id);
        let (state, notifiers) = (Mutex::new(stream), Mutex::default());
        Self {
            generation,
            owner,
            state,
            is_active: AtomicBool::new(true),
            active,
            id,
            budget,
            maintenance_queue,
            notifiers,
            confirmed_at: tokio::sync::Mutex::default(),
            set_confirmed_at: tokio::sync::Mutex::default(),
            leases_fetched_at: tokio::sync::Mutex::default(),
            dead_letter_lock: tokio::sync::Mutex::default(),
            backfill_cursors: Mutex::default(),
            routes: Mutex::default(),
            missing: Mutex::default(),
            compaction: CompactionSchedule::default(),
            last_corrupt: Mutex::default(),
        }
    }

    /// Messages that have not opened for longer than any operation takes: copies that were on their way to
    /// other replicas when the damage was found have arrived by now.
    pub(crate) fn persistently_corrupt(&self) -> DotSet {
        let corrupt = self.decide(|stream| stream.corrupt_dots());
        let mut last = self.last_corrupt.lock().unwrap_or_else(PoisonError::into_inner);
        let persistent = match &*last {
            Some((checked_at, _)) if checked_at.elapsed() < OPERATION_TIMEOUT => {
                return DotSet::new();
            }
            Some((_, before)) => before.intersection(&corrupt),
            None => DotSet::new(),
        };
        *last = (!corrupt.is_empty()).then(|| (tokio::time::Instant::now(), corrupt));
        persistent
    }

    /// The filters of the topic's subscriptions. They are compiled once for each set.
    pub fn routes(&self) -> Arc<Routes> {
        let set = self.decide(|stream| stream.subscriptions().clone());
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        routes.take_if(|routes| !Arc::ptr_eq(routes.set(), &set));
        routes.get_or_insert_with(|| Arc::new(Routes::compile(set))).clone()
    }

    /// Whether the times and the group of another message may be kept.
    #[must_use]
    pub fn can_store_delivery_meta(&self) -> bool {
        self.budget.delivery_meta().allows(self.owner, 1)
    }

    /// Whether a receiver waits for messages here.
    pub fn has_waiters(&self) -> bool {
        let notifiers = self.notifiers.lock().unwrap_or_else(PoisonError::into_inner);
        notifiers.values().any(|notifier| notifier.waiters.load(Relaxed) > 0)
    }

    /// How many receivers of a reader wait here.
    pub fn waiter_count(&self, id: SubscriptionId) -> usize {
        let notifiers = self.notifiers.lock().unwrap_or_else(PoisonError::into_inner);
        let reader_notifiers = Side::ALL.into_iter().filter_map(|side| notifiers.get(&(id, side)));
        reader_notifiers.map(|notifier| notifier.waiters.load(Relaxed)).sum()
    }

    /// Makes one decision on the state.
    pub fn decide<T>(&self, f: impl FnOnce(&mut Stream) -> T) -> T {
        let mut stream = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.is_active.swap(true, Relaxed) {
            self.active.cells().insert(self.id);
        }
        let before = memory_use(&stream);
        let result = f(&mut stream);
        let after = memory_use(&stream);
        if before != after {
            self.budget.account(self.owner, before, after);
        }
        result
    }

    /// Reads the state for statistics, without counting as a use. `count` may change nothing but statistics.
    pub(crate) fn inspect<T>(&self, f: impl FnOnce(&mut Stream) -> T) -> T {
        f(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether background work may find something to do here, or a receiver waits. If not, the cell leaves the
    /// [`ActiveCells`] until its next decision.
    pub(super) fn needs_maintenance(&self) -> bool {
        let had_corrupt =
            self.last_corrupt.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        let stream = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_needed = had_corrupt || stream.needs_maintenance() || self.has_waiters();
        if !is_needed && self.is_active.swap(false, Relaxed) {
            self.active.cells().remove(&self.id);
        }
        is_needed
    }

    /// Handles what became due for any reader, and wakes receivers. Returns when something is due next.
    pub fn wake(&self, now_ms: u64) -> Option<u64> {
        let (counts, has_work, next) = self.decide(|stream| {
            let mut counts = Vec::new();
            let mut has_work = false;
            let is_topic = stream.is_topic();
            for id in stream.readers() {
                let dead = stream.counts(id).dead;
                let count = stream.wake(id, now_ms);
                counts.push((id, Side::Ready, count));
                // A lease of a dead message ran out: it is among the dead again.
                let newly_dead = stream.counts(id).dead.saturating_sub(dead);
                counts.push((id, Side::Dead, usize::try_from(newly_dead).unwrap_or(usize::MAX)));
                // Some readers of a topic are links: the broker has to forward their messages.
                has_work |= stream.has_maintenance_due(id) || (is_topic && count > 0);
            }
            (counts, has_work, stream.next_wake_ms())
        });
        for (id, side, count) in counts {
            self.notify(id, side, count);
        }
        if has_work {
            self.maintenance_queue.push(self.generation);
        }
        next
    }

    /// The list of streams in which the broker has work left.
    pub fn maintenance_queue(&self) -> &Arc<MaintenanceQueue> {
        &self.maintenance_queue
    }

    /// Notes that the broker has something to do here.
    pub fn schedule_maintenance(&self) {
        self.maintenance_queue.push(self.generation);
    }

    /// The bell of one side of a reader.
    pub fn notifier(&self, id: SubscriptionId, side: Side) -> Arc<Notifier> {
        let mut notifiers = self.notifiers.lock().unwrap_or_else(PoisonError::into_inner);
        notifiers.entry((id, side)).or_default().clone()
    }

    /// Wakes as many receivers as messages came to be on one side.
    pub fn notify(&self, id: SubscriptionId, side: Side, messages: usize) {
        if messages == 0 {
            return;
        }
        let notifiers = self.notifiers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(notifier) = notifiers.get(&(id, side)) {
            notifier.notify(messages);
        }
    }

    /// Wakes one receiver on each side that has messages and still waits. Another replica may have leased
    /// such a message without this one knowing, so nothing tells this one when the lease ends.
    pub fn renotify(&self) {
        let awaited: Vec<_> = {
            let notifiers = self.notifiers.lock().unwrap_or_else(PoisonError::into_inner);
            let awaited =
                notifiers.iter().filter(|(_, notifier)| notifier.waiters.load(Relaxed) > 0);
            awaited.map(|(key, notifier)| (*key, notifier.clone())).collect()
        };
        for ((id, side), notifier) in awaited {
            let has_messages = |stream: &mut Stream| match side {
                Side::Ready => stream.has_ready(id),
                Side::Dead => stream.counts(id).dead > 0,
            };
            if self.decide(has_messages) {
                // A receiver that gets a message wakes the next one.
                notifier.notify(1);
            }
        }
    }

    /// Wakes all receivers: the stream was closed, or its readers have changed.
    pub fn notify_all(&self) {
        let notifiers = self.notifiers.lock().unwrap_or_else(PoisonError::into_inner);
        for notifier in notifiers.values() {
            notifier.signal.notify_waiters();
        }
    }
}

impl Drop for StreamCell {
    fn drop(&mut self) {
        let usage = self.decide(|stream| memory_use(stream));
        self.budget.account(self.owner, usage, MemoryUse::default());
        self.active.cells().remove(&self.id);
    }
}
