//! Moves and reschedules messages. Both operations lease the message first, like any consumer
//! (MaintenanceRequiresLease).
//!
//! A move leases, copies and then acknowledges the message (MovesCopyBeforeSettling). If it is
//! interrupted after the copy, the message is in both queues. Both operations run in their own
//! task, so neither a client disconnect nor an orderly stop interrupts them.

use super::shutdown_holds::{Hold, ShutdownHolds};
use crate::operations::Context;
use crate::operations::send::{NewMessage, Sender, Sends, StoreOutcome};
use crate::operations::settle::internal_leases::InternalLeases;
use crate::operations::settle::{SettleOutcome, Settlements};
use crate::quorum::coordinator::StreamRef;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::clock::Clock as _;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::op::{ReplicaError, SettleAction, SettleItem};
use tertulia_protocol::stream::Position;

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
    /// Whether the copy inherits the message's remaining delay.
    pub keeps_delay: bool,
}

impl Move {
    /// Applies a reschedule or dead-lettering that may have happened since the copy was built
    /// (MovesUseLatestSchedule). `now_ms` is the cluster time.
    fn update_deadlines(&mut self, latest: &Attempt, now_ms: u64) {
        if latest.was_dead_lettered() {
            self.copy.ttl_ms = 0;
        } else if let Some(schedule) = latest.schedule.filter(|_| self.keeps_delay) {
            let left_ms = schedule.delay_ms.saturating_sub(now_ms.saturating_sub(schedule.from_ms));
            // Otherwise the delay may be the backoff of a delivery that followed the reschedule.
            if left_ms > 0 || latest.receive_count == 0 {
                self.copy.delay_ms = left_ms;
            }
        }
    }
}

/// The outcome of moving one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The message is in the target and no longer in the source.
    Done,
    /// The message was leased or no longer exists, its delay is too long for the target, or an
    /// earlier message in its group was not moved.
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

/// Moves messages to another stream or to another due time.
pub struct Mover {
    ctx: Context,
    sends: Arc<Sends>,
    settlements: Arc<Settlements>,
    internal_leases: Arc<InternalLeases>,
    shutdown_holds: Arc<ShutdownHolds>,
}

