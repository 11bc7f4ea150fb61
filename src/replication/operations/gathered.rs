//! The requests that are gathered: short sends, receives and settlements.

use super::Operations;
use super::gathering::{Gathered, Waiting};
use super::receive::{Granted, ReceiveError, Wanted};
use super::send::{Outgoing, Sender, Stored};
use super::settle::Settled;
use super::store_votes::EarlyAnswers;
use crate::quorum::coordinator::StreamRef;
use futures_util::future::{BoxFuture, join_all};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::limits::SHORT_WORK_BYTES_MAX;
use tertulia_protocol::op::{Reasons, ReplicaRefusal, SettleItem};
use tokio::sync::oneshot;

/// Messages and bytes up to which a request is gathered. A longer one pays for its own quorum.
const SHORT_MESSAGES_MAX: usize = 16;
const SHORT_BYTES_MAX: usize = 64 << 10;

/// Whether a request is short enough to be gathered.
pub(super) fn is_short(request: &impl Gathered) -> bool {
    let (messages, bytes) = request.size();
    (1..=SHORT_MESSAGES_MAX).contains(&messages) && bytes <= SHORT_BYTES_MAX
}

/// The requests of a batch that have no answer yet, each with the positions of its messages in the batch.
struct OpenRequests<T>(Vec<(Range<usize>, oneshot::Sender<Vec<T>>)>);

impl<T> OpenRequests<T> {
    /// Of requests with so many messages each, in order.
    fn new(requests: impl Iterator<Item = (usize, oneshot::Sender<Vec<T>>)>) -> Self {
        let mut end = 0;
        let place = |(count, tell)| {
            end += count;
            (end - count..end, tell)
        };
        Self(requests.map(place).collect())
    }

    /// Answers each request for all of whose messages the outcome is certain.
    fn answer(&mut self, certain: &dyn Fn(usize) -> Option<T>) {
        for (own, tell) in std::mem::take(&mut self.0) {
            match own.clone().map(certain).collect() {
                Some(outcomes) => drop(tell.send(outcomes)),
                None => self.0.push((own, tell)),
            }
        }
    }
}

/// A send whose rights are checked, at a replica.
pub(super) struct GatheredSend {
    pub(super) operations: Arc<Operations>,
    pub(super) stream: StreamRef,
    pub(super) sender: Sender,
    pub(super) messages: Vec<Outgoing>,
}

impl GatheredSend {
    /// The stream under the layout in force, which may have changed while the send waited. A node that is no
    /// replica any more keeps the old view, and its own replica refuses that.
    fn renewed(&self) -> Cow<'_, StreamRef> {
        let coordinator = &self.operations.coordinator;
        let renewed = Some(coordinator.renewed(&self.stream));
        renewed.filter(|it| coordinator.is_replica(it)).unwrap_or(Cow::Borrowed(&self.stream))
    }

    /// Decides all sends as one; `None`: this replica takes none of their messages.
    async fn together(sends: &[Self], early: &mut EarlyAnswers<'_>) -> Option<Vec<Stored>> {
        let [first, _, ..] = sends else { return None };
        let mut messages = Vec::with_capacity(sends.len());
        for send in sends {
            messages.extend(send.messages.iter().map(|message| (&send.sender, message)));
        }
        first.operations.store_together(&first.renewed(), &messages, false, early).await.ok()
    }

    async fn alone(&self) -> Vec<Stored> {
        self.operations.store_alone(&self.renewed(), &self.sender, &self.messages, false).await
    }
}

impl Gathered for GatheredSend {
    /// The stream, and whether there are keys: a replica that has too many refuses a whole request.
    type Lane = (Generation, bool);
    type Outcome = Vec<Stored>;

    fn lane(&self) -> Self::Lane {
        (self.stream.generation, self.messages.iter().any(|message| message.dedup.is_some()))
    }

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        (self.messages.len(), self.messages.iter().map(|message| message.content.size()).sum())
    }

    fn too_late(&self) -> Vec<Stored> {
        vec![Stored::NotStored(ReplicaRefusal::Overloaded); self.messages.len()]
    }

    /// Each send is answered as soon as it is stored: one whose key the replicas disagree on needs all of them.
    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (sends, tells): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let mut open =
                OpenRequests::new(sends.iter().map(|send| send.messages.len()).zip(tells));
            let stored = Self::together(&sends, &mut |certain| open.answer(certain)).await;
            if let Some(stored) = stored {
                return open.answer(&|at| stored.get(at).cloned());
            }
            // Nothing is stored, and the refusal may be due to one of them: each is judged by itself.
            let each = sends.iter().zip(open.0).map(|(send, (_, tell))| async move {
                let _ = tell.send(send.alone().await);
            });
            join_all(each).await;
        })
    }
}

/// A settlement whose receipts are checked, of leases that still run.
pub(super) struct GatheredSettlement {
    pub(super) operations: Arc<Operations>,
    pub(super) stream: StreamRef,
    pub(super) reader: SubscriptionId,
    pub(super) items: Vec<SettleItem>,
    pub(super) reasons: Reasons,
}

