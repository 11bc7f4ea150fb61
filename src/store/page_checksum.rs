//! The checksum of a redb page, which covers the page's address and length as well as its content.
//!
//! Values have their own checksums (`codec`), and a corrupt value should affect only its own row.
//! So a leaf with rows gets a second checksum over everything before its values: the row count, the
//! offsets and the keys. This is the only module that depends on redb's leaf format. If that format
//! changes, a corrupt value counts as a corrupt page.

use super::codec;
use super::record::PAGE_BYTES;
use std::ops::Range;

/// Size of an encoded [`PageChecksum`].
pub(super) const CHECKSUM_BYTES: usize = 16;
/// The type byte at the start of a leaf.
const LEAF: u8 = 1;
/// A chunk of zeros, used to find the unused tail of a page that is not a leaf with rows.
const ZEROS: [u8; 64] = [0; 64];

/// The checksum of the first `len` bytes of a page. A `len` of 0 matches nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PrefixChecksum {
    len: u32,
    crc: u32,
}

impl PrefixChecksum {
    fn compute(offset: u64, page: &[u8], len: usize) -> Self {
        let address = (u128::from(offset) << 64 | page.len() as u128).to_le_bytes();
        Self { len: len as u32, crc: crc32c::crc32c_append(crc32c::crc32c(&address), &page[..len]) }
    }

    fn matches(self, offset: u64, page: &[u8]) -> bool {
        let len = self.len as usize;
        (1..=page.len()).contains(&len) && Self::compute(offset, page, len) == self
    }
}

/// The checksums that a page is verified against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageChecksum {
    /// Covers all bytes in use.
    used: PrefixChecksum,
    /// Covers the bytes before the values, if the page is a leaf with rows.
    keys: PrefixChecksum,
}

impl PageChecksum {
    /// Computes the checksum of a page that is written at `offset`.
    pub(super) fn compute(offset: u64, page: &[u8]) -> Self {
        // redb's internal leaves, such as its table directory, have no checksummed values.
        let leaf = Leaf::parse(page).filter(|leaf| leaf.verify_rows().any(|is_intact| is_intact));
        if let Some(Leaf { keys_end, values_end, .. }) = leaf {
            let [used, keys] =
                [values_end, keys_end].map(|len| PrefixChecksum::compute(offset, page, len));
            return Self { used, keys };
        }
        let unused = page.rchunks_exact(ZEROS.len()).take_while(|chunk| **chunk == ZEROS).count();
        let used = (page.len() - unused * ZEROS.len()).max(1);
        Self { used: PrefixChecksum::compute(offset, page, used), keys: PrefixChecksum::default() }
    }

    /// Verifies a page that was read at `offset`, and returns whether redb may use it. A page is
    /// usable if it is intact or only its values are corrupt. The unused tail of a usable page is
    /// zeroed, because no checksum covers it.
    pub(super) fn verify(self, offset: u64, page: &mut [u8]) -> bool {
        // A stale version of a leaf may have the same keys, but all its rows are intact. Requiring
        // a corrupt row rules that case out.
        let has_corrupt_row = |leaf: Leaf| leaf.verify_rows().any(|is_intact| !is_intact);
        let is_usable = self.used.matches(offset, page)
            || (self.keys.matches(offset, page)
                && Leaf::parse(page).is_some_and(|leaf| {
                    leaf.values_end == self.used.len as usize && has_corrupt_row(leaf)
                }));
        if is_usable {
            page[self.used.len as usize..].fill(0);
        }
        is_usable
    }

    /// Undoes a single flipped bit before the values of a leaf. Leaves any other page unchanged.
    pub(super) fn correct_keys(self, offset: u64, page: &mut [u8]) {
        for bit in 0..(self.keys.len as usize).min(PAGE_BYTES).min(page.len()) * 8 {
            page[bit / 8] ^= 1 << (bit % 8);
            if self.keys.matches(offset, page) {
                return;
            }
            page[bit / 8] ^= 1 << (bit % 8);
        }
    }

    /// Encodes the length and CRC-32C of the used bytes, then those of the keys, each as four
    /// little-endian bytes.
    pub(super) fn to_bytes(self) -> [u8; CHECKSUM_BYTES] {
        let fields = [self.keys.crc, self.keys.len, self.used.crc, self.used.len];
        fields.into_iter().fold(0, |packed, field| packed << 32 | u128::from(field)).to_le_bytes()
    }

