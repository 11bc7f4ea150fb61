//! Repairs a home that cannot read what it has promised and accepted for a name.
//!
//! Such a home does not vote on that name: its answer might contradict an earlier one [R8]. To vote again
//! it runs a ballot of its own, in which so many of the other homes promise that one of them is in every
//! majority. After that nothing of a lower ballot can be decided any more, and what was decided is among
//! what they have accepted: the home accepts that. It may also have promised greater ballots: it waits
//! until their proposers have given up.

use super::homes::Homes;
use super::proposer::Round;
use super::registers::Registers;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::limits::{REGISTER_CALL_TIME, REGISTER_TIME};
use tertulia_protocol::quorum::covers;
use tertulia_protocol::record::RecordKey;
use tertulia_protocol::register::{Accepted, Acceptor, Ballot};

/// After so long each proposer has given up that had a promise of this home before the damage was noticed.
const PROPOSALS_OVER: Duration =
    Duration::from_secs(REGISTER_TIME.as_secs() + REGISTER_CALL_TIME.as_secs() + 1);

impl Registers {
    /// Lets this node vote again on names for which it could not read its promises, as far as the other
    /// homes answer. Called by a worker.
    pub async fn heal(&self) {
        let is_name = |key: &RecordKey| self.catalog().get(key).is_some();
        for key in self.homes.acceptors.damaged_for(PROPOSALS_OVER, is_name) {
            if self.homes.heal(&key).await.is_some() {
                tracing::info!(kind = ?key.kind, "a damaged vote on a record is made whole");
            }
        }
    }
}

impl Homes {
    async fn heal(self: &Arc<Self>, key: &RecordKey) -> Option<()> {
        let (view, me) = (self.view_of(key), self.parts.node);
        if !view.has(me) {
            return None;
        }
        let ballot = Ballot { counter: self.next_counter(), proposer: me.0 };
        let found = if view.replicas() == [me] {
            // The only home decides and learns a record in one commit, so the catalog has what it accepted.
            let known = self.parts.catalog.get(key);
            if known.is_none() && self.parts.catalog.is_partial() {
                return None;
            }
            known
        } else {
            let promised = self.promised(&view, key, ballot, covers).await;
            let Round::Done((found, _)) = promised else { return None };
            found.map(|accepted| accepted.record)
        };
        if self.view_of(key).id() != view.id() {
            return None;
        }
        let accepted = found.map(|record| Accepted { ballot, record });
        self.acceptors.heal(key, &Acceptor { promised: ballot, accepted }).await.ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::rows;
    use crate::testing::{MEMBERS, Nodes, queue, registers_alone};
    use tertulia_base::ids::NodeId;
    use tertulia_store::{RowOp, Store, Table, WriteClass};

    async fn damage(store: &Store, key: &RecordKey) {
        let (table, key, bytes) = (Table::Acceptors, rows::row_key(key), vec![0xff; 3]);
        let admission = store.admit(WriteClass::Reserve, 0).unwrap();
        store.submit(admission, vec![RowOp::Put { table, key, tag: 1, bytes }]).await.unwrap();
    }

    /// Both homes are needed: a majority of two is two.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn r8_a_home_that_forgot_what_it_promised_votes_again_above_all_that_can_be() {
        let nodes = Nodes::default();
        let one = nodes.start(MEMBERS[0]);
        let (store, two) = nodes.start_on_disk(MEMBERS[1]);
        let (key, draft) = queue("q");
        let record = one.change(key.clone(), 0, draft.clone()).await.unwrap();
        damage(&store, &key).await;
        let acceptors = &two.homes.acceptors;
        assert!(acceptors.read(&key).await.is_err());
        assert_eq!(acceptors.damaged_for(Duration::ZERO, |_| false), std::slice::from_ref(&key));
        assert!(
            acceptors.damaged_for(PROPOSALS_OVER, |_| true).is_empty(),
            "somebody may have its promise"
        );

        // The damaged home gets the record from the other one, which promises the same ballot.
        two.homes.heal(&key).await.unwrap();
        let (state, other) = (acceptors.read(&key).await, one.homes.acceptors.read(&key).await);
        let (state, other) = (state.unwrap(), other.unwrap());
        assert_eq!(state.accepted.unwrap().record, record);
        assert_eq!((state.promised, state.promised.proposer), (other.promised, MEMBERS[1].0));
        assert!(acceptors.damaged_for(Duration::ZERO, |_| true).is_empty());
        // A state that can be read again is not replaced.
        let later = acceptors.read(&key).await.unwrap();
        acceptors.heal(&key, &Acceptor::default()).await.unwrap();
        assert_eq!(acceptors.read(&key).await.unwrap(), later);
        one.change(key, 1, draft).await.unwrap();
    }

    #[tokio::test]
    async fn r8_the_only_home_goes_on_with_what_it_knows_to_be_decided() {
        let store = tertulia_store::scratch();
        let alone = registers_alone(NodeId(1), store.clone());
        let (key, draft) = queue("q");
        alone.change(key.clone(), 0, draft.clone()).await.unwrap();
        damage(&store, &key).await;
        assert!(alone.change(key.clone(), 1, draft.clone()).await.is_err());
        alone.homes.heal(&key).await.unwrap();
        assert_eq!(alone.change(key, 1, draft).await.unwrap().version, 2);
    }
}
