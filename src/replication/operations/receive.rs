//! Receives: leases messages to consumers.
//!
//! Majority leases make it safe for any replica to deliver messages, but normally only the stream's
//! dispatcher does. A receive takes these steps:
//!
//! 1. `receive` combines it with the receives that wait for the same round, if it is small.
//! 2. `route` forwards it, unless this node is the dispatcher.
//! 3. `dispatch` records the acknowledgments that it carries, while `lease_next` finds its messages.
//! 4. `lease_available` repeats `pick`, `decrypt_batch` and `grant` until a majority has granted
//!    leases, or has confirmed that no message is ready.

mod batch;
pub mod carried_acks;
mod failover;
mod grant;
mod keyed;
mod rejected_grants;
pub mod wait;

use super::disk_reader::Payload;
use super::forward::Forwarded;
use super::settle::internal_leases::InternalLeases;
use super::settle::{Round, SettleOutcome, Settlements};
use super::{Context, PerMessage};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::rounds::Destination;
use crate::quorum::rounds::batch::{Combine, Waiting};
use crate::quorum::routing::Route;
use crate::replica::settings::reader_rules;
use crate::replica::stream_cell::{Side, StreamCell};
use batch::{DecryptedBatch, DecryptedMessage, PickedBatch};
use carried_acks::CarriedAcks;
use failover::final_result;
use futures_util::future::BoxFuture;
use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::backoff::Backoff;
use tertulia_base::boxed;
use tertulia_base::clock::Clock as _;
use tertulia_base::ids::RequesterId;
use tertulia_base::limits::{COMPARE_INTERVAL, INLINE_WORK_BYTES_MAX};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::{ReplicaError, SettleItem};
use tertulia_protocol::stream::{PickedMessage, Position, ReaderMut};
use tokio::time::Instant;

pub use super::wire::receive::{Delivery, Lease, ReceiveError, ReceiveOptions};
pub use batch::LeasedBatch;

/// How many batches a receive joins without getting a share of their messages, before it runs alone.
const UNSERVED_BATCHES_MAX: usize = 3;
/// Maximum number of attempts for a receive that keeps losing its candidates to other requests.
const CONTENDED_ATTEMPTS_MAX: u32 = 12;
/// Initial and maximum backoff between those attempts. It is jittered and doubles each time.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(128));

/// Leases messages to consumers.
pub struct Receives {
    ctx: Context,
    settlements: Arc<Settlements>,
    internal_leases: Arc<InternalLeases>,
}

