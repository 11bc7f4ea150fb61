//! Sends: assigns message ids, encrypts the messages and stores them on a majority.
//!
//! A send takes these steps, which appear below in the same order:
//!
//! 1. `send` picks the replica that runs it, and forwards it if that is another node.
//! 2. `admit` throttles it. If it is small, it waits for the next round, in a batch with the other
//!    sends of its stream. See `quorum::rounds`.
//! 3. `commit_part` runs the next two steps for a whole batch, or for as much of it as it can.
//!    `batches` stores the rest.
//! 4. `write_locally` assigns the ids, encrypts the messages and submits them to the local replica.
//! 5. `replicate` passes them to the other replicas. `reach_majority` repeats `count_votes` if the
//!    layout changes.

mod batches;
mod copies;
mod failover;
mod filters;
mod ids;
mod keyed;
mod memory;
pub mod throttling;
mod votes;

use super::pacing::{LARGE_WRITE_ROWS, Pacer, Turn};
use super::{Context, PerMessage};
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::rounds::Destination;
use crate::quorum::rounds::batch::{Combine, EarlyOutcomes, PendingRequests, Waiting};
use crate::quorum::routing::Route;
use crate::replica::routes::Routes;
use crate::replica::rows::ROW_BYTES;
use crate::replica::settings;
use crate::replica::store::{Assignment, IdSource, LocalWrite};
use crate::replica::stream_cell::StreamCell;
use crate::replica::votes::Vote;
use futures_util::future::{BoxFuture, join_all};
use ids::SendIdBudget;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::clock::Clock as _;
use tertulia_base::env::run_cpu_bound;
use tertulia_base::ids::{NodeId, SubscriptionId, UserId};
use tertulia_base::limits::FAN_OUT_ROWS_MAX;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::shares::HolderLocks;
use tertulia_protocol::admission::AtLimit;
use tertulia_protocol::crdt::dot::DedupWindow;
use tertulia_protocol::message::envelope::{ClearFields, Content, Envelope, Header, Original};
use tertulia_protocol::message::format::Format;
use tertulia_protocol::op::{ReplicaError, Request, Response, StoreOp, StoreVote};
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::stream::StreamKind;
use tertulia_security::encryption::{encrypt_envelope, group_hash, send_mac};
use tertulia_store::{Ticket, WriteClass};
use throttling::SaturationProbe;
use tokio::sync::{Mutex, MutexGuard, Notify, oneshot};
use votes::StoreVotes;

pub use super::wire::send::{Dedup, NewMessage, Sender, StoreOutcome};

/// Maximum number of times that filters are evaluated when the subscriptions keep changing.
const FILTER_ATTEMPTS_MAX: usize = 64;
/// Backoff schedule for a send that waits for the first reading of another member's clock. Members
/// read each other's clocks every second.
const CLOCK_BACKOFF_MS: [u64; 7] = [5, 15, 40, 100, 200, 400, 600];
/// How long `durability=all` waits for the replicas beyond the majority.
const ALL_REPLICAS_TIMEOUT: Duration = Duration::from_secs(5);

/// The arguments of a send other than its messages.
#[derive(Clone, Copy)]
pub(crate) struct SendParams<'a> {
    pub(crate) stream: &'a StreamRef,
    pub(crate) sender: &'a Sender,
    /// Whether to wait for the replicas beyond the majority.
    pub(crate) all_replicas: bool,
}

/// What became of a send.
#[derive(Clone, Debug, Default)]
pub struct Sent {
    /// One outcome per message, in order.
    pub outcomes: Vec<StoreOutcome>,
    /// The node to which the send was first forwarded, if it was.
    pub forwarded_to: Option<NodeId>,
}

/// The messages of one or more sends, which are committed together.
#[derive(Clone, Copy)]
struct Batch<'a> {
    stream: &'a StreamRef,
    messages: &'a [(&'a Sender, &'a NewMessage)],
    all_replicas: bool,
    /// If set, the batch fails with this error unless all of its messages are already stored.
    reject_new: Option<ReplicaError>,
}

