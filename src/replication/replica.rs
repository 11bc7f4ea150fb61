//! A replica: turns decisions of the protocol into durable commits, and answers.
//!
//! All changes of a stream's state go through this module. Its duties, in this order: check the view, ask
//! for room, decide under the stream's lock, queue the commit under the same lock, answer only after the
//! fsync [R3, R6, R9].

pub(super) mod cache;
pub(super) mod closings;
pub mod damaged;
pub(super) mod eligibility;
mod expiry;
mod leasing;
pub(super) mod loading;
pub(super) mod missed;
pub(super) mod reading;
pub mod routes;
pub(super) mod rows;
pub mod scan;
pub mod settings;
pub mod slot_digests;
pub(super) mod storing;
pub mod stream_cell;
pub mod timers;
pub mod unrepaired;

use cache::LoadedStreams;
use damaged::Damaged;
use rows::{ROW_BYTES, row_ops};
use slot_digests::Slots;
use std::sync::{Arc, Mutex};
use stream_cell::{LeftOver, MemoryBudget, Side, StreamCell, UsedCells};
use tertulia_base::clock::ServiceClock;
use tertulia_base::hlc::HlcClock;
use tertulia_base::ids::{Boot, Generation, NodeId, SubscriptionId};
use tertulia_base::seams::Spawn;
use tertulia_metadata::{Catalog, Layouts};
use tertulia_protocol::op::{
    Answer, Change, OpHeader, ReplicaRefusal, Reply, Request, Seal, SettleOp, SubscriptionOp, Voter,
};
use tertulia_protocol::stream::{Bounds, Stream, StreamKind};
use tertulia_protocol::time::ClockOffset;
use tertulia_store::{Admission, Flush, NoRoom, Store, StoreClosed, Ticket, WriteClass};
use timers::Timers;
use unrepaired::Unrepaired;

/// The replica's outcome is not known: its store is failing and the process ends [R7].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the replica's store has failed")]
pub struct StoreFailed;

/// What a replica is made of.
pub struct ReplicaParts {
    /// This node.
    pub node: NodeId,
    /// Its boot number.
    pub boot: Boot,
    /// The node's store.
    pub store: Store,
    /// Which generations exist.
    pub catalog: Arc<Catalog>,
    /// The durable clock behind grants.
    pub service: Arc<ServiceClock>,
    /// Stamps messages.
    pub hlc: Arc<HlcClock>,
    /// Runs disk reads.
    pub spawn: Arc<dyn Spawn>,
    /// Wakes receivers when leases lapse.
    pub lapses: Arc<Timers>,
    /// Which nodes replicate what, and the view in which this node votes.
    pub layouts: Arc<Layouts>,
    /// Streams kept in memory (`limits::STREAMS_LOADED_MAX`); those in use may be more.
    pub streams_max: usize,
    /// The streams whose rows are damaged on its disk.
    pub damaged: Arc<Damaged>,
}

/// This node's copy of its streams.
pub struct Replica {
    pub(super) parts: ReplicaParts,
    pub(super) loaded: LoadedStreams,
    pub(super) budget: Arc<MemoryBudget>,
    left_over: Arc<LeftOver>,
    used: Arc<UsedCells>,
    unrepaired: Unrepaired,
    pub(super) slots: Mutex<Slots>,
}

impl Replica {
    /// A replica on a running store.
    #[must_use]
    pub fn new(parts: ReplicaParts) -> Arc<Self> {
        let (budget, left_over, used) = Default::default();
        let (loaded, unrepaired) = (LoadedStreams::new(parts.streams_max), Unrepaired::default());
        let slots = Mutex::default();
        for stream in parts.damaged.streams() {
            let name = settings::name(&parts.catalog, stream);
            tracing::warn!(name, %stream, "a queue or topic was damaged on this disk, and is being repaired");
        }
        Arc::new(Self { parts, loaded, budget, left_over, used, unrepaired, slots })
    }

    /// Streams that are to be compared with other replicas.
    #[must_use]
    pub fn unrepaired(&self) -> &Unrepaired {
        &self.unrepaired
    }

