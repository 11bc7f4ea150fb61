//! The dispatcher, which delivers messages to consumers.
//!
//! Majority leases make it safe for any replica to dispatch, but normally only one does. The
//! dispatcher picks messages from the head of its local replica, decrypts them and requests leases.
//! It releases the messages that it fails to lease or deliver.

pub mod carried_acks;
pub(crate) mod grant;
pub(crate) mod keyed;
pub(crate) mod rejected_grants;
pub mod wait;

use super::Operations;
use super::receive::carried_acks::CarriedAcks;
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::stream_cell::{Side, StreamCell};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::limits::COMPARE_INTERVAL;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::failure::LastError;
use tertulia_protocol::lease::DeadLetterRecord;
use tertulia_protocol::message::envelope::{Content, Header};
use tertulia_protocol::op::{LeaseVote, ReplicaError, SettleAction, SettleItem};
use tertulia_protocol::stream::{PickedMessage, Position};
use tokio::time::Instant;

/// Maximum number of attempts for a receive that keeps losing its candidates to other requests.
const CONTENDED_ATTEMPTS_MAX: u32 = 12;
/// Initial and maximum backoff between those attempts. It is jittered and doubles each time.
const BACKOFF_MS: u64 = 4;
const BACKOFF_MAX_MS: u64 = 128;

/// A leased message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivery {
    /// The unencrypted header.
    pub header: Header,
    pub content: Content,
    pub lease: Lease,
    /// The timestamp that orders the message within its group [F41].
    pub order_hlc: Hlc,
    /// When and why the message was dead-lettered, if it is dead.
    pub dead_letter: Option<DeadLetterRecord>,
    /// The most recent failure, if the message is dead.
    pub last_error: Option<LastError>,
    /// Whether the dispatcher knows that the message may have crashed a consumer [R61].
    pub is_suspect: bool,
}

/// Returns [`Delivery::order_hlc`]. Only a keyed message can have more than one timestamp.
pub(super) fn order_hlc(cell: &StreamCell, header: &Header) -> Hlc {
    let keyed = header.dot.key().and(header.group);
    keyed.and_then(|_| cell.decide(|state| state.order_hlc(header.dot))).unwrap_or(header.hlc)
}

/// The parameters of a receive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReceiveOptions {
    pub reader: SubscriptionId,
    /// Name of the requesting user.
    pub holder: String,
    /// The id of a request that the client may repeat. If `None`, a random id is
    /// generated [F9, F26].
    pub requester: Option<RequesterId>,
    /// Whether to receive dead messages instead of ready ones.
    pub from_dead: bool,
    /// Maximum number of messages.
    pub max: usize,
    /// Maximum number of consecutive messages of one group, if the reader enforces group order.
    pub max_per_group: usize,
    /// Maximum total size. The first message is returned even if it is larger.
    pub bytes_max: usize,
    /// Duration of the leases.
    pub duration_ms: u64,
    /// Maximum number of the reader's messages that may be leased concurrently.
    pub in_flight_max: usize,
    /// Retention period of the messages.
    pub retention_ms: u64,
}

impl ReceiveOptions {
    /// Returns whether the receive is for ready or for dead messages.
    pub fn side(&self) -> Side {
        if self.from_dead { Side::Dead } else { Side::Ready }
    }
}

/// A granted lease, from the holder's point of view.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// Position of the leased message.
    pub position: Position,
    /// The request that holds the lease.
    pub requester: RequesterId,
    /// The fencing token.
    pub counter: u64,
    pub receive_count: u32,
    pub failure_count: u32,
    /// When the message was first leased to a consumer, in ms on the cluster clock.
    pub first_received_ms: u64,
    /// Start of the lease on `CLOCK_BOOTTIME`, read before the first request was sent [R20].
    pub started_ms: u64,
    pub duration_ms: u64,
}

impl Lease {
    /// Returns whether the holder can still rely on the lease at the given `CLOCK_BOOTTIME`.
    pub fn is_active_at(&self, boottime_ms: u64) -> bool {
        boottime_ms.saturating_sub(self.started_ms) < self.duration_ms
    }

