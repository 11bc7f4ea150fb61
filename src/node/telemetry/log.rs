//! Logging. A dedicated thread writes the log lines, so that a slow or blocked standard error never
//! stalls the node.
//!
//! `tracing-appender` works the same way, but is not used because it prints an error when its final
//! flush fails. That would hang if standard error is blocked.

use super::audit::{AuditFilter, AuditRepeats};
use super::repeats::{RepeatFilter, Repeats};
use parking_lot::{Condvar, Mutex};
use std::io::{self, Write};
use std::time::Duration;
use tertulia_base::limits::{LOG_DEDUP_WINDOW, LOG_WAITING_BYTES_MAX};
use tertulia_broker::audit::{AUDIT_TARGET, AuditClass};
use tracing::Metadata;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};

/// How long the process waits at exit for the last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks for repeat counts that are due to be logged.
const REPEAT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The backlog above which audit records that report no change are dropped. It exceeds the limit
/// for ordinary lines by enough to hold a minute of folded records.
const DENIAL_BACKLOG_BYTES_MAX: usize = 4 * LOG_WAITING_BYTES_MAX;
/// The backlog above which even the audit records of changes are dropped. No other line can take
/// the space between the two limits.
const CHANGE_BACKLOG_BYTES_MAX: usize = 8 * LOG_WAITING_BYTES_MAX;

static QUEUE: LogQueue =
    LogQueue { backlog: Mutex::new(LogBacklog::EMPTY), changed: Condvar::new() };
static REPEATS: Repeats = Repeats::new();
static AUDIT_REPEATS: AuditRepeats = AuditRepeats::new();

/// The output format of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// An error initializing the log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The directives are not valid [`EnvFilter`] syntax.
    #[error("invalid log level `{directives}`: {source}")]
    Directives { directives: String, source: tracing_subscriber::filter::ParseError },
    /// A global subscriber is already installed.
    #[error(transparent)]
    AlreadyInitialized(#[from] TryInitError),
    /// The writer thread could not be spawned.
    #[error("cannot spawn the log thread: {0}")]
    Thread(#[from] io::Error),
}

/// Sends log lines and panic messages to standard error. `directives` is a level or a filter such
/// as `info,tertulia_api=debug`. Audit records are logged unless a directive names their target.
/// The process must call [`flush_log`] before it exits.
///
/// # Errors
/// Returns [`LogError`] if the directives are invalid or the logger cannot be installed.
pub fn init_log(format: LineFormat, directives: &str) -> Result<(), LogError> {
    let invalid = |source| LogError::Directives { directives: directives.to_owned(), source };
    let filter = build_filter(directives).map_err(invalid)?;
    let registry = tracing_subscriber::registry()
        .with(filter)
        .with(RepeatFilter(&REPEATS))
        .with(AuditFilter(&AUDIT_REPEATS));
    let layer = tracing_subscriber::fmt::layer().with_writer(QueueWriter(None));
    match format {
        LineFormat::Text => registry.with(layer.with_ansi(false)).try_init()?,
        LineFormat::Json => registry.with(layer.json().flatten_event(true)).try_init()?,
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the log thread outlives the runtime and is not used in simulations"
    )]
    std::thread::Builder::new().name("log".to_owned()).spawn(write_lines)?;
    QUEUE.backlog.lock().has_writer = true;

    std::panic::set_hook(Box::new(|panic| {
        QUEUE.push(format!("{panic}\n{}\n", std::backtrace::Backtrace::capture()).as_bytes(), None);
        // A panic on the main thread exits the process. Other panics are caught, and their threads
        // must not block.
        if std::thread::current().name() == Some("main") {
            QUEUE.flush_within(FLUSH_TIMEOUT);
        }
    }));
    Ok(())
}

/// Builds the filter. The most specific directive applies, or the last of several for one target.
fn build_filter(directives: &str) -> Result<EnvFilter, tracing_subscriber::filter::ParseError> {
    // `tungstenite` logs every WebSocket frame at trace level, including tokens.
    EnvFilter::try_new(format!("{AUDIT_TARGET}=info,{directives},tungstenite=info"))
}

/// Writes the remaining log lines and then `exit_message` to standard error. If logging is
/// initialized, this takes at most one second.
pub fn flush_log(exit_message: &str) {
    if !QUEUE.backlog.lock().has_writer {
        let _ = io::stderr().write_all(exit_message.as_bytes());
        return;
    }
    REPEATS.log_counts(Duration::ZERO);
    AUDIT_REPEATS.log_counts(Duration::ZERO);
    QUEUE.push(exit_message.as_bytes(), None);
    QUEUE.flush_within(FLUSH_TIMEOUT);
}

/// Runs the log writer thread.
fn write_lines() {
    let mut last_check = tokio::time::Instant::now();
    loop {
        let (lines, audit_records) = QUEUE.take();
        write_batch(&lines, audit_records);

        if last_check.elapsed() >= REPEAT_CHECK_INTERVAL {
            last_check = tokio::time::Instant::now();
            REPEATS.log_counts(LOG_DEDUP_WINDOW);
            AUDIT_REPEATS.log_counts(LOG_DEDUP_WINDOW);
        }
    }
}