/// Stores new messages on a majority of their replicas.
pub struct Sends {
    ctx: Context,
    pacer: Arc<Pacer>,
    send_ids: SendIdBudget,
    /// Held while a publish with many subscribers waits for the disk and is submitted.
    fan_out_lock: Mutex<()>,
    /// Lets each topic owner have at most one publish waiting for `fan_out_lock`.
    owner_locks: HolderLocks<UserId>,
    saturation_probe: OnceLock<SaturationProbe>,
}

impl Sends {
    pub(super) fn new(ctx: &Context, pacer: &Arc<Pacer>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            pacer: pacer.clone(),
            send_ids: SendIdBudget::default(),
            fan_out_lock: Mutex::default(),
            owner_locks: HolderLocks::default(),
            saturation_probe: OnceLock::new(),
        })
    }

    /// Stores messages. A message is [`StoreOutcome::Done`] once it is durable on a majority. With
    /// `all_replicas`, also waits up to 5 s for the remaining replicas, but never fails once a
    /// majority has the message.
    #[boxed]
    pub async fn send(
        self: &Arc<Self>,
        stream: &StreamRef,
        sender: &Sender,
        messages: Vec<NewMessage>,
        all_replicas: bool,
    ) -> Sent {
        let params = SendParams { stream, sender, all_replicas };

        // A retry needs a copy of the messages. Replicas are replaced only at the end of a joint
        // phase, so other sends can do without.
        if self.ctx.coordinator.is_layout_changing(stream) {
            return Box::pin(self.route_across_views(params, messages)).await;
        }
        self.route(params, messages).await
    }

    /// Runs a send on this node or forwards it.
    async fn route(self: &Arc<Self>, params: SendParams<'_>, messages: Vec<NewMessage>) -> Sent {
        let coordinator = &self.ctx.coordinator;
        let stream = params.stream;
        coordinator.preload(stream).await;

        let needs_space = |it: &NewMessage| it.ingress().policy().disk == AtLimit::Reject;
        if messages.iter().any(needs_space) && !coordinator.has_space_for(stream) {
            let outcomes = vec![StoreOutcome::NotStored(ReplicaError::DiskFull); messages.len()];
            return Sent { outcomes, forwarded_to: None };
        }

        let route = if messages.iter().any(NewMessage::needs_dispatcher) {
            coordinator.route_to_dispatcher(stream)
        } else {
            coordinator.route_to_replica(stream)
        };

        let forwarded_to = route.first_node();
        let outcomes = match route {
            Route::Local => self.admit(params, messages).await,
            Route::Remote(nodes) => Box::pin(self.forward_send(nodes, params, messages)).await,
        };
        Sent { outcomes, forwarded_to }
    }

    /// Runs a send on this replica, alone or in a batch with others.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        params: SendParams<'_>,
        messages: Vec<NewMessage>,
    ) -> Vec<StoreOutcome> {
        let SendParams { stream, sender, all_replicas } = params;
        let count = messages.len();

        if !self.accepts_send_ids(stream, &messages) {
            return vec![StoreOutcome::NotStored(ReplicaError::TooManyKeys); count];
        }
        if self.ctx.coordinator.has_peer_low_on_memory(stream)
            && self.do_peers_lack_memory(stream, &messages).await
        {
            return vec![StoreOutcome::NotStored(ReplicaError::MemoryLimit); count];
        }
        self.throttle(stream, &messages).await;

        let send = CombinedSend {
            sends: self.clone(),
            stream: stream.clone(),
            sender: sender.clone(),
            messages,
        };

        // A tick that is out of time would fail all sends that it is combined with.
        let has_tick = send.messages.iter().any(|it| matches!(it.dedup, Some(Dedup::Tick(_))));
        if all_replicas || has_tick || !send.is_small() {
            // Boxed so that this large future does not increase the size of every send's future.
            return Box::pin(self.commit_alone(params, &send.messages)).await;
        }

        let outcomes = self.ctx.coordinator.rounds().submit(Destination::replicas_of(stream), send);
        outcomes.await.unwrap_or_else(|| vec![StoreOutcome::Unknown; count])
    }

    /// Stores as many of the first messages as fit in one decision on the local replica, replicates
    /// them, and returns their outcomes.
    ///
    /// # Errors
    /// Fails if the local replica accepts none of the messages.
    async fn commit_part(
        &self,
        batch: Batch<'_>,
        on_early: &mut EarlyOutcomes<'_, StoreOutcome>,
    ) -> Result<Vec<StoreOutcome>, ReplicaError> {
        let Batch { stream, messages, all_replicas, .. } = batch;
        if !self.ctx.coordinator.clock().is_synchronized() {
            Box::pin(self.await_cluster_time(stream)).await?;
        }

        for _ in 0..FILTER_ATTEMPTS_MAX {
            // The layout may have changed while the send was queued.
            let stream = &*self.ctx.coordinator.with_current_view(stream);
            match self.write_locally(Batch { stream, ..batch }).await {
                // The subscriptions have changed, so evaluate the filters again.
                Err(ReplicaError::StaleSubscriptions) => {}
                Err(ReplicaError::ViewChanged)
                    if self.ctx.coordinator.has_record(stream.generation) => {}
                Err(error) => return Err(error),
                Ok((mut write, _turn)) => {
                    // A message that ignores mismatches is a duplicate of whichever message holds
                    // its key, so treat the contents as equal.
                    for (vote, (_, message)) in write.votes.iter_mut().zip(messages) {
                        if let StoreVote::KeyInUse { is_same_content, .. } = vote {
                            *is_same_content |= message.ignores_mismatch;
                        }
                    }
                    let mut outcomes = self.replicate(stream, write, all_replicas, on_early).await;
                    self.set_matched_counts_of_duplicates(stream, &mut outcomes);
                    return Ok(outcomes);
                }
            }
        }
        Err(ReplicaError::StaleSubscriptions)
    }

    /// Waits until this node has read another member's clock, unless it is the stream's only
    /// replica. A message with a wrong timestamp would be stored locally, and its retry would get a
    /// different deduplication window (SendsRequireClusterTime).
    async fn await_cluster_time(&self, stream: &StreamRef) -> Result<(), ReplicaError> {
        let is_sole_replica = is_quorum(&stream.view, &BTreeSet::from([self.ctx.replica.node()]));
        if is_sole_replica || !rule_on(Rule::SendsRequireClusterTime) {
            return Ok(());
        }
        for backoff in CLOCK_BACKOFF_MS.map(Duration::from_millis) {
            tokio::time::sleep(backoff.min(stream.deadline.remaining())).await;
            if self.ctx.coordinator.clock().is_synchronized() {
                return Ok(());
            }
        }
        Err(ReplicaError::Behind)
    }

    /// Sets each duplicate's `matched` to the number of subscriptions that received the first
    /// publish. The duplicate itself is not delivered.
    fn set_matched_counts_of_duplicates(&self, stream: &StreamRef, outcomes: &mut [StoreOutcome]) {
        for outcome in outcomes {
            if let StoreOutcome::Done { id, is_duplicate: true, matched, .. } = outcome
                && let Some(cell) = self.ctx.replica.loaded_cell(stream.generation)
            {
                *matched =
                    cell.decide(|state| state.keys().matched_count(id.dot())).unwrap_or(*matched);
            }
        }
    }

    /// Waits until the earlier publishes with many subscribers are on disk. Their rows are far larger
    /// than the requests that their clients are charged for, and would fill the write queue.
    async fn await_fan_out_turn(
        &self,
        stream: &StreamRef,
    ) -> Result<MutexGuard<'_, ()>, ReplicaError> {
        let owner = settings::owner(self.ctx.replica.catalog(), stream.generation);
        let turn = async {
            let _owner_guard = self.owner_locks.get(owner).lock_owned().await;
            let guard = self.fan_out_lock.lock().await;
            self.ctx.replica.store().barrier().await.map_err(|_| ReplicaError::Stopping)?;
            Ok(guard)
        };
        let result = tokio::time::timeout(stream.deadline.remaining(), turn).await;
        result.unwrap_or(Err(ReplicaError::Overloaded))
    }

    /// Builds the envelopes and submits them to the local replica, without waiting for the disk.
    /// Leaves out the messages beyond [`Self::part_rows_max`], and those that `Replica::originate`
    /// does. A paced write must keep its turn until it is replicated.
    async fn write_locally(
        &self,
        Batch { stream, messages: entries, reject_new, .. }: Batch<'_>,
    ) -> Result<(LocalWrite, Option<Turn>), ReplicaError> {
        let replica = &self.ctx.replica;
        let messages: Vec<&NewMessage> = entries.iter().map(|(_, message)| *message).collect();
        let cell = replica.cell(stream.generation).await?;
        let is_topic =
            replica.bounds(stream.generation).is_some_and(|(kind, _)| kind == StreamKind::Topic);
        let needs_latest_set = messages.iter().any(|message| message.dedup.is_some())
            && rule_on(Rule::KeyedPublishSeesAllReaders);
        if is_topic
            && (needs_latest_set || self.ctx.coordinator.is_layout_changing(stream))
            && !self.confirm_subscriptions(stream, &cell).await
        {
            return Err(ReplicaError::Overloaded);
        }

        let (set_version, matched) = if is_topic {
            let routes = self.routes(stream, &cell).await?;
            let rows_max = self.part_rows_max(stream, &routes, messages.len());
            (routes.subscriptions().version, match_readers(&routes, &messages, rows_max).await)
        } else {
            (0, vec![Vec::new(); messages.len()])
        };
        let messages = &messages[..matched.len()];

        let rows: usize = matched.iter().map(Vec::len).sum();
        let turn = match self.choose_pace(stream, messages, rows) {
            Some((owner, pace)) => Some(self.pacer.take_turn(owner, stream.deadline, pace).await?),
            None => None,
        };
        let _fan_out_turn = match rows > FAN_OUT_ROWS_MAX / 4 {
            true => Some(Box::pin(self.await_fan_out_turn(stream)).await?),
            false => None,
        };

        // A large write continues in a task of its own, so that it does not hold up its round.
        if rows >= LARGE_WRITE_ROWS {
            tokio::task::yield_now().await;
        }

        let bytes = messages.iter().map(|it| it.content.memory_size() + ROW_BYTES).sum();
        let mac =
            |(sender, message): &(&Sender, &NewMessage)| self.content_mac(stream, sender, message);
        let macs: PerMessage<[u8; 32]> =
            run_cpu_bound(bytes, || entries[..messages.len()].iter().map(mac).collect());

        let id_source = |i: usize| {
            let is_routed = !is_topic || !matched[i].is_empty();
            (
                self.choose_id_source(&cell, messages[i], macs[i], is_routed),
                messages[i].content.group.is_some(),
            )
        };
        let id_sources: PerMessage<_> = (0..messages.len()).map(id_source).collect();

        let write = run_cpu_bound(bytes, || {
            replica.originate(&cell, stream.header(), &id_sources, reject_new, |i, assigned| {
                let (sender, message) = entries[i];
                let (header, original) = build_header(stream, sender, message, macs[i], assigned);
                // See `Header::has_explicit_delay`.
                let waited_ms = u64::from(is_topic && message.declines_delay());
                let header =
                    Header { matched: matched[i].clone(), set_version, waited_ms, ..header };
                self.encrypt_message(stream, header, original, &message.content)
            })
        })?;
        Ok((write, turn))
    }

    /// Only a keyed message is compared with other sends, so the others get random bytes, which cost
    /// less than a hash.
    fn content_mac(&self, stream: &StreamRef, sender: &Sender, message: &NewMessage) -> [u8; 32] {
        if message.dedup.is_none() {
            return self.ctx.coordinator.rng().bytes();
        }

        let plaintext = message.content.to_bytes();
        let content = message.content.dedup_bytes(&plaintext);
        send_mac(&stream.key, content, sender.id, &message.requested_times)
    }

    /// Chooses how a message gets its id. A publish that matches no subscription does not occupy
    /// its deduplication key, because a retry may match a subscription.
    fn choose_id_source(
        &self,
        cell: &StreamCell,
        message: &NewMessage,
        content_mac: [u8; 32],
        is_routed: bool,
    ) -> IdSource {
        let is_taken = |key| {
            let now = DedupWindow::new(key, self.ctx.coordinator.clock().wall_ms(), 1);
            cell.decide(|state| state.keys().is_taken(now))
        };
        match message.dedup {
            Some(Dedup::Key(key)) if is_routed || is_taken(key) => {
                IdSource::Keyed(key, content_mac)
            }
            Some(Dedup::Generated(window)) if is_routed || is_taken(window.key) => {
                IdSource::Generated(window, content_mac)
            }
            Some(Dedup::Tick(window)) if is_routed || is_taken(window.key) => {
                IdSource::Tick(window, content_mac)
            }
            Some(Dedup::Copy(id, _)) if is_routed => IdSource::Explicit(id),
            _ => IdSource::Sequenced,
        }
    }

    /// Encrypts a message into an envelope. `original` is set if the message is a keyed copy.
    pub(crate) fn encrypt_message(
        &self,
        stream: &StreamRef,
        header: Header,
        original: Option<Arc<Original>>,
        content: &Content,
    ) -> Arc<Envelope> {
        let format = Format::for_level(self.ctx.replica.store().format().current());
        let fields = ClearFields { format, header, original };
        let rng = self.ctx.coordinator.rng();
        Arc::new(encrypt_envelope(&stream.key, stream.generation, fields, content, rng))
    }

    /// Replicates the messages that the local replica has accepted.
    async fn replicate(
        &self,
        stream: &StreamRef,
        write: LocalWrite,
        all_replicas: bool,
        on_early: &mut EarlyOutcomes<'_, StoreOutcome>,
    ) -> Vec<StoreOutcome> {
        if write.op.envelopes.iter().any(|it| it.header.dedup.is_some()) {
            // Boxed so that this large future does not increase the size of every send's future.
            return Box::pin(self.replicate_keyed(stream, write, all_replicas, on_early)).await;
        }
        let LocalWrite { op, votes, ticket } = write;
        self.reach_majority(stream, op, &votes, Some(ticket), all_replicas, on_early).await
    }

    /// Sends a store request to the replicas and counts their votes. `ticket` is set if the local
    /// replica has cast `local_votes` already. If the layout changes, the request is sent to all
    /// replicas again, because votes from different views must never be combined
    /// (VotesBelongToOneView).
    async fn reach_majority(
        &self,
        stream: &StreamRef,
        op: StoreOp,
        local_votes: &[StoreVote],
        ticket: Option<Ticket>,
        all_replicas: bool,
        on_early: &mut EarlyOutcomes<'_, StoreOutcome>,
    ) -> Vec<StoreOutcome> {
        let request = Arc::new(Request::Store(op));
        let Request::Store(op) = &*request else { return Vec::new() };
        let call =
            |request| QuorumRequest { needs_all: all_replicas, ..QuorumRequest::new(request) };

        let cast = ticket.map(|it| Vote::Accepted(it, Response::Stored(local_votes.to_vec())));
        let votes = StoreVotes::new(&stream.view, &op.envelopes, local_votes);
        let (mut stored, mut is_stale) =
            self.count_votes(stream, call(request.clone()), cast, votes, on_early).await;

        let mut stream = Cow::Borrowed(stream);
        let mut retry = self.ctx.coordinator.layout_retry();
        while is_stale && let Some(new_stream) = retry.next_round(&stream).await {
            stream = Cow::Owned(new_stream);
            let request =
                Arc::new(Request::Store(StoreOp { header: stream.header(), ..op.clone() }));
            let votes = StoreVotes::new(&stream.view, &op.envelopes, local_votes);

            // An earlier round may have found a duplicate, so no outcome is reported early (G8).
            let (next, is_still_stale) =
                Box::pin(self.count_votes(&stream, call(request), None, votes, &mut |_| {})).await;
            is_stale = is_still_stale;
            stored =
                stored.into_iter().zip(next).map(|(first, next)| first.followed_by(next)).collect();
        }
        stored
    }

    /// Asks the replicas once. Also returns whether that is worth repeating during a layout change,
    /// because a replica is in a different view or has yet to catch up.
    async fn count_votes(
        &self,
        stream: &StreamRef,
        request: QuorumRequest,
        cast: Option<Vote>,
        mut votes: StoreVotes<'_>,
        on_early: &mut EarlyOutcomes<'_, StoreOutcome>,
    ) -> (Vec<StoreOutcome>, bool) {
        let all_replicas = request.needs_all;
        let last_sequence = || self.ctx.replica.last_sequence(stream.generation);

        let decided = Notify::new();
        let counting = self.ctx.coordinator.broadcast(stream, request, cast, |node, response| {
            votes.record(node, &response, last_sequence);

            let is_final = votes.are_final();
            if is_final && all_replicas {
                decided.notify_one();
            } else if !is_final && votes.may_differ() {
                on_early(&|i| votes.early_outcome(i));
            }
            is_final && (!all_replicas || votes.are_complete())
        });
        let has_view_mismatch = tokio::select! {
            biased;
            has_view_mismatch = counting => has_view_mismatch,
            () = all_replicas_timeout(&decided), if all_replicas => false,
        };

        if votes.max_unallocated > 0 {
            Box::pin(self.skip_sequences(stream, votes.max_unallocated)).await;
        }

        let outcomes = votes.outcomes();
        if votes.lacks_memory && outcomes.contains(&StoreOutcome::Unknown) {
            self.ctx.replica.pause_sends(stream.generation);
        }

        let is_done = outcomes.iter().all(|it| matches!(it, StoreOutcome::Done { .. }));
        (outcomes, (has_view_mismatch || votes.is_catching_up) && !is_done)
    }

    async fn skip_sequences(&self, stream: &StreamRef, max_sequence: u64) {
        tracing::error!(stream = %stream.generation, max_sequence, "a peer reported message sequence numbers that this node never allocated; skipping them");
        metrics::counter!("tertulia_invariant_violations_total", "kind" => "unallocated_sequence")
            .increment(1);
        let replica = &self.ctx.replica;
        let Ok(cell) = replica.cell(stream.generation).await else { return };
        let bytes = ROW_BYTES;
        // If the write fails, the next send detects the problem again.
        let _ = replica
            .apply_repair(&cell, WriteClass::Reserve, bytes, |state, _| {
                ((), state.skip_sequence(max_sequence))
            })
            .await;
    }
}

