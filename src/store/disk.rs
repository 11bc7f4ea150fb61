//! The store's files: the implementation for a real disk, and the wrapper through which the store
//! accesses any disk.

use super::ballast::Ballast;
use super::header::Header;
use super::record::PAGE_BYTES;
use super::{OpenError, paged_file};
use parking_lot::Mutex;
use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tertulia_base::env::{BallastFile, BlockFile, Disk, DiskSpace, ScratchFile};
use tertulia_base::format::FormatLevel;
use tertulia_base::os;
use tertulia_base::rules::{Rule, rule_on};
use thiserror::Error;

/// A store's directory on a real disk, locked against other processes while its files are in use.
///
/// The lock is advisory (`flock`), so it blocks a second node but not a tool that copies the files.
#[derive(Debug)]
pub struct FileDisk {
    tables: Arc<SystemFile>,
    journal: Arc<SystemFile>,
    ballast: Arc<SystemBallast>,
    scratch_path: PathBuf,
}

/// A file that is created on first use. It is unlinked at once, so that it cannot outlive the
/// process, end up in a backup, or be seen by another version.
#[derive(Debug)]
struct SystemScratch {
    path: PathBuf,
    file: Mutex<Option<Arc<File>>>,
}

/// The unit in which the operating system reports a file's allocated size.
const SECTOR_BYTES: u64 = 512;

/// The ballast file, or `None` if it could not be created, for example on a disk without free
/// inodes.
#[derive(Debug)]
struct SystemBallast(Option<File>);

#[derive(Debug)]
struct SystemFile {
    file: File,
    /// The store's directory and its parent, which are synced along with the first sync of either
    /// file. A new file's name is durable only once its directory is synced. The sync is deferred
    /// so that a node starts listening before it waits for the disk.
    unsynced_directories: Arc<Mutex<Vec<File>>>,
}

/// The ways in which opening the store's files can fail.
#[derive(Debug, Error)]
pub enum DiskOpenError {
    /// Another process holds the lock.
    #[error("{} is in use by another process; stop that process first", path.display())]
    Locked {
        /// The store's directory.
        path: PathBuf,
    },
    /// The operating system returned an error.
    #[error("cannot open {}: {source}", path.display())]
    Io {
        /// The store's directory.
        path: PathBuf,
        source: io::Error,
    },
}

impl FileDisk {
    /// The file names of the tables and the journal.
    pub const FILES: [&str; 2] = ["tables.redb", "journal"];
    /// The name of the file that only reserves disk space. A store is complete without it.
    pub const BALLAST: &str = "ballast";
    /// The name that a scratch file has while it is being created.
    pub(super) const SCRATCH: &str = "scratch";

    /// Opens and locks the files in `dir`. Creates the directory and files if they are missing,
    /// accessible only to their owner.
    ///
    /// # Errors
    /// Fails if another process holds the lock, or on an I/O error.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, DiskOpenError> {
        let path = dir.as_ref();
        let io_error = |source| DiskOpenError::Io { path: path.to_owned(), source };

        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(io_error(error));
            }
            _ => {}
        }

        let directories = [path, &path.join("..")]
            .map(File::open)
            .into_iter()
            .collect::<io::Result<_>>()
            .map_err(io_error)?;
        let directories = Arc::new(Mutex::new(directories));

        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let [tables, journal] = Self::FILES.map(|name| {
            let file = options.open(path.join(name)).map_err(io_error)?;
            match file.try_lock() {
                Ok(()) => {
                    Ok(Arc::new(SystemFile { file, unsynced_directories: directories.clone() }))
                }
                Err(TryLockError::WouldBlock) => {
                    Err(DiskOpenError::Locked { path: path.to_owned() })
                }
                Err(TryLockError::Error(source)) => Err(io_error(source)),
            }
        });
        let tables = tables?;
        let journal = journal?;

        let ballast = Arc::new(SystemBallast(options.open(path.join(Self::BALLAST)).ok()));
        let scratch_path = path.join(Self::SCRATCH);
        // Remove the file that a process leaves behind if it ends while creating it.
        let _ = std::fs::remove_file(&scratch_path);
        Ok(Self { tables, journal, ballast, scratch_path })
    }

    /// Checks that this binary can read the store in `dir`, if there is one. Unlike [`Self::open`], it
    /// creates, locks and writes nothing. It leaves a failing disk for [`crate::Store::open_with`] to
    /// report.
    ///
    /// # Errors
    /// Returns [`OpenError::Obsolete`] or [`OpenError::UnsupportedLevel`].
    pub fn check_format(dir: &Path) -> Result<(), OpenError> {
        let [tables, journal] = Self::FILES.map(|name| {
            let file = File::open(dir.join(name)).ok()?;
            Some(SystemFile { file, unsynced_directories: Arc::default() })
        });
        if tables.is_some_and(|tables| paged_file::is_obsolete(&tables)) {
            return Err(OpenError::Obsolete);
        }

        match journal.map(|journal| Header::read(&journal, FormatLevel::supported())) {
            Some(Err(error @ (OpenError::Obsolete | OpenError::UnsupportedLevel(_)))) => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the disk space used by the store in `dir`, excluding the ballast. The files are
    /// sparse, so their length may be greater.
    ///
    /// # Errors
    /// Fails if a file is missing, or on another I/O error.
    pub fn allocated_bytes(dir: &Path) -> io::Result<u64> {
        Self::FILES.iter().map(|name| Ok(dir.join(name).metadata()?.blocks() * SECTOR_BYTES)).sum()
    }
}

impl Disk for FileDisk {
    fn tables(&self) -> Arc<dyn BlockFile> {
        self.tables.clone()
    }

    fn journal(&self) -> Arc<dyn BlockFile> {
        self.journal.clone()
    }

    fn ballast(&self) -> Arc<dyn BallastFile> {
        self.ballast.clone()
    }

    fn scratch(&self) -> Arc<dyn ScratchFile> {
        Arc::new(SystemScratch { path: self.scratch_path.clone(), file: Mutex::default() })
    }

    fn space(&self) -> Option<DiskSpace> {
        let disk = rustix::fs::fstatvfs(&self.journal.file).ok()?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);

        Some(DiskSpace {
            total_bytes: to_bytes(disk.f_blocks),
            used_bytes: to_bytes(disk.f_blocks.saturating_sub(disk.f_bfree)),
            free_bytes: to_bytes(disk.f_bavail),
        })
    }
}

