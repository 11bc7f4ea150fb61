//! Stores messages on the replicas. This takes one round, or several if the layout changes.

use crate::operations::Operations;
use crate::operations::send::StoreOutcome;
use crate::operations::send::votes::{EarlyOutcomes, StoreTally};
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::peers::CallError;
use crate::replica::StoreFailed;
use crate::replica::rows::ROW_BYTES;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::{DedupWindow, KeyedId};
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{ReplicaError, Request, Response, StoreOp, StoreVote, VoterResponse};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::MessageId;
use tertulia_store::{Ticket, WriteClass};
use tokio::sync::Notify;

/// How long `durability=all` waits for the replicas beyond the majority.
const ALL_REPLICAS_TIMEOUT: Duration = Duration::from_secs(5);

/// Backoff schedule for a send that waits for a conflicting message to reach a majority. Repair
/// takes at most two seconds.
const CONFLICT_BACKOFF_MS: [u64; 9] = [0, 5, 15, 40, 100, 200, 400, 800, 1_200];

/// The operation submitted to the coordinator's local replica, with that replica's votes and commit
/// ticket.
pub(crate) type LocalVote = (StoreOp, Vec<StoreVote>, Ticket);

impl Operations {
    /// Replicates the messages that the local replica has accepted.
    pub(crate) async fn replicate(
        &self,
        stream: &StreamRef,
        (op, votes, ticket): LocalVote,
        all_replicas: bool,
        on_early: &mut EarlyOutcomes<'_>,
    ) -> Vec<StoreOutcome> {
        if op.envelopes.iter().any(|it| it.header.dedup.is_some()) {
            // Boxed so that this large future does not increase the size of every send's future.
            return Box::pin(self.replicate_keyed(
                stream,
                (op, votes, ticket),
                all_replicas,
                on_early,
            ))
            .await;
        }
        let replica = self.replica.clone();
        let local = votes.clone();
        let local = async move { replica.reply_stored(ticket, local).await };
        let request = Arc::new(Request::Store(op));
        self.run_store(stream, request, votes, local, (all_replicas, on_early)).await
    }

    /// Replicates keyed messages. A message whose key is taken locally is not sent to any replica,
    /// because it could overtake the message that holds the key [F2].
    async fn replicate_keyed(
        &self,
        stream: &StreamRef,
        (mut op, votes, ticket): LocalVote,
        all_replicas: bool,
        on_early: &mut EarlyOutcomes<'_>,
    ) -> Vec<StoreOutcome> {
        let is_accepted = |i: &usize| !matches!(votes[*i], StoreVote::KeyInUse { .. });
        let accepted: Vec<usize> = (0..votes.len()).filter(is_accepted).collect();
        let conflict = |(vote, envelope): (&StoreVote, &Arc<Envelope>)| match vote {
            StoreVote::KeyInUse { by, .. } => Some((*by, envelope.header.dedup?)),
            _ => None,
        };
        let conflicts = votes.iter().zip(&op.envelopes).filter_map(conflict).collect();
        op.envelopes = accepted.iter().map(|i| op.envelopes[*i].clone()).collect();
        let keyed = |it: &Arc<Envelope>| it.header.dedup.and(it.header.dot.key());
        let ids: Vec<Option<KeyedId>> = op.envelopes.iter().map(keyed).collect();
        let local_votes: Vec<StoreVote> = accepted.iter().map(|i| votes[*i]).collect();
        let replica = self.replica.clone();
        let local = local_votes.clone();
        let local = async move { replica.reply_stored(ticket, local).await };
        let mut on_accepted = |outcome_at: &dyn Fn(usize) -> Option<StoreOutcome>| {
            on_early(&|i| outcome_at(accepted.binary_search(&i).ok()?));
        };
        let mut stored = Vec::new();
        if !accepted.is_empty() {
            let request = Arc::new(Request::Store(op));
            stored = self
                .run_store(stream, request, local_votes, local, (all_replicas, &mut on_accepted))
                .await;
            self.discard_losers(stream, &ids, &mut stored).await;
        }
        if accepted.len() == votes.len() {
            return stored;
        }
        on_accepted(&|i| {
            stored
                .get(i)
                .filter(|it| matches!(it, StoreOutcome::Done { is_duplicate: false, .. }))
                .cloned()
        });
        let winners = self.await_conflicts(stream, conflicts).await;
        let mut stored = stored.into_iter();
        // A message that only a minority stores may still be lost, so it vouches for no other [F53].
        let has_won = |id| winners.contains(&id) || !rule_on(Rule::DuplicatesRequireMajority);
        let outcome = |vote: &StoreVote| match *vote {
            StoreVote::KeyInUse { by, hlc, is_same_content } if has_won(by) => {
                StoreOutcome::lost_to(
                    (by, hlc),
                    is_same_content,
                    stream.view.replicas().len() / 2 + 1,
                )
            }
            StoreVote::KeyInUse { .. } => StoreOutcome::NotStored(ReplicaError::Behind),
            _ => stored.next().unwrap_or(StoreOutcome::Unknown),
        };
        votes.iter().map(outcome).collect()
    }

