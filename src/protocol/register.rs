//! A register: one record that changes by compare-and-swap at a majority of its homes (CASPaxos).
//!
//! A proposer draws a ballot, has a majority promise to accept no lower one, builds on the record of the
//! greatest ballot that any of them has accepted, and has a majority accept the result. Two majorities share
//! a home, so a later proposer sees whatever was decided. The version of a record names its place in the
//! chain: one is decided per version, and a proposer learns when its version was taken [F8].
//!
//! An acceptor answers only after what it answers is durable [R6].

use super::record::{Record, RecordState};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};

/// The number of an attempt to change a register. Each home promises a ballot at most once, so no two
/// proposers ever have a majority for the same ballot, not even one node before and after a restart.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Rises with every attempt.
    pub counter: u64,
    /// The proposing node: breaks ties between equal counters.
    pub proposer: u64,
}

impl Ballot {
    /// The next ballot of a proposer that has seen this one.
    #[must_use]
    pub fn next(self, proposer: NodeId) -> Self {
        Self { counter: self.counter + 1, proposer: proposer.0 }
    }
}

/// A record that a home has accepted, and in which ballot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The ballot.
    pub ballot: Ballot,
    /// The record.
    pub record: Arc<Record>,
}

/// What one home remembers of one register. Persisted: only appended to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptor {
    /// Nothing of a lower ballot is accepted any more.
    pub promised: Ballot,
    /// The record of the greatest ballot it has accepted; `None`: there never was one.
    pub accepted: Option<Accepted>,
}

/// A home has promised a greater ballot: this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Preempted(pub Ballot);

impl Acceptor {
    /// Promises to accept nothing of a lower ballot, and returns what was accepted so far.
    ///
    /// # Errors
    /// [`Preempted`] when that ballot or a greater one was promised; nothing changes then.
    pub fn prepare(&mut self, ballot: Ballot) -> Result<Option<Accepted>, Preempted> {
        if ballot <= self.promised {
            return Err(Preempted(self.promised));
        }
        self.promised = ballot;
        Ok(self.accepted.clone())
    }

    /// Accepts a record in a ballot that a majority promised.
    ///
    /// # Errors
    /// [`Preempted`] when a greater ballot was promised; nothing changes then.
    pub fn accept(&mut self, ballot: Ballot, record: Arc<Record>) -> Result<(), Preempted> {
        if rule_on(Rule::AcceptorsHonorPromises) && ballot < self.promised {
            return Err(Preempted(self.promised));
        }
        self.promised = self.promised.max(ballot);
        self.accepted = Some(Accepted { ballot, record });
        Ok(())
    }
}

impl Acceptor {
    /// Takes over the state of another home, for a node that copies the registers it is to keep: from then on
    /// it answers as that home would have [R37]. The other home's record is accepted only if a proposer could
    /// have it accepted here: not below the promised ballot. `false`: it is below, and whether a majority has
    /// decided the record cannot be told from here.
    #[must_use]
    pub fn join(&mut self, other: &Self) -> bool {
        let ballot = |it: &Self| it.accepted.as_ref().map(|accepted| accepted.ballot);
        let is_newer = ballot(other) > ballot(self);
        let may_accept =
            !rule_on(Rule::AcceptorsHonorPromises) || ballot(other) >= Some(self.promised);
        if is_newer && may_accept {
            self.accepted.clone_from(&other.accepted);
        }
        self.promised = self.promised.max(other.promised);
        may_accept || !is_newer
    }

    /// Takes another home's vote if it is the later one, even below the promised ballot. Only for a register
    /// that has lost a majority of its homes: the vote may be the last trace of a decision. The promise stays,
    /// and still refuses proposers.
    pub fn salvage(&mut self, vote: Accepted) {
        self.promised = self.promised.max(vote.ballot);
        self.accepted = latest(self.accepted.take().into_iter().chain([vote]));
    }
}

/// What a home keeps of all the names that it has forgotten, together [F28].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floor {
    /// No forgotten name had a greater version.
    pub version: u64,
    /// No forgotten name had promised a greater ballot.
    pub ballot: Ballot,
}

impl Floor {
    /// The floor that covers the names of both.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let version = self.version.max(other.version);
        Self { version, ballot: self.ballot.max(other.ballot) }
    }

    /// The acceptor of a name of which nothing is remembered.
    #[must_use]
    pub fn acceptor(&self) -> Acceptor {
        Acceptor { promised: self.ballot, accepted: None }
    }
}

/// The record to build on: of those that a majority reported, the one with the greatest ballot.
#[must_use]
pub fn latest(reported: impl IntoIterator<Item = Accepted>) -> Option<Accepted> {
    reported.into_iter().max_by_key(|accepted| accepted.ballot)
}

/// What a proposer asks the homes to accept in its ballot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposerAction {
    /// The proposer's own record: the register is at the version that it builds on, or holds it already.
    ProposeOwn,
    /// The record that is there: another proposer has taken the version. It may not be decided yet, so it is
    /// accepted once more before the proposer returns it.
    ProposeExisting(Arc<Record>),
    /// Nothing: the register holds less than the proposer knows to be decided.
    RecordMissing,
    /// Nothing: new versions of this name must be above this number.
    VersionTooLow(u64),
}

/// What a proposer does after a majority has promised. It builds on version `own.version - 1`.
#[must_use]
pub fn plan_update(latest: Option<&Accepted>, proposal: &Arc<Record>) -> ProposerAction {
    let current = latest.map_or(0, |accepted| accepted.record.version);
    match latest {
        _ if current + 1 == proposal.version => ProposerAction::ProposeOwn,
        Some(accepted) if accepted.record == *proposal => ProposerAction::ProposeOwn,
        Some(accepted) if current >= proposal.version => {
            ProposerAction::ProposeExisting(Arc::clone(&accepted.record))
        }
        _ => ProposerAction::RecordMissing,
    }
}

/// What a proposer does that takes a name which is free, or unknown to it. `floor`: the greatest version that
/// a home has forgotten. Versions may skip numbers here, but never go back [F8].
#[must_use]
pub fn plan_create(
    latest: Option<&Accepted>,
    proposal: &Arc<Record>,
    floor: u64,
) -> ProposerAction {
    match latest {
        Some(accepted) if accepted.record == *proposal => ProposerAction::ProposeOwn,
        // Also a free name at that version or later: our record may have been decided, then deleted.
        Some(accepted)
            if accepted.record.state != RecordState::Free
                || (rule_on(Rule::VersionsNeverRestart)
                    && accepted.record.version >= proposal.version) =>
        {
            ProposerAction::ProposeExisting(Arc::clone(&accepted.record))
        }
        _ if proposal.version > floor => ProposerAction::ProposeOwn,
        _ => ProposerAction::VersionTooLow(floor),
    }
}

#[cfg(test)]
pub(crate) mod tests;
