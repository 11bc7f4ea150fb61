//! Settlement: records the outcome of leased messages on a majority.

pub(crate) mod internal_leases;
mod votes;
pub(super) mod withdraw;

use super::Context;
use super::disk_reader::reason_associated_data;
use crate::quorum::coordinator::{CATCH_UP_DELAY, QuorumRequest, StreamRef};
use crate::quorum::rounds::Destination;
use crate::quorum::rounds::batch::{Combine, EarlyOutcomes, PendingRequests, Waiting};
use crate::quorum::tallies::Tallies;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::Reason;
use tertulia_protocol::op::{Reasons, ReplicaError, Request, SettleAction, SettleItem, SettleOp};
use tertulia_protocol::stream::Position;
use tertulia_security::encryption::encrypt_reason;
use tokio::time::{Instant, timeout};
use votes::SettleTally;

pub use super::wire::receive::SettleOutcome;

/// When settlements are recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// At once. The leases are active.
    OnTime,
    /// After a majority has confirmed that the leases, which may have expired, were not superseded.
    Late,
    /// With the round of another request, or after a delay. The client does not wait.
    Deferred,
}

/// What a round of settlements does.
pub(super) enum Round {
    /// The replicas only report how they would vote, and write nothing.
    Check,
    /// The replicas record the settlements, and these failure reasons.
    Record(Reasons),
    /// The replicas record acknowledgments that a receive is waiting for.
    RecordWithReceive,
}

impl Round {
    fn into_request(
        self,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
    ) -> QuorumRequest {
        let (check_only, is_urgent, reasons) = match self {
            Self::Check => (true, false, Reasons::new()),
            Self::Record(reasons) => (false, false, reasons),
            Self::RecordWithReceive => (false, true, Reasons::new()),
        };
        let op = SettleOp { header: stream.header(), reader, check_only, items, reasons };
        QuorumRequest { is_urgent, ..QuorumRequest::new(Arc::new(Request::Settle(op))) }
    }
}

/// Acknowledges, extends, releases and withdraws leases.
pub struct Settlements {
    ctx: Context,
}

