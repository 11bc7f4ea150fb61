//! Copies the state of acceptors to new homes: a node that becomes a home of a register has to know what
//! any majority of the earlier homes may have decided [R37, F22].

use super::broadcast::{Compare, FeedPosition};
use super::homes::Homes;
use super::registers::{ChangeError, Registers};
use super::wire::{Question, RegisterReply};
use futures_util::stream::{self, StreamExt as _};
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::quorum;
use tertulia_protocol::record::{Kind, RecordKey};
use tertulia_protocol::register::Acceptor;

/// Queues and topics that a home confirms at the same time before it hands them over.
const CONFIRMED_AT_ONCE: usize = 32;

/// The acceptor states of some names, and the name after which the next page begins.
type VotePage = (Vec<(RecordKey, Acceptor)>, Option<RecordKey>);

impl Registers {
    /// Removes what this node has promised and accepted for names that it is no home of, or becomes one of
    /// only by the change of the layout under way: that state is old, and the other nodes may have
    /// forgotten the name.
    ///
    /// # Errors
    /// As the store says.
    pub async fn shed(&self) -> Result<(), ChangeError> {
        let (homes, me) = (&self.homes, self.homes.parts.node);
        let is_old = |key: &RecordKey| !homes.view_of(key).before().has(me);
        homes.acceptors.shed(is_old).await.map_err(|_| ChangeError::Unknown)
    }

    /// Copies from another member what it has promised and accepted for the names that this node is about
    /// to be a home of in that view.
    ///
    /// # Errors
    /// [`ChangeError::NoQuorum`]: the member does not answer, or something that began before the view is
    /// still under way there.
    pub async fn take_over(&self, from: NodeId, view: ViewId) -> Result<(), ChangeError> {
        self.homes.take_over(from, view).await.ok_or(ChangeError::NoQuorum)
    }
}

impl Homes {
    async fn take_over(self: &Arc<Self>, from: NodeId, view: ViewId) -> Option<()> {
        let (to, mut after) = (self.parts.node, None);
        loop {
            let question = Question::Acceptors { view, to, after };
            let RegisterReply::Acceptors { floor, states, next } =
                self.ask(from, &question).await?
            else {
                return None;
            };
            for (key, vote) in self.acceptors.merge(floor, states).await.ok()? {
                if self.may_decide(&key) {
                    self.complete(&key).await.ok()?;
                } else {
                    // Every round of this view needs the lost homes, and no ballot outlives its view: the
                    // ballot promised here will decide nothing. Without the vote, a majority of the new
                    // homes could report that the record does not exist.
                    self.acceptors.salvage(&key, vote).await.ok()?;
                }
            }
            after = next;
            if after.is_none() {
                break;
            }
        }
        // Also take over what that member knows to be decided, such as the queues and topics that it has
        // data of. And free the names that were forgotten while this node was no member: it would trust its
        // old copy from now on, for instance of a deleted user.
        self.hear(from, &mut FeedPosition::default(), Compare::AndForget).await?;
        Some(())
    }

    /// Hands what this home has promised and accepted to a node that has to copy it. That node may be a
    /// home already: it may have missed a decision, and the homes that know of it may be about to leave.
    pub(super) async fn hand_over(
        self: &Arc<Self>,
        view: ViewId,
        to: NodeId,
        after: Option<RecordKey>,
    ) -> RegisterReply {
        let layouts = &self.parts.layouts;
        if layouts.now().votes_in != view || !layouts.is_settled() {
            return RegisterReply::Refused;
        }
        let has_to_copy = |key: &RecordKey| {
            let view = self.view_of(key);
            view.has_to_copy(to) && view.before().has(self.parts.node)
        };
        let page = self.learnt_page(after.as_ref(), &has_to_copy).await;
        let Some((mut states, next)) = page else { return RegisterReply::Refused };
        states.retain(|(key, _)| has_to_copy(key));
        RegisterReply::Acceptors { floor: self.floors.get(), states, next }
    }

