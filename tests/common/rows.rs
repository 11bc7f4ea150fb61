//! Locates rows in a store's files so that tests can corrupt them.

use super::fault_disk::{FaultDisk, SMALL_STORE, join_image, split_image};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use tertulia_base::format::FormatLevel;
use tertulia_store::{FileDisk, Row, Store, StoreSettings, Table};

/// Maximum number of rows per table that are candidates for corruption.
const ROWS_MAX: usize = 1_000;

/// Reads the image of the store in a directory.
pub fn read_store(dir: &Path) -> Vec<u8> {
    let [tables, journal] = FileDisk::FILES.map(|name| std::fs::read(dir.join(name)).unwrap());
    join_image([&tables, &journal])
}

/// Writes an image to a directory, replacing any existing store.
pub fn write_store(dir: &Path, image: &[u8]) {
    std::fs::create_dir_all(dir).unwrap();
    for (name, bytes) in FileDisk::FILES.iter().zip(split_image(image)) {
        std::fs::write(dir.join(name), bytes).unwrap();
    }
}

/// Returns the first intact rows of a table in their on-disk encoding, or no rows if the store
/// cannot be opened.
pub fn stored_rows(image: &[u8], table: Table) -> Vec<Vec<u8>> {
    let copy = Arc::new(FaultDisk::with_image(image.to_vec()));
    let settings = StoreSettings { format_level_max: FormatLevel::TEST, ..SMALL_STORE };
    let Ok(store) = Store::open(copy, &settings) else { return Vec::new() };
    let rows = store.scan(table, Bound::Unbounded, Bound::Unbounded, ROWS_MAX);
    let encode_intact = |(key, row): (Vec<u8>, Result<Row, _>)| Some(encode_row(&key, &row.ok()?));
    rows.unwrap_or_default().into_iter().filter_map(encode_intact).collect()
}

/// Encodes a row as on disk: the tag, a checksum of the tag, key and value, and the value.
fn encode_row(key: &[u8], Row { tag, bytes }: &Row) -> Vec<u8> {
    let checksum = crc32c::crc32c(&[&[*tag][..], key, bytes].concat()).to_le_bytes();
    [&[*tag][..], &checksum, bytes].concat()
}

/// Returns every offset at which a row occurs. There can be several, because old copies of pages
/// remain in the file.
pub fn find_row_offsets(image: &[u8], row: &[u8]) -> Vec<usize> {
    (0..image.len())
        .filter(|offset| image[*offset] == row[0] && image[*offset..].starts_with(row))
        .collect()
}
