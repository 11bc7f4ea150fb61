//! Scratch storage for the pages of indexes that do not fit in memory.

use serde::{Deserialize, Serialize};
use std::fmt::Debug;
use std::io;

/// Identifies a stored page and its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageId {
    /// The location of the page, as defined by its store.
    pub offset: u64,
    /// The size of the page, in bytes.
    pub len: u32,
    /// Kept apart from the page, so that it also detects a lost or misdirected write.
    pub checksum: u32,
}

/// Holds immutable pages for as long as the process runs. Its methods may block on the disk.
pub trait PageStore: Debug + Send + Sync {
    /// Stores a page, or returns `None` if that is not possible now.
    fn write(&self, bytes: &[u8]) -> Option<PageId>;

    /// Returns the bytes that were written.
    ///
    /// # Errors
    /// Returns an error if the page is unreadable or fails its checksum.
    fn read(&self, page: PageId) -> io::Result<Vec<u8>>;

    /// Releases a page, whose id must not be used again.
    fn free(&self, page: PageId);
}
