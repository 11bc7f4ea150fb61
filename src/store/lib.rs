//! The storage engine that holds all of a node's data: rows by table and key, written in atomic batches, with
//! checksums and free-space accounting.
//!
//! It must not know what a row means. It is the only crate that uses redb.
//!
//! A writer calls [`Store::admit`], then [`Store::submit`]. The commit becomes one record in the journal. Its rows
//! stay in the memtable until a background checkpoint moves them into redb; payloads stay in the journal. Readers
//! call [`Store::get`] and [`Store::scan`].
//!
//! A resolved [`Ticket`] means that its rows are durable, along with everything submitted earlier. A submission is
//! stored completely or not at all, and a read never returns a value other than the one written. Every page of the
//! tables is verified, so damage never makes a row look absent unless [`OpenStore::has_data_loss`] says so. The store does
//! not detect a page that is stale together with its checksum (a disk that lost acknowledged writes). After an error,
//! it is unknown whether the last batch was stored.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod ballast;
mod checkpoint;
mod codec;
mod database;
mod disk;
mod journal;
mod memtable;
mod mirror;
mod online_rebuild;
mod open;
mod open_error;
mod page_checksum;
mod page_map;
mod paged_file;
mod queue;
mod rebuild;
mod record;
mod schema;
mod search;
mod settings;
mod space;
#[cfg(any(test, feature = "checks"))]
mod testing;
mod writer;

pub use ballast::is_out_of_space;
pub use codec::Row;
pub use disk::{DiskOpenError, FileDisk};
pub use online_rebuild::{CacheCheck, LossReport};
pub use open_error::OpenError;
pub use queue::{Flush, Ticket};
pub use rebuild::LostRange;
pub use settings::StoreSettings;
pub use space::{Admission, NoSpace, WriteClass};
#[cfg(any(test, feature = "checks"))]
pub use testing::{scratch, scratch_at, small_settings};

use checkpoint::Checkpointer;
use database::Rows;
use mirror::RowCopy;
use queue::QueueSender;
use space::Space;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tertulia_base::env::{Disk, Spawn};
use thiserror::Error;
use tokio::sync::{oneshot, watch};
use writer::{StoreState, Submission, SweepStep, Writer, WriterCommand};

/// The tables; only appended to. Each maps bytes to bytes, in the order of the keys' bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// The node's own facts and the layout, each stored twice. `schema` names the keys that are the store's.
    Node,
    /// Metadata records.
    Records,
    /// Facts of streams.
    Streams,
    /// Messages.
    Messages,
    /// Which messages are there and how many bytes each has, many to a row.
    Sizes,
    /// Granted leases.
    Grants,
    /// Delivery attempts.
    Attempts,
    /// Messages that a reader of a topic is not done with.
    Pending,
    /// Times and groups of messages.
    DeliveryMeta,
    /// Keyed messages that are remembered.
    DedupKeys,
    /// Promises and acceptances of this node as an acceptor of records.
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

    /// Its number in the journal.
    const fn number(self) -> u8 {
        self as u8
    }

    /// Its name in the file.
    const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Records => "records",
            Self::Streams => "streams",
            Self::Messages => "messages",
            Self::Sizes => "sizes",
            Self::Grants => "grants",
            Self::Attempts => "attempts",
            Self::Pending => "open",
            Self::DeliveryMeta => "marks",
            Self::DedupKeys => "identities",
            Self::Acceptors => "acceptors",
        }
    }
}

/// One change of one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowOp {
    /// Writes the row, over an old one if there is one.
    Put {
        /// The table.
        table: Table,
        /// The row's key.
        key: Vec<u8>,
        /// The format of `bytes`.
        tag: u8,
        /// The row's contents.
        bytes: Vec<u8>,
    },
    /// Removes the row if it is there.
    Delete {
        /// The table.
        table: Table,
        /// The row's key.
        key: Vec<u8>,
    },
}

impl RowOp {
    /// Its size in bytes, for [`Store::admit`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put { key, bytes, .. } => codec::HEADER_BYTES + key.len() + bytes.len(),
            Self::Delete { key, .. } => key.len(),
        }
    }
}

/// The write after which the store counts as complete again: [`OpenStore::has_data_loss`] is false.
#[must_use]
pub fn clear_data_loss() -> RowOp {
    RowOp::Delete { table: Table::Node, key: schema::LOST_KEY.to_vec() }
}

/// Makes the row that every commit carries, from the commit's number.
pub type Stamper = Arc<dyn Fn(u64) -> RowOp + Send + Sync>;

/// How a store writes.
#[derive(Clone)]
pub struct StoreOptions {
    /// Bytes of the disk that growth leaves free (`limits::DISK_RESERVE_BYTES`).
    pub reserve_bytes: u64,
    /// One row added to every commit; it wins over a submitted row of the same key.
    pub stamp: Stamper,
}

