//! A slab allocator for the index file. Each chunk is divided into slots of one size, which take one
//! bit of memory each. Pages go to the lowest chunk with room, so that the others drain.

use std::collections::BTreeSet;

/// The unit in which the file takes and releases disk space, and the size of the largest page.
pub(super) const CHUNK_BYTES: u64 = 256 << 10;
const SLOT_BYTES_MIN: u64 = 64;

#[derive(Debug, Default)]
struct Chunk {
    slot_bytes: u64,
    page_count: u64,
    /// One bit per slot, which is set if the slot holds a page.
    bitmap: Box<[u64]>,
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    chunks: Vec<Chunk>,
    /// The slot size and number of each chunk that has both pages and free slots.
    partial: BTreeSet<(u64, usize)>,
    /// The chunks that have disk space, but no pages.
    empty: BTreeSet<usize>,
    /// The chunks that have no disk space.
    released: BTreeSet<usize>,
    /// The number of chunks that have pages.
    used_count: u64,
}

/// Rounds a length up to one of four sizes per power of two, which wastes at most a fifth of a slot.
fn slot_bytes_for(len: usize) -> u64 {
    let len = (len as u64).max(SLOT_BYTES_MIN);
    len.next_multiple_of(1 << (len.ilog2() - 2))
}

impl Slots {
    /// Returns the offset of a slot for at most [`CHUNK_BYTES`], or `None` if the file must
    /// [grow](Self::grow) first.
    pub(super) fn allocate(&mut self, len: usize) -> Option<u64> {
        let slot_bytes = slot_bytes_for(len);
        let number = match self.partial.range((slot_bytes, 0)..(slot_bytes + 1, 0)).next() {
            Some((_, number)) => *number,
            None => self.open_chunk(slot_bytes)?,
        };

        let chunk = &mut self.chunks[number];
        let word = chunk.bitmap.iter().take_while(|word| **word == u64::MAX).count();
        let bit = chunk.bitmap[word].trailing_ones();
        chunk.bitmap[word] |= 1 << bit;

        chunk.page_count += 1;
        if chunk.page_count == CHUNK_BYTES / slot_bytes {
            self.partial.remove(&(slot_bytes, number));
        }

        let slot = word as u64 * 64 + u64::from(bit);
        Some(number as u64 * CHUNK_BYTES + slot * slot_bytes)
    }

    fn open_chunk(&mut self, slot_bytes: u64) -> Option<usize> {
        let number = self.empty.pop_first()?;
        let bitmap = vec![0; (CHUNK_BYTES / slot_bytes).div_ceil(64) as usize].into();
        self.chunks[number] = Chunk { slot_bytes, page_count: 0, bitmap };
        self.partial.insert((slot_bytes, number));
        self.used_count += 1;
        Some(number)
    }

    /// Adds an empty chunk.
    pub(super) fn grow(&mut self) {
        let number = self.released.pop_first().unwrap_or_else(|| {
            self.chunks.push(Chunk::default());
            self.chunks.len() - 1
        });
        self.empty.insert(number);
    }

    pub(super) fn free(&mut self, offset: u64) {
        let number = (offset / CHUNK_BYTES) as usize;
        let chunk = &mut self.chunks[number];
        let slot = offset % CHUNK_BYTES / chunk.slot_bytes;
        let mask = 1 << (slot % 64);
        let word = &mut chunk.bitmap[(slot / 64) as usize];
        assert_ne!(*word & mask, 0, "an index page was freed twice");
        *word &= !mask;

        chunk.page_count -= 1;
        if chunk.page_count > 0 {
            self.partial.insert((chunk.slot_bytes, number));
        } else {
            self.partial.remove(&(chunk.slot_bytes, number));
            self.empty.insert(number);
            self.used_count -= 1;
        }
    }

    /// Returns the offset of an empty chunk, which gets no page until [`Self::finish_release`].
    pub(super) fn start_release(&mut self) -> Option<u64> {
        self.empty.pop_last().map(|number| number as u64 * CHUNK_BYTES)
    }

    pub(super) fn finish_release(&mut self, offset: u64, is_released: bool) {
        let chunks = if is_released { &mut self.released } else { &mut self.empty };
        chunks.insert((offset / CHUNK_BYTES) as usize);
    }

    /// Returns the size of the chunks that have pages.
    pub(super) fn used_bytes(&self) -> u64 {
        self.used_count * CHUNK_BYTES
    }

    /// Returns the size of the chunks that have disk space.
    pub(super) fn allocated_bytes(&self) -> u64 {
        (self.chunks.len() - self.released.len()) as u64 * CHUNK_BYTES
    }
}
