//! Errors when opening a store.

use std::io;
use tertulia_base::format::UnsupportedLevel;
use thiserror::Error;

/// The ways in which opening a store can fail.
#[derive(Debug, Error)]
pub enum OpenError {
    /// A newer release wrote the store.
    #[error("the data directory {0}")]
    UnsupportedLevel(UnsupportedLevel),
    /// A development build wrote the store, in a format that no release reads.
    #[error(
        "the store was written by a development build before version 0.2; move or delete the data directory to start over"
    )]
    PreRelease,
    /// The files are not a Tertulia store.
    #[error("not a Tertulia store ({0}); check that data_dir points to the right directory")]
    NotAStore(String),
    /// The tables file and the journal do not belong together.
    #[error(
        "the store is incomplete: {0}; restore its entire directory, or move the directory aside"
    )]
    Incomplete(&'static str),
    /// The store's contents are corrupt.
    #[error(
        "the store is corrupt ({0}); restore a backup, or move it aside and start with an empty store"
    )]
    Corrupt(String),
    /// The disk keeps returning errors for data without which the store cannot open.
    #[error(
        "part of the store is unreadable ({0}); check the disk, then restore a backup or copy the data directory with ddrescue"
    )]
    Unreadable(io::Error),
    #[error("disk I/O failed: {0}; check the kernel log and remount the file system")]
    Disk(#[from] io::Error),
}
