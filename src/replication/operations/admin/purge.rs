//! Removes messages without delivering them: one by its id, or all of a reader.

use super::browse::Browser;
use crate::operations::settle::{SettleOutcome, Settlements, unleased_item};
use crate::quorum::coordinator::{CATCH_UP_DELAY, Coordinator, StreamRef};
use crate::repair::Repairer;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::tasks::OnStop;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{
    QuorumOutcome, Reasons, ReplicaError, Request, Response, SettleAction, SettleOp, SettleVote,
    SubscriptionOp,
};
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::stream::{MessageId, PURGE_STEP_MESSAGES, Position, PurgeCursors};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// The maximum number of purges on a node that may continue after their deadline.
const DETACHED_PURGES_MAX: usize = 16;
/// The maximum number of times that a purge starts over because it has lost its listing.
const RESTARTS_MAX: usize = 4;

/// The union of one page from each replica of a majority.
#[derive(Default)]
struct Listing {
    dots: DotSet,
    /// The highest number of pending messages that a replica reported.
    pending_count: u64,
    cursors: PurgeCursors,
}

impl Listing {
    fn has_next_page(&self) -> bool {
        self.cursors.values().any(Option::is_some)
    }
}

/// The outcome of one step of a purge.
enum Progress {
    /// A majority has settled all the listed messages, this many of them in this step.
    Done(u64),
    /// A majority has settled some of them.
    Partial,
    Unknown,
}

