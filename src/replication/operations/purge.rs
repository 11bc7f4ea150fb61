//! Administrative operations: delete one message, purge, redrive.

use super::Operations;
use super::settle::Settled;
use super::wire::{Forwarded, Forwardee};
use crate::quorum::coordinator::{BEHIND_PAUSE, StreamRef};
use crate::quorum::routing::Route;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{
    Answer, QuorumOutcome, ReplicaRefusal, Request, SettleAction, SettleItem, SubscriptionOp,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::{MessageId, Place};

/// What a redrive did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redriven {
    /// Messages that are ready again.
    pub moved: u64,
    /// Dead messages that are left.
    pub remaining: u64,
}

impl Operations {
    async fn place_anywhere(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> Result<Option<Place>, ReplicaRefusal> {
        if self.coordinator.is_replica(stream) {
            let cell = self.replica.cell(stream.generation).await?;
            return self.place_or_none(&cell, stream, reader, id).await;
        }
        let seen = self.find(stream, reader, id, u64::MAX).await?;
        Ok(seen.map(|seen| seen.place))
    }

    /// Removes one message, even if it is leased [R32].
    pub async fn remove(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> Settled {
        let place = match self.place_anywhere(stream, reader, id).await {
            Ok(Some(place)) => place,
            // What is not there was settled before, or never was: nothing is to be done.
            Ok(None) => return Settled::Done,
            Err(refusal) => return Settled::Refused(refusal),
        };
        self.settle_by_name(stream, reader, place, SettleAction::Remove).await
    }

    /// Makes the dead message at a place ready again.
    pub async fn redrive_at(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        place: Place,
    ) -> Settled {
        self.settle_by_name(stream, reader, place, SettleAction::Redrive).await
    }

    async fn settle_by_name(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        place: Place,
        action: SettleAction,
    ) -> Settled {
        let items = vec![item(place, action)];
        self.settle(stream, reader, items, false).await.pop().unwrap_or(Settled::Unknown)
    }

    /// Settles what a read quorum has seen: everything acknowledged to its sender before, nothing
    /// sent after [G13]. Returns how many messages that were; `None`: no majority confirmed.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], and nothing was settled.
    pub async fn purge(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Option<u64>, ReplicaRefusal> {
        let mut seen = self.seen(stream).await.ok_or(ReplicaRefusal::Overloaded)?;
        // One replica that has purged is enough for repair to settle the messages everywhere [R30].
        let (mut count, mut may_have_purged) = (0, false);
        loop {
            let op = SubscriptionOp::Purge(reader, seen.clone());
            let request = Request::Subscription(stream.header(), op);
            let (tally, refusal, most) = self.count(stream, request).await;
            count = most.max(count);
            may_have_purged |= tally.outcome() != Some(QuorumOutcome::NotStored);
            match refusal {
                _ if tally.reached() => return Ok(Some(count)),
                // Repair brings the replica what it lacks within a second or so.
                Some(ReplicaRefusal::Behind) if stream.deadline.left() > BEHIND_PAUSE => {
                    tokio::time::sleep(BEHIND_PAUSE).await;
                    let Some(now) = self.seen(stream).await else { return Ok(None) };
                    // Without keyed messages that were settled and forgotten meanwhile [F1].
                    let remembered = seen.intersection(&now);
                    seen = seen.numbered();
                    seen.merge(&remembered);
                }
                Some(refusal) if !may_have_purged => return Err(refusal),
                _ => return Ok(None),
            }
        }
    }

    /// The union of the contexts of a majority.
    async fn seen(&self, stream: &StreamRef) -> Option<DotSet> {
        let mut seen = DotSet::new();
        let take = |answer| match answer {
            Answer::Seen(scope) => {
                seen.merge(&scope);
                true
            }
            _ => false,
        };
        let (tally, _) =
            self.coordinator.poll(stream, Request::Context(stream.header()), take).await;
        tally.reached().then_some(seen)
    }

    /// Has a majority of the replicas change a stream's readers; returns the greatest count that one of them
    /// answers.
    pub(crate) async fn count_up(
        &self,
        stream: &StreamRef,
        request: Request,
    ) -> Result<Option<u64>, ReplicaRefusal> {
        let (tally, refusal, most) = self.count(stream, request).await;
        match (tally.reached(), refusal) {
            (true, _) => Ok(Some(most)),
            (false, Some(refusal)) if tally.refused() => Err(refusal),
            (false, _) => Ok(None),
        }
    }

    async fn count(
        &self,
        stream: &StreamRef,
        request: Request,
    ) -> (Tally, Option<ReplicaRefusal>, u64) {
        let mut most = 0;
        let take = |answer| match answer {
            Answer::Counted(count) => {
                most = most.max(count);
                true
            }
            Answer::Joined => true,
            _ => false,
        };
        let (tally, refusal) = self.coordinator.poll(stream, request, take).await;
        (tally, refusal, most)
    }

    /// Has every replica change a stream's readers; false when one did not answer.
    pub(crate) async fn count_all(
        &self,
        stream: &StreamRef,
        request: Request,
    ) -> Result<bool, ReplicaRefusal> {
        let take = |answer| matches!(answer, Answer::Joined);
        let (tally, refusal) = self.coordinator.poll_all(stream, request, take).await;
        match refusal {
            Some(ReplicaRefusal::Behind) => Err(ReplicaRefusal::Behind),
            Some(refusal) if tally.refused() => Err(refusal),
            _ => Ok(tally.copies() == stream.view.replicas().len()),
        }
    }

    /// Makes up to `max` dead messages ready again, the oldest first.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn redrive(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        max: usize,
    ) -> Result<Redriven, ReplicaRefusal> {
        self.coordinator.touch(stream).await;
        if let Route::There(nodes) = self.coordinator.to_dispatcher(stream) {
            let operation = Forwarded::Redrive(stream.target(), reader, max);
            match self.hand_on_repeatable(nodes, stream.deadline, operation).await {
                Ok(Forwardee::Redriven(redriven)) => return Ok(redriven),
                // The dispatcher is gone, which was not noticed yet: this replica takes over.
                Ok(_) | Err(ReplicaRefusal::Overloaded) if self.coordinator.is_replica(stream) => {}
                Ok(_) => return Err(ReplicaRefusal::Overloaded),
                Err(refusal) => return Err(refusal),
            }
        }
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        // Messages that failed too often are shown as dead even before they are buried: they are buried now.
        let mut buried = 0;
        loop {
            match self.bury(&cell, stream, reader).await? {
                0 => break,
                more => buried += more,
            }
            if buried >= max as u64 {
                break;
            }
        }
        metrics::counter!("tertulia_messages_dead_total").increment(buried);
        // Not those that are about to be dead: they cannot be brought back yet.
        let oldest = || {
            replica.decide(&cell, reader, |state, _| {
                (state.dead(reader, None, max), state.counts(reader).dead)
            })
        };
        let (mut dead, _) = oldest();
        loop {
            let items = dead.iter().map(|place| item(*place, SettleAction::Redrive)).collect();
            let settled = self.settle(stream, reader, items, false).await;
            let moved = settled.iter().filter(|settled| **settled == Settled::Done).count() as u64;
            let (next, remaining) = oldest();
            // If another request took all of them first, the next ones are tried: moving none would be an error.
            let is_overtaken = next != dead && settled.iter().all(|it| *it == Settled::Lost);
            if !is_overtaken || stream.deadline.left().is_zero() {
                return Ok(Redriven { moved, remaining });
            }
            dead = next;
        }
    }
}

/// A settlement that needs no lease.
pub(crate) fn item(place: Place, action: SettleAction) -> SettleItem {
    let requester = RequesterId([0; 16]);
    SettleItem { place, requester, counter: 0, receive_count: 0, failure_count: 0, action }
}