    /// Takes the message's history from a vote, and returns whether the vote is a grant. The
    /// highest counts and the earliest time win, because a replica may have missed leases [F9].
    pub(super) fn merge_vote(&mut self, vote: LeaseVote) -> bool {
        let LeaseVote::Granted { receive_count, failure_count, first_received_ms } = vote else {
            return false;
        };
        self.receive_count = self.receive_count.max(receive_count);
        self.failure_count = self.failure_count.max(failure_count);
        self.first_received_ms = earliest(self.first_received_ms, first_received_ms);
        true
    }

    /// Builds a settlement for this lease.
    pub fn to_settle_item(&self, action: SettleAction) -> SettleItem {
        let Self { position, requester, counter, receive_count, failure_count, .. } = *self;
        SettleItem { position, requester, counter, receive_count, failure_count, action }
    }
}

/// Returns the earlier of two first receive times, of which 0 means unknown.
pub(super) fn earliest(a_ms: u64, b_ms: u64) -> u64 {
    if a_ms == 0 || b_ms == 0 { a_ms.max(b_ms) } else { a_ms.min(b_ms) }
}

/// The reason a receive failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReceiveError {
    /// The request was rejected before any write.
    Rejected(ReplicaError),
    /// No majority responded.
    NoQuorum,
    /// Other requests repeatedly leased all candidates first. More messages may be available.
    Contended,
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

/// Returns the earliest start of a sync that can confirm an empty result. At a limit, every new
/// message wakes a receive that cannot take it, so such receives share a recent sync. The limit of a
/// group says nothing about the other groups.
fn oldest_sync(limit: Option<Limit>, checked_at: Instant) -> Instant {
    let is_at_limit = matches!(limit, Some(Limit::InFlight | Limit::Rate));
    checked_at.checked_sub(COMPARE_INTERVAL).filter(|_| is_at_limit).unwrap_or(checked_at)
}

/// Messages picked for delivery. On drop, those that were not granted return to the queue.
pub(crate) struct PickedBatch {
    pub(crate) cell: Arc<StreamCell>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) reader: SubscriptionId,
    pub(crate) side: Side,
    pub(crate) messages: Vec<PickedMessage>,
}

impl Drop for PickedBatch {
    fn drop(&mut self) {
        if self.messages.is_empty() {
            return;
        }
        let now_ms = self.operations.replica.service_clock().now_ms();
        let messages = std::mem::take(&mut self.messages);
        let count = messages.len();
        let keep_payload = self.operations.replica.can_cache_payloads();
        let reader = self.reader;
        self.cell.try_decide(|stream| {
            for (position, payload) in messages {
                stream.unpick(reader, position, payload.filter(|_| keep_payload), now_ms);
            }
        });
        self.cell.notify(reader, self.side, count);
    }
}

/// Leased messages on their way to the client. On drop, the leases are withdrawn unless the
/// deliveries were taken.
pub struct LeasedBatch {
    pub(crate) operations: Arc<Operations>,
    pub(crate) stream: StreamRef,
    pub(crate) reader: SubscriptionId,
    /// The leased messages in dispatch order.
    pub deliveries: Vec<Delivery>,
    /// Whether the response to an earlier attempt may have delivered the messages already. If so,
    /// they are not withdrawn on drop.
    pub(crate) is_repeat: bool,
}

impl LeasedBatch {
    /// Takes the messages for delivery to the client. Their leases stay active.
    pub fn into_deliveries(mut self) -> Vec<Delivery> {
        std::mem::take(&mut self.deliveries)
    }

    /// Removes and returns the messages that would overtake an older one of their group [F50].
    /// Groups with a redelivery move behind the others, like redeliveries in an unordered queue.
    pub(super) fn take_out_of_order(&mut self, cell: &StreamCell) -> Vec<Delivery> {
        let positions: Vec<Position> = self.deliveries.iter().map(|it| it.lease.position).collect();
        let gapless = cell.decide(|state| state.select_gapless(self.reader, &positions));
        let redelivered = self.deliveries.iter().filter(|it| it.lease.receive_count > 1);
        let groups: Vec<_> = redelivered.filter_map(|it| it.header.group).collect();
        self.deliveries.sort_by_key(|it| it.header.group.is_some_and(|it| groups.contains(&it)));
        self.deliveries.extract_if(.., |it| !gapless.contains(&it.lease.position)).collect()
    }

