//! Sends the ticks of the schedules whose queue or topic this node dispatches.
//!
//! Progress is not stored. A node that takes over sends the latest tick again, and the replicas
//! recognize it by its deduplication key (TicksAreDeduplicated).
//!
//! [`crate::schedules::timetable`] computes the times of the ticks.

use super::last_tick::has_never_ticked;
use super::timetable::Timetable;
use super::{Parent, ScheduledMessage, Schedules, live_schedule, schedule_name};
use crate::object::key_name;
use crate::takeover::TakeoverScan;
use crate::{BrokerError, BrokerResult, LastOutcome, Outcome, OutcomeKind};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::backoff::Backoff;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::tasks::{Step, Task, Wake};
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow};
use tertulia_protocol::record::{Kind, Record, RecordKey, Schedule};
use tertulia_replication::operations::send::{Dedup, NewMessage, Sender, StoreOutcome};
use tokio::time::Instant;

const TASK: &str = "schedules";
/// The maximum number of ticks of one batch that are sent concurrently.
const SENDS_PER_BATCH_MAX: usize = 16;
/// How long a tick's key stays taken after the last attempt to send it may start. This covers that
/// attempt and the differences between the nodes' clocks.
const KEY_GRACE_MS: u64 = 60_000;
/// The pauses between attempts to send a tick.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// A clock that is set back by more than this is taken to have been wrong. After a smaller step,
/// the schedule waits for the clock to catch up instead of repeating ticks.
const CLOCK_CORRECTION_MS: u64 = 3_600_000;
/// A node that finds a schedule this soon after its creation is the first to run it.
const NEW_SCHEDULE_MS: u64 = 1_500;

/// One occurrence of a schedule. Times are in ms on the cluster clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tick {
    pub(super) at_ms: u64,
    /// When the tick is skipped: at the next tick, or at the end of the catch-up period.
    pub(super) deadline_ms: u64,
}

/// What this node knows about a schedule that it runs.
#[derive(Default)]
pub(super) struct Timer {
    /// The version of the record from which `period` was computed.
    version: u64,
    /// From the latest tick to the next one.
    period: Range<u64>,
    /// The last tick that was sent or skipped.
    done_ms: u64,
    failure: Option<Failure>,
    /// When this node took over, or 0 if no other node can have sent a tick.
    takeover_ms: u64,
}

/// The failed attempts to send a tick.
struct Failure {
    tick: Tick,
    count: u32,
    retry_at: Instant,
    error: String,
}

impl Timer {
    /// Returns the tick to send at `now_ms`, if there is one.
    pub(super) fn due(&mut self, record: &Record, now_ms: u64) -> Option<Tick> {
        let schedule = record.schedule()?;
        if self.version != record.version || !self.period.contains(&now_ms) {
            let timetable = Timetable::parse(&schedule.timing).ok()?;
            self.period = timetable.latest(now_ms).unwrap_or(0)..timetable.next(now_ms)?;
            self.version = record.version;
        }

        let catch_up_ms = u64::from(schedule.timing.catch_up_seconds) * 1_000;
        let at_ms = self.period.start;
        let tick = Tick { at_ms, deadline_ms: self.period.end.min(at_ms + catch_up_ms) };

        let is_covered_by = |ms: u64| (at_ms..now_ms + CLOCK_CORRECTION_MS).contains(&ms);
        let is_past = is_covered_by(self.done_ms) || is_covered_by(schedule.active_since_ms);
        (now_ms < tick.deadline_ms && !is_past).then_some(tick)
    }

    /// Describes a tick that this node could not send.
    fn unsent(&self, kind: OutcomeKind, tick: Tick, error: &str) -> LastOutcome {
        if tick.at_ms > self.takeover_ms {
            return LastOutcome::new(kind, tick.at_ms, Some(error));
        }
        let detail = format!(
            "the tick may have been sent before a failover or restart, and has failed since: {error}"
        );
        LastOutcome::new(OutcomeKind::Unknown, tick.at_ms, Some(&detail))
    }

