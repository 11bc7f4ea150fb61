//! Removes messages without delivering them: one by its id, or all of a reader.

use super::browse::Browser;
use crate::operations::settle::{SettleOutcome, Settlements, unleased_item};
use crate::quorum::coordinator::{CATCH_UP_DELAY, Coordinator, StreamRef};
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{
    QuorumOutcome, Reasons, ReplicaError, Request, Response, SettleAction, SettleOp, SettleVote,
    SubscriptionOp,
};
use tertulia_protocol::stream::{MessageId, Position};

/// Deletes messages, whether or not they are leased.
pub struct Purger {
    coordinator: Arc<Coordinator>,
    settlements: Arc<Settlements>,
    browser: Arc<Browser>,
}

impl Purger {
    pub(crate) fn new(
        coordinator: &Arc<Coordinator>,
        settlements: &Arc<Settlements>,
        browser: &Arc<Browser>,
    ) -> Arc<Self> {
        Arc::new(Self {
            coordinator: coordinator.clone(),
            settlements: settlements.clone(),
            browser: browser.clone(),
        })
    }

    /// Removes one message, even if it is leased [RemovalsIgnoreLeases].
    #[boxed]
    pub async fn remove(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> SettleOutcome {
        let position = match self.browser.locate_anywhere(stream, reader, id).await {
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
    /// an earlier attempt, and the others could then still deliver it [DeletionsRequireMajority].
    async fn remove_unlocated(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> SettleOutcome {
        let position = match id {
            MessageId::At(position) => match self.quorum_context(stream).await {
                Some(seen) if seen.contains(position.1) => position,
                // The sequence number may not have been allocated, so it must not be recorded
                // [IgnoreUnallocatedSequences].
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
        // message was never confirmed, or was settled everywhere and then forgotten
        // [KeyGcRequiresAllReplicas].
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

    async fn remove_at(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        position: Position,
    ) -> SettleOutcome {
        let items = vec![unleased_item(position, SettleAction::Remove)];
        self.settlements
            .settle(stream, reader, items, false)
            .await
            .pop()
            .unwrap_or(SettleOutcome::Unknown)
    }

    /// Settles every message that a read quorum has seen. This covers all sends acknowledged before
    /// the call, and none made after it [G13]. Returns the number of messages, or `None` if no
    /// majority confirmed the purge.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the purge is rejected. No message was settled in that case.
    #[boxed]
    pub async fn purge(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Option<u64>, ReplicaError> {
        let mut seen = self.quorum_context(stream).await.ok_or(ReplicaError::Overloaded)?;
        // If even one replica has purged, repair settles the messages everywhere. From then on, the
        // purge must not be reported as rejected [RejectedMeansNotStored].
        let mut count = 0;
        let mut may_have_purged = false;
        loop {
            let op = SubscriptionOp::Purge(reader, seen.clone());
            let request = Request::Subscription(stream.header(), op);
            let accept = |response| match response {
                Response::Count(purged) => {
                    count = purged.max(count);
                    true
                }
                response => response == Response::Applied,
            };
            let (tally, error) = self.coordinator.poll(stream, request, accept).await;
            may_have_purged |= tally.outcome() != Some(QuorumOutcome::NotStored);
            match error {
                _ if tally.has_quorum() => return Ok(Some(count)),
                // Repair brings the replica up to date within about a second, so wait and retry.
                Some(ReplicaError::Behind) if stream.deadline.remaining() > CATCH_UP_DELAY => {
                    tokio::time::sleep(CATCH_UP_DELAY).await;
                    let Some(current) = self.quorum_context(stream).await else { return Ok(None) };
                    // Drop the keyed messages that have since been settled and forgotten
                    // [KeyGcRequiresAllReplicas].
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
}
