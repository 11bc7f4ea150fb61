//! Finds the rows of a store in its files, so that tests can damage them.

use super::fault_disk::{FaultDisk, SMALL_STORE, files_of, image_of};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use tertulia_store::{FileDisk, Row, Store, Table};

/// How many rows of a table are candidates for damage.
const ROWS_MAX: usize = 1_000;

/// The image of the store in a folder.
pub fn read_store(dir: &Path) -> Vec<u8> {
    let [tables, journal] = FileDisk::FILES.map(|name| std::fs::read(dir.join(name)).unwrap());
    image_of([&tables, &journal])
}

/// Puts an image into a folder, in the place of the store that may be there.
pub fn write_store(dir: &Path, image: &[u8]) {
    std::fs::create_dir_all(dir).unwrap();
    for (name, bytes) in FileDisk::FILES.iter().zip(files_of(image)) {
        std::fs::write(dir.join(name), bytes).unwrap();
    }
}

/// The first whole rows of a table, each as it lies in the file; none if the store does not open.
pub fn stored_rows(image: &[u8], table: Table) -> Vec<Vec<u8>> {
    let copy = Arc::new(FaultDisk::with_image(image.to_vec()));
    let Ok(store) = Store::open(copy, &SMALL_STORE) else { return Vec::new() };
    let rows = store.scan(table, Bound::Unbounded, Bound::Unbounded, ROWS_MAX);
    let encode_intact = |(key, row): (Vec<u8>, Result<Row, _>)| Some(encode_row(&key, &row.ok()?));
    rows.unwrap_or_default().into_iter().filter_map(encode_intact).collect()
}

/// A row as it lies in the file: its tag, a checksum over that, the key and the bytes, and the bytes.
fn encode_row(key: &[u8], Row { tag, bytes }: &Row) -> Vec<u8> {
    let checksum = crc32c::crc32c(&[&[*tag][..], key, bytes].concat()).to_le_bytes();
    [&[*tag][..], &checksum, bytes].concat()
}

/// Every offset at which the file has a row: the store leaves older copies of pages about.
pub fn offsets_of(image: &[u8], row: &[u8]) -> Vec<usize> {
    (0..image.len())
        .filter(|offset| image[*offset] == row[0] && image[*offset..].starts_with(row))
        .collect()
}
