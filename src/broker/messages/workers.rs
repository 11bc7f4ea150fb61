//! Lists named workers, and records their heartbeats.

use super::receipts::Receipt;
use super::sources::{Source, SourceInfo, Sources};
use crate::access::Context;
use crate::cursors::Paginator;
use crate::object::record_name;
use crate::objects::lookup::Lookup;
use crate::{BrokerDeps, BrokerResult, Caller, Page};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::limits::{WORKER_JOBS_LISTED_MAX, WORKER_OFFLINE_AFTER_MS};
use tertulia_base::workers::WorkerIdentity;
use tertulia_protocol::record::Permission;
use tertulia_replication::operations::admin::workers::{
    Activity, Job, WorkerKey, WorkerRegistry, WorkerReport, WorkerSnapshot,
};
use tertulia_security::ReceiptCipher;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerStatus {
    /// It holds messages, or is alive but does not ask for any.
    Busy,
    Idle,
    /// No node has heard from it for [`WORKER_OFFLINE_AFTER_MS`].
    Offline,
}

/// A worker process, as far as it uses sources that the caller may browse.
#[derive(Clone, Debug)]
pub struct Worker {
    pub user: UserId,
    pub identity: Arc<WorkerIdentity>,
    pub status: WorkerStatus,
    /// The time of its last request (wall clock, ms).
    pub seen_ms: u64,
    /// Sorted by name, and never empty.
    pub sources: Vec<WorkerSource>,
}

/// A queue or subscription that a worker consumes.
#[derive(Clone, Debug)]
pub struct WorkerSource {
    /// The name of the queue, or `topic/subscription`.
    pub name: String,
    pub running_count: usize,
    /// The oldest [`WORKER_JOBS_LISTED_MAX`] jobs, oldest first.
    pub jobs: Vec<RunningJob>,
}

/// A message that a worker holds.
#[derive(Clone, Debug)]
pub struct RunningJob {
    pub message_id: String,
    /// When the worker received it (wall clock, ms).
    pub started_ms: u64,
    pub age_ms: u64,
}

#[derive(Clone, Debug)]
pub struct WorkerList {
    pub page: Page<Worker>,
    /// False if a node did not report its workers, or has reached its limit on them.
    pub is_complete: bool,
}

/// The report about one source of a worker, which the caller may browse.
struct VisibleReport<'a> {
    source: String,
    key: &'a WorkerKey,
    report: &'a WorkerReport,
}

impl VisibleReport<'_> {
    fn is_online(&self) -> bool {
        self.report.silent_ms < WORKER_OFFLINE_AFTER_MS
    }

    fn has_jobs(&self) -> bool {
        !self.report.jobs.is_empty()
    }

    fn is_about(&self, info: &SourceInfo) -> bool {
        self.key.stream == info.stream.generation && self.key.reader == info.reader
    }

    fn into_source(self, now_ms: u64) -> WorkerSource {
        let jobs = self
            .report
            .jobs
            .iter()
            .take(WORKER_JOBS_LISTED_MAX)
            .map(|(started_ms, id)| RunningJob {
                message_id: id.to_text(self.key.stream),
                started_ms: *started_ms,
                age_ms: now_ms.saturating_sub(*started_ms),
            })
            .collect();
        WorkerSource { name: self.source, running_count: self.report.jobs.len(), jobs }
    }
}

/// Shows which workers consume a queue or subscription, and what they are running.
pub struct Workers {
    ctx: Context,
    lookup: Arc<Lookup>,
    sources: Arc<Sources>,
    registry: Arc<WorkerRegistry>,
    receipts: Arc<ReceiptCipher>,
}

