//! Forgetting names that are free, so that queues made for an hour leave nothing behind [F28].
//!
//! A name is forgotten once every member knows that it is free, at the same version, and has dropped its
//! data; until then it stays. All forgotten names together leave a floor: a new record under such a name
//! gets a version above it, and no ballot at or below it counts. So a late request of an old change is
//! refused as if the name were remembered.

use super::catalog::Catalog;
use super::homes::Homes;
use super::registers::{ChangeError, Registers};
use super::rows;
use super::wire::{Freed, Named, Question, RegisterReply, Version};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::{Arc, MutexGuard, PoisonError};
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{REGISTER_CALL_TIME, SWEEP_BATCH_MAX};
use tertulia_protocol::record::{Kind, RecordKey, RecordState};
use tertulia_protocol::register::Accepted;
use tertulia_store::{RowOp, ScannedKey, Store, Table, WriteClass};

/// Registers that are decided again in one round because a home missed that they are free.
const DECIDED_ANEW_MAX: usize = 16;
/// Records that are confirmed at the same time: a new member may have very many.
const CONFIRMED_AT_ONCE: usize = 64;
/// One round in so many also looks at names that other nodes should have forgotten.
const OTHERS_EVERY: u64 = 8;

/// Where the worker that forgets names stands.
#[derive(Debug, Default)]
pub struct Forgetting {
    looks: u64,
    after: Option<RecordKey>,
}

impl Registers {
    /// Forgets up to 500 names that are free everywhere; answers how many. For a worker.
    pub async fn forget_free(&self, at: &mut Forgetting) -> usize {
        at.looks += 1;
        let free = self.catalog().free_names(at.after.as_ref(), SWEEP_BATCH_MAX);
        at.after =
            free.last().filter(|_| free.len() == SWEEP_BATCH_MAX).map(|(key, _)| key.clone());
        let all = at.looks.is_multiple_of(OTHERS_EVERY);
        let is_left = |name: &Version| self.homes.left().remove(name);
        let is_due = |name: &Version| is_left(name) || all || self.minds(&name.0);
        let free: Vec<_> = free.into_iter().filter(is_due).collect();
        if free.is_empty() {
            return 0;
        }
        let forgotten = self.homes.forget_together(free).await;
        metrics::counter!("tertulia_names_forgotten_total").increment(forgotten as u64);
        forgotten
    }

    /// The greatest version of any name that was forgotten here.
    #[must_use]
    pub fn forgotten_up_to(&self) -> u64 {
        self.homes.floors.get().version
    }

    /// Forgets tombstones of sessions and API keys that expired long ago, without asking other members.
    pub async fn forget_long_over(&self, now_ms: u64) {
        for key in self.catalog().long_over(now_ms) {
            if self.forget(&key).await.is_err() {
                return;
            }
        }
    }

    pub(super) async fn forget(&self, key: &RecordKey) -> Result<(), ChangeError> {
        let ops = vec![delete(Table::Records, key), delete(Table::Acceptors, key)];
        let bytes = ops.iter().map(RowOp::bytes).sum();
        let full = |_| ChangeError::NotStored("too many writes are waiting for the disk");
        let store = &self.homes.parts.store;
        let admission = store.admit(WriteClass::Reserve, bytes).map_err(full)?;
        store.submit(admission, ops).await.map_err(|_| ChangeError::Unknown)?;
        self.catalog().forget(key);
        Ok(())
    }
}

fn delete(table: Table, key: &RecordKey) -> RowOp {
    RowOp::Delete { table, key: rows::row_key(key) }
}

/// Whether this node has dropped all data of a free name: it is found by the record, so it goes first.
pub(super) fn is_bare(store: &Store, catalog: &Catalog, key: &RecordKey) -> bool {
    let Some(record) = catalog.get(key) else { return true };
    match key.kind {
        Kind::Queue | Kind::Topic => {
            let first = record.generation.0.to_vec();
            let last = [&first[..], &[0xff; 96]].concat();
            let (first, last) = (Bound::Included(&first[..]), Bound::Included(&last[..]));
            let rows = store.keys(Table::Streams, first, last, 1);
            // A damaged row next to the range may be returned, too: it belongs to another stream.
            let is_own = |(key, _): &ScannedKey| key.starts_with(&record.generation.0);
            rows.is_ok_and(|rows| !rows.iter().any(is_own))
        }
        // A node that still knew the topic would make its set of subscriptions anew.
        Kind::Readers => {
            let topic = <[u8; 16]>::try_from(&key.name[..]).map(Generation);
            topic.is_ok_and(|topic| catalog.stream_by_generation(topic).is_none())
        }
        _ => true,
    }
}

