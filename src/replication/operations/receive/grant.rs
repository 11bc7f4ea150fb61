//! Requests leases on the messages that a receive picked, and counts the replicas' votes.

use super::batch::{DecryptedBatch, DecryptedMessage, LeasedBatch, order_hlc};
use super::rejected_grants::VoteHints;
use super::{Delivery, Lease, ReceiveAttempt, ReceiveError, ReceiveOptions, Receives};
use crate::operations::PerMessage;
use crate::operations::lease_payloads::with_payloads;
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::tallies::Tallies;
use crate::replica::stream_cell::{Side, StreamCell};
use crate::replica::votes::Vote;
use std::sync::Arc;
use tertulia_base::clock::Clock as _;
use tertulia_base::ids::RequesterId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::failure::Failure;
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::op::{
    LeaseDot, LeaseOp, LeaseVote, Purpose, Request, Response, SettleAction,
};
use tertulia_protocol::quorum::Tally;

impl Receives {
    /// Requests leases on the messages, and returns those that a majority granted.
    pub(super) async fn grant(
        &self,
        mut decrypted: DecryptedBatch,
        stream: &StreamRef,
        options: &ReceiveOptions,
        attempt: ReceiveAttempt,
    ) -> Result<LeasedBatch, ReceiveError> {
        let replica = &self.ctx.replica;
        let cell = decrypted.picked.cell.clone();
        let mut op = lease_op(stream, options, attempt.id, &decrypted.messages);
        let (ticket, votes) =
            replica.lease(&cell, &mut op, options.in_flight_max).map_err(ReceiveError::Rejected)?;

        // This replica just allocated the fencing token, so it rejects the token only if another
        // attempt of a keyed request holds leases (OneAttemptHoldsLeases), or if the request was
        // withdrawn.
        let is_rejected = votes.iter().all(|vote| matches!(vote, LeaseVote::LowBallot { .. }));
        if votes.is_empty() || (is_rejected && options.requester.is_some()) {
            return Ok(self.empty_batch(stream, options));
        }
        if is_rejected {
            // No client is waiting for a withdrawn request.
            return Err(ReceiveError::Contended);
        }

        decrypted.messages.truncate(votes.len());
        let states = local_attempts(&cell, &op);

        // Leave only the messages that this replica did not grant in `picked`, which requeues them
        // on drop. They have no local lease, so no lease expiry would requeue them, regardless of
        // the other votes.
        let mut is_granted = votes.iter().map(|vote| matches!(vote, LeaseVote::Granted { .. }));
        decrypted.picked.messages.retain(|_| is_granted.next() != Some(true));

        let grant = LocalGrant { cell: &cell, options, attempt, counter: op.counter };
        let request = Arc::new(Request::Lease(op));
        let payloads = decrypted.messages.iter().map(|it| Some(it.stored.clone())).collect();
        let fallback = with_payloads(cell.clone(), request.clone(), payloads);

        let messages = decrypted.messages.drain(..).zip(states);
        let deliveries = messages.map(|(message, state)| grant.deliver(message, state)).collect();

        // From here on, dropping `batch` withdraws the leases.
        let batch = LeasedBatch {
            settlements: self.settlements.clone(),
            stream: stream.clone(),
            reader: options.reader,
            deliveries,
            is_repeat: false,
        };

        let cast = Vote::Accepted(ticket, Response::Leased(votes));
        let request = QuorumRequest { fallback: Some(fallback), ..QuorumRequest::new(request) };
        self.count_grants(batch, (options.max_per_group > 1).then_some(&*cell), request, cast).await
    }

