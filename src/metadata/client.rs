//! The client side of the acceptors: which nodes decide a record, how to call them, and how fresh
//! this node's catalog is (CachedRecordsExpire, RevocationsReachAllNodes).

use super::acceptor::Acceptors;
use super::catalog::Catalog;
use super::changelog::Changelog;
use super::layouts::Layouts;
use super::learner::Learner;
use super::registers::{ChangeError, RegistersOpenError};
use super::start_reports::StartReports;
use super::version_floor::SharedFloor;
use super::wire::{KeyVersion, RECORDS_CALL, RecordEntry, Request, Response};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::env::{Clock, Rng, Spawn};
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{RECORD_CACHE_TTL, REGISTER_CALL_TIMEOUT};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::tasks::TaskRunner;
use tertulia_net::membership::Members;
use tertulia_net::rpc::{Class, ClientPool};
use tertulia_protocol::layout::view::{View, ViewId};
use tertulia_protocol::quorum;
use tertulia_protocol::record::{Kind, Record, RecordKey, Value};
use tertulia_store::Store;
use tokio::sync::{Notify, mpsc, oneshot, watch};

/// The dependencies of a node's registers.
pub struct RegistersDeps {
    /// This node's id.
    pub node: NodeId,
    pub store: Store,
    /// The node's copy of the decided records, loaded from the store.
    pub catalog: Arc<Catalog>,
    /// Determines the acceptors of each record, and the view in which this node votes.
    pub layouts: Arc<Layouts>,
    /// RPC clients for the other nodes.
    pub rpc_clients: ClientPool,
    /// Spawns tasks that stop with the node.
    pub spawn: Arc<dyn Spawn>,
    /// The cluster clock, which receives the other members' clock readings.
    pub clock: Arc<ClusterClock>,
    /// Randomness for backoff and for the changelog id.
    pub rng: Arc<dyn Rng>,
    /// The registry of the node's background tasks.
    pub tasks: Arc<TaskRunner>,
    /// The gossiped member list, with each member's catalog digest.
    pub members: watch::Receiver<Members>,
}

/// This node's client for the acceptors of all records.
pub(super) struct AcceptorClient {
    pub(super) deps: RegistersDeps,
    pub(super) acceptors: Arc<Acceptors>,
    pub(super) learner: Arc<Learner>,
    pub(super) floor: Arc<SharedFloor>,
    /// Local changes since startup, which other nodes poll.
    pub(super) changelog: Arc<Changelog>,
    /// The highest ballot counter seen so far.
    pub(super) ballot_counter: AtomicU64,
    /// Serializes local changes of each record.
    pub(super) locks: super::key_lock::KeyLocks,
    /// Tombstones that this node skipped during garbage collection, because a write was in flight.
    /// The other members have removed them, so this node must retry on its own.
    pub(super) gc_retries: Mutex<BTreeSet<KeyVersion>>,
    /// When this node last fully synced with each other member.
    sync_times: Mutex<SyncTimes>,
    /// The members at startup with which no sync has succeeded or failed yet.
    pub(super) uncontacted: Mutex<BTreeSet<NodeId>>,
    /// Notified when `sync_times` changes.
    synced_notify: Notify,
    /// The latest layout version that has propagated. Every node, including those that the layout
    /// removed, either knows it or has been out of sync for so long that it trusts none of its
    /// records.
    pub(super) propagated_layout: AtomicU64,
    pub(super) notice_listener: OnceLock<super::notices::NoticeListener>,
    pub(super) start_reports: OnceLock<Arc<dyn StartReports>>,
}

/// When this node last fully synced with each member. Each time is the start of the sync, in
/// milliseconds on the boottime clock.
#[derive(Default)]
pub(super) struct SyncTimes {
    by_member_ms: BTreeMap<NodeId, u64>,
    /// The active layout and the oldest sync time of any other member. `None` until all of them
    /// have been synced.
    all_synced_at: Option<(ViewId, u64)>,
    /// The active layout, and the time since which this node has synced with enough members to form
    /// a read quorum.
    quorum_synced_at: Option<(ViewId, u64)>,
}

/// One node's response, or `None` if the call failed.
pub(super) type NodeResponse = (NodeId, Option<Response>);

