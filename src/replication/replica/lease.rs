//! Votes on lease requests, both this node's own as the dispatcher and those of other nodes.

use super::rows::ROW_BYTES;
use super::stream_cell::StreamCell;
use super::{Replica, StoreFailed};
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{LeaseOp, LeaseVote, Purpose, ReplicaError, Response, VoterResponse};
use tertulia_protocol::stream::Stream;
use tertulia_store::{Flush, Ticket, WriteClass};

impl Replica {
    pub(super) async fn handle_lease(
        &self,
        op: &LeaseOp,
        flush: Flush,
    ) -> Result<(Ticket, Response), ReplicaError> {
        let cell = self.cell(op.header.stream).await?;
        let mut op = op.clone();
        if !op.purpose.needs_expiry_check() {
            let (ticket, votes) = self.lease_with_flush(&cell, &mut op, usize::MAX, flush)?;
            return Ok((ticket, Response::Leased(votes)));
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

    /// Returns a fencing token higher than any granted so far, including by replicas that were
    /// permanently lost [R24].
    pub(crate) fn next_counter(&self, stream: &Stream, reader: SubscriptionId) -> u64 {
        stream.next_counter(reader).max(self.deps.layouts.current().layout.min_counter())
    }

    /// Votes on a lease request for a loaded stream. A fencing token of 0 is replaced with the next
    /// token within the same decision, so no other lease can come in between [R24]. Messages
    /// that would exceed `in_flight_max` or the rate limit are removed from the end of the request
    /// in that decision too, because concurrent receives may have picked for the same capacity.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the request is rejected, in which case nothing was granted.
    pub fn lease(
        &self,
        cell: &Arc<StreamCell>,
        op: &mut LeaseOp,
        in_flight_max: usize,
    ) -> Result<(Ticket, Vec<LeaseVote>), ReplicaError> {
        self.lease_with_flush(cell, op, in_flight_max, Flush::Now)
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
        let payload_len = |e: &Arc<Envelope>| e.ciphertext.len();
        let bytes =
            op.dots.iter().map(|d| ROW_BYTES + d.envelope.as_ref().map_or(0, payload_len)).sum();
        let admission = self.admit(WriteClass::Reserve, bytes)?.with_flush(flush);
        let wall_ms = self.deps.hlc.wall_ms();
        self.decide(cell, op.reader, |stream, now_ms| {
            op.dots.truncate(in_flight_max.saturating_sub(stream.in_flight(op.reader)));
            if op.counter == 0 {
                if op.purpose == Purpose::Deliver {
                    op.dots.truncate(stream.rate_allowance(op.reader, now_ms));
                }
                op.counter =
                    stream.allocate_counter(op.reader, self.next_counter(stream, op.reader));
            }
            let (votes, changes) = stream.lease(op, now_ms, wall_ms)?;
            let granted = votes.iter().filter(|it| matches!(it, LeaseVote::Granted { .. })).count();
            if granted > 0 {
                cell.keyed_receives.notify_granted(op.requester);
                // One slow subscription must not slow down a topic, so only queues are throttled.
                // One with a rate limit is meant to have a backlog.
                if op.purpose == Purpose::Deliver
                    && op.reader == SubscriptionId::QUEUE
                    && stream.rate_allowance(op.reader, now_ms) == usize::MAX
                {
                    let ready = stream.counts(op.reader).ready;
                    cell.send_throttle.record_deliveries(granted as u64, ready);
                }
            }
            Ok((self.submit(admission, cell.generation, stream, changes), votes))
        })
    }

    /// Waits until a ticket from [`Replica::lease`] is durable, and returns the reply with its
    /// votes.
    ///
    /// # Errors
    /// Returns [`StoreFailed`] if the commit fails.
    pub(crate) async fn reply_leased(
        &self,
        ticket: Ticket,
        votes: Vec<LeaseVote>,
    ) -> Result<VoterResponse, StoreFailed> {
        self.reply(ticket, Response::Leased(votes)).await
    }
}