impl Mover {
    pub(crate) fn new(
        ctx: &Context,
        sends: &Arc<Sends>,
        settlements: &Arc<Settlements>,
        internal_leases: &Arc<InternalLeases>,
        shutdown_holds: &Arc<ShutdownHolds>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            sends: sends.clone(),
            settlements: settlements.clone(),
            internal_leases: internal_leases.clone(),
            shutdown_holds: shutdown_holds.clone(),
        })
    }

    /// Moves up to 1,024 messages out of a queue. Messages in the same group move sequentially, and
    /// all others concurrently. Returns one outcome per message, in order.
    ///
    /// # Errors
    /// Returns the source's [`ReplicaError`]. No message was moved in that case.
    #[boxed]
    pub async fn move_all(
        self: &Arc<Self>,
        source: &StreamRef,
        moves: Vec<Move>,
    ) -> Result<Vec<MoveOutcome>, ReplicaError> {
        if moves.is_empty() {
            return Ok(Vec::new());
        }

        let mover = self.clone();
        let source = source.clone();
        let count = moves.len();
        let moving = self.ctx.replica.tasks().spawn_to_completion(async move {
            let streams = moves.iter().map(|it| &it.target).chain([&source]).collect();
            let hold = mover.shutdown_holds.acquire(streams).await;
            let outcomes = mover.lease_and_move(&source, moves, &hold).await;
            mover.shutdown_holds.release(hold).await;
            outcomes
        });
        moving.await.unwrap_or_else(|_| Ok(vec![MoveOutcome::Unknown; count]))
    }

    async fn lease_and_move(
        &self,
        source: &StreamRef,
        mut moves: Vec<Move>,
        hold: &Hold,
    ) -> Result<Vec<MoveOutcome>, ReplicaError> {
        if !hold.covers(source) {
            return Err(ReplicaError::Overloaded);
        }

        let positions = moves.iter().map(|it| it.position).collect();
        let leases =
            self.internal_leases.lease_for_move(source, SubscriptionId::QUEUE, positions).await?;
        if rule_on(Rule::MovesUseLatestSchedule) {
            self.update_copies(source, &leases, &mut moves).await?;
        }

        // Each group is a lane, keyed by `Ok(group)`, and so is each message without a group, keyed
        // by `Err(index)`. Lanes run concurrently, and each moves its messages in order.
        let mut leases: BTreeMap<_, _> = leases.into_iter().map(|it| (it.position.1, it)).collect();
        let mut lanes: BTreeMap<Result<String, usize>, Vec<_>> = BTreeMap::new();
        for (i, entry) in moves.into_iter().enumerate() {
            let lane = entry.copy.content.group.clone().ok_or(i);
            let lease = leases.remove(&entry.position.1);
            lanes.entry(lane).or_default().push((i, entry, lease));
        }

        let lanes = lanes.into_values().map(|lane| self.move_in_order(source, lane, hold));
        let outcomes: BTreeMap<usize, MoveOutcome> =
            join_all(lanes).await.into_iter().flatten().collect();
        Ok(outcomes.into_values().collect())
    }

    /// Updates the deadlines of the copies, which cannot change again while the originals are leased.
    /// Withdraws the leases if no majority responds.
    async fn update_copies(
        &self,
        source: &StreamRef,
        leases: &[SettleItem],
        moves: &mut [Move],
    ) -> Result<(), ReplicaError> {
        let positions: &Vec<_> = &leases.iter().map(|it| it.position).collect();
        let read = |source| async move {
            self.ctx.repairer.read_lease_states(&source, SubscriptionId::QUEUE, positions).await
        };
        let Ok(states) = self.ctx.coordinator.follow_layout(source, read).await else {
            self.withdraw_unused(source, leases.to_vec()).await;
            return Err(ReplicaError::Overloaded);
        };

        for entry in moves {
            let attempts = states.values().filter_map(|it| it.attempt(entry.position.1));
            if let Some(latest) = attempts.max_by_key(|it| it.dead_letter_state()) {
                entry.update_deadlines(latest, self.ctx.coordinator.clock().wall_ms());
            }
        }
        Ok(())
    }

    /// Withdraws leases and waits for the result, so that the messages are available to the client's
    /// next request.
    async fn withdraw_unused(&self, source: &StreamRef, mut leases: Vec<SettleItem>) {
        if !leases.is_empty() {
            leases.iter_mut().for_each(|lease| lease.action = SettleAction::Withdraw);
            self.settlements
                .settle(&source.with_new_deadline(), SubscriptionId::QUEUE, leases, false)
                .await;
        }
    }

    /// Moves messages in order until one fails or the time is up (MovesStopBetweenMessages), and
    /// withdraws the remaining leases. Unless a node is stopping, the first message is always
    /// tried, so that every request makes progress.
    async fn move_in_order(
        &self,
        source: &StreamRef,
        lane: Vec<(usize, Move, Option<SettleItem>)>,
        hold: &Hold,
    ) -> Vec<(usize, MoveOutcome)> {
        let mut outcomes = Vec::<(usize, MoveOutcome)>::new();
        let mut unused = Vec::new();
        for (i, entry, lease) in lane {
            let may_move = outcomes.last().is_none_or(|(_, last)| *last == MoveOutcome::Done);
            let is_late = !outcomes.is_empty()
                && source.deadline.remaining() < RESERVED_TIME
                && rule_on(Rule::MovesStopBetweenMessages);
            let is_stopping = self.ctx.replica.tasks().is_stopping() || !hold.covers(&entry.target);

            let outcome = match lease.filter(|_| may_move) {
                Some(_) if is_late || is_stopping => {
                    MoveOutcome::Rejected(ReplicaError::Overloaded)
                }
                Some(lease) => Box::pin(self.copy_and_ack(source, entry, lease)).await,
                None => MoveOutcome::Skipped,
            };

            unused.extend(lease.filter(|_| outcome != MoveOutcome::Done));
            outcomes.push((i, outcome));
        }

        self.withdraw_unused(source, unused).await;
        outcomes
    }

    async fn copy_and_ack(
        &self,
        source: &StreamRef,
        entry: Move,
        lease: SettleItem,
    ) -> MoveOutcome {
        let Move { mut target, sender, copy, .. } = entry;
        // A copy that times out may still be stored, which leaves the message in both queues. Give
        // it a full deadline of its own.
        if rule_on(Rule::MovesStopBetweenMessages) {
            target = target.with_new_deadline();
        }

        let needs_reader = copy.only_subscription.is_some();
        let all_replicas = false;
        match self.sends.send(&target, &sender, vec![copy], all_replicas).await.outcomes.pop() {
            Some(StoreOutcome::Done { matched: 0, .. }) if needs_reader => {
                return MoveOutcome::Rejected(ReplicaError::NoReader);
            }
            Some(StoreOutcome::Done { .. }) => {}
            Some(StoreOutcome::NotStored(error)) => return MoveOutcome::Rejected(error),
            Some(StoreOutcome::Unknown) | None => return MoveOutcome::Unknown,
        }

        // Use a fresh deadline, because storing the copy may have used up the original one.
        let is_late = false;
        match self
            .settlements
            .settle(&source.with_new_deadline(), SubscriptionId::QUEUE, vec![lease], is_late)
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
    #[boxed]
    pub async fn reschedule(
        self: &Arc<Self>,
        stream: &StreamRef,
        position: Position,
        from_ms: u64,
        delay_ms: u64,
        was_received: bool,
    ) -> Result<RescheduleOutcome, ReplicaError> {
        let mover = self.clone();
        let stream = stream.clone();
        let reader = SubscriptionId::QUEUE;
        let rescheduling = self.ctx.replica.tasks().spawn_to_completion(async move {
            let Some(lease) =
                mover.internal_leases.lease_for_move(&stream, reader, vec![position]).await?.pop()
            else {
                return Ok(RescheduleOutcome::Busy);
            };

            // If the lease reveals a delivery that the caller does not know of, leave the message
            // unchanged and report that.
            let action = if was_received || lease.receive_count == 0 {
                SettleAction::Reschedule { from_ms, delay_ms }
            } else {
                SettleAction::Withdraw
            };
            let items = vec![SettleItem { action, ..lease }];
            let settled =
                mover.settlements.settle(&stream.with_new_deadline(), reader, items, false).await;

            Ok(match action {
                SettleAction::Withdraw => RescheduleOutcome::Delivered,
                _ if settled == [SettleOutcome::Done] => RescheduleOutcome::Done,
                _ => RescheduleOutcome::Unknown,
            })
        });
        rescheduling.await.unwrap_or(Ok(RescheduleOutcome::Unknown))
    }
}
