//! The extra steps of a send with deduplication keys, which other messages may compete for.

use super::{Sends, StoreOutcome};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::rounds::batch::EarlyOutcomes;
use crate::replica::store::LocalWrite;
use crate::replica::stream_cell::StreamCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::{DedupWindow, KeyedId};
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{ReplicaError, StoreVote};

/// Backoff schedule for a send that waits for a conflicting message to reach a majority. Repair
/// takes at most two seconds.
const CONFLICT_BACKOFF_MS: [u64; 9] = [0, 5, 15, 40, 100, 200, 400, 800, 1_200];

impl Sends {
    /// Ensures that this replica has every subscription set that was active when the call started.
    /// This costs one round trip to the other replicas, which is shared by all callers that were
    /// already waiting.
    ///
    /// Keyed messages always need this. A keyed message evaluated against an outdated set is rejected
    /// by a majority, but stays on this replica and spreads through repair. The retry is then
    /// reported as a duplicate, and a reader that joined before the first attempt never gets the
    /// message (KeyedPublishSeesAllReaders). The retry of an unkeyed message is a new message.
    ///
    /// During a layout change, a healthy replica misses a set that was activated in another view,
    /// so every publish needs this in order not to fail (OperationsFollowTheLayout).
    pub(super) async fn confirm_subscriptions(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
    ) -> bool {
        if stream.view.replicas() == [self.ctx.replica.node()] {
            return true;
        }
        Box::pin(self.ctx.repairer.sync_subscription_set(stream, cell)).await
    }

    /// Replicates keyed messages. A message whose key is taken locally is not sent to any replica,
    /// because it could overtake the message that holds the key (RejectKeyConflicts).
    pub(super) async fn replicate_keyed(
        &self,
        stream: &StreamRef,
        LocalWrite { mut op, votes, ticket }: LocalWrite,
        all_replicas: bool,
        on_early: &mut EarlyOutcomes<'_, StoreOutcome>,
    ) -> Vec<StoreOutcome> {
        let is_accepted = |i: &usize| !matches!(votes[*i], StoreVote::KeyInUse { .. });
        let accepted: Vec<usize> = (0..votes.len()).filter(is_accepted).collect();
        let conflicts = find_conflicts(&votes, &op.envelopes);

        op.envelopes = accepted.iter().map(|i| op.envelopes[*i].clone()).collect();
        let keyed = |envelope: &Arc<Envelope>| envelope.header.dedup.and(envelope.header.dot.key());
        let ids: Vec<Option<KeyedId>> = op.envelopes.iter().map(keyed).collect();
        let local_votes: Vec<StoreVote> = accepted.iter().map(|i| votes[*i]).collect();

        // The round numbers only the accepted messages, but `on_early` numbers all of them.
        let mut on_accepted = |outcome_at: &dyn Fn(usize) -> Option<StoreOutcome>| {
            on_early(&|i| outcome_at(accepted.binary_search(&i).ok()?));
        };

        let mut stored = Vec::new();
        if !accepted.is_empty() {
            stored = self
                .reach_majority(
                    stream,
                    op,
                    &local_votes,
                    Some(ticket),
                    all_replicas,
                    &mut on_accepted,
                )
                .await;
            self.discard_losers(stream, &ids, &mut stored).await;
        }
        if accepted.len() == votes.len() {
            return stored;
        }

        // Report the newly stored messages now, because the wait for the conflicts may be long.
        on_accepted(&|i| {
            stored
                .get(i)
                .filter(|it| matches!(it, StoreOutcome::Done { is_duplicate: false, .. }))
                .cloned()
        });
        let winners = self.await_conflicts(stream, conflicts).await;

        merge_outcomes(stream, &votes, stored, &winners)
    }