/// An authorized send, running on a replica.
struct CombinedSend {
    sends: Arc<Sends>,
    stream: StreamRef,
    sender: Sender,
    messages: Vec<NewMessage>,
}

impl CombinedSend {
    /// Stores all sends as one batch. Returns the outcomes of the first messages, and none if this
    /// replica rejects the batch.
    async fn run_together(
        sends: &[Self],
        on_early: &mut EarlyOutcomes<'_, StoreOutcome>,
    ) -> Vec<StoreOutcome> {
        let first = match sends {
            [] => return Vec::new(),
            [only] => return only.sends.commit_alone(only.params(), &only.messages).await,
            [first, ..] => first,
        };

        let mut messages = Vec::with_capacity(sends.len());
        for send in sends {
            messages.extend(send.messages.iter().map(|message| (&send.sender, message)));
        }

        let stream = &first.stream;
        let batch = Batch { stream, messages: &messages, all_replicas: false, reject_new: None };
        first.sends.commit_part(batch, on_early).await.unwrap_or_default()
    }

    /// Stores the messages that a batch left out. The earlier ones have these `outcomes`.
    async fn finish_alone(
        &self,
        outcomes: &[StoreOutcome],
        reply: oneshot::Sender<Vec<StoreOutcome>>,
    ) {
        let finishing =
            self.sends.commit_rest(self.params(), &self.messages, outcomes.to_vec(), false);
        let _ = reply.send(finishing.await);
    }

