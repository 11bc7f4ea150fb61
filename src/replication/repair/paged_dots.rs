//! A set of dots that may be larger than the memory.
use parking_lot::Mutex;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::paging::{Paged, PagedMap, Pager};

/// Maps the first dot of each block of 64 sequence numbers to a bit mask. A keyed dot has a block of
/// its own. The lock lets lookups evict pages.
pub(super) struct PagedDots(Mutex<PagedMap<Dot, u64>>);

fn locate(dot: Dot) -> (Dot, u64) {
    dot.origin().map_or((dot, 1), |(origin, seq)| (origin.dot(seq - seq % 64), 1 << (seq % 64)))
}

impl PagedDots {
    pub(super) fn new(pager: &Pager) -> Self {
        Self(Mutex::new(PagedMap::new(pager)))
    }

    fn mask(&self, block: Dot) -> u64 {
        let mut blocks = self.0.lock();
        blocks.trim();
        blocks.get(&block).copied().unwrap_or(0)
    }

    pub(super) fn contains(&self, dot: Dot) -> bool {
        let (block, bit) = locate(dot);
        self.mask(block) & bit != 0
    }

    pub(super) fn insert(&mut self, dot: Dot) {
        let (block, bit) = locate(dot);
        let mask = self.mask(block) | bit;
        self.0.get_mut().insert(block, mask);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the number of dots that are in none of `others`, which must not include this set.
    pub(super) fn count_except(&self, others: &[&Self]) -> u64 {
        let rest = |(block, mask): (Dot, u64)| {
            others.iter().fold(mask, |mask, other| mask & !other.mask(block))
        };
        self.0.lock().iter().map(rest).map(|mask| u64::from(mask.count_ones())).sum()
    }

    /// Copies the sequenced and derived dots into memory.
    pub(super) fn numbered(&self) -> DotSet {
        let mut dots = DotSet::new();
        for (block, mask) in self.0.lock().iter() {
            let Some((origin, first)) = block.origin() else { continue };
            for index in (0..64).filter(|index| mask & (1 << index) != 0) {
                dots.insert(origin.dot(first + index));
            }
        }
        dots
    }
}
