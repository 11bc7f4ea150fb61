//! One stream in memory: its state behind a short lock, and the receivers that wait for its messages.

use super::closings::Closings;
use super::missed::Missed;
use super::routes::Routes;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::limits::{self, OPERATION_TIME};
use tertulia_base::shares::Ledger;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::stream::{Place, Stream};
use tokio::sync::Notify;

/// What all streams together keep in memory, to bound and to measure it.
#[derive(Debug)]
pub struct MemoryBudget {
    payload_bytes: AtomicUsize,
    /// By the owners of the streams.
    marks: Mutex<Ledger<UserId>>,
    holes: AtomicUsize,
    keys: AtomicUsize,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        let [payload_bytes, holes, keys] = Default::default();
        Self { payload_bytes, marks: Mutex::new(Ledger::new(limits::MARKS_MAX)), holes, keys }
    }
}

/// The share of one stream: bytes of payloads, marks, holes, and remembered keys.
type MemoryUse = (usize, usize, usize, usize);

fn memory_use(stream: &Stream) -> MemoryUse {
    (stream.payload_bytes(), stream.marks(), stream.count_holes(), stream.remembered_keys())
}

impl MemoryBudget {
    /// Whether another payload may be kept.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.payload_bytes.load(Relaxed) < limits::PAYLOAD_CACHE_BYTES_MAX
    }

    fn marks(&self) -> MutexGuard<'_, Ledger<UserId>> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Messages that are here and do not open.
    pub(crate) fn holes(&self) -> usize {
        self.holes.load(Relaxed)
    }

    fn account(&self, owner: UserId, before: MemoryUse, after: MemoryUse) {
        if let Some(used) = shift(&self.payload_bytes, before.0, after.0) {
            metrics::gauge!("tertulia_payload_cache_bytes").set(used);
        }
        if before.1 != after.1 {
            let mut marks = self.marks();
            marks.resize(owner, before.1, after.1);
            metrics::gauge!("tertulia_marks").set(marks.total() as f64);
        }
        if let Some(used) = shift(&self.holes, before.2, after.2) {
            metrics::gauge!("tertulia_holes").set(used);
        }
        if let Some(used) = shift(&self.keys, before.3, after.3) {
            metrics::gauge!("tertulia_remembered_keys").set(used);
        }
    }
}

/// Moves a sum along with one of its parts; returns the sum when it changed.
#[allow(clippy::cast_precision_loss, reason = "for a gauge")]
fn shift(sum: &AtomicUsize, before: usize, after: usize) -> Option<f64> {
    match after.cmp(&before) {
        Ordering::Equal => None,
        Ordering::Greater => {
            Some((sum.fetch_add(after - before, Relaxed) + (after - before)) as f64)
        }
        Ordering::Less => Some((sum.fetch_sub(before - after, Relaxed) - (before - after)) as f64),
    }
}

/// Streams in which the broker has work left: messages to drop or to move to the dead letters, rows of a
/// purge to remove. Bounded by the streams there are.
#[derive(Debug, Default)]
pub struct LeftOver {
    streams: Mutex<BTreeSet<Generation>>,
    /// Notified when a stream is noted.
    pub news: Notify,
}

