//! The requests that can be coalesced: small sends, receives and settlements.

use super::Operations;
use super::coalescer::{Coalesce, QueuedRequest};
use super::receive::carried_acks::CarriedAcks;
use super::receive::{LeasedBatch, ReceiveError, ReceiveOptions};
use super::send::votes::EarlyOutcomes;
use super::send::{NewMessage, Sender, StoreOutcome};
use super::settle::{Round, SettleOutcome};
use crate::quorum::coordinator::StreamRef;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::limits::INLINE_WORK_BYTES_MAX;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::{Reasons, ReplicaError, SettleItem};
use tokio::sync::oneshot;

/// Size limits for coalescing. A larger request gets its own quorum round.
const SMALL_MESSAGES_MAX: usize = 16;
const SMALL_BYTES_MAX: usize = 64 << 10;
/// How many batches a receive joins without getting a share of their messages, before it runs alone.
const UNSERVED_BATCHES_MAX: usize = 3;

/// Returns whether a request is small enough to be coalesced.
pub(super) fn is_small(request: &impl Coalesce) -> bool {
    let (messages, bytes) = request.size();
    (1..=SMALL_MESSAGES_MAX).contains(&messages) && bytes <= SMALL_BYTES_MAX
}

/// The requests in a batch that still await a response, each with the index range of its messages
/// in the batch.
struct PendingRequests<T>(Vec<(Range<usize>, oneshot::Sender<Vec<T>>)>);

impl<T> PendingRequests<T> {
    /// Takes each request's message count and response channel, in batch order.
    fn new(requests: impl Iterator<Item = (usize, oneshot::Sender<Vec<T>>)>) -> Self {
        let mut end = 0;
        let with_range = |(count, reply)| {
            end += count;
            (end - count..end, reply)
        };
        Self(requests.map(with_range).collect())
    }

    /// Responds to each request whose messages all have a final outcome.
    fn respond(&mut self, outcome_at: &dyn Fn(usize) -> Option<T>) {
        for (range, reply) in std::mem::take(&mut self.0) {
            match range.clone().map(outcome_at).collect() {
                Some(outcomes) => drop(reply.send(outcomes)),
                None => self.0.push((range, reply)),
            }
        }
    }
}

/// An authorized send, running on a replica.
pub(super) struct CoalescedSend {
    pub(super) operations: Arc<Operations>,
    pub(super) stream: StreamRef,
    pub(super) sender: Sender,
    pub(super) messages: Vec<NewMessage>,
}

impl CoalescedSend {
    /// Returns the stream under the current layout, which may have changed while the send was
    /// queued. A node that is no longer a replica keeps the old view, which its local replica then
    /// rejects.
    pub(super) fn current_stream(&self) -> Cow<'_, StreamRef> {
        let coordinator = &self.operations.coordinator;
        let current = Some(coordinator.with_current_view(&self.stream));
        current.filter(|it| coordinator.is_replica(it)).unwrap_or(Cow::Borrowed(&self.stream))
    }

    /// Stores all sends as one batch. Returns `None` if there are several, and this replica accepts
    /// none of their messages.
    async fn store_all(
        sends: &[Self],
        on_early: &mut EarlyOutcomes<'_>,
    ) -> Option<Vec<StoreOutcome>> {
        let [first, _, ..] = sends else { return Some(sends.first()?.store_separately().await) };
        let mut messages = Vec::with_capacity(sends.len());
        for send in sends {
            messages.extend(send.messages.iter().map(|message| (&send.sender, message)));
        }
        first.operations.store_batch(&first.current_stream(), &messages, false, on_early).await.ok()
    }

    async fn store_separately(&self) -> Vec<StoreOutcome> {
        self.operations
            .store_unbatched(&self.current_stream(), &self.sender, &self.messages, false)
            .await
    }
}

impl Coalesce for CoalescedSend {
    /// The stream, and whether the send has deduplication keys. Such sends get their own lane,
    /// because a replica that has reached its limit on keys rejects an entire request.
    type Lane = (Generation, bool);
    type Outcome = Vec<StoreOutcome>;