/// Writes a batch of lines to standard error, and reports any lines that were dropped before it.
fn write_batch(lines: &[u8], audit_records: u64) {
    let is_written = !lines.is_empty() && io::stderr().write_all(lines).is_ok();

    let mut backlog = QUEUE.backlog.lock();
    if is_written {
        metrics::counter!("tertulia_audit_records_written_total").increment(audit_records);
    } else {
        backlog.count_dropped(lines, audit_records);
    }
    // Report drops only after a successful write. Otherwise the report itself would fail and be
    // reported, forever.
    let dropped = if is_written { std::mem::take(&mut backlog.dropped) } else { 0 };
    backlog.is_writing = false;
    drop(backlog);
    QUEUE.changed.notify_all();

    if dropped > 0 {
        tracing::warn!(dropped, "dropped log lines because standard error was blocked or closed");
    }
}

/// Lines queued for the writer thread.
struct LogQueue {
    backlog: Mutex<LogBacklog>,
    /// Notified when the queue becomes non-empty, and when a batch has been written.
    changed: Condvar,
}

struct LogBacklog {
    /// Complete lines, at most [`CHANGE_BACKLOG_BYTES_MAX`] bytes in total.
    lines: Vec<u8>,
    /// The number of audit records in `lines`.
    audit_records: u64,
    /// The number of lines dropped since the last report.
    dropped: u64,
    has_writer: bool,
    is_writing: bool,
}

impl LogBacklog {
    const EMPTY: Self = Self {
        lines: Vec::new(),
        audit_records: 0,
        dropped: 0,
        has_writer: false,
        is_writing: false,
    };

    fn count_dropped(&mut self, lines: &[u8], audit_records: u64) {
        let count = lines.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.dropped += count;
        metrics::counter!("tertulia_log_lines_dropped_total").increment(count);
        metrics::counter!("tertulia_audit_records_dropped_total").increment(audit_records);
    }
}

impl LogQueue {
    /// Queues a line, or drops it if the queue is full. `class` is set for an audit record.
    fn push(&self, line: &[u8], class: Option<AuditClass>) {
        let bytes_max = match class {
            None => LOG_WAITING_BYTES_MAX,
            Some(AuditClass::Repeatable | AuditClass::Count) => DENIAL_BACKLOG_BYTES_MAX,
            Some(AuditClass::Change | AuditClass::AdminRead) => CHANGE_BACKLOG_BYTES_MAX,
        };

        let mut backlog = self.backlog.lock();
        let audit_records = u64::from(class.is_some());
        if backlog.lines.len() + line.len() > bytes_max {
            return backlog.count_dropped(line, audit_records);
        }

        backlog.audit_records += audit_records;
        if backlog.lines.is_empty() {
            self.changed.notify_all();
        }
        backlog.lines.extend_from_slice(line);
    }

    /// Takes all queued lines and the number of audit records among them. Returns an empty buffer
    /// if none arrive within [`REPEAT_CHECK_INTERVAL`].
    fn take(&self) -> (Vec<u8>, u64) {
        let mut backlog = self.backlog.lock();
        self.changed.wait_while_for(&mut backlog, |it| it.lines.is_empty(), REPEAT_CHECK_INTERVAL);
        backlog.is_writing = true;
        (std::mem::take(&mut backlog.lines), std::mem::take(&mut backlog.audit_records))
    }

    fn flush_within(&self, timeout: Duration) {
        let is_busy = |it: &mut LogBacklog| it.is_writing || !it.lines.is_empty();
        self.changed.wait_while_for(&mut self.backlog.lock(), is_busy, timeout);
    }
}

/// Appends to the queue. The class is set if the line is an audit record.
struct QueueWriter(Option<AuditClass>);

impl MakeWriter<'_> for QueueWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self(None)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Self {
        Self(AuditClass::of(metadata))
    }
}

/// The subscriber writes each line in a single call.
impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        QUEUE.push(line, self.0);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_directive_that_names_the_audit_target_disables_it() {
        let is_enabled = |directives: &str| {
            let subscriber = tracing_subscriber::registry().with(build_filter(directives).unwrap());
            let check = || tracing::enabled!(target: "audit", tracing::Level::INFO);
            tracing::subscriber::with_default(subscriber, check)
        };
        for directives in ["off", "warn", "error,tertulia_api=debug", "a=off", "auditor=off"] {
            assert!(is_enabled(directives), "{directives}");
        }
        assert!(!is_enabled("info,audit=off"));
    }

    #[test]
    fn other_lines_cannot_displace_a_change() {
        let queue = LogQueue { backlog: Mutex::new(LogBacklog::EMPTY), changed: Condvar::new() };
        let line = [b"x".repeat(1_023), b"\n".to_vec()].concat();
        for class in [None, Some(AuditClass::Repeatable), Some(AuditClass::Count)] {
            (0..10_000).for_each(|_| queue.push(&line, class));
        }
        queue.push(b"change\n", Some(AuditClass::Change));
        assert!(queue.take().0.ends_with(b"change\n"));
    }
}
