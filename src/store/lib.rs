//! The storage engine that holds all of a node's data: rows by table and key, written in atomic
//! batches, with checksums and free-space accounting.
//!
//! This crate treats rows as opaque bytes, and is the only one that uses redb.
//!
//! A writer calls [`Store::admit`], then [`Store::submit`]. The commit becomes one record in the
//! journal. Its rows stay in the memtable until a background checkpoint moves them into redb;
//! payloads stay in the journal. Readers call [`Store::get`] and [`Store::scan`].
//!
//! A resolved [`Ticket`] means that its rows are durable, along with everything submitted earlier.
//! A submission is stored completely or not at all, and a read never returns a value other than the
//! one written. Every page of the tables is verified, so corruption never makes a row look absent
//! unless [`OpenStore::has_data_loss`] reports it. The store does not detect a page that is stale
//! together with its checksum (a disk that lost acknowledged writes). After an error, it is unknown
//! whether the last batch was stored.
//!
//! [`Table`] lists the tables. `tertulia_replication::replica::rows` defines the rows of streams,
//! and `tertulia_metadata::rows` those of records. The node's own rows, records and votes are
//! stored twice (`mirror`).
//!
//! When `paged_file` detects a corrupt page, `rebuild` replaces its table, and `reindex` restores
//! the index by the rules in `tertulia_replication::replica::indexes`. The affected streams are
//! then marked as corrupt, by `tertulia_node::store_init` at startup, or else by
//! `tertulia_replication::repair::corrupt_pages`.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod ballast;
mod checkpoint;
mod codec;
mod database;
mod disk;
mod header;
mod index_file;
mod journal;
mod memtable;
mod mirror;
mod online_rebuild;
mod open;
mod page_checksum;
mod page_map;
mod paged_file;
mod queue;
mod reads;
mod rebuild;
mod reclaim;
mod record;
mod reindex;
mod relocator;
mod schema;
mod search;
mod space;
#[cfg(any(test, feature = "checks"))]
mod testing;
mod visit;
mod writer;

pub use ballast::is_out_of_space;
pub use codec::Row;
pub use disk::{DiskOpenError, FileDisk};
pub use index_file::IndexFile;
pub use online_rebuild::{CacheCheck, LossReport};
pub use paged_file::ReadAhead;
pub use queue::{Flush, Ticket};
pub use rebuild::LostRange;
pub use reindex::{IndexRules, Lookup, SurvivingRows, UNVERIFIED_PENDING};
pub use space::{Admission, CHECKPOINT_BYTES_MAX, NoSpace, WriteClass};
#[cfg(any(test, feature = "checks"))]
pub use testing::{NoIndexes, scratch, scratch_at, small_settings};
pub use visit::RowVisitor;

use checkpoint::Checkpointer;
use database::Rows;
use queue::QueueSender;
use space::Space;
use std::io;
use std::ops::Bound;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::env::{Disk, ScratchFile, Spawn};
use tertulia_base::format::{
    FormatLevel, FormatReport, FormatTracker, MIGRATION_HINT, UnsupportedLevel,
};
use tertulia_base::inline::{InlineBytes, RowBytes};
use tertulia_base::spliced::Spliced;
use thiserror::Error;
use tokio::sync::{oneshot, watch};
use writer::{StoreState, Submission, SweepStep, Writer, WriterCommand};

/// The store's tables. Each maps bytes to bytes, in lexicographic key order. Only append new
/// variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// The node's own state and the layout, each stored twice. `schema` defines the keys that the
    /// store itself uses.
    Node,
    /// Metadata records, each stored twice.
    Records,
    /// Per-stream state.
    Streams,
    Messages,
    /// The index of stored messages and their sizes, with many messages per row.
    Sizes,
    /// Granted leases.
    Grants,
    /// The lease states of individual messages.
    Attempts,
    /// Messages that a reader of a topic has not settled yet.
    Pending,
    /// Delivery metadata: the delay, TTL, group and priority of messages.
    DeliveryMeta,
    /// Keyed messages that are remembered for deduplication.
    DedupKeys,
    /// This node's promises and accepted values as an acceptor of records, each stored twice.
    Acceptors,
}

impl Table {
    const ALL: [Self; 11] = [
        Self::Node,
        Self::Records,
        Self::Streams,
        Self::Messages,
        Self::Sizes,
        Self::Grants,
        Self::Attempts,
        Self::Pending,
        Self::DeliveryMeta,
        Self::DedupKeys,
        Self::Acceptors,
    ];

    /// Returns the number that identifies the table in the journal.
    const fn number(self) -> u8 {
        self as u8
    }

