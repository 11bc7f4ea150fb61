//! The replica, which turns protocol decisions into durable commits and responds to coordinators.
//!
//! Every change to a stream's state goes through this module, in this order: check the view,
//! reserve space, decide under the stream's lock, queue the commit under the same lock, and respond
//! only after the fsync (VotesBelongToOneView, FsyncPrecedesResponse, DiskSpaceIsReservedFirst).

mod admission;
pub mod budget;
pub(super) mod cache;
pub(super) mod compaction;
pub mod corruption;
mod digests;
pub mod downtime;
pub mod eligibility;
mod expiry;
pub mod indexes;
pub(super) mod keyed_receives;
mod lease;
pub(super) mod load;
mod load_slot;
pub mod losses;
mod missed_releases;
pub(super) mod missing;
mod overlap;
mod paging;
mod purge;
pub(super) mod read;
pub mod readiness;
pub mod repair_queue;
pub mod routes;
pub(super) mod rows;
pub mod scan;
pub(super) mod send_throttle;
pub mod settings;
mod shared_read;
pub mod slot_digests;
pub(super) mod store;
pub mod stream_cell;
mod sync_schedule;
pub mod timers;
pub(super) mod votes;

use budget::MemoryBudget;
use cache::LoadedStreams;
use corruption::CorruptionTracker;
use load::LoadPermits;
use missed_releases::MissedReleases;
use parking_lot::Mutex;
use repair_queue::RepairQueue;
use rows::{ROW_BYTES, row_ops};
use slot_digests::SlotDigests;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use stream_cell::{ActiveCells, MaintenanceQueue, Side, StreamCell};
use tertulia_base::clock::ServiceClock;
use tertulia_base::env::Spawn;
use tertulia_base::hlc::HlcClock;
use tertulia_base::ids::{Generation, Incarnation, NodeId, SubscriptionId};
use tertulia_base::limits::CHANGE_LOG_ENTRIES_MAX;
use tertulia_base::memory::IndexLimits;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::shares::leaves_room;
use tertulia_base::tasks::{self, TaskRunner};
use tertulia_metadata::{Catalog, Layouts};
use tertulia_protocol::op::{
    Change, OpHeader, ReplicaError, Request, Response, Seal, SettleOp, SettleVote, SubscriptionOp,
};
use tertulia_protocol::paging::PageCache;
use tertulia_protocol::stream::{ReaderMut, StoreLimits, Stream, StreamKind};
use tertulia_protocol::time::{ClockOffset, Moment};
use tertulia_store::{Admission, Flush, NoSpace, Store, Ticket, WriteClass};
use timers::Timers;

/// The outcome of the request is unknown, because the store has failed (FailedWritesAreFatal) or a
/// decision was interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the outcome of the request is unknown: the replica's storage has failed")]
pub struct StoreFailed;

/// The dependencies of a [`Replica`].
pub struct ReplicaDeps {
    /// This node's id.
    pub node: NodeId,
    /// This node's current incarnation.
    pub incarnation: Incarnation,
    pub store: Store,
    /// The metadata records that determine which streams exist.
    pub catalog: Arc<Catalog>,
    /// The durable clock that times leases.
    pub service_clock: Arc<ServiceClock>,
    /// Provides message timestamps.
    pub hlc: Arc<HlcClock>,
    /// Runs disk reads.
    pub spawn: Arc<dyn Spawn>,
    /// Runs background work, and the work that a shutdown must let finish.
    pub tasks: Arc<TaskRunner>,
    /// Wakes consumers when leases expire.
    pub timers: Arc<Timers>,
    /// Determines the replicas of each stream, and the view in which this node votes.
    pub layouts: Arc<Layouts>,
    /// Maximum number of streams in memory (`limits::STREAMS_LOADED_MAX`). It is exceeded if more
    /// are in use.
    pub streams_max: usize,
    /// Bounds the memory of the streams' indexes.
    pub indexes: IndexLimits,
    /// Limits the memory of the streams and subscriptions in `catalog`.
    pub budget: Arc<MemoryBudget>,
    /// Tracks the streams whose rows are corrupt on this node's disk.
    pub corruption: Arc<CorruptionTracker>,
}

