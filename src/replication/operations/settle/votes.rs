//! Counts the replicas' votes on settlements.

use super::SettleOutcome;
use crate::quorum::peers::CallError;
use crate::quorum::tallies::Tallies;
use std::collections::BTreeSet;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::layout::view::View;
use tertulia_protocol::op::{QuorumOutcome, ReplicaError, Response, SettleAction, SettleVote};
use tertulia_protocol::quorum::{Tally, is_quorum};

/// Records a replica's response in the tallies of all settlements.
pub(super) fn record(
    tallies: &mut Tallies<SettleTally>,
    node: NodeId,
    response: &Result<Response, CallError>,
) {
    match response {
        Ok(Response::Settled(votes)) if votes.len() == tallies.len() => {
            tallies.record(votes, SettleVote::Accepted, |it, vote| it.record_vote(node, vote));
        }
        Ok(Response::Rejected(error)) => tallies.record_all(|it| it.reject(node, Some(*error))),
        Err(CallError::NotSent) => tallies.record_all(|it| it.reject(node, None)),
        Ok(_) | Err(CallError::Lost) => tallies.record_all(|it| it.tally.record_lost(node)),
    }
}

/// The votes on one settlement. A layout change can make it take several rounds.
#[derive(Clone)]
pub(super) struct SettleTally {
    tally: Tally,
    /// The votes that did not count as acceptances, which tell why the settlement failed.
    other_votes: Vec<(NodeId, SettleVote)>,
    error: Option<ReplicaError>,
    check_only: bool,
    /// Whether a replica is not in the view of this round.
    has_view_mismatch: bool,
    /// Whether an earlier round may have recorded the settlement.
    is_in_doubt: bool,
    /// The replicas on which an earlier round has ended the lease.
    ended_on: Vec<NodeId>,
}

impl SettleTally {
    pub(super) fn new(view: &View, check_only: bool) -> Self {
        Self {
            tally: Tally::new(view.clone()),
            other_votes: Vec::new(),
            error: None,
            check_only,
            has_view_mismatch: false,
            is_in_doubt: false,
            ended_on: Vec::new(),
        }
    }

    fn record_vote(&mut self, node: NodeId, vote: SettleVote) {
        match vote {
            SettleVote::Accepted => self.tally.record_yes(node),
            // The replica votes in this view, and has moved on since it recorded the settlement.
            SettleVote::LeaseLost | SettleVote::Gone if self.ended_on.contains(&node) => {
                self.tally.record_yes(node);
            }
            SettleVote::LeaseLost | SettleVote::Gone => {
                self.tally.record_no(node);
                self.other_votes.push((node, vote));
            }
            // The replica may accept a retry.
            SettleVote::Abstained | SettleVote::Missing { .. } => {
                self.tally.record_lost(node);
                self.other_votes.push((node, vote));
            }
        }
    }

    /// Returns whether any of the other votes matches.
    fn any_voted(&self, matches: fn(SettleVote) -> bool) -> bool {
        self.other_votes.iter().any(|(_, vote)| matches(*vote))
    }

    /// Returns the replicas whose votes match, among the other votes.
    fn voters(&self, matches: fn(SettleVote) -> bool) -> BTreeSet<NodeId> {
        self.other_votes.iter().filter(|(_, vote)| matches(*vote)).map(|(node, _)| *node).collect()
    }

    /// Returns whether those replicas are a majority.
    fn majority_voted(&self, matches: fn(SettleVote) -> bool) -> bool {
        self.any_voted(matches) && is_quorum(self.tally.view(), &self.voters(matches))
    }

    /// Records that a replica wrote nothing. `error` is `None` if the request did not reach it.
    fn reject(&mut self, node: NodeId, error: Option<ReplicaError>) {
        self.error = error.or(self.error);
        self.has_view_mismatch |=
            matches!(error, Some(ReplicaError::ViewChanged | ReplicaError::NotMember));

        // In a check, such a replica gives no evidence about the lease.
        if self.check_only { self.tally.record_lost(node) } else { self.tally.record_no(node) }
    }

    /// Returns whether the round needs no further response. One that may be repeated waits to learn
    /// which replicas have recorded the settlement. A check waits for the votes that may still prove
    /// the lease lost, because otherwise the settlement is recorded.
    pub(super) fn is_round_over(&self, view: &View) -> bool {
        let may_repeat = self.has_view_mismatch || view.deciding_sets().len() > 1;
        let may_be_forgotten = self.any_voted(is_missing);
        let needs_all_votes = may_repeat || may_be_forgotten || self.check_only;

        self.is_decided()
            || self.tally.is_complete()
            || (self.tally.outcome().is_some() && !needs_all_votes)
    }