    fn lane(&self) -> Self::Lane {
        (self.stream.generation, self.messages.iter().any(|message| message.dedup.is_some()))
    }

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        (
            self.messages.len(),
            self.messages.iter().map(|message| message.content.memory_size()).sum(),
        )
    }

    fn timeout_outcome(&self) -> Vec<StoreOutcome> {
        vec![StoreOutcome::NotStored(ReplicaError::Overloaded); self.messages.len()]
    }

    /// Responds to each send as soon as it is stored. Otherwise a send with a disputed key, which
    /// has to wait for all replicas, would delay the whole batch.
    fn run(batch: Vec<QueuedRequest<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (sends, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let mut pending =
                PendingRequests::new(sends.iter().map(|send| send.messages.len()).zip(replies));
            let stored =
                Self::store_all(&sends, &mut |outcome_at| pending.respond(outcome_at)).await;
            if let Some(stored) = stored {
                return pending.respond(&|i| stored.get(i).cloned());
            }
            // Nothing was stored. A single send may have caused the rejection, so run each one
            // separately.
            let retries = sends.iter().zip(pending.0).map(|(send, (_, reply))| async move {
                let _ = reply.send(send.store_separately().await);
            });
            join_all(retries).await;
        })
    }
}

/// A settlement of active leases whose receipts have been verified.
pub(super) struct CoalescedSettlement {
    pub(super) operations: Arc<Operations>,
    pub(super) stream: StreamRef,
    pub(super) reader: SubscriptionId,
    pub(super) items: Vec<SettleItem>,
    pub(super) reasons: Reasons,
}

impl Coalesce for CoalescedSettlement {
    type Lane = (Generation, SubscriptionId);
    type Outcome = Vec<SettleOutcome>;

    fn lane(&self) -> Self::Lane {
        (self.stream.generation, self.reader)
    }

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        (self.items.len(), self.reasons.values().map(|reason| reason.len()).sum())
    }

    fn timeout_outcome(&self) -> Vec<SettleOutcome> {
        vec![SettleOutcome::Rejected(ReplicaError::Overloaded); self.items.len()]
    }

    /// Responds to each settlement as soon as its outcome is final. Otherwise a lost lease, which
    /// has to wait for all replicas, would delay the whole batch.
    fn run(batch: Vec<QueuedRequest<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some((first, _)) = batch.first() else { return };
            let operations = first.operations.clone();
            let reader = first.reader;
            let stream = operations.coordinator.with_current_view(&first.stream).into_owned();
            let mut items = Vec::new();
            let mut reasons = Reasons::new();
            let mut pending = PendingRequests::new(batch.into_iter().map(|(settlement, reply)| {
                items.extend(&settlement.items);
                reasons.extend(settlement.reasons);
                (settlement.items.len(), reply)
            }));
            let mut respond =
                |outcome_at: &dyn Fn(usize) -> Option<SettleOutcome>| pending.respond(outcome_at);
            let settled = operations
                .settle_round(&stream, reader, items, Round::Record(reasons), &mut respond)
                .await;
            respond(&|i| settled.get(i).copied());
        })
    }
}

/// A receive, running on the client's node. Several without an idempotency key are merged into one
/// receive, whose messages are then distributed among them.
///
/// A keyed receive needs its own grant to find its leases again [F83]. Those of a batch only start
/// together, which lets them share socket writes, calls to the replicas and commits.
pub(super) struct CoalescedReceive {
    pub(super) operations: Arc<Operations>,
    pub(super) stream: StreamRef,
    pub(super) options: ReceiveOptions,
    pub(super) acks: Vec<SettleItem>,
}

impl CoalescedReceive {
    /// Runs a keyed receive until it finishes or its client leaves.
    async fn run_keyed((receive, mut reply): QueuedRequest<Self>) {
        let Self { operations, stream, options, acks } = receive;
        let mut acks = CarriedAcks::new(acks);
        let received = tokio::select! {
            biased;
            () = reply.closed() => return,
            received = operations.receive_unbatched(&stream, &options, &mut acks) => received,
        };
        let _ = reply.send((Some(received), acks.into_outcomes()));
    }
}

impl Coalesce for CoalescedReceive {
    /// All options except the message count and the key, because a lease has a single holder and
    /// duration. The flag is set for keyed receives.
    type Lane = (Generation, ReceiveOptions, bool);
    /// The messages, and the outcomes of the acknowledgments. `None` means that the batch got fewer
    /// messages than requested and none was left for this receive. More may be available, so the
    /// receive retries before it returns an empty result [R26].
    type Outcome = (Option<Result<LeasedBatch, ReceiveError>>, Vec<SettleOutcome>);

