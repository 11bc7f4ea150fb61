//! The dispatcher, which delivers messages to consumers.
//!
//! Majority leases make it safe for any replica to dispatch, but normally only one does. The
//! dispatcher picks messages from the head of its local replica, decrypts them and requests leases.
//! It releases the messages that it fails to lease or deliver.

use super::Operations;
use super::payloads::{DecryptedBatch, DecryptedMessage};
use super::rejected_grants::VoteHints;
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::routing::Route;
use crate::replica::stream_cell::{Side, StreamCell};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::lease::DeadLetterRecord;
use tertulia_protocol::message::envelope::{Content, Header, Reason};
use tertulia_protocol::op::{
    LeaseDot, LeaseOp, LeaseVote, Purpose, ReplicaError, Request, Response, SettleAction,
    SettleItem,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::{PickedMessage, Position};

/// Maximum number of attempts for a receive that keeps losing its candidates to other requests, and
/// the initial and maximum backoff between attempts. The backoff is jittered and doubles each time.
const CONTENDED_ATTEMPTS_MAX: u32 = 12;
const BACKOFF_MS: u64 = 4;
const BACKOFF_MAX_MS: u64 = 128;

/// A leased message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivery {
    /// The unencrypted header.
    pub header: Header,
    pub content: Content,
    pub lease: Lease,
    /// When and why the message was dead-lettered, if it is dead.
    pub dead_letter: Option<DeadLetterRecord>,
    /// The last failure reason, if the message is dead and its consumer gave one.
    pub failure_reason: Option<Reason>,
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
    #[must_use]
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
    /// Start of the lease on `CLOCK_BOOTTIME`, read before the first request was sent [R20].
    pub started_ms: u64,
    pub duration_ms: u64,
}

impl Lease {
    /// Returns whether the holder can still rely on the lease at the given `CLOCK_BOOTTIME`.
    #[must_use]
    pub fn is_active_at(&self, boottime_ms: u64) -> bool {
        boottime_ms.saturating_sub(self.started_ms) < self.duration_ms
    }

    /// Builds a settlement for this lease.
    #[must_use]
    pub fn to_settle_item(&self, action: SettleAction) -> SettleItem {
        let Self { position, requester, counter, receive_count, failure_count, .. } = *self;
        SettleItem { position, requester, counter, receive_count, failure_count, action }
    }
}

/// The reason a receive failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReceiveError {
    /// Too many of the stream's messages are leased.
    InFlightLimit,
    /// The request was rejected before any write.
    Rejected(ReplicaError),
    /// No majority responded.
    NoQuorum,
    /// Other requests repeatedly leased all candidates first. More messages may be available.
    Contended,
}

