//! The writer: the one place from which the file is changed.
//!
//! It takes submissions in the order in which they came, puts as many as are waiting (and fit)
//! into one commit, and resolves their tickets when that is durable. It waits for no timer: while
//! one commit is under way, the next batch gathers. After any error it stops for good [R7].

use super::database::{Changes, Committed, Rows, lacks_from, panic_text};
use super::journal::{Journal, SHORT_BYTES_MAX, SHORT_ROWS_MAX};
use super::space::{Admission, REFRESH_BUSY, Space};
use super::{RowOp, Stamper, Table};
use crate::base::limits::{COMMIT_BYTES_MAX, COMMIT_ROWS_MAX};
use metrics::{Counter, Gauge, Histogram};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// Rows to write together, or (without rows) a barrier.
pub(super) struct Submission {
    pub(super) ops: Vec<RowOp>,
    pub(super) bytes: usize,
    /// Given back when this is dropped: once its batch is done with.
    pub(super) admission: Option<Admission>,
    /// It is for this node alone: see [`super::Store::note`].
    pub(super) is_note: bool,
    pub(super) done: oneshot::Sender<u64>,
}

/// A message to the writer.
pub(super) enum WriterCommand {
    Submit(Submission),
    /// Take no more, commit what was submitted, close the file.
    Close,
}

/// What the writer and the store's handles have in common.
pub(super) struct StoreState {
    pub(super) rows: Rows,
    pub(super) space: Arc<Space>,
    /// The number of the last commit that is durable.
    pub(super) last_commit: AtomicU64,
    /// The number of the last durable commit with more in it than notes.
    pub(super) last_word: AtomicU64,
    /// Set before any ticket of a failed batch resolves.
    pub(super) failed: watch::Sender<bool>,
}

pub(super) struct Writer {
    pub(super) shared: Arc<StoreState>,
    pub(super) queue: mpsc::UnboundedReceiver<WriterCommand>,
    pub(super) stamp: Stamper,
    pub(super) journal: Option<Journal>,
    /// The next submission, when it did not fit into the batch before it.
    pub(super) held: Option<Submission>,
    /// The last batch had more than one submission: there may be more that wait for a core.
    pub(super) is_crowded: bool,
    pub(super) meters: WriterMetrics,
    /// Dropped with the writer: how `close` learns of its end.
    pub(super) _ended: watch::Sender<()>,
}

/// The metrics of the store.
pub(super) struct WriterMetrics {
    commits: Counter,
    rows: Histogram,
    bytes: Histogram,
    sync: Histogram,
    waiting: Gauge,
    free: Gauge,
}

impl WriterMetrics {
    pub(super) fn new() -> Self {
        Self {
            commits: metrics::counter!("tertulia_commits_total"),
            rows: metrics::histogram!("tertulia_commit_rows"),
            bytes: metrics::histogram!("tertulia_commit_bytes"),
            sync: metrics::histogram!("tertulia_fsync_seconds"),
            waiting: metrics::gauge!("tertulia_store_waiting_bytes"),
            free: metrics::gauge!("tertulia_store_free_bytes"),
        }
    }

    fn read_space(&self, space: &Space) {
        self.waiting.set(space.waiting_bytes() as f64);
        self.free.set(space.free_bytes() as f64);
    }

    fn count(&self, rows: usize, bytes: usize, took: Duration) {
        self.commits.increment(1);
        self.rows.record(rows as f64);
        self.bytes.record(bytes as f64);
        self.sync.record(took.as_secs_f64());
    }
}

/// Submissions of one commit, in order.
#[derive(Default)]
struct Batch {
    submissions: Vec<Submission>,
    rows: usize,
    bytes: usize,
    /// There is more in it than notes.
    is_word: bool,
}

impl Batch {
    /// Whether it may take this one; the first always fits, so that none waits for ever.
    fn has_room_for(&self, next: &Submission) -> bool {
        self.submissions.is_empty()
            || (self.rows + next.ops.len() <= COMMIT_ROWS_MAX
                && self.bytes + next.bytes <= COMMIT_BYTES_MAX)
    }

    fn push(&mut self, next: Submission) {
        self.rows += next.ops.len();
        self.bytes += next.bytes;
        self.is_word |= !next.is_note && !next.ops.is_empty();
        self.submissions.push(next);
    }

    /// Resolves the tickets.
    fn is_durable(&mut self, number: u64) {
        for Submission { done, admission, .. } in self.submissions.drain(..) {
            drop(admission);
            // An error means that the ticket was dropped: its caller does not wait.
            let _ = done.send(number);
        }
    }

    /// All ops by table and key: of two on one key the later wins.
    fn take_changes(&mut self, stamp: RowOp) -> Changes {
        let mut changes = Changes::new();
        let ops = self.submissions.iter_mut().flat_map(|submission| submission.ops.drain(..));
        for op in ops.chain([stamp]) {
            let (table, key, row) = match op {
                RowOp::Put { table, key, tag, bytes } => (table, key, Some((tag, bytes))),
                RowOp::Delete { table, key } => (table, key, None),
            };
            changes.entry(table).or_default().insert(key, row);
        }
        changes
    }
}

