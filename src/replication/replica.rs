//! A replica: turns decisions of the protocol into durable commits, and answers.
//!
//! All changes of a stream's state go through this module. Its duties, in this order: check the view, ask
//! for room, decide under the stream's lock, queue the commit under the same lock, answer only after the
//! fsync [R3, R6, R9].

pub(super) mod cache;
pub(super) mod compaction;
pub mod corruption;
pub(super) mod eligibility;
mod expiry;
mod lease;
pub(super) mod load;
pub(super) mod missing;
pub(super) mod read;
pub mod repair_queue;
pub mod routes;
pub(super) mod rows;
pub mod scan;
pub mod settings;
pub mod slot_digests;
pub(super) mod store;
pub mod stream_cell;
pub mod timers;

use cache::LoadedStreams;
use corruption::CorruptionTracker;
use repair_queue::RepairQueue;
use rows::{ROW_BYTES, row_ops};
use slot_digests::SlotDigests;
use std::sync::{Arc, Mutex};
use stream_cell::{ActiveCells, MaintenanceQueue, MemoryBudget, Side, StreamCell};
use tertulia_base::clock::ServiceClock;
use tertulia_base::env::Spawn;
use tertulia_base::hlc::HlcClock;
use tertulia_base::ids::{Generation, Incarnation, NodeId, SubscriptionId};
use tertulia_metadata::{Catalog, Layouts};
use tertulia_protocol::op::{
    Change, OpHeader, ReplicaError, Request, Response, Seal, SettleOp, SubscriptionOp, Voter,
    VoterResponse,
};
use tertulia_protocol::stream::{StoreLimits, Stream, StreamKind};
use tertulia_protocol::time::ClockOffset;
use tertulia_store::{Admission, Flush, NoSpace, Store, StoreClosed, Ticket, WriteClass};
use timers::Timers;

/// The replica's outcome is not known: its store is failing and the process ends [R7].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the replica's store has failed")]
pub struct StoreFailed;

/// What a replica is made of.
pub struct ReplicaDeps {
    /// This node.
    pub node: NodeId,
    /// Its boot number.
    pub incarnation: Incarnation,
    /// The node's store.
    pub store: Store,
    /// Which generations exist.
    pub catalog: Arc<Catalog>,
    /// The durable clock behind grants.
    pub service_clock: Arc<ServiceClock>,
    /// Stamps messages.
    pub hlc: Arc<HlcClock>,
    /// Runs disk reads.
    pub spawn: Arc<dyn Spawn>,
    /// Wakes receivers when leases lapse.
    pub timers: Arc<Timers>,
    /// Which nodes replicate what, and the view in which this node votes.
    pub layouts: Arc<Layouts>,
    /// Streams kept in memory (`limits::STREAMS_LOADED_MAX`); those in use may be more.
    pub streams_max: usize,
    /// The streams whose rows are damaged on its disk.
    pub corruption: Arc<CorruptionTracker>,
}

/// This node's copy of its streams.
pub struct Replica {
    pub(super) deps: ReplicaDeps,
    pub(super) loaded: LoadedStreams,
    pub(super) budget: Arc<MemoryBudget>,
    maintenance_queue: Arc<MaintenanceQueue>,
    active: Arc<ActiveCells>,
    repair_queue: RepairQueue,
    pub(super) slots: Mutex<SlotDigests>,
}

impl Replica {
    /// A replica on a running store.
    #[must_use]
    pub fn new(deps: ReplicaDeps) -> Arc<Self> {
        let (budget, maintenance_queue, active) = Default::default();
        let (loaded, repair_queue) = (LoadedStreams::new(deps.streams_max), RepairQueue::default());
        let slots = Mutex::default();
        for stream in deps.corruption.streams() {
            let name = settings::name(&deps.catalog, stream);
            tracing::warn!(name, %stream, "found a queue or topic marked as corrupt on this disk; resuming its repair");
        }
        Arc::new(Self { deps, loaded, budget, maintenance_queue, active, repair_queue, slots })
    }