    /// Returns whether a majority does not know the message. One of them had it when the lease was
    /// granted, and forgot it only after all replicas had settled it (ForgottenMessagesAreSettled).
    fn is_forgotten(&self) -> bool {
        self.majority_voted(is_missing) && rule_on(Rule::ForgottenMessagesAreSettled)
    }

    /// Returns whether the message is settled, and this round has had no effect on it
    /// (SettledMessagesEndLeases). A check never has one. What a replica records in another round has
    /// none if a majority had already settled the message (G7).
    fn is_gone(&self) -> bool {
        let is_gone = |vote| vote == SettleVote::Gone;
        let is_proven =
            if self.check_only { self.any_voted(is_gone) } else { self.majority_voted(is_gone) };
        is_proven && rule_on(Rule::SettledMessagesEndLeases)
    }

    /// Returns whether a check has found the lease lost. The old replicas suffice, because a majority
    /// of them granted it. New ones that have not copied it yet would accept any receipt.
    fn has_failed_check(&self) -> bool {
        self.check_only
            && self.any_voted(is_loss)
            && is_quorum(&self.tally.view().old_set_only(), &self.voters(is_loss))
    }

    fn is_decided(&self) -> bool {
        matches!(self.round_outcome(), SettleOutcome::Done | SettleOutcome::Lost)
    }

    /// Returns whether the round failed because a replica is in another view, or because the new
    /// replicas have not copied the lease yet (OperationsFollowTheLayout).
    pub(super) fn needs_retry(&self, view: &View) -> bool {
        let has_old_majority = || is_quorum(&view.old_set_only(), &self.tally.yes_voters());
        !self.is_decided() && (self.has_view_mismatch || has_old_majority())
    }

    /// Discards the votes, which do not count in another round (VotesBelongToOneView).
    pub(super) fn restart(&mut self, view: &View, action: SettleAction) {
        let is_in_doubt = !self.check_only && self.outcome() == SettleOutcome::Unknown;
        let mut ended_on = std::mem::take(&mut self.ended_on);
        if is_in_doubt && action.is_release() {
            ended_on.extend(self.tally.yes_voters());
        }
        *self = Self { is_in_doubt, ended_on, ..Self::new(view, self.check_only) };
    }

    /// Returns the outcome of all rounds. If one may have been recorded, only a success changes the
    /// outcome (G7).
    pub(super) fn outcome(&self) -> SettleOutcome {
        match self.round_outcome() {
            outcome if outcome == SettleOutcome::Done || !self.is_in_doubt => outcome,
            _ => SettleOutcome::Unknown,
        }
    }

    /// [`SettleOutcome::Lost`] requires a majority that reports the loss, because a replica that was
    /// not called or cannot write gives no evidence about the lease.
    fn round_outcome(&self) -> SettleOutcome {
        if self.has_failed_check() {
            return SettleOutcome::Lost;
        }
        if self.is_forgotten() {
            let may_have_moved =
                self.any_voted(|vote| vote == SettleVote::Missing { may_have_moved: true });
            return if may_have_moved { SettleOutcome::Lost } else { SettleOutcome::Done };
        }

        match self.tally.outcome() {
            Some(QuorumOutcome::Done) => SettleOutcome::Done,
            Some(_) if self.is_gone() => SettleOutcome::Lost,
            Some(QuorumOutcome::NotStored) if self.majority_voted(is_loss) => SettleOutcome::Lost,
            Some(QuorumOutcome::NotStored) => {
                SettleOutcome::Rejected(self.error.unwrap_or(ReplicaError::Overloaded))
            }
            Some(QuorumOutcome::Unknown) | None => SettleOutcome::Unknown,
        }
    }
}

/// Returns whether a replica does not know the message of an acknowledgment.
fn is_missing(vote: SettleVote) -> bool {
    matches!(vote, SettleVote::Missing { .. })
}

/// Returns whether a replica has granted another lease, or has settled the message.
fn is_loss(vote: SettleVote) -> bool {
    matches!(vote, SettleVote::LeaseLost | SettleVote::Gone)
}

#[cfg(test)]
mod tests {
    use super::*;
    use SettleVote::{Abstained, Accepted, Gone, LeaseLost, Missing};
    use tertulia_protocol::layout::view::ViewId;

    /// Returns the outcome of rounds on three replicas. One without a vote is in another view.
    fn outcome(action: SettleAction, rounds: &[[Option<SettleVote>; 3]]) -> SettleOutcome {
        let view = View::new(ViewId::NONE, vec![(0..3).map(NodeId).collect()]);
        let mut tally = SettleTally::new(&view, false);
        for (round, votes) in rounds.iter().enumerate() {
            if round > 0 {
                assert!(tally.needs_retry(&view));
                tally.restart(&view, action);
            }
            for (node, vote) in view.replicas().into_iter().zip(votes) {
                match vote {
                    Some(vote) => tally.record_vote(node, *vote),
                    None => tally.reject(node, Some(ReplicaError::ViewChanged)),
                }
            }
        }
        tally.outcome()
    }

