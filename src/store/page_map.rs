//! Tracks the pages that redb may have in its cache, which are those that this process has read or
//! written.

use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Block {
    Unknown,
    /// The first block of a page.
    Start,
    /// A later block of the same page.
    Continuation,
}

/// A set of pages, as ranges of block numbers. Uses one byte per block of the file.
#[derive(Debug, Default)]
pub(super) struct PageMap(Vec<Block>);

impl PageMap {
    /// Adds a page and removes any pages that it overlaps.
    pub(super) fn insert(&mut self, page: Range<usize>) {
        if self.0.len() < page.end {
            self.0.resize(page.end, Block::Unknown);
        }
        let overlapped = self.start_of(page.start)..self.end_of(page.end - 1);
        self.0[overlapped].fill(Block::Unknown);
        self.0[page.clone()].fill(Block::Continuation);
        self.0[page.start] = Block::Start;
    }

    /// Removes the pages that extend beyond the first `blocks` blocks.
    pub(super) fn truncate(&mut self, blocks: usize) {
        if blocks < self.0.len() {
            self.0.truncate(self.start_of(blocks));
        }
    }

    /// Returns the first page that starts at or after `from`.
    pub(super) fn next(&self, from: usize) -> Option<Range<usize>> {
        let start = from + self.0.get(from..)?.iter().position(|it| *it == Block::Start)?;
        Some(start..self.end_of(start))
    }

    fn start_of(&self, block: usize) -> usize {
        self.0[..=block].iter().rposition(|it| *it != Block::Continuation).unwrap_or(0)
    }

    fn end_of(&self, block: usize) -> usize {
        block + 1 + self.0[block + 1..].iter().take_while(|it| **it == Block::Continuation).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pages(map: &PageMap) -> Vec<Range<usize>> {
        std::iter::successors(map.next(0), |page| map.next(page.end)).collect()
    }

    #[test]
    fn insert_replaces_overlapping_pages() {
        let mut map = PageMap::default();
        [1..2, 2..6, 6..8, 9..10, 10..12].into_iter().for_each(|page| map.insert(page));
        map.insert(5..7);
        assert_eq!(pages(&map), [1..2, 5..7, 9..10, 10..12]);
        map.truncate(11);
        assert_eq!(pages(&map), [1..2, 5..7, 9..10]);
    }
}
