//! The proposer: has a record decided by its homes, and reads what they have decided [R37, R41].

use super::homes::{Homes, HomesParts};
use super::index::is_single_use;
use super::registers::{ChangeError, class_of};
use super::wire::{Question, RegisterReply};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::REGISTER_TIME;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::membership::full_disks;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::quorum::reached;
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState, Value};
use tertulia_protocol::register::{Accepted, Ballot, Move, first_move, latest, next_move};
use tertulia_store::WriteClass;
use tokio::time::Instant;

/// Back-off between two rounds, in ms: the first pause and the longest. Each is shortened at random.
const PAUSE_MS: (u64, u64) = (8, 400);

/// The result of a round.
pub(super) enum Round<T> {
    Done(T),
    /// A home has promised a greater ballot.
    Outbid,
    /// No majority answered.
    Alone,
}

/// What a majority of a record's homes has accepted.
#[derive(Default)]
struct Read {
    told: Vec<(NodeId, Accepted)>,
    /// The greatest version that one of these homes has forgotten.
    floor: u64,
}

/// Too few homes have answered a read.
struct NoMajority {
    /// Enough homes are there, but a new layout has reached only some of them. That takes a moment.
    is_changing: bool,
}

/// What was decided.
#[derive(Debug)]
pub(super) enum Decided {
    /// The record that was proposed.
    Ours(Arc<Record>),
    /// Another record. `or_ours`: the proposed one may have been decided before it.
    Theirs { record: Arc<Record>, or_ours: bool },
    /// The homes hold less than the proposer knows to be decided; `None`: nothing at all.
    Forgotten(Option<Accepted>),
    /// There is no record.
    Nothing,
    /// The name was forgotten: its new versions begin above `floor`. `or_ours`: the proposed record may
    /// have been decided, and forgotten since.
    Above { floor: u64, or_ours: bool },
}

/// A record that a proposer wants to have decided.
#[derive(Clone, Copy, Debug)]
pub(super) struct Proposal<'a> {
    /// The next version of the record.
    pub(super) own: &'a Arc<Record>,
    /// The name is free, or not known to the proposer.
    pub(super) takes: bool,
}

impl Proposal<'_> {
    /// The record to have accepted, once a majority has promised; or the outcome, if there is nothing to
    /// accept. `found`: the latest record that this majority has accepted. `offered`: a home may have
    /// accepted the proposer's own record in an earlier round.
    pub(super) fn next(
        &self,
        found: Option<Accepted>,
        floor: u64,
        offered: bool,
    ) -> Result<Arc<Record>, Decided> {
        let next = match self.takes {
            true => first_move(found.as_ref(), self.own, floor),
            false => next_move(found.as_ref(), self.own),
        };
        match next {
            Move::Own => Ok(Arc::clone(self.own)),
            Move::Theirs(record) => Ok(record),
            Move::Above(floor) => Err(Decided::Above { floor, or_ours: offered }),
            Move::Forgotten => Err(Decided::Forgotten(found)),
        }
    }
}

/// The outcome once a majority has accepted `record`.
pub(super) fn outcome(proposal: Proposal<'_>, record: Arc<Record>, offered: bool) -> Decided {
    if **proposal.own == *record {
        return Decided::Ours(record);
    }
    // One record is decided per version: if this one has the version of ours, ours was not decided.
    let or_ours = offered && record.version > proposal.own.version;
    Decided::Theirs { record, or_ours }
}

impl Homes {
    /// Has the next version of a record decided. `takes`: the name is free, or not known here.
    ///
    /// # Errors
    /// [`ChangeError::NotStored`] and [`ChangeError::NoQuorum`] when nothing was written that could still be
    /// decided, else [`ChangeError::Unknown`].
    pub(super) async fn decide(
        self: &Arc<Self>,
        key: &RecordKey,
        own: &Arc<Record>,
        takes: bool,
    ) -> Result<Decided, ChangeError> {
        let proposal = Proposal { own, takes };
        if let Some(decided) = self.decide_here(key, proposal).await {
            return decided;
        }
        if self.lacks_room(key, own) {
            return Err(ChangeError::NotStored("the disks of too many nodes are full"));
        }
        self.decide_together(key, Some(proposal)).await
    }