    /// G3: a lease that is wrongly reported as lost would make the consumer abandon its work.
    #[test]
    fn lease_is_lost_only_if_a_majority_reports_it() {
        let ack = |votes| outcome(SettleAction::Ack, &[votes]);
        let rejected = SettleOutcome::Rejected(ReplicaError::ViewChanged);
        assert_eq!(ack([Some(LeaseLost), None, None]), rejected);
        assert_eq!(ack([Some(LeaseLost), Some(LeaseLost), None]), SettleOutcome::Lost);
    }

    /// Asserts the outcome of one round, in every rotation of its responses. An `Err` is a replica
    /// that does not vote.
    fn assert_round(
        check_only: bool,
        mut votes: [Result<SettleVote, CallError>; 3],
        expected: SettleOutcome,
    ) {
        let view = View::new(ViewId::NONE, vec![(0..3).map(NodeId).collect()]);

        for _ in 0..votes.len() {
            let mut tallies = Tallies::new(1, SettleTally::new(&view, check_only));
            for (node, vote) in view.replicas().into_iter().zip(votes) {
                if !tallies.get(0).is_round_over(&view) {
                    record(&mut tallies, node, &vote.map(|it| Response::Settled(vec![it])));
                }
            }

            assert_eq!(tallies.get(0).outcome(), expected, "{votes:?}");
            votes.rotate_left(1);
        }
    }

    #[test]
    fn ack_is_decided_once_a_majority_does_not_know_the_message() {
        let missing = Ok(Missing { may_have_moved: false });
        let moved = Ok(Missing { may_have_moved: true });
        let down = Err(CallError::NotSent);

        assert_round(false, [missing, missing, Ok(Accepted)], SettleOutcome::Done);
        assert_round(false, [missing, missing, down], SettleOutcome::Done);
        assert_round(false, [missing, missing, Err(CallError::Lost)], SettleOutcome::Done);
        assert_round(false, [missing, moved, down], SettleOutcome::Lost);
        assert_round(false, [missing, moved, moved], SettleOutcome::Lost);

        assert_round(false, [missing, Ok(Accepted), down], SettleOutcome::Unknown);
        assert_round(false, [missing, Ok(Abstained), Ok(Abstained)], SettleOutcome::Unknown);
    }

    /// Covers G7.
    #[test]
    fn settled_message_ends_a_lease_only_if_the_round_had_no_effect() {
        let down = Err(CallError::NotSent);

        assert_round(true, [Ok(Gone), Ok(Accepted), down], SettleOutcome::Lost);
        assert_round(true, [Ok(LeaseLost), Ok(Accepted), down], SettleOutcome::Unknown);
        assert_round(false, [Ok(Gone), Ok(Accepted), down], SettleOutcome::Unknown);
        assert_round(false, [Ok(Gone), Ok(Accepted), Ok(LeaseLost)], SettleOutcome::Unknown);
        assert_round(false, [Ok(Gone), Ok(Gone), Ok(Accepted)], SettleOutcome::Lost);
    }

    #[test]
    fn check_waits_for_a_majority_that_rejects() {
        let votes = [Err(CallError::NotSent), Ok(LeaseLost), Ok(LeaseLost)];
        assert_round(true, votes, SettleOutcome::Lost);
    }

    #[test]
    fn new_replicas_cannot_outvote_the_old_ones_in_a_check() {
        let view = View::new(ViewId::NONE, vec![vec![NodeId(0)], (0..3).map(NodeId).collect()]);
        let mut tally = SettleTally::new(&view, true);
        for (node, vote) in view.replicas().into_iter().zip([LeaseLost, Accepted, Accepted]) {
            tally.record_vote(node, vote);
        }

        assert_eq!(tally.outcome(), SettleOutcome::Lost);
    }

    /// Covers G7.
    #[test]
    fn earlier_round_neither_counts_nor_is_denied() {
        for second in [[None, Some(Accepted), None], [Some(LeaseLost); 3], [None; 3]] {
            let rounds = [[Some(Accepted), None, None], second];
            assert_eq!(outcome(SettleAction::Interrupt, &rounds), SettleOutcome::Unknown);
        }
    }

    #[test]
    fn replica_that_has_moved_on_confirms_a_redrive_but_no_extension() {
        let rounds = [[Some(Accepted), None, None], [Some(LeaseLost), Some(Accepted), None]];
        assert_eq!(outcome(SettleAction::Redrive, &rounds), SettleOutcome::Done);
        let extend = SettleAction::Extend { duration_ms: 1 };
        assert_eq!(outcome(extend, &rounds), SettleOutcome::Unknown);
    }
}