impl Settlements {
    pub(super) fn new(ctx: &Context) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone() })
    }

    /// Settles, extends or releases leases. `is_late` means that the leases have expired from the
    /// holder's point of view. In that case a majority is queried first, and a superseded lease
    /// yields [`SettleOutcome::Lost`] without any write (AckRequiresCurrentLease).
    #[boxed]
    pub async fn settle(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
        is_late: bool,
    ) -> Vec<SettleOutcome> {
        let timing = if is_late { Timing::Late } else { Timing::OnTime };
        self.settle_with_reasons(stream, reader, items, timing, Reasons::new()).await
    }

    /// Settles like [`Self::settle`], and records failure reasons.
    #[boxed]
    pub async fn settle_with_reasons(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
        timing: Timing,
        reasons: Reasons,
    ) -> Vec<SettleOutcome> {
        let current = self.ctx.coordinator.with_current_view(stream);
        let stream = &*current;

        if items.iter().any(|it| !matches!(it.action, SettleAction::Ack | SettleAction::Remove)) {
            return self.settle_once(stream, reader, items, timing, reasons).await;
        }

        let acks = SmallVec::<[_; 1]>::from_slice(&items);
        let outcomes = self.settle_once(stream, reader, items, timing, reasons).await;
        // A round fails as soon as a call is refused, which is before the failure detector notices.
        if !outcomes.contains(&SettleOutcome::Unknown) || !self.ctx.coordinator.is_replica(stream) {
            return outcomes;
        }
        Box::pin(self.retry_after_catch_up(stream, reader, &acks, timing, outcomes)).await
    }

    /// Repeats the acknowledgments with an unknown outcome once, after catching up. While a replica
    /// is unreachable, this one's vote is needed, but it abstains on a message that it has not
    /// received yet (KeyedAckRequiresMessage), and rejects while it has a competing grant.
    async fn retry_after_catch_up(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: &[SettleItem],
        timing: Timing,
        mut outcomes: Vec<SettleOutcome>,
    ) -> Vec<SettleOutcome> {
        let catch_up = self.ctx.repairer.sync_with_quorum(stream, Instant::now());
        if timeout(stream.deadline.remaining().min(CATCH_UP_DELAY), catch_up).await != Ok(true) {
            return outcomes;
        }
        let unknown =
            outcomes.iter_mut().zip(items).filter(|(it, _)| **it == SettleOutcome::Unknown);
        let (unknown, items): (Vec<_>, Vec<SettleItem>) = unknown.unzip();
        let retried = self.settle_once(stream, reader, items, timing, Reasons::new()).await;
        // The first round may have been recorded, so only a success changes the outcome (G7).
        for (outcome, _) in
            unknown.into_iter().zip(retried).filter(|it| it.1 == SettleOutcome::Done)
        {
            *outcome = SettleOutcome::Done;
        }
        outcomes
    }

    async fn settle_once(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
        timing: Timing,
        reasons: Reasons,
    ) -> Vec<SettleOutcome> {
        // A sole replica cannot split a vote, but should reject the same extensions
        // (LimitedLeasesAreNotRevived).
        let is_extension = |it: &SettleItem| {
            matches!(
                it.action,
                SettleAction::Extend { .. }
                    | SettleAction::ExtendDetached { .. }
                    | SettleAction::Renew { .. }
            )
        };

        let is_sole_replica = || stream.view.replicas().len() == 1;
        if timing != Timing::Late || (is_sole_replica() && !items.iter().any(is_extension)) {
            let count = items.len();
            let settlement = CombinedSettlement {
                settlements: self.clone(),
                stream: stream.clone(),
                reader,
                items,
                reasons,
                is_awaited: timing != Timing::Deferred,
            };
            if !settlement.is_small() {
                let round = Round::Record(settlement.reasons);
                return self
                    .settle_round(stream, reader, settlement.items, round, &mut |_| {})
                    .await;
            }

            let rounds = self.ctx.coordinator.rounds();
            let outcomes = rounds.submit(Destination::replicas_of(stream), settlement).await;
            return outcomes.unwrap_or_else(|| vec![SettleOutcome::Unknown; count]);
        }

        // The leases may have been superseded, so ask a majority first, and record only the items
        // that were not lost (AckRequiresCurrentLease).
        let checked =
            self.settle_round(stream, reader, items.clone(), Round::Check, &mut |_| {}).await;
        let remaining: Vec<SettleItem> = items
            .iter()
            .zip(&checked)
            .filter(|(_, outcome)| **outcome != SettleOutcome::Lost)
            .map(|(item, _)| *item)
            .collect();
        let settled =
            self.settle_round(stream, reader, remaining, Round::Record(reasons), &mut |_| {}).await;

        let mut settled = settled.into_iter();
        let merge = |outcome| match outcome {
            SettleOutcome::Lost => SettleOutcome::Lost,
            _ => settled.next().unwrap_or(SettleOutcome::Unknown),
        };
        checked.into_iter().map(merge).collect()
    }

    /// Runs a round on the replicas, and repeats it for the items that a layout change made fail
    /// (OperationsFollowTheLayout).
    pub(super) async fn settle_round(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
        round: Round,
        on_early: &mut EarlyOutcomes<'_, SettleOutcome>,
    ) -> Vec<SettleOutcome> {
        let check_only = matches!(round, Round::Check);
        if items.is_empty() {
            return Vec::new();
        }

        let mut tallies = Tallies::new(items.len(), SettleTally::new(&stream.view, check_only));
        let request = round.into_request(stream, reader, items);
        self.count_votes(stream, request.clone(), &mut tallies, on_early).await;

        let mut outcomes: Vec<_> = tallies.iter().map(SettleTally::outcome).collect();
        if !tallies.all(|it| !it.needs_retry(&stream.view)) {
            Box::pin(self.repeat_round(stream, request, tallies, &mut outcomes)).await;
        }
        outcomes
    }

    /// Repeats the round `first` for the items that a layout change made fail, and updates their
    /// `outcomes`.
    async fn repeat_round(
        &self,
        stream: &StreamRef,
        first: QuorumRequest,
        mut tallies: Tallies<SettleTally>,
        outcomes: &mut [SettleOutcome],
    ) {
        let Request::Settle(op) = &*first.request else { return };
        // For each tally, the index of its item in `op.items` and `outcomes`.
        let mut indexes: Vec<usize> = (0..tallies.len()).collect();
        let mut retry = self.ctx.coordinator.layout_retry();
        let mut stream = Cow::Borrowed(stream);

        loop {
            let voted = indexes.into_iter().zip(tallies.iter().cloned());
            let failed: Vec<_> = voted.filter(|(_, it)| it.needs_retry(&stream.view)).collect();
            if failed.is_empty() {
                return;
            }
            let Some(next) = retry.next_round(&stream).await else { return };

            indexes = failed.iter().map(|(index, _)| *index).collect();
            tallies = Tallies::new(failed.len(), SettleTally::new(&next.view, op.check_only));
            for (i, (index, mut tally)) in failed.into_iter().enumerate() {
                tally.restart(&next.view, op.items[index].action);
                *tallies.get_mut(i) = tally;
            }

            let items = indexes.iter().map(|i| op.items[*i]).collect();
            let op = SettleOp { header: next.header(), items, reasons: op.reasons.clone(), ..*op };
            let request = QuorumRequest { request: Arc::new(Request::Settle(op)), ..first.clone() };
            self.count_votes(&next, request, &mut tallies, &mut |_| {}).await;
            for (i, tally) in indexes.iter().zip(tallies.iter()) {
                outcomes[*i] = tally.outcome();
            }
            stream = Cow::Owned(next);
        }
    }

    async fn count_votes(
        &self,
        stream: &StreamRef,
        request: QuorumRequest,
        tallies: &mut Tallies<SettleTally>,
        on_early: &mut EarlyOutcomes<'_, SettleOutcome>,
    ) {
        let view = &stream.view;
        let is_final = |it: &SettleTally| it.is_round_over(view) && !it.needs_retry(view);
        self.ctx
            .coordinator
            .broadcast(stream, request, None, |node, response| {
                votes::record(tallies, node, &response);

                let is_over = tallies.all(|it| it.is_round_over(view));
                if !is_over && tallies.has_exceptions() {
                    on_early(&|i| is_final(tallies.get(i)).then(|| tallies.get(i).outcome()));
                }
                is_over
            })
            .await;
    }

    /// Encrypts a failure reason for a settlement, so that no replica stores it as plaintext.
    pub fn encrypt_reason(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dot: Dot,
        reason: &Reason,
    ) -> Bytes {
        let key = &stream.key;
        let aad = reason_associated_data(stream, reader);
        encrypt_reason(key, &dot, &aad, reason.0.as_bytes(), self.ctx.coordinator.rng()).into()
    }

    /// Returns the clock on which holders time their leases.
    pub(super) fn clock(&self) -> &ClusterClock {
        self.ctx.coordinator.clock()
    }
}