    /// Whether so many homes have full disks that no majority would accept the record. If it were offered all the
    /// same, the caller would wait for the whole time, and then hear that the outcome is unknown.
    fn lacks_room(&self, key: &RecordKey, record: &Record) -> bool {
        let HomesParts { node, store, catalog, layouts, members, .. } = &self.parts;
        // During a change of the layout the homes accept every record from their reserve.
        if layouts.now().seats.change.is_some()
            || class_of(catalog.get(key).as_deref(), record) == WriteClass::Reserve
        {
            return false;
        }
        let (is_full, view) = (store.is_full(), self.view_of(key));
        let full = full_disks(&members.borrow(), *node, is_full);
        let with_room = view.replicas().into_iter().filter(|home| !full.contains(home));
        !full.is_empty() && !reached(&view, &with_room.collect())
    }

    /// Completes a change that may have stopped half-way: has the latest record decided that the homes have
    /// accepted, if there is one.
    ///
    /// # Errors
    /// As [`Homes::decide`].
    pub(super) async fn complete(
        self: &Arc<Self>,
        key: &RecordKey,
    ) -> Result<Decided, ChangeError> {
        self.decide_together(key, None).await
    }

    async fn decide_together(
        self: &Arc<Self>,
        key: &RecordKey,
        proposal: Option<Proposal<'_>>,
    ) -> Result<Decided, ChangeError> {
        let mut offered = false;
        let rounds = self.rounds(key, proposal, &mut offered);
        let decided = tokio::time::timeout(REGISTER_TIME, rounds).await;
        let outcome = match &decided {
            Ok(_) => "decided",
            Err(_) if offered => "unknown",
            Err(_) => "no_quorum",
        };
        metrics::counter!("tertulia_register_rounds_total", "outcome" => outcome).increment(1);
        match decided {
            Ok(decided) => Ok(decided),
            Err(_) if offered => Err(ChangeError::Unknown),
            Err(_) => Err(ChangeError::NoQuorum),
        }
    }

    /// Runs rounds until one decides. `offered` is set before a home is asked to accept our record.
    async fn rounds(
        self: &Arc<Self>,
        key: &RecordKey,
        proposal: Option<Proposal<'_>>,
        offered: &mut bool,
    ) -> Decided {
        let mut pause_ms = PAUSE_MS.0;
        loop {
            // The layout may have changed since the last round.
            let view = self.view_of(key);
            let ballot = Ballot { counter: self.next_counter(), proposer: self.parts.node.0 };
            if let Round::Done((found, floor)) = self.promised(&view, key, ballot, reached).await {
                let next = match (proposal, found) {
                    (Some(proposal), found) => proposal.next(found, floor, *offered),
                    (None, Some(found)) => Ok(found.record),
                    (None, None) => Err(Decided::Nothing),
                };
                let record = match next {
                    Ok(record) => record,
                    Err(decided) => return decided,
                };
                *offered |= proposal.is_some_and(|it| Arc::ptr_eq(it.own, &record));
                let accepted = self.accepted(&view, key, ballot, Arc::clone(&record)).await;
                if let Round::Done(()) = accepted {
                    return match proposal {
                        Some(proposal) => outcome(proposal, record, *offered),
                        None => Decided::Theirs { record, or_ours: false },
                    };
                }
            }
            self.back_off(&mut pause_ms).await;
        }
    }

    /// Waits for up to `pause_ms`, and doubles it for the next time.
    async fn back_off(&self, pause_ms: &mut u64) {
        let cut = (*self.parts.rng).u64() % (*pause_ms / 2 + 1);
        tokio::time::sleep(Duration::from_millis(*pause_ms - cut)).await;
        *pause_ms = (*pause_ms * 2).min(PAUSE_MS.1);
    }

