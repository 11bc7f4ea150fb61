//! Moving and rescheduling messages. Both lease the message first, like any consumer [F18].
//!
//! A move is lease, copy, acknowledge [R33]. If it is interrupted after the copy, the message is in both queues.
//! Both operations run in a task of their own, so that a client that disconnects does not interrupt them.

use super::Operations;
use super::send::{Outgoing, Sender, Stored};
use super::settle::Settled;
use crate::quorum::coordinator::StreamRef;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::op::{ReplicaRefusal, SettleAction, SettleItem};
use tertulia_protocol::stream::Place;
use tokio::sync::oneshot;

/// A message to move, and its copy.
pub struct Move {
    /// Where it is in the source.
    pub place: Place,
    /// Where the copy goes.
    pub target: StreamRef,
    /// The original's sender.
    pub sender: Sender,
    /// The copy.
    pub copy: Outgoing,
}

/// How the move of one message ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moved {
    /// It is in the target, and no longer in the source.
    Done,
    /// It was leased or gone, or an earlier message of its group has stayed.
    Skipped,
    /// The target rejected the copy, and the message stays.
    Rejected(ReplicaRefusal),
    /// It may be in the source, in the target, or in both.
    Unknown,
}

/// How an attempt to reschedule a message ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rescheduled {
    /// It has the new delay.
    Done,
    /// It could not be leased, and is unchanged.
    Busy,
    /// It has been delivered, and is unchanged.
    Delivered,
    /// It has the old delay or the new one.
    Unknown,
}

impl Operations {
    /// Runs `work` to its end, even if the caller is cancelled. `None`: the node is stopping.
    async fn uninterrupted<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        self.replica.spawn().task(Box::pin(async move { _ = sender.send(work.await) }));
        result.await.ok()
    }

    /// Moves messages out of a queue. Those of one group go one after the other, and all others at once. Returns
    /// one outcome per message, in order.
    ///
    /// # Errors
    /// [`ReplicaRefusal`] of the source, and nothing was moved.
    pub async fn move_all(
        self: &Arc<Self>,
        source: &StreamRef,
        moves: Vec<Move>,
    ) -> Result<Vec<Moved>, ReplicaRefusal> {
        if moves.is_empty() {
            return Ok(Vec::new());
        }
        let (operations, source, count) = (self.clone(), source.clone(), moves.len());
        let moving = self.uninterrupted(async move {
            let places = moves.iter().map(|it| it.place).collect();
            let leases = operations.take_to_move(&source, SubscriptionId::QUEUE, places).await?;
            let mut leases: BTreeMap<_, _> =
                leases.into_iter().map(|it| (it.place.1, it)).collect();
            let mut lanes: BTreeMap<Result<String, usize>, Vec<_>> = BTreeMap::new();
            for (at, one) in moves.into_iter().enumerate() {
                let (lane, lease) =
                    (one.copy.content.group.clone().ok_or(at), leases.remove(&one.place.1));
                lanes.entry(lane).or_default().push((at, one, lease));
            }
            let lanes = lanes.into_values().map(|lane| operations.move_in_order(&source, lane));
            let outcomes: BTreeMap<usize, Moved> =
                join_all(lanes).await.into_iter().flatten().collect();
            Ok(outcomes.into_values().collect())
        });
        moving.await.unwrap_or_else(|| Ok(vec![Moved::Unknown; count]))
    }

    /// Moves messages until one stays, and gives back the leases of the rest.
    async fn move_in_order(
        self: &Arc<Self>,
        source: &StreamRef,
        lane: Vec<(usize, Move, Option<SettleItem>)>,
    ) -> Vec<(usize, Moved)> {
        let (mut outcomes, mut unused) = (Vec::<(usize, Moved)>::new(), Vec::new());
        for (at, one, lease) in lane {
            let may_go = outcomes.last().is_none_or(|(_, last)| *last == Moved::Done);
            let outcome = match lease.filter(|_| may_go) {
                Some(lease) => Box::pin(self.copy_and_ack(source, one, lease)).await,
                None => Moved::Skipped,
            };
            let stays = lease.filter(|_| outcome != Moved::Done);
            unused.extend(stays.map(|it| SettleItem { action: SettleAction::Withdraw, ..it }));
            outcomes.push((at, outcome));
        }
        // Awaited, so that the client's next request finds these messages free.
        if !unused.is_empty() {
            self.settle(&source.anew(), SubscriptionId::QUEUE, unused, false).await;
        }
        outcomes
    }

    async fn copy_and_ack(
        self: &Arc<Self>,
        source: &StreamRef,
        one: Move,
        lease: SettleItem,
    ) -> Moved {
        let Move { target, sender, copy, .. } = one;
        let needs_reader = copy.only_for.is_some();
        match self.store(&target, &sender, vec![copy], false).await.pop() {
            Some(Stored::Done { matched: 0, .. }) if needs_reader => {
                return Moved::Rejected(ReplicaRefusal::NoReader);
            }
            Some(Stored::Done { .. }) => {}
            Some(Stored::NotStored(why)) => return Moved::Rejected(why),
            Some(Stored::Unknown) | None => return Moved::Unknown,
        }
        // With a deadline of its own: the copy may have used up that of the request.
        match self.settle(&source.anew(), SubscriptionId::QUEUE, vec![lease], false).await.pop() {
            Some(Settled::Done) => Moved::Done,
            _ => Moved::Unknown,
        }
    }

    /// Gives a queue's message that was never delivered a delay of `delay_ms` from the cluster time `from_ms`. It
    /// keeps its name and its place.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], and nothing has changed.
    pub async fn reschedule(
        self: &Arc<Self>,
        stream: &StreamRef,
        place: Place,
        (from_ms, delay_ms): (u64, u64),
    ) -> Result<Rescheduled, ReplicaRefusal> {
        let (operations, stream, reader) = (self.clone(), stream.clone(), SubscriptionId::QUEUE);
        let rescheduling = self.uninterrupted(async move {
            let Some(lease) = operations.take_to_move(&stream, reader, vec![place]).await?.pop()
            else {
                return Ok(Rescheduled::Busy);
            };
            let action = match lease.receive_count {
                0 => SettleAction::Reschedule { from_ms, delay_ms },
                _ => SettleAction::Withdraw,
            };
            let settled = operations
                .settle(&stream.anew(), reader, vec![SettleItem { action, ..lease }], false)
                .await;
            Ok(match action {
                SettleAction::Withdraw => Rescheduled::Delivered,
                _ if settled == [Settled::Done] => Rescheduled::Done,
                _ => Rescheduled::Unknown,
            })
        });
        rescheduling.await.unwrap_or(Ok(Rescheduled::Unknown))
    }
}
