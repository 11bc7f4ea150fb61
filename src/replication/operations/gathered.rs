//! The requests that are gathered: short sends and short settlements.

use super::Operations;
use super::gathering::{Gathered, Waiting};
use super::send::{Outgoing, Sender, Stored};
use super::settle::Settled;
use crate::base::ids::{Generation, SubscriptionId};
use crate::protocol::op::{Reasons, ReplicaRefusal, SettleItem};
use crate::replication::quorum::coordinator::StreamRef;
use futures_util::future::{BoxFuture, join_all};
use std::borrow::Cow;
use std::sync::Arc;

/// Messages and bytes up to which a request is gathered. A longer one pays for its own quorum.
const SHORT_MESSAGES_MAX: usize = 16;
const SHORT_BYTES_MAX: usize = 64 << 10;

/// Whether a request is short enough to be gathered.
pub(super) fn is_short(request: &impl Gathered) -> bool {
    let (messages, bytes) = request.size();
    (1..=SHORT_MESSAGES_MAX).contains(&messages) && bytes <= SHORT_BYTES_MAX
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
    async fn together(sends: &[Self]) -> Option<Vec<Stored>> {
        let [first, _, ..] = sends else { return None };
        let mut messages = Vec::with_capacity(sends.len());
        for send in sends {
            messages.extend(send.messages.iter().map(|message| (&send.sender, message)));
        }
        first.operations.store_together(&first.renewed(), &messages, false).await.ok()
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
        (self.stream.generation, self.messages.iter().any(|message| message.named.is_some()))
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

    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (sends, tells): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let Some(stored) = Self::together(&sends).await else {
                // Nothing is stored, and the refusal may be due to one of them: each is judged by itself.
                let each = sends.iter().zip(tells).map(|(send, tell)| async move {
                    let _ = tell.send(send.alone().await);
                });
                join_all(each).await;
                return;
            };
            let mut stored = stored.into_iter();
            for (send, tell) in sends.iter().zip(tells) {
                let _ = tell.send(stored.by_ref().take(send.messages.len()).collect());
            }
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
            let (mut items, mut reasons, mut open) = (Vec::new(), Reasons::new(), Vec::new());
            for (settlement, tell) in batch {
                open.push((items.len()..items.len() + settlement.items.len(), Some(tell)));
                items.extend(settlement.items);
                reasons.extend(settlement.reasons);
            }
            let mut answer = |certain: &dyn Fn(usize) -> Option<Settled>| {
                for (own, tell) in open.iter_mut().filter(|(_, tell)| tell.is_some()) {
                    if let Some(settled) = own.clone().map(certain).collect::<Option<Vec<_>>>()
                        && let Some(tell) = tell.take()
                    {
                        let _ = tell.send(settled);
                    }
                }
            };
            let settled =
                operations.settle_round(&stream, reader, items, Some(reasons), &mut answer).await;
            answer(&|at| settled.get(at).copied());
        })
    }
}
