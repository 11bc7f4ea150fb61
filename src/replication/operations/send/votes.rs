//! Counts the replicas' votes on storing messages.

use super::StoreOutcome;
use crate::quorum::layout_retry::may_be_layout_error;
use crate::quorum::peers::CallError;
use crate::quorum::tallies::Tallies;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::KeyedId;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::message::envelope::{Envelope, Header};
use tertulia_protocol::op::{QuorumOutcome, ReplicaError, Response, StoreVote};
use tertulia_protocol::quorum::{Tally, is_quorum};
use tertulia_protocol::stream::MessageId;

/// A message that holds the deduplication key of another one (RejectKeyConflicts).
#[derive(Clone)]
struct Occupant {
    is_same_content: bool,
    /// The earliest timestamp that a replica reported for it.
    hlc: Hlc,
    /// The replicas that reported it.
    nodes: BTreeSet<NodeId>,
}

/// The votes on the messages of one request, in one view.
pub(super) struct StoreVotes<'a> {
    envelopes: &'a [Arc<Envelope>],
    tallies: Tallies<StoreTally<'a>>,
    /// Whether a replica has used up the owner's share of its memory.
    pub(super) lacks_memory: bool,
    /// Whether a replica is catching up. A topic's subscriptions may be on a majority of the previous
    /// view only.
    pub(super) is_catching_up: bool,
    /// The highest sequence number that a replica has seen although this node never allocated it, or
    /// 0. That replica would mistake the next messages for duplicates (IgnoreUnallocatedSequences).
    pub(super) max_unallocated: u64,
}

impl<'a> StoreVotes<'a> {
    /// Starts to count, given the local replica's votes.
    pub(super) fn new(view: &'a View, envelopes: &'a [Arc<Envelope>], local: &[StoreVote]) -> Self {
        let mut tallies = Tallies::new(envelopes.len(), StoreTally::new(view));
        for (i, vote) in local.iter().enumerate() {
            if matches!(vote, StoreVote::Known(_) | StoreVote::Contested(_)) {
                tallies.get_mut(i).is_retry = true;
            }
        }

        Self { envelopes, tallies, lacks_memory: false, is_catching_up: false, max_unallocated: 0 }
    }

    /// Records a replica's response. `last_sequence` returns the highest sequence number that this
    /// node has allocated.
    pub(super) fn record(
        &mut self,
        node: NodeId,
        response: &Result<Response, CallError>,
        last_sequence: impl Fn() -> u64,
    ) {
        let is_unallocated =
            |number| rule_on(Rule::IgnoreUnallocatedSequences) && number > last_sequence();

        match response {
            Ok(Response::Stored(votes)) if votes.len() == self.tallies.len() => {
                self.tallies.record(votes, StoreVote::Stored, |tally, vote| match vote {
                    StoreVote::KnownUpTo(number) if is_unallocated(number) => {
                        self.max_unallocated = self.max_unallocated.max(number);
                        tally.record_no_response(node);
                    }
                    vote => tally.record_vote(node, vote),
                });
            }
            Ok(Response::Rejected(error)) => {
                self.lacks_memory |= *error == ReplicaError::MemoryLimit;
                self.is_catching_up |= may_be_layout_error(*error);
                self.tallies.record_all(|tally| tally.reject(node, *error));
            }
            Err(CallError::NotSent) => {
                self.tallies.record_all(|tally| tally.reject(node, ReplicaError::Overloaded));
            }
            Ok(_) | Err(CallError::Lost) => {
                self.tallies.record_all(|tally| tally.record_no_response(node));
            }
        }
    }

    /// Returns whether no further response can change any outcome.
    pub(super) fn are_final(&self) -> bool {
        self.tallies.all(StoreTally::is_final)
    }

    /// Returns whether every replica has responded or failed.
    pub(super) fn are_complete(&self) -> bool {
        self.tallies.all(|it| it.tally.is_complete())
    }

    /// Returns whether some messages may have an outcome before the others.
    pub(super) fn may_differ(&self) -> bool {
        self.tallies.has_exceptions()
    }

    /// Returns the outcome of a message if it is new and stored on a majority, which no later
    /// response or round can undo (RejectedMeansNotStored).
    pub(super) fn early_outcome(&self, index: usize) -> Option<StoreOutcome> {
        let header = &self.envelopes.get(index)?.header;
        let tally = self.tallies.get(index);
        let outcome = tally.tally.has_quorum().then(|| tally.outcome(header));
        outcome.filter(|it| matches!(it, StoreOutcome::Done { is_duplicate: false, .. }))
    }

