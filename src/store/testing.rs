//! Stores for tests, in this crate and others.

use super::{FileDisk, RowOp, Store, StoreOptions, StoreSettings, Table};
use std::sync::Arc;
use tertulia_base::format::FormatLevel;

/// Returns test settings with segments so small that a few rows trigger a checkpoint.
pub fn small_settings() -> StoreSettings {
    StoreSettings {
        cache_bytes: 1 << 20,
        segment_bytes: 256 << 10,
        reserve_bytes: 0,
        format_level_max: FormatLevel::LATEST,
    }
}

/// Starts a test store in temporary files that disappear with its last handle.
pub fn scratch() -> Store {
    scratch_at(tempfile::tempdir().expect("failed to create a temporary directory").path())
}

/// Starts a test store in a directory that is empty or contains a closed store.
pub fn scratch_at(path: &std::path::Path) -> Store {
    let disk = FileDisk::open(path).expect("failed to open the store's files");
    let open = Store::open(Arc::new(disk), &small_settings()).expect("failed to open the store");
    let stamp =
        || RowOp::Put { table: Table::Node, key: b"stamp".to_vec(), tag: 1, bytes: vec![0] };
    let options = StoreOptions { reserve_bytes: 0, stamp: Arc::new(move |_| stamp()) };
    open.start(&tertulia_base::env::SystemSpawn, options, 0)
}