/// Messages picked for delivery. On drop, those that were not granted return to their positions.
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
        self.cell.decide(|stream| {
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
    #[must_use]
    pub fn into_deliveries(mut self) -> Vec<Delivery> {
        std::mem::take(&mut self.deliveries)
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
    /// Runs [`Self::try_receive`] without coalescing.
    pub(super) async fn receive_unbatched(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> Result<LeasedBatch, ReceiveError> {
        let renewed = self.coordinator.with_current_view(stream);
        let stream = &*renewed;
        self.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.coordinator.route_to_dispatcher(stream) {
            if let Some(received) = self.forward_receive(nodes, stream, options).await {
                return received;
            }
            if !self.coordinator.is_replica(stream) {
                return Err(ReceiveError::NoQuorum);
            }
        }
        let received = self.receive_local(stream, options, self.requester_id(options)).await;
        // If the receive found the local replica corrupt, another replica serves it.
        if received.is_err()
            && !self.replica.is_healthy(stream.generation)
            && let Route::Remote(nodes) = self.coordinator.route_to_dispatcher(stream)
        {
            return self.forward_receive(nodes, stream, options).await.unwrap_or(received);
        }
        received
    }

    /// Returns the id for one attempt of a receive [F9]. All attempts of a keyed request share part
    /// of the id.
    pub(crate) fn requester_id(&self, options: &ReceiveOptions) -> RequesterId {
        match options.requester {
            Some(request) => request.new_attempt(self.coordinator.rng()),
            None => RequesterId::random(self.coordinator.rng()),
        }
    }

    pub(crate) async fn receive_local(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
        requester: RequesterId,
    ) -> Result<LeasedBatch, ReceiveError> {
        let started_ms = self.coordinator.clock().boottime_ms();
        let replica = &self.replica;
        replica.check_member().map_err(ReceiveError::Rejected)?;
        let cell = replica.cell(stream.generation).await.map_err(ReceiveError::Rejected)?;
        if let Some(mut batch) = self.resume_receive(&cell, stream, options, started_ms).await? {
            self.add_delivery_reasons(&cell, &mut batch).await;
            return Ok(batch);
        }
        let mut checked_at = tokio::time::Instant::now();
        let (mut is_confirmed, mut losses) = (false, 0);
        if options.max == 0 {
            // Delivery is paused, so skip the search.
            return Ok(self.empty_batch(stream, options));
        }
        loop {
            if stream.deadline.remaining().is_zero() {
                return Err(ReceiveError::NoQuorum);
            }
            let renewed = self.coordinator.with_current_view(stream);
            let stream = &*renewed;
            let picked = self.pick(&cell, stream, options).await?;
            let has_picked = !picked.messages.is_empty();
            let decrypted = self.decrypt_batch(picked, stream, options).await;
            let is_stuck = decrypted.is_stuck;
            if !decrypted.messages.is_empty() {
                let mut batch =
                    self.grant(decrypted, stream, options, (requester, started_ms)).await?;
                if !batch.deliveries.is_empty() {
                    self.add_delivery_reasons(&cell, &mut batch).await;
                    return Ok(batch);
                }
                // Other replicas have newer state for these messages, or other receives compete for
                // them [R25, F27].
                losses += 1;
                if losses == CONTENDED_ATTEMPTS_MAX {
                    return Err(ReceiveError::Contended);
                }
                let backoff_ms = (BACKOFF_MS << losses).min(BACKOFF_MAX_MS);
                let jitter = self.coordinator.rng().below(backoff_ms);
                tokio::time::sleep(Duration::from_millis(jitter)).await;
                (is_confirmed, checked_at) = (false, tokio::time::Instant::now());
            } else if !has_picked {
                // Return an empty result only after querying enough replicas that a message stored
                // on a majority cannot be missed [R26].
                if is_confirmed || !rule_on(Rule::EmptyRequiresMajority) {
                    return Ok(self.empty_batch(stream, options));
                }
                if !self.repairer.sync_with_read_quorum(stream, checked_at).await {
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

    fn empty_batch(self: &Arc<Self>, stream: &StreamRef, options: &ReceiveOptions) -> LeasedBatch {
        let (operations, stream) = (self.clone(), stream.clone());
        let (reader, deliveries) = (options.reader, Vec::new());
        LeasedBatch { operations, stream, reader, deliveries, is_repeat: false }
    }

    async fn pick(
        self: &Arc<Self>,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> Result<PickedBatch, ReceiveError> {
        let (reader, side) = (options.reader, options.side());
        let try_pick = || {
            self.replica.decide(cell, reader, |state, now_ms| {
                let capacity = options.in_flight_max.saturating_sub(state.in_flight(reader));
                if capacity == 0 {
                    metrics::counter!("tertulia_in_flight_rejected_total").increment(1);
                    return Err(ReceiveError::InFlightLimit);
                }
                let max = options.max.min(capacity);
                if side == Side::Dead {
                    return Ok((state.pick_dead(reader, max), false));
                }
                let messages = state.pick(reader, max, now_ms);
                let needs_refill = messages.is_empty() && state.unread_after(reader).is_some();
                Ok((messages, needs_refill))
            })
        };
        loop {
            let (messages, needs_refill) = try_pick()?;
            let (cell, operations) = (cell.clone(), self.clone());
            if !needs_refill {
                return Ok(PickedBatch { cell, operations, reader, side, messages });
            }
            self.refill(&cell, stream, reader).await.map_err(ReceiveError::Rejected)?;
        }
    }

    async fn grant(
        self: &Arc<Self>,
        mut decrypted: DecryptedBatch,
        stream: &StreamRef,
        options: &ReceiveOptions,
        (requester, started_ms): (RequesterId, u64),
    ) -> Result<LeasedBatch, ReceiveError> {
        let (reader, duration_ms) = (options.reader, options.duration_ms);
        let replica = &self.replica;
        let cell = decrypted.picked.cell.clone();
        let mut op = LeaseOp {
            header: stream.header(),
            reader,
            requester,
            holder: options.holder.clone(),
            purpose: match options.side() {
                Side::Ready => Purpose::Deliver,
                Side::Dead => Purpose::DeliverDead,
            },
            counter: 0,
            duration_ms,
            dots: decrypted
                .messages
                .iter()
                .map(|m| LeaseDot::without_payload(m.position))
                .collect(),
            failures: Vec::new(),
        };
        let (ticket, votes) = replica.lease(&cell, &mut op).map_err(ReceiveError::Rejected)?;
        if votes.iter().all(|vote| matches!(vote, LeaseVote::LowBallot { .. })) {
            // This replica just allocated the counter, so it rejects it only if the request was
            // withdrawn. No client is waiting for such a request.
            return Err(ReceiveError::Contended);
        }
        let mut records = dead_letter_records(&cell, options, &op).into_iter();
        // Messages that this replica does not grant return to their positions regardless of the
        // other votes. They have no local lease whose expiry would requeue them.
        let mut is_granted = votes.iter().map(|vote| matches!(vote, LeaseVote::Granted { .. }));
        decrypted.picked.messages.retain(|_| is_granted.next() != Some(true));
        let lease = |m: &DecryptedMessage| Lease {
            position: m.position,
            requester: op.requester,
            counter: op.counter,
            receive_count: 0,
            failure_count: 0,
            started_ms,
            duration_ms,
        };
        let deliver = |m: DecryptedMessage| Delivery {
            lease: lease(&m),
            header: m.stored.envelope.header.clone(),
            content: m.content,
            dead_letter: records.next().flatten(),
            failure_reason: None,
        };
        let full_op = with_payload(&cell, &op, &decrypted.messages);
        let deliveries = decrypted.messages.drain(..).map(deliver).collect();
        // From here on, dropping `batch` withdraws the leases.
        let (operations, stream) = (self.clone(), stream.clone());
        let batch = LeasedBatch { operations, stream, reader, deliveries, is_repeat: false };
        let replica = replica.clone();
        let local = async move { replica.reply_leased(ticket, votes).await };
        let [request, fallback] = [op, full_op].map(|op| Arc::new(Request::Lease(op)));
        let request = QuorumRequest { fallback: Some(fallback), ..QuorumRequest::new(request) };
        self.count_grants(batch, request, local).await
    }

    async fn count_grants(
        self: &Arc<Self>,
        mut batch: LeasedBatch,
        request: QuorumRequest,
        local: impl Future<
            Output = Result<tertulia_protocol::op::VoterResponse, crate::replica::StoreFailed>,
        > + Send
        + 'static,
    ) -> Result<LeasedBatch, ReceiveError> {
        let stream_ref = batch.stream.clone();
        let view = stream_ref.view.clone();
        let mut tallies: Vec<Tally> =
            batch.deliveries.iter().map(|_| Tally::new(view.clone())).collect();
        let mut counts = vec![(0, 0); tallies.len()];
        let mut voters = Tally::new(view.clone());
        let mut hints = VoteHints::default();
        self.coordinator
            .broadcast(&stream_ref, request, local, |node, response| {
                match response {
                    Ok(Response::Leased(votes)) => {
                        voters.record_yes(node);
                        for (i, vote) in votes.iter().enumerate().take(tallies.len()) {
                            if let LeaseVote::Granted { receive_count, failure_count } = vote {
                                // The maximum over the granting majority [F9].
                                counts[i].0 = counts[i].0.max(*receive_count);
                                counts[i].1 = counts[i].1.max(*failure_count);
                                tallies[i].record_yes(node);
                            } else {
                                tallies[i].record_no(node);
                            }
                            hints.record(node, batch.deliveries[i].lease.position, *vote);
                        }
                    }
                    _ => {
                        voters.record_lost(node);
                        tallies.iter_mut().for_each(|tally| tally.record_lost(node));
                    }
                }
                // The tallies may be final before a majority has responded, but the result also
                // depends on whether one does.
                voters.outcome().is_some() && tallies.iter().all(|tally| tally.outcome().is_some())
            })
            .await;
        let (mut won, mut lost) = (Vec::new(), Vec::new());
        let now_ms = self.coordinator.clock().boottime_ms();
        for (i, mut delivery) in std::mem::take(&mut batch.deliveries).into_iter().enumerate() {
            (delivery.lease.receive_count, delivery.lease.failure_count) = counts[i];
            // Do not deliver a lease that expired while waiting for the replicas [R20].
            if tallies[i].has_quorum() && delivery.lease.is_active_at(now_ms) {
                won.push(delivery)
            } else {
                lost.push(delivery)
            }
        }
        batch.deliveries = won;
        // Dropping this withdraws the lost leases, even if the client disconnects during
        // `apply_hints` [R25].
        let (operations, reader) = (self.clone(), batch.reader);
        let lost = LeasedBatch {
            operations,
            stream: stream_ref,
            reader,
            deliveries: lost,
            is_repeat: false,
        };
        self.apply_hints(&batch, hints).await;
        drop(lost);
        if voters.has_quorum() { Ok(batch) } else { Err(ReceiveError::NoQuorum) }
    }
}

/// Returns the lease request with payloads attached, for a replica that is missing the messages.
fn with_payload(cell: &StreamCell, op: &LeaseOp, messages: &[DecryptedMessage]) -> LeaseOp {
    let mut op = op.clone();
    cell.decide(|state| {
        for (dot, m) in op.dots.iter_mut().zip(messages) {
            dot.envelope = Some(m.stored.envelope.clone());
            dot.retained_from_ms = state.retained_from_ms(&m.stored);
            if op.reader != SubscriptionId::QUEUE {
                dot.pending = state.pending_readers(dot.position.1);
            }
        }
    });
    op
}

/// Returns the dead-letter records of the leased messages, if the receive is for dead messages.
fn dead_letter_records(
    cell: &StreamCell,
    options: &ReceiveOptions,
    op: &LeaseOp,
) -> Vec<Option<DeadLetterRecord>> {
    if !options.from_dead {
        return Vec::new();
    }
    cell.decide(|state| {
        let record_of = |dot: &LeaseDot| {
            state.attempt(options.reader, dot.position.1).and_then(|a| a.dead_letter)
        };
        op.dots.iter().map(record_of).collect()
    })
}
