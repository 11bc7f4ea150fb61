//! Moves and reschedules messages. Both operations lease the message first, like any
//! consumer [F18].
//!
//! A move leases, copies and then acknowledges the message [R33]. If it is interrupted after the
//! copy, the message is in both queues. Both operations run in their own task, so a client
//! disconnect does not interrupt them.

use super::Operations;
use super::send::{NewMessage, Sender, StoreOutcome};
use super::settle::SettleOutcome;
use crate::quorum::coordinator::StreamRef;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::{ReplicaError, SettleAction, SettleItem};
use tertulia_protocol::stream::Position;
use tokio::sync::oneshot;

/// The part of a request's time that is reserved for its last copy and its response.
const RESERVED_TIME: Duration = Duration::from_secs(3);

/// A message to move, and the copy to store in the target.
pub struct Move {
    /// Position in the source queue.
    pub position: Position,
    pub target: StreamRef,
    /// The sender of the original message.
    pub sender: Sender,
    pub copy: NewMessage,
}

/// The outcome of moving one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The message is in the target and no longer in the source.
    Done,
    /// The message was leased or no longer exists, or an earlier message in its group was not
    /// moved.
    Skipped,
    /// The target rejected the copy, or the request ran out of time. The message stays in the
    /// source.
    Rejected(ReplicaError),
    /// The message may be in the source, the target, or both.
    Unknown,
}

/// The outcome of rescheduling a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RescheduleOutcome {
    /// The message has the new delay.
    Done,
    /// The message could not be leased, and is unchanged.
    Busy,
    /// The message was delivered in the meantime, and is unchanged.
    Delivered,
    /// The message has either the old or the new delay.
    Unknown,
}