    /// Whether a majority of a record's homes still has its disks. Otherwise the new homes decide what the
    /// remaining ones have accepted, once they have copied it. A home that was given up counts as long as it
    /// seems alive, because it still votes.
    pub(super) fn may_decide(&self, key: &RecordKey) -> bool {
        let (now, homes) = (self.parts.layouts.now(), self.view_of(key).before());
        let Some(change) = &now.seats.change else { return true };
        let votes = |node: &NodeId| {
            !change.lost.contains(node) || *node == self.parts.node || self.is_up(*node)
        };
        let left = homes.replicas().into_iter().filter(votes);
        quorum::reached(&homes, &left.collect())
    }

    /// The states of this home for some names, and the name after which the next page begins. On return
    /// this node knows which of the queues and topics among them are decided: the node that copies asks for
    /// the decided records next, and has to learn of each queue or topic that may have messages.
    async fn learnt_page(
        self: &Arc<Self>,
        after: Option<&RecordKey>,
        needed: &(dyn Fn(&RecordKey) -> bool + Send + Sync),
    ) -> Option<VotePage> {
        let is_home = |key: &RecordKey| self.view_of(key).before().has(self.parts.node);
        let page = self.acceptors.page(after, is_home, needed).await.ok()?;
        let known =
            |key: &RecordKey| self.parts.catalog.get(key).map_or(0, |record| record.version);
        let is_ahead = |(key, state): &&(RecordKey, Acceptor)| {
            matches!(key.kind, Kind::Queue | Kind::Topic)
                && state.accepted.as_ref().is_some_and(|it| it.record.version > known(key))
                && self.may_decide(key)
        };
        let ahead: Vec<RecordKey> =
            page.0.iter().filter(is_ahead).map(|(key, _)| key.clone()).collect();
        if ahead.is_empty() {
            return Some(page);
        }
        let confirming = ahead.into_iter().map(|key| async move { self.confirm(&key).await });
        let mut confirmed = stream::iter(confirming).buffer_unordered(CONFIRMED_AT_ONCE);
        while let Some(confirmed) = confirmed.next().await {
            confirmed.ok()?;
        }
        self.acceptors.page(after, is_home, needed).await.ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Draft;
    use crate::testing::{MEMBERS, Nodes, queue};
    use tertulia_base::ids::Generation;
    use tertulia_protocol::layout::changes::LayoutOrder;
    use tertulia_protocol::record::{Record, RecordState, Value};
    use tertulia_protocol::register::{Accepted, Ballot, Floor};

    /// Two members, of which the first has accepted a queue's record and is about to leave.
    struct Leaving {
        leaves: Arc<Registers>,
        stays: Arc<Registers>,
        key: RecordKey,
        record: Arc<Record>,
        view: ViewId,
        _nodes: Nodes,
    }

    async fn accepted(registers: &Registers, key: &RecordKey) -> Vec<(RecordKey, Acceptor)> {
        registers.homes.acceptors.page(None, |it| it == key, |_| true).await.unwrap().0
    }

    impl Leaving {
        async fn begin() -> Self {
            let (nodes, elsewhere) = (Nodes::default(), Nodes::default());
            let [leaves, stays] = MEMBERS.map(|node| nodes.start(node));
            let [decided, _other] = MEMBERS.map(|node| elsewhere.start(node));
            let (key, draft) = queue("q");
            let record = decided.change(key.clone(), 0, draft).await.unwrap();
            let had = accepted(&decided, &key).await;
            leaves.homes.acceptors.merge(Floor::default(), had).await.unwrap();
            let layouts = &stays.homes.parts.layouts;
            let next =
                layouts.now().seats.ordered(LayoutOrder::Drain(MEMBERS[0]), |_| false).unwrap();
            let (generation, value) = (Generation([0; 16]), Value::Layout(next));
            let draft = Draft { generation, state: RecordState::Live, value };
            leaves.change(RecordKey::layout(), 0, draft).await.unwrap();
            let view = layouts.after(1).await.id;
            Self { leaves, stays, key, record, view, _nodes: nodes }
        }
    }

    /// Two of three members had decided the record. One of them has left, and the other one leaves now.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn f22_a_remaining_home_copies_votes_that_only_leaving_homes_have() {
        let Leaving { leaves, stays, key, record, view, .. } = &Leaving::begin().await;
        leaves.homes.learn(vec![(key.clone(), record.clone())]).await.unwrap();
        stays.take_over(MEMBERS[0], *view).await.unwrap();
        assert_eq!(accepted(stays, key).await, accepted(leaves, key).await);
    }