impl Workers {
    pub(crate) fn new(
        ctx: &Context,
        deps: &BrokerDeps,
        lookup: &Arc<Lookup>,
        sources: &Arc<Sources>,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            lookup: lookup.clone(),
            sources: sources.clone(),
            registry: deps.replication.operations.workers.clone(),
            receipts: deps.receipts.clone(),
        }
    }

    /// Notes that the calling worker is alive and holds these receipts. Returns how many of them
    /// belong to the source, or 0 if the caller has no worker name.
    ///
    /// # Errors
    /// Fails if the source does not exist, or if the caller may not receive from it.
    #[boxed]
    pub async fn heartbeat(
        &self,
        caller: &Caller,
        source: Source<'_>,
        receipts: &[String],
    ) -> BrokerResult<usize> {
        let info = self.sources.resolve_source(caller, source, Permission::Receive).await?;
        let Some(worker) = self.sources.worker(caller, &info) else { return Ok(0) };

        let receipts = receipts.iter().filter_map(|text| Receipt::decrypt(&self.receipts, text));
        let jobs: Vec<Job> =
            receipts.filter(|it| it.belongs_to(&info)).map(Receipt::to_job).collect();
        worker.record(Activity::Running(&jobs));
        Ok(jobs.len())
    }

    /// Lists the workers of `source`, or else of all sources that the caller may browse, by name.
    ///
    /// # Errors
    /// Fails if the cursor is invalid, if the source does not exist, or if the caller may not
    /// browse it.
    #[boxed]
    pub async fn list(
        &self,
        caller: &Caller,
        source: Option<Source<'_>>,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<WorkerList> {
        let info = match source {
            Some(it) => Some(self.sources.resolve_source(caller, it, Permission::Browse).await?),
            None => None,
        };

        let snapshot = self.registry.snapshot().await;
        let mut workers = self.visible_workers(caller, &snapshot);
        let has_overflowed = workers.iter().flatten().any(|it| it.report.has_overflowed);
        if let Some(info) = &info {
            workers.retain(|reports| reports.iter().any(|report| report.is_about(info)));
        }

        let scope = info.map(|it| it.address.to_string()).unwrap_or_default();
        let parts = [b"workers".as_slice(), scope.as_bytes()];
        let Page { items, next } = Paginator::new(&parts).sort_and_page(
            &self.ctx.keys,
            workers,
            cursor,
            limit,
            |reports| sort_key(reports[0].key),
        )?;

        let now_ms = self.ctx.clock.wall_ms();
        let items = items.into_iter().map(|reports| to_worker(reports, now_ms)).collect();
        let is_complete = snapshot.is_complete && !has_overflowed;
        Ok(WorkerList { page: Page { items, next }, is_complete })
    }

    /// Groups the reports that the caller may see by worker. No group is empty.
    fn visible_workers<'a>(
        &self,
        caller: &Caller,
        snapshot: &'a WorkerSnapshot,
    ) -> Vec<Vec<VisibleReport<'a>>> {
        let mut names = BTreeMap::new();
        let mut workers: BTreeMap<_, Vec<VisibleReport<'a>>> = BTreeMap::new();
        for (key, report) in &snapshot.workers {
            let is_queue = key.reader == SubscriptionId::QUEUE;
            let generation = if is_queue { key.stream } else { Generation(key.reader.0) };
            let name =
                names.entry(generation).or_insert_with(|| self.visible_name(caller, generation));
            if let Some(source) = name.clone() {
                let report = VisibleReport { source, key, report };
                workers.entry((key.user, &key.identity)).or_default().push(report);
            }
        }

        for reports in workers.values_mut() {
            // A running worker has stopped consuming the sources about which it is silent, so omit
            // them unless it has jobs there.
            if reports.iter().any(VisibleReport::is_online) {
                reports.retain(|it| it.is_online() || it.has_jobs());
            }
        }
        workers.into_values().collect()
    }

    /// Returns the name of a queue or subscription, if it exists and the caller may browse it.
    fn visible_name(&self, caller: &Caller, generation: Generation) -> Option<String> {
        let (key, _) = self.lookup.reader_record(generation)?;
        let full_name = record_name(&key);
        let source = match full_name.split_once('/') {
            Some((topic, name)) => Source::Subscription { topic, name },
            None => Source::Queue(&full_name),
        };
        let info = self.sources.authorize_locally(caller, source, Permission::Browse).ok()?;

        // The name may have been reused, so compare the generations.
        let current =
            if info.is_queue() { info.stream.generation } else { Generation(info.reader.0) };
        (current == generation).then_some(full_name)
    }

    pub fn update_metrics(&self) {
        metrics::gauge!("tertulia_workers").set(self.registry.online_count() as f64);
    }
}

fn sort_key(key: &WorkerKey) -> Vec<u8> {
    let id = key.identity.id.as_deref().unwrap_or_default();
    format!("{}\0{id}\0{}", key.identity.name, key.user).into_bytes()
}

fn to_worker(mut reports: Vec<VisibleReport<'_>>, now_ms: u64) -> Worker {
    reports.sort_by(|a, b| a.source.cmp(&b.source));
    let silent_ms = reports.iter().map(|it| it.report.silent_ms).min().unwrap_or(0);
    let is_receiving = reports.iter().any(|it| it.report.is_receiving);
    let status = if silent_ms >= WORKER_OFFLINE_AFTER_MS {
        WorkerStatus::Offline
    } else if is_receiving && !reports.iter().any(VisibleReport::has_jobs) {
        WorkerStatus::Idle
    } else {
        WorkerStatus::Busy
    };

    Worker {
        user: reports[0].key.user,
        identity: reports[0].key.identity.clone(),
        status,
        seen_ms: now_ms.saturating_sub(silent_ms),
        sources: reports.into_iter().map(|it| it.into_source(now_ms)).collect(),
    }
}