    /// Returns the table's name in the redb file.
    const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Records => "records",
            Self::Streams => "streams",
            Self::Messages => "messages",
            Self::Sizes => "sizes",
            Self::Grants => "grants",
            Self::Attempts => "attempts",
            Self::Pending => "pending",
            Self::DeliveryMeta => "delivery_meta",
            Self::DedupKeys => "dedup_keys",
            Self::Acceptors => "acceptors",
        }
    }
}

/// The key of a changed row. It has room for the keys that every message needs.
pub type RowKey = InlineBytes<78>;

/// A change to one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowOp {
    /// Inserts or overwrites the row.
    Put {
        table: Table,
        key: RowKey,
        /// Identifies the format of `bytes`.
        tag: u8,
        /// The row's value.
        bytes: RowBytes,
    },
    /// Like `Put`, for a row of [`Table::Messages`] whose payload is shared with the caller.
    PutSpliced { key: RowKey, tag: u8, bytes: Box<Spliced> },
    /// Deletes the row if it exists.
    Delete { table: Table, key: RowKey },
}

impl RowOp {
    /// Returns the op's size in bytes, for [`Store::admit`].
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put { key, bytes, .. } => codec::HEADER_BYTES + key.len() + bytes.len(),
            Self::PutSpliced { key, bytes, .. } => codec::HEADER_BYTES + key.len() + bytes.size(),
            Self::Delete { key, .. } => key.len(),
        }
    }
}

/// Returns the op that clears the marker that [`OpenStore::has_data_loss`] reports.
pub fn clear_data_loss() -> RowOp {
    RowOp::Delete { table: Table::Node, key: schema::DATA_LOSS_KEY.into() }
}

/// Builds a commit's stamp row from its commit number. See [`StoreOptions::stamp`].
pub type Stamper = Arc<dyn Fn(u64) -> RowOp + Send + Sync>;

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

/// Options for writing to a store.
#[derive(Clone)]
pub struct StoreOptions {
    /// Disk space that `Growth` writes must leave free (`limits::DISK_RESERVE_BYTES`).
    pub reserve_bytes: u64,
    /// Builds the stamp row, which is written with every commit so that the caller can recover the
    /// last commit number after a restart. It overrides a submitted row with the same key.
    pub stamp: Stamper,
}

/// The ways in which opening a store can fail.
#[derive(Debug, Error)]
pub enum OpenError {
    /// A newer release wrote the store.
    #[error("the data directory {0}")]
    UnsupportedLevel(UnsupportedLevel),
    /// The store's format is older than [`FormatLevel::FIRST`].
    #[error(
        "the data directory was written by Tertulia 0.3 or earlier, which this version cannot read, \
         and was not changed; {MIGRATION_HINT}"
    )]
    Obsolete,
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

/// A row whose checksum does not match. Its contents are unknown, so callers must not treat it as
/// absent.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("a row in table {table:?} is corrupt")]
pub struct CorruptRow {
    pub table: Table,
    pub key: Vec<u8>,
}

