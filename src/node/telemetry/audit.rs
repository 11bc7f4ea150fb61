//! Folds repeated audit records, so that a flood of denials costs a bounded amount of log and
//! memory.
//!
//! The first record of a kind is logged at once. Its repeats are counted, and the count is logged
//! once a minute as a record with the same fields. Records of changes are never folded.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;
use tertulia_base::repeats::RepeatTable;
use tertulia_broker::audit::{AuditClass, AuditRecord};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// Maximum number of distinct records that are tracked. Others are counted by user and address.
const RECORDS_MAX: usize = 2_048;
/// The share of [`RECORDS_MAX`] that one user at one address can take.
const RECORDS_PER_SOURCE_MAX: usize = 256;
/// Maximum number of counts by user and address. Other records are counted by outcome and reason.
const SOURCE_COUNTS_MAX: usize = 1_024;
/// Replaces a field that differs between the requests in a count.
const VARIOUS: &str = "(various)";

/// The records logged within the last minute.
pub(super) struct AuditRepeats(Mutex<Tables>);

struct Tables {
    /// The records without their request ids, each with the request id of its last repeat.
    records: RepeatTable<AuditRecord, String>,
    /// The number of entries in `records` for each user and address.
    shares: BTreeMap<(String, String), usize>,
    /// The counts of the records that did not fit.
    overflow: RepeatTable<AuditRecord, String>,
    /// The reads by administrators, by operation, object, user and outcome.
    admin_reads: RepeatTable<[String; 4]>,
}

fn source_of(record: &AuditRecord) -> (String, String) {
    (record.user.clone(), record.address.clone())
}

impl Tables {
    /// Returns whether to log a repeatable record. If not, the record is counted.
    fn admit(&mut self, mut record: AuditRecord) -> bool {
        let request_id = std::mem::take(&mut record.request_id);
        if self.records.contains(&record) {
            self.records.count(record, request_id);
            return false;
        }

        let source = source_of(&record);
        let share = self.shares.get(&source).copied().unwrap_or(0);
        if share < RECORDS_PER_SOURCE_MAX && self.records.try_insert(&record, RECORDS_MAX) {
            self.shares.insert(source, share + 1);
            return true;
        }

        for field in [&mut record.operation, &mut record.object, &mut record.credential] {
            VARIOUS.clone_into(field);
        }
        record.detail = String::new();
        if self.overflow.len() >= SOURCE_COUNTS_MAX && !self.overflow.contains(&record) {
            // Outcomes and reasons are fixed sets, so these keys are bounded too.
            record.user = VARIOUS.to_owned();
            record.address = VARIOUS.to_owned();
        }
        self.overflow.count(record, request_id);
        false
    }

    /// Returns whether to log a read by an administrator. If the table is full, all are logged.
    fn admit_admin_read(&mut self, record: AuditRecord) -> bool {
        let key = [record.operation, record.object, record.user, record.outcome];
        let is_new = !self.admin_reads.contains(&key);
        self.admin_reads.try_insert(&key, RECORDS_MAX);
        is_new
    }

    /// Returns the counts of the records last logged at least `age` ago, and evicts those that have
    /// not recurred.
    fn take_counts(&mut self, age: Duration) -> Vec<AuditRecord> {
        let due = self.records.expire(age).into_iter().chain(self.overflow.expire(age));
        self.shares.clear();
        for record in self.records.keys() {
            *self.shares.entry(source_of(record)).or_default() += 1;
        }
        self.admin_reads.expire(age);
        due.map(|it| AuditRecord { count: it.count, request_id: it.last, ..it.key }).collect()
    }
}

impl AuditRepeats {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Tables {
            records: RepeatTable::new(),
            shares: BTreeMap::new(),
            overflow: RepeatTable::new(),
            admin_reads: RepeatTable::new(),
        }))
    }

    /// Logs the counts of the records last logged at least `age` ago.
    pub(super) fn log_counts(&self, age: Duration) {
        let due = self.0.lock().take_counts(age);
        for record in due {
            record.log(AuditClass::Count);
        }
    }
}

/// A layer that passes only the first of a series of repeated audit records.
pub(super) struct AuditFilter(pub(super) &'static AuditRepeats);

impl<S: Subscriber> Layer<S> for AuditFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let admit: fn(&mut Tables, AuditRecord) -> bool = match AuditClass::of(event.metadata()) {
            Some(AuditClass::Repeatable) => Tables::admit,
            Some(AuditClass::AdminRead) => Tables::admit_admin_read,
            Some(AuditClass::Change | AuditClass::Count) | None => return true,
        };

        let mut fields = RecordFields(AuditRecord::default());
        event.record(&mut fields);
        let Self(AuditRepeats(tables)) = self;
        let should_log = admit(&mut tables.lock(), fields.0);
        if !should_log {
            metrics::counter!("tertulia_audit_records_folded_total").increment(1);
        }
        should_log
    }
}

/// Reads an audit record back from its log event.
struct RecordFields(AuditRecord);

impl Visit for RecordFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        let text = match field.name() {
            "operation" => &mut self.0.operation,
            "object" => &mut self.0.object,
            "outcome" => &mut self.0.outcome,
            "reason" => &mut self.0.reason,
            "user" => &mut self.0.user,
            "credential" => &mut self.0.credential,
            "address" => &mut self.0.address,
            "request_id" => &mut self.0.request_id,
            "detail" => &mut self.0.detail,
            _ => return,
        };
        value.clone_into(text);
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denial(address: u64, object: u64) -> AuditRecord {
        let address = address.to_string();
        let object = object.to_string();
        AuditRecord { address, object, ..AuditRecord::default() }
    }

    #[test]
    fn flood_is_counted_exactly_in_bounded_memory() {
        let repeats = AuditRepeats::new();
        let mut tables = repeats.0.lock();
        let logged = (0..20_000).filter(|n| tables.admit(denial(n % 5_000, *n))).count();
        assert_eq!((logged, tables.overflow.len()), (RECORDS_MAX, SOURCE_COUNTS_MAX + 1));
        let counted: u64 = tables.take_counts(Duration::ZERO).iter().map(|it| it.count).sum();
        assert_eq!(logged as u64 + counted, 20_000);
        assert!(tables.take_counts(Duration::ZERO).is_empty());
        assert!(
            tables.records.is_empty() && tables.overflow.is_empty() && tables.shares.is_empty()
        );
    }

    #[test]
    fn one_source_cannot_hide_the_denials_of_another() {
        let repeats = AuditRepeats::new();
        let mut tables = repeats.0.lock();
        let logged = (0..5_000).filter(|n| tables.admit(denial(1, *n))).count();
        assert_eq!(logged, RECORDS_PER_SOURCE_MAX);
        assert!(tables.admit(denial(2, 0)));
    }

    #[test]
    fn counts_and_admin_reads_are_logged_once_per_window() {
        let repeats = AuditRepeats::new();
        for is_first in [true, false, false] {
            assert_eq!(repeats.0.lock().admit(denial(1, 1)), is_first);
            assert_eq!(repeats.0.lock().admit_admin_read(denial(1, 1)), is_first);
        }
        assert!(repeats.0.lock().take_counts(Duration::MAX).is_empty());
        let counts = repeats.0.lock().take_counts(Duration::ZERO);
        assert_eq!(counts, [AuditRecord { count: 2, ..denial(1, 1) }]);
        assert!(repeats.0.lock().admit_admin_read(denial(1, 1)));
    }
}
