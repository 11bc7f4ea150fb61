//! What waits where, now and over the last hour, for people to look at. No decision depends on it.
//!
//! Every node asks all members for their counts (`replication::operations::census`) and keeps the answers in memory. So
//! any node sorts all queues by depth without asking anybody, and tells how old the counts are.

mod history;
mod listing;

pub use history::Level;
pub use listing::{Backlog, BacklogKind, BacklogPage, BacklogQuery, BacklogSort};

use super::access::Access;
use super::cluster::{ClusterControl, ClusterState};
use super::objects::Objects;
use super::{BrokerParts, BrokerResult, Caller, Refusal, Source};
use history::{CountHistory, STEPS, Series, Sum};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::limits::OPERATION_TIME;
use tertulia_base::roster::Worker;
use tertulia_base::seams::{Clock, blocking};
use tertulia_base::shares::{Share, Shares};
use tertulia_metadata::Catalog;
use tertulia_replication::operations::Operations;
use tertulia_replication::quorum::coordinator::Coordinator;
use tertulia_security::Keys;
use tokio::sync::{OnceCell, Semaphore, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// Seconds from one sample of a curve to the next. The members are asked at least so often.
pub const STEP_SECONDS: u64 = 10;
const STEP_MS: u64 = STEP_SECONDS * 1_000;
/// How often the members are asked while somebody looks, in ms. It divides a step.
const ROUND_MS: u64 = 2_000;
/// Streams of counts that may be open at a node; users share them by the rule of `base::shares`.
const WATCHERS_MAX: usize = 256;

/// What some queues and subscriptions held at a time, and how fast that changed.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// Wall time in ms.
    pub at_ms: u64,
    /// What they held.
    pub level: Level,
    /// Messages that were stored, per second.
    pub in_per_second: f64,
    /// Messages that were settled, expired, moved or purged, per second.
    pub out_per_second: f64,
}

impl Sample {
    fn of(sum: &Sum, span_ms: u64, at_ms: u64) -> Self {
        let rate = |messages: f64| (messages * 100_000. / span_ms.max(1) as f64).round() / 100.;
        let (in_per_second, out_per_second) = (rate(sum.arrived), rate(sum.left));
        Self { at_ms, level: sum.level, in_per_second, out_per_second }
    }

    /// Seconds since the oldest message was sent that is ready or leased; 0: there is none.
    #[must_use]
    pub fn oldest_age_seconds(&self) -> u64 {
        match self.level.oldest_sent_ms {
            0 => 0,
            sent_ms => self.at_ms.saturating_sub(sent_ms) / 1_000,
        }
    }
}

/// The queues and subscriptions that a curve adds up.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// All that the caller may see.
    All,
    /// One queue or subscription.
    One(Source<'a>),
    /// The subscriptions of a topic that the caller may see.
    Topic(&'a str),
}

/// What the members have told this node.
#[derive(Default)]
struct Told {
    history: CountHistory,
    /// When the last round was due, in ms since the node started.
    round_ms: u64,
    /// The rows of the last request for a page, if they were made since that round.
    table: Option<Arc<listing::BacklogTable>>,
}

impl Told {
    /// The step of the last round. A round at the very end of a step belongs to that step.
    fn step(&self) -> u64 {
        self.round_ms.div_ceil(STEP_MS)
    }

    /// The series of these queues and subscriptions; of all, the deleted ones too, if none are named.
    fn series(&self, named: Option<&[Generation]>) -> impl Iterator<Item = &Series> {
        let series = &self.history.series;
        let all = named.is_none().then(|| series.values()).into_iter().flatten();
        all.chain(named.unwrap_or_default().iter().filter_map(move |of| series.get(of)))
    }

    /// The present sum of some series, with their rates over the last 10 to 20 seconds.
    fn present<'a>(&self, series: impl Iterator<Item = &'a Series>, now_ms: u64) -> Sample {
        let mut sum = Sum::default();
        series.for_each(|series| sum.add(&series.recent(self.step())));
        Sample::of(&sum, self.round_ms - self.step().saturating_sub(2) * STEP_MS, now_ms)
    }
}