impl SystemScratch {
    fn file(&self) -> io::Result<Arc<File>> {
        let mut file = self.file.lock();
        if let Some(file) = &*file {
            return Ok(file.clone());
        }
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let created = options.open(&self.path)?;
        std::fs::remove_file(&self.path)?;
        Ok(file.insert(Arc::new(created)).clone())
    }
}

impl ScratchFile for SystemScratch {
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file()?.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file()?.write_all_at(bytes, offset)
    }

    fn discard(&self, offset: u64, len: u64) -> io::Result<()> {
        os::current().punch_hole(&*self.file()?, offset, len)
    }
}

impl BallastFile for SystemBallast {
    fn bytes(&self) -> io::Result<u64> {
        let metadata = self.0.as_ref().ok_or(io::ErrorKind::NotFound)?.metadata()?;
        // A copied file may be sparse, with its full length but no blocks.
        Ok(metadata.len().min(metadata.blocks() * SECTOR_BYTES))
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        let file = self.0.as_ref().ok_or(io::ErrorKind::NotFound)?;
        if bytes <= self.bytes()? {
            return file.set_len(bytes);
        }
        os::current().allocate(file, bytes)
    }
}

impl BlockFile for SystemFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn discard(&self, offset: u64, len: u64) -> io::Result<()> {
        os::current().punch_hole(&self.file, offset, len)
    }

    fn sync(&self) -> io::Result<()> {
        let mut directories = self.unsynced_directories.lock();
        directories.iter().try_for_each(File::sync_all)?;
        directories.clear();
        drop(directories);
        self.file.sync_data()
    }

    fn drop_cache(&self, range: Range<u64>) -> io::Result<()> {
        let Some(len) = NonZeroU64::new(range.end.saturating_sub(range.start)) else {
            return Ok(());
        };
        os::current().drop_cache(&self.file, range.start, len)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        os::current().prefetch(&self.file, offset, len);
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

/// Data counts as unreadable after this many consecutive failed reads.
const READ_ATTEMPTS: usize = 3;

/// Retries a failed read, so that a transient error does not start a repair.
pub(super) fn retry_read<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    (1..READ_ATTEMPTS).fold(read(), |result, _| result.or_else(|_| read()))
}

/// One of the store's two files. After an error in either file, both reject all
/// writes (FailedWritesAreFatal): the tables must not reference data that the journal may have
/// lost, and the journal must not overwrite data that the tables may still need.
#[derive(Clone, Debug)]
pub(super) struct GuardedFile {
    file: Arc<dyn BlockFile>,
    has_failed: Arc<AtomicBool>,
    /// Held during an fsync. Linux reports a lost write to only one of two concurrent calls, and
    /// the other would then confirm it (FailedWritesAreFatal).
    sync_lock: Arc<Mutex<()>>,
    pub(super) ballast: Arc<Ballast>,
}

impl GuardedFile {
    /// Returns the tables file and the journal file.
    pub(super) fn pair(disk: &dyn Disk, reserve_bytes: u64) -> [Self; 2] {
        let has_failed = Arc::<AtomicBool>::default();
        let ballast = Arc::new(Ballast::new(disk, reserve_bytes));
        let guarded = |file| Self {
            file,
            has_failed: has_failed.clone(),
            sync_lock: Arc::default(),
            ballast: ballast.clone(),
        };
        [disk.tables(), disk.journal()].map(guarded)
    }