    /// The decided records.
    #[must_use]
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.parts.catalog
    }

    /// The streams in memory, without those whose rows are damaged on this disk.
    #[must_use]
    pub fn loaded(&self) -> Vec<Arc<StreamCell>> {
        let mut loaded = self.loaded.all();
        loaded.retain(|cell| self.is_sound(cell.generation));
        loaded
    }

    /// Those of [`Self::loaded`] in which background work may find something to do, or a receiver waits.
    #[must_use]
    pub fn in_need_of_upkeep(&self) -> Vec<Arc<StreamCell>> {
        let mut used = self.used_cells();
        used.retain(|cell| cell.needs_upkeep() && self.is_sound(cell.generation));
        used
    }

    /// The cells that background work looks at.
    pub fn used_cells(&self) -> Vec<Arc<StreamCell>> {
        self.used.streams().into_iter().filter_map(|stream| self.loaded.get(stream)).collect()
    }

    /// A stream, if it is in memory.
    pub(super) fn loaded_cell(&self, stream: Generation) -> Option<Arc<StreamCell>> {
        self.loaded.get(stream)
    }

    /// The streams for whose messages a receiver waits at this node.
    #[must_use]
    pub fn awaited(&self) -> Vec<Generation> {
        let is_awaited = |cell: &Arc<StreamCell>| cell.is_awaited().then_some(cell.generation);
        self.used_cells().iter().filter_map(is_awaited).collect()
    }

    /// The greatest number that this node has drawn for messages of a stream; 0 when the stream is
    /// not in memory.
    #[must_use]
    pub fn minted(&self, stream: Generation) -> u64 {
        self.loaded.get(stream).map_or(0, |cell| cell.decide(|state| state.minted()))
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.parts.node
    }

    /// The durable clock.
    #[must_use]
    pub fn service(&self) -> &ServiceClock {
        &self.parts.service
    }

    /// The store below.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.parts.store
    }

    /// What runs disk reads.
    #[must_use]
    pub fn spawn(&self) -> &Arc<dyn Spawn> {
        &self.parts.spawn
    }

    /// Streams in which the broker has work left.
    #[must_use]
    pub fn left_over(&self) -> &Arc<LeftOver> {
        &self.left_over
    }

    /// The worker that watches for lapses.
    #[must_use]
    pub fn lapses(&self) -> &Arc<Timers> {
        &self.parts.lapses
    }

    /// The service clock's reading in ms, and how far the cluster clock is from it.
    pub(super) fn clocks(&self) -> (u64, ClockOffset) {
        // In this order, a thread that is preempted in between makes deadlines later, never earlier.
        let wall_ms = self.parts.hlc.wall_ms();
        let now_ms = self.parts.service.now_ms();
        (now_ms, ClockOffset::between(now_ms, wall_ms))
    }

    /// Reads or changes a stream's state for all its readers at once, at the current time.
    pub(super) fn look<T>(&self, cell: &StreamCell, look: impl FnOnce(&mut Stream, u64) -> T) -> T {
        let (now_ms, offset) = self.clocks();
        cell.decide(|stream| {
            stream.set_clock(offset, now_ms);
            look(stream, now_ms)
        })
    }

    /// A digest over what the replicas of a stream have to agree on. The digest of its slot is updated
    /// too.
    pub fn digest(&self, cell: &StreamCell) -> u64 {
        let digest = self.look(cell, |stream, now_ms| stream.summary(now_ms)).digest();
        self.keep_digest(cell.generation, digest);
        digest
    }

    /// A stream's kind and its limits; `None` when it has no record.
    pub(super) fn bounds(&self, generation: Generation) -> Option<(StreamKind, Bounds)> {
        settings::stream(&self.parts.catalog, generation)
    }

    /// Makes one decision for a reader under its current settings, after handling what became due by now.
    /// Wakes receivers and sets timers afterwards.
    pub(super) fn decide<T>(
        &self,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        decide: impl FnOnce(&mut Stream, u64) -> T,
    ) -> T {
        let rules = settings::reader(&self.parts.catalog, cell.generation, reader);
        let (result, ready, dead, doomed, next) = self.look(cell, |stream, now_ms| {
            let before = stream.counts(reader);
            stream.govern(reader, rules, now_ms);
            stream.wake(reader, now_ms);
            let result = decide(stream, now_ms);
            let after = stream.counts(reader);
            let ready = after.ready.saturating_sub(before.ready);
            let dead = after.dead.saturating_sub(before.dead);
            // Dead messages may have to move to another queue.
            let left = stream.has_doomed(reader) || dead > 0;
            (result, ready, dead, left, stream.next_wake_ms())
        });
        for (side, count) in [(Side::Ready, ready), (Side::Dead, dead)] {
            cell.ring(reader, side, usize::try_from(count).unwrap_or(usize::MAX));
        }
        if doomed {
            cell.note_left_over();
        }
        if let Some(at_ms) = next {
            self.parts.lapses.watch(cell, at_ms);
        }
        result
    }

    /// Whether payloads may be kept in memory.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.budget.has_room()
    }

    /// Messages of a stream in memory; `None` when it is not loaded.
    #[must_use]
    pub fn count_loaded(&self, generation: Generation) -> Option<u64> {
        Some(self.loaded.get(generation)?.decide(|stream| stream.count()))
    }

    /// Forgets a stream whose data was dropped.
    pub fn forget(&self, generation: Generation) {
        self.loaded.forget(generation);
        self.slots().forget(generation);
    }

    /// Asks for room for a write, before anything is decided [R9].
    ///
    /// # Errors
    /// [`ReplicaRefusal::Overloaded`], [`ReplicaRefusal::DiskFull`].
    pub fn admit(&self, class: WriteClass, bytes: usize) -> Result<Admission, ReplicaRefusal> {
        self.parts.store.admit(class, bytes).map_err(|refused| match refused {
            NoRoom::DiskFull => ReplicaRefusal::DiskFull,
            NoRoom::Full => ReplicaRefusal::Overloaded,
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
        if self.damaged().is_unreadable(generation) {
            // Its rows are about to be rewritten. A late write could leave a context without its messages, which
            // would then count as settled [R8].
            return Ticket::failed();
        }
        if changes.is_empty() {
            // An answer from memory waits until the commits behind that state are durable.
            return self.parts.store.barrier();
        }
        self.unrepaired.note(generation);
        self.parts.store.submit(admission, row_ops(generation, stream, changes))
    }

    /// Answers when the commit is durable [R6].
    pub(super) async fn reply(
        &self,
        ticket: impl Future<Output = Result<u64, StoreClosed>>,
        answer: Answer,
    ) -> Result<Reply, StoreFailed> {
        let commit = ticket.await.map_err(|_| StoreFailed)?;
        let voter = Voter { node: self.parts.node, boot: self.parts.boot, commit };
        Ok(Reply { voter, answer })
    }

    /// The answer that nothing was done.
    #[must_use]
    pub fn refuse(&self, refusal: ReplicaRefusal) -> Reply {
        let commit = self.parts.store.commit_number();
        let voter = Voter { node: self.parts.node, boot: self.parts.boot, commit };
        Reply { voter, answer: Answer::Refused(refusal) }
    }

    /// Answers a request of any coordinator.
    ///
    /// # Errors
    /// [`StoreFailed`]: whether it was done is not known.
    pub async fn handle(&self, request: &Request) -> Result<Reply, StoreFailed> {
        self.handle_with(request, Flush::Now).await
    }

    /// Like [`Self::handle`]. `flush` says when a single Store, Lease or Settle is synced, and so answered.
    pub(super) async fn handle_with(
        &self,
        request: &Request,
        flush: Flush,
    ) -> Result<Reply, StoreFailed> {
        let _pass = self.parts.layouts.pass();
        if let Err(refusal) = self.check_member() {
            return Ok(self.refuse(refusal));
        }
        let Request::Bundle(requests) = request else {
            return match self.act(request, flush).await {
                Ok((ticket, answer)) => {
                    self.reply(self.store().durable(ticket, flush), answer).await
                }
                Err(refusal) => Ok(self.refuse(refusal)),
            };
        };
        let (mut answers, mut tickets) = (Vec::with_capacity(requests.len()), Vec::new());
        for request in requests {
            let acted = self.act(request, Flush::Now).await;
            answers.push(acted.map_or_else(Answer::Refused, |(ticket, answer)| {
                tickets.push(ticket);
                answer
            }));
        }
        // Commits are durable in their order: this one is after all of them.
        let last = self.parts.store.barrier();
        for ticket in tickets {
            ticket.await.map_err(|_| StoreFailed)?;
        }
        self.reply(last, Answer::Bundle(answers)).await
    }

    async fn act(
        &self,
        request: &Request,
        flush: Flush,
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        match request {
            Request::Store(op) => self.store_op(op, flush).await,
            Request::Lease(op) => self.lease_op(op, flush).await,
            Request::Settle(op) => self.settle_op(op, flush).await,
            Request::Seal(header, seal) => self.seal_op(header, seal).await,
            Request::Census(header) => self.census(header).await,
            Request::Context(header) => self.context(header).await,
            Request::Subscription(header, op) => self.subscription_op(header, op).await,
            Request::Disown(header, reader, ballots) => self.disown(header, *reader, ballots).await,
            Request::Held(header, reader, requester) => {
                self.held(header, *reader, *requester).await
            }
            Request::Withdraw(header, reader, requester) => {
                self.withdraw(header, *reader, *requester).await
            }
            Request::LeaseOn(header, reader, dot) => self.lease_on(header, *reader, *dot).await,
            Request::Bundle(_) => Err(ReplicaRefusal::Behind),
        }
    }

    async fn settle_op(
        &self,
        op: &SettleOp,
        flush: Flush,
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(&op.header).await?;
        let reasons: usize = op.reasons.values().map(|sealed| ROW_BYTES + sealed.len()).sum();
        let bytes = op.items.len() * ROW_BYTES + reasons;
        let admission = self.admit(WriteClass::Reserve, bytes)?.with(flush);
        let wall_ms = self.parts.hlc.wall_ms();
        let (ticket, votes) = self.decide(&cell, op.reader, |stream, now_ms| {
            let (votes, changes) = stream.settle(op, now_ms, wall_ms)?;
            Ok((self.submit(admission, cell.generation, stream, changes), votes))
        })?;
        Ok((ticket, Answer::Settled(votes)))
    }

    async fn context(&self, header: &OpHeader) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(header).await?;
        let seen = cell.decide(|stream| stream.seen());
        Ok((self.parts.store.barrier(), Answer::Seen(seen)))
    }

    async fn subscription_op(
        &self,
        header: &OpHeader,
        op: &SubscriptionOp,
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(header).await?;
        let rows = match op {
            SubscriptionOp::Purge(..) => 4,
            SubscriptionOp::Put(set) => 4 + set.filters.len(),
            SubscriptionOp::Adopt(_, places) => places.len(),
        };
        let admission = self.admit(WriteClass::Reserve, rows * ROW_BYTES)?;
        let now_ms = self.parts.service.now_ms();
        let version = header.record_version;
        let rules = |id| settings::reader(&self.parts.catalog, cell.generation, id);
        let (ticket, answer) = cell.decide(|stream| {
            let (answer, changes) = match op {
                SubscriptionOp::Purge(id, scope) => {
                    let (count, changes) = stream.purge(version, *id, scope, now_ms)?;
                    (Answer::Counted(count), changes)
                }
                SubscriptionOp::Put(set) => {
                    (Answer::Joined, stream.put_set(version, set, &rules, now_ms)?)
                }
                SubscriptionOp::Adopt(id, places) => {
                    (Answer::Joined, stream.adopt(version, *id, places, now_ms)?)
                }
            };
            Ok((self.submit(admission, cell.generation, stream, changes), answer))
        })?;
        cell.ring_all();
        cell.note_left_over();
        Ok((ticket, answer))
    }

    async fn seal_op(
        &self,
        header: &OpHeader,
        seal: &Seal,
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(header).await?;
        let admission = self.admit(WriteClass::Reserve, ROW_BYTES)?;
        let ticket = cell.decide(|stream| {
            let changes = stream.close(seal.clone());
            self.submit(admission, cell.generation, stream, changes)
        });
        cell.ring_all();
        Ok((ticket, Answer::Sealed))
    }

    async fn census(&self, header: &OpHeader) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(header).await?;
        let count = cell.decide(|stream| stream.count());
        Ok((self.parts.store.barrier(), Answer::Counted(count)))
    }
}