/// Collects the counts of all members, and answers questions about them.
pub struct Backlogs {
    access: Arc<Access>,
    objects: Arc<Objects>,
    cluster: Arc<ClusterControl>,
    catalog: Arc<Catalog>,
    coordinator: Arc<Coordinator>,
    operations: Arc<Operations>,
    keys: Arc<Keys>,
    clock: Arc<dyn Clock>,
    stopping: CancellationToken,
    started: Instant,
    told: Mutex<Told>,
    /// Somebody has looked since the last round.
    is_wanted: AtomicBool,
    /// Changes with each round. The first watcher of a round looks at the cluster for all.
    rounds: watch::Sender<Arc<OnceCell<ClusterState>>>,
    /// An answer may walk over all queues. One is made at a time, so that looking takes one core at most.
    turn: Arc<Semaphore>,
    /// A user waits for `turn` with one request at a time, so that other users do not wait for all of its requests.
    users_turns: Mutex<BTreeMap<UserId, Weak<Semaphore>>>,
    watchers: Shares<UserId>,
}

impl Backlogs {
    pub(super) fn new(
        parts: &BrokerParts,
        access: &Arc<Access>,
        objects: &Arc<Objects>,
        cluster: &Arc<ClusterControl>,
    ) -> Self {
        Self {
            access: access.clone(),
            objects: objects.clone(),
            cluster: cluster.clone(),
            catalog: parts.registers.catalog().clone(),
            coordinator: parts.replication.coordinator.clone(),
            operations: parts.replication.operations.clone(),
            keys: parts.keys.clone(),
            clock: parts.clock.clone(),
            stopping: parts.stopping.clone(),
            started: Instant::now(),
            told: Mutex::default(),
            is_wanted: AtomicBool::new(false),
            rounds: watch::Sender::default(),
            turn: Arc::new(Semaphore::new(1)),
            users_turns: Mutex::default(),
            watchers: Shares::new(WATCHERS_MAX),
        }
    }

