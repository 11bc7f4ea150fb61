//! Leases that the broker takes for itself, to drop, move or bury messages: it acts like any consumer [F18].

use super::Operations;
use super::purge::item;
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::ids::{NodeId, RequesterId, SubscriptionId};
use tertulia_protocol::op::{
    Answer, LeaseDot, LeaseOp, LeaseVote, Purpose, ReplicaRefusal, Request, SettleAction,
    SettleItem,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::{Place, Stream};

/// Messages dealt with in one go.
pub(crate) const CHUNK: usize = 500;
/// How long the broker leases messages for itself, in ms.
const HOLD_MS: u64 = 30_000;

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
        let renewed = self.coordinator.renewed(stream);
        let stream = &*renewed;
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let now_ms = replica.service().now_ms();
        let (counter, failures, dots) = cell.decide(|state| {
            let failures = |place: &Place| state.failures(reader, place.1, now_ms);
            let dots = places.iter().map(|place| bare(state, *place)).collect();
            (replica.next_counter(state, reader), places.iter().map(failures).collect(), dots)
        });
        let requester = RequesterId::random(self.coordinator.rng());
        let op = LeaseOp {
            header: stream.header(),
            reader,
            requester,
            holder: String::new(),
            purpose,
            counter,
            duration_ms: HOLD_MS,
            dots,
            failures,
        };
        let mut tallies: Vec<Tally> =
            places.iter().map(|_| Tally::new(stream.view.clone())).collect();
        let (mut refusal, mut highest) = (None, 0);
        let request = Arc::new(Request::Lease(op));
        let local = self.coordinator.own_vote(request.clone());
        self.coordinator
            .ask(stream, QuorumRequest::of(request), local, |node, answer| {
                match answer {
                    Ok(Answer::Leased(votes)) => {
                        highest = highest.max(count(&mut tallies, node, &votes));
                    }
                    Ok(Answer::Refused(why)) => {
                        refusal = Some(why);
                        tallies.iter_mut().for_each(|tally| tally.no(node));
                    }
                    _ => tallies.iter_mut().for_each(|tally| tally.lost(node)),
                }
                tallies.iter().all(|tally| tally.outcome().is_some())
            })
            .await;
        // The next ballot goes above the highest that others have seen.
        cell.decide(|state| state.raise(reader, highest));
        let (mut won, mut lost) = (Vec::new(), Vec::new());
        for (place, tally) in places.iter().zip(&tallies) {
            let ack = SettleItem { requester, counter, ..item(*place, SettleAction::Ack) };
            if tally.reached() {
                won.push(ack);
            } else {
                lost.push(SettleItem { action: SettleAction::Withdraw, ..ack });
            }
        }
        // What a minority granted would hide the messages until it runs out [R25].
        self.withdraw_items(stream, reader, lost);
        match refusal {
            Some(refusal) if won.is_empty() => Err(refusal),
            _ => Ok(won),
        }
    }
}

/// The messages that are to be dropped, or those that are to be buried, as `wanted` says.
pub(crate) fn of(doomed: &[(Place, Purpose)], wanted: Purpose) -> Vec<Place> {
    doomed.iter().filter(|(_, purpose)| *purpose == wanted).map(|(place, _)| *place).collect()
}

/// Counts a replica's votes; returns the highest counter for which it refused one.
fn count(tallies: &mut [Tally], node: NodeId, votes: &[LeaseVote]) -> u64 {
    let mut highest = 0;
    for (i, tally) in tallies.iter_mut().enumerate() {
        match votes.get(i) {
            Some(LeaseVote::Granted { .. }) => tally.yes(node),
            Some(LeaseVote::LowBallot { above }) => {
                highest = highest.max(*above);
                tally.no(node);
            }
            _ => tally.no(node),
        }
    }
    highest
}

/// A message to be leased, without its payload.
fn bare(state: &Stream, place: Place) -> LeaseDot {
    let content_mac = state.content_mac(place.1);
    LeaseDot { content_mac, ..LeaseDot::bare(place) }
}