/// A row that is not what was put there. What it covers is unknown; it is neither a value nor an
/// absence.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("a row of table {} is corrupt", table.name())]
pub struct CorruptRow {
    /// Its table.
    pub table: Table,
    /// Its key.
    pub key: Vec<u8>,
}

/// Why nothing could be read.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The row is corrupt.
    #[error(transparent)]
    Corrupt(#[from] CorruptRow),
    /// A page of the table is damaged or unreadable.
    #[error("table {} is corrupt: {reason}", table.name())]
    CorruptPage {
        /// The table being read.
        table: Table,
        /// What was seen.
        reason: String,
    },
    /// The disk failed to read a payload.
    #[error("disk read failed: {0}")]
    Disk(#[from] io::Error),
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

/// The store stopped before this was known to be durable: it may or may not be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the store is closed")]
pub struct StoreClosed;

/// A key and its row, or that it is corrupt.
pub type ScannedRow = (Vec<u8>, Result<Row, CorruptRow>);

/// A key and how many bytes its row has, if it is sound.
pub type ScannedKey = (Vec<u8>, Option<usize>);

/// A store that is open and not yet written to: what its caller needs to go on is read from it
/// first (among it the stamp row, which carries the last commit's number).
pub struct OpenStore {
    rows: Rows,
    checkpointer: Checkpointer,
}

impl OpenStore {
    /// As [`Store::get`].
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Row>, ReadError> {
        self.rows.get(table, key)
    }

    /// As [`Store::scan`].
    ///
    /// # Errors
    /// As [`Store::scan`].
    pub fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        limit: usize,
    ) -> Result<Vec<ScannedRow>, ReadError> {
        self.rows.scan(table, (from, to), limit)
    }

    /// Whether something was lost that the store had called durable, since it was last [`clear_data_loss`].
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn has_data_loss(&self) -> Result<bool, ReadError> {
        Ok(self.get(Table::Node, schema::LOST_KEY)?.is_some())
    }

    /// The ranges of keys in which rows were lost; `None`: a write in the journal was lost, which may have changed any
    /// row. Empty unless the store [has lost](Self::has_lost) something.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn lost_ranges(&self) -> Result<Option<Vec<LostRange>>, ReadError> {
        let row = self.get(Table::Node, schema::LOST_KEY)?;
        Ok(row.map_or(Some(Vec::new()), |row| rebuild::decode_ranges(&row.bytes)))
    }

    /// Begins to write: the next commit is `last_commit + 1`.
    #[must_use]
    pub fn start(self, spawn: &dyn Spawn, options: StoreOptions, last_commit: u64) -> Store {
        let ballast = self.rows.journal.file.ballast.clone();
        let shared = Arc::new(StoreState {
            rows: self.rows,
            space: Arc::new(Space::new(
                Box::new(move || ballast.usable_bytes()),
                options.reserve_bytes,
            )),
            last_commit: AtomicU64::new(last_commit),
            last_external_commit: AtomicU64::new(last_commit),
            failed: watch::Sender::new(false),
        });
        let (queue, stopped) =
            Writer::start(spawn, shared.clone(), self.checkpointer, options.stamp);
        Store { shared, queue, stopped }
    }
}

/// The store. Clones are the same store; when the last one is dropped, what was submitted is
/// committed and the file closed.
#[derive(Clone)]
pub struct Store {
    shared: Arc<StoreState>,
    queue: QueueSender,
    stopped: watch::Receiver<()>,
}