    /// A queue may have messages before all of its record's homes know that it is decided.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn f22_a_copying_home_learns_a_record_that_was_just_decided() {
        let Leaving { stays, key, record, view, .. } = &Leaving::begin().await;
        stays.take_over(MEMBERS[0], *view).await.unwrap();
        assert_eq!(stays.catalog().get(key).as_ref(), Some(record));
    }

    const VOTED: Ballot = Ballot { counter: 5, proposer: 1 };
    const PROMISED: Ballot = Ballot { counter: 9, proposer: 2 };

    /// The first of two homes is given up and replaced. The new home has promised a later ballot than that of
    /// the second home's vote. Returns the state of the new home after it has copied from the second one.
    async fn copied_below_a_promise(is_lost_home_alive: bool) -> Acceptor {
        let (nodes, [old, second], new) = (Nodes::default(), MEMBERS, NodeId(3));
        let all = [old, second, new].map(|node| nodes.start(node));
        let [_, survivor, newcomer] = &all;
        if !is_lost_home_alive {
            nodes.lose(old);
        }
        let (key, Draft { generation, state, value }) = queue("q");
        let record = |value| Arc::new(Record { generation, version: 1, state, value });
        let vote = Some(Accepted { ballot: VOTED, record: record(value) });
        for (home, promised, accepted) in [(survivor, VOTED, vote), (newcomer, PROMISED, None)] {
            let states = vec![(key.clone(), Acceptor { promised, accepted })];
            home.homes.acceptors.merge(Floor::default(), states).await.unwrap();
        }
        newcomer.take_over(second, replace(&all, old, new).await).await.unwrap();
        newcomer.homes.acceptors.read(&key).await.unwrap()
    }

    /// Puts a layout into force in which a member is given up and replaced. Returns its view.
    async fn replace(all: &[Arc<Registers>], old: NodeId, new: NodeId) -> ViewId {
        let order = LayoutOrder::Replace { old, new, zone: None };
        let next = all[0].homes.parts.layouts.now().seats.ordered(order, |_| true).unwrap();
        let (generation, value) = (Generation([0; 16]), Value::Layout(next.clone()));
        let layout = Arc::new(Record { generation, version: 1, state: RecordState::Live, value });
        for node in all {
            node.homes.learn(vec![(RecordKey::layout(), layout.clone())]).await.unwrap();
            node.homes.parts.layouts.after(1).await;
        }
        next.id()
    }

    /// Each of the two nodes knows a name that the other one lacks, and that may have been forgotten.
    #[tokio::test]
    async fn r2_f28_a_handoff_does_not_wait_for_homes_that_are_given_up() {
        let (nodes, [old, second], new) = (Nodes::default(), MEMBERS, NodeId(3));
        let all = [old, second, new].map(|node| nodes.start(node));
        let [_, survivor, newcomer] = &all;
        nodes.lose(old);
        let view = replace(&all, old, new).await;
        let _ = newcomer.homes.floors.raise(Floor { version: 9, ..Floor::default() });
        for (node, name) in [(survivor, "told"), (newcomer, "known")] {
            let (key, Draft { generation, state, value }) = queue(name);
            let record = Arc::new(Record { generation, version: 1, state, value });
            node.homes.learn(vec![(key, record)]).await.unwrap();
        }
        newcomer.take_over(second, view).await.unwrap();
        assert!(newcomer.catalog().live(&queue("told").0).is_some());
    }

    #[tokio::test]
    async fn r2_a_new_home_keeps_the_last_vote_of_a_lost_majority_despite_its_promise() {
        let Acceptor { promised, accepted } = copied_below_a_promise(false).await;
        assert_eq!((promised, accepted.map(|vote| vote.ballot)), (PROMISED, Some(VOTED)));
    }

    #[tokio::test]
    async fn r37_a_promise_binds_a_new_home_while_the_given_up_homes_still_vote() {
        let vote = copied_below_a_promise(true).await.accepted.unwrap();
        assert!(vote.ballot > PROMISED, "the record is decided in a new round");
    }
}
