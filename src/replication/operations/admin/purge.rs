//! Removes messages without delivering them: one by its id, or all of a reader.

use super::browse::Browser;
use crate::operations::Context;
use crate::operations::settle::{SettleOutcome, Settlements, unleased_item};
use crate::quorum::coordinator::{CATCH_UP_DELAY, StreamRef};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::op::{
    QuorumOutcome, Reasons, ReplicaError, Request, Response, SettleAction, SettleOp, SettleVote,
    SubscriptionOp,
};
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::stream::{MessageId, Position, PurgeCursor, PurgeQuery};
use tokio::time::timeout;

/// How far a purge has come. It may be dropped at any time, and started again from its boundary.
pub struct Purge {
    reader: SubscriptionId,
    query: PurgeQuery,
    /// The view in which the cursors were obtained.
    view: ViewId,
    /// The messages that have been listed, but are not settled on a majority yet.
    listed: DotSet,
    /// The highest number of pending messages that a replica has reported.
    pending_count: u64,
}

impl Purge {
    /// Starts a purge whose client no longer waits, and may have sent more messages.
    pub fn resume(reader: SubscriptionId, boundary: u64) -> Self {
        let query = PurgeQuery { boundary, uses_context: false, cursors: BTreeMap::new() };
        Self { reader, query, view: ViewId::NONE, listed: DotSet::new(), pending_count: 0 }
    }

    /// Starts a purge whose client is waiting. It must be dropped before the response.
    fn start(reader: SubscriptionId, boundary: u64) -> Self {
        let mut purge = Self::resume(reader, boundary);
        purge.query.uses_context = true;
        purge
    }

    /// Starts the listing over if the view has changed. A replica that has reached the end in one
    /// view may have been given more messages for the next.
    fn follow_view(&mut self, stream: &StreamRef) {
        if self.view != stream.view.id() {
            self.view = stream.view.id();
            self.query.cursors.clear();
        }
    }

    /// Returns whether a majority has listed all its messages, and they are settled.
    fn is_done(&self, stream: &StreamRef) -> bool {
        let finished = self.query.cursors.iter().filter(|(_, it)| **it == PurgeCursor::End);
        self.listed.is_empty()
            && self.view == stream.view.id()
            && is_quorum(&stream.view, &finished.map(|(node, _)| *node).collect())
    }
}

/// The outcome of [`Purger::advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The purge is complete.
    Done,
    /// More steps are needed.
    Advanced,
    /// No majority has responded.
    Unknown,
}

/// The outcome of one request to settle the listed messages.
enum StepOutcome {
    /// A majority has settled all of them, this many in this step.
    Settled(u64),
    /// A majority has settled some of them.
    Partial,
    Unknown,
}

/// The state of a purge when its client stops waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgeOutcome {
    /// This many messages were settled.
    Done(u64),
    /// Any number of about this many messages may have been settled. See [`Purge::resume`].
    Unfinished(u64),
}

/// Deletes messages, whether or not they are leased.
pub struct Purger {
    ctx: Context,
    settlements: Arc<Settlements>,
    browser: Arc<Browser>,
}

