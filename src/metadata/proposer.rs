//! The proposer: has a record decided by its homes, and reads what they have decided [R37, R41].

use super::client::{AcceptorClient, RegistersDeps};
use super::index::is_single_use;
use super::registers::{ChangeError, write_class};
use super::wire::{Request, Response};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::PROPOSAL_TIMEOUT;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::membership::full_disks;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState, Value};
use tertulia_protocol::register::{
    Accepted, Ballot, ProposerAction, latest, plan_create, plan_update,
};
use tertulia_store::WriteClass;
use tokio::time::Instant;

/// Back-off between two rounds, in ms: the first pause and the longest. Each is shortened at random.
const BACKOFF_MS: (u64, u64) = (8, 400);

/// The result of a round.
pub(super) enum RoundResult<T> {
    Done(T),
    /// A home has promised a greater ballot.
    Preempted,
    /// No majority answered.
    NoQuorum,
}

/// What a majority of a record's homes has accepted.
#[derive(Default)]
struct QuorumRead {
    votes: Vec<(NodeId, Accepted)>,
    /// The greatest version that one of these homes has forgotten.
    floor: u64,
}

/// Too few homes have answered a read.
struct NoMajority {
    /// Enough homes are there, but a new layout has reached only some of them. That takes a moment.
    is_layout_changing: bool,
}

/// What was decided.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The record that was proposed.
    Won(Arc<Record>),
    /// Another record. `may_have_won`: the proposed one may have been decided before it.
    Lost { record: Arc<Record>, may_have_won: bool },
    /// The homes hold less than the proposer knows to be decided; `None`: nothing at all.
    Regressed(Option<Accepted>),
    /// There is no record.
    Absent,
    /// The name was forgotten: its new versions begin above `floor`. `may_have_won`: the proposed record may
    /// have been decided, and forgotten since.
    BelowFloor { floor: u64, may_have_won: bool },
}

/// A record that a proposer wants to have decided.
#[derive(Clone, Copy, Debug)]
pub(super) struct Proposal<'a> {
    /// The next version of the record.
    pub(super) record: &'a Arc<Record>,
    /// The name is free, or not known to the proposer.
    pub(super) is_create: bool,
}

impl Proposal<'_> {
    /// The record to have accepted, once a majority has promised; or the outcome, if there is nothing to
    /// accept. `latest_vote`: the latest record that this majority has accepted. `was_proposed`: a home may have
    /// accepted the proposer's own record in an earlier round.
    pub(super) fn choose_record(
        &self,
        latest_vote: Option<Accepted>,
        floor: u64,
        was_proposed: bool,
    ) -> Result<Arc<Record>, Outcome> {
        let next = match self.is_create {
            true => plan_create(latest_vote.as_ref(), self.record, floor),
            false => plan_update(latest_vote.as_ref(), self.record),
        };
        match next {
            ProposerAction::ProposeOwn => Ok(Arc::clone(self.record)),
            ProposerAction::ProposeExisting(record) => Ok(record),
            ProposerAction::VersionTooLow(floor) => {
                Err(Outcome::BelowFloor { floor, may_have_won: was_proposed })
            }
            ProposerAction::RecordMissing => Err(Outcome::Regressed(latest_vote)),
        }
    }
}

/// The outcome once a majority has accepted `record`.
pub(super) fn to_outcome(
    proposal: Proposal<'_>,
    record: Arc<Record>,
    was_proposed: bool,
) -> Outcome {
    if **proposal.record == *record {
        return Outcome::Won(record);
    }
    // One record is decided per version: if this one has the version of ours, ours was not decided.
    let may_have_won = was_proposed && record.version > proposal.record.version;
    Outcome::Lost { record, may_have_won }
}

impl AcceptorClient {
    /// Has the next version of a record decided. `is_create`: the name is free, or not known here.
    ///
    /// # Errors
    /// [`ChangeError::NotStored`] and [`ChangeError::NoQuorum`] when nothing was written that could still be
    /// decided, else [`ChangeError::Unknown`].
    pub(super) async fn decide(
        self: &Arc<Self>,
        key: &RecordKey,
        record: &Arc<Record>,
        is_create: bool,
    ) -> Result<Outcome, ChangeError> {
        let proposal = Proposal { record, is_create };
        if let Some(decided) = self.decide_locally(key, proposal).await {
            return decided;
        }
        if self.lacks_disk_space(key, record) {
            return Err(ChangeError::NotStored("the disks of too many nodes are full"));
        }
        self.decide_with_quorum(key, Some(proposal)).await
    }