    /// Asks the members for their counts until the node stops: at the end of each step, and more often while
    /// somebody looks.
    pub async fn run(self: Arc<Self>, worker: Worker) {
        let mut ticks = tokio::time::interval_at(self.started, Duration::from_millis(ROUND_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut asked_in = None;
        while self.stopping.run_until_cancelled(ticks.tick()).await.is_some() {
            let round_ms = self.age_ms() / ROUND_MS * ROUND_MS;
            let is_due = asked_in != Some(round_ms / STEP_MS);
            if self.is_wanted.swap(false, Relaxed) || is_due {
                asked_in = Some(round_ms / STEP_MS);
                worker.begins();
                self.collect(round_ms).await;
                worker.rests(0, None);
            }
        }
    }

    /// One round: asks the members, and notes their answers.
    async fn collect(self: &Arc<Self>, round_ms: u64) {
        let (now_ms, backlogs) = (self.age_ms(), self.clone());
        let answers = self.operations.census().await;
        let note = move || {
            let others = backlogs.coordinator.layouts().others();
            let me = backlogs.coordinator.replica().node();
            let mut told = backlogs.told();
            (told.round_ms, told.table) = (round_ms, None);
            let step = told.step();
            for (node, counts) in &answers {
                told.history.note(*node, counts, step, now_ms);
            }
            told.history.keep_nodes(|node| node == me || others.contains(&node));
            told.history.trim(step, |of| backlogs.objects.reader_record(of).is_some());
        };
        blocking(&**self.coordinator.replica().spawn(), note).await;
        self.rounds.send_replace(Arc::default());
    }

    /// A sample for each step that has ended, over the last hour or since the node started; the oldest first.
    ///
    /// # Errors
    /// Those of looking at the subject; `Overloaded`.
    pub async fn history(
        self: &Arc<Self>,
        by: &Caller,
        subject: Subject<'_>,
    ) -> BrokerResult<Vec<Sample>> {
        let named = match subject {
            Subject::All => None,
            Subject::One(Source::Queue(name)) => {
                Some(vec![self.objects.get_queue(by, name).await?.record.generation])
            }
            Subject::One(Source::Subscription { topic, name }) => {
                Some(vec![self.objects.get_subscription(by, topic, name).await?.record.generation])
            }
            Subject::Topic(name) => {
                let topic = self.objects.get_topic(by, name).await?.record;
                let seen = self.objects.subscriptions_seen(by, &topic).into_iter();
                Some(seen.map(|(_, record)| record.generation).collect())
            }
        };
        let curve = move |backlogs: &Self, by: &Caller| {
            let named = named.or_else(|| backlogs.seen_by(by));
            let started_ms = backlogs.clock.wall_ms().saturating_sub(backlogs.age_ms());
            let told = backlogs.told();
            let last = told.round_ms / STEP_MS;
            let steps = (last + 1).saturating_sub(STEPS)..=last;
            let sums = history::sums(told.series(named.as_deref()), steps.clone());
            let sample = |(step, sum)| Sample::of(sum, STEP_MS, started_ms + step * STEP_MS);
            steps.zip(&sums).map(sample).collect()
        };
        self.in_turn(by, curve).await
    }

    /// Begins to follow the totals of all that the caller may see.
    ///
    /// # Errors
    /// `Overloaded`: the caller has its share of watchers.
    pub fn watch(self: &Arc<Self>, by: Caller) -> BrokerResult<Watcher> {
        let why = "you have your share of the streams of counts that may be open";
        let share = self.watchers.take(by.user).ok_or(Refusal::Overloaded { why })?;
        let mut rounds = self.rounds.subscribe();
        rounds.mark_changed();
        Ok(Watcher { backlogs: self.clone(), by, rounds, _share: share })
    }

    /// Makes an answer on a thread that may block, when it is the caller's turn.
    async fn in_turn<T: Send + 'static>(
        self: &Arc<Self>,
        by: &Caller,
        answer: impl FnOnce(&Self, &Caller) -> T + Send + 'static,
    ) -> BrokerResult<T> {
        self.is_wanted.store(true, Relaxed);
        let waiting = async {
            let own = self.turn_of(by.user).acquire_owned().await.ok()?;
            Some((own, self.turn.clone().acquire_owned().await.ok()?))
        };
        let Ok(Some(turn)) = tokio::time::timeout(OPERATION_TIME / 2, waiting).await else {
            return Err(Refusal::Overloaded { why: "too many requests for counts are waiting" });
        };
        let (backlogs, by) = (self.clone(), by.clone());
        let work = move || {
            let _turn = turn;
            answer(&backlogs, &by)
        };
        Ok(blocking(&**self.coordinator.replica().spawn(), work).await)
    }

    fn turn_of(&self, user: UserId) -> Arc<Semaphore> {
        let mut turns = self.users_turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn =
            turns.get(&user).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        turns.insert(user, Arc::downgrade(&turn));
        turn
    }

    fn told(&self) -> MutexGuard<'_, Told> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Since the node started, in ms.
    fn age_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// Follows the totals of one caller.
pub struct Watcher {
    backlogs: Arc<Backlogs>,
    by: Caller,
    rounds: watch::Receiver<Arc<OnceCell<ClusterState>>>,
    _share: Share<UserId>,
}

impl Watcher {
    /// The totals: at once, and then after each round. `None`: the node stops.
    ///
    /// # Errors
    /// `Unauthenticated`: the caller's credential has ended [R45]; `NotEnoughReplicas`, `Overloaded`.
    pub async fn next(&mut self) -> BrokerResult<Option<Sample>> {
        let backlogs = &self.backlogs;
        let round = tokio::time::timeout(Duration::from_millis(STEP_MS), self.rounds.changed());
        if backlogs.stopping.run_until_cancelled(round).await.is_none() {
            return Ok(None);
        }
        backlogs.access.revalidate(&self.by).await?;
        let totals = |backlogs: &Backlogs, by: &Caller| {
            let (named, told) = (backlogs.seen_by(by), backlogs.told());
            told.present(told.series(named.as_deref()), backlogs.clock.wall_ms())
        };
        backlogs.in_turn(&self.by, totals).await.map(Some)
    }

    /// The cluster as of the last round.
    pub async fn cluster(&self) -> ClusterState {
        let of_round = self.rounds.borrow().clone();
        of_round.get_or_init(|| self.backlogs.cluster.state()).await.clone()
    }
}

#[cfg(test)]
mod tests;