impl Receives {
    pub(super) fn new(
        ctx: &Context,
        settlements: &Arc<Settlements>,
        internal_leases: &Arc<InternalLeases>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            settlements: settlements.clone(),
            internal_leases: internal_leases.clone(),
        })
    }

    /// Leases the messages that are available now, and records `acks` in the same round. The batch
    /// is empty if there are none.
    ///
    /// # Errors
    /// Returns [`ReceiveError`] if the receive fails. No messages are leased in that case, but the
    /// outcomes in `acks` are valid.
    #[boxed]
    pub async fn receive(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
        acks: &mut CarriedAcks,
    ) -> Result<LeasedBatch, ReceiveError> {
        // The messages of a group must not be distributed among several clients. A keyed receive
        // needs its own grant to find its leases again (KeyedReceivesAreNotMerged).
        let is_keyed = options.requester.is_some() && rule_on(Rule::KeyedReceivesAreNotMerged);
        if options.max_per_group > 1 || is_keyed {
            return Box::pin(self.route(stream, options, acks)).await;
        }

        let mut are_acks_decided = false;
        // A batch may run out of messages before it gets to this receive. Joining the next batch is
        // much cheaper than a round of its own.
        for _ in 0..UNSERVED_BATCHES_MAX {
            let receive = CombinedReceive {
                receives: self.clone(),
                stream: stream.clone(),
                options: options.clone(),
                acks: if are_acks_decided { Vec::new() } else { acks.items.clone() },
            };
            if !receive.is_small() {
                break;
            }

            let destination = if self.ctx.coordinator.is_dispatcher(stream) {
                Destination::replicas_of(stream)
            } else {
                Destination::Receives(stream.generation, options.reader)
            };
            let outcome = self.ctx.coordinator.rounds().submit(destination, receive).await;
            let Some((received, outcomes)) = outcome else {
                acks.record_unknown();
                return Err(ReceiveError::NoQuorum);
            };

            // An acknowledgment in doubt is sent again, so that it keeps its group blocked
            // (AcksPrecedeTheNextLease).
            are_acks_decided |= !outcomes.contains(&SettleOutcome::Unknown);
            acks.record(outcomes);
            if let Some(received) = received {
                return received;
            }
        }

        let acks = if are_acks_decided { &mut CarriedAcks::default() } else { acks };
        Box::pin(self.route(stream, options, acks)).await
    }

    /// Runs a receive on the dispatcher, or on the next replica that can serve it.
    async fn route(
        &self,
        stream: &StreamRef,
        options: &ReceiveOptions,
        acks: &mut CarriedAcks,
    ) -> Result<LeasedBatch, ReceiveError> {
        let mut retry = self.ctx.coordinator.layout_retry();
        let mut stream = self.ctx.coordinator.with_current_view(stream);
        loop {
            let error = match self.route_in_view(&stream, options, acks).await {
                Err(error) if error.may_be_layout_error() => error,
                received => return received,
            };
            // The stream may have a new dispatcher (OperationsFollowTheLayout).
            stream = Cow::Owned(retry.next_route(&stream).await.ok_or(error)?);
        }
    }

    async fn route_in_view(
        &self,
        stream: &StreamRef,
        options: &ReceiveOptions,
        acks: &mut CarriedAcks,
    ) -> Result<LeasedBatch, ReceiveError> {
        self.ctx.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.ctx.coordinator.route_to_dispatcher(stream) {
            match self.forward_receive(nodes, stream, options, acks).await {
                Forwarded::RunLocally => {}
                forwarded => return final_result(forwarded).unwrap_or(Err(ReceiveError::NoQuorum)),
            }
        }
        let requester = self.requester_id(options);
        let received = self.dispatch(stream, options, requester, acks).await;
        // If the receive found that the local replica is corrupt, forward it to another replica.
        if received.is_err()
            && !self.ctx.replica.is_healthy(stream.generation)
            && let Route::Remote(nodes) = self.ctx.coordinator.route_to_dispatcher(stream)
        {
            let forwarded = self.forward_receive(nodes, stream, options, acks).await;
            return final_result(forwarded).unwrap_or(received);
        }
        received
    }

    /// Returns the id for one attempt of a receive (ReceiveAttemptsHaveUniqueIds). All attempts
    /// with the same idempotency key share part of the id.
    fn requester_id(&self, options: &ReceiveOptions) -> RequesterId {
        match options.requester {
            Some(request) => request.new_attempt(self.ctx.coordinator.rng()),
            None => RequesterId::random(self.ctx.coordinator.rng()),
        }
    }

    /// Acknowledges messages and leases the next ones, with this node as the dispatcher.
    pub(crate) async fn dispatch(
        &self,
        stream: &StreamRef,
        options: &ReceiveOptions,
        requester: RequesterId,
        acks: &mut CarriedAcks,
    ) -> Result<LeasedBatch, ReceiveError> {
        let receiving = pin!(self.lease_next(stream, options, requester));
        if acks.items.is_empty() {
            return receiving.await;
        }

        let items = acks.items.clone();
        let on_early = &mut |_: &dyn Fn(_) -> _| {};
        let settling = pin!(self.settlements.settle_round(
            stream,
            options.reader,
            items,
            Round::RecordWithReceive,
            on_early
        ));

        // The first poll records the acknowledgments in this replica, so the receive already sees
        // the messages that they unblock.
        let (outcomes, received) = futures_util::future::join(settling, receiving).await;
        let is_in_doubt = outcomes.contains(&SettleOutcome::Unknown);
        acks.record(outcomes);

        let batch = received?;
        let has_ordered_messages = || {
            let rules = reader_rules(self.ctx.replica.catalog(), stream.generation, options.reader);
            rules.is_ordered() && batch.deliveries.iter().any(|it| it.header.group.is_some())
        };
        if is_in_doubt && has_ordered_messages() && rule_on(Rule::AcksPrecedeTheNextLease) {
            // A message whose acknowledgment missed a majority may be delivered again, so the next
            // one of its group has to wait (AcksPrecedeTheNextLease). Dropping the batch withdraws
            // its leases.
            return Err(ReceiveError::NoQuorum);
        }
        Ok(batch)
    }

    /// Leases messages, after any other attempt with the same idempotency key has finished.
    async fn lease_next(
        &self,
        stream: &StreamRef,
        options: &ReceiveOptions,
        requester: RequesterId,
    ) -> Result<LeasedBatch, ReceiveError> {
        let started_ms = self.ctx.coordinator.clock().boottime_ms();
        let replica = &self.ctx.replica;
        replica.check_member().map_err(ReceiveError::Rejected)?;
        let cell = replica.cell(stream.generation).await.map_err(ReceiveError::Rejected)?;
        let keyed = options.requester.filter(|_| rule_on(Rule::KeyedReceivesAreSerialized));
        let keyed = keyed.map(|request| cell.keyed_receives.join(request));
        // Otherwise two attempts could both find that the request holds no leases
        // (KeyedReceivesAreSerialized).
        let _guard = match &keyed {
            Some(keyed) => {
                let locking = keyed.attempt_lock.lock();
                let locked = tokio::time::timeout(stream.deadline.remaining(), locking).await;
                Some(locked.map_err(|_| ReceiveError::Contended)?)
            }
            None => None,
        };
        let attempt = ReceiveAttempt { id: requester, started_ms };
        let mut batch = self.lease_available(&cell, stream, options, attempt).await?;
        self.add_delivery_reasons(&cell, &mut batch).await;
        Ok(batch)
    }

    /// Picks and leases messages.
    ///
    /// A majority grants leases to a keyed request only if it holds none yet
    /// (OneAttemptHoldsLeases). The leases of an earlier attempt are therefore looked up only if
    /// this one gets no messages (KeyedReceiveIsIdempotent).
    async fn lease_available(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        options: &ReceiveOptions,
        attempt: ReceiveAttempt,
    ) -> Result<LeasedBatch, ReceiveError> {
        let mut checked_at = Instant::now();
        let mut has_synced = false;
        let mut was_interrupted = false;
        let mut lost_attempts = 0;
        let mut retry = self.ctx.coordinator.layout_retry();

        if options.max == 0 {
            // Delivery is paused, so skip the search.
            let resumed = Box::pin(self.resume_receive(cell, stream, options, attempt)).await?;
            return Ok(resumed.unwrap_or_else(|| self.empty_batch(stream, options)));
        }

        loop {
            if stream.deadline.remaining().is_zero() {
                return Err(ReceiveError::NoQuorum);
            }

            let current = self.ctx.coordinator.with_current_view(stream);
            let stream = &*current;
            if !stream.view.contains(self.ctx.replica.node()) {
                return Err(ReceiveError::Rejected(ReplicaError::NotMember));
            }

            let resume = || Box::pin(self.resume_receive(cell, stream, options, attempt));
            let picked = self.pick(cell, stream, options).await?;
            let has_picked = !picked.messages.is_empty();
            let decrypted = self.decrypt_batch(picked, stream, options).await;
            let is_stuck = decrypted.is_stuck;
            if !decrypted.messages.is_empty() {
                let batch = match self.grant(decrypted, stream, options, attempt).await {
                    // The node that forwarded the receive may not know that the layout is changing.
                    Err(error) if error.may_be_layout_error() && stream.deadline.is_forwarded() => {
                        retry.next_route(stream).await.ok_or(error)?;
                        continue;
                    }
                    granted => granted?,
                };
                if !batch.deliveries.is_empty() {
                    return Ok(batch);
                }

                // Back off, because other replicas have newer state for these messages or other
                // receives are competing for them (ReleaseUndeliveredLeases).
                lost_attempts += 1;
                if lost_attempts == CONTENDED_ATTEMPTS_MAX {
                    return Err(ReceiveError::Contended);
                }
                let delay_max = BACKOFF.after(lost_attempts).next_without_jitter();
                tokio::time::sleep(self.ctx.coordinator.rng().duration_below(delay_max)).await;

                // The competitor may be another attempt of this request (OneAttemptHoldsLeases).
                if let Some(batch) = resume().await? {
                    return Ok(batch);
                }
                has_synced = false;
                checked_at = Instant::now();
            } else if !has_picked {
                if !has_synced && let Some(batch) = resume().await? {
                    return Ok(batch);
                }

                // Sync with a quorum before returning an empty result, so that a message stored on
                // a majority cannot be missed (EmptyRequiresMajority).
                let limit = self.reached_limit(cell, options);
                if has_synced || !rule_on(Rule::EmptyRequiresMajority) {
                    limit.into_iter().for_each(Limit::record);
                    return Ok(self.empty_batch(stream, options));
                }

                let sync = Box::pin(
                    self.ctx.repairer.sync_with_quorum(stream, oldest_sync(limit, checked_at)),
                );
                tokio::select! {
                    biased;
                    // Only once, because other receives may keep taking the new messages.
                    () = local_arrival(cell, options), if limit.is_none() && !was_interrupted => {
                        was_interrupted = true;
                    }
                    is_synced = sync => {
                        if !is_synced {
                            return Err(ReceiveError::NoQuorum);
                        }
                        has_synced = true;
                    }
                }
            } else if is_stuck {
                // The disk is failing, and an immediate retry would pick the same messages.
                return Err(ReceiveError::Rejected(ReplicaError::Overloaded));
            }
            // Otherwise all picked messages had expired, and there may be more behind them.
        }
    }

    /// Takes the first available messages from the local replica, hiding them from other receives.
    async fn pick(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> Result<PickedBatch, ReceiveError> {
        let reader = options.reader;
        let side = options.side();
        // Returns `None` if messages must be dead-lettered first.
        let try_pick = |may_dead_letter: bool| {
            self.ctx.replica.decide(cell, reader, |state, now_ms| match state.reader_mut(reader) {
                None => Some((Vec::new(), false)),
                Some(reader) if may_dead_letter && reader.has_deferred_dead_letters() => None,
                Some(reader) => Some(pick_from(reader, options, now_ms)),
            })
        };

        let mut may_dead_letter = true;
        loop {
            let Some((messages, needs_refill)) = try_pick(may_dead_letter) else {
                // Do this before picking, because it unblocks the groups of those messages.
                Box::pin(self.internal_leases.dead_letter_for_receive(cell, stream, reader)).await;
                may_dead_letter = false;
                continue;
            };
            if !needs_refill {
                let replica = self.ctx.replica.clone();
                return Ok(PickedBatch { cell: cell.clone(), replica, reader, side, messages });
            }
            self.ctx
                .disk_reader
                .refill(cell, stream, reader)
                .await
                .map_err(ReceiveError::Rejected)?;
        }
    }

    /// Decrypts the picked messages, reading them from disk if they are not in memory. Corrupt
    /// messages are recorded for repair, and are never delivered or treated as settled
    /// (CorruptIsNotAbsent).
    async fn decrypt_batch(
        &self,
        mut picked: PickedBatch,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> DecryptedBatch {
        let bytes_max = options.bytes_max;
        let count = picked.messages.len();

        let uncached: Vec<Position> =
            picked.messages.iter().filter(|(_, e)| e.is_none()).map(|(p, _)| *p).collect();
        let (payloads, _permit) =
            self.ctx.disk_reader.read_with_permit(stream, uncached, bytes_max).await;
        let mut payloads = payloads.into_iter();

        // A large receive continues in a task of its own, so that it does not hold up its round.
        let cached = picked.messages.iter().filter_map(|(_, payload)| payload.as_ref());
        if cached.map(|it| it.envelope.encoded().len()).sum::<usize>() > INLINE_WORK_BYTES_MAX {
            tokio::task::yield_now().await;
        }

        let with_payload = |(position, cached): PickedMessage| {
            let payload = cached.map(Payload::Found).or_else(|| payloads.next());
            (position, payload.unwrap_or(Payload::Skipped))
        };
        let mut read: Vec<_> = picked.messages.drain(..).map(with_payload).collect();
        let ReceiveOptions { reader, retention_ms, .. } = *options;
        self.ctx.replica.remove_expired(
            &picked.cell,
            reader,
            retention_ms,
            &mut read,
            Payload::found,
        );

        let mut messages = Vec::with_capacity(read.len());
        let mut bytes = 0;
        let mut rest = Vec::new();
        for (position, result) in read {
            let is_full = bytes >= bytes_max && !messages.is_empty();
            match result {
                Payload::Found(payload) if is_full => rest.push((position, Some(payload))),
                Payload::Skipped => rest.push((position, None)),
                Payload::Found(stored) => match stream.decrypt(&stored.envelope) {
                    Some(content) => {
                        bytes += content.memory_size();
                        messages.push(DecryptedMessage { position, content, stored });
                    }
                    None => self.ctx.replica.mark_message_corrupt(&picked.cell, position),
                },
                Payload::Missing => self.ctx.replica.mark_message_corrupt(&picked.cell, position),
            }
        }

        // If the last message exceeds the limit, put it back, unless it is the only one.
        if bytes > bytes_max
            && messages.len() > 1
            && let Some(last) = messages.pop()
        {
            rest.push((last.position, Some(last.stored)));
        }

        // `picked` keeps the messages that were left out, and requeues them when it is dropped. The
        // decrypted ones go into a new batch, which stays with the caller.
        let is_stuck = count > 0 && rest.len() == count;
        picked.messages = rest;
        let unleased = messages.iter().map(|m| (m.position, Some(m.stored.clone()))).collect();
        let kept = PickedBatch {
            cell: picked.cell.clone(),
            replica: self.ctx.replica.clone(),
            reader: options.reader,
            side: options.side(),
            messages: unleased,
        };
        DecryptedBatch { messages, picked: kept, is_stuck }
    }

    /// Adds the last error to the dead messages in a batch of deliveries.
    async fn add_delivery_reasons(&self, cell: &StreamCell, batch: &mut LeasedBatch) {
        let index_if_dead = |(i, d): (usize, &Delivery)| d.dead_letter.map(|_| i);
        let dead: Vec<usize> =
            batch.deliveries.iter().enumerate().filter_map(index_if_dead).collect();
        if dead.is_empty() {
            return;
        }
        let dots = dead.iter().map(|i| batch.deliveries[*i].lease.position.1).collect();
        let errors =
            self.ctx.disk_reader.read_last_errors(cell, &batch.stream, batch.reader, dots).await;
        for (i, error) in dead.into_iter().zip(errors) {
            batch.deliveries[i].last_error = error;
        }
    }

    fn reached_limit(&self, cell: &StreamCell, options: &ReceiveOptions) -> Option<Limit> {
        let now_ms = self.ctx.replica.service_clock().now_ms();
        cell.with_reader_mut(options.reader, |reader| {
            if reader.leases().in_flight() >= options.in_flight_max {
                Some(Limit::InFlight)
            } else if options.from_dead || reader.counts().ready == 0 {
                None
            } else if reader.rate_allowance(now_ms) == 0 {
                Some(Limit::Rate)
            } else {
                reader.is_group_limited().then_some(Limit::Group)
            }
        })
    }

    fn empty_batch(&self, stream: &StreamRef, options: &ReceiveOptions) -> LeasedBatch {
        LeasedBatch {
            settlements: self.settlements.clone(),
            stream: stream.clone(),
            reader: options.reader,
            deliveries: Vec::new(),
            is_repeat: false,
        }
    }
}

/// One attempt of a receive on the dispatcher.
#[derive(Clone, Copy)]
struct ReceiveAttempt {
    /// The id under which the attempt requests leases.
    id: RequesterId,
    /// See [`Lease::started_ms`].
    started_ms: u64,
}

/// A limit that keeps a receive from getting messages.
#[derive(Clone, Copy)]
enum Limit {
    InFlight,
    Rate,
    Group,
}

impl Limit {
    fn record(self) {
        let counter = match self {
            Self::InFlight => metrics::counter!("tertulia_in_flight_limited_total"),
            Self::Rate => metrics::counter!("tertulia_delivery_rate_limited_total"),
            Self::Group => metrics::counter!("tertulia_group_limited_total"),
        };
        counter.increment(1);
    }
}

/// Completes when the local replica has a ready message for a receive.
async fn local_arrival(cell: &StreamCell, options: &ReceiveOptions) {
    let notifier = cell.notifier(options.reader, Side::Ready);
    loop {
        let arrival = notifier.arrival.notified();
        if !options.from_dead && cell.with_reader(options.reader, |it| it.has_ready()) {
            return;
        }
        arrival.await;
    }
}

/// Picks as many messages as the request and the reader's limits allow. Also returns whether the
/// disk must be read first.
fn pick_from(
    mut reader: ReaderMut<'_>,
    options: &ReceiveOptions,
    now_ms: u64,
) -> (Vec<PickedMessage>, bool) {
    let capacity = options.in_flight_max.saturating_sub(reader.leases().in_flight());
    let max = options.max.min(capacity);
    if options.side() == Side::Dead {
        return (reader.pick_dead_letters(max), false);
    }

    let max = max.min(reader.rate_allowance(now_ms));
    let messages = reader.pick_batches(max, options.max_per_group, now_ms);
    let needs_refill = max > 0 && messages.is_empty() && reader.refill_after().is_some();
    (messages, needs_refill)
}

/// Returns the earliest start of a sync that can confirm an empty result. At a limit, every new
/// message wakes a receive that cannot take it, so such receives share a recent sync. The limit of a
/// group says nothing about the other groups.
fn oldest_sync(limit: Option<Limit>, checked_at: Instant) -> Instant {
    let is_at_limit = matches!(limit, Some(Limit::InFlight | Limit::Rate));
    checked_at.checked_sub(COMPARE_INTERVAL).filter(|_| is_at_limit).unwrap_or(checked_at)
}

/// A receive, running on the client's node. Several are merged into one receive, whose messages are
/// then distributed among them.
struct CombinedReceive {
    receives: Arc<Receives>,
    stream: StreamRef,
    options: ReceiveOptions,
    acks: Vec<SettleItem>,
}

impl Combine for CombinedReceive {
    /// The messages, and the outcomes of the acknowledgments. `None` means that the batch got fewer
    /// messages than requested and none was left for this receive. More may be available, so the
    /// receive retries before it returns an empty result (EmptyRequiresMajority).
    type Outcome = (Option<Result<LeasedBatch, ReceiveError>>, PerMessage<SettleOutcome>);

    /// Only the message count may differ, because a lease has a single holder and duration.
    fn is_like(&self, other: &Self) -> bool {
        let ReceiveOptions { max, requester, .. } = self.options;
        self.options == ReceiveOptions { max, requester, ..other.options.clone() }
    }

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        (self.options.max.max(self.acks.len()), 0)
    }

    fn timeout_outcome(&self) -> Self::Outcome {
        (Some(Err(ReceiveError::NoQuorum)), PerMessage::new())
    }

    fn run(mut batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // The first request has the deadline of the batch, even if its client has left.
            let Some(stream) = batch.first().map(|(it, _)| it.stream.clone()) else { return };
            batch.retain(|(_, reply)| !reply.is_closed());
            let Some((Self { receives, options, .. }, _)) = batch.first() else { return };

            // Run one receive for the whole batch.
            let max = batch.iter().map(|(it, _)| it.options.max).sum();
            let acks = batch.iter().flat_map(|(it, _)| it.acks.iter().copied());
            let mut acks = CarriedAcks::new(acks.collect());
            let options = ReceiveOptions { max, ..options.clone() };
            let received = receives.route(&stream, &options, &mut acks).await;
            let is_empty = received.as_ref().is_ok_and(|leased| leased.deliveries.is_empty());
            let mut outcomes = acks.into_outcomes().into_iter();

            // Leases that are not distributed, or not taken by their client, are withdrawn on drop
            // (ReleaseUndeliveredLeases).
            let wanted =
                |(it, reply): &Waiting<Self>| if reply.is_closed() { 0 } else { it.options.max };
            let shares: Vec<_> = match received {
                Ok(leased) => leased.divide(batch.iter().map(wanted)).into_iter().map(Ok).collect(),
                Err(error) => batch.iter().map(|_| Err(error)).collect(),
            };

            for ((receive, reply), share) in batch.into_iter().zip(shares) {
                let outcomes = outcomes.by_ref().take(receive.acks.len()).collect();

                // If the earlier requests took all messages, more may be available. Reply with
                // `None`, so that this request tries again instead of reporting an empty queue.
                let is_unserved =
                    !is_empty && share.as_ref().is_ok_and(|it| it.deliveries.is_empty());
                let _ = reply.send(((!is_unserved).then_some(share), outcomes));
            }
        })
    }
}