impl Homes {
    /// Forgets those of some names that are free at all members; returns how many this node forgot.
    async fn forget_together(self: &Arc<Self>, mut names: Vec<Version>) -> usize {
        let others = self.others();
        if !self.is_member() || !others.iter().all(|node| self.is_up(*node)) {
            return 0;
        }
        let members: Vec<NodeId> = others.into_iter().chain([self.parts.node]).collect();
        let question = Question::AreFree(names.clone());
        let mut answers = self.ask_all(&members, &question, REGISTER_CALL_TIME);
        let (mut told, mut words) = (0, vec![Freed::Yes; names.len()]);
        while let Some((_, reply)) = answers.recv().await {
            let Some(RegisterReply::Freed(said)) = reply else { return 0 };
            if said.len() != words.len() {
                return 0;
            }
            told += 1;
            for (word, said) in words.iter_mut().zip(said) {
                *word = (*word).max(said);
            }
        }
        if told < members.len() {
            return 0;
        }
        let missed = names.iter().zip(&words).filter(|(_, word)| **word == Freed::Missed);
        for ((key, _), _) in missed.take(DECIDED_ANEW_MAX) {
            // Each home that answers accepts the free record again: the next round can forget the name.
            let _ = self.complete(key).await;
        }
        let mut words = words.into_iter();
        names.retain(|_| words.next() == Some(Freed::Yes));
        if names.is_empty() {
            return 0;
        }
        let mut own = 0;
        let mut answers = self.ask_all(&members, &Question::Forget(names), REGISTER_CALL_TIME);
        while let Some((node, reply)) = answers.recv().await {
            if let (true, Some(RegisterReply::Forgotten(count))) = (node == self.parts.node, reply)
            {
                own = count;
            }
        }
        own
    }

    fn left(&self) -> MutexGuard<'_, BTreeSet<Version>> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// While the layout changes nothing is forgotten: a new home may have copied the state of a name from
    /// before it became free.
    fn forgets_nothing(&self) -> bool {
        self.parts.layouts.now().seats.change.is_some()
    }

    pub(super) async fn are_free(&self, names: &[Version]) -> Vec<Freed> {
        if self.forgets_nothing() {
            return vec![Freed::No; names.len()];
        }
        let mut words = Vec::with_capacity(names.len());
        for (key, version) in names {
            words.push(self.is_free(key, *version).await);
        }
        words
    }

    async fn is_free(&self, key: &RecordKey, version: u64) -> Freed {
        if self.parts.catalog.get(key).is_none() {
            // This node may not have heard of the name yet, and an old record of it may still arrive.
            if self.floors.get().version < version {
                return Freed::No;
            }
            if !self.view_of(key).replicas().contains(&self.parts.node) {
                return Freed::Yes;
            }
            // If the record's row was damaged, the acceptor may have missed the deletion.
            let is_over = |held: &Accepted| {
                (held.record.state, held.record.version) == (RecordState::Free, version)
            };
            return match self.acceptors.read(key).await.map(|state| state.accepted) {
                Ok(held) if held.as_ref().is_none_or(is_over) => Freed::Yes,
                Ok(_) => Freed::Missed,
                Err(_) => Freed::No,
            };
        }
        if !self.parts.catalog.is_free_at(key, version)
            || !is_bare(&self.parts.store, &self.parts.catalog, key)
        {
            return Freed::No;
        }
        if !self.view_of(key).replicas().contains(&self.parts.node) {
            return Freed::Yes;
        }
        match self.acceptors.read(key).await.map(|state| state.accepted) {
            Ok(Some(held)) if held.record.version == version => Freed::Yes,
            Ok(_) => Freed::Missed,
            Err(_) => Freed::No,
        }
    }

    /// Forgets names that are still free; returns how many. `None`: the store takes no more writes.
    pub(super) async fn forget(self: &Arc<Self>, names: Vec<Version>) -> Option<usize> {
        if self.forgets_nothing() {
            return Some(0);
        }
        let homes = Arc::clone(self);
        let forgetting = async move {
            let remove = |names| homes.acceptors.remove(names);
            let (removed, durable) = homes.learning.still_free(names.clone(), remove).ok()?;
            durable.await.ok()?;
            removed
                .iter()
                .for_each(|(key, version)| homes.parts.catalog.forget_free(key, *version));
            let is_left = |(key, version): &Version| homes.parts.catalog.is_free_at(key, *version);
            let mut left = homes.left();
            left.retain(is_left);
            left.extend(names.into_iter().filter(is_left));
            Some(removed.len())
        };
        self.to_the_end(forgetting).await.flatten()
    }