    /// Streams that are to be compared with other replicas.
    #[must_use]
    pub fn repair_queue(&self) -> &RepairQueue {
        &self.repair_queue
    }

    /// The decided records.
    #[must_use]
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.deps.catalog
    }

    /// The streams in memory, without those whose rows are damaged on this disk.
    #[must_use]
    pub fn loaded_cells(&self) -> Vec<Arc<StreamCell>> {
        let mut cells = self.loaded.cells();
        cells.retain(|cell| self.is_healthy(cell.generation));
        cells
    }

    /// Those of [`Self::loaded`] in which background work may find something to do, or a receiver waits.
    #[must_use]
    pub fn cells_needing_maintenance(&self) -> Vec<Arc<StreamCell>> {
        let mut cells = self.active_cells();
        cells.retain(|cell| cell.needs_maintenance() && self.is_healthy(cell.generation));
        cells
    }

    /// The cells that background work looks at.
    pub fn active_cells(&self) -> Vec<Arc<StreamCell>> {
        self.active.streams().into_iter().filter_map(|stream| self.loaded.get(stream)).collect()
    }

    /// A stream, if it is in memory.
    pub(super) fn loaded_cell(&self, stream: Generation) -> Option<Arc<StreamCell>> {
        self.loaded.get(stream)
    }

    /// The streams for whose messages a receiver waits at this node.
    #[must_use]
    pub fn awaited_streams(&self) -> Vec<Generation> {
        let is_awaited = |cell: &Arc<StreamCell>| cell.has_waiters().then_some(cell.generation);
        self.active_cells().iter().filter_map(is_awaited).collect()
    }

    /// The greatest number that this node has drawn for messages of a stream; 0 when the stream is
    /// not in memory.
    #[must_use]
    pub fn last_sequence(&self, stream: Generation) -> u64 {
        self.loaded.get(stream).map_or(0, |cell| cell.decide(|state| state.last_sequence()))
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.deps.node
    }

    /// The durable clock.
    #[must_use]
    pub fn service_clock(&self) -> &ServiceClock {
        &self.deps.service_clock
    }

    /// The store below.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.deps.store
    }

    /// What runs disk reads.
    #[must_use]
    pub fn spawn(&self) -> &Arc<dyn Spawn> {
        &self.deps.spawn
    }

    /// Streams in which the broker has work left.
    #[must_use]
    pub fn maintenance_queue(&self) -> &Arc<MaintenanceQueue> {
        &self.maintenance_queue
    }

    /// The worker that watches for lapses.
    #[must_use]
    pub fn timers(&self) -> &Arc<Timers> {
        &self.deps.timers
    }

    /// The service clock's reading in ms, and how far the cluster clock is from it.
    pub(super) fn clocks(&self) -> (u64, ClockOffset) {
        // In this order, a thread that is preempted in between makes deadlines later, never earlier.
        let wall_ms = self.deps.hlc.wall_ms();
        let now_ms = self.deps.service_clock.now_ms();
        (now_ms, ClockOffset::between(now_ms, wall_ms))
    }

    /// Reads or changes a stream's state for all its readers at once, at the current time.
    pub(super) fn with_state<T>(
        &self,
        cell: &StreamCell,
        f: impl FnOnce(&mut Stream, u64) -> T,
    ) -> T {
        let (now_ms, offset) = self.clocks();
        cell.decide(|stream| {
            stream.set_clock(offset, now_ms);
            f(stream, now_ms)
        })
    }

    /// A digest over what the replicas of a stream have to agree on. The digest of its slot is updated
    /// too.
    pub fn digest(&self, cell: &StreamCell) -> u64 {
        let digest = self.with_state(cell, |stream, now_ms| stream.summary(now_ms)).digest();
        self.record_digest(cell.generation, digest);
        digest
    }

    /// A stream's kind and its limits; `None` when it has no record.
    pub(super) fn bounds(&self, generation: Generation) -> Option<(StreamKind, StoreLimits)> {
        settings::kind_and_bounds(&self.deps.catalog, generation)
    }

    /// Makes one decision for a reader under its current settings, after handling what became due by now.
    /// Wakes receivers and sets timers afterwards.
    pub(super) fn decide<T>(
        &self,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        f: impl FnOnce(&mut Stream, u64) -> T,
    ) -> T {
        let rules = settings::reader_rules(&self.deps.catalog, cell.generation, reader);
        let (result, ready, dead, has_work, next) = self.with_state(cell, |stream, now_ms| {
            let before = stream.counts(reader);
            stream.apply_rules(reader, rules, now_ms);
            stream.wake(reader, now_ms);
            let result = f(stream, now_ms);
            let after = stream.counts(reader);
            let ready = after.ready.saturating_sub(before.ready);
            let dead = after.dead.saturating_sub(before.dead);
            // Dead messages may have to move to another queue.
            let has_work = stream.has_maintenance_due(reader) || dead > 0;
            (result, ready, dead, has_work, stream.next_wake_ms())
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

    /// Whether payloads may be kept in memory.
    #[must_use]
    pub fn can_cache_payloads(&self) -> bool {
        self.budget.can_cache_payloads()
    }

    /// Messages of a stream in memory; `None` when it is not loaded.
    #[must_use]
    pub fn loaded_message_count(&self, generation: Generation) -> Option<u64> {
        Some(self.loaded.get(generation)?.decide(|stream| stream.count()))
    }

    /// Forgets a stream whose data was dropped.
    pub fn forget(&self, generation: Generation) {
        self.loaded.forget(generation);
        self.slots().remove(generation);
    }

    /// Asks for room for a write, before anything is decided [R9].
    ///
    /// # Errors
    /// [`ReplicaError::Overloaded`], [`ReplicaError::DiskFull`].
    pub fn admit(&self, class: WriteClass, bytes: usize) -> Result<Admission, ReplicaError> {
        self.deps.store.admit(class, bytes).map_err(|error| match error {
            NoSpace::DiskFull => ReplicaError::DiskFull,
            NoSpace::QueueFull => ReplicaError::Overloaded,
        })
    }

    /// Queues the changes of a decision, under the lock of that decision.
    pub(super) fn submit(
        &self,
        admission: Admission,
        generation: Generation,
        stream: &Stream,
        changes: Vec<Change>,
    ) -> Ticket {
        if self.corruption().is_unreadable(generation) {
            // Its rows are about to be rewritten. A late write could leave a context without its messages, which
            // would then count as settled [R8].
            return Ticket::failed();
        }
        if changes.is_empty() {
            // An answer from memory waits until the commits behind that state are durable.
            return self.deps.store.barrier();
        }
        self.repair_queue.mark_changed(generation);
        self.deps.store.submit(admission, row_ops(generation, stream, changes))
    }

    /// Answers when the commit is durable [R6].
    pub(super) async fn reply(
        &self,
        ticket: impl Future<Output = Result<u64, StoreClosed>>,
        response: Response,
    ) -> Result<VoterResponse, StoreFailed> {
        let commit = ticket.await.map_err(|_| StoreFailed)?;
        let voter = Voter { node: self.deps.node, incarnation: self.deps.incarnation, commit };
        Ok(VoterResponse { voter, response })
    }

    /// The answer that nothing was done.
    #[must_use]
    pub fn reject(&self, error: ReplicaError) -> VoterResponse {
        let commit = self.deps.store.commit_number();
        let voter = Voter { node: self.deps.node, incarnation: self.deps.incarnation, commit };
        VoterResponse { voter, response: Response::Rejected(error) }
    }

    /// Answers a request of any coordinator.
    ///
    /// # Errors
    /// [`StoreFailed`]: whether it was done is not known.
    pub async fn handle(&self, request: &Request) -> Result<VoterResponse, StoreFailed> {
        self.handle_with(request, Flush::Now).await
    }

    /// Like [`Self::handle`]. `flush` says when a single Store, Lease or Settle is synced, and so answered.
    pub(super) async fn handle_with(
        &self,
        request: &Request,
        flush: Flush,
    ) -> Result<VoterResponse, StoreFailed> {
        let _pass = self.deps.layouts.start_request();
        if let Err(error) = self.check_member() {
            return Ok(self.reject(error));
        }
        let Request::Batch(requests) = request else {
            return match self.apply(request, flush).await {
                Ok((ticket, response)) => {
                    self.reply(self.store().wait_durable(ticket, flush), response).await
                }
                Err(error) => Ok(self.reject(error)),
            };
        };
        let (mut responses, mut tickets) = (Vec::with_capacity(requests.len()), Vec::new());
        for request in requests {
            let result = self.apply(request, Flush::Now).await;
            responses.push(result.map_or_else(Response::Rejected, |(ticket, response)| {
                tickets.push(ticket);
                response
            }));
        }
        // Commits are durable in their order: this one is after all of them.
        let last = self.deps.store.barrier();
        for ticket in tickets {
            ticket.await.map_err(|_| StoreFailed)?;
        }
        self.reply(last, Response::Batch(responses)).await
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
            Request::Context(header) => self.handle_context(header).await,
            Request::Subscription(header, op) => self.handle_subscription(header, op).await,
            Request::RejectBallots(header, reader, ballots) => {
                self.disown(header, *reader, ballots).await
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
            Request::Batch(_) => Err(ReplicaError::Behind),
        }
    }

    async fn handle_settle(
        &self,
        op: &SettleOp,
        flush: Flush,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(&op.header).await?;
        let reasons: usize =
            op.reasons.values().map(|ciphertext| ROW_BYTES + ciphertext.len()).sum();
        let bytes = op.items.len() * ROW_BYTES + reasons;
        let admission = self.admit(WriteClass::Reserve, bytes)?.with_flush(flush);
        let wall_ms = self.deps.hlc.wall_ms();
        let (ticket, votes) = self.decide(&cell, op.reader, |stream, now_ms| {
            let (votes, changes) = stream.settle(op, now_ms, wall_ms)?;
            Ok((self.submit(admission, cell.generation, stream, changes), votes))
        })?;
        Ok((ticket, Response::Settled(votes)))
    }

    async fn handle_context(&self, header: &OpHeader) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let seen = cell.decide(|stream| stream.seen_dots());
        Ok((self.deps.store.barrier(), Response::Context(seen)))
    }

    async fn handle_subscription(
        &self,
        header: &OpHeader,
        op: &SubscriptionOp,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let rows = match op {
            SubscriptionOp::Purge(..) => 4,
            SubscriptionOp::Put(set) => 4 + set.filters.len(),
            SubscriptionOp::Adopt(_, positions) => positions.len(),
        };
        let admission = self.admit(WriteClass::Reserve, rows * ROW_BYTES)?;
        let now_ms = self.deps.service_clock.now_ms();
        let version = header.record_version;
        let rules = |id| settings::reader_rules(&self.deps.catalog, cell.generation, id);
        let (ticket, response) = cell.decide(|stream| {
            let (response, changes) = match op {
                SubscriptionOp::Purge(id, scope) => {
                    let (count, changes) = stream.purge(version, *id, scope, now_ms)?;
                    (Response::Count(count), changes)
                }
                SubscriptionOp::Put(set) => {
                    (Response::Applied, stream.put_subscriptions(version, set, &rules, now_ms)?)
                }
                SubscriptionOp::Adopt(id, positions) => {
                    (Response::Applied, stream.backfill(version, *id, positions, now_ms)?)
                }
            };
            Ok((self.submit(admission, cell.generation, stream, changes), response))
        })?;
        cell.notify_all();
        cell.schedule_maintenance();
        Ok((ticket, response))
    }

    async fn handle_seal(
        &self,
        header: &OpHeader,
        seal: &Seal,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let admission = self.admit(WriteClass::Reserve, ROW_BYTES)?;
        let ticket = cell.decide(|stream| {
            let changes = stream.close(seal.clone());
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
