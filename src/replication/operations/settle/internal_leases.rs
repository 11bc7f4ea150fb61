//! Internal leases, which the broker takes like any consumer in order to drop, move or dead-letter
//! messages (MaintenanceRequiresLease).

use super::{Settlements, unleased_item};
use crate::operations::Context;
use crate::operations::disk_reader::Payload;
use crate::operations::forward::calls;
use crate::operations::lease_payloads::with_payloads;
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::routing::Route;
use crate::replica::stream_cell::StreamCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::{NodeId, RequesterId, SubscriptionId};
use tertulia_base::limits::PULL_BYTES_MAX;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::{
    LeaseDot, LeaseOp, LeaseVote, Purpose, ReplicaError, Request, Response, SettleAction,
    SettleItem,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::Position;
use tokio::time::{Instant, timeout};

/// Number of messages processed per batch.
pub(crate) const BATCH_MESSAGES: usize = 500;
/// Duration of an internal lease.
const LEASE_MS: u64 = 30_000;
/// How often a move repeats a lease while the layout is stable: once for a missing payload, and once
/// for a low fencing token.
const MOVE_RETRIES_MAX: usize = 2;
/// An expiry is postponed only if it is at least this far away on other replicas, in ms. Replicas
/// normally agree to within the clock skew.
const POSTPONE_MS_MIN: u64 = 1_000;
/// The longest time for which an expiry is postponed before the replicas vote again, in ms.
const POSTPONE_MS_MAX: u64 = 60_000;

/// The result of one lease request.
struct LeaseRound {
    /// A lease handle for each message that a majority granted.
    won: Vec<SettleItem>,
    /// A withdrawal for each remaining message.
    lost: Vec<SettleItem>,
    error: Option<ReplicaError>,
    /// Whether a replica rejected the fencing token as too low.
    is_outbid: bool,
    /// Whether a replica lacks one of the messages.
    needs_payloads: bool,
    /// The lost messages that no majority has found unavailable, so another round may win them.
    undecided: Vec<Position>,
    has_quorum: bool,
    /// The shortest time, in ms, after which a replica that rejected a message would accept it.
    due_in_ms: BTreeMap<Position, u64>,
}

/// Leases messages to the broker itself.
pub(crate) struct InternalLeases {
    ctx: Context,
    settlements: Arc<Settlements>,
}

impl InternalLeases {
    pub(crate) fn new(ctx: &Context, settlements: &Arc<Settlements>) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone(), settlements: settlements.clone() })
    }

    /// Dead-letters messages that have failed too often, and returns how many.
    pub(crate) async fn dead_letter_exhausted_messages(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<u64, ReplicaError> {
        let _lock = cell.dead_letter_lock.lock().await;
        let replica = &self.ctx.replica;
        let exhausted =
            replica.decide_reader(cell, reader, |it, _| it.exhausted_positions(BATCH_MESSAGES));
        let leases = self.lease_internal(stream, reader, exhausted, Purpose::DeadLetter).await?;
        Ok(leases.len() as u64)
    }

    /// Dead-letters the messages that were waiting for a receive, within half of the time that the
    /// receive has left. It goes on after a failure, and leaves the rest to the next one.
    pub(crate) async fn dead_letter_for_receive(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) {
        let reserved = stream.deadline.remaining() / 2;
        while stream.deadline.remaining() > reserved
            && let Ok(count @ 1..) = self.dead_letter_exhausted_messages(cell, stream, reader).await
        {
            metrics::counter!("tertulia_messages_dead_lettered_total").increment(count);
        }
    }

    /// Leases messages to the broker. Returns a lease handle for each message that a majority
    /// granted. Each handle's action is preset to `Ack`.
    pub(crate) async fn lease_internal(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: Vec<Position>,
        purpose: Purpose,
    ) -> Result<Vec<SettleItem>, ReplicaError> {
        if positions.is_empty() {
            return Ok(Vec::new());
        }

        let mut round = self.lease_round(stream, reader, &positions, &[], purpose).await?;
        if purpose.needs_expiry_check() && round.needs_payloads && round.won.is_empty() {
            round = Box::pin(self.repeat_with_payloads(stream, reader, purpose, round)).await?;
        }
        let LeaseRound { won, lost, error, due_in_ms, is_outbid, .. } = round;

        // A ballot that was too low says nothing about whether a majority agrees on the expiry.
        if purpose.needs_expiry_check() && !is_outbid && rule_on(Rule::RejectedExpiryIsPostponed) {
            let due = |it: &SettleItem| Some((it.position, *due_in_ms.get(&it.position)?));
            self.postpone_expiries(stream, reader, lost.iter().filter_map(due).collect());
        }

        // Withdraw the grants that missed a majority, or they would hide their messages until they
        // expire (ReleaseUndeliveredLeases).
        self.settlements.withdraw_items(stream, reader, lost);
        match error {
            Some(error) if won.is_empty() => Err(error),
            _ => Ok(won),
        }
    }

    /// Repeats a round for as many of its undecided messages as fit in one request, and supplies their
    /// payloads. Repair cannot copy them to a full disk, so they would otherwise never expire, and
    /// would block their groups (MovesSupplyPayloads).
    async fn repeat_with_payloads(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        purpose: Purpose,
        lost_round: LeaseRound,
    ) -> Result<LeaseRound, ReplicaError> {
        if lost_round.undecided.is_empty() {
            return Ok(lost_round);
        }
        let LeaseRound { lost, mut undecided, .. } = lost_round;
        self.withdraw_before_retry(stream, reader, lost).await;

        // A replica accepts a payload only after its predecessors.
        undecided.sort_unstable();
        let payloads =
            self.ctx.disk_reader.read_payloads(stream, undecided.clone(), PULL_BYTES_MAX).await;
        self.lease_round(stream, reader, &undecided, &payloads, purpose).await
    }

    /// Makes messages deliverable again after other replicas refused to expire them
    /// (RejectedExpiryIsPostponed). Each comes with the time that it has left on those replicas, in
    /// ms.
    fn postpone_expiries(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        mut messages: Vec<(Position, u64)>,
    ) {
        messages.retain(|(_, left_ms)| *left_ms >= POSTPONE_MS_MIN);
        let Some(cell) = self.ctx.replica.loaded_cell(stream.generation) else { return };
        self.ctx.replica.decide_reader(&cell, reader, |reader, now_ms| {
            for (position, left_ms) in messages {
                let until_ms = now_ms + left_ms.min(POSTPONE_MS_MAX);
                reader.postpone_expiry(position, until_ms, now_ms);
            }
        });
    }

    /// Leases messages like [`Self::lease_internal`], for a client that moves or reschedules them.
    /// Runs on the dispatcher if possible.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if no majority voted.
    pub(crate) async fn lease_for_move(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: Vec<Position>,
    ) -> Result<Vec<SettleItem>, ReplicaError> {
        let positions = &positions;
        let attempt = |stream| async move {
            self.lease_for_move_in_view(&stream, reader, positions.clone()).await
        };
        self.ctx.coordinator.follow_layout(stream, attempt).await
    }

    async fn lease_for_move_in_view(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: Vec<Position>,
    ) -> Result<Vec<SettleItem>, ReplicaError> {
        let call = || calls::lease_for_move(stream, reader, positions.clone());
        if let Route::Remote(nodes) = self.ctx.coordinator.route_to_dispatcher(stream)
            && let Some(result) =
                self.ctx.forwarder.forward(nodes, stream, call).await.into_result()
        {
            return result;
        }
        let mut won = Vec::new();
        if let Err(error) = self.lease_until_decided(stream, reader, &positions, &mut won).await {
            won.iter_mut().for_each(|lease| lease.action = SettleAction::Withdraw);
            self.withdraw_before_retry(stream, reader, won).await;
            return Err(error);
        }
        Ok(won)
    }

    /// Leases messages for a move, and adds their handles to `won`. The others are reported as
    /// in use, so a lagging replica must not decide the vote (MovesSupplyPayloads).
    async fn lease_until_decided(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: &[Position],
        won: &mut Vec<SettleItem>,
    ) -> Result<(), ReplicaError> {
        let mut undecided = self.move_round(stream, reader, positions, &[], won).await?;

        let mut layout_retry = self.ctx.coordinator.layout_retry();
        let mut retries = 0;
        while !undecided.is_empty() {
            let stream = &*self.ctx.coordinator.with_current_view(stream);

            // Once the retries are used up, continue only during a layout change. If that outlasts
            // the wait, fail. Otherwise skip the undecided messages.
            if retries >= MOVE_RETRIES_MAX && layout_retry.next_round(stream).await.is_none() {
                if self.ctx.coordinator.is_layout_changing(stream) {
                    return Err(ReplicaError::ViewChanged);
                }
                break;
            }
            retries += 1;

            // Ask again with the payloads, for the replicas that lack the messages.
            self.fetch_missing(stream, &undecided).await?;
            let mut rest = std::mem::take(&mut undecided);
            while !rest.is_empty() {
                let payloads =
                    self.ctx.disk_reader.read_payloads(stream, rest.clone(), PULL_BYTES_MAX).await;
                let count =
                    payloads.iter().take_while(|it| !matches!(it, Payload::Skipped)).count();
                if count == 0 {
                    return Err(ReplicaError::Overloaded);
                }
                let batch: Vec<_> = rest.drain(..count).collect();
                undecided.extend(self.move_round(stream, reader, &batch, &payloads, won).await?);
            }
        }
        Ok(())
    }

    /// Catches up with a majority if this replica lacks one of the messages.
    async fn fetch_missing(
        &self,
        stream: &StreamRef,
        positions: &[Position],
    ) -> Result<(), ReplicaError> {
        let cell = self.ctx.replica.cell(stream.generation).await?;
        if cell.inspect(|state| positions.iter().all(|at| state.is_known(at.1))) {
            return Ok(());
        }

        let sync = Box::pin(self.ctx.repairer.sync_with_quorum(stream, Instant::now()));
        let is_synced = timeout(stream.deadline.remaining(), sync).await == Ok(true);
        is_synced.then_some(()).ok_or(ReplicaError::Behind)
    }

    /// Runs one round of [`Self::lease_until_decided`], and returns the undecided messages.
    async fn move_round(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: &[Position],
        payloads: &[Payload],
        won: &mut Vec<SettleItem>,
    ) -> Result<Vec<Position>, ReplicaError> {
        let round = self.lease_round(stream, reader, positions, payloads, Purpose::Move).await?;
        won.extend(round.won);

        let will_retry = if round.has_quorum {
            !round.undecided.is_empty()
        } else {
            self.ctx.coordinator.is_layout_changing(stream)
        };
        if will_retry {
            self.withdraw_before_retry(stream, reader, round.lost).await;
        } else {
            self.settlements.withdraw_items(stream, reader, round.lost);
        }

        if round.has_quorum {
            Ok(round.undecided)
        } else {
            Err(round.error.unwrap_or(ReplicaError::Overloaded))
        }
    }

    /// Waits until a majority has recorded withdrawals, so that the next attempt does not find the
    /// messages leased. They are also retried in the background, in case this fails.
    async fn withdraw_before_retry(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
    ) {
        if !items.is_empty() {
            self.settlements.withdraw_items(stream, reader, items.clone());
            self.settlements.settle(stream, reader, items, false).await;
        }
    }

    /// Builds a lease request under a new ballot.
    fn new_lease_op(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: &[Position],
        purpose: Purpose,
    ) -> LeaseOp {
        let replica = &self.ctx.replica;
        let (counter, failures) = replica.with_state(cell, |state, now_ms| {
            let failures = state.with_reader(reader, |reader| {
                positions.iter().map(|(_, dot)| reader.leases().failures(*dot, now_ms)).collect()
            });
            (replica.allocate_counter(state, reader), failures)
        });

        LeaseOp {
            header: stream.header(),
            reader,
            requester: RequesterId::random(self.ctx.coordinator.rng()),
            holder: "".into(),
            purpose,
            counter,
            duration_ms: LEASE_MS,
            dots: positions.iter().copied().map(LeaseDot::without_payload).collect(),
            failures,
        }
    }

    /// Requests leases once. `payloads` belong to the first `positions`, and go only to the
    /// replicas that lack one.
    async fn lease_round(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: &[Position],
        payloads: &[Payload],
        purpose: Purpose,
    ) -> Result<LeaseRound, ReplicaError> {
        let stream = &*self.ctx.coordinator.with_current_view(stream);
        let cell = self.ctx.replica.cell(stream.generation).await?;
        let op = self.new_lease_op(&cell, stream, reader, positions, purpose);
        let LeaseOp { requester, counter, .. } = op;
        let request = lease_call(&cell, op, payloads);

        let mut voters = Tally::new(stream.view.clone());
        let ack = |position: &Position| SettleItem {
            requester,
            counter,
            ..unleased_item(*position, SettleAction::Ack)
        };
        let mut leases: Vec<_> =
            positions.iter().map(|position| (ack(position), voters.clone())).collect();
        let mut error = None;
        let mut highest_counter = 0;
        let mut needs_payloads = false;
        let mut due_in_ms = BTreeMap::new();
        // New replicas may have copied a lease without its release, so only the old ones count.
        let mut unavailable = vec![Tally::new(stream.view.old_set_only()); positions.len()];

        self.ctx
            .coordinator
            .broadcast(stream, request, None, |node, response| {
                if let Ok(Response::Leased(votes)) = response {
                    voters.record_yes(node);
                    highest_counter = highest_counter.max(count_votes(&mut leases, node, &votes));
                    needs_payloads |= votes.contains(&LeaseVote::NeedsPayload);
                    record_due_times(&mut due_in_ms, positions, &votes);
                    for (tally, vote) in unavailable.iter_mut().zip(votes) {
                        if is_unavailable(vote) {
                            tally.record_yes(node);
                        } else {
                            tally.record_no(node);
                        }
                    }
                } else {
                    if let Ok(Response::Rejected(rejection)) = response {
                        error = Some(rejection);
                    }
                    voters.record_lost(node);
                    leases.iter_mut().for_each(|(_, tally)| tally.record_lost(node));
                    unavailable.iter_mut().for_each(|tally| tally.record_lost(node));
                }

                // For a message that is not granted, also wait until it is known whether a majority
                // finds it unavailable, which decides whether another round may win it.
                voters.outcome().is_some()
                    && leases.iter().zip(&unavailable).all(|((_, granted), unavailable)| {
                        granted.has_quorum()
                            || granted.outcome().is_some() && unavailable.outcome().is_some()
                    })
            })
            .await;

        // The next ballot must exceed the highest that other replicas have seen.
        cell.with_reader_mut(reader, |it| it.leases_mut().raise_counter(highest_counter));

        let undecided = (leases.iter().zip(&unavailable))
            .filter(|((_, granted), unavailable)| {
                !granted.has_quorum() && !unavailable.has_quorum()
            })
            .map(|((ack, _), _)| ack.position)
            .collect();

        let (won, lost): (Vec<_>, Vec<_>) =
            leases.into_iter().partition(|(_, tally)| tally.has_quorum());
        let won = won.into_iter().map(|(ack, _)| ack).collect();
        let has_quorum = voters.has_quorum();
        let lost = lost
            .into_iter()
            .map(|(ack, _)| SettleItem { action: SettleAction::Withdraw, ..ack })
            .collect();
        let is_outbid = highest_counter > 0;
        Ok(LeaseRound {
            won,
            lost,
            error,
            is_outbid,
            needs_payloads,
            undecided,
            has_quorum,
            due_in_ms,
        })
    }
}