    /// Splits off the first `count` messages, or all if there are fewer, for another client.
    pub(super) fn split_off(&mut self, count: usize) -> Self {
        let deliveries = self.deliveries.drain(..count.min(self.deliveries.len())).collect();
        Self {
            operations: self.operations.clone(),
            stream: self.stream.clone(),
            deliveries,
            ..*self
        }
    }
}

impl Drop for LeasedBatch {
    fn drop(&mut self) {
        if self.is_repeat {
            return;
        }
        let leases = self.deliveries.iter().map(|d| d.lease).collect();
        self.operations.withdraw(&self.stream, self.reader, leases);
    }
}

impl Operations {
    /// Runs [`Self::ack_and_receive`] without coalescing.
    pub(super) async fn receive_unbatched(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
        acks: &mut CarriedAcks,
    ) -> Result<LeasedBatch, ReceiveError> {
        let current = self.coordinator.with_current_view(stream);
        let stream = &*current;
        self.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.coordinator.route_to_dispatcher(stream) {
            if let Some(received) = self.forward_receive(nodes, stream, options, acks).await {
                return received;
            }
            if !self.coordinator.is_replica(stream) {
                return Err(ReceiveError::NoQuorum);
            }
        }
        let requester = self.requester_id(options);
        let received = self.ack_and_receive_local(stream, options, requester, acks).await;
        // If the receive found that the local replica is corrupt, forward it to another replica.
        if received.is_err()
            && !self.replica.is_healthy(stream.generation)
            && let Route::Remote(nodes) = self.coordinator.route_to_dispatcher(stream)
        {
            return self.forward_receive(nodes, stream, options, acks).await.unwrap_or(received);
        }
        received
    }

    /// Returns the id for one attempt of a receive [F9]. All attempts with the same idempotency key
    /// share part of the id.
    pub(crate) fn requester_id(&self, options: &ReceiveOptions) -> RequesterId {
        match options.requester {
            Some(request) => request.new_attempt(self.coordinator.rng()),
            None => RequesterId::random(self.coordinator.rng()),
        }
    }

    pub(super) async fn receive_local(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
        requester: RequesterId,
    ) -> Result<LeasedBatch, ReceiveError> {
        let started_ms = self.coordinator.clock().boottime_ms();
        let replica = &self.replica;
        replica.check_member().map_err(ReceiveError::Rejected)?;
        let cell = replica.cell(stream.generation).await.map_err(ReceiveError::Rejected)?;
        let keyed = options.requester.filter(|_| rule_on(Rule::KeyedReceivesAreSerialized));
        let keyed = keyed.map(|request| cell.keyed_receives.join(request));
        // Otherwise two attempts could both find that the request holds no leases [F43].
        let _guard = match &keyed {
            Some(keyed) => {
                let locking = keyed.attempt_lock.lock();
                let locked = tokio::time::timeout(stream.deadline.remaining(), locking).await;
                Some(locked.map_err(|_| ReceiveError::Contended)?)
            }
            None => None,
        };
        let mut batch =
            self.lease_available(&cell, stream, options, (requester, started_ms)).await?;
        self.add_delivery_reasons(&cell, &mut batch).await;
        Ok(batch)
    }

