//! Stores for tests, in this crate and others.

use super::{
    FileDisk, IndexRules, OpenError, OpenStore, RowOp, Store, StoreOptions, StoreSettings,
    SurvivingRows, Table,
};
use std::sync::Arc;
use tertulia_base::env::Disk;
use tertulia_base::format::FormatLevel;

/// The rules for arbitrary rows, under which nothing in a corrupt page is restored.
pub struct NoIndexes;

impl IndexRules for NoIndexes {
    fn is_stored(&self, _: &SurvivingRows, _: &[u8]) -> bool {
        false
    }

    fn pending_keys(&self, _: &SurvivingRows, _: &[u8]) -> Vec<Vec<u8>> {
        Vec::new()
    }
}

impl Store {
    /// Opens a store with [`NoIndexes`].
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(disk: Arc<dyn Disk>, settings: &StoreSettings) -> Result<OpenStore, OpenError> {
        Self::open_with(disk, settings, &NoIndexes)
    }
}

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
    let stamp = || RowOp::Put {
        table: Table::Node,
        key: b"stamp".to_vec().into(),
        tag: 1,
        bytes: vec![0].into(),
    };
    let options = StoreOptions { reserve_bytes: 0, stamp: Arc::new(move |_| stamp()) };
    open.start(&tertulia_base::env::SystemSpawn, options, 0)
}