impl Gathered for GatheredSettlement {
    type Lane = (Generation, SubscriptionId);
    type Outcome = Vec<Settled>;

    fn lane(&self) -> Self::Lane {
        (self.stream.generation, self.reader)
    }

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        (self.items.len(), self.reasons.values().map(|reason| reason.len()).sum())
    }

    fn too_late(&self) -> Vec<Settled> {
        vec![Settled::Refused(ReplicaRefusal::Overloaded); self.items.len()]
    }

    /// Each settlement is answered as soon as its own outcome is certain: that of a lost lease needs all replicas.
    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some((first, _)) = batch.first() else { return };
            let (operations, reader) = (first.operations.clone(), first.reader);
            let stream = operations.coordinator.renewed(&first.stream).into_owned();
            let (mut items, mut reasons) = (Vec::new(), Reasons::new());
            let mut open = OpenRequests::new(batch.into_iter().map(|(settlement, tell)| {
                items.extend(&settlement.items);
                reasons.extend(settlement.reasons);
                (settlement.items.len(), tell)
            }));
            let mut answer = |certain: &dyn Fn(usize) -> Option<Settled>| open.answer(certain);
            let settled =
                operations.settle_round(&stream, reader, items, Some(reasons), &mut answer).await;
            answer(&|at| settled.get(at).copied());
        })
    }
}

/// A receive without a key, at the node of its client. Several become one receive, whose messages are dealt out.
pub(super) struct GatheredReceive {
    pub(super) operations: Arc<Operations>,
    pub(super) stream: StreamRef,
    pub(super) wanted: Wanted,
}

impl Gathered for GatheredReceive {
    /// All that is wanted but the number of messages: one lease has one holder and one duration.
    type Lane = (Generation, Wanted);
    /// `None`: the batch got fewer messages than it wanted, and none was left for this receive. There may be more, so
    /// it looks again, by itself, before it says "empty" [R26].
    type Outcome = Option<Result<Granted, ReceiveError>>;

    fn lane(&self) -> Self::Lane {
        (self.stream.generation, Wanted { max: 0, ..self.wanted.clone() })
    }

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        (self.wanted.max, 0)
    }

    fn too_late(&self) -> Self::Outcome {
        Some(Err(ReceiveError::NoQuorum))
    }

    fn run(mut batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let max = batch
                .iter()
                .filter(|(_, tell)| !tell.is_closed())
                .map(|(it, _)| it.wanted.max)
                .sum();
            let Some((Self { operations, stream, wanted }, _)) = batch.first().filter(|_| max > 0)
            else {
                return;
            };
            let mut received =
                operations.receive_alone(stream, &Wanted { max, ..wanted.clone() }).await;
            let is_empty = received.as_ref().is_ok_and(|all| all.deliveries.is_empty());
            batch.retain(|(_, tell)| !tell.is_closed());
            // What is not dealt out, or not taken by its client, is withdrawn when it is dropped [R25].
            for (receive, tell) in batch {
                let share = received
                    .as_mut()
                    .map(|all| all.split_off(receive.wanted.max))
                    .map_err(|error| *error);
                let is_left_out =
                    !is_empty && share.as_ref().is_ok_and(|it| it.deliveries.is_empty());
                let _ = tell.send((!is_left_out).then_some(share));
            }
        })
    }
}

impl Operations {
    /// Whether a stream has so little room left of its `max_bytes` that sends go one by one. Another replica may count
    /// more bytes than this one, and would refuse a whole batch for the sake of one message.
    pub(super) fn is_near_its_bound(&self, stream: &StreamRef) -> bool {
        let bytes_max = self.replica.bounds(stream.generation).map_or(0, |(_, it)| it.bytes_max);
        let bytes = || {
            self.replica
                .loaded_cell(stream.generation)
                .map_or(0, |cell| cell.decide(|it| it.bytes()))
        };
        bytes_max > 0 && bytes() + SHORT_WORK_BYTES_MAX as u64 > bytes_max / 2
    }

    /// Leases messages that are there now. Empty: there is none.
    ///
    /// # Errors
    /// [`ReceiveError`], and nothing is leased.
    pub async fn try_receive(
        self: &Arc<Self>,
        stream: &StreamRef,
        wanted: &Wanted,
    ) -> Result<Granted, ReceiveError> {
        let receive = GatheredReceive {
            operations: self.clone(),
            stream: stream.clone(),
            wanted: wanted.clone(),
        };
        // A keyed receive finds its leases again by its own id [F26].
        if wanted.requester.is_none()
            && is_short(&receive)
            && let Some(received) =
                self.receives.decide(receive).await.ok_or(ReceiveError::NoQuorum)?
        {
            return received;
        }
        Box::pin(self.receive_alone(stream, wanted)).await
    }
}