    /// Drops the messages whose deduplication key went to a conflicting message from the local
    /// replica, so that they are not delivered if a node fails before repair has dropped them.
    ///
    /// Repair may already have copied such a message to another replica, so its outcome is unknown
    /// [F2]. A retry is rejected once this replica has the winner.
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
            Box::pin(self.repairer.discard(stream, &losers)).await;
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
                let mut confirmed = self.repairer.stored_on_majority(stream, &ids).await;
                if !confirmed.is_empty() && rule_on(Rule::WindowsRequireMajority) {
                    let taken = self.repairer.keys_taken_on_majority(stream, &conflicts).await;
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

    /// Sends a store request to the replicas and counts their votes. If the layout changes, the
    /// request is sent to all replicas again, because votes from different views must never be
    /// combined [R3].
    pub(crate) async fn run_store(
        &self,
        stream: &StreamRef,
        request: Arc<Request>,
        votes: Vec<StoreVote>,
        local: impl Future<Output = Result<VoterResponse, StoreFailed>> + Send + 'static,
        (all_replicas, on_early): (bool, &mut EarlyOutcomes<'_>),
    ) -> Vec<StoreOutcome> {
        let Request::Store(op) = &*request else { return Vec::new() };
        let first_request = request.clone();
        let (mut stored, mut is_stale) = self
            .store_round(
                stream,
                first_request,
                (votes.clone(), true),
                local,
                (all_replicas, &mut *on_early),
            )
            .await;
        let mut stream = Cow::Borrowed(stream);
        while is_stale && !stream.deadline.remaining().is_zero() {
            let Some(new_stream) = self.coordinator.wait_for_next_view(&stream).await else {
                break;
            };
            stream = Cow::Owned(new_stream);
            let op = StoreOp { header: stream.header(), ..op.clone() };
            let request = Arc::new(Request::Store(op));
            let local = self.coordinator.local_vote(request.clone());
            let round = self.store_round(
                &stream,
                request,
                (votes.clone(), false),
                local,
                (all_replicas, &mut *on_early),
            );
            let (next, is_still_stale) = round.await;
            is_stale = is_still_stale;
            stored =
                stored.into_iter().zip(next).map(|(first, next)| first.followed_by(next)).collect();
        }
        stored
    }

    /// Runs one round on the replicas. Also returns whether the round must be repeated because a
    /// replica is in a different view.
    async fn store_round(
        &self,
        stream: &StreamRef,
        request: Arc<Request>,
        (votes, is_first_round): (Vec<StoreVote>, bool),
        local: impl Future<Output = Result<VoterResponse, StoreFailed>> + Send + 'static,
        (all_replicas, on_early): (bool, &mut EarlyOutcomes<'_>),
    ) -> (Vec<StoreOutcome>, bool) {
        let Request::Store(op) = &*request else { return (Vec::new(), false) };
        let mut is_stale = false;
        let mut tallies = new_tallies(stream, op, votes, is_first_round);
        // If a replica has seen sequence numbers that this node never allocated, it would mistake
        // the next messages for duplicates. Such numbers are skipped [R14].
        let mut max_unallocated = 0;
        let is_unallocated = |number| {
            rule_on(Rule::IgnoreUnallocatedSequences)
                && number > self.replica.last_sequence(stream.generation)
        };
        let decided = Notify::new();
        let call = QuorumRequest { needs_all: all_replicas, ..QuorumRequest::new(request.clone()) };
        let counting = self.coordinator.broadcast(stream, call, local, |node, response| {
            for (i, tally) in tallies.iter_mut().enumerate() {
                match &response {
                    Ok(Response::Stored(votes)) => match votes.get(i) {
                        Some(StoreVote::KnownUpTo(number)) if is_unallocated(*number) => {
                            max_unallocated = max_unallocated.max(*number);
                            tally.record_no_response(node);
                        }
                        vote => tally.record_vote(node, vote),
                    },
                    Ok(Response::Rejected(error)) => {
                        is_stale |= *error == ReplicaError::ViewChanged;
                        tally.reject(node, *error);
                    }
                    Err(CallError::NotSent) => {
                        tally.reject(node, ReplicaError::Overloaded);
                    }
                    Ok(_) | Err(CallError::Lost) => tally.record_no_response(node),
                }
            }
            let is_final = tallies.iter().all(StoreTally::is_final);
            if !is_final {
                on_early(&|i| tallies[i].early_outcome());
            } else if all_replicas {
                decided.notify_one();
            }
            is_final && (!all_replicas || tallies.iter().all(|it| it.tally.is_complete()))
        });
        tokio::select! {
            biased;
            () = counting => {}
            () = all_replicas_timeout(&decided), if all_replicas => {}
        }
        if max_unallocated > 0 {
            self.skip_sequences(stream, max_unallocated).await;
        }
        let outcomes: Vec<StoreOutcome> = tallies.iter().map(StoreTally::outcome).collect();
        let is_done = outcomes.iter().all(|it| matches!(it, StoreOutcome::Done { .. }));
        (outcomes, is_stale && !is_done)
    }

    async fn skip_sequences(&self, stream: &StreamRef, max_sequence: u64) {
        tracing::error!(stream = %stream.generation, max_sequence, "a peer reported message sequence numbers that this node never allocated; skipping them");
        metrics::counter!("tertulia_invariant_violations_total", "kind" => "unallocated_sequence")
            .increment(1);
        let replica = &self.replica;
        let Ok(cell) = replica.cell(stream.generation).await else { return };
        let size = (WriteClass::Reserve, ROW_BYTES);
        // If the write fails, the next send detects the problem again.
        let _ = replica
            .apply_repair(&cell, size, |state, _| ((), state.skip_sequence(max_sequence)))
            .await;
    }
}

/// Completes when the wait for all replicas times out, but not before `decided` is notified. As in
/// any send, the majority may take until the operation's deadline.
async fn all_replicas_timeout(decided: &Notify) {
    tokio::time::sleep(ALL_REPLICAS_TIMEOUT).await;
    decided.notified().await;
}

/// Creates a tally for each message of a round, given the local replica's votes.
fn new_tallies<'a>(
    stream: &'a StreamRef,
    op: &StoreOp,
    votes: Vec<StoreVote>,
    is_first_round: bool,
) -> Vec<StoreTally<'a>> {
    let is_known = |vote| matches!(vote, StoreVote::Known(_) | StoreVote::Contested(_));
    let new = |(envelope, vote): (&Arc<Envelope>, StoreVote)| StoreTally {
        id: MessageId::from_position((envelope.header.hlc, envelope.header.dot)),
        hlc: envelope.header.hlc,
        matched: envelope.header.subscription_count(),
        is_duplicate: is_known(vote),
        is_retry: is_known(vote),
        is_contested: false,
        is_first_round,
        tally: Tally::new(stream.view.clone()),
        conflicts: BTreeMap::new(),
        view: &stream.view,
        last_error: ReplicaError::Overloaded,
    };
    op.envelopes.iter().zip(votes).map(new).collect()
}