/// Returns the call that requests leases, and supplies `payloads` to the replicas that need them.
fn lease_call(cell: &Arc<StreamCell>, op: LeaseOp, payloads: &[Payload]) -> QuorumRequest {
    let request = Arc::new(Request::Lease(op));
    if payloads.is_empty() || !rule_on(Rule::MovesSupplyPayloads) {
        return QuorumRequest::new(request);
    }

    let found = payloads.iter().map(|payload| match payload {
        Payload::Found(stored) => Some(stored.clone()),
        Payload::Missing | Payload::Skipped => None,
    });
    let fallback = with_payloads(cell.clone(), request.clone(), found.collect());
    QuorumRequest { fallback: Some(fallback), ..QuorumRequest::new(request) }
}

/// Returns whether a vote rejects a lease because of the message's state.
fn is_unavailable(vote: LeaseVote) -> bool {
    use LeaseVote::{Granted, LowBallot, NeedsPayload};
    !matches!(vote, Granted { .. } | NeedsPayload | LowBallot { .. })
}

/// Records the time after which a replica would accept each message that it rejected, unless
/// another replica reported a shorter one.
fn record_due_times(
    due: &mut BTreeMap<Position, u64>,
    positions: &[Position],
    votes: &[LeaseVote],
) {
    for (position, vote) in positions.iter().zip(votes) {
        if let LeaseVote::Ineligible { due_in_ms: due_in_ms @ 1.. } = *vote {
            due.entry(*position).and_modify(|it| *it = due_in_ms.min(*it)).or_insert(due_in_ms);
        }
    }
}

/// Counts a replica's votes. Returns the highest fencing token that it reported when rejecting a
/// ballot, or 0 if there is none.
fn count_votes(leases: &mut [(SettleItem, Tally)], node: NodeId, votes: &[LeaseVote]) -> u64 {
    let mut highest = 0;
    for (i, (ack, tally)) in leases.iter_mut().enumerate() {
        match votes.get(i) {
            Some(LeaseVote::Granted { receive_count, failure_count, .. }) => {
                ack.receive_count = ack.receive_count.max(*receive_count);
                ack.failure_count = ack.failure_count.max(*failure_count);
                tally.record_yes(node);
            }
            Some(LeaseVote::LowBallot { max_rejected }) => {
                highest = highest.max(*max_rejected);
                tally.record_no(node);
            }
            _ => tally.record_no(node),
        }
    }
    highest
}