    /// Drops the messages whose deduplication key went to a conflicting message from the local
    /// replica, so that they are not delivered if a node fails before repair has dropped them.
    ///
    /// Repair may already have copied such a message to another replica, so its outcome is unknown
    /// (ConflictsRequireMajority). A retry is rejected once this replica has the winner.
    async fn discard_losers(
        &self,
        stream: &StreamRef,
        ids: &[Option<KeyedId>],
        stored: &mut [StoreOutcome],
    ) {
        let mut losers = Vec::new();
        for (id, outcome) in ids.iter().zip(stored) {
            match outcome {
                StoreOutcome::NotStored(ReplicaError::ContentConflict) => {
                    *outcome = StoreOutcome::Unknown;
                    losers.extend(id);
                }
                StoreOutcome::Done { is_local: false, .. } => losers.extend(id),
                _ => {}
            }
        }

        if !losers.is_empty() {
            Box::pin(self.ctx.repairer.discard(stream, &losers)).await;
        }
    }

    /// Waits for a majority to store conflicting messages, because they may still be in flight. Each
    /// is paired with the window of the send that it blocks. Returns those that reached a majority
    /// in time, and that block the send there too.
    async fn await_conflicts(
        &self,
        stream: &StreamRef,
        mut conflicts: BTreeMap<KeyedId, DedupWindow>,
    ) -> BTreeSet<KeyedId> {
        let mut winners = BTreeSet::new();
        let waiting = async {
            for backoff_ms in CONFLICT_BACKOFF_MS {
                if backoff_ms > 0 {
                    tokio::time::sleep(Duration::from_millis(backoff_ms)).await;
                }

                let ids: Vec<KeyedId> = conflicts.keys().copied().collect();
                let mut confirmed = self.ctx.repairer.stored_on_majority(stream, &ids).await;
                if !confirmed.is_empty() && rule_on(Rule::WindowsRequireMajority) {
                    let taken = self.ctx.repairer.keys_taken_on_majority(stream, &conflicts).await;
                    confirmed.retain(|id| taken.contains(id));
                }
                winners.extend(confirmed);

                conflicts.retain(|id, _| !winners.contains(id));
                if conflicts.is_empty() {
                    break;
                }
            }
        };

        let _ = tokio::time::timeout(stream.deadline.remaining(), waiting).await;
        winners
    }
}

/// Returns the messages that hold the keys of `envelopes` on the local replica, each with the
/// window of the send that it blocks.
fn find_conflicts(
    votes: &[StoreVote],
    envelopes: &[Arc<Envelope>],
) -> BTreeMap<KeyedId, DedupWindow> {
    let conflict = |(vote, envelope): (&StoreVote, &Arc<Envelope>)| match vote {
        StoreVote::KeyInUse { by, .. } => Some((*by, envelope.header.dedup?)),
        _ => None,
    };
    votes.iter().zip(envelopes).filter_map(conflict).collect()
}

/// Returns one outcome for each local vote. `stored` has those of the messages that were
/// replicated, and `winners` has the conflicting messages that a majority stores.
fn merge_outcomes(
    stream: &StreamRef,
    votes: &[StoreVote],
    stored: Vec<StoreOutcome>,
    winners: &BTreeSet<KeyedId>,
) -> Vec<StoreOutcome> {
    // A message that only a minority stores may still be lost, so it vouches for no other
    // (DuplicatesRequireMajority).
    let has_won = |id| winners.contains(&id) || !rule_on(Rule::DuplicatesRequireMajority);

    let mut stored = stored.into_iter();
    votes
        .iter()
        .map(|vote| match *vote {
            StoreVote::KeyInUse { by, hlc, is_same_content } if has_won(by) => {
                let majority = stream.view.replicas().len() / 2 + 1;
                StoreOutcome::lost_to(by, hlc, is_same_content, majority)
            }
            StoreVote::KeyInUse { .. } => StoreOutcome::NotStored(ReplicaError::Behind),
            _ => stored.next().unwrap_or(StoreOutcome::Unknown),
        })
        .collect()
}