    /// Picks and leases messages. `attempt` is the id and the start time of this attempt.
    ///
    /// A majority grants leases to a keyed request only if it holds none yet [R62]. The leases of
    /// an earlier attempt are therefore looked up only if this one gets no messages [F26].
    async fn lease_available(
        self: &Arc<Self>,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        options: &ReceiveOptions,
        attempt: (RequesterId, u64),
    ) -> Result<LeasedBatch, ReceiveError> {
        let mut checked_at = Instant::now();
        let mut is_confirmed = false;
        let mut lost_attempts = 0;
        if options.max == 0 {
            // Delivery is paused, so skip the search.
            let resumed = Box::pin(self.resume_receive(cell, stream, options, attempt)).await?;
            return Ok(resumed.unwrap_or_else(|| self.empty_batch(stream, options)));
        }
        loop {
            if stream.deadline.remaining().is_zero() {
                return Err(ReceiveError::NoQuorum);
            }
            let current = self.coordinator.with_current_view(stream);
            let stream = &*current;
            let resume = || Box::pin(self.resume_receive(cell, stream, options, attempt));
            let picked = self.pick(cell, stream, options).await?;
            let has_picked = !picked.messages.is_empty();
            let decrypted = self.decrypt_batch(picked, stream, options).await;
            let is_stuck = decrypted.is_stuck;
            if !decrypted.messages.is_empty() {
                let batch = self.grant(decrypted, stream, options, attempt).await?;
                if !batch.deliveries.is_empty() {
                    return Ok(batch);
                }
                // Back off, because other replicas have newer state for these messages or other
                // receives are competing for them [R25, F27].
                lost_attempts += 1;
                if lost_attempts == CONTENDED_ATTEMPTS_MAX {
                    return Err(ReceiveError::Contended);
                }
                let backoff_ms = (BACKOFF_MS << lost_attempts).min(BACKOFF_MAX_MS);
                let jitter = self.coordinator.rng().below(backoff_ms);
                tokio::time::sleep(Duration::from_millis(jitter)).await;
                // The competitor may be another attempt of this request [R62].
                if let Some(batch) = resume().await? {
                    return Ok(batch);
                }
                is_confirmed = false;
                checked_at = Instant::now();
            } else if !has_picked {
                if !is_confirmed && let Some(batch) = resume().await? {
                    return Ok(batch);
                }
                // Sync with a quorum before returning an empty result, so that a message stored on
                // a majority cannot be missed [R26].
                let limit = self.reached_limit(cell, options);
                if is_confirmed || !rule_on(Rule::EmptyRequiresMajority) {
                    limit.into_iter().for_each(Limit::record);
                    return Ok(self.empty_batch(stream, options));
                }
                if !self.repairer.sync_with_quorum(stream, oldest_sync(limit, checked_at)).await {
                    return Err(ReceiveError::NoQuorum);
                }
                is_confirmed = true;
            } else if is_stuck {
                // The disk is failing, and an immediate retry would pick the same messages.
                return Err(ReceiveError::Rejected(ReplicaError::Overloaded));
            }
            // Otherwise all picked messages had expired, and there may be more behind them.
        }
    }

    fn reached_limit(&self, cell: &StreamCell, options: &ReceiveOptions) -> Option<Limit> {
        let reader = options.reader;
        let now_ms = self.replica.service_clock().now_ms();
        cell.decide(|state| {
            if state.in_flight(reader) >= options.in_flight_max {
                Some(Limit::InFlight)
            } else if options.from_dead || state.counts(reader).ready == 0 {
                None
            } else if state.rate_allowance(reader, now_ms) == 0 {
                Some(Limit::Rate)
            } else {
                state.is_group_limited(reader).then_some(Limit::Group)
            }
        })
    }

    pub(super) fn empty_batch(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> LeasedBatch {
        let operations = self.clone();
        let stream = stream.clone();
        let reader = options.reader;
        LeasedBatch { operations, stream, reader, deliveries: Vec::new(), is_repeat: false }
    }

    async fn pick(
        self: &Arc<Self>,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> Result<PickedBatch, ReceiveError> {
        let reader = options.reader;
        let side = options.side();
        let try_pick = |may_dead_letter: bool| {
            self.replica.decide(cell, reader, |state, now_ms| {
                if may_dead_letter && state.has_deferred_dead_letters(reader) {
                    return None;
                }
                let capacity = options.in_flight_max.saturating_sub(state.in_flight(reader));
                let max = options.max.min(capacity);
                if side == Side::Dead {
                    return Some((state.pick_dead_letters(reader, max), false));
                }
                let max = max.min(state.rate_allowance(reader, now_ms));
                let messages = state.pick_batches(reader, max, options.max_per_group, now_ms);
                let needs_refill =
                    max > 0 && messages.is_empty() && state.refill_after(reader).is_some();
                Some((messages, needs_refill))
            })
        };
        let mut may_dead_letter = true;
        loop {
            let Some((messages, needs_refill)) = try_pick(may_dead_letter) else {
                // Do this before picking, because it unblocks the groups of those messages.
                Box::pin(self.dead_letter_for_receive(cell, stream, reader)).await;
                may_dead_letter = false;
                continue;
            };
            let cell = cell.clone();
            let operations = self.clone();
            if !needs_refill {
                return Ok(PickedBatch { cell, operations, reader, side, messages });
            }
            self.refill(&cell, stream, reader).await.map_err(ReceiveError::Rejected)?;
        }
    }
}