    fn params(&self) -> SendParams<'_> {
        SendParams { stream: &self.stream, sender: &self.sender, all_replicas: false }
    }
}

impl Combine for CombinedSend {
    type Outcome = Vec<StoreOutcome>;

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        NewMessage::total_size(&self.messages)
    }

    /// Sends with deduplication keys have their own batches, because a replica that has reached its
    /// limit on keys rejects an entire request.
    fn is_like(&self, other: &Self) -> bool {
        let has_keys = |send: &Self| send.messages.iter().any(|message| message.dedup.is_some());
        has_keys(self) == has_keys(other)
    }

    fn timeout_outcome(&self) -> Vec<StoreOutcome> {
        vec![StoreOutcome::NotStored(ReplicaError::Overloaded); self.messages.len()]
    }

    /// Responds to each send as soon as it is stored. Otherwise a send with a disputed key, which
    /// has to wait for all replicas, would delay the whole batch.
    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (sends, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let mut pending =
                PendingRequests::new(sends.iter().map(|send| send.messages.len()).zip(replies));
            let stored =
                Self::run_together(&sends, &mut |outcome_at| pending.respond(outcome_at)).await;
            pending.respond(&|i| stored.get(i).cloned());

            // A single send may have ended the batch early, so the others continue separately.
            let unfinished = pending.into_unanswered().map(|request| {
                let outcomes = stored.get(request.messages.start..).unwrap_or_default();
                sends[request.index].finish_alone(outcomes, request.reply)
            });
            join_all(unfinished).await;
        })
    }
}

