//! Votes on lease requests, both this node's own as the dispatcher and those of other nodes.

use super::Replica;
use super::rows::ROW_BYTES;
use super::stream_cell::StreamCell;
use super::votes::WITH_ROUND;
use std::sync::Arc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{
    LeaseOp, LeaseVote, OpHeader, Purpose, ReplicaError, Response, SettleAction, SettleOp,
};
use tertulia_protocol::stream::Stream;
use tertulia_store::{Flush, Ticket, WriteClass};

/// The disk space that is reserved to withdraw the grants of one request.
const WITHDRAWAL_BYTES: usize = 256 * ROW_BYTES;

/// Returns the disk space that a lease request may take.
fn lease_bytes(op: &LeaseOp) -> usize {
    let payload_bytes = |envelope: &Arc<Envelope>| envelope.ciphertext().len();
    op.dots.iter().map(|item| ROW_BYTES + item.envelope.as_ref().map_or(0, payload_bytes)).sum()
}

impl Replica {
    pub(super) async fn handle_lease(
        &self,
        op: &LeaseOp,
        flush: Flush,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell(op.header.stream).await?;
        let mut op = op.clone();
        if !op.purpose.needs_expiry_check() || !rule_on(Rule::DeadlinesRequireMajority) {
            let (ticket, votes) = self.lease_with_flush(&cell, &mut op, usize::MAX, flush)?;
            return Ok((ticket, Response::Leased(votes)));
        }

        // A replica can check the expiry only of a message that it has.
        if op.dots.iter().any(|item| item.envelope.is_some()) {
            self.store_payloads(&cell, &op)?;
        }
        let rejections = self.check_expired(&cell, &op).await?;

        let mut is_expired = rejections.iter().map(Option::is_none);
        op.dots.retain(|_| is_expired.next().unwrap_or(false));
        let (ticket, votes) = self.lease_with_flush(&cell, &mut op, usize::MAX, flush)?;

        let mut votes = votes.into_iter();
        let vote = |rejection: Option<LeaseVote>| {
            rejection.or_else(|| votes.next()).unwrap_or(LeaseVote::Ineligible { due_in_ms: 0 })
        };
        Ok((ticket, Response::Leased(rejections.into_iter().map(vote).collect())))
    }

    /// Submits the payloads of a lease request, without waiting for the disk.
    fn store_payloads(&self, cell: &Arc<StreamCell>, op: &LeaseOp) -> Result<(), ReplicaError> {
        self.check_view(&op.header)?;
        let admission = self.admit(WriteClass::Reserve, lease_bytes(op))?;

        self.decide(cell, op.reader, |stream, now_ms| {
            let changes = stream.store_payloads(op, now_ms)?;
            drop(self.submit(admission, cell.generation, stream, changes));
            Ok(())
        })
    }

    /// Allocates a fencing token higher than any granted so far, including by replicas that were
    /// permanently lost (FencingTokensIncrease).
    pub(crate) fn allocate_counter(&self, stream: &mut Stream, reader: SubscriptionId) -> u64 {
        let at_least = self.deps.layouts.current().layout.min_counter().max(1);
        stream
            .reader_mut(reader)
            .map_or(at_least, |mut it| it.leases_mut().allocate_counter(at_least))
    }

    /// Votes on a lease request for a loaded stream. A fencing token of 0 is replaced with the next
    /// token within the same decision, so no other lease can come in between
    /// (FencingTokensIncrease). Messages that would exceed `in_flight_max` or the rate limit are
    /// removed from the end of the request in that decision too, because concurrent receives may
    /// have picked for the same capacity. The commit starts with the round that sends the request.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the request is rejected, in which case nothing was granted.
    pub fn lease(
        &self,
        cell: &Arc<StreamCell>,
        op: &mut LeaseOp,
        in_flight_max: usize,
    ) -> Result<(Ticket, Vec<LeaseVote>), ReplicaError> {
        self.lease_with_flush(cell, op, in_flight_max, WITH_ROUND)
    }

    fn lease_with_flush(
        &self,
        cell: &Arc<StreamCell>,
        op: &mut LeaseOp,
        in_flight_max: usize,
        flush: Flush,
    ) -> Result<(Ticket, Vec<LeaseVote>), ReplicaError> {
        let _request_guard = self.deps.layouts.start_request();
        self.check_view(&op.header)?;
        let admission = self.admit(WriteClass::Reserve, lease_bytes(op))?.with_flush(flush);

        let wall_ms = self.deps.hlc.wall_ms();
        self.decide(cell, op.reader, |stream, now_ms| {
            let in_flight = stream.with_reader(op.reader, |it| it.leases().in_flight());
            op.dots.truncate(in_flight_max.saturating_sub(in_flight));

            // A counter of 0 means that this node coordinates the request, and has yet to allocate
            // its fencing token.
            if op.counter == 0 {
                if op.purpose == Purpose::Deliver {
                    op.dots.truncate(
                        stream.with_reader_mut(op.reader, |it| it.rate_allowance(now_ms)),
                    );
                }
                op.counter = self.allocate_counter(stream, op.reader);
            }

            let (votes, changes) = stream.lease(op, now_ms, wall_ms)?;
            self.missed_releases.record_conflicts(op, &votes);

            let granted = votes.iter().filter(|it| matches!(it, LeaseVote::Granted { .. })).count();
            if granted > 0 {
                cell.keyed_receives.notify_granted(op.requester);
                // One slow subscription must not slow down a topic, so only queues are throttled.
                // One with a rate limit is meant to have a backlog.
                if op.purpose == Purpose::Deliver
                    && op.reader == SubscriptionId::QUEUE
                    && stream.with_reader(op.reader, |it| it.rules().rate_limit.is_none())
                {
                    let ready = stream.counts(op.reader).ready;
                    let sizes =
                        op.dots.iter().map(|it| stream.messages().sizes().get(it.position.1));
                    cell.send_throttle.record_lease(granted as u64, sizes, ready);
                }
            }
            Ok((self.submit(admission, cell.generation, stream, changes), votes))
        })
    }

