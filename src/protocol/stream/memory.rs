//! Estimates the memory that a stream holds outside its paged indexes.

use super::delay_queue::Deferral;
use super::reader::Reader;
use super::{Position, Stream};
use crate::crdt::dot::{Dot, KeyedId};
use tertulia_base::ids::RequesterId;
use tertulia_base::limits::STREAM_OVERHEAD_BYTES;

/// The number of the context's origins that are measured per decision, on average.
const ORIGINS_PER_DECISION: usize = 8;

/// What a stream counts toward the limits and metrics of its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUse {
    /// The memory that only unloading the stream would free. Filters and the fixed size of a topic's
    /// readers are left out, because they are charged to the subscribers.
    pub state_bytes: usize,
    /// The memory that [`Stream::shrink_windows`] would free, apart from payloads.
    pub window_bytes: usize,
    pub payload_bytes: usize,
    /// The number of messages with a delay, TTL, group or priority.
    pub delivery_meta: usize,
    pub dedup_keys: usize,
    /// The number of corrupt messages.
    pub corrupt: usize,
}

/// The last measurement of the context, which has an origin for each link into the stream.
#[derive(Debug, Default)]
pub(super) struct ContextSize {
    bytes: usize,
    remaining_uses: usize,
}

/// Returns the size of a B-tree with `len` entries. Inserting in order leaves its nodes half full.
pub(super) const fn tree_bytes<T>(len: usize) -> usize {
    2 * len * size_of::<T>()
}

impl Stream {
    /// Returns the stream's memory use, in amortized constant time.
    pub fn memory_use(&mut self) -> MemoryUse {
        match self.context_size.remaining_uses.checked_sub(1) {
            Some(remaining_uses) => self.context_size.remaining_uses = remaining_uses,
            None => {
                let remaining_uses = self.context.origins().count() / ORIGINS_PER_DECISION;
                self.context_size =
                    ContextSize { bytes: self.context.memory_bytes(), remaining_uses };
            }
        }
        let bytes = self.context_size.bytes
            + self.reader_resident_bytes()
            + self.deny_list.memory_bytes()
            + tree_bytes::<(KeyedId, super::key_conflicts::Admission)>(self.admitted.len())
            + tree_bytes::<Position>(self.corrupt.len());
        MemoryUse {
            state_bytes: STREAM_OVERHEAD_BYTES + bytes,
            window_bytes: self.window_bytes(),
            payload_bytes: self.payload_bytes(),
            delivery_meta: self.delivery_meta_count(),
            dedup_keys: self.dedup_key_count(),
            corrupt: self.corrupt_count(),
        }
    }

    /// Drops all but the first few positions from each window. They are read from disk again later.
    pub fn shrink_windows(&mut self) {
        self.readers.values_mut().for_each(|reader| reader.window.shrink());
    }
}

impl Reader {
    /// Returns the size of the collections that are neither paged nor a cache.
    pub(super) fn resident_bytes(&self) -> usize {
        self.purged.memory_bytes()
            + tree_bytes::<(Dot, Deferral)>(self.deferred.len())
            + tree_bytes::<(Dot, u64)>(self.postponed.len())
            + tree_bytes::<Position>(self.picked_dead.len())
            + tree_bytes::<(RequesterId, u64)>(self.withdrawn.len())
    }
}
