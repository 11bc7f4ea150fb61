//! Errors when opening a store.

use std::io;
use thiserror::Error;

/// Why a store cannot be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// A later version of the program wrote it.
    #[error(
        "the store has schema {found}, but this release supports only up to {supported}; start the version that wrote it"
    )]
    NewerSchema {
        /// The schema of the file.
        found: u32,
        /// The newest this program knows.
        supported: u32,
    },
    /// A development build wrote it, in a format that no release reads.
    #[error(
        "the store has schema {0}, from an older development build; move or delete the data directory to start over"
    )]
    OlderSchema(u32),
    /// It is no store.
    #[error("not a Tertulia store ({0}); check that data_dir points to the right directory")]
    NotAStore(String),
    /// Its two files do not belong together.
    #[error(
        "the store is incomplete: {0}; restore its entire directory, or move the directory aside"
    )]
    Incomplete(&'static str),
    /// It is a store whose insides are broken.
    #[error(
        "the store is corrupt ({0}); restore a backup, or move it aside and start with an empty store"
    )]
    Corrupt(String),
    /// The disk failed.
    #[error("disk I/O failed: {0}; check the kernel log and remount the file system")]
    Disk(#[from] io::Error),
}