    pub(super) fn outcomes(&self) -> Vec<StoreOutcome> {
        let messages = self.tallies.iter().zip(self.envelopes);
        messages.map(|(tally, envelope)| tally.outcome(&envelope.header)).collect()
    }
}

/// The votes on one message.
#[derive(Clone)]
struct StoreTally<'a> {
    /// The timestamps under which replicas already had the message.
    known_as: Vec<Hlc>,
    /// Whether the coordinator's replica had the message before this send.
    is_retry: bool,
    /// Whether a replica that also stores a conflicting message was counted.
    is_contested: bool,
    tally: Tally,
    /// The conflicting messages that hold this message's key.
    conflicts: BTreeMap<KeyedId, Occupant>,
    view: &'a View,
    last_error: ReplicaError,
}

impl<'a> StoreTally<'a> {
    fn new(view: &'a View) -> Self {
        Self {
            known_as: Vec::new(),
            is_retry: false,
            is_contested: false,
            tally: Tally::new(view.clone()),
            conflicts: BTreeMap::new(),
            view,
            last_error: ReplicaError::Overloaded,
        }
    }

    fn reject(&mut self, node: NodeId, error: ReplicaError) {
        // An unreachable replica must not hide the limit that the others have reached.
        if error != ReplicaError::Overloaded {
            self.last_error = error;
        }
        self.tally.record_no(node);
    }

    fn record_vote(&mut self, node: NodeId, vote: StoreVote) {
        match vote {
            StoreVote::Stored | StoreVote::KnownUpTo(_) => self.tally.record_yes(node),
            // The replica may have voted for the conflicting message too
            // (ContestedKeysHaveNoWinner). A retry must succeed, because both messages will be
            // delivered.
            StoreVote::Contested(_) if !self.is_retry => self.record_no_response(node),
            StoreVote::Known(hlc) | StoreVote::Contested(hlc) => {
                self.is_contested |= matches!(vote, StoreVote::Contested(_));
                self.known_as.push(hlc);
                self.tally.record_yes(node);
            }
            StoreVote::KeyInUse { by, hlc, is_same_content } => {
                self.tally.record_no(node);
                let new = || Occupant { is_same_content, hlc, nodes: BTreeSet::new() };
                let occupant = self.conflicts.entry(by).or_insert_with(new);
                occupant.hlc = occupant.hlc.min(hlc);
                occupant.nodes.insert(node);
            }
        }
    }

    fn record_no_response(&mut self, node: NodeId) {
        self.tally.record_lost(node);
    }

    /// Returns the conflicting message that a majority stores.
    fn winner(&self) -> Option<(&KeyedId, &Occupant)> {
        self.conflicts.iter().find(|(_, occupant)| is_quorum(self.view, &occupant.nodes))
    }

    /// Returns whether no further response can change the outcome.
    fn is_final(&self) -> bool {
        let is_disputed = !self.conflicts.is_empty() && !self.tally.is_complete();
        self.tally.has_quorum()
            || self.winner().is_some()
            || (self.tally.outcome().is_some() && !is_disputed)
    }

    fn outcome(&self, header: &Header) -> StoreOutcome {
        if let Some((id, Occupant { is_same_content, hlc, nodes })) = self.winner() {
            return StoreOutcome::lost_to(*id, *hlc, *is_same_content, nodes.len());
        }

        // Another replica has an earlier send of the message, which this node may have missed (G8).
        // With the same timestamp, it got this send from repair or an earlier round.
        let was_sent_before = self.known_as.iter().any(|hlc| *hlc != header.hlc);
        match self.tally.outcome() {
            Some(QuorumOutcome::Done) => StoreOutcome::Done {
                id: MessageId::from_position((header.hlc, header.dot)),
                hlc: self.known_as.iter().copied().fold(header.hlc, Hlc::min),
                copies: self.tally.yes_count(),
                is_duplicate: self.is_retry || was_sent_before,
                matched: header.subscription_count(),
                is_local: true,
                is_contested: self.is_contested,
            },
            Some(QuorumOutcome::NotStored) => StoreOutcome::NotStored(self.last_error),
            Some(QuorumOutcome::Unknown) | None => StoreOutcome::Unknown,
        }
    }
}
