//! Administrative operations: delete one message, purge, redrive.

use crate::operations::Operations;
use crate::operations::settle::SettleOutcome;
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::{CATCH_UP_DELAY, StreamRef};
use crate::quorum::routing::Route;
use crate::replica::stream_cell::StreamCell;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{NodeId, RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{
    QuorumOutcome, Reasons, ReplicaError, Request, Response, SettleAction, SettleItem, SettleOp,
    SettleVote, SubscriptionOp,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::{MessageId, Position};
use tokio::time::Instant;

/// How often a redrive catches up with replicas that report other dead letters.
const REDRIVE_RETRIES_MAX: usize = 3;

/// The result of a redrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedriveResult {
    /// Number of messages that are ready again.
    pub moved: u64,
    /// Number of dead messages that remain. It is 0 only if a majority agrees [F85].
    pub remaining: u64,
}

impl Operations {
    /// Returns the position of a message, which may be settled by now. This node need not be a replica.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable, or too few replicas respond.
    #[boxed]
    pub async fn locate_anywhere(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> Result<Option<Position>, ReplicaError> {
        if self.coordinator.is_replica(stream) {
            let cell = self.replica.cell(stream.generation).await?;
            return self.locate(&cell, stream, reader, id).await;
        }
        match self.find(stream, reader, id, u64::MAX).await {
            // A message whose only copy is corrupt blocks its group until it is removed.
            Err(ReplicaError::Corrupt) if stream.view.replicas().len() == 1 => Ok(None),
            found => Ok(found?.map(|message| message.position)),
        }
    }

    /// Removes one message, even if it is leased [R32].
    #[boxed]
    pub async fn remove(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> SettleOutcome {
        let position = match self.locate_anywhere(stream, reader, id).await {
            Ok(Some(position)) => position,
            Ok(None) if rule_on(Rule::DeletionsRequireMajority) => {
                return Box::pin(self.remove_unlocated(stream, reader, id)).await;
            }
            Ok(None) => return SettleOutcome::Done,
            Err(error) => return SettleOutcome::Rejected(error),
        };
        self.remove_at(stream, reader, position).await
    }

    /// Removes a message that was not found. It may be settled on only one replica, for example by
    /// an earlier attempt, and the others could then still deliver it [F84].
    async fn remove_unlocated(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> SettleOutcome {
        let position = match id {
            MessageId::At(position) => match self.quorum_context(stream).await {
                Some(seen) if seen.contains(position.1) => position,
                // The sequence number may not have been allocated, so it must not be recorded [R14].
                Some(_) => return SettleOutcome::Done,
                None => return SettleOutcome::Rejected(ReplicaError::Overloaded),
            },
            // Each replica substitutes its own timestamp for a keyed message.
            MessageId::Keyed(dot) => (Hlc { wall_ms: 0, logical: 0, node: NodeId(0) }, dot),
        };
        let outcome = self.remove_at(stream, reader, position).await;
        if outcome != SettleOutcome::Unknown {
            return outcome;
        }
        // A replica abstains on a keyed message that it does not know. If a majority does so, the
        // message was never confirmed, or was settled everywhere and then forgotten [F1].
        let items = vec![unleased_item(position, SettleAction::Remove)];
        let header = stream.header();
        let check = Request::Settle(SettleOp {
            header,
            reader,
            check_only: true,
            items,
            reasons: Reasons::new(),
        });
        let abstains = |response| response == Response::Settled(vec![SettleVote::Abstained]);
        let (tally, _) = self.coordinator.poll(stream, check, abstains).await;
        if tally.has_quorum() { SettleOutcome::Done } else { outcome }
    }

    /// Makes the dead message at `position` ready again. Unless the caller has seen that it `is_dead`,
    /// a majority is queried first, so that a lagging replica does not make the outcome unknown.
    #[boxed]
    pub async fn redrive_at(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        position: Position,
        is_dead: bool,
    ) -> SettleOutcome {
        let items = vec![unleased_item(position, SettleAction::Redrive)];
        self.settle(stream, reader, items, !is_dead).await.pop().unwrap_or(SettleOutcome::Unknown)
    }

    async fn remove_at(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        position: Position,
    ) -> SettleOutcome {
        let items = vec![unleased_item(position, SettleAction::Remove)];
        self.settle(stream, reader, items, false).await.pop().unwrap_or(SettleOutcome::Unknown)
    }

    /// Settles every message that a read quorum has seen. This covers all sends acknowledged before
    /// the call, and none made after it [G13]. Returns the number of messages, or `None` if no
    /// majority confirmed the purge.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the purge is rejected. No message was settled in that case.
    #[boxed]
    pub async fn purge(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Option<u64>, ReplicaError> {
        let mut seen = self.quorum_context(stream).await.ok_or(ReplicaError::Overloaded)?;
        // If even one replica has purged, repair settles the messages everywhere. From then on, the
        // purge must not be reported as rejected [R30].
        let mut count = 0;
        let mut may_have_purged = false;
        loop {
            let op = SubscriptionOp::Purge(reader, seen.clone());
            let request = Request::Subscription(stream.header(), op);
            let (tally, error, highest) = self.poll_count(stream, request).await;
            count = highest.max(count);
            may_have_purged |= tally.outcome() != Some(QuorumOutcome::NotStored);
            match error {
                _ if tally.has_quorum() => return Ok(Some(count)),
                // Repair brings the replica up to date within about a second, so wait and retry.
                Some(ReplicaError::Behind) if stream.deadline.remaining() > CATCH_UP_DELAY => {
                    tokio::time::sleep(CATCH_UP_DELAY).await;
                    let Some(current) = self.quorum_context(stream).await else { return Ok(None) };
                    // Drop the keyed messages that have since been settled and forgotten [F1].
                    let remembered = seen.intersection(&current);
                    seen = seen.numbered();
                    seen.merge(&remembered);
                }
                Some(error) if !may_have_purged => return Err(error),
                _ => return Ok(None),
            }
        }
    }

    /// Returns the union of the contexts of a majority.
    async fn quorum_context(&self, stream: &StreamRef) -> Option<DotSet> {
        let mut seen = DotSet::new();
        let accept = |response| match response {
            Response::Context(scope) => {
                seen.merge(&scope);
                true
            }
            _ => false,
        };
        let (tally, _) =
            self.coordinator.poll(stream, Request::Context(stream.header()), accept).await;
        tally.has_quorum().then_some(seen)
    }

    /// Applies a change to a stream's readers on a majority. Returns the highest count that a
    /// replica reports, or `None` if no majority confirmed.
    pub(crate) async fn apply_on_majority(
        &self,
        stream: &StreamRef,
        request: Request,
    ) -> Result<Option<u64>, ReplicaError> {
        let (tally, error, highest) = self.poll_count(stream, request).await;
        match (tally.has_quorum(), error) {
            (true, _) => Ok(Some(highest)),
            (false, Some(error)) if tally.is_rejected() => Err(error),
            (false, _) => Ok(None),
        }
    }

    async fn poll_count(
        &self,
        stream: &StreamRef,
        request: Request,
    ) -> (Tally, Option<ReplicaError>, u64) {
        let mut highest = 0;
        let accept = |response| match response {
            Response::Count(count) => {
                highest = highest.max(count);
                true
            }
            Response::Applied => true,
            _ => false,
        };
        let (tally, error) = self.coordinator.poll(stream, request, accept).await;
        (tally, error, highest)
    }

    /// Applies a change to a stream's readers on every replica. Returns `false` if a replica did
    /// not respond.
    pub(crate) async fn apply_on_all(
        &self,
        stream: &StreamRef,
        request: Request,
    ) -> Result<bool, ReplicaError> {
        let accept = |response| matches!(response, Response::Applied);
        let (tally, error) = self.coordinator.poll_all(stream, request, accept).await;
        match error {
            Some(ReplicaError::Behind) => Err(ReplicaError::Behind),
            Some(error) if tally.is_rejected() => Err(error),
            _ => Ok(tally.yes_count() == stream.view.replicas().len()),
        }
    }

    /// Makes up to `max` dead messages ready again, oldest first.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable.
    #[boxed]
    pub async fn redrive(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        max: usize,
    ) -> Result<RedriveResult, ReplicaError> {
        self.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.coordinator.route_to_dispatcher(stream) {
            let operation = ForwardRequest::Redrive(stream.version(), reader, max);
            match self.forward_repeatable(nodes, stream, operation).await {
                Ok(ForwardResult::Redriven(result)) => return Ok(result),
                // The dispatcher is down, but the failure has not been detected yet. This replica
                // takes over.
                Ok(_) | Err(ReplicaError::Overloaded) if self.coordinator.is_replica(stream) => {}
                Ok(_) => return Err(ReplicaError::Overloaded),
                Err(error) => return Err(error),
            }
        }
        let cell = self.replica.cell(stream.generation).await?;
        let mut retries = 0;
        loop {
            let result = self.redrive_local((stream, &cell), reader, max).await?;
            if result.remaining > 0
                || !rule_on(Rule::RedrivesRequireMajority)
                || self.repairer.confirm_no_dead_letters(stream, &cell, reader).await
            {
                return Ok(result);
            }
            if result.moved > 0
                || retries == REDRIVE_RETRIES_MAX
                || !self.repairer.sync_with_quorum(stream, Instant::now()).await
            {
                return Ok(RedriveResult { remaining: 1, ..result });
            }
            // If the other replicas are the ones that lag, they catch up through repair.
            let jitter_ms = self.coordinator.rng().below(CATCH_UP_DELAY.as_millis() as u64 / 4);
            tokio::time::sleep(CATCH_UP_DELAY + Duration::from_millis(jitter_ms)).await;
            retries += 1;
        }
    }

    /// Redrives the dead letters that this replica knows of.
    async fn redrive_local(
        self: &Arc<Self>,
        (stream, cell): (&StreamRef, &Arc<StreamCell>),
        reader: SubscriptionId,
        max: usize,
    ) -> Result<RedriveResult, ReplicaError> {
        // Messages that failed too often are displayed as dead before they are dead-lettered, so
        // dead-letter them now.
        let mut dead_lettered = 0;
        loop {
            match self.dead_letter_exhausted_messages(cell, stream, reader).await? {
                0 => break,
                count => dead_lettered += count,
            }
            if dead_lettered >= max as u64 {
                break;
            }
        }
        metrics::counter!("tertulia_messages_dead_lettered_total").increment(dead_lettered);
        // Exclude messages that are still waiting to be dead-lettered, because they cannot be
        // redriven yet.
        let oldest = || {
            self.replica.decide(cell, reader, |state, _| {
                (state.dead_positions(reader, None, max), state.counts(reader).dead)
            })
        };
        let (mut dead, _) = oldest();
        loop {
            let items = dead
                .iter()
                .map(|position| unleased_item(*position, SettleAction::Redrive))
                .collect();
            let outcomes = self.settle(stream, reader, items, false).await;
            let moved = outcomes.iter().filter(|it| **it == SettleOutcome::Done).count() as u64;
            let (next, remaining) = oldest();
            // If a concurrent request redrove all of these messages first, try the next ones.
            // Otherwise this request would redrive nothing although dead messages remain.
            let has_lost_race =
                next != dead && outcomes.iter().all(|it| *it == SettleOutcome::Lost);
            if !has_lost_race || stream.deadline.remaining().is_zero() {
                return Ok(RedriveResult { moved, remaining });
            }
            dead = next;
        }
    }
}

/// Builds a settlement that needs no lease.
pub(crate) fn unleased_item(position: Position, action: SettleAction) -> SettleItem {
    let requester = RequesterId([0; 16]);
    SettleItem { position, requester, counter: 0, receive_count: 0, failure_count: 0, action }
}
