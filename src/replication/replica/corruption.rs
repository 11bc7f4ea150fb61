//! Streams whose rows on this node's disk cannot be read.
//!
//! A replica has to remember which leases it has granted, and what is settled. One that has lost a part of
//! that neither votes on the stream nor answers questions about it, as if it were down [R8]. It keeps what
//! is intact, pulls the rest from the other replicas, and takes part again (`repair::resync`).

use super::Replica;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_base::clock::Clock;
use tertulia_base::ids::Generation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::membership::Health;
use tertulia_store::{ReadError, RowOp, Store, Table, WriteClass};
use tokio_util::sync::CancellationToken;

/// Prefix of the keys in [`Table::Node`] that name streams which are being copied anew. The stream's
/// generation follows.
const KEY_PREFIX: &[u8] = b"damaged/";
/// The end of the range of these keys.
const KEYS_END: &[u8] = b"damaged0";
/// The only format so far: no bytes.
const FORMAT: u8 = 1;
/// More than the streams that there can be.
const STREAMS_MAX: usize = 1 << 20;

/// How far a damaged stream has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Its rows are as they were found.
    Unreadable,
    /// Its intact rows are consistent again, since that time (boottime, ms).
    Salvaged(u64),
}

/// The streams that are damaged here. Bounded by the streams there are.
#[derive(Debug, Default)]
pub struct CorruptionTracker {
    streams: Mutex<BTreeMap<Generation, Stage>>,
    /// Their number, readable without the lock: every operation checks it, and it is mostly 0.
    count: AtomicUsize,
    /// How many other streams this node has to copy after a change of the layout, as operators see it.
    replicas_pending: AtomicU64,
    /// Whether the only copy of a stream has lost rows since the node started.
    has_lost_data: AtomicBool,
    /// Streams that the scrubber's current pass has not read yet.
    scrub_remaining: AtomicU64,
    /// The end of the scrubber's last pass, Unix time in ms; 0: there was none.
    last_scrub_ms: AtomicU64,
    /// Cancelled when there is damage that only a start repairs.
    restart: CancellationToken,
}

fn marker_key(stream: Generation) -> Vec<u8> {
    [KEY_PREFIX, &stream.0[..]].concat()
}

/// The write that marks a stream's rows as incomplete. A stream that is loaded from half of its rows may
/// look as if everything were settled.
pub(crate) fn marker_op(stream: Generation) -> RowOp {
    RowOp::Put { table: Table::Node, key: marker_key(stream), tag: FORMAT, bytes: Vec::new() }
}