    /// Whether so many homes have full disks that no majority would accept the record. If it were offered all the
    /// same, the caller would wait for the whole time, and then hear that the outcome is unknown.
    fn lacks_disk_space(&self, key: &RecordKey, record: &Record) -> bool {
        let RegistersDeps { node, store, catalog, layouts, members, .. } = &self.deps;
        // During a change of the layout the homes accept every record from their reserve.
        if layouts.current().layout.change.is_some()
            || write_class(catalog.get(key).as_deref(), record) == WriteClass::Reserve
        {
            return false;
        }
        let (is_full, view) = (store.is_full(), self.view_of(key));
        let full_nodes = full_disks(&members.borrow(), *node, is_full);
        let with_space =
            view.replicas().into_iter().filter(|acceptor| !full_nodes.contains(acceptor));
        !full_nodes.is_empty() && !is_quorum(&view, &with_space.collect())
    }

    /// Completes a change that may have stopped half-way: has the latest record decided that the homes have
    /// accepted, if there is one.
    ///
    /// # Errors
    /// As [`Homes::decide`].
    pub(super) async fn complete(
        self: &Arc<Self>,
        key: &RecordKey,
    ) -> Result<Outcome, ChangeError> {
        self.decide_with_quorum(key, None).await
    }

    async fn decide_with_quorum(
        self: &Arc<Self>,
        key: &RecordKey,
        proposal: Option<Proposal<'_>>,
    ) -> Result<Outcome, ChangeError> {
        let mut was_proposed = false;
        let rounds = self.run_rounds(key, proposal, &mut was_proposed);
        let decided = tokio::time::timeout(PROPOSAL_TIMEOUT, rounds).await;
        let outcome = match &decided {
            Ok(_) => "decided",
            Err(_) if was_proposed => "unknown",
            Err(_) => "no_quorum",
        };
        metrics::counter!("tertulia_metadata_proposals_total", "outcome" => outcome).increment(1);
        match decided {
            Ok(decided) => Ok(decided),
            Err(_) if was_proposed => Err(ChangeError::Unknown),
            Err(_) => Err(ChangeError::NoQuorum),
        }
    }

    /// Runs rounds until one decides. `was_proposed` is set before a home is asked to accept our record.
    async fn run_rounds(
        self: &Arc<Self>,
        key: &RecordKey,
        proposal: Option<Proposal<'_>>,
        was_proposed: &mut bool,
    ) -> Outcome {
        let mut backoff_ms = BACKOFF_MS.0;
        loop {
            // The layout may have changed since the last round.
            let view = self.view_of(key);
            let ballot = Ballot { counter: self.next_counter(), proposer: self.deps.node.0 };
            if let RoundResult::Done((latest_vote, floor)) =
                self.run_prepare_phase(&view, key, ballot, is_quorum).await
            {
                let next = match (proposal, latest_vote) {
                    (Some(proposal), latest_vote) => {
                        proposal.choose_record(latest_vote, floor, *was_proposed)
                    }
                    (None, Some(latest_vote)) => Ok(latest_vote.record),
                    (None, None) => Err(Outcome::Absent),
                };
                let record = match next {
                    Ok(record) => record,
                    Err(decided) => return decided,
                };
                *was_proposed |= proposal.is_some_and(|it| Arc::ptr_eq(it.record, &record));
                let round = self.run_accept_phase(&view, key, ballot, Arc::clone(&record)).await;
                if let RoundResult::Done(()) = round {
                    return match proposal {
                        Some(proposal) => to_outcome(proposal, record, *was_proposed),
                        None => Outcome::Lost { record, may_have_won: false },
                    };
                }
            }
            self.back_off(&mut backoff_ms).await;
        }
    }

    /// Waits for up to `backoff_ms`, and doubles it for the next time.
    async fn back_off(&self, backoff_ms: &mut u64) {
        let jitter_ms = (*self.deps.rng).u64() % (*backoff_ms / 2 + 1);
        tokio::time::sleep(Duration::from_millis(*backoff_ms - jitter_ms)).await;
        *backoff_ms = (*backoff_ms * 2).min(BACKOFF_MS.1);
    }