    /// Makes all further writes to both files fail.
    pub(super) fn fail(&self) {
        self.has_failed.store(true, Ordering::Release);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    pub(super) fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    pub(super) fn prefetch(&self, offset: u64, len: u64) {
        self.file.prefetch(offset, len);
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.mutate(|_| self.write_unguarded(offset, bytes))
    }

    /// Writes to part of a page, and to the same part of the next page, which is its copy. The kernel
    /// reads a page before it changes part of it, so the write fails on a bad sector. In that case,
    /// the whole page is rewritten from its copy.
    pub(super) fn write_mirrored(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let in_page = offset % PAGE_BYTES as u64;
        let first = offset - in_page;
        let second = offset - in_page + PAGE_BYTES as u64;

        for (start, copy) in [(first, second), (second, first)] {
            self.mutate(|file| {
                let Err(error) = self.write_unguarded(start + in_page, bytes) else {
                    return Ok(());
                };

                let mut page = [0; PAGE_BYTES];
                if file.read(start, &mut page).is_ok() || file.read(copy, &mut page).is_err() {
                    return Err(error);
                }

                tracing::warn!(%error, offset = start, "rewriting an unreadable page from its copy");
                page[in_page as usize..][..bytes.len()].copy_from_slice(bytes);
                self.write_unguarded(start, &page)
            })?;
        }
        Ok(())
    }

    fn write_unguarded(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.ballast.retry_on_full(bytes.len(), || self.file.write(offset, bytes))
    }

    pub(super) fn set_len(&self, len: u64) -> io::Result<()> {
        self.mutate(|file| self.ballast.retry_on_full(0, || file.set_len(len)))
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        let _guard = self.sync_lock.lock();
        self.mutate(|file| file.sync())
    }

    /// Ensures that reads from `ranges` return only durable data, however the previous process
    /// exited. A killed process leaves unsynced writes. After a failed fsync, Linux still serves
    /// the unwritten pages from its cache, and no later fsync writes them (StartupDropsPageCache).
    pub(super) fn sync_and_drop_cache(
        &self,
        ranges: impl IntoIterator<Item = Range<u64>>,
    ) -> io::Result<()> {
        /// Extra bytes to drop on each side of a range. The page cache holds pages in groups of up
        /// to 2 MiB, and does not drop a group that extends beyond the range.
        const MARGIN_BYTES: u64 = 2 << 20;
        self.sync()?;
        for Range { start, end } in
            ranges.into_iter().filter(|_| rule_on(Rule::StartupDropsPageCache))
        {
            self.file.drop_cache(start.saturating_sub(MARGIN_BYTES)..end + MARGIN_BYTES)?;
        }
        Ok(())
    }

    /// Frees the blocks of a range, and returns whether that succeeded. On failure they stay
    /// allocated for the next write to that range.
    pub(super) fn discard(&self, offset: u64, len: u64) -> bool {
        let result = self.file.discard(offset, len);
        if let Err(error) = &result {
            tracing::debug!(%error, "failed to discard part of the journal");
        }
        result.is_ok()
    }

    fn mutate(&self, work: impl FnOnce(&dyn BlockFile) -> io::Result<()>) -> io::Result<()> {
        if self.has_failed() {
            return Err(io::Error::other("writes are disabled after an earlier disk error"));
        }
        work(&*self.file).inspect_err(|_| self.fail())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reads_return_written_data_and_fail_past_the_end() {
        let directory = tempfile::tempdir().unwrap();
        let file = FileDisk::open(directory.path().join("store")).unwrap().journal();
        assert!(file.is_empty().unwrap());
        file.set_len(8).unwrap();
        file.write(6, b"abcd").unwrap();
        file.sync().unwrap();
        let mut out = [9; 10];
        file.read(0, &mut out).unwrap();
        assert_eq!(&out, b"\0\0\0\0\0\0abcd");
        assert_eq!(file.len().unwrap(), 10);
        assert_eq!(file.read(1, &mut out).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert!(file.free_bytes().unwrap() > 0);
    }

    #[test]
    fn discard_frees_blocks() {
        if !os::is_linux() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let file = FileDisk::open(dir.path()).unwrap().journal();
        file.write(0, &vec![7; 4 << 20]).and_then(|()| file.sync()).unwrap();
        file.discard(0, 3 << 20).and_then(|()| file.sync()).unwrap();
        assert_eq!(file.len().unwrap(), 4 << 20);
        assert!(FileDisk::allocated_bytes(dir.path()).unwrap() < 2 << 20);
    }

    #[test]
    fn sparse_ballast_file_is_reallocated() {
        if !os::is_linux() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join(FileDisk::BALLAST)).unwrap().set_len(8 << 20).unwrap();
        let ballast = FileDisk::open(dir.path()).unwrap().ballast();
        assert_eq!(ballast.bytes().unwrap(), 0);
        for bytes in [8 << 20, 1 << 20, 0] {
            ballast.resize(bytes).unwrap();
            assert_eq!(ballast.bytes().unwrap(), bytes);
        }
    }

    #[test]
    fn second_open_fails_while_locked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let first = FileDisk::open(&path).unwrap();
        assert!(matches!(FileDisk::open(&path), Err(DiskOpenError::Locked { .. })));
        drop(first);
        FileDisk::open(&path).unwrap();
    }

    #[test]
    fn missing_parent_directory_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let result = FileDisk::open(directory.path().join("no/store"));
        assert!(matches!(result, Err(DiskOpenError::Io { .. })));
    }
}