impl AcceptorClient {
    pub(super) fn open(deps: RegistersDeps) -> Result<Arc<Self>, RegistersOpenError> {
        let changelog = Arc::new(Changelog::new((*deps.rng).u64()));
        let store = &deps.store;
        let floor = Arc::new(SharedFloor::open(&deps.store)?);

        Ok(Arc::new(Self {
            acceptors: Acceptors::new(store.clone(), deps.spawn.clone(), floor.clone()),
            learner: Arc::new(Learner::new(
                store.clone(),
                deps.catalog.clone(),
                changelog.clone(),
                deps.layouts.clone(),
            )),
            floor,
            changelog,
            ballot_counter: AtomicU64::new(0),
            locks: super::key_lock::KeyLocks::default(),
            gc_retries: Mutex::default(),
            sync_times: Mutex::default(),
            uncontacted: Mutex::new(deps.layouts.peers()),
            synced_notify: Notify::new(),
            propagated_layout: AtomicU64::new(1),
            notice_listener: OnceLock::new(),
            start_reports: OnceLock::new(),
            deps,
        }))
    }

    /// Returns whether this node is a member that can catch up by syncing. A joining node or an
    /// excluded member cannot, because a sync does not reveal what has been garbage-collected
    /// (ExcludedMembersCheckRecords).
    pub(super) fn is_member(&self) -> bool {
        self.deps.layouts.is_voting_member() && !self.deps.layouts.has_unchecked_records()
    }

    /// Returns the acceptors of a record, which are chosen by hashing its key, in the same way as a
    /// stream's replicas. The layout record is an exception: all current members decide it. Joining
    /// nodes do not count, so that the members can always roll a change back.
    pub(super) fn view_of(&self, key: &RecordKey) -> View {
        let active = self.deps.layouts.current();
        if key.kind == Kind::Layout {
            return active.placement.members().clone().decided_by_old_set();
        }
        active.placement.acceptors_of(super::rows::placement_key(key))
    }

    /// Returns the view in which a majority must accept a record. A layout that changes the members
    /// also needs a majority of the new members. They will decide the next layout, so they must be
    /// able to find this one.
    pub(super) fn accept_view(&self, view: &View, record: &Record) -> View {
        let members = &self.deps.layouts.current().layout.members;
        match &record.value {
            Value::Layout(next) if next.members != *members => view.clone().decided_by_all(),
            _ => view.clone(),
        }
    }

    /// Records that this node has received everything that a member knew at `synced_ms`.
    pub(super) fn record_sync(&self, member: NodeId, synced_ms: u64) {
        let active = self.deps.layouts.current();
        let mut times = self.sync_times.lock();
        times.by_member_ms.insert(member, synced_ms);

        let earliest =
            active.peers.iter().map(|other| times.by_member_ms.get(other).copied()).min();
        times.all_synced_at = earliest.flatten().map(|earliest| (active.id, earliest));

        // Add members, most recently synced first, until they form a read quorum with this node.
        let mut latest: Vec<(u64, NodeId)> =
            times.by_member_ms.iter().map(|(node, synced_ms)| (*synced_ms, *node)).collect();
        latest.sort_unstable_by(|a, b| b.cmp(a));
        let mut covered = BTreeSet::from([self.deps.node]);
        let oldest_needed = latest.into_iter().find(|(_, node)| {
            covered.insert(*node);
            quorum::is_read_quorum(active.placement.members(), &covered)
        });
        times.quorum_synced_at = oldest_needed.map(|(synced_ms, _)| (active.id, synced_ms));

        drop(times);
        self.synced_notify.notify_waiters();
    }

    fn is_recent(&self, synced_ms: u64) -> bool {
        let ttl_ms = u64::try_from(RECORD_CACHE_TTL.as_millis()).unwrap_or(u64::MAX);
        self.deps.clock.boottime_ms().saturating_sub(synced_ms) < ttl_ms
    }

    /// Returns whether this node is guaranteed to know every layout that has been active for at
    /// least [`RECORD_CACHE_TTL`]. This matters because a newer layout may give a record different
    /// acceptors, and revocations do not wait for nodes that have left.
    pub(super) fn is_layout_fresh(&self) -> bool {
        let synced_at = self.sync_times.lock().quorum_synced_at;
        let active = self.deps.layouts.current();
        let is_current = |(layout, synced_ms)| layout == active.id && self.is_recent(synced_ms);
        // Every request calls this, so first check the cached sync time of a read quorum.
        (synced_at.is_some_and(is_current) && self.is_member())
            || self.is_fresh(active.placement.members())
    }

