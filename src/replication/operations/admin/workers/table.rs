//! The workers that one node has served, and the leases that they may still hold. It has no clock
//! and does no I/O. Times are in ms since any fixed instant, unless noted otherwise.

use crate::operations::wire::workers::{LeaseQuery, WorkerKey, WorkerReport};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{RequesterId, UserId};
use tertulia_base::limits::{
    LEASE_SECONDS_MAX, WORKER_JOBS_MAX, WORKER_OFFLINE_AFTER_MS, WORKER_RETENTION_MS, WORKERS_MAX,
};
use tertulia_base::shares::Ledger;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::SettleItem;
use tertulia_protocol::stream::MessageId;

/// How long a silent worker is kept if it may still hold a lease.
const HOLDER_RETENTION_MS: u64 = LEASE_SECONDS_MAX as u64 * 1_000;
/// The minimum interval between two attempts to make room for a user's new workers.
const EVICTION_INTERVAL_MS: u64 = 1_000;

/// A message that was delivered to a worker.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// The action is ignored.
    pub lease: SettleItem,
    /// When the message was delivered (cluster clock, ms).
    pub started_ms: u64,
}

/// What a request shows about its worker, besides that it is alive.
#[derive(Clone, Copy, Debug)]
pub enum Activity<'a> {
    Received(&'a [Job]),
    /// It is still running these jobs, which it may have received through another node.
    Running(&'a [Job]),
    Settled(&'a [SettleItem]),
}

type LeaseKey = (u64, RequesterId, Dot);

fn lease_key(lease: &SettleItem) -> LeaseKey {
    (lease.counter, lease.requester, lease.position.1)
}

struct TrackedJob {
    job: Job,
    /// The jobs with the lowest rank are evicted first. It is the time of the last mention, with a
    /// bonus for a job that is known to be long.
    rank: u64,
}

#[derive(Default)]
struct Worker {
    seen_ms: u64,
    received_ms: Option<u64>,
    /// The number of open receives and push consumers.
    open_count: usize,
    jobs: BTreeMap<LeaseKey, TrackedJob>,
}

impl Worker {
    fn silent_ms(&self, now_ms: u64) -> u64 {
        if self.open_count > 0 { 0 } else { now_ms.saturating_sub(self.seen_ms) }
    }

    fn is_online(&self, now_ms: u64) -> bool {
        self.silent_ms(now_ms) < WORKER_OFFLINE_AFTER_MS
    }
}

#[derive(Default)]
struct UserWorkers {
    workers: BTreeMap<WorkerKey, Worker>,
    overflowed_ms: Option<u64>,
    next_eviction_ms: u64,
}

pub(super) struct WorkerTable {
    users: BTreeMap<UserId, UserWorkers>,
    worker_shares: Ledger<UserId>,
    job_shares: Ledger<UserId>,
    next_expiry_ms: u64,
}

impl WorkerTable {
    pub(super) fn new() -> Self {
        Self {
            users: BTreeMap::new(),
            worker_shares: Ledger::new(WORKERS_MAX),
            job_shares: Ledger::new(WORKER_JOBS_MAX),
            next_expiry_ms: 0,
        }
    }

    pub(super) fn record(&mut self, key: &WorkerKey, activity: Activity<'_>, now_ms: u64) {
        let Some(worker) = self.touch(key, now_ms) else { return };
        match activity {
            Activity::Received(jobs) => {
                worker.received_ms = Some(now_ms);
                self.add_jobs(key, jobs, now_ms);
            }
            Activity::Running(jobs) => self.add_jobs(key, jobs, now_ms + WORKER_OFFLINE_AFTER_MS),
            Activity::Settled(leases) => self.remove_jobs(key, leases),
        }
    }

    /// Keeps a worker online until [`Self::close`]. Returns false if its user is at the limit.
    pub(super) fn open(&mut self, key: &WorkerKey, now_ms: u64) -> bool {
        let Some(worker) = self.touch(key, now_ms) else { return false };
        worker.open_count += 1;
        true
    }

    pub(super) fn close(&mut self, key: &WorkerKey, now_ms: u64) {
        if let Some(worker) = self.get_mut(key) {
            worker.open_count -= 1;
            worker.seen_ms = now_ms;
            worker.received_ms = Some(now_ms);
        }
    }

    fn get_mut(&mut self, key: &WorkerKey) -> Option<&mut Worker> {
        self.users.get_mut(&key.user)?.workers.get_mut(key)
    }

    fn touch(&mut self, key: &WorkerKey, now_ms: u64) -> Option<&mut Worker> {
        if self.get_mut(key).is_none() {
            self.try_insert(key, now_ms);
        }
        let worker = self.get_mut(key)?;
        worker.seen_ms = now_ms;
        Some(worker)
    }

    fn try_insert(&mut self, key: &WorkerKey, now_ms: u64) {
        self.expire(now_ms);

        let user = self.users.entry(key.user).or_default();
        if !self.worker_shares.allows(key.user, 1) && now_ms >= user.next_eviction_ms {
            user.next_eviction_ms = now_ms + EVICTION_INTERVAL_MS;
            self.retain(key.user, |worker| worker.is_online(now_ms));
        }

        let user = self.users.entry(key.user).or_default();
        if self.worker_shares.allows(key.user, 1) {
            self.worker_shares.resize(key.user, 0, 1);
            user.workers.insert(key.clone(), Worker::default());
        } else {
            user.overflowed_ms = Some(now_ms);
            metrics::counter!("tertulia_worker_requests_untracked_total").increment(1);
        }
    }

    fn retain(&mut self, id: UserId, keep: impl Fn(&Worker) -> bool) {
        let Some(user) = self.users.get_mut(&id) else { return };
        user.workers.retain(|_, worker| {
            let is_kept = keep(worker);
            if !is_kept {
                self.worker_shares.resize(id, 1, 0);
                self.job_shares.resize(id, worker.jobs.len(), 0);
            }
            is_kept
        });
    }

    /// Forgets the workers that have been silent for long, unless that was done recently.
    fn expire(&mut self, now_ms: u64) {
        if now_ms < self.next_expiry_ms {
            return;
        }
        self.next_expiry_ms = now_ms + WORKER_OFFLINE_AFTER_MS;
        let ids: Vec<UserId> = self.users.keys().copied().collect();
        for id in ids {
            self.retain(id, |worker| {
                let retention_ms =
                    if worker.jobs.is_empty() { WORKER_RETENTION_MS } else { HOLDER_RETENTION_MS };
                worker.silent_ms(now_ms) < retention_ms
            });
        }
        self.users.retain(|_, user| !user.workers.is_empty());
    }

    fn add_jobs(&mut self, key: &WorkerKey, jobs: &[Job], rank: u64) {
        if !jobs.is_empty() && !self.job_shares.allows(key.user, 1) {
            self.evict_jobs(key.user);
        }
        let worker = self.users.get_mut(&key.user).and_then(|it| it.workers.get_mut(key));
        let Some(worker) = worker else { return };
        for job in jobs {
            if let Some(tracked) = worker.jobs.get_mut(&lease_key(&job.lease)) {
                tracked.rank = tracked.rank.max(rank);
            } else if self.job_shares.allows(key.user, 1) {
                self.job_shares.resize(key.user, 0, 1);
                worker.jobs.insert(lease_key(&job.lease), TrackedJob { job: *job, rank });
            }
        }
    }

    /// Forgets a quarter of a user's jobs. Behind a load balancer, most of them have been settled
    /// through other nodes. One that is still running returns with the next heartbeat.
    fn evict_jobs(&mut self, id: UserId) {
        let Some(user) = self.users.get_mut(&id) else { return };
        let jobs = user.workers.values().flat_map(|worker| worker.jobs.values());
        let mut ranks: Vec<u64> = jobs.map(|it| it.rank).collect();
        let count = ranks.len();
        if count == 0 {
            return;
        }
        let evicted_rank_max = *ranks.select_nth_unstable(count / 4).1;
        for worker in user.workers.values_mut() {
            let before = worker.jobs.len();
            worker.jobs.retain(|_, it| it.rank > evicted_rank_max);
            self.job_shares.resize(id, before, worker.jobs.len());
        }
    }

    pub(super) fn remove_jobs(&mut self, key: &WorkerKey, leases: &[SettleItem]) {
        let Some(worker) = self.get_mut(key) else { return };
        let removed = leases.iter().filter_map(|it| worker.jobs.remove(&lease_key(it))).count();
        self.job_shares.resize(key.user, removed, 0);
    }

    fn workers(&self) -> impl Iterator<Item = (&WorkerKey, &Worker)> {
        self.users.values().flat_map(|user| &user.workers)
    }

    /// Returns the leases of each worker that has any.
    pub(super) fn leases(&self) -> Vec<(WorkerKey, LeaseQuery)> {
        let holders = self.workers().filter(|(_, worker)| !worker.jobs.is_empty());
        let queries = holders.map(|(key, worker)| {
            let leases = worker.jobs.values().map(|it| it.job.lease).collect();
            (key.clone(), LeaseQuery { stream: key.stream, reader: key.reader, leases })
        });
        queries.collect()
    }

    /// Counts the processes that are online, however many sources each has.
    pub(super) fn online_count(&self, now_ms: u64) -> usize {
        let online = self.workers().filter(|(_, worker)| worker.is_online(now_ms));
        online.map(|(key, _)| (key.user, &key.identity)).collect::<BTreeSet<_>>().len()
    }

    pub(super) fn reports(&mut self, now_ms: u64) -> Vec<(WorkerKey, WorkerReport)> {
        self.expire(now_ms);
        let is_recent = |at_ms: u64| now_ms < at_ms + WORKER_OFFLINE_AFTER_MS;
        let describe = |tracked: &TrackedJob| {
            (tracked.job.started_ms, MessageId::from_position(tracked.job.lease.position))
        };
        let reports = self.workers().map(|(key, worker)| {
            let report = WorkerReport {
                silent_ms: worker.silent_ms(now_ms),
                is_receiving: worker.open_count > 0 || worker.received_ms.is_some_and(is_recent),
                jobs: worker.jobs.values().map(describe).collect(),
                has_overflowed: self.users[&key.user].overflowed_ms.is_some_and(is_recent),
            };
            (key.clone(), report)
        });
        reports.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Generation, Incarnation, NodeId, SubscriptionId};
    use tertulia_base::workers::WorkerIdentity;
    use tertulia_protocol::op::SettleAction;

    fn key(user: u8, number: usize) -> WorkerKey {
        WorkerKey {
            user: UserId([user; 16]),
            identity: Arc::new(WorkerIdentity { name: number.to_string(), id: None }),
            stream: Generation([1; 16]),
            reader: SubscriptionId::QUEUE,
        }
    }

    fn job(seq: u64) -> Job {
        let node = NodeId(1);
        let dot = Dot::Sequenced { node, incarnation: Incarnation(1), seq };
        let lease = SettleItem {
            position: (Hlc { wall_ms: 1, logical: 0, node }, dot),
            requester: RequesterId([1; 16]),
            counter: seq,
            receive_count: 1,
            failure_count: 0,
            action: SettleAction::Ack,
        };
        Job { lease, started_ms: seq }
    }

    #[test]
    fn one_user_cannot_fill_the_table() {
        let mut table = WorkerTable::new();
        for number in 0..=WORKERS_MAX / 2 {
            table.record(&key(1, number), Activity::Received(&[]), 0);
        }
        assert_eq!(table.online_count(0), WORKERS_MAX / 2);
        assert!(table.open(&key(2, 0), 0));
        for (key, report) in table.reports(0) {
            assert_eq!(report.has_overflowed, key.user == UserId([1; 16]));
        }

        assert!(table.open(&key(1, WORKERS_MAX), WORKER_OFFLINE_AFTER_MS));
        assert_eq!(table.worker_shares.total(), 2, "offline workers make room");
    }

    #[test]
    fn jobs_settled_elsewhere_do_not_displace_a_long_one() {
        let mut table = WorkerTable::new();
        let key = key(1, 0);
        table.record(&key, Activity::Running(&[job(0)]), 0);
        for seq in 1..WORKER_JOBS_MAX as u64 {
            table.record(&key, Activity::Received(&[job(seq)]), seq);
        }
        let (_, report) = table.reports(0).remove(0);
        assert_eq!(report.jobs[0].0, 0);
        assert_eq!(report.jobs.len(), table.job_shares.total());
        assert!(report.jobs.len() <= WORKER_JOBS_MAX / 2);
    }

    #[test]
    fn silent_worker_is_kept_while_it_may_hold_a_lease() {
        let mut table = WorkerTable::new();
        table.record(&key(1, 0), Activity::Received(&[]), 0);
        table.record(&key(1, 1), Activity::Received(&[job(1)]), 0);
        assert!(table.open(&key(1, 2), 0));
        assert_eq!(table.online_count(WORKER_OFFLINE_AFTER_MS), 1);
        assert_eq!(table.reports(WORKER_RETENTION_MS).len(), 2);
        table.close(&key(1, 2), WORKER_RETENTION_MS);
        assert!(table.reports(HOLDER_RETENTION_MS).is_empty());
        assert_eq!(table.worker_shares.total() + table.job_shares.total(), 0);
    }
}
