//! Errors when opening a store.

use std::io;
use thiserror::Error;

/// Why a store cannot be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// A later version of the program wrote it.
    #[error(
        "the store has schema {found}, newer than {supported}; start the version that wrote it"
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
    #[error("this is no store of Tertulia ({0}); set the data directory to the right one")]
    NotAStore(String),
    /// Its two files do not belong together.
    #[error("the store is incomplete: {0}; put its whole folder back, or move that away")]
    Incomplete(&'static str),
    /// It is a store whose insides are broken.
    #[error(
        "the store is damaged ({0}); restore a copy, or move it away and start with an empty one"
    )]
    Corrupt(String),
    /// The disk failed.
    #[error("the disk failed: {0}; read the kernel's log, and mount the file system anew")]
    Disk(#[from] io::Error),
}
