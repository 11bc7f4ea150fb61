//! Atomic replacement of small files outside the store, such as secrets and client profiles.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// An I/O error, with the path that caused it.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {error}; check that the path is correct and writable")]
pub struct FileError {
    pub path: PathBuf,
    pub error: io::Error,
}

/// Replaces a file atomically and durably. Readers see either the old or the complete new contents,
/// even after a crash.
///
/// # Errors
/// Returns [`FileError`] if writing fails.
pub fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    write_and_rename(path, bytes, mode, File::sync_all)
}

/// Like [`replace_file`], but does not wait for the disk, so a power loss may empty the file.
///
/// # Errors
/// Returns [`FileError`] if writing fails.
pub fn replace_file_unsynced(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    write_and_rename(path, bytes, mode, |_| Ok(()))
}

/// Writes a temporary file and renames it to `path`. Calls `sync` on the file, then on its
/// directory.
fn write_and_rename(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    sync: fn(&File) -> io::Result<()>,
) -> Result<(), FileError> {
    let temp_path = path.with_extension("new");
    let result = (|| {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(mode)
            .open(&temp_path)?;
        file.write_all(bytes)?;
        sync(&file)?;

        fs::rename(&temp_path, path)?;
        // The parent of a bare file name is the empty path, which cannot be opened, so open `.`
        // beside the file.
        sync(&File::open(path.with_file_name("."))?)
    })();

    result
        .inspect_err(|_| drop(fs::remove_file(&temp_path)))
        .map_err(|error| FileError { path: path.to_owned(), error })
}