/// The state of a purge when its caller stops waiting.
pub enum PurgeOutcome {
    /// This many messages were settled.
    Done(u64),
    /// The purge of about `count` messages continues. `completion` resolves to whether it succeeded.
    Running { count: u64, completion: BoxFuture<'static, bool> },
    /// The purge has stopped, and may have settled some of the messages.
    Unknown,
}

/// The outcome of purging the messages of one listing.
enum Pass {
    /// All of them are settled. Has their number.
    Done(u64),
    /// The replicas cannot continue the listing, which was to have this many messages.
    ListingLost(u64),
    /// The deadline has passed, and the purge of this many messages continues.
    Running(u64, oneshot::Receiver<Pass>),
    Unknown,
}

/// Deletes messages, whether or not they are leased.
pub struct Purger {
    coordinator: Arc<Coordinator>,
    settlements: Arc<Settlements>,
    browser: Arc<Browser>,
    repairer: Arc<Repairer>,
    detached_purges: Arc<Semaphore>,
}

impl Purger {
    pub(crate) fn new(
        coordinator: &Arc<Coordinator>,
        repairer: &Arc<Repairer>,
        settlements: &Arc<Settlements>,
        browser: &Arc<Browser>,
    ) -> Arc<Self> {
        Arc::new(Self {
            coordinator: coordinator.clone(),
            settlements: settlements.clone(),
            browser: browser.clone(),
            repairer: repairer.clone(),
            detached_purges: Arc::new(Semaphore::new(DETACHED_PURGES_MAX)),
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
            MessageId::At(position) => {
                match self.list(stream, reader, PurgeCursors::new(), 0).await {
                    Some(seen) if seen.dots.contains(position.1) => position,
                    // The sequence number may not have been allocated, so it must not be recorded
                    // [IgnoreUnallocatedSequences].
                    Some(_) => return SettleOutcome::Done,
                    None => return SettleOutcome::Rejected(ReplicaError::Overloaded),
                }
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
    /// the call, and none made after it [G13]. Returns by the deadline, even if steps remain.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the purge is rejected. No message was settled in that case.
    #[boxed]
    pub async fn purge(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<PurgeOutcome, ReplicaError> {
        let mut total = 0;
        for restarts in 0..=RESTARTS_MAX {
            match self.run_pass(&self.coordinator.with_current_view(stream), reader).await {
                Ok(Pass::Done(count)) => return Ok(PurgeOutcome::Done(count.max(total))),
                Ok(Pass::Running(count, pass)) => {
                    let completion = Box::pin(async { matches!(pass.await, Ok(Pass::Done(_))) });
                    return Ok(PurgeOutcome::Running { count: count.max(total), completion });
                }
                Ok(Pass::ListingLost(count)) => total = count.max(total),
                Err(error) if restarts == 0 => return Err(error),
                Ok(Pass::Unknown) | Err(_) => break,
            }
        }
        Ok(PurgeOutcome::Unknown)
    }

    /// Starts a listing, and settles its messages.
    async fn run_pass(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Pass, ReplicaError> {
        let listing = self.list(stream, reader, PurgeCursors::new(), PURGE_STEP_MESSAGES).await;
        // A listing from after the response would include later messages [G13].
        let listing = listing.filter(|_| !stream.deadline.remaining().is_zero());
        let mut listing = listing.ok_or(ReplicaError::Overloaded)?;
        let pending_count = listing.pending_count;
        match self.step(stream, reader, &mut listing.dots).await? {
            Progress::Done(count) if !listing.has_next_page() => return Ok(Pass::Done(count)),
            Progress::Done(_) | Progress::Partial => {}
            Progress::Unknown => return Ok(Pass::Unknown),
        }
        // The remaining steps may take longer than the client waits.
        let finishing = self.clone().finish(stream.clone(), reader, listing);
        let Ok(permit) = self.detached_purges.clone().try_acquire_owned() else {
            return Ok(timeout(stream.deadline.remaining(), finishing)
                .await
                .unwrap_or(Pass::Unknown));
        };
        let (sender, mut receiver) = oneshot::channel();
        let work = async move {
            _ = sender.send(finishing.await);
            drop(permit);
        };
        self.coordinator.replica().tasks().spawn(OnStop::Cancel, Box::pin(work));
        match timeout(stream.deadline.remaining(), &mut receiver).await {
            Ok(pass) => Ok(pass.unwrap_or(Pass::Unknown)),
            Err(_) => Ok(Pass::Running(pending_count, receiver)),
        }
    }

    /// Takes the remaining steps of a large purge, each with a deadline of its own. Reports the
    /// number of messages that were pending at the start.
    async fn finish(
        self: Arc<Self>,
        stream: StreamRef,
        reader: SubscriptionId,
        mut listing: Listing,
    ) -> Pass {
        let count = listing.pending_count;
        loop {
            let current = self.coordinator.with_current_view(&stream).with_new_deadline();
            match self.step(&current, reader, &mut listing.dots).await {
                Ok(Progress::Done(_)) if !listing.has_next_page() => return Pass::Done(count),
                Ok(Progress::Done(_)) => {}
                Ok(Progress::Partial) => continue,
                Ok(Progress::Unknown) | Err(_) => return Pass::Unknown,
            }
            let current = current.with_new_deadline();
            let next = self.list(&current, reader, listing.cursors, PURGE_STEP_MESSAGES).await;
            // A majority of a later view may not have had the messages when the listing started.
            let next =
                next.filter(|it| is_quorum(&stream.view, &it.cursors.keys().copied().collect()));
            let Some(next) = next else { return Pass::ListingLost(count) };
            listing = next;
        }
    }

    /// Makes the replicas settle as many of `dots` as fit in one commit.
    async fn step(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dots: &mut DotSet,
    ) -> Result<Progress, ReplicaError> {
        // If even one replica has purged, repair settles the messages everywhere. From then on, the
        // purge must not be reported as rejected [RejectedMeansNotStored].
        let mut count = 0;
        let mut may_have_purged = false;
        loop {
            let op = SubscriptionOp::Purge(reader, dots.clone());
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
            let (tally, error) = self.coordinator.poll(stream, request, accept).await;
            may_have_purged |= tally.outcome() != Some(QuorumOutcome::NotStored);
            match error {
                _ if tally.has_quorum() && is_partial => return Ok(Progress::Partial),
                _ if tally.has_quorum() => return Ok(Progress::Done(count)),
                // Repair brings the replica up to date within about a second, so wait and retry.
                Some(ReplicaError::Behind) if stream.deadline.remaining() > CATCH_UP_DELAY => {
                    tokio::time::sleep(CATCH_UP_DELAY).await;
                    self.drop_forgotten_messages(stream, dots).await;
                }
                Some(error) if !may_have_purged => return Err(error),
                _ => return Ok(Progress::Unknown),
            }
        }
    }

    /// Removes the keyed messages that no majority can settle, because it does not know them.
    async fn drop_forgotten_messages(&self, stream: &StreamRef, dots: &mut DotSet) {
        let ids: Vec<_> = dots.keyed().collect();
        // A replica that hangs must not use up the time for the next attempt.
        let patience = stream.deadline.remaining() / 4;
        let query = timeout(patience, self.repairer.unknown_to_majority(stream, &ids));
        for id in query.await.unwrap_or_default() {
            dots.remove(Dot::Keyed(id));
        }
    }

    /// Lists what a majority has seen, with up to `max` keyed messages per replica.
    async fn list(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        cursors: PurgeCursors,
        max: usize,
    ) -> Option<Listing> {
        let mut listing = Listing::default();
        let accept = |response| {
            let Response::PurgePage(page) = response else { return false };
            listing.dots.merge(&page.dots);
            listing.pending_count = listing.pending_count.max(page.pending_count);
            listing.cursors.insert(page.node, page.next);
            true
        };

        let request = Request::ListForPurge(stream.header(), reader, cursors, max);
        let (tally, _) = self.coordinator.poll(stream, request, accept).await;
        tally.has_quorum().then_some(listing)
    }
}
