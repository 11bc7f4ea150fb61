//! Leases that the broker takes for itself, to drop, move or bury messages: it acts like any consumer [F18].

use super::Operations;
use super::purge::item;
use super::wire::{Forwarded, Forwardee};
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::routing::Route;
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::ids::{NodeId, RequesterId, SubscriptionId};
use tertulia_protocol::op::{
    Answer, LeaseDot, LeaseOp, LeaseVote, Purpose, ReplicaRefusal, Request, SettleAction,
    SettleItem,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::Place;

/// Messages dealt with in one go.
pub(crate) const CHUNK: usize = 500;
/// How long the broker leases messages for itself, in ms.
const HOLD_MS: u64 = 30_000;

/// The result of one request for leases.
struct Round {
    /// An acknowledgement for each message that a majority granted.
    won: Vec<SettleItem>,
    /// A withdrawal for each of the others.
    lost: Vec<SettleItem>,
    refusal: Option<ReplicaRefusal>,
    /// A replica found the counter too low.
    is_outbid: bool,
    has_quorum: bool,
}

impl Operations {
    /// Buries messages that have failed too often; answers how many.
    pub(crate) async fn bury(
        self: &Arc<Self>,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<u64, ReplicaRefusal> {
        let _alone = cell.burying.lock().await;
        let replica = &self.replica;
        let doomed = replica.decide(cell, reader, |state, _| state.doomed(reader, CHUNK));
        let taken = self.take(stream, reader, of(&doomed, Purpose::Bury), Purpose::Bury).await?;
        Ok(taken.len() as u64)
    }

    /// Leases messages to the broker. Returns an acknowledgement, yet to be sent, for each that a majority
    /// granted.
    pub(crate) async fn take(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        places: Vec<Place>,
        purpose: Purpose,
    ) -> Result<Vec<SettleItem>, ReplicaRefusal> {
        if places.is_empty() {
            return Ok(Vec::new());
        }
        let Round { won, lost, refusal, .. } =
            self.lease_round(stream, reader, &places, purpose).await?;
        // What a minority granted would hide the messages until it runs out [R25].
        self.withdraw_items(stream, reader, lost);
        match refusal {
            Some(refusal) if won.is_empty() => Err(refusal),
            _ => Ok(won),
        }
    }

    /// [`Self::take`] for a client that moves or reschedules messages. Runs on the dispatcher if it can.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when no majority has voted.
    pub(crate) async fn take_to_move(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        places: Vec<Place>,
    ) -> Result<Vec<SettleItem>, ReplicaRefusal> {
        if let Route::There(nodes) = self.coordinator.to_dispatcher(stream) {
            let operation = Forwarded::Take(stream.target(), reader, places.clone());
            match self.hand_on_repeatable(nodes, stream.deadline, operation).await {
                Ok(Forwardee::Taken(won)) => return Ok(won),
                Ok(_) | Err(ReplicaRefusal::Overloaded) if self.coordinator.is_replica(stream) => {}
                Ok(_) => return Err(ReplicaRefusal::Overloaded),
                Err(refusal) => return Err(refusal),
            }
        }
        let mut round = self.lease_round(stream, reader, &places, Purpose::Move).await?;
        if round.is_outbid && round.won.is_empty() {
            // This replica has missed leases, and now knows their counters.
            self.settle(stream, reader, round.lost, false).await;
            round = self.lease_round(stream, reader, &places, Purpose::Move).await?;
        }
        self.withdraw_items(stream, reader, round.lost);
        match round.has_quorum {
            true => Ok(round.won),
            false => Err(round.refusal.unwrap_or(ReplicaRefusal::Overloaded)),
        }
    }

    async fn lease_round(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        places: &[Place],
        purpose: Purpose,
    ) -> Result<Round, ReplicaRefusal> {
        let stream = &*self.coordinator.renewed(stream);
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let (counter, failures) = replica.look(&cell, |state, now_ms| {
            let failures =
                places.iter().map(|place| state.failures(reader, place.1, now_ms)).collect();
            (state.draw_counter(reader, replica.next_counter(state, reader)), failures)
        });
        let requester = RequesterId::random(self.coordinator.rng());
        let request = Arc::new(Request::Lease(LeaseOp {
            header: stream.header(),
            reader,
            requester,
            holder: String::new(),
            purpose,
            counter,
            duration_ms: HOLD_MS,
            dots: places.iter().copied().map(LeaseDot::bare).collect(),
            failures,
        }));
        let mut voters = Tally::new(stream.view.clone());
        let ack =
            |place: &Place| SettleItem { requester, counter, ..item(*place, SettleAction::Ack) };
        let mut leases: Vec<_> = places.iter().map(|place| (ack(place), voters.clone())).collect();
        let (mut refusal, mut highest) = (None, 0);
        let local = self.coordinator.own_vote(request.clone());
        self.coordinator
            .ask(stream, QuorumRequest::of(request), local, |node, answer| {
                if let Ok(Answer::Leased(votes)) = answer {
                    voters.yes(node);
                    highest = highest.max(count(&mut leases, node, &votes));
                } else {
                    if let Ok(Answer::Refused(why)) = answer {
                        refusal = Some(why);
                    }
                    voters.lost(node);
                    leases.iter_mut().for_each(|(_, tally)| tally.lost(node));
                }
                voters.outcome().is_some()
                    && leases.iter().all(|(_, tally)| tally.outcome().is_some())
            })
            .await;
        // The next ballot goes above the highest that others have seen.
        cell.decide(|state| state.raise(reader, highest));
        let (won, lost): (Vec<_>, Vec<_>) =
            leases.into_iter().partition(|(_, tally)| tally.reached());
        let won = won.into_iter().map(|(ack, _)| ack).collect();
        let lost = lost
            .into_iter()
            .map(|(ack, _)| SettleItem { action: SettleAction::Withdraw, ..ack })
            .collect();
        Ok(Round { won, lost, refusal, is_outbid: highest > 0, has_quorum: voters.reached() })
    }
}

/// The messages that are to be dropped, or those that are to be buried, as `wanted` says.
pub(crate) fn of(doomed: &[(Place, Purpose)], wanted: Purpose) -> Vec<Place> {
    doomed.iter().filter(|(_, purpose)| *purpose == wanted).map(|(place, _)| *place).collect()
}

/// Counts a replica's votes; returns the highest counter for which it refused one.
fn count(leases: &mut [(SettleItem, Tally)], node: NodeId, votes: &[LeaseVote]) -> u64 {
    let mut highest = 0;
    for (i, (ack, tally)) in leases.iter_mut().enumerate() {
        match votes.get(i) {
            Some(LeaseVote::Granted { receive_count, failure_count }) => {
                ack.receive_count = ack.receive_count.max(*receive_count);
                ack.failure_count = ack.failure_count.max(*failure_count);
                tally.yes(node);
            }
            Some(LeaseVote::LowBallot { above }) => {
                highest = highest.max(*above);
                tally.no(node);
            }
            _ => tally.no(node),
        }
    }
    highest
}