    /// Asks for promises until `is_enough`; returns the latest record that these homes have accepted, and
    /// the greatest of their floors.
    pub(super) async fn promised(
        self: &Arc<Self>,
        view: &View,
        key: &RecordKey,
        ballot: Ballot,
        is_enough: fn(&View, &BTreeSet<NodeId>) -> bool,
    ) -> Round<(Option<Accepted>, u64)> {
        let question = Question::Prepare(view.id(), key.clone(), ballot);
        let mut answers = self.ask_homes(view, &question);
        let (mut voters, mut told, mut outbid) = (BTreeSet::new(), Vec::new(), false);
        let mut floor = 0;
        while let Some((node, reply)) = answers.recv().await {
            match reply {
                Some(RegisterReply::Promised(accepted)) => {
                    voters.insert(node);
                    told.extend(accepted);
                }
                Some(RegisterReply::Vacant(version)) => {
                    voters.insert(node);
                    floor = version.max(floor);
                }
                Some(RegisterReply::Outbid(by)) => {
                    self.counter.fetch_max(by.counter, Ordering::SeqCst);
                    outbid = true;
                }
                _ => {}
            }
            if is_enough(view, &voters) {
                return Round::Done((latest(told), floor));
            }
        }
        if outbid { Round::Outbid } else { Round::Alone }
    }

    async fn accepted(
        self: &Arc<Self>,
        view: &View,
        key: &RecordKey,
        ballot: Ballot,
        record: Arc<Record>,
    ) -> Round<()> {
        let needed = self.accepting(view, &record);
        let question = Question::Accept(view.id(), key.clone(), ballot, record);
        let mut answers = self.ask_homes(view, &question);
        let (mut voters, mut outbid) = (BTreeSet::new(), false);
        while let Some((node, reply)) = answers.recv().await {
            match reply {
                Some(RegisterReply::Accepted) => {
                    voters.insert(node);
                }
                Some(RegisterReply::Outbid(by)) => {
                    self.counter.fetch_max(by.counter, Ordering::SeqCst);
                    outbid = true;
                }
                _ => {}
            }
            if reached(&needed, &voters) {
                return Round::Done(());
            }
        }
        if outbid { Round::Outbid } else { Round::Alone }
    }

    /// Brings this node's copy of a record up to date by asking a majority of its homes: what was decided
    /// before the call is known when it returns [R41]. While a new layout is on its way to the homes, it asks
    /// again for up to [`REGISTER_TIME`].
    ///
    /// # Errors
    /// [`ChangeError::NoQuorum`] when no majority answers.
    pub(super) async fn confirm(self: &Arc<Self>, key: &RecordKey) -> Result<(), ChangeError> {
        metrics::counter!("tertulia_register_confirms_total").increment(1);
        let (until, mut pause_ms) = (Instant::now() + REGISTER_TIME, PAUSE_MS.0);
        loop {
            let (version, view) = (self.layout_version(), self.view_of(key));
            let before = self.parts.catalog.get(key);
            let (confirmed, is_changing) = match self.read(key, &view).await {
                Ok(read) => (self.take_in(key, &view, before, read).await, false),
                Err(NoMajority { is_changing }) => (Err(ChangeError::NoQuorum), is_changing),
            };
            // No home votes in an earlier view: after a change of the layout the new homes are asked.
            if confirmed.is_err() && version != self.layout_version() {
                continue;
            }
            if !is_changing || Instant::now() >= until {
                return confirmed;
            }
            self.back_off(&mut pause_ms).await;
        }
    }

    /// Frees a name here that was deleted and forgotten while this node did not hear of it. A majority of
    /// the homes has nothing of it; `floor` is the greatest version that one of them has forgotten.
    /// `before` is the record here before they were asked: of later ones the answers say nothing. Below the
    /// floor, it was deleted and forgotten by all members; else the answers prove no deletion [F28].
    async fn learn_forgotten(
        &self,
        key: &RecordKey,
        before: Option<Arc<Record>>,
        floor: u64,
    ) -> Result<(), ChangeError> {
        let is_over = |held: &Arc<Record>| {
            held.state != RecordState::Free
                && key.kind != Kind::Layout
                && (held.version < floor || !rule_on(Rule::IgnoranceEndsNothing))
        };
        let Some(held) = before.filter(is_over) else { return Ok(()) };
        // The value that `Registers::change` gives to a record that it frees.
        let value = if is_single_use(key.kind) { held.value.clone() } else { Value::Nothing };
        let free = Record {
            generation: held.generation,
            version: held.version + 1,
            state: RecordState::Free,
            value,
        };
        self.learn(vec![(key.clone(), Arc::new(free))]).await
    }