impl LeftOver {
    /// Notes a stream.
    pub fn note(&self, stream: Generation) {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        if streams.insert(stream) {
            self.news.notify_one();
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
pub struct UsedCells {
    cells: Mutex<BTreeSet<CellId>>,
    made: AtomicU64,
}

/// A stream, and a number that tells its cells apart: one that was dropped from memory may still be held.
type CellId = (Generation, u64);

impl UsedCells {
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
pub struct Bell {
    /// Notified once per message that came to be on this side.
    pub news: Notify,
    /// Receivers that may be waiting.
    pub waiting: AtomicUsize,
    /// Held while one receiver reads messages from the disk; the others wait for what it finds.
    pub refilling: tokio::sync::Mutex<()>,
}

impl Bell {
    fn ring(&self, messages: usize) {
        for _ in 0..messages.min(self.waiting.load(Relaxed)) {
            self.news.notify_one();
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
    is_used: AtomicBool,
    used: Arc<UsedCells>,
    id: CellId,
    budget: Arc<MemoryBudget>,
    left_over: Arc<LeftOver>,
    bells: Mutex<BTreeMap<(SubscriptionId, Side), Arc<Bell>>>,
    /// When the last successful comparison with a read quorum of the replicas began; held while one runs.
    pub(crate) confirmed: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// When a read quorum was last asked for its subscription sets; held while one is asked.
    pub(crate) set_confirmed: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// When another replica was last asked for its leases; held while one is asked.
    pub(crate) leases_learned: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// Held while messages move to the dead letters: two rounds at once would deny each other the leases.
    pub(crate) burying: tokio::sync::Mutex<()>,
    /// For each new subscription, up to where this node has given it the messages that are older than it.
    adopted: Mutex<BTreeMap<SubscriptionId, Place>>,
    /// The filters of the subscription set that the last publish was matched against.
    routes: Mutex<Option<Arc<Routes>>>,
    /// Messages that were missing here at the last comparisons.
    pub(crate) missed: Mutex<Missed>,
    /// When its context was last made smaller.
    pub(crate) closings: Closings,
    /// The holes when `lasting_holes` last looked, and when that was.
    holed: Mutex<Option<(tokio::time::Instant, DotSet)>>,
}

impl StreamCell {
    /// For each new subscription, up to where this node has given it the messages that are older than it.
    pub(crate) fn adopted(&self) -> MutexGuard<'_, BTreeMap<SubscriptionId, Place>> {
        self.adopted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A cell around a loaded stream.
    #[must_use]
    pub fn new(
        generation: Generation,
        owner: UserId,
        stream: Stream,
        budget: Arc<MemoryBudget>,
        left_over: Arc<LeftOver>,
        used: Arc<UsedCells>,
    ) -> Self {
        budget.account(owner, MemoryUse::default(), memory_use(&stream));
        let id = (generation, used.made.fetch_add(1, Relaxed));
        used.cells().insert(id);
        let (state, bells) = (Mutex::new(stream), Mutex::default());
        Self {
            generation,
            owner,
            state,
            is_used: AtomicBool::new(true),
            used,
            id,
            budget,
            left_over,
            bells,
            confirmed: tokio::sync::Mutex::default(),
            set_confirmed: tokio::sync::Mutex::default(),
            leases_learned: tokio::sync::Mutex::default(),
            burying: tokio::sync::Mutex::default(),
            adopted: Mutex::default(),
            routes: Mutex::default(),
            missed: Mutex::default(),
            closings: Closings::default(),
            holed: Mutex::default(),
        }
    }

    /// Messages that have not opened for longer than any operation takes: copies that were on their way to
    /// other replicas when the damage was found have arrived by now.
    pub(crate) fn lasting_holes(&self) -> DotSet {
        let holes = self.decide(|stream| stream.holes());
        let mut last = self.holed.lock().unwrap_or_else(PoisonError::into_inner);
        let lasting = match &*last {
            Some((at, _)) if at.elapsed() < OPERATION_TIME => return DotSet::new(),
            Some((_, before)) => before.intersection(&holes),
            None => DotSet::new(),
        };
        *last = (!holes.is_empty()).then(|| (tokio::time::Instant::now(), holes));
        lasting
    }

    /// The filters of the topic's subscriptions. They are compiled once for each set.
    pub fn routes(&self) -> Arc<Routes> {
        let set = self.decide(|stream| stream.set().clone());
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        routes.take_if(|routes| !Arc::ptr_eq(routes.set(), &set));
        routes.get_or_insert_with(|| Arc::new(Routes::of(set))).clone()
    }

    /// Whether the times and the group of another message may be kept.
    #[must_use]
    pub fn has_room_for_marks(&self) -> bool {
        self.budget.marks().allows(self.owner, 1)
    }

    /// Whether a receiver waits for messages here.
    pub fn is_awaited(&self) -> bool {
        let bells = self.bells.lock().unwrap_or_else(PoisonError::into_inner);
        bells.values().any(|bell| bell.waiting.load(Relaxed) > 0)
    }

    /// How many receivers of a reader wait here.
    pub fn waiting(&self, id: SubscriptionId) -> usize {
        let bells = self.bells.lock().unwrap_or_else(PoisonError::into_inner);
        let of_reader = Side::ALL.into_iter().filter_map(|side| bells.get(&(id, side)));
        of_reader.map(|bell| bell.waiting.load(Relaxed)).sum()
    }

    /// Makes one decision on the state.
    pub fn decide<T>(&self, decide: impl FnOnce(&mut Stream) -> T) -> T {
        let mut stream = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.is_used.swap(true, Relaxed) {
            self.used.cells().insert(self.id);
        }
        let before = memory_use(&stream);
        let result = decide(&mut stream);
        let after = memory_use(&stream);
        if before != after {
            self.budget.account(self.owner, before, after);
        }
        result
    }

    /// Reads the state for statistics, without counting as a use. `count` may change nothing but statistics.
    pub(crate) fn count<T>(&self, count: impl FnOnce(&mut Stream) -> T) -> T {
        count(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether background work may find something to do here, or a receiver waits. If not, the cell leaves the
    /// [`UsedCells`] until its next decision.
    pub(super) fn needs_upkeep(&self) -> bool {
        let had_holes = self.holed.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        let stream = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_needed = had_holes || stream.needs_upkeep() || self.is_awaited();
        if !is_needed && self.is_used.swap(false, Relaxed) {
            self.used.cells().remove(&self.id);
        }
        is_needed
    }

    /// Handles what became due for any reader, and wakes receivers. Returns when something is due next.
    pub fn wake(&self, now_ms: u64) -> Option<u64> {
        let (news, doomed, next) = self.decide(|stream| {
            let mut news = Vec::new();
            let mut doomed = false;
            let is_topic = stream.is_topic();
            for id in stream.readers() {
                let dead = stream.counts(id).dead;
                let count = stream.wake(id, now_ms);
                news.push((id, Side::Ready, count));
                // A lease of a dead message ran out: it is among the dead again.
                let more = stream.counts(id).dead.saturating_sub(dead);
                news.push((id, Side::Dead, usize::try_from(more).unwrap_or(usize::MAX)));
                // Some readers of a topic are links: the broker has to forward their messages.
                doomed |= stream.has_doomed(id) || (is_topic && count > 0);
            }
            (news, doomed, stream.next_wake_ms())
        });
        for (id, side, count) in news {
            self.ring(id, side, count);
        }
        if doomed {
            self.left_over.note(self.generation);
        }
        next
    }

    /// The list of streams in which the broker has work left.
    pub fn left_over(&self) -> &Arc<LeftOver> {
        &self.left_over
    }

    /// Notes that the broker has something to do here.
    pub fn note_left_over(&self) {
        self.left_over.note(self.generation);
    }

    /// The bell of one side of a reader.
    pub fn bell(&self, id: SubscriptionId, side: Side) -> Arc<Bell> {
        let mut bells = self.bells.lock().unwrap_or_else(PoisonError::into_inner);
        bells.entry((id, side)).or_default().clone()
    }

    /// Wakes as many receivers as messages came to be on one side.
    pub fn ring(&self, id: SubscriptionId, side: Side, messages: usize) {
        if messages == 0 {
            return;
        }
        let bells = self.bells.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bell) = bells.get(&(id, side)) {
            bell.ring(messages);
        }
    }

    /// Wakes one receiver on each side that has messages and still waits. Another replica may have leased
    /// such a message without this one knowing, so nothing tells this one when the lease ends.
    pub fn remind(&self) {
        let awaited: Vec<_> = {
            let bells = self.bells.lock().unwrap_or_else(PoisonError::into_inner);
            let awaited = bells.iter().filter(|(_, bell)| bell.waiting.load(Relaxed) > 0);
            awaited.map(|(at, bell)| (*at, bell.clone())).collect()
        };
        for ((id, side), bell) in awaited {
            let has_some = |stream: &mut Stream| match side {
                Side::Ready => stream.has_ready(id),
                Side::Dead => stream.counts(id).dead > 0,
            };
            if self.decide(has_some) {
                // A receiver that gets a message wakes the next one.
                bell.ring(1);
            }
        }
    }

    /// Wakes all receivers: the stream was closed, or its readers have changed.
    pub fn ring_all(&self) {
        let bells = self.bells.lock().unwrap_or_else(PoisonError::into_inner);
        for bell in bells.values() {
            bell.news.notify_waiters();
        }
    }
}

impl Drop for StreamCell {
    fn drop(&mut self) {
        let used = self.decide(|stream| memory_use(stream));
        self.budget.account(self.owner, used, MemoryUse::default());
        self.used.cells().remove(&self.id);
    }
}