    fn lane(&self) -> Self::Lane {
        let options = ReceiveOptions { max: 0, requester: None, ..self.options.clone() };
        (self.stream.generation, options, self.options.requester.is_some())
    }

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        (self.options.max.max(self.acks.len()), 0)
    }

    fn timeout_outcome(&self) -> Self::Outcome {
        (Some(Err(ReceiveError::NoQuorum)), Vec::new())
    }

    fn run(mut batch: Vec<QueuedRequest<Self>>) -> BoxFuture<'static, ()> {
        if batch.first().is_some_and(|(it, _)| it.options.requester.is_some())
            && rule_on(Rule::KeyedReceivesAreNotMerged)
        {
            return Box::pin(join_all(batch.into_iter().map(Self::run_keyed)).map(drop));
        }
        Box::pin(async move {
            // The first request has the deadline of the batch, even if its client has left.
            let Some(stream) = batch.first().map(|(it, _)| it.stream.clone()) else { return };
            batch.retain(|(_, reply)| !reply.is_closed());
            let Some((Self { operations, options, .. }, _)) = batch.first() else { return };
            let max = batch.iter().map(|(it, _)| it.options.max).sum();
            let acks = batch.iter().flat_map(|(it, _)| it.acks.iter().copied());
            let mut acks = CarriedAcks::new(acks.collect());
            let options = ReceiveOptions { max, ..options.clone() };
            let mut received = operations.receive_unbatched(&stream, &options, &mut acks).await;
            let is_empty = received.as_ref().is_ok_and(|leased| leased.deliveries.is_empty());
            let mut outcomes = acks.into_outcomes().into_iter();
            // Leases that are not distributed, or not taken by their client, are withdrawn on
            // drop [R25].
            for (receive, reply) in batch {
                let outcomes = outcomes.by_ref().take(receive.acks.len()).collect();
                if reply.is_closed() {
                    continue;
                }
                let share = received
                    .as_mut()
                    .map(|leased| leased.split_off(receive.options.max))
                    .map_err(|error| *error);
                let is_unserved =
                    !is_empty && share.as_ref().is_ok_and(|it| it.deliveries.is_empty());
                let _ = reply.send(((!is_unserved).then_some(share), outcomes));
            }
        })
    }
}

impl Operations {
    /// Returns whether a stream is so close to its `max_bytes` that sends must not be coalesced.
    /// Another replica may count more bytes than this one, and would reject an entire batch because
    /// of one message.
    pub(super) fn is_near_size_limit(&self, stream: &StreamRef) -> bool {
        let bytes_max = self.replica.bounds(stream.generation).map_or(0, |(_, it)| it.bytes_max);
        let bytes = || {
            self.replica
                .loaded_cell(stream.generation)
                .map_or(0, |cell| cell.decide(|it| it.bytes()))
        };
        bytes_max > 0 && bytes() + INLINE_WORK_BYTES_MAX as u64 > bytes_max / 2
    }

    /// Leases the messages that are available now. The batch is empty if there are none.
    ///
    /// # Errors
    /// Returns [`ReceiveError`] if the receive fails. No messages are leased in that case.
    #[boxed]
    pub async fn try_receive(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> Result<LeasedBatch, ReceiveError> {
        self.ack_and_receive(stream, options, &mut CarriedAcks::default()).await
    }

    /// Like [`Self::try_receive`], but records `acks` in the same round.
    ///
    /// # Errors
    /// Returns [`ReceiveError`] if the receive fails. The outcomes in `acks` are valid even then.
    #[boxed]
    pub async fn ack_and_receive(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
        acks: &mut CarriedAcks,
    ) -> Result<LeasedBatch, ReceiveError> {
        // The messages of a group must not be distributed among several clients.
        let can_share = options.max_per_group <= 1;
        let mut unsent = acks.items.clone();
        for _ in 0..if can_share { UNSERVED_BATCHES_MAX } else { 0 } {
            let operations = self.clone();
            let stream = stream.clone();
            let options = options.clone();
            let receive = CoalescedReceive { operations, stream, options, acks: unsent.clone() };
            if !is_small(&receive) {
                break;
            }
            let Some((received, outcomes)) = self.receives.submit(receive).await else {
                acks.record_unknown();
                return Err(ReceiveError::NoQuorum);
            };
            // An acknowledgment in doubt is sent again, so that it keeps its group blocked [F76].
            if !outcomes.contains(&SettleOutcome::Unknown) {
                unsent.clear();
            }
            acks.record(outcomes);
            if let Some(received) = received {
                return received;
            }
        }
        let acks = if unsent.is_empty() { &mut CarriedAcks::default() } else { acks };
        Box::pin(self.receive_unbatched(stream, options, acks)).await
    }
}