/// Builds a settlement that needs no lease.
pub(crate) fn unleased_item(position: Position, action: SettleAction) -> SettleItem {
    let requester = RequesterId([0; 16]);
    SettleItem { position, requester, counter: 0, receive_count: 0, failure_count: 0, action }
}

/// A settlement of active leases whose receipts have been verified.
struct CombinedSettlement {
    settlements: Arc<Settlements>,
    stream: StreamRef,
    reader: SubscriptionId,
    items: Vec<SettleItem>,
    reasons: Reasons,
    is_awaited: bool,
}

impl Combine for CombinedSettlement {
    type Outcome = Vec<SettleOutcome>;

    fn is_like(&self, other: &Self) -> bool {
        self.reader == other.reader
    }

    fn is_awaited(&self) -> bool {
        self.is_awaited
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
    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some((first, _)) = batch.first() else { return };
            let settlements = first.settlements.clone();
            let reader = first.reader;
            let stream = settlements.ctx.coordinator.with_current_view(&first.stream).into_owned();
            let mut items = Vec::new();
            let mut reasons = Reasons::new();
            let mut pending = PendingRequests::new(batch.into_iter().map(|(settlement, reply)| {
                items.extend(&settlement.items);
                reasons.extend(settlement.reasons);
                (settlement.items.len(), reply)
            }));
            let mut respond =
                |outcome_at: &dyn Fn(usize) -> Option<SettleOutcome>| pending.respond(outcome_at);
            let settled = settlements
                .settle_round(&stream, reader, items, Round::Record(reasons), &mut respond)
                .await;
            respond(&|i| settled.get(i).copied());
        })
    }
}