    /// Returns whether a record in the local catalog can be trusted (see
    /// [`AcceptorClient::is_fresh`]). In the common case, all other members were synced recently,
    /// and the record's acceptors do not have to be looked up.
    pub(super) fn is_record_fresh(&self, key: &RecordKey) -> bool {
        self.is_fully_synced() || (self.is_layout_fresh() && self.is_fresh(&self.view_of(key)))
    }

    /// Returns whether this node is a member that has synced with all other members recently.
    pub(super) fn is_fully_synced(&self) -> bool {
        let all_synced_at = self.sync_times.lock().all_synced_at;
        let active = self.deps.layouts.current();
        let is_current = |(layout, synced_ms)| layout == active.id && self.is_recent(synced_ms);
        let has_synced_all = active.peers.is_empty() || all_synced_at.is_some_and(is_current);
        has_synced_all && self.is_member()
    }

    /// Returns whether this node has synced with a read quorum of the acceptors recently, and so
    /// knows every revocation decided more than [`RECORD_CACHE_TTL`] ago. Revocations do not wait
    /// for non-members, so a non-member is never fresh.
    pub(super) fn is_fresh(&self, view: &View) -> bool {
        if !rule_on(Rule::CachedRecordsExpire) {
            return true;
        }
        self.is_member() && self.has_synced_quorum(view, |synced_ms| self.is_recent(synced_ms))
    }

    /// Returns whether the acceptors whose sync time passes `is_recent_enough` intersect every
    /// majority.
    fn has_synced_quorum(&self, view: &View, is_recent_enough: impl Fn(u64) -> bool) -> bool {
        let times = self.sync_times.lock();
        let synced = view.replicas().into_iter().filter(|acceptor| {
            let synced_ms = times.by_member_ms.get(acceptor).copied();
            *acceptor == self.deps.node || synced_ms.is_some_and(&is_recent_enough)
        });
        quorum::is_read_quorum(view, &synced.collect())
    }

    /// Returns whether all records in the local catalog can be trusted (see
    /// [`AcceptorClient::is_fresh`]).
    pub(super) fn are_all_records_fresh(&self) -> bool {
        self.deps.layouts.current().placement.acceptors().all(|view| self.is_fresh(&view))
    }

    /// Waits until all records in the local catalog can be trusted.
    pub(super) async fn wait_until_fresh(&self) {
        loop {
            let notified = self.synced_notify.notified();
            if self.are_all_records_fresh() {
                return;
            }
            notified.await;
        }
    }

    /// Waits until this node has synced again with every member that appears to be up, and with
    /// enough acceptors of every record to know what was decided before the call.
    pub(super) async fn wait_for_next_sync(&self) {
        let since_ms = self.deps.clock.boottime_ms();
        loop {
            let notified = self.synced_notify.notified();
            let layout = self.deps.layouts.current();

            let is_synced = |other: &NodeId| {
                let synced_ms = self.sync_times.lock().by_member_ms.get(other).copied();
                synced_ms.is_some_and(|synced_ms| synced_ms >= since_ms)
            };
            let is_view_synced =
                |view: View| self.has_synced_quorum(&view, |synced_ms| synced_ms >= since_ms);

            if self.deps.layouts.peers().iter().all(|it| is_synced(it) || !self.is_up(*it))
                && layout.placement.acceptors().all(is_view_synced)
                && !self.deps.layouts.has_unchecked_records()
            {
                return;
            }

            notified.await;
        }
    }

    /// Returns whether enough members appear to be up for this node to learn the current layout
    /// from them.
    pub(super) fn can_reach_quorum(&self) -> bool {
        let active = self.deps.layouts.current();
        let view = active.placement.members();
        let is_reachable = |acceptor: &NodeId| *acceptor == self.deps.node || self.is_up(*acceptor);
        quorum::is_read_quorum(view, &view.replicas().into_iter().filter(is_reachable).collect())
    }