    /// Asks for promises until `has_quorum`; returns the latest record that these homes have accepted, and
    /// the greatest of their floors.
    pub(super) async fn run_prepare_phase(
        self: &Arc<Self>,
        view: &View,
        key: &RecordKey,
        ballot: Ballot,
        has_quorum: fn(&View, &BTreeSet<NodeId>) -> bool,
    ) -> RoundResult<(Option<Accepted>, u64)> {
        let request = Request::Prepare(view.id(), key.clone(), ballot);
        let mut responses = self.call_acceptors(view, &request);
        let (mut voters, mut votes, mut is_preempted) = (BTreeSet::new(), Vec::new(), false);
        let mut floor = 0;
        while let Some((node, response)) = responses.recv().await {
            match response {
                Some(Response::Promised(accepted)) => {
                    voters.insert(node);
                    votes.extend(accepted);
                }
                Some(Response::Vacant(version)) => {
                    voters.insert(node);
                    floor = version.max(floor);
                }
                Some(Response::Preempted(promised)) => {
                    self.ballot_counter.fetch_max(promised.counter, Ordering::SeqCst);
                    is_preempted = true;
                }
                _ => {}
            }
            if has_quorum(view, &voters) {
                return RoundResult::Done((latest(votes), floor));
            }
        }
        if is_preempted { RoundResult::Preempted } else { RoundResult::NoQuorum }
    }

    async fn run_accept_phase(
        self: &Arc<Self>,
        view: &View,
        key: &RecordKey,
        ballot: Ballot,
        record: Arc<Record>,
    ) -> RoundResult<()> {
        let accept_view = self.accept_view(view, &record);
        let request = Request::Accept(view.id(), key.clone(), ballot, record);
        let mut responses = self.call_acceptors(view, &request);
        let (mut voters, mut is_preempted) = (BTreeSet::new(), false);
        while let Some((node, response)) = responses.recv().await {
            match response {
                Some(Response::Accepted) => {
                    voters.insert(node);
                }
                Some(Response::Preempted(promised)) => {
                    self.ballot_counter.fetch_max(promised.counter, Ordering::SeqCst);
                    is_preempted = true;
                }
                _ => {}
            }
            if is_quorum(&accept_view, &voters) {
                return RoundResult::Done(());
            }
        }
        if is_preempted { RoundResult::Preempted } else { RoundResult::NoQuorum }
    }

    /// Brings this node's copy of a record up to date by asking a majority of its homes: what was decided
    /// before the call is known when it returns [R41]. While a new layout is on its way to the homes, it asks
    /// again for up to [`PROPOSAL_TIMEOUT`].
    ///
    /// # Errors
    /// [`ChangeError::NoQuorum`] when no majority answers.
    pub(super) async fn confirm(self: &Arc<Self>, key: &RecordKey) -> Result<(), ChangeError> {
        metrics::counter!("tertulia_metadata_quorum_reads_total").increment(1);
        let (deadline, mut backoff_ms) = (Instant::now() + PROPOSAL_TIMEOUT, BACKOFF_MS.0);
        loop {
            let (version, view) = (self.layout_version(), self.view_of(key));
            let local = self.deps.catalog.get(key);
            let (result, is_layout_changing) = match self.read_quorum(key, &view).await {
                Ok(read) => (self.apply_read(key, &view, local, read).await, false),
                Err(NoMajority { is_layout_changing }) => {
                    (Err(ChangeError::NoQuorum), is_layout_changing)
                }
            };
            // No home votes in an earlier view: after a change of the layout the new homes are asked.
            if result.is_err() && version != self.layout_version() {
                continue;
            }
            if !is_layout_changing || Instant::now() >= deadline {
                return result;
            }
            self.back_off(&mut backoff_ms).await;
        }
    }

    /// Frees a name here that was deleted and forgotten while this node did not hear of it. A majority of
    /// the homes has nothing of it; `floor` is the greatest version that one of them has forgotten.
    /// `local` is the record here before they were asked: of later ones the answers say nothing. Below the
    /// floor, it was deleted and forgotten by all members; else the answers prove no deletion [F28].
    async fn free_if_collected(
        &self,
        key: &RecordKey,
        local: Option<Arc<Record>>,
        floor: u64,
    ) -> Result<(), ChangeError> {
        let is_collected = |record: &Arc<Record>| {
            record.state != RecordState::Free
                && key.kind != Kind::Layout
                && (record.version < floor || !rule_on(Rule::UnknownIsNotDeleted))
        };
        let Some(record) = local.filter(is_collected) else { return Ok(()) };
        // The value that `Registers::change` gives to a record that it frees.
        let value = if is_single_use(key.kind) { record.value.clone() } else { Value::Empty };
        let free = Record {
            generation: record.generation,
            version: record.version + 1,
            state: RecordState::Free,
            value,
        };
        self.learn(vec![(key.clone(), Arc::new(free))]).await
    }

