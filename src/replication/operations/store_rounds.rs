//! Asks the replicas to store messages, in one round or, when the layout changes, in several.

use super::Operations;
use super::send::Stored;
use super::store_votes::{EarlyAnswers, Sent};
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::peers::CallError;
use crate::replica::StoreFailed;
use crate::replica::rows::ROW_BYTES;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::KeyedId;
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{Answer, ReplicaRefusal, Reply, Request, StoreOp, StoreVote};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::MessageId;
use tertulia_store::{Ticket, WriteClass};
use tokio::sync::Notify;

/// How long `durability=all` waits for the copies beyond the majority.
const ALL_COPIES_TIME: Duration = Duration::from_secs(5);

/// The pauses of a send that waits for a rival to reach a majority, in ms. Repair takes two seconds at most.
const RIVAL_PAUSES_MS: [u64; 9] = [0, 5, 15, 40, 100, 200, 400, 800, 1_200];

/// The messages that the coordinator's replica was given, its votes, and its commit.
pub(super) type OwnVote = (StoreOp, Vec<StoreVote>, Ticket);

impl Operations {
    /// Has the other replicas store what this one has accepted.
    pub(super) async fn replicate(
        &self,
        stream: &StreamRef,
        (op, votes, ticket): OwnVote,
        all_copies: bool,
        early: &mut EarlyAnswers<'_>,
    ) -> Vec<Stored> {
        if op.envelopes.iter().any(|it| it.header.dedup.is_some()) {
            // Boxed: all sends would carry the size of this future.
            return Box::pin(self.replicate_keyed(stream, (op, votes, ticket), all_copies, early))
                .await;
        }
        let (replica, local) = (self.replica.clone(), votes.clone());
        let local = async move { replica.stored(ticket, local).await };
        let request = Arc::new(Request::Store(op));
        self.count_stores(stream, request, votes, local, (all_copies, early)).await
    }

    /// A message whose key is taken here is sent nowhere: it could overtake the other one [F2].
    async fn replicate_keyed(
        &self,
        stream: &StreamRef,
        (mut op, votes, ticket): OwnVote,
        all_copies: bool,
        early: &mut EarlyAnswers<'_>,
    ) -> Vec<Stored> {
        let is_accepted = |at: &usize| !matches!(votes[*at], StoreVote::KeyTaken { .. });
        let accepted: Vec<usize> = (0..votes.len()).filter(is_accepted).collect();
        op.envelopes = accepted.iter().map(|at| op.envelopes[*at].clone()).collect();
        let keyed = |it: &Arc<Envelope>| it.header.dedup.and(it.header.dot.key());
        let ids: Vec<Option<KeyedId>> = op.envelopes.iter().map(keyed).collect();
        let own: Vec<StoreVote> = accepted.iter().map(|at| votes[*at]).collect();
        let (replica, local) = (self.replica.clone(), own.clone());
        let local = async move { replica.stored(ticket, local).await };
        let mut by_position = |certain: &dyn Fn(usize) -> Option<Stored>| {
            early(&|at| certain(accepted.binary_search(&at).ok()?));
        };
        let mut stored = Vec::new();
        if !accepted.is_empty() {
            let request = Arc::new(Request::Store(op));
            stored = self
                .count_stores(stream, request, own, local, (all_copies, &mut by_position))
                .await;
            self.discard_losers(stream, &ids, &mut stored).await;
        }
        if accepted.len() == votes.len() {
            return stored;
        }
        by_position(&|at| {
            stored
                .get(at)
                .filter(|it| matches!(it, Stored::Done { is_duplicate: false, .. }))
                .cloned()
        });
        let (winners, mut stored) = (self.await_rivals(stream, &votes).await, stored.into_iter());
        let outcome = |vote: &StoreVote| match *vote {
            StoreVote::KeyTaken { by, is_same_content } if winners.contains(&by) => {
                Stored::lost_to(by, is_same_content, stream.view.replicas().len() / 2 + 1)
            }
            StoreVote::KeyTaken { .. } => Stored::NotStored(ReplicaRefusal::Behind),
            _ => stored.next().unwrap_or(Stored::Unknown),
        };
        votes.iter().map(outcome).collect()
    }

    /// Drops this replica's copies of messages that have lost their keys. If one stayed and a node failed, repair could
    /// not tell any more that it has lost, and would deliver it [G7].
    async fn discard_losers(
        &self,
        stream: &StreamRef,
        ids: &[Option<KeyedId>],
        stored: &mut [Stored],
    ) {
        let is_rejected = |it: &Stored| *it == Stored::NotStored(ReplicaRefusal::OtherContent);
        let has_lost =
            |it: &Stored| is_rejected(it) || matches!(it, Stored::Done { is_here: false, .. });
        let losers = ids.iter().zip(&*stored).filter(|(_, it)| has_lost(it));
        let losers: Vec<KeyedId> = losers.filter_map(|(id, _)| *id).collect();
        if !losers.is_empty() && !Box::pin(self.repairer.discard(stream, &losers)).await {
            stored.iter_mut().filter(|it| is_rejected(it)).for_each(|it| *it = Stored::Unknown);
        }
    }

    /// Those of the rivals in this replica's votes that a majority holds. They may still be on their way there.
    async fn await_rivals(&self, stream: &StreamRef, votes: &[StoreVote]) -> BTreeSet<KeyedId> {
        let rival = |vote: &StoreVote| match vote {
            StoreVote::KeyTaken { by, .. } => Some(*by),
            _ => None,
        };
        let (mut rivals, mut winners): (Vec<KeyedId>, _) =
            (votes.iter().filter_map(rival).collect(), BTreeSet::new());
        let waiting = async {
            for pause_ms in RIVAL_PAUSES_MS {
                if pause_ms > 0 {
                    tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                }
                winners.extend(self.repairer.held_by_majority(stream, &rivals).await);
                rivals.retain(|id| !winners.contains(id));
                if rivals.is_empty() {
                    break;
                }
            }
        };
        let _ = tokio::time::timeout(stream.deadline.left(), waiting).await;
        winners
    }