impl CorruptionTracker {
    /// Finds the streams that were being removed or copied when the node ended. Their repair
    /// starts over.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn open(store: &Store) -> Result<Arc<Self>, ReadError> {
        let (from, to) = (Bound::Included(KEY_PREFIX), Bound::Excluded(KEYS_END));
        let rows = store.scan(Table::Node, from, to, STREAMS_MAX)?;
        let stream = |key: &[u8]| Some(Generation(key.strip_prefix(KEY_PREFIX)?.try_into().ok()?));
        let streams = rows.iter().filter_map(|(key, _)| stream(key));
        let streams: BTreeMap<Generation, Stage> =
            streams.map(|stream| (stream, Stage::Unreadable)).collect();
        let count = AtomicUsize::new(streams.len());
        Ok(Arc::new(Self { streams: Mutex::new(streams), count, ..Self::default() }))
    }

    /// Notes streams that lost rows while the store was opened. Returns the writes that make this durable.
    #[must_use]
    pub fn record_lost(&self, streams: &[Generation]) -> Vec<RowOp> {
        for stream in streams {
            self.mark_unreadable(*stream);
        }
        streams.iter().copied().map(marker_op).collect()
    }

    fn update<T>(&self, update: impl FnOnce(&mut BTreeMap<Generation, Stage>) -> T) -> T {
        let mut streams: MutexGuard<'_, _> =
            self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        let result = update(&mut streams);
        self.count.store(streams.len(), Ordering::Release);
        result
    }

    /// What is wrong with this node; `store` is its store.
    #[must_use]
    pub fn health(&self, store: &Store) -> Health {
        Health {
            is_disk_full: store.is_full(),
            is_disk_low: store.is_low(),
            had_corrupt_metadata: store.had_corrupt_metadata()
                || self.has_lost_data.load(Ordering::Relaxed),
            scrub_remaining: self.scrub_remaining.load(Ordering::Relaxed),
            last_scrub_ms: self.last_scrub_ms.load(Ordering::Relaxed),
            corrupt_streams: self.len() as u64,
            replicas_pending: self.replicas_pending.load(Ordering::Relaxed),
            ..Health::default()
        }
    }

    /// Sets how many streams this node still has to copy.
    pub fn set_replicas_pending(&self, count: usize) {
        self.replicas_pending.store(count as u64, Ordering::Relaxed);
    }

    pub(crate) fn set_scrub_remaining(&self, streams: usize) {
        self.scrub_remaining.store(streams as u64, Ordering::Relaxed);
    }

    pub(crate) fn set_last_scrub(&self, wall_ms: u64) {
        self.last_scrub_ms.store(wall_ms, Ordering::Relaxed);
    }

    /// Keeps a loss that cannot be repaired in the node's health, until it restarts.
    pub(crate) fn report_loss(&self) {
        self.has_lost_data.store(true, Ordering::Relaxed);
    }

    pub(crate) fn request_restart(&self) {
        self.restart.cancel();
    }

    /// Returns when the node has found damage that only a start repairs.
    pub async fn restart_requested(&self) {
        self.restart.cancelled().await;
    }

    /// The damaged streams.
    #[must_use]
    pub fn streams(&self) -> Vec<Generation> {
        self.stages().into_iter().map(|(stream, _)| stream).collect()
    }

    /// How many streams are damaged.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Whether no stream is damaged.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether a stream is damaged.
    #[must_use]
    pub fn contains(&self, stream: Generation) -> bool {
        !self.is_empty() && self.update(|streams| streams.contains_key(&stream))
    }

    /// Whether the rows of a stream are known to be unreadable.
    pub(crate) fn is_unreadable(&self, stream: Generation) -> bool {
        let is_unreadable =
            |streams: &mut BTreeMap<_, _>| streams.get(&stream) == Some(&Stage::Unreadable);
        !self.is_empty() && self.update(is_unreadable)
    }

    /// Notes a damaged stream; `false` when it was already noted as unreadable.
    pub(crate) fn mark_unreadable(&self, stream: Generation) -> bool {
        self.update(|streams| streams.insert(stream, Stage::Unreadable)) != Some(Stage::Unreadable)
    }

    /// Notes that a stream's rows can be loaded again. It still does not vote.
    pub(crate) fn mark_salvaged(&self, stream: Generation, clock: &dyn Clock) {
        self.update(|streams| streams.insert(stream, Stage::Salvaged(clock.boottime_ms())));
    }

    pub(crate) fn remove(&self, stream: Generation) {
        self.update(|streams| streams.remove(&stream));
    }

    /// Notes that a stream is copied; `false`: a read has failed since it was salvaged, so it stays damaged.
    pub(crate) fn finish_repair(&self, stream: Generation) -> bool {
        self.update(|streams| {
            let is_repaired = streams.get(&stream) != Some(&Stage::Unreadable);
            if is_repaired {
                streams.remove(&stream);
            }
            is_repaired
        })
    }

    pub(crate) fn stages(&self) -> Vec<(Generation, Stage)> {
        self.update(|streams| streams.iter().map(|(stream, stage)| (*stream, *stage)).collect())
    }
}

impl Replica {
    /// The streams that are damaged here.
    #[must_use]
    pub fn corruption(&self) -> &CorruptionTracker {
        &self.deps.corruption
    }

    /// Whether this replica still has all that it has voted for in a stream.
    #[must_use]
    pub fn is_healthy(&self, stream: Generation) -> bool {
        !rule_on(Rule::CorruptReplicasDoNotVote) || !self.deps.corruption.contains(stream)
    }

    /// Whether the removal of a stream's rows has begun here, and was not brought to its end.
    pub(crate) fn has_corruption_marker(&self, stream: Generation) -> bool {
        // A mark that cannot be read counts as there.
        !matches!(self.store().get(Table::Node, &marker_key(stream)), Ok(None))
    }

    /// Removes the mark of a stream whose removal has come to its end.
    pub(crate) async fn clear_corruption_marker(
        &self,
        stream: Generation,
    ) -> Result<(), &'static str> {
        self.write(RowOp::Delete { table: Table::Node, key: marker_key(stream) }).await
    }

    pub(crate) async fn write(&self, op: RowOp) -> Result<(), &'static str> {
        let admission = self.store().admit(WriteClass::Reserve, op.bytes());
        let admission = admission.map_err(|_| "too many pending writes")?;
        let result = self.store().submit(admission, vec![op]).await;
        result.map(drop).map_err(|_| "the store has failed")
    }
}
