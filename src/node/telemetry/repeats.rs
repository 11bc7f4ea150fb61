//! Collapses repeated rejections, warnings and errors into one log line per minute, with a count.
//!
//! Without this, a client in a retry loop could cause thousands of log lines per second and fill
//! the disk.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::{Debug, Write as _};
use std::time::Duration;
use tertulia_base::limits::LOG_VARIANTS_MAX;
use tertulia_base::repeats::{RepeatCount, RepeatTable};
use tertulia_broker::audit::AUDIT_TARGET;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// Maximum number of bytes of a line that are compared to detect repeats.
const TEXT_BYTES_MAX: usize = 512;

/// The lines logged within the last minute, indexed by kind and then by text.
pub(super) struct Repeats(Mutex<BTreeMap<LineKind, RepeatTable<String, Level>>>);

/// A line's call site and its status. Neither contains client-supplied text.
type LineKind = (&'static str, String);

impl Repeats {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Records an occurrence of a line, and returns whether to log it. A line that is not logged is
    /// counted as a repeat.
    fn admit(&self, metadata: &'static Metadata<'static>, line: LineText) -> bool {
        let LineText { mut text, failure, address } = line;
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));

        let mut by_kind = self.0.lock();
        let variants = by_kind.entry((metadata.name(), failure.clone())).or_default();
        if variants.try_insert(&text, LOG_VARIANTS_MAX) {
            return true;
        }

        if !variants.contains(&text) {
            // Too many distinct lines: count them together, but per address. Otherwise a client
            // could hide its address by using a different name on each attempt.
            text =
                format!("(multiple distinct lines from {}) {failure} {address}", metadata.target());
            if !variants.contains(&text) && variants.len() >= 2 * LOG_VARIANTS_MAX {
                text = format!("(multiple distinct lines from {}) {failure}", metadata.target());
            }
        }
        variants.count(text, *metadata.level());
        false
    }

    /// Logs the repeat counts of lines last logged at least `age` ago, and evicts those that have
    /// not recurred.
    pub(super) fn log_counts(&self, age: Duration) {
        let due: Vec<_> =
            self.0.lock().values_mut().flat_map(|variants| variants.expire(age)).collect();
        for RepeatCount { key: line, count: repeats, period, last: level } in due {
            let seconds = period.as_secs();
            match level {
                Level::ERROR => {
                    tracing::error!(repeats, seconds, line, "suppressed repeated log lines")
                }
                Level::WARN => {
                    tracing::warn!(repeats, seconds, line, "suppressed repeated log lines")
                }
                _ => tracing::info!(repeats, seconds, line, "suppressed repeated log lines"),
            }
        }
    }
}

/// A layer that passes only the first of a series of identical rejections, warnings or errors.
pub(super) struct RepeatFilter(pub(super) &'static Repeats);

impl<S: Subscriber> Layer<S> for RepeatFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let is_exempt =
            metadata.target() == AUDIT_TARGET || metadata.fields().field("repeats").is_some();
        if *metadata.level() > Level::INFO || is_exempt {
            return true;
        }

        let mut line = LineText::default();
        event.record(&mut line);
        let is_routine = *metadata.level() == Level::INFO && line.failure.is_empty();
        is_routine || self.0.admit(metadata, line)
    }
}

/// The fields of a line, excluding those that differ on every request.
#[derive(Default)]
struct LineText {
    text: String,
    /// The status of a failed request.
    failure: String,
    /// The client address field.
    address: String,
}

impl Visit for LineText {
    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "status" && value >= 400 {
            self.failure = format!("status={value}");
        }
        self.record_debug(field, &value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "address" {
            self.address = format!("address={value:?}");
        }
        let separator = if self.text.is_empty() { "" } else { " " };
        let _ = match field.name() {
            "request_id" | "duration_us" => Ok(()),
            "message" => write!(self.text, "{separator}{value:?}"),
            name => write!(self.text, "{separator}{name}={value:?}"),
        };
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::{Read as _, Seek as _};
    use tertulia_base::limits::LOG_DEDUP_WINDOW;
    use tracing_subscriber::layer::SubscriberExt as _;

    /// Runs `work` and returns the lines that it logged.
    fn capture_log(work: impl FnOnce(&Repeats)) -> Vec<String> {
        let repeats = Box::leak(Box::new(Repeats::new()));
        let mut file = tempfile::tempfile().unwrap();
        let layer =
            tracing_subscriber::fmt::layer().without_time().with_ansi(false).with_target(false);
        let layer = layer.with_writer(file.try_clone().unwrap());
        let subscriber = tracing_subscriber::registry().with(RepeatFilter(repeats)).with(layer);
        tracing::subscriber::with_default(subscriber, || work(repeats));
        let mut text = String::new();
        file.rewind().and_then(|()| file.read_to_string(&mut text)).unwrap();
        text.lines().map(|line| line.trim().to_owned()).collect()
    }

    #[test]
    fn repeated_rejection_is_logged_once_then_counted() {
        let request = |status: u16, request_id: u64| tracing::info!(status, request_id, "request");
        let lines = capture_log(|repeats| {
            for (id, status) in (1..).zip([401, 401, 201, 201, 403, 401]) {
                request(status, id);
            }
            repeats.log_counts(LOG_DEDUP_WINDOW);
            repeats.log_counts(Duration::ZERO);
            // The 401 recurred, so it is still suppressed. The 403 did not, so it was evicted.
            request(401, 7);
            request(403, 8);
        });
        let expected = [
            "INFO request status=401 request_id=1",
            "INFO request status=201 request_id=3",
            "INFO request status=201 request_id=4",
            "INFO request status=403 request_id=5",
            "INFO suppressed repeated log lines repeats=2 seconds=0 line=\"request status=401\"",
            "INFO request status=403 request_id=8",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn distinct_lines_are_capped_per_kind() {
        let lines = capture_log(|repeats| {
            let reject = |name: u64, status: u16| tracing::info!(name, status, address = 7);
            (0..1_000).for_each(|name| reject(name, 401));
            reject(0, 503);
            repeats.log_counts(Duration::ZERO);
        });
        assert_eq!(lines.len(), LOG_VARIANTS_MAX + 2);
        let count = &lines[LOG_VARIANTS_MAX + 1];
        assert!(count.contains("repeats=744") && count.contains("address=7"), "{count}");
    }
}
