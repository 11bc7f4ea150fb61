//! The writer, which is the only component that appends to the journal and starts checkpoints.
//!
//! It takes submissions in arrival order, combines as many waiting ones as fit into one commit, and
//! resolves their tickets once that commit is durable. It uses no timer: the next batch accumulates
//! while a commit is in progress. Checkpoints run concurrently, and block the writer only if the
//! next segment fills up first. After any error, the writer stops permanently
//! (FailedWritesAreFatal).

use super::checkpoint::{Checkpoint, Checkpointer};
use super::database::{Rows, catch_panic};
use super::header::Header;
use super::index_file::IndexFile;
use super::journal::Appender;
use super::memtable::{Changes, RowValue, inline_payloads};
use super::online_rebuild::RebuildJob;
use super::queue::{QueueReceiver, QueueSender, queue};
use super::reads::ActiveReads;
use super::reclaim::ReclaimStep;
use super::space::{Admission, CHECKPOINT_BYTES_MAX, Space, WRITER_REFRESH_INTERVAL};
use super::{RowOp, Stamper, Table, mirror, record};
use metrics::{Counter, Gauge, Histogram};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tertulia_base::env::Spawn;
use tertulia_base::format::FormatTracker;
use tertulia_base::limits::{
    COMMIT_BYTES_MAX, COMMIT_ROWS_MAX, MEMTABLE_ROWS_MAX, SEGMENT_AGE_MAX, SPARE_SEGMENTS_MAX,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// Ops to commit atomically, or a barrier if there are none.
pub(super) struct Submission {
    pub(super) ops: Vec<RowOp>,
    pub(super) bytes: usize,
    /// Released when the submission is dropped, after its batch has finished.
    pub(super) admission: Option<Admission>,
    /// Whether no response depends on this write. See [`super::Store::submit_internal`].
    pub(super) is_internal: bool,
    pub(super) reply_tx: oneshot::Sender<u64>,
}

/// One transaction of [`super::Store::sweep`].
pub(super) struct SweepStep {
    pub(super) table: Table,
    pub(super) prefix: Vec<u8>,
    pub(super) from: Vec<u8>,
    /// Receives the start key of the next step, or `None` if the sweep is finished.
    pub(super) reply_tx: oneshot::Sender<Option<Vec<u8>>>,
}

/// A message to the writer.
pub(super) enum WriterCommand {
    Submit(Submission),
    Sweep(SweepStep),
    Rebuild(RebuildJob),
    /// Starts a checkpoint after the current batch if the active segment removes a message.
    CheckpointRemovals,
    Reclaim(ReclaimStep),
    RepairHeader,
    RepairMetadata,
    /// Stops accepting commands, commits the pending submissions and closes the files.
    Close,
}

/// The state shared by the writer and the store's handles.
pub(super) struct StoreState {
    pub(super) rows: Rows,
    pub(super) format: FormatTracker,
    pub(super) space: Arc<Space>,
    /// The number of the last durable commit.
    pub(super) last_commit: AtomicU64,
    /// The number of the last durable commit that contains more than internal writes.
    pub(super) last_external_commit: AtomicU64,
    /// Set before any ticket of a failed batch resolves.
    pub(super) failed: watch::Sender<bool>,
    pub(super) reads: ActiveReads,
    pub(super) index_file: Arc<IndexFile>,
}

impl StoreState {
    /// Stops the store permanently. It is unknown what is durable, and a second fsync could report
    /// success for data that the first one lost. So nothing is retried, and the process must exit
    /// (FailedWritesAreFatal).
    pub(super) fn fail(&self, reason: &str) {
        self.rows.journal.file.fail();
        // Log first, because the process may exit as soon as the failure is signaled.
        if !*self.failed.borrow() {
            tracing::error!(reason, "store write failed; the process must exit");
        }
        self.failed.send_replace(true);
    }

    /// Returns whether so much disk space is free that spare segments cannot make it run low.
    pub(super) fn has_space_for_spares(&self) -> bool {
        self.space.can_spare(SPARE_SEGMENTS_MAX as u64 * self.rows.journal.segment_bytes)
    }

    /// Runs a checkpoint. If it fails, fails the store and returns `None`.
    pub(super) fn checkpoint(
        &self,
        mut checkpointer: Checkpointer,
        changes: &Changes,
        kind: Checkpoint,
    ) -> Option<Checkpointer> {
        let started = Instant::now();
        let result = catch_panic(|| checkpointer.run(&self.rows, changes, kind));
        result.inspect_err(|reason| self.fail(reason)).ok()?;
        self.rows.journal.file.ballast.refill(0);
        self.space.refresh(Duration::ZERO);
        metrics::histogram!("tertulia_checkpoint_duration_seconds")
            .record(started.elapsed().as_secs_f64());
        Some(checkpointer)
    }

    /// Removes as many rows as one checkpoint may change. If that fails, fails the store and
    /// returns `None`.
    fn sweep(&self, mut checkpointer: Checkpointer, step: SweepStep) -> Option<Checkpointer> {
        let SweepStep { table, prefix, from, reply_tx } = step;
        let (removals, next_key) = self.rows.plan_removals(table, &prefix, &from);
        if !removals.is_empty() {
            checkpointer = self.checkpoint(
                checkpointer,
                &Changes::from([(table, removals)]),
                Checkpoint::Direct,
            )?;
        }
        let _ = reply_tx.send(next_key);
        Some(checkpointer)
    }
}

/// A job for the checkpoint thread.
type CheckpointJob = Box<dyn FnOnce() + Send>;

/// The state that determines when the active segment is rotated.
struct ActiveSegment {
    started: Instant,
    /// The number of rows that its commits have changed.
    rows: usize,
    /// Whether it removes a message, whose space the checkpoint will reclaim.
    frees_space: bool,
    /// Whether [`WriterCommand::CheckpointRemovals`] has asked for that space.
    is_space_wanted: bool,
}

impl ActiveSegment {
    fn new() -> Self {
        Self { started: Instant::now(), rows: 0, frees_space: false, is_space_wanted: false }
    }

    fn is_due(&self, space: &Space) -> bool {
        self.rows >= MEMTABLE_ROWS_MAX
            || self.started.elapsed() >= SEGMENT_AGE_MAX
            || (self.frees_space && (self.is_space_wanted || space.is_nearly_full()))
    }
}

pub(super) struct Writer {
    shared: Arc<StoreState>,
    queue: QueueReceiver,
    stamp: Stamper,
    appender: Appender,
    header: Header,
    segment: ActiveSegment,
    /// Receives the checkpointer back from the checkpoint thread once the last job has finished.
    checkpointer: oneshot::Receiver<Option<Checkpointer>>,
    jobs: mpsc::UnboundedSender<CheckpointJob>,
    /// A submission that did not fit into the previous batch.
    deferred: Option<Submission>,
    /// Whether the last batch had several submissions, which suggests that more submitters are
    /// waiting for a core.
    is_contended: bool,
    /// Whether a segment has filled up since the last [`ReclaimStep`].
    is_busy: bool,
    metrics: WriterMetrics,
    /// Dropped with the writer, which signals `close` that the writer has exited.
    _stopped: watch::Sender<()>,
}

fn ready_checkpointer(checkpointer: Checkpointer) -> oneshot::Receiver<Option<Checkpointer>> {
    let (sender, receiver) = oneshot::channel();
    let _ = sender.send(Some(checkpointer));
    receiver
}

struct WriterMetrics {
    commits: Counter,
    rows: Histogram,
    bytes: Histogram,
    sync: Histogram,
    waiting: Gauge,
}

impl WriterMetrics {
    fn new() -> Self {
        Self {
            commits: metrics::counter!("tertulia_commits_total"),
            rows: metrics::histogram!("tertulia_commit_rows"),
            bytes: metrics::histogram!("tertulia_commit_bytes"),
            sync: metrics::histogram!("tertulia_fsync_duration_seconds"),
            waiting: metrics::gauge!("tertulia_store_waiting_bytes"),
        }
    }

    fn record_queue(&self, space: &Space) {
        self.waiting.set(space.waiting_bytes() as f64);
    }

    fn record_commit(&self, rows: usize, bytes: usize, duration: Duration) {
        self.commits.increment(1);
        self.rows.record(rows as f64);
        self.bytes.record(bytes as f64);
        self.sync.record(duration.as_secs_f64());
    }
}

/// The submissions of one commit, in order. The writer reuses it for every commit.
#[derive(Default)]
struct Batch {
    submissions: Vec<Submission>,
    /// The rows of the submissions while they are committed. Otherwise all its tables are empty.
    changes: Changes,
    rows: usize,
    bytes: usize,
    /// Whether the batch contains more than internal writes.
    is_external: bool,
}

impl Batch {
    /// Returns whether `next` fits into the batch. The first submission always fits, so that none
    /// waits forever.
    fn fits(&self, next: &Submission, bytes_max: usize) -> bool {
        self.submissions.is_empty()
            || (self.rows + next.ops.len() <= COMMIT_ROWS_MAX
                && self.bytes + next.bytes <= bytes_max)
    }

    fn push(&mut self, next: Submission) {
        self.rows += next.ops.len();
        self.bytes += next.bytes;
        self.is_external |= !next.is_internal && !next.ops.is_empty();
        self.submissions.push(next);
    }

    /// Resolves the tickets with the commit number, which empties the batch.
    fn resolve(&mut self, number: u64) {
        self.rows = 0;
        self.bytes = 0;
        self.is_external = false;
        for Submission { reply_tx, admission, .. } in self.submissions.drain(..) {
            drop(admission);
            // An error means that the caller dropped its ticket and is not waiting.
            let _ = reply_tx.send(number);
        }
    }

    /// Collects all ops by table and key. The last op on a key wins.
    fn collect_changes(&mut self, stamp: RowOp) {
        let ops = self.submissions.iter_mut().flat_map(|submission| submission.ops.drain(..));
        for op in ops.chain([stamp]) {
            let (table, key, row) = match op {
                RowOp::Put { table, key, tag, bytes } => {
                    (table, key, Some(RowValue::Inline(tag, bytes)))
                }
                RowOp::PutSpliced { key, tag, bytes } => {
                    (Table::Messages, key, Some(RowValue::Spliced(tag, bytes)))
                }
                RowOp::Delete { table, key } => (table, key, None),
            };
            self.changes.entry(table).or_default().insert(key, row);
        }
    }
}

impl Writer {
    /// Starts the writer thread and the checkpoint thread. The returned receiver closes when the
    /// writer exits.
    pub(super) fn start(
        spawn: &dyn Spawn,
        shared: Arc<StoreState>,
        checkpointer: Checkpointer,
        stamp: Stamper,
    ) -> (QueueSender, watch::Receiver<()>) {
        let (commands, queue) = queue();
        let (jobs, mut job_rx) = mpsc::unbounded_channel::<CheckpointJob>();
        let (_stopped, stopped) = watch::channel(());

        let writer = Self {
            appender: Appender::new(shared.rows.journal.clone(), &checkpointer.position),
            header: Header { id: checkpointer.position.id, level: shared.format.current() },
            segment: ActiveSegment::new(),
            checkpointer: ready_checkpointer(checkpointer),
            deferred: None,
            is_contended: false,
            is_busy: false,
            metrics: WriterMetrics::new(),
            shared,
            queue,
            stamp,
            jobs,
            _stopped,
        };

        spawn.dedicated("store-writer", Box::pin(writer.run()));
        let checkpoints = async move {
            while let Some(job) = job_rx.recv().await {
                job();
            }
        };
        spawn.dedicated("store-tables", Box::pin(checkpoints));

        (commands, stopped)
    }

    /// Writes until the store is closed or dropped, or fails.
    async fn run(mut self) {
        self.metrics.record_queue(&self.shared.space);
        let mut batch = Batch::default();
        while self.fill_batch(&mut batch).await.is_some() {
            self.shared.space.refresh(WRITER_REFRESH_INTERVAL);
            self.metrics.record_queue(&self.shared.space);
            if let Err(reason) = self.write(&mut batch).await {
                return self.fail(&reason, batch).await;
            }
            self.metrics.record_queue(&self.shared.space);
        }
        if let Err(error) = self.close().await {
            // All commits are durable, so the next open is only slower.
            tracing::warn!(error, "the store did not close cleanly");
        }
    }

    /// Waits for a wakeup and takes the queued submissions, possibly none. Returns `None` once the
    /// queue is closed and empty.
    async fn fill_batch(&mut self, batch: &mut Batch) -> Option<()> {
        match self.deferred.take() {
            Some(deferred) => batch.push(deferred),
            None => self.queue.wait().await?,
        }

        if self.is_contended {
            // Yield so that threads waiting for a core can join this commit. This is done only
            // under contention, so that a single submitter does not wait for unrelated threads.
            std::thread::yield_now();
        }

        // Cap batches at a quarter of a segment. This packs segments well, and ensures that only a
        // single oversized submission can exceed a segment.
        let bytes_max = COMMIT_BYTES_MAX.min(self.shared.rows.journal.segment_bytes as usize / 4);
        while let Some(command) = self.queue.take() {
            let Some(next) = self.handle_command(command) else { continue };
            if !batch.fits(&next, bytes_max) {
                self.deferred = Some(next);
                break;
            }
            batch.push(next);
        }

        self.is_contended = batch.submissions.len() > 1;
        Some(())
    }

    /// Executes or schedules a command, except for a submission, which it returns for batching.
    fn handle_command(&mut self, command: WriterCommand) -> Option<Submission> {
        match command {
            WriterCommand::Submit(submission) => return Some(submission),

            WriterCommand::Sweep(step) => {
                self.enqueue_job(move |shared, checkpointer| shared.sweep(checkpointer, step));
            }
            WriterCommand::Rebuild(job) => self.enqueue_job(move |shared, mut checkpointer| {
                let result = job.run(&shared.rows, &mut checkpointer);
                result.inspect_err(|reason| shared.fail(reason)).ok().map(|()| checkpointer)
            }),

            WriterCommand::CheckpointRemovals => {
                self.segment.is_space_wanted = self.segment.frees_space;
            }
            WriterCommand::Reclaim(step) => {
                let is_busy = std::mem::take(&mut self.is_busy);
                self.enqueue_job(move |shared, checkpointer| {
                    step.run(shared, checkpointer, is_busy)
                });
            }

            WriterCommand::RepairHeader => {
                if let Err(error) = self.header.update(&self.shared.rows.journal.file) {
                    self.shared.fail(&error.to_string());
                }
            }
            WriterCommand::RepairMetadata => self.enqueue_job(|shared, checkpointer| {
                let result = catch_panic(|| mirror::restore_rows(&shared.rows));
                result.inspect_err(|reason| shared.fail(reason)).ok().map(|()| checkpointer)
            }),

            WriterCommand::Close => self.queue.close(),
        }
        None
    }

    /// Makes the batch durable and resolves its tickets. A batch of only barriers needs no commit,
    /// because everything before it is already durable.
    async fn write(&mut self, batch: &mut Batch) -> Result<(), String> {
        let file = &self.shared.rows.journal.file;
        let level = self.shared.format.current();
        self.header.raise(file, level).map_err(|error| error.to_string())?;

        let mut number = self.shared.last_commit.load(Ordering::Acquire);
        if batch.rows > 0 {
            number += 1;
            let stamp = catch_panic(|| Ok::<_, Infallible>((self.stamp)(number)))?;
            batch.collect_changes(stamp);
            let started = Instant::now();
            self.commit(&mut batch.changes).await?;
            self.metrics.record_commit(batch.rows, batch.bytes, started.elapsed());
            self.shared.last_commit.store(number, Ordering::Release);
            if batch.is_external {
                self.shared.last_external_commit.store(number, Ordering::Release);
            }
        }

        if self.deferred.is_none() && self.queue.is_idle() {
            self.appender.seal().map_err(|error| error.to_string())?;
        }

        batch.resolve(number);
        if self.segment.is_due(&self.shared.space) {
            self.rotate_segment().await?;
        }
        Ok(())
    }

    /// Makes changes durable and visible, and leaves no rows in `changes`.
    async fn commit(&mut self, changes: &mut Changes) -> Result<(), String> {
        let bytes = record::size(changes);
        if !self.appender.fits(bytes) {
            self.is_busy = true;
            self.rotate_segment().await?;
        }

        // A commit that does not fit in an empty segment bypasses the journal.
        if !self.appender.fits(bytes) {
            let checkpointer = self.drain_journal().await?;
            let mut changes = std::mem::take(changes);
            inline_payloads(&mut changes);
            let checkpointer = self.shared.checkpoint(checkpointer, &changes, Checkpoint::Direct);
            self.checkpointer = ready_checkpointer(checkpointer.ok_or(CHECKPOINT_FAILED)?);
            return Ok(());
        }

        catch_panic(|| self.appender.append(changes))?;
        let mut messages = changes.get(&Table::Messages).into_iter().flatten();
        self.segment.frees_space |= messages.any(|(_, value)| value.is_none());
        self.segment.rows = self.shared.rows.insert(changes);
        self.is_busy |= self.segment.rows >= MEMTABLE_ROWS_MAX;
        Ok(())
    }

    /// Waits for the last checkpoint to finish, and takes the checkpointer.
    async fn take_checkpointer(&mut self) -> Result<Checkpointer, String> {
        let receiver = std::mem::replace(&mut self.checkpointer, oneshot::channel().1);
        Ok(receiver.await.ok().flatten().ok_or(CHECKPOINT_FAILED)?)
    }

    /// Switches to the next segment and starts a checkpoint of the current one, unless that is
    /// empty.
    async fn rotate_segment(&mut self) -> Result<(), String> {
        self.segment = ActiveSegment::new();
        if self.appender.is_empty() {
            return Ok(());
        }

        // Wait for the previous checkpoint. It durably selects the next segment, and waits until no
        // read uses that segment's old payloads.
        let checkpointer = self.take_checkpointer().await?;
        self.appender.switch(checkpointer.position.open[1]);

        let kind = Checkpoint::SegmentEnd {
            next_record: self.appender.next_record(),
            room_bytes: self.shared.space.free_bytes().saturating_sub(CHECKPOINT_BYTES_MAX),
            may_keep_spares: self.is_busy && self.shared.has_space_for_spares(),
        };
        let changes = self.shared.rows.freeze();
        self.checkpointer = ready_checkpointer(checkpointer);
        self.enqueue_job(move |shared, checkpointer| {
            shared.checkpoint(checkpointer, &changes, kind)
        });
        Ok(())
    }

    /// Queues a job for the checkpoint thread. The job is dropped if an earlier one has failed.
    fn enqueue_job(
        &mut self,
        job: impl FnOnce(&StoreState, Checkpointer) -> Option<Checkpointer> + Send + 'static,
    ) {
        let shared = self.shared.clone();
        let (reply_tx, next) = oneshot::channel();
        let mut last = std::mem::replace(&mut self.checkpointer, next);
        // If the thread has exited, the sender is dropped and the next checkpoint fails.
        let _ = self.jobs.send(Box::new(move || {
            // Jobs run sequentially, so the previous one has finished.
            let checkpointer =
                last.try_recv().ok().flatten().and_then(|checkpointer| job(&shared, checkpointer));
            // Drop the store before replying, so that its files are unlocked when the writer exits.
            drop(shared);
            let _ = reply_tx.send(checkpointer);
        }));
    }

    /// Waits until the journal is fully applied to the tables, and takes the checkpointer.
    async fn drain_journal(&mut self) -> Result<Checkpointer, String> {
        self.rotate_segment().await?;
        self.take_checkpointer().await
    }

    /// Applies the journal to the tables, releases the spare segments and closes the tables.
    async fn close(&mut self) -> Result<(), String> {
        let mut checkpointer = self.drain_journal().await?;
        let rows = &self.shared.rows;
        checkpointer.release_spares(&rows.journal).map_err(|error| error.to_string())?;
        rows.close()
    }

    /// Fails the store and all outstanding tickets.
    async fn fail(&mut self, reason: &str, batch: Batch) {
        self.shared.fail(reason);
        drop(batch);
        self.deferred = None;
        self.queue.discard().await;
        let _ = self.take_checkpointer().await;
    }
}

const CHECKPOINT_FAILED: &str = "failed to checkpoint the journal into the tables";