    /// Takes over records that another node reports as decided. One that is not known here and not above
    /// the floor may be of a name that was forgotten since: its homes are asked first. If most of them are
    /// lost and given up, the report is the best evidence that is left.
    ///
    /// # Errors
    /// As the store says; [`ChangeError::NoQuorum`] when the homes do not answer.
    pub(super) async fn learn_told(
        self: &Arc<Self>,
        records: Vec<Named>,
    ) -> Result<(), ChangeError> {
        let floor = self.floors.get().version;
        let is_old = |(key, record): &Named| {
            record.version <= floor && self.parts.catalog.get(key).is_none() && self.may_decide(key)
        };
        let (old, sure): (Vec<_>, Vec<_>) = records.into_iter().partition(is_old);
        // Their homes are asked: a name may have ended since, and this node may have forgotten that.
        let live = old.into_iter().filter(|(_, record)| record.state != RecordState::Free);
        let confirmed = live.map(|(key, _)| {
            let homes = Arc::clone(self);
            async move { homes.confirm(&key).await }
        });
        stream::iter(confirmed).buffer_unordered(CONFIRMED_AT_ONCE).try_collect::<()>().await?;
        if sure.is_empty() { Ok(()) } else { self.learn(sure).await }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Draft;
    use crate::testing::{MEMBERS, Nodes, queue};
    use futures_util::poll;
    use tertulia_base::ids::{ApiKeyId, UserId};
    use tertulia_protocol::record::{ApiKey, Value};
    use tertulia_protocol::register::Floor;

    /// On one thread: what is under way goes on only where this test waits.
    #[tokio::test]
    async fn f28_what_a_node_could_not_forget_when_it_was_told_to_it_comes_back_to() {
        let nodes = Nodes::default();
        let [one, two] = MEMBERS.map(|node| nodes.start(node));
        // A name that the other member has to clean up.
        let is_others = |name: &String| one.minds(&queue(name).0);
        let name = (0..).map(|n| format!("q{n}")).find(is_others).unwrap();
        let (key, draft) = queue(&name);
        one.change(key.clone(), 0, draft.clone()).await.unwrap();
        let free = Draft { state: RecordState::Free, value: Value::Nothing, ..draft };
        one.change(key.clone(), 1, free).await.unwrap();
        let (homes, names) = (two.homes.clone(), vec![(key.clone(), 2)]);
        // While the disk is busy with this row, the acceptor's write for the name stays pending.
        let bytes = vec![0; 4 << 20];
        let admission = two.homes.parts.store.admit(WriteClass::Reserve, bytes.len()).unwrap();
        let row = RowOp::Put { table: Table::Node, key: b"big".to_vec(), tag: 1, bytes };
        let busy = two.homes.parts.store.submit(admission, vec![row]);
        let mut asking =
            Box::pin(homes.acceptors.ask(&key, WriteClass::Reserve, |_| Ok::<_, ()>(())));
        assert!(poll!(asking.as_mut()).is_pending());
        assert_eq!(homes.forget(names.clone()).await, Some(0));
        asking.await.unwrap().unwrap();
        busy.await.unwrap();
        assert_eq!(one.homes.forget(names).await, Some(1));
        assert_eq!(two.forget_free(&mut Forgetting::default()).await, 1);
        assert!(two.catalog().get(&key).is_none());
    }

    fn api_key(user: u8) -> (RecordKey, Draft) {
        let id = [user; 16];
        let api_key = ApiKey {
            id: ApiKeyId(id),
            user: UserId([user; 16]),
            user_name: "ana".into(),
            name: "ci".into(),
            created_ms: 1,
            expires_ms: None,
            scopes: None,
            epoch: 0,
        };
        let (generation, value) = (Generation([user; 16]), Value::ApiKey(api_key));
        (RecordKey::new(Kind::ApiKey, id), Draft { generation, state: RecordState::Live, value })
    }

    fn freed(draft: &Draft) -> Draft {
        Draft { generation: draft.generation, state: RecordState::Free, value: Value::Nothing }
    }

    /// API keys that never expire were once remembered for ever.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn f28_an_api_key_that_was_deleted_is_forgotten_and_not_brought_back() {
        let nodes = Nodes::default();
        let [one, two] = MEMBERS.map(|node| nodes.start(node));
        let (key, draft) = api_key(1);
        let live = one.change(key.clone(), 0, draft.clone()).await.unwrap();
        one.change(key.clone(), 1, freed(&draft)).await.unwrap();
        let mut forgotten = 0;
        for registers in [&one, &two] {
            forgotten += registers.forget_free(&mut Forgetting::default()).await;
        }
        assert_eq!(forgotten, 1);
        // One node receives an old report of the key; another one was no member when it was deleted.
        two.homes.learn_told(vec![(key.clone(), live.clone())]).await.unwrap();
        let newcomer = nodes.start(NodeId(3));
        newcomer.catalog().publish(&key, live);
        newcomer.confirm(&key).await.unwrap();
        assert!([&one, &two].iter().all(|it| it.catalog().get(&key).is_none()));
        assert_eq!(newcomer.catalog().live(&key), None);
    }

    /// A node does not store the deletion of a name that it never knew if its floor is above that version.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn f3_what_is_told_after_its_end_is_not_taken_for_alive() {
        let nodes = Nodes::default();
        let [one, two] = MEMBERS.map(|node| nodes.start(node));
        nodes.keep_news_from(MEMBERS[1]);
        let (key, draft) = queue("q");
        let live = one.change(key.clone(), 0, draft.clone()).await.unwrap();
        let free = one.change(key.clone(), 1, freed(&draft)).await.unwrap();
        let _ = two.homes.floors.raise(Floor { version: 9, ..Floor::default() });
        for told in [free, live] {
            two.homes.learn_told(vec![(key.clone(), told)]).await.unwrap();
        }
        assert_eq!(two.catalog().live(&key), None);
    }
}
