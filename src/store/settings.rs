//! The configuration of a store.

use tertulia_base::format::FormatLevel;

/// The `store.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreSettings {
    /// `store.cache_bytes`: the size of the page cache, at least 1 MiB.
    pub cache_bytes: usize,
    /// `store.segment_bytes`: the size of a journal segment, 1 to 64 MiB. It is fixed when the
    /// store is created.
    pub segment_bytes: u64,
    /// `store.reserve_bytes`: sends are rejected when free disk space falls below this. At least 32
    /// MiB.
    pub reserve_bytes: u64,
    /// The highest format level that the node supports. Only tests can change it.
    pub format_level_max: FormatLevel,
}
