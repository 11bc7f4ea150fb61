//! The configuration of a store.

/// The settings `store.…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreSettings {
    /// `store.cache_bytes`: bytes of the page cache, at least 1 MiB.
    pub cache_bytes: usize,
    /// `store.segment_bytes`: bytes of one segment of the journal, 1 to 64 MiB. A store keeps the size that it was
    /// made with.
    pub segment_bytes: u64,
    /// `store.reserve_bytes`: bytes of free disk below which sends are refused, at least 32 MiB.
    pub reserve_bytes: u64,
}