impl Purger {
    pub(crate) fn new(
        ctx: &Context,
        settlements: &Arc<Settlements>,
        browser: &Arc<Browser>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            settlements: settlements.clone(),
            browser: browser.clone(),
        })
    }

    /// Removes one message, even if it is leased (RemovalsIgnoreLeases).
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
    /// an earlier attempt, and the others could then still deliver it (DeletionsRequireMajority).
    async fn remove_unlocated(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> SettleOutcome {
        let position = match id {
            MessageId::At(position) => {
                let mut seen = Purge::start(reader, 0);
                if !self.list(stream, &mut seen).await {
                    return SettleOutcome::Rejected(ReplicaError::Overloaded);
                }
                // The sequence number may not have been allocated, so it must not be recorded
                // (IgnoreUnallocatedSequences).
                if !seen.listed.contains(position.1) {
                    return SettleOutcome::Done;
                }
                position
            }
            // Each replica substitutes its own timestamp for a keyed message.
            MessageId::Keyed(dot) => (Hlc { wall_ms: 0, logical: 0, node: NodeId(0) }, dot),
        };

        let outcome = self.remove_at(stream, reader, position).await;
        if outcome != SettleOutcome::Unknown {
            return outcome;
        }

        // A replica abstains on a keyed message that it does not know. If a majority does so, the
        // message was never confirmed, or was settled everywhere and then forgotten
        // (KeyGcRequiresAllReplicas). Unlike an acknowledgment, a removal has no lease to show that
        // a majority once had the message, so the round cannot conclude this for every removal.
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
        let (tally, _) = self.ctx.coordinator.poll(stream, check, abstains).await;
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

    /// Settles the messages whose purge counter is below `boundary`, and perhaps others that are
    /// sent before this returns (G13). Stops `margin` before the deadline, even if steps remain.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the purge is rejected. No message was settled in that case.
    #[boxed]
    pub async fn purge(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        boundary: u64,
        margin: Duration,
    ) -> Result<PurgeOutcome, ReplicaError> {
        let mut stream = self.ctx.coordinator.with_current_view(stream).into_owned();
        let mut purge = Purge::start(reader, boundary);
        if !self.list(&stream, &mut purge).await {
            return Err(ReplicaError::Overloaded);
        }

        // Most purges take a single step, whose count is exact.
        stream.deadline = stream.deadline.earlier_by(margin);
        let estimate = purge.pending_count;
        if let StepOutcome::Settled(count) = self.step(&stream, &mut purge).await?
            && purge.is_done(&self.ctx.coordinator.with_current_view(&stream))
        {
            return Ok(PurgeOutcome::Done(count));
        }

        while !stream.deadline.remaining().is_zero() {
            match self.advance(&stream, &mut purge).await {
                Ok(Progress::Done) => return Ok(PurgeOutcome::Done(estimate)),
                Ok(Progress::Advanced) => {}
                Ok(Progress::Unknown) | Err(_) => break,
            }
        }
        Ok(PurgeOutcome::Unfinished(estimate))
    }

    /// Takes one step of a purge, after listing the next page if necessary.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the step is rejected. It may be repeated.
    #[boxed]
    pub async fn advance(
        &self,
        stream: &StreamRef,
        purge: &mut Purge,
    ) -> Result<Progress, ReplicaError> {
        let stream = self.ctx.coordinator.with_current_view(stream);
        if purge.listed.is_empty() && !self.list(&stream, purge).await {
            return Ok(Progress::Unknown);
        }

        if !purge.listed.is_empty()
            && matches!(self.step(&stream, purge).await?, StepOutcome::Unknown)
        {
            return Ok(Progress::Unknown);
        }

        let is_done = purge.is_done(&self.ctx.coordinator.with_current_view(&stream));
        Ok(if is_done { Progress::Done } else { Progress::Advanced })
    }

    /// Makes the replicas settle as many of the listed messages as fit in one commit.
    async fn step(
        &self,
        stream: &StreamRef,
        purge: &mut Purge,
    ) -> Result<StepOutcome, ReplicaError> {
        // If even one replica has purged, repair settles the messages everywhere. From then on, the
        // purge must not be reported as rejected (RejectedMeansNotStored).
        let mut count = 0;
        let mut may_have_purged = false;
        loop {
            let op = SubscriptionOp::Purge(purge.reader, purge.listed.clone());
            let request = Request::Subscription(stream.header(), op);
            let mut is_partial = false;
            let accept = |response| {
                match response {
                    Response::Count(purged) => count = purged.max(count),
                    Response::PartlyPurged => is_partial = true,
                    _ => return false,
                }
                true
            };
            let (tally, error) = self.ctx.coordinator.poll(stream, request, accept).await;

            may_have_purged |= tally.outcome() != Some(QuorumOutcome::NotStored);
            match error {
                _ if tally.has_quorum() && is_partial => return Ok(StepOutcome::Partial),
                _ if tally.has_quorum() => {
                    purge.listed = DotSet::new();
                    return Ok(StepOutcome::Settled(count));
                }
                // Repair brings the replica up to date within about a second, so wait and retry.
                Some(ReplicaError::Behind) if stream.deadline.remaining() > CATCH_UP_DELAY => {
                    tokio::time::sleep(CATCH_UP_DELAY).await;
                    self.drop_forgotten_messages(stream, &mut purge.listed).await;
                }
                Some(error) if !may_have_purged => return Err(error),
                _ => return Ok(StepOutcome::Unknown),
            }
        }
    }

    /// Removes the keyed messages that no majority can settle, because it does not know them.
    async fn drop_forgotten_messages(&self, stream: &StreamRef, dots: &mut DotSet) {
        let ids: Vec<_> = dots.keyed().collect();
        // A replica that hangs must not use up the time for the next attempt.
        let patience = stream.deadline.remaining() / 4;
        let query = timeout(patience, self.ctx.repairer.unknown_to_majority(stream, &ids));
        for id in query.await.unwrap_or_default() {
            dots.remove(Dot::Keyed(id));
        }
    }

    /// Adds the next page of each replica that responds. Returns whether they are a majority.
    async fn list(&self, stream: &StreamRef, purge: &mut Purge) -> bool {
        purge.follow_view(stream);
        let request = Request::ListForPurge(stream.header(), purge.reader, purge.query.clone());

        let accept = |response| {
            let Response::PurgePage(page) = response else { return false };
            purge.listed.merge(&page.dots);
            purge.pending_count = purge.pending_count.max(page.pending_count);
            purge.query.cursors.insert(page.node, page.next);
            true
        };
        let (tally, _) = self.ctx.coordinator.poll(stream, request, accept).await;
        tally.has_quorum()
    }
}