    pub(super) fn from_bytes(bytes: [u8; CHECKSUM_BYTES]) -> Self {
        let field = |index: u32| (u128::from_le_bytes(bytes) >> (32 * index)) as u32;
        let [used, keys] =
            [0, 2].map(|index| PrefixChecksum { len: field(index), crc: field(index + 1) });
        Self { used, keys }
    }
}

/// Returns the key of each row and the position of its value, if `block` looks like the start of a
/// leaf. Nothing is verified.
pub(super) fn leaf_rows(block: &[u8]) -> impl Iterator<Item = (&[u8], Range<usize>)> {
    Leaf::parse_header(block).into_iter().flat_map(|leaf| {
        (0..leaf.count).filter_map(move |row| {
            let value = leaf.start(leaf.count + row)?..leaf.start(leaf.count + row + 1)?;
            Some((leaf.item(row)?, value))
        })
    })
}

/// A redb leaf with variable-size keys and values. It consists of the type byte, a padding byte, a
/// two-byte row count, the four-byte end offsets of all keys and then of all values, the keys, and
/// the values.
#[derive(Clone, Copy)]
struct Leaf<'a> {
    page: &'a [u8],
    count: usize,
    keys_end: usize,
    values_end: usize,
}

impl<'a> Leaf<'a> {
    fn parse(page: &'a [u8]) -> Option<Self> {
        Self::parse_header(page)
            .filter(|leaf| leaf.keys_end <= leaf.values_end && leaf.values_end <= page.len())
    }

    fn parse_header(page: &'a [u8]) -> Option<Self> {
        let [LEAF, _, low, high] = *page.first_chunk::<4>()? else { return None };
        let count = usize::from(u16::from_le_bytes([low, high]));
        let leaf = Self { page, count, keys_end: 0, values_end: 0 };
        Some(Self { keys_end: leaf.start(count)?, values_end: leaf.start(2 * count)?, ..leaf })
    }

    /// Returns the start offset of an item. The keys are items `0..count`, and the values follow.
    fn start(self, item: usize) -> Option<usize> {
        if item == 0 {
            return Some(4 + 8 * self.count);
        }
        Some(u32::from_le_bytes(*self.page.get(4 * item..)?.first_chunk()?) as usize)
    }

    fn item(self, item: usize) -> Option<&'a [u8]> {
        self.page.get(self.start(item)?..self.start(item + 1)?)
    }

    /// Returns for each row whether its own checksum matches.
    fn verify_rows(self) -> impl Iterator<Item = bool> {
        let parse = move |row| codec::parse(self.item(row)?, self.item(self.count + row)?);
        (0..self.count).map(move |row| parse(row).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFFSET: u64 = 8_192;
    const KEYS_END: usize = 15;

    /// Builds a leaf with one row.
    fn leaf(value: &[u8; 5]) -> Vec<u8> {
        let mut page = [&[LEAF, 0, 1, 0, 15, 0, 0, 0, 25, 0, 0, 0][..], b"key", &[0; 10]].concat();
        codec::encode_into(&mut page[KEYS_END..], b"key", 1, value);
        page.resize(128, 0);
        page
    }

    #[test]
    fn checksum_covers_page_header_and_keys_but_not_values() {
        let page = leaf(b"value");
        let checksum = PageChecksum::from_bytes(PageChecksum::compute(OFFSET, &page).to_bytes());
        for bit in 0..page.len() * 8 {
            let mut flipped = page.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(checksum.verify(OFFSET, &mut flipped), bit / 8 >= KEYS_END, "bit {bit}");
        }
    }

    #[test]
    fn zeroed_moved_and_outdated_pages_are_rejected() {
        let checksum = PageChecksum::compute(OFFSET, &leaf(b"newer"));
        assert!(!checksum.verify(OFFSET, &mut [0; 128]));
        assert!(!checksum.verify(2 * OFFSET, &mut leaf(b"newer")));
        assert!(!checksum.verify(OFFSET, &mut leaf(b"older")));
        assert!(!PageChecksum::from_bytes([0; CHECKSUM_BYTES]).verify(OFFSET, &mut [0; 128]));
    }

    #[test]
    fn page_checksum_matches_golden_bytes() {
        let page = leaf(b"value");
        let address = [128, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0, 0, 0, 0, 0];
        let crc = |len: usize| crc32c::crc32c(&[&address, &page[..len]].concat()).to_le_bytes();
        let golden = [[25, 0, 0, 0], crc(25), [15, 0, 0, 0], crc(15)].concat();
        assert_eq!(PageChecksum::compute(OFFSET, &page).to_bytes()[..], golden);
    }
}