impl Operations {
    /// Runs `work` to completion, even if the caller is canceled. Returns `None` if the node is
    /// stopping.
    pub(super) async fn run_to_completion<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        self.replica.spawn().task(Box::pin(async move { _ = sender.send(work.await) }));
        result.await.ok()
    }

    /// Moves messages out of a queue. Messages in the same group move sequentially, and all others
    /// concurrently. Returns one outcome per message, in order.
    ///
    /// # Errors
    /// Returns the source's [`ReplicaError`]. No message was moved in that case.
    pub async fn move_all(
        self: &Arc<Self>,
        source: &StreamRef,
        moves: Vec<Move>,
    ) -> Result<Vec<MoveOutcome>, ReplicaError> {
        if moves.is_empty() {
            return Ok(Vec::new());
        }
        let (operations, source, count) = (self.clone(), source.clone(), moves.len());
        let moving = self.run_to_completion(async move {
            let positions = moves.iter().map(|it| it.position).collect();
            let leases =
                operations.lease_for_move(&source, SubscriptionId::QUEUE, positions).await?;
            let mut leases: BTreeMap<_, _> =
                leases.into_iter().map(|it| (it.position.1, it)).collect();
            let mut lanes: BTreeMap<Result<String, usize>, Vec<_>> = BTreeMap::new();
            for (i, entry) in moves.into_iter().enumerate() {
                let (lane, lease) =
                    (entry.copy.content.group.clone().ok_or(i), leases.remove(&entry.position.1));
                lanes.entry(lane).or_default().push((i, entry, lease));
            }
            let lanes = lanes.into_values().map(|lane| operations.move_in_order(&source, lane));
            let outcomes: BTreeMap<usize, MoveOutcome> =
                join_all(lanes).await.into_iter().flatten().collect();
            Ok(outcomes.into_values().collect())
        });
        moving.await.unwrap_or_else(|| Ok(vec![MoveOutcome::Unknown; count]))
    }

    /// Moves messages in order until one fails or the time is up [F46], and withdraws the remaining
    /// leases. The first message is always tried, so that every request makes progress.
    async fn move_in_order(
        self: &Arc<Self>,
        source: &StreamRef,
        lane: Vec<(usize, Move, Option<SettleItem>)>,
    ) -> Vec<(usize, MoveOutcome)> {
        let (mut outcomes, mut unused) = (Vec::<(usize, MoveOutcome)>::new(), Vec::new());
        for (i, entry, lease) in lane {
            let may_move = outcomes.last().is_none_or(|(_, last)| *last == MoveOutcome::Done);
            let is_late = !outcomes.is_empty()
                && source.deadline.remaining() < RESERVED_TIME
                && rule_on(Rule::MovesStopBetweenMessages);
            let outcome = match lease.filter(|_| may_move) {
                Some(_) if is_late => MoveOutcome::Rejected(ReplicaError::Overloaded),
                Some(lease) => Box::pin(self.copy_and_ack(source, entry, lease)).await,
                None => MoveOutcome::Skipped,
            };
            let unused_lease = lease.filter(|_| outcome != MoveOutcome::Done);
            unused
                .extend(unused_lease.map(|it| SettleItem { action: SettleAction::Withdraw, ..it }));
            outcomes.push((i, outcome));
        }
        // Wait for the withdrawal, so that the messages are available to the client's next request.
        if !unused.is_empty() {
            self.settle(&source.with_new_deadline(), SubscriptionId::QUEUE, unused, false).await;
        }
        outcomes
    }

    async fn copy_and_ack(
        self: &Arc<Self>,
        source: &StreamRef,
        entry: Move,
        lease: SettleItem,
    ) -> MoveOutcome {
        let Move { mut target, sender, copy, .. } = entry;
        // A copy that times out may still be stored, which leaves the message in both queues.
        if rule_on(Rule::MovesStopBetweenMessages) {
            target = target.with_new_deadline();
        }
        let needs_reader = copy.only_subscription.is_some();
        match self.store(&target, &sender, vec![copy], false).await.pop() {
            Some(StoreOutcome::Done { matched: 0, .. }) if needs_reader => {
                return MoveOutcome::Rejected(ReplicaError::NoReader);
            }
            Some(StoreOutcome::Done { .. }) => {}
            Some(StoreOutcome::NotStored(error)) => return MoveOutcome::Rejected(error),
            Some(StoreOutcome::Unknown) | None => return MoveOutcome::Unknown,
        }
        // Use a fresh deadline, because storing the copy may have used up the original one.
        match self
            .settle(&source.with_new_deadline(), SubscriptionId::QUEUE, vec![lease], false)
            .await
            .pop()
        {
            Some(SettleOutcome::Done) => MoveOutcome::Done,
            _ => MoveOutcome::Unknown,
        }
    }

    /// Delays a queue message until `delay_ms` after the cluster time `from_ms`. The message keeps
    /// its id, position and failure count. `was_received` is whether the caller knows that the
    /// message has been delivered before.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] on failure. The message is unchanged in that case.
    pub async fn reschedule(
        self: &Arc<Self>,
        stream: &StreamRef,
        position: Position,
        (from_ms, delay_ms): (u64, u64),
        was_received: bool,
    ) -> Result<RescheduleOutcome, ReplicaError> {
        let (operations, stream, reader) = (self.clone(), stream.clone(), SubscriptionId::QUEUE);
        let rescheduling = self.run_to_completion(async move {
            let Some(lease) =
                operations.lease_for_move(&stream, reader, vec![position]).await?.pop()
            else {
                return Ok(RescheduleOutcome::Busy);
            };
            let action = match was_received || lease.receive_count == 0 {
                true => SettleAction::Reschedule { from_ms, delay_ms },
                false => SettleAction::Withdraw,
            };
            let settled = operations
                .settle(
                    &stream.with_new_deadline(),
                    reader,
                    vec![SettleItem { action, ..lease }],
                    false,
                )
                .await;
            Ok(match action {
                SettleAction::Withdraw => RescheduleOutcome::Delivered,
                _ if settled == [SettleOutcome::Done] => RescheduleOutcome::Done,
                _ => RescheduleOutcome::Unknown,
            })
        });
        rescheduling.await.unwrap_or(Ok(RescheduleOutcome::Unknown))
    }
}