    /// Sends the lease request, and returns the part of `batch` that a majority granted.
    /// `batched_in` is the local replica if the request may hold several messages of one group.
    async fn count_grants(
        &self,
        mut batch: LeasedBatch,
        batched_in: Option<&StreamCell>,
        request: QuorumRequest,
        cast: Vote,
    ) -> Result<LeasedBatch, ReceiveError> {
        let stream_ref = batch.stream.clone();
        let view = stream_ref.view.clone();
        let mut tallies = Tallies::new(batch.deliveries.len(), Tally::new(view.clone()));
        let mut voters = Tally::new(view.clone());
        let mut hints = VoteHints::default();

        let has_view_mismatch = self
            .ctx
            .coordinator
            .broadcast(&stream_ref, request, Some(cast), |node, response| {
                match response {
                    Ok(Response::Leased(votes)) if votes.len() == tallies.len() => {
                        let mut are_granted = PerMessage::with_capacity(votes.len());
                        for (delivery, vote) in batch.deliveries.iter_mut().zip(votes) {
                            are_granted.push(delivery.merge_vote(vote));
                            hints.record(node, delivery.lease.position, vote);
                        }

                        voters.record_yes(node);
                        tallies.record(&are_granted, true, |tally, is_granted| {
                            if is_granted { tally.record_yes(node) } else { tally.record_no(node) }
                        });
                    }
                    _ => {
                        voters.record_lost(node);
                        tallies.record_all(|tally| tally.record_lost(node));
                    }
                }

                // Also wait until it is known whether a majority has responded. The tallies may be
                // final earlier, but the receive fails without a majority.
                voters.outcome().is_some() && tallies.all(|tally| tally.outcome().is_some())
            })
            .await;

        // Do not deliver a lease that expired while waiting for the replicas
        // (ExpiredLeasesAreNotDelivered).
        let now_ms = self.ctx.coordinator.clock().boottime_ms();
        let is_expired = |lease: &Lease| {
            !lease.is_active_at(now_ms) && rule_on(Rule::ExpiredLeasesAreNotDelivered)
        };
        let mut has_quorum = tallies.iter().map(Tally::has_quorum);
        let is_lost = |it: &mut Delivery| has_quorum.next() != Some(true) || is_expired(&it.lease);
        let mut lost: Vec<Delivery> = batch.deliveries.extract_if(.., is_lost).collect();
        if let Some(cell) = batched_in {
            lost.extend(batch.take_out_of_order(cell));
        }

        // Dropping this withdraws the lost leases, even if the client disconnects during
        // `apply_hints` (ReleaseUndeliveredLeases).
        let lost = LeasedBatch {
            settlements: self.settlements.clone(),
            stream: stream_ref,
            reader: batch.reader,
            deliveries: lost,
            is_repeat: false,
        };
        self.apply_hints(&batch, hints).await;
        if has_view_mismatch && batch.deliveries.is_empty() {
            // The next attempt must find these messages again (OperationsFollowTheLayout).
            let withdraw = |it: &Delivery| it.lease.to_settle_item(SettleAction::Withdraw);
            let items = lost.deliveries.iter().map(withdraw).collect();
            let is_late = false;
            self.settlements.settle(&lost.stream, lost.reader, items, is_late).await;
        }
        drop(lost);

        let prioritized = batch.deliveries.iter().filter(|it| it.header.priority > 0).count();
        if prioritized > 0 {
            metrics::counter!("tertulia_priority_deliveries_total").increment(prioritized as u64);
        }

        if voters.has_quorum() { Ok(batch) } else { Err(ReceiveError::NoQuorum) }
    }
}

/// What the leases have in common that the local replica has decided on in one request.
struct LocalGrant<'a> {
    cell: &'a StreamCell,
    options: &'a ReceiveOptions,
    attempt: ReceiveAttempt,
    /// The fencing token.
    counter: u64,
}

impl LocalGrant<'_> {
    /// Builds a delivery from a message and its local lease state. The votes complete its lease.
    fn deliver(&self, message: DecryptedMessage, state: Option<Attempt>) -> Delivery {
        let lease = Lease {
            position: message.position,
            requester: self.attempt.id,
            counter: self.counter,
            receive_count: 0,
            failure_count: state.map_or(0, |it| it.failure_count),
            first_received_ms: 0,
            started_ms: self.attempt.started_ms,
            duration_ms: self.options.duration_ms,
        };

        let header = &message.stored.envelope.header;
        Delivery {
            lease,
            header: header.clone(),
            order_hlc: order_hlc(self.cell, header),
            content: message.content,
            dead_letter: state.and_then(|it| it.dead_letter).filter(|_| self.options.from_dead),
            last_error: state.and_then(|it| it.failure).map(Failure::without_reason),
            interruptions: state.map_or(0, |it| it.interruptions),
        }
    }
}

/// Builds a lease request without payloads. The local replica fills in the fencing token.
fn lease_op(
    stream: &StreamRef,
    options: &ReceiveOptions,
    requester: RequesterId,
    messages: &[DecryptedMessage],
) -> LeaseOp {
    LeaseOp {
        header: stream.header(),
        reader: options.reader,
        requester,
        holder: options.holder.clone(),
        purpose: match options.side() {
            Side::Ready => Purpose::Deliver,
            Side::Dead => Purpose::DeliverDead,
        },
        counter: 0,
        duration_ms: options.duration_ms,
        dots: messages.iter().map(|m| LeaseDot::without_payload(m.position)).collect(),
        failures: Vec::new(),
    }
}

/// Returns this replica's lease state for each message of a request.
fn local_attempts(cell: &StreamCell, op: &LeaseOp) -> Vec<Option<Attempt>> {
    cell.decide(|state| {
        op.dots.iter().map(|dot| state.attempt(op.reader, dot.position.1).copied()).collect()
    })
}