    /// Asks the homes what they have accepted, until a majority has answered.
    async fn read(self: &Arc<Self>, key: &RecordKey, view: &View) -> Result<Read, NoMajority> {
        let mut answers = self.ask_homes(view, &Question::Read(view.id(), key.clone()));
        let (mut voters, mut elsewhere) = (BTreeSet::new(), BTreeSet::new());
        let mut read = Read::default();
        while let Some((node, reply)) = answers.recv().await {
            match reply {
                Some(RegisterReply::Held(accepted, forgotten)) => {
                    voters.insert(node);
                    read.floor = forgotten.max(read.floor);
                    read.told.extend(accepted.map(|accepted| (node, accepted)));
                }
                Some(RegisterReply::OtherView) => _ = elsewhere.insert(node),
                _ => {}
            }
            if reached(view, &voters) {
                return Ok(read);
            }
        }
        // A node that is no member is not told of new layouts, so waiting would not help it.
        Err(NoMajority { is_changing: self.is_member() && reached(view, &(&voters | &elsewhere)) })
    }

    /// Learns what a read has found. `before`: the record here before the homes were asked.
    async fn take_in(
        self: &Arc<Self>,
        key: &RecordKey,
        view: &View,
        before: Option<Arc<Record>>,
        Read { told, floor }: Read,
    ) -> Result<(), ChangeError> {
        let newest = told.iter().map(|(_, accepted)| accepted).max_by_key(|it| it.ballot);
        let Some(newest) = newest else {
            return self.learn_forgotten(key, before, floor).await;
        };
        if newest.record.version <= self.parts.catalog.get(key).map_or(0, |held| held.version) {
            return Ok(());
        }
        let same = told.iter().filter(|(_, accepted)| accepted == newest);
        let needed = self.accepting(view, &newest.record);
        if reached(&needed, &same.map(|(node, _)| *node).collect()) {
            return self.learn(vec![(key.clone(), Arc::clone(&newest.record))]).await;
        }
        // Some homes have accepted it, so it may be decided or not: have it decided now.
        match self.complete(key).await? {
            Decided::Theirs { record, .. } | Decided::Ours(record) => {
                self.learn(vec![(key.clone(), record)]).await
            }
            Decided::Forgotten(_) | Decided::Nothing | Decided::Above { .. } => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{MEMBERS, Nodes, queue};
    use futures_util::FutureExt as _;
    use tertulia_base::ids::Generation;
    use tertulia_protocol::layout::changes::LayoutOrder;

    /// Both homes are needed, and one of them has the next layout first.
    #[tokio::test]
    async fn r41_a_read_waits_until_a_new_layout_has_reached_the_homes() {
        for first in 0..2 {
            let nodes = Nodes::default();
            MEMBERS.into_iter().for_each(|node| nodes.keep_news_from(node));
            let all = MEMBERS.map(|node| nodes.start(node));
            let order = LayoutOrder::Join { node: NodeId(3), weight: 1, zone: None };
            let next = all[0].homes.parts.layouts.now().seats.ordered(order, |_| false).unwrap();
            let (generation, value) = (Generation([0; 16]), Value::Layout(next));
            let record =
                Arc::new(Record { generation, version: 1, state: RecordState::Live, value });
            let layout = vec![(RecordKey::layout(), record)];
            all[first].homes.learn(layout.clone()).await.unwrap();

            let (key, _) = queue("q");
            let mut read = all[0].confirm(&key).boxed();
            let early = tokio::time::timeout(Duration::from_millis(50), &mut read).await;
            assert!(early.is_err(), "node {first} is ahead: {early:?}");
            all[1 - first].homes.learn(layout).await.unwrap();
            read.await.unwrap();
        }
    }
}