/// Returns the matching subscriptions for each message published to a topic.
async fn match_readers(
    routes: &Routes,
    messages: &[&NewMessage],
    rows_max: usize,
) -> Vec<Vec<SubscriptionId>> {
    let contents = messages.iter().map(|message| &message.content).collect();
    let mut matched = routes.match_readers(contents, rows_max).await;
    for (readers, message) in matched.iter_mut().zip(messages) {
        readers.retain(|reader| message.only_subscription.is_none_or(|target| target == *reader));
        if message.requires_route && *readers == [SubscriptionId::HISTORY] {
            readers.clear();
        }
    }
    matched
}

/// Returns the header of a message and, if it is a keyed copy, its original.
fn build_header(
    stream: &StreamRef,
    sender: &Sender,
    message: &NewMessage,
    content_mac: [u8; 32],
    Assignment { position, sent_ms, dedup, first_attempt, purges }: Assignment,
) -> (Header, Option<Arc<Original>>) {
    let header = Header {
        sender_name: sender.name.clone(),
        sent_ms: first_attempt.map_or(sent_ms, |it| it.enqueued_at.wall_ms),
        dedup,
        delay_ms: first_attempt.map_or(message.delay_ms, |it| it.delay_ms),
        ttl_ms: message.ttl_ms,
        group: group_hash(&stream.key, &message.content),
        priority: message.content.priority,
        purges,
        ..Header::new(position, sender.id, content_mac)
    };
    match &message.dedup {
        Some(Dedup::Copy(_, original)) if position.1.key().is_some() => {
            (header, Some(original.clone()))
        }
        _ => (header, None),
    }
}

/// Completes when the wait for all replicas times out, but not before `decided` is notified. As in
/// any send, the majority may take until the operation's deadline.
async fn all_replicas_timeout(decided: &Notify) {
    tokio::time::sleep(ALL_REPLICAS_TIMEOUT).await;
    decided.notified().await;
}