    /// Returns whether this node is responsible for cleaning up a record. That is the job of the
    /// record's first acceptor that appears to be up and has a quorum (UnhealthyNodesAreAvoided).
    pub(super) fn is_cleanup_owner(&self, key: &RecordKey) -> bool {
        let view = self.view_of(key);
        let health = self.deps.rpc_clients.health();
        let can_work = |acceptor: &NodeId| {
            (*acceptor == self.deps.node || self.is_up(*acceptor))
                && health.current().has_quorum(*acceptor, &view)
        };
        view.replicas().into_iter().find(can_work) == Some(self.deps.node)
    }

    /// Returns a ballot counter above any seen so far. Starting from the wall clock makes
    /// preemption less likely, but correctness does not depend on the clock.
    pub(super) fn next_ballot_counter(&self) -> u64 {
        let now_ms = self.deps.clock.wall_ms();
        let last = self.ballot_counter.fetch_max(now_ms, Ordering::SeqCst).max(now_ms);
        self.ballot_counter.fetch_max(last + 1, Ordering::SeqCst).max(last + 1)
    }

    /// Calls all acceptors of a record concurrently. The calls complete even if the caller stops
    /// waiting.
    pub(super) fn call_acceptors(
        self: &Arc<Self>,
        view: &View,
        request: &Request,
    ) -> mpsc::Receiver<NodeResponse> {
        self.call_all(&view.replicas(), request, REGISTER_CALL_TIMEOUT)
    }

    /// Calls several nodes concurrently.
    pub(super) fn call_all(
        self: &Arc<Self>,
        nodes: &[NodeId],
        request: &Request,
        deadline: Duration,
    ) -> mpsc::Receiver<NodeResponse> {
        let (sender, receiver) = mpsc::channel(nodes.len().max(1));
        let body: Bytes = encode(request).into();

        for node in nodes.iter().copied() {
            let client = Arc::clone(self);
            let sender = sender.clone();
            let request = request.clone();
            let body = body.clone();

            self.deps.spawn.task(Box::pin(async move {
                let response = if node == client.deps.node {
                    Some(client.handle(request).await)
                } else {
                    client.call_encoded(node, body, deadline).await
                };
                let _ = sender.send((node, response)).await;
            }));
        }

        receiver
    }

    /// Calls one other node.
    pub(super) async fn call(&self, node: NodeId, request: &Request) -> Option<Response> {
        self.call_encoded(node, encode(request).into(), REGISTER_CALL_TIMEOUT).await
    }

    async fn call_encoded(
        &self,
        node: NodeId,
        body: Bytes,
        deadline: Duration,
    ) -> Option<Response> {
        let rpc_client = self.deps.rpc_clients.get(node);
        let response = rpc_client.call(Class::Control, RECORDS_CALL, body, deadline).await.ok()?;
        postcard::from_bytes(&response).ok()
    }

    /// Returns the other members and the joining nodes.
    pub(super) fn peers(&self) -> Vec<NodeId> {
        self.deps.layouts.current().peers.iter().copied().collect()
    }

    /// Returns whether a member appears to be up.
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.deps.rpc_clients.get(node).is_up()
    }

    /// Learns records that are known to be decided. Records reported by other nodes go through
    /// [`AcceptorClient::learn_reported_records`].
    ///
    /// # Errors
    /// Fails if the records cannot be written to the store.
    pub(super) async fn learn(&self, records: Vec<RecordEntry>) -> Result<(), ChangeError> {
        let is_known = |(key, record): &RecordEntry| {
            self.deps.catalog.get(key).is_some_and(|local| local.version >= record.version)
        };
        // Records in the catalog are already durable.
        if records.iter().all(is_known) {
            return Ok(());
        }
        let learner = Arc::clone(&self.learner);
        let result = self.run_detached(async move { learner.learn(records).await }).await;
        result.unwrap_or(Err(ChangeError::Unknown))
    }

    /// Runs `work` to completion even if the caller stops waiting. Returns `None` if the node is
    /// stopping.
    pub(super) async fn run_detached<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.deps.spawn.task(Box::pin(async move {
            let _ = sender.send(work.await);
        }));
        receiver.await.ok()
    }
}

fn encode(request: &Request) -> Vec<u8> {
    postcard::to_stdvec(request).expect("serializing a request cannot fail")
}