    /// Asks the homes what they have accepted, until a majority has answered.
    async fn read_quorum(
        self: &Arc<Self>,
        key: &RecordKey,
        view: &View,
    ) -> Result<QuorumRead, NoMajority> {
        let mut responses = self.call_acceptors(view, &Request::Read(view.id(), key.clone()));
        let (mut voters, mut in_other_view) = (BTreeSet::new(), BTreeSet::new());
        let mut read = QuorumRead::default();
        while let Some((node, response)) = responses.recv().await {
            match response {
                Some(Response::State(accepted, floor)) => {
                    voters.insert(node);
                    read.floor = floor.max(read.floor);
                    read.votes.extend(accepted.map(|accepted| (node, accepted)));
                }
                Some(Response::ViewMismatch) => _ = in_other_view.insert(node),
                _ => {}
            }
            if is_quorum(view, &voters) {
                return Ok(read);
            }
        }
        // A node that is no member is not told of new layouts, so waiting would not help it.
        Err(NoMajority {
            is_layout_changing: self.is_member() && is_quorum(view, &(&voters | &in_other_view)),
        })
    }

    /// Learns what a read has found. `local`: the record here before the homes were asked.
    async fn apply_read(
        self: &Arc<Self>,
        key: &RecordKey,
        view: &View,
        local: Option<Arc<Record>>,
        QuorumRead { votes, floor }: QuorumRead,
    ) -> Result<(), ChangeError> {
        let newest = votes.iter().map(|(_, accepted)| accepted).max_by_key(|it| it.ballot);
        let Some(newest) = newest else {
            return self.free_if_collected(key, local, floor).await;
        };
        if newest.record.version <= self.deps.catalog.get(key).map_or(0, |record| record.version) {
            return Ok(());
        }
        let matching = votes.iter().filter(|(_, accepted)| accepted == newest);
        let accept_view = self.accept_view(view, &newest.record);
        if is_quorum(&accept_view, &matching.map(|(node, _)| *node).collect()) {
            return self.learn(vec![(key.clone(), Arc::clone(&newest.record))]).await;
        }
        // Some homes have accepted it, so it may be decided or not: have it decided now.
        match self.complete(key).await? {
            Outcome::Lost { record, .. } | Outcome::Won(record) => {
                self.learn(vec![(key.clone(), record)]).await
            }
            Outcome::Regressed(_) | Outcome::Absent | Outcome::BelowFloor { .. } => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{MEMBERS, TestCluster, queue};
    use futures_util::FutureExt as _;
    use tertulia_base::ids::Generation;
    use tertulia_protocol::layout::changes::LayoutCommand;

    /// Both homes are needed, and one of them has the next layout first.
    #[tokio::test]
    async fn r41_read_waits_for_new_layout_to_reach_acceptors() {
        for first in 0..2 {
            let nodes = TestCluster::default();
            MEMBERS.into_iter().for_each(|node| nodes.block_sync(node));
            let registers = MEMBERS.map(|node| nodes.start(node));
            let command = LayoutCommand::Join { node: NodeId(3), weight: 1, zone: None };
            let next = registers[0]
                .client
                .deps
                .layouts
                .current()
                .layout
                .apply(command, |_| false)
                .unwrap();
            let (generation, value) = (Generation([0; 16]), Value::Layout(next));
            let record =
                Arc::new(Record { generation, version: 1, state: RecordState::Live, value });
            let layout = vec![(RecordKey::layout(), record)];
            registers[first].client.learn(layout.clone()).await.unwrap();

            let (key, _) = queue("q");
            let mut read = registers[0].confirm(&key).boxed();
            let early = tokio::time::timeout(Duration::from_millis(50), &mut read).await;
            assert!(early.is_err(), "node {first} is ahead: {early:?}");
            registers[1 - first].client.learn(layout).await.unwrap();
            read.await.unwrap();
        }
    }
}