/// This node's replicas of its streams.
pub struct Replica {
    pub(super) deps: ReplicaDeps,
    pub(super) loaded: LoadedStreams,
    /// Lets a load outlive its caller.
    this: Weak<Self>,
    load_permits: LoadPermits,
    pub(super) pages: Arc<PageCache>,
    maintenance_queue: Arc<MaintenanceQueue>,
    active: Arc<ActiveCells>,
    repair_queue: RepairQueue,
    pub(super) missed_releases: MissedReleases,
    pub(super) slots: Mutex<SlotDigests>,
    /// The number of change logs started so far.
    log_count: AtomicU64,
    log_entries_max: AtomicUsize,
}

impl Replica {
    /// Creates a replica on a running store.
    pub fn new(deps: ReplicaDeps) -> Arc<Self> {
        let loaded = LoadedStreams::new(deps.streams_max, deps.budget.clone());
        for stream in deps.corruption.streams() {
            let name = settings::name(&deps.catalog, stream);
            tracing::warn!(name, %stream, "found a queue or topic marked as corrupt on this disk; resuming its repair");
        }

        let IndexLimits { cache_bytes, page_entries, .. } = deps.indexes;
        let pages = PageCache::new(deps.store.index_file().clone(), cache_bytes, page_entries);
        deps.budget.include_pages(&pages);

        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            load_permits: LoadPermits::default(),
            pages,
            deps,
            loaded,
            maintenance_queue: Arc::default(),
            active: Arc::default(),
            repair_queue: RepairQueue::default(),
            missed_releases: MissedReleases::default(),
            slots: Mutex::default(),
            log_count: AtomicU64::new(0),
            log_entries_max: AtomicUsize::new(CHANGE_LOG_ENTRIES_MAX),
        })
    }

    /// Returns the queue of streams to compare with other replicas.
    pub fn repair_queue(&self) -> &RepairQueue {
        &self.repair_queue
    }

    /// Returns the catalog of decided records.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.deps.catalog
    }

    /// Returns the streams in memory, except those whose rows are corrupt on this disk.
    pub fn loaded_cells(&self) -> Vec<Arc<StreamCell>> {
        let mut cells = self.loaded.cells();
        cells.retain(|cell| self.is_healthy(cell.generation));
        cells
    }

    /// Returns the [`Self::loaded_cells`] that may need maintenance or have a waiting consumer.
    pub fn cells_needing_maintenance(&self) -> Vec<Arc<StreamCell>> {
        let mut cells = self.active_cells();
        cells.retain(|cell| {
            let is_active =
                self.tasks().isolate_sync(tasks::OTHER, cell.generation, || cell.recheck_active());
            is_active == Ok(true) && self.is_healthy(cell.generation)
        });
        cells
    }

    /// Returns the cells that have been used since maintenance last found them idle.
    pub fn active_cells(&self) -> Vec<Arc<StreamCell>> {
        self.active.streams().into_iter().filter_map(|stream| self.loaded.get(stream)).collect()
    }

    /// Returns a stream's cell if it is in memory.
    pub fn loaded_cell(&self, stream: Generation) -> Option<Arc<StreamCell>> {
        self.loaded.get(stream)
    }

    /// Returns the streams that have a consumer waiting on this node.
    pub fn awaited_streams(&self) -> Vec<Generation> {
        let is_awaited = |cell: &Arc<StreamCell>| cell.has_waiters().then_some(cell.generation);
        self.active_cells().iter().filter_map(is_awaited).collect()
    }

    /// Returns the highest sequence number that this node has allocated for a stream, even if its
    /// cell has been evicted or poisoned since.
    pub fn last_sequence(&self, stream: Generation) -> u64 {
        if let Some(cell) = self.loaded.get(stream) {
            return cell.last_sequence();
        }
        self.loaded.save_last_sequence(stream);
        self.loaded.last_sequence(stream)
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.deps.node
    }

    /// Returns this node's current incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.deps.incarnation
    }

    /// Returns the durable clock for leases and retention.
    pub fn service_clock(&self) -> &ServiceClock {
        &self.deps.service_clock
    }

    pub fn store(&self) -> &Store {
        &self.deps.store
    }

    /// Returns the spawner that runs disk reads.
    pub fn spawn(&self) -> &Arc<dyn Spawn> {
        &self.deps.spawn
    }

    /// Returns the runner of the node's background tasks.
    pub fn tasks(&self) -> &Arc<TaskRunner> {
        &self.deps.tasks
    }

    /// Returns the queue of streams with pending maintenance.
    pub fn maintenance_queue(&self) -> &Arc<MaintenanceQueue> {
        &self.maintenance_queue
    }

    /// Returns the timers for leases, backoffs and delays.
    pub fn timers(&self) -> &Arc<Timers> {
        &self.deps.timers
    }

    /// Returns the current time on the cluster clock and the service clock.
    pub fn now(&self) -> Moment {
        Moment::now(self.deps.hlc.wall_ms(), self.deps.service_clock.now_ms())
    }

    /// Returns the service clock's time in ms, and the cluster clock's offset from it.
    pub(super) fn clocks(&self) -> (u64, ClockOffset) {
        // Read the clocks in this order, so that preemption between the two reads can only make
        // deadlines later, never earlier.
        let wall_ms = self.deps.hlc.wall_ms();
        let now_ms = self.deps.service_clock.now_ms();
        (now_ms, ClockOffset::between(now_ms, wall_ms))
    }

    /// Locks a stream, advances its clock, and calls `f` with its state and the current time.
    /// Unlike [`Self::decide`], this is not specific to one reader.
    pub(super) fn with_state<T>(
        &self,
        cell: &StreamCell,
        f: impl FnOnce(&mut Stream, u64) -> T,
    ) -> T {
        self.try_with_state(cell, f).unwrap_or_else(|| tasks::interrupt())
    }

    /// Like [`Self::with_state`], but returns `None` if the cell is poisoned or loses a page.
    pub(super) fn try_with_state<T>(
        &self,
        cell: &StreamCell,
        f: impl FnOnce(&mut Stream, u64) -> T,
    ) -> Option<T> {
        let (now_ms, offset) = self.clocks();
        cell.try_decide(|stream| {
            stream.set_clock(offset, now_ms);
            stream.limit_unhashed_changes(now_ms);
            f(stream, now_ms)
        })
    }

    /// Returns a stream's kind and limits, or `None` if it has no metadata record.
    pub(super) fn bounds(&self, generation: Generation) -> Option<(StreamKind, StoreLimits)> {
        settings::kind_and_bounds(&self.deps.catalog, generation)
    }

    /// Makes one decision for a reader under its current settings, after processing anything that
    /// has become due. Then wakes consumers and sets timers.
    pub(super) fn decide<T>(
        &self,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        f: impl FnOnce(&mut Stream, u64) -> T,
    ) -> T {
        let rules = settings::reader_rules(&self.deps.catalog, cell.generation, reader);
        let (result, ready, dead, has_work, next) = self.with_state(cell, |stream, now_ms| {
            let before = stream.counts(reader);
            let transitions = stream.with_reader_mut(reader, |reader| {
                let transitions = reader.ready_transitions();
                reader.apply_rules(rules, now_ms);
                reader.wake(now_ms);
                transitions
            });
            let result = f(stream, now_ms);

            let after = stream.counts(reader);
            // The ready count does not change when a group's next message is unblocked, so also
            // count the transitions.
            let became_ready =
                stream.with_reader(reader, |it| it.ready_transitions()).saturating_sub(transitions);
            let ready = after.ready.saturating_sub(before.ready).max(became_ready);
            let dead = after.dead.saturating_sub(before.dead);
            // Dead messages may have to be moved to a dead-letter queue, which is work too.
            let has_work = stream.with_reader(reader, |it| it.has_maintenance_due()) || dead > 0;

            let ended = before.leased.saturating_sub(after.leased);
            let ready = ready.max(Side::Ready.unblocked(stream, reader, ended));
            let dead = dead.max(Side::Dead.unblocked(stream, reader, ended));
            (result, ready, dead, has_work, stream.readers().next_wake_ms())
        });

        for (side, count) in [(Side::Ready, ready), (Side::Dead, dead)] {
            cell.notify(reader, side, usize::try_from(count).unwrap_or(usize::MAX));
        }
        if has_work {
            cell.schedule_maintenance();
        }
        if let Some(at_ms) = next {
            self.deps.timers.set(cell, at_ms);
        }
        result
    }

    /// Like [`Self::decide`], for a decision that needs only the reader. If that is unknown, the
    /// result is the default.
    pub(super) fn decide_reader<T: Default>(
        &self,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        f: impl FnOnce(&mut ReaderMut<'_>, u64) -> T,
    ) -> T {
        self.decide(cell, reader, |stream, now_ms| {
            stream.with_reader_mut(reader, |it| f(it, now_ms))
        })
    }

    /// Applies a reader's current settings now, instead of at its next decision.
    pub fn apply_settings(&self, cell: &Arc<StreamCell>, reader: SubscriptionId) {
        self.decide(cell, reader, |_, _| ());
    }

    /// Returns the node's memory budget.
    pub fn budget(&self) -> &Arc<MemoryBudget> {
        &self.deps.budget
    }

    /// Returns the number of messages in a stream, or `None` if the stream is not in memory.
    pub fn loaded_message_count(&self, generation: Generation) -> Option<u64> {
        Some(self.loaded.get(generation)?.decide(|stream| stream.count()))
    }

    /// Drops the in-memory state of a stream whose data was deleted.
    pub fn forget(&self, generation: Generation) {
        self.loaded.forget(generation);
        self.slots().remove(generation);
    }

    /// Reserves space for a write. Call it first, because a decision cannot be undone if the disk
    /// turns out to be full (DiskSpaceIsReservedFirst).
    ///
    /// # Errors
    /// Returns [`ReplicaError::Overloaded`] if too many writes are pending, or
    /// [`ReplicaError::DiskFull`].
    pub fn admit(&self, class: WriteClass, bytes: usize) -> Result<Admission, ReplicaError> {
        let capacity = self.budget().plan().write_queue_bytes;
        let is_busy = || !leaves_room(capacity, self.store().waiting_bytes(), bytes);
        if class != WriteClass::Reserve && is_busy() {
            return Err(ReplicaError::Overloaded);
        }
        self.deps.store.admit(class, bytes).map_err(|error| match error {
            NoSpace::DiskFull => ReplicaError::DiskFull,
            NoSpace::QueueFull => ReplicaError::Overloaded,
        })
    }

    /// Queues the changes of a decision for commit. The caller must still hold the stream's lock.
    pub(super) fn submit(
        &self,
        admission: Admission,
        generation: Generation,
        stream: &Stream,
        changes: Vec<Change>,
    ) -> Ticket {
        if self.corruption().is_unreadable(generation) {
            // The stream's rows are about to be rewritten. A late write could leave a context
            // without its messages, which would then count as settled (CorruptIsNotAbsent).
            return Ticket::failed();
        }

        if changes.is_empty() {
            // A response from memory must wait until the commits behind that state are durable.
            return self.deps.store.barrier();
        }

        if self.bounds(generation).is_none() && rule_on(Rule::DeletedStreamsAreNotWritten) {
            // The stream's rows are deleted only once, which may already have happened
            // (DeletedStreamsAreNotWritten).
            return Ticket::failed();
        }

        self.repair_queue.mark_changed(generation);
        self.deps.store.submit(admission, row_ops(generation, stream, changes))
    }

    async fn apply(
        &self,
        request: &Request,
        flush: Flush,
    ) -> Result<(Ticket, Response), ReplicaError> {
        match request {
            Request::Store(op) => self.handle_store(op, flush).await,
            Request::Lease(op) => self.handle_lease(op, flush).await,
            Request::Settle(op) => self.handle_settle(op, flush).await,
            Request::Seal(header, seal) => self.handle_seal(header, seal).await,
            Request::Stats(header) => self.handle_count(header).await,
            Request::ListForPurge(header, reader, query) => {
                self.list_for_purge(header, *reader, query).await
            }
            Request::Subscription(header, op) => self.handle_subscription(header, op).await,
            Request::RejectBallots(header, reader, ballots) => {
                self.reject_ballots(header, *reader, ballots).await
            }
            Request::ListLeases(header, reader, requester) => {
                self.leases_of(header, *reader, *requester).await
            }
            Request::Withdraw(header, reader, requester) => {
                self.withdraw(header, *reader, *requester).await
            }
            Request::FindLease(header, reader, dot) => {
                self.active_lease(header, *reader, *dot).await
            }
            Request::CountLeases(header, reader) => self.count_leases(header, *reader).await,
            Request::ListRetrying(header, reader, dots, max) => {
                self.list_retrying(header, *reader, dots.as_deref(), *max).await
            }
            // `vote` has unpacked the outer batch, and batches cannot be nested.
            Request::Batch(_) => Err(ReplicaError::Behind),
        }
    }

    async fn handle_settle(
        &self,
        op: &SettleOp,
        flush: Flush,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let result = self.cell_for(&op.header).await.and_then(|cell| self.settle(&cell, op, flush));
        self.missed_releases.record(op, result.as_ref().map_or(&[], |(_, votes)| votes));
        if matches!(result, Err(ReplicaError::ViewChanged)) {
            // If this fails, the grants are dropped later as orphans.
            _ = Box::pin(self.withdraw_without_vote(op)).await;
        }
        result.map(|(ticket, votes)| (ticket, Response::Settled(votes)))
    }

    fn settle(
        &self,
        cell: &Arc<StreamCell>,
        op: &SettleOp,
        flush: Flush,
    ) -> Result<(Ticket, Vec<SettleVote>), ReplicaError> {
        let reason_bytes: usize =
            op.reasons.values().map(|ciphertext| ROW_BYTES + ciphertext.len()).sum();
        let bytes = op.items.len() * ROW_BYTES + reason_bytes;
        let admission = self.admit(WriteClass::Reserve, bytes)?.with_flush(flush);
        let wall_ms = self.deps.hlc.wall_ms();
        self.decide(cell, op.reader, |stream, now_ms| {
            let (votes, changes) = stream.settle(op, now_ms, wall_ms)?;
            Ok((self.submit(admission, cell.generation, stream, changes), votes))
        })
    }

    async fn handle_subscription(
        &self,
        header: &OpHeader,
        op: &SubscriptionOp,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let rows = match op {
            SubscriptionOp::Purge(id, dots) => return self.purge(&cell, header, *id, dots),
            SubscriptionOp::Put(set) => 4 + set.filters.len(),
            SubscriptionOp::Backfill(_, positions) => positions.len(),
        };
        let admission = self.admit(WriteClass::Reserve, rows * ROW_BYTES)?;

        let now_ms = self.deps.service_clock.now_ms();
        let apply = |stream: &mut Stream| {
            let (changes, overlap) =
                self.apply_subscription_op(&cell, stream, op, header.record_version, now_ms)?;
            Ok((self.submit(admission, cell.generation, stream, changes), overlap))
        };
        let (result, readers) = cell.decide(|stream| stream.track_readers(apply));
        let (ticket, overlap) = result?;

        cell.notify_set_installed();
        cell.notify_readers(&readers);
        cell.schedule_maintenance();
        if let Some(version) = overlap {
            cell.wait_out_overlap(version).await;
        }
        Ok((ticket, Response::Applied))
    }

    /// Installs a subscription set or backfills a reader. If older sets are still accepted, also
    /// returns the version of the new set, and the caller must wait out the overlap.
    fn apply_subscription_op(
        &self,
        cell: &StreamCell,
        stream: &mut Stream,
        op: &SubscriptionOp,
        record_version: u64,
        now_ms: u64,
    ) -> Result<(Vec<Change>, Option<u64>), ReplicaError> {
        match op {
            SubscriptionOp::Purge(..) => unreachable!("a purge is handled by the caller"),
            SubscriptionOp::Put(set) => {
                let rules = |id| settings::reader_rules(&self.deps.catalog, cell.generation, id);
                let oldest_version = stream.oldest_set_version();
                let changes = stream.put_subscriptions(record_version, set, &rules, now_ms)?;
                if cell.set_changes.needs_overlap() {
                    stream.accept_sets_from(oldest_version);
                }

                // A repeated activation also waits, instead of ending the overlap early.
                let overlap = (stream.oldest_set_version() < set.version).then_some(set.version);
                Ok((changes, overlap))
            }
            SubscriptionOp::Backfill(id, positions) => {
                self.admit_backfill(cell, stream)?;
                Ok((stream.backfill(record_version, *id, positions, now_ms)?, None))
            }
        }
    }

    async fn handle_seal(
        &self,
        header: &OpHeader,
        seal: &Seal,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let admission = self.admit(WriteClass::Reserve, ROW_BYTES)?;
        let ticket = cell.decide(|stream| {
            let changes = stream.apply_seal(seal.clone());
            self.submit(admission, cell.generation, stream, changes)
        });
        cell.notify_all();
        Ok((ticket, Response::Sealed))
    }

    async fn handle_count(&self, header: &OpHeader) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let count = cell.decide(|stream| stream.count());
        Ok((self.deps.store.barrier(), Response::Count(count)))
    }
}