/// Makes changes durable, short ones in the journal, and calls `tell` when they are.
fn commit(
    rows: &Rows,
    journal: Option<&mut Journal>,
    mut changes: Changes,
    tell: impl FnOnce(),
) -> Result<Committed, String> {
    let Some(journal) = journal else {
        let committed = rows.commit(&changes).map_err(|error| error.to_string())?;
        tell();
        return Ok(committed);
    };
    let began = Instant::now();
    if is_short(&changes) && journal.append(&changes).map_err(|error| error.to_string())? {
        let took = began.elapsed();
        let applied = rows.apply(&changes, tell).map_err(|error| error.to_string())?;
        return Ok(Committed { took, ..applied });
    }
    changes.entry(Table::Node).or_default().extend([lacks_from(journal.next())]);
    let committed = rows.commit(&changes).map_err(|error| error.to_string())?;
    journal.begin();
    tell();
    Ok(committed)
}

fn is_short(changes: &Changes) -> bool {
    let rows = || changes.values().flatten();
    let bytes = |(key, row): (&Vec<u8>, &Option<(u8, Vec<u8>)>)| {
        key.len() + row.as_ref().map_or(0, |(_, bytes)| bytes.len())
    };
    rows().take(SHORT_ROWS_MAX + 1).count() <= SHORT_ROWS_MAX
        && rows().map(bytes).sum::<usize>() <= SHORT_BYTES_MAX
}

impl Writer {
    /// Writes until the store is closed, dropped, or broken.
    pub(super) async fn run(mut self) {
        self.meters.read_space(&self.shared.space);
        while let Some(mut batch) = self.next_batch().await {
            self.shared.space.refresh(REFRESH_BUSY);
            self.meters.read_space(&self.shared.space);
            if let Err(why) = self.write(&mut batch) {
                return self.fail(&why, batch).await;
            }
            self.meters.read_space(&self.shared.space);
        }
        if let Err(error) = self.shared.rows.close() {
            // All commits are durable; the next opening only takes longer.
            tracing::warn!(error, "the store did not close cleanly");
        }
    }

    /// Waits for a submission and takes what is queued behind it; `None` when no more will come.
    async fn next_batch(&mut self) -> Option<Batch> {
        let mut batch = Batch::default();
        let first = match self.held.take() {
            Some(held) => held,
            None => loop {
                let message = self.queue.recv().await?;
                if let Some(submission) = self.open_message(message) {
                    break submission;
                }
            },
        };
        batch.push(first);
        if self.is_crowded {
            // Threads that wait for a core go first: what they submit is in this commit and not in one of
            // its own. A single submitter is not to wait for threads that submit nothing.
            std::thread::yield_now();
        }
        while let Ok(message) = self.queue.try_recv() {
            let Some(next) = self.open_message(message) else { continue };
            if !batch.has_room_for(&next) {
                self.held = Some(next);
                break;
            }
            batch.push(next);
        }
        self.is_crowded = batch.submissions.len() > 1;
        Some(batch)
    }

    fn open_message(&mut self, message: WriterCommand) -> Option<Submission> {
        match message {
            WriterCommand::Submit(submission) => Some(submission),
            WriterCommand::Close => {
                // What was sent before still comes; what is sent from now on is refused.
                self.queue.close();
                None
            }
        }
    }

    /// Makes the batch durable, and resolves its tickets. Barriers alone need no commit: all before them
    /// is durable.
    fn write(&mut self, batch: &mut Batch) -> Result<(), String> {
        let last = self.shared.last_commit.load(Ordering::Acquire);
        if batch.rows == 0 {
            batch.is_durable(last);
            return Ok(());
        }
        let shared = self.shared.clone();
        let (is_word, rows, bytes) = (batch.is_word, batch.rows, batch.bytes);
        let commit = || {
            let changes = batch.take_changes((self.stamp)(last + 1));
            let tell = || {
                shared.last_commit.store(last + 1, Ordering::Release);
                if is_word {
                    shared.last_word.store(last + 1, Ordering::Release);
                }
                batch.is_durable(last + 1);
            };
            commit(&shared.rows, self.journal.as_mut(), changes, tell)
        };
        let committed = catch_unwind(AssertUnwindSafe(commit))
            .unwrap_or_else(|panic| Err(panic_text(&*panic)))?;
        self.shared.space.note_messages(committed.removed_bytes, committed.added_bytes);
        self.meters.count(rows, bytes, committed.took);
        Ok(())
    }

    /// Stops for good. It is unknown what of the batch is durable, and a second fsync could claim what the
    /// first one lost: nothing is tried again, all tickets fail, the process must end [R7].
    async fn fail(&mut self, why: &str, batch: Batch) {
        tracing::error!(why, "the store failed to write; this process must end");
        self.shared.failed.send_replace(true);
        drop(batch);
        self.held = None;
        self.queue.close();
        // Drained to the end, with the ones being sent at this moment: no ticket waits for ever.
        while self.queue.recv().await.is_some() {}
    }
}