    pub(super) fn finish(&mut self, tick: Tick) {
        self.done_ms = tick.at_ms;
        self.failure = None;
    }
}

/// A tick, with the version of the schedule that it was computed from.
struct DueTick {
    key: RecordKey,
    record: Arc<Record>,
    tick: Tick,
}

/// How an attempt to send a tick ended.
enum Attempt {
    Stored {
        is_duplicate: bool,
    },
    /// The schedule was changed or deleted, or this node is stopping.
    Outdated,
    /// The tick is retried until its deadline, for any reason. Giving up earlier would not be
    /// final, because the next dispatcher would try again.
    Failed(String),
}

/// The queue or topic and the sender that the ticks of a batch have in common.
type BatchKey = (Generation, UserId);

#[derive(Default)]
struct Runner {
    /// By the generation of the schedule.
    timers: BTreeMap<Generation, Timer>,
    /// The due ticks that the last scan has found.
    waiting: BTreeMap<BatchKey, Vec<DueTick>>,
    /// The batches that are being sent.
    busy: BTreeSet<BatchKey>,
    /// Why a tick was failing at the last scan.
    error: Option<String>,
}

fn count_tick(outcome: &'static str) {
    metrics::counter!("tertulia_schedule_ticks_total", "outcome" => outcome).increment(1);
}

fn report_skipped(key: &RecordKey, record: &Record, reason: &str) {
    let parent = record.schedule().map_or("", |it| key_name(&it.parent));
    tracing::warn!(parent, schedule = schedule_name(key), reason, "skipped a tick of a schedule");
    count_tick("skipped");
}

/// The results of one batch of ticks.
type SentBatch = (BatchKey, Vec<(DueTick, Attempt)>);

struct TickTask {
    schedules: Arc<Schedules>,
    runner: Runner,
    sends: FuturesUnordered<BoxFuture<'static, SentBatch>>,
    takeover: TakeoverScan,
    /// `None` while there is no schedule.
    scan_at: Option<Instant>,
}

impl Task for TickTask {
    const MOVES_MESSAGES: bool = true;

    async fn step(&mut self) -> Step {
        let Self { schedules, runner, sends, takeover, scan_at } = self;
        if scan_at.is_none_or(|at| at <= Instant::now()) {
            let streams =
                takeover.select(schedules.ctx.catalog.scheduled_streams(), |stream| *stream);
            schedules.find_due_ticks(runner, &streams);
            let pause = Duration::from_millis(1_000 - schedules.ctx.clock.wall_ms() % 1_000);
            *scan_at = (!takeover.is_idle()).then(|| Instant::now() + pause);
            runner.error = runner
                .timers
                .values()
                .find_map(|timer| Some(timer.failure.as_ref()?.error.clone()));
        }

        for (batch, ticks) in std::mem::take(&mut runner.waiting) {
            let (_, sender) = batch;
            let send = schedules.clone().send_ticks(sender, ticks);
            let results = schedules.ctx.tasks.spawn_to_completion(send);
            sends.push(results.map(move |results| (batch, results.unwrap_or_default())).boxed());
            runner.busy.insert(batch);
        }

        let wake = scan_at.map_or(Wake::EVENT, |at| Wake::event_or(at - Instant::now()));
        Step::next(wake).backlog(runner.busy.len()).error(runner.error.as_ref())
    }

    async fn event(&mut self) {
        tokio::select! {
            () = self.takeover.changed(), if self.scan_at.is_none() => {}
            Some((batch, results)) = self.sends.next() => {
                self.runner.busy.remove(&batch);
                self.schedules.record_attempts(&mut self.runner, results);
            }
            else => std::future::pending().await,
        }
    }
}

impl Schedules {
    /// Starts running schedules. The task checks them once a second, which also detects a takeover.
    /// Without a schedule, it wakes up only when a record changes.
    pub(crate) fn start_schedules(self: Arc<Self>) {
        self.ctx.tasks.clone().start(TASK, move || TickTask {
            schedules: self.clone(),
            runner: Runner::default(),
            sends: FuturesUnordered::new(),
            takeover: TakeoverScan::new(&self.lookup, &self.ctx.catalog),
            scan_at: None,
        });
    }

