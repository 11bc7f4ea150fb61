//! Counts the replicas' votes on storing one message.

use super::send::Stored;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::NodeId;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::layout::view::View;
use tertulia_protocol::op::{QuorumOutcome, ReplicaRefusal, StoreVote};
use tertulia_protocol::quorum::{Tally, reached};
use tertulia_protocol::stream::MessageId;

/// Called while a round goes on, with the messages that are stored by now, by their positions.
pub(crate) type EarlyAnswers<'a> = dyn FnMut(&dyn Fn(usize) -> Option<Stored>) + Send + 'a;

/// One message while replicas are asked.
pub(super) struct Sent<'a> {
    pub(super) id: MessageId,
    pub(super) matched: usize,
    pub(super) is_duplicate: bool,
    /// In the first round no replica can know the message from this very send.
    pub(super) is_first_round: bool,
    pub(super) tally: Tally,
    /// The messages that occupy its key at some replicas, whether each has its content, and those replicas [F2].
    pub(super) rivals: BTreeMap<KeyedId, (bool, BTreeSet<NodeId>)>,
    pub(super) view: &'a View,
    pub(super) refusal: ReplicaRefusal,
}

impl Sent<'_> {
    pub(super) fn refuse(&mut self, node: NodeId, why: ReplicaRefusal) {
        self.refusal = why;
        self.tally.no(node);
    }

    pub(super) fn count(&mut self, node: NodeId, vote: Option<&StoreVote>) {
        match vote {
            Some(vote @ (StoreVote::Stored | StoreVote::Known | StoreVote::KnownUpTo(_))) => {
                // Another replica knows an earlier send of the message, which this node may have missed [G8].
                self.is_duplicate |= self.is_first_round && *vote == StoreVote::Known;
                self.tally.yes(node);
            }
            Some(StoreVote::KeyTaken { by, is_same_content }) => {
                self.tally.no(node);
                self.rivals
                    .entry(*by)
                    .or_insert((*is_same_content, BTreeSet::new()))
                    .1
                    .insert(node);
            }
            None => self.lost(node),
        }
    }

    pub(super) fn lost(&mut self, node: NodeId) {
        self.tally.lost(node);
    }

    /// The rival that a majority holds, whether it has this message's content, and its number of copies.
    fn winner(&self) -> Option<(KeyedId, bool, usize)> {
        let mut rivals = self.rivals.iter();
        let (id, (is_same, nodes)) = rivals.find(|(_, (_, nodes))| reached(self.view, nodes))?;
        Some((*id, *is_same, nodes.len()))
    }

    /// Whether no further answer can change the outcome.
    pub(super) fn is_certain(&self) -> bool {
        let is_open = !self.rivals.is_empty() && !self.tally.complete();
        self.tally.reached()
            || self.winner().is_some()
            || (self.tally.outcome().is_some() && !is_open)
    }

    /// The outcome, if the message is new and on a majority: no further answer or round takes that back [R30].
    /// Only the first round knows whether it is new [G8].
    pub(super) fn stored_anew(&self) -> Option<Stored> {
        let is_new = |stored: &Stored| matches!(stored, Stored::Done { is_duplicate: false, .. });
        (self.is_first_round && self.tally.reached()).then(|| self.outcome()).filter(is_new)
    }

    pub(super) fn outcome(&self) -> Stored {
        if let Some((id, is_same_content, copies)) = self.winner() {
            return Stored::lost_to(id, is_same_content, copies);
        }
        match self.tally.outcome() {
            Some(QuorumOutcome::Done) => Stored::Done {
                id: self.id,
                copies: self.tally.copies(),
                is_duplicate: self.is_duplicate,
                matched: self.matched,
                is_here: true,
            },
            Some(QuorumOutcome::NotStored) => Stored::NotStored(self.refusal),
            Some(QuorumOutcome::Unknown) | None => Stored::Unknown,
        }
    }
}

impl Stored {
    /// The outcome of a send whose key a majority has given to the message `winner`.
    pub(super) fn lost_to(winner: KeyedId, is_same_content: bool, copies: usize) -> Self {
        if !is_same_content {
            return Self::NotStored(ReplicaRefusal::OtherContent);
        }
        let id = MessageId::Keyed(Dot::Keyed(winner));
        Self::Done { id, copies, is_duplicate: true, matched: 0, is_here: false }
    }
}
