//! Rebuilds damaged tables while the store runs [R8].
//!
//! No lost ranges are recorded here. The caller first gets a [`LossReport`] of what would be lost, makes durable that it
//! does not rely on those rows, and only then asks for the rebuild.

use super::database::{Rows, catch_panic};
use super::paged_file::BLOCK_BYTES;
use super::queue::Flush;
use super::rebuild::{self, LostRange};
use super::writer::WriterCommand;
use super::{OpenStore, Store, StoreClosed, Table};
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// What a rebuild would lose.
#[derive(Debug)]
pub struct LossReport {
    /// The ranges of keys in damaged pages.
    pub ranges: Vec<LostRange>,
    /// How many damaged pages were known before the survey. The ranges cover all of these.
    corrupt_pages: usize,
}

/// Pages that [`Store::verify_cached`] reads in one call.
const PAGES_PER_STEP: usize = 256;

/// The result of [`Store::verify_cached`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheCheck {
    /// So many bytes were intact. The next call continues at `next`.
    More {
        /// The bytes read.
        bytes: u64,
        /// The argument for the next call.
        next: usize,
    },
    /// No page is left.
    Done,
    /// A page is damaged, and the next call skips it. The cache hides it from a rebuild until the store is opened again.
    Corrupt,
}

/// A call of [`Store::rebuild`], for the thread of the checkpoints.
pub(super) struct RebuildJob {
    report: LossReport,
    reply_tx: oneshot::Sender<bool>,
}

impl RebuildJob {
    /// After an error the store must fail.
    pub(super) fn run(self, rows: &Rows) -> Result<(), String> {
        let is_current = || rows.file.corrupt_pages() == self.report.corrupt_pages;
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
    /// Reads all tables, so that the next open rebuilds those that have damaged pages. Blocks for long.
    pub fn find_corrupt_pages(&self) {
        // Whatever ends the walk early has been recorded, or fails the next open.
        let _ = catch_panic(|| rebuild::assess_loss(&self.rows.snapshot()?));
    }
}

impl Store {
    /// How many damaged pages this process has found; `None`: the tables need no rebuild.
    #[must_use]
    pub fn pending_corruption(&self) -> Option<usize> {
        let file = &self.shared.rows.file;
        file.needs_rebuild().then(|| file.corrupt_pages())
    }

    /// Reads again the pages for which the disk returned errors. Returns how many still fail. Blocks.
    #[must_use]
    pub fn retry_unreadable(&self) -> usize {
        self.shared.rows.file.retry_unreadable()
    }

    /// Verifies on the disk some of the pages that other reads may take from the cache. Start with `from` = 0. Blocks.
    #[must_use]
    pub fn verify_cached(&self, from: usize) -> CacheCheck {
        let (file, mut next, mut blocks) = (&self.shared.rows.file, from, 0);
        for _ in 0..PAGES_PER_STEP {
            match file.verify_cached(next) {
                Ok(Some(page)) => (next, blocks) = (page.end, blocks + page.len() as u64),
                Ok(None) => return CacheCheck::Done,
                Err(_) => {
                    // If this write fails, the next process finds the page again.
                    let _ = file.set_needs_rebuild(true);
                    return CacheCheck::Corrupt;
                }
            }
        }
        CacheCheck::More { bytes: blocks * BLOCK_BYTES, next }
    }

    /// Reads all tables to find what a rebuild would lose. Blocks for long.
    ///
    /// # Errors
    /// The reason, as a text for operators.
    pub fn assess_loss(&self) -> Result<LossReport, String> {
        let rows = &self.shared.rows;
        let corrupt_pages = rows.file.corrupt_pages();
        let ranges = catch_panic(|| rebuild::assess_loss(&rows.snapshot()?))?;
        Ok(LossReport { ranges, corrupt_pages })
    }

    /// Replaces the damaged tables, after which rows in the survey's ranges are simply absent. `false`: nothing was
    /// changed, because more damaged pages were found since the survey began.
    ///
    /// # Errors
    /// [`StoreClosed`].
    ///
    /// # Panics
    /// If a range is in [`Table::Node`], which only a start repairs.
    pub async fn rebuild(&self, report: LossReport) -> Result<bool, StoreClosed> {
        assert!(!report.ranges.iter().any(|range| range.is_in(Table::Node)));
        let (reply_tx, reply_rx) = oneshot::channel();
        self.queue.send(WriterCommand::Rebuild(RebuildJob { report, reply_tx }), Flush::Now)?;
        reply_rx.await.map_err(|_| StoreClosed)
    }
}