    /// Starts to run a schedule on this node.
    fn take_over(&self, key: &RecordKey, record: &Record, now_ms: u64) -> Timer {
        let is_first = record.schedule().is_some_and(|schedule| {
            now_ms < schedule.created_ms + NEW_SCHEDULE_MS || has_never_ticked(schedule, now_ms)
        });
        if is_first {
            self.outcomes.record(key, record.generation, LastOutcome::NOT_RUN);
            return Timer::default();
        }

        self.outcomes.record(key, record.generation, LastOutcome::after_failover(now_ms));
        Timer { takeover_ms: now_ms, ..Timer::default() }
    }

    /// Queues the ticks that are due, and forgets the schedules that this node no longer runs.
    fn find_due_ticks(&self, runner: &mut Runner, streams: &[Generation]) {
        let now_ms = self.ctx.clock.wall_ms();
        let mut previous = std::mem::take(&mut runner.timers);
        let mut unpaused = 0_u32;
        let mut failing = 0_u32;

        for stream in streams {
            for (key, record) in self.ctx.catalog.schedules_of(*stream) {
                let timer = previous.remove(&record.generation).unwrap_or_else(|| {
                    let start = || self.take_over(&key, &record, now_ms);
                    self.ctx.tasks.isolate_sync(TASK, record.generation, start).unwrap_or_default()
                });
                let timer = runner.timers.entry(record.generation).or_insert(timer);
                let Some(schedule) = record.schedule().filter(|it| !it.timing.paused) else {
                    timer.failure = None;
                    continue;
                };

                let last = self.outcomes.local_kind(record.generation);
                unpaused += 1;
                failing +=
                    u32::from(matches!(last, Some(OutcomeKind::Failed | OutcomeKind::Skipped)));

                let batch = (*stream, schedule.sender);
                if !runner.busy.contains(&batch)
                    && let Some(tick) = self.poll_timer(timer, &key, &record, now_ms)
                {
                    runner.waiting.entry(batch).or_default().push(DueTick { key, record, tick });
                }
            }
        }

        metrics::gauge!("tertulia_schedules").set(f64::from(unpaused));
        metrics::gauge!("tertulia_schedules_failing").set(f64::from(failing));
    }

    /// Returns the tick to attempt now, if there is one. Reports a failing tick as skipped once it
    /// is no longer due.
    fn poll_timer(
        &self,
        timer: &mut Timer,
        key: &RecordKey,
        record: &Record,
        now_ms: u64,
    ) -> Option<Tick> {
        let due =
            self.ctx.tasks.isolate_sync(TASK, record.generation, || timer.due(record, now_ms));
        let Ok(due) = due else {
            // The panic may have left the timer inconsistent, so start a new one.
            *timer = Timer::default();
            return None;
        };

        if let Some(failure) = timer.failure.take_if(|it| Some(it.tick) != due) {
            report_skipped(key, record, &failure.error);
            let outcome = timer.unsent(OutcomeKind::Skipped, failure.tick, &failure.error);
            self.outcomes.record(key, record.generation, outcome);
        }

        let is_backing_off = timer.failure.as_ref().is_some_and(|it| it.retry_at > Instant::now());
        if is_backing_off { None } else { due }
    }

    fn record_attempts(&self, runner: &mut Runner, results: Vec<(DueTick, Attempt)>) {
        for (DueTick { key, record, tick }, result) in results {
            let timer = runner.timers.entry(record.generation).or_default();
            match result {
                Attempt::Stored { is_duplicate } => {
                    count_tick(if is_duplicate { "duplicate" } else { "sent" });
                    timer.finish(tick);
                    let outcome = LastOutcome::new(OutcomeKind::Sent, tick.at_ms, None);
                    self.outcomes.record(&key, record.generation, outcome);
                }
                Attempt::Outdated => {}
                Attempt::Failed(error) => {
                    let outcome = timer.unsent(OutcomeKind::Failed, tick, &error);
                    self.outcomes.record(&key, record.generation, outcome);

                    let count = timer.failure.as_ref().map_or(0, |it| it.count);
                    let retry_at = Instant::now() + BACKOFF.after(count).next_delay(&*self.ctx.rng);
                    timer.failure = Some(Failure { tick, count: count + 1, retry_at, error });
                }
            }
        }
    }

