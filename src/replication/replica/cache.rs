//! The streams in memory: loaded on first use, and evicted when there are many and they are idle.
//!
//! An evicted stream is as after a crash of the node: all that was decided is queued for the disk, in
//! order, and loading the stream again waits for that first. A stream is evicted only when nothing else
//! refers to its cell, so no receiver waits there and no operation uses it.

use super::stream_cell::StreamCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError};
use tertulia_base::ids::Generation;
use tokio::sync::OnceCell;

/// Streams considered for eviction when there is one too many.
const EVICTION_SCAN_MAX: usize = 8;

/// Holds a stream once it is loaded.
pub(crate) type CacheSlot = Arc<OnceCell<Arc<StreamCell>>>;

struct CachedStream {
    slot: CacheSlot,
    /// Used since it was last considered for eviction.
    is_used: bool,
}

#[derive(Default)]
struct CachedStreams {
    streams: BTreeMap<Generation, CachedStream>,
    /// The stream that was last considered for eviction; the next one in order follows.
    cursor: Option<Generation>,
    /// The greatest numbers that this node has drawn since its start for streams that were evicted or
    /// cleared. Bounded by the streams there are.
    last_sequences: BTreeMap<Generation, u64>,
}

/// The streams in memory: at most `max`, unless more are in use.
pub(crate) struct LoadedStreams {
    entries: Mutex<CachedStreams>,
    max: usize,
}

impl LoadedStreams {
    pub(crate) fn new(max: usize) -> Self {
        Self { entries: Mutex::default(), max }
    }

    /// The slot of a stream; if there is none, it is made when `may_create` allows it. A stream is not evicted
    /// while its slot or its cell is held.
    pub(crate) fn slot(
        &self,
        generation: Generation,
        may_create: impl FnOnce() -> bool,
    ) -> Option<CacheSlot> {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = entries.streams.get_mut(&generation) {
            entry.is_used = true;
            return Some(entry.slot.clone());
        }
        if !may_create() {
            return None;
        }
        let slot = CacheSlot::default();
        entries.streams.insert(generation, CachedStream { slot: slot.clone(), is_used: true });
        let evicted = entries.evict(self.max);
        update_gauge(entries.streams.len());
        drop(entries);
        // Outside of the lock: a long queue takes a while to drop.
        drop(evicted);
        Some(slot)
    }

    /// The greatest number that this node has drawn since its start for a stream that it had in memory
    /// before.
    pub(crate) fn last_sequence(&self, generation: Generation) -> u64 {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.last_sequences.get(&generation).copied().unwrap_or(0)
    }

    /// Remembers the numbers drawn for a stream whose rows are about to be removed. If one were drawn
    /// again, other replicas would take the new message for the old one [R10].
    pub(crate) fn save_last_sequence(&self, generation: Generation) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let cell = entries.streams.get(&generation).and_then(|entry| entry.slot.get().cloned());
        cell.into_iter().for_each(|cell| entries.record_sequence(&cell));
    }

    /// The stream, if it is loaded.
    pub(crate) fn get(&self, generation: Generation) -> Option<Arc<StreamCell>> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.streams.get(&generation)?.slot.get().cloned()
    }

    /// Whether another stream can be loaded without evicting one.
    pub(crate) fn has_capacity(&self) -> bool {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).streams.len() < self.max
    }

    /// All that are loaded.
    pub(crate) fn cells(&self) -> Vec<Arc<StreamCell>> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.streams.values().filter_map(|entry| entry.slot.get().cloned()).collect()
    }

    /// Forgets a stream whose data was dropped.
    pub(crate) fn forget(&self, generation: Generation) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.streams.remove(&generation);
        entries.last_sequences.remove(&generation);
        update_gauge(entries.streams.len());
    }
}

#[allow(clippy::cast_precision_loss, reason = "only used for a gauge")]
fn update_gauge(streams: usize) {
    metrics::gauge!("tertulia_streams_loaded").set(streams as f64);
}

impl CachedStreams {
    fn record_sequence(&mut self, cell: &StreamCell) {
        let sequence = cell.decide(|stream| stream.last_sequence());
        if sequence > 0 {
            self.last_sequences.insert(cell.generation, sequence);
        }
    }

    /// Evicts streams that are idle and were not used since they were last considered, until there are few
    /// enough or [`EVICTION_SCAN_MAX`] were considered.
    fn evict(&mut self, max: usize) -> Vec<StreamCell> {
        let mut evicted = Vec::new();
        for _ in 0..EVICTION_SCAN_MAX {
            if self.streams.len() <= max {
                break;
            }
            let start = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
            let next = self.streams.range((start, Bound::Unbounded)).next();
            let Some((&generation, _)) = next.or_else(|| self.streams.first_key_value()) else {
                break;
            };
            self.cursor = Some(generation);
            let Some(mut entry) = self.streams.remove(&generation) else { break };
            if std::mem::take(&mut entry.is_used) {
                self.streams.insert(generation, entry);
                continue;
            }
            match take_idle(entry.slot) {
                Ok(cell) => {
                    metrics::counter!("tertulia_stream_evictions_total").increment(1);
                    cell.iter().for_each(|cell| self.record_sequence(cell));
                    evicted.extend(cell);
                }
                Err(slot) => {
                    drop(self.streams.insert(generation, CachedStream { slot, is_used: false }))
                }
            }
        }
        evicted
    }
}

/// Takes the cell out of a slot if nothing else refers to either; else returns the slot as it was. Timers
/// hold weak references to cells, which are void from here on.
fn take_idle(slot: CacheSlot) -> Result<Option<StreamCell>, CacheSlot> {
    let Some(cell) = Arc::try_unwrap(slot)?.into_inner() else { return Ok(None) };
    Arc::try_unwrap(cell).map(Some).map_err(|cell| Arc::new(OnceCell::from(cell)))
}
