//! Rebuilds corrupt tables while the store is running [R8].
//!
//! Unlike a rebuild at startup, this does not persist the lost ranges. Instead, the caller first
//! gets a [`LossReport`], durably records that it no longer relies on those rows, and only then
//! requests the rebuild.

use super::database::{Rows, catch_panic};
use super::paged_file::BLOCK_BYTES;
use super::queue::Flush;
use super::rebuild::{self, LostRange};
use super::writer::WriterCommand;
use super::{OpenStore, Store, StoreClosed, Table};
use std::sync::atomic::Ordering;
use tertulia_base::boxed;
use tokio::sync::oneshot;

/// The data that a rebuild would lose.
#[derive(Debug)]
pub struct LossReport {
    /// The key ranges in corrupt pages.
    pub ranges: Vec<LostRange>,
    /// The number of corrupt pages that were known when [`Store::assess_loss`] started building
    /// this report. `ranges` covers all of those pages.
    corrupt_page_count: usize,
}

/// Number of pages that [`Store::verify_cached_pages`] reads per call.
const PAGES_PER_STEP: usize = 256;

/// The result of [`Store::verify_cached_pages`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheCheck {
    /// The pages read were intact, and more may remain.
    More {
        /// The number of bytes read.
        bytes: u64,
        /// The argument for the next call.
        next: usize,
    },
    /// No pages remain.
    Done,
    /// A page is corrupt on disk, and the next call skips it. redb still serves the page from its
    /// cache, so a rebuild does not see the corruption until the store is reopened.
    Corrupt,
}

/// A [`Store::rebuild`] request, which runs on the checkpoint thread.
pub(super) struct RebuildJob {
    report: LossReport,
    reply_tx: oneshot::Sender<bool>,
}

impl RebuildJob {
    /// Runs the rebuild. On an error, the caller must fail the store.
    pub(super) fn run(self, rows: &Rows) -> Result<(), String> {
        let is_current = || rows.file.corrupt_page_count() == self.report.corrupt_page_count;
        let is_corrupt = |table: &Table| self.report.ranges.iter().any(|range| range.is_in(*table));
        let mut is_outdated = !is_current();
        if !is_outdated {
            let result = catch_panic(|| {
                let snapshot = rows.snapshot()?;
                rows.commit(|transaction| {
                    for table in Table::ALL.into_iter().filter(is_corrupt) {
                        rebuild::replace(&snapshot, transaction, table)?;
                    }
                    is_outdated = !is_current();
                    match is_outdated {
                        true => {
                            Err(redb::Error::Corrupted("more corrupt pages were found".to_owned()))
                        }
                        false => Ok(()),
                    }
                })
            });
            if !is_outdated {
                result?;
                rows.had_corrupt_metadata.store(true, Ordering::Relaxed);
                rows.file.set_needs_rebuild(false).map_err(|error| error.to_string())?;
            }
        }
        let _ = self.reply_tx.send(!is_outdated);
        Ok(())
    }
}

impl OpenStore {
    /// Reads all tables to detect corrupt pages. Finding one sets the rebuild flag in the file, and
    /// the next open then rebuilds the affected tables. May block for a long time.
    pub fn find_corrupt_pages(&self) {
        // Any error that aborts the walk has already been recorded, or will make the next open
        // fail.
        let _ = catch_panic(|| rebuild::assess_loss(&self.rows.snapshot()?));
    }
}

impl Store {
    /// Returns how many corrupt pages this process has found, or `None` if the tables need no
    /// rebuild.
    #[must_use]
    pub fn pending_corruption(&self) -> Option<usize> {
        let file = &self.shared.rows.file;
        file.needs_rebuild().then(|| file.corrupt_page_count())
    }

    /// Retries the pages for which the disk returned errors, and returns how many still fail.
    /// Blocks on disk I/O.
    #[must_use]
    pub fn retry_unreadable_pages(&self) -> usize {
        self.shared.rows.file.retry_unreadable_pages()
    }

    /// Verifies the on-disk copies of a batch of pages that reads may be serving from the cache.
    /// Start with `from` = 0. Blocks on disk I/O.
    #[must_use]
    pub fn verify_cached_pages(&self, from: usize) -> CacheCheck {
        let (file, mut next, mut blocks) = (&self.shared.rows.file, from, 0);
        for _ in 0..PAGES_PER_STEP {
            match file.verify_next_cached_page(next) {
                Ok(Some(page)) => (next, blocks) = (page.end, blocks + page.len() as u64),
                Ok(None) => return CacheCheck::Done,
                Err(_) => {
                    // If this write fails, the next process will detect the page again.
                    let _ = file.set_needs_rebuild(true);
                    return CacheCheck::Corrupt;
                }
            }
        }
        CacheCheck::More { bytes: blocks * BLOCK_BYTES, next }
    }

    /// Verifies both copies of the journal's header in the background, and rewrites any that is
    /// corrupt. Does nothing if the store has stopped.
    pub fn repair_header(&self) {
        let _ = self.queue.send(WriterCommand::RepairHeader, Flush::Now);
    }

    /// Reads all tables to determine what a rebuild would lose. May block for a long time.
    ///
    /// # Errors
    /// Returns a message for operators if the tables cannot be read.
    pub fn assess_loss(&self) -> Result<LossReport, String> {
        let rows = &self.shared.rows;
        let corrupt_page_count = rows.file.corrupt_page_count();
        let ranges = catch_panic(|| rebuild::assess_loss(&rows.snapshot()?))?;
        Ok(LossReport { ranges, corrupt_page_count })
    }

    /// Replaces the corrupt tables, after which the rows in the report's ranges are absent. Returns
    /// false and changes nothing if more corrupt pages were found since [`Store::assess_loss`]
    /// started building the report.
    ///
    /// # Errors
    /// Returns [`StoreClosed`] if the store stops first.
    ///
    /// # Panics
    /// Panics if a range is in [`Table::Node`], which is repaired only at startup.
    #[boxed]
    pub async fn rebuild(&self, report: LossReport) -> Result<bool, StoreClosed> {
        assert!(!report.ranges.iter().any(|range| range.is_in(Table::Node)));
        let (reply_tx, reply_rx) = oneshot::channel();
        self.queue.send(WriterCommand::Rebuild(RebuildJob { report, reply_tx }), Flush::Now)?;
        reply_rx.await.map_err(|_| StoreClosed)
    }
}