    /// Sends a batch of ticks, each in a turn of their sender.
    async fn send_ticks(
        self: Arc<Self>,
        sender: UserId,
        ticks: Vec<DueTick>,
    ) -> Vec<(DueTick, Attempt)> {
        let send = |due: DueTick| self.attempt_tick(sender, due);
        stream::iter(ticks).map(send).buffer_unordered(SENDS_PER_BATCH_MAX).collect().await
    }

    async fn attempt_tick(&self, sender: UserId, due: DueTick) -> (DueTick, Attempt) {
        let Some(_turn) = self.ctx.stopping.run_until_cancelled(self.scheduler.turn(sender)).await
        else {
            return (due, Attempt::Outdated);
        };

        let work = self.send_tick(&due).boxed();
        let result = self.ctx.tasks.isolate(TASK, due.record.generation, work).await;
        let result = result.unwrap_or_else(|panic| Ok(Attempt::Failed(panic.to_string())));
        (due, result.unwrap_or_else(|error| Attempt::Failed(error.to_string())))
    }

    /// Authorizes a tick and stores its message.
    async fn send_tick(&self, due: &DueTick) -> BrokerResult<Attempt> {
        if self.ctx.clock.wall_ms() >= due.tick.deadline_ms {
            return Err(BrokerError::Overloaded { reason: "earlier ticks took too long to send" });
        }

        let (_, schedule) = live_schedule(Some(&due.record))?;
        let user = RecordKey::new(Kind::User, schedule.sender_name.as_str());
        self.ctx.records.refresh(&[due.key.clone(), schedule.parent.clone(), user]).await?;
        let parent = self.local_parent(&schedule.parent)?;
        let is_current = self.ctx.catalog.live(&due.key).is_some_and(|it| it == due.record);
        if !is_current || parent.target.stream.generation != schedule.stream {
            return Ok(Attempt::Outdated);
        }

        let message = parent.decrypt(&due.record)?;
        match self.schedule_suspension(&parent, schedule, &message) {
            Some(reason) => Ok(Attempt::Failed(reason)),
            None => self.replicate_tick(&parent, schedule, message, due).await,
        }
    }

    async fn replicate_tick(
        &self,
        parent: &Parent,
        schedule: &Schedule,
        mut message: ScheduledMessage,
        DueTick { record, tick, .. }: &DueTick,
    ) -> BrokerResult<Attempt> {
        message.content.scheduled_ms = Some(tick.at_ms);
        let key = DedupKey::for_tick(record.generation, tick.at_ms);
        let from_ms = tick.at_ms;
        let until_ms = tick.deadline_ms + KEY_GRACE_MS;
        let dedup = Dedup::Tick(DedupWindow { key, from_ms, until_ms });
        let messages = vec![NewMessage {
            dedup: rule_on(Rule::TicksAreDeduplicated).then_some(dedup),
            // The tick is a duplicate even if its message has changed since an earlier attempt.
            ignores_mismatch: true,
            ..self.producer.to_new_message(schedule.sender, &parent.target, message.into(), None, 0)
        }];

        self.usage.charge_owner(parent.target.owner, &messages).await?;
        let sender = Sender { id: schedule.sender, name: schedule.sender_name.as_str().into() };
        let all_replicas = false;
        let sent = self.sends.send(&parent.target.stream, &sender, messages, all_replicas).await;
        self.links.forward_in_background(parent.record.generation);

        match sent.outcomes.first() {
            Some(&StoreOutcome::Done { is_duplicate, .. }) => Ok(Attempt::Stored { is_duplicate }),
            Some(&StoreOutcome::NotStored(error)) => {
                Err(self.errors.translate_error(&parent.target.address, error).await)
            }
            Some(StoreOutcome::Unknown) | None => {
                Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown })
            }
        }
    }
}
