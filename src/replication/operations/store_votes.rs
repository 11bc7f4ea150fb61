//! Counts the replicas' votes on storing one message.

use super::send::Stored;
use tertulia_base::ids::NodeId;
use tertulia_protocol::op::{QuorumOutcome, ReplicaRefusal, StoreVote};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::MessageId;

/// Called while a round goes on, with the messages that are stored by now, by their positions.
pub(crate) type EarlyAnswers<'a> = dyn FnMut(&dyn Fn(usize) -> Option<Stored>) + Send + 'a;

/// One message while replicas are asked.
pub(super) struct Sent {
    pub(super) id: MessageId,
    pub(super) matched: usize,
    pub(super) is_duplicate: bool,
    pub(super) is_here: bool,
    /// In the first round no replica can know the message from this very send.
    pub(super) is_first_round: bool,
    pub(super) tally: Tally,
    /// Replicas that know another content under its name [F1].
    pub(super) clash: Tally,
    /// Replicas where an earlier message by its key still waits; no other votes are counted here.
    pub(super) earlier: Tally,
    pub(super) refusal: ReplicaRefusal,
}

impl Sent {
    pub(super) fn refuse(&mut self, node: NodeId, why: ReplicaRefusal) {
        self.refusal = why;
        self.tally.no(node);
        self.clash.no(node);
    }

    pub(super) fn count(&mut self, node: NodeId, vote: Option<&StoreVote>) {
        match vote {
            Some(vote @ (StoreVote::Stored | StoreVote::Known | StoreVote::KnownUpTo(_))) => {
                // Another replica knows an earlier send of the message, which this node may have missed [G8].
                self.is_duplicate |= self.is_first_round && *vote == StoreVote::Known;
                self.tally.yes(node);
                self.clash.no(node);
            }
            Some(StoreVote::OtherContent) => {
                self.tally.no(node);
                self.clash.yes(node);
            }
            // The replica has an earlier message by the key instead, which may be settled elsewhere.
            Some(StoreVote::Earlier) => {
                self.tally.lost(node);
                self.clash.no(node);
                self.earlier.yes(node);
            }
            None => self.lost(node),
        }
    }

    pub(super) fn lost(&mut self, node: NodeId) {
        self.tally.lost(node);
        self.clash.lost(node);
    }

    /// Whether no further answer can change the outcome. If a majority knows another content under the name,
    /// this one is never stored, whatever the others say [F1].
    pub(super) fn is_certain(&self) -> bool {
        let is_done = self.tally.reached() || self.clash.reached() || self.earlier.reached();
        let is_open = self.earlier.copies() > 0 && !self.tally.complete();
        let is_settled = self.tally.outcome().is_some() && self.clash.outcome().is_some();
        is_done || (is_settled && !is_open)
    }

    /// The outcome, if the message is new and on a majority: no further answer or round takes that back [R30].
    /// Only the first round knows whether it is new [G8].
    pub(super) fn stored_anew(&self) -> Option<Stored> {
        let is_new = |stored: &Stored| matches!(stored, Stored::Done { is_duplicate: false, .. });
        (self.is_first_round && self.tally.reached()).then(|| self.outcome()).filter(is_new)
    }

    pub(super) fn outcome(&self) -> Stored {
        if self.clash.reached() {
            return Stored::NotStored(ReplicaRefusal::OtherContent);
        }
        // If the earlier message still waits at a majority, this send is a duplicate of it.
        let is_earlier = self.earlier.reached();
        let tally = if is_earlier { &self.earlier } else { &self.tally };
        match tally.outcome() {
            Some(QuorumOutcome::Done) => Stored::Done {
                id: self.id,
                copies: tally.copies(),
                is_duplicate: self.is_duplicate || is_earlier,
                matched: self.matched,
                is_here: self.is_here,
            },
            Some(QuorumOutcome::NotStored) => Stored::NotStored(self.refusal),
            Some(QuorumOutcome::Unknown) | None => Stored::Unknown,
        }
    }
}