    /// Returns the leases that a request holds on this replica.
    pub(crate) async fn leases_of(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        requester: RequesterId,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let leased = self
            .decide_reader(&cell, reader, |it, now_ms| it.leases().leased_to(requester, now_ms));
        Ok((self.store().barrier(), Response::Leases(leased)))
    }

    /// Returns the active consumer lease on a message on this replica, if any.
    pub(crate) async fn active_lease(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        dot: Dot,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let active = self.decide_reader(&cell, reader, |reader, now_ms| {
            // The broker takes internal leases to move or drop a message. These have an empty
            // holder name.
            let is_consumer_lease = reader.leases().holder(dot) != Some("");
            reader
                .leases()
                .attempt(dot)
                .copied()
                .filter(|it| is_consumer_lease && it.is_leased(now_ms))
        });
        Ok((self.store().barrier(), Response::Leases(active.into_iter().collect())))
    }

    pub(crate) async fn count_leases(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let count = self.decide(&cell, reader, |state, _| state.counts(reader).leased);
        Ok((self.store().barrier(), Response::Count(count)))
    }

    /// Returns the messages that are waiting for a retry on this replica.
    pub(crate) async fn list_retrying(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        dots: Option<&[Dot]>,
        max: usize,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let (messages, total) = self
            .decide_reader(&cell, reader, |it, now_ms| it.view().list_retrying(dots, max, now_ms));
        Ok((self.store().barrier(), Response::Retrying(messages, total)))
    }

    /// Durably promises to reject these ballots, except those with an active lease on this replica.
    pub(crate) async fn reject_ballots(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        ballots: &[(RequesterId, u64)],
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for(header).await?;
        let admission = self.admit(WriteClass::Reserve, ballots.len() * ROW_BYTES)?;

        let (ticket, rejected) = self.decide(&cell, reader, |stream, now_ms| {
            let mut rejected = Vec::with_capacity(ballots.len());
            let mut changes = Vec::new();
            for &(requester, counter) in ballots {
                let (is_rejected, change) = stream.with_reader_mut(reader, |it| {
                    it.leases_mut().reject_ballot(requester, counter, now_ms)
                });
                rejected.push(is_rejected);
                changes.extend(change);
            }
            (self.submit(admission, cell.generation, stream, changes), rejected)
        });
        Ok((ticket, Response::BallotsRejected(rejected)))
    }

    /// Revokes a request's grants on this replica, and rejects any further grants to it
    /// (ReleaseUndeliveredLeases).
    pub(crate) async fn withdraw(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        requester: RequesterId,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell_for_withdrawal(header).await?;
        let admission = self.admit(WriteClass::Reserve, WITHDRAWAL_BYTES)?;
        let ticket = self.decide(&cell, reader, |stream, now_ms| {
            let withdrawn =
                stream.reader_mut(reader).map(|mut it| it.withdraw_request(requester, now_ms));
            let changes = withdrawn.transpose()?.unwrap_or_default();
            Ok(self.submit(admission, cell.generation, stream, changes))
        })?;
        self.check_view(header)?;
        Ok((ticket, Response::BallotsRejected(vec![true])))
    }

    /// Applies the withdrawals among settlements that were sent in another view. They are not
    /// repeated once a majority has recorded them, but this may be the replica that has the grant.
    pub(super) async fn withdraw_without_vote(&self, op: &SettleOp) -> Result<(), ReplicaError> {
        let mut op = op.clone();
        op.items.retain(|item| item.action == SettleAction::Withdraw);
        if op.items.is_empty() {
            return Ok(());
        }
        let cell = self.cell_for_withdrawal(&op.header).await?;
        self.settle(&cell, &op, Flush::Now).map(drop)
    }

    /// A withdrawal only counts in this node's view, but is valid in any (WithdrawalsIgnoreViews).
    async fn cell_for_withdrawal(
        &self,
        header: &OpHeader,
    ) -> Result<Arc<StreamCell>, ReplicaError> {
        match self.cell_for(header).await {
            Err(ReplicaError::ViewChanged) if rule_on(Rule::WithdrawalsIgnoreViews) => {
                self.cell(header.stream).await
            }
            result => result,
        }
    }
}
