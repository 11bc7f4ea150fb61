//! Locates the parts of redb's leaf pages in a disk image, so that faults can target them.
//!
//! This deliberately shares no code with the store, whose parser is under test.

use common::fault_disk::split_image;
use std::ops::Range;
use tertulia_store::Table;

const PAGE_BYTES: usize = 4_096;
/// The type byte at the start of a leaf.
const LEAF: u8 = 1;
/// The bytes of a table's directory entry that say whether it has a root page, and then the low
/// byte of that page's number.
const ROOT_BYTES: Range<usize> = 9..11;

/// A row of a leaf. All ranges are offsets in the image.
pub struct Entry {
    /// The leaf's type, row count, and the end offsets of its keys and values.
    pub header: Range<usize>,
    pub key: Range<usize>,
    pub value: Range<usize>,
}

/// Returns the rows of all leaves in the tables file, including those of old versions of pages.
pub fn entries(image: &[u8]) -> Vec<Entry> {
    let [tables, journal] = split_image(image);
    let end = image.len() - journal.len();
    let pages = (end - tables.len()..end).step_by(PAGE_BYTES);
    pages.filter_map(|start| parse_leaf(&image[..end], start)).flatten().collect()
}

fn parse_leaf(image: &[u8], start: usize) -> Option<Vec<Entry>> {
    let (&[LEAF, _, low, high], rest) = image[start..].split_first_chunk()? else { return None };
    let count = usize::from(u16::from_le_bytes([low, high]));
    let ends = rest.as_chunks().0.get(..2 * count)?;
    let mut bounds = vec![start + 4 + size_of_val(ends)];
    bounds.extend(ends.iter().map(|end| start + u32::from_le_bytes(*end) as usize));
    let part = |index: usize| bounds[index]..bounds[index + 1];
    let entry = |row| Entry { header: start..bounds[0], key: part(row), value: part(count + row) };
    (bounds.is_sorted() && bounds[2 * count] <= image.len())
        .then(|| (0..count).map(entry).collect())
}

/// Returns the location of a table's root pointer in each version of the table directory.
pub fn root_pointers(image: &[u8], table: Table) -> Vec<Range<usize>> {
    let name = format!("{table:?}").to_lowercase();
    let is_table =
        |it: &Entry| image[it.key.clone()].iter().filter(|it| **it != b'_').eq(name.as_bytes());
    let values = entries(image).into_iter().filter(is_table).map(|entry| entry.value.start);
    values.map(|start| start + ROOT_BYTES.start..start + ROOT_BYTES.end).collect()
}