impl Store {
    /// Opens the files, or makes a new store of empty ones. After an unclean end it takes up two segments of
    /// the journal; it reads all tables only if a compaction was interrupted or a page is damaged. Blocks on the disk.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(disk: Arc<dyn Disk>, settings: &StoreSettings) -> Result<OpenStore, OpenError> {
        let (rows, checkpointer) = open::open(&*disk, settings)?;
        Ok(OpenStore { rows, checkpointer })
    }

    /// Gives the disk all room back that a store which is not in use can spare. Blocks for long.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn compact(disk: &dyn Disk, settings: &StoreSettings) -> Result<(), OpenError> {
        let (rows, checkpointer) = open::open(disk, settings)?;
        // Also the open segments: the tables lack nothing of them.
        rows.journal.trim(checkpointer.closed_segments())?;
        rows.compact().and_then(|()| rows.close()).map_err(OpenError::Corrupt)?;
        rows.journal.file.ballast.refill(0);
        Ok(())
    }

    /// Reserves room for ops of so many bytes ([`RowOp::bytes`]), before they are submitted. Never waits.
    ///
    /// # Errors
    /// [`NoSpace`], and then nothing was done.
    pub fn admit(&self, class: WriteClass, bytes: usize) -> Result<Admission, NoSpace> {
        self.shared.space.admit(class, bytes)
    }

    /// Whether the disk is full up to its reserve: it takes nothing that adds to what is stored.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.shared.space.is_full()
    }

    /// Whether the disk is full, or has so little room that an operator should make more.
    #[must_use]
    pub fn is_low(&self) -> bool {
        self.shared.space.is_low()
    }

    /// Whether a damaged page, or a damaged row about users, names or the node itself, was found since the store was
    /// opened.
    #[must_use]
    pub fn had_corrupt_metadata(&self) -> bool {
        let rows = &self.shared.rows;
        rows.had_corrupt_metadata.load(Ordering::Relaxed) || rows.file.needs_rebuild()
    }

    /// Queues ops that become durable together. Never waits; the order of calls is the order of
    /// commits. Of two ops on one key the later wins.
    pub fn submit(&self, admission: Admission, ops: Vec<RowOp>) -> Ticket {
        self.send(Some(admission), ops, false)
    }

    /// Like [`Store::submit`], for rows on which no answer depends: [`Store::last_external_commit`] does not change.
    pub fn submit_internal(&self, admission: Admission, ops: Vec<RowOp>) -> Ticket {
        self.send(Some(admission), ops, true)
    }

    /// Awaits the ticket of a submission that was [admitted with this flush](Admission::with).
    ///
    /// # Errors
    /// [`StoreClosed`].
    pub async fn wait_durable(&self, ticket: Ticket, flush: Flush) -> Result<u64, StoreClosed> {
        match flush {
            Flush::Now => ticket.await,
            Flush::Within(max_delay) => self.queue.wake_within(max_delay, ticket).await,
        }
    }

    /// A ticket that resolves when all that was submitted before is durable.
    pub fn barrier(&self) -> Ticket {
        self.send(None, Vec::new(), true)
    }

    /// Removes the rows whose keys begin with `prefix` from the tables, in steps between checkpoints. Nothing is
    /// written to the journal, and no payload is read. For rows that nobody needs any more: after a crash any of them
    /// may be left. Rows of recent commits and damaged rows stay, for [`RowOp::Delete`].
    ///
    /// Two steps are `pause` apart, unless the disk is nearly full.
    ///
    /// # Errors
    /// [`StoreClosed`].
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
        // A writer that stopped drops it, which resolves the ticket.
        let _ = self.queue.send(WriterCommand::Submit(submission), flush);
        Ticket(ticket)
    }

    /// The row under a key as of the last commit. Blocks on the disk when it is not cached.
    ///
    /// # Errors
    /// [`ReadError`]. `Ok(None)` means that every page on the way to the key is verified.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Row>, ReadError> {
        self.shared.rows.get(table, key)
    }

    /// The first `limit` sound rows between two bounds, in key order, as of the last commit, and
    /// the corrupt ones found on the way. To go on, start behind the last key.
    ///
    /// # Errors
    /// [`ReadError`], when more than rows is damaged.
    pub fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        limit: usize,
    ) -> Result<Vec<ScannedRow>, ReadError> {
        self.shared.rows.scan(table, (from, to), limit)
    }

    /// Like [`Store::scan`], but with the size of each sound row instead of its bytes. Costs no memory for
    /// payloads. A payload that the disk fails to read has no size, like a corrupt one.
    ///
    /// # Errors
    /// [`ReadError`], when more than rows is damaged.
    pub fn keys(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        limit: usize,
    ) -> Result<Vec<ScannedKey>, ReadError> {
        let rows =
            self.shared.rows.scan_in((RowCopy::Table, table), (from, to), limit, |size| size)?;
        Ok(rows.into_iter().map(|(key, size)| (key, size.ok())).collect())
    }

    /// The number of the last durable commit.
    #[must_use]
    pub fn commit_number(&self) -> u64 {
        self.shared.last_commit.load(Ordering::Acquire)
    }

    /// The number of the last durable commit on which an answer may depend: one with more in it than
    /// [notes](Store::note).
    #[must_use]
    pub fn last_external_commit(&self) -> u64 {
        self.shared.last_external_commit.load(Ordering::Acquire)
    }

    /// True once a write or fsync failed: the process must end [R7].
    #[must_use]
    pub fn failed(&self) -> watch::Receiver<bool> {
        self.shared.failed.subscribe()
    }

    /// Commits what was submitted and closes the file. Later submissions and reads of other clones
    /// are refused.
    pub async fn close(mut self) {
        // An error means that it is closing already; its end is waited for all the same.
        let _ = self.queue.send(WriterCommand::Close, Flush::Now);
        while self.stopped.changed().await.is_ok() {}
    }
}

#[cfg(test)]
mod tests;