    /// Has replicas store messages and counts their votes. When the layout changes meanwhile all replicas are
    /// asked anew: votes of two views are never added up [R3].
    pub(crate) async fn count_stores(
        &self,
        stream: &StreamRef,
        request: Arc<Request>,
        own: Vec<StoreVote>,
        local: impl Future<Output = Result<Reply, StoreFailed>> + Send + 'static,
        (all_copies, early): (bool, &mut EarlyAnswers<'_>),
    ) -> Vec<Stored> {
        let Request::Store(op) = &*request else { return Vec::new() };
        let asked = request.clone();
        let (mut stored, mut has_moved) = self
            .count_once(stream, asked, (own.clone(), true), local, (all_copies, &mut *early))
            .await;
        let mut stream = Cow::Borrowed(stream);
        while has_moved && !stream.deadline.left().is_zero() {
            let Some(later) = self.coordinator.later_view(&stream).await else { break };
            stream = Cow::Owned(later);
            let op = StoreOp { header: stream.header(), ..op.clone() };
            let request = Arc::new(Request::Store(op));
            let local = self.coordinator.own_vote(request.clone());
            let again = self.count_once(
                &stream,
                request,
                (own.clone(), false),
                local,
                (all_copies, &mut *early),
            );
            let (next, moves_on) = again.await;
            has_moved = moves_on;
            stored =
                stored.into_iter().zip(next).map(|(first, next)| first.followed_by(next)).collect();
        }
        stored
    }

    /// One round at the replicas, and whether to repeat it because one of them is in another view.
    async fn count_once(
        &self,
        stream: &StreamRef,
        request: Arc<Request>,
        (own, is_first_round): (Vec<StoreVote>, bool),
        local: impl Future<Output = Result<Reply, StoreFailed>> + Send + 'static,
        (all_copies, early): (bool, &mut EarlyAnswers<'_>),
    ) -> (Vec<Stored>, bool) {
        let Request::Store(op) = &*request else { return (Vec::new(), false) };
        let mut has_moved = false;
        let new = |(envelope, vote): (&Arc<Envelope>, StoreVote)| Sent {
            id: MessageId::of((envelope.header.hlc, envelope.header.dot)),
            matched: envelope.header.matched.len(),
            is_duplicate: vote == StoreVote::Known,

            is_first_round,
            tally: Tally::new(stream.view.clone()),
            rivals: BTreeMap::new(),
            view: &stream.view,
            refusal: ReplicaRefusal::Overloaded,
        };
        let mut sent: Vec<Sent<'_>> = op.envelopes.iter().zip(own).map(new).collect();
        // A replica that knows numbers never drawn here would take the next messages for known ones [R14].
        let mut beyond = 0;
        let is_beyond = |number| {
            rule_on(Rule::NumbersComeFromTheirNode)
                && number > self.replica.minted(stream.generation)
        };
        let certain = Notify::new();
        let asked = QuorumRequest { needs_all: all_copies, ..QuorumRequest::of(request.clone()) };
        let counting = self.coordinator.ask(stream, asked, local, |node, answer| {
            for (i, sent) in sent.iter_mut().enumerate() {
                match &answer {
                    Ok(Answer::Stored(votes)) => match votes.get(i) {
                        Some(StoreVote::KnownUpTo(number)) if is_beyond(*number) => {
                            beyond = beyond.max(*number);
                            sent.lost(node);
                        }
                        vote => sent.count(node, vote),
                    },
                    Ok(Answer::Refused(why)) => {
                        has_moved |= *why == ReplicaRefusal::ViewChanged;
                        sent.refuse(node, *why);
                    }
                    Err(CallError::NotAsked) => {
                        sent.refuse(node, ReplicaRefusal::Overloaded);
                    }
                    Ok(_) | Err(CallError::Lost) => sent.lost(node),
                }
            }
            let is_certain = sent.iter().all(Sent::is_certain);
            if !is_certain {
                early(&|at| sent[at].stored_anew());
            } else if all_copies {
                certain.notify_one();
            }
            is_certain && (!all_copies || sent.iter().all(|sent| sent.tally.complete()))
        });
        tokio::select! {
            biased;
            () = counting => {}
            () = give_up_on_copies(&certain), if all_copies => {}
        }
        if beyond > 0 {
            self.mint_above(stream, beyond).await;
        }
        let stored: Vec<Stored> = sent.iter().map(Sent::outcome).collect();
        let is_done = stored.iter().all(|stored| matches!(stored, Stored::Done { .. }));
        (stored, has_moved && !is_done)
    }

    async fn mint_above(&self, stream: &StreamRef, number: u64) {
        tracing::error!(stream = %stream.generation, number, "others know messages never sent here");
        metrics::counter!("tertulia_numbers_not_drawn_total").increment(1);
        let replica = &self.replica;
        let Ok(cell) = replica.cell(stream.generation).await else { return };
        let size = (WriteClass::Reserve, ROW_BYTES);
        // If it cannot be written the next send meets it again.
        let _ = replica.take_in(&cell, size, |state, _| ((), state.mint_above(number))).await;
    }
}

/// Ends the wait for all copies, but not before the outcome is `certain`: the majority has until the
/// deadline, as in any send.
async fn give_up_on_copies(certain: &Notify) {
    tokio::time::sleep(ALL_COPIES_TIME).await;
    certain.notified().await;
}