/// The ways in which a read can fail.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The row is corrupt.
    #[error(transparent)]
    Corrupt(#[from] CorruptRow),
    /// A page of the table is corrupt or unreadable.
    #[error("table {table:?} is corrupt: {reason}")]
    CorruptPage {
        /// The table being read.
        table: Table,
        /// The underlying error message.
        reason: String,
    },
    /// A disk read failed.
    #[error("disk read failed: {0}")]
    Disk(#[from] io::Error),
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

/// The store stopped before the write was known to be durable. The write may or may not have been
/// stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the local store has stopped")]
pub struct StoreClosed;

/// A key with its row, or with an error if the row is corrupt.
pub type ScannedRow = (Vec<u8>, Result<Row, CorruptRow>);

/// A key with the size of its row in bytes, or with `None` if the row is corrupt.
pub type ScannedKey = (Vec<u8>, Option<usize>);

/// A store that is open for reading only. The caller reads its startup state from it, including the
/// stamp row with the last commit number, and then starts the writer.
pub struct OpenStore {
    rows: Rows,
    checkpointer: Checkpointer,
    format: FormatReport,
    scratch: Arc<dyn ScratchFile>,
}

impl OpenStore {
    /// Returns the store's format level, and the highest one that this binary supports.
    pub fn format(&self) -> FormatReport {
        self.format
    }

    /// See [`Store::get`].
    ///
    /// # Errors
    /// Same as [`Store::get`].
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Row>, ReadError> {
        self.rows.get(table, key)
    }

    /// See [`Store::scan`].
    ///
    /// # Errors
    /// Same as [`Store::scan`].
    pub fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        limit: usize,
    ) -> Result<Vec<ScannedRow>, ReadError> {
        self.rows.scan(table, (from, to), limit)
    }

    /// Returns whether the store has lost durable data since the last [`clear_data_loss`].
    ///
    /// # Errors
    /// Same as [`Store::get`].
    pub fn has_data_loss(&self) -> Result<bool, ReadError> {
        Ok(self.get(Table::Node, schema::DATA_LOSS_KEY)?.is_some())
    }

    /// Returns the key ranges in which rows were lost, or `None` if a journal record was lost,
    /// which may have changed any row. The list is empty unless the store [has lost
    /// data](Self::has_data_loss).
    ///
    /// # Errors
    /// Same as [`Store::get`].
    pub fn lost_ranges(&self) -> Result<Option<Vec<LostRange>>, ReadError> {
        let row = self.get(Table::Node, schema::DATA_LOSS_KEY)?;
        Ok(row.map_or(Some(Vec::new()), |row| rebuild::decode_ranges(&row.bytes)))
    }

    /// Starts the writer. The next commit is numbered `last_commit + 1`.
    pub fn start(self, spawn: &dyn Spawn, options: StoreOptions, last_commit: u64) -> Store {
        let ballast = self.rows.journal.file.ballast.clone();
        let query_free = Box::new(move || ballast.usable_bytes());
        let shared = Arc::new_cyclic(|shared| StoreState {
            rows: self.rows,
            format: FormatTracker::new(self.format),
            space: Arc::new(Space::new(query_free, options.reserve_bytes)),
            last_commit: AtomicU64::new(last_commit),
            last_external_commit: AtomicU64::new(last_commit),
            failed: watch::Sender::new(false),
            reads: reads::ActiveReads::default(),
            index_file: Arc::new(IndexFile::new(self.scratch, shared.clone())),
        });

        let (queue, stopped) =
            Writer::start(spawn, shared.clone(), self.checkpointer, options.stamp);
        Store { shared, queue, stopped }
    }
}

/// A handle to a running store. Dropping the last clone commits all pending submissions and closes
/// the files.
#[derive(Clone)]
pub struct Store {
    shared: Arc<StoreState>,
    queue: QueueSender,
    stopped: watch::Receiver<()>,
}

impl Store {
    /// Opens the store, or creates one if the files are empty. After an unclean shutdown it replays
    /// two journal segments. It reads all tables only if a compaction was interrupted or a page is
    /// corrupt. Blocks on disk I/O.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_with(
        disk: Arc<dyn Disk>,
        settings: &StoreSettings,
        index_rules: &'static dyn IndexRules,
    ) -> Result<OpenStore, OpenError> {
        open::open(&*disk, settings, index_rules)
    }

    /// Returns the node's format level. A raised level is durable after the next commit or barrier.
    pub fn format(&self) -> &FormatTracker {
        &self.shared.format
    }

    /// Returns the scratch file for the index pages that do not fit in memory.
    pub fn index_file(&self) -> &Arc<IndexFile> {
        &self.shared.index_file
    }

    /// Releases all unused disk space of a store that is not running. May block for a long time.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn compact(
        disk: &dyn Disk,
        settings: &StoreSettings,
        index_rules: &'static dyn IndexRules,
    ) -> Result<(), OpenError> {
        let OpenStore { rows, checkpointer, .. } = open::open(disk, settings, index_rules)?;
        // Release the open segments too, because they have been fully applied.
        rows.journal.trim(checkpointer.closed_segments())?;
        rows.compact().and_then(|()| rows.close()).map_err(OpenError::Corrupt)?;
        rows.journal.file.ballast.refill(0);
        Ok(())
    }

    /// Reserves capacity for ops of the given total size ([`RowOp::bytes`]) before they are
    /// submitted. Never waits.
    ///
    /// # Errors
    /// Returns [`NoSpace`], without reserving anything, if the write queue or the disk is full.
    pub fn admit(&self, class: WriteClass, bytes: usize) -> Result<Admission, NoSpace> {
        self.shared.space.admit(class, bytes)
    }

    /// Returns the total size of the writes that are admitted but not committed yet.
    pub fn waiting_bytes(&self) -> usize {
        self.shared.space.waiting_bytes()
    }

    /// Returns whether free disk space has dropped to the reserve (`store.reserve_bytes`), in which
    /// case `Growth` writes are rejected.
    pub fn is_full(&self) -> bool {
        self.shared.space.is_full()
    }

    /// Returns whether disk space is so low that an operator should free some.
    pub fn is_low(&self) -> bool {
        self.shared.space.is_low()
    }

    /// Returns whether a corrupt page, or a corrupt row about users, names or the node itself, has
    /// been found and not repaired yet.
    pub fn has_corrupt_metadata(&self) -> bool {
        let rows = &self.shared.rows;
        rows.file.needs_rebuild() || !rows.corrupt_metadata().is_empty()
    }

    /// Queues ops to be committed atomically. Never waits. Submissions are committed in call order,
    /// and the last op on a key wins.
    pub fn submit(&self, admission: Admission, ops: Vec<RowOp>) -> Ticket {
        self.send(Some(admission), ops, false)
    }

    /// Like [`Store::submit`], but for rows that no response depends on. Does not advance
    /// [`Store::last_external_commit`].
    pub fn submit_internal(&self, admission: Admission, ops: Vec<RowOp>) -> Ticket {
        self.send(Some(admission), ops, true)
    }

    /// Starts the commit of the submissions that were [admitted](Admission::with_flush) with
    /// [`Flush::Within`].
    pub fn flush(&self) {
        self.queue.wake();
    }

    /// Awaits `commit`, which waits for the ticket of such a submission, and flushes once the delay
    /// of `flush` has passed.
    #[inline]
    pub async fn wait_durable<F: Future>(&self, commit: F, flush: Flush) -> F::Output {
        match flush {
            Flush::Now => commit.await,
            Flush::Within(delay) => self.queue.await_deferred_commit(delay, pin!(commit)).await,
        }
    }

    /// Returns a ticket that resolves once all earlier submissions are durable.
    pub fn barrier(&self) -> Ticket {
        self.send(None, Vec::new(), true)
    }

    /// Deletes the rows whose keys start with `prefix` directly from the tables, in steps between
    /// checkpoints. It neither writes to the journal nor reads payloads. Use it only for obsolete
    /// rows, because any of them may survive a crash. Recently committed rows and corrupt rows are
    /// skipped and need a [`RowOp::Delete`].
    ///
    /// Waits for `pause` between steps, unless the disk is nearly full.
    ///
    /// # Errors
    /// Returns [`StoreClosed`] if the store stops first.
    #[boxed]
    pub async fn sweep(
        &self,
        table: Table,
        prefix: &[u8],
        pause: Duration,
    ) -> Result<(), StoreClosed> {
        assert_ne!(table, Table::Node, "the node table is mirrored and cannot be swept");
        let mut from = Some(prefix.to_vec());
        while let Some(key) = from {
            let (reply_tx, next_key) = oneshot::channel();
            let step = SweepStep { table, prefix: prefix.to_vec(), from: key, reply_tx };
            self.queue.send(WriterCommand::Sweep(step), Flush::Now)?;
            from = next_key.await.map_err(|_| StoreClosed)?;
            if from.is_some() && !self.shared.space.is_nearly_full() {
                tokio::time::sleep(pause).await;
            }
        }
        Ok(())
    }

    fn send(&self, admission: Option<Admission>, ops: Vec<RowOp>, is_internal: bool) -> Ticket {
        let (reply_tx, ticket) = oneshot::channel();
        let bytes = ops.iter().map(RowOp::bytes).sum();
        let flush = admission.as_ref().map_or(Flush::Now, |admission| admission.flush);
        let submission = Submission { ops, bytes, admission, is_internal, reply_tx };
        // If the writer has stopped, the submission is dropped, which fails the ticket.
        let _ = self.queue.send(WriterCommand::Submit(submission), flush);
        Ticket(ticket)
    }

    /// Returns the number of the last durable commit.
    pub fn commit_number(&self) -> u64 {
        self.shared.last_commit.load(Ordering::Acquire)
    }

    /// Returns the number of the last durable commit that a response may depend on, which excludes
    /// commits with only [internal writes](Store::submit_internal).
    pub fn last_external_commit(&self) -> u64 {
        self.shared.last_external_commit.load(Ordering::Acquire)
    }

    /// Returns a flag that becomes true when a write or fsync fails. The process must then exit
    /// (FailedWritesAreFatal).
    pub fn failed(&self) -> watch::Receiver<bool> {
        self.shared.failed.subscribe()
    }

    /// Commits all pending submissions and closes the files. Later submissions and reads through
    /// other clones fail.
    #[boxed]
    pub async fn close(mut self) {
        // An error means that the store is already closing. Wait for it to finish either way.
        let _ = self.queue.send(WriterCommand::Close, Flush::Now);
        while self.stopped.changed().await.is_ok() {}
    }
}

#[cfg(test)]
mod tests;
